"""Finds the repeated blocks of a model, and the weights in them that can be streamed."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection

from torch import nn

_BLOCK = re.compile(r"((?:[^.]+\.)*?\d+)\.")  # a parameter's name up to its first number
# Some models change a small matrix in their forward pass, as Gemma 3n clamps its coefficients.
SMALL_MATRIX_VALUES = 1 << 18
SMALL_MATRIX_FRACTION = 0.03  # of its block's largest matrix


def find_blocks(model: nn.Module, shared: Collection[str] = ()) -> dict[str, list[str]]:
    """Return the names of the weights that can be streamed, by the name of their block.

    A block is an element of an outermost list of modules. It contains other modules, unlike the elements of a
    head's ``nn.Sequential``, and is not the only one in its list. Its vectors and small matrices take little
    memory, and its embeddings may be resized or used by other blocks, so they stay on the device. So do the
    weights named in ``shared``.
    """
    blocks: dict[str, list[str]] = {}
    for name, parameter in model.named_parameters():
        match = _BLOCK.match(name)
        is_matrix = parameter.ndim >= 2 and parameter.numel() > 0
        owner = model.get_submodule(name.rpartition(".")[0])
        if match and is_matrix and name not in shared and not isinstance(owner, nn.Embedding):
            blocks.setdefault(match[1], []).append(name)
    lengths = Counter(block.rpartition(".")[0] for block in blocks)
    return {
        block: _without_small(model, names)
        for block, names in blocks.items()
        if lengths[block.rpartition(".")[0]] > 1 and list(model.get_submodule(block).children())
    }


def _without_small(model: nn.Module, names: list[str]) -> list[str]:
    sizes = {name: model.get_parameter(name).numel() for name in names}
    limit = min(SMALL_MATRIX_VALUES, SMALL_MATRIX_FRACTION * max(sizes.values()))
    return [name for name, size in sizes.items() if size > limit]


def find_callers(model: nn.Module, blocks: Collection[str]) -> list[nn.Module]:
    """Return the modules whose forward passes call the blocks, such as an encoder and a decoder."""
    names = dict.fromkeys(".".join(block.split(".")[:-2]) for block in blocks)
    return [model.get_submodule(name) for name in names]
