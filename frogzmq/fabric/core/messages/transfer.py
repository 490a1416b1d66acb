"""The sending and receiving ends of point-to-point messages between ranks on different machines.

A message is sent *eagerly* if its payload is sent before a matching receive has requested it.

Message chunks reuse the `ChunkHeader` of collectives: `seq` encodes the destination rank and the message
number, `part` is the source rank, and `descriptor` encodes the tag and dtype.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

from frogzmq.base.types import Digest, PeerId, Role
from frogzmq.fabric.core import effects
from frogzmq.fabric.core.connections.flow_control import FlowControl
from frogzmq.fabric.core.events import MessageKey
from frogzmq.fabric.core.group_state import GroupState
from frogzmq.fabric.core.messages.matching import RankMessage
from frogzmq.fabric.wire.frames import (
    ChunkHeader,
    decode_tag_and_dtype,
    encode_tag_and_dtype,
    message_seq,
    split_seq,
)
from frogzmq.fabric.wire.limits import MESSAGE_ITEMS, MESSAGE_WINDOW
from frogzmq.fabric.wire.messages.base import Control
from frogzmq.fabric.wire.messages.point_to_point import (
    MessageAck,
    MessageAckRequest,
    MessageLost,
    MessageOffer,
    MessageWant,
)

EAGER_BUFFER_BYTES = 64 << 20  # The size of a machine's buffer for eagerly sent messages, per group.
MAX_PAIR_EAGER_BYTES = 2 << 20  # The maximum share of that buffer for one pair of ranks.
# Bytes charged against that buffer for each message, in addition to its payload.
MESSAGE_OVERHEAD_BYTES = 512
MAX_BACKOFF_FACTOR = 8  # The longest retry delay, as a multiple of `repair_after_s`.


def eager_limit(group: GroupState, host: int) -> int:
    """Return how many bytes each pair of ranks may send to machine `host` before a receive is posted."""
    num_ranks = len(group.hosts[host].ranks)
    return min(MAX_PAIR_EAGER_BYTES, EAGER_BUFFER_BYTES // max(1, num_ranks * (group.size - num_ranks)))


@dataclass(slots=True, eq=False)
class RankPair:
    """One machine's state for the messages from one rank to another. Both ends use this class."""

    eager_limit_bytes: int  # May be sent before a matching receive is posted.
    eager_bytes: int = 0  # Sent eagerly and not yet consumed.
    messages: dict[int, RankMessage] = field(default_factory=dict)  # Unfinished messages, by number.
    known_through: int = 0  # The receiver's machine knows every message up to this number.
    # When to send the next `MessageAckRequest` (sender) or `MessageAck` (receiver).
    deadline: float = float("inf")
    retry_delay_s: float = 0.0  # Sender: the current delay between two `MessageAckRequest` messages.
    last_sent: int = 0  # Sender: the number of the latest message.
    # The remaining fields are used only by the receiver.
    num_open: int = 0  # Unfinished messages among those up to `known_through`.
    unacked: list[int] = field(default_factory=list)  # Finished messages that have not been acknowledged yet.
    unacked_bytes: int = 0
    # The number of corrupted copies received, by (message number, chunk index).
    corrupt_copies: dict[tuple[int, int], int] = field(default_factory=dict)


class MessagePairs:
    """Base class that tracks a group's pairs of one local and one remote rank, for one direction."""

    def __init__(self, group: GroupState, flow_control: FlowControl) -> None:
        self.group = group
        self.flow_control = flow_control
        self.pairs: dict[tuple[int, int], RankPair] = {}
        self.deadline = float("inf")

    def peer(self, rank: int) -> PeerId:
        return PeerId(self.group.members[rank].who.peer)

    def pair(self, src: int, dst: int) -> RankPair:
        """Return the state of a pair, creating it on first use. Both ends compute the same eager limit."""
        pair = self.pairs.get((src, dst))
        if pair is None:
            limit_bytes = eager_limit(self.group, self.group.host_of[self.peer(dst)])
            pair = self.pairs[src, dst] = RankPair(limit_bytes)
        return pair

    def message(self, key: MessageKey) -> RankMessage | None:
        pair = self.pairs.get((key.src, key.dst))
        return pair.messages.get(key.number) if pair is not None else None

    def messages(self) -> list[RankMessage]:
        return [message for pair in self.pairs.values() for message in pair.messages.values()]

    def send_control(self, rank: int, control: Control, out: list[effects.Effect]) -> None:
        """Send a control message to the machine that hosts `rank`."""
        out.append(effects.Send(self.peer(rank), control))


