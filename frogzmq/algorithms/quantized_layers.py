"""The state of layers whose weights bitsandbytes has quantized, as in QLoRA.

Such a layer adds its scales to its state dict, as keys that are neither parameters nor buffers. A 4-bit layer
rejects those keys in ``load_state_dict``. This module does not import bitsandbytes.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from torch import Tensor, nn

_OPTIONS_KEY = ".quant_state.bitsandbytes__"
_INT8_KEYS = ("SCB", "weight_format")


def is_quantized(parameter: object) -> bool:
    """Return whether ``parameter`` holds packed 4-bit or 8-bit values."""
    return getattr(parameter, "quant_state", None) is not None or hasattr(parameter, "SCB")


def has_variable_shape(key: str) -> bool:
    """Return whether a key holds a layer's options as JSON text, whose length depends on the weights."""
    return _OPTIONS_KEY in key


def _layers(model: nn.Module) -> Iterator[tuple[str, Any]]:
    for name, module in model.named_modules(remove_duplicate=False):
        if is_quantized(module._parameters.get("weight")):
            yield f"{name}." if name else "", module


def quantization_keys(model: nn.Module, state: Mapping[str, Any]) -> dict[str, list[str]]:
    """Return the keys of ``state`` that hold the scales and options of each quantized weight, by its key."""
    keys: dict[str, list[str]] = {f"{prefix}weight": [] for prefix, _ in _layers(model)}
    for key in state if keys else ():
        prefix, _, last = key.rpartition(".")
        if last in _INT8_KEYS:
            weight = f"{prefix}.weight" if prefix else "weight"
        else:
            weight = "".join(key.rpartition("weight.")[:2]).removesuffix(".")
        if weight in keys:
            keys[weight].append(key)
    return keys


def load_quantization(model: nn.Module, state: Mapping[str, Tensor]) -> set[str]:
    """Load the scales and options of the 4-bit weights that are in ``state``, and return their keys."""
    keys = quantization_keys(model, state)
    loaded: set[str] = set()
    for prefix, layer in _layers(model):
        own = getattr(layer.weight, "quant_state", None)
        saved = keys[f"{prefix}weight"]
        if own is not None and saved:
            values = {key.removeprefix(f"{prefix}weight."): state[key] for key in saved}
            layer.quant_state = layer.weight.quant_state = type(own).from_dict(values, layer.weight.device)
            loaded.update(saved)
    return loaded
