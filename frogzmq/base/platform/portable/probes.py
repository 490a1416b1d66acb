"""Measurements by psutil. See ``frogzmq.base.platform.probes`` for the interface."""

from __future__ import annotations

import sys

import psutil


def cpu_seconds(pid: int) -> float:
    try:
        times = psutil.Process(pid).cpu_times()
    except psutil.Error:
        return 0.0
    return float(times.user + times.system)


def private_bytes(pid: int) -> int:
    try:
        memory = psutil.Process(pid).memory_info()
    except psutil.Error:
        return 0
    # On Windows, ``vms`` is the private memory. macOS does not report ``shared``, so it includes the arena.
    return int(memory.vms if sys.platform == "win32" else memory.rss - getattr(memory, "shared", 0))


def tcp_sockets() -> list[tuple[int, int, int]]:
    return []
