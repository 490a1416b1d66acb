"""Members agree on views, regardless of the order in which heartbeats arrive."""

from __future__ import annotations

import random
from dataclasses import replace
from typing import Any

import pytest

from frogzmq.fabric.wire.messages.base import Identity
from frogzmq.fabric.wire.messages.heartbeats import (
    Envelope,
    Experiment,
    Heartbeat,
    HeartbeatPart,
    Progress,
    Startup,
    Status,
    TeamPhase,
)
from frogzmq.fabric.wire.team import Setup
from frogzmq.team.protocol.agreement import Agreement, CatchUp, KeepWaiting
from frogzmq.team.protocol.events import MemberInfo, View
from frogzmq.team.protocol.requirements import AnnouncedMachines, MachineRange
from frogzmq.team.protocol.roster import Roster
from frogzmq.team.protocol.setups import SetupRegistry
from frogzmq.team.protocol.timeouts import Timeouts

NOW = 100.0
DIGITS = Setup(settings={"dataset": "digits"})
LETTERS = Setup(settings={"dataset": "letters"})
TRAINING = Status(TeamPhase.TRAINING, since=0)


class Process(Roster):
    """A roster with its agreement. The test delivers its heartbeats."""

    def __init__(self, me: MemberInfo, setup: Setup) -> None:
        super().__init__(me, SetupRegistry(), Timeouts(), 0.0)
        digests = {each.settings["dataset"]: self.setups.add(each) for each in (DIGITS, LETTERS)}
        self.update(Experiment(setup=digests[setup.settings["dataset"]]))
        self.agreement = Agreement(self, MachineRange(), AnnouncedMachines(), 0.0)
        self.effects: list[Any] = []

    def decide(self, now: float) -> Any:
        return self.agreement.decide(now, needs_quorum=True, can_donate=True)

    def leave_view(self) -> None:
        self.update(replace(self.status, phase=TeamPhase.READY, view="", attempt=self.status.attempt + 1))


def member(
    number: int, *parts: HeartbeatPart, machines: tuple[int, int] = (1, 8), setup: Setup = DIGITS
) -> Process:
    identity = Identity(peer=f"{number:016x}", instance=str(number), name=f"m{number}", endpoints=[])
    beat = Heartbeat(
        id=identity.peer, pid=number, startup=Startup(machines=machines), progress=Progress(lineage="a" * 32)
    )
    return Process(MemberInfo(identity, beat.with_parts(*parts)), setup)


def send_heartbeat(one: Process, *receivers: Process) -> None:
    one.update(Envelope(serial=one.beat.envelope.serial + 1))
    for other in receivers:
        if other is not one:
            other.receive(one.me, NOW, other.effects)


def converge(team: list[Process], rng: random.Random) -> list[Any]:
    """Run the protocol while half of all heartbeats are lost. Return each member's last decision."""
    decisions: list[Any] = [None] * len(team)
    for _ in range(600):
        index = rng.randrange(len(team))
        one = team[index]
        view = decisions[index]
        if isinstance(view, View) and (
            one.agreement.view_problem(view) or one.agreement.others_want_to_join(view)
        ):
            one.leave_view()
        if one.status.phase != TeamPhase.TRAINING:
            decisions[index] = one.decide(NOW)
        send_heartbeat(one, *(other for other in team if rng.random() < 0.5))
    return decisions


@pytest.mark.parametrize("seed", range(20))
def test_members_converge_on_one_view(seed: int) -> None:
    views = converge([member(number) for number in range(5)], random.Random(seed))
    assert len({view.id for view in views}) == 1
    assert {tuple(each.beat.pid for each in view.members) for view in views} == {(0, 1, 2, 3, 4)}


def test_team_waits_below_its_minimum_and_keeps_extra_members_on_standby() -> None:
    assert "1 of at least 2" in member(1, machines=(2, 2)).decide(NOW).reason
    team = [
        member(0, machines=(2, 2)),
        member(1, Status(since=0), machines=(2, 2)),
        member(2, Status(since=0), machines=(2, 2)),
    ]
    standby, *views = converge(team, random.Random(1))
    assert standby == KeepWaiting("Waiting for a free slot. The team already has its maximum of 2 machines.")
    assert [len(view.members) for view in views] == [2, 2]
    team[2].update(replace(team[2].status, phase=TeamPhase.LOST))
    send_heartbeat(team[2], *team)
    team[1].leave_view()
    assert [[m.beat.pid for m in view.members] for view in converge(team[:2], random.Random(1))] == [
        [1, 0]
    ] * 2


