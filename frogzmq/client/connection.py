"""A process's connection to its machine's peer: pending requests, the socket, and dispatch of the replies.

Only one thread at a time reads the socket. This module calls that thread the *leader* (see
``PeerConnection``), which is unrelated to the leader of a ``Team``. An *arena block* is a range of shared
memory that the peer has leased to this process.
"""

from __future__ import annotations

import math
import os
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Protocol, TypeVar

from frogzmq.errors import DeadlineExceeded, FrogError, PeerUnreachable, WireError
from frogzmq.memory.client import ArenaMap, BlocksInUse, Bytes, LeasePool
from frogzmq.platform import forks, local_socket, polling
from frogzmq.runtime.control import unread_datagrams
from frogzmq.wire import limits, local

T = TypeVar("T")
TICK_INTERVAL_S = 0.2  # how often an idle leader thread checks deadlines; each wake-up costs about 20 us
POLL_INTERVAL_S = 0.02  # the background thread's shorter interval, used once `schedule_due` has been called
SEND_TIMEOUT_S = 30  # the peer counts as lost if it does not read its socket for this long


# -------------------------------------------------------------------- pending requests and operations
class Waitable(Protocol):
    """Anything that a thread can wait for. ``done`` changes from False to True once."""

    @property
    def done(self) -> bool: ...


class PendingReply:
    """A minimal future for the reply to a request that is not an operation. The first ``resolve`` wins."""

    __slots__ = ("done", "error", "value")

    def __init__(self) -> None:
        self.done = False
        self.value: object = None
        self.error: FrogError | None = None

    def resolve(self, value: object = None, error: FrogError | None = None) -> None:
        if not self.done:
            self.value = value
            self.error = error
            self.done = True


def copy_error(error: FrogError) -> FrogError:
    """Return a copy of ``error`` to raise, because re-raising one exception keeps growing its traceback.

    A ``WireError`` is returned as it is.
    """
    return error if isinstance(error, WireError) else type(error)(str(error))


class HandleGroup(Protocol):
    """The part of ``GroupHandle`` that a ``Handle`` uses."""

    name: str
    rank: int
    size: int

    def wait(self, op: Any, timeout_s: float | None) -> None: ...
    def watch(self, op: Any, watcher: Callable[[Any], None], waited: bool) -> bool: ...
    def pump(self) -> None: ...
    def release(self, seq: int) -> None: ...


