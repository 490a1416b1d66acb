"""Point-to-point messages (send and recv) between this rank and the other ranks of a group."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Protocol

import numpy as np

from frogzmq.base.platform import forks
from frogzmq.errors import FrogError, GroupBroken, StoreFull, WireError, from_code
from frogzmq.fabric.client.drainer import QueueDrainer
from frogzmq.fabric.client.handles import Handle, HandleGroup, copy_error
from frogzmq.fabric.client.session import PeerSession
from frogzmq.fabric.core.events import ANY_RANK
from frogzmq.fabric.memory.allocator import Extent
from frogzmq.fabric.memory.client import Bytes
from frogzmq.fabric.wire import limits, local
from frogzmq.fabric.wire.frames import message_seq
from frogzmq.fabric.wire.messages import point_to_point
from frogzmq.fabric.wire.messages.base import FINAL, INLINE
from frogzmq.fabric.wire.messages.point_to_point import (
    InlineMessagesRead,
    MessageBytes,
    MessageConsumed,
    ReceiveMessage,
    SendMessage,
)

# A message is sent eagerly if its payload is submitted before the receiver has posted a matching recv.
MAX_EAGER_BYTES = 256 << 20  # per group, for large messages in the arena
MAX_EAGER_MESSAGES = limits.MESSAGES_UNREAD  # applies separately to large and to inline messages
ACK_BATCH_SIZE = limits.MESSAGES_UNREAD // 4  # received inline messages are acked in batches of this size
COPY_STEP_BYTES = 2 << 20  # copied between two `MessageBytes` datagrams


class MessageGroup(HandleGroup, Protocol):
    """The part of ``GroupHandle`` that messages use. The attributes and methods are documented there."""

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
    """A pending send or receive.

    Its timeout starts only when a thread waits for it, because a receive may be posted long in advance.

    Attributes:
        rank: The destination of a send, or the requested source of a receive, which may be `ANY_RANK`.
        source: The rank that sent the message, once a receive is done.
        tag: The tag by which sends and receives are matched.
        dtype: The name of the element type.
        size: The size of the payload in bytes.
        n: The message's number, counted from 1. Sends are numbered per destination, and receives per group.
        told: Whether the peer has been sent the announcement of this send (see `RankMessages`).
        asked: Whether the receiver has posted a matching receive and is waiting for the payload.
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
        self.told = self.asked = False

    @property
    def receives(self) -> bool:
        """Whether this is a receive rather than a send. Only a receive has a nonzero `seq`."""
        return self.seq > 0

    def describe(self) -> str:
        group = self.group
        other_rank = "any rank" if self.rank == ANY_RANK else group.rank_text(self.rank)
        verb, preposition = ("recv", "from") if self.receives else ("send", "to")
        payload = f"{self.size} bytes of {self.dtype} with tag {self.tag}"
        return f"the {verb} of {payload} {preposition} {other_rank} in group {group.name!r}"


