"""Adapts what an online trainer logs about its completions to a member that has only some of them."""

from __future__ import annotations

import math
from contextlib import AbstractContextManager
from typing import Any

from frogzmq.integrations.attributes import replaced
from frogzmq.team.totals import deviation_of, mean_of
from frogzmq.wire.team import MetricTotal, MetricTotals, Reduction


def without_direct_tracking(trainer: Any) -> AbstractContextManager[None]:
    """Keep TRL from calling trackers by itself, which fails on a member that has not started them.

    W&B remains, because TRL checks that it has a run, and it sends in the background.
    """
    return replaced(trainer.args, report_to=[name for name in trainer.args.report_to if name == "wandb"])


def forget_completions(trainer: Any) -> None:
    """Clear the rows for ``log_completions``. TRL relies on a full generation batch to displace them."""
    for column in trainer._logs.values():
        column.clear()


def completion_totals(trainer: Any, rows: int) -> MetricTotals:
    """Return the statistics of the latest ``rows`` completions that are not means over all of them."""
    values = {name: logged[-1] for name, logged in trainer._metrics["train"].items() if logged}
    totals = {}
    for (mean, deviation), count in _reward_counts(trainer, rows).items():
        if mean in values and deviation in values:
            totals[mean] = mean_of(values[mean], count)
            totals[deviation] = deviation_of(values[deviation], values[mean], count)
    if "completions/mean_terminated_length" in values:
        count = round(rows * (1 - values["completions/clipped_ratio"]))
        mean, least, most = (f"completions/{kind}_terminated_length" for kind in ("mean", "min", "max"))
        totals[mean] = mean_of(values[mean], count)
        totals[least] = MetricTotal(values[least], count, Reduction.MIN)
        totals[most] = MetricTotal(values[most], count, Reduction.MAX)
    return totals


def _reward_counts(trainer: Any, rows: int) -> dict[tuple[str, str], int]:
    """Count the rewards that are not None, by the names of their mean and their standard deviation."""
    is_scored = {
        name: [not math.isnan(reward) for reward in list(rewards)[-rows:]]
        for name, rewards in trainer._logs.get("rewards", {}).items()
    }
    counts = {(f"rewards/{name}/mean", f"rewards/{name}/std"): sum(is_scored[name]) for name in is_scored}
    counts["reward", "reward_std"] = sum(map(any, zip(*is_scored.values(), strict=True)))
    return counts
