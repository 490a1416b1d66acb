"""The part of a ``Trainer``'s state that a team shares in addition to the model and the optimizer."""

from __future__ import annotations

import pickle
from copy import deepcopy
from dataclasses import dataclass, field, fields
from typing import Any

from torch import Tensor
from torch.utils._pytree import tree_map, tree_map_only

from frogzmq.integrations.lightning.packages import lookup

_LOCAL_CALLBACKS = ("Checkpoint", "Timer", "ProgressBar")  # their states have paths and wall-clock times


@dataclass
class Progress:
    """Values that are equal on all members after each step, except with DiLoCo.

    Attributes:
        started_epoch: The latest epoch whose ``on_train_epoch_start`` hooks have run.
        batches: How many batches of that epoch a single process would have completed.
        epoch_totals: The weighted sum and the weight of each training metric in that epoch.
        epoch_reductions: The ``min``, ``max`` and ``sum`` of each over that epoch's steps.
        validation: The result of the latest validation.
        validated_step: The number of steps before that validation.
        best_scores: The best score so far of each ``ModelCheckpoint``, by its state key.
        stop_is_deferred: Whether a callback asked to stop before ``min_epochs`` or ``min_steps``.
    """

    started_epoch: int | None = None
    batches: int = 0
    epoch_totals: dict[str, tuple[float, float]] = field(default_factory=dict)
    epoch_reductions: dict[str, dict[str, float]] = field(default_factory=dict)
    validation: dict[str, float] = field(default_factory=dict)
    validated_step: int | None = None
    best_scores: dict[str, float] = field(default_factory=dict)
    stop_is_deferred: bool = False


class SharedProgress:
    """Shares a ``Progress`` and the callbacks' states as they were at the last ``commit()``.

    A data module's state is shared once it has changed. One that stays may have objects that cannot be sent.
    Other threads read the state while a step runs, and hooks may change the live objects during that time.

    Attributes:
        was_loaded: Set whenever a state is loaded. The loop clears it.
    """

    def __init__(self, trainer: Any, progress: Progress) -> None:
        local = tuple(lookup(trainer, f"callbacks.{name}") for name in _LOCAL_CALLBACKS)
        self._callbacks = [callback for callback in trainer.callbacks if not isinstance(callback, local)]
        self._data = trainer.datamodule
        self._initial_data = b"" if self._data is None else _comparable(self._data.state_dict())
        self._progress = progress
        self.was_loaded = False
        self.commit()

    def commit(self) -> None:
        states = [(callback.state_key, callback.state_dict()) for callback in self._callbacks]
        state = vars(self._progress) | {"callbacks": {key: values for key, values in states if values}}
        if self._data is not None and _comparable(data := self._data.state_dict()) != self._initial_data:
            state["datamodule"] = data
        self._committed: dict[str, Any] = tree_map(lambda leaf: leaf, state)  # tensors are not copied

    def state_dict(self) -> dict[str, Any]:
        return self._committed

    def load_state_dict(self, state: dict[str, Any]) -> None:
        state = {"epoch_reductions": {}} | deepcopy(state)  # which checkpoints of 0.10.0 lack
        for entry in fields(Progress):
            setattr(self._progress, entry.name, state[entry.name])
        for callback in self._callbacks:
            if callback.state_key in state["callbacks"]:
                callback.load_state_dict(state["callbacks"][callback.state_key])
        if self._data is not None and "datamodule" in state:
            self._data.load_state_dict(state["datamodule"])
        self.was_loaded = True
        self.commit()


def _comparable(state: dict[str, Any]) -> bytes:
    return pickle.dumps(tree_map_only(Tensor, Tensor.tolist, state))


def set_counters(trainer: Any, step: int, batches: int, total_batches: int) -> None:
    """Set ``global_step``, the loggers' step and the number of completed batches."""
    loop = trainer.fit_loop.epoch_loop
    loop._batches_that_stepped = step
    _set(loop.automatic_optimization.optim_progress.optimizer.step.total, step)
    _set(loop.batch_progress.current, batches)
    _set(loop.batch_progress.total, total_batches)


def set_epoch(trainer: Any, epoch: int) -> None:
    _set(trainer.fit_loop.epoch_progress.current, epoch)
    _set(trainer.fit_loop.epoch_progress.total, epoch)


def _set(tracker: Any, value: int) -> None:
    for counter in fields(tracker):
        setattr(tracker, counter.name, value)
