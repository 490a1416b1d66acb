"""Shared memory in regular files. See ``frogzmq.base.platform.shared_memory`` for the interface."""

from __future__ import annotations

from pathlib import Path

from frogzmq.base.platform.files import write_at

DIRECTORY: Path | None = None
FIRST_FILE_BYTES = 64 << 20  # NTFS reserves disk space for a file's entire size
_WRITE_BYTES = 1 << 20


def allocate(fd: int, offset: int, size: int) -> None:
    zeros = memoryview(bytes(min(size, _WRITE_BYTES)))
    for start in range(0, size, _WRITE_BYTES):
        write_at(fd, zeros[: size - start], offset + start)


def deallocate(fd: int, offset: int, size: int) -> bool:
    """Do nothing, because the system evicts a regular file's unused pages. The disk space stays reserved."""
    return True


def is_memory_backed(path: Path) -> bool:
    return False


def available_memory() -> int:
    import psutil

    return int(psutil.virtual_memory().available)
