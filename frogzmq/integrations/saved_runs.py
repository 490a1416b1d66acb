"""Finds the run of a program that makes a new output directory at each start."""

from __future__ import annotations

import glob
import os
import re
from contextlib import suppress
from pathlib import Path

from frogzmq.errors import ConfigError
from frogzmq.fabric.client.launches import LaunchInfo
from frogzmq.fabric.store.runs import list_runs
from frogzmq.fabric.wire.runs import RunChoice
from frogzmq.team.state.checkpoint.decision import is_from

_DATE_OR_TIME = re.compile(r"\d\d([-_:.]?\d\d){2}")
_COMMAND_DIRECTORY = re.compile(r"team_[0-9a-f]{12}")  # in `lightning_logs`


def locate_run(path: Path, launch: LaunchInfo) -> Path:
    """Return ``path``, unless this launch's run is in a directory that differs only by a date or time."""
    if list_runs(path):
        return path
    candidates = []
    for other in find_with_any_date(path, launch):
        with suppress(OSError, ConfigError):  # it may be another user's
            for run in list_runs(other):
                record = run.record
                has_command = {launch.command, launch.team_command} & {record.command, *record.commands}
                is_own = bool(has_command) and record.allows_seed(launch.seed)
                is_open = (is_own and not record.is_finished) or is_from(run, launch)
                if is_open or launch.choice is RunChoice.RESUME:
                    candidates.append((is_open, is_own, run.paths[0].stat().st_mtime, other))
    return max(candidates)[-1] if candidates else path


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
