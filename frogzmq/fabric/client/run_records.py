"""The records of the runs that were started on this machine without a worker. They outlast the peer.

Each local ``frogzmq run``, and each member of a team without a launcher, has a directory in ``runs/`` in the
peer's state directory. It holds a ``RunRecord`` and the file of ``job_metrics``. Both are private, because
arguments and exceptions may contain secrets.
"""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Literal

from pydantic import BaseModel, ConfigDict

from frogzmq.base.platform import files, processes
from frogzmq.base.stored import StoredFormat, UnreadableFile
from frogzmq.errors import FrogError
from frogzmq.fabric.config import locate_runtime_dir, state_dir
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.launch import JobState
from frogzmq.fabric.wire.reports import printable

FILE_NAME = "record.json"
MAX_RECORDS = 500
MAX_ARGUMENTS = 200
TEXT_CHARS = 1000  # of an argument or an exception
LEFT_EARLY = "It left its training loop before the end, as after a signal, `break` or a caught exception."


class RunRecord(BaseModel):
    """One process's part in a run."""

    model_config = ConfigDict(frozen=True, defer_build=True)

    format: Literal[1] = 1
    name: str  # as the user typed it
    job: str  # the name under which the peers know it
    script: str
    arguments: list[str]
    process: tuple[str, int, int]  # as returned by ``_identify``
    started_at: float
    ended_at: float | None = None
    state: JobState = JobState.RUNNING
    detail: str = ""  # why it has failed or was stopped
    error: str = ""  # the exception

    @property
    def is_running(self) -> bool:
        """Whether it has not ended. A process that was killed cannot update ``state``."""
        return not self.state.is_final and _identify(self.process[1]) == self.process


_RECORD = StoredFormat(RunRecord, "record of a local run")


def _identify(pid: int) -> tuple[str, int, int]:
    """Identify a process, also after its pid has been reused."""
    return processes.kernel_id(), pid, processes.start_ticks(pid)


def record_directories(runtime: Path | None) -> list[Path]:
    """Return the directories of the records, oldest first."""
    return sorted(_root(runtime).glob("*-*"), key=os.fspath)


def _root(runtime: Path | None) -> Path:
    return state_dir(locate_runtime_dir(explicit=runtime)[0]) / "runs"


def read_record(directory: Path) -> RunRecord:
    """Raises ``UnreadableFile``, or ``FileNotFoundError`` while the record is being created or deleted."""
    if record := _RECORD.read(directory / FILE_NAME):
        return record
    raise FileNotFoundError(directory / FILE_NAME)


class OpenRecord:
    """The record of this process. A run continues without it if it cannot be written."""

    def __init__(self, runtime: Path | None, name: str, job: str, command: Sequence[str]) -> None:
        script, *arguments = map(_storable, command[: 1 + MAX_ARGUMENTS])
        self.directory = _root(runtime) / f"{time.time_ns():016x}-{os.getpid()}"
        self._record = RunRecord(
            name=_storable(name),
            job=job,
            script=script,
            arguments=arguments,
            process=_identify(os.getpid()),
            started_at=time.time(),
        )
        self._write()
        for directory in record_directories(runtime)[:-MAX_RECORDS]:
            _remove_unless_running(directory)

    def end(self, state: JobState, detail: str = "", error: str = "") -> None:
        """Record the outcome. A later call replaces it."""
        if os.getpid() == self._record.process[1]:  # and not in a forked child
            outcome = {"state": state, "detail": _storable(detail), "error": _storable(error)}
            self._record = self._record.model_copy(update={"ended_at": time.time(), **outcome})
            self._write()

    def _write(self) -> None:
        with suppress(FrogError, OSError):
            files.make_private_dir(self.directory)
            _RECORD.write(self.directory / FILE_NAME, self._record)


def _remove_unless_running(directory: Path) -> None:
    with suppress(UnreadableFile):  # the list of runs reports it
        record = _RECORD.read(directory / FILE_NAME)
        if record is None or not record.is_running:
            files.remove_tree(directory)


def _storable(text: str) -> str:
    return printable(limits.clip(text, TEXT_CHARS))
