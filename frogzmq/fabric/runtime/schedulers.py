"""What the environment variables of Slurm, Ray and Kubernetes say about a process."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass

BATCH_STEP = "batch"
_TASK_COUNTS = re.compile(r"(\d+)(?:\(x(\d+)\))?")  # one item of a list such as "2(x3),1"


@dataclass(frozen=True)
class SlurmTask:
    """A process in a Slurm job.

    Attributes:
        job: The job's ID. It stays the same after a requeue, and each task of an array has its own.
        step: The number of the ``srun`` command, or ``BATCH_STEP`` outside of one.
        array: The ID of the whole array, or an empty string.
        label: The job as ``squeue`` shows it, such as ``71`` or ``68_3``.
        nodes: The number of nodes in the step.
        local_rank: The task's number among those of the step on this node.
        local_tasks: The number of those tasks.
    """

    job: str
    step: str
    array: str
    label: str
    nodes: int
    local_rank: int
    local_tasks: int

    def outlives(self, other: SlurmTask) -> bool:
        """Whether Slurm lets this task's processes run until ``other`` has ended."""
        return self.job == other.job and self.step in (other.step, BATCH_STEP)


def slurm_task(env: Mapping[str, str]) -> SlurmTask | None:
    """Describe the process that has this environment. Return None if Slurm has not started it."""

    def number(name: str, default: str = "") -> str:
        return env[name] if env.get(name, "").isdecimal() else default

    job, array = number("SLURM_JOB_ID"), number("SLURM_ARRAY_JOB_ID")
    if not job:
        return None
    tasks_by_node: list[int] = []
    for tasks, repeats in _TASK_COUNTS.findall(env.get("SLURM_STEP_TASKS_PER_NODE", "")):
        tasks_by_node += [int(tasks)] * int(repeats or 1)
    node = int(number("SLURM_NODEID", "0"))
    return SlurmTask(
        job=job,
        step=number("SLURM_STEP_ID", BATCH_STEP),
        array=array,
        label=f"{array}_{number('SLURM_ARRAY_TASK_ID')}" if array else job,
        nodes=int(number("SLURM_STEP_NUM_NODES", "1")),
        local_rank=int(number("SLURM_LOCALID", "0")),
        local_tasks=tasks_by_node[node] if node < len(tasks_by_node) else 1,
    )


def is_ray_worker(env: Mapping[str, str]) -> bool:
    return "RAY_RAYLET_PID" in env


def peer_scope(env: Mapping[str, str]) -> str:
    """Name the processes of this node that share a peer with a temporary key, or return an empty string.

    Slurm kills all processes of a step that has ended, so each step needs its own peer. The nodes of any
    scheduler may share a home directory and a machine ID, and with those the default key.
    """
    task = slurm_task(env)
    if task is not None:
        return f"slurm-{task.job}.{task.step}"
    is_launched_pod = "KUBERNETES_SERVICE_HOST" in env and "MASTER_ADDR" in env
    has_invitation = env.get("FROGZMQ_INVITATION") or env.get("FROGZMQ_INVITATION_FILE")
    return "node" if is_ray_worker(env) or is_launched_pod or has_invitation else ""
