"""``frogzmq.Client``: a process greets its machine's peer, joins groups, and says goodbye."""

from __future__ import annotations

import logging
import os
import sys
import time
from collections.abc import Mapping
from pathlib import Path

import frogzmq
from frogzmq.client import lifecycle
from frogzmq.client.connection import PeerConnection, PeerSession, PendingReply
from frogzmq.client.group import GroupHandle
from frogzmq.client.intranode import IntranodeOps
from frogzmq.client.jobs import JobCalls
from frogzmq.client.progress import progress
from frogzmq.client.queries import PeerQueries
from frogzmq.config import runtime_dir as find_runtime_dir
from frogzmq.errors import (
    DeadlineExceeded,
    FrogError,
    GroupBroken,
    PeerUnreachable,
    VersionMismatch,
    from_code,
)
from frogzmq.memory import shared_buffer
from frogzmq.memory.arena import clear
from frogzmq.memory.client import ArenaMap, BlocksInUse, LeasePool
from frogzmq.runtime.upgrade import is_older_release
from frogzmq.wire import local
from frogzmq.wire.limits import clip
from frogzmq.wire.messages import PROTOCOL, JoinGroup

logger = logging.getLogger("frogzmq")

GREETING_S = 10.0  # for the answer to HELLO: only a peer that is stopped takes longer
HANGUP_S = 20.0  # who hangs up before the greeting was about to end, which takes seconds on a busy machine
HANGUP_PAUSE_S = 0.05
CLEAR_S = 0.2  # how long after the connection to it a dead peer may hold its shared memory
JOIN_GRACE_S = 3.0  # time beyond the group's own in which the peer's account of what is missing may arrive


