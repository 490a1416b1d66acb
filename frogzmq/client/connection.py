"""A process's connection to its machine's peer: what waits for answers, who reads them, who gets each."""

from __future__ import annotations

import math
import os
import select
import socket
import struct
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Protocol, TypeVar

from frogzmq import forks
from frogzmq.errors import DeadlineExceeded, FrogError, PeerUnreachable, WireError
from frogzmq.memory.client import ArenaMap, BlocksInUse, Bytes, LeasePool
from frogzmq.runtime.control import unread_datagrams
from frogzmq.wire import limits, local

T = TypeVar("T")
TICK_S = 0.2  # how often a leader looks at deadlines while nothing arrives: a wake-up costs about 20 us
LOOK_S = 0.02  # the same for the background thread of a process that wants to be reminded
SEND_TIMEOUT_S = 30  # how long the peer may leave its socket unread before it counts as gone


# -------------------------------------------------------------------- what waits for the peer
class Waitable(Protocol):
    """Anything that a thread can wait for: ``done`` turns true once, in the leader's thread."""

    @property
    def done(self) -> bool: ...


class PendingReply:
    """The answer to one request that is not an op."""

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


def again(error: FrogError) -> FrogError:
    """A fresh copy: raising one exception twice would chain its tracebacks without bound."""
    return error if isinstance(error, WireError) else type(error)(str(error))


class HandleGroup(Protocol):
    """What handles need of their ``GroupHandle``."""

    name: str
    rank: int
    size: int

    def wait(self, op: Any, timeout_s: float | None) -> None: ...
    def watch(self, op: Any, watcher: Callable[[Any], None], waited: bool) -> bool: ...
    def pump(self) -> None: ...
    def release(self, seq: int) -> None: ...


class Handle:
    """A collective or message that was called: ``done`` once its memory is the caller's again, or it failed.

    ``sinks`` receive its bytes, one after the other, as they arrive. ``finish`` runs once after that, in
    whichever thread receives.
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
        self.deadline = math.inf  # when it breaks the group (monotonic seconds)
        self.held = 0.0  # until when an op stays in the queue, as somebody may wait for it: see `GroupHandle`
        self.finish: Callable[[], None] | None = None
        self.seq = 0  # by which number the peer knows it
        self.taken = 0  # bytes that have been copied into the sinks
        self.done = False
        self.error: FrogError | None = None
        self.watchers: list[Callable[[Any], None]] | None = None

    def wait(self, timeout_s: float | None = None) -> None:
        """Return when done; raise the handle's error, or ``DeadlineExceeded`` after ``timeout_s``.

        Without ``timeout_s`` its own time counts, and running out of it breaks the group: the error says who
        has not arrived. A shorter wait that runs out leaves it going on.
        """
        if not self.done:
            self.group.wait(self, timeout_s)
        if self.error is not None:
            raise self.error

    def is_done(self) -> bool:
        """Take in what has arrived, without waiting, and say whether it is done."""
        if not self.done:
            self.group.pump()
        return self.done

    def add_done_callback(self, watcher: Callable[[Any], None], *, waited: bool = False) -> None:
        """Call ``watcher(op)`` once when done, at once if it is; in a receiving thread: it must not block.

        ``waited``: somebody will also wait for it before long.
        """
        if not self.group.watch(self, watcher, waited):
            watcher(self)

    def copy(self, data: Bytes) -> None:
        """Copy the next bytes into the sinks (``taken`` says from where on)."""
        sinks = self.sinks
        if len(sinks) == 1:
            sinks[0][self.taken : self.taken + len(data)] = data
            self.taken += len(data)
            return
        start = 0
        for sink in sinks:
            stop = start + len(sink)
            if self.taken < stop and len(data):
                at = self.taken - start
                take = min(stop - self.taken, len(data))
                sink[at : at + take] = data[:take]
                data = data[take:]
                self.taken += take
            start = stop

    def release(self) -> None:
        """Let go of the caller's memory."""
        self.src = None
        self.sinks = ()
        self.finish = None

    def describe(self) -> str:
        raise NotImplementedError

    def late(self, waited_s: float, explanation: str) -> DeadlineExceeded:
        missing = f"; {explanation}" if explanation else ""
        return DeadlineExceeded(
            f"Timed out after {waited_s:g} s: timeout while waiting for {self.describe()} "
            f"on rank {self.group.rank}{missing}"
        )


