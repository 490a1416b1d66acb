"""The membership protocol in whole clusters on a virtual clock: failures, partitions, restarts and notices.

Larger clusters are covered by the simulator's scenarios.
"""

from __future__ import annotations

import random

import pytest
from support.simulation.swarms import RecordingSwarm

from frogzmq.base.types import PeerId
from frogzmq.fabric.core.gossip.members import ALIVE, DEAD, LEFT, MAX_GONE, first_incarnation
from frogzmq.fabric.core.gossip.runtime import LAN, MemberDeparted, MemberJoined, MemberSuspected
from frogzmq.fabric.core.gossip.swim import Swim
from frogzmq.fabric.wire.messages.base import Identity
from frogzmq.fabric.wire.messages.membership import AskCards, News


def test_all_members_detect_an_unresponsive_machine_within_ten_seconds_without_false_positives() -> None:
    swarm = RecordingSwarm(60, loss="1%")
    swarm.run(20.0)
    swarm.stop(swarm.nodes[7], closes=False)
    swarm.run(30.0)
    departed = swarm.notices(MemberDeparted)
    assert {notice.peer for notice in departed} == {swarm.nodes[7].peer}
    assert len(departed) == 59
    assert all("no response (reported by node" in notice.reason for notice in departed)
    assert swarm.has_converged()
    swarm.check()


def test_ten_percent_message_loss_causes_no_false_failures() -> None:
    swarm = RecordingSwarm(40, loss="10%")
    swarm.run(120.0)
    assert not swarm.notices(MemberDeparted)
    assert swarm.has_converged()


def test_stopped_process_is_detected_quickly_by_its_leave_message_or_closed_connections() -> None:
    swarm = RecordingSwarm(30)
    swarm.run(5.0)
    swarm.stop(swarm.nodes[1], closes=True)
    leaver = swarm.nodes[2]
    leaver.swim.dissemination.leave('the user said "stop"')
    swarm.flush(leaver)
    swarm.stop(leaver, closes=True)
    swarm.run(6.0)
    reasons = {notice.peer: (notice.status, notice.reason) for notice in swarm.notices(MemberDeparted)}
    assert reasons == {leaver.peer: (LEFT, "it left: the user said 'stop'")}
    swarm.run(13.0)
    closed = [notice for notice in swarm.notices(MemberDeparted) if notice.peer == swarm.nodes[1].peer]
    assert len(closed) == 28
    assert {notice.status for notice in closed} == {DEAD}


@pytest.mark.integration
@pytest.mark.parametrize("num_isolated", [1, 4, 20])
def test_cluster_converges_after_a_partition_heals(num_isolated: int) -> None:
    swarm = RecordingSwarm(40, loss="1%")
    swarm.run(5.0)
    for node in swarm.nodes[:num_isolated]:
        node.partition = 1
    swarm.run(60.0)
    assert {node.swim.members.live_count for node in swarm.nodes[num_isolated:]} == {40 - num_isolated}
    for node in swarm.nodes:
        node.partition = 0
    refuted = sum(node.swim.dissemination.incarnation for node in swarm.nodes[num_isolated:])
    swarm.run(120.0)
    assert swarm.has_converged()
    swarm.check()
    refuted = sum(node.swim.dissemination.incarnation for node in swarm.nodes[num_isolated:]) - refuted
    assert num_isolated == 20 or refuted <= 18, (
        "the minority should have to refute its failure, not the majority"
    )


def test_all_members_recognize_a_restart_and_see_the_member_rejoin() -> None:
    swarm = RecordingSwarm(20)
    swarm.run(5.0)
    node = swarm.nodes[3]
    before = node.swim.dissemination.incarnation
    swarm.stop(node, closes=False)
    swarm.start_node(node)
    swarm.introduce(node, swarm.nodes[0])
    swarm.run(10.0)
    assert swarm.has_converged()
    assert node.swim.dissemination.incarnation > before
    saw_rejoin = [
        observer.index
        for _, observer, notice in swarm.notice_log
        if notice == MemberJoined(node.peer, notice[1])
    ]
    assert sorted(saw_rejoin) == [index for index in range(20) if index != 3]
    assert {notice.reason for notice in swarm.notices(MemberDeparted)} == {"it restarted"}


def test_every_return_of_a_member_that_keeps_failing_is_announced() -> None:
    swarm = RecordingSwarm(12)
    node = swarm.nodes[5]
    other = swarm.nodes[0]
    for _ in range(8):
        swarm.stop(node, closes=False)
        swarm.run(swarm.now + 12.0)
        swarm.start_node(node)
        swarm.introduce(node, other)
        swarm.run(swarm.now + 6.0)
    seen = [notice for notice in swarm.notices(MemberJoined, swarm.nodes[1]) if notice.peer == node.peer]
    assert len(seen) == 8


