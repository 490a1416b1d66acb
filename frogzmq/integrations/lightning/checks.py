"""Rejects the Lightning features that cannot work in a team, before the first step."""

from __future__ import annotations

import logging
from inspect import signature
from operator import attrgetter
from typing import Any

import torch
from torch.optim.lr_scheduler import LRScheduler

from frogzmq.base.advice import option
from frogzmq.errors import ConfigError
from frogzmq.integrations.lightning.packages import lookup, require
from frogzmq.team.state.preflight import schedulers_left_out

logger = logging.getLogger(__name__)

# What a team sets or reads, by the path from the Trainer. `overridden` checks the methods that it replaces.
_INTERNALS = {
    "_accelerator_connector": ("_layer_sync", "_cluster_environment_flag", "cluster_environment"),
    "_logger_connector": (
        "_first_loop_iter",
        "_callback_metrics",
        "_progress_bar_metrics",
        "_logged_metrics",
    ),
    "fit_loop": ("run", "_data_fetcher", "epoch_progress"),
    "fit_loop.epoch_loop": ("_batches_that_stepped", "_results", "batch_progress"),
    "fit_loop.epoch_loop.batch_progress": ("is_last_batch",),
}
_TUNER_ADVICE = "Run the tuner once without TeamStrategy, and put its result into the script."
_AVERAGE_ADVICE = (
    "A joining member would not get the average. Keep it in a submodule of the LightningModule, and update "
    "it in optimizer_step()."
)
_UNSUPPORTED_CALLBACKS = {
    "BatchSizeFinder": _TUNER_ADVICE,
    "LearningRateFinder": _TUNER_ADVICE,
    "GradientAccumulationScheduler": "A team's batch size is constant. Use accumulate_grad_batches.",
    "StochasticWeightAveraging": _AVERAGE_ADVICE,
    "WeightAveraging": _AVERAGE_ADVICE,
}


def unsupported(feature: str, advice: str) -> ConfigError:
    return ConfigError(f"{option('TeamStrategy')} does not support {feature}. {advice}")


def check_devices(devices: int, nodes: int) -> None:
    if devices > 1:
        raise unsupported(
            f"{devices} devices in one Trainer",
            "Pass devices=1, and start one member for each device with "
            f"`frogzmq run --nproc-per-node {devices}`.",
        )
    if nodes > 1:
        nnodes = option(f"TeamStrategy(nnodes={nodes})", f"--nnodes {nodes}")
        raise unsupported(f"num_nodes={nodes}", f"Remove it. To wait for that many machines, use {nnodes}.")


def check_trainer(trainer: Any) -> None:
    """Check the arguments of ``Trainer`` and ``fit``."""
    for path, names in _INTERNALS.items():
        require(attrgetter(path)(trainer), names)
    if trainer.ckpt_path is not None:
        resume = option('use TeamStrategy(checkpoint="DIRECTORY")', "repeat the command without that file")
        raise unsupported(
            "fit(ckpt_path=...), because such a file lacks the team's position in the data",
            f"To resume automatically, {resume}. To start a new run from the "
            "file's weights, create the module with load_from_checkpoint().",
        )
    if trainer.reload_dataloaders_every_n_epochs:
        raise unsupported(
            "reload_dataloaders_every_n_epochs", "Give the dataset or its sampler a set_epoch() method."
        )
    if trainer._val_check_time_interval is not None:
        raise unsupported(
            "a time as val_check_interval, because all members must validate after the same step",
            "Pass a number of batches or a fraction of an epoch.",
        )
    for name, advice in _UNSUPPORTED_CALLBACKS.items():
        if any(isinstance(callback, lookup(trainer, f"callbacks.{name}")) for callback in trainer.callbacks):
            raise unsupported(f"the callback {name}", advice)
    if type(trainer.precision_plugin).backward is not lookup(trainer, "plugins.Precision").backward:
        raise unsupported(
            f"the plugin {type(trainer.precision_plugin).__name__}, which overrides backward()",
            "Use pre_backward() and post_backward().",
        )
    if (environment := trainer._accelerator_connector._cluster_environment_flag) is not None:
        logger.warning(
            "TeamStrategy: The plugin %s has no effect. Members find each other by the name of their job, "
            "which TeamStrategy(job=...) sets.",
            type(environment).__name__,
        )


def check_module(module: Any) -> None:
    if not module.automatic_optimization:
        raise unsupported(
            "manual optimization",
            "Return the loss from training_step(), or write the loop yourself with frogzmq.Team.",
        )
    if lookup(module, "utilities.model_helpers.is_overridden")("backward", module):
        raise unsupported(
            "overriding LightningModule.backward()", "Use on_before_backward() and on_after_backward()."
        )
    if "dataloader_iter" in signature(module.training_step).parameters:
        raise unsupported("training_step(dataloader_iter)", "Use training_step(batch, batch_idx).")


def check_optimization(trainer: Any, uses_diloco: bool) -> None:
    """Check the result of ``configure_optimizers``. Lightning itself rejects several optimizers."""
    optimizer = trainer.optimizers[0]
    if isinstance(optimizer, lookup(trainer, "core.optimizer._MockOptimizer")):
        raise unsupported("training without an optimizer", "Return one from configure_optimizers().")
    if isinstance(optimizer, torch.optim.LBFGS):
        raise unsupported("LBFGS, which computes several gradients in a step", "Use another optimizer.")
    shared = [*trainer.callbacks, *(config.scheduler for config in trainer.lr_scheduler_configs)]
    if not uses_diloco and (left_out := schedulers_left_out(optimizer, shared)):
        raise unsupported(
            f"a {type(left_out[0]).__name__} that Lightning does not know, as a joining member would lack it",
            "Return it from configure_optimizers(), and let Lightning step it.",
        )
    for config in trainer.lr_scheduler_configs:
        if uses_diloco and not isinstance(config.scheduler, LRScheduler):
            raise unsupported(
                f"the scheduler {type(config.scheduler).__name__} with DiLoCo",
                "Use a scheduler from torch.optim.lr_scheduler.",
            )
