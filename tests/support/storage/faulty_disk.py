"""Makes the real file system behave like a disk that is full, or whose process crashes.

::

    disk = FaultyDisk()
    disk.crash_after = 3
    with disk.active(), pytest.raises(Crash):
        record.save(directory)
"""

from __future__ import annotations

import errno
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from frogzmq.base import files
from frogzmq.fabric.store.index import Index
from frogzmq.fabric.store.space import write_error

TOTAL_BYTES = 1 << 40
_CHANGES = {"os.rename", "os.remove", "os.rmdir", "os.mkdir", "os.symlink", "os.chmod", "os.utime"}

_active: list[FaultyDisk] = []
_real_write, _real_fsync, _real_usage, _real_transaction = os.write, os.fsync, files.disk_usage, Index.write


class Crash(BaseException):
    """The process has died. Every later change raises this too, so that no handler can clean up."""


def _no_space() -> OSError:
    return OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


class FaultyDisk:
    """While the disk is full, data cannot be written, but files can be created, renamed and deleted.

    Attributes:
        free_bytes: How much ``os.write`` still accepts on a full disk. None if the disk is not full.
        crash_after: The number of changes that succeed before the process crashes, if it does.
        before_change: Called with the kind of each change and its path.
    """

    def __init__(self, store: Path | None = None) -> None:
        """No crash happens inside the directory ``store``, which has tests of its own."""
        self.free_bytes: int | None = None
        self.crash_after: int | None = None
        self.before_change: Callable[[str, str], None] = lambda kind, path: None
        self.changes = 0
        self._store = (os.fspath(store),) if store else ()

    @property
    def is_full(self) -> bool:
        return self.free_bytes is not None

    @contextmanager
    def active(self) -> Iterator[None]:
        """Apply the faults to everything that this process does meanwhile."""
        _active.append(self)
        os.write, os.fsync, files.disk_usage, Index.write = _write, _fsync, _usage, _transaction
        try:
            yield
        finally:
            _active.pop()
            if not _active:
                os.write, os.fsync = _real_write, _real_fsync
                files.disk_usage, Index.write = _real_usage, _real_transaction

    def change(self, kind: str, path: str = "") -> None:
        if path.startswith(self._store):
            return
        self.before_change(kind, path)
        if self.crash_after is not None:
            if self.crash_after == 0:
                raise Crash
            self.crash_after -= 1
        self.changes += 1


def crashes(action: Callable[[], object], after: int, store: Path | None = None) -> bool:
    """Call ``action``, and return whether it was still changing files after that many changes."""
    disk = FaultyDisk(store)
    disk.crash_after = after
    with disk.active(), suppress(Crash):
        action()
        return False
    return True


def _audit(event: str, arguments: tuple) -> None:
    if not _active:
        return
    if event in _CHANGES:
        _active[-1].change(event, str(arguments[1 if event in ("os.rename", "os.symlink") else 0]))
    elif event == "open" and arguments[2] & os.O_CREAT and not isinstance(arguments[0], int):
        _active[-1].change(event, str(arguments[0]))
    elif event == "shutil.copyfile" and _active[-1].is_full:
        raise _no_space()


def _write(fd: int, data: bytes) -> int:
    disk = _active[-1]
    if disk.free_bytes is None:
        return _real_write(fd, data)
    if not disk.free_bytes:
        raise _no_space()
    count = _real_write(fd, data[: disk.free_bytes])
    disk.free_bytes -= count
    return count


def _fsync(fd: int) -> None:
    """Report a full disk to buffered files. Nothing is flushed, because only processes crash."""
    if _active[-1].is_full:
        raise _no_space()


def _usage(path: Path) -> tuple[int, int, bool]:
    free = _active[-1].free_bytes
    return TOTAL_BYTES // 2 if free is None else free, TOTAL_BYTES, True


def _transaction(index: Index, change: Callable) -> object:
    if _active[-1].is_full:
        raise write_error(index.directory, _no_space())
    return _real_transaction(index, change)


sys.addaudithook(_audit)
