"""The protocol of a team's members keeps its invariants under faults, in virtual time."""

from __future__ import annotations

from collections import Counter
from itertools import pairwise
from typing import Any

import pytest
from support.team.simulator.faults import run_with_faults
from support.team.simulator.member import SimMember
from support.team.simulator.records import InvariantViolation
from support.team.simulator.scenario import TeamScenario
from support.team.simulator.team import SimTeam

from frogzmq.fabric.wire.messages.heartbeats import StopRequest, TeamPhase
from frogzmq.team import schedule
from frogzmq.team.protocol import agreement, events, following
from frogzmq.team.protocol.states import State


def log_of(team: SimTeam) -> list[str]:
    return [line for member in team.members.values() for line in member.log]


def run_seeds(seeds: range, unequal: bool = False) -> None:
    totals = Counter[str]()
    for seed in seeds:
        try:
            team = run_with_faults(str(seed), unequal=unequal)
        except Exception:
            print(f"Seed {seed} failed.")
            raise
        totals["forks"] += team.forks
        totals["finished"] += sum(isinstance(each.outcome, events.Finish) for each in team.members.values())
        totals["followed"] += any("the team continues with" in line for line in log_of(team))
    assert totals["followed"] > len(seeds) / 3 or not unequal
    assert totals["forks"]  # the faults are severe enough to make the team repeat steps
    assert totals["finished"] > 2 * len(seeds)


@pytest.mark.integration
def test_random_faults() -> None:
    run_seeds(range(12))


@pytest.mark.soak
@pytest.mark.timeout(600)
@pytest.mark.parametrize("first", range(0, 1000, 250))
def test_a_thousand_seeds(first: int) -> None:
    run_seeds(range(first, first + 250))


@pytest.mark.table("simulations")
@pytest.mark.integration
def test_random_faults_with_followers() -> None:
    run_seeds(range(4), unequal=True)


@pytest.mark.soak
@pytest.mark.timeout(900)
@pytest.mark.parametrize("first", range(0, 1000, 250))
def test_a_thousand_seeds_with_followers(first: int) -> None:
    run_seeds(range(first, first + 250), unequal=True)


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


@pytest.mark.integration
def test_the_largest_fully_connected_set_continues() -> None:
    team = start_team("ABCDE")
    team.cut([("A", "B"), ("A", "C")], 40)
    team.world.advance(30)
    assert view_of(team, "D") == "BCDE"
    assert team.on_host("A").machine.roster.status.phase == TeamPhase.SPARE
    team.world.advance(20)
    assert view_of(team, "D") == "ABCDE"
    finish(team)


@pytest.mark.integration
def test_all_members_finish_although_two_never_reach_each_other_again() -> None:
    team = start_team("ABC")
    team.cut([("A", "B")], 1e6)
    finish(team)
    assert len({each.history for each in team.members.values()}) == 1


@pytest.mark.integration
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


def test_a_joining_member_does_not_finish_while_another_may_still_get_a_later_step() -> None:
    team = start_team("ABCD", machines=(1, 2))
    a, b, spare = (team.on_host(host) for host in "ABC")
    team.kill(team.on_host("D"))
    # A is suspended after it has contributed, so it alone completes the step, once it continues.
    team.world.run(
        lambda: a.machine.state == State.COMPUTING and any(b.id in each for each in a.inbox.values())
    )
    team.pause(a, 14)
    b.run(lambda: b.notify(events.StopRequested(StopRequest.PAUSE, at_once=False)))
    team.world.advance(6)
    team.kill(spare, with_machine=True)  # B waits for it, but the next member never learns of it
    late = team.start("D")
    team.world.run(lambda: b.machine.roster.status.done)
    step = b.machine.position.step
    team.world.run(lambda: not team.running(), 3000)
    team.check_finished()
    assert [member.machine.position.step for member in (a, b, late)] == [step + 1] * 3


# ------------------------------------------------------------------------------------------- followers
def start_with_followers(**options: Any) -> SimTeam:
    scenario = {"hosts": "ABC", "links_s": (0.1, 0.1, 4.0), "epochs": 10**6} | options
    team = SimTeam(TeamScenario(**scenario))
    for host in team.scenario.hosts:
        team.start(host)
    team.world.run(lambda: any(member.machine.follower.is_following for member in team.running()))
    team.world.advance(1)
    return team


