"""Measures this machine's uplink from the other peers' acknowledgments. Performs no I/O.

A *stream* is one connection, which delivers in order. A *mark* is a small message that the receiver
acknowledges at once. Each chunk is sent between two marks, so the time between their acknowledgments is the
time that the path needed for the chunk, as in packet-pair probing (Keshav 1991). Flow-control credits cannot
serve this purpose: a credit covers 4 MiB, which takes a slow link many seconds.

A chunk may take many samples to arrive. Its bytes are therefore spread over past samples once it has been
acknowledged, and a sample is evaluated only when every chunk that was in transit during it has arrived.

Marks on the control connection do not wait behind large chunks in this machine's buffers. The increase in
their round-trip time (RTT) is the queueing delay in the network, by which the scheduler adjusts its pacing.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Container
from dataclasses import dataclass, field
from itertools import count
from typing import Any, NamedTuple, TypeAlias

from frogzmq.fabric.daemon.bandwidth.measurement import SATURATED_DELAY_S, Sample
from frogzmq.fabric.daemon.bandwidth.meter import (
    MIN_BUSY_FRACTION,
    RECENT_RECEIVER_S,
    SAMPLE_INTERVAL_S,
    LaneState,
    Meter,
)

StreamId: TypeAlias = int | str

BACK_TO_BACK_S = 0.002  # A mark that was sent this recently also marks the start of the next chunk.
# A stream with unacknowledged marks gets another one after this long, in case a reconnect has lost them.
REPEAT_MARK_S = 1.0
MAX_PENDING_MARKS = 4096  # per stream; the flow-control window limits the marks of chunks to about as many
OUTAGE_S = 2.5  # If a machine acknowledges no mark for this long, its chunks' timing is not used.
STALLED_S = 120.0  # A chunk that has been in transit for this long counts as lost.
MAX_UNSETTLED_SAMPLES = 2048
# The queueing delay is the minimum of this many RTTs, because a busy receiver answers some marks late.
NUM_RECENT_RTTS = 3
# A machine on the LAN is paced only after this many delayed replies in a row. Fewer can mean that its CPU is
# busy, and paced chunks would load it further, because they cannot use the AES port.
NUM_SUSTAINED_RTTS = 20
RATE_DECAY = 0.75  # weight of the earlier chunks in a stream's rate
INITIAL_LANE_RATE = 1e6  # bytes per second, assumed until a chunk has been acknowledged
# A lane may have one chunk in flight, plus this multiple of its rate times (minimum RTT + ``ACK_DELAY_S``).
WINDOW_GAIN = 2.0
ACK_DELAY_S = 0.03


class _Mark(NamedTuple):
    number: int
    sent_at: float
    nbytes: int  # size of the chunk just before it, or 0


@dataclass(slots=True)
class _Stream:
    host: str
    is_control: bool
    marks: deque[_Mark] = field(default_factory=deque)  # not acknowledged yet, oldest first
    pending_bytes: int = 0  # their total ``nbytes``
    last_chunk_bytes: int = 0
    marked_at: float = -math.inf
    acked_at: float = -math.inf
    recent_bytes: int = 0  # acknowledged since the last sample
    interrupted: bool = False  # whether an outage has delayed the chunk that is in transit
    # Decaying sums over the acknowledged chunks
    timed_bytes: float = 0.0
    timed_s: float = 0.0

    @property
    def rate(self) -> float:
        """Bytes per second while a chunk is in transit, or 0 if unknown."""
        return self.timed_bytes / max(self.timed_s, 0.001)

    @property
    def waiting_since(self) -> float:
        """When the oldest pending mark became the next one to be acknowledged."""
        return max(self.acked_at, self.marks[0].sent_at)


@dataclass(slots=True)
class _Path:
    """The path to one machine."""

    lanes: dict[StreamId, _Stream] = field(default_factory=dict)
    acked_at: float = -math.inf  # the last acknowledgment on any stream
    used_at: float = -math.inf  # the last sample in which it had chunks queued or in transit
    rtts: deque[float] = field(default_factory=lambda: deque(maxlen=NUM_SUSTAINED_RTTS))


@dataclass(slots=True)
class _Interval:
    """A sample to which acknowledgments may still add bytes. ``end`` is infinite for the current one."""

    start: float
    end: float = math.inf
    scheduled: set[str] = field(default_factory=set)  # machines with chunks in the scheduler throughout
    delays: dict[str, float] = field(default_factory=dict)  # queueing delay per machine
    acked_bytes: Counter[str] = field(default_factory=Counter)
    busy_s: dict[tuple[str, StreamId], float] = field(default_factory=dict)  # time with a chunk in transit


class AckMeter(Meter):
    """A ``Meter`` for systems without TCP statistics. It cannot detect packet loss.

    The caller opens streams, sends a mark for every call of ``mark``, and reports the replies to ``on_ack``.
    """

    def __init__(self) -> None:
        super().__init__()
        self._streams: dict[StreamId, _Stream] = {}
        self._paths: dict[str, _Path] = {}
        self._stream_of_mark: dict[int, StreamId] = {}
        self._numbers = count()
        self._intervals: deque[_Interval] = deque([_Interval(0.0)], MAX_UNSETTLED_SAMPLES)
        self._unmarked_bytes: Counter[str] = Counter()  # sent since the last sample
        self._scheduled: set[str] = set()  # machines with chunks in the scheduler at the last sample
        self._valid_from = -math.inf  # Intervals that start earlier were disturbed by an outage.

    # ------------------------------------------------------------------------------ streams and marks
    def open_stream(self, stream: StreamId, host: str, *, is_control: bool) -> None:
        """Start observing a connection to ``host``, unless it is already observed."""
        if stream not in self._streams:
            self._streams[stream] = _Stream(host, is_control)
            path = self._paths.setdefault(host, _Path())
            if not is_control:
                path.lanes[stream] = self._streams[stream]

    def retain_streams(self, open_streams: Container[StreamId], now: float) -> None:
        """Forget all other streams, because their connections have been closed."""
        for key in [key for key in self._streams if key not in open_streams]:
            stream = self._streams.pop(key)
            self._paths[stream.host].lanes.pop(key, None)
            for mark in stream.marks:
                del self._stream_of_mark[mark.number]
            if stream.pending_bytes:
                self._valid_from = now
        for host in self._paths.keys() - {stream.host for stream in self._streams.values()}:
            del self._paths[host]
            self.rtt_s.pop(host, None)  # The next connection may take another route.

    def needs_start_mark(self, stream: StreamId, now: float) -> bool:
        """Return whether a chunk that is sent now must be preceded by a mark."""
        return now - self._streams[stream].marked_at > BACK_TO_BACK_S

    def mark(self, key: StreamId, nbytes: int, now: float) -> int:
        """Record a mark that follows a chunk of ``nbytes`` (0 for none), and return the mark's number."""
        self.start_sampling(now)
        stream = self._streams[key]
        number = next(self._numbers)
        stream.marks.append(_Mark(number, now, nbytes))
        stream.marked_at = now
        stream.pending_bytes += nbytes
        stream.last_chunk_bytes = nbytes or stream.last_chunk_bytes
        self._stream_of_mark[number] = key
        return number

    def on_unmarked(self, host: str, nbytes: int) -> None:
        """Record a chunk that is sent without marks, because ``host`` is on the LAN."""
        self._unmarked_bytes[host] += nbytes

    def streams_to_probe(self, now: float) -> list[StreamId]:
        """Return the streams on which to send a mark before the next sample."""
        return [key for key, stream in self._streams.items() if self._needs_probe(stream, now)]

    def _needs_probe(self, stream: _Stream, now: float) -> bool:
        if stream.marks:
            return now - stream.marked_at >= REPEAT_MARK_S and len(stream.marks) < MAX_PENDING_MARKS
        return stream.is_control and now - self._paths[stream.host].used_at < RECENT_RECEIVER_S

    def on_ack(self, number: int, now: float, rtt_s: float) -> None:
        """Handle the acknowledgment of a mark, which implies those of the earlier marks on its stream."""
        key = self._stream_of_mark.get(number)
        if key is None:
            return
        stream = self._streams[key]
        path = self._paths[stream.host]
        start = stream.waiting_since
        if now - max(start, path.acked_at) > OUTAGE_S:
            for other in self._streams.values():
                other.interrupted |= other.host == stream.host and other.pending_bytes > 0
        stream.interrupted |= stream.marks[0].number != number  # A reconnect has lost the earlier marks.
        nbytes = 0
        while stream.marks and stream.marks[0].number <= number:
            mark = stream.marks.popleft()
            del self._stream_of_mark[mark.number]
            nbytes += mark.nbytes
        stream.pending_bytes -= nbytes
        stream.recent_bytes += nbytes
        stream.acked_at = path.acked_at = now
        if rtt_s > 0:
            self.rtt_s[stream.host] = min(rtt_s, self.rtt_s.get(stream.host, math.inf))
            if stream.is_control and not nbytes:
                path.rtts.append(rtt_s)
        if stream.interrupted:
            stream.interrupted = False
            self._valid_from = now
        elif nbytes:
            stream.timed_bytes = stream.timed_bytes * RATE_DECAY + nbytes
            stream.timed_s = stream.timed_s * RATE_DECAY + now - start
            self._spread(stream.host, key, nbytes, start, now)

    def _spread(self, host: str, key: StreamId, nbytes: int, start: float, end: float) -> None:
        """Distribute a chunk's bytes evenly over the intervals in which it was in transit."""
        if end <= start:
            self._intervals[-1].acked_bytes[host] += nbytes
            return
        for interval in reversed(self._intervals):
            if interval.end <= start:
                break
            overlap_s = max(min(end, interval.end) - max(start, interval.start), 0.0)
            interval.acked_bytes[host] += round(nbytes * overlap_s / (end - start))
            interval.busy_s[host, key] = interval.busy_s.get((host, key), 0.0) + overlap_s

    # ------------------------------------------------------------------------------ the current state
    @property
    def known_lanes(self) -> Container[Any]:
        return self._streams

    def lane_state(self, tag: int) -> LaneState | None:
        stream = self._streams.get(tag)
        if stream is None:
            return None
        # All lanes to a machine get the same rate. A lane that was slow once would never be tried again.
        rate = max(lane.rate for lane in self._paths[stream.host].lanes.values()) or INITIAL_LANE_RATE
        window = stream.last_chunk_bytes + WINDOW_GAIN * rate * (
            self.rtt_s.get(stream.host, 0.0) + ACK_DELAY_S
        )
        in_flight_bytes = min(stream.pending_bytes, int(window))
        return LaneState(stream.pending_bytes - in_flight_bytes, in_flight_bytes, rate)

    @property
    def progressing_hosts(self) -> frozenset[str]:
        """An open connection loses no data, so these are the machines with an unacknowledged chunk."""
        return frozenset(stream.host for stream in self._in_transit(self.sampled_at))

    def _in_transit(self, now: float) -> list[_Stream]:
        streams = self._streams.values()
        return [
            stream for stream in streams if stream.pending_bytes and now - stream.waiting_since < STALLED_S
        ]

    # ------------------------------------------------------------------------------ samples
    def _begin(self, now: float) -> None:
        self._intervals[-1] = _Interval(now)
        for path in self._paths.values():
            path.rtts.clear()

    def sample(self, now: float) -> float | None:
        in_transit = self._in_transit(now)
        previously_scheduled, self._scheduled = self._scheduled, self.backlogged_hosts()
        backlogged = self._scheduled | {stream.host for stream in in_transit}
        active = backlogged | self._unmarked_bytes.keys()
        active |= {stream.host for stream in self._streams.values() if stream.recent_bytes}
        current = self._intervals[-1]
        current.end = now
        current.scheduled = previously_scheduled & self._scheduled
        current.acked_bytes += self._unmarked_bytes
        self._update_acked_bytes(now - self.sampled_at)
        for host, path in self._paths.items():
            path.used_at = now if host in active else path.used_at
            if len(path.rtts) >= NUM_RECENT_RTTS and now - path.used_at < RECENT_RECEIVER_S:
                current.delays[host] = min(list(path.rtts)[-NUM_RECENT_RTTS:]) - self.rtt_s[host]
                if (
                    len(path.rtts) == NUM_SUSTAINED_RTTS
                    and min(path.rtts) - self.rtt_s[host] >= SATURATED_DELAY_S
                ):
                    self._record_queueing(host, now, now - self.sampled_at)
        self.queue_delay_s = {host: delay_s for host, delay_s in current.delays.items() if host in active}
        self.sampled_at = now
        self._intervals.append(_Interval(now))
        # A chunk's transit begins when the mark before it is acknowledged.
        settled_until = min(
            (stream.waiting_since for stream in in_transit if stream.marks[0].nbytes), default=now
        )
        rate = None
        while rate is None and self._intervals[0].end <= settled_until:
            rate = self._evaluate(self._intervals.popleft())
        self.deadline = now + SAMPLE_INTERVAL_S if active or len(self._intervals) > 1 else math.inf
        return rate

    def _update_acked_bytes(self, elapsed_s: float) -> None:
        """Estimate the bytes that arrived during the last sample, including those of incomplete chunks."""
        self.acked_bytes = dict(self._unmarked_bytes)
        self.total_acked_bytes.update(self._unmarked_bytes)
        self._unmarked_bytes.clear()
        for stream in self._streams.values():
            estimate = min(int(stream.rate * elapsed_s), stream.recent_bytes + stream.pending_bytes)
            self.acked_bytes[stream.host] = self.acked_bytes.get(stream.host, 0) + estimate
            self.total_acked_bytes[stream.host] += stream.recent_bytes
            stream.recent_bytes = 0

    def _evaluate(self, interval: _Interval) -> float | None:
        """Decide like ``UplinkMeter`` whether the uplink was the bottleneck, and add the sample."""
        elapsed_s = interval.end - interval.start
        if interval.start < self._valid_from:
            self._estimator.discard()
            return None
        busy = {
            host for (host, _), busy_s in interval.busy_s.items() if busy_s >= MIN_BUSY_FRACTION * elapsed_s
        }
        backlogged = busy | interval.scheduled
        delays = {host: delay_s for host, delay_s in interval.delays.items() if host in backlogged}
        longest_delay_s = max(delays.values(), default=0.0)
        recent = self._recent_receivers(interval.end, interval.acked_bytes, interval.delays, longest_delay_s)
        is_queued = bool(busy) and all(
            interval.delays.get(host, 0.0) >= SATURATED_DELAY_S for host in recent | busy
        )
        is_bottleneck = is_queued or (bool(backlogged) and recent <= backlogged)
        return self._estimate(Sample(elapsed_s, is_bottleneck, is_queued, interval.acked_bytes, 0, delays))
