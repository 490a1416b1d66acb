"""Which connection takes a chunk, and how fast chunks leave."""

from __future__ import annotations

import math
import socket
import time
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import Mock

import pytest
import zmq
from hypothesis import given
from hypothesis import strategies as st

from frogzmq.core.settings import Counters
from frogzmq.daemon.bandwidth.meter import BULK_BYTES, INITIAL_SAMPLES, LAN_DETECTION_S, UplinkMeter
from frogzmq.daemon.bandwidth.scheduler import (
    BURST_S,
    LANE_BACKLOG_BYTES,
    MIN_DISPATCH_INTERVAL_S,
    POLL_INTERVAL_S,
    ChunkConnection,
    ChunkConnections,
    SendScheduler,
    choose_lane,
)
from frogzmq.daemon.transport.sockets import borrow_socket
from frogzmq.daemon.transport.transport import PeerNetwork

CHUNK = 100_000
CHUNKS = 100
SO_MAX_PACING_RATE = 47


def lane(waiting: int, rate: float) -> ChunkConnection:
    made = ChunkConnection(cast(Any, Wire()))
    made.unsent_bytes = waiting
    made.rate = rate
    return made


class Wire:
    """Takes whatever is sent."""

    def __init__(self) -> None:
        self.parts: list[Any] = []

    def send(self, part: Any, flags: int = 0, copy: bool = True) -> None:
        self.parts.append(part)


lanes = st.lists(st.builds(lane, st.integers(0, 10 << 20), st.floats(1e3, 1e9)), min_size=1, max_size=8)


@given(lanes, st.integers(1, 1 << 20), st.integers(0, 32 << 20))
def test_a_chunk_goes_where_it_arrives_first_or_at_least_holds_nobody_up(
    lanes: list[ChunkConnection], size: int, others: int
) -> None:
    queued = size + others
    chosen = choose_lane(lanes, size, queued)
    best = min(one.completion_time_s(size) for one in lanes)
    if chosen is None:
        assert all(not one.has_capacity for one in lanes if one.completion_time_s(size) == best)
        return
    assert chosen.has_capacity
    everything = queued + sum(one.unsent_bytes for one in lanes)
    together = everything / sum(one.rate for one in lanes)
    assert chosen.completion_time_s(size) <= max(best, together) * (1 + 1e-9)


def test_a_connection_that_crawls_gets_nothing_while_another_delivers_sooner() -> None:
    """Seen on a path of 80 ms: BBR thought that one of four connections took 1.4 Mbit/s, and half a megabyte
    waited there for a second."""
    fast = lane(2 * LANE_BACKLOG_BYTES, 4e6)
    slow = lane(0, 175e3)
    assert choose_lane([fast, slow], CHUNK, CHUNK) is None
    assert choose_lane([fast, slow], CHUNK, 40 * CHUNK) is slow, "there is enough to do for both"


def test_earlier_ops_leave_first() -> None:
    lanes = ChunkConnections("there")
    one = lane(0, math.inf)
    lanes.lanes.append(one)
    for seq in (3, 1, 2, 1):
        lanes.put(seq, b"%d" % seq, b"x" * seq)
    while lanes.has_backlog:
        assert lanes.send_next(0.0)
    assert cast(Wire, one.socket).parts[::2] == [b"1", b"1", b"2", b"3"]
    assert lanes.queued_bytes == 0


class Gone(Wire):
    """A ROUTER whose receiver has hung up."""

    def send(self, part: Any, flags: int = 0, copy: bool = True) -> None:
        raise zmq.ZMQError(zmq.EHOSTUNREACH)

    def getsockopt(self, option: int) -> int:
        return 0


