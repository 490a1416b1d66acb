"""Finds the repeated blocks of a model, and the weights in them that can be streamed."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection

from torch import nn

_BLOCK = re.compile(r"((?:[^.]+\.)*?\d+)\.")  # a parameter's name up to its first number


def find_blocks(model: nn.Module, shared: Collection[str] = ()) -> dict[str, list[str]]:
    """Return the names of the weights that can be streamed, by the name of their block.

    A block is an element of an outermost list of modules. It contains other modules, unlike the elements of a
    head's ``nn.Sequential``, and is not the only one in its list. Its vectors are small, and its embeddings
    may be resized or used by other blocks, so both stay on the device. So do the weights named in ``shared``.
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
        block: names
        for block, names in blocks.items()
        if lengths[block.rpartition(".")[0]] > 1 and list(model.get_submodule(block).children())
    }


def find_callers(model: nn.Module, blocks: Collection[str]) -> list[nn.Module]:
    """Return the modules whose forward passes call the blocks, such as an encoder and a decoder."""
    names = dict.fromkeys(".".join(block.split(".")[:-2]) for block in blocks)
    return [model.get_submodule(name) for name in names]
