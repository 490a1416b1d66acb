"""Combines the workers' job lists with the history, and finds the job that the user means, without I/O."""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property
from pathlib import PurePath
from typing import NamedTuple

from frogzmq.base.text import list_some
from frogzmq.errors import ConfigError
from frogzmq.fabric.client.jobs import SCRIPT_NAME_CHARS, fit_name
from frogzmq.fabric.wire.launch import JobState, JobStatus, Results, SweepLine, WorkerStatus
from frogzmq.fleet.remote.launcher.attempts import combine
from frogzmq.fleet.remote.launcher.job import Job, attempt_number
from frogzmq.fleet.remote.launcher.machines import Absence, Cause, Machine
from frogzmq.fleet.remote.names import job_names, quote_job

MAX_LISTED = 10
MIN_ID_PREFIX = 4  # a shorter text is more likely the name of another job


def launch_name(text: str) -> str:
    """Return the name of a job that is named after ``text``, such as its script."""
    return fit_name(text, SCRIPT_NAME_CHARS)


def sweep_name(text: str) -> str:
    """Return the name of a sweep that is named after ``text``. Its jobs' names add a line's number."""
    return fit_name(text, SCRIPT_NAME_CHARS - 8)


class Run(NamedTuple):
    """A job in this machine's history."""

    info: JobStatus  #: As it was queued, or as its keeper last reported it.
    statuses: dict[Machine, JobStatus]  #: The last one of each worker.


@dataclass(frozen=True)
class Sweep:
    """The jobs of a sweep, newest first. A line that was run again has several."""

    place: SweepLine
    jobs: list[Job]

    @property
    def info(self) -> JobStatus:
        return self.jobs[0].info

    @property
    def job_id(self) -> str:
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

    def __str__(self) -> str:
        return summarize_sweep(self.full_name, (job.label for job in self.lines.values()))


def count_states(labels: Iterable[str]) -> str:
    return ", ".join(f"{count:,} {label}" for label, count in sorted(Counter(labels).items()))


def summarize_sweep(full_name: str, labels: Iterable[str]) -> str:
    return f"Sweep {full_name}: {count_states(labels)}."


def list_jobs(answers: Mapping[Machine, WorkerStatus | Absence], history: Iterable[Run] = ()) -> list[Job]:
    """Return the jobs, newest first. The lines of a sweep are in the order of its file."""
    absent = {machine: answer for machine, answer in answers.items() if isinstance(answer, Absence)}
    reports = {machine: answer for machine, answer in answers.items() if isinstance(answer, WorkerStatus)}
    statuses: defaultdict[str, dict[Machine, JobStatus]] = defaultdict(dict)
    entries: defaultdict[str, dict[Machine, JobStatus]] = defaultdict(dict)
    for machine, report in reports.items():
        for status in report.jobs:
            statuses[status.id][machine] = status
        for entry in report.queue:
            entries[entry.id][machine] = entry
    runs = {run.info.id: run for run in history}
    parts: defaultdict[str, list[Job]] = defaultdict(list)
    for job_id in {*statuses, *entries, *runs}:
        launched, seen = runs.get(job_id, (None, {}))
        remembered = {
            machine: _without_results(status) if machine in reports else status
            for machine, status in seen.items()
            if machine not in statuses[job_id]
        }
        kept = entries[job_id]
        part = Job(statuses[job_id], _most_recent(kept), remembered, launched, absent, kept)
        parts[part.job_id].append(part)
    jobs = [combine(group) if group[0].info.retries else group[0] for group in parts.values()]
    jobs = [job for job in jobs if not job.info.is_superseded]  # the attempt that counts has been deleted
    return sorted(jobs, key=lambda job: _order(job.info))


def _most_recent(entries: Mapping[Machine, JobStatus]) -> JobStatus | None:
    """Return the entry of a job's keeper, unless its backup knows more."""

    def recency(machine: Machine) -> tuple[bool, int, bool]:
        entry = entries[machine]
        return entry.state is JobState.STOPPED, attempt_number(entry), machine.peer == entry.keeper

    return entries[max(entries, key=recency)] if entries else None


