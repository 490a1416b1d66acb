"""Which chunk leaves when, by which connection, and whether packed."""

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

# so many times the uplink's rate leaves while its queue is short, and long
FASTER = 1.1
SLOWER = 0.7
# queues in time on the uplink: a change shows late, so changes are small
SHORT_S = 0.005
LONG_S = 0.08
EMPTY_S = 0.015
GROWTH = 1.03
MOST_MORE = 16.0
"""After every reading with so short a queue, while chunks wait, so many times more leaves: the uplink may
take more than is known. So many times more at most: connections may be the limit."""
PATIENCE = 12  # after so many readings in which the queue stays long, it is somebody else's
REST_S = 5.0  # for so long, connections are left to fight for their part
NEARLY = 0.9  # what left at this part of the pace was held up by it, not by the uplink


class Pacer:
    """How fast chunks leave a machine: as fast as its uplink takes them, and hardly faster. Pure.

    What is known of the uplink may be wrong, and its queue tells: it shows in the round trips of what waits
    there. The longer it is, the less leaves, as with TCP Vegas (Brakmo & Peterson 1995) and LEDBAT (RFC
    6817). Where that does not help for long, somebody else fills the queue: who holds back would only get
    less.
    """

    def __init__(self) -> None:
        self.rate = math.inf  # bytes per second; infinity: as fast as connections take them
        self._long = 0  # readings in a row with a long queue
        self._more = 1.0  # what readings with a short one have added
        self._rest_until = -math.inf
        self._least = math.inf  # the slowest pace since somebody asked

    def was_limit(self, left: float) -> bool:
        """Whether no more than ``left`` bytes per second could leave, since the last call."""
        least, self._least = self._least, self.rate
        return left >= NEARLY * least

    def step(self, now: float, queue_s: float, measured: float, *, waits: bool, largest: int = 0) -> None:
        """Take in a reading of the uplink.

        ``queue_s``: how long its queue is; ``measured``: bytes per second that it is known to take, 0 where
        nothing is; ``waits``: whether chunks still wait; ``largest``: bytes of the largest that left of late.
        """
        if measured:  # a chunk leaves in one go, and on average half of it stands in the queue
            queue_s -= min(max(largest / 2 / measured - EMPTY_S, 0.0), queue_s)
        # While nothing is held back our own chunks make the queue long.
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
        part = min(max((queue_s - SHORT_S) / (LONG_S - SHORT_S), 0.0), 1.0)
        self.rate = measured * self._more * (FASTER + (SLOWER - FASTER) * part)
        self._least = min(self._least, self.rate)


LOOK_S = 0.005  # how often the kernel is asked while chunks wait
# may wait at a connection, the larger one: enough till the next look
AHEAD_S = 0.01
AHEAD_BYTES = 32 << 10
ARRIVES_S = 0.003  # what was handed to ZeroMQ has reached the kernel after this long
COPIED_BYTES = 256 << 10  # smaller ones are copied: to hear from ZeroMQ that one has left takes longer
UNKNOWN = 1e9  # bytes per second that a connection is taken for where the kernel tells of none
LateFrames: TypeAlias = Callable[[], tuple[bytes, Any]]  # called when a chunk leaves, for both of its frames
_marks = cycle(range(FIRST_MARK, 1 << 15))


