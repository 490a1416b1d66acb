"""Follows jobs to their end, reports how they have ended, and fetches their files."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from frogzmq.errors import ConfigError
from frogzmq.fabric.wire.launch import JobState, Results
from frogzmq.fleet.commands import EXIT_ERROR
from frogzmq.fleet.remote.launcher.fetching import Fetch, is_running
from frogzmq.fleet.remote.launcher.job import Job
from frogzmq.fleet.remote.launcher.listing import Sweep, list_sweeps, require_same_protocol
from frogzmq.fleet.remote.launcher.outcome import Ending, outcome_of, sweep_exit_code
from frogzmq.fleet.remote.launcher.recording import Recorder
from frogzmq.fleet.remote.launcher.session import summary
from frogzmq.fleet.remote.launcher.session.session import Session
from frogzmq.fleet.remote.launcher.sweeps import NUMBER

_WAITING_STATES = (JobState.QUEUED, JobState.PREPARING)


class Destinations(NamedTuple):
    """Where the user wants a job's files. By default, results go where they were launched from."""

    results: Path | None = None
    other_files: Path | None = None


def check_destinations(job: Job | Sweep, destinations: Destinations, follow: bool) -> Destinations:
    results, others = (path.absolute() if path else None for path in destinations)
    if not job.info.output:  # then whatever the job wrote is what the user wants
        results, others = None, others or results
    if others is not None and others.exists() and not others.is_dir():
        raise ConfigError(f"Cannot store the other files in {others}, because it is not a directory.")
    is_wanted_now = any(destinations) and not follow
    if is_wanted_now and isinstance(job, Job) and job.is_active and job.state in _WAITING_STATES:
        raise ConfigError(
            f"Job {job.full_name} is {job.label}, so it has no files yet. Add -f to wait for its results."
        )
    return Destinations(results, others)


def follow(session: Session, destinations: Destinations) -> int:
    """Show the jobs' output until they have ended, conclude them, and return the command's exit code."""
    conclusion = Conclusion(session, destinations)
    for jobs in session.polls(with_logs=True):
        if session.is_done:
            break
        if session.watch.is_sweep:  # the lines that have ended do not wait for the others
            conclusion.add([job for job in jobs if job.has_ended and session.supervisors[job.id].is_done])
        remaining = [job for job in jobs if job.info.keeper and not job.has_ended]
        has_started = any(job.statuses for job in remaining)
        session.explain("" if has_started else summary.explain_delay(remaining))
    return conclusion.finish(session.jobs)