def logged_in_a_minute(*team: Process) -> list[list[str]]:
    for second in range(60):
        for one in team:
            one.update(Envelope(serial=one.beat.envelope.serial + 1))
            for other in team:
                if other is not one:
                    other.receive(one.me, NOW + second, other.effects)
            one.tick(NOW + second, one.effects)
    return [[effect.text for effect in one.effects] for one in team]


def test_the_team_logs_once_why_a_connected_member_is_on_standby() -> None:
    team = [
        member(0, machines=(2, 2)),
        member(1, Status(since=0), machines=(2, 2)),
        member(2, Status(since=0), machines=(2, 2)),
    ]
    converge(team, random.Random(1))
    message = (
        "m0 (pid 0) runs the same job but is not in this team: it is on standby and reports "
        '"Waiting for a free slot. The team already has its maximum of 2 machines."'
    )
    assert logged_in_a_minute(*team) == [[], [message], [message]]


def test_incompatible_teams_with_the_same_name_both_log_why() -> None:
    one = member(1, TRAINING)
    other = member(2, TRAINING, setup=LETTERS)
    text = "{} runs the same job but is not in this team: "
    text += "its settings differ (dataset is {} here, but {} there)."
    assert logged_in_a_minute(one, other) == [
        [text.format("m2 (pid 2)", "digits", "letters")],
        [text.format("m1 (pid 1)", "letters", "digits")],
    ]


@pytest.mark.parametrize(("step", "size"), [(6, 1), (5, 3)])
def test_after_a_partition_the_later_step_wins_and_then_the_larger_team(step: int, size: int) -> None:
    a = member(1, Progress(step=step, size=size, lineage="a" * 32), Status(TeamPhase.READY))
    b = member(2, Progress(step=5, size=2, lineage="b" * 32), Status(TeamPhase.READY))
    send_heartbeat(a, b)
    send_heartbeat(b, a)
    assert b.decide(NOW) == CatchUp([a.me], {a.me.beat.id})
    assert isinstance(a.decide(NOW), KeepWaiting)


def test_joining_member_waits_to_reach_all_members_and_ignores_incompatible_ones() -> None:
    progress = Progress(step=5, size=2, lineage="b" * 32, last_view="c" * 32)
    a, b = (member(n, progress, replace(TRAINING, view="c" * 32)) for n in (2, 3))
    joining = member(1)
    incompatible = member(0, setup=LETTERS)
    send_heartbeat(a, joining)
    send_heartbeat(incompatible, joining)
    assert joining.decide(NOW).reason.startswith("Cannot reach all 2 members, only m2 (pid 2).")
    send_heartbeat(b, joining)
    assert len(joining.decide(NOW).donors) == 2


def test_reported_failure_holds_until_the_member_sends_a_new_heartbeat() -> None:
    a, b, c = team = [member(number) for number in range(3)]
    view = converge(team, random.Random(1))[1]
    send_heartbeat(c, a, b)
    a.receive(MemberInfo(c.me.who, c.beat.with_parts(replace(c.status, phase=TeamPhase.LOST))), NOW, [])
    send_heartbeat(a, b)
    assert b.agreement.view_problem(view) == "m2 (pid 2) was lost"
    send_heartbeat(c, b)
    send_heartbeat(a, b)
    assert b.agreement.view_problem(view) == ""


def test_silence_is_tolerated_for_longer_while_this_machines_peer_is_late() -> None:
    one, _ = team = [member(1), member(2)]
    view = converge(team, random.Random(1))[0]
    assert not one.receive(one.me, NOW, [])  # the last heartbeat that the peer has returned
    for second in range(50):
        one.tick(NOW + second, [])
    assert one.agreement.view_problem(view) == ""
    for second in range(50, 70):
        one.tick(NOW + second, [])
    assert one.agreement.view_problem(view) == "m2 (pid 2) was lost"


def test_heartbeat_timeout_excludes_the_time_that_the_observer_was_suspended() -> None:
    team = [member(1), member(2)]
    view = converge(team, random.Random(1))[0]
    for second in range(30, 40):  # the pause before the first of these ticks counts as one second
        team[0].tick(NOW + second, [])
    assert team[0].agreement.view_problem(view) == ""
    team[0].tick(NOW + 40, [])
    assert team[0].agreement.view_problem(view) == "m2 (pid 2) was lost"
