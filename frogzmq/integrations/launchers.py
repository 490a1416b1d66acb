"""Makes a process that a launcher started look like a single process to the training frameworks.

Under `torchrun` or `frogzmq run`, a framework would create a process group of a fixed size and wrap the model
in DDP. A team needs neither, so the variables from which the frameworks detect a launcher are removed.
"""

from __future__ import annotations

import torch
import torch.distributed as dist

from frogzmq.config import mutable_environment
from frogzmq.errors import ConfigError

_RANK_VARIABLES = ("RANK", "LOCAL_RANK", "GROUP_RANK", "NODE_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE")


def hide_launcher() -> None:
    """Remove the launcher's rank variables, and leave this process only the GPU of its local rank.

    Raises:
        ConfigError: If several processes share this machine's GPUs and CUDA is already initialized.
    """
    env = mutable_environment()
    gpus = torch.cuda.device_count() if "LOCAL_RANK" in env else 0
    if gpus > 1 and int(env.get("LOCAL_WORLD_SIZE", "1")) > 1:
        if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
            raise ConfigError(
                "Cannot give each process its own GPU, because CUDA is already initialized. Import the "
                "frogzmq integration at the top of the script."
            )
        visible = env.get("CUDA_VISIBLE_DEVICES", ",".join(map(str, range(gpus)))).split(",")
        env["CUDA_VISIBLE_DEVICES"] = visible[int(env["LOCAL_RANK"]) % gpus]
    for name in _RANK_VARIABLES:
        env.pop(name, None)


def reject_process_group(caller: str, module: str) -> None:
    """Raise ``ConfigError`` if the script or a framework has created a process group with several ranks."""
    if dist.is_available() and dist.is_initialized() and dist.get_world_size() > 1:
        raise ConfigError(
            f"{caller}: This process is already one of {dist.get_world_size()} ranks of a process group, "
            f"which a failure would end. Put `import {module}` at the top of the script, and do not call "
            "init_process_group()."
        )
