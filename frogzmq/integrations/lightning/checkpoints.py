"""Keeps ``ModelCheckpoint`` useful on members that join late or restart. Each member writes its own files."""

from __future__ import annotations

import math
import operator
import os
import shutil
import warnings
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch

from frogzmq.base.files import write_atomic
from frogzmq.errors import ConfigError
from frogzmq.fabric.client.launches import LaunchInfo
from frogzmq.fabric.client.progress import progress as monitored
from frogzmq.integrations.epochs import passed_multiple
from frogzmq.integrations.lightning.packages import lookup
from frogzmq.integrations.lightning.progress import Progress
from frogzmq.integrations.lightning.validation import callback_values
from frogzmq.integrations.names import INDEX_PREFIX
from frogzmq.integrations.saved_runs import find_with_any_date
from frogzmq.team.schedule import name_of
from frogzmq.team.state.checkpoint.stops import lift_stop


def continue_if_time_was_raised(trainer: Any, folder: Path) -> None:
    """Continue a stopped run if ``max_time`` is larger than at its last start, as for the other limits."""
    timer_class = lookup(trainer, "callbacks.Timer")
    durations = [callback._duration for callback in trainer.callbacks if isinstance(callback, timer_class)]
    limit_s = min((duration for duration in durations if duration is not None), default=math.inf)
    path = folder / "max_time"
    with suppress(OSError, ValueError, ConfigError):  # the checkpoint reports an unusable directory
        if path.exists() and limit_s > float(path.read_text()):
            lift_stop(folder)
        if path.exists() or limit_s < math.inf:
            folder.mkdir(parents=True, exist_ok=True)
            write_atomic(path, str(limit_s), "time limit")


def _selects_by_quality(callback: Any) -> bool:
    """Return whether a callback keeps the best model. One that monitors a counter keeps the latest few."""
    return getattr(callback, "monitor", None) not in (None, "step", "global_step", "epoch")


def _relocated(state: dict[str, Any], directory: str) -> dict[str, Any]:
    """Return a callback's state with its files in ``directory``. On workers, each job has another one."""

    def move(path: str) -> str:
        return path.replace(state["dirpath"], directory, 1)

    paths = {
        name: move(state[name]) for name in ("best_model_path", "kth_best_model_path", "last_model_path")
    }
    scores = {move(path): score for path, score in state["best_k_models"].items()}
    return state | paths | {"best_k_models": scores, "dirpath": directory}


def _copy_from_earlier_launch(index: Path) -> dict[str, Any]:
    """Copy the run's best file if the directory is named by the date, and return the callback's state."""
    found = find_with_any_date(index, LaunchInfo.inherited() or LaunchInfo())
    if not found:
        return {}
    source = found[-1].parent
    state = _relocated(torch.load(found[-1], map_location="cpu", weights_only=True), str(source))
    best = Path(state["best_model_path"])
    with suppress(FileNotFoundError, ValueError):  # it was deleted, or there is none
        target = index.parent / best.relative_to(source)
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(best, target.with_suffix(f".{os.getpid()}")).replace(target)
    return _relocated(state | {"last_model_path": ""}, str(index.parent))


