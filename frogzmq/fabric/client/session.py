"""The state that a process's groups, messages and jobs share, and the dispatch of the peer's replies.

An *arena block* is a range of shared memory that the peer has leased to this process.
"""

from __future__ import annotations

import os
import time
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Protocol

from frogzmq.base.platform import forks
from frogzmq.errors import DeadlineExceeded, FrogError
from frogzmq.fabric.client.connection import PeerConnection
from frogzmq.fabric.client.handles import PendingReply, copy_error
from frogzmq.fabric.memory.client import ArenaMap, BlocksInUse, LeasePool
from frogzmq.fabric.wire import limits, local
from frogzmq.fabric.wire.messages.collectives import Explain, ExplainReply, Freed
from frogzmq.fabric.wire.messages.groups import Leave
from frogzmq.fabric.wire.messages.monitoring import Peek, PeekReply
from frogzmq.fabric.wire.messages.point_to_point import MessageDone
from frogzmq.fabric.wire.messages.session import LeaseReply, LocalWelcome


class SessionGroup(Protocol):
    """The part of ``GroupHandle`` that a ``PeerSession`` uses."""

    def heard(self, message: local.Datagram) -> None: ...
    def resume(self) -> None: ...


class PeerSession:
    """The base class of ``Client``: the state that a process's groups, messages and jobs share."""

    welcome: LocalWelcome
    connection: PeerConnection
    leases: LeasePool
    posted: BlocksInUse  # arena blocks that hold the inputs of collectives
    given: BlocksInUse  # arena blocks that hold outgoing point-to-point messages
    _groups: Mapping[int, SessionGroup]  # keyed by the group's number on this connection

    def __init__(self) -> None:
        self._pid = os.getpid()
        # Set once `LocalBye` has been sent. After that, `say` sends nothing and exit handlers skip the peer.
        self.departed = False
        # How long a closing group waits for the other ranks to call this rank's last ops, as a monotonic
        # time. Groups that are closed in a row share this deadline: see `GroupHandle._wait_for_confirmation`.
        self.patient_until = 0.0
        # The groups in which this rank has sent messages, unless it has reported a failure to their ranks.
        self.sending_groups: set[int] = set()
        self.arena = ArenaMap([])
        self.lock = forks.lock()
        self._pending_explains: dict[tuple[int, int], PendingReply] = {}  # shared by all threads that ask
        self._pending_peeks: deque[PendingReply] = deque()
        self._handlers: dict[type, Callable[[Any], object]] = {
            LeaseReply: self._on_leased,
            ExplainReply: self._on_explained,
            PeekReply: self._on_peeked,
            Freed: lambda message: self.posted.mark_consumed(message.handle, message.seq),
            MessageDone: lambda message: self.given.mark_consumed(message.handle, (message.dst, message.n)),
        }

    @property
    def forked(self) -> bool:
        """Whether the current process is a forked child of the process that created the client."""
        return forks.current_pid() != self._pid

    def check_usable(self) -> None:
        """Check that this process can use the connection.

        Raises:
            RuntimeError: The current process is a forked child of the process that created the client.
            PeerUnreachable: The connection is closed or was lost.
        """
        if forks.current_pid() != self._pid:
            raise RuntimeError(
                f"frogzmq was initialized in process {self._pid} and cannot be used after fork (this is "
                f"process {os.getpid()}). Call init_process_group in the child process, or start the child "
                "with the 'spawn' method."
            )
        if self.connection.lost is not None:
            raise copy_error(self.connection.lost)

    def say(self, message: local.Json) -> None:
        """Send a best-effort notification to the peer.

        Unlike `connection.send_json()`, this does not raise if the peer is unreachable. The message is
        silently dropped after a disconnect, after `goodbye()`, and in a forked child.
        """
        if self.connection.lost is None and not self.departed and not self.forked:
            with suppress(FrogError):
                self.connection.send_json(message)

    def leave(self, handle: int, clean: bool, reason: str) -> None:
        """Notify the peer that this rank has left a group. `GroupHandle.leave()` does the local cleanup."""
        self.say(Leave(handle=handle, clean=clean, reason=limits.clip(reason)))

    # ---------------------------------------------------------------- queries
    def explain(self, handle: int, seq: int, timeout_s: float = 1.0) -> ExplainReply:
        """Ask the peer what operation ``seq`` of the group ``handle`` is waiting for.

        If the peer does not reply in time, the result has no text and says that the operation is past.
        """
        reply = self._pending_explains.setdefault((handle, seq), PendingReply())
        self.connection.send(local.encode(Explain(handle, seq)))
        self.connection.wait_for(reply, time.monotonic() + timeout_s)
        if isinstance(reply.value, ExplainReply):
            return reply.value
        return ExplainReply(handle=handle, seq=seq, text="", past=True)

    def peek(self, timeout_s: float = 5.0) -> dict[str, Any]:
        """Return a snapshot of the peer's state, including its connections, groups and counters.

        Args:
            timeout_s: How long to wait for the reply, in seconds.

        Returns:
            A dict of JSON-compatible values.

        Raises:
            DeadlineExceeded: The peer did not reply in time.
            PeerUnreachable: The connection is closed or was lost.
        """
        return self._request_snapshot(Peek(), timeout_s)

    def receipts(self, gid: str = "", timeout_s: float = 5.0) -> list[dict[str, Any]]:
        """Return the receipts that the peer has recorded.

        Args:
            gid: The hexadecimal ID of a group, or an empty string for all groups.
            timeout_s: How long to wait for the reply, in seconds.

        Returns:
            One dict per receipt, oldest first.

        Raises:
            DeadlineExceeded: The peer did not reply in time.
            PeerUnreachable: The connection is closed or was lost.
        """
        return list(self._request_snapshot(Peek(receipts=True, gid=gid), timeout_s)["receipts"])

    def request(self, question: Peek) -> PendingReply:
        """Send a snapshot request without waiting, and return the pending reply."""
        self.check_usable()
        reply = PendingReply()
        with self.lock:
            self._pending_peeks.append(reply)  # replies arrive in the order of the requests
            self.connection.send_json(question)
        return reply

    def _request_snapshot(self, request: Peek, timeout_s: float) -> dict[str, Any]:
        timeout_error = DeadlineExceeded(
            f"This machine's peer did not send a snapshot within {timeout_s:g} s."
        )
        snapshot = self.connection.wait_for_reply(self.request(request), timeout_s, timeout_error)
        assert isinstance(snapshot, dict)
        return snapshot

    # ---------------------------------- reply handlers (run in the thread that is reading the socket)
    def _dispatch(self, message: local.Datagram) -> None:
        """Pass a message to its group, if this rank is still in it, and then to the handler for its type."""
        group = self._groups.get(getattr(message, "handle", 0))
        if group is not None:
            group.heard(message)
        handler = self._handlers.get(type(message))
        if handler is not None:
            handler(message)

    def _resume(self) -> None:
        """Retry the queued work of all groups, because an arena block was leased or freed."""
        for group in list(self._groups.values()):
            group.resume()

    def _on_leased(self, message: LeaseReply) -> None:
        self.leases.on_leased(message)
        self._resume()

    def _on_explained(self, message: ExplainReply) -> None:
        if reply := self._pending_explains.pop((message.handle, message.seq), None):
            reply.resolve(message)

    def _on_peeked(self, message: PeekReply) -> None:
        if self._pending_peeks:
            self._pending_peeks.popleft().resolve(message.snapshot)
