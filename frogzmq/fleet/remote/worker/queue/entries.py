"""A job on its keeper, and what follows from its assignments and their statuses. There is no I/O here.

A job's progress only grows, so its two keepers can merge their copies in any order.
"""

from __future__ import annotations

import enum
from functools import cached_property
from typing import Any, NamedTuple, TypeAlias

from pydantic import BaseModel, ConfigDict

from frogzmq.base.types import PeerId
from frogzmq.fabric.keys.keys import peer_id_of
from frogzmq.fabric.wire.launch import (
    AssignmentRecord,
    AssignmentStatus,
    Attempt,
    JobSpec,
    JobState,
    QueueProgress,
    SealedInstruction,
)

Content: TypeAlias = tuple[str, ...]  # the digests of a job's files


class Needs(NamedTuple):
    """What decides where a job can run. The lines of a sweep have the same needs until they are retried."""

    launcher: PeerId
    keepers: tuple[PeerId, ...]
    workers: tuple[PeerId, ...]
    machines: int
    gpus: int
    gpu_memory_bytes: int | None
    common_content: Content  # all but its shipped output
    failed_on: tuple[PeerId, ...]  # once for each failure
    interrupted_on: frozenset[PeerId]  # in its latest attempt


class Losses(NamedTuple):
    """The workers for which a keeper has stopped waiting."""

    offline: frozenset[PeerId] = frozenset()
    unavailable: frozenset[PeerId] = frozenset()  # offline or paused


class AttemptState(enum.IntEnum):
    """An attempt as a keeper sees it. The highest state among a job's attempts decides."""

    FAILED = enum.auto()  # or interrupted
    WORKER_LOST = enum.auto()
    RESULTS_LOST = enum.auto()
    RUNNING = enum.auto()
    FINISHED = enum.auto()