class Client(PeerSession):
    """Connects to the peer of ``runtime_dir`` (default: see ``frogzmq.config``), starting one if need be.

    An idle peer of an older release is replaced. Raises ``PeerUnreachable`` if no peer can be started, and
    ``VersionMismatch`` if the running one has another protocol and cannot be replaced. In a forked child
    every call raises ``RuntimeError`` and touches nothing.
    """

    def __init__(self, runtime_dir: Path | str | None = None, env: Mapping[str, str] | None = None) -> None:
        super().__init__()
        self._closed = False
        explicit = Path(runtime_dir) if runtime_dir is not None else None
        self._upgrade_tried = False
        self.jobs = JobCalls(self)
        self.queries = PeerQueries(self)
        self._groups: dict[int, GroupHandle] = {}
        self._joins: dict[int, PendingReply] = {}
        self._next_handle = 1
        self._handlers |= {
            local.LocalJoined: self._on_joined,
            local.Failed: self._on_joined,
            local.LocalNote: self._on_note,
            local.Error: self._on_error,
            **self.jobs.handlers,
            **self.queries.handlers,
            local.PeerStopping: self._on_stopping,
        }
        again_until = time.monotonic() + HANGUP_S
        while not self._connected(find_runtime_dir(env, explicit), env, again_until):
            time.sleep(HANGUP_PAUSE_S)
        lifecycle.add(self, env)

    def _connected(self, folder: Path, env: Mapping[str, str] | None, again_until: float) -> bool:
        """Connect and greet; False to try again: the peer was about to end, or was outdated."""
        self._greeting = PendingReply()
        self._handlers[local.LocalWelcome] = self._greeting.resolve
        self.connection = PeerConnection(
            lifecycle.connect(folder, env), self._dispatch, self._tick, self._on_lost, self._on_due
        )
        self.leases = LeasePool(self.connection.send)
        self.posted, self.given = (BlocksInUse(self.leases, self._resume) for _ in range(2))
        try:
            self.welcome = self._greet(folder)
            self.arena = ArenaMap([Path(path) for path in self.welcome.arena])
        except BaseException as error:
            hung_up = self.connection.lost is error and isinstance(error, PeerUnreachable)
            self.connection.close(PeerUnreachable("the greeting failed"))
            if hung_up and time.monotonic() < again_until:
                return False
            if not isinstance(error, VersionMismatch) or self._upgrade_tried:
                raise
        else:
            if self._upgrade_tried or not is_older_release(self.welcome.who.version):
                return True
            self.say(local.LocalBye(clean=True, reason="its peer is outdated"))
            self.connection.close(PeerUnreachable("the peer is outdated"))
        self._upgrade_tried = True
        lifecycle.replace_outdated(folder, env)
        return False

    def _greet(self, folder: Path) -> local.LocalWelcome:
        # Empty is how a command line tool says that it is no rank.
        torch = str(getattr(sys.modules.get("torch"), "__version__", "none"))
        python = ".".join(map(str, sys.version_info[:3]))
        self.connection.send_json(
            local.LocalHello(
                protocol=PROTOCOL, pid=os.getpid(), version=frogzmq.__version__, torch=torch, python=python
            )
        )
        if not self.connection.wait_for(self._greeting, time.monotonic() + GREETING_S):
            raise self.connection.lost or PeerUnreachable(
                f"this machine's peer ({folder}) does not answer; it may be stopped or overloaded"
            )
        if self._greeting.error is not None:
            raise self._greeting.error
        assert isinstance(self._greeting.value, local.LocalWelcome)
        return self._greeting.value

    # ------------------------------------------------------------------- groups
    def offer(self, request: JoinGroup) -> GroupHandle:
        """Say that this process takes part in a group, and do not wait for the others.

        From here on they hear of it if it dies. Followed by ``join``, or by the group's ``leave``.
        """
        self.check_usable()
        with self.lock:
            handle, self._next_handle = self._next_handle, self._next_handle + 1
            group = self._groups[handle] = GroupHandle(self, handle, request)
            self._joins[handle] = PendingReply()
        fields = {name: getattr(request, name) for name in JoinGroup.model_fields}
        try:
            self.connection.send_json(local.LocalJoin.model_construct(handle=handle, **fields))
        except BaseException as error:
            group.leave(False, lifecycle.reason_of(error))
            raise
        return group

    def join(self, request: JoinGroup, offered: GroupHandle | None = None) -> GroupHandle:
        """Take part in a group; return when all its ranks on all machines do.

        Raises what the peer says is wrong, or ``DeadlineExceeded`` after ``request.timeout_s``.
        """
        group = offered or self.offer(request)
        reply = self._joins.get(group.handle)
        if reply is None:
            raise GroupBroken(f"group {request.name!r} was left before it formed")
        try:
            silent = DeadlineExceeded(
                f"group {request.name!r} was not complete after {request.timeout_s:g} s on rank "
                f"{request.rank} (timeout); the peer did not say who is missing"
            )
            self.connection.answer(reply, request.timeout_s + JOIN_GRACE_S, silent)
            buffer = shared_buffer.find(self.arena.directories, group.gid, group.size)
            if buffer is not None:
                send = self.connection.send
                group.intranode = IntranodeOps(
                    buffer,
                    group.rank,
                    group.order,
                    lambda seq: send(local.encode_met(group.handle, seq)),
                    self.connection.pump,
                )
        except BaseException as error:
            group.leave(False, lifecycle.reason_of(error))
            raise
        self._joins.pop(group.handle, None)
        progress.joined(self)
        return group

    def leave(self, handle: int, clean: bool, reason: str) -> None:
        self._groups.pop(handle, None)
        reply = self._joins.pop(handle, None)
        if reply is not None:  # another thread may wait for the group to form
            reply.resolve(error=GroupBroken(reason))
        super().leave(handle, clean, reason)

    def groups(self) -> list[GroupHandle]:
        """The groups that this process is in."""
        return list(self._groups.values())

    # ------------------------------------------------------------------- ending
    def close(self, clean: bool = True, reason: str = "closed") -> None:
        """Say goodbye, stop the background thread and close the socket; idempotent."""
        if self.forked:
            return
        with self.lock:
            if self._closed:
                return
            self._closed = True
        lifecycle.remove(self)
        self.goodbye(clean, reason)
        self.connection.close(PeerUnreachable(f"the connection to this machine's peer is closed: {reason}"))

    def abandon(self) -> None:
        """Drop the connection without a word, as a process that is killed does; idempotent."""
        if not self.forked:
            self.departed = True
            self.close(False, "abandoned")

    def goodbye(self, clean: bool, reason: str) -> None:
        """Tell the peer, once, that this process is done with all its groups."""
        if not self.departed and not self.forked and self.connection.lost is None:
            for group in self.groups():
                group.release(group.seq)  # the others may wait for it
            self.say(local.LocalBye(clean=clean, reason=clip(reason)))
            self.departed = True

    # ---------------------------------------------- messages (leader's thread)

    def _on_joined(self, message: local.LocalJoined | local.Failed) -> None:
        reply = self._joins.get(message.handle)
        if reply is not None:
            error = from_code(message.code, message.text) if isinstance(message, local.Failed) else None
            reply.resolve(error=error)

    def _on_note(self, message: local.LocalNote) -> None:
        group = self._groups.get(message.handle)
        logger.warning("group %r: %s", group.name if group else "?", message.text)

    def _on_stopping(self, message: local.PeerStopping) -> None:
        self.connection.peer_stopped(message.reason)

    def _on_error(self, message: local.Error) -> None:
        error = from_code(message.code, message.text)
        if not self._greeting.done:
            self._greeting.resolve(error=error)
        elif self.leases.on_refused(message.req, error):
            self._resume()
        else:
            logger.error("this machine's peer refused a request: %s: %s", message.code, message.text)

    # ------------------------------------------------------------- now and then
    def _tick(self, now: float) -> None:
        ignored = lifecycle.interrupts.ignored(now)
        for group in self.groups():
            if ignored:
                group.interrupt()
            group.tick(now)

    def _on_due(self, now: float) -> None:
        for group in self.groups():
            if not group.done:
                group.release_due(now)

    def _on_lost(self, error: FrogError) -> None:
        self._greeting.resolve(error=error)
        self.jobs.lost(error)
        for reply in list(self._joins.values()):
            reply.resolve(error=error)
        for group in self.groups():
            group.fail(0, error)
        for directory in self.arena.directories:  # shared memory outlives a peer that was killed
            clear(directory, 0.0 if self._closed else CLEAR_S)
