"""The rendezvous protocol, by which the machines of a job agree on a round's participants and their order.

A *participant* is a launcher that represents its ranks, or a single rank without a launcher.

A waiting machine acts as the coordinator if it knows of no waiting machine with a lower id. It proposes a
round, on which the machines then vote (see ``commit``). Two machines that propose at the same time reject
each other's proposals and retry after a random delay.

A round lasts until all of its processes have left. Until then, its machines keep serving their keys of the
round's store.

A participant's *node rank* is its position in the round. A ``row`` is a job record (see ``directory``).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from itertools import product
from random import Random
from typing import Any

from frogzmq.base.types import ConnId, PeerId
from frogzmq.fabric.core.effects import Effect, Send, SendToProcess
from frogzmq.fabric.core.events import JobClosed, JobRequestReceived, PeerDown
from frogzmq.fabric.core.gossip.swim import Membership
from frogzmq.fabric.core.jobs.commit import Candidates, Promise, TwoPhaseCommit, participants_on
from frogzmq.fabric.core.jobs.directory import ACTIVE_STATES, JobDirectory, MergeResult
from frogzmq.fabric.core.jobs.heartbeats import HeartbeatRelay
from frogzmq.fabric.core.jobs.kv_store import KeyValueStore
from frogzmq.fabric.core.jobs.participants import (
    LocalParticipant,
    closed_participant_ids,
    waiting_status_text,
)
from frogzmq.fabric.core.jobs.stopping import StopServices
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.messages import jobs
from frogzmq.fabric.wire.messages.base import Control, Identity
from frogzmq.fabric.wire.messages.calls import IncomingCall
from frogzmq.fabric.wire.messages.heartbeats import LoadingSamples, SendHeartbeat, TeamHeartbeat
from frogzmq.fabric.wire.messages.key_value import (
    KeyValueOutcome,
    KeyValueReply,
    KeyValueRequest,
    RemoteKeyValueReply,
    RemoteKeyValueRequest,
)

RETRY_DELAY_RANGE_S = (0.1, 0.6)  # bounds of the random delay before proposing again after an aborted round
CLOSE_TIMEOUT_S = 5.0  # how long a process that joins a closed job waits for the job's old processes to exit
# A waiting process periodically receives a status message (`JobNote`) that says which machines are missing.
FIRST_NOTE_DELAY_S = 2.0
NOTE_INTERVAL_S = 5.0
# A changed job record is pushed to the job's machines and to this many random connected peers. Gossip carries
# it to the remaining peers.
PUSH_FANOUT = 32


@dataclass(slots=True)
class Round:
    """A round that has started and still has participants."""

    message: jobs.RoundPropose
    store: KeyValueStore
    conns: dict[int, ConnId] = field(default_factory=dict)  # the local processes, by node rank
    departed: dict[int, bool] = field(default_factory=dict)  # by node rank: whether the process left cleanly

    @property
    def is_finished(self) -> bool:
        return len(self.departed) == len(self.message.participants)

    def has_participant_on(self, peer: PeerId) -> bool:
        """Return whether a process on that machine is still in the round."""
        return any(node_rank not in self.departed for node_rank in participants_on(self.message, peer))

    def record_departures(
        self, peer: PeerId, row: jobs.JobRecordMessage | None, reason: str = ""
    ) -> list[jobs.ParticipantGone]:
        """Record which of a machine's participants have left, and return a notification for each new one.

        ``row`` is the machine's job record, or None if the machine itself was lost because of ``reason``.
        """
        participants = (
            {participant.id: participant for participant in row.participants} if row is not None else {}
        )
        notifications = []
        for node_rank, participant_id in participants_on(self.message, peer).items():
            participant = participants.get(participant_id)
            if node_rank in self.departed or (participant and participant.state in ACTIVE_STATES):
                continue
            clean = participant is not None and participant.state == jobs.ParticipantState.LEFT
            self.departed[node_rank] = clean
            text = participant.text if participant is not None else reason or "it has left the job"
            notifications.append(
                jobs.ParticipantGone(node_rank=node_rank, clean=clean, text=limits.clip(text))
            )
        return notifications


def drop_rank_conflicts(waiting: Candidates) -> Candidates:
    """Keep only one process for each requested node rank.

    The same process wins as in ``LocalParticipant.conflicting_process``.
    """
    ordered = sorted(waiting, key=lambda item: (item[0], item[1].id), reverse=True)
    winners = {participant.node_rank: participant for _, participant in ordered}
    return [
        (peer, participant)
        for peer, participant in waiting
        if participant.node_rank < 0 or winners[participant.node_rank] is participant
    ]


def assign_node_ranks(waiting: Candidates, names: dict[PeerId, str]) -> Candidates:
    """Order the participants by node rank.

    A participant that requested a node rank gets it. The others are ordered by machine name, so that the
    order is the same after a restart.
    """
    unassigned = [item for item in waiting if item[1].node_rank < 0]
    unassigned.sort(key=lambda item: (names[item[0]], item[0], item[1].id))
    requested = {
        participant.node_rank: (peer, participant)
        for peer, participant in waiting
        if participant.node_rank >= 0
    }
    order = []
    for node_rank in range(len(waiting)):
        if node_rank in requested:
            order.append(requested.pop(node_rank))
        elif unassigned:
            order.append(unassigned.pop(0))
    return order + [requested[node_rank] for node_rank in sorted(requested)]


class Jobs:
    """The state machine for one peer's jobs: local participants, rendezvous rounds and their stores.

    Args:
        membership: The cluster membership, which provides the peer table and anti-entropy.
        rng: The source of randomness for ids, retry delays and gossip targets.
        add_peer: Adds another machine of a job to the peer table.
        measured_identity: Returns this machine's identity, including its measured uplink bandwidth.
    """

    def __init__(
        self,
        membership: Membership,
        rng: Random,
        add_peer: Callable[[Identity, float, list[Effect]], None],
        measured_identity: Callable[[], Identity],
    ) -> None:
        self.peers = membership.peers
        self.id = self.peers.me.peer
        self.add_peer = add_peer
        self.directory = JobDirectory(
            self.peers, membership.members, membership.anti_entropy, self._is_awaited
        )
        self.participants: dict[ConnId, LocalParticipant] = {}
        self.teams = HeartbeatRelay(self.directory, self.peers, self.participants, measured_identity)
        self.stops = StopServices(self.directory, self.peers, self.participants, add_peer)
        # By job: the local processes that have left a round that is still running or being decided.
        self.departed: dict[str, list[jobs.Participant]] = {}
        self.rounds: dict[str, Round] = {}
        self.commit = TwoPhaseCommit(
            self.directory, self.peers, self.participants, self.rounds, self._start_round, self._retry_round
        )
        self.deadline = math.inf
        self._rng = rng
        self._last_change: dict[str, tuple[frozenset[tuple[PeerId, int]], float]] = {}
        """By job: (the participants that are waiting or running, when that set last changed). The wait for
        late arrivals (``last_call_s``) starts at that time. Running participants are included because a
        process that leaves a round may rejoin."""
        # by job: the earliest time to propose after an aborted round
        self._next_proposal_at: dict[str, float] = {}
        self._recheck_at: dict[str, float] = {}  # by job
        # Starts at a random value, so that the ids differ from those used before a restart of the peer.
        self._last_participant_id = rng.randrange(1 << 30)
        self.events: dict[type, Callable[..., None]] = {
            JobRequestReceived: self._on_request,
            JobClosed: self._on_disconnect,
            IncomingCall: self.stops.on_call,
        }
        self._requests: dict[type, Callable[[JobRequestReceived, Any, float, list[Effect]], None]] = {
            jobs.JobJoin: self._on_join,
            jobs.JobLeave: self._on_leave,
            jobs.JobStatusRequest: self._on_waiting_query,
            jobs.JobClose: self._on_close,
            KeyValueRequest: self._on_local_key_value,
            SendHeartbeat: self._on_local_heartbeat,
            LoadingSamples: self.teams.on_loading_samples,
        }
        self._handlers: dict[type[Control], Callable[[PeerId, Any, float, list[Effect]], None]] = {
            jobs.JobRecordMessage: self._on_row,
            jobs.RoundPropose: self.commit.on_propose,
            jobs.RoundVote: self.commit.on_vote,
            jobs.RoundDecide: self.commit.on_decide,
            RemoteKeyValueRequest: self._on_remote_key_value,
            RemoteKeyValueReply: self._on_key_value_reply,
            TeamHeartbeat: self.teams.on_remote_heartbeat,
        }
        self.messages = dict.fromkeys(self._handlers, self._on_message)

    @property
    def busy(self) -> bool:
        """Whether a local process is in a job, or other machines may still need the keys stored here."""
        return bool(self.participants or self.rounds)

    def _on_message(self, peer: PeerId, message: Control, now: float, out: list[Effect]) -> None:
        self._handlers[type(message)](peer, message, now, out)
        self._update_deadline()

    # ------------------------------------------------------- requests from local processes
    def _on_request(self, event: JobRequestReceived, now: float, out: list[Effect]) -> None:
        self._requests[type(event.message)](event, event.message, now, out)
        self._update_deadline()

    def _on_join(self, event: JobRequestReceived, join: jobs.JobJoin, now: float, out: list[Effect]) -> None:
        previous_job = self._remove(event.conn, False, "it is joining a new round", now, out)
        if previous_job not in ("", join.job):
            self._publish(previous_job, now, out)
            self._maybe_propose(previous_job, now, out)
        error_text = self._validate_join(join)
        if error_text:
            out.append(SendToProcess(event.conn, jobs.JobFailed(code="ConfigError", text=error_text)))
            if previous_job == join.job:
                self._publish(join.job, now, out)
            return
        self._last_participant_id += 1
        participant = LocalParticipant(
            event.conn, event.pid, self._last_participant_id, join, now, now + FIRST_NOTE_DELAY_S
        )
        participant.deadline = now + join.timeout_s
        if join.member:
            participant.state = jobs.ParticipantState.MEMBER
        if any(map(closed_participant_ids, self.directory.eligible_records(join.job).values())):
            participant.ignore_close_until = now + CLOSE_TIMEOUT_S
        self.participants[event.conn] = participant
        self.peers.authorization.share(event.pid, [join.job])
        self._publish(join.job, now, out)
        for row in self.directory.all_records(join.job).values():
            self._connect_to_owner(row, now, out)
        self._maybe_propose(join.job, now, out)

    def _validate_join(self, join: jobs.JobJoin) -> str:
        """Return an error message if a join request is invalid, or an empty string if it is valid."""
        num_local = len(self._local_participants(join.job))
        if num_local + len(self.departed.get(join.job, ())) >= limits.PARTICIPANTS:
            return (
                f"Job {join.job!r} already has {num_local} processes on this machine and cannot accept more."
            )
        if join.min_size > join.max_size:
            size, maximum = join.min_size, join.max_size
            return f"The minimum size of job {join.job!r} ({size}) exceeds its maximum ({maximum})."
        if join.node_rank >= join.max_size:
            return (
                f"Rank or node rank {join.node_rank} is out of range for job {join.job!r}. It must be less "
                f"than {join.max_size}."
            )
        return ""

    def _on_leave(
        self, event: JobRequestReceived, leave: jobs.JobLeave, now: float, out: list[Effect]
    ) -> None:
        self._depart(event.conn, leave.clean, leave.reason, now, out)

    def _on_disconnect(self, event: JobClosed, now: float, out: list[Effect]) -> None:
        for round_ in self.rounds.values():
            round_.store.on_disconnect(event.conn)
        self._depart(event.conn, event.clean, event.reason, now, out)
        self._update_deadline()

    def _depart(self, conn: ConnId, clean: bool, reason: str, now: float, out: list[Effect]) -> None:
        job = self._remove(conn, clean, reason, now, out)
        if job:
            self._publish(job, now, out)
            self._maybe_propose(job, now, out)

    def _remove(self, conn: ConnId, clean: bool, reason: str, now: float, out: list[Effect]) -> str:
        """Remove a local participant and return the name of its job, or "" if ``conn`` was not in a job."""
        participant = self.participants.pop(conn, None)
        if participant is None:
            return ""
        self.teams.on_local_departure(participant, clean, reason, now, out)
        self.stops.on_local_departure(participant, clean, reason, out)
        if participant.round or participant.promised_round:
            self.departed.setdefault(participant.join.job, []).append(
                participant.to_departed_record(clean, reason, now)
            )
        return participant.join.job

    def _on_waiting_query(
        self, event: JobRequestReceived, query: jobs.JobStatusRequest, now: float, out: list[Effect]
    ) -> None:
        """Reply with the number of waiting participants that would fit into the caller's job."""
        participant = self.participants.get(event.conn)
        round_ = self.rounds.get(participant.round) if participant is not None else None
        waiting = 0
        team_running = participant is not None and self.teams.is_running(participant.join.team)
        if participant is not None and round_ is not None and not team_running:
            free_slots = participant.join.max_size - len(round_.message.participants) + len(round_.departed)
            waiting = min(max(0, free_slots), len(self._candidates(participant)))
        out.append(
            SendToProcess(event.conn, jobs.JobStatusReply(req=query.req, waiting=waiting, team=team_running))
        )

    def _on_local_heartbeat(
        self, event: JobRequestReceived, request: SendHeartbeat, now: float, out: list[Effect]
    ) -> None:
        participant = self.participants.get(event.conn)
        if participant is not None and participant.join.member:
            self.teams.on_local_heartbeat(participant, request.beat, now, out)

    def _on_close(
        self, event: JobRequestReceived, close: jobs.JobClose, now: float, out: list[Effect]
    ) -> None:
        """Close a job, so that none of its current participants, on any machine, starts another round."""
        job = close.job
        participant = self.participants.get(event.conn)
        placeholders = list[jobs.Participant]()
        # Other machines learn that a job is closed from a participant's `closed` flag. If the caller has
        # already left the job, publish a placeholder participant that carries the flag.
        if participant is None or participant.join.job != job:
            self._last_participant_id += 1
            fields = {"id": self._last_participant_id, "pid": event.pid, "state": jobs.ParticipantState.LEFT}
            sizes = {"num_ranks": 1, "node_rank": -1, "min_size": 0, "max_size": 0}
            others = {"closed": True, "round": "", "waited_s": 0.0, "text": ""}
            placeholders = [jobs.Participant.model_validate(fields | sizes | others)]
        text = f"Process {event.pid} on {self.peers.me.name} closed job {job!r}: {close.reason}"
        self._close_job(job, text, now, out, event.conn, *placeholders)

    def _on_local_key_value(
        self, event: JobRequestReceived, request: KeyValueRequest, now: float, out: list[Effect]
    ) -> None:
        round_ = self.rounds.get(request.round)
        if round_ is None:
            name = self.peers.me.name
            text = f"Round {request.round[:8]} of the job has ended on {name}, or never ran there."
            outcome = KeyValueOutcome(code="PeerUnreachable", text=text)
            out.append(SendToProcess(event.conn, KeyValueReply(req=request.req, outcome=outcome)))
        else:
            round_.store.request(event.conn, request.req, request.call, now, out)

    # ------------------------------------------------------------------ participants and job records
    def _local_participants(self, job: str) -> list[LocalParticipant]:
        return [participant for participant in self.participants.values() if participant.join.job == job]

    def _publish(self, job: str, now: float, out: list[Effect], *extra: jobs.Participant) -> None:
        """Publish this machine's record of a job to the connected peers.

        The ``extra`` participants are listed in this version of the record, but not in later ones.
        """
        participants = [participant.to_record(now) for participant in self._local_participants(job)]
        participants += self.departed.get(job, ())
        row = self.directory.publish(job, [*participants, *extra], now, in_use=bool(participants))
        self.directory.report_overflow(now, out)
        neighbors = [peer for peer in self.peers.reachable() if self.peers.authorization.may_see(peer, job)]
        if len(neighbors) > PUSH_FANOUT:
            job_peers = [peer for peer in self.directory.eligible_records(job) if self.peers.is_up(peer)]
            neighbors = list(dict.fromkeys(job_peers + self._rng.sample(neighbors, PUSH_FANOUT)))
        out.extend(Send(peer, row) for peer in neighbors)
        self._update_rounds(job, self.id, now, out)

    def _send_to_partners(self, peers: Iterable[PeerId], now: float, out: list[Effect]) -> None:
        """Send the local records of the jobs that ``peers`` are partners in. Gossip does not reach them."""
        for peer, job in product(peers, self._local_jobs()):
            record = self.directory.records.get((job, self.id))
            if record is not None and self.peers.authorization.is_shared(peer, job):
                out.append(Send(peer, record.aged(now)))

    def _on_row(self, peer: PeerId, row: jobs.JobRecordMessage, now: float, out: list[Effect]) -> None:
        previous_row = self.directory.eligible_records(row.job).get(row.who.peer)
        outcome = self.directory.merge(row, now)
        self.directory.report_overflow(now, out)
        if outcome == MergeResult.REFUTE:
            self._publish(row.job, now, out)
        if outcome != MergeResult.STORED:
            return
        self._connect_to_owner(row, now, out)
        if previous_row is None:
            self._send_to_partners([peer], now, out)
        # Close the job here only if a participant's `closed` flag has just been set. A flag that is already
        # set in the first record from a machine refers to a previous run of the job.
        if (
            previous_row is not None
            and closed_participant_ids(row) - closed_participant_ids(previous_row)
            and self._unclosed_participants(row.job)
        ):
            self._close_job(row.job, f"Job {row.job!r} was closed on {row.who.name}.", now, out)
        self._update_rounds(row.job, row.who.peer, now, out)
        self._maybe_propose(row.job, now, out)

    def _is_awaited(self, job: str, peer: PeerId) -> bool:
        return any(
            round_.message.job == job and round_.has_participant_on(peer) for round_ in self.rounds.values()
        )

    def _connect_to_owner(self, row: jobs.JobRecordMessage, now: float, out: list[Effect]) -> None:
        """Connect to the machine that owns ``row``, if a local process is in the same job.

        That machine must be authorized, have a waiting participant or a team member, and not deny this one.
        """
        is_allowed = self.peers.may_connect(row.who) and self.id not in row.denies
        if row.who.peer == self.id or not is_allowed or not self._local_participants(row.job):
            return
        if any(
            participant.state in (jobs.ParticipantState.WAITING, jobs.ParticipantState.MEMBER)
            for participant in row.participants
        ):
            self.add_peer(row.who, now, out)

    def _update_rounds(self, job: str, peer: PeerId, now: float, out: list[Effect], reason: str = "") -> None:
        """Record which of a machine's participants have left the job's rounds, and drop finished rounds.

        A non-empty ``reason`` means that the machine itself was lost.
        """
        row = None if reason else self.directory.get(job, peer)
        if row is None and not reason:
            return
        any_finished = False
        for round_ in [r for r in self.rounds.values() if r.message.job == job]:
            for notification in round_.record_departures(peer, row, reason):
                conns = round_.conns.values()
                out.extend(SendToProcess(conn, notification) for conn in conns if conn in self.participants)
            if round_.is_finished:
                del self.rounds[round_.message.round]
                any_finished = True
        if any_finished and self._prune_departed(job):
            self._publish(job, now, out)

    def _prune_departed(self, job: str) -> bool:
        """Forget the local processes that left rounds that have ended. Return whether there were any."""
        departed = self.departed.pop(job, [])
        kept = [
            participant
            for participant in departed
            if participant.round in self.rounds or participant.round in self.commit.promises
        ]
        if kept:
            self.departed[job] = kept
        return len(kept) < len(departed)

    def _candidates(self, local_participant: LocalParticipant) -> Candidates:
        """Return the participants that could start a round together with a local one, including itself."""
        if self.id in self.directory.excluded(local_participant.join.job):
            return []
        candidates = []
        for machine, participant in self.directory.participants(local_participant.join.job):
            is_waiting = participant.state == jobs.ParticipantState.WAITING and not participant.closed
            is_reachable = machine.peer == self.id or self.peers.is_up(machine.peer)
            if is_waiting and is_reachable and local_participant.requests_same_job_size(participant):
                candidates.append((machine.peer, participant))
        return drop_rank_conflicts(candidates)

    def _is_on_standby(self, local_participant: LocalParticipant) -> bool:
        """Return whether a local participant is waiting on standby because the job has no free slot."""
        participants = self.directory.participants(local_participant.join.job)
        running = sum(participant.state == jobs.ParticipantState.RUNNING for _, participant in participants)
        return (
            local_participant.state == jobs.ParticipantState.WAITING
            and local_participant.join.standby
            and running >= local_participant.join.max_size
        )

    # ------------------------------------------------------------------- closing a job
    def _unclosed_participants(self, job: str) -> list[LocalParticipant]:
        return [participant for participant in self._local_participants(job) if not participant.closed]

    def _close_job(
        self,
        job: str,
        reason: str,
        now: float,
        out: list[Effect],
        closed_by: ConnId | None = None,
        *extra: jobs.Participant,
    ) -> None:
        """Mark a job's local participants as closed, and publish the updated record.

        Every participant except ``closed_by`` is notified. The notice's ``spare`` field says whether the
        participant was on standby, that is, waiting for a free slot in a full job.
        """
        for participant in self._unclosed_participants(job):
            if now < participant.ignore_close_until:
                continue
            participant.closed = True
            on_standby = self._is_on_standby(participant) and not participant.ignore_close_until
            if participant.conn != closed_by:
                notice = jobs.JobCloseNotice(job=job, spare=on_standby, text=limits.clip(reason))
                out.append(SendToProcess(participant.conn, notice))
        self._publish(job, now, out, *extra)

    def _reject_late_joiners(self, job: str, now: float, out: list[Effect]) -> None:
        """Reject processes that joined a closed job, if the previous run's processes do not exit in time."""
        late_joiners = [local for local in self._local_participants(job) if local.is_undecided]
        remaining = [
            f"process {participant.pid} on {machine.name}"
            for machine, participant in self.directory.participants(job)
            if participant.closed and participant.state in ACTIVE_STATES
        ]
        if not late_joiners or not remaining:
            return
        reject_at = max(participant.joined_at for participant in late_joiners) + CLOSE_TIMEOUT_S
        if now >= reject_at:
            text = (
                f"Job {job!r} was closed, but {remaining[0]} is still in it. Wait for that process to exit, "
                "or use a different job name."
            )
            self._close_job(job, text, now, out)
        else:
            self._recheck_at[job] = reject_at

    def _reject_rank_conflicts(self, job: str, now: float, out: list[Effect]) -> None:
        """Reject the local participants whose requested node rank belongs to another process."""
        participants = self.directory.participants(job)
        for participant in self._local_participants(job):
            if participant.round or participant.promised_round:
                continue
            other = participant.conflicting_process(self.id, participants)
            if other:
                text = (
                    f"Rank or node rank {participant.join.node_rank} of job {job!r} belongs to {other}, "
                    f"but process {participant.pid} on {self.peers.me.name} also requested it. Give each "
                    "process a different one, or omit it to have it assigned automatically."
                )
                out.append(
                    SendToProcess(participant.conn, jobs.JobFailed(code="DuplicateIdentity", text=text))
                )
                del self.participants[participant.conn]
                self._publish(job, now, out)

    # ---------------------------------------------------- proposing and starting rounds
    def _maybe_propose(self, job: str, now: float, out: list[Effect]) -> None:
        """Propose a round if enough participants are waiting and this machine is the coordinator."""
        # An excluded machine skips this check, so that it reports its exclusion instead of a rank conflict.
        if self.id not in self.directory.excluded(job):
            self._reject_rank_conflicts(job, now, out)
        self._reject_late_joiners(job, now, out)
        local_waiting = [
            participant
            for participant in self._unclosed_participants(job)
            if participant.state == jobs.ParticipantState.WAITING
        ]
        if not local_waiting:
            self._last_change.pop(job, None)
            self._next_proposal_at.pop(job, None)
            return
        if any(participant.promised_round for participant in local_waiting):
            return
        # If the job's team is already running, this launcher gets a round of its own. Its workers then join
        # the team by themselves.
        if self.teams.is_running(local_waiting[0].join.team):
            self._propose(job, [(self.id, local_waiting[0].to_record(now))], now, out)
            return
        participants = self.directory.participants(job)
        waiting = self._candidates(local_waiting[0])
        join = local_waiting[0].join
        running = {
            (machine.peer, participant.id)
            for machine, participant in participants
            if participant.state == jobs.ParticipantState.RUNNING
        }
        present = frozenset(running | {(peer, participant.id) for peer, participant in waiting})
        if self._last_change.get(job, (None,))[0] != present:
            self._last_change[job] = (present, now)
        if running or len(waiting) < join.min_size or min(peer for peer, _ in waiting) != self.id:
            return
        last_call_s = join.last_call_s if len(waiting) < join.max_size else 0.0
        propose_at = max(self._next_proposal_at.get(job, 0.0), self._last_change[job][1] + last_call_s)
        if now < propose_at:
            self._recheck_at[job] = propose_at
            return
        # If more participants are waiting than fit, prefer those that have waited longest.
        ages = {peer: self.directory.age_s(job, peer, now) for peer, _ in waiting}
        waiting.sort(key=lambda item: (-item[1].waited_s - ages[item[0]], item[0], item[1].id))
        names = {machine.peer: machine.name for machine, _ in participants}
        self._propose(job, assign_node_ranks(waiting[: join.max_size], names), now, out)

    def _propose(self, job: str, order: Candidates, now: float, out: list[Effect]) -> None:
        if not self.commit.propose(job, order, now, out):
            self._postpone(job, now)

    def _postpone(self, job: str, now: float) -> None:
        self._next_proposal_at[job] = self._recheck_at[job] = now + self._rng.uniform(*RETRY_DELAY_RANGE_S)

    def _retry_round(self, promise: Promise, now: float, out: list[Effect]) -> None:
        """Let the local participants of an aborted round wait for another one."""
        job = promise.message.job
        if promise.coordinator == self.id:
            self._postpone(job, now)
        self._prune_departed(job)
        self._maybe_propose(job, now, out)

    def _start_round(self, promise: Promise, now: float, out: list[Effect]) -> None:
        """Create a committed round's store and notify its local participants."""
        message = promise.message
        round_ = Round(message, KeyValueStore(message.round, self.id, message.peers, self.peers.name_of))
        self.rounds[message.round] = round_
        local = {participant.id: participant for participant in self.participants.values()}
        for node_rank, participant_id in participants_on(message, self.id).items():
            participant = local.get(participant_id)
            if participant is not None:
                participant.state = jobs.ParticipantState.RUNNING
                participant.round = message.round
                # The previous run's processes have all left, so a later request to close refers to this run.
                participant.ignore_close_until = 0.0
                round_.conns[node_rank] = participant.conn
                formed = jobs.JobFormed(
                    round=message.round, node_rank=node_rank, participants=promise.participants
                )
                out.append(SendToProcess(participant.conn, formed))
        self._publish(message.job, now, out)
        for peer in message.peers:
            reason = ""
            if not self.directory.get(message.job, peer):  # the machine failed after it had voted
                reason = "its machine failed as the round started"
                round_.store.peer_down(peer, reason, out)
            self._update_rounds(message.job, peer, now, out, reason)

    def _on_remote_key_value(
        self, peer: PeerId, request: RemoteKeyValueRequest, now: float, out: list[Effect]
    ) -> None:
        self.commit.on_store_request(peer, request.round, now, out)
        round_ = self.rounds.get(request.round)
        if round_ is not None:
            round_.store.on_request(peer, request, now, out)
        else:
            text = (
                f"{self.peers.me.name} no longer has this round's store. Either its peer has restarted, or "
                "all participants have left the round."
            )
            outcome = KeyValueOutcome(code="PeerUnreachable", text=text)
            out.append(Send(peer, RemoteKeyValueReply(round=request.round, n=request.n, outcome=outcome)))

    def _on_key_value_reply(
        self, peer: PeerId, answer: RemoteKeyValueReply, now: float, out: list[Effect]
    ) -> None:
        round_ = self.rounds.get(answer.round)
        if round_ is not None:
            round_.store.on_reply(peer, answer, out)

    # ------------------------------------------------------------------------- machines
    def peer_up(self, peer: PeerId, now: float, out: list[Effect]) -> None:
        machine = self.peers.identity_of(peer)
        assert machine is not None
        self.directory.link_up(machine)
        self._send_to_partners([peer], now, out)
        for round_ in self.rounds.values():
            if peer in round_.message.peers:
                round_.store.peer_up(peer, now, out)
        self._maybe_propose_all(now, out)

    def member_departed(self, peer: PeerId, now: float, out: list[Effect]) -> None:
        """Handle a machine that has left the cluster, has restarted, or was declared dead by SWIM."""
        self.directory.remove_if_dead(peer)
        self._maybe_propose_all(now, out)

    def denials_changed(self, now: float, out: list[Effect]) -> None:
        """Republish the local job records after this machine has denied or allowed another machine."""
        for job in self._local_jobs():
            self._publish(job, now, out)
        self.authorization_changed(now, out)

    def authorization_changed(self, now: float, out: list[Effect]) -> None:
        """Connect to the machines whose job records arrived before they were authorized."""
        for job in self._local_jobs():
            for row in self.directory.all_records(job).values():
                if not self.peers.is_needed(row.who.peer):
                    self._connect_to_owner(row, now, out)
        self._maybe_propose_all(now, out)

    def _local_jobs(self) -> list[str]:
        return list(dict.fromkeys(participant.join.job for participant in self.participants.values()))

    def _maybe_propose_all(self, now: float, out: list[Effect]) -> None:
        for job in self._local_jobs():
            self._maybe_propose(job, now, out)
        self._update_deadline()

    def peer_down(self, down: PeerDown, now: float, out: list[Effect]) -> None:
        peer = down.peer
        self.directory.link_down(peer)
        self.teams.peer_down(peer, down.reason, now, out)
        self.commit.peer_down(peer, now, out)
        for round_ in [r for r in self.rounds.values() if peer in r.message.peers]:
            round_.store.peer_down(peer, down.reason, out)
        for job in dict.fromkeys(round_.message.job for round_ in self.rounds.values()):
            self._update_rounds(job, peer, now, out, reason=down.reason or "its machine is unreachable")
        self.member_departed(peer, now, out)

    # ----------------------------------------------------------------------------- timers
    def tick(self, now: float, out: list[Effect]) -> None:
        for round_ in self.rounds.values():
            if now >= round_.store.deadline:
                round_.store.tick(now, out)
        if now >= self.directory.deadline:
            for job in self.directory.expire(now):
                self._publish(job, now, out)
            self._maybe_propose_all(now, out)
        if now >= self.teams.deadline:
            self.teams.report_missing_heartbeats(now, out)
            self._send_to_partners(self.peers.reachable(), now, out)
        self.commit.tick(now, out)
        for job in [job for job, recheck_at in self._recheck_at.items() if now >= recheck_at]:
            del self._recheck_at[job]
            self._maybe_propose(job, now, out)
        for participant in self._undecided_participants():
            if now >= min(participant.deadline, participant.next_note_at):
                self._tick_waiting(participant, now, out)
        self._update_deadline()

    def _undecided_participants(self) -> list[LocalParticipant]:
        return [participant for participant in self.participants.values() if participant.is_undecided]

    def _tick_waiting(self, participant: LocalParticipant, now: float, out: list[Effect]) -> None:
        """Send a waiting participant a status note, or fail it if its timeout has expired."""
        old_run_active = any(
            other.closed and other.state in ACTIVE_STATES
            for _, other in self.directory.participants(participant.join.job)
        )
        if now >= participant.ignore_close_until and not old_run_active:
            # The previous run is over, so any later request to close the job refers to this process's run.
            participant.ignore_close_until = 0.0
        on_standby = self._is_on_standby(participant)
        if on_standby:
            participant.deadline = math.inf
        elif participant.on_standby:  # a slot has become free, so the timeout starts now
            participant.deadline = now + participant.join.timeout_s
        participant.on_standby = on_standby
        timed_out = now >= participant.deadline
        text = waiting_status_text(participant, self.directory, self.peers, timed_out=timed_out)
        if timed_out:
            text = f"The job did not start within {participant.join.timeout_s:g} s. {text}"
            out.append(SendToProcess(participant.conn, jobs.JobFailed(code="DeadlineExceeded", text=text)))
            self._depart(participant.conn, False, "it timed out waiting for the job to start", now, out)
        # The job's team turned out to be running while this launcher waited, so propose a round for it alone.
        elif self.teams.is_running(participant.join.team):
            participant.next_note_at = now + FIRST_NOTE_DELAY_S
            self._recheck_at[participant.join.job] = now
        else:
            participant.next_note_at = now + NOTE_INTERVAL_S
            out.append(SendToProcess(participant.conn, jobs.JobNote(text=text)))

    def _update_deadline(self) -> None:
        """Recompute ``deadline``. It is cached because the driver reads it after every event."""
        times = [self.directory.deadline, self.teams.deadline, self.commit.deadline]
        times += self._recheck_at.values()
        times += [round_.store.deadline for round_ in self.rounds.values()]
        times += [
            min(participant.next_note_at, participant.deadline)
            for participant in self._undecided_participants()
        ]
        self.deadline = min(times)

    def snapshot(self, now: float) -> list[dict[str, object]]:
        """Return one status row per job record. ``heard_s_ago`` is the time since the record arrived."""
        return [
            {
                "job": job,
                "machine": record.row.who.name,
                "peer": peer,
                "reachable": not record.link_lost,
                "heard_s_ago": now - record.received_at,
                "local_members": self.teams.local_members(job) if peer == self.id else [],
                "parties": [
                    {
                        "pid": participant.pid,
                        "ranks": participant.num_ranks,
                        "state": str(participant.state),
                        "round": participant.round[:8],
                    }
                    for participant in record.row.participants
                ],
            }
            for (job, peer), record in self.directory.records.items()
        ]
