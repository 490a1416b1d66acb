"""Reads the CPU time, memory usage and bytes sent of a running benchmark from Linux and from its peers."""

from __future__ import annotations

import os
import platform
import socket
import struct
import time
from collections.abc import Iterable, Mapping
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import frogzmq
from frogzmq.errors import WireError
from frogzmq.platform import local_socket
from frogzmq.wire import limits, local, messages

# ----------------------------------------------------------------------------------------------------
# Process and socket statistics from Linux: CPU time, private memory and bytes sent over TCP.

_BYTES_SENT_OFFSET = 200
_BYTES_RETRANS_OFFSET = 208
_MIN_TCP_INFO_BYTES = 216
"""The offsets of tcpi_bytes_sent and tcpi_bytes_retrans in struct tcp_info (Linux 4.19), and the minimum size
of a struct that includes both."""


def cpu_seconds(pid: int) -> float:
    """Return the CPU time of a process, including its finished threads, or 0.0 if it no longer exists.

    This reads the process's CPU clock, which has nanosecond resolution. /proc/PID/stat counts 10 ms ticks.
    """
    clock = (~pid << 3) | 2  # The process's CPUCLOCK_SCHED clock id, as computed by clock_getcpuclockid(3).
    try:
        return time.clock_gettime(clock)
    except OSError:
        return 0.0


def private_bytes(pid: int) -> int:
    """Return the resident anonymous memory of a process, or 0 if it no longer exists.

    This excludes mapped files, and therefore the arena.
    """
    try:
        for line in Path(f"/proc/{pid}/status").read_text().splitlines():
            if line.startswith("RssAnon:"):
                return int(line.split()[1]) * 1024
    except (OSError, ValueError, IndexError):
        pass
    return 0


def allocated_bytes(files: Iterable[str | Path]) -> int:
    """Return the space actually allocated to possibly sparse files. Missing files count as 0."""
    total = 0
    for path in files:
        try:
            total += os.stat(path).st_blocks * 512
        except OSError:
            continue
    return total


def children_of(pid: int) -> list[int]:
    """Return the pids of the direct children of a process."""
    found: list[int] = []
    try:
        for task in Path(f"/proc/{pid}/task").iterdir():
            found += [int(child) for child in (task / "children").read_text().split()]
    except (OSError, ValueError):
        pass
    return found


def tcp_sockets() -> list[tuple[int, int, int]]:
    """Return (local port, remote port, bytes sent) for each connected TCP socket of this process.

    Retransmitted bytes are not counted.
    """
    rows: list[tuple[int, int, int]] = []
    for name in os.listdir("/proc/self/fd"):
        try:
            if not os.readlink(f"/proc/self/fd/{name}").startswith("socket:"):
                continue
            probe = socket.socket(fileno=os.dup(int(name)))
        except OSError:
            continue
        with probe:
            try:
                if probe.family not in (socket.AF_INET, socket.AF_INET6) or probe.type != socket.SOCK_STREAM:
                    continue
                local_port = probe.getsockname()[1]
                remote_port = probe.getpeername()[1]
                info = probe.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 256)
            except OSError:
                continue
        if len(info) >= _MIN_TCP_INFO_BYTES:
            sent, retransmitted = struct.unpack_from("=QQ", info, _BYTES_SENT_OFFSET)
            rows.append((local_port, remote_port, sent - retransmitted))
    return rows


def bytes_sent_to_other_hosts(ports: Mapping[int, int], host: int) -> int:
    """Return the bytes that this process has sent over TCP to ranks on machines other than ``host``.

    ``ports`` maps the local port of every socket of every rank to that rank's machine.
    """
    return sum(sent for _, remote_port, sent in tcp_sockets() if ports.get(remote_port, host) != host)


def arena_files(directories: Iterable[str]) -> list[Path]:
    """Return the arena's shared-memory files that currently exist in ``directories``."""
    return sorted(path for directory in directories for path in Path(directory).glob("arena.*"))


# ----------------------------------------------------------------------------------------------------
# Querying a local peer for its status over its local socket, as the command-line tools do.

SOCKET_NAME = "peer.sock"


@dataclass(frozen=True)
class PeerStatus:
    """A peer's identity and its status at one point in time."""

    pid: int
    name: str
    arena: tuple[str, ...]
    """The directories of the peer's arena."""
    snapshot: dict[str, Any]
    """The peer's status report, as sent in reply to a ``Peek`` request."""


def query_peer(runtime_dir: Path, *, stop: bool = False, timeout_s: float = 2.0) -> PeerStatus | None:
    """Return the status of the peer that serves ``runtime_dir``, or None if it does not respond in time.

    If ``stop`` is true, ask the peer to stop instead and return None.
    """
    deadline = time.monotonic() + timeout_s
    try:
        with closing(local_socket.connect(runtime_dir / SOCKET_NAME, timeout_s)) as connection:
            hello = local.LocalHello(
                protocol=messages.PROTOCOL,
                pid=os.getpid(),
                version=frogzmq.__version__,
                torch="",
                python=platform.python_version(),
            )
            for message in (hello, local.Stop() if stop else local.Peek()):
                for datagram in local.encode_json(message):
                    connection.send(datagram)
            return None if stop else _read_snapshot(connection, deadline)
    except (OSError, WireError):
        return None


def _read_snapshot(connection: local_socket.Connection, deadline: float) -> PeerStatus | None:
    assembler = local.Assembler(local.FROM_PEER)
    welcome: local.LocalWelcome | None = None
    while time.monotonic() < deadline:
        datagram = connection.recv(limits.DATAGRAM_BYTES)
        if not datagram:
            return None
        message = assembler.feed(datagram)
        if isinstance(message, local.LocalWelcome):
            welcome = message
        elif isinstance(message, local.PeekReply) and welcome is not None:
            return PeerStatus(welcome.pid, welcome.who.name, tuple(welcome.arena), dict(message.snapshot))
        elif isinstance(message, local.Error):
            return None
    return None


def bytes_sent(peer_status: PeerStatus) -> int:
    """Return the total bytes that the peer has sent to other machines, according to its link counters."""
    # The "fabric" section of the status report describes the peer's connections to other machines.
    fabric = peer_status.snapshot.get("fabric")
    links = fabric.get("links") if isinstance(fabric, dict) else None
    if not isinstance(links, list):
        return 0
    return sum(int(link.get("bytes_sent", 0)) for link in links if isinstance(link, dict))
