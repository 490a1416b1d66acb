"""Schedules outgoing chunks: their order, their pacing and the choice of lane.

A *lane* is one of the parallel TCP connections that carry chunks to a peer. A *sample* is one reading of all
connections by the ``Meter``. RTT is the round-trip time.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from heapq import heapify, heappop, heappush
from itertools import count, cycle
from typing import Any, TypeAlias

import zmq

from frogzmq.fabric.core.connections.contact import AMPLE_BPS
from frogzmq.fabric.core.settings import Counters
from frogzmq.fabric.daemon.bandwidth.measurement import MIN_PROGRESS_BYTES, SATURATED_DELAY_S
from frogzmq.fabric.daemon.bandwidth.meter import (
    FIRST_TAG,
    LaneState,
    Meter,
    UplinkMeter,
)
from frogzmq.fabric.daemon.transport.sockets import NOBLOCK_MORE, ZmqSocket, send_first_frame

# The pacing rate as a multiple of the uplink's rate, at a short and at a long queueing delay.
SHORT_QUEUE_FACTOR = 1.1
LONG_QUEUE_FACTOR = 0.7
# Queueing delays between which that multiple is interpolated. Feedback lags, so the range of rates is narrow.
SHORT_QUEUE_S = 0.005
LONG_QUEUE_S = 0.08
EMPTY_QUEUE_S = 0.015
GAIN_GROWTH = 1.03
MAX_GAIN = 16.0
"""The uplink may be faster than measured. After each sample with a delay of at most ``EMPTY_QUEUE_S`` in
which chunks are still queued, the rate is multiplied by ``GAIN_GROWTH``. The total gain is capped at
``MAX_GAIN``, because the connections themselves may be the bottleneck."""
# If the delay stays long for more samples than this, other traffic is causing it.
MAX_LONG_QUEUE_SAMPLES = 12
# Pacing is then disabled for this long, so that our connections compete for their share.
PACING_PAUSE_S = 5.0
# Throughput of at least this fraction of the pacing rate was limited by pacing, not the uplink.
PACER_LIMITED_FRACTION = 0.9


class Pacer:
    """Computes the sending rate for chunks: the uplink's bandwidth or slightly more. Performs no I/O.

    The bandwidth estimate may be wrong, so the pacer corrects it by the queueing delay, which shows in the
    RTT of backlogged connections. The longer the delay, the lower the rate, as in TCP Vegas (Brakmo &
    Peterson 1995) and LEDBAT (RFC 6817). If the delay stays long regardless, other traffic is filling the
    queue. Slowing down would then only shrink our share, so pacing is paused.
    """

    def __init__(self) -> None:
        self.rate = math.inf  # bytes per second; infinity means no pacing
        self._long_queue_samples = 0  # consecutive samples with a long queueing delay
        self._gain = 1.0  # rate multiplier accumulated from samples with an empty queue
        self._paused_until = -math.inf
        self._min_rate = math.inf  # lowest rate since the last call of ``was_bottleneck``

    def was_bottleneck(self, sent_rate: float) -> bool:
        """Return whether pacing limited the throughput to ``sent_rate`` (bytes/s) since the last call."""
        min_rate, self._min_rate = self._min_rate, self.rate
        return sent_rate >= PACER_LIMITED_FRACTION * min_rate

    def step(
        self, now: float, queue_s: float, measured: float, *, backlogged: bool, largest_chunk: int = 0
    ) -> None:
        """Update the rate from one uplink sample.

        ``queue_s`` is the queueing delay. ``measured`` is the uplink's bandwidth in bytes per second, or 0 if
        it is unknown. ``backlogged`` is True if chunks are still queued. ``largest_chunk`` is the size in
        bytes of the largest chunk that was sent recently.
        """
        if measured:  # A chunk is sent in one burst, so on average half of it sits in the queue.
            queue_s -= min(max(largest_chunk / 2 / measured - EMPTY_QUEUE_S, 0.0), queue_s)
        # While pacing is paused, our own chunks cause the long delay, so those samples do not count.
        self._long_queue_samples = (
            self._long_queue_samples + 1 if queue_s >= LONG_QUEUE_S and now >= self._paused_until else 0
        )
        if self._long_queue_samples > MAX_LONG_QUEUE_SAMPLES:
            self._long_queue_samples = 0
            self._paused_until = now + PACING_PAUSE_S
        if not measured or now < self._paused_until:
            self.rate = self._min_rate = math.inf
            return
        if queue_s > SATURATED_DELAY_S:
            self._gain = max(self._gain / GAIN_GROWTH**2, 1.0)
        elif queue_s <= EMPTY_QUEUE_S and backlogged:
            self._gain = min(self._gain * GAIN_GROWTH, MAX_GAIN)
        fraction = min(max((queue_s - SHORT_QUEUE_S) / (LONG_QUEUE_S - SHORT_QUEUE_S), 0.0), 1.0)
        self.rate = (
            measured * self._gain * (SHORT_QUEUE_FACTOR + (LONG_QUEUE_FACTOR - SHORT_QUEUE_FACTOR) * fraction)
        )
        self._min_rate = min(self._min_rate, self.rate)


POLL_INTERVAL_S = 0.005  # how often the lanes' state is polled while chunks are queued
# A lane accepts a chunk if its backlog is within the larger of these two limits. That is enough data to keep
# the lane busy until the next poll.
LANE_BACKLOG_S = 0.01
LANE_BACKLOG_BYTES = 32 << 10
KERNEL_HANDOFF_S = 0.003  # Data passed to ZeroMQ is assumed to have reached the kernel after this long.
MAX_COPY_BYTES = 256 << 10  # Payloads up to this size are copied, which is faster than zero-copy tracking.
DEFAULT_LANE_RATE = 1e9  # assumed rate in bytes per second of a lane for which the kernel reports none
# Called when a queued chunk is sent. Returns its (header frame, payload).
FrameBuilder: TypeAlias = Callable[[], tuple[bytes, Any]]
_tags = cycle(range(FIRST_TAG, 1 << 15))


@dataclass(slots=True, eq=False)
class Lane:
    """One lane to a peer, with estimates of its backlog and throughput.

    ``route`` is the routing id that precedes each message if the socket is a ROUTER. ``tag`` is a unique
    number with which the meter finds the lane's TCP connection (see ``meter.FIRST_TAG``).
    """

    socket: ZmqSocket
    route: bytes = b""
    tag: int = field(default_factory=lambda: next(_tags))
    unsent_bytes: int = 0  # bytes that the kernel has not sent yet
    handoff_bytes: int = 0  # bytes that ZeroMQ may not have passed to the kernel yet
    in_flight_bytes: int = 0  # bytes sent but not yet acknowledged
    last_send_at: float = 0.0
    rate: float = 0.0  # bytes per second; 0 if unknown

    def refresh(self, state: LaneState | None, now: float) -> None:
        """Refresh the estimates. ``state`` is None if the meter does not know this lane yet."""
        self.rate = 0.0
        if state is not None:
            self.unsent_bytes, self.in_flight_bytes, self.rate = state
            if now - self.last_send_at > KERNEL_HANDOFF_S:
                self.handoff_bytes = 0

    def send(self, head: bytes, payload: Any, now: float) -> None:
        """Send a chunk. Raises ``zmq.Again`` if the queue is full, or ``ZMQError`` if the lane closed."""
        if self.route:
            send_first_frame(self.socket, self.route, NOBLOCK_MORE)
            self.socket.send(head, NOBLOCK_MORE)
        else:
            send_first_frame(self.socket, head, NOBLOCK_MORE)
        self.socket.send(payload, zmq.NOBLOCK, copy=len(payload) <= MAX_COPY_BYTES)
        self.handoff_bytes += len(payload)
        self.last_send_at = now

    def send_message(self, frame: bytes) -> None:
        """Send a control message in order with this lane's chunks. Raises the same errors as ``send``."""
        if self.route:
            send_first_frame(self.socket, self.route, NOBLOCK_MORE)
        send_first_frame(self.socket, frame, zmq.NOBLOCK)

    def completion_time_s(self, size: int) -> float:
        """Estimate how long this lane needs to send its backlog plus ``size`` bytes."""
        return (self.unsent_bytes + self.handoff_bytes + size) / (self.rate or DEFAULT_LANE_RATE)

    @property
    def has_capacity(self) -> bool:
        return self.unsent_bytes + self.handoff_bytes <= max(
            LANE_BACKLOG_BYTES, (self.rate or DEFAULT_LANE_RATE) * LANE_BACKLOG_S
        )


