"""The runs that this machine has launched, with their logs and metrics. They outlast the workers' copies.

Each launch, which is a job or a sweep, has a directory in ``history/`` in the peer's state directory.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Literal

from pydantic import BaseModel

from frogzmq.base.files import file_version, locked_directory
from frogzmq.base.platform import files
from frogzmq.base.stored import StoredFormat
from frogzmq.errors import DeadlineExceeded, FrogError
from frogzmq.fabric.client.job_metrics import FILE_NAME, METRICS, read_metrics
from frogzmq.fabric.wire.launch import JobMetrics, JobState, JobStatus
from frogzmq.fleet.remote.launcher.job import Job
from frogzmq.fleet.remote.launcher.listing import Run
from frogzmq.fleet.remote.launcher.machines import Machine
from frogzmq.fleet.remote.launcher.records import LOCK_TIMEOUT_S
from frogzmq.fleet.remote.worker.log import JobLog

MAX_RUNS = 5000
MAX_LOG_BYTES = 1 << 30
_NAME_CHARS = 16  # of an id, in the name of a directory
_DELETED_MARK = "log-deleted"  # an empty file in place of a log


def launch_id(info: JobStatus) -> str:
    """Return the id of a job's sweep, or its own."""
    return info.sweep.id if info.sweep else info.job_id


class WorkerRecord(BaseModel):
    """A run on one worker."""

    name: str
    status: JobStatus  # ``awaits_record`` is set until it has ended, and its whole log and metrics are stored
    log_bytes: int = 0  # that this machine stores


class RunRecord(BaseModel):
    info: JobStatus
    workers: dict[str, WorkerRecord] = {}  # by public key
    is_withdrawn: bool = False  # whether it was stopped while its keeper was offline

    def as_run(self) -> Run:
        workers = self.workers.items()
        statuses = {Machine(key, worker.name): self._as_shown(worker.status) for key, worker in workers}
        return Run(self._as_shown(self.info), statuses)

    def _as_shown(self, status: JobStatus) -> JobStatus:
        if not self.is_withdrawn or status.state.is_final:
            return status
        detail = "It was stopped while its keeper was offline."
        return status.model_copy(update={"state": JobState.STOPPED, "detail": detail})


class Launch(BaseModel):
    """The file ``runs.json``. It is private, because arguments may contain secrets."""

    format: Literal[1] = 1
    id: str
    root: str = ""  # the working directory, for a sweep
    sweep_file: str = ""  # as an absolute path
    lines: dict[int, list[str]] = {}  # of that file, as they were last launched
    runs: dict[str, RunRecord] = {}  # by id

    @property
    def created_at(self) -> float:
        """When its latest run was launched."""
        return max((run.info.created_at for run in self.runs.values()), default=0.0)


HISTORY = StoredFormat(Launch, "history of jobs")


def runs_in(launches: Sequence[Launch]) -> list[Run]:
    return [run.as_run() for launch in launches for run in launch.runs.values()]


class History:
    """Reads and writes the launches. One that cannot be read is reported, and never changed."""

    def __init__(self, state_dir: Path) -> None:
        self.directory = state_dir / "history"

    def launches(self, only: str | None = None) -> list[Launch]:
        """Return the launches, or ``only`` the one with this id, newest first."""
        paths = self.directory.glob(f"{only[:_NAME_CHARS] if only else '*'}/runs.json")
        found = filter(None, map(HISTORY.read_or_report, paths))
        return sorted(found, key=lambda launch: -launch.created_at)

    def version(self) -> set[object]:
        """Return a value that changes whenever any launch does."""
        return {file_version(path) for path in self.directory.glob("*/runs.json")}

    def runs(self, only: str | None = None) -> list[Run]:
        return runs_in(self.launches(only))

    @contextmanager
    def edit(self, launch_id: str, timeout_s: float = LOCK_TIMEOUT_S) -> Iterator[Launch]:
        """Lock a launch, which may be new, and save any changes. Raises ``FrogError``."""
        directory = self.directory / launch_id[:_NAME_CHARS]
        with locked_directory(directory, "history of jobs", timeout_s, DeadlineExceeded):
            launch = HISTORY.read(directory / "runs.json") or Launch(id=launch_id)
            before = launch.model_dump_json()
            yield launch
            if launch.model_dump_json() != before:
                HISTORY.write(directory / "runs.json", launch)

    def withdraw(self, jobs: Sequence[Job]) -> list[Job]:
        """Record the stop of one launch's jobs whose keepers are offline, and return those jobs."""
        withdrawn = [job for job in jobs if job.absent_keeper and not job.has_ended and not job.mismatched]
        if not withdrawn or not self.launches(launch_id(withdrawn[0].info)):
            return []
        with self.edit(launch_id(withdrawn[0].info)) as launch:
            for job in withdrawn:
                if run := launch.runs.get(job.job_id):
                    run.is_withdrawn = True
        return withdrawn

    def log(self, info: JobStatus, machine: Machine) -> JobLog:
        """Return the copy of a run's log on one worker. Write to it only inside ``edit``."""
        return JobLog(self.directory_of(info, machine), lambda: None)

    def metrics(self, info: JobStatus, machine: Machine) -> JobMetrics:
        return read_metrics(self.directory_of(info, machine))

    def save_metrics(self, info: JobStatus, machine: Machine, metrics: JobMetrics) -> None:
        METRICS.write(self.directory_of(info, machine) / FILE_NAME, metrics)

    def directory_of(self, info: JobStatus, machine: Machine) -> Path:
        name = f"{info.id[:_NAME_CHARS]}-{machine.peer}"
        return self.directory / launch_id(info)[:_NAME_CHARS] / name

    def is_log_deleted(self, info: JobStatus, machine: Machine) -> bool:
        """Return whether ``prune`` has deleted a log, and it has not been copied again."""
        is_marked = (self.directory_of(info, machine) / _DELETED_MARK).exists()
        return is_marked and not self.log(info, machine).size

    def prune(self) -> None:
        """Delete the oldest launches and logs that exceed their limits. The newest launch stays whole."""
        runs = log_bytes = 0
        for position, launch in enumerate(self.launches()):
            runs += len({run.info.job_id for run in launch.runs.values()}) or 1
            excess = []
            for run in reversed(launch.runs.values()):
                size = sum(worker.log_bytes for worker in run.workers.values())
                log_bytes += size
                if size and log_bytes > MAX_LOG_BYTES:
                    excess.append(run.info.id)
            if position and runs > MAX_RUNS:
                files.remove_tree(self.directory / launch.id[:_NAME_CHARS])
            elif position and excess:
                with suppress(FrogError, OSError):  # the next launch tries again
                    self._delete_logs(launch.id, excess)

    def _delete_logs(self, launch_id: str, job_ids: list[str]) -> None:
        with self.edit(launch_id, timeout_s=0) as launch:
            for job_id in launch.runs.keys() & job_ids:
                for key, worker in launch.runs[job_id].workers.items():
                    directory = self.directory_of(worker.status, Machine(key, worker.name))
                    for path in list(directory.glob("output-*")):
                        files.remove(path)
                        (directory / _DELETED_MARK).touch()
                    worker.log_bytes = 0
