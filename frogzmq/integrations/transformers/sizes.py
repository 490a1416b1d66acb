"""Measures a Transformers model whose weights have not been loaded."""

from __future__ import annotations

import math
import re
from typing import Any

import torch
from torch import Tensor

from frogzmq.streaming.blocks import find_blocks
from frogzmq.streaming.parameters import is_four_bit
from frogzmq.streaming.placement import ModelSize

_NESTED_BLOCK_SIZE = 256  # bitsandbytes' scales per second-level scale
_SCALE_BYTES = 4


def tied_names(model: Any) -> set[str]:
    return {*model.all_tied_weights_keys, *model.all_tied_weights_keys.values()}


def streamable_weights(model: Any) -> dict[str, list[str]]:
    """Return the weights of each block, except tied ones. The loader ties those only at the end."""
    return find_blocks(model, tied_names(model))


def loaded_dtype(name: str, parameter: Tensor, load_config: Any) -> torch.dtype:
    """Return the dtype that an unquantized parameter will have. Some layers stay in float32."""
    plan = load_config.dtype_plan or {}
    exceptions = (dtype for glob, dtype in plan.items() if re.search(glob.replace("*", ".*"), name))
    return next(exceptions, parameter.dtype)


def loaded_bytes(model: Any, name: str, load_config: Any) -> int:
    """Return the size that a parameter will have, including its scales if it has 4 bits."""
    parameter, quantizer = model.get_parameter(name), load_config.hf_quantizer
    if is_four_bit(parameter):
        layer = model.get_submodule(name.rpartition(".")[0])
        options = vars(parameter)
        is_nested = options["compress_statistics"]
        scale_bytes = 1 + _SCALE_BYTES / _NESTED_BLOCK_SIZE if is_nested else _SCALE_BYTES
        size: float = layer.in_features * layer.out_features * (0.5 + scale_bytes / options["blocksize"])
        return math.ceil(size)
    if quantizer is None or not quantizer.param_needs_quantization(model, name):
        return int(parameter.numel() * loaded_dtype(name, parameter, load_config).itemsize)
    return math.ceil(float(parameter.numel() * quantizer.param_element_size(model, name, parameter)))


def measure(model: Any, load_config: Any) -> ModelSize:
    """Return the size that a model on the meta device will have once it is loaded with ``load_config``."""
    sizes = {
        name: loaded_bytes(model, name, load_config)
        for name, _ in model.named_parameters()
        if name not in model.all_tied_weights_keys
    }
    blocks = {block: sum(map(sizes.pop, names)) for block, names in streamable_weights(model).items()}
    return ModelSize(sum(sizes.values()) + sum(buffer.nbytes for buffer in model.buffers()), blocks)
