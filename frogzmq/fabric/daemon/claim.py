"""Ensures that one peer runs per identity and per runtime directory."""

from __future__ import annotations

import os
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from frogzmq.base.platform import files, local_socket
from frogzmq.errors import DuplicateIdentity
from frogzmq.fabric.runtime import beacon, directories
from frogzmq.fabric.runtime.directories import LOCK_NAME

ATTEMPT_TIMEOUT_S = 1.0  # how long one attempt waits for the current holder


class PeerClaim:
    """This process's exclusive claim on its identity (the beacon) and its runtime directory (the lock file).

    The beacon is a local socket named after the identity (see ``runtime.beacon``). The kernel
    releases the beacon and the lock when the process exits. ``beacon`` is None if another user, or a peer in
    another container, holds the name.
    """

    def __init__(self, directory: Path, env: Mapping[str, str]) -> None:
        self.directory = directory
        self.is_default = directories.is_default(directory, env)
        self.state_dir = directories.state_dir(directory, env)
        self.beacon: local_socket.Listener | None = None
        self._beacon_address = directories.beacon_address(directory, env)
        self._lock_fd: int | None = None

    def acquire(self, timeout_s: float) -> None:
        """Acquire the claim, waiting up to ``timeout_s`` for a stopping peer to exit.

        Raises ``DuplicateIdentity`` if another peer is running.
        """
        deadline = time.monotonic() + timeout_s
        self._acquire_beacon(deadline)
        while not self.lock(self.directory, ATTEMPT_TIMEOUT_S):
            if time.monotonic() >= deadline or directories.is_listening(self.directory):
                raise _already_running(self.directory, directories.locking_pid(self.directory))

    def _acquire_beacon(self, deadline: float) -> None:
        # Counts attempts in which the name was taken but the holder did not answer. The holder may have just
        # exited, or may be about to listen.
        unanswered = 0
        while unanswered < 3:
            self.beacon = local_socket.listen_as_beacon(self._beacon_address)
            if self.beacon is not None:
                return
            holder = beacon.ask(self._beacon_address, ATTEMPT_TIMEOUT_S)
            if holder is None:
                unanswered += 1
            elif holder.directory is not None:
                if directories.is_listening(holder.directory):
                    raise _already_running(holder.directory, holder.pid)
                return  # The holder's files are not visible from here, so it cannot serve our ranks.
            elif time.monotonic() >= deadline:
                raise _already_running(self.directory, holder.pid)
            time.sleep(0.01)

    def restore_beacon(self) -> None:
        """Replace a beacon whose file was deleted. If that fails, keep the old one for a later attempt."""
        replacement = local_socket.listen_as_beacon(self._beacon_address)
        if replacement is not None and self.beacon is not None:
            self.beacon.close()
        self.beacon = replacement or self.beacon

    @property
    def holds_lock(self) -> bool:
        """Whether the lock file in the runtime directory is still the one that this process locked."""
        return self._lock_fd is not None and files.leads_to(self.directory / LOCK_NAME, self._lock_fd)

    def lock(self, directory: Path, timeout_s: float = 0.0) -> bool:
        """Lock ``directory`` and make it the runtime directory. Return False if another peer holds it."""
        fd = files.open_file(directory / LOCK_NAME, os.O_RDWR | os.O_CREAT, private=True)
        if not files.lock(fd, timeout_s):
            os.close(fd)
            return False
        self._unlock()
        self._lock_fd = fd
        self.directory = directory
        os.ftruncate(fd, 0)
        files.write_at(fd, f"{os.getpid()}\n".encode(), 0)
        if self.is_default:
            directories.record_state_dir(directory, self.state_dir)
        return True

    def release(self) -> None:
        """Let another peer start. The lock file stays, so that two peers never lock different files."""
        self._unlock()
        if self.beacon is not None:
            self.beacon.close()

    def _unlock(self) -> None:
        if self._lock_fd is not None:
            with suppress(OSError):
                os.ftruncate(self._lock_fd, 0)
            os.close(self._lock_fd)
            self._lock_fd = None


def _already_running(directory: Path, pid: int | None) -> DuplicateIdentity:
    return DuplicateIdentity(
        f"A peer is already running in {directory} (process {pid or 'unknown'}). Stop it with `frogzmq peer "
        "--stop`, or set FROGZMQ_RUNTIME_DIR to another directory to run a second one."
    )
