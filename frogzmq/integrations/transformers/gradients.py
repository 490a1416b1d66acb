"""Computes a member's part of a step's gradient with the trainer's own ``training_step``.

A loss that is known to be a mean, and any loss in a batch that was split, is computed as if nothing were
accumulated, and the team weights it. Any other loss gets the inputs that it would get in a single process,
including the step's numbers of batches and labels, and the team adds up the gradients.
"""

from __future__ import annotations

import gc
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from frogzmq.errors import ConfigError
from frogzmq.integrations.attributes import replaced
from frogzmq.integrations.loss_weights import count_labels, has_loss_per_sample
from frogzmq.integrations.transformers.losses import (
    Loss,
    has_stock_code,
    is_overridden,
    is_summed,
    shifts_labels,
)
from frogzmq.integrations.transformers.metrics import StepMetrics
from frogzmq.team.batches import MicroBatches
from frogzmq.team.out_of_memory import is_out_of_memory
from frogzmq.team.team import Team


class StepGradients(ABC):
    """Runs the micro-batches of each step. ``model`` is the trainer's model as it is called."""

    def __init__(self, trainer: Any, model: nn.Module, team: Team, metrics: StepMetrics) -> None:
        self._trainer = trainer
        self._model = model
        self._team = team
        self._metrics = metrics
        self._has_own_step = is_overridden(trainer, "training_step")

    def compute(self, step: MicroBatches) -> Iterator[None]:
        """Leave the team's gradient in the model. Yields between two micro-batches."""
        trainer = self._trainer
        self._model.train()  # as training_step() does, which an idle member does not call
        if callable(getattr(trainer.optimizer, "train", None)):
            trainer.optimizer.train()
        index = 0
        for inputs in step:
            trainer.accelerator.sync_gradients = index == len(step) - 1
            if not self._try_to_run(step, index, inputs):
                gc.collect()  # reference cycles can keep the activations of the failed pass
                index = 0
                continue
            index += 1
            if index < len(step):
                yield
        trainer.accelerator.sync_gradients = True

    def _try_to_run(self, step: MicroBatches, index: int, inputs: Any) -> bool:
        """Return False if the GPU ran out of memory, and the step starts again in smaller micro-batches."""
        try:
            self._run(step, index, inputs)
        except RuntimeError as error:
            if is_out_of_memory(error) and step.loop.shrink_micro_batches():
                return False
            raise
        return True

    @property
    def _is_stock(self) -> bool:
        """Whether the program has no code that could read or change the gradients in ``training_step``."""
        return not self._has_own_step and has_stock_code(self._trainer.accelerator.backward)

    def _training_step(self, inputs: Any, items: Any, factor: float) -> Tensor:
        """Run ``training_step``, and multiply its gradients by ``factor``, which needs a stock step.

        They are sent early only if the program cannot change them later. Such a change could not be detected,
        because it may go through ``.grad.data``.
        """
        trainer, no_sync = self._trainer, self._team.no_sync()
        backward = trainer.accelerator.backward

        def scaled_backward(loss: Tensor, **options: Any) -> None:
            backward(loss * factor, **options)

        with ExitStack() as stack:
            if self._is_stock:
                stack.enter_context(replaced(trainer, compute_loss=no_sync(trainer.compute_loss)))
            else:
                stack.enter_context(no_sync)
            if factor != 1:
                stack.enter_context(replaced(trainer.accelerator, backward=scaled_backward))
            loss: Tensor = trainer.training_step(self._model, inputs, items)
        return loss

    @abstractmethod
    def _run(self, step: MicroBatches, index: int, inputs: Any) -> None:
        """Add the gradient of one micro-batch."""

    def _end_micro_batch(self) -> None:
        """Exchange the gradients if the micro-batch is the last one. This adds nothing to them."""
        self._team.backward(torch.zeros((), device=self._trainer.args.device), weight=0)


