"""Credit-based flow control, which limits the chunks in flight to each peer.

A sender keeps at most ``window`` bytes (see ``cost_of``) of chunks in flight to one peer. Further chunks are
queued here, earliest operation first. Without this limit, chunks would pile up in ZeroMQ's queues, delay
control messages and use unbounded memory. A ``Credit`` is a cumulative acknowledgment, so the next credit
makes up for a lost one. The receiver grants credit when it verifies a chunk, not when it uses it, so data
that an operation needs later never blocks data that it needs now.

An established link loses no data, however slow it is. A chunk that is still in flight is therefore not
retransmitted on request: it may take seconds on a slow link, and a second copy would compete with the first
for bandwidth. A receiver sends its credit before it requests a repair, so the sender's record of what is in
flight is current. The sender treats the chunks in flight as lost only if the credit has not advanced for
``STALL_TIMEOUT_S`` and the driver saw no bytes leave for that peer in that time. The second condition matters
because ten connections that share a slow link may each need minutes for one chunk.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from heapq import heapify, heappop, heappush
from typing import TypeAlias

from frogzmq.base.types import PeerId
from frogzmq.fabric.core.effects import Effect, Send, SendChunk
from frogzmq.fabric.wire.frames import ChunkHeader
from frogzmq.fabric.wire.messages.connections import Credit

MIN_COST = 4096  # minimum cost of a chunk, so that the window limits messages as well as bytes
REQUEST_HEAD_START = 1 << 62
STALL_TIMEOUT_S = 3.0  # chunks in flight count as lost after this long without progress


def cost_of(header: ChunkHeader) -> int:
    """Return the units of the window that a chunk uses: its size in bytes, but at least ``MIN_COST``."""
    return max(header.size, MIN_COST)


ChunkId: TypeAlias = tuple[bytes, int, int, int, int]  # (group ID, operation, role, part, index)


def _chunk_id(header: ChunkHeader) -> ChunkId:
    return header[:5]


@dataclass(slots=True)
class _Flow:
    """Flow control state for both directions of the link to one peer. Counters are in ``cost_of`` units."""

    queue: list[tuple[int, int, SendChunk]] = field(default_factory=list)
    """Heap of ``(operation number, insertion order, effect)`` for the chunks that wait for credit."""
    in_flight_chunks: dict[ChunkId, int] = field(default_factory=dict)
    """Chunks that may be in flight, in send order, each with ``sent - omitted`` just after it was sent."""
    instance: str = ""  # the instance of the peer that the counters refer to
    sent: int = 0
    written_off: int = 0  # no longer counted as in flight, although it was not acknowledged
    omitted: int = 0  # counted in ``sent``, but replaced with references
    acked: int = 0  # the peer's cumulative credit
    acked_at_progress: int = -1  # ``acked`` at the last progress; -1 if stall detection is not running
    progress_at: float = 0.0  # time of the last progress
    received: int = 0  # total received from the peer
    credit_sent: int = 0  # the value of ``received`` in the last credit sent

    @property
    def in_flight(self) -> int:
        return self.sent - self.written_off - self.acked

    def record_sent(self, header: ChunkHeader) -> None:
        if self.sent - self.written_off <= self.acked:
            self.acked_at_progress = -1  # the link was idle, so restart stall detection
        self.sent += cost_of(header)
        chunk_id = header[:5]
        self.in_flight_chunks.pop(chunk_id, None)  # move a retransmitted chunk to the end of the order
        self.in_flight_chunks[chunk_id] = self.sent - self.omitted

    def write_off(self) -> None:
        """Stop counting the unacknowledged chunks as in flight. They have either arrived or been lost."""
        self.written_off += max(self.in_flight, 0)
        self.in_flight_chunks.clear()
        self.acked_at_progress = -1

    def is_stalled(self, now: float) -> bool:
        """Whether there was no progress for ``STALL_TIMEOUT_S``. The first call starts the timer."""
        if self.acked != self.acked_at_progress:
            self.acked_at_progress = self.acked
            self.progress_at = now
        return now - self.progress_at >= STALL_TIMEOUT_S


class FlowControl:
    """The flow control windows and send queues for all peers.

    ``finalize`` is applied to each chunk just before it is sent, to complete its header.
    """

    def __init__(
        self, window: int, finalize: Callable[[SendChunk], SendChunk] = lambda effect: effect
    ) -> None:
        self.window = window
        self._finalize = finalize
        self._flows: defaultdict[PeerId, _Flow] = defaultdict(_Flow)
        self._insertion_count = 0

    def send(self, effect: SendChunk, out: list[Effect]) -> None:
        """Send a chunk now if the window allows. Otherwise queue it by operation number."""
        flow = self._flows[effect.peer]
        if not flow.queue and flow.in_flight < self.window:
            flow.record_sent(effect.header)
            out.append(self._finalize(effect))
            return
        self._insertion_count += 1
        # Requested blocks go first, or the link would be idle until all references have been sent.
        order = (
            self._insertion_count if effect.request is None else self._insertion_count - REQUEST_HEAD_START
        )
        heappush(flow.queue, (effect.header.seq, order, effect))
        self._drain(flow, out)  # a write-off may have opened the window since the last drain

    def _drain(self, flow: _Flow, out: list[Effect]) -> None:
        while flow.queue and flow.in_flight < self.window:
            effect = heappop(flow.queue)[2]
            flow.record_sent(effect.header)
            out.append(self._finalize(effect))

    def on_credit(self, peer: PeerId, acked: int, out: list[Effect]) -> None:
        """Handle a credit: ``peer`` has received ``acked`` units in total."""
        flow = self._flows[peer]
        flow.acked = min(max(flow.acked, acked), flow.sent)
        # Chunks that were written off may have arrived after all. They must not open the window twice.
        flow.written_off = min(flow.written_off, flow.sent - flow.acked)
        if flow.in_flight <= 0:
            flow.in_flight_chunks.clear()
        else:
            # A link has several parallel connections, so chunks may arrive out of order. A chunk counts as
            # delivered only once the credit is a quarter of the window past it. Credit for omitted blocks
            # proves nothing, because references overtake data.
            delivered = flow.written_off + flow.acked - flow.omitted - self.window // 4
            while flow.in_flight_chunks and next(iter(flow.in_flight_chunks.values())) <= delivered:
                del flow.in_flight_chunks[next(iter(flow.in_flight_chunks))]
        self._drain(flow, out)

    def on_chunk_received(self, peer: PeerId, header: ChunkHeader, out: list[Effect]) -> None:
        """Count a chunk from ``peer``, and send a credit after every eighth of the window."""
        flow = self._flows[peer]
        flow.received += cost_of(header)
        if flow.received - flow.credit_sent >= self.window // 8:
            self.send_credit(peer, out)

    def send_credit(self, peer: PeerId, out: list[Effect], *, resend: bool = False) -> None:
        """Send any outstanding credit to ``peer``. Call this before requesting a repair.

        With ``resend``, the credit is sent even if it has not changed.
        """
        flow = self._flows[peer]
        if flow.received > (0 if resend else flow.credit_sent):
            flow.credit_sent = flow.received
            out.append(Send(peer, Credit(cost=flow.received)))

    def on_reconnected(self, peer: PeerId, out: list[Effect]) -> None:
        """Handle a new link to ``peer``. Chunks in flight on the old link have arrived or been lost."""
        self._flows[peer].write_off()
        self.send_credit(peer, out, resend=True)
        self._drain(self._flows[peer], out)

    def on_unsent(self, peer: PeerId, cost: int, out: list[Effect]) -> None:
        """Reopen the window for chunks of total ``cost`` that were passed to the driver but never sent."""
        flow = self._flows[peer]
        flow.written_off += min(cost, max(flow.in_flight, 0))
        self._drain(flow, out)

    def on_omitted(self, peer: PeerId, nbytes: int) -> None:
        """Record that the driver has left ``nbytes`` out of a chunk for ``peer``."""
        self._flows[peer].omitted += nbytes

    def on_peer_down(self, peer: PeerId) -> None:
        """Drop the chunks for a failed peer.

        The counters are kept, because a peer that was only suspended resumes with its old cumulative credit.
        """
        flow = self._flows.get(peer)
        if flow is not None:
            flow.queue.clear()
            flow.write_off()

    def on_peer_up(self, peer: PeerId, instance: str) -> None:
        """Handle ``peer`` coming up. The counters are reset if it is a new instance."""
        if self._flows[peer].instance not in ("", instance):
            del self._flows[peer]
        self._flows[peer].instance = instance

    def drop_op(self, gid: bytes, seq: int, part: int | None = None) -> None:
        """Drop the queued chunks of a failed or closed operation, or only those of ``part``."""

        def is_kept(header: ChunkHeader) -> bool:
            return header.seq != seq or header.gid != gid or part not in (None, header.part)

        for flow in self._flows.values():
            if flow.queue:
                flow.queue = [row for row in flow.queue if is_kept(row[2].header)]
                heapify(flow.queue)

    def on_want(self, peer: PeerId, now: float, out: list[Effect]) -> None:
        """Handle a repair request. If the link is stalled, write off its chunks and send the queued ones.

        Without the write-off, lost chunks that are no longer requested would block the queue forever.
        """
        flow = self._flows[peer]
        if flow.in_flight > 0 and flow.is_stalled(now):
            flow.write_off()
            self._drain(flow, out)

    def on_progress(self, peer: PeerId, now: float) -> None:
        """Record that the driver sees chunk data reaching ``peer``, even if no chunk is complete yet."""
        flow = self._flows.get(peer)
        if flow is not None:
            flow.acked_at_progress = flow.acked
            flow.progress_at = now

    def is_progressing(self, peer: PeerId, now: float) -> bool:
        """Whether chunk data has reached ``peer`` within ``STALL_TIMEOUT_S``, according to the driver."""
        flow = self._flows.get(peer)
        return flow is not None and now - flow.progress_at < STALL_TIMEOUT_S

    def is_pending(
        self, peer: PeerId, gid: bytes, seq: int, key: tuple[int, int, int], now: float, *, arrived: bool
    ) -> bool:
        """Whether a chunk is in flight to ``peer`` or queued for it, so that a repair would be a duplicate.

        ``key`` is ``(role, part, index)``. ``arrived`` means that the peer received the chunk but could not
        use it, in which case only a queued copy counts.
        """
        flow = self._flows.get(peer)
        if flow is None:
            return False
        chunk_id = (gid, seq, *key)
        if not arrived and chunk_id in flow.in_flight_chunks:
            if not flow.is_stalled(now):
                return True
            flow.write_off()
        return any(row[0] == seq and _chunk_id(row[2].header) == chunk_id for row in flow.queue)

    def undelivered(self) -> dict[PeerId, int]:
        """Return the queued and unacknowledged units for each peer that has any."""
        return {
            peer: max(flow.in_flight, 0) + sum(cost_of(row[2].header) for row in flow.queue)
            for peer, flow in self._flows.items()
            # A smaller amount may have arrived without triggering a credit.
            if flow.queue or flow.in_flight >= self.window // 8
        }

    def snapshot(self) -> dict[str, dict[str, int]]:
        """Return, for each peer, the units in flight (``under_way``) and the number of queued chunks."""
        return {
            str(peer): {"under_way": max(flow.in_flight, 0), "queued": len(flow.queue)}
            for peer, flow in self._flows.items()
        }
