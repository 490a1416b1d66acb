"""Shares the modules that change during training besides the model, such as a moving reference model."""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import Any

from torch import nn

from frogzmq.base.advice import option
from frogzmq.integrations.changes import refusing_changes, sample_state


class OtherModules:
    """The modules in attributes of a trainer and its callbacks. Only those that have changed are shared.

    A frozen teacher or reference model is often large, and every member has loaded it by itself.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._modules: dict[str, nn.Module] = {}
        self._initial_values: dict[str, bytes] = {}
        self._unclaimed: dict[str, Any] = {}  # loaded states of modules that do not exist yet
        self._watched_steps = 0
        self.discover()

    def discover(self) -> None:
        """Look for modules that have been created since the last call."""
        trainer = self._trainer
        trained = set(map(id, trainer.model.parameters()))
        owners = [("trainer", trainer)]
        owners += [(type(callback).__name__, callback) for callback in trainer.callback_handler.callbacks]
        for owner_name, owner in owners:
            for attribute, module in vars(owner).items():
                name = f"{owner_name}.{attribute}"
                is_new = isinstance(module, nn.Module) and module not in self._modules.values()
                if is_new and name not in self._modules and trained.isdisjoint(map(id, module.parameters())):
                    self._modules[name] = module
                    self._initial_values[name] = sample_state(module)
        if getattr(trainer.args, "sync_ref_model", False):  # a rollback may need its initial state
            self._initial_values["trainer.ref_model"] = b""
        self.load_state_dict(self._unclaimed)

    def watched(self) -> AbstractContextManager[None]:
        """Return a context that raises ``ConfigError`` if computing a step's batches changes a module."""
        self._watched_steps += 1
        remedy = option(
            "Update it in a callback's on_step_end(), and keep it in evaluation mode.", "Use --as-backend."
        )
        problem = f"changes while batches are computed, but members compute different batches. {remedy}"
        return refusing_changes(self._modules, self._watched_steps, problem)

    def state_dict(self) -> dict[str, Any]:
        return self._unclaimed | {
            name: module.state_dict()
            for name, module in self._modules.items()
            if sample_state(module) != self._initial_values[name]
        }

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        for name in saved.keys() & self._modules.keys():
            self._modules[name].load_state_dict(saved[name])
        self._unclaimed = {name: state for name, state in saved.items() if name not in self._modules}
