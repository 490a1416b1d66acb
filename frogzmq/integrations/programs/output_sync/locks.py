"""Finds the files that a rank must not open. Closing a file would drop the process's POSIX locks on it."""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from frogzmq.base.platform import files

_SQLITE_MAGIC = b"SQLite format 3\0"
_SQLITE_COMPANION = re.compile(r"-(wal|shm|journal)$")


def find_in_use(root: Path, paths: Iterable[str]) -> set[str]:
    """Return the relative ``paths`` that this process has locked, or that belong to an open database."""
    locked = _locked_files()
    in_use = set()
    for path in paths:
        main = os.fspath(root / _SQLITE_COMPANION.sub("", path))
        with suppress(OSError):
            info = os.stat(main)
            if (info.st_dev, info.st_ino) in locked or os.path.exists(f"{main}-shm"):
                in_use.add(path)
    return in_use


def _locked_files() -> set[tuple[int, int]]:
    """Return their devices and inodes. An open database counts, because it is locked again at any time."""
    locked = set()
    for fd in files.own_descriptors():
        with suppress(OSError):
            info = os.fstat(fd)
            if stat.S_ISREG(info.st_mode) and (files.has_posix_lock(fd) or _is_database(fd)):
                locked.add((info.st_dev, info.st_ino))
    return locked


def _is_database(fd: int) -> bool:
    return files.peek(fd, len(_SQLITE_MAGIC)) == _SQLITE_MAGIC
