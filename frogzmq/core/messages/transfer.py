"""Messages between ranks of different machines: both ends, and the record that each keeps of a pair."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

from frogzmq.core.connections.flow_control import FlowControl
from frogzmq.core.effects import (
    AskBytes,
    CloseMessage,
    Effect,
    FailMessage,
    HashMessage,
    OpenMessage,
    Send,
    SendChunk,
)
from frogzmq.core.events import MessageKey
from frogzmq.core.group_state import GroupState
from frogzmq.core.messages.matching import RankMessage
from frogzmq.types import Digest, PeerId, Role
from frogzmq.wire.frames import address, message_seq, read_address, split_seq
from frogzmq.wire.limits import MESSAGE_ITEMS, MESSAGE_WINDOW
from frogzmq.wire.messages import (
    ChunkHeader,
    Control,
    MessageAsk,
    MessageLost,
    MessageOffer,
    MessageSeen,
    MessageWant,
)

EARLY_BYTES = 64 << 20  # A machine's room for messages that come unasked in one group, for all pairs.
PAIR_BYTES = 2 << 20  # The most that one pair of ranks has of it.
MESSAGE_COST = 512  # What even an empty message costs of it.
SLOWEST = 8  # Times the first pause: the longest one between two questions.


def early_room(group: GroupState, host: int) -> int:
    """Bytes that may lie unasked on machine ``host`` for each pair of ranks."""
    there = len(group.hosts[host].ranks)
    return min(PAIR_BYTES, EARLY_BYTES // max(1, there * (group.size - there)))


@dataclass(slots=True, eq=False)
class Pair:
    """Messages from one rank to another that are not over, by number."""

    room: int  # bytes that may lie unasked at the receiver's
    early: int = 0  # ... and that do
    messages: dict[int, RankMessage] = field(default_factory=dict)
    known: int = 0  # up to which number the receiver's machine knows all messages
    at: float = float("inf")  # when to ask or tell the other machine
    wait: float = 0.0  # how long the pause before that was
    sent: int = 0
    # The receiver's end:
    open: int = 0  # of the messages up to ``known``, how many are not over
    taken: list[int] = field(default_factory=list)  # over here, and the sender has not heard of it
    taken_bytes: int = 0
    rejects: dict[tuple[int, int], int] = field(default_factory=dict)  # (message, chunk) -> damaged copies


class MessagePairs:
    """The pairs of a group that have one rank here and one elsewhere, in one direction."""

    def __init__(self, group: GroupState, transfer: FlowControl) -> None:
        self.group = group
        self.transfer = transfer
        self.pairs: dict[tuple[int, int], Pair] = {}
        self.deadline = float("inf")
        self.repairs = 0  # Chunks that were asked for, or sent, once more.

    def peer(self, rank: int) -> PeerId:
        return PeerId(self.group.members[rank].who.peer)

    def pair(self, src: int, dst: int) -> Pair:
        """The pair, made when it is first named. Both ends know how much room it has."""
        pair = self.pairs.get((src, dst))
        if pair is None:
            room = early_room(self.group, self.group.host_of[self.peer(dst)])
            pair = self.pairs[src, dst] = Pair(room)
        return pair

    def message(self, key: MessageKey) -> RankMessage | None:
        pair = self.pairs.get((key.src, key.dst))
        return pair.messages.get(key.n) if pair is not None else None

    def messages(self) -> list[RankMessage]:
        return [message for pair in self.pairs.values() for message in pair.messages.values()]

    def tell(self, rank: int, told: Control, out: list[Effect]) -> None:
        out.append(Send(self.peer(rank), told))


# ----------------------------------------------------------------------------------------------------
# The sender: from ranks of this machine to ranks of others, until the receiver's machine has the message.
#
# A message of one chunk is pushed unasked while the receiver's machine has room set aside for this pair of
# ranks; any other is offered, and its chunks go when a receive asks for them. One whose bytes the rank has
# yet to write is offered too, for the order. Nothing is forgotten before the other side has said that it
# needs no more of it. Where that word does not come, it is asked for (``MessageAsk``), and what turns out to
# be unknown there is said again.

SAY_AGAIN = 64  # Messages that are said again at once.


class MessageSender(MessagePairs):
    """All messages of a group that leave this machine."""

    def send(self, message: RankMessage, now: float, out: list[Effect]) -> None:
        key = message.key
        pair = self.pair(key.src, key.dst)
        pair.sent = key.n
        pair.messages[key.n] = message
        message.chunks = max(1, -(-message.size // self.group.settings.chunk_bytes))
        if not self._unasked(message, pair, out):
            message.offered = True
            self._offer(message, out)
        if pair.at == float("inf"):
            self._arm(pair, now)

    def grown(self, message: RankMessage, out: list[Effect]) -> None:
        if message.wanted:
            self._hash(message, out)
        else:
            self._unasked(message, self.pair(message.key.src, message.key.dst), out)

    def _unasked(self, message: RankMessage, pair: Pair, out: list[Effect]) -> bool:
        """Push a message of one chunk where the other machine has room for it."""
        cost = message.size + MESSAGE_COST
        if message.wanted or not message.complete or message.chunks > 1 or pair.early + cost > pair.room:
            return False
        message.cost = cost
        message.wanted = True
        pair.early += cost
        self._hash(message, out)
        return True

    def _offer(self, message: RankMessage, out: list[Effect]) -> None:
        key = message.key
        offer = MessageOffer(
            gid=self.group.hex,
            src=key.src,
            dst=key.dst,
            n=key.n,
            tag=message.tag,
            size=message.size,
            dtype=message.dtype,
        )
        self.tell(key.dst, offer, out)

    def _hash(self, message: RankMessage, out: list[Effect]) -> None:
        step = self.group.settings.chunk_bytes
        while message.wanted and message.next < message.chunks:
            start = message.next * step
            stop = min(start + step, message.size)
            if stop > message.ready:
                return
            out.append(HashMessage(message.key, message.next, start, stop))
            message.next += 1

    def hashed(self, key: MessageKey, index: int, digest: Digest, out: list[Effect]) -> None:
        message = self.message(key)
        if message is not None:
            message.digests[index] = digest
            self._push(message, index, out)

    def _push(self, message: RankMessage, index: int, out: list[Effect]) -> None:
        key = message.key
        step = self.group.settings.chunk_bytes
        size = min(step, message.size - index * step)
        header = ChunkHeader(
            key.gid,
            message_seq(key.dst, key.n),
            Role.MESSAGE,
            key.src,
            index,
            size,
            message.digests[index],
            address(message.tag, message.dtype),
            0,
        )
        out.append(SendChunk(self.peer(key.dst), header))

    def _push_again(
        self, message: RankMessage, index: int, arrived: bool, now: float, out: list[Effect]
    ) -> None:
        """Repeat a chunk that went before, unless it is still on its way."""
        key = message.key
        seq = message_seq(key.dst, key.n)
        chunk = (int(Role.MESSAGE), key.src, index)
        if index in message.digests and not self.transfer.coming(
            self.peer(key.dst), key.gid, seq, chunk, now, arrived=arrived
        ):
            self.repairs += 1
            self._push(message, index, out)

    def want(self, want: MessageWant, now: float, out: list[Effect]) -> None:
        key = MessageKey(self.group.gid, want.src, want.dst, want.n)
        message = self.message(key)
        if message is None:
            text = f"{self.group.rank_text(key.src)} left before its message was fetched"
            lost = MessageLost(gid=self.group.hex, src=key.src, dst=key.dst, n=key.n, text=text)
            self.tell(key.dst, lost, out)
            return
        message.wanted = True
        if message.ready < 0 and not message.asked:
            message.asked = True
            out.append(AskBytes(key))
        for index in want.chunks:
            self._push_again(message, index, want.arrived, now, out)
        self._hash(message, out)

    def seen(self, seen: MessageSeen, now: float, out: list[Effect]) -> None:
        pair = self.pairs.get((seen.src, seen.dst))
        if pair is None:
            return
        pair.known = max(pair.known, min(seen.known, pair.sent))
        for n in seen.numbers:
            message = pair.messages.pop(n, None)
            if message is not None:
                pair.early -= message.cost
                self._close(message, out)
        missing = [n for n in pair.messages if seen.known < n <= seen.answers]
        for n in missing[:SAY_AGAIN]:
            message = pair.messages[n]
            if message.offered:
                self._offer(message, out)
            if message.cost:
                self._push_again(message, 0, False, now, out)
        if pair.messages:
            self._arm(pair, now, SLOWEST if pair.known == pair.sent else 1)
        else:
            pair.at = float("inf")

    def _close(self, message: RankMessage, out: list[Effect]) -> None:
        key = message.key
        self.transfer.drop_op(key.gid, message_seq(key.dst, key.n), key.src)
        out.append(CloseMessage(key))

    def drop(self, dsts: tuple[int, ...], text: str, out: list[Effect]) -> None:
        """Ranks elsewhere are gone: what was on its way to them is not needed; what was not given, fails."""
        for (_, dst), pair in self.pairs.items():
            if dst in dsts:
                for message in pair.messages.values():
                    if not message.complete:
                        out.append(FailMessage(message.key, "RankLost", text))
                    self._close(message, out)
                pair.messages.clear()
                pair.early = 0
                pair.at = float("inf")

    def rank_left(self, rank: int, out: list[Effect]) -> None:
        for message in self.messages():
            if message.key.src == rank and not message.complete:
                del self.pair(rank, message.key.dst).messages[message.key.n]
                self._close(message, out)

    def sent_by(self, rank: int) -> list[tuple[int, int]]:
        """How many messages a local rank has sent, by receiver on other machines."""
        return [(dst, pair.sent) for (src, dst), pair in self.pairs.items() if src == rank]

    @property
    def owes(self) -> bool:
        """Whether another machine may still need bytes that are only here."""
        return any(
            message.offered or n > pair.known
            for pair in self.pairs.values()
            for n, message in pair.messages.items()
        )

    def close(self, out: list[Effect]) -> None:
        for message in self.messages():
            self._close(message, out)
        for pair in self.pairs.values():
            pair.messages.clear()
            pair.at = float("inf")
        self.deadline = float("inf")

    def _arm(self, pair: Pair, now: float, times: int = 1) -> None:
        pair.wait = times * self.group.settings.repair_after_s
        pair.at = now + pair.wait
        self.deadline = min(self.deadline, pair.at)

    def tick(self, now: float, out: list[Effect]) -> None:
        if now < self.deadline:
            return
        for (src, dst), pair in self.pairs.items():
            if now >= pair.at:
                numbers = [n for n in pair.messages if n <= pair.known][:MESSAGE_ITEMS]
                ask = MessageAsk(gid=self.group.hex, src=src, dst=dst, upto=pair.sent, numbers=numbers)
                self.tell(dst, ask, out)
                pair.wait = min(pair.wait * 2, SLOWEST * self.group.settings.repair_after_s)
                pair.at = now + pair.wait
        self.deadline = min((pair.at for pair in self.pairs.values()), default=float("inf"))


# ----------------------------------------------------------------------------------------------------
# The receiver: from ranks of other machines to ranks of this one, until the message is handed over.
#
# Messages become visible in the order of their numbers, whatever order they came in. The bytes of one that
# was only offered are asked for when a receive matches it, and placed where the receiving rank reads them.

OPEN_BYTES = 256 << 20  # For messages being fetched, in one group; one larger may be fetched alone.
MAX_AHEAD = 4096  # Messages of a pair that came ahead of a lost one; more are said again later.
SAY_DELAY_S = 0.02  # After this the sender is told what has arrived and been taken; sooner if it frees much.
SAY_COUNT = 16
SAY_BYTES = 256 << 10
PATIENCE_REJECTS = 3  # Damaged copies of one chunk before the group fails and names who sent them.
WANT_AT_ONCE = 64


class MessageReceiver(MessagePairs):
    """All messages of a group that come from other machines. ``visible``: a message has its turn."""

    def __init__(
        self,
        group: GroupState,
        transfer: FlowControl,
        visible: Callable[[RankMessage, float, list[Effect]], None],
    ) -> None:
        super().__init__(group, transfer)
        self.visible = visible
        self.open_bytes = 0
        self.fetching: dict[MessageKey, RankMessage] = {}  # Asked for, and not all here.
        self.queue: deque[RankMessage] = deque()  # Matched, and waiting for room.

    def _sent_by(self, peer: PeerId, src: int, dst: int) -> bool:
        group = self.group
        return src in group.members and self.peer(src) == peer and dst in group.hosts[group.here].ranks

    def offer(self, peer: PeerId, offer: MessageOffer, now: float, out: list[Effect]) -> None:
        if self._sent_by(peer, offer.src, offer.dst) and offer.n >= 1:
            key = MessageKey(self.group.gid, offer.src, offer.dst, offer.n)
            self._learn(RankMessage(key, offer.tag, offer.dtype, offer.size, now, False), now, out)

    def accepts(self, peer: PeerId, header: ChunkHeader) -> bool:
        dst, n = split_seq(header.seq)
        if not self._sent_by(peer, header.part, dst) or n < 1:
            return False
        pair = self.pair(header.part, dst)
        message = pair.messages.get(n)
        if message is None:
            return pair.known < n <= pair.known + MESSAGE_WINDOW and self._fits(header, pair)
        if message.complete or read_address(header.descriptor) != (message.tag, message.dtype):
            return False
        if message.have is None:
            return header.size == message.size and not message.lost and self._fits(header, pair)
        step = self.group.settings.chunk_bytes
        return (
            header.index < message.chunks
            and header.size == min(step, message.size - header.index * step)
            and not message.have[header.index]
        )

    def _fits(self, header: ChunkHeader, pair: Pair) -> bool:
        small = header.size <= self.group.settings.chunk_bytes
        return header.index == 0 and small and pair.early + header.size + MESSAGE_COST <= pair.room

    def chunk(self, header: ChunkHeader, now: float, out: list[Effect]) -> RankMessage | None:
        """A verified chunk that ``accepts`` said yes to: the message whose bytes have grown, if one has."""
        dst, n = split_seq(header.seq)
        key = MessageKey(self.group.gid, header.part, dst, n)
        message = self.message(key)
        if message is None:
            tag, dtype = read_address(header.descriptor)
            message = RankMessage(key, tag, dtype, header.size, now, False, ready=header.size)
            message.cost = header.size + MESSAGE_COST
            self._learn(message, now, out)
            return None
        if message.have is None:  # it was offered, and comes whole before it was asked for
            message.ready = message.size
            message.cost = message.size + MESSAGE_COST
            self.pair(key.src, key.dst).early += message.cost
            if message in self.queue:
                self.queue.remove(message)
            return message
        message.have[header.index] = 1
        message.left -= 1
        message.repair_at = now + self.group.settings.repair_after_s
        if header.index != message.prefix:
            return None
        gap = message.have.find(0, header.index)
        message.prefix = message.chunks if gap < 0 else gap
        message.ready = min(message.prefix * self.group.settings.chunk_bytes, message.size)
        if message.left == 0:
            self._took(message, now, out)
        return message

    def _learn(self, message: RankMessage, now: float, out: list[Effect]) -> None:
        """A message is new here: it has its turn when all before it are known."""
        n = message.key.n
        pair = self.pair(message.key.src, message.key.dst)
        self._say_soon(pair, now)
        crowded = n > pair.known + 1 and len(pair.messages) - pair.open >= MAX_AHEAD
        if n <= pair.known or n in pair.messages or crowded:
            if message.cost and n not in pair.messages:
                out.append(CloseMessage(message.key))
            return
        pair.early += message.cost
        pair.messages[n] = message
        while pair.known + 1 in pair.messages and pair.open < MESSAGE_WINDOW:
            pair.known += 1
            pair.open += 1
            self.visible(pair.messages[pair.known], now, out)

    def rejected(self, peer: PeerId, header: ChunkHeader, now: float, out: list[Effect]) -> str:
        """A damaged chunk: ask for it again. Returns what is wrong where that has been done enough."""
        if not self.accepts(peer, header):
            return ""
        dst, n = split_seq(header.seq)
        rejects = self.pair(header.part, dst).rejects
        count = rejects[n, header.index] = rejects.get((n, header.index), 0) + 1
        if count >= PATIENCE_REJECTS:
            host = self.group.machine(self.group.host_of[peer])
            return (
                f"a chunk of message {n} from rank {header.part} to rank {dst} arrived damaged "
                f"{PATIENCE_REJECTS} times from {host}; check that machine's memory, disk and network"
            )
        self._want(MessageKey(self.group.gid, header.part, dst, n), [header.index], out, arrived=True)
        return ""

    def fetch(self, message: RankMessage, now: float, out: list[Effect]) -> None:
        self.queue.append(message)
        self._fetch_more(now, out)

    def _fetch_more(self, now: float, out: list[Effect]) -> None:
        while self.queue and (not self.open_bytes or self.open_bytes + self.queue[0].size <= OPEN_BYTES):
            message = self.queue.popleft()
            self.open_bytes += message.size
            step = self.group.settings.chunk_bytes
            message.chunks = message.left = max(1, -(-message.size // step))
            message.have = bytearray(message.chunks)
            message.repair_wait = self.group.settings.repair_after_s
            message.repair_at = now + message.repair_wait
            self.deadline = min(self.deadline, message.repair_at)
            self.fetching[message.key] = message
            out.append(OpenMessage(message.key, message.size, step))
            self._want(message.key, [], out)

    def _want(self, key: MessageKey, chunks: list[int], out: list[Effect], *, arrived: bool = False) -> None:
        self.repairs += len(chunks)
        if chunks:
            self.transfer.tell(self.peer(key.src), out)
        gid = self.group.hex
        want = MessageWant(gid=gid, src=key.src, dst=key.dst, n=key.n, chunks=chunks, arrived=arrived)
        self.tell(key.src, want, out)

    def closed(self, message: RankMessage, now: float, out: list[Effect]) -> None:
        """The message's bytes are not needed here any more: its sender may forget it, the next has room."""
        out.append(CloseMessage(message.key))
        if self.message(message.key) is not None:
            self._took(message, now, out)
        if message.have is not None:
            message.have = None
            self.open_bytes = max(0, self.open_bytes - message.size)
            self._fetch_more(now, out)
        elif message in self.queue:
            self.queue.remove(message)

    def _took(self, message: RankMessage, now: float, out: list[Effect]) -> None:
        key = message.key
        self.fetching.pop(key, None)
        pair = self.pair(key.src, key.dst)
        del pair.messages[key.n]
        pair.early -= message.cost
        pair.open -= 1
        if pair.rejects:
            pair.rejects = {which: count for which, count in pair.rejects.items() if which[0] != key.n}
        pair.taken.append(key.n)
        pair.taken_bytes += message.size
        if len(pair.taken) >= SAY_COUNT or pair.taken_bytes >= SAY_BYTES:
            self._say(key.src, key.dst, pair, 0, out)
        else:
            self._say_soon(pair, now)

    def _say_soon(self, pair: Pair, now: float) -> None:
        pair.at = min(pair.at, now + SAY_DELAY_S)
        self.deadline = min(self.deadline, pair.at)

    def _say(self, src: int, dst: int, pair: Pair, answers: int, out: list[Effect]) -> None:
        for start in range(0, max(1, len(pair.taken)), MESSAGE_ITEMS):
            numbers = pair.taken[start : start + MESSAGE_ITEMS]
            seen = MessageSeen(
                gid=self.group.hex,
                src=src,
                dst=dst,
                known=pair.known,
                numbers=numbers,
                answers=0 if start else answers,
            )
            self.tell(src, seen, out)
        pair.taken = []
        pair.taken_bytes = 0
        pair.at = float("inf")

    def ask(self, peer: PeerId, ask: MessageAsk, out: list[Effect]) -> None:
        if self._sent_by(peer, ask.src, ask.dst):
            pair = self.pair(ask.src, ask.dst)
            over = [n for n in ask.numbers if n <= pair.known and n not in pair.messages]
            pair.taken = list(dict.fromkeys([*over, *pair.taken]))
            self._say(ask.src, ask.dst, pair, ask.upto, out)

    def known(self, src: int, dst: int) -> int:
        pair = self.pairs.get((src, dst))
        return pair.known if pair is not None else 0

    def close(self, reading: set[MessageKey], out: list[Effect]) -> None:
        here = [message for message in self.messages() if message.have is not None or message.complete]
        out.extend(CloseMessage(message.key) for message in here if message.key not in reading)
        self.fetching.clear()
        self.pairs.clear()
        self.queue.clear()
        self.open_bytes = 0
        self.deadline = float("inf")

    def tick(self, now: float, out: list[Effect]) -> None:
        if now < self.deadline:
            return
        for (src, dst), pair in self.pairs.items():
            if now >= pair.at:
                self._say(src, dst, pair, 0, out)
        for message in self.fetching.values():
            if message.have is not None and now >= message.repair_at:
                missing = [i for i in range(message.prefix, message.chunks) if not message.have[i]]
                self._want(message.key, missing[:WANT_AT_ONCE], out)
                longest = SLOWEST * self.group.settings.repair_after_s
                message.repair_wait = min(message.repair_wait * 2, longest)
                message.repair_at = now + message.repair_wait
        due = [pair.at for pair in self.pairs.values()]
        due += [message.repair_at for message in self.fetching.values()]
        self.deadline = min(due, default=float("inf"))
