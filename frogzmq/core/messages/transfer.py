"""The sending and receiving ends of point-to-point messages between ranks on different machines."""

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

EARLY_BYTES = 64 << 20  # The size of a machine's buffer for eagerly sent messages, per group.
PAIR_BYTES = 2 << 20  # The maximum share of that buffer for one pair of ranks.
MESSAGE_COST = 512  # Bytes charged against that buffer for each message, in addition to its payload.
SLOWEST = 8  # The longest retry delay, as a multiple of `repair_after_s`.


def early_room(group: GroupState, host: int) -> int:
    """Return how many bytes each pair of ranks may send to machine `host` before a receive is posted."""
    num_ranks = len(group.hosts[host].ranks)
    return min(PAIR_BYTES, EARLY_BYTES // max(1, num_ranks * (group.size - num_ranks)))


@dataclass(slots=True, eq=False)
class Pair:
    """One machine's state for the messages from one rank to another. Both ends use this class."""

    room: int  # May be sent before a matching receive is posted.
    early: int = 0  # Sent eagerly and not yet consumed.
    messages: dict[int, RankMessage] = field(default_factory=dict)  # Unfinished messages, by number.
    known: int = 0  # The receiver's machine knows every message up to this number.
    at: float = float("inf")  # When to send the next `MessageAsk` (sender) or `MessageSeen` (receiver).
    wait: float = 0.0  # Sender: the current delay between two `MessageAsk`.
    sent: int = 0  # Sender: the number of the latest message.
    # The remaining fields are used only by the receiver.
    open: int = 0  # Unfinished messages among those up to `known_through`.
    taken: list[int] = field(default_factory=list)  # Finished messages that have not been acknowledged yet.
    taken_bytes: int = 0
    rejects: dict[tuple[int, int], int] = field(default_factory=dict)  # By (message number, chunk index).


class MessagePairs:
    """Base class that tracks a group's pairs of one local and one remote rank, for one direction."""

    def __init__(self, group: GroupState, flow_control: FlowControl) -> None:
        self.group = group
        self.transfer = flow_control
        self.pairs: dict[tuple[int, int], Pair] = {}
        self.deadline = float("inf")
        self.repairs = 0  # Chunks that were requested again (receiver) or retransmitted (sender).

    def peer(self, rank: int) -> PeerId:
        return PeerId(self.group.members[rank].who.peer)

    def pair(self, src: int, dst: int) -> Pair:
        """Return the state of a pair, creating it on first use. Both ends compute the same eager limit."""
        pair = self.pairs.get((src, dst))
        if pair is None:
            limit_bytes = early_room(self.group, self.group.host_of[self.peer(dst)])
            pair = self.pairs[src, dst] = Pair(limit_bytes)
        return pair

    def message(self, key: MessageKey) -> RankMessage | None:
        pair = self.pairs.get((key.src, key.dst))
        return pair.messages.get(key.n) if pair is not None else None

    def messages(self) -> list[RankMessage]:
        return [message for pair in self.pairs.values() for message in pair.messages.values()]

    def tell(self, rank: int, control: Control, out: list[Effect]) -> None:
        """Send a control message to the machine that hosts `rank`."""
        out.append(Send(self.peer(rank), control))


# ----------------------------------------------------------------------------------------------------
# The sender keeps each message from a local rank until the receiver's machine has it.
#
# A single-chunk message is pushed eagerly if it fits into the buffer that the receiver's machine reserves for
# this pair of ranks. Any other message is announced with `MessageOffer`, and its chunks are sent once a
# receive requests them. A message whose payload the rank has not written yet is also announced, to preserve
# the message order.
#
# A message is kept until the receiver acknowledges that it is no longer needed. If no acknowledgment arrives,
# the sender requests one with `MessageAsk` and retransmits the messages that the receiver does not know.

SAY_AGAIN = 64  # The maximum number of messages that are retransmitted in response to one acknowledgment.


class MessageSender(MessagePairs):
    """Sends a group's messages from local ranks to other machines."""

    def send(self, message: RankMessage, now: float, out: list[Effect]) -> None:
        """Push a new message eagerly if possible, or else offer it to the receiver."""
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
        """Send what can be sent after the local rank has written more of a message."""
        if message.wanted:
            self._hash(message, out)
        else:
            self._unasked(message, self.pair(message.key.src, message.key.dst), out)

    def _unasked(self, message: RankMessage, pair: Pair, out: list[Effect]) -> bool:
        """Push a complete single-chunk message if the receiver has buffer space. Returns whether it did."""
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
        """Submit the chunks that are ready to be sent for hashing. `on_hashed` then sends each one."""
        chunk_bytes = self.group.settings.chunk_bytes
        while message.wanted and message.next < message.chunks:
            start = message.next * chunk_bytes
            stop = min(start + chunk_bytes, message.size)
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
        chunk_bytes = self.group.settings.chunk_bytes
        size = min(chunk_bytes, message.size - index * chunk_bytes)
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
        """Retransmit a chunk that was sent before, unless it is still in flight."""
        key = message.key
        seq = message_seq(key.dst, key.n)
        chunk = (int(Role.MESSAGE), key.src, index)
        if index in message.digests and not self.transfer.coming(
            self.peer(key.dst), key.gid, seq, chunk, now, arrived=arrived
        ):
            self.repairs += 1
            self._push(message, index, out)

    def want(self, want: MessageWant, now: float, out: list[Effect]) -> None:
        """Handle the receiver's request to start sending a message or to retransmit some of its chunks."""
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
        """Handle an acknowledgment: free the finished messages and retransmit those that were lost."""
        pair = self.pairs.get((seen.src, seen.dst))
        if pair is None:
            return
        pair.known = max(pair.known, min(seen.known, pair.sent))
        for number in seen.numbers:
            message = pair.messages.pop(number, None)
            if message is not None:
                pair.early -= message.cost
                self._close(message, out)
        missing = [number for number in pair.messages if seen.known < number <= seen.answers]
        for number in missing[:SAY_AGAIN]:
            message = pair.messages[number]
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
        """Discard the messages to remote ranks that are gone. A send fails if its payload was incomplete."""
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
        """Discard the messages whose payload a departed local rank did not finish writing."""
        for message in self.messages():
            if message.key.src == rank and not message.complete:
                del self.pair(rank, message.key.dst).messages[message.key.n]
                self._close(message, out)

    def sent_by(self, rank: int) -> list[tuple[int, int]]:
        """Return (destination rank, message count) for each remote rank that a local rank has sent to."""
        return [(dst, pair.sent) for (src, dst), pair in self.pairs.items() if src == rank]

    @property
    def owes(self) -> bool:
        """Whether another machine may still need a payload that exists only on this machine."""
        return any(
            message.offered or number > pair.known
            for pair in self.pairs.values()
            for number, message in pair.messages.items()
        )

    def close(self, out: list[Effect]) -> None:
        for message in self.messages():
            self._close(message, out)
        for pair in self.pairs.values():
            pair.messages.clear()
            pair.at = float("inf")
        self.deadline = float("inf")

    def _arm(self, pair: Pair, now: float, delay_factor: int = 1) -> None:
        """Schedule the next `MessageAsk` for a pair, `delay_factor` times `repair_after_s` from now."""
        pair.wait = delay_factor * self.group.settings.repair_after_s
        pair.at = now + pair.wait
        self.deadline = min(self.deadline, pair.at)

    def tick(self, now: float, out: list[Effect]) -> None:
        """Request acknowledgments that are overdue, with exponential backoff."""
        if now < self.deadline:
            return
        for (src, dst), pair in self.pairs.items():
            if now >= pair.at:
                numbers = [number for number in pair.messages if number <= pair.known][:MESSAGE_ITEMS]
                ask = MessageAsk(gid=self.group.hex, src=src, dst=dst, upto=pair.sent, numbers=numbers)
                self.tell(dst, ask, out)
                pair.wait = min(pair.wait * 2, SLOWEST * self.group.settings.repair_after_s)
                pair.at = now + pair.wait
        self.deadline = min((pair.at for pair in self.pairs.values()), default=float("inf"))


# ----------------------------------------------------------------------------------------------------
# The receiver keeps each message from another machine until it has been delivered to the local rank.
#
# Messages enter the matching queue in the order of their numbers, regardless of their arrival order. The
# payload of an offered message is requested when a receive matches it, and is written directly to the buffer
# that the receiving rank reads.

OPEN_BYTES = 256 << 20  # Limits the messages being fetched per group. A larger message is fetched alone.
MAX_AHEAD = 4096  # Out-of-order messages kept per pair. Further ones are dropped and retransmitted later.
SAY_DELAY_S = 0.02  # Acknowledgments are delayed this long, unless one of the next two limits is reached.
SAY_COUNT = 16
SAY_BYTES = 256 << 10
PATIENCE_REJECTS = 3  # The group fails after this many corrupted copies of a chunk, and names the sender.
WANT_AT_ONCE = 64  # The maximum number of chunks in one repair request.


class MessageReceiver(MessagePairs):
    """Receives a group's messages from other machines.

    `on_message` is called for each message once all earlier messages of the same pair are known.
    """

    def __init__(
        self,
        group: GroupState,
        flow_control: FlowControl,
        on_message: Callable[[RankMessage, float, list[Effect]], None],
    ) -> None:
        super().__init__(group, flow_control)
        self.visible = on_message
        self.open_bytes = 0
        self.fetching: dict[MessageKey, RankMessage] = {}  # Requested and not yet complete.
        self.queue: deque[RankMessage] = deque()  # Matched, but waiting for capacity under `MAX_FETCH_BYTES`.

    def _sent_by(self, peer: PeerId, src: int, dst: int) -> bool:
        """Return whether `peer` hosts rank `src` and this machine hosts rank `dst`."""
        group = self.group
        return src in group.members and self.peer(src) == peer and dst in group.hosts[group.here].ranks

    def offer(self, peer: PeerId, offer: MessageOffer, now: float, out: list[Effect]) -> None:
        if self._sent_by(peer, offer.src, offer.dst) and offer.n >= 1:
            key = MessageKey(self.group.gid, offer.src, offer.dst, offer.n)
            self._learn(RankMessage(key, offer.tag, offer.dtype, offer.size, now, False), now, out)

    def accepts(self, peer: PeerId, header: ChunkHeader) -> bool:
        """Return whether a chunk's payload should be stored. False for duplicates and unexpected chunks."""
        dst, number = split_seq(header.seq)
        if not self._sent_by(peer, header.part, dst) or number < 1:
            return False
        pair = self.pair(header.part, dst)
        message = pair.messages.get(number)
        if message is None:
            return pair.known < number <= pair.known + MESSAGE_WINDOW and self._fits(header, pair)
        if message.complete or read_address(header.descriptor) != (message.tag, message.dtype):
            return False
        if message.have is None:
            return header.size == message.size and not message.lost and self._fits(header, pair)
        chunk_bytes = self.group.settings.chunk_bytes
        return (
            header.index < message.chunks
            and header.size == min(chunk_bytes, message.size - header.index * chunk_bytes)
            and not message.have[header.index]
        )

    def _fits(self, header: ChunkHeader, pair: Pair) -> bool:
        """Return whether a chunk can be a whole eager message that fits into the pair's buffer."""
        is_single_chunk = header.size <= self.group.settings.chunk_bytes
        return header.index == 0 and is_single_chunk and pair.early + header.size + MESSAGE_COST <= pair.room

    def chunk(self, header: ChunkHeader, now: float, out: list[Effect]) -> RankMessage | None:
        """Record a verified and accepted chunk. Returns the message if its readable prefix has grown.

        The result is None for a new eager message, which is passed to `on_message` instead.
        """
        dst, number = split_seq(header.seq)
        key = MessageKey(self.group.gid, header.part, dst, number)
        message = self.message(key)
        if message is None:
            tag, dtype = read_address(header.descriptor)
            message = RankMessage(key, tag, dtype, header.size, now, False, ready=header.size)
            message.cost = header.size + MESSAGE_COST
            self._learn(message, now, out)
            return None
        if message.have is None:  # The message was offered, and then pushed eagerly before it was requested.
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
        """Register a newly arrived message, and pass on every message whose predecessors are all known."""
        number = message.key.n
        pair = self.pair(message.key.src, message.key.dst)
        self._say_soon(pair, now)
        too_far_ahead = number > pair.known + 1 and len(pair.messages) - pair.open >= MAX_AHEAD
        if number <= pair.known or number in pair.messages or too_far_ahead:
            if message.cost and number not in pair.messages:
                out.append(CloseMessage(message.key))
            return
        pair.early += message.cost
        pair.messages[number] = message
        while pair.known + 1 in pair.messages and pair.open < MESSAGE_WINDOW:
            pair.known += 1
            pair.open += 1
            self.visible(pair.messages[pair.known], now, out)

    def rejected(self, peer: PeerId, header: ChunkHeader, now: float, out: list[Effect]) -> str:
        """Request a corrupted chunk again. Returns an error message, which is empty while retries remain."""
        if not self.accepts(peer, header):
            return ""
        dst, number = split_seq(header.seq)
        rejects = self.pair(header.part, dst).rejects
        count = rejects[number, header.index] = rejects.get((number, header.index), 0) + 1
        if count >= PATIENCE_REJECTS:
            host = self.group.machine(self.group.host_of[peer])
            return (
                f"A chunk of message {number} from rank {header.part} to rank {dst} arrived corrupted "
                f"{PATIENCE_REJECTS} times from {host}. Check that machine's memory, disk and network."
            )
        self._want(MessageKey(self.group.gid, header.part, dst, number), [header.index], out, arrived=True)
        return ""

    def fetch(self, message: RankMessage, now: float, out: list[Effect]) -> None:
        """Queue the download of a message that a receive has matched."""
        self.queue.append(message)
        self._fetch_more(now, out)

    def _fetch_more(self, now: float, out: list[Effect]) -> None:
        """Allocate buffers for queued messages and request them, as far as `MAX_FETCH_BYTES` allows."""
        while self.queue and (not self.open_bytes or self.open_bytes + self.queue[0].size <= OPEN_BYTES):
            message = self.queue.popleft()
            self.open_bytes += message.size
            chunk_bytes = self.group.settings.chunk_bytes
            message.chunks = message.left = max(1, -(-message.size // chunk_bytes))
            message.have = bytearray(message.chunks)
            message.repair_wait = self.group.settings.repair_after_s
            message.repair_at = now + message.repair_wait
            self.deadline = min(self.deadline, message.repair_at)
            self.fetching[message.key] = message
            out.append(OpenMessage(message.key, message.size, chunk_bytes))
            self._want(message.key, [], out)

    def _want(self, key: MessageKey, chunks: list[int], out: list[Effect], *, arrived: bool = False) -> None:
        """Ask the sender to start sending a message, and to retransmit the listed `chunks`."""
        self.repairs += len(chunks)
        if chunks:
            self.transfer.tell(self.peer(key.src), out)
        gid = self.group.hex
        want = MessageWant(gid=gid, src=key.src, dst=key.dst, n=key.n, chunks=chunks, arrived=arrived)
        self.tell(key.src, want, out)

    def closed(self, message: RankMessage, now: float, out: list[Effect]) -> None:
        """Free a message that is no longer needed, acknowledge it, and start fetching the next ones."""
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
        """Remove a message that the sender no longer has to keep, and schedule its acknowledgment."""
        key = message.key
        self.fetching.pop(key, None)
        pair = self.pair(key.src, key.dst)
        del pair.messages[key.n]
        pair.early -= message.cost
        pair.open -= 1
        if pair.rejects:
            pair.rejects = {
                chunk_id: count for chunk_id, count in pair.rejects.items() if chunk_id[0] != key.n
            }
        pair.taken.append(key.n)
        pair.taken_bytes += message.size
        if len(pair.taken) >= SAY_COUNT or pair.taken_bytes >= SAY_BYTES:
            self._say(key.src, key.dst, pair, 0, out)
        else:
            self._say_soon(pair, now)

    def _say_soon(self, pair: Pair, now: float) -> None:
        pair.at = min(pair.at, now + SAY_DELAY_S)
        self.deadline = min(self.deadline, pair.at)

    def _say(self, src: int, dst: int, pair: Pair, reply_to: int, out: list[Effect]) -> None:
        """Send a pair's pending acknowledgments. `reply_to` is the `upto` of a `MessageAsk`, or 0."""
        for start in range(0, max(1, len(pair.taken)), MESSAGE_ITEMS):
            numbers = pair.taken[start : start + MESSAGE_ITEMS]
            seen = MessageSeen(
                gid=self.group.hex,
                src=src,
                dst=dst,
                known=pair.known,
                numbers=numbers,
                answers=0 if start else reply_to,
            )
            self.tell(src, seen, out)
        pair.taken = []
        pair.taken_bytes = 0
        pair.at = float("inf")

    def ask(self, peer: PeerId, ask: MessageAsk, out: list[Effect]) -> None:
        """Reply to the sender's request for an acknowledgment, repeating any that it has missed."""
        if self._sent_by(peer, ask.src, ask.dst):
            pair = self.pair(ask.src, ask.dst)
            finished = [
                number for number in ask.numbers if number <= pair.known and number not in pair.messages
            ]
            pair.taken = list(dict.fromkeys([*finished, *pair.taken]))
            self._say(ask.src, ask.dst, pair, ask.upto, out)

    def known(self, src: int, dst: int) -> int:
        """Return the number up to which all messages from `src` to `dst` are known."""
        pair = self.pairs.get((src, dst))
        return pair.known if pair is not None else 0

    def close(self, reading: set[MessageKey], out: list[Effect]) -> None:
        """Discard all messages, but keep the buffers of those in `reading`."""
        buffered = [message for message in self.messages() if message.have is not None or message.complete]
        out.extend(CloseMessage(message.key) for message in buffered if message.key not in reading)
        self.fetching.clear()
        self.pairs.clear()
        self.queue.clear()
        self.open_bytes = 0
        self.deadline = float("inf")

    def tick(self, now: float, out: list[Effect]) -> None:
        """Send delayed acknowledgments and request overdue chunks again."""
        if now < self.deadline:
            return
        for (src, dst), pair in self.pairs.items():
            if now >= pair.at:
                self._say(src, dst, pair, 0, out)
        for message in self.fetching.values():
            if message.have is not None and now >= message.repair_at:
                missing = [i for i in range(message.prefix, message.chunks) if not message.have[i]]
                self._want(message.key, missing[:WANT_AT_ONCE], out)
                max_delay_s = SLOWEST * self.group.settings.repair_after_s
                message.repair_wait = min(message.repair_wait * 2, max_delay_s)
                message.repair_at = now + message.repair_wait
        deadlines = [pair.at for pair in self.pairs.values()]
        deadlines += [message.repair_at for message in self.fetching.values()]
        self.deadline = min(deadlines, default=float("inf"))
