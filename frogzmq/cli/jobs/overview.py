"""``frogzmq jobs``: the jobs on the workers and in this machine's history, and the workers themselves."""

from __future__ import annotations

import json
from pathlib import Path

from frogzmq.cli.jobs.connect import open_cluster
from frogzmq.cli.jobs.rows import job_row, jobs_of, worker_row
from frogzmq.cli.jobs.tables import note, print_jobs, print_workers
from frogzmq.errors import ConfigError
from frogzmq.remote.launcher.cluster import HISTORY_WAIT_S, Answers, Survey
from frogzmq.remote.launcher.listing import (
    explain_missing,
    find_job,
    list_jobs,
    list_launches,
    mismatches,
    refusals,
)
from frogzmq.remote.launcher.recording import Recorder
from frogzmq.wire.launch import WorkerStatus


def show_jobs(runtime: Path | None, name: str = "", *, as_json: bool, everything: bool = False) -> None:
    with open_cluster(runtime) as cluster:
        recorder = Recorder(cluster, note)
        survey = Survey(cluster, cluster.machines)
        runs = recorder.history.runs()
        survey.of_connected()
        answers = survey.until(_has_worker, HISTORY_WAIT_S) if runs else survey.until(_has_worker)
        jobs = list_jobs(answers, runs)
        recorder.record(jobs)
        named = find_job(jobs, name, cluster.calls.me.peer) if name else None
    if name and named is None:
        raise ConfigError(explain_missing(name, answers))
    launches = [named] if named else list_launches(jobs)
    if not _has_worker(answers) and refusals(answers):
        if launches and not as_json:
            print_jobs(launches, everything=everything or named is not None)
        raise ConfigError(
            f"No worker shows its jobs to this machine.{refusals(answers)}{mismatches(answers)}"
        )
    workers = [worker_row(machine, answer) for machine, answer in answers.items()]
    if as_json:
        print(
            json.dumps(
                {"jobs": list(map(job_row, jobs_of(named) if named else jobs)), "workers": workers},
                indent=2,
            )
        )
        return
    if launches:
        print_jobs(launches, everything=everything or named is not None)
        if not _has_worker(answers):
            note("No worker is reachable, so these are the states that this machine last saw.")
    elif _has_worker(answers):
        print("The workers have no jobs. Start one with `frogzmq run --on all SCRIPT`.")
    elif mismatches(answers):
        print("No worker is reachable.")
    else:
        print("No worker was found. Start one on each machine with `frogzmq worker --allow NAME`.")
    if not named:
        print_workers(workers, has_table=_has_worker(answers))


def _has_worker(answers: Answers) -> bool:
    return any(isinstance(answer, WorkerStatus) for answer in answers.values())
