"""``--as-backend``: makes every process group a frogzmq group, whichever backend the program names."""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import cache, wraps
from inspect import signature
from typing import Any

from frogzmq.backend import NAME, lone_ranks
from frogzmq.backend.register import register
from frogzmq.integrations.programs import accelerate
from frogzmq.integrations.programs.best_model import patch_trainer
from frogzmq.integrations.programs.imports import Patch, replace_in_torch
from frogzmq.integrations.programs.refusals import refuse

# The options are the other backend's. With a device, torch would split groups in a way that only NCCL can.
_DROPPED_ARGUMENTS = ("pg_options", "backend_options", "device_id")


def _with_frogzmq(create: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a function that creates a process group."""

    @wraps(create)
    def create_with_frogzmq(*args: Any, **kwargs: Any) -> Any:
        arguments = signature(create).bind(*args, **kwargs).arguments
        if create.__name__ == "init_process_group":
            _check_position(arguments.get("rank", -1), arguments.get("world_size", -1))
        kept = {name: value for name, value in arguments.items() if name not in _DROPPED_ARGUMENTS}
        return create(**kept | {"backend": NAME})

    return create_with_frogzmq


def _check_position(rank: int, size: int) -> None:
    """Refuse a program that chooses its own ranks. The ROLE variables keep the launcher's values."""
    env = os.environ
    assigned = env["ROLE_RANK"], env["ROLE_WORLD_SIZE"]
    chosen = (
        str(rank) if rank >= 0 else env.get("RANK", assigned[0]),
        str(size) if size >= 0 else env.get("WORLD_SIZE", assigned[1]),
    )
    if chosen != assigned:
        refuse(
            f"This process is rank {assigned[0]} of {assigned[1]} in the job, but the program makes it rank "
            f"{chosen[0]} of {chosen[1]}. --as-backend needs a program that takes RANK and WORLD_SIZE from "
            "its launcher, as under torchrun. Start its processes with --nproc-per-node."
        )


def _refuse_lone_rank() -> None:
    if os.environ["ROLE_WORLD_SIZE"] != "1" and not lone_ranks.uses_process_group():
        refuse(
            "The program is about to update its model without a process group, so every rank would train "
            "alone. Turn on its distributed mode, as you would for torchrun. In Lightning, that is "
            "strategy='ddp' with this job's devices and num_nodes. With the Hugging Face Trainer or "
            "Lightning, you can use --team instead."
        )


def _patch_async_save(saver: Any) -> None:
    """Give a background save its own group. ``cpu:gloo,cuda:nccl`` would order its collectives separately."""
    dist, stock = saver.dist, saver.async_save

    @cache
    def copy_of(group: Any) -> Any:
        ranks = dist.get_process_group_ranks(group)
        return dist.new_group(ranks, use_local_synchronization=len(ranks) < dist.get_world_size())

    @wraps(stock)
    def async_save(*args: Any, **kwargs: Any) -> Any:
        if dist.is_initialized() and not kwargs.get("no_dist"):
            kwargs["process_group"] = copy_of(kwargs.get("process_group") or dist.group.WORLD)
        return stock(*args, **kwargs)

    saver.async_save = async_save


def _patch_torch(torch: Any) -> None:
    register()  # autoloading may be turned off
    replace_in_torch("init_process_group", _with_frogzmq)
    replace_in_torch("_new_group_with_tag", _with_frogzmq)
    lone_ranks.watch(_refuse_lone_rank)


PATCHES: dict[str, Patch] = {
    "torch": _patch_torch,
    "torch.distributed.checkpoint.state_dict_saver": _patch_async_save,
    "torch.distributed.launcher.api": accelerate.patch_torchrun,
    "accelerate.state": accelerate.patch_state,
    "accelerate.utils.launch": accelerate.patch_launchers,
    "transformers.trainer": patch_trainer,
}
