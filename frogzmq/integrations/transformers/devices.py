"""Makes ``TrainingArguments`` use only this member's GPU.

A single process would get ``cuda:0``, and ``DataParallel`` over all visible GPUs. ``prepare_trainer`` comes
too late to change that: the Trainer's constructor moves the model, and TRL's refuses ``DataParallel``.
"""

from __future__ import annotations

import logging
from functools import cache, cached_property
from typing import Any

import torch

from frogzmq.integrations.launchers import selected_device
from frogzmq.integrations.versions import require_attributes

logger = logging.getLogger(__name__)


def limit_arguments_to_one_gpu() -> None:
    """Change how all ``TrainingArguments`` that are created from now on choose their device."""
    from transformers import TrainingArguments  # only after the other GPUs have been hidden

    require_attributes("prepare_trainer()", "transformers", TrainingArguments, ["_setup_devices"])
    stock_setup = vars(TrainingArguments)["_setup_devices"].func

    def setup_devices(args: Any) -> torch.device:
        device: torch.device = stock_setup(args)
        if (own := selected_device()) is not None and own.type == device.type:
            torch.get_device_module(own).set_device(own)
            args._n_gpu = 1
            return own
        if args._n_gpu > 1:
            disable_data_parallel(args)
        return device

    replacement = cached_property(setup_devices)
    replacement.__set_name__(TrainingArguments, "_setup_devices")
    TrainingArguments._setup_devices = replacement


def disable_data_parallel(args: Any) -> None:
    """Keep the global batch independent of this machine's number of GPUs, and say how to use them all."""
    _warn_once(args._n_gpu)
    args._n_gpu = 1


@cache
def _warn_once(gpus: int) -> None:
    logger.warning(
        "This process sees %d GPUs, but it is one member of a team and does not use DataParallel. The global "
        "batch is per_device_train_batch_size times gradient_accumulation_steps, on any number of GPUs. To "
        "start one member for each GPU, use `frogzmq run --nnodes 1:8 --nproc-per-node %d SCRIPT`.",
        gpus,
        gpus,
    )
