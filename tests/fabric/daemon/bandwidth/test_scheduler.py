"""The send scheduler: choosing a lane for each chunk, ordering chunks, and pacing them."""

from __future__ import annotations

import math
import socket
import time
from contextlib import suppress
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import Mock

import pytest
import zmq
from hypothesis import given
from hypothesis import strategies as st
from support.running.tcp import needs_tcp_statistics

from frogzmq.base.platform.tcp import borrow_socket
from frogzmq.fabric.core.settings import Counters
from frogzmq.fabric.daemon.bandwidth.measurement import BULK_BYTES, INITIAL_SAMPLES
from frogzmq.fabric.daemon.bandwidth.meter import LAN_DETECTION_S, UplinkMeter
from frogzmq.fabric.daemon.bandwidth.scheduler import (
    BACKGROUND_SEQ,
    BURST_S,
    LANE_BACKLOG_BYTES,
    MIN_DISPATCH_INTERVAL_S,
    POLL_INTERVAL_S,
    Lane,
    LaneSet,
    SendScheduler,
    choose_lane,
)
from frogzmq.fabric.daemon.transport.network import PeerNetwork

CHUNK = 100_000
CHUNKS = 100
SO_MAX_PACING_RATE = 47


def lane(unsent_bytes: int, rate: float) -> Lane:
    connection = Lane(cast(Any, FakeSocket()))
    connection.unsent_bytes = unsent_bytes
    connection.rate = rate
    return connection


class FakeSocket:
    """A fake socket that records every frame sent."""

    def __init__(self) -> None:
        self.parts: list[Any] = []

    def send(self, part: Any, flags: int = 0, copy: bool = True) -> None:
        self.parts.append(part)


lanes = st.lists(st.builds(lane, st.integers(0, 10 << 20), st.floats(1e3, 1e9)), min_size=1, max_size=8)


@given(lanes, st.integers(1, 1 << 20), st.integers(0, 32 << 20))
def test_chunk_takes_the_fastest_lane_or_one_that_does_not_delay_completion(
    lanes: list[Lane], size: int, others: int
) -> None:
    queued = size + others
    chosen = choose_lane(lanes, size, queued)
    best = min(one.completion_time_s(size) for one in lanes)
    if chosen is None:
        assert all(not one.has_capacity for one in lanes if one.completion_time_s(size) == best)
        return
    assert chosen.has_capacity
    total_bytes = queued + sum(one.unsent_bytes for one in lanes)
    all_done_s = total_bytes / sum(one.rate for one in lanes)
    assert chosen.completion_time_s(size) <= max(best, all_done_s) * (1 + 1e-9)


def test_slow_lane_is_unused_while_another_would_deliver_sooner() -> None:
    """Regression test from a path with an RTT of 80 ms.

    BBR estimated one of four connections at 1.4 Mbit/s, and half a megabyte was stuck on it for a second.
    """
    fast = lane(2 * LANE_BACKLOG_BYTES, 4e6)
    slow = lane(0, 175e3)
    assert choose_lane([fast, slow], CHUNK, CHUNK) is None
    assert choose_lane([fast, slow], CHUNK, 40 * CHUNK) is slow, "the backlog is large enough for both lanes"


def test_chunks_of_earlier_ops_are_sent_first() -> None:
    lanes = LaneSet("there")
    one = lane(0, math.inf)
    lanes.lanes.append(one)
    for seq in (3, 1, 2, 1):
        lanes.put(seq, b"%d" % seq, b"x" * seq)
    while lanes.has_backlog:
        assert lanes.send_next(0.0)
    assert cast(FakeSocket, one.socket).parts[::2] == [b"1", b"1", b"2", b"3"]
    assert lanes.queued_bytes == 0


class DisconnectedSocket(FakeSocket):
    """A fake ROUTER socket whose receiver has disconnected."""

    def send(self, part: Any, flags: int = 0, copy: bool = True) -> None:
        raise zmq.ZMQError(zmq.EHOSTUNREACH)

    def getsockopt(self, option: int) -> int:
        return 0