class ChunkConnection:
    """``route`` begins every message where the socket is a ROUTER. ``mark``: see ``meter.FIRST_MARK``."""

    __slots__ = ("flying", "fresh", "given_at", "mark", "rate", "route", "socket", "waiting")

    def __init__(self, sock: ZmqSocket, route: bytes = b"") -> None:
        self.socket = sock
        self.route = route
        self.mark = next(_marks)
        self.waiting = self.fresh = 0  # bytes that the kernel has not sent; or may not have got
        self.flying = 0  # bytes that the kernel has sent and nobody has acknowledged
        self.given_at = 0.0
        self.rate = 0.0  # bytes per second; 0: not known

    def look(self, fd: int | None, now: float) -> None:
        """Ask the kernel how the connection does; ``fd``: None where that is not known yet."""
        self.rate = 0.0
        info = None if fd is None else tcp_info(fd)
        if info is not None:
            self.waiting = info.waiting
            self.flying = info.unacked * info.mss
            self.rate = max(min(info.pacing, info.window * info.mss * 1e6 / max(info.rtt_us, 1)), 1.0)
            if now - self.given_at > ARRIVES_S:
                self.fresh = 0

    def send(self, head: bytes, payload: Any, now: float) -> None:
        """``zmq.Again``: the queue is full; another ``ZMQError``: the connection has gone."""
        if self.route:
            first(self.socket, self.route, AND_MORE)
            self.socket.send(head, AND_MORE)
        else:
            first(self.socket, head, AND_MORE)
        self.socket.send(payload, zmq.NOBLOCK, copy=len(payload) <= COPIED_BYTES)
        self.fresh += len(payload)
        self.given_at = now

    def takes_s(self, size: int) -> float:
        return (self.waiting + self.fresh + size) / (self.rate or UNKNOWN)

    @property
    def free(self) -> bool:
        return self.waiting + self.fresh <= max(AHEAD_BYTES, (self.rate or UNKNOWN) * AHEAD_S)


def choose(connections: Sequence[ChunkConnection], size: int, queued: int) -> ChunkConnection | None:
    """The connection for a chunk of ``size`` bytes, of ``queued`` that wait; None: it had better wait.

    The one that delivers it first; where that has no room, another one that delivers it before all together
    would have delivered everything.
    """
    best = min(connections, key=lambda each: each.takes_s(size))
    if best.free:
        return best
    ahead = queued + sum(each.waiting + each.fresh for each in connections)
    all_s = ahead / sum(each.rate or UNKNOWN for each in connections)
    others = [each for each in connections if each.free and each.takes_s(size) <= all_s]
    return min(others, key=lambda each: each.takes_s(size), default=None)


class ChunkConnections:
    """The connections for chunks to one peer, and the chunks that none of them has taken yet.

    Connections over one path differ: one has just lost a packet, and the congestion control of another thinks
    little of the path and will for seconds. Dealt out in turn, chunks would wait on the slowest one while the
    others have nothing to do. So they wait here, and leave as connections have room, by the one that delivers
    them first: "earliest completion first", known from multipath TCP (Lim et al. 2017). ``host``: the peer's
    address.
    """

    def __init__(self, host: str) -> None:
        self.host = host
        self.all: list[ChunkConnection] = []
        self.size = 0  # bytes that wait
        self.lost = 0  # what dropped chunks cost of the peer's window, since somebody took note
        self.saved = 0  # bytes by which chunks were shorter when they left than when they came
        self._heap: list[tuple[int, int, int, bytes, Any, LateFrames | None]] = []
        self._count = count()
        self._looked_at = -math.inf

    @property
    def waits(self) -> bool:
        return bool(self._heap)

    @property
    def order(self) -> tuple[int, int]:
        """Whose turn it is: older ops first; of one op, who is owed most, so that all end together."""
        return self._heap[0][0], -self.size

    def put(
        self, rank: int, head: bytes, payload: Any, cost: int = 0, late: LateFrames | None = None
    ) -> None:
        """Have a chunk wait; those of lower ``rank`` leave first. ``cost``: see ``lost``."""
        heappush(self._heap, (rank, next(self._count), cost, head, payload, late))
        self.size += len(payload)

    def look(self, fds: Mapping[int, int], now: float) -> None:
        """Ask how the connections do; ``fds``: their descriptors by their marks."""
        if now - self._looked_at >= LOOK_S / 2:
            self._looked_at = now
            for each in self.all:
                each.look(fds.get(each.mark), now)

    def leave(self, now: float, used: Callable[[ZmqSocket], None] = lambda socket: None) -> int:
        """Hand one chunk over, if there is room, and return its size. ``used``: see ``Sockets.used``."""
        connections = [each for each in self.all if each.rate] or self.all
        size = len(self._heap[0][4])
        taker = choose(connections, size, self.size) if connections else None
        if taker is None:
            return 0
        rank, number, cost, head, payload, late = heappop(self._heap)
        self.size -= size
        if late is not None:
            head, payload = late()
            self.saved += size - len(payload)
        used(taker.socket)
        try:
            taker.send(head, payload, now)
        except zmq.Again:
            self.lost += cost
            raise
        except zmq.ZMQError:
            self.all.remove(taker)
            if self.all:
                heappush(self._heap, (rank, number, cost, head, payload, None))
                self.size += len(payload)
            else:
                self.clear()  # the peer will ask for what it lacks
            return 0
        return len(payload)

    def forget(self, ranks: set[int]) -> None:
        kept = [chunk for chunk in self._heap if chunk[0] not in ranks]
        if len(kept) < len(self._heap):
            self.lost += sum(chunk[2] for chunk in self._heap) - sum(chunk[2] for chunk in kept)
            self.size = sum(len(chunk[4]) for chunk in kept)
            heapify(kept)
            self._heap = kept

    def clear(self) -> None:
        self.all.clear()
        self._heap.clear()
        self.size = self.lost = 0  # a new connection has a window of its own


