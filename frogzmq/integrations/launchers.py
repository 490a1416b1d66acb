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

from frogzmq.config import mutable_environment
from frogzmq.errors import ConfigError

_RANK_VARIABLES = ("RANK", "LOCAL_RANK", "GROUP_RANK", "NODE_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE")
DEVICE_COUNT_TIMEOUT_S = 120.0


def hide_launcher() -> None:
    """Remove the launcher's rank variables, and leave this process only the GPU of its local rank.

    Raises:
        ConfigError: If several processes share this machine's GPUs and their driver is already initialized.
    """
    env = mutable_environment()
    if "LOCAL_RANK" in env and int(env.get("LOCAL_WORLD_SIZE", "1")) > 1:
        _keep_one_device(env, int(env["LOCAL_RANK"]))
    for name in _RANK_VARIABLES:
        env.pop(name, None)


def _keep_one_device(env: MutableMapping[str, str], local_rank: int) -> None:
    """Hide the other devices, because the frameworks give a single process the first one."""
    accelerator = torch.accelerator.current_accelerator()
    if accelerator is None:
        return
    count = _count_xpus() if accelerator.type == "xpu" else torch.accelerator.device_count()
    if count < 2:
        return
    if accelerator.type == "xpu":
        variable = "ZE_AFFINITY_MASK"
    elif accelerator.type == "cuda":  # ROCm prefers its own variable, if that is set
        uses_hip = torch.version.hip and "HIP_VISIBLE_DEVICES" in env
        variable = "HIP_VISIBLE_DEVICES" if uses_hip else "CUDA_VISIBLE_DEVICES"
    else:  # no variable is known for this device type
        torch.accelerator.set_device_index(local_rank % count)
        return
    if torch.get_device_module(accelerator).is_initialized():
        raise ConfigError(
            f"Cannot give each process its own GPU, because {accelerator.type.upper()} is already "
            "initialized. Import the frogzmq integration at the top of the script."
        )
    visible = env[variable].split(",") if env.get(variable) else list(map(str, range(count)))
    env[variable] = visible[local_rank % min(count, len(visible))]


def _count_xpus() -> int:
    """Count in another process, because counting starts the driver, which reads its variable only once."""
    command = [sys.executable, "-c", "import torch; print(torch.xpu.device_count())"]
    try:
        return int(subprocess.check_output(command, timeout=DEVICE_COUNT_TIMEOUT_S).split()[-1])
    except subprocess.SubprocessError as error:
        raise ConfigError(
            f"Cannot count this machine's XPU devices: {error} Check them with `frogzmq doctor --device`."
        ) from None


def reject_process_group(caller: str, module: str) -> None:
    """Raise ``ConfigError`` if the script or a framework has created a process group with several ranks."""
    if dist.is_available() and dist.is_initialized() and dist.get_world_size() > 1:
        raise ConfigError(
            f"{caller}: This process is already one of {dist.get_world_size()} ranks of a process group, "
            f"which a failure would end. Put `import {module}` at the top of the script, and do not call "
            "init_process_group()."
        )
