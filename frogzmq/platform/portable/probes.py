"""Measurements by psutil. See ``frogzmq.platform.probes`` for the interface."""

from __future__ import annotations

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
    # Windows reports ``private`` and Linux ``shared``. macOS reports neither, so mapped files count there.
    return int(getattr(memory, "private", 0) or memory.rss - getattr(memory, "shared", 0))


def tcp_sockets() -> list[tuple[int, int, int]]:
    return []
