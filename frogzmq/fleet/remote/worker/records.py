"""What a worker remembers about its jobs across restarts."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Literal

from pydantic import BaseModel

from frogzmq.base.platform import files
from frogzmq.base.stored import StoredFormat
from frogzmq.base.types import PeerId
from frogzmq.errors import ConfigError
from frogzmq.fabric.keys.keys import peer_id_of
from frogzmq.fabric.wire.launch import JobMetrics, JobSpec, JobState, Results, SealedInstruction
from frogzmq.fabric.wire.runs import TrainingReport
from frogzmq.fleet.remote.snapshots import Snapshot

MAX_PAST_JOBS = 8192
HOME_RECORD = "home.json"
NAME_CHARS = 12  # of a job's id, in the name of its directory


def new_job_dir(jobs_dir: Path, job_id: str) -> Path:
    """Choose a job's directory. Its name is short, because Windows limits the length of paths.

    It is the whole id if another job has the short name, and for the jobs of earlier releases.
    """
    short = jobs_dir / job_id[:NAME_CHARS]
    return jobs_dir / job_id if JobRecord.exists(short) else short


def visible_arguments(spec: JobSpec, sealed: SealedInstruction, viewer: PeerId | None) -> list[str] | None:
    """Return a job's arguments, if the machine ``viewer`` has launched it or can read its instruction."""
    return spec.arguments if viewer in sealed.grants or viewer == peer_id_of(sealed.sender) else None


class JobRecord(BaseModel):
    """The file ``job.json`` in a job's directory. It is private, because ``spec`` may contain secrets."""

    format: Literal[1] = 1
    spec: JobSpec
    order: SealedInstruction
    stop: SealedInstruction | None = None
    launcher_name: str
    accepted_at: float  # Unix time
    starts: int = 0  # how often the processes have been started
    outcome: JobState | None = None
    reason: str = ""
    exit_code: int | None = None
    ended_at: float | None = None  # Unix time
    fetched: Results = Results.UNFETCHED  # applies only if the job has results
    other_files: str = ""  # a summary
    other_bytes: int = 0
    ran_alone: bool = False  # as in its ``JobStatus``
    follows: str = ""  # the directory's name of the earlier job whose fetched results it takes over
    results: Snapshot | None = None  # as they were last exported
    exported: list[str] = []  # the digests under which its files were added to the store
    devices: list[int] = []  # with ``spec.gpus``, the positions of its accelerators among the worker's
    started_at: float | None = None  # Unix time
    metrics: JobMetrics = JobMetrics()  # the latest values once it has ended, without their curves
    is_recorded: bool = False  # whether its launcher has stored its log
    error: str = ""  # the exception or signal that made the script fail
    are_other_files_fetched: bool = False  # by its launcher
    is_interrupted: bool = False  # by a pause or a restart of the worker
    resumes: str = ""  # the directory's name of the interrupted attempt whose output it starts with
    has_timed_out: bool = False
    is_superseded: bool = False  # by another attempt, whose results its launcher has
    training: TrainingReport | None = None  # once it has ended

    def forget_variables(self) -> None:
        """Remove the values of ``--env``, also from the instruction, which this machine could decrypt."""
        self.spec = self.spec.model_copy(update={"env": {}})
        self.order = self.order.emptied()

    @property
    def awaits_record(self) -> bool:
        """Whether its log has to stay. A queue can run many jobs before their launcher returns."""
        return (self.spec.keeps_log or self.spec.keeper is not None) and not self.is_recorded

    @property
    def has_unfetched_other_files(self) -> bool:
        return bool(self.other_files) and not self.are_other_files_fetched

    @classmethod
    def load(cls, directory: Path) -> JobRecord | None:
        """Return None if the record is missing, or after reporting that it is unreadable."""
        for outcome, path in _paths(directory).items():
            if record := _JOB.read_or_report(path):
                record.outcome = record.outcome or outcome
                return record
        return None

    @staticmethod
    def exists(directory: Path) -> bool:
        return any(path.exists() for path in _paths(directory).values())

    @staticmethod
    def delete(directory: Path) -> None:
        for path in reversed(_paths(directory).values()):
            files.remove(path)

    def save(self, directory: Path) -> None:
        """Raise ``ConfigError`` if the file cannot be written. The outcome is recorded even then."""
        paths = _paths(directory)
        try:
            _JOB.write(paths[None], self)
            if self.outcome is not None:  # a copy that was renamed below still has the variables
                with suppress(OSError):
                    files.remove(paths[self.outcome])
        except ConfigError:
            with suppress(OSError):  # renaming needs no space, and a job that has ended must never run again
                files.replace(paths[None], paths[self.outcome])
            raise


_JOB = StoredFormat(
    JobRecord,
    "record of a worker's job",
    remedy="Install that release, or copy the job's results from that directory.",
)


def _paths(directory: Path) -> dict[JobState | None, Path]:
    """Return the record's path, and the path that stands for each outcome. The first that exists counts."""
    renamed = [(state, directory / f"job-{state}.json") for state in JobState if state.is_final]
    return dict([(None, directory / "job.json"), *renamed])


class HomeRecord(BaseModel):
    """The digests of what a home was last given. Its files are verified before they are used."""

    format: Literal[1] = 1
    project: str = ""
    shares: dict[str, str] = {}  # by relative path

    @classmethod
    def load(cls, home: Path) -> HomeRecord:
        return _HOME.read_or_report(home / HOME_RECORD) or cls()

    def save(self, home: Path) -> None:
        _HOME.write(home / HOME_RECORD, self)


_HOME = StoredFormat(HomeRecord, "record of a project's home", remedy="The home is filled again.")


class _PastJobsFile(BaseModel):
    format: Literal[1] = 1
    ids: list[str] = []


_PAST_JOBS = StoredFormat(_PastJobsFile, "list of past jobs")


class PastJobs:
    """The ids of jobs that were pruned, or stopped before they arrived. They can never start again."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / "past-jobs.json"
        self._ids = dict.fromkeys((_PAST_JOBS.read(self._path) or _PastJobsFile()).ids)  # oldest first
        self._is_saved = True

    def __contains__(self, job_id: str) -> bool:
        # Of a job whose record is damaged, only the name of the directory is known.
        return job_id in self._ids or job_id[:NAME_CHARS] in self._ids

    def add(self, *job_ids: str) -> None:
        if new := [job_id for job_id in job_ids if job_id not in self._ids]:
            self._ids = dict.fromkeys([*self._ids, *new][-MAX_PAST_JOBS:])
            self._is_saved = False
        self.save()

    def save(self) -> bool:
        """Return whether the file is up to date. On a full disk, it may not be."""
        if not self._is_saved:
            with suppress(ConfigError):
                _PAST_JOBS.write(self._path, _PastJobsFile(ids=list(self._ids)))
                self._is_saved = True
        return self._is_saved
