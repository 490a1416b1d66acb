"""The peer's role in ``frogzmq stop``: it delivers the request to a team's members and reports their exits.

Nothing is retransmitted or acked here, because the command repeats its request until the members have left.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from frogzmq.base.types import ConnId, PeerId
from frogzmq.fabric.core.connections.table import PeerTable
from frogzmq.fabric.core.effects import Effect, Send, SendToProcess, Warn
from frogzmq.fabric.core.events import JobRequestReceived
from frogzmq.fabric.core.jobs.directory import JobDirectory
from frogzmq.fabric.core.jobs.participants import LocalParticipant, denial_text, team_members
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.messages.base import Identity
from frogzmq.fabric.wire.messages.jobs import ParticipantState
from frogzmq.fabric.wire.messages.stopping import (
    MemberLeftNotice,
    StoppingMember,
    TeamMemberLeft,
    TeamStop,
    TeamStopNotice,
    TeamStopReply,
    TeamStopRequest,
    WorkerStopRequest,
)


class StopRelay:
    """Relays stop requests from commands to team members, and the members' departures back.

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
        self._commands: dict[ConnId, str] = {}  # the job that each local command is stopping

    def on_command(
        self, event: JobRequestReceived, request: TeamStopRequest, now: float, out: list[Effect]
    ) -> None:
        """Pass a local command's request to every machine with members, and reply with those members."""
        job = request.job
        me = self._peers.me
        if machine := self._worker_machine(job):
            refusal = (
                f"It was launched through the worker on {machine}, so only machines that its workers allow "
                "can stop it. See `frogzmq jobs` and `frogzmq worker allow`."
            )
            reply = TeamStopReply(req=request.req, members=[], machines=[], refusal=refusal)
            out.append(SendToProcess(event.conn, reply))
            return
        self._commands[event.conn] = job
        denied_by = self._directory.denied_by(job, me.peer)
        members = []
        records = self._directory.all_records(job)
        for peer, row in records.items():
            listed = [entry for entry in row.participants if entry.state == ParticipantState.MEMBER]
            is_local = peer == me.peer
            if not listed or (not is_local and (denied_by is not None or peer in self._peers.denied)):
                continue
            reachable = is_local or self._peers.is_up(peer)
            if is_local:
                self._deliver(job, me, out)
            elif reachable:
                out.append(Send(peer, TeamStop(job=job)))
            else:
                self._add_peer(row.who, now, out)
            members += [
                StoppingMember(peer=peer, name=row.who.name, id=entry.id, pid=entry.pid, reachable=reachable)
                for entry in listed
            ]
        refusal = "" if denied_by is None else denial_text(me, denied_by)
        reply = TeamStopReply(
            req=request.req,
            members=members[: limits.GROUP_RANKS],
            machines=list(records)[: limits.JOB_ROWS],
            refusal=refusal,
        )
        out.append(SendToProcess(event.conn, reply))

    def on_worker_request(
        self, event: JobRequestReceived, request: WorkerStopRequest, now: float, out: list[Effect]
    ) -> None:
        """Deliver the stop of a job of this machine's worker to that job's members, and reply with them."""
        me = self._peers.me
        rows = []
        for local in self._participants.values():
            if local.join.member and local.join.worker_job == request.worker_job:
                out.append(SendToProcess(local.conn, TeamStopNotice(requester=request.requester)))
                rows.append(
                    StoppingMember(peer=me.peer, name=me.name, id=local.id, pid=local.pid, reachable=True)
                )
        reply = TeamStopReply(req=request.req, members=rows, machines=[me.peer], refusal="")
        out.append(SendToProcess(event.conn, reply))

    def on_remote_request(self, peer: PeerId, message: TeamStop, now: float, out: list[Effect]) -> None:
        """Deliver another machine's request, unless the team is protected or has denied that machine."""
        if self._worker_machine(message.job):
            return
        requester = self._peers.identity_of(peer)
        if requester is not None and self._directory.denied_by(message.job, peer) is None:
            self._deliver(message.job, requester, out)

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

    def _deliver(self, job: str, requester: Identity, out: list[Effect]) -> None:
        members = team_members(self._participants, job)
        if any(requester.peer not in member.stop_requesters for member in members):
            out.append(Warn(f"{job}: `frogzmq stop` was run on {requester.name}."))
        for member in members:
            member.stop_requesters.add(requester.peer)
            out.append(SendToProcess(member.conn, TeamStopNotice(requester=requester.name)))

    def on_local_departure(
        self, participant: LocalParticipant, clean: bool, reason: str, now: float, out: list[Effect]
    ) -> None:
        """Report a member's departure to the machines that asked it to stop."""
        for peer in sorted(participant.stop_requesters):
            text = limits.clip(reason)
            message = TeamMemberLeft(job=participant.join.job, id=participant.id, clean=clean, text=text)
            if peer == self._peers.me.peer:
                self.on_member_left(peer, message, now, out)
            elif self._peers.is_up(peer):
                out.append(Send(peer, message))

    def on_member_left(self, peer: PeerId, message: TeamMemberLeft, now: float, out: list[Effect]) -> None:
        """Pass a member's departure to the local commands that are stopping its team."""
        notice = MemberLeftNotice(peer=peer, id=message.id, clean=message.clean, text=message.text)
        out.extend(SendToProcess(conn, notice) for conn, job in self._commands.items() if job == message.job)

    def on_disconnect(self, conn: ConnId) -> None:
        self._commands.pop(conn, None)
