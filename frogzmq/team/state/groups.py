"""Restores parameter groups that a script adds to its optimizer during training."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch

from frogzmq.team.setup.settings import PER_DEVICE_OPTIONS, function_fields

# The scheduler attributes that have one entry for each parameter group.
PER_GROUP_LISTS = ("base_lrs", "lr_lambdas", "min_lrs", "max_lrs", "base_momentums", "max_momentums")


def parameters_of(optimizer: Any) -> list[torch.Tensor]:
    """Return the parameters of all groups. An object that is not an optimizer has none."""
    return [weight for group in getattr(optimizer, "param_groups", ()) for weight in group["params"]]


def load_optimizer(
    optimizer: Any, state: Mapping[str, Any], parameters: list[list[torch.Tensor]] | None
) -> None:
    """Load an optimizer's state dict, keeping this member's per-device options.

    If ``parameters`` is given, the optimizer first gets one group for each of its lists.
    """
    if parameters is not None:
        groups = optimizer.param_groups
        optimizer.param_groups = [
            (groups[index] if index < len(groups) else _per_device_options(groups[0])) | {"params": group}
            for index, group in enumerate(parameters)
        ]
    own_count = len(optimizer.param_groups)
    if own_count != len(state["param_groups"]):
        raise ValueError(f"It has {len(state['param_groups'])} parameter groups instead of {own_count}.")
    pairs = zip(optimizer.param_groups, state["param_groups"], strict=True)
    saved_groups = [saved | _per_device_options(own) for own, saved in pairs]
    optimizer.load_state_dict({**state, "param_groups": saved_groups})


def _per_device_options(group: Mapping[str, Any]) -> dict[str, Any]:
    return {key: group[key] for key in PER_DEVICE_OPTIONS if key in group}


def function_sources(functions: Sequence[Any], initial_count: int) -> list[int | None]:
    """Return the index of an equal initial function, or None, for each added one of a ``LambdaLR``."""

    def describe(function: Any) -> Any:
        code = getattr(getattr(function, "func", function), "__code__", None)
        return (code.co_code, code.co_names, function_fields("", function)) if code else None

    def find(function: Any) -> int | None:
        initial = functions[:initial_count]
        if function in initial:
            return initial.index(function)
        wanted = describe(function)
        for index, candidate in enumerate(initial):
            if wanted and describe(candidate) == wanted:
                return index
        return None

    return [find(function) for function in functions[initial_count:]]


class RepeatedGroupGuard:
    """Replaces ``optimizer.add_param_group`` so that adding an already added group again does nothing.

    A member can receive a group with the team's state and then reach the line of the script that adds it,
    or run that line twice because a step is repeated. torch would raise an error in both cases.
    """

    def __init__(self, optimizer: Any, initial_count: int, schedulers: list[Any]) -> None:
        self._optimizer = optimizer
        self._initial_count = initial_count
        self._add = optimizer.add_param_group
        self._trims = False
        self.schedulers = schedulers

    @classmethod
    def install(cls, optimizer: Any, initial_count: int, schedulers: list[Any]) -> None:
        if isinstance(optimizer.add_param_group, cls):
            optimizer.add_param_group.schedulers = schedulers
        else:
            optimizer.add_param_group = cls(optimizer, initial_count, schedulers)

    def __call__(self, param_group: Any) -> None:
        if isinstance(param_group, dict) and not isinstance(param_group.get("params", set()), set):
            given = param_group["params"]
            param_group["params"] = given = [given] if torch.is_tensor(given) else list(given)
            ids = {id(entry[1] if isinstance(entry, tuple) else entry) for entry in given}
            added = self._optimizer.param_groups[self._initial_count :]
            if ids and any(ids == set(map(id, group["params"])) for group in added):
                if not self._trims:
                    self._optimizer.register_step_pre_hook(self._trim_scheduler_lists)
                    self._trims = True
                return
        self._add(param_group)

    def _trim_scheduler_lists(self, *_: Any) -> None:
        """Drop the entries that the script appended to its schedulers for an ignored group."""
        for scheduler in self.schedulers:
            for key in PER_GROUP_LISTS:
                if isinstance(entries := getattr(scheduler, key, None), list):
                    del entries[len(self._optimizer.param_groups) :]