class Handle:
    """A pending collective or point-to-point message.

    Attributes:
        done: Whether the operation has completed or failed. After that, the caller may reuse its buffers.
        error: The reason for the failure, or None.
        src: The input buffer, or None if there is none or it is no longer needed.
        sinks: The output buffers. They are filled one after the other as data arrives.
        finish: An optional callback that runs once after the output is complete, in the receiving thread.
        seq: The sequence number that identifies the operation to the peer.
        taken: The number of bytes copied into `sinks` so far.
        timeout_s: The operation's own timeout, in seconds.
        deadline: The `time.monotonic()` value at which the operation times out and breaks the group.
        held: The `time.monotonic()` value until which the operation is held for the intranode fast path (see
            `GroupHandle`), or 0 if it is not held.
        watchers: The callbacks registered with `add_done_callback()`, or None.
    """

    __slots__ = (
        "deadline",
        "done",
        "error",
        "finish",
        "group",
        "held",
        "seq",
        "sinks",
        "src",
        "taken",
        "timeout_s",
        "watchers",
    )

    def __init__(
        self, group: HandleGroup, src: Bytes | None, sinks: Sequence[Bytes], timeout_s: float
    ) -> None:
        self.group = group
        self.src = src
        self.sinks = sinks
        self.timeout_s = timeout_s
        self.deadline = math.inf
        self.held = 0.0
        self.finish: Callable[[], None] | None = None
        self.seq = 0
        self.taken = 0
        self.done = False
        self.error: FrogError | None = None
        self.watchers: list[Callable[[Any], None]] | None = None

    def wait(self, timeout_s: float | None = None) -> None:
        """Block until the operation is done.

        Args:
            timeout_s: How long to wait, in seconds. If this time runs out, the operation continues and can be
                waited for again. If None, only the operation's own timeout applies. Exceeding that timeout
                breaks the group.

        Raises:
            DeadlineExceeded: A timeout expired. The message names the missing ranks, if they are known.
            FrogError: The operation failed.
        """
        if not self.done:
            self.group.wait(self, timeout_s)
        if self.error is not None:
            raise self.error

    def is_done(self) -> bool:
        """Process pending replies without blocking, and return whether the operation is done."""
        if not self.done:
            self.group.pump()
        return self.done

    def add_done_callback(self, watcher: Callable[[Any], None], *, waited: bool = False) -> None:
        """Register a callback that runs once, when the operation completes or fails.

        Args:
            watcher: Called with this handle. If the operation is already done, the call is immediate. If not,
                it may come from the thread that is reading the socket, so the callback must not block.
            waited: Whether `wait()` will also be called soon. If so, the operation stays eligible for the
                intranode fast path.
        """
        if not self.group.watch(self, watcher, waited):
            watcher(self)

    def copy(self, data: Bytes) -> None:
        """Append `data` to the output buffers, starting at byte `taken`."""
        sinks = self.sinks
        if len(sinks) == 1:
            sinks[0][self.taken : self.taken + len(data)] = data
            self.taken += len(data)
            return
        start = 0
        for sink in sinks:
            stop = start + len(sink)
            if self.taken < stop and len(data):
                offset = self.taken - start
                count = min(stop - self.taken, len(data))
                sink[offset : offset + count] = data[:count]
                data = data[count:]
                self.taken += count
            start = stop

    def release(self) -> None:
        """Drop the references to the caller's buffers."""
        self.src = None
        self.sinks = ()
        self.finish = None

    def describe(self) -> str:
        """Return a description of the operation for use in error messages."""
        raise NotImplementedError

    def late(self, waited_s: float, explanation: str) -> DeadlineExceeded:
        """Build the timeout error. `explanation` says what the operation is waiting for, and may be empty."""
        status = f" Status: {explanation}" if explanation else ""
        return DeadlineExceeded(
            f"Timed out after {waited_s:g} s: rank {self.group.rank} reached its timeout while waiting for "
            f"{self.describe()}.{status}"
        )


class QueueDrainer:
    """Starts the items of a queue, in one thread at a time.

    An item is queued while it waits for an arena block, or for the number of open operations to drop below
    the limit.

    Any thread that notices that an item may have become ready calls ``run``, which never blocks. If another
    thread is already draining the queue (and holds ``lock``), that thread picks up the new work.
    """

    def __init__(self) -> None:
        self.lock = forks.lock()
        # Every call to `run` replaces this token, which tells the draining thread to check again.
        self._wakeup_token = object()

    def run(self, head: Callable[[], T | None], start: Callable[[T], bool]) -> None:
        """Call ``start`` on each item that ``head`` returns, until there is none or ``start`` returns False.

        ``start`` returns False if the item needs a resource that is not available yet. The code that provides
        the resource must call ``run`` again, which is safe at any time after ``start`` has requested it.
        """
        self._wakeup_token = object()
        while head() is not None and self.lock.acquire(False):
            token = self._wakeup_token
            try:
                item = head()  # another thread may have started the item in the meantime
                blocked = item is not None and not start(item)
            finally:
                self.lock.release()
            if blocked and token is self._wakeup_token:
                return


