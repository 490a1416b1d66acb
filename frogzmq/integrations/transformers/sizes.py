"""Measures a Transformers model whose weights have not been loaded."""

from __future__ import annotations

import math
from typing import Any

from torch import Tensor

from frogzmq.streaming.blocks import find_blocks
from frogzmq.streaming.parameters import is_four_bit
from frogzmq.streaming.placement import ModelSize

_NESTED_BLOCK_SIZE = 256  # bitsandbytes' scales per second-level scale
_SCALE_BYTES = 4


def streamable_weights(model: Any) -> dict[str, list[str]]:
    """Return the weights of each block, except tied ones. The loader ties those only at the end."""
    tied = model.all_tied_weights_keys
    return find_blocks(model, {*tied, *tied.values()})


def _loaded_bytes(model: Any, name: str, parameter: Tensor, quantizer: Any) -> int:
    if is_four_bit(parameter):
        layer = model.get_submodule(name.rpartition(".")[0])
        options = vars(parameter)
        scale_bytes = (
            1 + _SCALE_BYTES / _NESTED_BLOCK_SIZE if options["compress_statistics"] else _SCALE_BYTES
        )
        size: float = layer.in_features * layer.out_features * (0.5 + scale_bytes / options["blocksize"])
        return math.ceil(size)
    if quantizer is None:
        return parameter.nbytes
    return math.ceil(parameter.numel() * float(quantizer.param_element_size(model, name, parameter)))


def measure(model: Any, quantizer: Any = None) -> ModelSize:
    """Return the size that a model on the meta device will have. ``quantizer`` has replaced its layers."""
    sizes = {
        name: _loaded_bytes(model, name, each, quantizer)
        for name, each in model.named_parameters()
        if name not in model.all_tied_weights_keys
    }
    blocks = {block: sum(map(sizes.pop, names)) for block, names in streamable_weights(model).items()}
    return ModelSize(sum(sizes.values()) + sum(each.nbytes for each in model.buffers()), blocks)
