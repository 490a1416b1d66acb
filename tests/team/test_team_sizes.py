"""Both sides of each threshold of a team that depends on its size."""

from __future__ import annotations

from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from support.simulation.peernet import identity

from frogzmq import diloco
from frogzmq.algorithms.diloco.settings import OuterSettings
from frogzmq.fabric.client.script import MAX_NAMED_MACHINES, describe_difference
from frogzmq.fabric.wire.limits import TEAM_DONORS, TEAM_LOSSES, TEAM_MEMBERS
from frogzmq.fabric.wire.messages.heartbeats import (
    Experiment,
    Heartbeat,
    Performance,
    Progress,
    Status,
    TeamPhase,
)
from frogzmq.team.data.batching import MAX_PIECES, MAX_PIECES_PER_MEMBER, Batcher
from frogzmq.team.driver import MachineDriver
from frogzmq.team.protocol.agreement import Agreement
from frogzmq.team.protocol.connectivity import MAX_EXACT_LINKS, Connectivity
from frogzmq.team.protocol.events import LISTED_MEMBERS, MemberInfo, names_of
from frogzmq.team.protocol.pacing import UNPACED_MEMBERS, Pacer
from frogzmq.team.protocol.requirements import MIN_WORKING_MACHINES, MachineRange
from frogzmq.team.protocol.roster import Roster
from frogzmq.team.protocol.setups import SetupRegistry
from frogzmq.team.protocol.timeouts import Timeouts


def members(count, **parts):
    return [
        MemberInfo(SimpleNamespace(peer=n, name=f"m{n}"), Heartbeat(id=f"{n:016x}", pid=n, **parts))
        for n in range(count)
    ]


@pytest.mark.parametrize("size", [UNPACED_MEMBERS, UNPACED_MEMBERS + 1])
def test_changes_wait_for_each_other_in_a_larger_team(size):
    pacer = Pacer(0.5)
    pacer.team_size = size
    pacer.on_sent(0.0)
    pacer.request()
    assert pacer.is_due(0.001) == (size <= UNPACED_MEMBERS)


@pytest.mark.parametrize("size", [LISTED_MEMBERS, LISTED_MEMBERS + 1])
def test_members_of_a_larger_team_are_counted_instead_of_listed(size):
    assert names_of(members(size)).startswith(f"{size} members") == (size > LISTED_MEMBERS)


@pytest.mark.parametrize("count", [MAX_EXACT_LINKS, MAX_EXACT_LINKS + 1])
def test_member_with_many_broken_links_is_the_only_one_left_out(count):
    me, broken, *others = members(count + 2)
    connectivity = Connectivity(1.0)
    connectivity.broken_links = [(broken.beat.id, other.beat.id) for other in others]
    assert connectivity.best_clique(me, [broken, *others]) == [me, *others]


@pytest.mark.parametrize("size", [1, 2, 16, 17])
def test_step_of_a_large_team_has_more_pieces(size):
    pieces = 1 if size == 1 else max(MAX_PIECES, MAX_PIECES_PER_MEMBER * size)
    samples = 64 * 68
    assert len(Batcher(None, samples, samples, members=size).next_pieces(0, [(0, samples)])) == pieces


@pytest.mark.parametrize("count", [TEAM_MEMBERS, TEAM_MEMBERS + 1])
def test_roster_keeps_the_most_recent_members(count):
    me, *others = members(count + 1)
    roster = Roster(me, SetupRegistry(), Timeouts(), 0.0)
    for other in others:
        roster.receive(other, 0.0, [])
    assert list(roster.others.values()) == others[-TEAM_MEMBERS:]


@pytest.mark.parametrize("count", [TEAM_LOSSES, TEAM_LOSSES + 1])
def test_heartbeat_lists_the_most_recent_losses(count):
    _, *lost = members(count + 1, status=Status(phase=TeamPhase.LOST))
    roster = Roster(members(1)[0], SetupRegistry(), Timeouts(), 0.0)
    for member in lost:
        roster.receive(member, 0.0, [])
    listed = [member_id for member_id, _ in roster.beat.connections.lost]
    assert listed == [member.beat.id for member in lost[-TEAM_LOSSES:]]


