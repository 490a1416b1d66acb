"""Finds and handles limits on disk space that the file system does not report, such as a user's quota.

Only a write reveals such a limit. ``measure`` therefore writes a test file, and ``retry`` evicts after a
write has failed.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import TypeVar

from frogzmq.base.files import DISK_FULL_ERRNOS, Disk, describe_os_error, disk_of
from frogzmq.base.platform import files
from frogzmq.errors import ConfigError, FrogError, StoreFull

T = TypeVar("T")

TEST_BYTES = 64 << 10
MAX_ATTEMPTS = 64
RESERVED_DISK_BYTES = 4 << 20  # left free for the store's index and the peer's logs
RESERVE_NAME = "reserve"  # a file in a store, deleted on a full disk where `gc` could otherwise not run


def measure(path: Path, size: int = TEST_BYTES) -> Disk:
    """Return the disk of ``path``, with no free space if ``size`` bytes seem free but cannot be written."""
    disk = disk_of(path)
    code = _hidden_limit(path, size)
    return disk._replace(free=0, over_quota=code == errno.EDQUOT) if code else disk


def retry(directory: Path, action: Callable[[], T], evict: Callable[[], bool]) -> T:
    """Repeat ``action`` while it fails for lack of space in ``directory`` and ``evict`` frees something."""
    for _ in range(MAX_ATTEMPTS):
        try:
            return action()
        except (FrogError, OSError) as error:
            if not _lacked_space(error, directory):
                raise
        if not evict():
            break
    return action()  # another thread or process may have evicted in the meantime


def with_reserve(directory: Path, action: Callable[[], T]) -> T:
    """Call ``action``. If it lacks space, delete the reserve of the store in ``directory`` and try again."""

    def release() -> bool:
        with suppress(OSError):
            files.remove(directory / RESERVE_NAME)
        return False  # there is no more to free

    return retry(directory, action, release)


def write_error(directory: Path, error: Exception) -> FrogError:
    """Return the error to raise if the store's own files cannot be used."""
    text = describe_os_error(error, directory) if isinstance(error, OSError) else str(error)
    disk = measure(directory, RESERVED_DISK_BYTES)  # SQLite calls a full quota an I/O error
    is_full = getattr(error, "errno", None) in DISK_FULL_ERRNOS or "disk is full" in text
    if is_full or disk.full:
        return StoreFull(
            f"Cannot write to the store in {directory}: {disk if disk.full else text}. Free up space, or set "
            "the peer's `store_dir` setting to a directory on another disk."
        )
    return ConfigError(
        f"Cannot use the store in {directory}: {text}. Set the peer's `store_dir` setting to a writable "
        "directory on a local disk."
    )


def _lacked_space(error: BaseException, directory: Path) -> bool:
    cause: BaseException | None = error
    while cause is not None:
        if isinstance(cause, OSError) and cause.errno in DISK_FULL_ERRNOS:
            return True
        cause = cause.__cause__ or cause.__context__
    # Neither SQLite nor the peer passes on the system's error code.
    return isinstance(error, StoreFull) and bool(_hidden_limit(directory, RESERVED_DISK_BYTES))


def _hidden_limit(path: Path, size: int) -> int | None:
    """Return the error code if the disk reports ``size`` bytes as free, but has no space for them."""
    disk = disk_of(path)
    if disk.full or disk.free < size:
        return None
    directory = next(filter(os.path.isdir, (path, *path.absolute().parents)), path)
    test_path = directory / f".space-test-{os.urandom(8).hex()}"
    try:
        fd = files.open_file(test_path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, private=True)
        with open(fd, "wb") as file:
            file.write(os.urandom(size))  # zeros would take no space if the disk compresses
            file.flush()
            os.fsync(fd)  # NFS reports the error only now
    except OSError as error:
        return error.errno if error.errno in DISK_FULL_ERRNOS else None
    finally:
        with suppress(OSError):
            files.remove(test_path)
    return None
