"""Follows the script through the batches of each step: ``accumulate``, ``backward`` and the optimizer."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from frogzmq.errors import ConfigError
from frogzmq.integrations.accelerate.parts import Parts
from frogzmq.integrations.changes import refusing_changes
from frogzmq.integrations.epochs import advance_scheduler
from frogzmq.integrations.loss_weights import scale_short_step
from frogzmq.team.batches import MicroBatches

ACCUMULATION_ADVICE = (
    "Members get different numbers of batches in a step. To accumulate gradients, pass "
    "gradient_accumulation_steps to TeamAccelerator, and train under `with accelerator.accumulate(model):`."
)
_UNSHARED_PROBLEM = (
    "changes during training, but the optimizer does not train it, so a member that joins or resumes would "
    "not get its weights. Pass it to accelerator.register_for_checkpointing() before the loop."
)


@dataclass
class Batch:
    """One iteration of the script's loop.

    Attributes:
        step: The micro-batches that it is one of, or None if it only stands in for an epoch that is skipped,
            or its step is undone.
        ends_step: Whether this is the last micro-batch of a step.
    """

    data: Any
    step: MicroBatches | None = None
    ends_step: bool = False
    had_accumulate: bool = False
    had_backward: bool = False
    had_optimizer_step: bool = False

    @property
    def is_placeholder(self) -> bool:
        return self.step is None


class Steps:
    """Turns the team's steps into batches, and runs their backward passes.

    Attributes:
        batch: The batch that the script is working on, or None outside the loop over the training loader.
        loss: The global loss of the latest step that this member took part in.
        has_result: Whether the current step has had its backward pass. Clear it before the team moves on.
        own_steps: How many steps the script has seen.
        own_batches: How many batches it has trained on, including placeholders.
        synced_schedulers: With DiLoCo, those that the loop steps, which are kept at the team's step.
    """

    def __init__(self, parts: Parts, accumulation_steps: int, uses_diloco: bool) -> None:
        self.team = parts.team
        self.parts = parts
        self.uses_diloco = uses_diloco
        self.has_result = False
        self._step = 0
        self.accumulation_steps = accumulation_steps
        self.batch: Batch | None = None
        self.loss: float | None = None
        self.own_steps = 0
        self.own_batches = 0
        self.synced_schedulers: set[Any] = set()
        parts.optimizer.register_step_pre_hook(self._before_optimizer_step)

    @property
    def completed(self) -> int:
        """The number of steps that the team has completed. A step counts from its last backward pass."""
        return self._step + 1 if self.has_result else self.team.step

    def advance_schedulers(self) -> None:
        for scheduler in self.synced_schedulers:
            advance_scheduler(scheduler, self.completed)

    def batches(self, micro_batches: MicroBatches) -> Iterator[Batch]:
        """Yield the batches of one step.

        The team's iterator is not exhausted. If the script skips the last batch, it does not run the
        optimizer either, so this member must skip the whole step.
        """
        self.has_result = False
        self.advance_schedulers()
        count = len(micro_batches)
        iterator = iter(micro_batches)
        batches = []
        unshared = {} if self.uses_diloco else self.parts.unshared
        with refusing_changes(unshared, self.own_steps + 1, _UNSHARED_PROBLEM):
            for index in range(count):
                batches.append(Batch(next(iterator), micro_batches, ends_step=index == count - 1))
                yield batches[-1]
                batches[-1].data = None
        self._check_step(batches)

    def _check_step(self, batches: list[Batch]) -> None:
        model = self.parts.model
        if not model.training and not any(batch.had_backward for batch in batches):
            raise ConfigError(
                "TeamAccelerator: The script iterated over the training loader in evaluation mode, without "
                "calling backward(). The first loader that is prepared is the training loader. To evaluate "
                "on it, put the whole loop under `with torch.no_grad():`."
            )
        kept_gradients = self.has_result and not batches[-1].had_optimizer_step
        gradients = (parameter.grad for parameter in model.parameters() if parameter.grad is not None)
        if kept_gradients and any(gradient.any() for gradient in gradients):
            raise ConfigError(
                "TeamAccelerator: The script called neither optimizer.step() nor optimizer.zero_grad() after "
                f"the last batch of step {self._step}. {ACCUMULATION_ADVICE}"
            )

    def backward(self, loss: Tensor, scaled: Tensor, weight: float | Tensor | None) -> None:
        """Run the backward pass. If it ends the step, overwrite the value of ``loss`` with the global one."""
        batch = self.batch
        if batch is None or batch.had_backward:
            raise ConfigError(
                "TeamAccelerator: Call backward() once for each batch, inside the loop over the training "
                "loader, which is the first loader that was prepared. Add up several losses, and do not "
                "fetch batches in advance."
            )
        if self.accumulation_steps > 1 and not batch.had_accumulate:
            raise ConfigError(
                f"TeamAccelerator: backward() was called outside accumulate(). {ACCUMULATION_ADVICE}"
            )
        batch.had_backward = True
        self.own_batches += 1
        if batch.step is None:
            return
        self._step = self.team.step
        if weight is None and batch.step.is_whole:  # as stock Accelerate weights them
            scale_short_step(scaled, batch.step, self.accumulation_steps)
            weight = 1.0
        self.team.backward(scaled, weight)
        if batch.step.loop.is_undone:
            batch.step = None
        elif batch.ends_step:
            loss.detach().fill_(self._end_step(batch.step))

    def _end_step(self, step: MicroBatches) -> float:
        """Record the step's result, and return its global loss."""
        team = self.team
        self.has_result = True
        self.own_steps += 1
        self.loss = team.metrics.get("loss", team.loss) if self.uses_diloco else team.loss
        batches = step.total if self.uses_diloco else step.count_consumed()
        self.parts.epoch_loss.add(team.epoch, self.loss, batches if step.is_whole else 1)
        return self.loss

    def _before_optimizer_step(self, *_: object) -> None:
        batch = self.batch
        if batch is None:
            return
        if not (batch.had_backward and batch.ends_step):
            raise ConfigError(
                "TeamAccelerator: optimizer.step() ran without the team's gradients. Use the optimizer that "
                "prepare() returned, and call accelerator.backward(loss) instead of loss.backward()."
            )
        batch.had_optimizer_step = True
