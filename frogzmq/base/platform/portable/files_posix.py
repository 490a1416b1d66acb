"""Files on Linux and macOS. See ``frogzmq.base.platform.files`` for the interface."""

from __future__ import annotations

import errno
import fcntl
import os
import pwd
import stat
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from frogzmq.base.platform.shell import quote

# CIFS, 9p and FUSE cannot sync directories.
_NO_DIRECTORY_SYNC_ERRNOS = (errno.EINVAL, errno.ENOTSUP, errno.ENOSYS, errno.EBADF, errno.EACCES)


def current_user() -> str:
    return str(os.geteuid())


def home_dir(env: Mapping[str, str]) -> str:
    if env.get("HOME"):
        return env["HOME"]
    try:
        return pwd.getpwuid(os.getuid()).pw_dir
    except KeyError:
        return ""


def access_of(target: Path | int, follow_symlinks: bool) -> tuple[str, bool, bool, str, bool]:
    info = os.fstat(target) if isinstance(target, int) else os.stat(target, follow_symlinks=follow_symlinks)
    owner = str(info.st_uid)
    mode = stat.S_IMODE(info.st_mode)
    return owner, owner == current_user(), not mode & 0o077, f"mode {mode:04o}", stat.S_ISDIR(info.st_mode)


def make_private_command(path: Path) -> str:
    return f"chmod {700 if path.is_dir() else 600} {quote(path.absolute())}"


def create_private_dir(directory: Path) -> None:
    directory.mkdir(mode=0o700)


def open_file(path: Path, flags: int, private: bool, follow_symlinks: bool) -> int:
    return os.open(path, flags | (0 if follow_symlinks else os.O_NOFOLLOW), 0o600 if private else 0o666)


def sync_file(path: Path) -> None:
    fd = os.open(path, os.O_RDONLY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def sync_directory(path: Path) -> None:
    try:
        sync_file(path)
    except OSError as error:
        if error.errno not in _NO_DIRECTORY_SYNC_ERRNOS:
            raise


def rename_unless_exists(source: Path, target: Path) -> None:
    os.link(source, target)
    os.unlink(source)


def extended_path(path: Path) -> Path:
    return path


def limited_length(path: str | Path) -> int:
    return 0


def is_real_directory(info: os.stat_result) -> bool:
    return stat.S_ISDIR(info.st_mode)


def remove_read_only(path: Path) -> None:
    """Delete a read-only file, which a Windows disk refuses even if it is mounted with SMB or in WSL."""
    fd = open_file(path, os.O_RDONLY, False, False)
    try:
        mode = stat.S_IMODE(os.fstat(fd).st_mode)
        os.fchmod(fd, mode | stat.S_IWUSR)
        try:
            os.unlink(path)
        finally:
            with suppress(OSError):  # the server may have forgotten the file
                os.fchmod(fd, mode)
    finally:
        os.close(fd)


def remove_while_open(path: Path) -> None:
    os.unlink(path)


def is_busy(error: OSError) -> bool:
    return False  # open files can be renamed and deleted


def disk_usage(path: Path) -> tuple[int, int, bool]:
    stats = os.statvfs(path)
    has_free_inodes = bool(stats.f_favail or not stats.f_files)  # some file systems do not count inodes
    return stats.f_bavail * stats.f_frsize, stats.f_blocks * stats.f_frsize, has_free_inodes


def try_lock(fd: int) -> bool:
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def try_lock_for_process(fd: int) -> bool:
    try:
        fcntl.lockf(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        if error.errno not in (errno.EAGAIN, errno.EACCES):
            raise
        return False
    return True


def directory_lock_path(directory: Path) -> Path:
    return directory


def open_directory_lock(directory: Path, follow_symlinks: bool) -> int:
    return open_file(directory, os.O_RDONLY | os.O_DIRECTORY, False, follow_symlinks)