class ModelFiles:
    """Controls one ``ModelCheckpoint``. Create it before Lightning has chosen its default directory.

    The callback's state lists files on this machine, so it is kept in a file beside them, not in the team.
    """

    def __init__(self, trainer: Any, callback: Any) -> None:
        self.callback = callback
        self._trainer = trainer
        self._has_default_directory = callback.dirpath is None
        self._index: Path | None = None
        self._indexed_step = 0
        self._best: tuple[int, dict[str, float]] | None = None  # the step and the metrics of the best file

    def join(self, run_id: str) -> None:
        """Find the files that this machine has saved for the run. The loggers must have their names."""
        callback = self.callback
        trainer = self._trainer
        if self._has_default_directory:
            callback.dirpath = None
            # For the stage "fit", Lightning would warn that the directory is not empty.
            lookup(trainer, "callbacks.ModelCheckpoint").setup(callback, trainer, trainer.model, "validate")
        if "://" in str(callback.dirpath):
            return
        self._index = Path(callback.dirpath, INDEX_PREFIX + name_of(run_id, callback.state_key)[:16])
        if state := self._read_index() or _copy_from_earlier_launch(self._index):
            callback.load_state_dict(state)
            self.replace_missing()
            self._best = state.get("best_evaluation")
            self._report_best()

    def _read_index(self) -> dict[str, Any]:
        if self._index is None or not self._index.exists():
            return {}
        state: dict[str, Any] = torch.load(self._index, map_location="cpu", weights_only=True)
        return _relocated(state, str(self.callback.dirpath))

    def replace_missing(self) -> None:
        """Replace deleted files with the best ones that remain.

        With DiLoCo, members have different scores, so one can delete a file that another still lists.
        """
        callback = self.callback
        paths = filter(None, [callback.best_model_path, *callback.best_k_models])
        if self._index is None or all(map(os.path.exists, paths)):
            return
        indexed = self._read_index()
        scores = indexed.get("best_k_models", {}) | callback.best_k_models
        ranked = sorted(filter(os.path.exists, scores), key=scores.get, reverse=callback.mode == "max")
        kept = ranked[: callback.save_top_k] if callback.save_top_k > 0 else ranked
        callback.best_k_models = {path: scores[path] for path in kept}
        candidates = [*kept, indexed.get("best_model_path", "")]  # without a monitor, there are no scores
        callback.best_model_path = next(filter(os.path.exists, candidates), "")
        callback.best_model_score = scores.get(callback.best_model_path)
        if kept:
            callback.kth_best_model_path, callback.kth_value = kept[-1], scores[kept[-1]]

    def save_if_passed(self, previous: int, step: int) -> None:
        """Apply ``every_n_train_steps`` if the step number has jumped over a multiple, as with DiLoCo."""
        callback = self.callback
        trainer = self._trainer
        is_due = passed_multiple(previous, step, callback._every_n_train_steps)
        if is_due and not callback._should_skip_saving_checkpoint(trainer):
            metrics = callback._monitor_candidates(trainer)
            if callback.monitor is None or callback.monitor in metrics:
                callback._save_topk_checkpoint(trainer, metrics)
                callback._save_last_checkpoint(trainer, metrics)

    def record(self, progress: Progress) -> None:
        """Record the files and the best score, if the callback has saved a file."""
        callback = self.callback
        if callback._last_global_step_saved == self._indexed_step:
            return
        self._indexed_step = callback._last_global_step_saved
        self.replace_missing()
        if callback.best_model_score is not None:
            score = float(callback.best_model_score)
            best = progress.best_scores.get(callback.state_key, score)
            best = min(best, score) if callback.mode == "min" else max(best, score)
            progress.best_scores[callback.state_key] = best
            is_new = self._best is None or self._best[1].get(callback.monitor) != score
            if is_new and score == best:
                validation = progress.validation if progress.validated_step == self._indexed_step else {}
                self._best = self._indexed_step, callback_values(validation) | {callback.monitor: score}
                self._report_best()
        if self._index is not None and self._index.parent.is_dir():
            temporary = self._index.with_suffix(f".{os.getpid()}")
            extra = {"dirpath": str(callback.dirpath), "best_evaluation": self._best}
            torch.save(callback.state_dict() | extra, temporary)
            temporary.replace(self._index)

    def _report_best(self) -> None:
        """Report the best file's evaluation, unless an earlier callback keeps a best model too."""
        callback = self.callback
        first: Any = next(filter(_selects_by_quality, self._trainer.checkpoint_callbacks), None)
        if self._best is not None and callback is first:
            monitored.record_best(*self._best, callback.monitor, greater_is_better=callback.mode == "max")

    def warn_if_best_is_elsewhere(self, progress: Progress) -> None:
        callback = self.callback
        best = progress.best_scores.get(callback.state_key)
        own = callback.best_model_score
        is_worse = operator.gt if callback.mode == "min" else operator.lt
        if best is not None and (own is None or is_worse(own, best)):
            warnings.warn(
                f"TeamStrategy: The best checkpoint, with {callback.monitor}={best:.5g}, was saved while "
                "this member was not in the team, so it is not this member's best_model_path. Take it from "
                "a machine that was.",
                stacklevel=1,
            )