# --------------------------------------------------------------------------------- the socket
class PeerConnection:
    """One connection to the peer's local socket, shared by all threads of a process.

    Any thread may send. Receiving uses the leader/followers pattern, in which only one thread at a time, the
    *leader*, reads the socket:

    * A waiting thread becomes the leader if there is none and reads the socket itself, so a small op needs no
      handoff between threads.
    * Other waiting threads are *followers*. They wake up when their result has arrived or the leader steps
      down.
    * A background thread leads only while there is *demand*, which means that something (a future or a queued
      op) needs replies to be processed even if no thread is waiting.

    Args:
        sock: The connected socket.
        dispatch: Called by the leader for every message. It must not block or run user code.
        on_tick: Called by the leader with the current time, a few times a second.
        on_lost: Called once, with the error, when the connection is lost or closed.
        on_due: Called with the current time, once the time that was passed to ``schedule_due`` has come.
    """

    def __init__(
        self,
        sock: local_socket.Connection,
        dispatch: Callable[[local.Datagram], None],
        on_tick: Callable[[float], None],
        on_lost: Callable[[FrogError], None],
        on_due: Callable[[float], None],
    ) -> None:
        local_socket.set_timeouts(sock, TICK_INTERVAL_S, SEND_TIMEOUT_S)
        self._sock = sock
        self._dispatch = dispatch
        self._on_tick = on_tick
        self._on_lost = on_lost
        self._on_due = on_due
        self._assembler = local.Assembler(local.FROM_PEER)
        # The extra byte reveals a datagram that exceeds the limit.
        self._buffer = memoryview(bytearray(limits.DATAGRAM_BYTES + 1))
        self._json_lock = forks.lock()
        self._leader_lock = forks.lock()
        self._wakeup = threading.Condition(forks.lock())
        self._followers = 0
        self._demand = 0
        self._thread: threading.Thread | None = None
        self._next_tick_at = time.monotonic() + TICK_INTERVAL_S
        self._due_at = math.inf
        self._poll_interval_s = TICK_INTERVAL_S
        self._closed = False
        self.lost: FrogError | None = None  # why the connection has ended; None while it is usable

    # ------------------------------------------------------------------ sending
    def send(self, datagram: bytes) -> None:
        """Send one datagram from any thread. Raise ``PeerUnreachable`` if the peer is gone or stuck."""
        try:
            self._sock.send(datagram)
        except OSError as error:
            closed = isinstance(error, ConnectionError)
            reason = local.stop_reason(unread_datagrams(self._sock)) if closed else ""
            raise (
                self.peer_stopped(reason)
                if reason
                else self._mark_lost(_describe_socket_error(error, "sending"))
            ) from None

    def send_json(self, message: local.Json) -> None:
        with self._json_lock:
            for datagram in local.encode_json(message):
                self.send(datagram)

    # ---------------------------------------------------------------- receiving
    def wait_for(self, waitable: Waitable, deadline: float) -> bool:
        """Wait until ``waitable`` is done, the connection is lost or ``deadline`` (monotonic seconds) passes.

        Return whether ``waitable`` is done.
        """
        while not waitable.done and self.lost is None:
            if self._leader_lock.acquire(blocking=False):
                try:
                    self._receive_until(waitable, deadline)
                finally:
                    self._release_leadership()
            else:
                self._follow(waitable, deadline)
            if not waitable.done and time.monotonic() >= deadline:
                break
        return waitable.done

    def wait_for_reply(self, reply: PendingReply, timeout_s: float, timeout_error: FrogError) -> object:
        """Wait for a reply and return its value. Raise its error, or ``timeout_error`` if it is late."""
        if not self.wait_for(reply, time.monotonic() + timeout_s):
            raise self.lost or timeout_error
        if reply.error is not None:
            raise copy_error(reply.error)
        return reply.value

    def pump(self) -> None:
        """Process the datagrams that have already arrived, unless another thread is the leader."""
        if self.lost is not None or not self._leader_lock.acquire(blocking=False):
            return
        try:
            while self._receive(local_socket.DONT_WAIT):
                pass
        finally:
            self._release_leadership()

    def _receive_until(self, waitable: Waitable, deadline: float) -> None:
        while not waitable.done and self.lost is None:
            remaining_s = deadline - time.monotonic()
            if remaining_s < TICK_INTERVAL_S and not self._readable(remaining_s):
                return
            self._receive(0)

    def _readable(self, timeout_s: float) -> bool:
        try:
            return polling.wait_for(self._sock.fileno(), polling.READ, max(0.0, timeout_s))
        except (OSError, ValueError):  # another thread has closed the socket, which `_receive` reports
            return True

    def _receive(self, flags: int) -> bool:
        """Read and dispatch one datagram. Return False if none arrived or the connection has ended.

        This blocks for up to ``TICK_INTERVAL_S``, unless ``flags`` contains ``DONT_WAIT``.
        """
        size = -1
        try:
            size = self._sock.recv_into(self._buffer, 0, flags)
        except (BlockingIOError, InterruptedError):
            pass
        except ConnectionResetError:
            # The peer closed the socket before it had read everything. The kernel reports this once, ahead of
            # the datagrams that the peer had already sent. Keep reading, because those contain the reason.
            return True
        except OSError as error:
            self._mark_lost(_describe_socket_error(error, "receiving"))
            return False
        if size == 0:
            self._mark_lost("the peer closed the connection, because it was stopped or killed.")
            return False
        if size > 0:
            self._handle_datagram(self._buffer[:size])
        now = time.monotonic()
        if now >= self._next_tick_at:
            self._next_tick_at = now + TICK_INTERVAL_S
            self._call_handler(self._on_tick, now)
        return size > 0

    def _handle_datagram(self, datagram: memoryview) -> None:
        try:
            message = self._assembler.feed(datagram)
        except WireError as error:
            self._mark_lost(f"the peer sent a message that this release cannot parse: {error}", error)
            return
        if message is not None:
            self._call_handler(self._dispatch, message)
            if self._followers:
                self._wake()

    def _call_handler(self, handler: Callable[[T], None], argument: T) -> None:
        """Call ``handler(argument)``. Ignore a failure to send if the connection has ended."""
        try:
            handler(argument)
        except FrogError:
            if self.lost is None:
                raise

    def _release_leadership(self) -> None:
        self._leader_lock.release()
        if self._followers or self._demand:
            self._wake()

    def _wake(self) -> None:
        with self._wakeup:
            self._wakeup.notify_all()

    def _follow(self, waitable: Waitable, deadline: float) -> None:
        """Sleep as a follower until the leader dispatches a message or steps down, for at most one tick."""
        with self._wakeup:
            self._followers += 1
            try:
                # The leader may have stepped down before this thread was counted as a follower.
                if not waitable.done and self._leader_lock.locked():
                    self._wakeup.wait(max(0.0, min(TICK_INTERVAL_S, deadline - time.monotonic())))
            finally:
                self._followers -= 1

    # --------------------------------------------------------------- background
    def add_demand(self) -> None:
        """Have the background thread receive whenever no other thread does, until ``drop_demand``."""
        with self._wakeup:
            self._demand += 1
            if self._thread is None and not self._closed:
                self._thread = threading.Thread(target=self._run_background, name="frogzmq-lead", daemon=True)
                self._thread.start()
            elif self._demand == 1:
                self._wakeup.notify_all()

    def drop_demand(self) -> None:
        with self._wakeup:
            self._demand -= 1

    def schedule_due(self, due_at: float) -> None:
        """Have ``on_due`` called soon after ``due_at`` (monotonic seconds), provided that there is demand."""
        self._due_at = min(self._due_at, due_at)
        self._poll_interval_s = POLL_INTERVAL_S

    def _run_background(self) -> None:
        while True:
            with self._wakeup:
                if not self._closed and (self._demand <= 0 or self._leader_lock.locked()):
                    self._wakeup.wait(None if self._demand <= 0 else self._poll_interval_s)
            if self._closed or self.lost is not None:
                return
            self._run_due()
            if self._demand <= 0 or not self._leader_lock.acquire(blocking=False):
                continue
            try:
                # Yield to a waiting thread after the current message, so that its reply needs no handoff.
                while self._demand > 0 and not self._followers and not self._closed and self.lost is None:
                    self._readable(self._poll_interval_s)
                    self._receive(local_socket.DONT_WAIT)
                    self._run_due()
            finally:
                self._release_leadership()
            if self._followers:
                time.sleep(0)  # release the GIL, so that a follower can become the leader

    def _run_due(self) -> None:
        now = time.monotonic()
        if now >= self._due_at:
            self._due_at = math.inf
            self._call_handler(self._on_due, now)

    # -------------------------------------------------------------------- shutdown
    def peer_stopped(self, reason: str) -> FrogError:
        """Mark the connection as lost, with the reason that the peer reported for stopping."""
        return self._mark_lost(f"the peer has stopped: {reason}")

    def _mark_lost(self, reason: str, error: FrogError | None = None) -> FrogError:
        if self.lost is None:
            self.lost = error or PeerUnreachable(f"Lost the connection to this machine's peer: {reason}")
            self._on_lost(self.lost)
            self._wake()
        return self.lost

    def close(self, error: FrogError) -> None:
        """Fail all waiters with ``error``, join the background thread and close the socket. Idempotent."""
        self._closed = True
        self._mark_lost("closed", error)
        with suppress(OSError):
            self._sock.shutdown(socket.SHUT_RDWR)
        self._wake()
        thread = self._thread
        if thread is not None and thread is not threading.current_thread():
            thread.join(timeout=5)
        self._sock.close()


