"""Files, file locks, and the permissions that keep other users out.

Linux and macOS share one implementation, so that processes with different values of FROGZMQ_PLATFORM respect
each other's locks. On Windows, *private* means an access control list (ACL) that admits only the current
user, the system and administrators. All functions raise ``OSError`` on failure.
"""

from __future__ import annotations

import errno
import io
import os
import re
import shutil
import stat
import sys
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from functools import partial
from itertools import chain, islice
from pathlib import Path
from typing import NamedTuple

from frogzmq.base.platform import PORTABLE

if sys.platform == "win32":
    from frogzmq.base.platform.portable import files_windows as _implementation
else:
    from frogzmq.base.platform.portable import files_posix as _implementation

LOCK_POLL_INTERVAL_S = 0.005
BUSY_TIMEOUT_S = 5.0  # how long to wait for readers and virus scanners to close a file on Windows
BUSY_POLL_INTERVAL_S = 0.01
MAX_SINGLE_SYNCS = 256  # flushing more files one by one is slower than flushing their whole file system
DIRECT_READ_ALIGNMENT = 4096  # of the offset, the size and the buffer, after ``bypass_cache``
MAX_PATH_CHARS = 259  # on Windows, unless long paths are enabled
MAX_DIRECTORY_CHARS = 247

_MAX_READ_BYTES = 1 << 30  # macOS and Windows refuse 2 GiB
_ERROR_FILENAME_EXCED_RANGE = 206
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


def others_can_write(path: Path) -> bool:
    """Whether other users can change a file, or a directory's entries. On Windows, any access counts."""
    if sys.platform == "win32":
        return not access_of(path).is_private
    else:
        is_read_only = os.statvfs(path).f_flag & os.ST_RDONLY
        return bool(path.stat().st_mode & 0o022) and not is_read_only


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


def read_into(fd: int, buffer: memoryview, offset: int) -> int:
    """Read at ``offset`` without a copy, and return the number of bytes. It may not fill the buffer."""
    buffer = buffer[:_MAX_READ_BYTES]
    if sys.platform != "win32":
        return os.preadv(fd, [buffer], offset)
    else:
        os.lseek(fd, offset, os.SEEK_SET)
        with io.FileIO(fd, closefd=False) as file:
            return file.readinto(buffer) or 0


def bypass_cache(fd: int) -> None:
    """Make further reads go directly from the disk to their buffers, if the system supports that.

    That is faster for a file that is larger than the page cache, and leaves the cache to other programs.
    """
    if sys.platform == "linux" and not PORTABLE:
        from frogzmq.base.platform.linux.files import enable_direct_io

        enable_direct_io(fd, DIRECT_READ_ALIGNMENT)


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
        from frogzmq.base.platform.linux.files import sync_file_system

        if sync_file_system(next(iter(directories))):
            return
    for path in chain(first, remaining):
        sync_file(path)
    for directory in directories:
        sync_directory(directory)


class DiskUsage(NamedTuple):
    free: int  # bytes that are available to this user
    total: int
    has_free_inodes: bool  # False if not even an empty file can be created


def disk_usage(path: Path) -> DiskUsage:
    """Return the usage of the file system that contains an existing path."""
    return DiskUsage(*_implementation.disk_usage(path))


# ------------------------------------------------------------------------------ names and links
def is_reserved_name(name: str) -> bool:
    """Return whether this system treats a name specially, as Windows does ``NUL``, ``a:b`` and ``a.``."""
    return _HAS_RESERVED_NAMES and _RESERVED_NAME.fullmatch(name) is not None


def extended_path(path: Path) -> Path:
    """Return a form of ``path`` that has no length limit on Windows. Many programs cannot use that form."""
    return _implementation.extended_path(path)


def too_long_path(error: OSError) -> str | None:
    """Return the path whose length has caused ``error``, if any. Windows reports such a path as missing."""
    if error.errno != errno.ENOENT:
        return None
    is_explicit = getattr(error, "winerror", None) == _ERROR_FILENAME_EXCED_RANGE
    for name in (error.filename2, error.filename):
        if isinstance(name, str | Path):
            limit = MAX_DIRECTORY_CHARS if is_explicit or os.path.isdir(name) else MAX_PATH_CHARS
            if _implementation.limited_length(name) > limit:
                return os.fspath(name)
    return None


def check_length(root: Path, paths: Iterable[str]) -> None:
    """Raise if one of the relative ``paths`` would be too long in ``root``. Renaming does not check that."""
    longest = root / max(paths, key=len, default="")
    if _implementation.limited_length(longest) > MAX_PATH_CHARS:
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENAMETOOLONG), os.fspath(longest))


def create_link(link: Path, target: str | Path, *, is_directory: bool = False) -> None:
    """Create a symbolic link. Windows allows that only to administrators and in developer mode."""
    link.symlink_to(target, is_directory)
    if not link.is_symlink():  # Wine reports success and does nothing
        raise OSError(errno.ENOTSUP, "This system has no symbolic links", os.fspath(link))


def leads_to(path: Path, fd: int) -> bool:
    """Return whether ``path`` still names the open file ``fd``, which may have been deleted or replaced."""
    try:
        return os.path.samestat(os.stat(path), os.fstat(fd))
    except OSError:
        return False


