"""Memory that processes share by mapping the same files.

Linux keeps sparse files in ``/dev/shm``. The portable implementation uses regular files, which the operating
system keeps in its page cache. All functions raise ``OSError`` on failure.
"""

from __future__ import annotations

import mmap
import os
import sys
from pathlib import Path

from frogzmq.base.platform import PORTABLE
from frogzmq.base.platform.files import open_file

if PORTABLE:
    from frogzmq.base.platform.portable import shared_memory as _implementation
else:
    from frogzmq.base.platform.linux import shared_memory as _implementation  # type: ignore[no-redef]

DIRECTORY: Path | None = _implementation.DIRECTORY
"""The system's memory-backed directory, or None if this implementation uses none."""

FIRST_FILE_BYTES: int = _implementation.FIRST_FILE_BYTES
"""A size for a shared file that costs little while the file is unused."""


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
    _implementation.allocate(fd, offset, size)


def deallocate(fd: int, offset: int, size: int) -> bool:
    """Give up a range, and return whether it no longer counts as used memory. Its content is undefined."""
    return _implementation.deallocate(fd, offset, size)


def is_memory_backed(path: Path) -> bool:
    """Return whether ``path`` is on a memory-backed file system. Returns False if that is unknown."""
    return _implementation.is_memory_backed(path)


def available_memory() -> int:
    """Return the bytes of memory available. On Linux, the limits of all enclosing cgroups apply."""
    return _implementation.available_memory()


def map_private(size: int) -> mmap.mmap:
    """Map anonymous memory outside the heap. A forked child gets its own copy."""
    if sys.platform == "win32":
        return mmap.mmap(-1, size)
    else:
        return mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE)
