"""Files on Windows. See ``frogzmq.base.platform.files`` for the interface."""

from __future__ import annotations

import ctypes
import errno
import msvcrt
import os
import shutil
import stat
import sys
from collections.abc import Mapping
from contextlib import suppress
from ctypes import wintypes
from functools import cache
from pathlib import Path

from frogzmq.base.platform.portable import acl_windows as acl
from frogzmq.base.platform.shell import quote

assert sys.platform == "win32"  # tells mypy to skip this module elsewhere

_DOOMED_PREFIX = "frogzmq-deleted-"
_EXTENDED_PREFIX = "\\\\?\\"
# Windows locks are mandatory. Locking a byte far beyond the end of the file leaves the content accessible.
_LOCKED_OFFSET = 1 << 40
_LOCK_EXCLUSIVE_WITHOUT_WAITING = 0x3
_READ_CONTROL = 0x20000
_FILE_GENERIC_READ = 0x120089
_FILE_GENERIC_WRITE = 0x120116
_FILE_WRITE_DATA = 0x2
_FILE_READ_ATTRIBUTES = 0x80
_FILE_WRITE_ATTRIBUTES = 0x100
_FILE_BASIC_INFO = 0
_SHARE_READ_WRITE_DELETE = 0x7
_CREATE_NEW, _CREATE_ALWAYS, _OPEN_EXISTING, _OPEN_ALWAYS, _TRUNCATE_EXISTING = range(1, 6)
_FLAG_OPEN_REPARSE_POINT = 0x00200000
_FLAG_BACKUP_SEMANTICS = 0x02000000  # allows opening a directory
_FLAG_DELETE_ON_CLOSE = 0x04000000
_ERROR_ACCESS_DENIED = 5
_ERROR_SHARING_VIOLATION = 32
_ERROR_LOCK_VIOLATION = 33
_UNSUPPORTED_ERRORS = (1, 50)  # ERROR_INVALID_FUNCTION and ERROR_NOT_SUPPORTED
_INVALID_HANDLE = wintypes.HANDLE(-1).value


class _Overlapped(ctypes.Structure):
    _fields_ = (
        ("internal", ctypes.c_void_p * 2),
        ("offset", ctypes.c_uint64),
        ("event", wintypes.HANDLE),
    )


class _BasicInfo(ctypes.Structure):
    """FILE_BASIC_INFO. Times of 0 are left unchanged."""

    _fields_ = (("times", ctypes.c_int64 * 4), ("attributes", wintypes.DWORD))


_kernel32 = ctypes.WinDLL("kernel32", use_last_error=True)
_kernel32.CreateFileW.restype = wintypes.HANDLE
_kernel32.CreateFileW.argtypes = (
    wintypes.LPCWSTR,
    wintypes.DWORD,
    wintypes.DWORD,
    wintypes.LPVOID,
    wintypes.DWORD,
    wintypes.DWORD,
    wintypes.HANDLE,
)
_kernel32.CreateDirectoryW.argtypes = (wintypes.LPCWSTR, wintypes.LPVOID)
_kernel32.LockFileEx.argtypes = (wintypes.HANDLE, *[wintypes.DWORD] * 4, wintypes.LPVOID)
_kernel32.SetFileInformationByHandle.argtypes = (
    wintypes.HANDLE,
    ctypes.c_int,
    wintypes.LPVOID,
    wintypes.DWORD,
)
_kernel32.CloseHandle.argtypes = (wintypes.HANDLE,)

current_user = acl.current_sid


def home_dir(env: Mapping[str, str]) -> str:
    home = env.get("USERPROFILE") or os.path.expanduser("~")
    return "" if home == "~" else home


def access_of(target: Path | int, follow_symlinks: bool) -> tuple[str, bool, bool, str, bool]:
    if isinstance(target, int):
        info = os.fstat(target)
        owner, others = acl.read(msvcrt.get_osfhandle(target))
    else:
        info = os.stat(target, follow_symlinks=follow_symlinks)
        flags = _FLAG_BACKUP_SEMANTICS | (0 if follow_symlinks else _FLAG_OPEN_REPARSE_POINT)
        handle = _create_file(target, _READ_CONTROL, None, _OPEN_EXISTING, flags)
        try:
            owner, others = acl.read(handle)
        finally:
            _kernel32.CloseHandle(handle)
    permissions = f"its ACL admits {', '.join(map(acl.account_name, others)) or 'only its owner'}"
    return owner, acl.is_trusted(owner), not others, permissions, is_real_directory(info)


def is_real_directory(info: os.stat_result) -> bool:
    return stat.S_ISDIR(info.st_mode) and info.st_reparse_tag != stat.IO_REPARSE_TAG_MOUNT_POINT


def make_private_command(path: Path) -> str:
    # `/reset` removes the explicit entries, and `/inheritance:r` the inherited ones.
    grant = f"*{current_user()}:{'(OI)(CI)F' if path.is_dir() else 'F'}"
    return f'icacls {quote(path)} /reset, then icacls {quote(path)} /inheritance:r /grant:r "{grant}"'


def create_private_dir(directory: Path) -> None:
    if not _kernel32.CreateDirectoryW(os.fspath(directory), acl.private_attributes(inheritable=True)):
        raise acl.last_error(directory)


