"""Combines the workers' job lists, and finds the job that the user means. This module does no I/O."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import PurePath

from frogzmq.errors import ConfigError
from frogzmq.remote.launcher.machines import Absence, Cause, Machine
from frogzmq.wire.launch import JobState, JobStatus, Results, WorkerStatus

NAME_CHARS = 48
MAX_LISTED = 10
MIN_ID_PREFIX = 4  # a shorter text is more likely the name of another job


def launch_name(text: str) -> str:
    """Return the name of a job that is named after ``text``, such as its script."""
    return "".join(char if char.isascii() and char.isprintable() else "_" for char in text)[:NAME_CHARS]


@dataclass(frozen=True)
class Job:
    """A job with its status on each machine that has reported it."""

    statuses: dict[Machine, JobStatus]

    @property
    def info(self) -> JobStatus:
        """Any of the statuses, for the fields that all machines share."""
        return next(iter(self.statuses.values()))

    @property
    def full_name(self) -> str:
        return self.info.full_name

    @property
    def results(self) -> Results:
        """The results on the machine from which the least has been fetched."""
        states = {status.results for status in self.statuses.values()}
        order = (Results.UNFETCHED, Results.PARTLY_FETCHED, Results.FETCHED, Results.NONE)
        return next(state for state in order if state in states)

    @property
    def workers(self) -> set[str]:
        return {peer for machine, status in self.statuses.items() for peer in (machine.peer, *status.workers)}

    @property
    def is_active(self) -> bool:
        return not all(status.state.is_final for status in self.statuses.values())

    @property
    def state(self) -> JobState:
        """The state of the job as a whole."""
        states = {status.state for status in self.statuses.values()}
        order = [JobState.RUNNING, JobState.PREPARING, JobState.STOPPING]
        if self.info.elastic:
            order += [JobState.FINISHED, JobState.PAUSED, JobState.STOPPED, JobState.FAILED]
        else:
            order += [JobState.PAUSED, JobState.FAILED, JobState.STOPPED, JobState.FINISHED]
        return next(state for state in order if state in states)


def list_jobs(answers: Mapping[Machine, WorkerStatus | Absence]) -> list[Job]:
    """Return the jobs, newest first."""
    jobs: dict[str, Job] = {}
    for machine, answer in answers.items():
        for status in answer.jobs if isinstance(answer, WorkerStatus) else ():
            jobs.setdefault(status.id, Job({})).statuses[machine] = status
    return sorted(jobs.values(), key=lambda job: (-job.info.created_at, job.info.id))


def find_job(jobs: list[Job], text: str, me: str, *, must_be_unique: bool = False) -> Job | None:
    """Return the job that ``text`` names, or any job if it is empty: the newest active one, else the newest.

    Among active jobs, those that the machine with the peer id ``me`` has launched come first.

    Raises:
        ConfigError: With ``must_be_unique``, if several active jobs match. Also if an id prefix is ambiguous.
    """
    names = {launch_name(text), launch_name(PurePath(text).name)}
    matches = [job for job in jobs if text.removeprefix("team ") == job.full_name]
    matches = matches or [job for job in jobs if not text or job.info.name in names]
    candidates = [job for job in matches if job.is_active]
    candidates = [job for job in candidates if job.info.launcher == me] or candidates
    if not matches and len(text) >= MIN_ID_PREFIX:
        matches = candidates = [job for job in jobs if job.info.id.startswith(text.lower())]
        must_be_unique = True
    if must_be_unique and len(candidates) > 1:
        choices = ", ".join(job.full_name for job in candidates)
        raise ConfigError(f"{text!r} matches several jobs: {choices}. Use one of these names instead.")
    return next(iter(candidates or matches), None)


def refusals(answers: Mapping[Machine, WorkerStatus | Absence]) -> str:
    """Return a line for each worker that has refused this machine, each preceded by a newline."""
    return _absences(answers, Cause.REFUSED)


def mismatches(answers: Mapping[Machine, WorkerStatus | Absence]) -> str:
    """Return a line for each machine that has another protocol version, each preceded by a newline."""
    return _absences(answers, Cause.OTHER_PROTOCOL)


def _absences(answers: Mapping[Machine, WorkerStatus | Absence], cause: Cause) -> str:
    return "".join(
        f"\n  {machine}: {answer}"
        for machine, answer in answers.items()
        if isinstance(answer, Absence) and answer.cause is cause
    )


def explain_missing(text: str, answers: Mapping[Machine, WorkerStatus | Absence]) -> str:
    """Return the error message for a job that ``find_job`` has not found."""
    if any(isinstance(answer, WorkerStatus) for answer in answers.values()):
        names = [job.full_name for job in list_jobs(answers)[:MAX_LISTED]]
        known = (
            f"Recent jobs: {', '.join(names)}." if names else "Start one with `frogzmq run --on all SCRIPT`."
        )
        worker = "worker that allows this machine" if refusals(answers) else "reachable worker"
        message = f"No {worker} has a job{f' named {text!r}' if text else ''}. {known}"
    elif refusals(answers):
        message = "No worker shows its jobs to this machine."
    else:
        message = "No worker is reachable. Check `frogzmq peers`, and that `frogzmq worker` is running there."
    return message + refusals(answers) + mismatches(answers)