# Sends (header frame, payload) on a lane at the given time, like ``Lane.send``.
LaneSender: TypeAlias = Callable[[Lane, bytes, Any, float], None]


def choose_lane(lanes: Sequence[Lane], size: int, queued: int) -> Lane | None:
    """Choose the lane for a chunk of ``size`` bytes, or return None if the chunk should wait.

    The first choice is the lane that would deliver the chunk soonest. If that lane is full, another one is
    used only if it would deliver the chunk before all lanes together could deliver the whole backlog, which
    includes the ``queued`` bytes in the scheduler.
    """
    best = min(lanes, key=lambda lane: lane.completion_time_s(size))
    if best.has_capacity:
        return best
    backlog = queued + sum(lane.unsent_bytes + lane.handoff_bytes for lane in lanes)
    drain_time_s = backlog / sum(lane.rate or DEFAULT_LANE_RATE for lane in lanes)
    others = [lane for lane in lanes if lane.has_capacity and lane.completion_time_s(size) <= drain_time_s]
    return min(others, key=lambda lane: lane.completion_time_s(size), default=None)


class LaneSet:
    """The lanes to one peer, and the queue of chunks that have not been assigned to a lane yet.

    Lanes on the same path differ in speed. One may have just lost a packet, and the congestion control of
    another may underestimate the path for seconds. With round-robin, chunks would wait on the slowest lane
    while the others are idle. Chunks are therefore queued here, and each is assigned to the lane that will
    deliver it first once there is capacity. This is Earliest Completion First scheduling from multipath TCP
    (Lim et al. 2017).

    ``host`` is the peer's IP address.
    """

    def __init__(self, host: str) -> None:
        self.host = host
        self.lanes: list[Lane] = []
        self.queued_bytes = 0  # total size of the queued chunks
        # flow-control cost of dropped chunks that has not been reported to the core yet
        self.dropped_cost = 0
        self.saved_bytes = 0  # bytes saved by compressing chunks after they were queued
        # Entries are (priority, insertion number, flow-control cost, header frame, payload, frame builder).
        self._heap: list[tuple[int, int, int, bytes, Any, FrameBuilder | None]] = []
        self._count = count()
        self._refreshed_at = -math.inf

    @property
    def has_backlog(self) -> bool:
        return bool(self._heap)

    @property
    def sort_key(self) -> tuple[int, int]:
        """Sort key among peers: oldest operation first, then largest backlog, so that all finish together."""
        return self._heap[0][0], -self.queued_bytes

    def put(
        self,
        priority: int,
        head: bytes,
        payload: Any,
        cost: int = 0,
        build_frames: FrameBuilder | None = None,
    ) -> None:
        """Queue a chunk. Lower ``priority`` values are sent first. ``cost`` is its flow-control cost."""
        heappush(self._heap, (priority, next(self._count), cost, head, payload, build_frames))
        self.queued_bytes += len(payload)

    def refresh(self, meter: Meter, now: float) -> None:
        """Refresh the estimates of all lanes."""
        if now - self._refreshed_at >= POLL_INTERVAL_S / 2:
            self._refreshed_at = now
            for lane in self.lanes:
                lane.refresh(meter.lane_state(lane.tag), now)

    def send_next(
        self,
        now: float,
        mark_dirty: Callable[[ZmqSocket], None] = lambda socket: None,
        send: LaneSender = Lane.send,
    ) -> int:
        """Send the next chunk if a lane has capacity. Return the number of bytes sent, or 0 if none.

        ``mark_dirty`` is called with the socket before it is used (see ``Sockets.mark_dirty``).
        """
        lanes = [lane for lane in self.lanes if lane.rate] or self.lanes
        size = len(self._heap[0][4])
        chosen = choose_lane(lanes, size, self.queued_bytes) if lanes else None
        if chosen is None:
            return 0
        priority, number, cost, head, payload, build_frames = heappop(self._heap)
        self.queued_bytes -= size
        if build_frames is not None:
            head, payload = build_frames()
            self.saved_bytes += size - len(payload)
        mark_dirty(chosen.socket)
        try:
            send(chosen, head, payload, now)
        except zmq.Again:
            self.dropped_cost += cost
            raise
        except zmq.ZMQError:
            self.lanes.remove(chosen)
            if self.lanes:
                heappush(self._heap, (priority, number, cost, head, payload, None))
                self.queued_bytes += len(payload)
            else:
                self.clear()  # The peer will request the missing chunks again.
            return 0
        return len(payload)

    def drop(self, priorities: set[int]) -> None:
        """Drop the queued chunks that have one of ``priorities``."""
        kept = [chunk for chunk in self._heap if chunk[0] not in priorities]
        if len(kept) < len(self._heap):
            self.dropped_cost += sum(chunk[2] for chunk in self._heap) - sum(chunk[2] for chunk in kept)
            self.queued_bytes = sum(len(chunk[4]) for chunk in kept)
            heapify(kept)
            self._heap = kept

    def clear(self) -> None:
        self.lanes.clear()
        self._heap.clear()
        self.queued_bytes = self.dropped_cost = 0  # A new connection starts with a fresh flow-control window.


