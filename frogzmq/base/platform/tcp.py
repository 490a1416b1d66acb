"""TCP connections: non-blocking connects, and the statistics and options that ZeroMQ does not expose.

Only Linux gives access to ZeroMQ's connections. If ``HAS_STATISTICS`` is False, no connection is listed and
options are not set.
"""

from __future__ import annotations

import errno
import os
import socket
import struct
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple

from frogzmq.base.platform import PORTABLE

HAS_STATISTICS = not PORTABLE
HAS_ACK_TIMEOUT = not PORTABLE
"""Whether to use ZeroMQ's ``TCP_MAXRT``. macOS ignores it, and under Wine it makes every connect fail."""
IN_PROGRESS = errno.EINPROGRESS
REUSE_ADDRESS_IS_SAFE = sys.platform != "win32"  # There, SO_REUSEADDR lets two listeners share a port.
HEADER_BYTES = 52  # per packet: the IPv4 header plus the TCP header with timestamps

_INTERNET_FAMILIES = (socket.AF_INET, socket.AF_INET6)
_INFO = struct.Struct("=2xB13xI4xII24xI8xI8xI16xIQ8xQ16xII4xI8xQQ")
_COUNTS = struct.Struct("=120xQQII")  # bytes acked, bytes received, packets out, packets in
# On Windows these names have Winsock's numbers, which ``os.strerror`` does not know.
_ERROR_TEXTS = {
    errno.ECONNREFUSED: "Connection refused",
    errno.ECONNRESET: "Connection reset by peer",
    errno.ETIMEDOUT: "Connection timed out",
    errno.ENETDOWN: "Network is down",
    errno.ENETUNREACH: "Network is unreachable",
    errno.EHOSTUNREACH: "No route to host",
    errno.EADDRNOTAVAIL: "Cannot assign requested address",
    10013: "Permission denied, probably by a firewall",  # WSAEACCES
}
_FIRST_WINSOCK_ERROR = 10_000


# ------------------------------------------------------------------------------------- on every system
def start_connect(host: str, port: int) -> tuple[socket.socket, int]:
    """Start a non-blocking connect to an IP address.

    Returns the socket and an errno, which is ``IN_PROGRESS`` if the attempt has not finished yet. The socket
    is polled as writable once the attempt has succeeded or failed.
    """
    sock = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_STREAM)
    try:
        sock.setblocking(False)
        code = sock.connect_ex((host, port))
    except BaseException:
        sock.close()
        raise
    # Winsock reports a pending attempt as WSAEWOULDBLOCK. Elsewhere that name equals EAGAIN, a real failure.
    is_pending = code == errno.EWOULDBLOCK and code != errno.EAGAIN
    return sock, IN_PROGRESS if is_pending else code


def connect_error(sock: socket.socket) -> int:
    """Return the errno of a finished connection attempt, or 0 if it succeeded."""
    return sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)


def error_text(code: int) -> str:
    """Describe the errno of a failed connection attempt."""
    if code in _ERROR_TEXTS:
        return _ERROR_TEXTS[code]
    return f"Winsock error {code}" if code >= _FIRST_WINSOCK_ERROR else os.strerror(code)


def normalize_address(address: str) -> str:
    """Strip the IPv4-mapped prefix, so that IPv4 and dual-stack listeners report the same address."""
    return address.removeprefix("::ffff:")


def remote_address(fd: int) -> str:
    """Return the remote IP address of one of ZeroMQ's connections, or "" if it is already closed."""
    try:
        # Declared as IPv6 so that the address buffer is large enough for both address families.
        with socket.fromfd(fd, socket.AF_INET6, socket.SOCK_STREAM) as copy:
            name = copy.getpeername()
    except OSError:
        return ""
    # The descriptor may already have been reused, for example for a rank's socket, which has no address.
    return normalize_address(name[0]) if isinstance(name, tuple) else ""


# ------------------------------------------------------------------------------ with ``HAS_STATISTICS``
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


