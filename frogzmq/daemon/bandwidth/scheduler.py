"""Schedules outgoing chunks: their order and pacing, the choice of lane, and lossless compression."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from heapq import heapify, heappop, heappush
from itertools import count, cycle
from typing import Any, TypeAlias

import zmq

from frogzmq.core.connections.contact import PLENTY_BPS
from frogzmq.core.settings import Counters
from frogzmq.daemon.bandwidth.meter import CLOSE_S, FIRST_MARK, QUEUE_S, SOME, UplinkMeter
from frogzmq.daemon.transport.sockets import AND_MORE, ZmqSocket, first, tcp_info
from frogzmq.types import DTYPES
from frogzmq.wire.frames import WIDTHS, mark_of, pack
from frogzmq.wire.messages import ChunkHeader

# The pacing rate as a multiple of the uplink's rate, at a short and at a long queueing delay.
FASTER = 1.1
SLOWER = 0.7
# Queueing delays between which that multiple is interpolated. Feedback lags, so the range of rates is narrow.
SHORT_S = 0.005
LONG_S = 0.08
EMPTY_S = 0.015
GROWTH = 1.03
MOST_MORE = 16.0
"""The uplink may be faster than measured. After each sample with a delay of at most ``EMPTY_QUEUE_S`` in
which chunks are still queued, the rate is multiplied by ``GAIN_GROWTH``. The total gain is capped at
``MAX_GAIN``, because the connections themselves may be the bottleneck."""
PATIENCE = 12  # If the delay stays long for more samples than this, other traffic is causing it.
REST_S = 5.0  # Pacing is then disabled for this long, so that our connections compete for their share.
NEARLY = 0.9  # Throughput of at least this fraction of the pacing rate was limited by pacing, not the uplink.


class Pacer:
    """Computes the sending rate for chunks: the uplink's bandwidth or slightly more. Performs no I/O.

    The bandwidth estimate may be wrong, so the pacer corrects it by the queueing delay, which shows in the
    RTT of backlogged connections. The longer the delay, the lower the rate, as in TCP Vegas (Brakmo &
    Peterson 1995) and LEDBAT (RFC 6817). If the delay stays long regardless, other traffic is filling the
    queue. Slowing down would then only shrink our share, so pacing is paused.
    """

    def __init__(self) -> None:
        self.rate = math.inf  # bytes per second; infinity means no pacing
        self._long = 0  # consecutive samples with a long queueing delay
        self._more = 1.0  # rate multiplier accumulated from samples with an empty queue
        self._rest_until = -math.inf
        self._least = math.inf  # lowest rate since the last call of ``was_bottleneck``

    def was_limit(self, sent_rate: float) -> bool:
        """Return whether pacing limited the throughput to ``sent_rate`` (bytes/s) since the last call."""
        min_rate, self._least = self._least, self.rate
        return sent_rate >= NEARLY * min_rate

    def step(self, now: float, queue_s: float, measured: float, *, waits: bool, largest: int = 0) -> None:
        """Update the rate from one uplink sample.

        ``queue_s`` is the queueing delay. ``measured`` is the uplink's bandwidth in bytes per second, or 0 if
        it is unknown. ``backlogged`` is True if chunks are still queued. ``largest_chunk`` is the size in
        bytes of the largest chunk that was sent recently.
        """
        if measured:  # A chunk is sent in one burst, so on average half of it sits in the queue.
            queue_s -= min(max(largest / 2 / measured - EMPTY_S, 0.0), queue_s)
        # While pacing is paused, our own chunks cause the long delay, so those samples do not count.
        self._long = self._long + 1 if queue_s >= LONG_S and now >= self._rest_until else 0
        if self._long > PATIENCE:
            self._long = 0
            self._rest_until = now + REST_S
        if not measured or now < self._rest_until:
            self.rate = self._least = math.inf
            return
        if queue_s > QUEUE_S:
            self._more = max(self._more / GROWTH**2, 1.0)
        elif queue_s <= EMPTY_S and waits:
            self._more = min(self._more * GROWTH, MOST_MORE)
        fraction = min(max((queue_s - SHORT_S) / (LONG_S - SHORT_S), 0.0), 1.0)
        self.rate = measured * self._more * (FASTER + (SLOWER - FASTER) * fraction)
        self._least = min(self._least, self.rate)


LOOK_S = 0.005  # how often the kernel's TCP statistics are polled while chunks are queued
# A lane accepts a chunk if its backlog is within the larger of these limits, which last until the next poll.
AHEAD_S = 0.01
AHEAD_BYTES = 32 << 10
ARRIVES_S = 0.003  # Data passed to ZeroMQ is assumed to have reached the kernel after this long.
COPIED_BYTES = 256 << 10  # Payloads up to this size are copied, which is faster than zero-copy tracking.
UNKNOWN = 1e9  # assumed rate in bytes per second of a lane for which the kernel reports none
# Called when a queued chunk is sent. Returns its (header frame, payload).
LateFrames: TypeAlias = Callable[[], tuple[bytes, Any]]
_marks = cycle(range(FIRST_MARK, 1 << 15))


class ChunkConnection:
    """One lane to a peer, with estimates of its backlog and throughput.

    ``route`` is the routing id that precedes each message if the socket is a ROUTER. ``tag`` identifies the
    lane's TCP connection (see ``meter.FIRST_TAG``).
    """

    __slots__ = ("flying", "fresh", "given_at", "mark", "rate", "route", "socket", "waiting")

    def __init__(self, sock: ZmqSocket, route: bytes = b"") -> None:
        self.socket = sock
        self.route = route
        self.mark = next(_marks)
        # Bytes that the kernel has not sent yet, and bytes that ZeroMQ may not have passed to the kernel yet.
        self.waiting = self.fresh = 0
        self.flying = 0  # bytes sent but not yet acknowledged
        self.given_at = 0.0
        self.rate = 0.0  # bytes per second; 0 if unknown

    def look(self, fd: int | None, now: float) -> None:
        """Refresh the estimates from the kernel. ``fd`` is None if the descriptor is not known yet."""
        self.rate = 0.0
        info = None if fd is None else tcp_info(fd)
        if info is not None:
            self.waiting = info.waiting
            self.flying = info.unacked * info.mss
            self.rate = max(min(info.pacing, info.window * info.mss * 1e6 / max(info.rtt_us, 1)), 1.0)
            if now - self.given_at > ARRIVES_S:
                self.fresh = 0

    def send(self, head: bytes, payload: Any, now: float) -> None:
        """Send a chunk. Raises ``zmq.Again`` if the queue is full, or ``ZMQError`` if the lane closed."""
        if self.route:
            first(self.socket, self.route, AND_MORE)
            self.socket.send(head, AND_MORE)
        else:
            first(self.socket, head, AND_MORE)
        self.socket.send(payload, zmq.NOBLOCK, copy=len(payload) <= COPIED_BYTES)
        self.fresh += len(payload)
        self.given_at = now

    def takes_s(self, size: int) -> float:
        """Estimate how long this lane needs to send its backlog plus ``size`` bytes."""
        return (self.waiting + self.fresh + size) / (self.rate or UNKNOWN)

    @property
    def free(self) -> bool:
        return self.waiting + self.fresh <= max(AHEAD_BYTES, (self.rate or UNKNOWN) * AHEAD_S)


def choose(connections: Sequence[ChunkConnection], size: int, queued: int) -> ChunkConnection | None:
    """Choose the lane for a chunk of ``size`` bytes, or return None if the chunk should wait.

    The first choice is the lane that would deliver the chunk soonest. If that lane is full, another one is
    used only if it would deliver the chunk before all lanes together could deliver the whole backlog, which
    includes the ``queued`` bytes in the scheduler.
    """
    best = min(connections, key=lambda lane: lane.takes_s(size))
    if best.free:
        return best
    backlog = queued + sum(lane.waiting + lane.fresh for lane in connections)
    drain_time_s = backlog / sum(lane.rate or UNKNOWN for lane in connections)
    others = [lane for lane in connections if lane.free and lane.takes_s(size) <= drain_time_s]
    return min(others, key=lambda lane: lane.takes_s(size), default=None)


class ChunkConnections:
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
        self.all: list[ChunkConnection] = []
        self.size = 0  # total size of the queued chunks
        self.lost = 0  # flow-control cost of dropped chunks that has not been reported to the core yet
        self.saved = 0  # bytes saved by compressing chunks after they were queued
        # Entries are (priority, insertion number, flow-control cost, header frame, payload, frame builder).
        self._heap: list[tuple[int, int, int, bytes, Any, LateFrames | None]] = []
        self._count = count()
        self._looked_at = -math.inf

    @property
    def waits(self) -> bool:
        return bool(self._heap)

    @property
    def order(self) -> tuple[int, int]:
        """Sort key among peers: oldest operation first, then largest backlog, so that all finish together."""
        return self._heap[0][0], -self.size

    def put(
        self, priority: int, head: bytes, payload: Any, cost: int = 0, late: LateFrames | None = None
    ) -> None:
        """Queue a chunk. Lower ``priority`` values are sent first. ``cost`` is its flow-control cost."""
        heappush(self._heap, (priority, next(self._count), cost, head, payload, late))
        self.size += len(payload)

    def look(self, fds: Mapping[int, int], now: float) -> None:
        """Refresh the estimates of all lanes. ``fds`` maps lane tags to file descriptors."""
        if now - self._looked_at >= LOOK_S / 2:
            self._looked_at = now
            for lane in self.all:
                lane.look(fds.get(lane.mark), now)

    def leave(self, now: float, mark_dirty: Callable[[ZmqSocket], None] = lambda socket: None) -> int:
        """Send the next chunk if a lane has capacity. Return the number of bytes sent, or 0 if none.

        ``mark_dirty`` is called with the socket before it is used (see ``Sockets.mark_dirty``).
        """
        connections = [lane for lane in self.all if lane.rate] or self.all
        size = len(self._heap[0][4])
        chosen = choose(connections, size, self.size) if connections else None
        if chosen is None:
            return 0
        priority, number, cost, head, payload, build_frames = heappop(self._heap)
        self.size -= size
        if build_frames is not None:
            head, payload = build_frames()
            self.saved += size - len(payload)
        mark_dirty(chosen.socket)
        try:
            chosen.send(head, payload, now)
        except zmq.Again:
            self.lost += cost
            raise
        except zmq.ZMQError:
            self.all.remove(chosen)
            if self.all:
                heappush(self._heap, (priority, number, cost, head, payload, None))
                self.size += len(payload)
            else:
                self.clear()  # The peer will request the missing chunks again.
            return 0
        return len(payload)

    def forget(self, priorities: set[int]) -> None:
        """Drop the queued chunks that have one of ``priorities``."""
        kept = [chunk for chunk in self._heap if chunk[0] not in priorities]
        if len(kept) < len(self._heap):
            self.lost += sum(chunk[2] for chunk in self._heap) - sum(chunk[2] for chunk in kept)
            self.size = sum(len(chunk[4]) for chunk in kept)
            heapify(kept)
            self._heap = kept

    def clear(self) -> None:
        self.all.clear()
        self._heap.clear()
        self.size = self.lost = 0  # A new connection starts with a fresh flow-control window.


THIN_BPS = 600e6  # On faster uplinks, saving a sixth of the bytes is not worth the CPU time on both sides.
LEAST_BYTES = 4 << 10
RECENT = 64  # Compressed chunks are cached because a result is sent to all machines, one after the other.
REST = 32  # After an incompressible chunk, this many chunks of the same element width are not compressed.


def is_thin(rate: float, rtt_s: float = 0.0, *, rough: bool = False) -> bool:
    """Return whether compression is worthwhile on an uplink of ``rate`` bits per second (0 if unknown).

    Measuring an uplink takes seconds, and small tensors never yield a measurement. Until there is one, any
    path that leaves the LAN counts as slow, judging by ``rtt_s``. The same applies if lossy, high-latency
    paths (``lossy``) have kept the uplink from being saturated.
    """
    if not rate or (rough and rate == PLENTY_BPS):
        return rtt_s >= CLOSE_S
    return rate < THIN_BPS


def _width(name: str) -> int:
    """Return the size in bytes of one float of the named dtype, or 0 if the dtype is not compressed."""
    dtype = DTYPES[name]
    width = dtype.itemsize // 2 if dtype.kind == "complex" else dtype.itemsize
    return width if dtype.kind in ("float", "half", "complex") and width in WIDTHS else 0


_WIDTH = {name: _width(name) for name in DTYPES}
_WIDTH_OF_MARK = {mark_of(name): width for name, width in _WIDTH.items()}


class Compressor:
    """Losslessly compresses floating-point chunks (see ``wire.frames``), and caches recent results."""

    def __init__(self) -> None:
        self.allowed = True
        self._recent: dict[tuple[Any, ...], bytes] = {}
        self._rest: dict[int, int] = {}  # element width -> number of chunks still to be sent uncompressed

    def pack(self, header: ChunkHeader, payload: Any, dtype: str | None) -> tuple[Any, int]:
        """Return (data to send, element width in bytes). The width is 0 if the data is not compressed.

        ``dtype`` is None for point-to-point messages, whose header encodes the dtype.
        """
        width = _WIDTH_OF_MARK.get(header.descriptor[4:], 0) if dtype is None else _WIDTH[dtype]
        if not width or header.size < LEAST_BYTES or not self.allowed:
            return payload, 0
        compressed = self._recent.get(header[:5])
        if compressed is None:
            to_skip = self._rest.get(width, 0)
            if to_skip:
                self._rest[width] = to_skip - 1
                return payload, 0
            compressed = pack(memoryview(payload), width)
            if compressed is None:
                self._rest[width] = REST
                return payload, 0
            self._recent[header[:5]] = compressed
            if len(self._recent) > RECENT:
                del self._recent[next(iter(self._recent))]
        return compressed, width

    def forget(self) -> None:
        self._recent.clear()


OpKey: TypeAlias = tuple[bytes, int]  # (group id, operation number)
BURST_S = 0.02  # maximum burst size, as transmission time at the pacing rate
GAP_S = 0.001  # minimum time between two dispatch rounds, because chunks are queued by the dozen
IDLE_S = 1.0
"""If nothing was sent for this long, a machine with no data in flight is sent a chunk regardless of pacing.
After an outage, the estimated rate may be far too low."""
REMEMBERED = 1024  # No more operations than this are in flight at once.


class SendScheduler:
    """Queues outgoing chunks and paces them with a token bucket at about the uplink's bandwidth.

    Sending faster would only fill the uplink's queue. In a full queue, low-latency connections get more
    bandwidth than high-latency ones, which then finish last, and a connection that sends a large burst loses
    hundreds of packets. ``mark_dirty`` is called with each socket before it is used.
    """

    def __init__(self, stats: Counters, mark_dirty: Callable[[ZmqSocket], None]) -> None:
        self.due = math.inf  # when to call ``dispatch`` next
        self.uplink_rate: Callable[[], float] = lambda: 0.0  # bits per second; 0 if unknown
        self.uplink = UplinkMeter()
        self.uplink.waits = self.waits
        self.stats = stats
        self.used = mark_dirty
        self.pacer = Pacer()
        self._waiting: set[ChunkConnections] = set()
        # Operations are numbered in the order of their first chunk, so that older ones are sent first.
        self._ops: dict[OpKey, int] = {}
        self._dropped = False  # whether a full lane dropped a chunk since the last ``drop_chunks``
        self._count = count()
        # The token bucket: the bytes that may be sent, and when that number was last updated.
        self._room = 0.0
        self._at = 0.0
        self._left_at = 0.0  # when the last chunk was sent
        self._largest = 0
        """Size of the largest chunk sent since the last sample. If none was sent, the previous value is kept,
        because one chunk can occupy the uplink for several samples."""
        self._counted = False  # whether a sample has already used that size

    def put(
        self,
        peer: ChunkConnections,
        op: OpKey,
        head: bytes,
        payload: Any,
        now: float,
        cost: int = 0,
        late: LateFrames | None = None,
    ) -> bool:
        """Queue a chunk for paced sending. See ``ChunkConnections.put`` for the arguments.

        Returns False if the caller must send the chunk directly, because the peer is on the LAN or the meter
        has not found any of its lanes yet.
        """
        known = any(lane.mark in self.uplink.marks for lane in peer.all)
        if not known or self.uplink.apart(peer.host):
            return False
        priority = self._ops.get(op)
        if priority is None:
            priority = self._ops[op] = next(self._count)
            if len(self._ops) > REMEMBERED:
                del self._ops[next(iter(self._ops))]
        peer.put(priority, head, payload, cost, late)
        self._waiting.add(peer)
        if now - self._at >= GAP_S:
            self.let_go(now)
        else:
            self.due = min(self.due, self._at + GAP_S)
        return True

    def let_go(self, now: float) -> None:
        """Send as many queued chunks as the pacing rate and the lanes' capacity allow."""
        rate = self.pacer.rate
        tokens = self._room + rate * (now - self._at)
        self._room = min(tokens, rate * BURST_S) if rate < math.inf else math.inf
        self._at = now
        self._waiting = {peer for peer in self._waiting if peer.waits}  # Some links may have been closed.
        eligible = set(self._waiting)
        if self._room <= 0 and now - self._left_at >= IDLE_S:
            eligible = {peer for peer in self._waiting if self._is_idle(peer, now)}
            self._room = 1.0 if eligible else self._room
        while eligible and self._room > 0:
            peer = min(eligible, key=lambda peer: peer.order)
            peer.look(self.uplink.marks, now)
            size = self._leave(peer, now)
            self._room -= size
            if size:
                self._left_at = now
                self._largest = size if self._counted else max(self._largest, size)
                self._counted = False
            if not size or not peer.waits:
                eligible.discard(peer)
        self._waiting = {peer for peer in self._waiting if peer.waits}
        if self._waiting and self._room <= 0:
            self.due = now + min(max(-self._room / rate, GAP_S), IDLE_S)
        else:
            self.due = now + LOOK_S if self._waiting else math.inf

    def _is_idle(self, peer: ChunkConnections, now: float) -> bool:
        peer.look(self.uplink.marks, now)
        return not any(lane.waiting or lane.flying for lane in peer.all)

    def steer(self, now: float) -> None:
        """Update the pacing rate from the latest uplink sample."""
        # Chunks that are already queued stay paced, even if their machine has turned out to be on the LAN.
        uplink = self.uplink
        paced = self.waits()
        acked = {
            host: nbytes for host, nbytes in uplink.took.items() if host in paced or not uplink.apart(host)
        }
        if max(acked.values(), default=0) >= SOME:
            queue_s = min((queue_s for host, queue_s in uplink.queues.items() if host in acked), default=0.0)
            rate = self.uplink_rate()
            measured = rate / 8 if rate < PLENTY_BPS else 0.0
            self.pacer.step(now, queue_s, measured, waits=bool(self._waiting), largest=self._largest)
            self._counted = True
            if self._waiting:
                self.due = min(self.due, now + GAP_S)  # The rate may have changed.

    def forget(self, gid: bytes, seq: int | None = None) -> bool:
        """Drop the queued chunks of an operation, or of the whole group if ``seq`` is None.

        Returns False if it is certain that no chunk has been dropped since the last call.
        """
        dropped, self._dropped = self._dropped, False
        if not self._waiting:
            return dropped
        priorities = {priority for op, priority in self._ops.items() if op[0] == gid and seq in (None, op[1])}
        for peer in self._waiting:
            peer.forget(priorities)
        return True

    def _leave(self, peer: ChunkConnections, now: float) -> int:
        try:
            return peer.leave(now, self.used)
        except zmq.Again:
            self.stats.drops += 1
            self._dropped = True
            return 1

    def waits(self) -> set[str]:
        """Return the addresses of the machines for which chunks are queued."""
        return {peer.host for peer in self._waiting}
