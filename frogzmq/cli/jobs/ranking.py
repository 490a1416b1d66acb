"""Ranks the lines of a sweep, for both ``frogzmq jobs`` and the web page. This module does no I/O."""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import dataclass

from frogzmq.errors import ConfigError
from frogzmq.fabric.wire.launch import BestModel
from frogzmq.fabric.wire.metrics import EVALUATION_LOSSES, LOSS, MetricValue
from frogzmq.fabric.wire.reports import printable
from frogzmq.fleet.remote.launcher.job import Job
from frogzmq.fleet.remote.launcher.listing import Sweep
from frogzmq.integrations.names import INTERNAL_METRICS

Metrics = dict[str, MetricValue]


@dataclass(frozen=True)
class Ranking:
    """The order of a sweep's lines.

    Attributes:
        metric: What they are sorted by. It is empty if no metric has a known direction.
        names: All metrics, beginning with ``metric`` and the losses.
        scores: Each line's metrics by its number, best line first. A saved best model's replace the latest.
    """

    metric: str
    descending: bool
    names: list[str]
    scores: dict[int, Metrics]


def latest_metrics(job: Job) -> Metrics:
    """Combine the metrics of a job's machines, because only one of them may log a name."""
    statuses = [*(job.remembered | job.statuses).values(), job.furthest]
    return {name: value for status in statuses for name, value in status.metrics.items()}


def best_model(job: Job) -> BestModel | None:
    models = [status.best for status in (job.remembered | job.statuses).values() if status.best]
    return max(models, key=lambda model: model.step, default=None)


def rank_lines(sweep: Sweep, metric: str = "", *, descending: bool = False) -> Ranking:
    """Sort by ``metric``, or else by what selects the saved models, the evaluation loss or the last loss.

    Raises:
        ConfigError: If no line has reported ``metric``.
    """
    scores = {number: latest_metrics(job) for number, job in sweep.lines.items()}
    selectors = Counter[tuple[str, bool]]()
    for number, job in sweep.lines.items():
        if best := best_model(job):
            scores[number] |= best.metrics
            selectors[best.metric, best.greater_is_better] += 1
    names = sorted({name for metrics in scores.values() for name in metrics} - INTERNAL_METRICS)
    if metric and metric not in names:
        advice = f"Choose from: {', '.join(names)}." if names else "Report it with frogzmq.log()."
        raise ConfigError(
            f"--sort {metric}: No line of {sweep.full_name} has this metric. {printable(advice)}"
        )
    losses = [name for name in (*EVALUATION_LOSSES, LOSS) if name in names]
    if not metric and selectors:
        metric, descending = selectors.most_common(1)[0][0]
    elif not metric and losses:
        metric = losses[0]
    names.sort(key=lambda name: (name != metric, name not in losses))

    def place(number: int) -> tuple[float, ...]:
        return *_sort_key(scores[number].get(metric), descending), *_sort_key(scores[number].get(LOSS))

    return Ranking(
        metric, descending, names, {number: scores[number] for number in sorted(scores, key=place)}
    )


def _sort_key(value: MetricValue | None, descending: bool = False) -> tuple[int, float]:
    """Finite values come first in either direction, and missing ones last."""
    if value is None:
        return 2, 0.0
    if not math.isfinite(number := float(value)):
        return 1, 0.0
    return 0, -number if descending else number
