"""Adapts what an online trainer logs about its completions to a member that has only some of them."""

from __future__ import annotations

from collections import defaultdict, deque
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

from frogzmq.fabric.wire.team import MetricTotal, MetricTotals, Reduction
from frogzmq.integrations.attributes import replaced
from frogzmq.team.totals import deviation_of, mean_of


def without_direct_tracking(trainer: Any) -> AbstractContextManager[None]:
    """Keep TRL from calling trackers by itself, which fails on a member that has not started them.

    W&B remains, because TRL checks that it has a run, and it sends in the background.
    """
    return replaced(trainer.args, report_to=[name for name in trainer.args.report_to if name == "wandb"])


def reset_completions(trainer: Any, rows: int) -> None:
    """Start a table of this size for ``log_completions``. TRL relies on a batch to fill all its columns."""
    new_column = partial(deque[Any], maxlen=rows)
    for name, column in trainer._logs.items():
        trainer._logs[name] = defaultdict(new_column) if isinstance(column, dict) else new_column()


def completion_totals(trainer: Any, rows: int) -> MetricTotals:
    """Return the statistics of the latest ``rows`` completions that are not means over all of them."""
    # Reward functions with the same name have several values, which are only averaged.
    values = {name: logged[0] for name, logged in trainer._metrics["train"].items() if len(logged) == 1}
    totals = {}
    for (mean, deviation), count in _reward_counts(trainer).items():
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


def _reward_counts(trainer: Any) -> dict[tuple[str, str], int]:
    """Count the rewards that are not None, by the names of their mean and their standard deviation."""
    if not hasattr(trainer, "_latest_rewards"):
        return {}
    is_scored = ~trainer._latest_rewards.isnan()  # by completion and function
    counts = {("reward", "reward_std"): int(is_scored.any(dim=1).sum())}
    for name, count in zip(trainer.reward_func_names, is_scored.sum(dim=0).tolist(), strict=True):
        counts[f"rewards/{name}/mean", f"rewards/{name}/std"] = count
    return counts
