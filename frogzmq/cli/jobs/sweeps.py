"""Follows a sweep: prints its lines' output, and fetches each line's results when it has ended."""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path

from frogzmq.cli.jobs.fetching import Fetch
from frogzmq.cli.jobs.printing import LogPrinter
from frogzmq.cli.jobs.session import Destinations, explain_missing_files, release
from frogzmq.cli.jobs.watching import Watch
from frogzmq.commands import EXIT_CHECK_FAILED, EXIT_ERROR, EXIT_INTERRUPTED
from frogzmq.remote.launcher.job import Job
from frogzmq.remote.launcher.listing import Sweep, list_sweeps, require_same_protocol
from frogzmq.remote.launcher.supervisor import describe
from frogzmq.remote.launcher.sweeps import NUMBER
from frogzmq.remote.names import join_names, quote, quote_job
from frogzmq.text import list_some
from frogzmq.wire.launch import JobState, Results

PAUSE_PER_LINE_S = 0.005  # between polls, because each of them lists all lines


class SweepSession:
    """Shows the lines with these ``numbers``, or all. In a destination, ``{n}`` is the line's number."""

    def __init__(
        self, watch: Watch, destinations: Destinations, numbers: Collection[int] | None = None
    ) -> None:
        self._watch = watch
        self._display = watch.display
        self._destinations = destinations
        self._numbers = numbers
        self._printer = LogPrinter(watch.cluster, watch.display)
        self._states: dict[str, JobState] = {}  # as they were last shown
        self._concluded: set[str] = set()
        self._unfetched: set[int] = set()
        self._has_listed_other_files = False

    def run(self, *, follow: bool) -> int:
        """Return the command's exit code. Without ``follow``, it only shows whether a fetch has failed."""
        for jobs in self._watch.polls(PAUSE_PER_LINE_S):
            [sweep] = list_sweeps(jobs)
            lines = {n: job for n, job in sweep.lines.items() if self._numbers is None or n in self._numbers}
            for number, job in lines.items():
                if job.id not in self._concluded:
                    self._advance(number, job, follow=follow)
            self._watch.recorder.record_all(jobs)
            remaining = [job for job in lines.values() if job.id not in self._concluded]
            if not follow or not remaining:
                break
            is_running = any(job.statuses for job in remaining)
            self._watch.explain("" if is_running else _explain_delay(remaining))
        self._display.flush()
        self._summarize(sweep, follow=follow)
        if follow and not remaining:
            release(self._watch.cluster, sweep.id)
        unfetched = [lines[number] for number in self._unfetched]
        require_same_protocol("Some output or results may be missing.", lines.values(), unfetched)
        states = {job.state for job in lines.values()} if follow else set()
        if self._unfetched or (follow and remaining):
            return EXIT_ERROR
        if JobState.FAILED in states and not self._watch.is_stopping:
            return EXIT_CHECK_FAILED
        return EXIT_INTERRUPTED if states - {JobState.FINISHED} else 0

    def _advance(self, number: int, job: Job, *, follow: bool) -> None:
        prefix, say = f"line {number}, ", self._display.say
        self._printer.report_attempts(job, prefix)
        statuses = job.remembered | job.statuses
        where = join_names(machine.name for machine in statuses)
        if job.statuses and job.state in (JobState.RUNNING, JobState.PAUSED):
            if self._states.get(job.id) is not job.state:
                say(f"Line {number} is {job.state} on {where}.")
            self._states[job.id] = job.state
        problems = {machine: self._printer.print(job, machine, prefix) for machine in statuses}
        if follow and not job.has_ended:
            return
        for machine, problem in problems.items():
            self._display.end_output(prefix + machine.name)
            if problem:
                say(f"Cannot read the rest of the output of line {number} on {machine.name}: {problem}")
        if not job.has_ended:
            return
        self._concluded.add(job.id)
        for machine, status in statuses.items():
            say(f"Line {number} on {machine.name}: {describe(status)}")
        if not statuses and job.state is JobState.FAILED:
            say(f"Line {number} has failed. {job.reason}")
        explain_missing_files(self._watch.cluster, job, self._display, prefix)
        if not self._fetch(number, job, follow=follow):
            self._unfetched.add(number)

    def _fetch(self, number: int, job: Job, *, follow: bool) -> bool:
        results, others = (_directory_for(path, number) if path else None for path in self._destinations)
        is_own = job.info.launcher == self._watch.cluster.calls.me.peer
        fetch = Fetch(self._watch.cluster, job, self._display)
        is_complete = True
        if results or (follow and is_own):
            silent = [machine for machine, status in job.remembered.items() if status.results.must_be_kept]
            if any(status.results is not Results.NONE for status in job.statuses.values()):
                is_complete = fetch.results(results, silent)
            is_complete &= job.results is not Results.UNFETCHED and not self._is_lost(number, job, results)
        if not any(status.other_files for status in job.statuses.values()):
            return is_complete
        if others:
            return fetch.other_files(others) and is_complete
        if not self._has_listed_other_files:
            self._has_listed_other_files = True
            fetch.list_other_files()
        return is_complete

    def _is_lost(self, number: int, job: Job, directory: Path | None) -> bool:
        """Report a finished line whose results are neither in their directory nor on a worker."""
        launch = self._watch.cluster.records.launch(job.job_id)
        directory = directory or (Path(launch.directory) if launch else None)
        is_deleted = job.state is JobState.FINISHED and bool(job.info.output) and not job.statuses
        if is_lost := is_deleted and not (directory and directory.exists()):
            self._display.say(
                f"The results of line {number} are not in {directory or job.info.output}, and no reachable "
                "worker has them."
            )
        return is_lost

    def _summarize(self, sweep: Sweep, *, follow: bool) -> None:
        name, line = self._watch.name, self._display.line
        self._display.say(str(sweep))
        is_own = sweep.info.launcher == self._watch.cluster.calls.me.peer
        line(f"  To compare the lines, run `frogzmq jobs {name}`.")
        if failed := [number for number, job in sweep.lines.items() if job.label == JobState.FAILED]:
            first = quote_job(sweep.lines[failed[0]].full_name)
            line(
                f"  Failed lines: {list_some(failed)}. To see the output of one, run `frogzmq logs {first}`."
            )
            if is_own:
                line("  To run them again, repeat `frogzmq run` with `--rerun failed` before the script.")
        if unfetched := [number for number, job in sweep.lines.items() if job.results is Results.UNFETCHED]:
            elsewhere = f"`frogzmq logs {name} --output {quote(f'DIR/{NUMBER}')}`"
            command = f"`frogzmq logs -f {name}`" if is_own and not follow else elsewhere
            are_reachable = all(sweep.lines[number].statuses for number in unfetched)
            when = "" if are_reachable else " once their workers answer"
            line(
                f"  Lines with unfetched results: {list_some(unfetched)}. To fetch them{when}, run {command}."
            )
        if follow and (unended := [job for job in sweep.lines.values() if not job.has_ended]):
            line(f"  To follow the rest, run `frogzmq logs -f {name}`. {_explain_delay(unended)}".rstrip())
            if is_own and any(job.is_unknown and not job.mismatched for job in unended):
                line("  To run the unknown lines again, pass `--rerun unknown`.")


def _explain_delay(jobs: list[Job]) -> str:
    """Explain why the first line that waits does so, and likewise the first one whose state is unknown."""
    firsts = {job.is_unknown: job for job in reversed(jobs) if job.reason}
    return " ".join(f"Line {job.info.sweep.line}: {job.reason}" for job in firsts.values() if job.info.sweep)


def _directory_for(pattern: Path, number: int) -> Path:
    """Return a line's destination. Without ``{n}``, each line gets a subdirectory."""
    text = str(pattern)
    return Path(text.replace(NUMBER, str(number))) if NUMBER in text else pattern / str(number)