OpKey: TypeAlias = tuple[bytes, int]  # (group id, operation number)
BURST_S = 0.02  # maximum burst size, as transmission time at the pacing rate
# minimum time between two dispatch passes, because chunks are queued by the dozen
MIN_DISPATCH_INTERVAL_S = 0.001
MAX_IDLE_S = 1.0
"""If nothing was sent for this long, a machine with no data in flight is sent a chunk regardless of pacing.
After an outage, the estimated rate may be far too low."""
BACKGROUND_SEQ = 1 << 61  # Chunks with this bit in their operation number are sent after all others.
MAX_TRACKED_OPS = 1024  # No more operations than this are in flight at once.


class SendScheduler:
    """Queues outgoing chunks and paces them with a token bucket at about the uplink's bandwidth.

    Sending faster would only fill the uplink's queue. In a full queue, low-latency connections get more
    bandwidth than high-latency ones, which then finish last, and a connection that sends a large burst loses
    hundreds of packets. ``mark_dirty`` is called with each socket before it is used.
    """

    def __init__(
        self, stats: Counters, mark_dirty: Callable[[ZmqSocket], None], meter: Meter | None = None
    ) -> None:
        self.deadline = math.inf  # when to call ``dispatch`` next
        self.uplink_rate: Callable[[], float] = lambda: 0.0  # bits per second; 0 if unknown
        self.send_on_lane: LaneSender = Lane.send
        self.uplink = meter or UplinkMeter()
        self.uplink.backlogged_hosts = self.backlogged_hosts
        self.stats = stats
        self.mark_dirty = mark_dirty
        self.pacer = Pacer()
        self._backlogged: set[LaneSet] = set()
        # Operations are numbered in the order of their first chunk, so that older ones are sent first.
        self._op_priorities: dict[OpKey, int] = {}
        self._dropped = False  # whether a full lane dropped a chunk since the last ``drop_chunks``
        self._count = count()
        # The token bucket: the bytes that may be sent, and when that number was last updated.
        self._tokens = 0.0
        self._refilled_at = 0.0
        self._last_send_at = 0.0  # when the last chunk was sent
        self._largest_chunk = 0
        """Size of the largest chunk sent since the last sample. If none was sent, the previous value is kept,
        because one chunk can occupy the uplink for several samples."""
        self._largest_sampled = False  # whether a sample has already used that size

    def put(
        self,
        peer: LaneSet,
        op: OpKey,
        head: bytes,
        payload: Any,
        now: float,
        cost: int = 0,
        build_frames: FrameBuilder | None = None,
    ) -> None:
        """Queue a chunk for a peer that this scheduler ``paces``. See ``LaneSet.put``."""
        priority = self._op_priorities.get(op)
        if priority is None:
            priority = self._op_priorities[op] = next(self._count) + (op[1] & BACKGROUND_SEQ)
            if len(self._op_priorities) > MAX_TRACKED_OPS:
                del self._op_priorities[next(iter(self._op_priorities))]
        peer.put(priority, head, payload, cost, build_frames)
        self._backlogged.add(peer)
        if now - self._refilled_at >= MIN_DISPATCH_INTERVAL_S:
            self.dispatch(now)
        else:
            self.deadline = min(self.deadline, self._refilled_at + MIN_DISPATCH_INTERVAL_S)

    def paces(self, peer: LaneSet) -> bool:
        """Return False if ``peer`` is on the LAN or the meter has not found any of its lanes yet."""
        if self.uplink.bypasses_uplink(peer.host):
            return False
        known_lanes = self.uplink.known_lanes
        return any(lane.tag in known_lanes for lane in peer.lanes)

    def dispatch(self, now: float) -> None:
        """Send as many queued chunks as the pacing rate and the lanes' capacity allow."""
        rate = self.pacer.rate
        tokens = self._tokens + rate * (now - self._refilled_at)
        self._tokens = min(tokens, rate * BURST_S) if rate < math.inf else math.inf
        self._refilled_at = now
        # Some links may have been closed.
        self._backlogged = {peer for peer in self._backlogged if peer.has_backlog}
        eligible = set(self._backlogged)
        if self._tokens <= 0 and now - self._last_send_at >= MAX_IDLE_S:
            eligible = {peer for peer in self._backlogged if self._is_idle(peer, now)}
            self._tokens = 1.0 if eligible else self._tokens
        while eligible and self._tokens > 0:
            peer = min(eligible, key=lambda peer: peer.sort_key)
            peer.refresh(self.uplink, now)
            size = self._send_next(peer, now)
            self._tokens -= size
            if size:
                self._last_send_at = now
                self._largest_chunk = size if self._largest_sampled else max(self._largest_chunk, size)
                self._largest_sampled = False
            if not size or not peer.has_backlog:
                eligible.discard(peer)
        self._backlogged = {peer for peer in self._backlogged if peer.has_backlog}
        if self._backlogged and self._tokens <= 0:
            self.deadline = now + min(max(-self._tokens / rate, MIN_DISPATCH_INTERVAL_S), MAX_IDLE_S)
        else:
            self.deadline = now + POLL_INTERVAL_S if self._backlogged else math.inf

    def _is_idle(self, peer: LaneSet, now: float) -> bool:
        peer.refresh(self.uplink, now)
        return not any(lane.unsent_bytes or lane.in_flight_bytes for lane in peer.lanes)

    def update_rate(self, now: float) -> None:
        """Update the pacing rate from the latest uplink sample."""
        # Chunks that are already queued stay paced, even if their machine has turned out to be on the LAN.
        uplink = self.uplink
        paced = self.backlogged_hosts()
        acked = {
            host: nbytes
            for host, nbytes in uplink.acked_bytes.items()
            if host in paced or not uplink.bypasses_uplink(host)
        }
        if max(acked.values(), default=0) >= MIN_PROGRESS_BYTES:
            queue_s = min(
                (queue_s for host, queue_s in uplink.queue_delay_s.items() if host in acked), default=0.0
            )
            rate = self.uplink_rate()
            measured = rate / 8 if rate < AMPLE_BPS else 0.0
            self.pacer.step(
                now, queue_s, measured, backlogged=bool(self._backlogged), largest_chunk=self._largest_chunk
            )
            self._largest_sampled = True
            if self._backlogged:
                # The rate may have changed.
                self.deadline = min(self.deadline, now + MIN_DISPATCH_INTERVAL_S)

    def drop_chunks(self, gid: bytes, seq: int | None = None) -> bool:
        """Drop the queued chunks of an operation, or of the whole group if ``seq`` is None.

        Returns False if it is certain that no chunk has been dropped since the last call.
        """
        dropped, self._dropped = self._dropped, False
        if not self._backlogged:
            return dropped
        priorities = {
            priority for op, priority in self._op_priorities.items() if op[0] == gid and seq in (None, op[1])
        }
        for peer in self._backlogged:
            peer.drop(priorities)
        return True

    def _send_next(self, peer: LaneSet, now: float) -> int:
        try:
            return peer.send_next(now, self.mark_dirty, self.send_on_lane)
        except zmq.Again:
            self.stats.drops += 1
            self._dropped = True
            return 1  # nonzero, so that ``dispatch`` continues with this peer's next chunk

    def backlogged_hosts(self) -> set[str]:
        """Return the addresses of the machines for which chunks are queued."""
        return {peer.host for peer in self._backlogged}
