"""Weighted means of the values that members log or evaluate."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any

import torch
from pydantic import ValidationError

from frogzmq.errors import ConfigError
from frogzmq.team.protocol.events import MemberInfo
from frogzmq.wire.limits import METRIC_NAME_CHARS, TEAM_METRICS
from frogzmq.wire.team import LoggedMetrics, MetricTotals


def as_number(value: Any, description: str) -> float:
    """Convert a number or a one-element tensor. ``description`` starts the error message."""
    if isinstance(value, torch.Tensor):
        if value.numel() == 1:
            return float(value.detach())
        raise ConfigError(f"{description} must be a single number, but has the shape {list(value.shape)}.")
    if not isinstance(value, str | bytes):
        with suppress(TypeError, ValueError):
            return float(value)
    raise ConfigError(
        f"{description} must be a number or a one-element tensor, not a {type(value).__name__}."
    )


def as_weight(value: Any, description: str) -> float:
    weight = as_number(value, description)
    if not 0 <= weight < math.inf:
        raise ConfigError(f"{description} must be finite and at least 0, but is {weight}.")
    return weight


def weigh(values: Mapping[str, Any], weight: float, caller: str) -> MetricTotals:
    """Return the totals of ``values``. With a weight of 0, even a NaN adds nothing."""
    totals = {}
    for name, value in values.items():
        if not isinstance(name, str) or len(name) > METRIC_NAME_CHARS:
            raise ConfigError(
                f"{caller}: The name {name!r} must be a string of at most {METRIC_NAME_CHARS} characters."
            )
        number = as_number(value, f"{caller}: {name or 'The value'}")
        totals[name] = (number * weight if weight else 0.0), weight
    return totals


def add_totals(all_totals: Iterable[MetricTotals]) -> MetricTotals:
    combined: MetricTotals = {}
    for totals in all_totals:
        for name, (value_sum, weight) in totals.items():
            previous_sum, previous_weight = combined.get(name, (0.0, 0.0))
            combined[name] = previous_sum + value_sum, previous_weight + weight
    return combined


def means(all_totals: Iterable[MetricTotals]) -> dict[str, float]:
    """Return the weighted mean of each metric, which is NaN if its total weight is 0."""
    totals = add_totals(all_totals)
    return {name: value_sum / weight if weight else math.nan for name, (value_sum, weight) in totals.items()}


def heartbeat_means(members: Iterable[MemberInfo]) -> dict[str, float]:
    """Return the means of the metrics in the members' heartbeats."""
    all_totals = []
    for member in members:
        with suppress(ValidationError):  # an empty field, if the member has logged nothing
            all_totals.append(LoggedMetrics.model_validate_json(member.beat.performance.metrics).totals)
    return means(all_totals)


class MetricLog:
    """The values that this member has logged and that have not been averaged over the team yet."""

    def __init__(self) -> None:
        self.pending: MetricTotals = {}
        self._names: set[str] = set()

    def check(self, values: Mapping[str, Any], weight: float) -> MetricTotals:
        """Validate the arguments of ``Team.log``, and return their totals."""
        totals = weigh(values, weight, "team.log()")
        if "loss" in totals:
            raise ConfigError(
                "team.log(): The name loss is reserved for the loss that is passed to team.backward(). Use "
                "another name, such as val_loss."
            )
        if len(self._names | totals.keys()) > TEAM_METRICS:
            raise ConfigError(
                f"team.log() supports at most {TEAM_METRICS} different names. Do not put a step or an epoch "
                "into a name."
            )
        self._names |= totals.keys()
        return totals

    def encoded(self) -> bytes:
        return LoggedMetrics(totals=self.pending).model_dump_json().encode() if self.pending else b""
