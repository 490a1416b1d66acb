"""``frogzmq.Client``: connects a process to its machine's peer, joins groups, and disconnects."""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Mapping
from pathlib import Path

from frogzmq.base.logs import log_routine
from frogzmq.errors import DeadlineExceeded, FrogError, GroupBroken, PeerUnreachable, from_code
from frogzmq.fabric.client import lifecycle
from frogzmq.fabric.client.connection import PeerConnection
from frogzmq.fabric.client.group import GroupHandle
from frogzmq.fabric.client.intranode import IntranodeOps
from frogzmq.fabric.client.jobs import JobCalls
from frogzmq.fabric.client.local_connection import LocalConnection
from frogzmq.fabric.client.progress import progress
from frogzmq.fabric.client.queries import PeerQueries
from frogzmq.fabric.client.session import PeerSession
from frogzmq.fabric.config import environment
from frogzmq.fabric.keys.enrollment import enrollment_request
from frogzmq.fabric.memory import shared_buffer
from frogzmq.fabric.memory.arena import remove_stale_arena
from frogzmq.fabric.memory.client import ArenaMap, BlocksInUse, LeasePool
from frogzmq.fabric.wire import local
from frogzmq.fabric.wire.limits import clip
from frogzmq.fabric.wire.messages.collectives import IntranodeDone
from frogzmq.fabric.wire.messages.groups import JoinGroup, LocalJoin, LocalNote
from frogzmq.fabric.wire.messages.session import Error, LocalBye, PeerStopping

logger = logging.getLogger(__name__)

# how long a dead peer may still hold its shared memory after the connection has closed
ARENA_CLEANUP_TIMEOUT_S = 0.2
JOIN_GRACE_S = 3.0  # added to a group's timeout, so that the peer's report of the missing ranks can arrive
DELIVERY_TIMEOUT_S = 30.0  # how long `close` waits for the peer to read the messages that this rank has sent
FAILING_TIMEOUT_S = 3.0  # how long a failing or interrupted process waits for the peer


