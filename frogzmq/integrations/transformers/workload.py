"""Describes a Trainer's steps in the terms of a team: samples, micro-batches and their gradients."""

from __future__ import annotations

import math
from dataclasses import replace
from functools import cached_property
from typing import Any

from torch import nn
from torch.utils.data import BatchSampler
from transformers.trainer_utils import has_length

from frogzmq.integrations.loaders import take_apart
from frogzmq.integrations.options import TeamOptions
from frogzmq.integrations.transformers.checks import CALLER
from frogzmq.integrations.transformers.costs import sample_costs
from frogzmq.integrations.transformers.gradients import BatchGradients, StepGradients
from frogzmq.integrations.transformers.losses import Loss, describe_loss
from frogzmq.integrations.transformers.metrics import StepMetrics
from frogzmq.team.division import Division
from frogzmq.team.team import Team

ACCUMULATION = "gradient_accumulation_steps"
GLOBAL_BATCH = f"per_device_train_batch_size times {ACCUMULATION}"
# Arguments that change the result or the steps that members take together, and that the team cannot see.
_COMPARED_ARGUMENTS = (
    "max_grad_norm",
    "label_smoothing_factor",
    "eval_strategy",
    "eval_steps",
    "metric_for_best_model",
    "load_best_model_at_end",
)


class Workload:
    """The steps of a trainer. The batches of ``loader`` are the team's micro-batches.

    Attributes:
        data: The parts of the loader.
        passes: How often the stock Trainer calls ``training_step`` for one micro-batch.
        micro_batches: The number of micro-batches in a step.
    """

    def __init__(self, trainer: Any, loader: Any, options: TeamOptions, passes: int = 1) -> None:
        has_batch_sampler = type(getattr(loader, "batch_sampler", None)) is not BatchSampler
        max_batches = len(loader) if has_batch_sampler and has_length(loader) else math.inf
        self._trainer = trainer
        self._options = options
        self.data = take_apart(loader, CALLER, max_batches)
        self.passes = passes
        self.micro_batches: int = trainer.args.gradient_accumulation_steps // passes

    def announce(self) -> None:
        """Log what the user should know before training begins."""
        self._options.announce_batch(self.data, ACCUMULATION, self.micro_batches)

    def settings(self) -> dict[str, str]:
        """Return the values that must be equal on all members."""
        args = self._trainer.args
        settings = {name: str(getattr(args, name)) for name in _COMPARED_ARGUMENTS}
        if (batch_size := self.data.batch_size) is not None:
            # The team compares what follows from these too, but its messages would not name them.
            settings[GLOBAL_BATCH] = str(batch_size * self.micro_batches)
            if args.dataloader_drop_last:
                settings["per_device_train_batch_size with dataloader_drop_last"] = str(batch_size)
        return settings

    @cached_property
    def _loss(self) -> Loss:
        return describe_loss(self._trainer, self.data.options.get("collate_fn"))

    def division(self) -> Division:
        """Decide how the steps are divided."""
        costs = sample_costs(self.data.dataset, getattr(self._trainer.args, "max_length", None))
        return replace(self._options.division(self.data, ACCUMULATION, self._loss.reason), costs=costs)

    def gradients(self, model: nn.Module, team: Team, metrics: StepMetrics) -> StepGradients:
        return BatchGradients(self._trainer, model, team, metrics, self._loss)
