"""Messages of a rank to and from single ranks of its group."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Protocol

import numpy as np

from frogzmq import forks
from frogzmq.client.connection import Handle, HandleGroup, PeerSession, Starter, again
from frogzmq.core.events import ANY_RANK
from frogzmq.errors import FrogError, GroupBroken, StoreFull, WireError, from_code
from frogzmq.memory.client import Bytes, LeasedBlock
from frogzmq.wire import limits, local
from frogzmq.wire.frames import message_seq

UNASKED_BYTES = 256 << 20  # of a group's large messages that lie in the arena before anyone asks for them
UNASKED = limits.MESSAGES_UNREAD  # the same in messages, for large and for small ones
SAY_READ = limits.MESSAGES_UNREAD // 4
SEGMENT_BYTES = 2 << 20  # copied between two MessageBytes datagrams


class MessageGroup(HandleGroup, Protocol):
    """What messages need of their ``GroupHandle``, which says what these do."""

    client: PeerSession
    handle: int
    timeout_s: float
    left: bool

    def error(self) -> FrogError | None: ...
    def leave(self, clean: bool, reason: str, error: FrogError | None = None) -> None: ...
    def complete(self, op: Any, error: FrogError | None) -> None: ...
    def settle_demand(self) -> None: ...
    def rank_text(self, rank: int) -> str: ...


class MessageHandle(Handle):
    """A message to ``rank``, or a receive from it; ``source`` is the sender's rank once a receive is done.

    Its time counts from when somebody waits for it: a receive may be posted long before.
    """

    group: MessageGroup
    __slots__ = ("asked", "dtype", "n", "rank", "size", "source", "tag", "told")

    def __init__(
        self, group: MessageGroup, rank: int, tag: int, dtype: str, size: int, timeout_s: float | None
    ) -> None:
        super().__init__(group, None, (), group.timeout_s if timeout_s is None else timeout_s)
        self.rank = rank
        self.tag = tag
        self.dtype = dtype
        self.size = size
        self.source = rank
        self.n = 0
        self.told = self.asked = False  # the peer knows of the message; its receiver waits for its bytes

    @property
    def receives(self) -> bool:
        return self.seq > 0

    def describe(self) -> str:
        group = self.group
        whom = "any rank" if self.rank == ANY_RANK else group.rank_text(self.rank)
        verb, to = ("recv", "from") if self.receives else ("send", "to")
        what = f"{self.size} bytes of {self.dtype} with tag {self.tag}"
        return f"{verb} of {what} {to} {whom} of group {group.name!r}"


class RankMessages:
    """The messages of one ``GroupHandle``.

    ``send`` and ``receive`` may be called from any thread and never wait for the peer. The order of calls is
    the order of messages: each is announced at once. The bytes of a message go with the announcement (small
    ones), or follow as soon as there is a block of the arena; where a lot lies unread already, only when the
    receiver waits for them. A send is done when its bytes have been copied.
    """

    def __init__(self, group: MessageGroup) -> None:
        self.group = group
        self.handle = group.handle
        self._client = group.client
        self._send = group.client.connection.send
        self._order = forks.lock()  # held while a message gets its number and is announced
        self._lock = forks.lock()
        self._starter = Starter()
        self._numbers: dict[int, int] = {}
        self._receive_number = 0
        self._receiving: dict[int, MessageHandle] = {}
        self._announced: dict[tuple[int, int], MessageHandle] = {}  # not given yet, in the order of calls
        self._writing: dict[tuple[int, int], MessageHandle] = {}
        self._asked: list[MessageHandle] = []
        self._inline_sent = self._inline_over = 0
        self._read = self._read_told = 0
        self._full = False  # the arena has refused a block: nothing is given unasked until one comes free

    # ------------------------------------------------------------------- calling
    def send(
        self, dst: int, tag: int, dtype: str, data: Bytes, timeout_s: float | None = None
    ) -> MessageHandle:
        """Send ``data`` to rank ``dst``. Its memory belongs to the message until that is done.

        Raise the group's error where it cannot go on.
        """
        size = len(data)
        message = MessageHandle(self.group, dst, tag, dtype, size, timeout_s)
        with self._order:
            self._check()
            with self._lock:
                if len(self._announced) >= limits.MESSAGE_WINDOW // 2:
                    raise FrogError(f"{len(self._announced)} messages wait to be received; no more are taken")
                n = message.n = self._numbers[dst] = self._numbers.get(dst, 0) + 1
                inline = size <= limits.INLINE_BYTES and self._inline_sent - self._inline_over < UNASKED
                if inline:
                    self._inline_sent += 1
                else:
                    message.src = data
                    self._announced[dst, n] = message
            flags, payload = (local.INLINE, data.tobytes()) if inline else (0, b"")
            self._send(local.encode_send_message(self.handle, n, flags, dst, tag, size, dtype, payload))
        if inline:
            message.done = True  # nobody else knows of it yet
        else:
            message.told = True
            self.start()
        return message

    def receive(
        self,
        src: int,
        tag: int,
        dtype: str,
        sinks: Sequence[Bytes],
        timeout_s: float | None = None,
        finish: Callable[[], None] | None = None,
    ) -> MessageHandle:
        """Receive the next message with ``tag`` from rank ``src`` (``ANY_RANK``: whomever) into ``sinks``.

        ``finish`` runs once when its bytes stand there. Raise the group's error where it cannot go on.
        """
        size = sum(map(len, sinks))
        message = MessageHandle(self.group, src, tag, dtype, size, timeout_s)
        message.sinks = sinks
        message.finish = finish
        with self._order:
            self._check()
            with self._lock:
                if len(self._receiving) >= limits.MESSAGE_WINDOW // 2:
                    raise FrogError(f"{len(self._receiving)} receives wait for messages; no more are taken")
                n = message.n = self._receive_number = self._receive_number + 1
                message.seq = message_seq(self.group.rank, n)
                self._receiving[n] = message
            source = local.ANY if src == ANY_RANK else src
            self._send(local.encode_receive_message(self.handle, n, source, tag, size, dtype))
        return message

    def _check(self) -> None:
        self._client.check_usable()
        error = self.group.error()
        if error is not None:
            raise again(error)
        if self.group.left:
            raise GroupBroken(f"group {self.group.name!r} is closed on rank {self.group.rank}")

    # -------------------------------------------------------------------- giving
    def start(self) -> None:
        """Give what can be given, unless another thread is at it (which then looks again)."""
        try:
            self._starter.run(self._next, self._give)
        except FrogError as error:
            self.group.leave(False, f"{type(error).__name__}: {error}", error)
            return
        self.group.settle_demand()

    def freed(self) -> None:
        self._full = False
        self.start()

    def _next(self) -> MessageHandle | None:
        with self._lock:
            message = self._asked[0] if self._asked else next(iter(self._announced.values()), None)
            # Another thread may be about to announce it, and then looks here by itself.
            if message is None or not message.told:
                return None
            if message.asked:
                return message
            if message.size <= limits.INLINE_BYTES:
                fits = self._inline_sent - self._inline_over < UNASKED
            else:
                blocks, nbytes = self._client.given.held(self.handle)
                fits = not self._full and blocks < UNASKED and nbytes + message.size <= UNASKED_BYTES
            return message if fits else None

    def _give(self, message: MessageHandle) -> bool:
        """Hand a message's bytes over; False where that needs a block that is not there yet."""
        block: LeasedBlock | None = None
        if message.size > limits.INLINE_BYTES:
            try:
                block = self._client.leases.take(message.size)
            except StoreFull:
                if message.asked:
                    raise
                self._full = True
            if block is None:
                return False
        data = self._take_over(message, block)
        if data is None:
            if block is not None:
                self._client.leases.give_back(block)
        elif block is not None:
            self._write(message, data, block)
        else:
            self._send(
                local.encode_message_bytes(
                    self.handle, message.n, local.INLINE, message.rank, 0, 0, message.size, data.tobytes()
                )
            )
            self.group.complete(message, None)
        return True

    def _take_over(self, message: MessageHandle, block: LeasedBlock | None) -> Bytes | None:
        """Take a message out of those that wait; None where it has failed, or is not wanted any more."""
        key = (message.rank, message.n)
        with self._lock:
            if self._drop(key) is None:
                return None
            if block is None:
                self._inline_sent += 1
            else:
                self._writing[key] = message
                self._client.given.hold(self.handle, key, block)
            return message.src

    def _drop(self, key: tuple[int, int]) -> MessageHandle | None:
        """Forget a message that was only announced (with the lock held)."""
        message = self._announced.pop(key, None)
        if message is not None and message.asked:
            self._asked.remove(message)
        return message

    def _write(self, message: MessageHandle, data: Bytes, block: LeasedBlock) -> None:
        """Copy into the arena, segment by segment, so that the receiver reads while the rest is copied."""
        client = self._client
        size = message.size
        dst = message.rank
        n = message.n
        view = client.arena.view(block.seg, block.off, size)
        try:
            for start in range(0, size, SEGMENT_BYTES):
                if message.done:
                    return
                stop = min(start + SEGMENT_BYTES, size)
                np.copyto(view[start:stop], data[start:stop])
                self._send(local.encode_message_bytes(self.handle, n, 0, dst, block.seg, block.off, stop))
        finally:
            with self._lock:
                self._writing.pop((dst, n), None)
            client.given.written(self.handle, (dst, n))
        self.group.complete(message, None)

    # ------------------------------------------------- what the peer says (leader's thread)
    def heard(self, told: local.Datagram) -> None:
        match told:
            case local.MessageArrived():
                self.on_arrived(told)
            case local.MessageDone():
                self.on_done(told)
            case local.MessageAsked():
                self.on_asked(told)
            case local.MessageFailed():
                self.on_failed(told)

    def on_asked(self, told: local.MessageAsked) -> None:
        with self._lock:
            message = self._announced.get((told.dst, told.n))
            if message is not None and not message.asked:
                message.asked = True
                self._asked.append(message)
        if message is not None:
            self.start()

    def on_done(self, told: local.MessageDone) -> None:
        """Small messages are over (``dst`` ANY), or a message that was not given is not wanted."""
        message = None
        with self._lock:
            if told.dst == local.ANY:
                self._inline_over = max(self._inline_over, told.n)
            else:
                message = self._drop((told.dst, told.n))
        if message is not None:
            self.group.complete(message, None)
        self.start()

    def on_arrived(self, told: local.MessageArrived) -> None:
        message = self._receiving.get(told.n)
        flags = told.flags
        error = None
        if message is not None:
            message.source = told.src
            if told.total != message.size:
                error = WireError(f"{told.total} bytes have come for {message.describe()}")
            elif flags & local.INLINE:
                message.copy(np.frombuffer(told.payload, np.uint8))
            else:
                view = self._client.arena.view(told.seg, told.off, told.total)
                message.copy(view[message.taken : told.ready])
        if flags & local.INLINE:
            self._read += 1
            if self._read - self._read_told >= SAY_READ:
                self._read_told = self._read
                self._send(local.encode_messages_counted(self.handle, self._read))
        elif flags & local.FINAL:
            self._send(local.encode_message_taken(self.handle, told.n))
        if message is not None and (error is not None or flags & local.FINAL):
            self._received(message, error)

    def on_failed(self, told: local.MessageFailed) -> None:
        error = from_code(told.code, told.text)
        if told.dst < 0:
            message = self._receiving.get(told.n)
            if message is not None:
                self._received(message, error)
            return
        key = (told.dst, told.n)
        with self._lock:
            message = self._drop(key) or self._writing.get(key)
        if message is not None:
            self.group.complete(message, error)
        self.group.settle_demand()

    def _received(self, message: MessageHandle, error: FrogError | None) -> None:
        with self._lock:
            self._receiving.pop(message.n, None)
        self.group.complete(message, error)

    # -------------------------------------------------------------------- endings
    def fail(self, error: FrogError) -> None:
        with self._lock:
            failed = self.under_way()
            self._receiving.clear()
            self._announced.clear()
            self._asked.clear()
        for message in failed:
            self.group.complete(message, again(error))
        self.group.settle_demand()

    def under_way(self) -> list[MessageHandle]:
        return [*self._receiving.values(), *self._announced.values(), *self._writing.values()]

    @property
    def queued(self) -> bool:
        return bool(self._announced)

    @property
    def handed_over(self) -> bool:
        return not self._announced and not self._writing
