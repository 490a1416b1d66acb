"""Keeps users' pickles of frogzmq's objects loadable, such as a ``torch.save`` of a hook's state.

A pickle names the module of each class and function, and holds each object's attributes. If a public class
or function moves, add its module to ``OLD_MODULES``. If its attributes change, add a migration below.

Every ``import torch`` imports this module, so it imports nothing of frogzmq until a pickle asks for it.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from importlib import import_module
from types import ModuleType
from typing import Any

_HOOKS = "frogzmq.algorithms.hooks"

# For each module that a stored pickle can name: where its contents are now, and their names.
OLD_MODULES = {
    "frogzmq.client.client": ("frogzmq", ["Client"]),
    "frogzmq.client.progress": ("frogzmq", ["stats"]),
    "frogzmq.client.script_metrics": ("frogzmq", ["log"]),
    "frogzmq.hooks.every": (_HOOKS, ["EveryKState", "every_k"]),
    "frogzmq.hooks.fresh": (_HOOKS, ["FreshState", "fresh_only"]),
    "frogzmq.hooks.passes": (_HOOKS, ["Passes"]),
    "frogzmq.hooks.quantized": (_HOOKS, ["QuantizedState", "_Kept", "quantized"]),
    "frogzmq.hooks.report": ("frogzmq.algorithms.report", ["Report", "StepReport"]),
    "frogzmq.sharing": ("frogzmq.store", ["get", "put"]),
    "frogzmq.team.outer": ("", []),  # Python imports the parent of the next one
    "frogzmq.team.outer.rules": ("frogzmq.algorithms.diloco.settings", ["OuterSettings"]),
    "frogzmq.types": ("frogzmq.base.types", ["Mode", "OpKind", "Order", "ReduceOp", "Role"]),
    "frogzmq.wire.messages.base": ("frogzmq.wire.messages", ["Identity"]),
    "frogzmq.wire.messages.groups": ("frogzmq.wire.messages", ["GroupOptions", "JoinGroup", "Member"]),
}


def _forward(old_module: str, module: str, names: list[str]) -> Callable[[str], Any]:
    """Return a ``__getattr__`` for ``old_module`` that takes these names from ``module``."""

    def find(name: str) -> Any:
        if name not in names:
            raise AttributeError(f"module {old_module!r} has no attribute {name!r}")
        return getattr(import_module(module), name)

    return find


# `frogzmq.hooks` still exists, but used to define these helper classes too.
find_hook_helper = _forward("frogzmq.hooks", _HOOKS, ["Passes", "_Kept"])


def register_old_modules() -> None:
    """Make the ``OLD_MODULES`` importable. An import of one of them imports ``frogzmq`` first."""
    for name, (module, names) in OLD_MODULES.items():
        stand_in = sys.modules[name] = ModuleType(name)
        vars(stand_in).update(__file__=None, __getattr__=_forward(name, module, names))


def migrate_quantized_state(state: dict[str, Any]) -> dict[str, Any]:
    """Release 0.1.0 had no ``bits``, and stored each shard as one row instead of blocks of 256 values."""
    kept = {
        index: errors._replace(
            input_error=errors.input_error.view(len(errors.input_error), -1, 256),
            sum_error=errors.sum_error.view(-1, 256),
        )
        for index, errors in state["_kept"].items()
    }
    return {"bits": 8, **state, "_kept": kept}


def migrate_diloco(state: dict[str, Any], blocking_class: type) -> dict[str, Any]:
    """Early releases kept the attributes of ``BlockingDiLoCo`` in the ``DiLoCo`` itself."""
    if "_anchor" not in state:
        return state
    public = ("every", "lr", "momentum", "nesterov", "overlap", "group", "size", "report", "inner_steps")
    private = ("_unsent", "_parameters", "_anchor", "_velocity", "_pending")
    rest = dict(state)
    blocking: object = object.__new__(blocking_class)
    vars(blocking).update({name: rest.pop(name) for name in public + private})
    return {**rest, "_blocking": blocking}


def migrate_checkpoint(state: dict[str, Any]) -> dict[str, Any]:
    """Early releases had no default interval that grows."""
    return {"_has_default_interval": False, **state}
