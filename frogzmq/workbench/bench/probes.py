"""Reads the CPU time, memory usage and bytes sent of a running benchmark from the system and its peers."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from frogzmq.base.platform.probes import tcp_sockets
from frogzmq.errors import FrogError
from frogzmq.fabric.config import environment
from frogzmq.fabric.runtime.control import ControlConnection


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


def bytes_sent(peer_status: PeerStatus) -> int:
    """Return the total bytes that the peer has sent to other machines, according to its link counters."""
    # The "fabric" section of the status report describes the peer's connections to other machines.
    fabric = peer_status.snapshot.get("fabric")
    links = fabric.get("links") if isinstance(fabric, dict) else None
    if not isinstance(links, list):
        return 0
    return sum(int(link.get("bytes_sent", 0)) for link in links if isinstance(link, dict))
