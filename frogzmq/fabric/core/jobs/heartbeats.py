"""The peer's role in a team: it relays heartbeats and reports when a member's process or machine is lost.

The members interpret the heartbeats themselves (see ``frogzmq.team.protocol``). Nothing is retransmitted or
acked here, because every heartbeat carries the member's full state.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace

from frogzmq.base.platform.shell import quote_operand
from frogzmq.base.types import ConnId, PeerId
from frogzmq.fabric.core.connections.table import PeerTable
from frogzmq.fabric.core.effects import Effect, LogDeparture, Send, SendToProcess, Warn
from frogzmq.fabric.core.events import JobRequestReceived
from frogzmq.fabric.core.jobs.directory import JobDirectory
from frogzmq.fabric.core.jobs.participants import LocalParticipant, denial_text, team_members
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.messages.base import Identity
from frogzmq.fabric.wire.messages.heartbeats import (
    GONE_PHASES,
    Heartbeat,
    HeartbeatReceived,
    LoadingSamples,
    TeamHeartbeat,
    TeamPhase,
)
from frogzmq.fabric.wire.messages.jobs import JobNote, JobRecordMessage, ParticipantState

CHECK_INTERVAL_S = 2.0  # how often a team's job records are compared with the heartbeats that arrive
MAX_MISSED_CHECKS = 4  # consecutive checks without a heartbeat after which a machine is reported


@dataclass
class _LocalMember:
    """A local member's latest heartbeat, and the (peer, pid) of the members that it has trained with."""

    participant: LocalParticipant
    beat: Heartbeat
    partners: set[tuple[str, int]] = field(default_factory=set)


class HeartbeatQueue:
    """The heartbeats that wait for a process to read them: only the newest one of each member."""

    def __init__(self) -> None:
        self._waiting: dict[str, HeartbeatReceived] = {}

    def put(self, message: HeartbeatReceived) -> None:
        """Add a heartbeat. It takes the position of the one that it replaces, and keeps that one's setups."""
        beat = message.beat
        previous = self._waiting.get(beat.id)
        if previous is not None:
            if beat.order < previous.beat.order:
                return
            if previous.beat.envelope.setups and not beat.envelope.setups:
                envelope = replace(beat.envelope, setups=previous.beat.envelope.setups)
                message = HeartbeatReceived(who=message.who, beat=beat.with_parts(envelope))
        self._waiting[beat.id] = message
        if len(self._waiting) > limits.TEAM_MEMBERS:
            self.pop()

    def pop(self) -> HeartbeatReceived | None:
        """Remove and return the first heartbeat, or return None if there is none."""
        return self._waiting.pop(next(iter(self._waiting))) if self._waiting else None