class Client(PeerSession):
    """A connection to this machine's peer, the daemon that runs collectives for the local ranks.

    This is the low-level interface, and it does not need torch. `init_process_group("frogzmq")` and `Team`
    create their own clients, so a training script normally does not use it directly.

    If no peer is running, the client starts one, which exits after its last rank has disconnected. An idle
    peer from an older release is replaced. The threads of a process can share one client, and it is closed
    automatically when the process exits.

    A client belongs to the process that created it. In a forked child, calls that need the peer raise
    `RuntimeError`, `close()` does nothing, and the parent's connection is not affected.

    Args:
        runtime_dir: The directory that contains the peer's socket. Defaults to `FROGZMQ_RUNTIME_DIR`, then to
            `$XDG_RUNTIME_DIR/frogzmq`, then to a per-user directory in the system's temporary directory
            (on macOS and Windows, the user's runtime directory).
        env: Environment variables to use instead of `os.environ`, both to find the peer and to start one.

    Attributes:
        welcome: The peer's handshake reply, which includes its identity (`who`) and process ID (`pid`).
        jobs: Joins and leaves jobs, and accesses their key-value stores.
        queries: Asks the peer about groups, processes and rendezvous rounds.

    Raises:
        PeerUnreachable: No peer could be started, or the running peer did not accept the connection.
        VersionMismatch: The running peer uses a different protocol version and cannot be replaced.
        ConfigError: The runtime directory cannot be used, or a reusable invitation is invalid or has expired.
        StoreFull: The disk that holds the runtime directory is full. This is unrelated to PyTorch's `Store`.

    Example:
        ```python
        from contextlib import closing

        import frogzmq

        with closing(frogzmq.Client()) as client:
            snapshot = client.peek()
            print(snapshot["me"]["name"], snapshot["counters"]["ops_done"])
        ```
    """

    def __init__(self, runtime_dir: Path | str | None = None, env: Mapping[str, str] | None = None) -> None:
        super().__init__()
        self._closed = False
        # describes an uncaught exception to the other ranks
        self.describe_error: Callable[[BaseException], str] = lifecycle.summarize_error
        self.queries = PeerQueries(self)
        self.jobs = JobCalls(self, self.queries)
        self._groups: dict[int, GroupHandle] = {}
        self._next_handle = 1
        self._handlers |= {
            LocalNote: self._on_note,
            Error: self._on_error,
            **self.jobs.handlers,
            **self.queries.handlers,
            PeerStopping: lambda message: self.connection.peer_stopped(message.reason),
        }
        enrollment = enrollment_request(environment(env))
        # Never empty, because an empty torch version identifies a command-line tool rather than a rank.
        torch_version = str(getattr(sys.modules.get("torch"), "__version__", "none"))
        opened = LocalConnection(runtime_dir, env, torch_version=torch_version)
        self.welcome = opened.welcome
        self.arena = ArenaMap([Path(path) for path in self.welcome.arena])
        self.connection = PeerConnection(
            opened.socket, self._dispatch, self._tick, self._on_lost, self._on_due
        )
        self.leases = LeasePool(self.connection.send)
        self.posted, self.given = (BlocksInUse(self.leases, self._resume) for _ in range(2))
        lifecycle.register_client(self, env)
        if enrollment is not None:
            self.say(enrollment)

    # ------------------------------------------------------------------- groups
    def offer(self, request: JoinGroup) -> GroupHandle:
        """Start joining a process group without waiting for the other ranks.

        From this point on, the other ranks are notified if this process dies. Follow this call with `join()`,
        or cancel it with the handle's `leave()`.

        Args:
            request: The group's ID, members, options and timeout, and this process's rank in it.

        Returns:
            A handle to pass to `join()`. It cannot run operations until `join()` has returned.

        Raises:
            PeerUnreachable: The connection to the peer is closed or was lost.
        """
        self.check_usable()
        with self.lock:
            handle = self._next_handle
            self._next_handle += 1
            group = self._groups[handle] = GroupHandle(self, handle, request)
        fields = {name: getattr(request, name) for name in JoinGroup.model_fields}
        try:
            self.connection.send_json(LocalJoin.model_construct(handle=handle, **fields))
        except BaseException as error:
            group.leave(False, lifecycle.summarize_error(error))
            raise
        return group

    def join(self, request: JoinGroup, offered: GroupHandle | None = None) -> GroupHandle:
        """Join a process group and wait until all of its ranks, on all machines, have joined.

        Args:
            request: The group's ID, members, options and timeout, and this process's rank in it.
            offered: The handle that `offer()` returned for the same request, if it was called first.

        Returns:
            The handle through which this rank runs the group's collectives and point-to-point messages.

        Raises:
            DeadlineExceeded: Not all ranks joined within `request.timeout_s`.
            GroupBroken: This rank left the group before it formed, another rank failed, or the ranks
                disagree about the group.
            FrogError: The peer reported another problem, such as `DuplicateIdentity` or `PeerUnreachable`.
        """
        group = offered or self.offer(request)
        if group.left:
            raise GroupBroken(f"This rank left group {request.name!r} before the group had formed.")
        try:
            timeout_error = DeadlineExceeded(
                f"Group {request.name!r} did not form within its timeout of {request.timeout_s:g} s on rank "
                f"{request.rank}. This machine's peer did not report which ranks are missing."
            )
            self.connection.wait_for_reply(group.formed, request.timeout_s + JOIN_GRACE_S, timeout_error)
            buffer = shared_buffer.find(self.arena.directories, group.gid, group.size)
            if buffer is not None:
                send = self.connection.send
                group.intranode = IntranodeOps(
                    buffer,
                    group.rank,
                    group.order,
                    lambda seq: send(local.encode(IntranodeDone(group.handle, seq))),
                    self.connection.pump,
                )
        except BaseException as error:
            group.leave(False, lifecycle.summarize_error(error))
            raise
        progress.record_join(self)
        return group

    def leave(self, handle: int, clean: bool, reason: str) -> None:
        self._groups.pop(handle, None)
        if not clean:
            self.sending_groups.discard(handle)
        super().leave(handle, clean, reason)

    def groups(self) -> list[GroupHandle]:
        """Return the groups that this client has joined or is joining, and has not left."""
        return list(self._groups.values())

    # ------------------------------------------------------------------- ending
    def close(self, clean: bool = True, reason: str = "closed") -> None:
        """Leave all groups, stop the background thread and close the connection.

        Pending operations fail with `PeerUnreachable`. Calling this method again has no effect.

        Args:
            clean: Whether the process is disconnecting on purpose rather than because of an error.
            reason: The explanation that the other ranks see.

        Raises:
            DeadlineExceeded: The peer did not read this rank's point-to-point messages in time.
        """
        if self.forked:
            return
        with self.lock:
            if self._closed:
                return
            self._closed = True
        lifecycle.unregister_client(self)
        closed = PeerUnreachable(f"The connection to this machine's peer is closed: {reason}")
        try:
            self.goodbye(clean, reason)
            if self.sending_groups:
                self._wait_for_delivery(closed)
        finally:
            self.connection.close(closed)

    def _wait_for_delivery(self, closed: FrogError) -> None:
        """Wait until the peer has read everything, which it shows by closing the connection at `LocalBye`.

        Only sends need this, because they complete without a reply, while their data is still in the socket.
        """
        is_failing = isinstance(sys.exc_info()[1], (Exception, KeyboardInterrupt))
        timeout_s = FAILING_TIMEOUT_S if is_failing else DELIVERY_TIMEOUT_S
        if self.connection.wait_until_peer_closes(closed, timeout_s):
            return
        text = (
            "Messages that this rank has sent may be lost, because this machine's peer (process "
            f"{self.welcome.pid}) did not confirm them within {timeout_s:g} s. It may be suspended or "
            "overloaded. Run `frogzmq doctor`."
        )
        if not is_failing:
            raise DeadlineExceeded(text)
        logger.error("%s", text)  # raising would replace the exception that is being handled

    def abandon(self) -> None:
        """Close the connection without notifying the peer, as if the process had been killed.

        Calling this method again has no effect.
        """
        self.departed = True
        self.close(False, "abandoned")

    def goodbye(self, clean: bool, reason: str) -> None:
        """Notify the peer that this process is leaving all of its groups. Only the first call has an effect.

        Unlike `close()`, this does not close the socket or stop the background thread.

        Args:
            clean: Whether the process is leaving on purpose rather than because of an error.
            reason: The explanation that the other ranks see.
        """
        if not clean:
            self.sending_groups.clear()
        if not self.departed and not self.forked and self.connection.lost is None:
            if not clean:
                self.connection.limit_send_time(FAILING_TIMEOUT_S)
            for group in self.groups():
                # Other ranks may be waiting for ops that this rank has held back for the intranode fast path.
                group.release(group.seq)
            self.say(LocalBye(clean=clean, reason=clip(reason)))
            self.departed = True

    # -------------------------------- message handlers (run in the thread that is reading the socket)

    def _on_note(self, message: LocalNote) -> None:
        group = self._groups.get(message.handle)
        name = group.name if group else "?"
        if group and not group.formed.done:  # Until a group has formed, notes only say who is missing.
            log_routine(logger, "Group %r: %s", name, message.text)
        else:
            logger.warning("Group %r: %s", name, message.text)

    def _on_error(self, message: Error) -> None:
        error = from_code(message.code, message.text)
        if self.leases.on_refused(message.req, error):
            self._resume()
        else:
            logger.error("This machine's peer rejected a request (%s): %s", message.code, message.text)

    # ------------------------------------------------------------- timers and connection loss
    def _tick(self, now: float) -> None:
        interrupt_missed = lifecycle.interrupts.was_missed(now)
        for group in self.groups():
            if interrupt_missed:
                group.interrupt()
            group.tick(now)

    def _on_due(self, now: float) -> None:
        for group in self.groups():
            if not group.done:
                group.release_due(now)

    def _on_lost(self, error: FrogError) -> None:
        """Fail the operations of all groups, and remove the shared memory of a dead peer."""
        for group in self.groups():
            group.fail(0, error)  # from sequence number 0 on, which means all operations
        for directory in self.arena.directories:  # shared memory outlives a peer that was killed
            remove_stale_arena(directory, 0.0 if self._closed else ARENA_CLEANUP_TIMEOUT_S)