def test_process_that_was_suspended_suspects_no_other_member() -> None:
    swarm = RecordingSwarm(9)
    swarm.run(10.0)
    suspended = swarm.nodes[4]
    suspended.alive = False
    swarm.run(12.0)
    suspended.alive = True
    suspended.wake_at = 0.0
    swarm.run(12.001)
    suspended.swim.tick(swarm.now)
    swarm.flush(suspended)
    swarm.run(40.0)
    assert not [
        observer
        for _, observer, notice in swarm.notice_log
        if isinstance(notice, MemberSuspected) and observer is suspended
    ]
    assert swarm.has_converged()


def test_simulation_is_deterministic_for_a_seed() -> None:
    outcomes = []
    for seed in ("7", "7", "8"):
        swarm = RecordingSwarm(30, seed, loss="2%", across="20ms")
        swarm.run(10.0)
        swarm.stop(swarm.nodes[3], closes=False)
        swarm.run(25.0)
        outcomes.append(
            (
                swarm.steps,
                swarm.traffic_by_type,
                [(now, observer.index, notice) for now, observer, notice in swarm.notice_log],
            )
        )
    assert outcomes[0] == outcomes[1] != outcomes[2]


@pytest.mark.integration
def test_number_of_departed_member_records_is_bounded() -> None:
    swarm = RecordingSwarm(3)
    dissemination = swarm.nodes[0].swim.dissemination
    for number in range(MAX_GONE + 50):
        peer = f"{number:016x}"
        dissemination.apply((peer, 1, 0, peer, ""), swarm.nodes[1].peer, 1.0)
        dissemination.apply((peer, 1, 2, swarm.nodes[1].peer, ""), swarm.nodes[1].peer, 2.0)
    dissemination.members.check()
    assert len(dissemination.members.records) <= MAX_GONE + 3


def test_least_recently_contacted_member_is_probed_so_none_waits_a_full_round() -> None:
    swarm = RecordingSwarm(40)
    swarm.run(30.0)  # Skip the first round, in which no member has been contacted yet.
    longest_gap: dict[int, float] = {}
    num_probes = 0
    for step in range(600):
        swarm.run(30.0 + 0.1 * step)
        for node in swarm.live_nodes():
            detector = node.swim.detector
            gap = max(swarm.now - detector._last_exchange[peer] for peer in node.swim.members.monitored)
            longest_gap[node.index] = max(longest_gap.get(node.index, 0.0), gap)
            num_probes = max(num_probes, detector._nonce)
    assert max(longest_gap.values()) < 8 * LAN.probe_interval_s, (
        "each of the eight monitored members must be contacted sooner than with round-robin probing"
    )
    assert num_probes < 95 / LAN.probe_interval_s, "waking up early may shift probes but must not add any"


@pytest.mark.parametrize("count", [2, 3, 5])
def test_both_members_of_a_monitoring_pair_measure_the_round_trip_time(count: int) -> None:
    """A probed member probes back immediately, and some pairs probe each other simultaneously."""
    for seed in range(40):
        swarm = RecordingSwarm(count, str(seed))
        swarm.run(10.0)
        for node in swarm.live_nodes():
            assert node.swim.detector.rtts.keys() == set(node.swim.members.monitored)


def test_distant_members_are_measured_although_their_first_ack_is_late() -> None:
    """Members without an RTT are probed first, so one that is never measured would get all the probes."""
    swarm = RecordingSwarm(4, delay="200ms")
    swarm.run(20.0)
    for node in swarm.live_nodes():
        rtts = node.swim.detector.rtts
        assert rtts.keys() == set(node.swim.members.monitored)
        assert all(0.4 <= rtt < 0.8 for rtt in rtts.values())


def test_new_member_requests_identities_from_several_members() -> None:
    """If many members start at once, the few that a new member monitors may not know the identities."""

    def identity_of(peer: PeerId) -> Identity:
        return Identity(peer=peer, instance="1", name="member", endpoints=[])

    peers = [PeerId(f"{number:016x}") for number in range(200)]
    swim = Swim(identity_of(peers[0]), first_incarnation(1_700_000_000_000), random.Random(1))
    swim.start(0.0)
    incarnation = first_incarnation(1_700_000_000_001)
    for peer in peers[1:30]:
        swim.on_connected(identity_of(peer), incarnation, 0.0)
    departed = peers[10:30]
    swim.receive(peers[1], News(rows=[(peer, incarnation, DEAD, peer, "killed") for peer in departed]), 0.0)
    swim.receive(peers[1], News(rows=[(peer, incarnation, ALIVE, peer, "") for peer in peers[30:]]), 0.0)
    queried = set()
    for _ in range(200):
        if swim.runtime.deadline > 3.0:
            break
        swim.tick(swim.runtime.deadline)
        queried |= {target for target, message in swim.drain()[0] if isinstance(message, AskCards)}
    assert len(queried) > 4
    assert not queried & set(departed)
