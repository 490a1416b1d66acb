"""Members agree on views and shares, in whatever order heartbeats come."""

from __future__ import annotations

import random
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from frogzmq.team import schedule
from frogzmq.team.membership import CatchUp, KeepWaiting, Mate, TeamMembership, TeamView
from frogzmq.wire.messages import Heartbeat, Identity, TeamPhase
from frogzmq.wire.team import UNBOUNDED_END, Position

NOW = 100.0


def member(number: int, machines: tuple[int, int] = (1, 8), **beat: Any) -> TeamMembership:
    who = Identity(peer=f"{number:016x}", instance=str(number), name=f"m{number}", endpoints=[])
    said = Heartbeat(id=who.peer, pid=number, setup="digits", **{"lineage": "a" * 32} | beat)
    return TeamMembership(Mate(who, said), machines, False, 0.0)


def speak(one: TeamMembership, *hearers: TeamMembership) -> None:
    one.update(serial=one.me.beat.serial + 1)
    for other in hearers:
        if other is not one:
            other.heard(one.me, NOW)


def settle(team: list[TeamMembership], rng: random.Random) -> list[Any]:
    """Half of all heartbeats are lost."""
    decisions: list[Any] = [None] * len(team)
    for _ in range(600):
        index = rng.randrange(len(team))
        one = team[index]
        view = decisions[index]
        if isinstance(view, TeamView) and (one.broken(view) or one.wanted(view)):
            one.leave_view()
        if one.me.beat.phase != TeamPhase.TRAINING:
            decisions[index] = one.decide(NOW)
        speak(one, *(other for other in team if rng.random() < 0.5))
    return decisions


@pytest.mark.parametrize("seed", range(20))
def test_all_come_to_one_view(seed: int) -> None:
    views = settle([member(number) for number in range(5)], random.Random(seed))
    assert len({view.id for view in views}) == 1
    assert {tuple(mate.beat.pid for mate in view.mates) for view in views} == {(0, 1, 2, 3, 4)}


def test_too_few_wait_and_too_many_stand_by() -> None:
    assert "1 of at least 2" in member(1, (2, 2)).decide(NOW).why
    team = [member(0, (2, 2)), member(1, (2, 2), since=0), member(2, (2, 2), since=0)]
    spare, *views = settle(team, random.Random(1))
    assert spare == KeepWaiting("waits for a place: the team has its 2 machines")
    assert [len(view.mates) for view in views] == [2, 2]
    team[2].update(phase=TeamPhase.LOST)
    speak(team[2], *team)
    team[1].leave_view()
    assert [[m.beat.pid for m in view.mates] for view in settle(team[:2], random.Random(1))] == [[1, 0]] * 2


def logged_in_a_minute(*team: TeamMembership) -> list[list[str]]:
    for second in range(60):
        for one in team:
            one.update(serial=one.me.beat.serial + 1)
            for other in team:
                if other is not one:
                    other.heard(one.me, NOW + second)
            one.tick(NOW + second)
    return [one.news for one in team]


def test_the_team_logs_once_why_a_connected_member_is_on_standby() -> None:
    team = [member(0, (2, 2)), member(1, (2, 2), since=0), member(2, (2, 2), since=0)]
    settle(team, random.Random(1))
    line = (
        "m0 (pid 0) runs the same job but is not in this team: it waits for a place: the team has its 2 "
        "machines."
    )
    assert logged_in_a_minute(*team) == [[], [line], [line]]


def test_two_teams_of_one_name_that_cannot_merge_both_log_why() -> None:
    one, other = (member(number, since=0, phase=TeamPhase.TRAINING) for number in (1, 2))
    other.update(setup="letters")
    assert logged_in_a_minute(one, other) == [
        ["m2 (pid 2) runs the same job but is not in this team: it trains letters, and this process digits."],
        ["m1 (pid 1) runs the same job but is not in this team: it trains digits, and this process letters."],
    ]


