"""Adds what the peers report about running jobs to the list of runs. This module does no I/O."""

from __future__ import annotations

from collections.abc import Sequence

from frogzmq.cli.formatting import Row
from frogzmq.cli.monitor.fabric import REPORT_TIMEOUT_S
from frogzmq.cli.runs.model import Metrics, Run, Source
from frogzmq.fabric.wire.launch import JobState
from frogzmq.fabric.wire.metrics import LOSS
from frogzmq.fleet.remote.names import job_names


def with_reports(runs: Sequence[Run], overview: Row, now: float) -> list[Run]:
    """Return the runs newest first, with those that only the peers know. ``now`` is the Unix time."""
    by_id = {run.id: run for run in sorted(runs, key=lambda run: -run.created_at)}
    here = {machine["peer"] for machine in overview["machines"] if machine["here"]}
    for job in overview["jobs"]:
        run = _find_run(job, list(by_id.values()), now) or _new_run(job, now)
        has_other_members = job["run_id"] and not here.issuperset(job["peers"])
        if run.source is Source.LOCAL and run.state != JobState.FINISHED and has_other_members:
            continued = {"state": JobState.RUNNING.value, "is_active": True, "reason": "", "error": ""}
            run = run.model_copy(update=continued)
        by_id[run.id] = _updated(run, job) if run.is_active or run.last_known_state else run
    return sorted(by_id.values(), key=lambda run: -run.created_at)


def _find_run(job: Row, runs: Sequence[Run], now: float) -> Run | None:
    names = {job["name"], *job_names(job["name"])}
    for run in runs:
        is_same_team = bool(run.run_id) and run.run_id == job["run_id"]
        if run.source is Source.WORKERS:
            if run.name in names or (is_same_team and run.is_active):
                return run
        elif job["name"] in run.jobs:  # other runs may have had its name
            is_recent = run.ended_at is None or now < run.ended_at + REPORT_TIMEOUT_S
            if is_same_team or is_recent:
                return run
    return None


def _new_run(job: Row, now: float) -> Run:
    name = job["name"].removeprefix("team ")
    return Run(
        id=job["name"],
        name=name,
        title=name,
        source=Source.PEERS,
        state=JobState.RUNNING.value,
        created_at=now - job["elapsed_s"],
        run_id=job["run_id"],
        is_active=True,
    )


def _updated(run: Run, job: Row) -> Run:
    """Take the progress from a report, which is often newer, and covers all machines."""
    metrics: Metrics = job["metrics"] if job["loss"] is None else job["metrics"] | {LOSS: job["loss"]}
    fields = {
        "jobs": [*run.jobs, job["name"]],
        "members": sorted({process["machine"] for process in job["processes"]}),
        "duration_s": max(run.duration_s or 0.0, job["elapsed_s"]),
    }
    if job["steps"] and job["steps"] >= (run.step or 0):
        fields |= {"step": job["steps"], "metrics": run.metrics | metrics}
    return run.model_copy(update=fields)
