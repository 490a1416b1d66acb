"""Records how a script set up an optimizer and its schedulers, and applies that to a resumed state."""

from __future__ import annotations

import inspect
import math
import weakref
from collections.abc import Mapping, Set
from copy import deepcopy
from typing import Any

import torch
from torch.optim import lr_scheduler

from frogzmq.team.setup import settings
from frogzmq.team.state.groups import PER_GROUP_LISTS

# These compute the learning rate from the position alone, not from the previous learning rate.
_CLOSED_FORM = (lr_scheduler.LambdaLR, lr_scheduler.OneCycleLR, lr_scheduler.CyclicLR)
_SCHEDULE_OPTIONS = ("lr", "max_lr", "min_lr", "swa_lr", "max_momentum", "base_momentum")
_PLATEAU_PROGRESS = ("last_epoch", "best", "num_bad_epochs", "cooldown_counter")

_setups: weakref.WeakKeyDictionary[Any, OptimizerSetup] = weakref.WeakKeyDictionary()


class OptimizerSetup:
    """An optimizer and its schedulers as the script created them. It does not keep them alive.

    Attributes:
        layout: Fields for the number of groups and their parameters.
        options: Fields for the settings that loading a state overrides.
        functions: Fields for the schedulers' functions, which loading a state leaves alone.
        parameters: The parameter names of each group.
        function_counts: The length of ``lr_lambdas``, by the field name of the scheduler.
    """

    def __init__(
        self, name: str, optimizer: Any, schedulers: dict[str, Any], names: Mapping[torch.Tensor, str]
    ) -> None:
        self._name = name
        self._schedulers = weakref.WeakValueDictionary(schedulers)
        self._scheduler_names = set(schedulers)
        self._groups = deepcopy([settings.initial_options(group) for group in optimizer.param_groups])
        self._states = {key: deepcopy(scheduler.state_dict()) for key, scheduler in schedulers.items()}
        self.parameters = [[names[weight] for weight in group["params"]] for group in optimizer.param_groups]
        self.layout = settings.group_fields(name, optimizer, names)
        self.options = settings.option_fields(name, optimizer.param_groups)
        self.functions: dict[str, str] = {}
        self.function_counts: dict[str, int] = {}
        for key, scheduler in schedulers.items():
            self.options |= settings.scheduler_fields(key, scheduler, self._states[key])
            self.functions |= settings.schedule_function_fields(key, scheduler)
            for path, nested in settings.nested_schedulers(key, scheduler):
                if hasattr(nested, "lr_lambdas"):
                    self.function_counts[path] = len(nested.lr_lambdas)

    @classmethod
    def of(
        cls, name: str, optimizer: Any, schedulers: dict[str, Any], names: Mapping[torch.Tensor, str]
    ) -> OptimizerSetup:
        """Record the setup, or return the earlier record if these objects have been trained with since.

        A notebook cell that runs again builds a new Team on an optimizer whose learning rate and groups have
        changed in ways that cannot be told from the optimizer itself.
        """
        setup = _setups.get(optimizer)
        has_trained = getattr(optimizer, "state", None) or any(
            _position(scheduler.state_dict()) for scheduler in schedulers.values()
        )
        if not (setup and has_trained and setup._describes(name, schedulers, set(names.values()))):
            setup = _setups[optimizer] = cls(name, optimizer, schedulers, names)
        return setup

    def _describes(self, name: str, schedulers: dict[str, Any], parameter_names: set[str]) -> bool:
        return (
            self._name == name
            and self._scheduler_names == set(schedulers)
            and dict(self._schedulers) == schedulers
            and all(parameter_names.issuperset(group) for group in self.parameters)
        )

    def infer_options(self, state: Mapping[str, Any]) -> dict[str, str]:
        """Return the settings that a state without recorded settings was most likely trained with."""
        groups = [dict(group) for group in state.get(self._name, {}).get("param_groups", ())]
        fields: dict[str, str] = {}
        for key, scheduler in self._schedulers.items():
            saved = state.get(key, {})
            fields |= settings.scheduler_fields(key, scheduler, saved)
            if isinstance(scheduler, lr_scheduler.ReduceLROnPlateau) and "factor" in saved:
                for group, own, min_lr in zip(groups, self._groups, saved["min_lrs"], strict=False):
                    if _is_reduction(float(group["lr"]), float(own["lr"]), saved["factor"], min_lr):
                        group.setdefault("initial_lr", own["lr"])
        return settings.option_fields(self._name, groups[: len(self._groups)]) | fields

    def apply(
        self, optimizer: Any, changed: Set[str], previous: Mapping[str, str], state: Mapping[str, Any]
    ) -> None:
        """Apply the script's values to an optimizer and schedulers that have just loaded ``state``.

        Args:
            optimizer: The optimizer that was recorded.
            changed: The fields that differ between the script and the state.
            previous: The fields that the state was trained with.
            state: The loaded state, which gives each scheduler's position.
        """
        options = [
            (index, key)
            for index, group in enumerate(self._groups)
            for key in group
            if settings.option_name(self._name, index, key) in changed
            or key not in optimizer.param_groups[index]
        ]
        schedulers = dict(self._schedulers)
        reschedules = bool(schedulers) and (
            any(_is_scheduled(key, self._groups[index]) for index, key in options)
            or any(field.startswith(f"{key}.") or field == key for key in schedulers for field in changed)
        )
        positions = {key: _position(state.get(key) or part.state_dict()) for key, part in schedulers.items()}
        factors = self._unscheduled_factors(optimizer, positions, previous) if reschedules else []
        for index, key in options:
            _set_option(optimizer.param_groups[index], key, deepcopy(self._groups[index][key]))
        if not reschedules:
            return
        for key, scheduler in schedulers.items():
            _load_script_settings(scheduler, deepcopy(self._states[key]), self._groups)
        initial_lrs = [group["lr"] for group in self._groups]
        lrs = _replay(optimizer, schedulers, positions, initial_lrs)
        _set_lrs(optimizer, schedulers, [lr * factor for lr, factor in zip(lrs, factors, strict=True)])

    def _unscheduled_factors(
        self, optimizer: Any, positions: dict[str, int], previous: Mapping[str, str]
    ) -> list[float]:
        """Return each group's learning rate relative to a replay of the loaded schedule.

        A replay cannot reproduce the reductions of ``ReduceLROnPlateau``, or that a group was added halfway.
        These factors carry both over to the new schedule. They are 1 for all other groups.
        """
        schedulers = dict(self._schedulers)
        groups = optimizer.param_groups
        first = len(self._groups) if all(map(_can_replay, schedulers.values())) else 0
        if first == len(groups) or all(isinstance(part, _CLOSED_FORM) for part in schedulers.values()):
            return [1.0] * len(groups)
        current = [float(group["lr"]) for group in groups]
        initial_lrs = [
            float(previous.get(settings.option_name(self._name, index, "lr"), group["lr"]))
            for index, group in enumerate(self._groups)
        ]
        replayed = _replay(optimizer, schedulers, positions, initial_lrs)
        for group, lr in zip(groups, current, strict=True):
            _assign(group, "lr", lr)
        return [current[index] / lr if lr and index >= first else 1.0 for index, lr in enumerate(replayed)]


