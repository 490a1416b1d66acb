"""What counts of several claims, and what follows for the rings, the digest, suspicions and distances."""

from __future__ import annotations

from random import Random

import pytest
from blake3 import blake3
from hypothesis import given, settings
from hypothesis import strategies as st

from frogzmq.core.gossip.dissemination import (
    Dissemination,
    Suspicion,
    UpdateQueue,
    retransmit_limit,
    sanitize_reason,
)
from frogzmq.core.gossip.failure_detector import INITIAL_COORDINATES, round_trip, update_coordinates
from frogzmq.core.gossip.members import (
    ALIVE,
    DEAD,
    LEFT,
    SUSPECT,
    MemberList,
    MemberState,
    first_incarnation,
    same_process,
)
from frogzmq.core.gossip.runtime import LAN, WAN, Runtime, timing_for
from frogzmq.types import PeerId
from frogzmq.wire.limits import WORST_HEALTH_SCORE
from frogzmq.wire.messages import Identity


def name(number: int) -> PeerId:
    return PeerId(blake3(str(number).encode()).hexdigest()[:16])


ME = name(0)
NAMES = [name(number) for number in range(1, 5)]


def told_of(peers: list[PeerId], me: PeerId = ME) -> Dissemination:
    who = Identity(peer=me, instance="1", name="me", endpoints=[])
    told = Dissemination(Runtime(Random(1)), MemberList(me, 1, who))
    for peer in peers:
        told.apply((peer, 0, ALIVE, peer, ""), peer, 0.0)
    return told


CLAIMS = st.lists(
    st.tuples(st.sampled_from(NAMES), st.integers(0, 3), st.sampled_from([ALIVE, SUSPECT, DEAD, LEFT])),
    max_size=12,
)


