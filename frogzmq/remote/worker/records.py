"""What a worker remembers about its jobs across restarts."""

from __future__ import annotations

import os
import shutil
import stat
from contextlib import suppress
from pathlib import Path
from typing import Literal

from pydantic import BaseModel, ValidationError

from frogzmq.errors import ConfigError
from frogzmq.files import write_atomic
from frogzmq.wire.launch import JobSpec, JobState, SealedOrder

MAX_PAST_JOBS = 4096
_RECORD = "job.json"


class JobRecord(BaseModel):
    """The file ``job.json`` in a job's directory. It is private, because ``spec`` may contain secrets."""

    format: Literal[1] = 1
    spec: JobSpec
    order: SealedOrder
    stop: SealedOrder | None = None
    launcher_name: str
    accepted_at: float  # Unix time
    starts: int = 0  # how often the processes have been started
    outcome: JobState | None = None
    reason: str = ""
    exit_code: int | None = None
    ended_at: float | None = None  # Unix time
    output_digest: str = ""

    @classmethod
    def load(cls, directory: Path) -> JobRecord | None:
        """Return None if the record is missing, damaged or of another format."""
        try:
            return cls.model_validate_json((directory / _RECORD).read_bytes())
        except (OSError, ValidationError):
            return None

    @staticmethod
    def exists(directory: Path) -> bool:
        return (directory / _RECORD).exists()

    @staticmethod
    def delete(directory: Path) -> None:
        (directory / _RECORD).unlink(missing_ok=True)

    def save(self, directory: Path) -> None:
        write_atomic(directory / _RECORD, self.model_dump_json(), "job's record", private=True)


class _PastJobsFile(BaseModel):
    format: Literal[1] = 1
    ids: list[str] = []


class PastJobs:
    """The ids of jobs that were pruned, or stopped before they arrived. Their orders cannot be replayed."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / "past-jobs.json"
        self._ids: list[str] = []
        with suppress(OSError, ValidationError):
            self._ids = _PastJobsFile.model_validate_json(self._path.read_bytes()).ids

    def __contains__(self, job_id: object) -> bool:
        return job_id in self._ids

    def add(self, job_id: str) -> None:
        if job_id not in self._ids:
            self._ids = [*self._ids, job_id][-MAX_PAST_JOBS:]
            with suppress(ConfigError):  # pruning must work on a full disk
                text = _PastJobsFile(ids=self._ids).model_dump_json()
                write_atomic(self._path, text, "list of past jobs", private=True)


def remove_tree(directory: Path) -> None:
    """Delete a directory as far as possible, including read-only entries. Links are not followed."""
    shutil.rmtree(directory, ignore_errors=True)
    if not directory.exists():
        return
    for parent, subdirectories, names in os.walk(directory):
        for name in (*subdirectories, *names):
            path = Path(parent, name)
            with suppress(OSError):
                if not path.is_symlink():
                    path.chmod(stat.S_IRWXU)
    shutil.rmtree(directory, ignore_errors=True)