class Starter:
    """Starts what waits (for a block of the arena, for room in the window), one thread at a time.

    Whoever notices that something became possible calls ``run`` and never waits: if another thread is at it
    (and holds ``lock``), that one goes on with what has become possible meanwhile.
    """

    def __init__(self) -> None:
        self.lock = forks.lock()
        self._news = object()  # another one after each call: something may have become possible since

    def run(self, head: Callable[[], T | None], start: Callable[[T], bool]) -> None:
        """``start`` whatever ``head`` says can start, until that returns False: what it needs is not there.

        Who makes that possible must call ``run`` again, at any time after ``start`` has asked for it.
        """
        self._news = object()
        while head() is not None and self.lock.acquire(False):
            news = self._news
            try:
                first = head()  # another thread may have started it meanwhile
                stuck = first is not None and not start(first)
            finally:
                self.lock.release()
            if stuck and news is self._news:
                return


# --------------------------------------------------------------------------------- the socket
class PeerConnection:
    """One ``SOCK_SEQPACKET`` connection, shared by all threads of a process.

    Sending is safe from any thread. Receiving belongs to one thread at a time, the *leader*:

    * a thread that waits for something takes the lead if it is free and reads the socket itself, so a small
      op costs no hop between threads;
    * who waits while another leads is a *follower*, woken when what it waits for is there, or the lead is
      free;
    * a background thread takes the lead only while there is *demand*: somebody wants to be told (a future, a
      queued op) and need not be waiting.

    The leader hands every message to ``dispatch``, which never blocks and never runs the user's code, and
    calls ``on_tick(now)`` a few times a second; ``on_due(now)`` follows what ``remind`` was told.
    """

    def __init__(
        self,
        sock: socket.socket,
        dispatch: Callable[[local.Datagram], None],
        on_tick: Callable[[float], None],
        on_lost: Callable[[FrogError], None],
        on_due: Callable[[float], None],
    ) -> None:
        sock.settimeout(None)
        for option, seconds in ((socket.SO_RCVTIMEO, TICK_S), (socket.SO_SNDTIMEO, SEND_TIMEOUT_S)):
            whole, part = divmod(int(seconds * 1e6), 10**6)
            sock.setsockopt(socket.SOL_SOCKET, option, struct.pack("ll", whole, part))
        self._sock = sock
        self._dispatch = dispatch
        self._on_tick = on_tick
        self._on_lost = on_lost
        self._on_due = on_due
        self._assembler = local.Assembler(local.FROM_PEER)
        self._buffer = memoryview(bytearray(limits.DATAGRAM_BYTES + 1))
        self._json_lock = forks.lock()
        self._lead = forks.lock()
        self._turn = threading.Condition(forks.lock())
        self._followers = 0
        self._demand = 0
        self._thread: threading.Thread | None = None
        self._next_tick = time.monotonic() + TICK_S
        self._due = math.inf
        self._look_s = TICK_S
        self._closed = False
        self.lost: FrogError | None = None  # why nothing can be sent or received any more

    # ------------------------------------------------------------------ sending
    def send(self, datagram: bytes) -> None:
        """Send one datagram from any thread; ``PeerUnreachable`` where the peer is gone or stuck."""
        try:
            self._sock.send(datagram)
        except OSError as error:
            closed = isinstance(error, ConnectionError)
            reason = local.stop_reason(unread_datagrams(self._sock)) if closed else ""
            raise (self.peer_stopped(reason) if reason else self._lose(_why(error, "sending"))) from None

    def send_json(self, message: local.Json) -> None:
        with self._json_lock:
            for piece in local.encode_json(message):
                self.send(piece)

    # ---------------------------------------------------------------- receiving
    def wait_for(self, what: Waitable, deadline: float) -> bool:
        """Lead or follow until ``what.done`` or ``deadline`` (monotonic seconds); return ``what.done``."""
        while not what.done and self.lost is None:
            if self._lead.acquire(blocking=False):
                try:
                    self._receive_until(what, deadline)
                finally:
                    self._give_lead_back()
            else:
                self._follow(what, deadline)
            if not what.done and time.monotonic() >= deadline:
                break
        return what.done

    def answer(self, reply: PendingReply, timeout_s: float, silent: FrogError) -> object:
        """Wait for a reply, and return its value or raise its error; ``silent`` where none comes in time."""
        if not self.wait_for(reply, time.monotonic() + timeout_s):
            raise self.lost or silent
        if reply.error is not None:
            raise again(reply.error)
        return reply.value

    def pump(self) -> None:
        """Take in what has already arrived, unless another thread is doing so."""
        if self.lost is not None or not self._lead.acquire(blocking=False):
            return
        try:
            while self._receive(socket.MSG_DONTWAIT):
                pass
        finally:
            self._give_lead_back()

    def _receive_until(self, what: Waitable, deadline: float) -> None:
        while not what.done and self.lost is None:
            left = deadline - time.monotonic()
            if left < TICK_S and not self._readable(left):
                return
            self._receive(0)

    def _readable(self, timeout_s: float) -> bool:
        poller = select.poll()
        poller.register(self._sock, select.POLLIN)
        return bool(poller.poll(max(0, math.ceil(timeout_s * 1000))))

    def _receive(self, flags: int) -> bool:
        """Read and dispatch one datagram; False where none came in a tick (or at once: MSG_DONTWAIT)."""
        size = -1
        try:
            size = self._sock.recv_into(self._buffer, 0, flags)
        except (BlockingIOError, InterruptedError):
            pass
        except ConnectionResetError:
            # The peer closed before it had read everything. Told once, ahead of what it had sent until
            # then, which says why.
            return True
        except OSError as error:
            self._lose(_why(error, "receiving"))
            return False
        if size == 0:
            self._lose("it has closed the connection (stopped, or killed)")
            return False
        if size > 0:
            self._take(self._buffer[:size])
        now = time.monotonic()
        if now >= self._next_tick:
            self._next_tick = now + TICK_S
            self._unless_lost(self._on_tick, now)
        return size > 0

    def _take(self, datagram: memoryview) -> None:
        try:
            message = self._assembler.feed(datagram)
        except WireError as error:
            self._lose(f"it sent what this release does not understand: {error}", error)
            return
        if message is not None:
            self._unless_lost(self._dispatch, message)
            if self._followers:
                self._wake()

    def _unless_lost(self, handle: Callable[[T], None], what: T) -> None:
        """Handle it; that an answer could not be sent does not matter where the connection has ended."""
        try:
            handle(what)
        except FrogError:
            if self.lost is None:
                raise

    def _give_lead_back(self) -> None:
        self._lead.release()
        if self._followers or self._demand:
            self._wake()

    def _wake(self) -> None:
        with self._turn:
            self._turn.notify_all()

    def _follow(self, what: Waitable, deadline: float) -> None:
        with self._turn:
            self._followers += 1
            try:
                # The lead may have become free before this thread counted as a follower.
                if not what.done and self._lead.locked():
                    self._turn.wait(max(0.0, min(TICK_S, deadline - time.monotonic())))
            finally:
                self._followers -= 1

    # --------------------------------------------------------------- background
    def add_demand(self) -> None:
        """From now on somebody wants news without waiting: the background thread leads when nobody does."""
        with self._turn:
            self._demand += 1
            if self._thread is None and not self._closed:
                self._thread = threading.Thread(target=self._background, name="frogzmq-lead", daemon=True)
                self._thread.start()
            elif self._demand == 1:
                self._turn.notify_all()

    def drop_demand(self) -> None:
        with self._turn:
            self._demand -= 1

    def remind(self, at: float) -> None:
        """Have ``on_due`` called soon after ``at`` (monotonic seconds), as long as there is demand."""
        self._due = min(self._due, at)
        self._look_s = LOOK_S

    def _background(self) -> None:
        while True:
            with self._turn:
                if not self._closed and (self._demand <= 0 or self._lead.locked()):
                    self._turn.wait(None if self._demand <= 0 else self._look_s)
            if self._closed or self.lost is not None:
                return
            self._remind()
            if self._demand <= 0 or not self._lead.acquire(blocking=False):
                continue
            try:
                # A waiting thread takes over after the current message: it then needs no hop for the next.
                while self._demand > 0 and not self._followers and not self._closed and self.lost is None:
                    self._readable(self._look_s)
                    self._receive(socket.MSG_DONTWAIT)
                    self._remind()
            finally:
                self._give_lead_back()
            if self._followers:
                time.sleep(0)

    def _remind(self) -> None:
        now = time.monotonic()
        if now >= self._due:
            self._due = math.inf
            self._unless_lost(self._on_due, now)

    # -------------------------------------------------------------------- ending
    def peer_stopped(self, reason: str) -> FrogError:
        """End the connection with the reason that the peer gave for stopping."""
        return self._lose(f"it has stopped: {reason}")

    def _lose(self, reason: str, error: FrogError | None = None) -> FrogError:
        if self.lost is None:
            self.lost = error or PeerUnreachable(f"lost this machine's peer: {reason}")
            self._on_lost(self.lost)
            self._wake()
        return self.lost

    def close(self, why: FrogError) -> None:
        """Stop receiving, wake and join the background thread; idempotent."""
        self._closed = True
        self._lose("closed", why)
        with suppress(OSError):
            self._sock.shutdown(socket.SHUT_RDWR)
        self._wake()
        thread = self._thread
        if thread is not None and thread is not threading.current_thread():
            thread.join(timeout=5)
        self._sock.close()


