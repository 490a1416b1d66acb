"""Training metrics in monitoring messages: their JSON form, and their downsampled history."""

from __future__ import annotations

import math
from typing import Annotated, Literal, TypeAlias

from pydantic import Field

from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.messages.base import U63

LOSS = "loss"  # the name of the one metric that every team reports
EVALUATION_LOSSES = ("eval_loss", "eval/loss", "val_loss")  # the usual names of a loss on held-out data
MAX_METRICS = limits.TEAM_METRICS + 1  # the logged metrics and the loss

MetricName = Annotated[str, Field(max_length=limits.METRIC_NAME_CHARS)]
MetricValue: TypeAlias = float | Literal["NaN", "Infinity", "-Infinity"]
"""JSON has no non-finite numbers. Python's ``float()`` and JavaScript's ``Number()`` parse these strings."""
CurvePoint: TypeAlias = tuple[U63, float, U63]
"""``(last step, mean, count)`` of the finite values in a range of steps. The count may be 0."""


def encode_value(value: float) -> MetricValue:
    """Return the JSON form of a metric's value."""
    if math.isfinite(value):
        return value
    if math.isnan(value):
        return "NaN"
    return "Infinity" if value > 0 else "-Infinity"


class Curve:
    """The history of one metric, in at most ``max_points`` points.

    Each point averages a range of steps. The ranges double in length whenever there are too many points, so
    the curve always covers the whole history at an even resolution.
    """

    def __init__(self, max_points: int) -> None:
        self.points: list[CurvePoint] = []
        self._max_points = max_points
        self._steps_per_point = 1

    def add_value(self, step: int, value: float) -> None:
        self.add_point((step, value, 1) if math.isfinite(value) else (step, 0.0, 0))

    def add_point(self, point: CurvePoint) -> None:
        """Append a point. Points at later steps are discarded, because training has rolled back."""
        while self.points and self.points[-1][0] > point[0]:
            self.points.pop()
        self._append(point)
        while len(self.points) > self._max_points:
            self._steps_per_point *= 2
            old_points, self.points = self.points, []
            for old_point in old_points:
                self._append(old_point)

    def _append(self, point: CurvePoint) -> None:
        step, mean, count = point
        if not self.points or self.points[-1][0] // self._steps_per_point != step // self._steps_per_point:
            self.points.append(point)
            return
        _, old_mean, old_count = self.points[-1]
        weight = count / (old_count + count or 1)
        merged = old_mean * (1 - weight) + mean * weight
        # Rounding can overflow next to the largest float.
        self.points[-1] = step, merged if math.isfinite(merged) else mean, old_count + count