class Conclusion:
    """Concludes each job of a session once. In a sweep's destinations, ``{n}`` is the line's number.

    Args:
        was_followed: Whether the command has waited for the jobs. Otherwise, it fetches only into given
            destinations, and its exit code shows only whether that has worked.
        with_logs: Whether the rest of the output is shown.
    """

    def __init__(
        self,
        session: Session,
        destinations: Destinations,
        *,
        was_followed: bool = True,
        with_logs: bool = True,
    ) -> None:
        self._session = session
        self._cluster = session.cluster
        self._display = session.display
        self._me = session.cluster.calls.me.peer
        self._destinations = destinations
        self._was_followed = was_followed
        self._with_logs = with_logs
        self._recorder = Recorder(session.cluster, session.display.say)
        self._concluded: set[str] = set()
        self._incomplete: dict[str, Job] = {}  # the jobs whose files could not be fetched
        self._has_listed_other_files = False

    def add(self, jobs: list[Job]) -> None:
        """Conclude those of the jobs that are new, and update the history."""
        watch = self._session.watch
        for job in jobs:
            if job.id in self._concluded:
                continue
            self._concluded.add(job.id)
            has_log = self._session.logs.show_all(job) if self._with_logs else True
            if watch.is_sweep and job.info.sweep:
                is_complete = self._conclude_line(job, job.info.sweep.line)
            else:
                is_complete = self._conclude_job(job) and (has_log or self._was_followed)
            self._incomplete.pop(job.job_id, None)  # an earlier attempt
            if not is_complete:
                self._incomplete[job.job_id] = job
        if watch.launch:  # the history has not seen the machines that have gone offline since the launch
            jobs = [replace(job, statuses=job.last_seen) for job in jobs]
        self._recorder.record_all(watch.jobs if watch.is_sweep else jobs)

    def finish(self, jobs: list[Job]) -> int:
        """Conclude the remaining jobs, and return the command's exit code."""
        session = self._session
        if self._was_followed:
            session.release()
        with session.interrupts.released():
            self.add(jobs)
        outcomes = [session.outcome(job) for job in jobs]
        if session.watch.is_sweep:
            [sweep] = list_sweeps(session.watch.jobs)
            is_own = sweep.info.launcher == self._me
            self._display.say(*summary.summarize_sweep(sweep, is_own=is_own, was_followed=self._was_followed))
            code = EXIT_ERROR if self._incomplete else sweep_exit_code(outcomes)
        else:
            code = outcomes[0].exit_code
        for job in jobs:
            for text in summary.closing_warnings(job, session.silent(job)):
                self._display.say(*text.split("\n"))
        require_same_protocol("Some output or results may be missing.", jobs, self._incomplete.values())
        if code and self._was_followed:
            return code
        return EXIT_ERROR if self._incomplete else 0

    def _conclude_job(self, job: Job) -> bool:
        say, name, ending = self._display.say, self._session.watch.name, self._session.outcome(job).ending
        results, other_files = self._destinations
        self._display.flush()
        if self._was_followed:
            say(*summary.summarize(f"Job {name}", job, ending))
            if ending is Ending.UNKNOWN:
                say(f"To follow it again, run `frogzmq logs -f {name}`.")
        else:
            say(*summary.describe_state(job))
        if not self._was_followed and any(self._destinations) and _is_live(job):
            return self._fetch_live(job, f"Job {name}", self._destinations)
        is_wanted = results is not None or self._was_followed
        is_complete = self._fetch_results(job, results) if is_wanted else True
        if job.results is Results.UNFETCHED and not (is_wanted and job.statuses):
            when = "" if job.statuses else " once its workers are back"
            say(f"To fetch its results{when}, run `{summary.fetch_command(job, self._me)}`.")
        elif is_complete and results is not None and not job.statuses:
            say(f"No reachable worker has results of job {job.full_name}.")
            is_complete = False
        return self._fetch_other_files(job, other_files) and is_complete

    def _conclude_line(self, job: Job, number: int) -> bool:
        """Conclude a sweep's line. Advice is left to the sweep's summary, or is given only once."""
        results, other_files = (_directory_for(path, number) if path else None for path in self._destinations)
        if not job.has_ended:
            is_wanted = not self._was_followed and any(self._destinations) and _is_live(job)
            return not is_wanted or self._fetch_live(
                job, f"Line {number}", Destinations(results, other_files)
            )
        if job.last_seen or job.state is JobState.FAILED:
            self._display.say(
                *summary.summarize(
                    f"Line {number}", job, outcome_of(job, silent=self._session.silent(job)).ending
                )
            )
        is_wanted = results is not None or (self._was_followed and job.info.launcher == self._me)
        is_complete = self._fetch_results(job, results) if is_wanted else True
        if any(status.other_files for status in job.statuses.values()):
            is_complete &= self._fetch_other_files(job, other_files)
        return is_complete

    def _fetch_other_files(self, job: Job, directory: Path | None) -> bool:
        fetch = Fetch(self._cluster, job, self._display)
        if directory is not None:
            return fetch.other_files(directory)
        if self._was_followed and self._destinations.results is None and job.info.launcher == self._me:
            return fetch.return_other_files()
        if not self._has_listed_other_files:  # once for a sweep
            self._has_listed_other_files = fetch.list_other_files()
        return True

    def _fetch_live(self, job: Job, subject: str, destinations: Destinations) -> bool:
        self._display.say(f"{subject} is still running, so these files are not final.")
        fetch = Fetch(self._cluster, job, self._display, is_live=True)
        results, other_files = destinations
        is_stored = results is None or fetch.results(results)
        return (other_files is None or fetch.other_files(other_files)) and is_stored

    def _fetch_results(self, job: Job, directory: Path | None) -> bool:
        """Return whether the results that are known to exist have been stored."""
        is_stranded = any(status.results is Results.UNFETCHED for status in job.remembered.values())
        if any(status.state.is_final for status in job.statuses.values()):
            is_stored = Fetch(self._cluster, job, self._display).results(directory, self._session.silent(job))
            return is_stored and not is_stranded
        peers = {*job.workers, *job.info.keepers}
        may_have_run = any(why.is_unreachable for machine, why in job.absent.items() if machine.peer in peers)
        if not (job.last_seen or may_have_run) and self._session.outcome(job).ending is not Ending.UNKNOWN:
            self._cluster.records.settle(job.job_id)  # it has never started
        return not is_stranded and not self._report_loss(job, directory)

    def _report_loss(self, job: Job, directory: Path | None) -> bool:
        """Report a finished job whose results are neither in their directory nor on a worker."""
        launch = self._cluster.records.launch(job.job_id)
        directory = directory or (Path(launch.directory) if launch else None)
        if job.state is not JobState.FINISHED or not job.info.output or (directory and directory.exists()):
            return False
        subject = f"line {job.info.sweep.line}" if job.info.sweep else f"job {job.full_name}"
        self._display.say(
            f"The results of {subject} are not in {directory or job.info.output}, and no reachable worker "
            "has them."
        )
        return True


def _is_live(job: Job) -> bool:
    """Return whether a job is running. One that has finished may still be stopping some members."""
    return job.state is not JobState.FINISHED and any(map(is_running, job.statuses.values()))


def _directory_for(pattern: Path, number: int) -> Path:
    """Return a line's destination. Without ``{n}``, each line gets a subdirectory."""
    text = str(pattern)
    return Path(text.replace(NUMBER, str(number))) if NUMBER in text else pattern / str(number)
