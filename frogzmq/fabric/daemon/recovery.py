"""Restores the runtime directory if it is deleted while the peer is running.

A logout, a ``/tmp`` cleanup job or the user can delete the directory at any time. Running jobs are not
affected, because their connections and mapped memory stay valid, but the next job could not find the peer.
"""

from __future__ import annotations

import logging
import math
import os
import sys
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from pathlib import Path

from frogzmq.base.files import file_version, write_atomic
from frogzmq.base.platform import files, local_socket
from frogzmq.base.platform.files import make_private_dir
from frogzmq.errors import DuplicateIdentity, FrogError
from frogzmq.fabric.daemon.claim import PeerClaim
from frogzmq.fabric.daemon.ranks.server import RankServer
from frogzmq.fabric.daemon.transport.reactor import Sockets
from frogzmq.fabric.keys.keys import KEY_FILE
from frogzmq.fabric.keys.known_hosts import KnownHosts
from frogzmq.fabric.memory.arena import PREFIX, ArenaDirectory
from frogzmq.fabric.runtime import directories

log = logging.getLogger(__name__)

POLL_INTERVAL_S = 1.0
RESTORE_TIMEOUT_S = 10.0  # an idle peer stops if it could not restore its directory for this long


class DirectoryRecovery:
    """A ``PeriodicTask`` that checks the runtime directory and the arena, and restores missing files.

    The check also runs before each answer on the *beacon*, the local socket through which processes
    ask this peer for its runtime directory.

    ``build.py`` sets the callbacks. ``on_restored`` receives the runtime directory, which may be a new one.
    ``stop`` and ``restart`` receive the reason, and are only called while no job is running.
    """

    on_restored: Callable[[Path], None]
    stop: Callable[[str, bool], None]  # called with (reason, whether the stop is a failure)
    restart: Callable[[str], None]

    def __init__(self, claim: PeerClaim, ranks: RankServer, sockets: Sockets) -> None:
        self.deadline = 0.0
        self._claim = claim
        self._ranks = ranks
        self._sockets = sockets
        self._hosts = KnownHosts(claim.state_dir)
        self._hosts_version: object = None
        # path -> contents of the key and known-hosts files, if they would be deleted with the runtime
        # directory
        self._identity_files: dict[Path, str] = {}
        self._logs_to_file = _is_stderr(claim.directory / directories.LOG_NAME)
        self._failing_since = math.inf
        self._arena_locks = ExitStack()
        self._copy_identity()

    def close(self) -> None:
        self._arena_locks.close()

    def run(self, now: float) -> None:
        self.deadline = now + POLL_INTERVAL_S
        if self._claim.beacon is not None and not self._claim.beacon.is_reachable:
            self._sockets.watch_fd(self._claim.beacon.fileno(), None)
            self._claim.restore_beacon()
        if self._claim.beacon is not None:
            self._sockets.watch_fd(self._claim.beacon.fileno(), self._answer_beacon)
        self._check(now)

    def _answer_beacon(self) -> bool:
        """Send the runtime directory to a process of the same user that has connected to the beacon."""
        listener = self._claim.beacon
        assert listener is not None
        try:
            client = listener.accept()
        except BlockingIOError:
            return False
        except OSError:  # out of descriptors: stop watching until the next run, or the loop would spin
            self._sockets.watch_fd(listener.fileno(), None)
            return False
        with closing(client), suppress(OSError):
            if local_socket.credentials(client).is_same_user:
                self._check(self._ranks.driver.clock())
                if not self._ranks.closing:
                    client.send(os.fsencode(self._claim.directory), local_socket.SEND_NOW)
        return False

    def _check(self, now: float) -> None:
        ranks = self._ranks
        if ranks.closing:
            return
        idle = ranks.is_idle
        if self._claim.holds_lock and ranks.is_reachable:
            self._copy_identity()
        # The peer is about to exit, so do not recreate files.
        elif idle and ranks.ephemeral and ranks.total_ranks:
            self.stop("its runtime directory was deleted", False)
            return
        elif not self._try_restore(now, idle=idle):
            return
        if not self._restore_arena() and idle:
            self.restart("its shared memory files were deleted")

    def _try_restore(self, now: float, *, idle: bool) -> bool:
        """Restore the runtime directory, and return whether that succeeded."""
        old_directory = self._claim.directory
        try:
            self._restore()
        except (OSError, FrogError) as error:
            text = f"The runtime directory {old_directory} was deleted and cannot be restored: {error}"
            if self._failing_since == math.inf:
                self._failing_since = now
                log.error("%s", text)
            if idle and now - self._failing_since >= RESTORE_TIMEOUT_S:
                self.stop(text, True)
            return False
        self._failing_since = math.inf
        log.warning(
            "The runtime directory %s was deleted. Restored it at %s.", old_directory, self._claim.directory
        )
        return True

    def _restore(self) -> None:
        claim = self._claim
        if not claim.holds_lock:
            movable = claim.is_default and not self._identity_files
            directory = directories.recreate(claim.directory, movable=movable)
            if not claim.lock(directory):
                raise DuplicateIdentity(f"process {directories.locking_pid(directory)} has locked it")
        self._restore_identity()
        if self._logs_to_file:
            flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT
            fd = files.open_file(claim.directory / directories.LOG_NAME, flags, private=True)
            os.dup2(fd, sys.stdout.fileno())
            os.dup2(fd, sys.stderr.fileno())
            os.close(fd)
        self.on_restored(claim.directory)
        # This comes last, because processes can connect as soon as the socket exists.
        self._ranks.listen(claim.directory / directories.SOCKET_NAME)

    def _copy_identity(self) -> None:
        """Keep the key and the known hosts in memory if they would be deleted with the runtime directory."""
        claim = self._claim
        if claim.state_dir not in (claim.directory, claim.directory.parent):
            return
        version = file_version(self._hosts.path)
        if version != self._hosts_version or not self._identity_files:
            self._hosts_version = version
            for path in (self._hosts.path, claim.state_dir / KEY_FILE):
                with suppress(OSError, UnicodeError):
                    self._identity_files[path] = path.read_text("utf-8")

    def _restore_identity(self) -> None:
        key = self._claim.state_dir / KEY_FILE
        if self._identity_files and not key.exists():
            make_private_dir(key.parent)
            for path, text in self._identity_files.items():
                write_atomic(path, text, "identity file", private=True)

    def _restore_arena(self) -> bool:
        """Recreate missing arena directories. Return False if the arena is still incomplete.

        The arena's data files (segments) cannot be restored once they are deleted.
        """
        missing = [Path(path) for path in self._ranks.arena.paths if not os.path.exists(path)]
        intact = True
        for path in missing:
            if path.name.startswith(PREFIX) or not path.parent.is_dir():
                intact = False
                continue
            arena_dir = ArenaDirectory(path)  # its lock keeps exiting ranks from removing the directory
            with suppress(DuplicateIdentity):
                arena_dir.open()
            self._arena_locks.callback(arena_dir.close)
            intact &= arena_dir.is_open
        return intact


def _is_stderr(path: Path) -> bool:
    try:
        return os.path.samestat(path.stat(), os.fstat(sys.stderr.fileno()))
    except (OSError, ValueError):
        return False
