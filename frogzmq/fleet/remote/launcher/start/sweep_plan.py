"""Decides which lines of a sweep's file are launched, and that they will not use another run's results."""

from __future__ import annotations

import os
import secrets
from pathlib import Path

from frogzmq.base.text import list_some
from frogzmq.errors import ConfigError
from frogzmq.fabric.config import environment
from frogzmq.fabric.wire.launch import JobSpec, JobState, Results, SweepLine
from frogzmq.fabric.wire.runs import RunChoice
from frogzmq.fleet.remote.launcher import listing, sweeps
from frogzmq.fleet.remote.launcher.cluster import Answers, Cluster
from frogzmq.fleet.remote.launcher.contents import (
    CommandLine,
    Output,
    SweepOutputs,
    output_path,
    read_variables,
)
from frogzmq.fleet.remote.launcher.display import Display
from frogzmq.fleet.remote.launcher.fetching import Fetch
from frogzmq.fleet.remote.launcher.history import History, Launch
from frogzmq.fleet.remote.launcher.job import Job
from frogzmq.fleet.remote.launcher.paths import is_within
from frogzmq.fleet.remote.launcher.recording import Recorder
from frogzmq.fleet.remote.launcher.records import Records
from frogzmq.fleet.remote.launcher.start.options import LaunchOptions
from frogzmq.fleet.remote.launcher.stopping import Stopper, needs_stop
from frogzmq.fleet.remote.launcher.sweep_file import read_sweep
from frogzmq.fleet.remote.names import quote_job
from frogzmq.fleet.remote.worker.validation import check_spec


