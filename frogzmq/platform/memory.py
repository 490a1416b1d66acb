"""The machine's physical memory. psutil reports it on every system, so there is only one implementation."""

from __future__ import annotations

import psutil


def total_memory() -> int | None:
    """Return the size of the RAM in bytes, or None if the system does not report it."""
    try:
        return int(psutil.virtual_memory().total) or None
    except (psutil.Error, OSError):
        return None


def resident_memory() -> int:
    """Return the bytes of RAM that this process occupies."""
    return int(psutil.Process().memory_info().rss)