@settings(deadline=None)
@given(CLAIMS, st.randoms(use_true_random=False))
def test_the_order_and_the_number_of_claims_do_not_matter(claims: list, random: Random) -> None:
    shuffled = claims + random.sample(claims, len(claims) // 2)
    random.shuffle(shuffled)
    lists = []
    for order in (claims, shuffled):
        told = told_of(NAMES)
        for peer, incarnation, standing in order:
            told.apply((peer, incarnation, standing, NAMES[0], ""), NAMES[0], 1.0)
        told.members.check()
        lists.append(told.members)
    one, other = lists
    assert {p: m[:2] for p, m in one.records.items()} == {p: m[:2] for p, m in other.records.items()}
    assert (one.digest.total, one.digest.buckets, one.live_count, one.monitored) == (
        other.digest.total,
        other.digest.buckets,
        other.live_count,
        other.monitored,
    )
    for peer in NAMES:
        heard = [(0, ALIVE), *(claim[1:] for claim in claims if claim[0] == peer)]
        assert one.records[peer][:2] == max(heard)


@settings(deadline=None)
@given(st.lists(st.tuples(st.integers(0, 9), st.sampled_from([ALIVE, SUSPECT, DEAD, LEFT])), max_size=8))
def test_a_peer_outbids_whatever_is_said_of_itself(claims: list[tuple[int, int]]) -> None:
    told = told_of(NAMES)
    for incarnation, standing in claims:
        told.apply((ME, incarnation, standing, NAMES[0], ""), NAMES[0], 1.0)
        assert (told.incarnation, ALIVE) >= (incarnation, standing)
        assert told.members.records[ME].status == ALIVE


def test_a_goodbye_from_somebody_unknown_is_no_news() -> None:
    told = told_of([])
    told.apply((NAMES[0], 5, DEAD, NAMES[1], ""), NAMES[1], 0.0)
    assert not told.updates.active
    assert NAMES[0] not in told.members.records


def test_a_later_start_is_another_life() -> None:
    first = first_incarnation(1000)
    second = first_incarnation(1001)
    assert same_process(first, first + 7)
    assert not same_process(first, second)
    assert second > first + 60_000


@settings(max_examples=30, deadline=None)
@given(st.integers(2, 40), st.integers(0, 10), st.randoms(use_true_random=False))
def test_watching_is_mutual_and_follows_from_the_list_alone(count: int, leave: int, random: Random) -> None:
    peers = [name(number) for number in range(count)]
    stay = peers[: max(2, count - leave)]
    lists = {}
    for me in stay:
        others = [peer for peer in peers if peer != me]
        random.shuffle(others)
        told = told_of(others, me)
        for peer in others:
            if peer not in stay:
                told.apply((peer, 0, DEAD, me, ""), me, 1.0)
        told.members.check()
        lists[me] = told.members
    for me, members in lists.items():
        assert members.monitored
        assert len(members.monitored) <= 8
        assert len(stay) > 9 or set(members.monitored) == set(stay) - {me}
        for other in members.monitored:
            assert me in lists[other].monitored
            assert set(members.monitors_of(other)) == set(lists[other].monitored) - {me}
    reached = {stay[0]}
    edge = [stay[0]]
    while edge:
        edge = [peer for peer in {p for at in edge for p in lists[at].monitored} if peer not in reached]
        reached.update(edge)
    assert reached == set(stay), "one piece"


def test_a_suspicion_shrinks_with_each_accuser() -> None:
    suspicion = Suspicion(1, 10.0, 3.0, 9.0, needed=3)
    deadlines = []
    for peer in NAMES:
        assert suspicion.confirm(peer, "")
        assert not suspicion.confirm(peer, ""), "nobody counts twice"
        deadlines.append(suspicion.deadline)
    assert deadlines == sorted(deadlines, reverse=True)
    assert (deadlines[0], deadlines[-1]) == (19.0, 13.0)
    assert Suspicion(1, 10.0, 3.0, 9.0, needed=0, accusers={ME: ""}).deadline == 13.0, "nobody else to ask"


def test_self_doubt_is_bounded() -> None:
    runtime = Runtime(Random(1))
    for _ in range(20):
        runtime.adjust_health(1)
    assert runtime.health_score == WORST_HEALTH_SCORE
    for _ in range(20):
        runtime.adjust_health(-1)
    assert runtime.health_score == 0


@pytest.mark.parametrize("members", [2, 9, 1000, 10_000])
def test_a_rumour_is_passed_on_a_bounded_number_of_times(members: int) -> None:
    rumours = UpdateQueue()
    limit = retransmit_limit(members)
    told = 0
    rumours.add((NAMES[0], 1, DEAD, ME, ""), NAMES[1])
    for _, rows in rumours.flush(tuple(NAMES), limit):
        told += len(rows)
    assert told == 3, "not back to where it came from"
    for _ in range(100):
        told += len(rumours.take_piggyback(NAMES[3], limit))
    assert told <= limit
    assert not rumours.active


def test_a_newer_rumour_takes_the_place_of_the_older() -> None:
    rumours = UpdateQueue()
    for incarnation in range(5):
        rumours.add((NAMES[0], incarnation, ALIVE, ME, ""), ME)
    assert [row[1] for _, rows in rumours.flush((NAMES[1],), 9) for row in rows] == [4]


def test_the_pace_follows_the_round_trip_and_does_not_flutter() -> None:
    assert timing_for(0.001, WAN) is LAN
    assert timing_for(0.1, LAN) is WAN
    assert (timing_for(0.010, LAN), timing_for(0.010, WAN)) == (LAN, WAN)


def test_round_trips_are_estimated_from_a_few() -> None:
    rng = Random("places")
    true = [(rng.uniform(0, 0.1), rng.uniform(0, 0.1), rng.uniform(0.001, 0.01)) for _ in range(40)]

    def rtt(a: int, b: int) -> float:
        (x, y, h), (u, v, k) = true[a], true[b]
        return ((x - u) ** 2 + (y - v) ** 2) ** 0.5 + h + k

    spots = [INITIAL_COORDINATES] * len(true)
    neighbours = [rng.sample([b for b in range(40) if b != a], 8) for a in range(40)]
    for _ in range(1200):
        for a in range(40):
            b = rng.choice(neighbours[a])
            spots[a] = update_coordinates(spots[a], spots[b], rtt(a, b), rng)
    wrong = sorted(
        abs(round_trip(spots[a], spots[b]) - rtt(a, b)) / rtt(a, b) for a in range(40) for b in range(a)
    )
    assert wrong[len(wrong) // 2] < 0.05
    assert wrong[len(wrong) * 9 // 10] < 0.2


def test_members_that_were_never_watched_are_forgotten_in_time() -> None:
    told = told_of(NAMES)
    told.apply((NAMES[0], 0, DEAD, ME, ""), ME, 10.0)
    told.members.forget(LAN, 10.0 + LAN.forget_s - 1)
    assert told.members.records[NAMES[0]].status == DEAD
    told.members.forget(LAN, 10.0 + LAN.forget_s)
    assert NAMES[0] not in told.members.records
    told.members.check()
    assert isinstance(told.members.records[ME], MemberState)


@settings(deadline=None)
@given(st.text())
def test_reasons_are_made_fit_for_the_wire(text: str) -> None:
    from frogzmq.wire.messages import News

    News(rows=[(ME, 1, 2, ME, sanitize_reason(text))])
