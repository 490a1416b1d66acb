"""Files on Linux. See ``frogzmq.platform.files`` for the interface."""

from __future__ import annotations

import ctypes
import os
from pathlib import Path

_libc = ctypes.CDLL(None, use_errno=True)


def sync_file_system(path: Path) -> bool:
    """Flush the whole file system that contains ``path``. Returns False if that failed."""
    fd = os.open(path, os.O_RDONLY)
    try:
        return bool(_libc.syncfs(fd) == 0)
    finally:
        os.close(fd)
