"""The protocol of a team's members keeps its invariants under faults, in virtual time."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest

from frogzmq.team import schedule
from frogzmq.team.protocol import agreement, events
from frogzmq.wire.messages.heartbeats import TeamPhase
from frogzmq.workbench.simulator.team.faults import run_with_faults
from frogzmq.workbench.simulator.team.records import InvariantViolation
from frogzmq.workbench.simulator.team.scenario import TeamScenario
from frogzmq.workbench.simulator.team.team import SimTeam


def run_seeds(seeds: range) -> None:
    totals = Counter[str]()
    for seed in seeds:
        try:
            team = run_with_faults(str(seed))
        except Exception:
            print(f"Seed {seed} failed.")
            raise
        totals["forks"] += team.forks
        totals["finished"] += sum(isinstance(each.outcome, events.Finish) for each in team.members.values())
    assert totals["forks"]  # the faults are severe enough to make the team repeat steps
    assert totals["finished"] > 2 * len(seeds)


def test_random_faults() -> None:
    run_seeds(range(12))


@pytest.mark.soak
@pytest.mark.timeout(600)
@pytest.mark.parametrize("first", range(0, 1000, 250))
def test_a_thousand_seeds(first: int) -> None:
    run_seeds(range(first, first + 250))


def test_a_seed_reproduces_its_run() -> None:
    first, second = ([each.log for each in run_with_faults("3").members.values()] for _ in range(2))
    assert first == second
    assert any(first)


def test_the_checks_detect_lost_samples(monkeypatch: pytest.MonkeyPatch) -> None:
    advance = schedule.advance

    def end_epochs_early(position: Any, view: str, assigned: Any, epoch_size: int) -> Any:
        return advance(position, view, assigned, epoch_size - 16)

    monkeypatch.setattr(schedule, "advance", end_epochs_early)
    with pytest.raises(InvariantViolation, match="used the samples"):
        run_seeds(range(10))


def test_the_checks_detect_steps_that_are_discarded_without_cause(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(agreement.Agreement, "_clique", lambda self: [self._roster.me])
    with pytest.raises(InvariantViolation, match="was repeated"):
        run_seeds(range(10))


def start_team(hosts: str, **options: Any) -> SimTeam:
    team = SimTeam(TeamScenario(hosts=hosts, epochs=150, **options))
    for host in hosts:
        team.start(host)
    team.world.advance(5)
    return team


def view_of(team: SimTeam, host: str) -> str:
    member = team.on_host(host)
    team.world.run(lambda: member.machine.view is not None)
    return "".join(sorted(each.who.name for each in member.machine.view.members))


def finish(team: SimTeam) -> None:
    team.world.run(lambda: not team.running(), 3000)
    team.check_finished()
    assert all(isinstance(each.outcome, events.Finish) for each in team.members.values())
    assert sum(each.machine.roster.status.leader for each in team.members.values()) == 1


def test_the_largest_fully_connected_set_continues() -> None:
    team = start_team("ABCDE")
    team.cut([("A", "B"), ("A", "C")], 40)
    team.world.advance(30)
    assert view_of(team, "D") == "BCDE"
    assert team.on_host("A").machine.roster.status.phase == TeamPhase.SPARE
    team.world.advance(20)
    assert view_of(team, "D") == "ABCDE"
    finish(team)


def test_all_members_finish_although_two_never_reach_each_other_again() -> None:
    team = start_team("ABC")
    team.cut([("A", "B")], 1e6)
    finish(team)
    assert len({each.history for each in team.members.values()}) == 1


def test_a_stuck_loader_is_dropped_after_a_minute_and_rejoins() -> None:
    team = start_team("ABC", timeout_s=1800)
    stuck = team.on_host("A")
    team.stall(stuck, 80)
    team.world.advance(58)
    assert stuck.machine.roster.status.phase == TeamPhase.TRAINING
    team.world.advance(7)
    assert view_of(team, "B") == "BC"
    team.world.advance(25)
    assert view_of(team, "B") == "ABC"
    finish(team)
