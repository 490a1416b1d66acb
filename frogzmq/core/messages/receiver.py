"""Messages from ranks of other machines to ranks of this one, until they have been handed over.

Messages become visible in the order of their numbers, whatever order they came in. The bytes of one that
was only offered are asked for when a receive matches it, and placed where the receiving rank reads them.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from frogzmq.core.connections.flow_control import FlowControl
from frogzmq.core.effects import Effect
from frogzmq.core.events import CloseMessage, MessageKey, OpenMessage
from frogzmq.core.members import GroupMembers
from frogzmq.core.messages.matching import Message
from frogzmq.core.messages.pairs import MESSAGE_COST, SLOWEST, MessagePairs, Pair
from frogzmq.types import PeerId
from frogzmq.wire.frames import read_address, split_seq
from frogzmq.wire.limits import MESSAGE_ITEMS, MESSAGE_WINDOW
from frogzmq.wire.messages import ChunkHeader, MessageAsk, MessageOffer, MessageSeen, MessageWant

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
        group: GroupMembers,
        transfer: FlowControl,
        visible: Callable[[Message, float, list[Effect]], None],
    ) -> None:
        super().__init__(group, transfer)
        self.visible = visible
        self.open_bytes = 0
        self.fetching: dict[MessageKey, Message] = {}  # Asked for, and not all here.
        self.queue: deque[Message] = deque()  # Matched, and waiting for room.

    def _sent_by(self, peer: PeerId, src: int, dst: int) -> bool:
        group = self.group
        return src in group.members and self.peer(src) == peer and dst in group.hosts[group.here].ranks

    def offer(self, peer: PeerId, offer: MessageOffer, now: float, out: list[Effect]) -> None:
        if self._sent_by(peer, offer.src, offer.dst) and offer.n >= 1:
            key = MessageKey(self.group.gid, offer.src, offer.dst, offer.n)
            self._learn(Message(key, offer.tag, offer.dtype, offer.size, now, False), now, out)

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

    def chunk(self, header: ChunkHeader, now: float, out: list[Effect]) -> Message | None:
        """A verified chunk that ``accepts`` said yes to: the message whose bytes have grown, if one has."""
        dst, n = split_seq(header.seq)
        key = MessageKey(self.group.gid, header.part, dst, n)
        message = self.message(key)
        if message is None:
            tag, dtype = read_address(header.descriptor)
            message = Message(key, tag, dtype, header.size, now, False, ready=header.size)
            message.cost = header.size + MESSAGE_COST
            self._learn(message, now, out)
            return None
        if message.have is None:  # it was offered, and comes whole before it was asked for
            message.ready, message.cost = message.size, message.size + MESSAGE_COST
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

    def _learn(self, message: Message, now: float, out: list[Effect]) -> None:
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

    def fetch(self, message: Message, now: float, out: list[Effect]) -> None:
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

    def closed(self, message: Message, now: float, out: list[Effect]) -> None:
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

    def _took(self, message: Message, now: float, out: list[Effect]) -> None:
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
                gid=self.group.hex, src=src, dst=dst, known=pair.known, numbers=numbers,
                answers=0 if start else answers,
            )  # fmt: skip
            self.tell(src, seen, out)
        pair.taken, pair.taken_bytes, pair.at = [], 0, float("inf")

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