class RankMessages:
    """The point-to-point messages of one ``GroupHandle``.

    ``send`` and ``receive`` can be called from any thread and never wait for the peer. Each message is
    *announced* to the peer immediately, which means that the peer learns its ranks, tag, dtype and size.
    Messages are therefore ordered as the calls were.

    A small payload is sent *inline*, inside the announcement. A large payload follows as soon as an arena
    block (a leased range of shared memory) is available. If too much eagerly sent data is still unread, the
    payload is submitted only when the receiver requests it. A send is done once its payload has been copied.
    """

    def __init__(self, group: MessageGroup) -> None:
        self.group = group
        self.handle = group.handle
        self._client = group.client
        self._send = group.client.connection.send
        self._announce_lock = forks.lock()  # held while a message gets its number and is announced
        self._lock = forks.lock()
        self._drainer = QueueDrainer()
        self._last_send_numbers: dict[int, int] = {}  # by destination rank
        self._last_receive_number = 0
        self._receiving: dict[int, MessageHandle] = {}
        # Sends by (destination, number), in call order, whose payload has not been submitted yet.
        self._announced: dict[tuple[int, int], MessageHandle] = {}
        self._writing: dict[tuple[int, int], MessageHandle] = {}  # sends being copied into the arena
        self._requested: list[MessageHandle] = []  # announced sends whose receiver is waiting for the payload
        self._inline_sent = self._inline_finished = 0
        self._inline_received = 0
        self._arena_full = False  # the arena refused a block, so eager large sends pause until one is freed

    # ------------------------------------------------------------------- send and receive
    def send(
        self,
        dst: int,
        tag: int,
        dtype: str,
        data: Bytes,
        timeout_s: float | None = None,
        *,
        is_ready: bool = True,
    ) -> MessageHandle:
        """Send ``data`` to rank ``dst``. The caller must not modify ``data`` until the handle is done.

        Without ``is_ready``, the data is read only after ``GroupHandle.mark_ready``.

        Raises:
            FrogError: The group has failed or is closed, or too many sends are pending.
        """
        size = len(data)
        message = MessageHandle(self.group, dst, tag, dtype, size, timeout_s)
        message.is_ready = is_ready
        with self._announce_lock:
            self._check_usable()
            with self._lock:
                if len(self._announced) >= limits.MESSAGE_WINDOW // 2:
                    raise FrogError(
                        f"Too many pending sends: {len(self._announced)} messages have not been received "
                        "yet. Wait for earlier sends before starting more."
                    )
                n = message.n = self._last_send_numbers[dst] = self._last_send_numbers.get(dst, 0) + 1
                inline = (
                    is_ready
                    and size <= limits.INLINE_BYTES
                    and self._inline_sent - self._inline_finished < MAX_EAGER_MESSAGES
                )
                if inline:
                    self._inline_sent += 1
                else:
                    message.src = data
                    self._announced[dst, n] = message
            self._client.sending_groups.add(self.handle)
            flags, payload = (INLINE, data.tobytes()) if inline else (0, b"")
            self._send(local.encode(SendMessage(self.handle, n, flags, dst, tag, size, dtype, payload)))
        if inline:
            message.done = True  # no other thread has this handle yet
        else:
            message.told = True
            self.start_queued()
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
        """Receive the next message with ``tag`` from rank ``src``, which may be ``ANY_RANK``, into ``sinks``.

        ``finish`` runs once, after the whole payload has been written to ``sinks``.

        Raises:
            FrogError: The group has failed or is closed, or too many receives are pending.
        """
        size = sum(map(len, sinks))
        message = MessageHandle(self.group, src, tag, dtype, size, timeout_s)
        message.sinks = sinks
        message.finish = finish
        with self._announce_lock:
            self._check_usable()
            with self._lock:
                if len(self._receiving) >= limits.MESSAGE_WINDOW // 2:
                    raise FrogError(
                        f"Too many pending receives: {len(self._receiving)} are still waiting for a "
                        "message. Wait for earlier receives before posting more."
                    )
                n = message.n = self._last_receive_number = self._last_receive_number + 1
                message.seq = message_seq(self.group.rank, n)
                self._receiving[n] = message
            source = point_to_point.ANY_SOURCE if src == ANY_RANK else src
            self._send(local.encode(ReceiveMessage(self.handle, n, source, tag, size, dtype)))
        return message

    def _check_usable(self) -> None:
        self._client.check_usable()
        error = self.group.error()
        if error is not None:
            raise copy_error(error)
        if self.group.left:
            raise GroupBroken(f"Group {self.group.name!r} is closed on rank {self.group.rank}.")

    # -------------------------------------------------------------------- submitting payloads
    def start_queued(self) -> None:
        """Submit the payloads that are ready. A thread that is already submitting takes over the work."""
        try:
            self._drainer.run(self._next_ready, self._try_submit)
        except FrogError as error:
            self.group.leave(False, f"{type(error).__name__}: {error}", error)
            return
        self.group.settle_demand()

    def on_block_available(self) -> None:
        """Retry the queued sends after an arena block has become available."""
        self._arena_full = False
        self.start_queued()

    def _next_ready(self) -> MessageHandle | None:
        """Return the next send whose payload can be submitted. Requested payloads go before eager ones."""
        with self._lock:
            message = self._requested[0] if self._requested else next(iter(self._announced.values()), None)
            # Another thread may be about to announce the message. That thread then checks the queue itself.
            if message is None or not (message.told and message.is_ready):
                return None
            if message.asked:
                return message
            if message.size <= limits.INLINE_BYTES:
                fits = self._inline_sent - self._inline_finished < MAX_EAGER_MESSAGES
            else:
                blocks, nbytes = self._client.given.held(self.handle)
                fits = (
                    not self._arena_full
                    and blocks < MAX_EAGER_MESSAGES
                    and nbytes + message.size <= MAX_EAGER_BYTES
                )
            return message if fits else None

    def _try_submit(self, message: MessageHandle) -> bool:
        """Submit a message's payload to the peer. Return False if it must wait for an arena block."""
        block: Extent | None = None
        if message.size > limits.INLINE_BYTES:
            try:
                block = self._client.leases.take(message.size)
            except StoreFull:
                if message.asked:
                    raise
                self._arena_full = True
            if block is None:
                return False
        data = self._dequeue_payload(message, block)
        if data is None:
            if block is not None:
                self._client.leases.release(block)
        elif block is not None:
            self._copy_to_arena(message, data, block)
        else:
            payload = data.tobytes()
            inline = MessageBytes(self.handle, message.n, INLINE, message.rank, 0, 0, message.size, payload)
            self._send(local.encode(inline))
            self.group.complete(message, None)
        return True

    def _dequeue_payload(self, message: MessageHandle, block: Extent | None) -> Bytes | None:
        """Dequeue a send and return its payload, or None if it has failed or is no longer needed."""
        key = (message.rank, message.n)
        with self._lock:
            if self._pop_announced(key) is None:
                return None
            if block is None:
                self._inline_sent += 1
            else:
                self._writing[key] = message
                self._client.given.hold(self.handle, key, block)
            return message.src

    def _pop_announced(self, key: tuple[int, int]) -> MessageHandle | None:
        """Remove and return a send whose payload has not been submitted. The caller must hold the lock."""
        message = self._announced.pop(key, None)
        if message is not None and message.asked:
            self._requested.remove(message)
        return message

    def _copy_to_arena(self, message: MessageHandle, data: Bytes, block: Extent) -> None:
        """Copy the payload into the arena in steps, so that the receiver can start reading early."""
        client = self._client
        size = message.size
        dst = message.rank
        n = message.n
        view = client.arena.view(block.seg, block.off, size)
        try:
            for start in range(0, size, COPY_STEP_BYTES):
                if message.done:
                    return
                stop = min(start + COPY_STEP_BYTES, size)
                np.copyto(view[start:stop], data[start:stop])
                self._send(local.encode(MessageBytes(self.handle, n, 0, dst, block.seg, block.off, stop)))
        finally:
            with self._lock:
                self._writing.pop((dst, n), None)
            client.given.mark_written(self.handle, (dst, n))
        self.group.complete(message, None)

    # ---------------------- notifications from the peer (run in the thread that is reading the socket)
    def on_requested(self, notice: point_to_point.MessageBytesRequest) -> None:
        """Prioritize a send, because its receiver has posted a matching receive."""
        with self._lock:
            message = self._announced.get((notice.dst, notice.n))
            if message is not None and not message.asked:
                message.asked = True
                self._requested.append(message)
        if message is not None:
            self.start_queued()

    def on_done(self, notice: point_to_point.MessageDone) -> None:
        """Handle a ``MessageDone``, which has two meanings.

        If ``dst`` is ``ANY_SOURCE``, ``n`` is the cumulative number of inline sends that have finished. With
        any other ``dst``, the peer no longer needs the payload of send ``n``, which completes if it was still
        queued.
        """
        message = None
        with self._lock:
            if notice.dst == point_to_point.ANY_SOURCE:
                self._inline_finished = max(self._inline_finished, notice.n)
            else:
                message = self._pop_announced((notice.dst, notice.n))
        if message is not None:
            self.group.complete(message, None)
        self.start_queued()

    def on_arrived(self, notice: point_to_point.MessageArrived) -> None:
        """Copy the newly available bytes of a received message, and acknowledge them to the peer."""
        message = self._receiving.get(notice.n)
        flags = notice.flags
        error = None
        if message is not None:
            message.source = notice.src
            if notice.total != message.size:
                error = WireError(f"Received {notice.total} bytes for {message.describe()}.")
            elif flags & INLINE:
                message.copy(np.frombuffer(notice.payload, np.uint8))
            else:
                view = self._client.arena.view(notice.seg, notice.off, notice.total)
                message.copy(view[message.taken : notice.ready])
        if flags & INLINE:
            self._inline_received += 1
            if self._inline_received % ACK_BATCH_SIZE == 0:
                self._send(local.encode(InlineMessagesRead(self.handle, self._inline_received)))
        elif flags & FINAL:
            self._send(local.encode(MessageConsumed(self.handle, notice.n)))
        if message is not None and (error is not None or flags & FINAL):
            self._complete_receive(message, error)

    def on_failed(self, notice: point_to_point.MessageFailed) -> None:
        """Fail one send, or one receive if ``dst`` is negative."""
        error = from_code(notice.code, notice.text)
        if notice.dst < 0:
            message = self._receiving.get(notice.n)
            if message is not None:
                self._complete_receive(message, error)
            return
        key = (notice.dst, notice.n)
        with self._lock:
            message = self._pop_announced(key) or self._writing.get(key)
        if message is not None:
            self.group.complete(message, error)
        self.group.settle_demand()

    def _complete_receive(self, message: MessageHandle, error: FrogError | None) -> None:
        with self._lock:
            self._receiving.pop(message.n, None)
        self.group.complete(message, error)

    # -------------------------------------------------------------------- failure and state
    def fail(self, error: FrogError) -> None:
        with self._lock:
            failed = self.pending_handles()
            self._receiving.clear()
            self._announced.clear()
            self._requested.clear()
        for message in failed:
            self.group.complete(message, copy_error(error))
        self.group.settle_demand()

    def pending_handles(self) -> list[MessageHandle]:
        return [*self._receiving.values(), *self._announced.values(), *self._writing.values()]

    @property
    def has_queued(self) -> bool:
        """Whether any send has a payload that has not been submitted yet."""
        return bool(self._announced)

    @property
    def all_submitted(self) -> bool:
        """Whether the payloads of all sends have been completely copied to the peer."""
        return not self._announced and not self._writing
