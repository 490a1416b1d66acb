"""Files, file locks, and the permissions that keep other users out.

Linux and macOS share one implementation, so that processes with different values of FROGZMQ_PLATFORM respect
each other's locks. On Windows, *private* means an access control list (ACL) that admits only the current
user, the system and administrators. All functions raise ``OSError`` on failure.
"""

from __future__ import annotations

import os
import re
import stat
import sys
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from itertools import chain, islice
from pathlib import Path
from typing import NamedTuple

from frogzmq.platform import PORTABLE

if sys.platform == "win32":
    from frogzmq.platform.portable import files_windows as _implementation
else:
    from frogzmq.platform.portable import files_posix as _implementation

LOCK_POLL_INTERVAL_S = 0.005
BUSY_TIMEOUT_S = 5.0  # how long to wait for readers and virus scanners to close a file on Windows
BUSY_POLL_INTERVAL_S = 0.01
MAX_SINGLE_SYNCS = 256  # flushing more files one by one is slower than flushing their whole file system

_HAS_RESERVED_NAMES = sys.platform == "win32"
_RESERVED_NAME = re.compile(
    r'(con|conin\$|conout\$|prn|aux|nul|(com|lpt)[0-9¹²³]) *(\..*)?|.*[\x00-\x1f<>:"|?*].*|.*[. ]',
    re.IGNORECASE | re.DOTALL,
)


# ------------------------------------------------------------------------------ users and permissions
def current_user() -> str:
    """Return the numeric user ID, or the security identifier (SID) on Windows. It is valid in file names."""
    return _implementation.current_user()


def home_dir(env: Mapping[str, str]) -> str:
    """Return the home directory, even if a service manager has not set HOME, or "" if there is none."""
    return _implementation.home_dir(env)


class Access(NamedTuple):
    """The owner and the permissions of a file or directory."""

    owner: str  # in the format of ``current_user``
    is_own: bool
    is_private: bool  # other users have no access
    permissions: str  # for messages: "mode 0755", or the accounts that an ACL admits
    is_directory: bool


def access_of(target: Path | int, *, follow_symlinks: bool = True) -> Access:
    """Return who can access a path or an open file."""
    return Access(*_implementation.access_of(target, follow_symlinks))


def make_private_command(path: Path) -> str:
    """Return the shell command that makes an existing file or directory private."""
    return _implementation.make_private_command(path)


def make_private_dir(directory: Path) -> None:
    """Create a directory and any missing parents, each private. Existing directories are not changed."""
    if directory.is_dir():
        return
    if directory.parent != directory:
        make_private_dir(directory.parent)
    try:
        _implementation.create_private_dir(directory)
    except FileExistsError:
        # Another process may have just created it. If it is gone again, this raises FileNotFoundError.
        if not stat.S_ISDIR(directory.stat().st_mode):
            raise


# ------------------------------------------------------------------------------ reading and writing
def open_file(path: Path, flags: int, *, private: bool = False, follow_symlinks: bool = True) -> int:
    """Open a file like ``os.open``. The descriptor is binary, and child processes do not inherit it.

    ``flags`` combines ``O_RDONLY``, ``O_WRONLY``, ``O_RDWR``, ``O_CREAT``, ``O_EXCL``, ``O_TRUNC`` and
    ``O_APPEND``. ``private`` applies if the file is created. The open file may be renamed or deleted.
    """
    return _implementation.open_file(path, flags, private, follow_symlinks)


def read_at(fd: int, size: int, offset: int) -> bytes:
    """Read up to ``size`` bytes at ``offset``. This moves the file position."""
    os.lseek(fd, offset, os.SEEK_SET)
    return os.read(fd, size)


def write_at(fd: int, data: bytes | memoryview, offset: int) -> None:
    """Write all of ``data`` at ``offset``. This moves the file position."""
    os.lseek(fd, offset, os.SEEK_SET)
    remaining = memoryview(data)
    while remaining:
        remaining = remaining[os.write(fd, remaining) :]


def sync_file(path: Path) -> None:
    """Flush a file's content to the disk."""
    _implementation.sync_file(path)


def sync_directory(path: Path) -> None:
    """Flush a directory's entries to the disk, if the file system can."""
    _implementation.sync_directory(path)


