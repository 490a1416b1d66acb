"""The state of layers whose weights bitsandbytes has quantized, as in QLoRA.

Such a layer adds its scales to its state dict, as keys that are neither parameters nor buffers. A 4-bit layer
rejects those keys in ``load_state_dict``. This module does not import bitsandbytes.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import numpy as np
from torch import Tensor, nn

from frogzmq.devices.transfers import download

_OPTIONS_KEY = ".quant_state.bitsandbytes__"
_INT8_KEYS = ("SCB", "weight_format")


def is_quantized(parameter: object) -> bool:
    """Return whether ``parameter`` holds packed 4-bit or 8-bit values."""
    return getattr(parameter, "quant_state", None) is not None or hasattr(parameter, "SCB")


def has_variable_shape(key: str) -> bool:
    """Return whether a key holds a layer's options as JSON text, whose length depends on the weights."""
    return _OPTIONS_KEY in key


def is_constant_table(key: str) -> bool:
    """Return whether a key holds a table that all models have, and whose last bits depend on the CPU."""
    return key.endswith("weight.nested_quant_map")


def _layers(model: nn.Module) -> Iterator[tuple[str, Any]]:
    for name, module in model.named_modules(remove_duplicate=False):
        if "weight" in module._parameters and is_quantized(module._parameters["weight"]):
            yield f"{name}." if name else "", module


def stop_repacking(model: nn.Module) -> bool:
    """Keep 4-bit layers in their standard layout. Return whether repacking has already rounded their scales.

    On a CPU with AVX512-BF16, a forward pass in evaluation mode repacks a layer and rounds its scales to
    bfloat16. The layer then passes no gradient back until ``state_dict()`` restores the layout.
    """
    is_rounded = False
    for _, layer in _layers(model):
        if getattr(layer, "support_avx512bf16_for_cpu", False):
            layer.support_avx512bf16_for_cpu = False
        scales: Any = getattr(layer.weight, "quant_state", None)
        is_rounded |= hasattr(scales, "packing_format_for_cpu")
        if getattr(scales, "packing_format_for_cpu", False):
            layer.state_dict()
            if scales.absmax.dim() == 2:  # without double quantization, they are left transposed
                scales.absmax = scales.absmax.T.flatten().float()
    return is_rounded


def mean_scale(state: Mapping[str, Tensor], keys: Iterable[str]) -> float | None:
    """Return the mean of a weight's scales, given its keys in ``state``, or None unless it has 4 bits."""
    options = next(filter(has_variable_shape, keys), None)
    if options is None:
        return None
    offset = json.loads(bytes(state[options].tolist())).get("nested_offset")
    if offset is not None:  # double quantization subtracts the mean
        return float(offset)
    scales = state[f"{options.partition(_OPTIONS_KEY)[0]}.absmax"]
    return float(download(scales).float().numpy().mean(dtype=np.float64))


def quantization_keys(model: nn.Module, state: Mapping[str, Any]) -> dict[str, list[str]]:
    """Return the keys of ``state`` that hold the scales and options of each quantized weight, by its key."""
    keys: dict[str, list[str]] = {f"{prefix}weight": [] for prefix, _ in _layers(model)}
    if not keys:
        return keys
    for key in state:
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
