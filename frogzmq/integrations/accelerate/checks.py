"""Refuses or warns about the settings of an ``Accelerator`` that a team cannot honor."""

from __future__ import annotations

import logging
from collections.abc import Sized
from functools import partial
from typing import Any

from torch import nn

from frogzmq.errors import ConfigError
from frogzmq.streaming.tensor import streams_of

logger = logging.getLogger(__name__)

_SHARDING_PLUGINS = (
    "deepspeed_plugin",
    "deepspeed_plugins",
    "fsdp_plugin",
    "megatron_lm_plugin",
    "torch_tp_plugin",
    "parallelism_config",
)


def check_arguments(arguments: dict[str, Any], limits: dict[str, int | None], uses_diloco: bool) -> None:
    for name in _SHARDING_PLUGINS:
        if arguments.get(name) is not None:
            raise ConfigError(
                f"TeamAccelerator: {name} is not supported, because every member holds the whole model. "
                "Remove that argument."
            )
    for name, limit in limits.items():
        if limit is not None and not (isinstance(limit, int) and limit >= 1):
            raise ConfigError(
                f"TeamAccelerator: {name}={limit!r} is not allowed. It must be an integer of at least 1."
            )
    if uses_diloco and not any(limits.values()):
        raise ConfigError(
            "TeamAccelerator: DiLoCo assigns batches in advance, so it must know where the run ends. Pass "
            "epochs=N, with the number of epochs in the script's loop, or steps=N."
        )


def reject_steps_across_epochs(accelerator: Any, loader: Any) -> None:
    batches = accelerator.gradient_accumulation_steps
    if batches == 1 or accelerator.gradient_state.sync_with_dataloader:
        return
    if not isinstance(loader.dataset, Sized) or len(loader) % batches:
        raise ConfigError(
            "TeamAccelerator: sync_with_dataloader=False lets a step span two epochs, but a team ends a step "
            "with each epoch. Remove that argument."
        )


def reject_streamed_export(model: nn.Module) -> None:
    if streams_of(model):
        raise ConfigError(
            "TeamAccelerator: save_model() writes the whole model, but this one streams its weights. Save "
            "only the adapter, with the PEFT model's save_pretrained(). To merge it into a full model, run "
            "`frogzmq model merge`."
        )


def warn_about_settings(accelerator: Any) -> None:
    """Warn about the settings that have no effect in a team."""
    warn = partial(logger.warning, "TeamAccelerator: %s has no effect. %s")
    if accelerator.use_stateful_dataloader:
        advice = 'To save the position in the training data, pass checkpoint="DIRECTORY".'
        warn("use_stateful_dataloader=True", advice)
    if str(getattr(accelerator.ddp_handler, "comm_hook", "no")) != "no":
        advice = "To compress the gradients, pass exchange=frogzmq.hooks.QuantizedState()."
        warn("The comm_hook of DistributedDataParallelKwargs", advice)
    if accelerator.init_handler is not None:
        advice = "There is no process group. To change how long members wait, pass timeout=SECONDS."
        warn("InitProcessGroupKwargs", advice)
    if set(accelerator.rng_types) - {"generator"}:
        warn("rng_types", "The team seeds the global generators itself, with other numbers for each batch.")