class SweepPlan:
    """Reads the file, and raises ``ConfigError`` for anything that can be checked without the workers.

    Attributes:
        id: The sweep's. With ``--rerun``, it is that of the earlier launch after ``prepare``.
        lines: Those that are launched.
    """

    def __init__(self, command: CommandLine, options: LaunchOptions, display: Display) -> None:
        assert options.sweep is not None
        self._display = display
        self._command = command
        self._rerun = options.rerun
        self._choice = options.choice
        self._file = options.sweep
        self._root = Path.cwd().resolve()
        self._text = read_sweep(Path(self._file), self._file, command.script, display.say)
        if os.path.abspath(self._file) == os.path.abspath(command.script):
            raise ConfigError(
                f"--sweep {self._file}: This is the script. Name a file with one line of arguments for each "
                "job."
            )
        variables = read_variables(command, environment())
        lines = sweeps.expand(self._text, command.arguments, command.output or "", variables)
        self.lines = {
            number: line._replace(output=output_path(self._root, line.output)) if line.output else line
            for number, line in lines.items()
        }
        self._all_outputs = list(dict.fromkeys(line.output for line in self.lines.values() if line.output))
        self._is_output_common = sweeps.NUMBER not in os.path.normpath(command.output or "")
        self._local_outputs = {
            number: self._local_output(number, line.output)
            for number, line in self.lines.items()
            if line.output
        }
        self._before: sweeps.Lines = {}  # the lines as they last ran, for --rerun
        self._replaced: dict[str, Job] = {}  # the earlier jobs of those lines that could still run
        self.id = secrets.token_hex(16)
        self._name = listing.sweep_name(options.name or Path(self._file).name)

    def _local_output(self, number: int, output: str) -> str:
        """Return where a line's results are on this machine. No two lines have the same path."""
        if not self._is_output_common:
            return output
        return output_path(self._root, sweeps.line_output(output, number))

    @property
    def outputs(self) -> SweepOutputs:
        shipped = {
            number: Output(line.output, self._local_outputs[number], line.arguments)
            for number, line in self.lines.items()
            if line.output
        }
        beside = [path for path in self._local_outputs.values() if not is_within(path, self._all_outputs[0])]
        return SweepOutputs(list(dict.fromkeys([*self._all_outputs, *beside])), shipped)

    @property
    def command(self) -> CommandLine:
        """The command with the arguments of all lines, so that their paths are checked."""
        own = set(self._all_outputs)
        arguments = dict.fromkeys(word for line in self.lines.values() for word in line.arguments)
        return self._command._replace(arguments=[word for word in arguments if word not in own], output=None)

    def prepare(self, cluster: Cluster, answers: Answers) -> bool:
        """Select the lines, and fetch their earlier results. Return False if there is nothing to run."""
        jobs = listing.list_jobs(answers, cluster.history.runs())
        if self._rerun is not None and not self._select_reruns(self._rerun, jobs, cluster.history):
            return False
        earlier = self._latest_jobs(cluster.records, jobs)
        conflicts = {
            number: job for number, job in sorted(earlier.items()) if self._has_conflict(number, job, cluster)
        }
        Recorder(cluster, self._display.say).record(jobs)
        sweeps.refuse_other_runs(conflicts, self._local_outputs)
        self._warn()
        return True

    def _latest_jobs(self, records: Records, jobs: list[Job]) -> dict[int, Job]:
        """Return the latest of the ``jobs`` that was launched into each line's local output."""
        wanted = {output.local: number for number, output in self.outputs.shipped.items()}
        found = {}
        for job in jobs:
            if job.has_ended and not job.known:  # it has never run
                continue
            output, line = job.info.output, job.info.sweep.line if job.info.sweep else 0
            for local in wanted.keys() & {output, sweeps.line_output(output, line)}:
                if (launch := records.launch(job.job_id)) and Path(launch.directory) == self._root / local:
                    found[wanted.pop(local)] = job
        return found

    def _has_conflict(self, number: int, job: Job, cluster: Cluster) -> bool:
        """Fetch the results of the previous ``job`` in a line's directory. Return whether they conflict."""
        line, local = self.lines[number], self._local_outputs[number]
        is_rerun = job.info.sweep is not None and job.info.sweep.id == self.id
        # A rerun may change what all lines have in common, for example to add the script's --resume.
        if is_rerun:
            is_same = self._text[number] == self._before.get(number)
        else:
            is_same = job.info.arguments == line.arguments
        was_deleted = cluster.records.was_deleted(job.job_id, job.full_name)
        if job.has_ended and job.results is Results.UNFETCHED:
            is_wanted = (is_same or not is_rerun) and not was_deleted
            _fetch_first(cluster, job, local, self._display, is_wanted=is_wanted)
        is_awaited = job.results is Results.UNFETCHED and not is_rerun and not was_deleted
        is_active = job.is_active and job.id not in self._replaced
        has_results = is_awaited or (self._root / local).is_file() or any((self._root / local).glob("*"))
        return is_active or (has_results and not is_same and self._choice is RunChoice.DEFAULT)

    def _select_reruns(self, choice: str, jobs: list[Job], history: History) -> bool:
        origin = os.fspath(self._root), os.path.abspath(self._file)
        launch = next((past for past in history.launches() if (past.root, past.sweep_file) == origin), None)
        sweep = next(
            (sweep for sweep in listing.list_sweeps(jobs) if launch and sweep.place.id == launch.id), None
        )
        if launch is None or sweep is None:
            raise ConfigError(
                f"--rerun: This machine's history has no sweep of {self._file} from this directory. To run "
                "all its lines, leave out --rerun."
            )
        numbers = sweeps.select_reruns(choice, sweep, self._text)
        sweeps.require_in_place(numbers, self._text, launch.lines, self._file)
        earlier = [job for number, job in sweep.lines.items() if number in numbers]
        problem = "--rerun: Nothing was queued, because the lines may be running or may have finished."
        listing.require_same_protocol(problem, earlier if numbers else sweep.lines.values())
        if not numbers:
            self._display.say(f"No line matches --rerun {choice}, so nothing was queued. {sweep}")
        self.id, self._name, self._before = sweep.place.id, sweep.place.name, launch.lines
        self.lines = {number: self.lines[number] for number in numbers}
        if finished := [
            n for n, job in sweep.lines.items() if n in numbers and job.label == JobState.FINISHED
        ]:
            self._display.say(
                f"These lines have already finished: {list_some(finished)}. Their new runs replace them in "
                "the sweep's table, even if the script resumes and trains nothing."
            )
        self._replaced = {job.id: job for job in earlier if needs_stop(job)}
        return bool(numbers)

    def stop_replaced(self, cluster: Cluster) -> None:
        """Stop the jobs that ``--rerun`` replaces, so that no line waits in two queues."""
        jobs = list(self._replaced.values())
        Stopper(cluster, reason="its line was queued again").send(jobs)
        cluster.history.withdraw(jobs)

    def _warn(self) -> None:
        number, line = next(iter(self.lines.items()))
        patterns = [*self._command.arguments, *self._command.env, *self._text[number]]
        if not line.output:
            self._display.say(
                "The sweep has no --output, so a line that runs again starts without its results."
            )
        elif self._is_output_common:
            local = sweeps.line_output(line.output, "N")
            self._display.say(
                f"Each line has its own {line.output}, which is {local} here for line N. It does not get "
                f"anything else that {line.output} holds."
            )
        elif not any(sweeps.NUMBER in word or line.output in word for word in patterns):
            self._display.say(
                f"warning: No argument has {sweeps.NUMBER}, so the script cannot know that line {number} has "
                f"to write to {line.output}. Pass the value of --output to the script too."
            )

    def specs(self, common: JobSpec) -> list[JobSpec]:
        """Return a job with a new id for each line."""
        specs = []
        for number, line in self.lines.items():
            place = SweepLine(id=self.id, name=self._name, line=number)
            identity = {"id": secrets.token_hex(16), "name": f"{self._name}:{number}", "sweep": place}
            specs.append(common.model_copy(update=identity | line._asdict()))
            check_spec(specs[-1])
        return specs

    def describe_in(self, launch: Launch) -> None:
        launch.root, launch.sweep_file = os.fspath(self._root), os.path.abspath(self._file)
        launch.lines |= {number: self._text[number] for number in self.lines}


def _fetch_first(cluster: Cluster, job: Job, local: str, display: Display, *, is_wanted: bool) -> None:
    if is_wanted and job.statuses:
        display.say(f"Fetching the results of job {job.full_name} into {local} first.")
        Fetch(cluster, job, display).results(None)
    else:
        display.say(
            f"The results of job {job.full_name} remain on its workers. To fetch them, run `frogzmq logs "
            f"{quote_job(job.full_name)} --output DIR`."
        )
