"""``frogzmq jobs``: the jobs on the workers and in this machine's history, and the workers themselves."""

from __future__ import annotations

import json
import sys
import time
from collections import Counter
from pathlib import Path
from typing import Any

from frogzmq.cli.formatting import Columns, Row, format_duration, table
from frogzmq.cli.jobs.connect import open_cluster
from frogzmq.commands import console
from frogzmq.errors import ConfigError
from frogzmq.platform.processes import shell_command
from frogzmq.remote.launcher.cluster import HISTORY_WAIT_S, Answers, Survey
from frogzmq.remote.launcher.listing import (
    Job,
    Sweep,
    explain_missing,
    find_job,
    list_jobs,
    list_launches,
    mismatches,
    refusals,
    silent_machines,
)
from frogzmq.remote.launcher.machines import Absence, Cause, Machine
from frogzmq.remote.launcher.recording import Recorder
from frogzmq.remote.names import quote_job
from frogzmq.text import format_bytes
from frogzmq.wire.launch import JobState, Results, WorkerStatus
from frogzmq.wire.metrics import LOSS
from frogzmq.wire.reports import printable

RECENT_LAUNCHES = 20  # Older ones are listed only while they are active or have unfetched results.
SHOWN_LINES = 50  # of the sweeps that are not named
REASON_CHARS = 40  # A longer reason is printed below the table.
EVALUATION_LOSSES = ("eval_loss", "eval/loss", "val_loss")


def show_jobs(runtime: Path | None, name: str = "", *, as_json: bool, everything: bool = False) -> None:
    with open_cluster(runtime) as cluster:
        recorder = Recorder(cluster, _note)
        survey = Survey(cluster, cluster.machines)
        runs = recorder.history.runs()
        survey.of_connected()
        answers = survey.until(_has_worker, HISTORY_WAIT_S) if runs else survey.until(_has_worker)
        jobs = list_jobs(answers, runs)
        recorder.record(jobs)
        named = find_job(jobs, name, cluster.calls.me.peer) if name else None
    if not _has_worker(answers) and refusals(answers):
        raise ConfigError(
            f"No worker shows its jobs to this machine.{refusals(answers)}{mismatches(answers)}"
        )
    if name and named is None:
        raise ConfigError(explain_missing(name, answers))
    launches = [named] if named else list_launches(jobs)
    workers = [_worker_row(machine, answer) for machine, answer in answers.items()]
    if as_json:
        print(
            json.dumps(
                {"jobs": list(map(_job_row, _jobs_of(named) if named else jobs)), "workers": workers},
                indent=2,
            )
        )
        return
    if launches:
        _print_jobs(launches, everything=everything or named is not None)
    elif _has_worker(answers):
        print("The workers have no jobs. Start one with `frogzmq run --on all SCRIPT`.")
    elif mismatches(answers):
        print("No worker is reachable.")
    else:
        print("No worker was found. Start one on each machine with `frogzmq worker --allow NAME`.")
    if not named:
        _print_workers(
            [row for row in workers if row["state"] != Cause.NO_WORKER.value], _has_worker(answers)
        )


def _has_worker(answers: Answers) -> bool:
    return any(isinstance(answer, WorkerStatus) for answer in answers.values())


def _note(text: str) -> None:
    print(printable(text), file=sys.stderr)


def _jobs_of(launch: Job | Sweep) -> list[Job]:
    return list(launch.lines.values()) if isinstance(launch, Sweep) else [launch]


def _has_unfetched(launch: Job | Sweep) -> bool:
    return any(job.results is Results.UNFETCHED for job in _jobs_of(launch))


def _most_relevant(jobs: list[Job], count: int) -> list[Job]:
    """Prefer the lines that run, then those that have a problem, and then those that wait."""
    ranks = {JobState.RUNNING: 0, JobState.QUEUED: 2, JobState.FINISHED: 3, JobState.STOPPED: 3}
    chosen = {job.id for job in sorted(jobs, key=lambda job: ranks.get(job.state, 1))[:count]}
    return [job for job in jobs if job.id in chosen]


def _print_jobs(launches: list[Job | Sweep], *, everything: bool) -> None:
    shown = [
        launch
        for position, launch in enumerate(launches)
        if everything or position < RECENT_LAUNCHES or launch.is_active or _has_unfetched(launch)
    ]
    rows: list[Row] = []
    summaries = []
    for launch in shown:
        jobs = _jobs_of(launch)
        if isinstance(launch, Sweep):
            if not everything:  # the newest sweeps get the rows
                jobs = _most_relevant(
                    jobs,
                    max(SHOWN_LINES - len(rows), sum(job.is_active and bool(job.statuses) for job in jobs)),
                )
            more = f" To list all its lines, run `frogzmq jobs {quote_job(launch.full_name)}`."
            summaries.append(f"{launch}{more * (len(jobs) < len(launch.lines))}")
        rows += map(_job_row, jobs)
    notes = list(dict.fromkeys(row["reason"] for row in rows if len(row["reason"]) > REASON_CHARS))
    _print_table(_job_columns(notes), rows)
    for text in (*(f"Note {number}: {text}" for number, text in enumerate(notes, 1)), *summaries):
        print(printable(text))
    if older := len(launches) - len(shown):
        print(f"To list {older:,} older launch{'es' * (older > 1)} too, run `frogzmq jobs --all`.")
    if unfetched := next(filter(_has_unfetched, launches), None):
        command = f"frogzmq logs -f {quote_job(unfetched.full_name)}"
        _note(f"The workers keep unfetched results. To fetch the newest, run `{command}`.")


