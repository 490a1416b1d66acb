"""Measuring the uplink from acknowledgments, with the real scheduler on a simulated link in virtual time."""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass, field

import pytest

from frogzmq.fabric.core.connections.contact import AMPLE_BPS, BandwidthEstimate
from frogzmq.fabric.core.settings import Counters
from frogzmq.fabric.daemon.bandwidth.ack_meter import MAX_PENDING_MARKS, STALLED_S, AckMeter, StreamId
from frogzmq.fabric.daemon.bandwidth.scheduler import Lane, LaneSet, SendScheduler

STEP_S = 0.005
MIB = 1 << 20
SOCKET_WINDOW_BYTES = 1 << 20  # TCP keeps at most this much of one connection in the network


@dataclass
class Receiver:
    """A machine behind the uplink. ``pipes`` hold the [bytes, mark] entries that TCP has not sent yet."""

    host: str
    rtt_s: float = 0.04
    downlink_bps: float = math.inf
    lanes: LaneSet = field(init=False)
    pipes: dict[StreamId, deque[list[float]]] = field(init=False)

    def __post_init__(self) -> None:
        self.lanes = LaneSet(self.host)
        self.lanes.lanes = [Lane(None), Lane(None)]
        self.pipes = {stream: deque() for stream in (self.host, *(lane.tag for lane in self.lanes.lanes))}


