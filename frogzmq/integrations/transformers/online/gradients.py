"""Generates completions for a member's prompts, and computes their gradient with the stock trainer."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import ExitStack
from copy import copy, deepcopy
from typing import Any

import torch
from torch import Tensor

from frogzmq.integrations.attributes import replaced
from frogzmq.integrations.transformers.gradients import StepGradients
from frogzmq.integrations.transformers.online.reporting import (
    completion_totals,
    reset_completions,
    without_direct_tracking,
)
from frogzmq.integrations.transformers.online.rules import is_mean_over_tokens
from frogzmq.team.batches import MicroBatches

# The weight of completions that are all masked. With 0, the team would skip a step that has no others,
# whereas the stock optimizer still applies its momentum.
MIN_WEIGHT = 1e-6


class RolloutGradients(StepGradients):
    """Treats each micro-batch of prompts as a step of the stock trainer that has one generation batch."""

    def compute(self, step: MicroBatches) -> Iterator[None]:
        reset_completions(self._trainer, 0)  # in case this member is idle
        self._trainer._last_loaded_step = -1  # after a rollback, vLLM has other weights for the same step
        return super().compute(step)

    def _run(self, step: MicroBatches, index: int, inputs: Any) -> None:
        trainer = self._trainer
        rows = [deepcopy(prompt) for prompt in inputs for _ in range(getattr(trainer, "num_generations", 1))]
        # TRL cuts the rows into batches of equal size, and would drop a remainder.
        sizes = range(1, trainer.args.per_device_train_batch_size + 1)
        batch_size = max(size for size in sizes if len(rows) % size == 0)
        passes = len(rows) // batch_size
        trainer.current_gradient_accumulation_steps = passes

        def train(factor: float) -> Tensor:
            with self._team.no_sync():
                losses = [self._training_step(rows, None, factor) for _ in range(passes - 1)]
            return torch.stack([*losses, self._training_step(rows, None, factor)]).sum()

        with (
            replaced(
                trainer.args,
                per_device_train_batch_size=batch_size,
                gradient_accumulation_steps=passes,
                steps_per_generation=passes,
            ),
            # TRL adds this member's tokens to the state, while a joining member may be copying it.
            replaced(trainer, state=copy(trainer.state), _step=0, _buffered_inputs=None),
            without_direct_tracking(trainer),
            ExitStack() as generated,
        ):
            self._metrics.start_micro_batch(step, index, rows)
            weight = float(len(inputs))
            if is_mean_over_tokens(trainer) and not step.is_whole:
                scored = self._generate(rows)
                generated.enter_context(replaced(trainer, _generate_and_score_completions=lambda _: scored))
                weight = max(float(scored["num_items_in_batch"]), MIN_WEIGHT)
            step.loop.accumulate(train, weight, weight, self._is_stock)
            totals = {} if step.is_whole else completion_totals(trainer, len(rows))
            self._metrics.log_micro_batch(len(inputs), totals)
        self._end_micro_batch()

    def _generate(self, rows: list[Any]) -> Any:
        """Generate ahead of ``training_step``, because the number of tokens is the gradient's weight."""
        started_at = time.perf_counter()
        scored = self._trainer._generate_and_score_completions(rows)
        self._trainer._current_train_step_time = time.perf_counter() - started_at
        return scored
