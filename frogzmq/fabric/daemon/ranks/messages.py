"""Translates between the local ranks' point-to-point datagrams and the core's events and effects.

A small payload is *inline*: it is sent inside the datagram. A larger payload stays in the arena, where the
sender wrote it, until the core reports that it is no longer needed. Until then its range is *pinned*, which
means that it cannot be reused. This is unrelated to CUDA's pinned memory.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from frogzmq.base.types import dtype_of
from frogzmq.errors import WireError
from frogzmq.fabric.core import effects, events
from frogzmq.fabric.daemon.driver import Driver, EffectHandlers
from frogzmq.fabric.daemon.ranks.server import GroupMembership, RankServer
from frogzmq.fabric.memory.allocator import Extent
from frogzmq.fabric.wire import limits, local
from frogzmq.fabric.wire.messages.base import FINAL, INLINE
from frogzmq.fabric.wire.messages.point_to_point import (
    ANY_SOURCE,
    InlineMessagesRead,
    MessageArrived,
    MessageBytes,
    MessageBytesRequest,
    MessageConsumed,
    MessageDone,
    MessageFailed,
    ReceiveMessage,
    SendMessage,
)

ACK_BATCH_SIZE = limits.MESSAGES_UNREAD // 4  # finished inline messages are acked in batches of this size


@dataclass(slots=True)
class _SentMessage:
    """A message from a local rank that has not finished yet."""

    member: GroupMembership
    size: int
    inline: bool = False
    requested: bool = False  # the receiver has requested the payload
    ready_bytes: int = -1  # -1 until the first part of the payload has been submitted
    extent: Extent | None = None  # the pinned arena range that holds the payload


class MessageServer:
    """Serves the local ranks' calls of send and recv."""

    def __init__(self, driver: Driver, ranks: RankServer) -> None:
        self.driver = driver
        self.core = driver.core
        self.ranks = ranks
        self._sent: dict[events.MessageKey, _SentMessage] = {}
        feed = driver.feed
        self.rank_requests: dict[type, Callable[[GroupMembership, Any], None]] = {
            SendMessage: self._on_send,
            MessageBytes: self._on_payload,
            ReceiveMessage: self._on_receive,
            MessageConsumed: lambda rank, request: feed(events.MessageCopied(rank.gid, rank.rank, request.n)),
            InlineMessagesRead: lambda rank, request: feed(
                events.MessagesRead(rank.gid, rank.rank, request.n)
            ),
        }
        self.effects: EffectHandlers = {
            effects.RequestPayload: self._request_payload,
            effects.DeliverMessage: self._deliver,
            effects.CloseMessage: self._close,
            effects.FailReceive: self._fail,
            effects.FailMessage: self._fail,
        }

    # -------------------------------------------------------------------- requests
    def _check_rank(self, member: GroupMembership, other: int) -> None:
        if not member.joined:
            raise WireError("A rank called send or recv before its group had formed.")
        group = self.core.groups.get(member.gid)
        if group is not None and other != events.ANY_RANK and other not in group.members:
            raise WireError(f"Rank {other} is not in this group, which has {group.size} ranks.")

    def _on_send(self, member: GroupMembership, request: SendMessage) -> None:
        counts = member.messages
        inline = bool(request.flags & INLINE)
        self._check_rank(member, request.dst)
        dtype_of(request.dtype)
        last = counts.sent.get(request.dst, 0)
        if request.n != last + 1:
            raise WireError(
                f"Message {request.n} to rank {request.dst} follows message {last}, "
                "but messages must be numbered consecutively."
            )
        if counts.unfinished >= limits.MESSAGE_WINDOW or counts.eager_inline >= 2 * limits.MESSAGES_UNREAD:
            raise WireError(
                f"Too many unfinished messages: {counts.unfinished} in total, of which {counts.eager_inline} "
                "are eager inline messages."
            )
        counts.sent[request.dst] = request.n
        counts.unfinished += 1
        key = events.MessageKey(member.gid, member.rank, request.dst, request.n)
        message = self._sent[key] = _SentMessage(member, request.size, inline)
        if inline:
            counts.eager_inline += 1
            message.ready_bytes = request.size
            self.driver.messages.put(key, request.payload)
        self.driver.feed(events.MessagePosted(key, request.tag, request.dtype, request.size, inline))

    def _on_payload(self, member: GroupMembership, request: MessageBytes) -> None:
        """Accept all or part of the payload of a message that was announced earlier."""
        key = events.MessageKey(member.gid, member.rank, request.dst, request.n)
        message = self._sent.get(key)
        inline = bool(request.flags & INLINE)
        if message is None:
            if request.n > member.messages.sent.get(request.dst, 0):
                raise WireError(
                    f"Received a payload for message {request.n} to rank {request.dst}, "
                    "which was not announced."
                )
            if inline:  # the message has already finished, but the sender counts it as an inline send
                self._count_inline_finished(member)
            return
        if not message.ready_bytes < request.ready <= message.size:
            raise WireError(
                f"A message of {message.size} bytes cannot have {request.ready} bytes ready after it had "
                f"{message.ready_bytes}."
            )
        if inline:
            if request.ready != message.size or message.ready_bytes >= 0:
                raise WireError(
                    f"Unexpected inline payload of {request.ready} bytes for a {message.size}-byte message."
                )
            message.inline = True
            if not message.requested:
                member.messages.eager_inline += 1
            self.driver.messages.put(key, request.payload)
        elif message.extent is None:
            arena = self.ranks.arena
            view = arena.view(request.seg, request.off, message.size, member.conn.owner)
            message.extent = arena.pin(request.seg, request.off)
            self.driver.messages.put(key, view)
        message.ready_bytes = request.ready
        self.driver.feed(events.MessageReady(key, request.ready))

    def _on_receive(self, member: GroupMembership, receive: ReceiveMessage) -> None:
        gid = member.gid
        rank = member.rank
        n = receive.n
        counts = member.messages
        src = events.ANY_RANK if receive.src == ANY_SOURCE else receive.src
        self._check_rank(member, src)
        if n != counts.received + 1:
            raise WireError(
                f"Receive {n} follows receive {counts.received}, but receives must be numbered consecutively."
            )
        group = self.core.groups.get(gid)
        if group is not None and group.messages.queues[rank].num_receives >= limits.MESSAGE_WINDOW:
            raise WireError(f"A rank has more than {limits.MESSAGE_WINDOW} pending receives in one group.")
        counts.received = n
        dtype = dtype_of(receive.dtype).name
        self.driver.feed(events.ReceivePosted(gid, rank, n, src, receive.tag, dtype, receive.size))

    # --------------------------------------------------------------------- effects
    def _request_payload(self, effect: effects.RequestPayload) -> None:
        key = effect.key
        message = self._sent.get(effect.key)
        if message is not None:
            message.requested = True
            member = message.member
            member.conn.send(local.encode(MessageBytesRequest(member.handle, key.number, key.dst)))

    def _deliver(self, effect: effects.DeliverMessage) -> None:
        key = effect.key
        n = effect.receive_number
        size = effect.size
        member = self.ranks.members.get((key.gid, key.dst))
        if member is None:
            return
        if effect.inline:
            data = self.driver.messages.message_bytes(key).tobytes()
            flags = INLINE | FINAL
            datagram = local.encode(MessageArrived(member.handle, n, flags, key.src, 0, 0, size, size, data))
        else:
            seg, off = self.driver.messages.locate(key)
            flags = FINAL if effect.ready_bytes == size else 0
            datagram = local.encode(
                MessageArrived(member.handle, n, flags, key.src, seg, off, effect.ready_bytes, size)
            )
        member.conn.send(datagram)

    def _close(self, effect: effects.CloseMessage) -> None:
        key = effect.key
        self.driver.messages.close(key)
        message = self._sent.pop(key, None)
        if message is None:
            return
        if message.extent is not None:
            self.ranks.arena.unpin(message.extent)
        member = message.member
        member.messages.unfinished -= 1
        if message.inline:
            if not message.requested:
                member.messages.eager_inline -= 1
            self._count_inline_finished(member)
        else:
            member.conn.send(local.encode(MessageDone(member.handle, key.number, key.dst)))

    def _count_inline_finished(self, member: GroupMembership) -> None:
        """Count a finished inline message, and send a cumulative ack after each full batch."""
        counts = member.messages
        counts.inline_finished += 1
        if counts.inline_finished % ACK_BATCH_SIZE == 0:
            member.conn.send(local.encode(MessageDone(member.handle, counts.inline_finished, ANY_SOURCE)))

    def _fail(self, effect: effects.FailReceive | effects.FailMessage) -> None:
        if isinstance(effect, effects.FailReceive):
            gid = effect.gid
            rank = effect.rank
            n = effect.receive_number
            dst = -1
        else:
            gid, rank, dst, n = effect.key
        member = self.ranks.members.get((gid, rank))
        if member is not None:
            text = limits.clip(effect.text, limits.EXPLAIN_CHARS)
            failed = MessageFailed(handle=member.handle, n=n, dst=dst, code=effect.code, text=text)
            member.conn.send_json(failed)
