"""The lock that allows one worker per peer, and the lock with which an upgrade drains that worker."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from frogzmq.base.files import explain_os_errors
from frogzmq.base.platform import files
from frogzmq.errors import ConfigError
from frogzmq.fabric.runtime.upgrade import WORKER_LOCK, own_worker_locks
from frogzmq.fabric.wire.messages import PROTOCOL
from frogzmq.fleet.remote.worker.settings import worker_dir

OTHER_PROTOCOL_TEXT = (
    "The worker on this machine was started with a version of frogzmq that has another protocol. To restart "
    "it once its jobs have ended, run `frogzmq upgrade`."
)
LOCK_NAME = WORKER_LOCK.name  # its first byte is the worker's protocol version
UPGRADE_LOCK_NAME = "upgrade.lock"


@contextmanager
def exclusive(state: Path) -> Iterator[None]:
    """Raise ``ConfigError`` if this peer already has a worker."""
    path = worker_dir(state) / LOCK_NAME
    with explain_os_errors(f"Cannot create {path}", path):
        files.make_private_dir(path.parent)
        fd = files.open_file(path, os.O_RDWR | os.O_CREAT, private=True)
    try:
        if not files.lock_for_process(fd, 0):
            if not _names_this_protocol(fd):
                raise ConfigError(OTHER_PROTOCOL_TEXT)
            raise ConfigError(
                "A worker is already running on this machine. To change its settings, use `frogzmq worker "
                "allow`, `deny`, `hours`, `drain`, `pause` and `resume`."
            )
        with suppress(OSError):  # a worker must start on a full disk
            files.write_at(fd, bytes([PROTOCOL]), 0)
        own_worker_locks.add(path.resolve())
        yield
    finally:
        own_worker_locks.discard(path.resolve())
        os.close(fd)


def is_upgrading(directory: Path) -> bool:
    """Return whether the upgrade lock in a worker's directory is held. The test takes it for an instant."""
    try:
        with open(files.open_file(directory / UPGRADE_LOCK_NAME, os.O_RDWR), "rb") as file:
            return not files.lock(file.fileno(), 0)
    except OSError:
        return False


def has_worker_with_other_protocol(state: Path) -> bool:
    """Return whether a worker with another protocol version is running, as it is after an upgrade.

    The peer cannot tell, because it refuses such a worker's connection.
    """
    try:
        fd = files.open_file(worker_dir(state) / LOCK_NAME, os.O_RDWR, private=True)
    except OSError:
        return False
    try:
        return not _names_this_protocol(fd) and not files.lock_for_process(fd, 0)
    finally:
        os.close(fd)


def _names_this_protocol(fd: int) -> bool:
    return os.read(fd, 1) == bytes([PROTOCOL])
