"""Makes a process that a launcher started look like a single process to the training frameworks.

Under `torchrun` or `frogzmq run`, a framework would create a process group of a fixed size and wrap the model
in DDP. A team needs neither, so the variables from which the frameworks detect a launcher are removed.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import MutableMapping

import torch
import torch.distributed as dist

from frogzmq.backend import lone_ranks
from frogzmq.devices.accelerator import unmasked_index
from frogzmq.errors import ConfigError
from frogzmq.fabric.config import GPU_INDICES_VARIABLE, auxiliary_environment, mutable_environment
from frogzmq.fabric.runtime.schedulers import slurm_task

_RANK_VARIABLES = ("RANK", "LOCAL_RANK", "GROUP_RANK", "NODE_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE")
DEVICE_COUNT_TIMEOUT_S = 120.0

_selected: torch.device | None = None
_local_processes = 1


def hide_launcher() -> None:
    """Remove the launcher's rank variables, and give this process the GPU of its local rank.

    The other GPUs are hidden, because the frameworks give a single process the first one. If they cannot be
    hidden, this process's GPU becomes the current device, and ``selected_device`` returns it. A script
    that has already created a process group uses DDP, so nothing is changed for it.

    Raises:
        ConfigError: If the GPUs cannot be counted.
    """
    global _local_processes
    env = mutable_environment()
    local_rank, _local_processes = _local_position()
    if dist.is_available() and dist.is_initialized() and dist.get_world_size() > 1:
        return
    if _local_processes > 1 and _selected is None:
        _use_one_device(env, local_rank)
    lone_ranks.hide_variables(_RANK_VARIABLES)


def _local_position() -> tuple[int, int]:
    """Return this process's local rank, and the number of local ranks. Slurm may have started a launcher."""
    env = lone_ranks.launcher_environment()
    if "LOCAL_RANK" in env:
        return int(env["LOCAL_RANK"]), int(env.get("LOCAL_WORLD_SIZE", "1"))
    task = slurm_task(env)
    return (0, 1) if task is None else (task.local_rank, task.local_tasks)


def selected_device() -> torch.device | None:
    """Return this member's GPU, if those of the other local members could not be hidden from it."""
    return _selected


def local_process_count() -> int:
    """Return the number of processes that the launcher has started on this machine, or 1 without one."""
    return _local_processes


def _use_one_device(env: MutableMapping[str, str], local_rank: int) -> None:
    global _selected
    accelerator = torch.accelerator.current_accelerator()
    if accelerator is None or (count := _count_devices(accelerator.type)) < 2:
        return
    device = torch.device(accelerator.type, local_rank % count)
    if _hide_other_devices(env, device):
        env[GPU_INDICES_VARIABLE] = unmasked_index(device)
    else:
        torch.get_device_module(device).set_device(device)
        _selected = device


def _hide_other_devices(env: MutableMapping[str, str], device: torch.device) -> bool:
    """Return whether the driver now has only this device. Otherwise, leave the environment as it was.

    A driver reads its variable once, when it starts. ``torch.cuda.is_available()`` is enough to start it, and
    neither ``is_initialized()`` nor ``device_count()`` shows that. Only the driver's own count does.
    """
    variables = _visibility_variables(device.type)
    count_in_driver = getattr(torch._C, f"_{device.type}_getDeviceCount", None)
    if not variables or count_in_driver is None:
        return False
    variable = variables[0]
    previous = env.get(variable)
    listed = next((env[name].split(",") for name in variables if env.get(name)), None)
    env[variable] = listed[device.index % len(listed)] if listed else str(device.index)
    if count_in_driver() < 2:
        return True
    if previous is None:
        del env[variable]
    else:
        env[variable] = previous
    return False


def _visibility_variables(kind: str) -> tuple[str, ...]:
    """Return the variables that limit the visible devices, in order of precedence."""
    if kind == "cuda" and torch.version.hip:
        return "HIP_VISIBLE_DEVICES", "CUDA_VISIBLE_DEVICES"
    return {"cuda": ("CUDA_VISIBLE_DEVICES",), "xpu": ("ZE_AFFINITY_MASK",)}.get(kind, ())


def _count_devices(kind: str) -> int:
    """Count without starting the driver. For ROCm and XPU, only another process is sure not to start it."""
    if kind != "xpu" and not torch.version.hip:
        return torch.accelerator.device_count()
    command = [sys.executable, "-c", f"import torch; print(torch.{kind}.device_count())"]
    try:
        output = subprocess.check_output(command, env=auxiliary_environment(), timeout=DEVICE_COUNT_TIMEOUT_S)
        return int(output.split()[-1])
    except subprocess.SubprocessError as error:
        raise ConfigError(
            f"Cannot count this machine's GPUs: {error} Check them with `frogzmq doctor --device`."
        ) from None


def reject_process_group(caller: str, module: str) -> None:
    """Raise ``ConfigError`` if the script or a framework has created a process group with several ranks."""
    if dist.is_available() and dist.is_initialized() and dist.get_world_size() > 1:
        raise ConfigError(
            f"{caller}: This process is already one of {dist.get_world_size()} ranks of a process group, "
            f"which a failure would end. Put `import {module}` at the top of the script, and do not call "
            "init_process_group()."
        )
