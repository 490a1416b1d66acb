"""The machine's physical memory. There is one implementation for all systems."""

from __future__ import annotations

import mmap
import sys
from contextlib import suppress

import psutil

from frogzmq.base.platform.shared_memory import map_private


def total_memory() -> int | None:
    """Return the size of the RAM in bytes, or None if the system does not report it."""
    try:
        return int(psutil.virtual_memory().total) or None
    except (psutil.Error, OSError):
        return None


def map_small_pages(size: int) -> mmap.mmap:
    """Map private memory for ``mark_reclaimable``. Linux would drop the marks when it forms a huge page."""
    mapping = map_private(size)
    if sys.platform == "linux":
        with suppress(OSError):  # The kernel has no transparent huge pages.
            mapping.madvise(mmap.MADV_NOHUGEPAGE)
    return mapping


def mark_reclaimable(mapping: mmap.mmap, start: int, size: int) -> bool:
    """Let the kernel zero a range of a private mapping when memory is short, until it is written again.

    Returns False if the system cannot do that, or if the range does not consist of whole pages.
    """
    if sys.platform != "win32" and hasattr(mmap, "MADV_FREE") and size % mmap.PAGESIZE == 0:
        with suppress(OSError):
            mapping.madvise(mmap.MADV_FREE, start, size)
            return True
    return False


def can_reclaim(size: int) -> bool:
    """Return whether ``mark_reclaimable`` works for ranges of this size."""
    with map_private(size) as mapping:
        return mark_reclaimable(mapping, 0, size)


def resident_memory() -> int:
    """Return the bytes of RAM that this process occupies."""
    return int(psutil.Process().memory_info().rss)
