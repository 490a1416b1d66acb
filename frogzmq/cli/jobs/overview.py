"""``frogzmq jobs``: the list of runs, and the workers."""

from __future__ import annotations

import json
import sys
import time
from contextlib import closing
from pathlib import Path, PurePath

from frogzmq.base.files import explain_os_errors
from frogzmq.base.text import printable_lines
from frogzmq.cli.jobs.comparison import print_sweep, sweep_csv
from frogzmq.cli.jobs.rows import worker_row
from frogzmq.cli.jobs.tables import note, print_jobs, print_workers
from frogzmq.cli.monitor.feed import FabricFeed
from frogzmq.cli.runs.local import local_runs
from frogzmq.cli.runs.model import Run, RunGroup, Source, group_sweeps
from frogzmq.cli.runs.on_workers import worker_runs
from frogzmq.cli.runs.ranking import rank_lines
from frogzmq.cli.runs.reported import with_reports
from frogzmq.errors import ConfigError
from frogzmq.fabric.wire.launch import WorkerStatus
from frogzmq.fleet.remote.launcher.cluster import HISTORY_WAIT_S, Answers, Survey
from frogzmq.fleet.remote.launcher.connect import open_cluster
from frogzmq.fleet.remote.launcher.history import runs_in
from frogzmq.fleet.remote.launcher.idle_workers import explain_idle_workers
from frogzmq.fleet.remote.launcher.job import Job
from frogzmq.fleet.remote.launcher.listing import (
    Sweep,
    explain_missing,
    find_job,
    jobs_of,
    list_jobs,
    mismatches,
    refusals,
    require_same_protocol,
)
from frogzmq.fleet.remote.launcher.recording import Recorder


def show_jobs(
    name: str,
    *,
    as_json: bool,
    everything: bool,
    sort: str,
    descending: bool,
    csv: Path | None,
) -> None:
    with open_cluster(needed="all") as cluster, closing(FabricFeed(cluster.calls.directory)) as feed:
        survey = Survey(cluster, cluster.machines)
        history, launches = cluster.history, cluster.history.launches()
        survey.of_connected()
        answers = survey.until(_has_worker, HISTORY_WAIT_S) if launches else survey.until(_has_worker)
        jobs = list_jobs(answers, runs_in(launches))
        Recorder(cluster, note).record(jobs)
        named = find_job(jobs, name, cluster.calls.me.peer) if name else None
        known = [*worker_runs(jobs, history, launches), *local_runs(cluster.calls.directory)]
        runs = with_reports(known, feed.read_first_reports().overview(), time.time())
    if named:
        jobs = jobs_of(named)
        runs = worker_runs(jobs, history, launches)
    elif name:
        jobs, runs = [], [run for run in runs if run.source is not Source.WORKERS and _is_named(run, name)]
        if not runs:
            raise ConfigError(explain_missing(name, answers))
    if isinstance(named, Sweep):
        sweep = RunGroup(named.place.id, named.full_name, "", dict(zip(named.lines, runs, strict=True)))
        ranking = rank_lines(sweep, sort, descending=descending)
        if csv:
            _write_csv(csv, sweep_csv(sweep, ranking))
        elif not as_json:
            print_sweep(sweep, ranking)
        elif sort:
            runs = [sweep.lines[number] for number in ranking.scores]
    elif sort or csv:
        raise ConfigError(
            "--sort and --csv need the name of a sweep. To list the sweeps, run `frogzmq jobs`."
        )
    elif runs and not as_json:
        print_jobs([*runs] if name else group_sweeps(runs), everything=everything or bool(name))
    _report_workers(answers, jobs, runs, as_json=as_json, is_named=bool(name))
    require_same_protocol("Some jobs are shown as this machine last saw them.", jobs)
    if not name and not _has_worker(answers) and mismatches(answers):
        raise ConfigError(f"No worker can list its jobs.{mismatches(answers)}")


def _report_workers(
    answers: Answers, jobs: list[Job], runs: list[Run], *, as_json: bool, is_named: bool
) -> None:
    """Print what follows the table of jobs, or else the JSON of both the jobs and the workers."""
    if not _has_worker(answers) and refusals(answers):
        raise ConfigError(
            f"No worker shows its jobs to this machine.{refusals(answers)}{mismatches(answers)}"
        )
    workers = [worker_row(machine, answer) for machine, answer in answers.items()]
    if as_json:
        on_workers = [run.model_dump() for run in runs if run.source is Source.WORKERS]
        others = [run.model_dump() for run in runs if run.source is not Source.WORKERS]
        print(json.dumps({"jobs": on_workers, "other_runs": others, "workers": workers}, indent=2))
        return
    if is_named and not jobs:
        return
    if jobs:
        if not _has_worker(answers):
            note("No worker is reachable, so these are the states that this machine last saw.")
    elif _has_worker(answers):
        print("The workers have no jobs. Start one with `frogzmq run --on all SCRIPT`.")
    elif mismatches(answers):
        print("No worker is reachable.")
    else:
        print("No worker was found. Run `frogzmq add USER@HOST`, or `frogzmq worker --allow NAME` there.")
    if not is_named:
        print_workers(workers, has_table=_has_worker(answers))
    for text in explain_idle_workers(answers, jobs):
        note(text)


def _is_named(run: Run, text: str) -> bool:
    return run.name == text or PurePath(run.script).name == PurePath(text).name


def _write_csv(path: Path, text: str) -> None:
    if path == Path("-"):
        sys.stdout.buffer.write((printable_lines(text) if sys.stdout.isatty() else text).encode())
        return
    with explain_os_errors(f"--csv: Cannot write {path}", path, "Choose another file."):
        path.write_bytes(text.encode("utf-8-sig"))  # Excel needs the byte order mark to recognize UTF-8.


def _has_worker(answers: Answers) -> bool:
    return any(isinstance(answer, WorkerStatus) for answer in answers.values())
