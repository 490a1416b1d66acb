"""The runs in a checkpoint directory: the current one, and those that were set aside.

Each run that is set aside gets a numbered directory, which is a complete checkpoint directory. A launcher can
therefore leave its chunks behind, and a user can export or delete it. Unfinished runs are never deleted.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from filelock import FileLock, Timeout

from frogzmq.base.platform import files
from frogzmq.fabric.store.checkpoints import (
    CHECKPOINT_DIRECTORY,
    PREVIOUS_SUFFIX,
    CheckpointFiles,
    is_initial_state,
)
from frogzmq.fabric.wire.runs import CheckpointRecord
from frogzmq.fabric.wire.team import Position

SET_ASIDE_DIRECTORY = "set-aside"
_COMMAND_MARKER = "command"


class StoredRun(NamedTuple):
    """A run's manifests. ``position`` is that of the newest one, and is empty if all are damaged."""

    directory: Path
    paths: list[Path]
    position: Position

    @property
    def record(self) -> CheckpointRecord:
        return self.position.record or CheckpointRecord()

    @property
    def is_set_aside(self) -> bool:
        return self.directory.parent.name == SET_ASIDE_DIRECTORY

    def is_current_in(self, directory: Path) -> bool:
        return self.directory == directory and self.paths[0].suffix == ".json"


def set_aside_directories(directory: Path) -> list[Path]:
    """Return the directories of the runs that were set aside, latest first."""
    paths = [path for path in directory.glob(f"{SET_ASIDE_DIRECTORY}/*") if path.name.isdecimal()]
    return sorted(paths, key=lambda path: -int(path.name))


def list_runs(directory: Path) -> list[StoredRun]:
    """Return the runs, latest first. After an interrupted switch, a run can also have an older copy."""
    places = [(path, ".json") for path in (directory, *set_aside_directories(directory))]
    places.append((directory, PREVIOUS_SUFFIX))
    if directory.name.startswith(CHECKPOINT_DIRECTORY):  # release 0.13 has renamed a trainer's directory
        places.append((directory.with_name(directory.name + PREVIOUS_SUFFIX), ".json"))
    runs = []
    for path, suffix in places:
        source = CheckpointFiles(path)
        if not source.has_checkpoints(suffix):
            continue
        if paths := [path for path in source.manifest_paths(suffix) if not is_initial_state(path)]:
            saved = [item.manifest.position for item in source.saved(suffix) if item.path in paths]
            runs.append(StoredRun(path, paths, _with_marker(saved[0], path) if saved else Position()))
    return runs


def _with_marker(position: Position, directory: Path) -> Position:
    """Add the record that releases before 0.12 kept in a file."""
    if position.record is None:
        with suppress(OSError, ValueError):
            command = (directory / _COMMAND_MARKER).read_text().strip()[:64]
            record = CheckpointRecord(command=command, is_finished=command == "finished")
            return position.model_copy(update={"record": record})
    return position


def without_copies(runs: list[StoredRun]) -> list[StoredRun]:
    """Leave out the older copies of each run."""
    latest: dict[object, StoredRun] = {}
    for run in runs:
        setup = run.position.setup
        latest.setdefault(setup.run_id if setup and setup.run_id else run.paths[0], run)
    return list(latest.values())


def switch_run(
    directory: Path, runs: list[StoredRun], current: StoredRun | None, is_over: Callable[[StoredRun], bool]
) -> list[tuple[StoredRun, Path]]:
    """Set aside all ``runs`` but ``current``, which is restored. Use this within ``editing``.

    The runs that are over replace the finished ones that were set aside before. Those stay if a finished run
    is being extended, because the script's later folds will be extended too.

    Returns:
        The runs that were moved aside or are now over, and their directories.
    """
    distinct = without_copies(runs)
    number = max((int(path.name) for path in set_aside_directories(directory)), default=0)
    for run in runs:
        if run not in distinct:
            _remove(run, directory)
    changed = []
    for run in reversed(distinct):
        if run == current or (run.is_set_aside and run.record.is_finished == is_over(run)):
            continue
        target = run.directory
        if not run.is_set_aside:
            number += 1
            target = directory / SET_ASIDE_DIRECTORY / str(number)
            _move(run, target, directory)
        if is_over(run):
            CheckpointFiles(target).mark_finished()
        changed.append((run, target))
    if current is not None and not current.is_current_in(directory):
        _move(current, directory, directory)
    is_extending = current is not None and current.record.is_finished
    if not is_extending and any(is_over(run) for run, _ in changed):
        for run in distinct:
            if run.is_set_aside and run.record.is_finished:
                _remove(run, directory)
    return changed


def _move(run: StoredRun, target: Path, directory: Path) -> None:
    CheckpointFiles(target).copy_from(CheckpointFiles(run.directory), run.paths)
    if (run.directory / _COMMAND_MARKER).exists():
        files.replace(run.directory / _COMMAND_MARKER, target / _COMMAND_MARKER)
    _remove(run, directory)


def _remove(run: StoredRun, directory: Path) -> None:
    """Delete a run. The chunks in ``directory`` itself are pruned by the next save."""
    for path in reversed(run.paths):  # a crash leaves the newest one
        files.remove(path)
    if run.directory != directory:
        files.remove_tree(run.directory)


def finishing_marker(directory: Path, step: int) -> Path:
    """Return the file that exists until the leader's code after its loop has succeeded."""
    return directory / f"step-{step:012}.finishing"


def finish_run(directory: Path, step: int, run_id: str, *, is_leader: bool) -> None:
    """Record that a member's program has ended well, unless that of a leader with this directory has not."""
    if not directory.is_dir():
        return
    with CheckpointFiles(directory).editing():
        if is_leader:
            files.remove(finishing_marker(directory, step))
        if finishing_marker(directory, step).exists():
            return
        for run in list_runs(directory):
            if (run.position.run_id, run.position.step) == (run_id, step):
                CheckpointFiles(run.directory).mark_finished()


class RunLock:
    """Shows other processes that a member of the ``team`` is using the directory."""

    def __init__(self, directory: Path, team: str) -> None:
        path = directory / f"_run-{team}-{secrets.token_hex(4)}.lock"
        self._lock = FileLock(path, thread_local=False)

    def acquire(self) -> None:
        with suppress(OSError, NotImplementedError):  # checkpoints also work without file locks
            self._lock.acquire(blocking=False)

    def release(self) -> None:
        self._lock.release(force=True)
        with suppress(OSError):
            files.remove(Path(self._lock.lock_file))


def teams_using(directory: Path) -> set[str]:
    """Return the teams whose members hold a ``RunLock``, and delete the locks of those that were killed."""
    teams = set()
    for path in directory.glob("_run-*-*.lock"):
        with suppress(OSError, NotImplementedError):
            try:
                FileLock(path).acquire(blocking=False).lock.release()
                files.remove(path)
            except Timeout:
                teams.add(path.name.split("-")[1])
    return teams