def sync_many(paths: Iterable[Path], directories: Collection[Path]) -> None:
    """Flush many files and directories of one file system to the disk. ``directories`` must not be empty."""
    remaining = iter(paths)
    first = list(islice(remaining, MAX_SINGLE_SYNCS))
    if sys.platform == "linux" and not PORTABLE and len(first) + len(directories) > MAX_SINGLE_SYNCS:
        from frogzmq.platform.linux.files import sync_file_system

        if sync_file_system(next(iter(directories))):
            return
    for path in chain(first, remaining):
        sync_file(path)
    for directory in directories:
        sync_directory(directory)


def is_reserved_name(name: str) -> bool:
    """Return whether this system treats a name specially, as Windows does ``NUL``, ``a:b`` and ``a.``."""
    return _HAS_RESERVED_NAMES and _RESERVED_NAME.fullmatch(name) is not None


def replace(source: Path, target: Path) -> None:
    """Rename ``source`` to ``target`` atomically, replacing any file there."""
    _retry_while_busy(lambda: os.replace(source, target))


def rename_unless_exists(source: Path, target: Path) -> None:
    """Rename ``source`` to ``target`` atomically. Raises ``FileExistsError`` if ``target`` exists."""
    _retry_while_busy(lambda: _implementation.rename_unless_exists(source, target))


def remove(path: Path) -> None:
    """Delete a file if it exists."""
    with suppress(FileNotFoundError):
        _retry_while_busy(lambda: os.unlink(path))


def remove_while_open(path: Path) -> None:
    """Delete a file that processes may have opened with ``open_file`` and mapped. They can keep using it.

    Its name is free at once, and its space after the last process has closed it.
    """
    with suppress(FileNotFoundError):
        _retry_while_busy(lambda: _implementation.remove_while_open(path))


def _retry_while_busy(operation: Callable[[], None]) -> None:
    """Windows refuses to rename, replace or delete a file while another program has it open."""
    deadline = time.monotonic() + BUSY_TIMEOUT_S
    while True:
        try:
            return operation()
        except OSError as error:
            if not _implementation.is_busy(error) or time.monotonic() >= deadline:
                raise
        time.sleep(BUSY_POLL_INTERVAL_S)


class DiskUsage(NamedTuple):
    free: int  # bytes that are available to this user
    total: int
    has_free_inodes: bool  # False if not even an empty file can be created


def disk_usage(path: Path) -> DiskUsage:
    """Return the usage of the file system that contains an existing path."""
    return DiskUsage(*_implementation.disk_usage(path))


# ------------------------------------------------------------------------------ locks
def lock(fd: int, timeout_s: float) -> bool:
    """Lock an open file exclusively until it is closed or the process dies. Returns False on timeout.

    The lock is advisory: others can still read and write the file. A forked child shares it.
    """
    return _poll(lambda: _implementation.try_lock(fd), timeout_s)


def lock_for_process(fd: int, timeout_s: float) -> bool:
    """Like ``lock``, but forked children do not share the lock, and it may not exclude other threads.

    The file must be open for writing. The two kinds of lock may not exclude each other.
    """
    return _poll(lambda: _implementation.try_lock_for_process(fd), timeout_s)


def open_directory_lock(directory: Path, *, follow_symlinks: bool = True) -> int:
    """Return a descriptor with which ``lock`` locks a directory.

    Windows cannot lock directories, so there it refers to a file inside.
    """
    return _implementation.open_directory_lock(directory, follow_symlinks)


def is_directory_lock(directory: Path, fd: int) -> bool:
    """Return whether ``fd`` still locks ``directory``, which may have been removed and created again."""
    try:
        return os.path.samestat(os.stat(_implementation.directory_lock_path(directory)), os.fstat(fd))
    except FileNotFoundError:
        return False


def remove_locked_directory(directory: Path) -> None:
    """Remove an empty directory whose lock the caller holds."""
    lock_path = _implementation.directory_lock_path(directory)
    if lock_path != directory:
        remove_while_open(lock_path)
    directory.rmdir()


def _poll(attempt: Callable[[], bool], timeout_s: float) -> bool:
    deadline = time.monotonic() + timeout_s
    while not attempt():
        if time.monotonic() >= deadline:
            return False
        time.sleep(LOCK_POLL_INTERVAL_S)
    return True
