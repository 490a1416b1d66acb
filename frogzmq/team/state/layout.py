"""Notices when a model's parameters and buffers are no longer those that the team began with."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from operator import is_
from typing import NamedTuple

from torch import Size, Tensor, nn

from frogzmq.algorithms.quantized_layers import is_quantized
from frogzmq.errors import ConfigError
from frogzmq.team.setup.settings import plain_name


class Buffer(NamedTuple):
    """Where a buffer is. A module may replace the tensor in every step."""

    module: nn.Module
    key: str

    @property
    def tensor(self) -> Tensor:
        return self.module._buffers[self.key]  # type: ignore[return-value]


def _buffers_of(module: nn.Module) -> Iterator[tuple[str, Tensor]]:
    for key, tensor in module._buffers.items():
        if tensor is not None and key not in getattr(module, "_non_persistent_buffers_set", ()):
            yield key, tensor


def persistent_buffers(model: nn.Module) -> dict[str, Buffer]:
    return {
        f"{path}.{key}".lstrip("."): Buffer(module, key)
        for path, module in model.named_modules()
        for key, _ in _buffers_of(module)
    }


class Layout:
    """The identities and shapes of a model's parameters, and the shapes of its persistent buffers."""

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._initial = self._describe()
        self._index()

    def _index(self) -> None:
        """List what ``_fingerprint`` reads, because walking the model in every step would be too slow."""
        self._modules = list(self._model.modules())
        self._parameters = list(self._model.parameters())
        tables = [
            table
            for module in self._modules
            for table in (module._modules, module._parameters, module._buffers)
        ]
        self._empty_tables = [table for table in tables if not table]
        self._filled_tables = [
            table for module in self._modules for table in (module._modules, module._parameters) if table
        ]
        self._members = gc.get_referents(*self._filled_tables)
        self._with_buffers = [module for module in self._modules if module._buffers]
        self._known = self._fingerprint()

    def _fingerprint(self) -> tuple[object, ...]:
        members = gc.get_referents(*self._filled_tables)  # the fastest way to their values
        return (
            any(self._empty_tables),
            len(members) == len(self._members) and all(map(is_, members, self._members)),
            list(map(Tensor.numel, self._parameters)),
            [(key, tensor.shape) for module in self._with_buffers for key, tensor in _buffers_of(module)],
        )

    def _describe(self) -> dict[str, tuple[int, Size | None]]:
        parameters = {
            plain_name(name): (id(weight), None if is_quantized(weight) else weight.shape)
            for name, weight in self._model.named_parameters()
        }
        buffers = persistent_buffers(self._model).items()
        return parameters | {plain_name(name): (0, buffer.tensor.shape) for name, buffer in buffers}

    def check(self) -> None:
        """Raise ``ConfigError`` if a tensor was added, removed, replaced or resized."""
        if self._fingerprint() == self._known:
            return
        initial, current = self._initial, self._describe()
        for name in initial | current:
            if initial.get(name) != current.get(name):
                what = "replaced or resized" if name in current else "removed"
                raise ConfigError(
                    f"{name} was {what if name in initial else 'added'} during training, but a team can "
                    "share and save only the tensors that it began with. Give the model its final form "
                    "before you create the Team: create new layers frozen and unfreeze them later, call "
                    "torch.nn.utils.prune.identity() on what you will prune, and register a cache with "
                    "persistent=False. Or change the model between two loops, each with its own Team."
                )
        self._index()