def test_chunk_moves_to_another_lane_if_its_lane_has_disconnected() -> None:
    lanes = LaneSet("there")
    gone = Lane(cast(Any, DisconnectedSocket()), b"route")
    other = lane(0, 1e3)
    gone.rate = 1e9
    lanes.lanes += [gone, other]
    compressed = iter([(b"head", bytes(CHUNK // 2))])  # The frames must be built only once.
    lanes.put(1, b"", bytes(CHUNK), build_frames=lambda: next(compressed))
    assert not lanes.send_next(0.0)
    assert lanes.queued_bytes == CHUNK // 2
    assert lanes.send_next(0.0) == CHUNK // 2
    assert cast(FakeSocket, other.socket).parts == [b"head", bytes(CHUNK // 2)]
    assert lanes.lanes == [other]


def make_scheduler(rate: float, *hosts: str) -> tuple[SendScheduler, list[LaneSet]]:
    """Return a scheduler paced at ``rate`` bytes per second, and one single-lane link per host."""
    scheduler = SendScheduler(Counters(), lambda socket: None)
    links = []
    scheduler.pacer.rate = rate
    for host in hosts:
        lanes = LaneSet(host)
        lanes.lanes.append(lane(0, 1e9))
        scheduler.uplink.fd_by_tag[lanes.lanes[0].tag] = 0
        links.append(lanes)
    return scheduler, links


def sent(lanes: LaneSet) -> int:
    return sum(len(part) for part in cast(FakeSocket, lanes.lanes[0].socket).parts)


def test_chunks_are_paced_and_shared_fairly_between_machines() -> None:
    scheduler, (near, far) = make_scheduler(10e6, "near", "far")
    now = 100.0
    for lanes in (near, far):
        assert scheduler.paces(lanes)
        for _ in range(20):
            scheduler.put(lanes, (b"g", 1), b"", bytes(CHUNK), now)
    started = now
    while scheduler.deadline < math.inf:
        assert scheduler.backlogged_hosts() <= {"near", "far"}
        now += POLL_INTERVAL_S
        for lanes in (near, far):
            lanes.lanes[0].handoff_bytes = 0  # The kernel has sent everything.
        scheduler.dispatch(now)
        assert sent(near) + sent(far) <= 10e6 * (now - started + BURST_S) + CHUNK
        assert abs(sent(near) - sent(far)) <= 2 * CHUNK, "only the initial burst may be uneven"
    assert sent(near) == sent(far) == 20 * CHUNK
    assert not scheduler.backlogged_hosts()


def test_second_of_two_back_to_back_chunks_is_sent_promptly() -> None:
    scheduler, (lanes,) = make_scheduler(1e9, "there")
    for _ in range(2):
        scheduler.put(lanes, (b"g", 1), b"", bytes(CHUNK), 1.0)
    assert sent(lanes) == CHUNK
    assert 1.0 < scheduler.deadline <= 1.0 + MIN_DISPATCH_INTERVAL_S
    lanes.lanes[0].handoff_bytes = 0
    scheduler.dispatch(scheduler.deadline)
    assert sent(lanes) == 2 * CHUNK


def test_chunks_of_an_older_op_are_sent_first_across_groups() -> None:
    """Sequence numbers of different groups are not comparable, so they cannot determine the order."""
    scheduler, (lanes,) = make_scheduler(1e6, "there")
    scheduler.put(lanes, ("a", 900), b"old", bytes(CHUNK), 1.0)
    for number in range(5):
        scheduler.put(lanes, ("b", number), b"new", bytes(CHUNK), 1.0)
        scheduler.put(lanes, ("a", 900), b"old", bytes(CHUNK), 1.0)
    for step in range(1, 200):
        lanes.lanes[0].handoff_bytes = 0
        scheduler.dispatch(1.0 + step * POLL_INTERVAL_S)
    assert not lanes.has_backlog
    assert cast(FakeSocket, lanes.lanes[0].socket).parts[::2] == [b"old"] * 6 + [b"new"] * 5


def test_chunk_compressed_at_send_time_counts_with_its_compressed_size() -> None:
    scheduler, (lanes,) = make_scheduler(1e6, "there")
    for _ in range(3):
        scheduler.put(
            lanes,
            (b"g", 1),
            b"raw",
            bytes(CHUNK),
            1.0,
            build_frames=lambda: (b"compressed", bytes(CHUNK // 2)),
        )
    assert lanes.queued_bytes == 2 * CHUNK
    lanes.lanes[0].handoff_bytes = 0
    assert lanes.send_next(2.0) == CHUNK // 2
    assert cast(FakeSocket, lanes.lanes[0].socket).parts == [b"compressed", bytes(CHUNK // 2)] * 2
    assert lanes.queued_bytes == lanes.saved_bytes == CHUNK


def test_dropped_chunks_report_their_flow_control_cost() -> None:
    scheduler, (lanes,) = make_scheduler(1e6, "there")
    for op in (1, 2):
        for _ in range(3):
            scheduler.put(lanes, (b"g", op), b"", bytes(CHUNK), 1.0, cost=op)
    assert sent(lanes) == CHUNK, "one chunk is sent and the others are queued"
    assert lanes.dropped_cost == 0
    scheduler.drop_chunks(b"g", 1)
    assert lanes.dropped_cost == 2
    scheduler.drop_chunks(b"g")
    assert lanes.dropped_cost == 2 + 3 * 2
    assert not lanes.has_backlog


def test_idle_time_is_not_evidence_that_a_nearby_machine_bypasses_the_uplink(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    meter = UplinkMeter()
    monkeypatch.setattr(meter, "_read_all", lambda now: {})
    meter.rtt_s["near"] = 0.001
    meter._queued_at["near"] = 8.0
    meter.sampled_at = 10.0
    assert not meter.bypasses_uplink("near")
    meter.start_sampling(1000.0)
    assert not meter.bypasses_uplink("near"), "its most recent chunks saw a queueing delay"
    meter.sampled_at += LAN_DETECTION_S
    assert meter.bypasses_uplink("near")


def test_chunks_are_sent_on_an_idle_link_regardless_of_the_pacing_rate() -> None:
    """After an outage, the bandwidth estimate may be as low as a few bytes per second."""
    scheduler, (idle, stuck) = make_scheduler(1.0, "idle", "stuck")
    now = 100.0
    for lanes in (idle, stuck):
        for _ in range(3):
            scheduler.put(lanes, (b"g", 1), b"", bytes(CHUNK), now)
    stuck.lanes[0].in_flight_bytes = 1
    while scheduler.deadline < now + 10.0:
        now = scheduler.deadline
        idle.lanes[0].handoff_bytes = 0
        scheduler.dispatch(now)
        if not idle.has_backlog:
            break
    assert not idle.has_backlog
    assert now <= 104.0


def test_outage_does_not_lower_the_bandwidth_estimate(monkeypatch: pytest.MonkeyPatch) -> None:
    meter = UplinkMeter()
    now = 0.0
    rates = list[float]()

    def update_stats(at: float, elapsed_s: float) -> bool:
        in_outage = 2.05 < at < 12.05
        meter.acked_bytes = {"home": 20 if in_outage else 100_000}
        meter.sampled_at = at
        return True

    monkeypatch.setattr(meter, "_update_stats", update_stats)
    for _ in range(200):
        now += 0.1
        rate = meter.sample(now)
        rates += [rate] if rate is not None else []
    assert len(rates) >= 6
    assert min(rates) > 0.99 * max(rates)


def test_progress_to_an_address_counts_for_all_machines_behind_that_nat() -> None:
    progressed = []
    links = {
        name: SimpleNamespace(lane_set=SimpleNamespace(host=host))
        for name, host in (("a", "203.0.113.7"), ("b", "203.0.113.7"), ("c", "203.0.113.9"))
    }
    uplink = Mock(
        deadline=0.0,
        sampled_at=0.0,
        progressing_hosts=frozenset(),
        total_acked_bytes={"203.0.113.7": 5000},
        queue_delay_s={},
    )
    uplink.sample.return_value = None
    transport = Mock(attached=links, scheduler=Mock(deadline=math.inf, backlogged_hosts=set))
    transport.peers_at.return_value = []
    core = Mock()
    core.peers.on_send_progress = lambda peer, now, rate_bps: progressed.append(peer)
    network = Mock(uplink=uplink, transport=transport, core=core, _reported_acked_bytes={})
    for now in (0.1, 0.2):  # The second sample shows no further progress.
        PeerNetwork.poll_uplink(network, now)
        assert progressed == ["a", "b"]


def test_only_a_link_that_recently_carried_a_very_high_rate_is_faster_than_hashing() -> None:
    links = {host: SimpleNamespace(lane_set=SimpleNamespace(host=host)) for host in ("2.5G", "10G", "idle")}
    uplink = Mock(acked_bytes={"2.5G": 31_000_000, "10G": 60_000_000})
    network = Mock(uplink=uplink, transport=Mock(attached=links), _fast_until={})
    PeerNetwork._find_fastest_links(network, 5.0, 0.1)
    for now, expected in ((60.0, ["10G"]), (3600.0, [])):
        network.driver.clock.return_value = now
        assert [peer for peer in links if PeerNetwork.is_faster_than_hashing(network, peer)] == expected


def test_only_a_link_that_carries_far_more_than_a_gigabit_is_reported_as_fast() -> None:
    uplink = Mock(acked_bytes={"full gigabit": 12_500_000, "10G with a slow CPU": 29_000_000})
    network = Mock(uplink=uplink, transport=Mock(peers_at=sorted))
    PeerNetwork._report_fast_links(network, 0.1)
    assert [call.args[0].peer for call in network.driver.feed.call_args_list] == ["10G with a slow CPU"]


def test_background_chunks_wait_for_those_of_later_operations() -> None:
    scheduler, (lanes,) = make_scheduler(125.0, "one")
    scheduler.put(lanes, (b"g", 0), b"", bytes(CHUNK), 1.0)  # uses up the tokens
    scheduler.put(lanes, (b"g", 1 | BACKGROUND_SEQ), b"", bytes(2 * CHUNK), 1.0)
    scheduler.put(lanes, (b"g", 2), b"", bytes(CHUNK), 1.0)
    assert lanes.queued_bytes == 3 * CHUNK
    lanes.lanes[:] = [lane(0, 1e9)]
    lanes.lanes[0].socket = FakeSocket()
    assert lanes.send_next(2.0) == CHUNK


def test_closing_a_link_drops_its_queued_chunks() -> None:
    scheduler, (lanes,) = make_scheduler(125.0, "one")
    for _ in range(3):
        scheduler.put(lanes, (b"g", 1), b"", bytes(CHUNK), 1.0)
    assert scheduler.backlogged_hosts() == {"one"}
    lanes.clear()
    scheduler.dispatch(2.0)
    assert scheduler.deadline == math.inf


@needs_tcp_statistics
def test_loopback_connections_are_switched_to_cubic_if_tuning_is_enabled() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server, socket.socket() as client:
        with suppress(OSError):  # unless cubic is the default, it may need root
            client.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"cubic")
        is_allowed = client.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16).startswith(b"cubic")
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"reno")
        client.connect(server.getsockname())
        for tuning, control in ((False, b"reno"), (True, b"cubic" if is_allowed else b"reno")):
            meter = UplinkMeter()
            meter.tunes_congestion_control = tuning
            meter.start_sampling(time.monotonic())
            assert client.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16).rstrip(b"\0") == control


@pytest.mark.integration
@needs_tcp_statistics
def test_slow_tcp_connection_gets_few_chunks() -> None:
    """The kernel's statistics are matched to each lane by the tag that was set on its ZeroMQ socket."""
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    try:
        lanes = LaneSet("127.0.0.2")
        receivers = []
        for _ in range(2):
            receiver = context.socket(zmq.PULL)
            sender = context.socket(zmq.PUSH)
            # The destination differs from the source address, so it counts as another machine.
            port = receiver.bind_to_random_port("tcp://127.0.0.2")
            lanes.lanes.append(Lane(sender))
            sender.setsockopt(zmq.TCP_KEEPALIVE, 1)
            sender.setsockopt(zmq.TCP_KEEPALIVE_IDLE, lanes.lanes[-1].tag)
            sender.connect(f"tcp://127.0.0.2:{port}")
            sender.send(b"hello")
            assert receiver.recv() == b"hello"
            receivers.append(receiver)
        meter = UplinkMeter()
        meter.start_sampling(time.monotonic())
        assert meter.fd_by_tag.keys() == {lane.tag for lane in lanes.lanes}

        with borrow_socket(meter.fd_by_tag[lanes.lanes[1].tag]) as sock:
            sock.setsockopt(socket.SOL_SOCKET, SO_MAX_PACING_RATE, 50_000)
        received = [0, 0]
        for _ in range(CHUNKS):
            lanes.put(1, b"", bytes(CHUNK))
        deadline = time.monotonic() + 60
        while sum(received) < CHUNKS:
            assert time.monotonic() < deadline, f"only {received} chunks arrived"
            now = time.monotonic()
            lanes.refresh(meter, now)
            while lanes.has_backlog and lanes.send_next(now):
                pass
            for number, receiver in enumerate(receivers):
                while receiver.poll(1):
                    assert len(receiver.recv_multipart()) == 2
                    received[number] += 1
        assert received[0] >= CHUNKS - 3, "the slow lane was assigned too many chunks"
        for lane in lanes.lanes:
            lane.socket.close(0)
    finally:
        context.destroy(linger=0)


@pytest.mark.parametrize(("nbytes", "rate"), [(BULK_BYTES - 1, None), (BULK_BYTES, math.inf)])
def test_uplink_counts_as_unlimited_only_after_a_bulk_transfer(
    monkeypatch: pytest.MonkeyPatch, nbytes: int, rate: float | None
) -> None:
    def update_stats(self: UplinkMeter, now: float, elapsed_s: float) -> bool:
        self.acked_bytes = {"there": nbytes}
        return False

    monkeypatch.setattr(UplinkMeter, "_update_stats", update_stats)
    meter = UplinkMeter()
    samples = [meter.sample(0.1 * i) for i in range(4 * INITIAL_SAMPLES)]
    assert [sample for sample in samples if sample is not None] == ([] if rate is None else [rate])
