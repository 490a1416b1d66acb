"""The part of a Trainer's progress that all members share: counters, logs and the state of callbacks."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field
from typing import Any

import torch
from transformers.trainer_callback import ExportableState

from frogzmq.integrations.names import TIMING_SUFFIXES
from frogzmq.integrations.transformers.modules import OtherModules
from frogzmq.team.state.weight_copy import WeightCopy

_STATE_FIELDS = (
    "epoch",
    "global_step",
    "best_metric",
    "best_global_step",
    "num_input_tokens_seen",
    "total_flos",
)


@dataclass
class Counters:
    """Values that are equal on all members.

    Attributes:
        epoch_samples: The samples that the current epoch has consumed. With a batch sampler, its batches.
        loss_sum: The sum of the losses of ``loss_steps`` steps, since the start of the run.
        window: The ``[sum, steps]`` of the loss and of TRL's metrics since they were last logged.
        tokens: TRL's count of the tokens trained on.
        evaluation_unit: Evaluations are divided into multiples of this many samples. It is the batch size of
            the member that started the run, so that members with that size form a single process's batches.
    """

    epoch_samples: int = 0
    loss_sum: float = 0.0
    loss_steps: int = 0
    window: dict[str, list[float]] = field(default_factory=dict)
    tokens: int = 0
    evaluation_unit: int = 1

    def add_to_window(self, name: str, value: float, steps: int) -> None:
        total, count = self.window.get(name, (0.0, 0))
        self.window[name] = [total + value * steps, count + steps]

    def window_means(self) -> dict[str, float]:
        return {name: total / count for name, (total, count) in self.window.items() if count}


class TrainerProgress:
    """Gives a team the state that a Trainer would otherwise restore from its own checkpoint directory.

    Attributes:
        best_weights: With ``load_best_model_at_end``, the best weights so far. A member that joined after
            their step does not have them on its disk.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._state = trainer.state
        self.counters = Counters(evaluation_unit=trainer.args.eval_batch_size)
        self.best_weights = WeightCopy(trainer.model)
        self.modules = OtherModules(trainer)

    def state_dict(self) -> dict[str, Any]:
        state = self._state
        history = [
            {name: value for name, value in entry.items() if not name.endswith(TIMING_SUFFIXES)}
            for entry in state.log_history
        ]
        # The history grows without bound, so it is a tensor, which is sent in chunks.
        encoded = json.dumps(history, sort_keys=True, default=str).encode()
        return {
            "state": {name: getattr(state, name) for name in _STATE_FIELDS},
            "log_history": torch.frombuffer(bytearray(encoded), dtype=torch.uint8),
            "counters": asdict(self.counters),
            "callbacks": {
                name: callback.state().get("attributes", {}) for name, callback in self._callbacks().items()
            },
            "best_weights": self.best_weights.tensors,
            "weights_description": self.best_weights.describe(),
            "modules": self.modules.state_dict(),
        }

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        state = self._state
        for name, value in saved["state"].items():
            setattr(state, name, value)
        state.log_history = json.loads(saved["log_history"].numpy().tobytes())
        self.counters = Counters(**saved["counters"] | {"window": dict(saved["counters"]["window"])})
        for name, callback in self._callbacks().items():
            for attribute, value in saved["callbacks"].get(name, {}).items():
                setattr(callback, attribute, value)
        self.best_weights.load(saved["best_weights"], saved.get("weights_description"))
        self.modules.load_state_dict(saved.get("modules", {}))

    def _callbacks(self) -> dict[str, Any]:
        """Return the callbacks that have a state, by their class and their position within that class."""
        callbacks: dict[str, Any] = {}
        for callback in self._trainer.callback_handler.callbacks:
            if isinstance(callback, ExportableState):
                position = sum(type(other) is type(callback) for other in callbacks.values())
                callbacks[f"{type(callback).__name__} {position}"] = callback
        return callbacks
