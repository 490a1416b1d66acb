"""SWIM's components: merging updates, choosing members to monitor, suspicion timeouts and RTT estimation."""

from __future__ import annotations

from random import Random

import pytest
from blake3 import blake3
from hypothesis import given, settings
from hypothesis import strategies as st

from frogzmq.base.types import PeerId
from frogzmq.fabric.core.gossip.dissemination import (
    Dissemination,
    Suspicion,
    UpdateQueue,
    retransmit_limit,
    sanitize_reason,
)
from frogzmq.fabric.core.gossip.failure_detector import INITIAL_COORDINATES, round_trip, update_coordinates
from frogzmq.fabric.core.gossip.members import (
    ALIVE,
    DEAD,
    LEFT,
    SUSPECT,
    MemberList,
    MemberState,
    first_incarnation,
    same_process,
)
from frogzmq.fabric.core.gossip.runtime import LAN, WAN, Runtime, timing_for
from frogzmq.fabric.wire.limits import WORST_HEALTH_SCORE
from frogzmq.fabric.wire.messages.base import Identity


def peer_id(number: int) -> PeerId:
    return PeerId(blake3(str(number).encode()).hexdigest()[:16])


ME = peer_id(0)
PEERS = [peer_id(number) for number in range(1, 5)]


def dissemination_with(peers: list[PeerId], me: PeerId = ME) -> Dissemination:
    identity = Identity(peer=me, instance="1", name="me", endpoints=[])
    dissemination = Dissemination(Runtime(Random(1)), MemberList(me, 1, identity))
    for peer in peers:
        dissemination.apply((peer, 0, ALIVE, peer, ""), peer, 0.0)
    return dissemination


UPDATES = st.lists(
    st.tuples(st.sampled_from(PEERS), st.integers(0, 3), st.sampled_from([ALIVE, SUSPECT, DEAD, LEFT])),
    max_size=12,
)