def tcp_info(fd: int) -> TcpInfo | None:
    """Return the statistics of a descriptor's connection, or None if it is closed or the kernel has none."""
    if not HAS_STATISTICS:
        return None
    try:
        # This runs hundreds of times per second, and the base class takes a third of the time of
        # ``borrow_socket``.
        sock = socket.SocketType(socket.AF_INET6, socket.SOCK_STREAM, 0, fd)
    except OSError:
        return None
    try:
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _INFO.size)
    except OSError:
        return None
    finally:
        sock.detach()
    return TcpInfo._make(_INFO.unpack(info)) if len(info) == _INFO.size else None


def traffic(sock: socket.SocketType) -> tuple[int, int] | None:
    """Return the bytes that a connection has sent and received, including headers, or None if unknown."""
    try:
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _COUNTS.size)
        acked, received, packets_out, packets_in = _COUNTS.unpack(info)
    except (OSError, struct.error):
        return None
    return acked + HEADER_BYTES * packets_out, received + HEADER_BYTES * packets_in


@contextmanager
def borrow_socket(fd: int) -> Iterator[socket.socket]:
    """Wrap the descriptor of one of ZeroMQ's connections in a socket object, without closing it on exit."""
    # Declared as IPv6 so that the address buffer is large enough for both address families.
    sock = socket.socket(socket.AF_INET6, socket.SOCK_STREAM, fileno=fd)
    try:
        yield sock
    finally:
        sock.detach()


def tcp_sockets() -> Iterator[socket.SocketType]:
    """Iterate over this process's TCP sockets. Each is borrowed, as described for ``Connection``."""
    if not HAS_STATISTICS:
        return
    try:
        entries = os.listdir("/proc/self/fd")
    except OSError:  # The process is out of file descriptors.
        return
    for entry in entries:
        try:
            sock = socket.SocketType(fileno=int(entry))  # faster than its subclass, as in ``tcp_info``
        except OSError:  # not a socket, or closed since it was listed
            continue
        try:
            if sock.family in _INTERNET_FAMILIES and sock.type == socket.SOCK_STREAM:
                yield sock
        finally:
            sock.detach()


def connections() -> Iterator[Connection]:
    """Iterate over this process's TCP connections. Yields nothing if it is out of file descriptors."""
    for sock in tcp_sockets():
        try:
            local = sock.getsockname()
            remote = sock.getpeername()
        except OSError:
            continue
        yield Connection(sock, (normalize_address(remote[0]), *remote[1:]), local[0] != remote[0])


def limit_mss(size: int, ports: set[int]) -> bool:
    """Limit the TCP MSS to ``size`` bytes on this process's listeners on ``ports``. False if unsupported.

    The MSS (maximum segment size) is the payload size of a packet. Limiting it works around path MTU black
    holes, which silently drop large packets. ``TCP_MAXSEG`` on a listening socket applies to all connections
    that it accepts, in both directions (RFC 9293, 3.7.1). Outbound connections are limited by the other
    machine's listener, so both machines need the setting.
    """
    for sock in tcp_sockets():
        try:
            ours = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN) and sock.getsockname()[1] in ports
        except OSError:
            continue
        if ours:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, size)
    return HAS_STATISTICS


def set_tag(fd: int, tag: int) -> None:
    """Label a connection with a number. It is stored as the keepalive time, which ZeroMQ can set too."""
    if HAS_STATISTICS:
        with suppress(OSError), borrow_socket(fd) as sock:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, tag)


def tag_of(sock: socket.SocketType) -> int:
    """Return a connection's tag or its ordinary keepalive time in seconds, or 0 if it is closed."""
    try:
        return sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE)
    except OSError:
        return 0


def set_congestion_control(fd: int, algorithm: bytes) -> None:
    """Set a connection's congestion control algorithm, if the kernel allows this process to use it."""
    if HAS_STATISTICS:
        with suppress(OSError), borrow_socket(fd) as sock:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, algorithm)


def mss_of(sock: socket.SocketType) -> int:
    """Return the MSS of an established connection. Raises ``OSError`` if it is unknown."""
    if not HAS_STATISTICS:
        raise OSError(errno.ENOPROTOOPT, "This system does not report the segment size of TCP connections.")
    return sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG)
