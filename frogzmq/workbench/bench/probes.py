"""Reads the CPU time, memory usage and bytes sent of a running benchmark from the system and its peers."""

from __future__ import annotations

import os
import platform
import time
from collections.abc import Iterable, Mapping
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import frogzmq
from frogzmq.errors import WireError
from frogzmq.platform import local_socket
from frogzmq.platform.probes import tcp_sockets
from frogzmq.wire import limits, local, messages
from frogzmq.wire.messages.monitoring import Peek, PeekReply
from frogzmq.wire.messages.session import Error, LocalHello, LocalWelcome, Stop

# ----------------------------------------------------------------------------------------------------
# The size of the arena, and the bytes that a rank has sent over TCP.


def allocated_bytes(files: Iterable[str | Path]) -> int:
    """Return the space actually allocated to possibly sparse files. Missing files count as 0."""
    total = 0
    for path in files:
        try:
            info = os.stat(path)
        except OSError:
            continue
        total += info.st_blocks * 512 if hasattr(info, "st_blocks") else info.st_size  # not on Windows
    return total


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
            hello = LocalHello(
                protocol=messages.PROTOCOL,
                pid=os.getpid(),
                version=frogzmq.__version__,
                torch="",
                python=platform.python_version(),
            )
            for message in (hello, Stop() if stop else Peek()):
                for datagram in local.encode_json(message):
                    connection.send(datagram)
            return None if stop else _read_snapshot(connection, deadline)
    except (OSError, WireError):
        return None


def _read_snapshot(connection: local_socket.Connection, deadline: float) -> PeerStatus | None:
    assembler = local.Assembler(local.FROM_PEER)
    welcome: LocalWelcome | None = None
    while time.monotonic() < deadline:
        datagram = connection.recv(limits.DATAGRAM_BYTES)
        if not datagram:
            return None
        message = assembler.feed(datagram)
        if isinstance(message, LocalWelcome):
            welcome = message
        elif isinstance(message, PeekReply) and welcome is not None:
            return PeerStatus(welcome.pid, welcome.who.name, tuple(welcome.arena), dict(message.snapshot))
        elif isinstance(message, Error):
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
