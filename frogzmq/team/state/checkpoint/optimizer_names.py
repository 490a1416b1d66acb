"""Translates optimizer state between parameter indices and parameter names.

``optimizer.state_dict()``, which a team saves, identifies parameters by index. Torch's ``get_state_dict``
identifies them by name.
"""

from __future__ import annotations

from functools import cached_property
from typing import Any

import torch

from frogzmq.errors import ConfigError
from frogzmq.fabric.wire.team import METADATA_KEY

NO_STATE = ""  # in place of a key: the optimizer has never updated this parameter
_TRAINABLE_KEY = "requires grad"  # in format-1 states: the names of the parameters that are not frozen
_WRAPPER_MODULES = ("_orig_mod", "_checkpoint_wrapped_module")  # ``get_state_dict`` omits these from names
_NORM_BUFFERS = ("running_mean", "running_var", "num_batches_tracked")


def is_optimizer_state(value: Any) -> bool:
    """Return whether ``value`` looks like the state dict of an optimizer."""
    groups = value.get("param_groups") if isinstance(value, dict) else None
    return isinstance(groups, list) and all(isinstance(group, dict) and "params" in group for group in groups)


def _canonical(name: str) -> str:
    return ".".join(component for component in name.split(".") if component not in _WRAPPER_MODULES)


def _is_keyed_by_name(optimizer_state: dict[str, Any]) -> bool:
    return any(isinstance(key, str) for group in optimizer_state["param_groups"] for key in group["params"])


class NamedOptimizerState:
    """Looks up the optimizer state ``state[part]`` by parameter name."""

    def __init__(self, state: dict[str, Any], part: str) -> None:
        self._state = state
        self._part = part
        self._groups: list[list[Any]] = [group["params"] for group in state[part]["param_groups"]]
        self._per_parameter = {str(key): value for key, value in state[part].get("state", {}).items()}
        self._recorded_names: list[list[str]] | None = (
            self._groups
            if _is_keyed_by_name(state[part])
            else state.get(METADATA_KEY, {}).get("parameter_groups", {}).get(part)
        )
        self._shapes = {
            _canonical(name): value.shape
            for name, value in state.get("model", {}).items()
            if isinstance(value, torch.Tensor)
        }

    def stored_key(self, key: str) -> str | None:
        """Translate a key such as ``"head.bias.exp_avg"`` to one such as ``"3.exp_avg"``.

        Returns:
            The key, ``NO_STATE``, or None if the key does not belong to a parameter of this optimizer.

        Raises:
            ConfigError: If the checkpoint has no parameter names, and they cannot be inferred.
        """
        components = key.split(".")
        for length in range(1, len(components)):
            name = ".".join(components[:length])
            if name not in self._shapes:
                continue
            index = self._indices.get(name)
            if index is None:  # only parameters that have state are sure to be among the inferred names
                return NO_STATE if self._recorded_names is None else None
            return ".".join([index, *components[length:]]) if self._per_parameter.get(index) else NO_STATE
        return None

    def group_names(self, group: int, expected: list[str]) -> list[str]:
        """Return the names of a group's parameters. ``expected`` are those of the optimizer being restored.

        Raises:
            ConfigError: If the names had to be inferred, and ``expected`` does not confirm them.
        """
        if self._recorded_names is not None:
            return [_canonical(name) for name in self._recorded_names[group]]
        indices = [str(index) for index in self._groups[group]]
        inferred = {index: name for name, index in self._indices.items()}
        if len(indices) != len(expected) or any(
            inferred.get(index, name) != name for index, name in zip(indices, expected, strict=True)
        ):
            raise self._ambiguous()
        return expected

    @cached_property
    def _indices(self) -> dict[str, str]:
        """The stored key of each parameter, by name."""
        indices = [str(index) for group in self._groups for index in group]
        if self._recorded_names is None:
            return self._infer_indices(indices)
        names = [_canonical(name) for group in self._recorded_names for name in group]
        return dict(zip(names, indices, strict=True))

    def _infer_indices(self, indices: list[str]) -> dict[str, str]:
        """Infer the names in a format-1 checkpoint, from the order of the parameters or from their shapes."""
        parameters = [name for name in self._shapes if not name.endswith(_NORM_BUFFERS)]
        trainable = [_canonical(name) for name in self._state.get(_TRAINABLE_KEY, parameters)]
        groups = self._state[self._part]["param_groups"]
        orders = [[_canonical(name) for group in groups for name in group.get("param_names", ())]]
        if len(groups) == 1:
            orders += [trainable, parameters]
        for names in orders:
            if len(names) == len(indices) and all(map(self._fits, names, indices)):
                return dict(zip(names, indices, strict=True))
        inferred: dict[str, str] = {}
        for index in filter(self._per_parameter.get, indices):
            candidates = [name for name in trainable if self._fits(name, index)]
            if len(candidates) != 1 or candidates[0] in inferred:
                raise self._ambiguous()
            inferred[candidates[0]] = index
        return inferred

    def _fits(self, name: str, index: str) -> bool:
        """Return whether the state at ``index`` has a shape that the parameter ``name`` could have caused."""
        values = self._per_parameter.get(index, {}).values()
        shapes = [value.shape for value in values if isinstance(value, torch.Tensor) and value.dim()]
        return name in self._shapes and (not shapes or self._shapes[name] in shapes)

    def _ambiguous(self) -> ConfigError:
        return ConfigError(
            f"Cannot load {self._part!r} by parameter name: this checkpoint does not record the names, and "
            "they cannot be inferred. Build the optimizer as in the training script, and restore it with "
            f"optimizer.load_state_dict(checkpoint.load().value[{self._part!r}])."
        )


def index_by_position(
    saved: dict[str, Any], own: dict[str, Any], own_names: list[list[str]], part: str
) -> dict[str, Any]:
    """Convert optimizer state that is keyed by name to the indices and the group order of ``own``.

    Raises:
        ConfigError: If the two optimizers do not have the same groups of parameters.
    """
    if not _is_keyed_by_name(saved):
        return saved
    unmatched = list(saved["param_groups"])
    if len(unmatched) != len(own_names):
        raise ConfigError(
            f"Cannot load the saved {part}: it has {len(unmatched)} parameter groups, but this script's has "
            f"{len(own_names)}. Use the same parameter groups, or save only the model."
        )
    saved_state = saved.get("state", {})
    state = {}
    groups = []
    for number, (own_group, group_names) in enumerate(zip(own["param_groups"], own_names, strict=True)):
        names = [_canonical(name) for name in group_names]
        differences = [set(names) ^ set(group["params"]) for group in unmatched]
        closest = min(differences, key=len)
        if closest:
            raise ConfigError(
                f"Cannot load the saved {part}: it has no parameter group that matches group {number} of "
                f"this script. The closest one differs in {', '.join(sorted(closest)[:5])}. Use the same "
                "parameter groups, or save only the model."
            )
        identifiers = {key: own_group[key] for key in ("params", "param_names") if key in own_group}
        saved_group = unmatched.pop(differences.index(closest))
        groups.append(
            {key: value for key, value in saved_group.items() if key != "param_names"} | identifiers
        )
        for name, index in zip(names, own_group["params"], strict=True):
            if name in saved_state:
                state[index] = saved_state[name]
    return saved | {"state": state, "param_groups": groups}
