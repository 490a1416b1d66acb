"""Training metrics in monitoring messages: their JSON form, and their downsampled history."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Annotated, Literal, TypeAlias

from pydantic import Field

from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.messages.base import U63, Name, Seconds, WireModel

LOSS = "loss"  # the name of the one metric that every team reports
EVALUATION_LOSSES = ("eval_loss", "eval/loss", "val_loss")  # the usual names of a loss on held-out data
MAX_METRICS = limits.TEAM_METRICS + 1  # the logged metrics and the loss

MetricName = Annotated[str, Field(max_length=limits.METRIC_NAME_CHARS)]
MetricValue: TypeAlias = float | Literal["NaN", "Infinity", "-Infinity"]
"""JSON has no non-finite numbers. Python's ``float()`` and JavaScript's ``Number()`` parse these strings."""
CurvePoint: TypeAlias = tuple[U63, float, U63]
"""``(last step, mean, count)`` of the finite values in a range of steps. The count may be 0."""


class Departure(WireModel):
    """A member that was gone before the end of its team's run."""

    member: Name
    step: U63
    was_lost: bool  #: False if it left by itself, as after Ctrl-C or an exception.


class TeamSummary(WireModel):
    """What a member knows about its team's run, apart from the metrics."""

    job: Name
    run_id: Name  #: As in a ``Position``. A resume keeps it.
    machines: Annotated[list[Name], Field(max_length=limits.SUMMARY_ENTRIES)] = Field(default=[])
    elapsed_s: Seconds = 0.0  #: Since the team's first step, also if this member joined later.
    departures: Annotated[list[Departure], Field(max_length=limits.SUMMARY_ENTRIES)] = Field(default=[])

    def with_departures(self, departures: Sequence[Departure]) -> TeamSummary:
        return self.model_copy(update={"departures": merge_departures([*self.departures, *departures])})


def merge_departures(departures: Sequence[Departure]) -> list[Departure]:
    """Return the latest departures in order. Several members report each one, at slightly different steps."""
    first: dict[str, Departure] = {}
    for departure in sorted(departures, key=lambda departure: departure.step):
        first.setdefault(departure.member, departure)
    return list(first.values())[-limits.SUMMARY_ENTRIES :]


def join_curves(earlier: Sequence[CurvePoint], later: Sequence[CurvePoint]) -> list[CurvePoint]:
    """Continue a curve with a later one, which replaces the steps that were trained again."""
    if not later:
        return list(earlier)
    last_step, _, count = later[0]
    return [*(point for point in earlier if point[0] <= last_step - max(count, 1)), *later]


def encode_value(value: float) -> MetricValue:
    """Return the JSON form of a metric's value."""
    if math.isfinite(value):
        return value
    if math.isnan(value):
        return "NaN"
    return "Infinity" if value > 0 else "-Infinity"


def round_metric(value: float) -> float:
    """Round to five significant digits, which is enough for a chart and halves the size of a message."""
    rounded = float(f"{value:.5g}")
    return rounded if math.isfinite(rounded) else value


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