# ----------------------------------------------------------------------------------------------------
# The sender keeps each message from a local rank until the receiver's machine has it.
#
# A single-chunk message is pushed eagerly if it fits into the buffer that the receiver's machine reserves for
# this pair of ranks. Any other message is announced with `MessageOffer`, and its chunks are sent once a
# receive requests them. A message whose payload the rank has not written yet is also announced, to preserve
# the message order.
#
# A message is kept until the receiver acknowledges that it is no longer needed. If no acknowledgment arrives,
# the sender requests one with `MessageAckRequest`. The reply shows which messages never reached the receiver,
# and those are retransmitted.

# The maximum number of messages that are retransmitted in response to one acknowledgment.
MAX_RETRANSMIT_MESSAGES = 64


class MessageSender(MessagePairs):
    """Sends a group's messages from local ranks to other machines."""

    def send(self, message: RankMessage, now: float, out: list[effects.Effect]) -> None:
        """Push a new message eagerly if possible, or else offer it to the receiver."""
        key = message.key
        pair = self.pair(key.src, key.dst)
        pair.last_sent = key.number
        pair.messages[key.number] = message
        message.num_chunks = max(1, -(-message.size // self.group.settings.chunk_bytes))
        if not self._try_send_eagerly(message, pair, out):
            message.offered = True
            self._offer(message, out)
        if pair.deadline == float("inf"):
            self._schedule_ack_request(pair, now)

    def on_progress(self, message: RankMessage, out: list[effects.Effect]) -> None:
        """Send what can be sent after the local rank has written more of a message."""
        if message.cleared_to_send:
            self._hash_ready_chunks(message, out)
        else:
            self._try_send_eagerly(message, self.pair(message.key.src, message.key.dst), out)

    def _try_send_eagerly(self, message: RankMessage, pair: RankPair, out: list[effects.Effect]) -> bool:
        """Push a complete single-chunk message if the receiver has buffer space. Returns whether it did."""
        cost = message.size + MESSAGE_OVERHEAD_BYTES
        if (
            message.cleared_to_send
            or not message.complete
            or message.num_chunks > 1
            or pair.eager_bytes + cost > pair.eager_limit_bytes
        ):
            return False
        message.eager_cost = cost
        message.cleared_to_send = True
        pair.eager_bytes += cost
        self._hash_ready_chunks(message, out)
        return True

    def _offer(self, message: RankMessage, out: list[effects.Effect]) -> None:
        key = message.key
        offer = MessageOffer(
            gid=self.group.gid_hex,
            src=key.src,
            dst=key.dst,
            n=key.number,
            tag=message.tag,
            size=message.size,
            dtype=message.dtype,
        )
        self.send_control(key.dst, offer, out)

    def _hash_ready_chunks(self, message: RankMessage, out: list[effects.Effect]) -> None:
        """Submit the chunks that are ready to be sent for hashing. `on_hashed` then sends each one."""
        chunk_bytes = self.group.settings.chunk_bytes
        while message.cleared_to_send and message.next_chunk < message.num_chunks:
            start = message.next_chunk * chunk_bytes
            stop = min(start + chunk_bytes, message.size)
            if stop > message.ready_bytes:
                return
            out.append(effects.HashMessage(message.key, message.next_chunk, start, stop))
            message.next_chunk += 1

    def on_hashed(self, key: MessageKey, index: int, digest: Digest, out: list[effects.Effect]) -> None:
        message = self.message(key)
        if message is not None:
            message.digests[index] = digest
            self._push(message, index, out)

    def _push(self, message: RankMessage, index: int, out: list[effects.Effect]) -> None:
        key = message.key
        chunk_bytes = self.group.settings.chunk_bytes
        size = min(chunk_bytes, message.size - index * chunk_bytes)
        header = ChunkHeader(
            key.gid,
            message_seq(key.dst, key.number),
            Role.MESSAGE,
            key.src,
            index,
            size,
            message.digests[index],
            encode_tag_and_dtype(message.tag, message.dtype),
            0,
        )
        out.append(effects.SendChunk(self.peer(key.dst), header))

    def _retransmit(
        self, message: RankMessage, index: int, arrived: bool, now: float, out: list[effects.Effect]
    ) -> None:
        """Retransmit a chunk that was sent before, unless it is still in flight."""
        key = message.key
        seq = message_seq(key.dst, key.number)
        chunk = (int(Role.MESSAGE), key.src, index)
        if index in message.digests and not self.flow_control.is_pending(
            self.peer(key.dst), key.gid, seq, chunk, now, arrived=arrived
        ):
            self._push(message, index, out)

    def on_want(self, want: MessageWant, now: float, out: list[effects.Effect]) -> None:
        """Handle the receiver's request to start sending a message or to retransmit some of its chunks."""
        key = MessageKey(self.group.gid, want.src, want.dst, want.n)
        message = self.message(key)
        if message is None:
            text = f"{self.group.rank_text(key.src)} left before its message was fetched"
            lost = MessageLost(gid=self.group.gid_hex, src=key.src, dst=key.dst, n=key.number, text=text)
            self.send_control(key.dst, lost, out)
            return
        message.cleared_to_send = True
        if message.ready_bytes < 0 and not message.payload_requested:
            message.payload_requested = True
            out.append(effects.RequestPayload(key))
        for index in want.chunks:
            self._retransmit(message, index, want.arrived, now, out)
        self._hash_ready_chunks(message, out)

    def on_ack(self, ack: MessageAck, now: float, out: list[effects.Effect]) -> None:
        """Handle an acknowledgment: free the finished messages and retransmit those that were lost."""
        pair = self.pairs.get((ack.src, ack.dst))
        if pair is None:
            return
        pair.known_through = max(pair.known_through, min(ack.known, pair.last_sent))
        for number in ack.numbers:
            message = pair.messages.pop(number, None)
            if message is not None:
                pair.eager_bytes -= message.eager_cost
                self._close(message, out)
        # `answers` is the last message sent before the request that this ack replies to, so these were lost.
        missing = [number for number in pair.messages if ack.known < number <= ack.answers]
        for number in missing[:MAX_RETRANSMIT_MESSAGES]:
            message = pair.messages[number]
            if message.offered:
                self._offer(message, out)
            if message.eager_cost:
                self._retransmit(message, 0, False, now, out)
        if pair.messages:
            self._schedule_ack_request(
                pair, now, MAX_BACKOFF_FACTOR if pair.known_through == pair.last_sent else 1
            )
        else:
            pair.deadline = float("inf")

    def _close(self, message: RankMessage, out: list[effects.Effect]) -> None:
        key = message.key
        self.flow_control.drop_op(key.gid, message_seq(key.dst, key.number), key.src)
        out.append(effects.CloseMessage(key))

    def drop(self, dsts: tuple[int, ...], text: str, out: list[effects.Effect]) -> None:
        """Discard the messages to remote ranks that are gone. A send fails if its payload was incomplete."""
        for (_, dst), pair in self.pairs.items():
            if dst in dsts:
                for message in pair.messages.values():
                    if not message.complete:
                        out.append(effects.FailMessage(message.key, "RankLost", text))
                    self._close(message, out)
                pair.messages.clear()
                pair.eager_bytes = 0
                pair.deadline = float("inf")

    def on_local_rank_left(self, rank: int, out: list[effects.Effect]) -> None:
        """Discard the messages whose payload a departed local rank did not finish writing."""
        for message in self.messages():
            if message.key.src == rank and not message.complete:
                del self.pair(rank, message.key.dst).messages[message.key.number]
                self._close(message, out)

    def sent_counts(self, rank: int) -> list[tuple[int, int]]:
        """Return (destination rank, message count) for each remote rank that a local rank has sent to."""
        return [(dst, pair.last_sent) for (src, dst), pair in self.pairs.items() if src == rank]

    @property
    def has_undelivered(self) -> bool:
        """Whether another machine may still need a payload that exists only on this machine."""
        return any(
            message.offered or number > pair.known_through
            for pair in self.pairs.values()
            for number, message in pair.messages.items()
        )

    def close(self, out: list[effects.Effect]) -> None:
        for message in self.messages():
            self._close(message, out)
        for pair in self.pairs.values():
            pair.messages.clear()
            pair.deadline = float("inf")
        self.deadline = float("inf")

    def _schedule_ack_request(self, pair: RankPair, now: float, delay_factor: int = 1) -> None:
        """Schedule a pair's next `MessageAckRequest` for `delay_factor * repair_after_s` from now."""
        pair.retry_delay_s = delay_factor * self.group.settings.repair_after_s
        pair.deadline = now + pair.retry_delay_s
        self.deadline = min(self.deadline, pair.deadline)

    def tick(self, now: float, out: list[effects.Effect]) -> None:
        """Request acknowledgments that are overdue, with exponential backoff."""
        if now < self.deadline:
            return
        for (src, dst), pair in self.pairs.items():
            if now >= pair.deadline:
                numbers = [number for number in pair.messages if number <= pair.known_through][:MESSAGE_ITEMS]
                ask = MessageAckRequest(
                    gid=self.group.gid_hex, src=src, dst=dst, upto=pair.last_sent, numbers=numbers
                )
                self.send_control(dst, ask, out)
                pair.retry_delay_s = min(
                    pair.retry_delay_s * 2, MAX_BACKOFF_FACTOR * self.group.settings.repair_after_s
                )
                pair.deadline = now + pair.retry_delay_s
        self.deadline = min((pair.deadline for pair in self.pairs.values()), default=float("inf"))


# ----------------------------------------------------------------------------------------------------
# The receiver keeps each message from another machine until it has been delivered to the local rank.
#
# Messages enter the matching queue in the order of their numbers, regardless of their arrival order. The
# payload of an offered message is requested when a receive matches it, and is written directly to the buffer
# that the receiving rank reads.

# Limits the total size of the messages being fetched per group. A larger message is fetched alone.
MAX_FETCH_BYTES = 256 << 20
# Out-of-order messages kept per pair. Further ones are dropped and retransmitted later.
MAX_OUT_OF_ORDER = 4096
ACK_DELAY_S = 0.02  # Acknowledgments are delayed this long, unless one of the next two limits is reached.
ACK_BATCH_MESSAGES = 16
ACK_BATCH_BYTES = 256 << 10
MAX_CORRUPT_COPIES = 3  # The group fails after this many corrupted copies of a chunk, and names the sender.
MAX_REPAIR_CHUNKS = 64  # The maximum number of chunks in one repair request.


class MessageReceiver(MessagePairs):
    """Receives a group's messages from other machines.

    `on_message` is called for each message once all earlier messages of the same pair are known.
    """

    def __init__(
        self,
        group: GroupState,
        flow_control: FlowControl,
        on_message: Callable[[RankMessage, float, list[effects.Effect]], None],
    ) -> None:
        super().__init__(group, flow_control)
        self.on_message = on_message
        self.fetching_bytes = 0
        self.fetching: dict[MessageKey, RankMessage] = {}  # Requested and not yet complete.
        self.queue: deque[RankMessage] = deque()  # Matched, but waiting for capacity under `MAX_FETCH_BYTES`.

    def _is_valid_pair(self, peer: PeerId, src: int, dst: int) -> bool:
        """Return whether `peer` hosts rank `src` and this machine hosts rank `dst`."""
        group = self.group
        return src in group.members and self.peer(src) == peer and dst in group.hosts[group.my_host].ranks

    def on_offer(self, peer: PeerId, offer: MessageOffer, now: float, out: list[effects.Effect]) -> None:
        if self._is_valid_pair(peer, offer.src, offer.dst) and offer.n >= 1:
            key = MessageKey(self.group.gid, offer.src, offer.dst, offer.n)
            self._register(RankMessage(key, offer.tag, offer.dtype, offer.size, now, False), now, out)

    def accepts(self, peer: PeerId, header: ChunkHeader) -> bool:
        """Return whether a chunk's payload should be stored. False for duplicates and unexpected chunks."""
        dst, number = split_seq(header.seq)
        if not self._is_valid_pair(peer, header.part, dst) or number < 1:
            return False
        pair = self.pair(header.part, dst)
        message = pair.messages.get(number)
        if message is None:
            return (
                pair.known_through < number <= pair.known_through + MESSAGE_WINDOW
                and self._fits_eager_buffer(header, pair)
            )
        if message.complete or decode_tag_and_dtype(header.descriptor) != (message.tag, message.dtype):
            return False
        if message.chunk_received is None:
            return (
                header.size == message.size
                and not message.lost_reason
                and self._fits_eager_buffer(header, pair)
            )
        chunk_bytes = self.group.settings.chunk_bytes
        return (
            header.index < message.num_chunks
            and header.size == min(chunk_bytes, message.size - header.index * chunk_bytes)
            and not message.chunk_received[header.index]
        )

    def _fits_eager_buffer(self, header: ChunkHeader, pair: RankPair) -> bool:
        """Return whether a chunk could be an entire eager message, and fits into the pair's buffer."""
        is_single_chunk = header.size <= self.group.settings.chunk_bytes
        return (
            header.index == 0
            and is_single_chunk
            and pair.eager_bytes + header.size + MESSAGE_OVERHEAD_BYTES <= pair.eager_limit_bytes
        )

    def on_chunk(self, header: ChunkHeader, now: float, out: list[effects.Effect]) -> RankMessage | None:
        """Record a verified and accepted chunk. Returns the message if its readable prefix has grown.

        The result is None for a new eager message, which is passed to `on_message` instead.
        """
        dst, number = split_seq(header.seq)
        key = MessageKey(self.group.gid, header.part, dst, number)
        message = self.message(key)
        if message is None:
            tag, dtype = decode_tag_and_dtype(header.descriptor)
            message = RankMessage(key, tag, dtype, header.size, now, False, ready_bytes=header.size)
            message.eager_cost = header.size + MESSAGE_OVERHEAD_BYTES
            self._register(message, now, out)
            return None
        # The message was offered, and then pushed eagerly before it was requested.
        if message.chunk_received is None:
            message.ready_bytes = message.size
            message.eager_cost = message.size + MESSAGE_OVERHEAD_BYTES
            self.pair(key.src, key.dst).eager_bytes += message.eager_cost
            if message in self.queue:
                self.queue.remove(message)
            return message
        message.chunk_received[header.index] = 1
        message.repair_at = now + self.group.settings.repair_after_s
        if header.index != message.first_missing_chunk:
            return None
        gap = message.chunk_received.find(0, header.index)
        message.first_missing_chunk = message.num_chunks if gap < 0 else gap
        message.ready_bytes = min(message.first_missing_chunk * self.group.settings.chunk_bytes, message.size)
        if gap < 0:
            self._finish(message, now, out)
        return message

    def _register(self, message: RankMessage, now: float, out: list[effects.Effect]) -> None:
        """Register a newly arrived message, and pass on every message whose predecessors are all known."""
        number = message.key.number
        pair = self.pair(message.key.src, message.key.dst)
        self._schedule_ack(pair, now)
        too_far_ahead = (
            number > pair.known_through + 1 and len(pair.messages) - pair.num_open >= MAX_OUT_OF_ORDER
        )
        if number <= pair.known_through or number in pair.messages or too_far_ahead:
            if message.eager_cost and number not in pair.messages:
                out.append(effects.CloseMessage(message.key))
            return
        pair.eager_bytes += message.eager_cost
        pair.messages[number] = message
        while pair.known_through + 1 in pair.messages and pair.num_open < MESSAGE_WINDOW:
            pair.known_through += 1
            pair.num_open += 1
            self.on_message(pair.messages[pair.known_through], now, out)

    def on_chunk_rejected(
        self, peer: PeerId, header: ChunkHeader, now: float, out: list[effects.Effect]
    ) -> None:
        """Request a corrupted chunk again, or fail the group if it keeps arriving corrupted."""
        if not self.accepts(peer, header):
            return
        group = self.group
        dst, number = split_seq(header.seq)
        rejects = self.pair(header.part, dst).corrupt_copies
        count = rejects[number, header.index] = rejects.get((number, header.index), 0) + 1
        if count < MAX_CORRUPT_COPIES:
            key = MessageKey(group.gid, header.part, dst, number)
            self._send_want(key, [header.index], out, arrived=True)
            return
        host = group.machine_text(group.host_of[peer])
        text = (
            f"A chunk of message {number} from rank {header.part} to rank {dst} arrived corrupted "
            f"{MAX_CORRUPT_COPIES} times from {host}. Check that machine's memory, disk and network."
        )
        group.fail(group.next_op, "IntegrityError", text, now, out)

    def fetch(self, message: RankMessage, now: float, out: list[effects.Effect]) -> None:
        """Queue the download of a message that a receive has matched."""
        self.queue.append(message)
        self._fetch_more(now, out)

    def _fetch_more(self, now: float, out: list[effects.Effect]) -> None:
        """Allocate buffers for queued messages and request them, as far as `MAX_FETCH_BYTES` allows."""
        while self.queue and (
            not self.fetching_bytes or self.fetching_bytes + self.queue[0].size <= MAX_FETCH_BYTES
        ):
            message = self.queue.popleft()
            self.fetching_bytes += message.size
            chunk_bytes = self.group.settings.chunk_bytes
            message.num_chunks = max(1, -(-message.size // chunk_bytes))
            message.chunk_received = bytearray(message.num_chunks)
            message.repair_delay_s = self.group.settings.repair_after_s
            message.repair_at = now + message.repair_delay_s
            self.deadline = min(self.deadline, message.repair_at)
            self.fetching[message.key] = message
            out.append(effects.OpenMessage(message.key, message.size, chunk_bytes))
            self._send_want(message.key, [], out)

    def _send_want(
        self, key: MessageKey, chunks: list[int], out: list[effects.Effect], *, arrived: bool = False
    ) -> None:
        """Ask the sender to start sending a message, and to retransmit the listed `chunks`."""
        if chunks:
            self.flow_control.send_credit(self.peer(key.src), out)
        gid = self.group.gid_hex
        want = MessageWant(gid=gid, src=key.src, dst=key.dst, n=key.number, chunks=chunks, arrived=arrived)
        self.send_control(key.src, want, out)

    def release(self, message: RankMessage, now: float, out: list[effects.Effect]) -> None:
        """Free a message that is no longer needed, acknowledge it, and start fetching the next ones."""
        out.append(effects.CloseMessage(message.key))
        if self.message(message.key) is not None:
            self._finish(message, now, out)
        if message.chunk_received is not None:
            message.chunk_received = None
            self.fetching_bytes = max(0, self.fetching_bytes - message.size)
            self._fetch_more(now, out)
        elif message in self.queue:
            self.queue.remove(message)

    def _finish(self, message: RankMessage, now: float, out: list[effects.Effect]) -> None:
        """Remove a message that the sender no longer has to keep, and schedule its acknowledgment."""
        key = message.key
        self.fetching.pop(key, None)
        pair = self.pair(key.src, key.dst)
        del pair.messages[key.number]
        pair.eager_bytes -= message.eager_cost
        pair.num_open -= 1
        if pair.corrupt_copies:
            pair.corrupt_copies = {
                chunk_id: count
                for chunk_id, count in pair.corrupt_copies.items()
                if chunk_id[0] != key.number
            }
        pair.unacked.append(key.number)
        pair.unacked_bytes += message.size
        if len(pair.unacked) >= ACK_BATCH_MESSAGES or pair.unacked_bytes >= ACK_BATCH_BYTES:
            self._send_ack(key.src, key.dst, pair, 0, out)
        else:
            self._schedule_ack(pair, now)

    def _schedule_ack(self, pair: RankPair, now: float) -> None:
        pair.deadline = min(pair.deadline, now + ACK_DELAY_S)
        self.deadline = min(self.deadline, pair.deadline)

    def _send_ack(self, src: int, dst: int, pair: RankPair, reply_to: int, out: list[effects.Effect]) -> None:
        """Send a pair's pending acknowledgments. `reply_to` is the `upto` of a `MessageAckRequest`, or 0."""
        for start in range(0, max(1, len(pair.unacked)), MESSAGE_ITEMS):
            numbers = pair.unacked[start : start + MESSAGE_ITEMS]
            ack = MessageAck(
                gid=self.group.gid_hex,
                src=src,
                dst=dst,
                known=pair.known_through,
                numbers=numbers,
                answers=0 if start else reply_to,
            )
            self.send_control(src, ack, out)
        pair.unacked = []
        pair.unacked_bytes = 0
        pair.deadline = float("inf")

    def on_ack_request(self, peer: PeerId, ask: MessageAckRequest, out: list[effects.Effect]) -> None:
        """Reply to the sender's `MessageAckRequest`, repeating the acknowledgments that the sender missed."""
        if self._is_valid_pair(peer, ask.src, ask.dst):
            pair = self.pair(ask.src, ask.dst)
            finished = [
                number
                for number in ask.numbers
                if number <= pair.known_through and number not in pair.messages
            ]
            pair.unacked = list(dict.fromkeys([*finished, *pair.unacked]))
            self._send_ack(ask.src, ask.dst, pair, ask.upto, out)

    def known_through(self, src: int, dst: int) -> int:
        """Return the number up to which all messages from `src` to `dst` are known."""
        pair = self.pairs.get((src, dst))
        return pair.known_through if pair is not None else 0

    def close(self, reading: set[MessageKey], out: list[effects.Effect]) -> None:
        """Discard all messages, but keep the buffers of those in `reading`."""
        buffered = [
            message for message in self.messages() if message.chunk_received is not None or message.complete
        ]
        out.extend(effects.CloseMessage(message.key) for message in buffered if message.key not in reading)
        self.fetching.clear()
        self.pairs.clear()
        self.queue.clear()
        self.fetching_bytes = 0
        self.deadline = float("inf")

    def tick(self, now: float, out: list[effects.Effect]) -> None:
        """Send delayed acknowledgments and request overdue chunks again."""
        if now < self.deadline:
            return
        for (src, dst), pair in self.pairs.items():
            if now >= pair.deadline:
                self._send_ack(src, dst, pair, 0, out)
        for message in self.fetching.values():
            if message.chunk_received is not None and now >= message.repair_at:
                missing = [
                    i
                    for i in range(message.first_missing_chunk, message.num_chunks)
                    if not message.chunk_received[i]
                ]
                self._send_want(message.key, missing[:MAX_REPAIR_CHUNKS], out)
                max_delay_s = MAX_BACKOFF_FACTOR * self.group.settings.repair_after_s
                message.repair_delay_s = min(message.repair_delay_s * 2, max_delay_s)
                message.repair_at = now + message.repair_delay_s
        deadlines = [pair.deadline for pair in self.pairs.values()]
        deadlines += [message.repair_at for message in self.fetching.values()]
        self.deadline = min(deadlines, default=float("inf"))
