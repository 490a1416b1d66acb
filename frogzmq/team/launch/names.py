"""A team's name. The default joins the processes of one experiment, and separates it from others."""

from __future__ import annotations

import re
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from frogzmq.base.platform import processes
from frogzmq.fabric.client.jobs import SCRIPT_NAME_CHARS, fit_name
from frogzmq.fabric.client.launches import LaunchInfo
from frogzmq.fabric.client.recipes import experiment_arguments
from frogzmq.fabric.config import WORKER_JOB_VARIABLE, environment
from frogzmq.fabric.runtime.schedulers import SlurmTask, slurm_task
from frogzmq.team.launch.process import command_line, is_in_ray_worker
from frogzmq.team.schedule import name_of

DIGEST_CHARS = 6
_UUID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")


class TeamName(NamedTuple):
    """A team's name, which ``is_chosen`` if the user gave it with ``job=``, ``--job`` or ``--rdzv-id``."""

    text: str
    is_chosen: bool = False

    def slurm_scope(self, task: SlurmTask) -> str:
        """Return the job or array whose tasks may be in this team. Most arrays are sweeps, so they opt in."""
        return task.array if task.array and self.is_chosen else task.job


def team_name(job: object = None) -> TeamName:
    """Return the name of this process's team, given the ``job`` argument of ``Team``."""
    launch = LaunchInfo.inherited()
    if job := job or (launch and launch.job):
        return TeamName(str(job), is_chosen=True)
    env = environment()
    run_id = env.get("TORCHELASTIC_RUN_ID", "")
    if run_id and _was_typed(run_id, env):
        return TeamName(run_id, is_chosen=True)
    if run_id and _identifies_launch(run_id, launch, env):
        return TeamName(run_id)
    if (
        ray := ray_context()
    ) is not None:  # a placement group separates a Train run or Tune trial from others
        group = (ray.get_placement_group_id() or "")[:DIGEST_CHARS]
        return TeamName("-".join(filter(None, ["ray", ray.get_job_id(), group])))
    if (task := slurm_task(env)) is not None:
        return TeamName(f"{command_name()}-{task.label}")
    return TeamName(command_name())


def command_name() -> str:
    """Return the script's file name, followed by a digest of its arguments if it has any."""
    script = fit_name(Path(sys.argv[0]).name, SCRIPT_NAME_CHARS)
    arguments = experiment_arguments(command_line()[1:])
    return f"{script}-{name_of(arguments)[:DIGEST_CHARS]}" if arguments else script


def _was_typed(run_id: str, env: Mapping[str, str]) -> bool:
    option = re.compile(rf"(^|\0)--rdzv[-_]id[=\0]{re.escape(run_id)}(\0|$)")
    commands = ("\0".join(processes.command_line_of(pid)) for pid in processes.own_ancestors())
    return env.get("PET_RDZV_ID") == run_id or any(map(option.search, commands))


def _identifies_launch(run_id: str, launch: LaunchInfo | None, env: Mapping[str, str]) -> bool:
    """Return whether a name that the user has not typed is equal on all machines, and unique."""
    if launch is not None:  # a local launcher names any other job after its script alone
        return WORKER_JOB_VARIABLE in env or bool(launch.team_command)
    if env.get("FROGZMQ_STORE") or env.get(WORKER_JOB_VARIABLE):  # the launchers know the team by that name
        return True
    # Without --rdzv-id, torchrun uses a random UUID on one node, and otherwise "none".
    is_random = bool(_UUID.fullmatch(run_id)) and env.get("GROUP_WORLD_SIZE", "1") == "1"
    return run_id != "none" and not is_random


def ray_context() -> Any:
    """Return Ray's runtime context, or None unless this process is a Ray worker itself."""
    return sys.modules["ray"].get_runtime_context() if is_in_ray_worker() else None
