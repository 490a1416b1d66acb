"""Files on Linux. See ``frogzmq.base.platform.files`` for the interface."""

from __future__ import annotations

import ctypes
import fcntl
import mmap
import os
from pathlib import Path

_libc = ctypes.CDLL(None, use_errno=True)


def enable_direct_io(fd: int, alignment: int) -> None:
    """Set ``O_DIRECT``, unless the file system refuses the flag or a read with this alignment."""
    flags = fcntl.fcntl(fd, fcntl.F_GETFL)
    try:
        fcntl.fcntl(fd, fcntl.F_SETFL, flags | os.O_DIRECT)
        with mmap.mmap(-1, alignment) as page:
            os.preadv(fd, [page], 0)
    except OSError:
        fcntl.fcntl(fd, fcntl.F_SETFL, flags)


def sync_file_system(path: Path) -> bool:
    """Flush the whole file system that contains ``path``. Returns False if that failed."""
    fd = os.open(path, os.O_RDONLY)
    try:
        return bool(_libc.syncfs(fd) == 0)
    finally:
        os.close(fd)
