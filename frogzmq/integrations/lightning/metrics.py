"""Replaces the values that ``training_step`` passes to ``self.log`` with their means over the team."""

from __future__ import annotations

import warnings
from contextlib import AbstractContextManager
from typing import Any

import torch
from torch import Tensor

from frogzmq.errors import ConfigError
from frogzmq.integrations.lightning.packages import overridden, require
from frogzmq.integrations.lightning.progress import Progress
from frogzmq.team.team import Team
from frogzmq.wire.limits import METRIC_NAME_CHARS, TEAM_METRICS

# What `receive` sets on Lightning's record of a logged value.
_RESULT_ATTRIBUTES = ("_forward_cache", "_computed", "has_reset")
_TOTALS = ("value", "cumulated_batch_size")


class TrainingMetrics:
    """Lightning first records a member's own values. They are overwritten after the step's backward pass."""

    def __init__(self, trainer: Any, team: Team, progress: Progress) -> None:
        self._results = trainer.fit_loop.epoch_loop._results
        self._team = team
        self._progress = progress
        self._logged: dict[str, Any] = {}  # the current micro-batch's values, by Lightning's key
        self._team_names: dict[str, str] = {}  # the names in `team.metrics`, by Lightning's key
        self._warned: set[str] = set()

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

        A value that equals ``loss`` becomes the team's loss. Any other is weighted by samples.
        """
        if weight is not None and not weight:  # a mean over no tokens is NaN
            self._logged = {}
        for key, logged in self._logged.items():
            result = self._results[key]
            require(result, _RESULT_ATTRIBUTES + _TOTALS * _is_mean(result))
            self._warn_if_local(result)
            value = logged if result.is_tensor else logged._forward_cache
            if not isinstance(value, Tensor) or value.numel() != 1:
                continue
            name = result.meta.name
            may_be_loss = weight is not None or name == "loss"
            if may_be_loss and loss is not None and value.item() == loss.item():
                self._team_names[key] = "loss"  # which the team weights by tokens instead of samples
            else:
                self._team_names[key] = "logged_loss" if name == "loss" else name
                self._log(self._team_names[key], value)

    def _log(self, name: str, value: Tensor) -> None:
        try:
            self._team.log(**{name: value})
        except ConfigError:
            raise ConfigError(
                f"TeamStrategy: Cannot average {name!r} over the team. training_step() can log at most "
                f"{TEAM_METRICS} names of at most {METRIC_NAME_CHARS} characters. Log other values in "
                "on_train_batch_end(), where they are not averaged."
            ) from None

    def _warn_if_local(self, result: Any) -> None:
        meta = result.meta
        if meta.on_epoch and not _is_mean(result) and meta.name not in self._warned:
            self._warned.add(meta.name)
            warnings.warn(
                f"TeamStrategy: The epoch's value of the training metric {meta.name!r} covers only this "
                "member's batches, so do not monitor it. To get the mean over the team, log a tensor with "
                "the default reduce_fx.",
                stacklevel=1,
            )

    def receive(self) -> None:
        """Give Lightning the team's values. Call this after the step's last backward pass."""
        means = self._team.metrics
        totals = self._progress.epoch_totals
        samples = len(self._team.global_indices)
        for name, mean in sorted(means.items()) if samples else ():
            total, weight = totals.get(name, (0.0, 0))
            totals[name] = total + mean * samples, weight + samples
        for key, name in self._team_names.items():
            result = self._results[key]
            if result.meta.on_step and name in means:
                result._forward_cache = torch.tensor(means[name], device="cpu")
            if result.meta.on_epoch and _is_mean(result) and name in totals:
                result.value = result.value.new_tensor(totals[name][0])
                result.cumulated_batch_size = result.cumulated_batch_size.new_tensor(totals[name][1])
                result._computed = None
                result.has_reset = False


def _is_mean(result: Any) -> bool:
    return bool(result.is_tensor and result.meta.is_mean_reduction)