def open_file(path: Path, flags: int, private: bool, follow_symlinks: bool) -> int:
    """Open a file. Unlike ``os.open``, set the ACL at creation, and let others rename or delete it.

    ``flags`` may also contain ``O_TEMPORARY`` and ``O_SHORT_LIVED``.
    """
    access = _FILE_READ_ATTRIBUTES if flags & os.O_WRONLY else _FILE_GENERIC_READ
    if flags & (os.O_WRONLY | os.O_RDWR):
        access |= _FILE_GENERIC_WRITE
    if flags & os.O_APPEND and not flags & os.O_TRUNC:
        access &= ~_FILE_WRITE_DATA  # every write then appends atomically, even in a child process
    if not flags & os.O_CREAT:
        disposition = _TRUNCATE_EXISTING if flags & os.O_TRUNC else _OPEN_EXISTING
    elif flags & os.O_EXCL:
        disposition = _CREATE_NEW
    else:
        disposition = _CREATE_ALWAYS if flags & os.O_TRUNC else _OPEN_ALWAYS
    options = _FLAG_DELETE_ON_CLOSE if flags & os.O_TEMPORARY else 0
    if flags & os.O_SHORT_LIVED:
        options |= stat.FILE_ATTRIBUTE_TEMPORARY
    if not follow_symlinks and os.path.islink(path):
        raise OSError(errno.ELOOP, "It is a symbolic link", os.fspath(path))
    attributes = acl.private_attributes(inheritable=False) if private else None
    handle = _create_file(path, access, attributes, disposition, options)
    try:
        return msvcrt.open_osfhandle(handle, os.O_NOINHERIT | flags & os.O_APPEND)
    except OSError:
        _kernel32.CloseHandle(handle)
        raise


def _create_file(path: Path, access: int, attributes: object, disposition: int, options: int) -> int:
    handle: int = _kernel32.CreateFileW(
        os.fspath(path), access, _SHARE_READ_WRITE_DELETE, attributes, disposition, options, None
    )
    if handle == _INVALID_HANDLE:
        raise acl.last_error(path)
    return handle


def sync_file(path: Path) -> None:
    fd = open_file(path, os.O_RDWR, False, True)  # flushing needs write access
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def sync_directory(path: Path) -> None:
    """Do nothing. NTFS journals directory changes in order, and flushing a file also flushes the journal."""


def rename_unless_exists(source: Path, target: Path) -> None:
    os.rename(source, target)


def extended_path(path: Path) -> Path:
    text = os.path.abspath(path)
    if text.startswith((_EXTENDED_PREFIX, "\\\\.\\")):
        return Path(text)
    return Path(_EXTENDED_PREFIX + (f"UNC{text[1:]}" if text.startswith("\\\\") else text))


def limited_length(path: str | Path) -> int:
    """Return the length that counts toward MAX_PATH, or 0 if that limit does not apply."""
    text = os.path.abspath(path)
    is_exempt = text.startswith(_EXTENDED_PREFIX) or _are_long_paths_enabled()
    return 0 if is_exempt else len(text.encode("utf-16-le", "surrogatepass")) // 2


@cache
def _are_long_paths_enabled() -> bool:
    query = getattr(ctypes.WinDLL("ntdll"), "RtlAreLongPathsEnabled", None)
    return query is not None and bool(query() & 0xFF)  # it returns one byte


def remove_read_only(path: Path) -> None:
    # The handle outlasts the name, so it can make the other hard links read-only again.
    original = _BasicInfo(attributes=os.lstat(path).st_file_attributes)
    handle = _create_file(path, _FILE_WRITE_ATTRIBUTES, None, _OPEN_EXISTING, _FLAG_OPEN_REPARSE_POINT)
    try:
        os.chmod(path, stat.S_IWRITE)
        os.unlink(path)
    finally:
        _kernel32.SetFileInformationByHandle(
            handle, _FILE_BASIC_INFO, ctypes.byref(original), ctypes.sizeof(original)
        )
        _kernel32.CloseHandle(handle)


def remove_while_open(path: Path) -> None:
    """Rename a file, and delete it when its last handle closes. Windows cannot delete a mapped file.

    The file moves to the parent of its directory, so that the directory can be removed in the meantime.
    """
    doomed = path.parent.with_name(f"{_DOOMED_PREFIX}{os.urandom(8).hex()}")
    os.rename(path, doomed)
    # This includes files that an earlier call left behind because of a power failure.
    for leftover in doomed.parent.glob(f"{_DOOMED_PREFIX}*"):
        with suppress(OSError):  # it is already being deleted
            os.close(open_file(leftover, os.O_RDONLY | os.O_TEMPORARY, False, False))


def is_busy(error: OSError) -> bool:
    return error.winerror in (_ERROR_ACCESS_DENIED, _ERROR_SHARING_VIOLATION)


def disk_usage(path: Path) -> tuple[int, int, bool]:
    usage = shutil.disk_usage(path if path.is_dir() else path.parent)
    return usage.free, usage.total, True


def try_lock(fd: int) -> bool:
    position = _Overlapped(offset=_LOCKED_OFFSET)
    handle = msvcrt.get_osfhandle(fd)
    if _kernel32.LockFileEx(handle, _LOCK_EXCLUSIVE_WITHOUT_WAITING, 0, 1, 0, ctypes.byref(position)):
        return True
    error = acl.last_error()
    if error.winerror == _ERROR_LOCK_VIOLATION:
        return False
    raise OSError(errno.ENOLCK, error.strerror) if error.winerror in _UNSUPPORTED_ERRORS else error


try_lock_for_process = try_lock  # Windows cannot fork


def directory_lock_path(directory: Path) -> Path:
    return directory / ".lock"


def open_directory_lock(directory: Path, follow_symlinks: bool) -> int:
    if not follow_symlinks and os.lstat(directory).st_reparse_tag:
        raise OSError(errno.ELOOP, "It is a symbolic link or a junction", os.fspath(directory))
    return open_file(directory_lock_path(directory), os.O_RDWR | os.O_CREAT, True, False)
