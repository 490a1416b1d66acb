"""Memory that processes share by mapping the same files.

Linux keeps sparse files in ``/dev/shm``. The portable implementation uses regular files, which the operating
system keeps in its page cache. All functions raise ``OSError`` on failure.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil

from frogzmq.base.platform import PORTABLE, cgroups
from frogzmq.base.platform.files import open_file, write_at

DIRECTORY = None if PORTABLE else Path("/dev/shm")
"""The system's memory-backed directory, or None if this implementation uses none."""

FIRST_FILE_BYTES = 64 << 20 if PORTABLE else 4 << 30  # NTFS reserves disk space for a file's entire size
"""A size for a shared file that costs little while the file is unused."""

_WRITE_BYTES = 1 << 20
_KEEP_SIZE_AND_PUNCH = 0x01 | 0x02  # FALLOC_FL_KEEP_SIZE | FALLOC_FL_PUNCH_HOLE, linux/falloc.h
_libc: Any = None if PORTABLE else ctypes.CDLL(None)


def create_mapped(path: Path, size: int) -> tuple[int, mmap.mmap]:
    """Create a private file, and return its descriptor and a mapping. ``allocate`` a range before using it.

    Delete the file with ``frogzmq.base.platform.files.remove_while_open``.
    """
    flags = os.O_RDWR | os.O_CREAT | os.O_EXCL
    if sys.platform == "win32":
        flags |= os.O_SHORT_LIVED  # written to the disk only if memory is scarce
    fd = open_file(path, flags, private=True, follow_symlinks=False)
    try:
        if sys.platform != "win32":  # there, ftruncate would write zeros, and mmap extends the file itself
            os.ftruncate(fd, size)
        return fd, mmap.mmap(fd, size)
    except BaseException:
        os.close(fd)
        path.unlink(missing_ok=True)
        raise


def allocate(fd: int, offset: int, size: int) -> None:
    """Reserve storage for an unused range, so that a full disk raises here instead of crashing a writer."""
    if not PORTABLE:
        return os.posix_fallocate(fd, offset, size)
    zeros = memoryview(bytes(min(size, _WRITE_BYTES)))
    for start in range(0, size, _WRITE_BYTES):
        write_at(fd, zeros[: size - start], offset + start)


def deallocate(fd: int, offset: int, size: int) -> bool:
    """Give up a range, and return whether it no longer counts as used memory. Its content is undefined."""
    if PORTABLE:
        return True  # The system evicts a regular file's unused pages. The disk space stays reserved.
    fallocate = _libc.fallocate  # The standard library offers only posix_fallocate.
    return bool(fallocate(fd, _KEEP_SIZE_AND_PUNCH, ctypes.c_longlong(offset), ctypes.c_longlong(size)) == 0)


def is_memory_backed(path: Path) -> bool:
    """Return whether ``path`` is on a memory-backed file system. Returns False if that is unknown."""
    if PORTABLE:
        return False
    try:
        device = os.stat(path).st_dev
        device_id = f"{os.major(device)}:{os.minor(device)}"
        for line in Path("/proc/self/mountinfo").read_text("utf-8", "replace").splitlines():
            mount_fields, _, fs_fields = line.partition(" - ")
            if mount_fields.split()[2] == device_id:
                return fs_fields.split()[0] in ("tmpfs", "ramfs", "hugetlbfs")
    except (OSError, IndexError):
        pass
    return False


def available_memory() -> int:
    """Return the bytes of memory available. On Linux, the limits of all enclosing cgroups apply."""
    within_limits = cgroups.available_memory()
    with suppress(OSError):  # The process is out of file descriptors.
        return min(within_limits, int(psutil.virtual_memory().available))
    return within_limits


def map_private(size: int) -> mmap.mmap:
    """Map anonymous memory outside the heap. A forked child gets its own copy."""
    if sys.platform == "win32":
        return mmap.mmap(-1, size)
    else:
        return mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE)