def _describe_socket_error(error: OSError, action: str) -> str:
    if isinstance(error, BlockingIOError):
        return f"the peer has not read its socket for {SEND_TIMEOUT_S} s."
    return f"{action} failed ({error.strerror or error})."


# ----------------------------------------------------------------------- dispatching replies
class SessionGroup(Protocol):
    """The part of ``GroupHandle`` that a ``PeerSession`` uses."""

    def heard(self, message: local.Datagram) -> None: ...
    def resume(self) -> None: ...


class PeerSession:
    """The base class of ``Client``: the state that a process's groups, messages and jobs share."""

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
        self.arena = ArenaMap([])
        self.lock = forks.lock()
        self._pending_explains: dict[tuple[int, int], list[PendingReply]] = {}
        self._pending_peeks: deque[PendingReply] = deque()
        self._handlers: dict[type, Callable[[Any], None]] = {
            local.LeaseReply: self._on_leased,
            local.ExplainReply: self._on_explained,
            local.PeekReply: self._on_peeked,
            local.Freed: lambda message: self.posted.mark_consumed(message.handle, message.seq),
            local.MessageDone: lambda message: self.given.mark_consumed(
                message.handle, (message.dst, message.n)
            ),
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
        self.say(local.Leave(handle=handle, clean=clean, reason=limits.clip(reason)))

    # ---------------------------------------------------------------- queries
    def explain(self, handle: int, seq: int, timeout_s: float = 1.0) -> str:
        """Ask the peer what an operation is waiting for.

        Args:
            handle: The group's number on this connection (`GroupHandle.handle`).
            seq: The operation's sequence number.
            timeout_s: How long to wait for the reply, in seconds.

        Returns:
            A human-readable explanation, or an empty string if the peer did not reply in time.
        """
        answer = self._request_explanation(handle, seq, timeout_s)
        return answer.text if answer is not None else ""

    def is_past(self, handle: int, seq: int, timeout_s: float = 1.0) -> bool:
        """Ask the peer whether every rank has either called a matching operation or left the group.

        Args:
            handle: The group's number on this connection (`GroupHandle.handle`).
            seq: The operation's sequence number.
            timeout_s: How long to wait for the reply, in seconds.

        Returns:
            The peer's answer, or True if the peer did not reply in time.
        """
        answer = self._request_explanation(handle, seq, timeout_s)
        return answer is None or answer.past

    def _request_explanation(self, handle: int, seq: int, timeout_s: float) -> local.ExplainReply | None:
        reply = PendingReply()
        with self.lock:
            self._pending_explains.setdefault((handle, seq), []).append(reply)
        self.connection.send(local.encode_explain(handle, seq))
        self.connection.wait_for(reply, time.monotonic() + timeout_s)
        return reply.value if isinstance(reply.value, local.ExplainReply) else None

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
        return self._request_snapshot(local.Peek(), timeout_s)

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
        rows = self._request_snapshot(local.Peek(receipts=True, gid=gid), timeout_s)["receipts"]
        assert isinstance(rows, list)
        return rows

    def request(self, question: local.Peek) -> PendingReply:
        """Send a snapshot request without waiting, and return the pending reply."""
        self.check_usable()
        reply = PendingReply()
        with self.lock:
            self._pending_peeks.append(reply)  # replies arrive in the order of the requests
            self.connection.send_json(question)
        return reply

    def _request_snapshot(self, request: local.Peek, timeout_s: float) -> dict[str, Any]:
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

    def _on_leased(self, message: local.LeaseReply) -> None:
        self.leases.on_leased(message)
        self._resume()

    def _on_explained(self, message: local.ExplainReply) -> None:
        with self.lock:
            replies = self._pending_explains.pop((message.handle, message.seq), [])
        for reply in replies:
            reply.resolve(message)

    def _on_peeked(self, message: local.PeekReply) -> None:
        with self.lock:
            reply = self._pending_peeks.popleft() if self._pending_peeks else None
        if reply is not None:
            reply.resolve(message.snapshot)
