"""This machine's participants in a job, and the status text that shows which machines are missing."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass, field

from frogzmq.base.platform.shell import quote_operand
from frogzmq.base.text import list_some
from frogzmq.base.types import ConnId, PeerId
from frogzmq.fabric.core.connections.contact import other_protocol_text
from frogzmq.fabric.core.connections.table import PeerTable
from frogzmq.fabric.core.jobs.directory import ACTIVE_STATES, JobDirectory, is_active
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.messages.base import Identity
from frogzmq.fabric.wire.messages.jobs import JobJoin, JobRecordMessage, Participant, ParticipantState
from frogzmq.fabric.wire.reports import public_text


@dataclass(slots=True)
class LocalParticipant:
    """A local process in a job: a launcher, which represents the ranks that it starts, or a rank without one.

    A launcher *closes* the job when it has finished or finally failed, so that no further round starts.
    """

    conn: ConnId
    pid: int
    id: int
    join: JobJoin
    joined_at: float
    next_note_at: float  # when to send the waiting process its next status message
    state: ParticipantState = ParticipantState.WAITING
    promised_round: str = ""  # the proposed round that this machine has voted for, or empty
    round: str = ""  # the round that the process is in, or empty
    closed: bool = False  # the job was closed, so this process starts no further round
    # Nonzero only if the job was already closed when the process joined. Until this time, the process ignores
    # requests to close the job, because they refer to the previous run under the same job name.
    ignore_close_until: float = 0.0
    on_standby: bool = False  # the job is full, and this process waits for a free slot without a timeout
    deadline: float = math.inf  # when waiting for a round times out
    # (highest number of waiting participants so far, status text at the time)
    peak_status: tuple[int, str] = (0, "")
    stop_requesters: set[PeerId] = field(default_factory=set)  # machines that have asked this member to stop
    # Their latest calls, which are answered when it leaves.
    stop_calls: deque[int] = field(default_factory=lambda: deque(maxlen=limits.CALLS_PER_CALLER))

    @property
    def is_undecided(self) -> bool:
        """Whether it is waiting, and is neither promised to a round nor closed."""
        return self.state == ParticipantState.WAITING and not self.promised_round and not self.closed

    def requests_same_job_size(self, other: Participant) -> bool:
        """Return whether ``other`` requests the same minimum and maximum number of participants."""
        return (self.join.min_size, self.join.max_size) == (other.min_size, other.max_size)

    def conflicting_process(self, me: PeerId, participants: list[tuple[Identity, Participant]]) -> str:
        """Describe the process that takes precedence for this one's node rank, or return "" if none has.

        If several processes request the same node rank, the lowest ``(peer id, participant id)`` gets it.
        """
        for machine, participant in participants:
            if (
                participant.node_rank == self.join.node_rank >= 0
                and (machine.peer, participant.id) < (me, self.id)
                and participant.state in ACTIVE_STATES
            ):
                return f"process {participant.pid} on {machine.name}"
        return ""

    def to_record(self, now: float) -> Participant:
        """Return this participant's entry for the job record."""
        fields = self.join.model_dump(include={"num_ranks", "node_rank", "min_size", "max_size"})
        fields["protected"] = bool(self.join.worker_job)
        fields |= {"state": self.state, "round": self.round, "closed": self.closed, "text": ""}
        waited_s = max(0.0, now - self.joined_at)
        return Participant(id=self.id, pid=self.pid, waited_s=waited_s, **fields)

    def to_departed_record(self, clean: bool, reason: str, now: float) -> Participant:
        """Return the entry to publish after this participant has left or failed."""
        state = ParticipantState.LEFT if clean else ParticipantState.FAILED
        text = limits.clip(public_text(reason.partition("\n")[0]), limits.PARTICIPANT_CHARS)
        update = {"state": state, "round": self.round or self.promised_round, "text": text}
        return self.to_record(now).model_copy(update=update)


def team_members(participants: Mapping[ConnId, LocalParticipant], job: str) -> list[LocalParticipant]:
    """Return the local participants that are members of the team ``job``."""
    return [local for local in participants.values() if local.join.member and local.join.job == job]


def closed_participant_ids(row: JobRecordMessage) -> set[int]:
    """Return the ids of the participants in ``row`` for which the job was closed."""
    return {participant.id for participant in row.participants if participant.closed}


def denial_text(denied: Identity, denied_by: Identity) -> str:
    """Explain, in complete sentences, that a machine is excluded from a job and how to allow it again."""
    return (
        f"{denied.name} is excluded from the job because {denied_by.name} has denied it. To undo this, run "
        f"`frogzmq allow {quote_operand(denied.name)}` on {denied_by.name} (add --everywhere if it was "
        "denied everywhere)."
    )