class BatchGradients(StepGradients):
    """Calls ``training_step`` once for each micro-batch."""

    def __init__(self, trainer: Any, model: nn.Module, team: Team, metrics: StepMetrics, loss: Loss) -> None:
        super().__init__(trainer, model, team, metrics)
        self._loss = loss
        self._is_per_sample = has_loss_per_sample(model)
        is_encoder_decoder = getattr(getattr(model, "config", None), "is_encoder_decoder", False)
        self._is_shifted = shifts_labels(trainer) and not is_encoder_decoder
        # Older releases of Transformers count an encoder-decoder's labels as if its loss shifted them. The
        # oldest ones count all labels of a causal model, although label smoothing skips the first ones.
        self._recounts_labels = is_encoder_decoder or trainer.label_smoother is not None
        counting_methods = ("get_batch_samples", "_get_num_items_in_batch")
        self._has_own_count = any(is_overridden(trainer, name) for name in counting_methods)

    def _run(self, step: MicroBatches, index: int, inputs: Any) -> None:
        if step.is_whole and not self._loss.is_mean:
            self._run_stock(step, index, inputs)
        else:
            self._run_mean(step, index, inputs)

    # ------------------------------------------------------------------------- as in a single process
    def _run_stock(self, step: MicroBatches, index: int, inputs: Any) -> None:
        trainer = self._trainer
        if index == 0:
            self._count_step(step, inputs)
        inputs = self._step_batches.pop(step.parts[index][0][0], inputs)
        trainer.current_gradient_accumulation_steps = self._batches
        self._metrics.start_micro_batch(step, index, inputs)
        training_step = partial(self._training_step, inputs, self._items)
        # If a member fails, the sum over the remaining batches is scaled up to that of a full step.
        self._accumulate(step, training_step, 1.0, self._batches)

    def _accumulate(
        self, step: MicroBatches, training_step: Callable[[float], Tensor], weight: float, unit: float
    ) -> None:
        """Let ``training_step`` run its own backward passes."""
        if weight:  # without labels, the mean is NaN
            step.loop.accumulate(training_step, weight, unit, self._is_stock)
        self._metrics.log_micro_batch(weight)
        self._end_micro_batch()

    def _count_step(self, step: MicroBatches, first: Any) -> None:
        """Count the batches and labels of the whole step. The labels need the other members' batches."""
        trainer = self._trainer
        self._step_batches: dict[int, Any] = {}  # by the position of their first samples
        self._batches = step.total
        if not self._has_own_count:
            self._items = self._count_items(first)
            if self._items is None or self._batches == 1:
                return
        loaded = step.loop.feed.load_step(first)
        batches, self._items = trainer.get_batch_samples(
            iter(loaded.values()), len(loaded), trainer.args.device
        )
        if len(batches) != len(loaded):
            raise ConfigError(
                f"{type(trainer).__name__}.get_batch_samples() returned {len(batches)} batches instead of "
                f"{len(loaded)}, so a team cannot divide them. Form the batches in the DataLoader."
            )
        self._batches = len(batches)
        self._step_batches = dict(zip(loaded, batches, strict=True))

    def _count_items(self, inputs: Any) -> Any:
        return self._trainer.get_batch_samples(iter([inputs]), 1, self._trainer.args.device)[1]

    # ------------------------------------------------------------------------------------- as a mean
    def _run_mean(self, step: MicroBatches, index: int, inputs: Any) -> None:
        trainer = self._trainer
        items = self._count_items(inputs)
        if items is not None and self._recounts_labels and not self._has_own_count:
            labels = count_labels(inputs, self._is_shifted)
            items = items if labels is None else labels.to(items.device)
        weight = self._weight(step, index, inputs, items)
        self._metrics.start_micro_batch(step, index, inputs)
        trainer.current_gradient_accumulation_steps = 1
        with replaced(trainer.args, gradient_accumulation_steps=1):  # a subclass may divide by either
            if self._has_own_step:
                self._accumulate(step, partial(self._training_step, inputs, items), weight, weight)
            else:
                with self._team_backward(weight, 1.0 if step.is_whole else weight):
                    trainer.training_step(self._model, inputs, items)

    def _weight(self, step: MicroBatches, index: int, inputs: Any, items: Any) -> float:
        """Return the number of terms that a micro-batch's loss is the mean of."""
        if step.is_whole and (items is None or not is_summed(self._trainer)):
            return 1.0
        if items is None:
            items = count_labels(inputs, self._is_shifted)
        is_per_sample = items is None or self._is_per_sample
        return float(step.sizes[index] if is_per_sample else items)

    def _team_backward(self, weight: float, metric_weight: float) -> AbstractContextManager[None]:
        """Let the team run the backward pass, so that it can send gradients meanwhile."""
        accelerator = self._trainer.accelerator

        def backward(loss: Tensor, **_: Any) -> None:
            self._metrics.log_micro_batch(metric_weight)
            scaled = loss if accelerator.scaler is None else accelerator.scaler.scale(loss)
            self._team.backward(scaled, weight)

        return replaced(accelerator, backward=backward)
