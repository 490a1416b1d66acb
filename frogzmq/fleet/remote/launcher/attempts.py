"""Chooses the one attempt that counts for a job with retries. This module does no I/O.

Several attempts can finish, for example during a partition. The launcher decides between them, because it
alone stores results, and it stays with the attempt that it has fetched.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from frogzmq.fabric.wire.launch import JobState, JobStatus, Results
from frogzmq.fleet.remote.launcher.job import Job, attempt_number
from frogzmq.fleet.remote.launcher.machines import Machine
from frogzmq.fleet.remote.worker.health import QUICK_FAILURE_S

_RESULTS_ORDER = (Results.FETCHED, Results.PARTLY_FETCHED, Results.UNFETCHED, Results.NONE)


def combine(parts: Sequence[Job]) -> Job:
    """Make one job of its attempts and of its entry in the queue, which is known under the job's own id."""
    parts = sorted(parts, key=lambda part: (attempt_number(part.info), part.id))
    queued = next((part for part in parts if not part.is_attempt), None)
    attempts = [part for part in parts if part.is_attempt and not part.info.is_superseded]
    chosen = _choose(queued, attempts) or parts[-1]
    return replace(chosen, parts=parts, entries=queued.entries if queued else {})


def _choose(queued: Job | None, attempts: list[Job]) -> Job | None:
    finished = [attempt for attempt in attempts if attempt.state is JobState.FINISHED]
    if complete := list(filter(_is_complete, finished)):
        return min(complete, key=lambda job: (_RESULTS_ORDER.index(job.results), job.info.awaits_record))
    if active := [attempt for attempt in attempts if attempt.statuses and attempt.is_active]:
        return max(reversed(active), key=lambda attempt: attempt.state is JobState.RUNNING)
    if queued is not None and queued.entry is not None and not queued.state.is_final:
        return _as_its_keeper_sees_it(queued, attempts)
    if finished:
        return finished[0]
    if queued is None or not attempts:
        return queued
    if queued.state.is_final:
        ended = [attempt for attempt in attempts if attempt.has_ended]
        return _with_outcome(ended[-1], queued.info) if ended else queued
    last = attempts[-1]
    may_be_queued = queued.absent_keeper or queued.state is JobState.QUEUED
    if last.label == JobState.FAILED and _has_retries_left(last) and may_be_queued:
        return replace(queued, launched=_as_waiting(queued.info, ""))
    return last


def _is_complete(attempt: Job) -> bool:
    """Return whether the results of a finished attempt are here, or can be fetched now."""
    holders = [
        machine
        for machine, status in attempt.known.items()
        if status.state is JobState.FINISHED
        and (machine in attempt.statuses or status.results is not Results.UNFETCHED)
    ]
    return len(holders) >= (1 if attempt.info.elastic else len(attempt.info.workers))


def _has_retries_left(job: Job) -> bool:
    return attempt_number(job.info) <= job.info.retries


def _as_its_keeper_sees_it(queued: Job, attempts: list[Job]) -> Job:
    """Describe a job that runs on no reachable worker, but that its keeper has not given up."""
    current = next((attempt for attempt in attempts if attempt.info.attempt == queued.info.attempt), None)
    if queued.state is JobState.QUEUED or current is None:
        return queued
    if current.is_unknown or not _has_retries_left(current):
        return current
    if current.state is JobState.FINISHED:  # on a worker that is offline
        return queued
    detail = f"Attempt {attempt_number(current.info)} has ended, which its keeper does not know yet."
    return replace(queued, entry=_as_waiting(queued.info, detail))


def _as_waiting(status: JobStatus, detail: str) -> JobStatus:
    return status.model_copy(update={"state": JobState.QUEUED, "workers": [], "detail": detail})


def _with_outcome(attempt: Job, entry: JobStatus) -> Job:
    """Give the last attempt the job's outcome. For example, the job was stopped before its next attempt."""
    if attempt.state is entry.state:
        return attempt
    changes: dict[str, object] = {"state": entry.state}
    if entry.state is JobState.STOPPED:
        changes["detail"] = entry.detail

    def update(statuses: dict[Machine, JobStatus]) -> dict[Machine, JobStatus]:
        return {machine: status.model_copy(update=changes) for machine, status in statuses.items()}

    return replace(attempt, statuses=update(attempt.statuses), remembered=update(attempt.remembered))


def is_concluded(job: Job) -> bool:
    """Return whether a job needs no further attempt, even if its worker is lost now."""
    if job.state is JobState.FINISHED:
        return job.has_ended and job.results is not Results.UNFETCHED and _is_complete(job)
    return job.has_ended and all(part.has_ended for part in job.parts if part.entry)


def superseded_attempts(job: Job) -> list[Job]:
    """Return the attempts of a concluded job whose files can go. After a failure, longer runs keep theirs."""
    longest_s = max(job.furthest.duration_s or 0.0, QUICK_FAILURE_S)
    return [
        attempt
        for attempt in job.other_attempts
        if job.state is JobState.FINISHED or (attempt.furthest.duration_s or 0.0) <= longest_s
    ]
