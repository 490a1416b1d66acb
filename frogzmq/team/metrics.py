"""Validates and collects the values that members log or evaluate."""

from __future__ import annotations

import json
import logging
import math
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any

import torch
from pydantic import ValidationError

from frogzmq.errors import ConfigError
from frogzmq.fabric.client.progress import progress
from frogzmq.fabric.wire.limits import METRIC_NAME_CHARS, TEAM_METRICS_BYTES
from frogzmq.fabric.wire.metrics import LOSS, MAX_METRICS
from frogzmq.fabric.wire.team import LoggedMetrics, MetricTotal, MetricTotals
from frogzmq.team.protocol.events import MemberInfo
from frogzmq.team.totals import mean_of, reduce_totals

logger = logging.getLogger(__name__)

_EVALUATION_METRICS = 8  # a step with too many metrics leaves the monitors room for this many others
_TOTAL_BYTES = 80  # the longest JSON of a MetricTotal, with the punctuation around it
_RESERVED_BYTES = 128  # for the loss and the rest of a LoggedMetrics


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
    """Return the totals of ``values``. Those that are totals already keep their own weights."""
    totals = {}
    for name, value in values.items():
        if not isinstance(name, str):
            raise ConfigError(f"{caller}: The name {name!r} must be a string.")
        if isinstance(value, MetricTotal):
            totals[name] = value
        else:
            totals[name] = mean_of(as_number(value, f"{caller}: {name or 'The value'}"), weight)
    return totals


def heartbeat_means(members: Iterable[MemberInfo]) -> dict[str, float]:
    """Return the means of the metrics in the members' heartbeats."""
    all_totals = []
    for member in members:
        with suppress(ValidationError):  # an empty field, if the member has logged nothing
            all_totals.append(LoggedMetrics.model_validate_json(member.beat.performance.metrics).totals)
    return reduce_totals(all_totals)


def monitor(step: int, values: Mapping[str, float]) -> None:
    """Report metrics to ``frogzmq peek``. If they are too many, prefer the loss and the shortest names."""
    names = [name for name in values if len(name) <= METRIC_NAME_CHARS]
    if len(names) > MAX_METRICS:
        names.sort(key=lambda name: (name != LOSS, len(name)))
        del names[MAX_METRICS - _EVALUATION_METRICS :]
    progress.record_metrics(step, {name: values[name] for name in names})


def _encoded_size(name: str) -> int:
    return len(json.dumps(name)) + _TOTAL_BYTES


class MetricLog:
    """The values that this member has logged and that have not been averaged over the team yet."""

    def __init__(self) -> None:
        self.pending: MetricTotals = {}
        self._has_warned = False

    def check(self, values: Mapping[str, Any], weight: float) -> MetricTotals:
        """Validate the arguments of ``Team.log``, and return the totals for which there is room."""
        totals = weigh(values, weight, "team.log()")
        if "loss" in totals:
            raise ConfigError(
                "team.log(): The name loss is reserved for the loss that is passed to team.backward(). Use "
                "another name, such as val_loss."
            )
        free_bytes = TEAM_METRICS_BYTES - _RESERVED_BYTES - sum(map(_encoded_size, self.pending))
        for name in [name for name in totals if name not in self.pending]:
            if _encoded_size(name) <= free_bytes:
                free_bytes -= _encoded_size(name)
                continue
            del totals[name]
            if not self._has_warned:
                self._has_warned = True
                logger.warning(
                    "The team does not average the metric %.200r and further ones, because a step has room "
                    "for only about 300 names. Training continues. Log fewer or shorter names.",
                    name,
                )
        return totals

    def encoded(self) -> bytes:
        return LoggedMetrics(totals=self.pending).model_dump_json().encode() if self.pending else b""
