"""Members agree on views and local batch sizes, regardless of the order in which heartbeats arrive."""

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
    identity = Identity(peer=f"{number:016x}", instance=str(number), name=f"m{number}", endpoints=[])
    heartbeat = Heartbeat(id=identity.peer, pid=number, setup="digits", **{"lineage": "a" * 32} | beat)
    return TeamMembership(Mate(identity, heartbeat), machines, False, 0.0)


def send_heartbeat(one: TeamMembership, *receivers: TeamMembership) -> None:
    one.update(serial=one.me.beat.serial + 1)
    for other in receivers:
        if other is not one:
            other.heard(one.me, NOW)


def converge(team: list[TeamMembership], rng: random.Random) -> list[Any]:
    """Run the protocol while half of all heartbeats are lost. Return each member's last decision."""
    decisions: list[Any] = [None] * len(team)
    for _ in range(600):
        index = rng.randrange(len(team))
        one = team[index]
        view = decisions[index]
        if isinstance(view, TeamView) and (one.broken(view) or one.wanted(view)):
            one.leave_view()
        if one.me.beat.phase != TeamPhase.TRAINING:
            decisions[index] = one.decide(NOW)
        send_heartbeat(one, *(other for other in team if rng.random() < 0.5))
    return decisions


@pytest.mark.parametrize("seed", range(20))
def test_members_converge_on_one_view(seed: int) -> None:
    views = converge([member(number) for number in range(5)], random.Random(seed))
    assert len({view.id for view in views}) == 1
    assert {tuple(mate.beat.pid for mate in view.mates) for view in views} == {(0, 1, 2, 3, 4)}


def test_team_waits_below_its_minimum_and_keeps_extra_members_on_standby() -> None:
    assert "1 of at least 2" in member(1, (2, 2)).decide(NOW).why
    team = [member(0, (2, 2)), member(1, (2, 2), since=0), member(2, (2, 2), since=0)]
    standby, *views = converge(team, random.Random(1))
    assert standby == KeepWaiting("Waiting for a free slot. The team already has its maximum of 2 machines.")
    assert [len(view.mates) for view in views] == [2, 2]
    team[2].update(phase=TeamPhase.LOST)
    send_heartbeat(team[2], *team)
    team[1].leave_view()
    assert [[m.beat.pid for m in view.mates] for view in converge(team[:2], random.Random(1))] == [[1, 0]] * 2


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
    converge(team, random.Random(1))
    message = (
        "m0 (pid 0) runs the same job but is not in this team: it is on standby and reports "
        '"Waiting for a free slot. The team already has its maximum of 2 machines."'
    )
    assert logged_in_a_minute(*team) == [[], [message], [message]]


def test_incompatible_teams_with_the_same_name_both_log_why() -> None:
    one, other = (member(number, since=0, phase=TeamPhase.TRAINING) for number in (1, 2))
    other.update(setup="letters")
    assert logged_in_a_minute(one, other) == [
        [
            "m2 (pid 2) runs the same job but is not in this team: "
            "it trains letters, but this process trains digits."
        ],
        [
            "m1 (pid 1) runs the same job but is not in this team: "
            "it trains digits, but this process trains letters."
        ],
    ]


@pytest.mark.parametrize(("step", "size"), [(6, 1), (5, 3)])
def test_after_a_partition_the_later_step_wins_and_then_the_larger_team(step: int, size: int) -> None:
    a = member(1, step=step, size=size, phase=TeamPhase.READY)
    b = member(2, step=5, size=2, lineage="b" * 32, phase=TeamPhase.READY)
    send_heartbeat(a, b)
    send_heartbeat(b, a)
    assert b.decide(NOW) == CatchUp([a.me], {a.me.beat.id})
    assert isinstance(a.decide(NOW), KeepWaiting)


