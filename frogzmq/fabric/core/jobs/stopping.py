"""The peer's services for ``frogzmq stop`` (see ``core.calls``). They decide who may stop a team."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from frogzmq.base.types import ConnId, PeerId
from frogzmq.errors import ConfigError, FrogError
from frogzmq.fabric.core.connections.table import PeerTable
from frogzmq.fabric.core.effects import AnswerCall, Effect, SendToProcess, Warn
from frogzmq.fabric.core.jobs.directory import JobDirectory
from frogzmq.fabric.core.jobs.participants import LocalParticipant, denial_text, team_members
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.frames import parse_json
from frogzmq.fabric.wire.messages import stopping
from frogzmq.fabric.wire.messages.base import Identity
from frogzmq.fabric.wire.messages.calls import FinishCall, IncomingCall
from frogzmq.fabric.wire.messages.jobs import ParticipantState, TeamStopNotice

SERVICES = (stopping.LIST_MEMBERS, stopping.STOP_MEMBER, stopping.STOP_WORKER_JOB)


class StopServices:
    """Answers the calls to ``SERVICES``.

    Args:
        directory: The table of job records.
        peers: The table of connected machines.
        participants: This machine's processes in all jobs. The caller keeps this mapping up to date.
        add_peer: Connects to a machine.
    """

    def __init__(
        self,
        directory: JobDirectory,
        peers: PeerTable,
        participants: Mapping[ConnId, LocalParticipant],
        add_peer: Callable[[Identity, float, list[Effect]], None],
    ) -> None:
        self._directory = directory
        self._peers = peers
        self._participants = participants
        self._add_peer = add_peer

    def on_call(self, call: IncomingCall, now: float, out: list[Effect]) -> None:
        try:
            if call.service == stopping.STOP_MEMBER:
                self._stop_member(call, parse_json(stopping.MemberStop, call.body).id, out)
            elif call.peer != self._peers.me.peer:
                raise ConfigError(f"Only processes on the same machine may call {call.service!r}.")
            elif call.service == stopping.LIST_MEMBERS:
                answer = self._list_members(parse_json(stopping.MembersQuery, call.body).job, now, out)
                out.append(AnswerCall(FinishCall(req=call.req, body=answer.model_dump_json().encode())))
            else:
                self._stop_worker_job(parse_json(stopping.WorkerStop, call.body), out)
                out.append(AnswerCall(FinishCall(req=call.req)))
        except FrogError as error:
            out.append(AnswerCall(FinishCall(req=call.req, code=type(error).__name__, text=str(error))))

    def _list_members(self, job: str, now: float, out: list[Effect]) -> stopping.MembersAnswer:
        """List the members that this machine may stop, and connect to their machines."""
        me = self._peers.me
        if machine := self._worker_machine(job):
            refusal = (
                f"It was launched through the worker on {machine}, so only machines that its workers allow "
                "can stop it. See `frogzmq jobs` and `frogzmq worker allow`."
            )
            return stopping.MembersAnswer(members=[], machines=[], refusal=refusal)
        denied_by = self._directory.denied_by(job, me.peer)
        members = []
        records = self._directory.all_records(job)
        for peer, row in records.items():
            listed = [entry for entry in row.participants if entry.state == ParticipantState.MEMBER]
            is_local = peer == me.peer
            if not listed or (not is_local and (denied_by is not None or peer in self._peers.denied)):
                continue
            reachable = is_local or self._peers.is_up(peer)
            if not reachable:
                self._add_peer(row.who, now, out)
            members += [
                stopping.StoppingMember(
                    peer=peer, name=row.who.name, id=entry.id, pid=entry.pid, reachable=reachable
                )
                for entry in listed
            ]
        return stopping.MembersAnswer(
            members=members[: limits.TEAM_MEMBERS],
            machines=list(records)[: limits.JOB_ROWS],
            refusal="" if denied_by is None else denial_text(me, denied_by),
        )

    def _stop_member(self, call: IncomingCall, member_id: int, out: list[Effect]) -> None:
        """Pass the request to a member. ``on_local_departure`` answers the call."""
        me = self._peers.me
        requester = me if call.peer == me.peer else self._peers.identity_of(call.peer)
        member = next((local for local in self._participants.values() if local.id == member_id), None)
        if requester is None or member is None or not self._may_stop(requester.peer, member):
            raise ConfigError(f"{me.name} has no such member, or this machine may not stop it.")
        if requester.peer not in member.stop_requesters:  # log it once for all members on this machine
            out.append(Warn(f"{member.join.job}: `frogzmq stop` was run on {requester.name}."))
            for teammate in team_members(self._participants, member.join.job):
                teammate.stop_requesters.add(requester.peer)
        member.stop_calls.append(call.req)
        out.append(SendToProcess(member.conn, TeamStopNotice(requester=requester.name)))

    def _stop_worker_job(self, request: stopping.WorkerStop, out: list[Effect]) -> None:
        members = [
            local
            for local in self._participants.values()
            if local.join.member and local.join.worker_job == request.worker_job
        ]
        if not members:
            raise ConfigError("No process of the job is a member of a team.")
        out.extend(
            SendToProcess(member.conn, TeamStopNotice(requester=request.requester)) for member in members
        )

    def _may_stop(self, peer: PeerId, participant: LocalParticipant) -> bool:
        job = participant.join.job
        if not participant.join.member or self._worker_machine(job):
            return False
        if peer == self._peers.me.peer:
            return True
        return self._peers.authorization.may_see(peer, job) and self._directory.denied_by(job, peer) is None

    def _worker_machine(self, job: str) -> str:
        """Return the name of a machine on which a worker has started a member, or an empty string.

        Such a member protects its whole team, because members pass a stop request on to each other.
        """
        if any(local.join.job == job and local.join.worker_job for local in self._participants.values()):
            return self._peers.me.name
        for row in self._directory.eligible_records(job).values():
            if any(entry.protected and entry.state == ParticipantState.MEMBER for entry in row.participants):
                return row.who.name
        return ""

    def on_local_departure(
        self, member: LocalParticipant, clean: bool, reason: str, out: list[Effect]
    ) -> None:
        """Answer the calls that have asked a member to stop."""
        me = self._peers.me.peer
        for req in member.stop_calls:
            notice = stopping.MemberLeftNotice(peer=me, id=member.id, clean=clean, text=limits.clip(reason))
            out.append(AnswerCall(FinishCall(req=req, body=notice.model_dump_json().encode())))
