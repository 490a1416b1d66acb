"""The peer's services for ``frogzmq stop``, in simulated clusters."""

from __future__ import annotations

from functools import partial

import pytest
from support.simulation.cluster_life import PairedCluster, Process

from frogzmq.fabric.core.connections.authorization import Grantor, Source
from frogzmq.fabric.core.effects import AnswerCall
from frogzmq.fabric.wire.messages import stopping
from frogzmq.fabric.wire.messages.base import WireModel
from frogzmq.fabric.wire.messages.calls import FinishCall, IncomingCall
from frogzmq.fabric.wire.messages.jobs import TeamStopNotice

JOB = "team train.py"


class Command:
    """Calls the services from one machine, and collects their replies. It stands in for the call router."""

    def __init__(self, cluster: PairedCluster, name: str) -> None:
        self.cluster = cluster
        self.me = cluster.peers[name].id
        self.replies: dict[int, FinishCall] = {}
        self.answers: list[stopping.MembersAnswer] = []
        self._last_req = 0
        self._stop_calls: dict[stopping.StoppingMember, int] = {}
        for peer in cluster.peers.values():
            peer.driver.effects[AnswerCall] = lambda effect: self.replies.update(
                {effect.reply.req: effect.reply}
            )

    def call(self, target: str, service: str, request: WireModel) -> int:
        self._last_req += 1
        [peer] = [peer for peer in self.cluster.peers.values() if peer.id == target]
        body = request.model_dump_json().encode()
        peer.event(IncomingCall(req=self._last_req, peer=self.me, service=service, body=body))
        return self._last_req

    def run(self, seconds: float = 3.0) -> Command:
        """List the members repeatedly, and ask each to stop."""
        for _ in range(int(4 * seconds)):
            req = self.call(self.me, stopping.LIST_MEMBERS, stopping.MembersQuery(job=JOB))
            self.cluster.world.advance(0.25)
            self.answers.append(stopping.MembersAnswer.model_validate_json(self.replies[req].body))
            for member in self.answers[-1].members:
                if member.reachable and member not in self._stop_calls:
                    request = stopping.MemberStop(id=member.id)
                    self._stop_calls[member] = self.call(member.peer, stopping.STOP_MEMBER, request)
        return self

    def stop_unlisted(self, process: Process) -> str:
        """Ask a process to stop without listing it first. Return the code of the refusal, if any."""
        request = stopping.MemberStop(id=process.peer.core.jobs.participants[process.conn].id)
        req = self.call(process.peer.id, stopping.STOP_MEMBER, request)
        self.cluster.world.advance(1)
        return self.replies[req].code if req in self.replies else ""

    def departures(self) -> list[stopping.MemberLeftNotice]:
        replies = [self.replies[req] for req in self._stop_calls.values() if req in self.replies]
        return [stopping.MemberLeftNotice.model_validate_json(reply.body) for reply in replies]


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
    command = Command(cluster, "A").run()
    assert not all(member.reachable for member in command.answers[0].members)
    assert not command.departures()
    assert [requesters(member) for member in members] == [{"A"}] * 13
    cluster.end(members[:1], clean=False)
    cluster.end(members[1:])
    cluster.world.advance(1)
    assert sorted(notice.clean for notice in command.departures()) == [False] + [True] * 12
    cluster.world.advance(150)
    assert cluster.table_sizes("A") == idle_sizes


def test_machine_that_a_member_has_denied_cannot_stop_the_team() -> None:
    cluster = PairedCluster(3)
    members = cluster.launch(JOB, "BC", member=True)
    cluster.call("B", partial(cluster.peers["B"].core.deny, cluster.peers["A"].id, denied=True))
    cluster.world.advance(5)
    reply = Command(cluster, "A").run().answers[-1]
    assert (reply.members, "because B has denied it" in reply.refusal) == ([], True)
    # The members' machines check the denial too, because the requester may not know of it yet.
    assert Command(cluster, "A").stop_unlisted(members[1]) == "ConfigError"
    assert [requesters(member) for member in members] == [set(), set()]
    cluster.call("B", partial(cluster.peers["B"].core.deny, cluster.peers["A"].id, denied=False))
    cluster._pair(cluster.peers["B"])  # `frogzmq allow` also restores the known host
    Command(cluster, "A").run(seconds=10)
    assert [requesters(member) for member in members] == [{"A"}, {"A"}]


