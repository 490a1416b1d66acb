"""Large teams form and regroup on busy machines, where every heartbeat takes time to process."""

from __future__ import annotations

from collections import Counter

import pytest
from support.team.simulator.processing import ProcessingCost
from support.team.simulator.records import Snapshot, check_samples
from support.team.simulator.scenario import TeamScenario
from support.team.simulator.team import SimTeam

START_S = 2.0  # the members start within this time


def start_team(size: int, heartbeat_s: float) -> SimTeam:
    scenario = TeamScenario(
        hosts=[f"m{number}" for number in range(size)],
        samples=40 * size,
        batch_size=20 * size,
        epochs=10**6,
        timeout_s=1800,
        machines=(size - size // 4, size),
    )
    team = SimTeam(scenario, cost=ProcessingCost(heartbeat_s, setup_s=4 * heartbeat_s))
    for host in scenario.hosts:
        team.start(host)
        team.world.advance(START_S / size)
    return team


def run_until_step_with(team: SimTeam, size: int, limit_s: float) -> None:
    """Run until all members have completed a step in a view of this size."""
    until = team.world.now + limit_s
    while any(member.machine.position.members != size for member in team.running()):
        assert team.world.now < until, f"There was no step with {size} members within {limit_s} s."
        team.world.advance(0.25)
    member = team.running()[0]
    check_samples(Snapshot(member.machine.position, member.history), team.scenario.samples)
    assert not team.forks


def reported_losses(team: SimTeam) -> set[str]:
    lines = [line for member in team.members.values() for line in member.log]
    return {line.split()[1] for line in lines if "was lost" in line}


def test_sixteen_busy_members_form_quickly() -> None:
    """If heartbeats pile up and each request for a setup is answered, this takes more than a minute."""
    team = start_team(16, heartbeat_s=0.03)
    run_until_step_with(team, 16, limit_s=20)
    assert not reported_losses(team)


def test_an_overloaded_team_only_gets_slower() -> None:
    """One heartbeat from every member takes longer to process than the heartbeat timeout."""
    team = start_team(12, heartbeat_s=1.0)
    run_until_step_with(team, 12, limit_s=600)
    assert not reported_losses(team)
    for member in team.running():
        assert member.longest_queue < 12
        assert member.machine.roster.status.attempt == 0
        assert not any("Cannot reach" in line for line in member.log)


def test_an_overloaded_team_still_notices_a_silent_machine() -> None:
    team = start_team(8, heartbeat_s=0.5)
    run_until_step_with(team, 8, limit_s=300)
    team.kill(team.on_host("m3"), with_machine=True)
    run_until_step_with(team, 7, limit_s=120)
    assert reported_losses(team) == {"m3"}


def test_setups_are_sent_a_few_times_and_then_never_again(monkeypatch: pytest.MonkeyPatch) -> None:
    setups = Counter[str]()
    broadcast = SimTeam.broadcast

    def count_setups(team, sender, beat) -> None:
        setups[sender.host] += len(beat.envelope.setups)
        broadcast(team, sender, beat)

    monkeypatch.setattr(SimTeam, "broadcast", count_setups)
    team = start_team(16, heartbeat_s=0.001)
    run_until_step_with(team, 16, limit_s=10)
    assert max(setups.values()) <= 10
    setups.clear()
    team.world.advance(3)
    assert not any(setups.values())


def test_a_long_wait_is_logged_as_a_count_and_a_few_names() -> None:
    team = start_team(12, heartbeat_s=0.001)
    run_until_step_with(team, 12, limit_s=10)
    for member in team.running()[2:]:
        team.stall(member, 30)
    team.world.advance(3)
    team.kill(team.on_host("m0"))
    team.world.advance(15)
    assert any(
        "Waiting for 10 members (m2 (pid 3), m3 (pid 4), m4 (pid 5) and 7 more) to " in line
        for line in team.on_host("m1").log
    )


@pytest.mark.integration
@pytest.mark.parametrize("with_machine", [False, True], ids=["killed", "powered off"])
@pytest.mark.parametrize("size", [12, pytest.param(100, marks=[pytest.mark.soak, pytest.mark.timeout(900)])])
def test_a_team_loses_a_quarter_and_regains_it(size: int, with_machine: bool) -> None:
    team = start_team(size, heartbeat_s=0.001)
    run_until_step_with(team, size, limit_s=20)
    hosts = team.scenario.hosts[::4]
    for host in hosts:
        team.kill(team.on_host(host), with_machine=with_machine)
    run_until_step_with(team, size - len(hosts), limit_s=30)
    for host in hosts:
        team.start(host)
    run_until_step_with(team, size, limit_s=60)
    assert reported_losses(team) == set(hosts)
