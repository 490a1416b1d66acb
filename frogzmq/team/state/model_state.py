"""Loads state dicts into a model. A state arrives in host memory."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Mapping, Set
from typing import Any

import torch
from torch import nn
from torch.nn.modules.batchnorm import _NormBase

from frogzmq.algorithms.quantized_layers import has_variable_shape, load_quantization
from frogzmq.team.setup.settings import plain_name


def _without(state: Mapping[str, Any], names: Set[str]) -> Mapping[str, Any]:
    if not names:
        return state
    rest = OrderedDict((key, value) for key, value in state.items() if plain_name(key) not in names)
    vars(rest)["_metadata"] = getattr(state, "_metadata", None)
    return rest


def fit_model_state(model: nn.Module, saved: Mapping[str, Any], omitted: Set[str]) -> Mapping[str, Any]:
    """Return ``saved`` with this model's names, which depend on which submodules are compiled.

    ``omitted`` are the names that ``saved`` is known to lack.

    Raises:
        ValueError: If the tensors do not fit. torch notices that only after it has copied the others.
    """
    if not isinstance(saved, Mapping):
        raise ValueError(f"It is a {type(saved).__name__} instead of a state dict.")
    own = _without(model.state_dict(), omitted)
    if own.keys() != saved.keys():
        names = {plain_name(name): name for name in own}
        renamed: Any = OrderedDict(
            (names.get(plain_name(name), name), value) for name, value in saved.items()
        )
        if renamed.keys() == own.keys():
            renamed._metadata = getattr(own, "_metadata", None)
            saved = renamed
    if any(map(_has_loading_code, model.modules())):
        return saved
    for name in sorted(own.keys() ^ saved.keys()):
        if not name.endswith("num_batches_tracked"):  # batch norm accepts older states without it
            raise ValueError(f"{name} exists only in {'the script' if name in own else 'the saved state'}.")
    for name, value in saved.items():
        shape = getattr(own.get(name), "shape", None)
        if shape and torch.is_tensor(value) and value.shape != shape and not has_variable_shape(name):
            raise ValueError(f"{name} has shape {list(value.shape)} instead of {list(shape)}.")
    return saved


def _has_loading_code(module: nn.Module) -> bool:
    """Return whether a module may accept a state dict with other names or shapes than its own."""
    standard = (nn.Module._load_from_state_dict, _NormBase._load_from_state_dict)
    return (
        type(module)._load_from_state_dict not in standard
        or type(module).load_state_dict is not nn.Module.load_state_dict
        or bool(module._load_state_dict_pre_hooks or module._load_state_dict_post_hooks)
    )


def load_model_state(model: nn.Module, saved: Mapping[str, Any], kept: Set[str]) -> None:
    """Load ``saved`` strictly, except that the tensors named in ``kept`` are left as they are."""
    saved = _without(saved, kept)
    saved = _without(saved, set(map(plain_name, load_quantization(model, saved))))
    if not kept:
        model.load_state_dict(saved)
        return
    result = model.load_state_dict(saved, strict=False)
    missing, unexpected = result or ((), ())  # an override may return nothing
    for name in missing:
        if plain_name(name) not in kept:
            raise ValueError(f"{name} exists only in the script.")
    if unexpected:
        raise ValueError(f"{unexpected[0]} exists only in the saved state.")