def _why(error: OSError, doing: str) -> str:
    if isinstance(error, BlockingIOError):
        return f"it has not read its socket for {SEND_TIMEOUT_S} s"
    return f"{doing}: {error.strerror or error}"


# ----------------------------------------------------------------------- who gets each answer
class SessionGroup(Protocol):
    """A ``GroupHandle``, as the session sees it."""

    def heard(self, message: local.Datagram) -> None: ...
    def resume(self) -> None: ...


class PeerSession:
    """What groups, messages and jobs of a process share: its ``Client``, as they see it."""

    connection: PeerConnection
    leases: LeasePool
    posted: BlocksInUse  # blocks that hold what was given to ops
    given: BlocksInUse  # the same for messages
    _groups: Mapping[int, SessionGroup]  # by their handles

    def __init__(self) -> None:
        self._pid = os.getpid()
        self.departed = False  # BYE was said: nothing else is sent, and no exit handler waits for the peer
        self.patient_until = 0.0  # until when groups left in turn wait for who has yet to call their last ops
        self.arena = ArenaMap([])
        self.lock = forks.lock()
        self._explains: dict[tuple[int, int], list[PendingReply]] = {}
        self._peeks: deque[PendingReply] = deque()
        self._handlers: dict[type, Callable[[Any], None]] = {
            local.Leased: self._on_leased,
            local.Explained: self._on_explained,
            local.Peeked: self._on_peeked,
            local.Freed: lambda message: self.posted.done(message.handle, message.seq),
            local.MessageDone: lambda message: self.given.done(message.handle, (message.dst, message.n)),
        }

    @property
    def forked(self) -> bool:
        """Whether this is a forked copy of the process that made the client."""
        return forks.process() != self._pid

    def check_usable(self) -> None:
        """Raise where this process must not, or cannot, use the connection."""
        if forks.process() != self._pid:
            raise RuntimeError(
                f"frogzmq was set up in process {self._pid} and cannot be used after fork (this is process "
                f"{os.getpid()}); call init_process_group in the child itself, or start it with spawn"
            )
        if self.connection.lost is not None:
            raise again(self.connection.lost)

    def say(self, message: local.Json) -> None:
        """Send what matters only while the peer is there and has not heard BYE."""
        if self.connection.lost is None and not self.departed and not self.forked:
            with suppress(FrogError):
                self.connection.send_json(message)

    def leave(self, handle: int, clean: bool, reason: str) -> None:
        """Tell the peer that this rank is out of a group (``GroupHandle.leave`` does the rest)."""
        self.say(local.Leave(handle=handle, clean=clean, reason=limits.clip(reason)))

    # ---------------------------------------------------------------- questions
    def explain(self, handle: int, seq: int, timeout_s: float = 1.0) -> str:
        """Ask what op ``seq`` of a group waits for; empty where no answer comes in time."""
        answer = self._explained(handle, seq, timeout_s)
        return answer.text if answer is not None else ""

    def is_past(self, handle: int, seq: int, timeout_s: float = 1.0) -> bool:
        """Whether all ranks have called the same as op ``seq``, or have left; True: the peer is silent."""
        answer = self._explained(handle, seq, timeout_s)
        return answer is None or answer.past

    def _explained(self, handle: int, seq: int, timeout_s: float) -> local.Explained | None:
        reply = PendingReply()
        with self.lock:
            self._explains.setdefault((handle, seq), []).append(reply)
        self.connection.send(local.encode_explain(handle, seq))
        self.connection.wait_for(reply, time.monotonic() + timeout_s)
        return reply.value if isinstance(reply.value, local.Explained) else None

    def peek(self, timeout_s: float = 5.0) -> dict[str, Any]:
        """The peer's snapshot of everything it does."""
        return self._ask(local.Peek(), timeout_s)

    def receipts(self, gid: str = "", timeout_s: float = 5.0) -> list[dict[str, Any]]:
        """The receipts that the peer keeps of one group (hex id) or of all, oldest first."""
        rows = self._ask(local.Peek(receipts=True, gid=gid), timeout_s)["receipts"]
        assert isinstance(rows, list)
        return rows

    def request(self, question: local.Peek) -> PendingReply:
        self.check_usable()
        reply = PendingReply()
        with self.lock:
            self._peeks.append(reply)  # answers come in the order of the questions
            self.connection.send_json(question)
        return reply

    def _ask(self, question: local.Peek, timeout_s: float) -> dict[str, Any]:
        silent = DeadlineExceeded(f"the peer gave no snapshot in {timeout_s:g} s")
        snapshot = self.connection.answer(self.request(question), timeout_s, silent)
        assert isinstance(snapshot, dict)
        return snapshot

    # ------------------------------------------------ answers (leader's thread)
    def _dispatch(self, message: local.Datagram) -> None:
        """To the group that it names, unless that was left; then to whoever else waits for its kind."""
        group = self._groups.get(getattr(message, "handle", 0))
        if group is not None:
            group.heard(message)
        handler = self._handlers.get(type(message))
        if handler is not None:
            handler(message)

    def _resume(self) -> None:
        """A block of the arena has come, or come free."""
        for group in list(self._groups.values()):
            group.resume()

    def _on_leased(self, message: local.Leased) -> None:
        self.leases.on_leased(message)
        self._resume()

    def _on_explained(self, message: local.Explained) -> None:
        with self.lock:
            replies = self._explains.pop((message.handle, message.seq), [])
        for reply in replies:
            reply.resolve(message)

    def _on_peeked(self, message: local.Peeked) -> None:
        with self.lock:
            reply = self._peeks.popleft() if self._peeks else None
        if reply is not None:
            reply.resolve(message.snapshot)