def test_joining_member_waits_to_reach_all_members_and_ignores_incompatible_ones() -> None:
    training = {"step": 5, "size": 2, "since": 0, "phase": TeamPhase.TRAINING}
    a, b = (member(n, **training, lineage="b" * 32, view="c" * 32, last_view="c" * 32) for n in (2, 3))
    joining = member(1)
    incompatible = member(0)
    incompatible.update(setup="letters")
    send_heartbeat(a, joining)
    send_heartbeat(incompatible, joining)
    assert joining.decide(NOW).why.startswith("Cannot reach all 2 members, only m2 (pid 2).")
    send_heartbeat(b, joining)
    assert len(joining.decide(NOW).donors) == 2


def test_reported_failure_holds_until_the_member_sends_a_new_heartbeat() -> None:
    a, b, c = team = [member(number) for number in range(3)]
    view = converge(team, random.Random(1))[1]
    send_heartbeat(c, a, b)
    a.heard(Mate(c.me.who, c.me.beat.model_copy(update={"phase": TeamPhase.LOST})), NOW)
    send_heartbeat(a, b)
    assert b.broken(view) == "m2 (pid 2) was lost"
    send_heartbeat(c, b)
    send_heartbeat(a, b)
    assert b.broken(view) == ""


def test_heartbeat_timeout_excludes_the_time_that_the_observer_was_suspended() -> None:
    team = [member(1), member(2)]
    view = converge(team, random.Random(1))[0]
    for second in range(30, 41):
        team[0].tick(NOW + second)
    assert team[0].broken(view) == ""
    team[0].tick(NOW + 41)
    assert team[0].broken(view) == "m2 (pid 2) was lost"


def test_local_batch_sizes_are_proportional_to_speed() -> None:
    assert schedule.shares(256, [4, 2, 1, 1], 1) == [128, 64, 32, 32]
    assert schedule.shares(256, [1000, 1], 2) == [254, 2]
    assert schedule.shares(3, [1, 2, 3], 2) == [0, 0, 3]
    assert schedule.reweigh(256, [1, 1], [100, 102], 1) == [1, 1]
    assert schedule.reweigh(256, [1, 1], [100, 120], 1) == [100, 120]


@given(st.integers(1, 200), st.integers(2, 40), st.integers(1, 2), st.integers())
def test_each_sample_is_used_once_per_epoch_despite_failures(
    samples: int, batch: int, min_share: int, seed: int
) -> None:
    position = Position()
    seen = []
    rng = random.Random(seed)
    while not position.epoch:
        pool = schedule.without(position.pool, [(samples, UNBOUNDED_END)])
        speeds = [rng.choice([0, 1, 3, 500]) for _ in range(rng.randint(1, 6))]
        assigned = schedule.assign(pool, batch, speeds, min_share)
        assert all(
            schedule.count(spans) >= min(min_share, schedule.count(pool)) for spans in assigned if spans
        )
        if rng.random() < 0.5:
            held = [spans or schedule.first(pool, min_share) for spans in assigned]
            held = rng.sample(held, rng.randint(1, len(held))) + [[]] * rng.randint(0, 2)
            assigned = schedule.assign(pool, batch, [1] * len(held), min_share, held)
            assert all(
                current in ([], previous)
                for current, previous in zip(assigned, held, strict=True)
                if previous
            )
        assert 0 < sum(map(schedule.count, assigned)) <= batch
        seen += [sample for spans in assigned for span in spans for sample in range(*span)]
        position = schedule.advance(position, "a" * 32, assigned, samples)
    assert sorted(seen) == [*range(samples)]


def test_diverged_steps_are_counted_from_the_last_common_step() -> None:
    theirs = Position(step=30, views=[("a" * 32, 10), ("b" * 32, 30)])
    assert schedule.steps_apart(Position(step=14, views=[("a" * 32, 11), ("c" * 32, 14)]), theirs) == 4
    assert schedule.steps_apart(Position(step=7, views=[("a" * 32, 7)]), theirs) == 0