THIN_BPS = 600e6  # on faster uplinks a sixth of the time is worth less than the CPU of both sides
LEAST_BYTES = 4 << 10
RECENT = 64  # packed chunks that are remembered: an outcome goes to all machines, one after the other
REST = 32  # chunks of numbers as wide that go as they are after one that packing did not make shorter


def is_thin(rate: float, rtt_s: float = 0.0, *, rough: bool = False) -> bool:
    """Whether a path from an uplink of ``rate`` bits per second (0: not known) is worth packing for.

    To measure an uplink takes seconds, and small tensors never tell: until then a path that leaves the LAN
    counts as thin. So it does where long and lossy paths (``rough``) have kept the uplink from filling.
    """
    if not rate or (rough and rate == PLENTY_BPS):
        return rtt_s >= CLOSE_S
    return rate < THIN_BPS


def _width(name: str) -> int:
    dtype = DTYPES[name]
    width = dtype.itemsize // 2 if dtype.kind == "complex" else dtype.itemsize
    return width if dtype.kind in ("float", "half", "complex") and width in WIDTHS else 0


_WIDTH = {name: _width(name) for name in DTYPES}
_WIDTH_OF_MARK = {mark_of(name): width for name, width in _WIDTH.items()}


class Compressor:
    """Packs floats (``wire.frames``) for thin uplinks, while it pays; remembers what it has packed."""

    def __init__(self) -> None:
        self.allowed = True
        self._recent: dict[tuple[Any, ...], bytes] = {}
        self._rest: dict[int, int] = {}

    def pack(self, header: ChunkHeader, payload: Any, dtype: str | None) -> tuple[Any, int]:
        """What to send, and its width. ``dtype``: None for messages between ranks, whose headers tell it."""
        width = _WIDTH_OF_MARK.get(header.descriptor[4:], 0) if dtype is None else _WIDTH[dtype]
        if not width or header.size < LEAST_BYTES or not self.allowed:
            return payload, 0
        packed = self._recent.get(header[:5])
        if packed is None:
            rest = self._rest.get(width, 0)
            if rest:
                self._rest[width] = rest - 1
                return payload, 0
            packed = pack(memoryview(payload), width)
            if packed is None:
                self._rest[width] = REST
                return payload, 0
            self._recent[header[:5]] = packed
            if len(self._recent) > RECENT:
                del self._recent[next(iter(self._recent))]
        return packed, width

    def forget(self) -> None:
        self._recent.clear()


OpKey: TypeAlias = tuple[bytes, int]  # group and number
BURST_S = 0.02  # what may leave at once, in time on the uplink
GAP_S = 0.001  # least time between two looks at what may leave: chunks come by the dozen
IDLE_S = 1.0
"""With nothing under way for so long, a machine gets a chunk whatever is thought of the uplink: after an
outage that may be far too little."""
REMEMBERED = 1024  # ops; more are not under way at once


