"""Replaces the values that ``training_step`` passes to ``self.log`` with those of the global batch."""

from __future__ import annotations

import warnings
from contextlib import AbstractContextManager
from typing import Any

import torch
from torch import Tensor

from frogzmq.fabric.wire.team import MetricTotal, Reduction
from frogzmq.integrations.lightning.checks import unsupported
from frogzmq.integrations.lightning.packages import overridden, require
from frogzmq.integrations.lightning.progress import Progress
from frogzmq.team.team import Team

# What `receive` sets on Lightning's record of a logged value.
_RESULT_ATTRIBUTES = ("_forward_cache", "_computed", "has_reset")
_TOTALS = ("value", "cumulated_batch_size")
_REDUCTIONS = {"min": Reduction.MIN, "max": Reduction.MAX, "sum": Reduction.SUM}  # besides the mean


class TrainingMetrics:
    """Lets Lightning record a member's own values, and overwrites them after the step's backward pass."""

    def __init__(self, trainer: Any, team: Team, progress: Progress, uses_diloco: bool) -> None:
        self._results = trainer.fit_loop.epoch_loop._results
        self._team = team
        self._progress = progress
        self._logged: dict[str, Any] = {}  # the current micro-batch's values, by Lightning's key
        self._team_names: dict[str, str] = {}  # the names in `team.metrics`, by Lightning's key
        self._warned: set[str] = set()
        monitors = [] if uses_diloco else [*trainer.callbacks, *trainer.lr_scheduler_configs]
        self._monitored = [getattr(owner, "monitor", None) for owner in monitors]

    def recording(self) -> AbstractContextManager[None]:
        """Return the context in which to run ``training_step``."""
        update = self._results.update_metrics
        self._logged = {}

        def record(key: str, value: Any, batch_size: int) -> None:
            update(key, value, batch_size)
            self._logged[key] = value

        return overridden(self._results, update_metrics=record)

    def send(self, loss: Tensor | None, weight: float | Tensor | None) -> None:
        """Pass the micro-batch's values to the team. Call this before its backward pass.

        A value that equals ``loss`` becomes the team's loss. Any other follows its ``reduce_fx``, and a
        mean is weighted by samples.
        """
        if weight is not None and not weight:  # a mean over no tokens is NaN
            self._logged = {}
        values: dict[str, Any] = {}
        for key, logged in self._logged.items():
            result = self._results[key]
            require(result, _RESULT_ATTRIBUTES)
            if result.is_tensor and result.meta.is_mean_reduction:
                require(result, _TOTALS)
            self._check_if_local(result)
            value = logged if result.is_tensor else logged._forward_cache
            if not isinstance(value, Tensor) or value.numel() != 1:
                continue
            name = result.meta.name
            may_be_loss = name == "loss" or (weight is not None and not _reduction(result))
            if may_be_loss and loss is not None and value.item() == loss.item():
                self._team_names[key] = "loss"  # which the team weights by tokens instead of samples
            else:
                self._team_names[key] = "logged_loss" if name == "loss" else name
                if reduction := _reduction(result):
                    value = MetricTotal(float(value), 1, _REDUCTIONS[reduction])
                values[self._team_names[key]] = value
        if values:
            self._team._running.log(values)

    def _check_if_local(self, result: Any) -> None:
        meta = result.meta
        if meta.on_epoch and not result.is_tensor and meta.name not in self._warned:
            if meta.name in self._monitored or f"{meta.name}_epoch" in self._monitored:
                raise unsupported(
                    f"monitoring the torchmetrics object {meta.name!r}, which sees only one member's batches",
                    "Monitor a validation metric, or log a tensor, which the team averages.",
                )
            self._warned.add(meta.name)
            warnings.warn(
                f"TeamStrategy: The epoch's value of the training metric {meta.name!r} covers only this "
                "member's batches. To get the value over the team, log a tensor.",
                stacklevel=1,
            )

    def receive(self) -> None:
        """Give Lightning the team's values. Call this after the step's last backward pass."""
        values = self._team.metrics
        progress = self._progress
        if samples := len(self._team.global_indices):
            for name, value in sorted(values.items()):
                self._add_to_epoch(name, value, samples)
        for key, name in self._team_names.items():
            result = self._results[key]
            if result.meta.on_step and name in values:
                result._forward_cache = torch.tensor(values[name], device="cpu")
            if not (result.meta.on_epoch and result.is_tensor and name in progress.epoch_reductions):
                continue
            if reduction := _reduction(result):
                result.value = result.value.new_tensor(progress.epoch_reductions[name][reduction])
            else:
                total, weight = progress.epoch_totals[name]
                result.value = result.value.new_tensor(total)
                result.cumulated_batch_size = result.cumulated_batch_size.new_tensor(weight)
            result._computed = None
            result.has_reset = False

    def _add_to_epoch(self, name: str, value: float, samples: int) -> None:
        """Keep all reductions, because only the members that have logged a name know which one it has."""
        progress = self._progress
        total, weight = progress.epoch_totals.get(name, (0.0, 0))
        progress.epoch_totals[name] = total + value * samples, weight + samples
        so_far = progress.epoch_reductions.get(name, {"min": value, "max": value, "sum": 0.0})
        progress.epoch_reductions[name] = {
            "min": min(so_far["min"], value),
            "max": max(so_far["max"], value),
            "sum": so_far["sum"] + value,
        }


def _reduction(result: Any) -> str:
    """Return the name of a logged tensor's ``reduce_fx``, or "" for a mean or a ``torchmetrics`` object."""
    if not result.is_tensor:
        return ""
    return next((name for name in _REDUCTIONS if getattr(result.meta, f"is_{name}_reduction")), "")
