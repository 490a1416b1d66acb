"""What the tasks of one Slurm job or array share: an invitation in the home directory, and a launch ID."""

from __future__ import annotations

import os
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path

from frogzmq.base.files import write_atomic
from frogzmq.base.platform import files
from frogzmq.errors import ConfigError
from frogzmq.fabric.config import environment, xdg_dir
from frogzmq.fabric.keys.enrollment_directory import prepare_directory
from frogzmq.fabric.keys.invitations import make_invitation
from frogzmq.fabric.runtime.schedulers import BATCH_STEP, SlurmTask, slurm_task
from frogzmq.fabric.wire.messages.pairing import Enroll
from frogzmq.team.launch.names import TeamName, command_name
from frogzmq.team.schedule import name_of

INVITATION_LIFETIME_S = 365 * 86400.0
RETENTION_S = 7 * 86400.0  # of a job's directory, after its last member has left

_runs_by_directory: Counter[Path] = Counter()


def enrollment_of_job(task: SlurmTask, name: TeamName) -> Enroll:
    """Return an enrollment whose invitation the first task creates. Raises ``ConfigError`` if it cannot."""
    state = xdg_dir("XDG_STATE_HOME", ".local/state")
    if state is None:
        raise ConfigError("The home directory is not writable.")
    directory = state / "frogzmq" / "slurm" / f"{name.slurm_scope(task)}-{name_of(name.text)[:8]}"
    prepare_directory(directory)
    path = directory / "invitation"
    if not path.exists():
        text = make_invitation(time.time() + INVITATION_LIFETIME_S).encode()
        # Another task may be first.
        write_atomic(path, text, "invitation of the Slurm job", private=True, overwrite=False)
        _remove_unused(directory.parent)
    return Enroll(invitation_file=os.fspath(path), directory=os.fspath(directory))


def _remove_unused(parent: Path) -> None:
    for directory in parent.iterdir():
        with suppress(OSError):
            last_use = max(path.stat().st_mtime for path in [directory, *directory.iterdir()])
            if last_use < time.time() - RETENTION_S:
                files.remove_tree(directory)


def spans_array(name: TeamName) -> bool:
    """Return whether all tasks of a Slurm array are in this team, so that one may start after the end."""
    task = slurm_task(environment())
    return task is not None and bool(task.array) and name.is_chosen


def slurm_launch_id(name: TeamName, *more: object) -> str:
    """Return an ID that all tasks of one experiment share, also after a requeue. Empty outside Slurm."""
    task = slurm_task(environment())
    if task is None:
        return ""
    digest = name_of(name.text, "" if spans_array(name) else command_name(), *more)
    return f"slurm-{name.slurm_scope(task)}-{digest[:8]}"


def slurm_command_id(name: TeamName, launcher_id: str) -> str:
    """Tell apart the equal commands of one job, as in ``salloc``. Empty if Slurm may have repeated it."""
    env = environment()
    task = slurm_task(env)
    if task is None or spans_array(name) or env.get("SLURM_RESTART_COUNT", "0") != "0":
        return ""
    return launcher_id if task.step == BATCH_STEP else task.step


def next_slurm_name(name: TeamName, directory: Path) -> str:
    """Return a file name for the next training in ``directory``, as for each fold. Empty outside Slurm."""
    _runs_by_directory[directory] += 1
    return slurm_launch_id(name, _runs_by_directory[directory])
