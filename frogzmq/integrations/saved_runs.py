"""Finds the runs that a trainer's team has saved, including those of releases that used marker files."""

from __future__ import annotations

import glob
import os
import re
from contextlib import suppress
from pathlib import Path

from frogzmq.errors import ConfigError
from frogzmq.fabric.client.launches import LaunchInfo
from frogzmq.fabric.config import RESTARTED_VARIABLE, TRAINER_MARKER_PREFIX, WORKER_JOB_VARIABLE, environment
from frogzmq.fabric.store.checkpoints import CheckpointFiles
from frogzmq.fabric.wire.runs import CheckpointRecord, RunChoice
from frogzmq.team.schedule import name_of
from frogzmq.team.state.checkpoint.decision import Action, Default, SavedRun, decide
from frogzmq.team.state.checkpoint.resume import read_saved_run

_DATE_OR_TIME = re.compile(r"\d\d([-_:.]?\d\d){2}")
_COMMAND_DIRECTORY = re.compile(r"team_[0-9a-f]{12}")  # in `lightning_logs`


def read_run(path: Path, launch: LaunchInfo, slurm_name: str = "") -> SavedRun | None:
    """Describe the checkpoint in ``path``. Before release 0.12, marker files had what its record has now."""
    saved = read_saved_run(path)
    if saved is None or saved.record.number:
        return saved
    command = ""
    with suppress(OSError, ValueError):
        command = (path / "command").read_text().strip()[:64]
    is_own = _has_worker_marker(path.parent) or bool(slurm_name and (path / slurm_name).exists())
    record = CheckpointRecord(
        launch=launch.id if is_own else "",
        number=launch.number,
        command=command,
        is_finished=command == "finished",
    )
    return saved._replace(record=record)


def _has_worker_marker(root: Path) -> bool:
    job = environment().get(WORKER_JOB_VARIABLE)
    if not job or environment().get(RESTARTED_VARIABLE) != "1":
        return False
    names = (str(root), str(root).removeprefix(os.path.realpath(job)))
    return any(Path(job, TRAINER_MARKER_PREFIX + name_of(name)[:16]).exists() for name in names)


def locate_run(path: Path, launch: LaunchInfo) -> Path:
    """Return ``path``, unless the run to resume is in a directory that differs only by a date or time."""
    if CheckpointFiles(path).has_checkpoints():
        return path
    candidates = {}
    for other in find_with_any_date(path, launch):
        with suppress(OSError, ConfigError):  # it may be another user's
            saved = read_run(other, launch)
            if saved is not None and (saved.has_command_of(launch) or launch.choice is RunChoice.RESUME):
                saved_at = max(file.stat().st_mtime for file in CheckpointFiles(other).manifest_paths())
                candidates[saved.has_command_of(launch), saved_at, other] = saved
    if not candidates:
        return path
    newest = max(candidates)
    is_resumed = decide(launch, Default.SAME_COMMAND, candidates[newest]).action is Action.CONTINUE
    return newest[-1] if is_resumed else path


def find_with_any_date(path: Path, launch: LaunchInfo) -> list[Path]:
    """Return the existing paths that differ from ``path`` only by a date or time, in order of their names."""
    return sorted(map(Path, glob.glob(_pattern_for(path, Path(launch.directory)))))


def _pattern_for(path: Path, working_directory: Path) -> str:
    """Return a glob pattern for ``path`` with any date. The working directory and its parents stay."""
    pattern = Path()
    for parent in reversed(path.parents):
        name = glob.escape(parent.name or parent.anchor)
        if not working_directory.is_relative_to(parent):
            if _COMMAND_DIRECTORY.fullmatch(name):
                name = "team_*"
            elif _DATE_OR_TIME.search(name):
                name = re.sub(r"\d+", "[0-9]*", name)
        pattern /= name
    return os.fspath(pattern / path.name)
