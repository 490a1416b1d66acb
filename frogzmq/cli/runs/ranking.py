"""Ranks the lines of a sweep. This module does no I/O."""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import dataclass

from frogzmq.cli.runs.model import Metrics, RunGroup
from frogzmq.errors import ConfigError
from frogzmq.fabric.wire.launch import JobState
from frogzmq.fabric.wire.metrics import EVALUATION_LOSSES, LOSS, MetricValue
from frogzmq.fabric.wire.reports import printable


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


def rank_lines(sweep: RunGroup, metric: str = "", *, descending: bool = False) -> Ranking:
    """Sort by ``metric``, or else by what selects the saved models, the evaluation loss or the last loss.

    Lines that have failed come last, because their values are from an earlier step.

    Raises:
        ConfigError: If no line has reported ``metric``.
    """
    scores = {number: run.scores for number, run in sweep.lines.items()}
    models = [run.best for run in sweep.lines.values() if run.best]
    selectors = Counter((model.metric, model.greater_is_better) for model in models)
    names = sorted({name for metrics in scores.values() for name in metrics})
    if metric and metric not in names:
        advice = f"Choose from: {', '.join(names)}." if names else "Report it with frogzmq.log()."
        raise ConfigError(f"--sort {metric}: No line of {sweep.name} has this metric. {printable(advice)}")
    losses = [name for name in (*EVALUATION_LOSSES, LOSS) if name in names]
    if not metric and selectors:
        metric, descending = selectors.most_common(1)[0][0]
    elif not metric and losses:
        metric = losses[0]
    names.sort(key=lambda name: (name != metric, name not in losses))

    def place(number: int) -> tuple[float, ...]:
        has_failed = bool(metric) and sweep.lines[number].state == JobState.FAILED
        score = scores[number]
        return has_failed, *_sort_key(score.get(metric), descending), *_sort_key(score.get(LOSS))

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
