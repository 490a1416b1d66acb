"""The rules by which workers learn about jobs from each other. There is no I/O here."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping
from typing import TypeAlias

from frogzmq.base.types import PeerId
from frogzmq.errors import WireError
from frogzmq.fabric.keys.keys import KeyPair, peer_id_of
from frogzmq.fabric.wire.launch import JobSpec, JobState, KnownJob, SealedInstruction
from frogzmq.fabric.wire.runs import LoopState, TrainingReport
from frogzmq.fleet.remote.names import join_names
from frogzmq.fleet.remote.sealing import InstructionT, open_instruction

POLL_INTERVAL_S = 2.0
MAX_BACKOFF_S = 60.0
LOST_AFTER_S = 90.0  # how long a fixed job whose ranks have not met waits for an absent worker
MAX_POLLED = 16  # per poll, besides the workers and keepers of this worker's jobs

Replies: TypeAlias = Mapping[PeerId, Mapping[str, KnownJob]]
"""The jobs that each machine has reported in one poll, by id."""


class PollSchedule:
    """Decides when to ask each machine. Machines without a worker are asked less and less often."""

    def __init__(self) -> None:
        self._due_at: dict[PeerId, float] = {}
        self._intervals: dict[PeerId, float] = {}

    def due(self, connected: Collection[PeerId], now: float) -> list[PeerId]:
        """Return the machines to ask now. A machine that has reconnected is due at once."""
        self._due_at = {peer: self._due_at.get(peer, -math.inf) for peer in connected}
        self._intervals = {peer: value for peer, value in self._intervals.items() if peer in connected}
        due = sorted((at, peer) for peer, at in self._due_at.items() if at <= now)
        return [peer for _, peer in due[:MAX_POLLED]]

    def on_request(self, peer: PeerId) -> None:
        """Note that a machine has asked this one, and so has a worker by now."""
        if self._intervals.get(peer, 0.0) > POLL_INTERVAL_S:
            del self._intervals[peer], self._due_at[peer]

    def record(self, peer: PeerId, asked_at: float, *, has_worker: bool) -> None:
        backoff_s = min(2 * self._intervals.get(peer, POLL_INTERVAL_S / 2), MAX_BACKOFF_S)
        self._intervals[peer] = POLL_INTERVAL_S if has_worker else backoff_s
        self._due_at[peer] = asked_at + self._intervals[peer]


def verify(
    keys: KeyPair,
    allows: Callable[[str], bool],
    job_id: str,
    sealed: SealedInstruction | None,
    kind: type[InstructionT],
) -> InstructionT | None:
    """Return a forwarded instruction, if an allowed machine wrote it for this machine and this job."""
    if sealed is None or not allows(sealed.sender):
        return None
    try:
        opened = open_instruction(keys, sealed, kind)
    except WireError:
        return None
    return opened if opened.id == job_id else None


def can_be_joined(spec: JobSpec) -> bool:
    """Return whether workers can join a job. A queued job of one size runs only where it was assigned."""
    return spec.elastic and (spec.keeper is None or spec.max_nodes > spec.min_nodes)


def joinable_jobs(
    keys: KeyPair, allows: Callable[[str], bool], replies: Replies
) -> list[tuple[JobSpec, SealedInstruction]]:
    """Return the elastic jobs that are running elsewhere and have a place for this machine, newest first."""
    found = []
    for peer, jobs in replies.items():
        for job in jobs.values():
            if job.state is not JobState.RUNNING or job.launch is None:
                continue
            spec = verify(keys, allows, job.id, job.launch, JobSpec)
            if spec is None or not can_be_joined(spec):
                continue
            states = states_of(spec, replies).values()
            size = sum(state in (JobState.RUNNING, JobState.PREPARING) for state in states)
            is_listed = peer in spec.workers and peer_id_of(keys.public) in spec.workers
            if is_listed and size < spec.max_nodes and JobState.FINISHED not in states:
                found.append((spec, job.launch))
    return sorted(found, key=lambda pair: -pair[0].created_at)


def _reports_of(spec: JobSpec, replies: Replies) -> dict[PeerId, KnownJob]:
    return {peer: jobs[spec.id] for peer, jobs in replies.items() if peer in spec.workers and spec.id in jobs}


def states_of(spec: JobSpec, replies: Replies) -> dict[PeerId, JobState]:
    """Return what the job's own workers have reported about it.

    A member that has left its loop early does not finish the job while others train, whatever its exit code.
    """
    reports = _reports_of(spec, replies)
    states = {peer: job.state for peer, job in reports.items()}
    if JobState.RUNNING in states.values():
        states |= {
            peer: JobState.FAILED for peer, job in reports.items() if job.training and job.training.is_open
        }
    return states


def finished_without(
    spec: JobSpec, replies: Replies, me: PeerId, own: TrainingReport | None
) -> PeerId | None:
    """Return a machine on which the job has finished, if this one's members have missed the team's end."""
    for peer, job in _reports_of(spec, replies).items():
        theirs = job.training
        if theirs is None or theirs.state is not LoopState.ENDED or theirs.leader == me:
            continue
        if own is None or own.progress < theirs.progress:
            return peer
    return None


class SizeMonitor:
    """Remembers which of a job's other machines can still run it.

    A machine's report counts only for itself, so it has no more effect than leaving the job has.
    """

    def __init__(self) -> None:
        self._states: dict[PeerId, JobState] = {}
        self._answered: set[PeerId] = set()
        self._short_since = math.inf
        self._missing_since: dict[PeerId, float] = {}

    def shortage(
        self, spec: JobSpec, states: Mapping[PeerId, JobState], me: PeerId, names: Mapping[PeerId, str]
    ) -> str:
        """Add the latest reports. Return why the job cannot reach its minimum size, or an empty string."""
        self._states |= states
        lost = sorted(peer for peer, state in self._states.items() if state.is_final)
        is_supervised = not spec.elastic and spec.keeper is None  # its launcher stays until it has started
        if is_supervised or not lost or JobState.FINISHED in self._states.values():
            return ""
        willing = {*spec.workers} - {*spec.unwilling} | {me, *self._states}
        count = len(willing - {*lost})
        if count >= spec.min_nodes:
            return ""
        return (
            f"The job needs {spec.min_nodes} machines, but only {count} can still run it, because it has "
            f"ended on {join_names(names.get(peer, peer) for peer in lost)}."
        )

    def loss(self, spec: JobSpec, alive: Collection[PeerId], names: Mapping[PeerId, str], now: float) -> str:
        """Return why a fixed job stops waiting for its ranks to meet, if so. Call ``shortage`` first."""
        if spec.elastic or JobState.FINISHED in self._states.values():
            return ""
        ended = {peer for peer, state in self._states.items() if state.is_final}  # as after a reboot
        missing = [peer for peer in spec.workers if peer not in alive or peer in ended]
        self._missing_since = {peer: self._missing_since.get(peer, now) for peer in missing}
        lost = [names.get(peer, peer) for peer in missing if now >= self._missing_since[peer] + LOST_AFTER_S]
        if not lost:
            return ""
        return (
            f"The job lost {join_names(lost)} before its ranks had met. Check the network and "
            "`frogzmq worker status` there, and launch it again, or choose other machines with --on."
        )

    def overdue(
        self, spec: JobSpec, answered: Collection[PeerId], me: PeerId, names: Mapping[PeerId, str], now: float
    ) -> str:
        """Return why a queued elastic job stops waiting for its machines, if so. Call ``shortage`` first.

        A team waits forever, and no launcher watches a queued one. Two jobs could thus wait for each other's
        workers. A machine that is paused or offline is still waited for, unless it is known to lack the job.
        """
        self._answered.update(answered)
        expected = {*spec.workers} - {*spec.unwilling} | {me, *self._states}
        active = {peer for peer, state in self._states.items() if not state.is_final}
        missing = expected & (self._answered - active)
        is_short = spec.elastic and spec.keeper is not None and len(expected - missing) < spec.min_nodes
        self._short_since = min(self._short_since, now) if is_short else math.inf
        if now - self._short_since < spec.timeout_s:
            return ""
        awaited = join_names(names.get(peer, peer) for peer in sorted(missing))
        return f"The job needs {spec.min_nodes} machines, and has waited {spec.timeout_s:g} s for {awaited}."
