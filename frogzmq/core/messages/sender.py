"""Messages from ranks of this machine to ranks of others, until the machine of the receiver has them.

A message of one chunk is pushed unasked while the receiver's machine has room set aside for this pair of
ranks; any other is offered, and its chunks go when a receive asks for them. One whose bytes the rank has yet
to write is offered too, for the order. Nothing is forgotten before the other side has said that it needs no
more of it. Where that word does not come, it is asked for (``MessageAsk``), and what turns out to be unknown
there is said again.
"""

from __future__ import annotations

from frogzmq.core.effects import Effect, SendChunk
from frogzmq.core.events import AskBytes, CloseMessage, FailMessage, HashMessage, MessageKey
from frogzmq.core.messages.matching import Message
from frogzmq.core.messages.pairs import MESSAGE_COST, SLOWEST, MessagePairs, Pair
from frogzmq.types import Digest, Role
from frogzmq.wire.frames import address, message_seq
from frogzmq.wire.limits import MESSAGE_ITEMS
from frogzmq.wire.messages import ChunkHeader, MessageAsk, MessageLost, MessageOffer, MessageSeen, MessageWant

SAY_AGAIN = 64  # Messages that are said again at once.


class MessageSender(MessagePairs):
    """All messages of a group that leave this machine."""

    def send(self, message: Message, now: float, out: list[Effect]) -> None:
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

    def grown(self, message: Message, out: list[Effect]) -> None:
        if message.wanted:
            self._hash(message, out)
        else:
            self._unasked(message, self.pair(message.key.src, message.key.dst), out)

    def _unasked(self, message: Message, pair: Pair, out: list[Effect]) -> bool:
        """Push a message of one chunk where the other machine has room for it."""
        cost = message.size + MESSAGE_COST
        if message.wanted or not message.complete or message.chunks > 1 or pair.early + cost > pair.room:
            return False
        message.cost, message.wanted = cost, True
        pair.early += cost
        self._hash(message, out)
        return True

    def _offer(self, message: Message, out: list[Effect]) -> None:
        key = message.key
        offer = MessageOffer(
            gid=self.group.hex, src=key.src, dst=key.dst, n=key.n, tag=message.tag, size=message.size,
            dtype=message.dtype,
        )  # fmt: skip
        self.tell(key.dst, offer, out)

    def _hash(self, message: Message, out: list[Effect]) -> None:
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

    def _push(self, message: Message, index: int, out: list[Effect]) -> None:
        key, step = message.key, self.group.settings.chunk_bytes
        size = min(step, message.size - index * step)
        header = ChunkHeader(
            key.gid, message_seq(key.dst, key.n), Role.MESSAGE, key.src, index, size, message.digests[index],
            address(message.tag, message.dtype), 0,
        )  # fmt: skip
        out.append(SendChunk(self.peer(key.dst), header))

    def _push_again(self, message: Message, index: int, arrived: bool, now: float, out: list[Effect]) -> None:
        """Repeat a chunk that went before, unless it is still on its way."""
        key = message.key
        seq, chunk = message_seq(key.dst, key.n), (int(Role.MESSAGE), key.src, index)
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

    def _close(self, message: Message, out: list[Effect]) -> None:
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
                pair.early, pair.at = 0, float("inf")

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
