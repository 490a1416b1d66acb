"""Turns the flags of ``--team`` into the options of each training run that a program starts."""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Any

from torch import nn

from frogzmq.base.advice import option
from frogzmq.diloco import DiLoCo
from frogzmq.errors import ConfigError
from frogzmq.fabric.store.checkpoints import CHECKPOINT_DIRECTORY
from frogzmq.hooks import QuantizedState
from frogzmq.integrations.options import TeamOptions
from frogzmq.integrations.programs.hooks import Hooks
from frogzmq.integrations.run_directory import ProgramRun
from frogzmq.integrations.saved_runs import locate_run
from frogzmq.team.context import current_context
from frogzmq.team.launch.names import team_name
from frogzmq.team.launch.training import begin_training

logger = logging.getLogger(__name__)

_QUANTIZED_BITS = {"int8": 8, "fp4": 4}


def next_options(hooks: Hooks, model: nn.Module, program_directory: str) -> TeamOptions:
    """Return the options of the program's next training run. Exit if the previous one was stopped."""
    launch = begin_training(current_context().process, team_name())
    number = launch.number
    values: dict[str, Any] = {
        "whole_batches": hooks.whole_batches,
        "alone": hooks.alone,
        "follow": hooks.follow,
        "broadcast_buffers": hooks.broadcast_buffers,
        "config": {"number of the training run": number},
    }
    if hooks.exchange == "diloco":
        values["exchange"] = DiLoCo(model, every=hooks.sync_every)
    elif hooks.exchange == "bf16":
        values["exchange"] = "bf16"
    elif hooks.exchange in _QUANTIZED_BITS:
        values["exchange"] = QuantizedState(bits=_QUANTIZED_BITS[hooks.exchange])
    name = CHECKPOINT_DIRECTORY if number == 1 else f"{CHECKPOINT_DIRECTORY}-{number}"
    path = Path(hooks.checkpoint or program_directory, name).absolute()
    path = path if hooks.checkpoint else locate_run(path, launch)
    program_run = ProgramRun(path, hooks.seed or 0, hooks.checkpoint_interval)
    return TeamOptions(option("prepare_trainer()"), values, program_run)


def warn_about_own_team() -> None:
    logger.warning("The script sets up its team itself, so the flags of --team do not apply, except --seed.")


def prepare_training(hooks: Hooks, trainer: Any) -> None:
    """Make the next ``train()`` of a Hugging Face Trainer run in a team."""
    from frogzmq.integrations.transformers import prepare_trainer

    if not hasattr(trainer, "team_options"):
        prepare_trainer(trainer)
    elif trainer.team_options.program_run is None:
        warn_about_own_team()
        return
    if hooks.batches_per_step > 1:
        raise ConfigError(
            "--batches-per-step is only for Lightning programs, but this one uses the Hugging Face Trainer. "
            f"Leave it out, and multiply gradient_accumulation_steps by {hooks.batches_per_step}."
        )
    trainer.team_options = next_options(hooks, trainer.model, trainer.args.output_dir)
