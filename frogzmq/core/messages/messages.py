"""Messages between single ranks of one group, as one machine sees them: who sends, who receives, what meets.

The machine of the receiver decides which message meets which receive (``core.messages.matching``). Between
two ranks of one machine that is all: the receiver reads where the sender wrote. A message to another machine
waits in the ``MessageSender`` until its bytes are wanted there; one from another machine in the
``MessageReceiver`` until it is read. A rank that could not hand its bytes over (too much lies unread) has
only announced its message, and is asked for the bytes when they are waited for: so any order of calls works
that works where sends wait for their receives.

Messages take no numbers of collectives. A receive that meets a message of another size or dtype fails the
group, as ranks that disagree on a collective do; so does whatever else fails the group, and then everything
here ends. A rank that leaves cleanly ends only what needs it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeAlias

from frogzmq.core import effects, events
from frogzmq.core.connections.flow_control import FlowControl
from frogzmq.core.effects import Effect
from frogzmq.core.group_state import GroupState
from frogzmq.core.messages.matching import MatchingQueue, PostedReceive, RankMessage
from frogzmq.core.messages.transfer import MessageReceiver, MessageSender
from frogzmq.types import PeerId
from frogzmq.wire.limits import INLINE_BYTES
from frogzmq.wire.messages import MessageAsk, MessageLost, MessageOffer, MessageSeen, MessageWant

DELIVER_BYTES = 2 << 20  # A receiver is told of more bytes in steps of this size.
MAX_SHOWN = 64
AboutMessage: TypeAlias = MessageOffer | MessageWant | MessageSeen | MessageAsk | MessageLost
FailGroup: TypeAlias = Callable[[str, str, float, list[Effect]], None]


class GroupMessages:
    """All messages of a group on this machine. ``fail`` ends the group: code, text, time, effects."""

    def __init__(self, group: GroupState, transfer: FlowControl, fail: FailGroup) -> None:
        self.group = group
        self._fail = fail
        here = group.hosts[group.here].ranks
        self.queues = {rank: MatchingQueue() for rank in here}
        self.sender = MessageSender(group, transfer)
        self.receiver = MessageReceiver(group, transfer, self._visible)
        self.here: dict[events.MessageKey, RankMessage] = {}  # Messages between ranks of this machine.
        self.matched: dict[tuple[int, int], RankMessage] = {}  # By receiver and receive: on its way, or read.
        self.gone: dict[int, str] = {}  # Ranks that have left, and in which words.
        self.totals: dict[tuple[int, int], int] = {}  # (src, dst), src gone from elsewhere: how many it sent.
        self.over = False
        self.sent = self.received = 0

    def handle(self, event: events.MessageEvent, now: float, out: list[Effect]) -> None:
        match event:
            case events.MessagePosted():
                self._send(event, now, out)
            case events.MessageReady():
                self._ready(event.key, event.ready, now, out)
            case events.ReceivePosted():
                self._receive(event, now, out)
            case events.MessageCopied():
                message = self.matched.pop((event.rank, event.n), None)
                if message is not None:
                    self._close(message, now, out)
            case events.MessagesRead():
                self._read(event.rank, event.count, now, out)
            case events.MessageHashed():
                self.sender.hashed(event.key, event.index, event.digest, out)

    def heard(self, peer: PeerId, told: AboutMessage, now: float, out: list[Effect]) -> None:
        """Another machine says something about a message; only that of its sender, or receiver, may."""
        if self.over:
            return
        members = self.group.members
        if isinstance(told, MessageOffer):
            self.receiver.offer(peer, told, now, out)
        elif isinstance(told, MessageAsk):
            self.receiver.ask(peer, told, out)
        elif isinstance(told, MessageLost):
            message = self.receiver.message(events.MessageKey(self.group.gid, told.src, told.dst, told.n))
            if message is not None and not message.complete and self.receiver.peer(told.src) == peer:
                self._lose(message, told.text, out)
        elif told.dst in members and members[told.dst].who.peer == peer:
            if isinstance(told, MessageSeen):
                self.sender.seen(told, now, out)
            elif told.src in self.queues:
                self.sender.want(told, now, out)

    def _send(self, event: events.MessagePosted, now: float, out: list[Effect]) -> None:
        key = event.key
        if self.over or key.dst in self.gone:
            if not self.over:
                out.append(effects.FailMessage(key, "RankLost", self.gone[key.dst]))
            out.append(effects.CloseMessage(key))
            return
        self.sent += 1
        ready = event.size if event.given else -1
        message = RankMessage(key, event.tag, event.dtype, event.size, now, True, ready=ready)
        if key.dst in self.queues:
            self.here[key] = message
            self._visible(message, now, out)
        else:
            self.sender.send(message, now, out)

    def _ready(self, key: events.MessageKey, ready: int, now: float, out: list[Effect]) -> None:
        message = self.here.get(key)
        if message is not None:
            message.ready = max(message.ready, ready)
            if message.receive is not None:
                self._deliver(message, message.receive, now, out)
            return
        message = self.sender.message(key)
        if message is not None:
            message.ready = max(message.ready, ready)
            self.sender.grown(message, out)

    def _receive(self, event: events.ReceivePosted, now: float, out: list[Effect]) -> None:
        if self.over:
            return
        receive = PostedReceive(event.rank, event.n, event.src, event.tag, event.dtype, event.size, now)
        message = self.queues[event.rank].post(receive)
        if message is not None:
            self._met(message, receive, now, out)
        else:
            self._check_gone(event.rank, event.src, out)

    def _read(self, rank: int, count: int, now: float, out: list[Effect]) -> None:
        """A local rank has read ``count`` inline messages in all."""
        reader = self.queues[rank]
        reader.read = min(max(reader.read, count), reader.told)
        while reader.held and reader.has_room:
            message = reader.held.popleft()
            receive = message.receive
            if receive is None or (rank, receive.n) not in self.matched:
                continue  # it was lost meanwhile
            if message.complete:
                self._hand_over(message, receive, now, out)
            else:
                self._ask(message, reader, out)

    def _visible(self, message: RankMessage, now: float, out: list[Effect]) -> None:
        """A message has its turn in the queue of its receiver."""
        key = message.key
        if key.dst in self.gone:
            self._close(message, now, out)
            return
        receive = self.queues[key.dst].arrive(message)
        if receive is not None:
            self._met(message, receive, now, out)
        if self.receiver.known(key.src, key.dst) == self.totals.get((key.src, key.dst)):
            self._check_gone(key.dst, key.src, out)

    def _met(self, message: RankMessage, receive: PostedReceive, now: float, out: list[Effect]) -> None:
        key = message.key
        if message.lost:
            self._lose(message, message.lost, out)
            return
        if (message.size, message.dtype) != (receive.size, receive.dtype):
            group = self.group
            text = (
                f"ranks disagree on a message of group {group.name!r} with tag {message.tag}: "
                f"rank {key.src} sent {message.size} bytes of {message.dtype}, rank {key.dst} called "
                f"recv for {receive.size} bytes of {receive.dtype}; send and recv must name "
                "tensors of one dtype and size"
            )
            self._fail("Mismatch", text, now, out)
            return
        self.matched[receive.rank, receive.n] = message
        if not message.local and not message.complete:
            self.receiver.fetch(message, now, out)
            return
        if message.ready >= 0:
            self._deliver(message, receive, now, out)
        elif message.size > INLINE_BYTES:
            message.asked = True
            out.append(effects.AskBytes(key))
        elif self.queues[receive.rank].full:
            self.queues[receive.rank].held.append(message)
        else:
            self._ask(message, self.queues[receive.rank], out)

    def _ask(self, message: RankMessage, reader: MatchingQueue, out: list[Effect]) -> None:
        message.asked = message.reserved = True
        reader.told += 1
        out.append(effects.AskBytes(message.key))

    def _deliver(self, message: RankMessage, receive: PostedReceive, now: float, out: list[Effect]) -> None:
        if message.size <= INLINE_BYTES:
            reader = self.queues[receive.rank]
            if message.complete and message.delivered < 0:
                message.delivered = message.size
                if reader.full and not message.reserved:
                    reader.held.append(message)
                else:
                    self._hand_over(message, receive, now, out)
            return
        step = message.ready - max(message.delivered, 0)
        if message.delivered < message.size and (message.complete or step >= DELIVER_BYTES):
            message.delivered = message.ready
            self.received += message.complete
            out.append(effects.DeliverMessage(message.key, receive.n, message.ready, message.size, False))

    def _hand_over(self, message: RankMessage, receive: PostedReceive, now: float, out: list[Effect]) -> None:
        self.queues[receive.rank].told += not message.reserved
        self.received += 1
        del self.matched[receive.rank, receive.n]
        out.append(effects.DeliverMessage(message.key, receive.n, message.size, message.size, True))
        self._close(message, now, out)

    def _close(self, message: RankMessage, now: float, out: list[Effect]) -> None:
        if message.local:
            self.here.pop(message.key, None)
            out.append(effects.CloseMessage(message.key))
        else:
            self.receiver.closed(message, now, out)

    def grown(self, message: RankMessage, now: float, out: list[Effect]) -> None:
        if message.receive is not None:
            self._deliver(message, message.receive, now, out)

    def _lose(self, message: RankMessage, text: str, out: list[Effect]) -> None:
        message.lost = text
        receive = message.receive
        if receive is None:
            return  # whoever receives it hears of it
        self.matched.pop((receive.rank, receive.n), None)
        self.queues[receive.rank].told -= message.reserved
        what = f"a message with tag {message.tag} from rank {message.key.src} never arrives: {text}"
        out.append(effects.FailReceive(self.group.gid, receive.rank, receive.n, "RankLost", what))
        self._close(message, message.at, out)

    def rank_left(self, rank: int, now: float, out: list[Effect]) -> None:
        if self.over:
            return
        for key in [key for key in self.matched if key[0] == rank]:
            self._close(self.matched.pop(key), now, out)
        who = self.group.rank_text(rank)
        for message in self.queues[rank].messages():
            if message.local and not message.complete:
                out.append(effects.FailMessage(message.key, "RankLost", f"{who} has left"))
            self._close(message, now, out)
        self.queues[rank] = MatchingQueue()
        for message in [one for one in self.here.values() if one.key.src == rank and not one.complete]:
            self._lose(message, f"{who} left before it gave the bytes", out)
        self.sender.rank_left(rank, out)

    def rank_gone(self, rank: int, text: str, totals: list[tuple[int, int]], out: list[Effect]) -> None:
        """A rank, here or elsewhere, has left in good order. ``totals``: what it has sent, by receiver."""
        if self.over:
            return
        self.gone[rank] = text
        self.sender.drop((rank,), text, out)
        sent = dict(totals)
        for dst in self.queues:
            if rank not in self.queues:
                self.totals[rank, dst] = sent.get(dst, 0)
            self._check_gone(dst, rank, out)
            self._check_gone(dst, events.ANY_RANK, out)

    def _silent(self, src: int, dst: int) -> bool:
        """Whether nothing new can come from ``src``: it has left, and everything it sent is known."""
        if src not in self.gone:
            return False
        return src in self.queues or self.receiver.known(src, dst) >= self.totals.get((src, dst), 0)

    def _check_gone(self, dst: int, src: int, out: list[Effect]) -> None:
        sources = [src] if src != events.ANY_RANK else [rank for rank in self.group.members if rank != dst]
        if not sources or not all(self._silent(rank, dst) for rank in sources):
            return
        text = self.gone[sources[-1]]
        if src == events.ANY_RANK:
            text = f"every other rank has left the group; {text}"
        found = self.queues[dst].drop_receives(src)
        for receive in found:
            what = f"recv with tag {receive.tag} on rank {dst}: {text}"
            out.append(effects.FailReceive(self.group.gid, dst, receive.n, "RankLost", what))
        if src != events.ANY_RANK:
            self._check_gone(dst, events.ANY_RANK, out)

    def host_gone(self, ranks: tuple[int, ...], text: str, out: list[Effect]) -> None:
        if self.over:
            return
        self.sender.drop(ranks, text, out)
        for message in self.receiver.messages():
            if message.key.src in ranks and not message.complete:
                self._lose(message, text, out)

    def fail(self, out: list[Effect]) -> None:
        """The group has failed: everything ends, but what a rank may still be reading stays until it has."""
        if self.over:
            return
        self.over = True
        reading = {
            receive: message
            for receive, message in self.matched.items()
            if message.size > INLINE_BYTES and message.delivered == message.size
        }
        kept = {message.key for message in reading.values()}
        out.extend(effects.CloseMessage(key) for key in self.here if key not in kept)
        self.here = {key: message for key, message in self.here.items() if key in kept}
        self.matched = reading
        self.sender.close(out)
        self.receiver.close(kept, out)
        self.queues = {rank: MatchingQueue() for rank in self.queues}

    def close(self, out: list[Effect]) -> None:
        self.fail(out)
        out.extend(effects.CloseMessage(message.key) for message in self.matched.values())
        self.matched.clear()

    @property
    def deadline(self) -> float:
        return min(self.sender.deadline, self.receiver.deadline)

    def tick(self, now: float, out: list[Effect]) -> None:
        self.sender.tick(now, out)
        self.receiver.tick(now, out)

    def waiting(self) -> list[RankMessage | PostedReceive]:
        found: list[RankMessage | PostedReceive] = [*self.here.values(), *self.receiver.messages()]
        found += self.sender.messages()
        for queue in self.queues.values():
            found += queue.receives()
        return sorted(found, key=lambda one: one.at)

    def snapshot(self, now: float) -> dict[str, Any]:
        waiting = self.waiting()
        return {
            "sent": self.sent,
            "received": self.received,
            "repairs_asked": self.receiver.repairs,
            "repairs_answered": self.sender.repairs,
            "waiting": [_row(one, now) for one in waiting[:MAX_SHOWN]],
            "waits": len(waiting),
        }

    def explain(self, rank: int, n: int) -> str:
        message = self.matched.get((rank, n))
        if message is not None:
            where = self.group.rank_text(message.key.src)
            return f"its message from {where} has {max(message.ready, 0)} of {message.size} bytes here"
        queue = self.queues.get(rank)
        if queue is None:
            return f"rank {rank} is not on this machine"
        receive = next((one for one in queue.receives() if one.n == n), None)
        if receive is None:
            return "it is over, or not known here"
        others = [one for one in queue.messages() if receive.src in (events.ANY_RANK, one.key.src)]
        if not others:
            return "no message is there that nobody has received"
        shown = ", ".join(f"tag {o.tag} from rank {o.key.src} ({o.size} bytes)" for o in others[:8])
        return f"{len(others)} messages are there that nobody has received, with other tags: {shown}"


def _row(one: RankMessage | PostedReceive, now: float) -> dict[str, Any]:
    if isinstance(one, PostedReceive):
        fields = {"what": "recv", "rank": one.rank, "peer_rank": one.src}
    else:
        fields = {"what": "send", "rank": one.key.src, "peer_rank": one.key.dst}
    return {**fields, "tag": one.tag, "bytes": one.size, "dtype": one.dtype, "age_s": now - one.at}
