"""A team's name. The default joins the processes of one experiment, and separates it from others."""

from __future__ import annotations

import re
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from frogzmq.base.platform import processes
from frogzmq.fabric.config import WORKER_JOB_VARIABLE, environment
from frogzmq.fabric.runtime.schedulers import SlurmTask, is_ray_worker, slurm_task
from frogzmq.team.schedule import name_of

DIGEST_CHARS = 6
_UUID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_LOCAL_RANK_ARGUMENT = re.compile(r"--local[-_]rank=\d+")  # torch.distributed.launch adds it


class TeamName(NamedTuple):
    """A team's name, which ``is_chosen`` if the user gave it with ``job=``, ``--job`` or ``--rdzv-id``."""

    text: str
    is_chosen: bool = False

    def slurm_scope(self, task: SlurmTask) -> str:
        """Return the job or array whose tasks may be in this team. Most arrays are sweeps, so they opt in."""
        return task.array if task.array and self.is_chosen else task.job


def team_name(job: object = None) -> TeamName:
    """Return the name of this process's team, given the ``job`` argument of ``Team``."""
    if job:
        return TeamName(str(job), is_chosen=True)
    env = environment()
    run_id = env.get("TORCHELASTIC_RUN_ID", "")
    if run_id and _was_typed(run_id, env):
        return TeamName(run_id, is_chosen=True)
    if run_id and not _is_made_up_by_torchrun(run_id, env):
        return TeamName(run_id)
    if is_ray_worker(env) and (ray_name := _ray_name()):
        return TeamName(ray_name)
    if (task := slurm_task(env)) is not None:
        return TeamName(f"{command_name()}-{task.label}")
    return TeamName(command_name() if run_id else Path(sys.argv[0]).name)


def command_name() -> str:
    """Return the script's file name, followed by a digest of its arguments if it has any."""
    script = Path(sys.argv[0]).name
    arguments = [word for word in sys.argv[1:] if not _LOCAL_RANK_ARGUMENT.fullmatch(word)]
    return f"{script}-{name_of(arguments)[:DIGEST_CHARS]}" if arguments else script


def _was_typed(run_id: str, env: Mapping[str, str]) -> bool:
    option = re.compile(rf"(^|\0)--(job|rdzv[-_]id)[=\0]{re.escape(run_id)}(\0|$)")
    commands = ("\0".join(processes.command_line_of(pid)) for pid in processes.own_ancestors())
    return env.get("PET_RDZV_ID") == run_id or any(map(option.search, commands))


def _is_made_up_by_torchrun(run_id: str, env: Mapping[str, str]) -> bool:
    # Without --rdzv-id, torchrun uses a random UUID on one node, and otherwise "none".
    if env.get("FROGZMQ_STORE") or env.get(WORKER_JOB_VARIABLE):  # the launchers know the team by that name
        return False
    return run_id == "none" or (bool(_UUID.fullmatch(run_id)) and env.get("GROUP_WORLD_SIZE", "1") == "1")


def _ray_name() -> str:
    """Name the driver's job, and the placement group that separates a Train run or Tune trial from others."""
    ray = sys.modules.get("ray")
    if ray is None or not ray.is_initialized():  # a task has started this process
        return ""
    context = ray.get_runtime_context()
    group = context.get_placement_group_id()
    return f"ray-{context.get_job_id()}-{group[:DIGEST_CHARS]}" if group else f"ray-{context.get_job_id()}"