@settings(deadline=None)
@given(UPDATES, st.randoms(use_true_random=False))
def test_merging_updates_is_order_independent_and_idempotent(updates: list, random: Random) -> None:
    shuffled = updates + random.sample(updates, len(updates) // 2)
    random.shuffle(shuffled)
    member_lists = []
    for order in (updates, shuffled):
        dissemination = dissemination_with(PEERS)
        for peer, incarnation, status in order:
            dissemination.apply((peer, incarnation, status, PEERS[0], ""), PEERS[0], 1.0)
        dissemination.members.check()
        member_lists.append(dissemination.members)
    one, other = member_lists
    assert {p: m[:2] for p, m in one.records.items()} == {p: m[:2] for p, m in other.records.items()}
    assert (one.digest.total, one.digest.buckets, one.live_count, one.monitored) == (
        other.digest.total,
        other.digest.buckets,
        other.live_count,
        other.monitored,
    )
    for peer in PEERS:
        received = [(0, ALIVE), *(update[1:] for update in updates if update[0] == peer)]
        assert one.records[peer][:2] == max(received)


@settings(deadline=None)
@given(st.lists(st.tuples(st.integers(0, 9), st.sampled_from([ALIVE, SUSPECT, DEAD, LEFT])), max_size=8))
def test_peer_refutes_any_update_that_reports_it_as_not_alive(updates: list[tuple[int, int]]) -> None:
    dissemination = dissemination_with(PEERS)
    for incarnation, status in updates:
        dissemination.apply((ME, incarnation, status, PEERS[0], ""), PEERS[0], 1.0)
        assert (dissemination.incarnation, ALIVE) >= (incarnation, status)
        assert dissemination.members.records[ME].status == ALIVE


def test_failure_of_an_unknown_member_is_neither_stored_nor_forwarded() -> None:
    dissemination = dissemination_with([])
    dissemination.apply((PEERS[0], 5, DEAD, PEERS[1], ""), PEERS[1], 0.0)
    assert not dissemination.updates.active
    assert PEERS[0] not in dissemination.members.records


def test_restarted_process_has_a_distinct_and_higher_incarnation() -> None:
    first = first_incarnation(1000)
    second = first_incarnation(1001)
    assert same_process(first, first + 7)
    assert not same_process(first, second)
    assert second > first + 60_000


@settings(max_examples=30, deadline=None)
@given(st.integers(2, 40), st.integers(0, 10), st.randoms(use_true_random=False))
def test_monitoring_is_mutual_and_determined_by_the_member_list(
    count: int, num_failed: int, random: Random
) -> None:
    peers = [peer_id(number) for number in range(count)]
    survivors = peers[: max(2, count - num_failed)]
    member_lists = {}
    for me in survivors:
        others = [peer for peer in peers if peer != me]
        random.shuffle(others)
        dissemination = dissemination_with(others, me)
        for peer in others:
            if peer not in survivors:
                dissemination.apply((peer, 0, DEAD, me, ""), me, 1.0)
        dissemination.members.check()
        member_lists[me] = dissemination.members
    for me, members in member_lists.items():
        assert members.monitored
        assert len(members.monitored) <= 8
        assert len(survivors) > 9 or set(members.monitored) == set(survivors) - {me}
        for other in members.monitored:
            assert me in member_lists[other].monitored
            assert set(members.monitors_of(other)) == set(member_lists[other].monitored) - {me}
    reached = {survivors[0]}
    frontier = [survivors[0]]
    while frontier:
        frontier = [
            peer
            for peer in {p for node in frontier for p in member_lists[node].monitored}
            if peer not in reached
        ]
        reached.update(frontier)
    assert reached == set(survivors), "the monitoring graph must be connected"


def test_suspicion_timeout_shrinks_with_each_confirmation() -> None:
    suspicion = Suspicion(1, 10.0, 3.0, 9.0, needed=3)
    deadlines = []
    for peer in PEERS:
        assert suspicion.confirm(peer, "")
        assert not suspicion.confirm(peer, ""), "each member must count only once"
        deadlines.append(suspicion.deadline)
    assert deadlines == sorted(deadlines, reverse=True)
    assert (deadlines[0], deadlines[-1]) == (19.0, 13.0)
    assert Suspicion(1, 10.0, 3.0, 9.0, needed=0, accusers={ME: ""}).deadline == 13.0, (
        "the minimum timeout applies if no other member can confirm"
    )


def test_local_health_score_is_bounded() -> None:
    runtime = Runtime(Random(1))
    for _ in range(20):
        runtime.adjust_health(1)
    assert runtime.health_score == WORST_HEALTH_SCORE
    for _ in range(20):
        runtime.adjust_health(-1)
    assert runtime.health_score == 0


@pytest.mark.parametrize("members", [2, 9, 1000, 10_000])
def test_update_is_forwarded_a_bounded_number_of_times(members: int) -> None:
    queue = UpdateQueue()
    limit = retransmit_limit(members)
    times_sent = 0
    queue.add((PEERS[0], 1, DEAD, ME, ""), PEERS[1])
    for _, rows in queue.flush(tuple(PEERS), limit):
        times_sent += len(rows)
    assert times_sent == 3, "an update must not be sent back to its source"
    for _ in range(100):
        times_sent += len(queue.take_piggyback(PEERS[3], limit))
    assert times_sent <= limit
    assert not queue.active


def test_newer_update_replaces_the_queued_older_one() -> None:
    queue = UpdateQueue()
    for incarnation in range(5):
        queue.add((PEERS[0], incarnation, ALIVE, ME, ""), ME)
    assert [row[1] for _, rows in queue.flush((PEERS[1],), 9) for row in rows] == [4]


def test_timing_profile_follows_the_round_trip_time_with_hysteresis() -> None:
    assert timing_for(0.001, WAN) is LAN
    assert timing_for(0.1, LAN) is WAN
    assert (timing_for(0.010, LAN), timing_for(0.010, WAN)) == (LAN, WAN)


def test_coordinates_predict_all_round_trip_times_from_a_few_neighbors() -> None:
    rng = Random("places")
    true_positions = [(rng.uniform(0, 0.1), rng.uniform(0, 0.1), rng.uniform(0.001, 0.01)) for _ in range(40)]

    def rtt(a: int, b: int) -> float:
        (x, y, h), (u, v, k) = true_positions[a], true_positions[b]
        return ((x - u) ** 2 + (y - v) ** 2) ** 0.5 + h + k

    coordinates = [INITIAL_COORDINATES] * len(true_positions)
    neighbors = [rng.sample([b for b in range(40) if b != a], 8) for a in range(40)]
    for _ in range(1200):
        for a in range(40):
            b = rng.choice(neighbors[a])
            coordinates[a] = update_coordinates(coordinates[a], coordinates[b], rtt(a, b), rng)
    relative_errors = sorted(
        abs(round_trip(coordinates[a], coordinates[b]) - rtt(a, b)) / rtt(a, b)
        for a in range(40)
        for b in range(a)
    )
    assert relative_errors[len(relative_errors) // 2] < 0.05
    assert relative_errors[len(relative_errors) * 9 // 10] < 0.2


def test_failed_member_is_forgotten_after_the_retention_period() -> None:
    dissemination = dissemination_with(PEERS)
    dissemination.apply((PEERS[0], 0, DEAD, ME, ""), ME, 10.0)
    dissemination.members.forget(LAN, 10.0 + LAN.forget_s - 1)
    assert dissemination.members.records[PEERS[0]].status == DEAD
    dissemination.members.forget(LAN, 10.0 + LAN.forget_s)
    assert PEERS[0] not in dissemination.members.records
    dissemination.members.check()
    assert isinstance(dissemination.members.records[ME], MemberState)


@settings(deadline=None)
@given(st.text())
def test_sanitized_reason_is_always_valid_on_the_wire(text: str) -> None:
    from frogzmq.fabric.wire.messages.membership import News

    News(rows=[(ME, 1, 2, ME, sanitize_reason(text))])
