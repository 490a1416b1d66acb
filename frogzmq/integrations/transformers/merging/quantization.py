"""Turns the weights of a quantized base into ordinary ones, because rounding would undo the adapter."""

from __future__ import annotations

from functools import partial
from inspect import signature
from typing import Any

import torch
from torch import nn
from transformers import BitsAndBytesConfig
from transformers.pytorch_utils import Conv1D
from transformers.quantizers.auto import AUTO_QUANTIZATION_CONFIG_MAPPING

from frogzmq.errors import ConfigError
from frogzmq.integrations.transformers.merging.adapter import Adapter, Steps
from frogzmq.integrations.transformers.repositories import stored_quantization
from frogzmq.integrations.transformers.sizes import streamable_weights
from frogzmq.streaming.parameters import make_resident


def training_quantization(adapter: Adapter) -> Any:
    """Return the ``BitsAndBytesConfig`` with which the adapter was trained in 4 bits, if that is known."""
    if adapter.record is None:
        return None
    fields = adapter.record.config.get("quantization_config") or {}
    return BitsAndBytesConfig.from_dict(fields) if fields.get("load_in_4bit") else None


def loading_quantization(name: str, config: Any, requested: Any) -> Any:
    """Return the ``quantization_config`` for loading the base. FP8 and MXFP4 are dequantized by the loader.

    Raises:
        ConfigError: If the base has a quantization that cannot be removed.
    """
    stored = stored_quantization(config)
    if not stored:
        return requested
    if stored.get("load_in_4bit") or stored.get("load_in_8bit"):
        return None
    config_class = AUTO_QUANTIZATION_CONFIG_MAPPING.get(stored.get("quant_method"))
    if config_class is None or "dequantize" not in signature(config_class).parameters:
        raise ConfigError(
            f"Cannot merge into {name}, because its quantization ({stored.get('quant_method')}) cannot be "
            "removed. Pass the unquantized model with --base, or as base=."
        )
    return requested or config_class.from_dict(stored | {"dequantize": True})


def remove_quantization(model: Any, stored_config: Any) -> Steps:
    """Replace bitsandbytes' layers with ordinary ones. Those in blocks get their values from the result."""
    # Saving reverts these, which restores the checkpoint's names. It must not revert the dequantization.
    conversions = None if stored_quantization(stored_config) else vars(model).get("_weight_conversions")
    steps = _replace_layers(model) if hasattr(model, "hf_quantizer") else {}
    model._weight_conversions = conversions
    return steps


def _replace_layers(model: Any) -> Steps:
    from bitsandbytes.nn import Linear4bit, Linear8bitLt

    blocks = tuple(f"{block}." for block in streamable_weights(model))
    steps: Steps = {}
    for name, quantized in list(model.named_modules()):
        if not isinstance(quantized, Linear4bit | Linear8bitLt):
            continue
        layer = _placeholder(quantized, model.config.dtype)
        model.set_submodule(name, layer)
        if name.startswith(blocks):
            steps[layer] = [partial(_dequantize, quantized, layer)]
        else:
            _dequantize(quantized, layer)
    model.hf_quantizer.remove_quantization_config(model)
    vars(model.config.get_text_config()).pop("quantization_config", None)
    model.is_loaded_in_4bit = model.is_loaded_in_8bit = False
    return steps


def _placeholder(quantized: Any, dtype: torch.dtype) -> Any:
    """Return a layer of the original class, whose weight has the right shape but takes no memory."""
    with torch.device("meta"):
        if quantized.source_cls is Conv1D:
            layer = Conv1D(quantized.out_features, quantized.in_features)
        else:
            layer = nn.Linear(quantized.in_features, quantized.out_features)
    weight = torch.ones((), dtype=dtype, device="cpu").expand(layer.weight.shape)
    layer.weight = nn.Parameter(weight, requires_grad=False)
    layer.bias = quantized.bias
    return layer


def _dequantize(quantized: Any, layer: Any) -> None:
    from transformers.integrations.bitsandbytes import dequantize_bnb_weight

    make_resident(quantized)
    weight = dequantize_bnb_weight(quantized.weight, getattr(quantized, "state", None))
    if isinstance(layer, Conv1D):
        weight = weight.T
    layer.weight = nn.Parameter(weight.to(layer.weight.dtype).contiguous(), requires_grad=False)