class Entry(BaseModel):
    """A job on one of its keepers."""

    model_config = ConfigDict(frozen=True)

    spec: JobSpec
    order: SealedInstruction
    launcher_name: str
    queued_at: float  # Unix time
    batch: str  # Entries that arrived together are stored together.
    progress: QueueProgress = QueueProgress()

    # -------------------------------------------------------------------------------------- changes
    def merged(self, progress: QueueProgress) -> Entry:
        """Add ``progress``. The values of ``--env`` are removed once no worker can need them."""
        entry = self._replace(progress=merge_progress(self.progress, progress))
        if entry.can_be_assigned or (entry.is_being_delivered and entry.progress.outcome is None):
            return entry
        return entry._replace(spec=self.spec.model_copy(update={"env": {}}), order=self.order.emptied())

    def _replace(self, **changes: Any) -> Entry:
        """Return a changed copy. ``model_copy`` would also copy the cached properties."""
        return Entry(**{name: getattr(self, name) for name in Entry.model_fields} | changes)

    def assigned_to(self, workers: list[PeerId], keeper: PeerId) -> Entry:
        attempt = None
        if self.spec.retries:
            resumable = [record for record in self.progress.assignments if self._can_resume(record, workers)]
            attempt = Attempt(
                job=self.spec.id,
                number=self.attempt_count + 1,
                keeper=keeper,
                follows_failure=bool(self.needs.failed_on),
                resumes=self.id_of(resumable[-1]) if resumable else None,
            )
        return self.merged(QueueProgress(assignments=[AssignmentRecord(attempt=attempt, workers=workers)]))

    def _can_resume(self, record: AssignmentRecord, workers: list[PeerId]) -> bool:
        """Return whether ``workers`` can use an attempt's output. Only a team passes on its state."""
        if self.spec.elastic:
            return any(record.receipts.get(worker) is AssignmentStatus.INTERRUPTED for worker in workers)
        return record.workers == workers and _is_interrupted(record)

    def confirmed(self, record: AssignmentRecord, worker: PeerId, status: AssignmentStatus) -> Entry:
        outcomes = {AssignmentStatus.STOPPED: JobState.STOPPED, AssignmentStatus.REFUSED: JobState.FAILED}
        outcome = outcomes.get(status) if record.attempt else None
        record = record.model_copy(update={"receipts": {worker: status}})
        return self.merged(QueueProgress(assignments=[record], outcome=outcome))

    # ---------------------------------------------------------------------------------------- facts
    @cached_property
    def content(self) -> Content:
        return tuple(self.spec.digests)

    @cached_property
    def needs(self) -> Needs:
        spec, records = self.spec, self.progress.assignments
        failed_on = []
        for record in records:
            if not _is_interrupted(record) and not _active_workers(record):
                failed_on += _workers_with(record, AssignmentStatus.FAILED)
        interrupted_on = records[-1].workers if records and _is_interrupted(records[-1]) else []
        return Needs(
            peer_id_of(self.order.sender),
            tuple(spec.keepers),
            tuple(spec.workers),
            spec.min_nodes,
            spec.gpus,
            spec.gpu_memory_bytes,
            tuple(spec.model_copy(update={"shipped_output": None}).digests),
            tuple(failed_on),
            frozenset(interrupted_on),
        )

    def id_of(self, record: AssignmentRecord) -> str:
        """Return the id under which the workers know an assignment."""
        return record.attempt.id if record.attempt else self.spec.id

    @cached_property
    def attempt_count(self) -> int:
        return max(map(_number, self.progress.assignments), default=0)

    @cached_property
    def can_be_assigned(self) -> bool:
        """Whether it may need workers, now or after an accident."""
        progress = self.progress
        return self.attempt_count <= self.spec.retries and not (progress.outcome or progress.is_recorded)

    @cached_property
    def is_being_delivered(self) -> bool:
        """Whether a worker of its latest attempt may still lack the instruction or the files."""
        if self.progress.is_recorded:
            return False
        latest = filter(self.is_latest, self.progress.assignments)
        return any(len(record.receipts) < len(record.workers) for record in latest)

    def is_latest(self, record: AssignmentRecord) -> bool:
        return _number(record) == self.attempt_count

    @cached_property
    def unconfirmed(self) -> dict[PeerId, list[AssignmentRecord]]:
        """The assignments for which each worker has yet to send its last status."""
        awaits_end = self.spec.retries or self.progress.stop
        found: dict[PeerId, list[AssignmentRecord]] = {}
        for record in self.progress.assignments:
            for worker in _active_workers(record):
                if awaits_end or worker not in record.receipts:
                    found.setdefault(worker, []).append(record)
        return found

    @property
    def is_settled(self) -> bool:
        """Whether no worker needs anything more from the keeper."""
        return not self.can_be_assigned and not self.unconfirmed

    # ------------------------------------------------------------------------------------- attempts
    def state_of(self, record: AssignmentRecord, losses: Losses) -> AttemptState:
        finished = set(_workers_with(record, AssignmentStatus.FINISHED))
        required = 1 if self.spec.elastic else len(record.workers)
        if len(finished - losses.offline) >= required:
            return AttemptState.FINISHED
        if len(finished) >= required:
            return AttemptState.RESULTS_LOST
        active = _active_workers(record)
        if active and losses.unavailable.isdisjoint(active):
            return AttemptState.RUNNING
        return AttemptState.WORKER_LOST if active and self.is_latest(record) else AttemptState.FAILED

    def best_state(self, losses: Losses) -> AttemptState:
        if losses not in self._best_state:
            states = (self.state_of(record, losses) for record in self.progress.assignments)
            self._best_state.clear()
            self._best_state[losses] = max(states, default=AttemptState.FAILED)
        return self._best_state[losses]

    @cached_property
    def _best_state(self) -> dict[Losses, AttemptState]:
        """The latest result of ``best_state``, which each poll needs for every job."""
        return {}

    def best_assignment(self, losses: Losses) -> AssignmentRecord | None:
        records = reversed(self.progress.assignments)
        return max(records, key=lambda record: self.state_of(record, losses), default=None)

    def is_waiting(self, losses: Losses) -> bool:
        if not self.can_be_assigned:
            return False
        return not self.attempt_count or self.best_state(losses) < AttemptState.RUNNING

    def state(self, losses: Losses) -> JobState:
        """Return the state for a ``JobStatus``. ``RUNNING`` means that the workers know the true one."""
        outcome = self.progress.outcome
        record = self.best_assignment(losses)
        if record is None or self.is_waiting(losses):
            return outcome or JobState.QUEUED
        if self.spec.retries:
            if outcome or self.best_state(losses) is AttemptState.FAILED:
                return outcome or JobState.FAILED
            return JobState.RUNNING if record.receipts else JobState.QUEUED
        if outcome and self.unconfirmed and losses.offline.issuperset(self.unconfirmed):
            return outcome  # they get the instruction if they return
        if self.unconfirmed:
            return JobState.STOPPING if outcome else JobState.QUEUED
        if all(status is AssignmentStatus.DROPPED for status in record.receipts.values()):
            return outcome or JobState.STOPPED
        return JobState.RUNNING


def merge_progress(old: QueueProgress, new: QueueProgress) -> QueueProgress:
    """Combine two versions. The first outcome stays, and the newer stop instruction, which may be forced."""
    records = {_key(record): record for record in old.assignments}
    for record in new.assignments:
        known = records.get(_key(record), record)
        statuses = dict(known.receipts)
        for worker, status in record.receipts.items():
            statuses[worker] = max(status, statuses.get(worker, status), key=list(AssignmentStatus).index)
        records[_key(record)] = known.model_copy(update={"receipts": statuses})
    return QueueProgress(
        assignments=[records[key] for key in sorted(records)],
        outcome=old.outcome or new.outcome,
        reason=old.reason or new.reason,
        stop=new.stop or old.stop,
        is_recorded=old.is_recorded or new.is_recorded,
    )


def _number(record: AssignmentRecord) -> int:
    return record.attempt.number if record.attempt else 1


def _key(record: AssignmentRecord) -> tuple[int, str]:
    return _number(record), record.attempt.keeper if record.attempt else ""


def _workers_with(record: AssignmentRecord, *statuses: AssignmentStatus | None) -> list[PeerId]:
    return [worker for worker in record.workers if record.receipts.get(worker) in statuses]


def _active_workers(record: AssignmentRecord) -> list[PeerId]:
    return _workers_with(record, None, AssignmentStatus.TAKEN)


def _is_interrupted(record: AssignmentRecord) -> bool:
    """Return whether an attempt has ended by an interruption, which also makes its other workers fail."""
    return AssignmentStatus.INTERRUPTED in record.receipts.values() and not _active_workers(record)
