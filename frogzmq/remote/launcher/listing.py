"""Combines the workers' job lists with the history, and finds the job that the user means, without I/O."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import PurePath
from typing import NamedTuple

from frogzmq.errors import ConfigError
from frogzmq.remote.launcher.machines import Absence, Cause, Machine
from frogzmq.remote.names import join_names, quote, quote_job
from frogzmq.text import list_some
from frogzmq.wire.launch import JobState, JobStatus, Results, SweepLine, WorkerStatus

NAME_CHARS = 48
MAX_LISTED = 10
MIN_ID_PREFIX = 4  # a shorter text is more likely the name of another job


def launch_name(text: str) -> str:
    """Return the name of a job that is named after ``text``, such as its script."""
    return "".join(char if char.isascii() and char.isprintable() else "_" for char in text)[:NAME_CHARS]


class Run(NamedTuple):
    """A job in this machine's history."""

    info: JobStatus  #: As it was queued, or as its keeper last reported it.
    statuses: dict[Machine, JobStatus]  #: The last one of each worker.


@dataclass(frozen=True)
class Job:
    """A job as the machines report it now, and as this machine remembers it.

    Attributes:
        statuses: From the workers that have it.
        entry: From its keeper, unless that is one of those workers.
        remembered: From the history, for the other workers.
        launched: From the history, for a job that no machine reports.
        absent: The machines that have not answered.
    """

    statuses: dict[Machine, JobStatus]
    entry: JobStatus | None = None
    remembered: dict[Machine, JobStatus] = field(default_factory=dict)
    launched: JobStatus | None = None
    absent: Mapping[Machine, Absence] = field(default_factory=dict)

    @property
    def info(self) -> JobStatus:
        """Any of the statuses, for the fields that all machines share."""
        candidates = (*self.statuses.values(), self.entry, *self.remembered.values(), self.launched)
        return next(filter(None, candidates))

    @property
    def id(self) -> str:
        return self.info.id

    @property
    def full_name(self) -> str:
        return self.info.full_name

    @property
    def known(self) -> dict[Machine, JobStatus]:
        """The statuses that are current, including remembered ones that cannot have changed."""
        ended = {machine: status for machine, status in self.remembered.items() if status.state.is_final}
        return ended | self.statuses

    @property
    def results(self) -> Results:
        """The results on the machine from which the least has been fetched."""
        states = {Results.NONE, *(status.results for status in self.known.values())}
        order = (Results.UNFETCHED, Results.PARTLY_FETCHED, Results.FETCHED, Results.NONE)
        return next(state for state in order if state in states)

    @property
    def workers(self) -> set[str]:
        """The machines that may have the job. A queued job has none until it is assigned."""
        statuses = self.remembered | self.statuses
        found = {peer for machine, status in statuses.items() for peer in (machine.peer, *status.workers)}
        return found.union(self.info.workers)

    @property
    def absent_keeper(self) -> tuple[Machine, Absence] | None:
        return next(((each, why) for each, why in self.absent.items() if each.peer == self.info.keeper), None)

    @property
    def is_active(self) -> bool:
        """Whether the job is known not to have ended."""
        if self.known:
            return not all(status.state.is_final for status in self.statuses.values())
        return not self.is_unknown and not self.state.is_final

    @property
    def is_unknown(self) -> bool:
        """Whether ``state`` is only the last that was seen, because the job's workers do not report it."""
        if self.statuses:
            return False
        if self.known:
            is_finished = self.info.elastic and self.state is JobState.FINISHED
            return not is_finished and len(self.known) < len(self.remembered)
        if self.entry is not None:
            return self.entry.state is JobState.RUNNING
        keeper = self.absent_keeper  # one that refuses this machine has stopped its jobs
        is_waiting = self.state is JobState.QUEUED and keeper and keeper[1].cause is not Cause.REFUSED
        return not is_waiting and not self.state.is_final

    @property
    def has_ended(self) -> bool:
        return not self.is_active and not self.is_unknown

    @property
    def state(self) -> JobState:
        """The state of the job as a whole."""
        states = {status.state for status in self.known.values()} or {self.info.state}
        order = [JobState.RUNNING, JobState.PREPARING, JobState.STOPPING, JobState.QUEUED]
        if self.info.elastic:
            order += [JobState.FINISHED, JobState.PAUSED, JobState.STOPPED, JobState.FAILED]
        else:
            order += [JobState.PAUSED, JobState.FAILED, JobState.STOPPED, JobState.FINISHED]
        return next(state for state in order if state in states)

    @property
    def label(self) -> str:
        """The state as the user sees it."""
        return "unknown" if self.is_unknown else self.state.value

    @property
    def reason(self) -> str:
        """Why no worker reports the job: it waits, has never started, or its machines are offline."""
        if self.statuses or (self.known and not self.is_unknown):
            return ""
        silent = {machine: why for machine, why in self.absent.items() if machine.peer in self.workers}
        if self.has_ended or (self.entry and not self.is_unknown and not silent):
            return self.info.detail
        keeper = None if self.entry else self.absent_keeper
        for _, why in [*silent.items(), *filter(None, [keeper])]:
            if why.cause is Cause.REFUSED:
                return why.text
        if silent:
            clauses = join_names(f"{machine.name} {why.clause}" for machine, why in silent.items())
            return f"It was sent to a worker that does not answer: {clauses}."
        if keeper:
            name = keeper[0].name
            return f"Its keeper {name} {keeper[1].clause}. Unless it has started there, it waits for {name}."
        return "Its workers no longer have it."

    @property
    def stop_advice(self) -> str:
        """Sentences about how to end a job that has not ended."""
        if self.statuses or not (keeper := self.absent_keeper):
            return f"To end it, run `frogzmq stop {quote_job(self.full_name)}`."
        name = keeper[0].name
        forget = f"If that machine is permanently gone, run `frogzmq forget {quote(name)}`."
        return f"It can be stopped once {name} is back. {forget}"

    @property
    def furthest(self) -> JobStatus:
        """The status with the most progress."""
        statuses = (self.remembered | self.statuses).values()
        return max(statuses, key=lambda status: (status.step or 0, status.duration_s or 0), default=self.info)

    def is_named(self, names: Collection[str]) -> bool:
        return self.info.name in names


