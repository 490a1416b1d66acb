"""Runs one step of a team through Lightning's own code for a training batch."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from frogzmq.integrations.lightning.checks import unsupported
from frogzmq.integrations.lightning.metrics import TrainingMetrics
from frogzmq.integrations.lightning.packages import overridden
from frogzmq.integrations.lightning.progress import Progress
from frogzmq.integrations.loss_weights import scale_short_step
from frogzmq.team.batches import MicroBatches
from frogzmq.team.team import Team

WEIGHT_KEY = "loss_weight"


class StepDiscarded(Exception):
    """The step has no result, because it is undone, or this member's state is about to be replaced."""


class _Fetcher:
    """Gives Lightning one batch, in place of its data fetcher."""

    done = False

    def __init__(self, batch: Any) -> None:
        self._batch = batch

    def __next__(self) -> tuple[Any, int, int]:
        return self._batch, 0, 0


class StepRunner:
    """Presents each micro-batch to Lightning as a batch, and accumulates until the member's last one.

    ``ends_epoch`` is called when the team's gradient has arrived, before Lightning runs the optimizer.
    """

    def __init__(
        self, trainer: Any, team: Team, progress: Progress, ends_epoch: Callable[[], bool], uses_diloco: bool
    ) -> None:
        self._trainer = trainer
        self._loop = trainer.fit_loop.epoch_loop
        self._team = team
        self._metrics = TrainingMetrics(trainer, team, progress, uses_diloco)
        self._ends_epoch = ends_epoch
        self._batches: Iterator[Any] = iter(())
        self._remaining = 0  # the micro-batches after the current one
        self._loss: Tensor | None = None
        self._weight: float | Tensor | None = None
        self._is_weighted = False  # whether the latest loss had a `loss_weight`
        self._accumulation: int = trainer.accumulate_grad_batches

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Take over the decisions that Lightning would derive from counting batches."""
        loop = self._loop
        with (
            overridden(
                loop,
                _should_accumulate=lambda: self._remaining > 0,
                _num_ready_batches_reached=lambda: loop.batch_progress.is_last_batch,
            ),
            overridden(loop.automatic_optimization, _make_zero_grad_fn=lambda *_: None),
        ):
            yield

    def run(self, step: MicroBatches, before_batch: Callable[[int], None]) -> None:
        """Train on a step's micro-batches. ``before_batch`` gets the number of those that follow."""
        if self._trainer.accumulate_grad_batches != self._accumulation:
            raise unsupported(
                "changing accumulate_grad_batches during fit()", "A team's batch size is constant."
            )
        self._step = step
        self._batches = iter(step)
        for self._remaining in reversed(range(len(step))):
            batch = next(self._batches)
            if batch is None:
                raise unsupported("None as a batch", "To skip a batch, return None from training_step().")
            before_batch(self._remaining)
            try:
                self._loop.advance(_Fetcher(batch))
            except StopIteration:
                raise unsupported(
                    "returning -1 from on_train_batch_start()",
                    "Use limit_train_batches, or set trainer.should_stop.",
                ) from None

    def zero_grad(self) -> None:
        """Clear the gradients. Lightning does so in the next step, when hooks must not change state."""
        optimization = self._loop.automatic_optimization
        optimizer = self._trainer.optimizers[0]
        optimization._on_before_zero_grad(optimizer)
        optimization._optimizer_zero_grad(self._loop.batch_idx, optimizer)

    def training_step(self, function: Callable[[], Any]) -> Any:
        with self._metrics.recording():
            output = function()
        self._loss = output.get("loss") if isinstance(output, Mapping) else output
        self._weight = output.get(WEIGHT_KEY) if isinstance(output, Mapping) else None
        # A member that skips its batch must still apply the team's gradient.
        return torch.zeros((), device=self._trainer.strategy.root_device) if output is None else output

    def backward(self, divided_loss: Tensor) -> Tensor:
        """Run the backward pass on the loss as it was before Lightning divided it for accumulation."""
        plugin = self._trainer.precision_plugin
        module = self._trainer.lightning_module
        loss, self._loss = self._loss, None
        if loss is not None:
            self._is_weighted = self._weight is not None
        is_stock = self._step.is_whole and not self._is_weighted
        self._metrics.send(None if is_stock else loss, self._weight)
        scaled = plugin.pre_backward(divided_loss if loss is None else loss, module)
        if is_stock:
            self._backward_as_stock(None if loss is None else scaled)
        elif loss is not None:
            self._team.backward(scaled, self._weight)
        if not self._remaining:
            next(self._batches, None)  # completes the step if the last micro-batch was skipped
            if not (self._team.global_indices or self._team.skipped_indices):
                raise StepDiscarded
            self._metrics.receive()
            self._loop.batch_progress.is_last_batch = self._ends_epoch()
        detached: Tensor = plugin.post_backward(scaled, module)
        return detached

    def _backward_as_stock(self, loss: Tensor | None) -> None:
        """Make the team's mean over batches equal their sum divided by ``accumulate_grad_batches``."""
        if loss is None:
            if self._step.total == 1:
                return
            # A skipped batch adds no gradient, but still counts in the divisor.
            loss = torch.zeros((), device=self._trainer.strategy.root_device, requires_grad=True)
        scale_short_step(loss, self._step, self._accumulation)
        self._team.backward(loss, 1.0)
