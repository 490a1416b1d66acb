"""Messages between ranks, as this machine's ranks speak of them: their datagrams to events, and back.

What a rank hands over stays where it wrote it, pinned, until the core says that nobody needs it any more.
"""

from __future__ import annotations

from dataclasses import dataclass

from frogzmq.core import effects, events
from frogzmq.daemon.driver import Driver
from frogzmq.daemon.ranks.server import GroupMembership, RankServer
from frogzmq.errors import WireError
from frogzmq.memory.allocator import Extent
from frogzmq.types import dtype_of
from frogzmq.wire import limits, local

SAY_OVER = limits.MESSAGES_UNREAD // 4  # after so many small messages that are over, their sender is told


@dataclass(slots=True)
class _SentMessage:
    member: GroupMembership
    size: int
    inline: bool = False
    asked: bool = False
    ready: int = -1
    extent: Extent | None = None


class MessageServer:
    def __init__(self, driver: Driver, ranks: RankServer) -> None:
        self.driver = driver
        self.core = driver.core
        self.ranks = ranks
        self._sent: dict[events.MessageKey, _SentMessage] = {}  # that are not over
        feed = driver.feed
        ranks.rank_requests |= {
            local.SendMessage: self._send,
            local.MessageBytes: self._bytes,
            local.ReceiveMessage: self._receive,
            local.MessageTaken: lambda rank, said: feed(events.MessageCopied(rank.gid, rank.rank, said.n)),
            local.MessagesCounted: lambda rank, said: feed(events.MessagesRead(rank.gid, rank.rank, said.n)),
        }
        driver.effects |= {
            effects.AskBytes: self._ask,
            effects.DeliverMessage: self._deliver,
            effects.CloseMessage: self._close,
            effects.FailReceive: self._fail,
            effects.FailMessage: self._fail,
        }

    # -------------------------------------------------------------------- requests
    def _check_rank(self, member: GroupMembership, other: int) -> None:
        if not member.joined:
            raise WireError("a message was sent or received before the group was complete")
        group = self.core.groups.get(member.gid)
        if group is not None and other != events.ANY_RANK and other not in group.members:
            raise WireError(f"rank {other} is not in the group of {group.size} ranks")

    def _send(self, member: GroupMembership, sent: local.SendMessage) -> None:
        counts = member.messages
        inline = bool(sent.flags & local.INLINE)
        self._check_rank(member, sent.dst)
        dtype_of(sent.dtype)
        last = counts.sent.get(sent.dst, 0)
        if sent.n != last + 1:
            raise WireError(f"message {sent.n} to rank {sent.dst} after message {last}: they are numbered")
        if counts.open >= limits.MESSAGE_WINDOW or counts.unasked >= 2 * limits.MESSAGES_UNREAD:
            raise WireError(
                f"{counts.open} messages, {counts.unasked} small ones unasked, are not over; no more"
            )
        counts.sent[sent.dst] = sent.n
        counts.open += 1
        key = events.MessageKey(member.gid, member.rank, sent.dst, sent.n)
        message = self._sent[key] = _SentMessage(member, sent.size, inline)
        if inline:
            counts.unasked += 1
            message.ready = sent.size
            self.driver.messages.put(key, sent.payload)
        self.driver.feed(events.MessagePosted(key, sent.tag, sent.dtype, sent.size, inline))

    def _bytes(self, member: GroupMembership, given: local.MessageBytes) -> None:
        key = events.MessageKey(member.gid, member.rank, given.dst, given.n)
        message = self._sent.get(key)
        inline = bool(given.flags & local.INLINE)
        if message is None:
            if given.n > member.messages.sent.get(given.dst, 0):
                raise WireError(f"bytes of message {given.n} to rank {given.dst}, which was not sent")
            if inline:  # over meanwhile: it counts as one that was given
                self._inline_over(member)
            return
        if not message.ready < given.ready <= message.size:
            raise WireError(f"{given.ready} of {message.size} bytes of a message ready after {message.ready}")
        if inline:
            if given.ready != message.size or message.ready >= 0:
                raise WireError(f"{given.ready} bytes inline for a message of {message.size}")
            message.inline = True
            member.messages.unasked += not message.asked
            self.driver.messages.put(key, given.payload)
        elif message.extent is None:
            arena = self.ranks.arena
            view = arena.view(given.seg, given.off, message.size, member.conn.owner)
            message.extent = arena.pin(given.seg, given.off)
            self.driver.messages.put(key, view)
        message.ready = given.ready
        self.driver.feed(events.MessageReady(key, given.ready))

    def _receive(self, member: GroupMembership, receive: local.ReceiveMessage) -> None:
        gid = member.gid
        rank = member.rank
        n = receive.n
        counts = member.messages
        src = events.ANY_RANK if receive.src == local.ANY else receive.src
        self._check_rank(member, src)
        if n != counts.received + 1:
            raise WireError(f"receive {n} after receive {counts.received}: they are numbered one by one")
        group = self.core.groups.get(gid)
        if group is not None and group.messages.queues[rank].waiting >= limits.MESSAGE_WINDOW:
            raise WireError(f"more than {limits.MESSAGE_WINDOW} receives wait in one group")
        counts.received = n
        dtype = dtype_of(receive.dtype).name
        self.driver.feed(events.ReceivePosted(gid, rank, n, src, receive.tag, dtype, receive.size))

    # --------------------------------------------------------------------- effects
    def _ask(self, effect: effects.AskBytes) -> None:
        key = effect.key
        message = self._sent.get(effect.key)
        if message is not None:
            message.asked = True
            member = message.member
            self.ranks.send(member, local.encode_message_asked(member.handle, key.n, key.dst))

    def _deliver(self, effect: effects.DeliverMessage) -> None:
        key = effect.key
        n = effect.n
        size = effect.size
        member = self.ranks.members.get((key.gid, key.dst))
        if member is None:
            return
        if effect.inline:
            data = self.driver.messages.whole(key).tobytes()
            flags = local.INLINE | local.FINAL
            datagram = local.encode_message_arrived(member.handle, n, flags, key.src, 0, 0, size, size, data)
        else:
            seg, off = self.driver.messages.where(key)
            flags = local.FINAL if effect.upto == size else 0
            datagram = local.encode_message_arrived(
                member.handle, n, flags, key.src, seg, off, effect.upto, size
            )
        self.ranks.send(member, datagram)

    def _close(self, effect: effects.CloseMessage) -> None:
        key = effect.key
        self.driver.messages.close(key)
        message = self._sent.pop(key, None)
        if message is None:
            return
        if message.extent is not None:
            self.ranks.arena.unpin(message.extent)
        member = message.member
        member.messages.open -= 1
        if message.inline:
            member.messages.unasked -= not message.asked
            self._inline_over(member)
        else:
            # It may be closing its end just now: then it does not matter that it does not hear.
            member.conn.send(local.encode_message_done(member.handle, key.n, key.dst))

    def _inline_over(self, member: GroupMembership) -> None:
        counts = member.messages
        counts.over += 1
        if counts.over - counts.told >= SAY_OVER:
            counts.told = counts.over
            member.conn.send(local.encode_message_done(member.handle, counts.over, local.ANY))

    def _fail(self, about: effects.FailReceive | effects.FailMessage) -> None:
        if isinstance(about, effects.FailReceive):
            gid = about.gid
            rank = about.rank
            n = about.n
            dst = -1
        else:
            gid, rank, dst, n = about.key
        member = self.ranks.members.get((gid, rank))
        if member is not None:
            text = limits.clip(about.text, limits.EXPLAIN_CHARS)
            failed = local.MessageFailed(handle=member.handle, n=n, dst=dst, code=about.code, text=text)
            self.ranks.tell(member.conn, failed)
