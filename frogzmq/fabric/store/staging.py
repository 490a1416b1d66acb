"""Staging directories, in which a checkout is prepared before it gets its final name.

A destination always has the same staging directory, on its own file system. A lock file in it serializes
checkouts to that destination, and shows whether the process that created it is still alive.
"""

from __future__ import annotations

import hashlib
import os
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from frogzmq.base.platform import files
from frogzmq.errors import ConfigError, DeadlineExceeded
from frogzmq.fabric.store.index import Index
from frogzmq.fabric.store.listing import STAGING_SUFFIX

LOCK_TIMEOUT_S = 3600.0  # another process may be writing a large dataset to the same destination
POLL_INTERVAL_S = 0.1


def directory_for(dest: Path) -> Path:
    """Return the staging directory: inside ``dest`` if that is a directory, else next to it."""
    if dest.is_dir():
        return dest / STAGING_SUFFIX
    return dest.with_name(f".{hashlib.sha256(os.fsencode(dest.name)).hexdigest()[:12]}{STAGING_SUFFIX}")


@contextmanager
def staged(index: Index, directory: Path, while_waiting: Callable[[], None]) -> Iterator[Path]:
    """Lock a staging directory, and yield an unused path in it. Whatever is left there is deleted."""
    key = (os.fsencode(directory),)
    deadline = time.monotonic() + LOCK_TIMEOUT_S
    while (fd := _try_lock(directory)) is None:
        if time.monotonic() > deadline:
            raise DeadlineExceeded(f"Another process is still writing to {directory}. Stop it and try again.")
        while_waiting()
        time.sleep(POLL_INTERVAL_S)
    try:
        _delete_content(directory)
        index.write(lambda db: db.execute("INSERT OR IGNORE INTO staging VALUES (?)", key))
        yield directory / "content"
    finally:
        _delete(directory, fd)
    index.write(lambda db: db.execute("DELETE FROM staging WHERE path = ?", key))


def delete_abandoned(index: Index) -> int:
    """Delete the staging directories of killed checkouts. Returns the bytes freed."""
    freed = 0
    done = []
    for (key,) in index.read(lambda db: db.execute("SELECT path FROM staging").fetchall()):
        directory = Path(os.fsdecode(key))
        with suppress(OSError, ConfigError):
            if directory.exists():
                if (fd := _try_lock(directory)) is None:
                    continue
                freed += sum(path.stat().st_size for path in directory.rglob("*") if path.is_file())
                _delete(directory, fd)
            done.append((key,))
    index.write(lambda db: db.executemany("DELETE FROM staging WHERE path = ?", done))
    return freed


def _try_lock(directory: Path) -> int | None:
    try:
        files.make_private_dir(directory)
        access = files.access_of(directory, follow_symlinks=False)
        # File systems without owners, and NFS with squashed users, report the same owner for every file.
        is_own = access.is_own or access.owner == _owner_of_new_file(directory)
        if not access.is_directory or not is_own:
            raise ConfigError(f"{directory} is a link or belongs to another user. Remove it and try again.")
        fd = files.open_file(directory / "lock", os.O_RDWR | os.O_CREAT, private=True, follow_symlinks=False)
    except FileNotFoundError:
        if not directory.parent.is_dir():
            raise
        return None  # its previous user has just deleted it
    try:
        if files.lock(fd, 0) and files.leads_to(directory / "lock", fd):
            return fd
    except OSError:
        os.close(fd)
        raise
    os.close(fd)
    return None


def _owner_of_new_file(directory: Path) -> str:
    with tempfile.TemporaryFile(dir=directory.parent) as file:
        return files.access_of(file.fileno()).owner


def _delete_content(directory: Path) -> None:
    for path in directory.iterdir():
        if path.name != "lock":
            files.remove_tree(path, check=True)


def _delete(directory: Path, fd: int) -> None:
    try:
        with suppress(OSError):  # must not hide the error that ended the checkout
            _delete_content(directory)
            files.remove_while_open(directory / "lock")
    finally:
        os.close(fd)
    with suppress(OSError):  # a waiting process may be using it already
        directory.rmdir()
