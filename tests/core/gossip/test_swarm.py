"""Whole swarms on a virtual clock: deaths, partitions, restarts, announcements. Larger ones are scenarios."""

from __future__ import annotations

import random

import pytest
from support.swarms import Watched

from frogzmq.core.gossip.members import ALIVE, DEAD, LEFT, MAX_GONE, first_incarnation
from frogzmq.core.gossip.runtime import LAN, MemberDeparted, MemberJoined, MemberSuspected
from frogzmq.core.gossip.swim import Swim
from frogzmq.types import PeerId
from frogzmq.wire.messages import AskCards, Identity, News


def test_a_silent_machine_is_dead_for_all_within_ten_seconds_and_nobody_else_is() -> None:
    swarm = Watched(60, loss="1%")
    swarm.run(20.0)
    swarm.stop(swarm.nodes[7], closes=False)
    swarm.run(30.0)
    gone = swarm.told(MemberDeparted)
    assert {notice.peer for notice in gone} == {swarm.nodes[7].peer}
    assert len(gone) == 59
    assert all("no answer (says node" in notice.reason for notice in gone)
    assert swarm.has_converged()
    swarm.check()


def test_without_deaths_nobody_dies_though_a_tenth_of_all_messages_is_lost() -> None:
    swarm = Watched(40, loss="10%")
    swarm.run(120.0)
    assert not swarm.told(MemberDeparted)
    assert swarm.has_converged()


def test_a_process_that_stops_is_known_at_once_by_its_closed_connections_or_its_goodbye() -> None:
    swarm = Watched(30)
    swarm.run(5.0)
    swarm.stop(swarm.nodes[1], closes=True)
    leaver = swarm.nodes[2]
    leaver.swim.dissemination.leave('the user said "stop"')
    swarm.flush(leaver)
    swarm.stop(leaver, closes=True)
    swarm.run(6.0)
    reasons = {notice.peer: (notice.status, notice.reason) for notice in swarm.told(MemberDeparted)}
    assert reasons == {leaver.peer: (LEFT, "it left: the user said 'stop'")}
    swarm.run(13.0)
    closed = [notice for notice in swarm.told(MemberDeparted) if notice.peer == swarm.nodes[1].peer]
    assert len(closed) == 28
    assert {notice.status for notice in closed} == {DEAD}


@pytest.mark.parametrize("cut_off", [1, 4, 20])
def test_a_partition_heals(cut_off: int) -> None:
    swarm = Watched(40, loss="1%")
    swarm.run(5.0)
    for node in swarm.nodes[:cut_off]:
        node.partition = 1
    swarm.run(60.0)
    assert {node.swim.members.live_count for node in swarm.nodes[cut_off:]} == {40 - cut_off}
    for node in swarm.nodes:
        node.partition = 0
    refuted = sum(node.swim.dissemination.incarnation for node in swarm.nodes[cut_off:])
    swarm.run(120.0)
    assert swarm.has_converged()
    swarm.check()
    refuted = sum(node.swim.dissemination.incarnation for node in swarm.nodes[cut_off:]) - refuted
    assert cut_off == 20 or refuted <= 18, "the few that were cut off yield, not the many"


def test_a_restart_is_told_apart_and_reaches_everyone_with_its_new_card() -> None:
    swarm = Watched(20)
    swarm.run(5.0)
    node = swarm.nodes[3]
    before = node.swim.dissemination.incarnation
    swarm.stop(node, closes=False)
    swarm.start_node(node)
    swarm.introduce(node, swarm.nodes[0])
    swarm.run(10.0)
    assert swarm.has_converged()
    assert node.swim.dissemination.incarnation > before
    back = [who.index for _, who, notice in swarm.said if notice == MemberJoined(node.peer, notice[1])]
    assert sorted(back) == [index for index in range(20) if index != 3]
    assert {notice.reason for notice in swarm.told(MemberDeparted)} == {"it was started again"}


def test_a_member_that_comes_and_goes_is_announced_ever_more_rarely() -> None:
    swarm = Watched(12)
    node = swarm.nodes[5]
    other = swarm.nodes[0]
    for _ in range(8):
        swarm.stop(node, closes=False)
        swarm.run(swarm.now + 12.0)
        swarm.start_node(node)
        swarm.introduce(node, other)
        swarm.run(swarm.now + 6.0)
    seen = [notice for notice in swarm.told(MemberJoined, swarm.nodes[1]) if notice.peer == node.peer]
    assert 1 <= len(seen) <= 4
    swarm.run(swarm.now + 150.0)
    assert [n for n in swarm.told(MemberJoined, swarm.nodes[1]) if n.peer == node.peer] != seen, (
        "it stays: told"
    )