@dataclass(frozen=True)
class Sweep:
    """The jobs of a sweep, newest first. A line that was run again has several."""

    place: SweepLine
    jobs: list[Job]

    @property
    def info(self) -> JobStatus:
        return self.jobs[0].info

    @property
    def id(self) -> str:
        return self.place.id

    @property
    def full_name(self) -> str:
        return self.place.full_name

    @cached_property
    def lines(self) -> dict[int, Job]:
        """The latest job of each line, in the order of the file."""
        latest = {job.info.sweep.line: job for job in reversed(self.jobs) if job.info.sweep}
        return dict(sorted(latest.items()))

    @property
    def is_active(self) -> bool:
        return any(job.is_active for job in self.jobs)

    def is_named(self, names: Collection[str]) -> bool:
        return self.place.name in names or launch_name(PurePath(self.info.script).name) in names

    def __str__(self) -> str:
        counts = Counter(job.label for job in self.lines.values())
        states = ", ".join(f"{count:,} {label}" for label, count in sorted(counts.items()))
        return f"Sweep {self.full_name}: {states}."


def list_jobs(answers: Mapping[Machine, WorkerStatus | Absence], history: Iterable[Run] = ()) -> list[Job]:
    """Return the jobs, newest first. The lines of a sweep are in the order of its file."""
    absent = {machine: answer for machine, answer in answers.items() if isinstance(answer, Absence)}
    reports = {machine: answer for machine, answer in answers.items() if isinstance(answer, WorkerStatus)}
    statuses: defaultdict[str, dict[Machine, JobStatus]] = defaultdict(dict)
    for machine, report in reports.items():
        for status in report.jobs:
            statuses[status.id][machine] = status
    entries = {entry.id: entry for report in reports.values() for entry in report.queue}
    runs = {run.info.id: run for run in history}
    jobs = []
    for job_id in {*statuses, *entries, *runs}:
        launched, seen = runs.get(job_id, (None, {}))
        remembered = {
            machine: _without_results(status) if machine in reports else status
            for machine, status in seen.items()
            if machine not in statuses[job_id]
        }
        jobs.append(Job(statuses[job_id], entries.get(job_id), remembered, launched, absent))
    return sorted(jobs, key=lambda job: _order(job.info))


def _order(info: JobStatus) -> tuple[float, int, str]:
    return -info.created_at, info.sweep.line if info.sweep else 0, info.id


def _without_results(status: JobStatus) -> JobStatus:
    """A worker that has deleted a job has nothing more to fetch."""
    results = Results.NONE if status.results.must_be_kept else status.results
    return status.model_copy(update={"results": results, "other_files": ""})


def silent_machines(job: Job) -> dict[Machine, Absence]:
    """Return the machines that may have the job, but have not said so."""
    return {
        machine: absence
        for machine, absence in job.absent.items()
        if machine.peer in job.workers and (absence.cause is not Cause.NO_WORKER or not job.info.elastic)
    }


def list_sweeps(jobs: Iterable[Job]) -> list[Sweep]:
    """Return the sweeps among jobs that ``list_jobs`` has returned, newest first."""
    sweeps: dict[str, Sweep] = {}
    for job in jobs:
        if place := job.info.sweep:
            sweeps.setdefault(place.id, Sweep(place, [])).jobs.append(job)
    return list(sweeps.values())


def list_launches(jobs: list[Job]) -> list[Job | Sweep]:
    """Return the sweeps and the other jobs, newest first."""
    launches: list[Job | Sweep] = [*list_sweeps(jobs), *(job for job in jobs if not job.info.sweep)]
    return sorted(launches, key=lambda each: -each.info.created_at)


def find_job(jobs: list[Job], text: str, me: str, *, must_be_unique: bool = False) -> Job | Sweep | None:
    """Return the job or sweep that ``text`` names, or any if it is empty.

    That is the newest active one, preferably of the machine with the peer id ``me``, or else the newest.

    Raises:
        ConfigError: With ``must_be_unique``, if several active ones match. Also if an id prefix is ambiguous.
    """
    names = {launch_name(text), launch_name(PurePath(text).name)}
    choices = [*list_launches(jobs), *(job for job in jobs if job.info.sweep and text)]
    matches = [each for each in choices if text.removeprefix("team ") == each.full_name]
    matches = matches or [each for each in choices if not text or each.is_named(names)]
    candidates = [each for each in matches if each.is_active]
    candidates = [each for each in candidates if each.info.launcher == me] or candidates
    if not matches and len(text) >= MIN_ID_PREFIX:
        matches = candidates = [each for each in choices if each.id.startswith(text.lower())]
        must_be_unique = True
    if must_be_unique and len(candidates) > 1:
        listed = list_some([each.full_name for each in candidates])
        raise ConfigError(f"{text!r} matches several jobs: {listed}. Use one of these names instead.")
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
        names = [job.full_name for job in list_launches(list_jobs(answers))[:MAX_LISTED]]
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