@pytest.mark.parametrize("count", [MIN_WORKING_MACHINES - 1, MIN_WORKING_MACHINES])
def test_members_can_follow_only_if_enough_machines_keep_working(count):
    working = members(count)
    roster = Roster(working[0], SetupRegistry(), Timeouts(), 0.0)
    assert MachineRange().suffices(roster, working) == (count >= MIN_WORKING_MACHINES)


@pytest.mark.parametrize("count", [MAX_NAMED_MACHINES, MAX_NAMED_MACHINES + 1])
def test_warning_about_another_script_names_a_few_machines(count):
    warning = describe_difference("mine", [(f"m{number}", "other") for number in range(count)])
    assert ("and 1 more" in warning) == (count > MAX_NAMED_MACHINES)


@pytest.mark.parametrize("count", [TEAM_DONORS, TEAM_DONORS + 1])
def test_state_is_fetched_from_a_bounded_number_of_donors(count):
    _, *ahead = members(count + 1, progress=Progress(step=1, lineage="ab" * 8))
    roster = Roster(members(1)[0], SetupRegistry(), Timeouts(), 0.0)
    catch_up = Agreement(roster, MachineRange(), Mock(), 0.0).follow(ahead)
    assert catch_up.donors == ahead[:TEAM_DONORS]
    assert len(catch_up.ahead) == count


@pytest.mark.parametrize("count", [TEAM_DONORS, TEAM_DONORS + 1])
def test_heartbeat_asks_for_a_bounded_number_of_setups(count):
    me, *others = members(count + 1)
    roster = Roster(me, SetupRegistry(), Timeouts(), 0.0)
    for who, beat in others:
        roster.receive(MemberInfo(who, beat.with_parts(Experiment(setup=beat.id))), 0.0, [])
    roster.tick(0.0, [])
    assert len(roster.beat.experiment.missing_setups) == TEAM_DONORS


@pytest.mark.parametrize("count", [TEAM_MEMBERS, TEAM_MEMBERS + 1])
def test_team_without_a_machine_range_has_a_bounded_number_of_slots(count):
    *others, newest = members(count)
    roster = Roster(newest, SetupRegistry(), Timeouts(), 0.0)
    reason = Agreement(roster, MachineRange(), Mock(), 0.0)._no_slot(others)
    assert ("Waiting for a free slot" in reason) == (count > TEAM_MEMBERS)


@pytest.mark.parametrize(
    ("measured", "declared"), [([2e6, 1e6], [0.0, 0.0]), ([2e6, 1e6, 0.0], [2e6, 1e6, 1e6])]
)
def test_group_gets_the_measured_uplinks_from_three_members_on(measured, declared):
    session = Mock(job="team", pid=0)
    driver = MachineDriver(session, lambda me, now: Mock(roster=Roster(me, SetupRegistry(), Timeouts(), 0.0)))
    view = [
        MemberInfo(
            identity(n, f"m{n}"), Heartbeat(id=f"{n:016x}", pid=n, performance=Performance(uplink=uplink))
        )
        for n, uplink in enumerate(measured)
    ]
    driver.id = view[0].beat.id
    driver.join_group("ab" * 16, "view", view, lambda: "")
    request, _ = session.join_group.call_args.args
    assert [member.who.uplink for member in request.members] == declared


@pytest.mark.parametrize("size", [TEAM_MEMBERS, TEAM_MEMBERS + 1])
def test_diloco_refuses_to_stream_in_a_group_that_is_larger_than_a_team(size):
    group = Mock(spec=diloco.FrogProcessGroup, size=lambda: size)
    with pytest.raises(ValueError, match="cannot stream") if size > TEAM_MEMBERS else nullcontext():
        diloco._streaming_group(group, quorum=None)


@pytest.mark.parametrize("quorum", [TEAM_MEMBERS, TEAM_MEMBERS + 1])
def test_diloco_refuses_a_quorum_that_is_larger_than_a_team(quorum):
    settings = OuterSettings(
        every=4,
        fragments=1,
        bits=32,
        quorum=quorum,
        delay=None,
        mixing=0.0,
        outer_lr=0.7,
        outer_momentum=0.9,
        nesterov=True,
    )
    with pytest.raises(ValueError, match="number of ranks") if quorum > TEAM_MEMBERS else nullcontext():
        settings.validate_streaming()
