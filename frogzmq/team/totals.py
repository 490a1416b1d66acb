"""Summarizes a part of a metric's values, such that the summaries of all parts give its exact value."""

from __future__ import annotations

import math
from collections.abc import Iterable

from frogzmq.fabric.wire.team import MetricTotal, MetricTotals, Reduction


def mean_of(mean: float, weight: float) -> MetricTotal:
    return MetricTotal(mean * weight, weight)


def deviation_of(deviation: float, mean: float, count: int) -> MetricTotal:
    """Summarize ``count`` values with this mean and this sample standard deviation."""
    squares = count * mean * mean
    if count > 1:
        squares += (count - 1) * deviation * deviation
    return MetricTotal(mean * count, count, Reduction.DEVIATION, squares)


def _add(first: MetricTotal, second: MetricTotal) -> MetricTotal:
    if not (first.weight and second.weight):  # with a weight of 0, even a NaN adds nothing
        return first if first.weight else second
    value = first.value + second.value
    if first.reduction == Reduction.MIN and not math.isnan(value):
        value = min(first.value, second.value)
    elif first.reduction == Reduction.MAX and not math.isnan(value):
        value = max(first.value, second.value)
    return MetricTotal(value, first.weight + second.weight, first.reduction, first.squares + second.squares)


def add_totals(all_totals: Iterable[MetricTotals]) -> MetricTotals:
    combined: MetricTotals = {}
    for totals in all_totals:
        for name, total in totals.items():
            combined[name] = _add(combined[name], total) if name in combined else total
    return combined


def _value_of(total: MetricTotal) -> float:
    if not total.weight or (total.reduction == Reduction.DEVIATION and total.weight <= 1):
        return math.nan
    if total.reduction == Reduction.MEAN:
        return total.value / total.weight
    if total.reduction == Reduction.DEVIATION:
        variance = (total.squares - total.value * total.value / total.weight) / (total.weight - 1)
        return math.sqrt(max(variance, 0.0))
    return total.value


def reduce_totals(all_totals: Iterable[MetricTotals]) -> dict[str, float]:
    """Return the value of each metric over all parts, which is NaN if they have too few values."""
    return {name: _value_of(total) for name, total in add_totals(all_totals).items()}