def _is_scheduled(option: str, group: Mapping[str, Any]) -> bool:
    """Return whether schedulers read or write an option of a group."""
    return option in _SCHEDULE_OPTIONS or (option in ("betas", "momentum") and "max_momentum" in group)


def _position(state: Mapping[str, Any]) -> int:
    """Return how often a scheduler has stepped, given its state dict."""
    if "last_epoch" in state:
        return int(state["last_epoch"])
    return max(map(_position, state.get("_schedulers", ())), default=0)  # ChainedScheduler


def _is_reduction(lr: float, initial_lr: float, factor: float, min_lr: float) -> bool:
    """Return whether ``ReduceLROnPlateau`` can have reduced ``initial_lr`` to ``lr``."""
    if not (0 < lr < initial_lr and 0 < factor < 1):
        return False
    reductions = math.log(lr / initial_lr, factor)
    return lr == min_lr or abs(reductions - round(reductions)) < 1e-4


def _assign(group: dict[str, Any], key: str, value: Any) -> None:
    if torch.is_tensor(group.get(key)):
        group[key].fill_(float(value))
    else:
        group[key] = float(value)


def _set_option(group: dict[str, Any], key: str, value: Any) -> None:
    if key == "lr":
        _assign(group, "lr", value)
        if "initial_lr" in group:
            _assign(group, "initial_lr", value)
    else:
        group[key] = value


