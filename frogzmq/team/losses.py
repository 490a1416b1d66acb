"""Finds the weight of a loss in a split batch, and its form, which shows later whether that was right.

A mean is a sum over a denominator, so the parts' means must be weighted by their denominators. Those that
depend on the labels stay on their device until the backward pass has ended.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Sequence
from functools import cache, reduce
from operator import or_
from typing import Any

import torch
from torch import Tensor
from torch.nn.functional import cross_entropy

from frogzmq.fabric.wire.team import LossForm, Weighting
from frogzmq.team.loss_terms import Term, UnknownLoss, read_terms
from frogzmq.team.protocol.splitting import interpretations


def _widened(value: Tensor) -> Tensor:
    return value.to(torch.promote_types(value.dtype, torch.float32))


def _on_host(values: Sequence[Tensor | float]) -> list[float]:
    """Return these scalars as numbers, with at most one copy from their device."""
    tensors = [_widened(value) for value in values if isinstance(value, Tensor)]
    numbers = []
    if tensors:
        numbers = torch.stack([tensor.to(tensors[0].device) for tensor in tensors]).tolist()
    read = iter(numbers)
    return [next(read) if isinstance(value, Tensor) else value for value in values]


def _counts(term: Term) -> list[Tensor | float]:
    """Return the numbers of values that a term's masks keep. A mask may be broadcast."""
    counts = list(term.counts)
    for mask in term.masks:
        count = _widened(mask).sum()
        counts += [count, count * (term.size / max(mask.numel(), 1))]
    return counts


class Reading:
    """What the nodes of a loss say about it. It is weighted by its samples unless its batch ``is_split``.

    Attributes:
        weighting: How it is weighted. Where one size cannot tell, the ``earlier`` forms decide, or a guess.
        weight: Its denominator, if that is its weight. It is at most ``size``, so that float16 gradients do
            not overflow.
    """

    def __init__(self, terms: list[Term], samples: int, earlier: Sequence[LossForm], is_split: bool) -> None:
        self._terms = terms
        self._samples = samples
        self._may_be_mean = bool(terms) and all(term.may_be_mean for term in terms)
        self.may_be_sum = bool(terms) and all(term.may_be_sum for term in terms)
        self.weighting = Weighting.SAMPLES
        self.weight: Tensor | float = 0.0
        self.size = 0
        if not (is_split and terms):
            return
        first = terms[0]
        if self.may_be_sum and self._is_sum(interpretations(earlier)):
            self.weighting = Weighting.SUM
        elif first.denominator is not None and not first.has_fixed_size:
            self.weighting, self.weight, self.size = Weighting.DENOMINATOR, first.denominator, first.size
        if isinstance(self.weight, Tensor):
            weight = _widened(self.weight)
            self.weight = weight if first.class_weights is None else weight / first.class_weights.max()

    def _is_sum(self, measured: set[bool]) -> bool:
        if not self._may_be_mean:
            return True
        if len(measured) == 1:
            return True in measured
        return all(round(abs(math.prod(term.factors)) * self._samples, 6) > 1 for term in self._terms)

    def settle(self) -> tuple[float, LossForm | None]:
        """Return the weight, and the form unless the loss adds no finite gradient. This reads the device."""
        terms, samples = self._terms, self._samples
        denominators = [samples if term.denominator is None else term.denominator for term in terms]
        divided = [index for index, term in enumerate(terms) if term.is_divided]
        candidates = [count for term in terms for count in _counts(term)] if divided else []
        weight, *numbers = _on_host([self.weight, *denominators, *candidates])
        values, counts = numbers[: len(terms)], numbers[len(terms) :]
        dtypes = [
            each.dtype for each in denominators if isinstance(each, Tensor) and each.is_floating_point()
        ]
        tolerance = min(16 * max((torch.finfo(dtype).eps for dtype in dtypes), default=0), 0.01)
        are_counts = all(
            any(math.isclose(values[index], count, rel_tol=tolerance) for count in counts)
            for index in divided
        )
        # With class weights, a part whose denominator is 0 can still add to the smoothing term.
        is_smoothed = len(terms) > 1 and terms[0].class_weights is not None
        is_empty = bool(terms) and are_counts and not any(values) and not is_smoothed
        if is_empty or not all(math.isfinite(factor) for term in terms for factor in term.factors):
            return weight, None
        if not (terms and are_counts and all(value > 0 for value in values)):
            return weight, LossForm(samples, self.weighting)
        # All terms need the same weight, so their denominators must be proportional.
        ratios = [f"{value / values[0]:.{2 if tolerance == 0.01 else 5}g}" for value in values]
        as_mean = self._digest(samples, ratios) if self._may_be_mean else 0
        as_sum = self._digest(1, []) if self.may_be_sum else 0
        squares = reduce(or_, (term.squares for term in terms))
        return weight, LossForm(samples, self.weighting, as_mean, as_sum, squares)

    def _digest(self, divisor: int, ratios: list[str]) -> int:
        """Hash what must not depend on the batch's size, if the sums are meant to be over ``divisor``."""
        parts: list[object] = [ratios]
        for term in self._terms:
            factor = math.prod(term.factors) * (divisor if term.denominator is None else 1)
            values_per_sample = term.size / self._samples if term.has_fixed_size else None
            parts += [f"{factor:.10g}", values_per_sample, term.classes, term.inner_factors]
        return zlib.crc32(repr(parts).encode()) + 1


def read_loss(node: Any, samples: int, earlier: Sequence[LossForm], is_split: bool) -> Reading:
    try:
        terms = read_terms(node, samples) if are_nodes_readable() else []
    except UnknownLoss:
        terms = []
    return Reading(terms, samples, earlier, is_split)


@cache
@torch.inference_mode(False)
def are_nodes_readable() -> bool:
    """Return whether the installed torch describes some known losses as expected. Those names are private."""

    def read(samples: int) -> list[tuple[float, Any]]:
        values = torch.ones(samples, 5, dtype=torch.float32, device="cpu", requires_grad=True) + 1
        labels = torch.arange(samples, device="cpu")
        mask = labels[:, None] > 0
        losses = [
            cross_entropy(values, labels, ignore_index=0, label_smoothing=0.5),
            (values * mask).sum() / mask.sum(),
            values[labels > 0, :].sum(1).mean(),
            values.mean() - values.sum() / samples,
            values.sum() / 0.5,
        ]
        return [Reading(read_terms(loss.grad_fn, samples), samples, [], True).settle() for loss in losses]

    try:
        found = [
            (weight, interpretations([a, b])) for (_, a), (weight, b) in zip(read(2), read(3), strict=True)
        ]
    except Exception:  # any part of a node may have changed
        return False
    return found == [(2, {False}), (2, {False}), (2, {False}), (0, {False}), (0, {True})]