def waiting_status_text(
    local: LocalParticipant, directory: JobDirectory, peers: PeerTable, *, timed_out: bool
) -> str:
    """Describe which participants have arrived, which are missing, and what the user can do about it.

    This also updates ``local.peak_status``. After a timeout, the text describes the moment at which the most
    participants were waiting.
    """
    join = local.join
    count = 0
    neighbors = peers.reachable()
    me = peers.me.peer
    records = directory.all_records(join.job)
    excluded = directory.excluded(join.job)
    arrived: list[str] = []
    details = [
        denial_text(records[peer].who, denied_by)
        for peer, denied_by in excluded.items()
        if is_active(records[peer])
    ]
    for peer, row in records.items():
        if peer in excluded:
            continue
        waiting = [
            participant for participant in row.participants if participant.state == ParticipantState.WAITING
        ]
        if waiting and peer != me and not peers.is_up(peer):
            details.append(f"{row.who.name} has joined the job, but this machine cannot reach it yet.")
            continue
        other_sizes = [
            _format_size(participant.min_size, participant.max_size)
            for participant in waiting
            if not local.requests_same_job_size(participant)
        ]
        if other_sizes:
            details.append(
                f"{row.who.name} was started with a job size of {other_sizes[0]}, but this machine was "
                f"started with {_format_size(join.min_size, join.max_size)}."
            )
        num_matching = len(waiting) - len(other_sizes)
        if num_matching:
            count += num_matching
            arrived.append(row.who.name + (f" ({num_matching})" if num_matching > 1 else ""))
    rows = directory.eligible_records(join.job)
    details += _describe_other_machines(rows, peers, [peer for peer in neighbors if peer not in excluded])
    if join.min_size > count:
        details += _describe_disconnected(peers, records.keys())
    text = (
        f"Job {join.job!r} has {count} of {_format_size(join.min_size, join.max_size)} participants: "
        f"{list_some(arrived) or 'none'}."
    )
    text = " ".join([text + _describe_missing_ranks(join, rows), *details])
    if count >= local.peak_status[0]:
        local.peak_status = count, text
    elif timed_out:  # otherwise the last process to time out would report that the others never arrived
        peak_count, peak_text = local.peak_status
        return f"{peak_text} Since then, {peak_count - count} of the participants gave up waiting."
    return text


def _describe_other_machines(
    rows: Mapping[PeerId, JobRecordMessage], peers: PeerTable, neighbors: Sequence[PeerId]
) -> list[str]:
    """List the machines that already run the job.

    If there are none, list the connected machines (``neighbors``) that have not started the job.
    """
    states = {peer: {participant.state for participant in row.participants} for peer, row in rows.items()}
    running = [row.who.name for peer, row in rows.items() if ParticipantState.RUNNING in states[peer]]
    if running:
        return [
            f"The job is already running on {list_some(running)}. New participants wait until it restarts.",
            "To run a separate job, give it another name with --job, or with torchrun's --rdzv-id.",
        ]
    idle = [peer for peer in neighbors if states.get(peer, set()).isdisjoint(ACTIVE_STATES)]
    absent = [machine.name for machine in map(peers.identity_of, idle) if machine is not None]
    return [f"The job has not been started on {list_some(absent)}."] if absent else []


def _describe_disconnected(peers: PeerTable, mentioned: Container[PeerId]) -> list[str]:
    """Report the paired machines that cannot be reached, except for those in ``mentioned``.

    If no machine is paired, explain how to pair one.
    """
    if not peers.reachable() and not any(contact.is_configured for contact in peers.contacts.values()):
        denied = " except denied ones (see `frogzmq peers`)" if peers.denied else ""
        return [
            f"This machine is not paired with any other machines{denied}. To pair one, run `frogzmq invite` "
            "on it, and then `frogzmq join TOKEN` on this machine."
        ]
    by_protocol: dict[int | None, list[str]] = {}
    for peer, contact in peers.contacts.items():
        if peer not in mentioned and contact.is_configured and not peers.is_up(peer):
            by_protocol.setdefault(contact.other_protocol, []).append(contact.who.name)
    texts = []
    for protocol, names in by_protocol.items():
        if protocol is not None:
            subject = f"Each of {list_some(names)}" if len(names) > 1 else names[0]
            texts.append(other_protocol_text(protocol, subject))
    unreachable = by_protocol.get(None)
    if unreachable:
        texts.append(
            f"This machine is not connected to {list_some(unreachable)}. "
            f"Run `frogzmq doctor {quote_operand(unreachable[0])}` to find out why."
        )
    return texts


def _describe_missing_ranks(join: JobJoin, rows: Mapping[PeerId, JobRecordMessage]) -> str:
    """List the unclaimed node ranks, if this process requested a specific one."""
    taken = {participant.node_rank for row in rows.values() for participant in row.participants}
    free = [str(node_rank) for node_rank in range(join.max_size) if node_rank not in taken]
    return f" Missing ranks or node ranks: {list_some(free)}." if free and join.node_rank >= 0 else ""


def _format_size(min_size: int, max_size: int) -> str:
    return str(max_size) if min_size == max_size else f"{min_size} to {max_size}"
