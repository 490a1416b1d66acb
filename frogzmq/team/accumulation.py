"""Tracks the weight and the loss of the gradient that a member accumulates for one step."""

from __future__ import annotations

import math
from collections.abc import Callable
from itertools import islice

import torch
from torch import Tensor, nn

from frogzmq.devices.packing import multiply_all
from frogzmq.errors import ConfigError
from frogzmq.fabric.wire.team import LossForm, Weighting
from frogzmq.team.losses import Reading
from frogzmq.team.schedule import Spans, count, union


def scale_gradients(model: nn.Module, factor: float) -> None:
    if factor != 1:
        multiply_all([weight.grad for weight in model.parameters() if weight.grad is not None], factor)


class Accumulator:
    """Sums the gradients of a batch's parts (its micro-batches), each weighted by its samples or tokens.

    The total weight is known only after the last part. Until then, ``.grad`` holds the weighted sum divided
    by ``unit``. For a batch with one backward pass, ``unit`` is its weight, so ``.grad`` is not rescaled.

    Under autocast, a float32 gradient ends in zero bits, which need not be sent. Multiplying it by anything
    but a power of two would fill them. If there is a ``sent_unit``, the losses are therefore scaled so that
    ``unit`` is that times a power of two.

    Attributes:
        sent_unit: Returns the unit in which the gradient will be sent. None if its bits do not matter.
        weight: The total weight so far. Until ``settle``, it has upper bounds for the weights on a device.
        is_weighted: Whether the script has passed the weights.
        forms: Those of the losses that have been read. It is complete after ``settle``.
        skipped: The samples of the parts that had no backward pass.
        passes: The number of backward passes so far, and ``part_passes`` that of the current part.
        is_complete: Whether the gradient has been handed to the optimizer.
    """

    def __init__(self, model: nn.Module, samples: int, weight_per_sample: float) -> None:
        self._model = model
        self._samples = samples
        self._weight_per_sample = weight_per_sample  # an estimate
        self.sent_unit: Callable[[], float] | None = None
        self.reset()

    def reset(self) -> None:
        """Forget all parts. The caller clears the gradients."""
        self.unit = 0.0
        self.weight = 0.0
        self.skipped: Spans = []
        self.passes = 0
        self.in_pass = False
        self.in_part = False
        self.is_complete = False
        self.part: Spans = []
        self._ended_parts: Spans = []
        self.part_passes = 0
        self._pass_weight: Tensor | float = 0.0
        self._is_plain = False  # whether the latest pass was a plain backward() that is weighted by samples
        self.is_weighted = False
        self._is_by_samples = False
        self.forms: set[LossForm] = set()
        self._unsettled: list[Reading] = []
        self._loss_sum: Tensor | float | None = None
        self._watched: list[tuple[nn.Parameter, Tensor, int]] = []  # with their gradients and versions

    def reopen(self, samples: int) -> None:
        """Expect parts with this many further samples, although the last one has had its backward pass."""
        self._samples += samples
        self.is_complete = False

    def start_part(self, spans: Spans) -> None:
        self.part = spans
        self.in_part = True
        self.part_passes = 0
        self._check_not_cleared()
        if self._is_plain:  # the next pass may be noticed only after it has begun
            self._convert(count(spans))

    def prepare_unscaled_pass(self) -> None:
        """Convert a sum by samples, so that a pass whose loss cannot be scaled may add to it."""
        if self._is_by_samples and self.in_part and not (self.in_pass or self.is_complete):
            self._convert(count(self.part))

    def _sendable(self, unit: float) -> float:
        """Return the smallest unit from ``unit`` upward that keeps the gradient's zero bits."""
        if self.sent_unit is None:
            return unit
        sent_unit = self.sent_unit()
        return math.ldexp(sent_unit, math.ceil(math.log2(unit / sent_unit)))

    def _convert(self, unit: float) -> None:
        if self.unit and self.unit != unit:
            scale_gradients(self._model, self.unit / unit)
            self._watch_gradients()
        self.unit = unit

    def end_part(self) -> None:
        self.in_part = False
        self._ended_parts = union(self._ended_parts + self.part)
        if self.in_pass:
            self._discard()
        elif not self.part_passes:
            self.skipped = union(self.skipped + self.part)

    def _discard(self) -> None:
        """Skip all parts so far. A backward pass that raised has added to only some of the gradients."""
        self._model.zero_grad()
        self.skipped = self._ended_parts
        self.in_pass = False
        self.weight = 0.0
        self.forms, self._unsettled = set(), []
        self._loss_sum = None if self._loss_sum is None else 0.0
        self._watched = []

    def start_pass(
        self, weight: float | None, reading: Reading | None, *, is_plain: bool = False
    ) -> Tensor | float:
        """Record a backward pass, and return the factor for its loss.

        The loss of a plain ``backward()`` is scaled only if its ``reading`` requires that.
        """
        if self.passes and self.is_weighted != (weight is not None):
            raise ConfigError("Pass weight= to team.backward() for all micro-batches of a step, or for none.")
        if not self.part_passes:
            self._check_not_cleared()
        self.passes += 1
        self.part_passes += 1
        self.in_pass = True
        self._is_plain = False
        return self._weigh_as_read(reading, is_plain) if weight is None else self._weigh_explicitly(weight)

    def notice_pass(self, reading: Reading | None) -> None:
        """Record a plain backward pass that has already added to a gradient."""
        # A loss that was read is unknown, so its step will be undone unless that is one whole batch.
        if self.unit not in (0, count(self.part)) and not self.is_weighted:
            if reading is None:
                raise ConfigError(
                    "The team cannot weight this backward() call like the earlier ones of the step. Call "
                    "team.backward(loss) for all of them."
                )
            self.forms.add(LossForm(count(self.part), Weighting.DENOMINATOR))
        self.start_pass(None, reading, is_plain=True)

    def _weigh_explicitly(self, weight: float) -> float:
        samples = count(self.part)
        if weight and not self.unit:
            # An estimate of the total keeps the factors small, so that float16 gradients do not overflow.
            estimate = self._samples * max(weight / samples, self._weight_per_sample)
            self.unit = self._sendable(weight if samples == self._samples else estimate)
        self.is_weighted = True
        self.weight += weight
        self._pass_weight = weight
        return weight / self.unit if weight else 0.0

    def _weigh_as_read(self, reading: Reading | None, is_plain: bool) -> Tensor | float:
        samples = count(self.part)
        if reading is not None:
            self._unsettled.append(reading)
        if reading is not None and reading.weighting is Weighting.DENOMINATOR:
            self.unit = self.unit or self._sendable(reading.size or samples)
            self.weight += reading.size
            self._pass_weight = reading.weight
            return reading.weight / self.unit
        self._is_plain = is_plain
        self._is_by_samples = True
        self._convert(samples if is_plain else self._sendable(samples))
        if self.part_passes == 1:
            self.weight += samples
        # The members exchange a sum as a mean. Its result is multiplied by the number of samples.
        self._pass_weight = 1.0 if reading and reading.weighting is Weighting.SUM else samples
        return self._pass_weight / self.unit

    @property
    def may_be_sum(self) -> bool:
        return any(reading.may_be_sum for reading in self._unsettled)

    def settle(self) -> None:
        """Read the weights and the forms from their device, once the last pass has ended."""
        unsettled, self._unsettled = self._unsettled, []
        for reading in unsettled:
            weight, form = reading.settle()
            self.weight += weight - reading.size
            if form is not None:
                self.forms.add(form)

    @property
    def divisor(self) -> float:
        """What the weighted sums of the gradients and of the losses must be divided by."""
        return 1.0 if any(form.weighting == Weighting.SUM for form in self.forms) else self.weight

    def start_passes(self, weight: float, unit: float, *, may_scale: bool) -> float:
        """Record all backward passes of a part, and return the factor for their losses.

        Their weighted gradient is their sum times ``unit``. Unless ``may_scale``, the factor is 1.
        """
        self.start_pass(0.0, None)
        self._convert(self._sendable(unit) if may_scale else unit)
        self.weight += weight
        self._pass_weight = unit
        return unit / self.unit

    def end_pass(self) -> None:
        self.in_pass = False
        if count(self.part) < self._samples:
            self._watch_gradients()

    def _watch_gradients(self) -> None:
        """Remember two gradients that one autograd thread computes."""
        self._watched = []
        with_gradients = (parameter for parameter in self._model.parameters() if parameter.grad is not None)
        first_two = list(islice(with_gradients, 2))
        for parameter in first_two:
            if parameter.grad is not None and parameter.device == first_two[0].device:
                self._watched.append((parameter, parameter.grad, parameter.grad._version))

    def _check_not_cleared(self) -> None:
        # A plain backward() is noticed only after it has added to one gradient, so both must have changed.
        changed = [
            parameter.grad is not gradient or gradient._version != version
            for parameter, gradient, version in self._watched
        ]
        was_removed = any(parameter.grad is None for parameter, _, _ in self._watched)
        if was_removed or changed == [True, True]:
            raise ConfigError(
                "The gradients were changed or cleared between two micro-batches. Call optimizer.zero_grad() "
                "once per step, outside the loop over micro-batches."
            )

    def add_loss(self, loss: Tensor) -> None:
        """Record the mean loss of the current pass. It stays on its device, to avoid a synchronization."""
        widened = loss.detach().float() if loss.element_size() < 4 else loss.detach()
        weight = self._pass_weight  # with 0, the loss is usually NaN
        if isinstance(weight, Tensor):
            weighted: Tensor | float = torch.where(weight != 0, widened * weight, 0)
        else:
            weighted = widened * weight if weight else 0.0
        self._loss_sum = weighted if self._loss_sum is None else self._loss_sum + weighted

    def loss_sum(self) -> float | None:
        """Return the weighted sum of the losses, or None if they were not recorded."""
        return None if self._loss_sum is None else float(self._loss_sum)

    def mean_loss(self) -> float | None:
        total = self.loss_sum()
        if total is None:
            return None
        return total / self.divisor if self.weight else math.nan
