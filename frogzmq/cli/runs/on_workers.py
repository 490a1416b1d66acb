"""Describes the jobs on workers as runs. This module does no I/O."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from pathlib import PurePath

from frogzmq.cli.runs.model import UNKNOWN, Run, Source, WorkerPart
from frogzmq.fabric.wire.launch import JobState, JobStatus
from frogzmq.fleet.remote.launcher.history import History, Launch, launch_id
from frogzmq.fleet.remote.launcher.job import Job, attempt_number
from frogzmq.fleet.remote.launcher.listing import launch_name, silent_machines, sweep_name
from frogzmq.fleet.remote.launcher.machines import Cause


def worker_runs(jobs: Iterable[Job], history: History, launches: Sequence[Launch] = ()) -> list[Run]:
    """Describe the jobs. The ``launches`` of the history have the names and lines of the sweeps' files."""
    by_id = {launch.id: launch for launch in launches}
    return [_describe(job, history, by_id.get(launch_id(job.info))) for job in jobs]


def _title(info: JobStatus, launch: Launch | None) -> str:
    """Return the name that the user has typed. A job's own name is cut, and only has ASCII."""
    if info.sweep is None:
        script = PurePath(info.script).name
        return script if launch_name(script) == info.name else info.name
    file = PurePath(launch.sweep_file).name if launch else ""
    return f"{file if sweep_name(file) == info.sweep.name else info.sweep.name}:{info.sweep.line}"


def _describe(job: Job, history: History, launch: Launch | None) -> Run:
    info, furthest, known, seen = job.info, job.furthest, job.known, job.last_seen
    machines = _worker_parts(job)
    may_run_elsewhere = job.state is JobState.PAUSED and info.elastic and len(machines) > len(known)
    state = UNKNOWN if may_run_elsewhere else job.label
    is_current = state != UNKNOWN and bool(job.statuses or job.entry or job.has_ended)
    # The machine that failed first has the cause. The others may only have lost their connection to it.
    by_end = sorted(known.values(), key=lambda status: (-(status.ended_ago_s or 0), status.duration_s or 0))
    errors = [status.error for status in by_end if status.error]
    by_step = sorted(seen, key=lambda machine: seen[machine].step or 0)
    best_models = [status.best for status in seen.values() if status.best]
    attempts = [
        _describe(attempt, history, launch).model_copy(update={"id": attempt.id})
        for attempt in job.other_attempts
    ]
    return Run(
        id=info.job_id,
        name=job.full_name,
        title=_title(info, launch),
        source=Source.WORKERS,
        state=state,
        last_known_state="" if is_current else furthest.state.value,
        created_at=info.created_at,
        duration_s=furthest.duration_s,
        script=info.script,
        arguments=info.arguments,
        members=sorted(machine.name for machine in seen),
        step=furthest.step,
        # Only one of the machines may log a name.
        metrics={
            name: value for status in (*seen.values(), furthest) for name, value in status.metrics.items()
        },
        best=max(best_models, key=lambda model: model.step, default=None),
        reason=job.reason,
        error=errors[0] if errors and job.state is JobState.FAILED else "",
        run_id=furthest.run_id,
        machines=machines,
        elastic=info.elastic,
        launcher=info.launcher_name,
        output=info.output,
        results=job.results,
        gpus=info.gpus,
        retries=info.retries,
        attempt=attempt_number(info) if job.is_attempt else None,
        other_attempts=attempts,
        advice=info.advice,
        is_active=job.is_active,
        ended_at=None if job.is_active else info.created_at + (furthest.duration_s or 0.0),
        place=info.sweep,
        written=launch.lines.get(info.sweep.line) if launch and info.sweep else None,
        jobs=[job.full_name],
        metrics_directories=[history.directory_of(seen[machine], machine) for machine in by_step],
    )


def _worker_parts(job: Job) -> list[WorkerPart]:
    info, known = job.info, job.known
    fields = {"state", "detail", "exit_code", "results", "other_files", "devices", "error"}
    parts = [
        WorkerPart(name=machine.name, peer=machine.peer, **status.model_dump(include=fields, mode="json"))
        for machine, status in known.items()
    ]
    for machine, absence in silent_machines(job).items():
        is_needed = not info.elastic or info.retries or absence.cause is Cause.REFUSED
        if machine not in known and is_needed:
            parts.append(WorkerPart(name=machine.name, peer=machine.peer, detail=str(absence)))
    return parts
