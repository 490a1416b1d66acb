"""``frogzmq jobs``: the jobs on the workers and in this machine's history, and the workers themselves."""

from __future__ import annotations

import json
import sys
from pathlib import Path

from frogzmq.base.files import explain_os_errors
from frogzmq.base.text import printable_lines
from frogzmq.cli.jobs.comparison import print_sweep, sweep_csv
from frogzmq.cli.jobs.ranking import rank_lines
from frogzmq.cli.jobs.rows import job_row, worker_row
from frogzmq.cli.jobs.tables import note, print_jobs, print_workers
from frogzmq.errors import ConfigError
from frogzmq.fabric.wire.launch import WorkerStatus
from frogzmq.fleet.remote.launcher.cluster import HISTORY_WAIT_S, Answers, Survey
from frogzmq.fleet.remote.launcher.connect import open_cluster
from frogzmq.fleet.remote.launcher.idle_workers import explain_idle_workers
from frogzmq.fleet.remote.launcher.job import Job
from frogzmq.fleet.remote.launcher.listing import (
    Sweep,
    explain_missing,
    find_job,
    jobs_of,
    list_jobs,
    list_launches,
    mismatches,
    refusals,
    require_same_protocol,
)
from frogzmq.fleet.remote.launcher.recording import Recorder


def show_jobs(
    runtime: Path | None,
    name: str,
    *,
    as_json: bool,
    everything: bool,
    sort: str,
    descending: bool,
    csv: Path | None,
) -> None:
    with open_cluster(runtime, needed="all") as cluster:
        survey = Survey(cluster, cluster.machines)
        runs = cluster.history.runs()
        survey.of_connected()
        answers = survey.until(_has_worker, HISTORY_WAIT_S) if runs else survey.until(_has_worker)
        jobs = list_jobs(answers, runs)
        Recorder(cluster, note).record(jobs)
        named = find_job(jobs, name, cluster.calls.me.peer) if name else None
    if name and named is None:
        raise ConfigError(explain_missing(name, answers))
    if named:
        jobs = jobs_of(named)
    if isinstance(named, Sweep):
        ranking = rank_lines(named, sort, descending=descending)
        written = next((launch.lines for launch in cluster.history.launches(named.place.id)), {})
        if csv:
            _write_csv(csv, sweep_csv(named, ranking, written))
        elif not as_json:
            print_sweep(named, ranking, written)
        elif sort:
            jobs = [named.lines[number] for number in ranking.scores]
    elif sort or csv:
        raise ConfigError(
            "--sort and --csv need the name of a sweep. To list the sweeps, run `frogzmq jobs`."
        )
    elif jobs and not as_json:
        print_jobs([named] if named else list_launches(jobs), everything=everything or named is not None)
    _report_workers(answers, jobs, as_json=as_json, is_named=named is not None)
    require_same_protocol("Some jobs are shown as this machine last saw them.", jobs)
    if not named and not _has_worker(answers) and mismatches(answers):
        raise ConfigError(f"No worker can list its jobs.{mismatches(answers)}")


def _report_workers(answers: Answers, jobs: list[Job], *, as_json: bool, is_named: bool) -> None:
    """Print what follows the table of jobs, or else the JSON of both the jobs and the workers."""
    if not _has_worker(answers) and refusals(answers):
        raise ConfigError(
            f"No worker shows its jobs to this machine.{refusals(answers)}{mismatches(answers)}"
        )
    workers = [worker_row(machine, answer) for machine, answer in answers.items()]
    if as_json:
        print(json.dumps({"jobs": list(map(job_row, jobs)), "workers": workers}, indent=2))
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


def _write_csv(path: Path, text: str) -> None:
    if path == Path("-"):
        sys.stdout.buffer.write((printable_lines(text) if sys.stdout.isatty() else text).encode())
        return
    with explain_os_errors(f"--csv: Cannot write {path}", path, "Choose another file."):
        path.write_bytes(text.encode("utf-8-sig"))  # Excel needs the byte order mark to recognize UTF-8.


def _has_worker(answers: Answers) -> bool:
    return any(isinstance(answer, WorkerStatus) for answer in answers.values())
