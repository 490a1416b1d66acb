"""The values that both implementations of ``frogzmq.base.platform.tcp`` return."""

from __future__ import annotations

import socket
from typing import Any, NamedTuple


class TcpInfo(NamedTuple):
    """The fields of the kernel's ``struct tcp_info`` (Linux 4.10) that are used. Packets are TCP segments."""

    retransmits: int = 0  # how often the oldest unacknowledged packet has been retransmitted
    mss: int = 0
    unacked_packets: int = 0
    # packets that were selectively acknowledged because they arrived after a lost one
    sacked_packets: int = 0
    since_last_ack_ms: int = 0  # time since the last acknowledgment was received
    rtt_us: int = 0
    cwnd_packets: int = 0  # congestion window
    total_retransmits: int = 0  # packets retransmitted over the connection's lifetime
    pacing_rate: int = 0  # bytes per second
    acked_bytes: int = 0
    # bytes in the send buffer that were not sent yet; while nonzero, packets are full-sized
    unsent_bytes: int = 0
    min_rtt_us: int = 0  # minimum over the last few minutes
    packets_sent: int = 0  # over the connection's lifetime
    busy_us: int = 0  # total time with data in flight
    rwnd_limited_us: int = 0  # the part of ``busy_us`` in which the receive window was full


class Connection(NamedTuple):
    """One of this process's TCP connections.

    ``sock`` must not be closed, and is valid only until the next connection is listed. ZeroMQ's I/O thread
    may close it at any moment, so every call on it can raise ``OSError``.
    """

    sock: socket.SocketType
    address: tuple[Any, ...]  # the remote socket address
    is_remote: bool  # whether the other end is on another machine


def normalize_address(address: str) -> str:
    """Strip the IPv4-mapped prefix, so that IPv4 and dual-stack listeners report the same address."""
    return address.removeprefix("::ffff:")