def test_a_follower_works_again_once_its_link_is_fast(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(following, "TRIAL_TIME_FRACTION", 0.5)
    team = start_with_followers()
    follower = team.on_host("C")
    team.world.run(lambda: sum("as a follower" in line for line in follower.log) == 2, 120)
    follower.link_s = 0.1
    team.world.advance(100)
    assert view_of(team, "A") == "ABC"
    assert sum("to measure whether" in line for line in follower.log) == 2


def start_with_congestion():
    team = SimTeam(TeamScenario(hosts="ABC", links_s=(0.1, 0.1, 0.1), epochs=10**6))
    for host in "ABC":
        team.start(host)
    congested = team.on_host("C")
    team.world.run(lambda: congested.machine.position.step > 10)
    congested.link_s = 2.0
    team.world.run(lambda: congested.machine.follower.is_following)
    return team, congested


def test_a_member_works_again_soon_after_congestion():
    team, congested = start_with_congestion()
    congested.link_s = 0.1
    team.world.advance(20)
    assert view_of(team, "A") == "ABC"


@pytest.mark.integration
def test_lasting_congestion_is_measured_less_and_less_often():
    team, congested = start_with_congestion()
    team.world.advance(400)
    first, second, third = (float(line.split()[0]) for line in congested.log if "to measure whether" in line)
    assert third - second > 2 * (second - first)


def test_a_link_that_was_always_slow_is_not_measured_again_soon():
    team = start_with_followers(links_s=(0.1, 0.1, 2.0))
    team.world.advance(60)
    assert not any("to measure whether" in line for line in team.on_host("C").log)


@pytest.mark.integration
def test_a_follower_that_saves_nothing_follows_less_and_less_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SimMember, "_upload_s", lambda *_: 2.0)  # the link of C only seems to be the cause
    team = start_with_followers()
    team.world.advance(500)
    log = team.on_host("C").log
    times = [float(line.split()[0]) for line in log if "works again, because a step takes" in line]
    gaps = [later - earlier for earlier, later in pairwise(times)]
    assert len(gaps) >= 2
    assert all(later > 1.4 * earlier for earlier, later in pairwise(gaps))


def test_a_follower_starts_again_together_with_members_that_were_restarted() -> None:
    team = start_with_followers(checkpoint_steps=1)
    team.world.advance(5)
    for host in "AB":
        team.kill(team.on_host(host), with_machine=True)
        team.start(host)
    team.world.advance(20)
    assert view_of(team, "A") == "ABC"


def test_only_one_follower_of_a_site_fetches_over_its_link() -> None:
    team = start_with_followers(hosts="ABCD", links_s=(0.1, 0.1, 4.0, 4.0), sites=(0, 0, 1, 1))
    team.world.advance(20)
    first, second = (member for member in team.running() if member.machine.follower.is_following)
    donors = [{member.who.name for member in each.machine.follower.donors()} for each in (first, second)]
    assert donors == [set("ABCD") - {first.host, second.host}, {first.host}]
    assert second.machine.position.step > 20


def test_with_a_required_majority_most_members_work() -> None:
    links = {"hosts": "ABCD", "links_s": (0.1, 0.1, 4.0, 4.0), "sites": (0, 0, 1, 1)}
    team = SimTeam(TeamScenario(**links, epochs=10, majority=True))
    for host in "ABCD":
        team.start(host)
    finish(team)
    assert not any("follower" in line for line in log_of(team))


def test_followers_do_not_outvote_the_members_that_work() -> None:
    links = {"links_s": (0.1, 0.1, 4.0, 4.0, 0.1), "sites": (0, 0, 1, 1, 0)}
    team = start_with_followers(hosts="ABCDE", majority=True, **links)
    team.world.advance(10)
    team.cut([(one, other) for one in "ACD" for other in "BE"], 40)
    team.world.advance(35)
    assert view_of(team, "A") == "ACD"
    assert team.on_host("B").machine.view is None