class SendScheduler:
    """Chunks on their way out: they leave about as fast as this machine's uplink takes them.

    Faster, they would only fill its queue. There the connections of near machines get more than those of far
    ones, which then end last; and one that carries much at once loses hundreds of packets. ``used`` is told
    of every socket before something is done with it.
    """

    def __init__(self, stats: Counters, used: Callable[[ZmqSocket], None]) -> None:
        self.due = math.inf  # when to call ``let_go`` next
        self.uplink_rate: Callable[[], float] = lambda: 0.0  # bits per second; 0: not known
        self.uplink = UplinkMeter()
        self.uplink.waits = self.waits
        self.stats = stats
        self.used = used
        self.pacer = Pacer()
        self._waiting: set[ChunkConnections] = set()
        self._ops: dict[OpKey, int] = {}  # by their first chunks: what is left of old ones goes first
        self._dropped = False  # whether a connection's queue was full since the last ``forget``
        self._count = count()
        # bytes that may leave, and when that was right
        self._room = 0.0
        self._at = 0.0
        self._left_at = 0.0  # when a chunk last left
        self._largest = 0
        self._counted = False
        """Bytes of the largest chunk that left since the last reading, or of the last one before;
        and whether a reading has taken note of it. It may be on the uplink for several."""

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
        """False: it need not wait, or nothing is known there yet. ``cost``, ``late``: see its ``put``."""
        known = any(each.mark in self.uplink.marks for each in peer.all)
        if not known or self.uplink.apart(peer.host):
            return False
        born = self._ops.get(op)
        if born is None:
            born = self._ops[op] = next(self._count)
            if len(self._ops) > REMEMBERED:
                del self._ops[next(iter(self._ops))]
        peer.put(born, head, payload, cost, late)
        self._waiting.add(peer)
        if now - self._at >= GAP_S:
            self.let_go(now)
        else:
            self.due = min(self.due, self._at + GAP_S)
        return True

    def let_go(self, now: float) -> None:
        """Hand over the chunks for which there is room."""
        rate = self.pacer.rate
        room = self._room + rate * (now - self._at)
        self._room = min(room, rate * BURST_S) if rate < math.inf else math.inf
        self._at = now
        self._waiting = {peer for peer in self._waiting if peer.waits}  # some may have been closed
        able = set(self._waiting)
        if self._room <= 0 and now - self._left_at >= IDLE_S:
            able = {peer for peer in self._waiting if self._is_idle(peer, now)}
            self._room = 1.0 if able else self._room
        while able and self._room > 0:
            peer = min(able, key=lambda peer: peer.order)
            peer.look(self.uplink.marks, now)
            size = self._leave(peer, now)
            self._room -= size
            if size:
                self._left_at = now
                self._largest = size if self._counted else max(self._largest, size)
                self._counted = False
            if not size or not peer.waits:
                able.discard(peer)
        self._waiting = {peer for peer in self._waiting if peer.waits}
        if self._waiting and self._room <= 0:
            self.due = now + min(max(-self._room / rate, GAP_S), IDLE_S)
        else:
            self.due = now + LOOK_S if self._waiting else math.inf

    def _is_idle(self, peer: ChunkConnections, now: float) -> bool:
        peer.look(self.uplink.marks, now)
        return not any(each.waiting or each.flying for each in peer.all)

    def steer(self, now: float) -> None:
        # what waits here is paced, also once its machine is apart
        uplink = self.uplink
        paced = self.waits()
        took = {at: nbytes for at, nbytes in uplink.took.items() if at in paced or not uplink.apart(at)}
        if max(took.values(), default=0) >= SOME:
            queue_s = min((queue_s for m, queue_s in uplink.queues.items() if m in took), default=0.0)
            rate = self.uplink_rate()
            measured = rate / 8 if rate < PLENTY_BPS else 0.0
            self.pacer.step(now, queue_s, measured, waits=bool(self._waiting), largest=self._largest)
            self._counted = True
            if self._waiting:
                self.due = min(self.due, now + GAP_S)  # the pace may be another one now

    def forget(self, gid: bytes, seq: int | None = None) -> bool:
        """An op is over, or all of its group: drop what waits of it. False: nothing did at all."""
        dropped, self._dropped = self._dropped, False
        if not self._waiting:
            return dropped
        over = {born for op, born in self._ops.items() if op[0] == gid and seq in (None, op[1])}
        for peer in self._waiting:
            peer.forget(over)
        return True

    def _leave(self, peer: ChunkConnections, now: float) -> int:
        try:
            return peer.leave(now, self.used)
        except zmq.Again:
            self.stats.drops += 1
            self._dropped = True
            return 1

    def waits(self) -> set[str]:
        return {peer.host for peer in self._waiting}
