"""Warns if a cast after loading takes a model's weights beyond their budget.

The placement cannot foresee a cast, and torch does not report one, so the first forward passes look for it.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import nn

from frogzmq.base.text import format_bytes
from frogzmq.streaming.placement import Placement
from frogzmq.streaming.tensor import StreamedTensor


class CastWatcher:
    """A hook on the first block of each list. It is removed after it warns, or once the model trains."""

    def __init__(self, model: nn.Module, placement: Placement, warn: Callable[[str], None]) -> None:
        self._placement = placement
        self._warn = warn
        # Adapters rename parameters, but keep their modules. A streamed weight is cast only while it is used.
        self._dtypes = WeakKeyDictionary[nn.Module, dict[str, torch.dtype]]()
        for module in model.modules():
            self._dtypes[module] = {
                name: parameter.dtype
                for name, parameter in module.named_parameters(recurse=False)
                if not isinstance(parameter, StreamedTensor)
            }
        first_blocks = {name.rpartition(".")[0]: name for name in reversed(list(placement.tiers))}
        self._handles = [
            model.get_submodule(name).register_forward_pre_hook(self) for name in first_blocks.values()
        ]

    def __call__(self, block: nn.Module, _: object) -> None:
        if torch.compiler.is_compiling():  # a model that fits must compile without a graph break
            return
        growth = self._growth()
        used, budget = self._placement.device_bytes + growth, self._placement.device_budget
        is_exceeded = growth > 0 and used > budget
        if is_exceeded:
            self._warn(
                f"A cast after loading has added {format_bytes(growth)} to the weights, so they use "
                f"{format_bytes(used)}, which exceeds their budget of {format_bytes(budget)}. If training "
                "runs out of memory, lower max_memory, or remove the cast."
            )
        if is_exceeded or block.training:
            for handle in self._handles:
                handle.remove()

    def _growth(self) -> int:
        growth = {  # by parameter, so that a tied one counts once
            parameter: parameter.nbytes - parameter.numel() * dtypes[name].itemsize
            for module, dtypes in self._dtypes.items()
            for name, parameter in module.named_parameters(recurse=False)
            if name in dtypes
        }
        return sum(growth.values())

    def __reduce__(self) -> tuple[Any, ...]:
        """Give a copy of the model a built-in hook that returns its inputs, and needs no frogzmq."""
        return partial, ({}.get,)
