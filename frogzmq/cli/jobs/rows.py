"""The rows of ``frogzmq jobs --json``, from which its tables are made too. Released keys never change."""

from __future__ import annotations

from typing import Any

from frogzmq.cli.formatting import Row
from frogzmq.cli.jobs.ranking import best_model, latest_metrics
from frogzmq.fabric.wire.launch import JobState, WorkerStatus
from frogzmq.fabric.wire.metrics import LOSS
from frogzmq.fleet.remote.launcher.job import Job, attempt_number
from frogzmq.fleet.remote.launcher.listing import silent_machines
from frogzmq.fleet.remote.launcher.machines import Absence, Cause, Machine
from frogzmq.fleet.remote.slots import unusable_devices


def job_row(job: Job) -> Row:
    info, furthest, known = job.info, job.furthest, job.known
    fields = {"state", "detail", "exit_code", "results", "other_files", "devices", "error"}
    machines = [
        {"name": machine.name, "peer": machine.peer} | status.model_dump(include=fields)
        for machine, status in known.items()
    ]
    unknown: dict[str, Any] = {"state": "unknown", "exit_code": None, "results": "unknown", "other_files": ""}
    machines += [
        {"name": machine.name, "peer": machine.peer, "detail": str(absence), "devices": [], "error": ""}
        | unknown
        for machine, absence in silent_machines(job).items()
        if machine not in known and (not info.elastic or info.retries or absence.cause is Cause.REFUSED)
    ]
    may_run_elsewhere = job.state is JobState.PAUSED and info.elastic and len(machines) > len(known)
    metrics, best = latest_metrics(job), best_model(job)
    # The machine that failed first has the cause. The others may only have lost their connection to it.
    by_end = sorted(known.values(), key=lambda status: (-(status.ended_ago_s or 0), status.duration_s or 0))
    errors = [status.error for status in by_end if status.error]
    return {
        "name": job.full_name,
        "id": info.job_id,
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
        "sweep": info.sweep.full_name if info.sweep else None,
        "line": info.sweep.line if info.sweep else None,
        "duration_s": furthest.duration_s,
        "step": furthest.step,
        "loss": metrics.get(LOSS),
        "metrics": metrics,
        "best": best.model_dump() if best else None,
        "error": errors[0] if errors and job.state is JobState.FAILED else "",
        "retries": info.retries,
        "attempt": attempt_number(info) if job.is_attempt else None,
        "other_attempts": [{**job_row(attempt), "id": attempt.id} for attempt in job.other_attempts],
        "advice": info.advice,
    }


def worker_row(machine: Machine, answer: WorkerStatus | Absence) -> Row:
    names = ("version", "devices", "memory_bytes", "free_disk_bytes", "is_set_aside", "health", "gpu_problem")
    row: dict[str, Any] = {"name": machine.name, "peer": machine.peer}
    if isinstance(answer, Absence):
        facts = dict.fromkeys((*names, "jobs", "free_devices"))
        return row | {"state": answer.cause.value, "detail": str(answer)} | facts
    if answer.draining and not answer.unavailable:
        row |= {"state": "draining", "detail": answer.draining}
    elif answer.no_space and not answer.unavailable:
        row |= {"state": "no space", "detail": answer.no_space}
    else:
        row |= {"state": "paused" if answer.unavailable else "available", "detail": answer.unavailable}
    active = [job for job in answer.jobs if not job.state.is_final]
    devices = answer.devices or []
    usable = len(devices) - len(unusable_devices(devices, None))
    row["jobs"] = [job.full_name for job in active]
    row["free_devices"] = max(usable - sum(job.gpus or usable for job in active), 0)
    return row | answer.model_dump(include={*names})