def test_a_connection_that_has_gone_leaves_the_chunk_to_the_others() -> None:
    lanes = ChunkConnections("there")
    gone = ChunkConnection(cast(Any, Gone()), b"route")
    other = lane(0, 1e3)
    gone.rate = 1e9
    lanes.lanes += [gone, other]
    packed = iter([(b"head", bytes(CHUNK // 2))])  # asked for once
    lanes.put(1, b"", bytes(CHUNK), build_frames=lambda: next(packed))
    assert not lanes.send_next(0.0)
    assert lanes.queued_bytes == CHUNK // 2
    assert lanes.send_next(0.0) == CHUNK // 2
    assert cast(Wire, other.socket).parts == [b"head", bytes(CHUNK // 2)]
    assert lanes.lanes == [other]


def scheduler(rate: float, *hosts: str) -> tuple[SendScheduler, list[ChunkConnections]]:
    """One that lets go ``rate`` bytes per second, and a connection to each of ``hosts``."""
    made = SendScheduler(Counters(), lambda socket: None)
    found = []
    made.pacer.rate = rate
    for host in hosts:
        lanes = ChunkConnections(host)
        lanes.lanes.append(lane(0, 1e9))
        made.uplink.fd_by_tag[lanes.lanes[0].tag] = 0
        found.append(lanes)
    return made, found


def sent(lanes: ChunkConnections) -> int:
    return sum(len(part) for part in cast(Wire, lanes.lanes[0].socket).parts)


def test_chunks_leave_as_fast_as_the_line_takes_them_and_to_all_machines_alike() -> None:
    out, (near, far) = scheduler(10e6, "near", "far")
    now = 100.0
    for lanes in (near, far):
        for _ in range(20):
            assert out.put(lanes, 1, b"", bytes(CHUNK), now)
    began = now
    while out.deadline < math.inf:
        assert out.backlogged_hosts() <= {"near", "far"}
        now += POLL_INTERVAL_S
        for lanes in (near, far):
            lanes.lanes[0].handoff_bytes = 0  # it has left
        out.dispatch(now)
        assert sent(near) + sent(far) <= 10e6 * (now - began + BURST_S) + CHUNK
        assert abs(sent(near) - sent(far)) <= 2 * CHUNK, "what left before there was more"
    assert sent(near) == sent(far) == 20 * CHUNK
    assert not out.backlogged_hosts()


def test_a_chunk_that_comes_right_after_another_leaves_soon_though_no_more_come() -> None:
    out, (lanes,) = scheduler(1e9, "there")
    for _ in range(2):
        out.put(lanes, 1, b"", bytes(CHUNK), 1.0)
    assert sent(lanes) == CHUNK
    assert 1.0 < out.deadline <= 1.0 + MIN_DISPATCH_INTERVAL_S
    lanes.lanes[0].handoff_bytes = 0
    out.dispatch(out.deadline)
    assert sent(lanes) == 2 * CHUNK


def test_what_is_left_of_an_old_op_goes_before_what_is_new() -> None:
    """Ops of different groups have numbers that say nothing about each other."""
    out, (lanes,) = scheduler(1e6, "there")
    out.put(lanes, ("a", 900), b"old", bytes(CHUNK), 1.0)
    for number in range(5):
        out.put(lanes, ("b", number), b"new", bytes(CHUNK), 1.0)
        out.put(lanes, ("a", 900), b"old", bytes(CHUNK), 1.0)
    for step in range(1, 200):
        lanes.lanes[0].handoff_bytes = 0
        out.dispatch(1.0 + step * POLL_INTERVAL_S)
    assert not lanes.has_backlog
    assert cast(Wire, lanes.lanes[0].socket).parts[::2] == [b"old"] * 6 + [b"new"] * 5


def test_what_is_packed_while_it_waits_read_all_as_it_leaves() -> None:
    out, (lanes,) = scheduler(1e6, "there")
    for _ in range(3):
        out.put(lanes, 1, b"whole", bytes(CHUNK), 1.0, build_frames=lambda: (b"packed", bytes(CHUNK // 2)))
    assert lanes.queued_bytes == 2 * CHUNK
    lanes.lanes[0].handoff_bytes = 0
    assert lanes.send_next(2.0) == CHUNK // 2
    assert cast(Wire, lanes.lanes[0].socket).parts == [b"packed", bytes(CHUNK // 2)] * 2
    assert lanes.queued_bytes == lanes.saved_bytes == CHUNK


def test_what_an_op_that_is_over_held_of_the_window_is_told() -> None:
    out, (lanes,) = scheduler(1e6, "there")
    for op in (1, 2):
        for _ in range(3):
            out.put(lanes, (b"g", op), b"", bytes(CHUNK), 1.0, cost=op)
    assert sent(lanes) == CHUNK, "one has left, the others wait"
    assert lanes.dropped_cost == 0
    out.drop_chunks(b"g", 1)
    assert lanes.dropped_cost == 2
    out.drop_chunks(b"g")
    assert lanes.dropped_cost == 2 + 3 * 2
    assert not lanes.has_backlog


def test_a_pause_says_nothing_about_the_way_to_a_near_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    meter = UplinkMeter()
    monkeypatch.setattr(meter, "_read_all", lambda now: {})
    meter.rtt_s["near"] = 0.001
    meter._queued_at["near"] = 8.0
    meter.sampled_at = 10.0
    assert not meter.bypasses_uplink("near")
    meter.start_sampling(1000.0)
    assert not meter.bypasses_uplink("near"), "its last chunks stood in a queue"
    meter.sampled_at += LAN_DETECTION_S
    assert meter.bypasses_uplink("near")


def test_whatever_is_thought_of_the_line_chunks_leave_while_nothing_is_under_way() -> None:
    """After an outage it may have been measured at a few bytes per second."""
    out, (idle, stuck) = scheduler(1.0, "idle", "stuck")
    now = 100.0
    for lanes in (idle, stuck):
        for _ in range(3):
            out.put(lanes, 1, b"", bytes(CHUNK), now)
    stuck.lanes[0].in_flight_bytes = 1
    while out.deadline < now + 10.0:
        now = out.deadline
        idle.lanes[0].handoff_bytes = 0
        out.dispatch(now)
        if not idle.has_backlog:
            break
    assert not idle.has_backlog
    assert now <= 104.0


def test_an_outage_says_nothing_of_what_a_line_takes(monkeypatch: pytest.MonkeyPatch) -> None:
    meter = UplinkMeter()
    now = 0.0
    rates = list[float]()

    def compare(at: float, passed: float) -> bool:
        out = 2.05 < at < 12.05
        meter.acked_bytes = {"home": 20 if out else 100_000}
        meter.sampled_at = at
        return True

    monkeypatch.setattr(meter, "_compare", compare)
    for _ in range(200):
        now += 0.1
        rate = meter.sample(now)
        rates += [rate] if rate is not None else []
    assert len(rates) >= 6
    assert min(rates) > 0.99 * max(rates)


def test_bytes_that_arrive_behind_a_router_speak_for_all_machines_there() -> None:
    told = []
    links = {
        name: SimpleNamespace(bulk=SimpleNamespace(host=host))
        for name, host in (("a", "203.0.113.7"), ("b", "203.0.113.7"), ("c", "203.0.113.9"))
    }
    line = Mock(due=0.0, read_at=0.0, moving=frozenset(), total={"203.0.113.7": 5000}, queues={})
    line.read.return_value = None
    fabric = Mock(attached=links, scheduler=Mock(due=math.inf, waits=set))
    fabric.behind.return_value = []
    core = Mock()
    core.peers.on_send_progress = lambda peer, now, took: told.append(peer)
    network = Mock(uplink=line, transport=fabric, core=core, _moved={})
    for now in (0.1, 0.2):  # the second reading finds nothing new
        PeerNetwork.poll_uplink(network, now)
        assert told == ["a", "b"]


def test_a_closed_link_takes_its_chunks_along() -> None:
    out, (lanes,) = scheduler(125.0, "one")
    for _ in range(3):
        out.put(lanes, 1, b"", bytes(CHUNK), 1.0)
    assert out.backlogged_hosts() == {"one"}
    lanes.clear()
    out.dispatch(2.0)
    assert out.deadline == math.inf


def test_connections_within_a_machine_do_without_bbr() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server, socket.socket() as caller:
        caller.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"reno")
        caller.connect(server.getsockname())
        for steers, control in ((False, b"reno"), (True, b"cubic")):
            meter = UplinkMeter()
            meter.tunes_congestion_control = steers
            meter.start_sampling(time.monotonic())
            assert caller.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16).rstrip(b"\0") == control


def test_real_connections_of_which_one_is_slow() -> None:
    """The kernel tells of each, by the mark that ZeroMQ was given."""
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    try:
        lanes = ChunkConnections("127.0.0.2")
        takers = []
        for _ in range(2):
            taker = context.socket(zmq.PULL)
            giver = context.socket(zmq.PUSH)
            port = taker.bind_to_random_port("tcp://127.0.0.2")  # not where it comes from: another machine's
            lanes.lanes.append(ChunkConnection(giver))
            giver.setsockopt(zmq.TCP_KEEPALIVE, 1)
            giver.setsockopt(zmq.TCP_KEEPALIVE_IDLE, lanes.lanes[-1].tag)
            giver.connect(f"tcp://127.0.0.2:{port}")
            giver.send(b"hello")
            assert taker.recv() == b"hello"
            takers.append(taker)
        meter = UplinkMeter()
        meter.start_sampling(time.monotonic())
        assert meter.fd_by_tag.keys() == {lane.tag for lane in lanes.lanes}

        with borrow_socket(meter.fd_by_tag[lanes.lanes[1].tag]) as sock:
            sock.setsockopt(socket.SOL_SOCKET, SO_MAX_PACING_RATE, 50_000)
        got = [0, 0]
        for _ in range(CHUNKS):
            lanes.put(1, b"", bytes(CHUNK))
        until = time.monotonic() + 60
        while sum(got) < CHUNKS:
            assert time.monotonic() < until, f"only {got} chunks came"
            now = time.monotonic()
            lanes.refresh(meter.fd_by_tag, now)
            while lanes.has_backlog and lanes.send_next(now):
                pass
            for number, taker in enumerate(takers):
                while taker.poll(1):
                    assert len(taker.recv_multipart()) == 2
                    got[number] += 1
        assert got[0] >= CHUNKS - 3, "the slow one had to do more than its part"
        for lane in lanes.lanes:
            lane.socket.close(0)
    finally:
        context.destroy(linger=0)


@pytest.mark.parametrize(("nbytes", "rate"), [(BULK_BYTES - 1, None), (BULK_BYTES, math.inf)])
def test_only_what_could_fill_a_line_tells_that_it_has_plenty(
    monkeypatch: pytest.MonkeyPatch, nbytes: int, rate: float | None
) -> None:
    def compare(self: UplinkMeter, now: float, passed: float) -> bool:
        self.acked_bytes = {"there": nbytes}
        return False

    monkeypatch.setattr(UplinkMeter, "_update_stats", compare)
    meter = UplinkMeter()
    readings = [meter.sample(0.1 * i) for i in range(4 * INITIAL_SAMPLES)]
    assert [seen for seen in readings if seen is not None] == ([] if rate is None else [rate])
