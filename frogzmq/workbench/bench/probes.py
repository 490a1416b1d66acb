"""What Linux and a peer say of a running benchmark: CPU time, memory, bytes sent."""

from __future__ import annotations

import os
import platform
import socket
import struct
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import frogzmq
from frogzmq.errors import WireError
from frogzmq.wire import limits, local, messages

# ----------------------------------------------------------------------------------------------------
# What Linux says about processes and sockets: CPU time, private memory, bytes sent over TCP.

_SENT = 200
_RESENT = 208
_INFO_BYTES = 216
"""Byte offsets of tcpi_bytes_sent and tcpi_bytes_retrans in struct tcp_info (Linux 4.19), and of the next."""


def cpu_seconds(pid: int) -> float:
    """CPU time of a process, all its threads, also those that have ended; 0.0 when it is gone.

    Uses the process's own CPU clock: nanoseconds, where /proc/PID/stat counts ticks of 10 ms.
    """
    clock = (~pid << 3) | 2  # what clock_getcpuclockid(3) computes: CPUCLOCK_SCHED of a process
    try:
        return time.clock_gettime(clock)
    except OSError:
        return 0.0


def private_bytes(pid: int) -> int:
    """Resident anonymous memory of a process: no mapped files, no arena; 0 when it is gone."""
    try:
        for line in Path(f"/proc/{pid}/status").read_text().splitlines():
            if line.startswith("RssAnon:"):
                return int(line.split()[1]) * 1024
    except (OSError, ValueError, IndexError):
        pass
    return 0


def allocated_bytes(files: Iterable[str | Path]) -> int:
    """Memory or disk that files really occupy (an arena is sparse); files that are gone count nothing."""
    total = 0
    for path in files:
        try:
            total += os.stat(path).st_blocks * 512
        except OSError:
            continue
    return total


def children_of(pid: int) -> list[int]:
    """Pids of the direct children of a process."""
    found: list[int] = []
    try:
        for task in Path(f"/proc/{pid}/task").iterdir():
            found += [int(child) for child in (task / "children").read_text().split()]
    except (OSError, ValueError):
        pass
    return found


def tcp_sockets() -> list[tuple[int, int, int]]:
    """This process's connected TCP sockets: (local port, remote port, bytes sent once)."""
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
                local = probe.getsockname()[1]
                remote = probe.getpeername()[1]
                info = probe.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 256)
            except OSError:
                continue
        if len(info) >= _INFO_BYTES:
            sent, again = struct.unpack_from("=QQ", info, _SENT)
            rows.append((local, remote, sent - again))
    return rows


def sent_to(ports: Mapping[int, int], host: int) -> int:
    """Bytes that this process has sent over TCP to processes of other machines than ``host``.

    ``ports``: local port of every socket of every rank -> the machine that it belongs to.
    """
    return sum(sent for _, remote, sent in tcp_sockets() if ports.get(remote, host) != host)


def arena_files(directories: Iterable[str]) -> list[Path]:
    """All segments that an arena now has in its directories."""
    return sorted(path for directory in directories for path in Path(directory).glob("arena.*"))


# ----------------------------------------------------------------------------------------------------
# Asking a peer on this machine for its snapshot, through its local socket, as a command line tool does.

SOCKET = "peer.sock"


@dataclass(frozen=True)
class PeerView:
    """One peer at one moment."""

    pid: int
    name: str
    arena: tuple[str, ...]
    """Directories of its arena."""
    snapshot: dict[str, Any]


def ask_peer(runtime_dir: Path, *, stop: bool = False, deadline_s: float = 2.0) -> PeerView | None:
    """The snapshot of the peer that serves a folder (or ask it to stop); None where none answers in time."""
    until = time.monotonic() + deadline_s
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as link:
        link.settimeout(deadline_s)
        try:
            link.connect(os.fspath(runtime_dir / SOCKET))
            hello = local.LocalHello(
                protocol=messages.PROTOCOL,
                pid=os.getpid(),
                version=frogzmq.__version__,
                torch="",
                python=platform.python_version(),
            )
            for message in (hello, local.Stop() if stop else local.Peek()):
                for datagram in local.encode_json(message):
                    link.send(datagram)
            return None if stop else _read(link, until)
        except (OSError, WireError):
            return None


def _read(link: socket.socket, until: float) -> PeerView | None:
    assembler = local.Assembler(local.FROM_PEER)
    welcome: local.LocalWelcome | None = None
    while time.monotonic() < until:
        datagram = link.recv(limits.DATAGRAM_BYTES)
        if not datagram:
            return None
        message = assembler.feed(datagram)
        if isinstance(message, local.LocalWelcome):
            welcome = message
        elif isinstance(message, local.Peeked) and welcome is not None:
            return PeerView(welcome.pid, welcome.who.name, tuple(welcome.arena), dict(message.snapshot))
        elif isinstance(message, local.Error):
            return None
    return None


def bytes_sent(view: PeerView) -> int:
    """Bytes that the peer has handed to its links to other machines so far, from its own counters."""
    fabric = view.snapshot.get("fabric")
    links = fabric.get("links") if isinstance(fabric, dict) else None
    if not isinstance(links, list):
        return 0
    return sum(int(link.get("bytes_sent", 0)) for link in links if isinstance(link, dict))
