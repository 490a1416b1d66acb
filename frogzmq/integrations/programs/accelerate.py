"""``--as-backend``: makes Accelerate use the job's ranks and devices, with the rest of its configuration."""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Callable, Sequence
from functools import cache, partial, wraps
from pathlib import Path
from typing import Any, NoReturn

from frogzmq.integrations.programs.refusals import refuse_torchrun

logger = logging.getLogger(__name__)


@cache
def _warn_once(text: str) -> None:
    if os.environ["ROLE_RANK"] == "0":
        logger.warning("frogzmq: Warning: %s", text)


def _only_launches() -> bool:
    """Return whether this program has nothing left to do after a launch, so its script can replace it."""
    program = sys.modules["__main__"].__package__ or Path(sys.argv[0]).stem
    return program in ("accelerate", "accelerate-launch", "accelerate.commands", "trl")


def _check_size(requested: int) -> None:
    size = int(os.environ["ROLE_WORLD_SIZE"])
    if requested not in (1, size):
        _warn_once(
            f"The program's launcher would start {requested} processes, but this job has {size}. To change "
            "that, pass --nproc-per-node to `frogzmq run`."
        )


def _prepare_one_process(prepare: Callable[[Any], Any], args: Any) -> Any:
    from frogzmq.base.platform.children import replace_process  # too slow for the start of every interpreter

    _check_size(args.num_processes)
    args.num_processes = args.num_machines = 1
    args.gpu_ids = "all"
    args.main_process_port = 0  # any free port, which stays unused
    args.mpirun_hostfile = None
    prepared = prepare(args)
    if prepare.__name__ == "prepare_simple_launcher_cmd_env" and _only_launches():
        replace_process(*prepared)  # the other launchers continue to torchrun
    return prepared


def patch_launchers(module: Any) -> None:
    for name in ("prepare_simple_launcher_cmd_env", "prepare_multi_gpu_env", "prepare_deepspeed_cmd_env"):
        setattr(module, name, partial(_prepare_one_process, getattr(module, name)))


def patch_torchrun(module: Any) -> None:
    """Become the command that Accelerate or TRL gives to torchrun, because this process already is a rank."""
    from frogzmq.base.platform.children import replace_process

    refuse_torchrun(module)
    refuse_launch = module.launch_agent

    def launch_agent(config: Any, entrypoint: Any, args: Sequence[Any], *_: Any, **__: Any) -> NoReturn:
        if callable(entrypoint) or not _only_launches():
            refuse_launch(config, entrypoint, args)
        _check_size(config.max_nodes * config.nproc_per_node)
        replace_process([entrypoint, *args], os.environ)

    module.launch_agent = launch_agent


def patch_state(module: Any) -> None:
    """Select the CPU if there is no GPU, or Accelerate would ignore the launcher. Report ignored sharding."""
    if module.torch.accelerator.device_count() == 0:
        os.environ["ACCELERATE_USE_CPU"] = "true"
        os.environ.pop("FSDP_CPU_RAM_EFFICIENT_LOADING", None)  # it leaves weights for FSDP to fill in
    stock_init = module.AcceleratorState.__init__

    @wraps(stock_init)
    def init(state: Any, *args: Any, **kwargs: Any) -> None:
        stock_init(state, *args, **kwargs)
        for name in ("FSDP", "DeepSpeed"):
            is_requested = module.parse_flag_from_env(f"ACCELERATE_USE_{name.upper()}")
            if is_requested and state.distributed_type == "MULTI_CPU":
                _warn_once(f"Accelerate ignores {name} on CPUs, so every rank holds the whole model.")

    module.AcceleratorState.__init__ = init