def test_stop_does_not_reach_a_job_without_a_team() -> None:
    cluster = PairedCluster(2)
    launchers = cluster.launch(JOB, "AB")
    cluster.world.advance(2)
    assert Command(cluster, "A").run().answers[-1].members == []
    assert Command(cluster, "A").stop_unlisted(launchers[1]) == "ConfigError"
    assert not any(map(requesters, launchers))


def test_a_member_that_a_worker_has_started_protects_its_whole_team() -> None:
    cluster = PairedCluster(3)
    protected = cluster.launch(JOB, "B", member=True, worker_job="job-1")
    members = [*protected, *cluster.launch(JOB, "C", member=True)]
    cluster.world.advance(5)
    for name in "AC":
        reply = Command(cluster, name).run(seconds=1).answers[0]
        assert (reply.members, "through the worker on B" in reply.refusal) == ([], True)
    # The members' machines refuse too, because the requester's peer may not follow the rules.
    for name in "ABC":
        assert [Command(cluster, name).stop_unlisted(member) for member in members] == ["ConfigError"] * 2
    assert [requesters(member) for member in members] == [set(), set()]
    cluster.end(protected)
    cluster.world.advance(5)
    Command(cluster, "A").run()
    assert requesters(members[1]) == {"A"}


def test_a_worker_stops_only_the_members_of_one_job() -> None:
    cluster = PairedCluster(1)
    members = [
        *cluster.launch(JOB, "AA", member=True, worker_job="job-1"),
        *cluster.launch("team other.py", "A", member=True, worker_job="job-2"),
        *cluster.launch("team local.py", "A", member=True),
    ]
    command = Command(cluster, "A")
    for job in ("job-1", "job-3"):
        command.call(
            command.me, stopping.STOP_WORKER_JOB, stopping.WorkerStop(requester="laptop", worker_job=job)
        )
    cluster.world.advance(1)
    assert [requesters(member) for member in members] == [{"laptop"}, {"laptop"}, set(), set()]
    assert [reply.code for reply in command.replies.values()] == ["", "ConfigError"]


def test_another_machine_can_neither_list_members_nor_act_as_the_worker() -> None:
    cluster = PairedCluster(2)
    [member] = cluster.launch(JOB, "B", member=True, worker_job="job-1")
    cluster.world.advance(5)
    command = Command(cluster, "A")
    command.call(member.peer.id, stopping.LIST_MEMBERS, stopping.MembersQuery(job=JOB))
    command.call(
        member.peer.id, stopping.STOP_WORKER_JOB, stopping.WorkerStop(requester="A", worker_job="job-1")
    )
    command.call(member.peer.id, stopping.STOP_MEMBER, stopping.MembersQuery(job=JOB))
    cluster.world.advance(1)
    assert [reply.code for reply in command.replies.values()] == ["ConfigError", "ConfigError", "WireError"]
    assert not requesters(member)


def test_a_partner_can_stop_only_the_team_that_it_is_in() -> None:
    cluster = PairedCluster(2)
    [shared] = cluster.launch(JOB, "B", member=True)
    [private] = cluster.launch("team private.py", "B", member=True)
    cluster.world.advance(5)
    command = Command(cluster, "A")
    authorization = shared.peer.core.authorization
    authorization.is_enforced = True
    authorization.replace(Grantor(Source.LAUNCHER, pid=7), {command.me: cluster.peers["A"].core.me.key})
    authorization.replace(Grantor(Source.KNOWN_HOST), {})
    authorization.share(7, [JOB])
    assert not authorization.is_trusted(command.me)
    assert [command.stop_unlisted(member) for member in (shared, private)] == ["", "ConfigError"]
    assert [requesters(member) for member in (shared, private)] == [{"A"}, set()]