def test_a_process_that_was_stopped_blames_nobody() -> None:
    swarm = Watched(9)
    swarm.run(10.0)
    sleeper = swarm.nodes[4]
    sleeper.alive = False
    swarm.run(12.0)
    sleeper.alive = True
    sleeper.wake_at = 0.0
    swarm.run(12.001)
    sleeper.swim.tick(swarm.now)
    swarm.flush(sleeper)
    swarm.run(40.0)
    assert not [
        who for _, who, notice in swarm.said if isinstance(notice, MemberSuspected) and who is sleeper
    ]
    assert swarm.has_converged()


def test_a_seed_gives_one_course_of_events() -> None:
    ends = []
    for seed in ("7", "7", "8"):
        swarm = Watched(30, seed, loss="2%", across="20ms")
        swarm.run(10.0)
        swarm.stop(swarm.nodes[3], closes=False)
        swarm.run(25.0)
        ends.append(
            (
                swarm.steps,
                swarm.traffic_by_type,
                [(now, who.index, notice) for now, who, notice in swarm.said],
            )
        )
    assert ends[0] == ends[1] != ends[2]


def test_memory_of_the_gone_is_bounded() -> None:
    swarm = Watched(3)
    told = swarm.nodes[0].swim.dissemination
    for number in range(MAX_GONE + 50):
        peer = f"{number:016x}"
        told.apply((peer, 1, 0, peer, ""), swarm.nodes[1].peer, 1.0)
        told.apply((peer, 1, 2, swarm.nodes[1].peer, ""), swarm.nodes[1].peer, 2.0)
    told.members.check()
    assert len(told.members.records) <= MAX_GONE + 3


def test_whoever_was_silent_longest_is_asked_and_nobody_is_silent_for_a_round() -> None:
    swarm = Watched(40)
    swarm.run(30.0)  # the first round, in which all are equally new
    longest: dict[int, float] = {}
    asked = 0
    for moment in range(600):
        swarm.run(30.0 + 0.1 * moment)
        for node in swarm.live_nodes():
            detector = node.swim.detector
            silence = max(swarm.now - detector._last_exchange[peer] for peer in node.swim.members.monitored)
            longest[node.index] = max(longest.get(node.index, 0.0), silence)
            asked = max(asked, detector._nonce)
    assert max(longest.values()) < 8 * LAN.probe_interval_s, (
        "each of eight was asked in a round of its own before"
    )
    assert asked < 95 / LAN.probe_interval_s, "being awake early moves questions, and adds none"


@pytest.mark.parametrize("count", [2, 3, 5])
def test_both_ends_of_a_watched_way_learn_its_round_trip(count: int) -> None:
    """Whoever is asked asks back at once, and some ask each other at the same moment."""
    for seed in range(40):
        swarm = Watched(count, str(seed))
        swarm.run(10.0)
        for node in swarm.live_nodes():
            assert node.swim.detector.rtts.keys() == set(node.swim.members.monitored)


def test_far_members_are_measured_though_their_first_answer_comes_late() -> None:
    """Who has no round trip yet is asked first: such a one would take all the questions."""
    swarm = Watched(4, delay="200ms")
    swarm.run(20.0)
    for node in swarm.live_nodes():
        rtts = node.swim.detector.rtts
        assert rtts.keys() == set(node.swim.members.monitored)
        assert all(0.4 <= rtt < 0.8 for rtt in rtts.values())


def test_who_has_just_started_asks_more_than_one_member_who_the_others_are() -> None:
    """When many start at once, the few that a newcomer watches may know nobody either."""

    def who(peer: PeerId) -> Identity:
        return Identity(peer=peer, instance="1", name="somebody", endpoints=[])

    peers = [PeerId(f"{number:016x}") for number in range(200)]
    swim = Swim(who(peers[0]), first_incarnation(1_700_000_000_000), random.Random(1))
    swim.start(0.0)
    life = first_incarnation(1_700_000_000_001)
    for peer in peers[1:30]:
        swim.on_connected(who(peer), life, 0.0)
    gone = peers[10:30]
    swim.receive(peers[1], News(rows=[(peer, life, DEAD, peer, "killed") for peer in gone]), 0.0)
    swim.receive(peers[1], News(rows=[(peer, life, ALIVE, peer, "") for peer in peers[30:]]), 0.0)
    asked = set()
    for _ in range(200):
        if swim.runtime.deadline > 3.0:
            break
        swim.tick(swim.runtime.deadline)
        asked |= {to for to, word in swim.drain()[0] if isinstance(word, AskCards)}
    assert len(asked) > 4
    assert not asked & set(gone)
