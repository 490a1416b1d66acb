"""Reads the CPU time, memory usage and bytes sent of a running benchmark from the system and its peers."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from frogzmq.base.platform.probes import tcp_sockets
from frogzmq.errors import FrogError
from frogzmq.fabric.config import environment
from frogzmq.fabric.runtime.control import ControlConnection


def arena_bytes(directories: Iterable[str]) -> int:
    """Return the space that is allocated to the sparse files of the arena in ``directories``."""
    total = 0
    for directory in directories:
        for path in Path(directory).glob("arena.*"):
            with suppress(OSError):  # The peer has just removed it.
                info = path.stat()
                has_blocks = hasattr(info, "st_blocks")  # not on Windows
                total += info.st_blocks * 512 if has_blocks else info.st_size
    return total


def bytes_sent_to_other_hosts(ports: Mapping[int, int], host: int) -> int:
    """Return the bytes that this process has sent over TCP to ranks on machines other than ``host``.

    ``ports`` maps the local port of every socket of every rank to that rank's machine.
    """
    return sum(sent for _, remote_port, sent in tcp_sockets() if ports.get(remote_port, host) != host)


@dataclass(frozen=True)
class PeerStatus:
    """A peer's identity and its status at one point in time."""

    pid: int
    arena: tuple[str, ...]
    """The directories of the peer's arena."""
    snapshot: dict[str, Any]
    """The peer's status report, as sent in reply to a ``Peek`` request."""


def query_peer(runtime_dir: Path, *, timeout_s: float = 2.0) -> PeerStatus | None:
    """Return the status of the peer that serves ``runtime_dir``, or None if it does not respond in time."""
    with suppress(FrogError, OSError), ControlConnection(runtime_dir, environment(), timeout_s) as peer:
        return PeerStatus(peer.welcome.pid, tuple(peer.welcome.arena), peer.peek())
    return None
