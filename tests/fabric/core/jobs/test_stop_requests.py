"""The delivery of ``frogzmq stop`` in simulated clusters."""

from __future__ import annotations

from functools import partial

import pytest
from support.simulation.cluster_life import PairedCluster, Process

from frogzmq.base.types import ConnId
from frogzmq.fabric.core.effects import Send
from frogzmq.fabric.core.events import JobRequestReceived
from frogzmq.fabric.wire.messages.stopping import (
    MemberLeftNotice,
    TeamStop,
    TeamStopNotice,
    TeamStopReply,
    TeamStopRequest,
    WorkerStopRequest,
)

JOB = "team train.py"


def run_stop(cluster: PairedCluster, name: str, seconds: float = 3.0) -> Process:
    """Repeat the request on a machine, as the command does."""
    command = Process(cluster.peers[name], ConnId(1000), JOB)
    cluster.processes[command.conn] = command
    for req in range(int(4 * seconds)):
        command.peer.event(JobRequestReceived(command.conn, 1000, TeamStopRequest(req=req, job=JOB)))
        cluster.world.advance(0.25)
    return command


def requesters(member: Process) -> set[str]:
    return {notice.requester for notice in member.received(TeamStopNotice)}


@pytest.mark.integration
def test_every_member_is_reached_without_a_full_mesh_and_no_state_remains() -> None:
    cluster = PairedCluster(14)
    cluster.become_guests()
    cluster.world.advance(150)
    idle_sizes = cluster.table_sizes("A")
    members = cluster.launch(JOB, list(cluster.peers)[1:], member=True)
    cluster.world.advance(5)
    command = run_stop(cluster, "A")
    assert not all(member.reachable for member in command.received(TeamStopReply)[0].members)
    assert [requesters(member) for member in members] == [{"A"}] * 13
    cluster.end(members[:1], clean=False)
    cluster.end(members[1:])
    cluster.world.advance(1)
    assert sorted(notice.clean for notice in command.received(MemberLeftNotice)) == [False] + [True] * 12
    cluster.end([command])
    cluster.world.advance(150)
    assert cluster.table_sizes("A") == idle_sizes


def test_machine_that_a_member_has_denied_cannot_stop_the_team() -> None:
    cluster = PairedCluster(3)
    members = cluster.launch(JOB, "BC", member=True)
    cluster.call("B", partial(cluster.peers["B"].core.deny, cluster.peers["A"].id, denied=True))
    cluster.world.advance(5)
    reply = run_stop(cluster, "A").received(TeamStopReply)[-1]
    assert (reply.members, "because B has denied it" in reply.refusal) == ([], True)
    # The members' machines check the denial too, because the requester may not know of it yet.
    cluster.call("A", lambda now: [Send(cluster.peers["C"].id, TeamStop(job=JOB))])
    cluster.world.advance(1)
    assert [requesters(member) for member in members] == [set(), set()]
    cluster.call("B", partial(cluster.peers["B"].core.deny, cluster.peers["A"].id, denied=False))
    cluster._pair(cluster.peers["B"])  # `frogzmq allow` also restores the known host
    run_stop(cluster, "A", seconds=10)
    assert [requesters(member) for member in members] == [{"A"}, {"A"}]


def test_stop_does_not_reach_a_job_without_a_team() -> None:
    cluster = PairedCluster(2)
    launchers = cluster.launch(JOB, "AB")
    cluster.world.advance(2)
    assert run_stop(cluster, "A").received(TeamStopReply)[-1].members == []
    assert not any(map(requesters, launchers))


def test_a_member_that_a_worker_has_started_protects_its_whole_team() -> None:
    cluster = PairedCluster(3)
    protected = cluster.launch(JOB, "B", member=True, worker_job="job-1")
    members = [*protected, *cluster.launch(JOB, "C", member=True)]
    cluster.world.advance(5)
    for name in "AC":
        command = run_stop(cluster, name, seconds=1)
        reply = command.received(TeamStopReply)[0]
        assert (reply.members, "through the worker on B" in reply.refusal) == ([], True)
        cluster.end([command])
    # The members' machines refuse too, because the requester's peer may not follow the rules.
    cluster.call("A", lambda now: [Send(cluster.peers[name].id, TeamStop(job=JOB)) for name in "BC"])
    cluster.world.advance(1)
    assert [requesters(member) for member in members] == [set(), set()]
    cluster.end(protected)
    cluster.world.advance(5)
    run_stop(cluster, "A")
    assert requesters(members[1]) == {"A"}


def test_a_worker_stops_only_the_members_of_one_job() -> None:
    cluster = PairedCluster(1)
    members = [
        *cluster.launch(JOB, "AA", member=True, worker_job="job-1"),
        *cluster.launch("team other.py", "A", member=True, worker_job="job-2"),
        *cluster.launch("team local.py", "A", member=True),
    ]
    command = cluster.processes[ConnId(1000)] = Process(cluster.peers["A"], ConnId(1000), JOB)
    request = WorkerStopRequest(req=1, requester="laptop", worker_job="job-1")
    command.peer.event(JobRequestReceived(command.conn, 1000, request))
    cluster.world.advance(1)
    assert [requesters(member) for member in members] == [{"laptop"}, {"laptop"}, set(), set()]
    assert len(command.received(TeamStopReply)[0].members) == 2