@pytest.mark.parametrize(("step", "size"), [(6, 1), (5, 3)])
def test_of_two_parts_the_further_counts_and_then_the_larger(step: int, size: int) -> None:
    a = member(1, step=step, size=size, phase=TeamPhase.READY)
    b = member(2, step=5, size=2, lineage="b" * 32, phase=TeamPhase.READY)
    speak(a, b)
    speak(b, a)
    assert b.decide(NOW) == CatchUp([a.me], {a.me.beat.id})
    assert isinstance(a.decide(NOW), KeepWaiting)


def test_a_newcomer_stands_by_until_it_hears_all_and_minds_no_stranger() -> None:
    training = {"step": 5, "size": 2, "since": 0, "phase": TeamPhase.TRAINING}
    a, b = (member(n, **training, lineage="b" * 32, view="c" * 32, last_view="c" * 32) for n in (2, 3))
    new = member(1)
    stranger = member(0)
    stranger.update(setup="letters")
    speak(a, new)
    speak(stranger, new)
    assert new.decide(NOW).why.startswith("hears only m2 (pid 2) of 2 members")
    speak(b, new)
    assert len(new.decide(NOW).donors) == 2


def test_a_loss_is_believed_until_the_member_speaks_again() -> None:
    a, b, c = team = [member(number) for number in range(3)]
    view = settle(team, random.Random(1))[1]
    speak(c, a, b)
    a.heard(Mate(c.me.who, c.me.beat.model_copy(update={"phase": TeamPhase.LOST})), NOW)
    speak(a, b)
    assert b.broken(view) == "m2 (pid 2) is lost"
    speak(c, b)
    speak(a, b)
    assert b.broken(view) == ""


def test_who_slept_blames_nobody_and_who_is_silent_is_lost() -> None:
    team = [member(1), member(2)]
    view = settle(team, random.Random(1))[0]
    for second in range(30, 41):
        team[0].tick(NOW + second)
    assert team[0].broken(view) == ""
    team[0].tick(NOW + 41)
    assert team[0].broken(view) == "m2 (pid 2) is lost"


def test_shares_follow_speeds() -> None:
    assert schedule.shares(256, [4, 2, 1, 1], 1) == [128, 64, 32, 32]
    assert schedule.shares(256, [1000, 1], 2) == [254, 2]
    assert schedule.shares(3, [1, 2, 3], 2) == [0, 0, 3]
    assert schedule.reweigh(256, [1, 1], [100, 102], 1) == [1, 1]
    assert schedule.reweigh(256, [1, 1], [100, 120], 1) == [100, 120]


@given(st.integers(1, 200), st.integers(2, 40), st.integers(1, 2), st.integers())
def test_each_sample_counts_once_whoever_dies(samples: int, batch: int, least: int, seed: int) -> None:
    position = Position()
    seen = []
    rng = random.Random(seed)
    while not position.epoch:
        pool = schedule.without(position.pool, [(samples, UNBOUNDED_END)])
        speeds = [rng.choice([0, 1, 3, 500]) for _ in range(rng.randint(1, 6))]
        dealt = schedule.assign(pool, batch, speeds, least)
        assert all(schedule.count(spans) >= min(least, schedule.count(pool)) for spans in dealt if spans)
        if rng.random() < 0.5:
            held = [spans or schedule.first(pool, least) for spans in dealt]
            held = rng.sample(held, rng.randint(1, len(held))) + [[]] * rng.randint(0, 2)
            dealt = schedule.assign(pool, batch, [1] * len(held), least, held)
            assert all(now in ([], then) for now, then in zip(dealt, held, strict=True) if then)
        assert 0 < sum(map(schedule.count, dealt)) <= batch
        seen += [place for spans in dealt for span in spans for place in range(*span)]
        position = schedule.advance(position, "a" * 32, dealt, samples)
    assert sorted(seen) == [*range(samples)]


def test_steps_apart_are_counted_from_the_last_in_common() -> None:
    theirs = Position(step=30, views=[("a" * 32, 10), ("b" * 32, 30)])
    assert schedule.steps_apart(Position(step=14, views=[("a" * 32, 11), ("c" * 32, 14)]), theirs) == 4
    assert schedule.steps_apart(Position(step=7, views=[("a" * 32, 7)]), theirs) == 0
