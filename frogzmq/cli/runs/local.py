"""Describes this machine's records as runs. The members and the resumes of a team are one run."""

from __future__ import annotations

import time
from collections import defaultdict
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

from frogzmq.base.files import file_version
from frogzmq.base.stored import UnreadableFile
from frogzmq.cli.runs.model import UNKNOWN, Run, Source
from frogzmq.fabric.client import job_metrics, run_records
from frogzmq.fabric.client.run_records import RunRecord
from frogzmq.fabric.wire.launch import JobMetrics, JobState
from frogzmq.fabric.wire.metrics import TeamSummary

KILLED = "Its process was ended by a signal, as by `kill` or for lack of memory, or the machine restarted."
_PRECEDENCE = (JobState.FINISHED, JobState.STOPPED, JobState.FAILED, JobState.RUNNING)
_FILES = (run_records.FILE_NAME, job_metrics.FILE_NAME, job_metrics.UNSAVED_FILE_NAME)


class Part(NamedTuple):
    """One process of a run, as it is now."""

    directory: Path
    record: RunRecord
    metrics: JobMetrics
    ended_at: float  # the present, if it is running

    @property
    def team(self) -> TeamSummary:
        return self.metrics.team or TeamSummary(job=self.record.job, run_id="")


def local_runs(runtime: Path) -> list[Run]:
    """Read the records. One that cannot be read is listed with the state ``unknown``."""
    runs = []
    parts_by_run = defaultdict[object, list[Part]](list)
    now = time.time()
    for directory in run_records.record_directories(runtime):
        try:
            part = _read_part(directory, now)
        except FileNotFoundError:  # it is being created or deleted
            continue
        except UnreadableFile:
            runs.append(_describe_unreadable(directory))
        else:
            parts_by_run[(part.team.run_id, part.team.job) if part.team.run_id else directory].append(part)
    return [*runs, *map(_describe, parts_by_run.values())]


def _read_part(directory: Path, now: float) -> Part:
    versions = tuple(file_version(directory / name) for name in _FILES)
    record, metrics = _read_files(directory, versions)
    if record.is_running:
        return Part(directory, record, metrics, now)
    if not record.state.is_final:
        record = run_records.read_record(directory)  # it may have ended just now
    if not record.state.is_final:
        written_at = max((version[1] / 1e9 for version in versions if version), default=now)
        killed = {"state": JobState.FAILED, "detail": KILLED, "ended_at": written_at}
        record = record.model_copy(update=killed)
    return Part(directory, record, metrics, record.ended_at or now)


@lru_cache(maxsize=2 * run_records.MAX_RECORDS)
def _read_files(directory: Path, versions: object) -> tuple[RunRecord, JobMetrics]:
    """Return a record and its metrics without the curves. The files are read again if they have changed."""
    metrics = job_metrics.read_metrics(directory)
    return run_records.read_record(directory), metrics.model_copy(update={"curves": {}})


def _describe(parts: list[Part]) -> Run:
    """Describe a run from its parts, which are in the order in which they began."""
    by_end = sorted(parts, key=lambda part: part.ended_at)
    # The processes that ran together with the last one count. Of those, any that dropped out earlier do not.
    together = [part for part in by_end if part.ended_at >= by_end[-1].record.started_at]
    running = [part for part in together if part.record.state is JobState.RUNNING]
    deciding = max(
        running or together, key=lambda part: (part.metrics.step or 0, _PRECEDENCE.index(part.record.state))
    )
    record = deciding.record
    in_order = [*(part for part in by_end if part is not deciding), deciding]
    reason = record.detail
    if record.state is not JobState.FINISHED and not running and len(deciding.team.machines) > 1:
        reason = f"{reason} Its members on other machines may have continued.".lstrip()
    errors = [part.record.error for part in together if part.record.error]
    if errors and not record.error:
        reason = f"{reason} One of its members has failed with {errors[-1]}".lstrip()
    periods = _periods(parts)
    return Run(
        id=parts[0].directory.name,
        name=record.name,
        title=record.name,
        source=Source.LOCAL,
        state=record.state.value,
        created_at=periods[-1][0],
        duration_s=max(sum(end - start for start, end in periods), deciding.team.elapsed_s),
        script=record.script,
        arguments=record.arguments,
        members=sorted(deciding.team.machines),
        step=deciding.metrics.step,
        metrics={name: value for part in in_order for name, value in part.metrics.latest.items()},
        best=next((part.metrics.best for part in reversed(in_order) if part.metrics.best), None),
        reason=reason,
        error=record.error,
        run_id=deciding.team.run_id,
        is_active=bool(running),
        ended_at=None if running else by_end[-1].ended_at,
        jobs=[record.job, deciding.team.job],
        metrics_directories=[part.directory for part in in_order],
    )


def _periods(parts: list[Part]) -> list[tuple[float, float]]:
    """Return ``(start, end)`` of each period in which any process was running. A resume begins a new one."""
    periods: list[tuple[float, float]] = []
    for part in parts:
        start, end = part.record.started_at, part.ended_at
        if periods and start <= periods[-1][1]:
            start, earlier_end = periods.pop()
            end = max(end, earlier_end)
        periods.append((start, end))
    return periods


def _describe_unreadable(directory: Path) -> Run:
    path = directory / run_records.FILE_NAME
    version = file_version(path)
    return Run(
        id=directory.name,
        name=directory.name,
        title=directory.name,
        source=Source.LOCAL,
        state=UNKNOWN,
        created_at=version[1] / 1e9 if version else 0.0,
        reason=f"{path} is damaged, or is from a newer release.",
    )