def _order(info: JobStatus) -> tuple[float, int, str]:
    return -info.created_at, info.sweep.line if info.sweep else 0, info.job_id


def _without_results(status: JobStatus) -> JobStatus:
    """Return the status of a job that its worker has deleted, so that there is nothing more to fetch."""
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


def jobs_of(launch: Job | Sweep) -> list[Job]:
    return list(launch.lines.values()) if isinstance(launch, Sweep) else [launch]


def list_launches(jobs: list[Job]) -> list[Job | Sweep]:
    """Return the sweeps and the other jobs, newest first."""
    launches: list[Job | Sweep] = [*list_sweeps(jobs), *(job for job in jobs if not job.info.sweep)]
    return sorted(launches, key=lambda item: -item.info.created_at)


def matching_jobs(jobs: list[Job], text: str) -> list[Job | Sweep]:
    """Return the jobs and sweeps that ``text`` names, newest first, or all if it is empty.

    Raises:
        ConfigError: If it is the start of several ids.
    """
    choices = [*list_launches(jobs), *(job for job in jobs if job.info.sweep and text)]
    matches = [item for item in choices if item.full_name in job_names(text)]
    matches = matches or [item for item in choices if not text or _is_named(item, text)]
    if not matches and len(text) >= MIN_ID_PREFIX:
        attempts = [part for job in jobs for part in job.parts if part.id.startswith(text.lower())]
        matches = [item for item in choices if item.job_id.startswith(text.lower())] or [*attempts]
        require_one(text, [item.full_name for item in matches])
    return matches


def find_job(jobs: list[Job], text: str, me: str) -> Job | Sweep | None:
    """Return the newest active match, preferably of the machine with the peer id ``me``, else the newest."""
    matches = matching_jobs(jobs, text)
    active = [item for item in matches if item.is_active]
    own = [item for item in active if item.info.launcher == me]
    return next(iter(own or active or matches), None)


def require_one(text: str, full_names: list[str]) -> None:
    """Raise ``ConfigError`` if ``text`` matches several jobs, and list them as arguments for a command."""
    if len(full_names) > 1:
        listed = list_some([quote_job(name) for name in full_names])
        raise ConfigError(f"{text!r} matches several jobs: {listed}. Use one of these names instead.")


def _is_named(item: Job | Sweep, text: str) -> bool:
    info, file = item.info, PurePath(text).name
    is_its_script = file == PurePath(info.script).name
    if isinstance(item, Sweep):
        return is_its_script or item.place.name in (sweep_name(text), sweep_name(file))
    if info.sweep:
        lines = (name.rpartition(":") for name in (text, file))
        return info.name in (f"{sweep_name(sweep)}:{number}" for sweep, _, number in lines)
    # Up to release 0.13, different scripts could get the same name.
    has_old_name = is_its_script and info.name == re.sub(r"[^ -~]", "_", file)[:SCRIPT_NAME_CHARS]
    return has_old_name or info.name in (launch_name(text), launch_name(file))


def refusals(answers: Mapping[Machine, WorkerStatus | Absence]) -> str:
    """Return a line for each worker that has refused this machine, each preceded by a newline."""
    return _absences(answers, Cause.REFUSED)


def mismatches(answers: Mapping[Machine, WorkerStatus | Absence]) -> str:
    """Return a line for each machine that has another protocol version, each preceded by a newline."""
    return _absences(answers, Cause.OTHER_PROTOCOL)


def require_same_protocol(problem: str, jobs: Iterable[Job], unfetched: Iterable[Job] = ()) -> None:
    """Raise ``ConfigError`` if another protocol hides the state of ``jobs`` or the files of ``unfetched``."""
    absent = {machine: why for job in jobs for machine, why in job.mismatched.items()}
    for job in unfetched:
        absent |= silent_machines(job)
    if lines := mismatches(absent):
        raise ConfigError(problem + lines)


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