def _print_table(columns: Columns, rows: list[Row]) -> None:
    """Leave out the columns that are empty in all rows."""
    used = {title: cell for title, cell in columns.items() if any(cell(row) != "-" for row in rows)}
    console().print(table(used, rows, len(rows)))


def _job_columns(notes: list[str]) -> Columns:
    def machines(row: Row) -> str:
        reason = f"See note {notes.index(row['reason']) + 1}." if row["reason"] in notes else row["reason"]
        return printable(reason or ", ".join(map(_machine_cell, row["machines"])) or "-")

    def evaluation_loss(row: Row) -> str:
        return _number(
            next((row["metrics"][name] for name in EVALUATION_LOSSES if name in row["metrics"]), None)
        )

    return {
        "job": lambda row: printable(row["name"]),
        "state": lambda row: row["state"],
        "results": lambda row: "-" if row["results"] == Results.NONE else row["results"],
        "launched": lambda row: f"{format_duration(max(1.0, time.time() - row['created_at']))} ago",
        "owner": lambda row: printable(row["launcher"]),
        "duration": lambda row: format_duration(row["duration_s"]),
        "step": lambda row: "-" if row["step"] is None else str(row["step"]),
        "loss": lambda row: _number(row["loss"]),
        "eval loss": evaluation_loss,
        "machines": machines,
        "arguments": lambda row: printable(shell_command(row["arguments"])) if row["arguments"] else "-",
    }


def _number(value: float | str | None) -> str:
    return "-" if value is None else f"{float(value):#.4g}"


def _job_row(job: Job) -> Row:
    info, furthest, known = job.info, job.furthest, job.known
    fields = {"state", "detail", "exit_code", "results", "other_files", "devices"}
    machines = [
        {"name": machine.name, "peer": machine.peer} | status.model_dump(include=fields)
        for machine, status in known.items()
    ]
    unknown: dict[str, Any] = {"state": "unknown", "exit_code": None, "results": "unknown", "other_files": ""}
    machines += [
        {"name": machine.name, "peer": machine.peer, "detail": str(absence), "devices": []} | unknown
        for machine, absence in silent_machines(job).items()
        if machine not in known and (not info.elastic or absence.cause is Cause.REFUSED)
    ]
    may_run_elsewhere = job.state is JobState.PAUSED and info.elastic and len(machines) > len(known)
    return {
        "name": job.full_name,
        "id": info.id,
        "state": "unknown" if may_run_elsewhere else job.label,
        "elastic": info.elastic,
        "created_at": info.created_at,
        "launcher": info.launcher_name,
        "output": info.output,
        "results": job.results.value,
        "machines": machines,
        "reason": job.reason,
        "script": info.script,
        "arguments": info.arguments,
        "gpus": info.gpus,
        "sweep": info.sweep and info.sweep.full_name,
        "line": info.sweep and info.sweep.line,
        "duration_s": furthest.duration_s,
        "step": furthest.step,
        "loss": furthest.metrics.get(LOSS),
        "metrics": furthest.metrics,
    }


def _machine_cell(row: Row) -> str:
    code = f", exit code {row['exit_code']}" if row["state"] == JobState.FAILED and row["exit_code"] else ""
    return f"{row['name']} ({row['state']}{code})"


def _worker_row(machine: Machine, answer: WorkerStatus | Absence) -> Row:
    names = ("version", "devices", "memory_bytes", "free_disk_bytes")
    row: dict[str, Any] = {"name": machine.name, "peer": machine.peer}
    if isinstance(answer, Absence):
        facts = dict.fromkeys((*names, "jobs", "free_devices"))
        return row | {"state": answer.cause.value, "detail": str(answer)} | facts
    if answer.no_space and not answer.unavailable:
        row |= {"state": "no space", "detail": answer.no_space}
    else:
        row |= {"state": "paused" if answer.unavailable else "available", "detail": answer.unavailable}
    active = [job for job in answer.jobs if not job.state.is_final]
    total = len(answer.devices or ())
    row["jobs"] = [job.full_name for job in active]
    row["free_devices"] = max(total - sum(job.gpus or total for job in active), 0)
    return row | answer.model_dump(include={*names})


def _print_workers(rows: list[Row], has_worker: bool) -> None:
    columns: Columns = {
        "worker": lambda row: printable(row["name"]),
        "state": _use,
        "devices": _devices,
        "RAM": lambda row: _size(row["memory_bytes"]),
        "free disk": lambda row: _size(row["free_disk_bytes"]),
        "version": lambda row: printable(row["version"] or "-"),
    }
    if has_worker:
        _print_table(columns, rows)
    for row in rows:
        if row["state"] != "available":
            _note(f"{row['name']}: {row['detail']}")


def _use(row: Row) -> str:
    if row["state"] != "available":
        return str(row["state"])
    if row["jobs"] and row["free_devices"]:
        return f"{row['free_devices']} of {len(row['devices'])} GPUs free"
    return "busy" if row["jobs"] else "free"


def _devices(row: Row) -> str:
    if row["devices"] is None:
        return "counting" if row["version"] else "-"
    kinds = Counter(
        each["name"] + f" ({_size(each['memory_bytes'])})" * bool(each["memory_bytes"])
        for each in row["devices"]
    )
    return printable(", ".join(f"{count} x " * (count > 1) + kind for kind, count in kinds.items())) or "CPU"


def _size(count: int | None) -> str:
    return "-" if count is None else format_bytes(count)