class Uplink:
    """A link that connections share equally. Its queue of ``buffer_s`` fills while they have data to send."""

    def __init__(self, bps: float, *receivers: Receiver, buffer_s: float = 0.2, tick_s: float = 0.0) -> None:
        self.bps = bps
        self.receivers = receivers
        self.buffer_s = buffer_s
        self.tick_s = tick_s  # resolution of the sender's clock
        self.time = 100.0
        self.queue_s = 0.0
        self.delivered_bytes = 0.0
        self.measurements: list[float] = []
        self.estimate = BandwidthEstimate()
        self.meter = AckMeter()
        self.scheduler = SendScheduler(Counters(), lambda socket: None, self.meter)
        self.scheduler.send_on_lane = self._send_chunk
        self.scheduler.uplink_rate = lambda: self.estimate.rate
        self.pipes = {stream: pipe for each in receivers for stream, pipe in each.pipes.items()}
        self._replies: dict[StreamId, deque[tuple[float, int]]] = {stream: deque() for stream in self.pipes}
        self._sent_at: dict[int, float] = {}
        for receiver in receivers:
            for stream in receiver.pipes:
                self.meter.open_stream(stream, receiver.host, is_control=stream == receiver.host)

    @property
    def now(self) -> float:
        return self.time // self.tick_s * self.tick_s if self.tick_s else self.time

    def send(self, receiver: Receiver, total_bytes: int, chunk_bytes: int = MIB) -> None:
        self.meter.start_sampling(self.now)
        chunk = bytes(chunk_bytes)
        assert self.scheduler.paces(receiver.lanes)
        for _ in range(total_bytes // chunk_bytes):
            self.scheduler.put(receiver.lanes, (b"", 1), b"", chunk, self.now)

    def _mark(self, stream: StreamId, nbytes: int) -> None:
        number = self.meter.mark(stream, nbytes, self.now)
        self._sent_at[number] = self.time
        self.pipes[stream].append([nbytes, number])

    def _send_chunk(self, lane: Lane, head: bytes, payload: bytes, now: float) -> None:
        if self.meter.needs_start_mark(lane.tag, now):
            self._mark(lane.tag, 0)
        self._mark(lane.tag, len(payload))
        lane.handoff_bytes += len(payload)
        lane.last_send_at = now

    def run(self, seconds: float) -> None:
        for _ in range(round(seconds / STEP_S)):
            self.time += STEP_S
            self._transmit()
            for replies in self._replies.values():
                while replies and replies[0][0] <= self.time:
                    number = replies.popleft()[1]
                    self.meter.on_ack(number, self.now, self.time - self._sent_at.pop(number))
            if self.now >= self.scheduler.deadline:
                self.scheduler.dispatch(self.now)
            if self.now >= self.meter.deadline:
                self._sample()

    def _sample(self) -> None:
        for stream in self.meter.streams_to_probe(self.now):
            self._mark(stream, 0)
        rate = self.meter.sample(self.now)
        self.scheduler.update_rate(self.now)
        if rate is not None:
            self.measurements.append(rate)
            paced = self.scheduler.pacer.was_bottleneck(rate / 8)
            self.estimate.sample(rate, self.now, saturated=self.meter.saturated, paced=paced)

    def _transmit(self) -> None:
        if not self.bps:
            return
        busy = {
            each.host: [s for s, pipe in each.pipes.items() if any(row[0] for row in pipe)]
            for each in self.receivers
        }
        budget = self.bps / 8 * STEP_S
        share = budget / max(sum(map(len, busy.values())), 1)
        used = 0.0
        for receiver in self.receivers:
            limit = receiver.downlink_bps / 8 * STEP_S / max(len(busy[receiver.host]), 1)
            for stream, pipe in receiver.pipes.items():
                left = allowed = min(share, limit, SOCKET_WINDOW_BYTES / receiver.rtt_s * STEP_S)
                while pipe and pipe[0][0] <= left:
                    nbytes, number = pipe.popleft()
                    left -= nbytes
                    self._replies[stream].append((self.time + self.queue_s + receiver.rtt_s, int(number)))
                if pipe:
                    pipe[0][0] -= left
                    left = 0.0
                used += allowed - left
        self.delivered_bytes += used
        change_s = STEP_S / 20 if used > 0.99 * budget else -STEP_S / 2
        self.queue_s = min(max(self.queue_s + change_s, 0.0), self.buffer_s)


@pytest.mark.integration
@pytest.mark.parametrize("tick_s", [0.0, 1 / 64], ids=["exact-clock", "windows-clock"])
@pytest.mark.parametrize(
    ("mbps", "chunk_bytes", "num_receivers"),
    [(2, MIB, 1), (2, 64 << 10, 3), (10, MIB, 3), (50, 256 << 10, 2), (200, MIB, 2)],
)
def test_backlogged_uplink_is_measured_and_kept_busy(
    mbps: int, chunk_bytes: int, num_receivers: int, tick_s: float
) -> None:
    receivers = [Receiver(f"host{number}", rtt_s=0.02 * (number + 1)) for number in range(num_receivers)]
    link = Uplink(mbps * 1e6, *receivers, tick_s=tick_s)
    for receiver in receivers:
        link.send(receiver, mbps * 4 * MIB // num_receivers, chunk_bytes)
    link.run(20)
    assert link.estimate.rate == pytest.approx(mbps * 1e6, rel=0.15)
    assert link.scheduler.pacer.rate < math.inf or link.queue_s >= link.buffer_s
    assert link.delivered_bytes * 8 / 20 > 0.85 * mbps * 1e6


def test_short_bursts_with_pauses_are_measured_without_the_pauses() -> None:
    receiver = Receiver("cloud", rtt_s=0.15)
    link = Uplink(8e6, receiver)
    for _ in range(5):
        link.send(receiver, MIB, 256 << 10)
        link.run(4)
        assert link.meter.deadline == math.inf, "an idle meter must not wake the event loop"
    assert link.estimate.rate == pytest.approx(8e6, rel=0.15)


def test_latency_is_not_mistaken_for_a_slow_uplink() -> None:
    receiver = Receiver("far", rtt_s=0.3)
    link = Uplink(1e9, receiver)
    for _ in range(40):
        link.send(receiver, 128 << 10, 64 << 10)
        link.run(0.35)
    assert link.measurements == [math.inf]
    assert link.estimate.rate == AMPLE_BPS


def test_slow_downlink_of_one_receiver_is_not_the_limit_of_the_uplink() -> None:
    slow, fast = Receiver("slow", downlink_bps=4e6), Receiver("fast")
    link = Uplink(1e9, slow, fast)
    link.send(slow, 12 * MIB)
    for _ in range(20):
        link.send(fast, 256 << 10, 256 << 10)
        link.run(1)
    assert link.measurements == [math.inf]


def test_bandwidth_changes_are_followed() -> None:
    receiver = Receiver("cloud")
    link = Uplink(40e6, receiver)
    link.send(receiver, 300 * MIB, 128 << 10)
    for bps in (40e6, 5e6, 30e6):
        link.bps = bps
        link.run(20)
        assert link.estimate.rate == pytest.approx(bps, rel=0.2)


def test_outage_is_not_measured_as_bandwidth() -> None:
    receiver = Receiver("cloud")
    link = Uplink(10e6, receiver)
    link.send(receiver, 40 * MIB)
    for bps, seconds in ((10e6, 6), (0, 8), (10e6, 10)):
        link.bps = bps
        link.run(seconds)
    assert len(link.measurements) > 8
    assert min(link.measurements) > 6e6


def test_machine_counts_as_progressing_while_one_chunk_takes_many_seconds() -> None:
    """Flow control would otherwise treat the chunk as lost, and send it again on the same slow link."""
    receiver = Receiver("cloud")
    link = Uplink(0.5e6, receiver)
    link.send(receiver, MIB)
    for _ in range(16):
        link.run(1)
        assert link.meter.progressing_hosts == {"cloud"}
    link.run(5)
    assert not link.meter.progressing_hosts
    assert link.estimate.rate == pytest.approx(0.5e6, rel=0.1)


def test_lanes_resume_after_a_reconnect_has_lost_their_marks() -> None:
    receiver = Receiver("cloud")
    link = Uplink(10e6, receiver)
    link.send(receiver, 20 * MIB)
    link.run(0.5)
    for pipe in link.pipes.values():
        pipe.clear()
    link.run(20)
    assert not receiver.lanes.has_backlog
    assert max(link.measurements) < 12e6, "lost chunks must not count as delivered"


@pytest.mark.parametrize(("prompt_every", "bypasses"), [(8, True), (1000, False)])
def test_machine_on_the_lan_is_paced_only_if_its_replies_are_always_late(
    prompt_every: int, bypasses: bool
) -> None:
    meter = AckMeter()
    meter.open_stream("lan", "lan", is_control=True)
    for number in range(50):
        now = number / 10
        rtt_s = 0.06 if number % prompt_every else 0.0005
        meter.on_unmarked("lan", MIB)
        meter.on_ack(meter.mark("lan", 0, now), now + rtt_s, rtt_s)
        meter.sample(now + 0.1)
    assert meter.bypasses_uplink("lan") == bypasses


def test_state_is_bounded_if_a_machine_never_answers() -> None:
    meter = AckMeter()
    meter.open_stream(1, "silent", is_control=False)
    meter.mark(1, MIB, 0.0)
    num_marks = 1
    for second in range(1, 2 * MAX_PENDING_MARKS):
        for stream in meter.streams_to_probe(second):
            meter.mark(stream, 0, second)
            num_marks += 1
        assert meter.sample(second) is None
        assert bool(meter.progressing_hosts) == (second < STALLED_S)
    assert num_marks == MAX_PENDING_MARKS
    assert meter.deadline == math.inf
    meter.retain_streams(set(), 1e4)
    meter.on_ack(0, 1e4, 1e4)
    assert meter.lane_state(1) is None
    assert not meter.rtt_s