def is_real_directory(path: Path) -> bool:
    """Return whether ``path`` is a directory, and not a symbolic link or a junction that leads to one."""
    try:
        return _implementation.is_real_directory(os.lstat(path))
    except OSError:
        return False


# ------------------------------------------------------------------------------ replacing and deleting
# Windows neither deletes nor replaces a read-only file, and all hard links of a file share that attribute.
def replace(source: Path, target: Path) -> None:
    """Rename ``source`` to ``target`` atomically, replacing any file there, even a read-only one.

    On Windows, a read-only ``target`` that has other hard links is deleted first, which is not atomic.
    """
    _retry_while_busy(partial(_replace, source, target))


def _replace(source: Path, target: Path) -> None:
    try:
        return os.replace(source, target)
    except PermissionError:
        if not _is_read_only_file(target):
            raise
    info = target.stat()
    if info.st_nlink > 1:
        _implementation.remove_read_only(target)
        return os.replace(source, target)
    target.chmod(info.st_mode | stat.S_IWUSR)
    try:
        return os.replace(source, target)
    except OSError:
        target.chmod(info.st_mode)
        raise


def rename_unless_exists(source: Path, target: Path) -> None:
    """Rename ``source`` to ``target`` atomically. Raises ``FileExistsError`` if ``target`` exists."""
    _retry_while_busy(lambda: _implementation.rename_unless_exists(source, target))


def remove(path: Path) -> None:
    """Delete a file or link if it exists, even a read-only one. Its other hard links stay read-only."""
    _retry_while_busy(partial(_remove, path))


def _remove(path: Path) -> None:
    with suppress(FileNotFoundError):
        try:
            os.unlink(path)
        except PermissionError:
            if not _is_read_only_file(path):
                raise
            _implementation.remove_read_only(path)


def _is_read_only_file(path: Path) -> bool:
    with suppress(OSError):
        mode = os.lstat(path).st_mode
        return stat.S_ISREG(mode) and not mode & stat.S_IWUSR
    return False


def remove_tree(path: Path, *, check: bool = False) -> None:
    """Delete a file or directory as far as possible, however long its paths are. Links are not followed.

    Read-only entries are deleted as ``remove`` does, but this does not wait for other programs to close
    files. It raises only with ``check``, if something remains.
    """
    errors = _remove_tree(extended_path(path))
    if check and errors:
        raise errors[0]


def _remove_tree(path: Path) -> list[OSError]:
    errors = []
    try:
        if is_real_directory(path):
            shutil.rmtree(path, ignore_errors=True)
        if is_real_directory(path):  # something in it is read-only or open
            with suppress(OSError):
                path.chmod(stat.S_IRWXU)
            for child in list(path.iterdir()):
                errors += _remove_tree(child)
            path.rmdir()
        elif os.path.lexists(path):
            _remove(path)
    except OSError as error:
        errors.append(error)
    return errors


def remove_while_open(path: Path) -> None:
    """Delete a file that processes may have opened with ``open_file`` and mapped. They can keep using it.

    Its name is free at once, and its space after the last process has closed it.
    """
    with suppress(FileNotFoundError):
        _retry_while_busy(lambda: _implementation.remove_while_open(path))


def _retry_while_busy(operation: Callable[[], None]) -> None:
    # Windows refuses to rename, replace or delete a file while another program has it open.
    deadline = time.monotonic() + BUSY_TIMEOUT_S
    while True:
        try:
            return operation()
        except OSError as error:
            if not _implementation.is_busy(error) or time.monotonic() >= deadline:
                raise
        time.sleep(BUSY_POLL_INTERVAL_S)


# ------------------------------------------------------------------------------ locks
def lock(fd: int, timeout_s: float) -> bool:
    """Lock an open file exclusively until it is closed or the process dies. Returns False on timeout.

    The lock is advisory: others can still read and write the file. A forked child shares it.
    """
    return _poll(lambda: _implementation.try_lock(fd), timeout_s)


def lock_for_process(fd: int, timeout_s: float) -> bool:
    """Take a lock that forked children do not share. Unlike ``lock``, it may not exclude other threads.

    The file must be open for writing. The two kinds of lock may not exclude each other.
    """
    return _poll(lambda: _implementation.try_lock_for_process(fd), timeout_s)


def own_descriptors() -> list[int]:
    """Return this process's file descriptors. Windows does not list them."""
    return list(map(int, os.listdir("/dev/fd"))) if os.path.isdir("/dev/fd") else []


def peek(fd: int, size: int) -> bytes:
    """Return the start of a file without moving its position. On Windows, which cannot, that is empty."""
    return b"" if sys.platform == "win32" else os.pread(fd, size, 0)


def has_posix_lock(fd: int) -> bool:
    """Return whether this process has a record lock through ``fd``. Only Linux shows that."""
    details = Path(f"/proc/self/fdinfo/{fd}")
    return details.exists() and b"POSIX" in details.read_bytes()


def open_directory_lock(directory: Path, *, follow_symlinks: bool = True) -> int:
    """Return a descriptor with which ``lock`` locks a directory.

    Windows cannot lock directories, so there it refers to a file inside.
    """
    return _implementation.open_directory_lock(directory, follow_symlinks)


def is_directory_lock(directory: Path, fd: int) -> bool:
    """Return whether ``fd`` still locks ``directory``, which may have been removed and created again."""
    return leads_to(_implementation.directory_lock_path(directory), fd)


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