class HeartbeatRelay:
    """Relays heartbeats between the local team members and the other machines of their teams.

    Args:
        directory: The table of job records.
        peers: The table of connected machines.
        participants: This machine's processes in all jobs. The caller keeps this mapping up to date.
        measured_identity: Returns this machine's identity, including its measured uplink bandwidth.
    """

    def __init__(
        self,
        directory: JobDirectory,
        peers: PeerTable,
        participants: Mapping[ConnId, LocalParticipant],
        measured_identity: Callable[[], Identity],
    ) -> None:
        self._directory = directory
        self._peers = peers
        self._participants = participants
        self._measured_identity = measured_identity
        self._local: dict[ConnId, _LocalMember] = {}
        self._departed: deque[_LocalMember] = deque(maxlen=limits.PARTICIPANTS)
        self._loading: dict[ConnId, LoadingSamples] = {}
        self._latest: dict[str, dict[str, tuple[HeartbeatReceived, float]]] = {}
        """(latest heartbeat, arrival time) by team and member, least recent first. Only teams with a local
        member are tracked."""
        self.deadline = math.inf
        self._missed_checks: dict[tuple[ConnId, PeerId], tuple[int, str]] = {}
        """(checks without a heartbeat, reason last reported) by local member and remote machine."""

    def is_running(self, job: str) -> bool:
        """Return whether the team has a member on any machine."""
        return any(
            participant.state == ParticipantState.MEMBER
            for _, participant in self._directory.participants(job)
        )

    def on_local_heartbeat(
        self, participant: LocalParticipant, beat: Heartbeat, now: float, out: list[Effect]
    ) -> None:
        """Broadcast a local member's heartbeat to its team."""
        local = self._local.setdefault(participant.conn, _LocalMember(participant, beat))
        local.beat = beat
        self._record_partners(local)
        self.deadline = min(self.deadline, now + CHECK_INTERVAL_S)
        self._broadcast(participant.join.job, beat, now, out)

    def _record_partners(self, local: _LocalMember) -> None:
        """Record the members that are in the same view as a local one, or have ended with the same state."""
        mine = local.beat
        for heartbeat, _ in self._latest.get(local.participant.join.job, {}).values():
            theirs = heartbeat.beat
            shares_view = mine.status.phase == TeamPhase.TRAINING and theirs.status.view == mine.status.view
            shares_end = mine.status.done and theirs.progress.lineage == mine.progress.lineage
            is_other = theirs.id != mine.id and len(local.partners) < limits.TEAM_MEMBERS
            if is_other and (shares_view or shares_end):
                local.partners.add((heartbeat.who.peer, theirs.pid))

    def on_loading_samples(
        self, event: JobRequestReceived, loading: LoadingSamples, now: float, out: list[Effect]
    ) -> None:
        """Remember which samples a local member is loading, for its final heartbeat."""
        if event.conn in self._local:
            self._loading[event.conn] = loading

    def on_local_departure(
        self, participant: LocalParticipant, clean: bool, reason: str, now: float, out: list[Effect]
    ) -> None:
        """Broadcast a final heartbeat on behalf of a local member that has left or failed."""
        local = self._local.pop(participant.conn, None)
        loading = self._loading.pop(participant.conn, LoadingSamples())
        if local is not None:
            self._record_partners(local)
            self._departed.append(local)
            beat = local.beat
            beat = beat.with_parts(replace(beat.crashes, loading=loading.ranges, testing=loading.testing))
            beat = _final_heartbeat(beat, clean, reason)
            out.append(LogDeparture(participant.join.job, beat))
            self._broadcast(participant.join.job, beat, now, out)

    def on_remote_heartbeat(
        self, peer: PeerId, message: TeamHeartbeat, now: float, out: list[Effect]
    ) -> None:
        """Deliver a heartbeat from another machine to the team's local members.

        The heartbeat is dropped if the sending peer has since restarted (its ``instance`` differs) or
        disconnected, or if either machine is excluded from the job by ``frogzmq deny``.
        """
        machine = self._peers.identity_of(peer)
        if machine is None or machine.instance != message.instance or not self._peers.is_up(peer):
            return
        excluded = self._directory.excluded(message.job)
        if peer not in excluded and self._peers.me.peer not in excluded:
            self._deliver(message.job, machine, message.beat, now, out)

    def report_missing_heartbeats(self, now: float, out: list[Effect]) -> None:
        """Warn local members about machines that run the same job but whose heartbeats do not arrive."""
        members = [self._participants[conn] for conn in self._local if conn in self._participants]
        self._forget_departed()
        self.deadline = now + CHECK_INTERVAL_S if members or self._departed else math.inf
        previous, self._missed_checks = self._missed_checks, {}
        warnings: dict[str, None] = {}  # an ordered set, so that the peer logs each warning once per team
        for participant in members:
            for row in self._records_without_heartbeat(participant.join.job, now):
                checks, reported = previous.get((participant.conn, row.who.peer), (0, ""))
                reason = self._explain_missing(row) if checks + 1 >= MAX_MISSED_CHECKS else ""
                self._missed_checks[participant.conn, row.who.peer] = checks + 1, reason
                if reason != reported:
                    text = f"{row.who.name} runs the same job but is not in this team. {reason}"
                    out.append(SendToProcess(participant.conn, JobNote(text=text)))
                    warnings[f"{participant.join.job}: {text}"] = None
        out.extend(map(Warn, warnings))

    def _forget_departed(self) -> None:
        """Forget the members of jobs whose record has expired, because the status lists them with it."""
        records, me = self._directory.records, self._peers.me.peer
        kept = (local for local in self._departed if (local.participant.join.job, me) in records)
        self._departed = deque(kept, maxlen=limits.PARTICIPANTS)

    def _records_without_heartbeat(self, job: str, now: float) -> list[JobRecordMessage]:
        """Return the records of other machines that list a member but have sent no recent heartbeat."""
        recent = {
            heartbeat.who.peer
            for heartbeat, received_at in self._latest.get(job, {}).values()
            if now - received_at <= CHECK_INTERVAL_S and heartbeat.beat.status.phase not in GONE_PHASES
        }
        return [
            row
            for peer, row in self._directory.all_records(job).items()
            if peer != self._peers.me.peer
            and peer not in recent
            and any(participant.state == ParticipantState.MEMBER for participant in row.participants)
        ]

    def _explain_missing(self, row: JobRecordMessage) -> str:
        """Explain, in complete sentences, why no heartbeats arrive from the machine that owns ``row``."""
        me = self._peers.me
        excluded = self._directory.excluded(row.job)
        for machine in (row.who, me):
            if machine.peer in excluded:
                return denial_text(machine, excluded[machine.peer])
        if not self._peers.may_connect(row.who):
            return f"It is not paired with {me.name}. Pair them with `frogzmq invite` and `frogzmq join`."
        advice = f"Run `frogzmq doctor {quote_operand(row.who.name)}` to check the connection."
        if not self._peers.is_up(row.who.peer):
            return f"{me.name} has no connection to it. {advice}"
        return f"No heartbeats arrive from it. Its process may still be starting, or be suspended. {advice}"

    def peer_down(self, peer: PeerId, reason: str, now: float, out: list[Effect]) -> None:
        """Notify the local members that all members on an unreachable machine are lost."""
        for job, members in list(self._latest.items()):
            for heartbeat, _ in list(members.values()):
                if heartbeat.who.peer == peer and heartbeat.beat.status.phase not in GONE_PHASES:
                    self._deliver(
                        job, heartbeat.who, _final_heartbeat(heartbeat.beat, False, reason), now, out
                    )

    def _broadcast(self, job: str, beat: Heartbeat, now: float, out: list[Effect]) -> None:
        me = self._measured_identity()
        message = TeamHeartbeat(job=job, instance=me.instance, beat=beat)
        rows = self._directory.eligible_records(job).items()
        out.extend(Send(peer, message) for peer, row in rows if row.participants and self._peers.is_up(peer))
        self._deliver(job, me, beat, now, out)

    def _deliver(self, job: str, machine: Identity, beat: Heartbeat, now: float, out: list[Effect]) -> None:
        """Record a heartbeat and pass it to the team's local members."""
        local_members = team_members(self._participants, job)
        if not local_members:
            self._latest.pop(job, None)
            return
        heartbeat = HeartbeatReceived(who=machine, beat=beat)
        members = self._latest.setdefault(job, {})
        members.pop(beat.id, None)
        members[beat.id] = heartbeat, now
        if len(members) > limits.TEAM_MEMBERS:
            del members[next(iter(members))]
        out.extend(SendToProcess(participant.conn, heartbeat) for participant in local_members)

    def local_members(self, job: str) -> list[dict[str, object]]:
        """Return one status row per current or recent local member. A launcher's restarts depend on them.

        ``number`` grows with each member that joins. ``is_done`` means that it has had its last step.
        ``partners`` has the (peer, pid) of the members with which it has shared a view or the final state.
        """
        return [
            {
                "pid": local.participant.pid,
                "number": local.participant.id,
                "step": local.beat.progress.step,
                "is_present": is_present,
                "is_done": local.beat.status.done,
                "is_stopping": bool(local.beat.status.stop),
                "partners": sorted(map(list, local.partners)),
            }
            for is_present, members in ((False, self._departed), (True, self._local.values()))
            for local in members
            if local.participant.join.job == job
        ]

    def snapshot(self, now: float) -> list[dict[str, object]]:
        """Return one status row per team member. ``heard_s_ago`` is the age of its latest heartbeat."""
        return [
            {
                "job": job,
                "machine": heartbeat.who.name,
                "heard_s_ago": now - received_at,
                "pid": heartbeat.beat.pid,
                "phase": heartbeat.beat.status.phase.value,
                "step": heartbeat.beat.progress.step,
                "share": heartbeat.beat.performance.share,
                "speed": heartbeat.beat.performance.speed,
                "speedup": heartbeat.beat.performance.speedup,
                "text": heartbeat.beat.status.text,
            }
            for job, members in self._latest.items()
            for heartbeat, received_at in members.values()
        ]


def _final_heartbeat(beat: Heartbeat, clean: bool, reason: str) -> Heartbeat:
    """Return a copy of a member's last heartbeat that marks the member as left or lost."""
    phase = TeamPhase.LEFT if clean else TeamPhase.LOST
    return beat.with_parts(replace(beat.status, phase=phase, text=limits.clip(reason, limits.NAME_CHARS)))
