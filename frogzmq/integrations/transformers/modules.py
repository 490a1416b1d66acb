"""Shares the modules that change during training besides the model, such as a moving reference model."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from frogzmq.backend.tensors.digests import sample_values

logger = logging.getLogger(__name__)

SAMPLED_VALUES = 8  # per tensor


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
        self._reported: set[str] = set()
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
                    self._initial_values[name] = _sample(module)
        if getattr(trainer.args, "sync_ref_model", False):  # a rollback may need its initial state
            self._initial_values["trainer.ref_model"] = b""
        self.load_state_dict(self._unclaimed)

    @contextmanager
    def watched(self) -> Iterator[None]:
        """Warn if computing this member's batches changes a module. Steps 1, 2, 4 and so on are checked."""
        self._watched_steps += 1
        is_due = self._watched_steps.bit_count() == 1
        before = {name: _sample(module) for name, module in self._modules.items()} if is_due else {}
        yield
        for name in before.keys() - self._reported:
            if _sample(self._modules[name]) != before[name]:
                self._reported.add(name)
                logger.warning(
                    "%s changes while batches are computed. Members compute different batches, so the result "
                    "differs from a single process's. Update it in a callback's on_step_end(), and keep it "
                    "in evaluation mode.",
                    name,
                )

    def state_dict(self) -> dict[str, Any]:
        return self._unclaimed | {
            name: module.state_dict()
            for name, module in self._modules.items()
            if _sample(module) != self._initial_values[name]
        }

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        for name in saved.keys() & self._modules.keys():
            self._modules[name].load_state_dict(saved[name])
        self._unclaimed = {name: state for name, state in saved.items() if name not in self._modules}


def _sample(module: nn.Module) -> bytes:
    """Return a few values of each tensor. An update through ``.data`` would not change its version."""
    values = [
        sample_values(tensor, SAMPLED_VALUES).cpu().double()
        for tensor in (*module.parameters(), *module.buffers())
        if type(tensor) in (Tensor, nn.Parameter) and tensor.is_floating_point() and not tensor.is_meta
    ]
    return torch.cat(values).numpy().tobytes() if values else b""