def _load_script_settings(scheduler: Any, state: dict[str, Any], groups: list[dict[str, Any]]) -> None:
    """Load a scheduler's initial state, keeping added groups and any progress that a replay cannot give."""
    loaded = deepcopy(scheduler.state_dict())
    if isinstance(scheduler, lr_scheduler.ReduceLROnPlateau):
        kept = _PLATEAU_PROGRESS if loaded["mode"] == state["mode"] else ("last_epoch",)
        state |= {key: loaded[key] for key in kept}
    elif not _can_replay(scheduler):
        state = loaded | settings.custom_options(scheduler, state)
        state["base_lrs"] = [deepcopy(group["lr"]) for group in groups]
    _keep_added_groups(state, loaded)
    scheduler.load_state_dict(state)


def _keep_added_groups(state: dict[str, Any], loaded: Mapping[str, Any]) -> None:
    for key in PER_GROUP_LISTS:
        if key in state and key in loaded:
            state[key] = [*state[key], *loaded[key][len(state[key]) :]]
    for child, loaded_child in zip(state.get("_schedulers", ()), loaded.get("_schedulers", ()), strict=False):
        _keep_added_groups(child, loaded_child)


def _can_replay(scheduler: Any) -> bool:
    """Return whether ``step()`` works without arguments such as a metric."""
    try:
        inspect.signature(scheduler.step).bind()
    except TypeError:
        return False
    return True


def _replay(
    optimizer: Any, schedulers: dict[str, Any], positions: dict[str, int], initial_lrs: list[Any]
) -> list[float]:
    """Run the schedulers from the start to their positions, and return the resulting learning rates.

    Most schedulers derive each learning rate from the previous one, so there is no general shortcut.
    """
    groups = optimizer.param_groups
    replayable = {key: scheduler for key, scheduler in schedulers.items() if _can_replay(scheduler)}
    initial_lrs = initial_lrs + [group.get("initial_lr", group["lr"]) for group in groups[len(initial_lrs) :]]
    for group, lr in zip(groups, initial_lrs, strict=True):
        _assign(group, "lr", lr)
        if replayable:
            group.setdefault("initial_lr", float(lr))
    remaining = {}
    for key, scheduler in replayable.items():
        scheduler.optimizer._opt_called = True  # otherwise torch warns that the scheduler steps first
        _rewind(scheduler)
        remaining[key] = positions[key]
        if isinstance(scheduler, lr_scheduler.OneCycleLR):
            remaining[key] = min(remaining[key], scheduler.total_steps - 1)
        if type(scheduler) in _CLOSED_FORM and remaining[key]:
            scheduler.last_epoch = remaining[key] - 1
            scheduler._step_count = remaining[key]
            remaining[key] = 1
    for step in range(max(remaining.values(), default=0)):
        for key, count in remaining.items():
            if step < count:
                replayable[key].step()
    return [float(group["lr"]) for group in groups]


def _rewind(scheduler: Any) -> None:
    """Put a scheduler at position 0, as its constructor does."""
    children = getattr(scheduler, "_schedulers", ())
    for child in children:
        _rewind(child)
    if isinstance(scheduler, lr_scheduler.SequentialLR):
        scheduler.last_epoch = 0
        for group in scheduler.optimizer.param_groups:
            _assign(group, "lr", group["initial_lr"])
        scheduler.recursive_undo()
        children[sum(milestone <= 0 for milestone in scheduler._milestones)]._initial_step()
    elif not children:
        if isinstance(scheduler, lr_scheduler.CosineAnnealingWarmRestarts):
            scheduler.T_i = scheduler.T_0
        scheduler.last_epoch = -1
        scheduler._initial_step()


def _set_lrs(optimizer: Any, schedulers: dict[str, Any], lrs: list[float]) -> None:
    for scheduler in schedulers.values():
        if isinstance(scheduler, lr_scheduler.ReduceLROnPlateau):
            for index, min_lr in enumerate(scheduler.min_lrs[: len(lrs)]):
                replayed = float(optimizer.param_groups[index]["lr"])
                lrs[index] = max(lrs[index], min(float(min_lr), replayed))
    for group, lr in zip(optimizer.param_groups, lrs, strict=True):
        _assign(group, "lr", lr)
    for scheduler in schedulers.values():
        scheduler._last_lr = [deepcopy(group["lr"]) for group in optimizer.param_groups]
