"""Keeps the tensors that a script or a captured CUDA graph may refer to, while their values change."""

from __future__ import annotations

import weakref
from collections.abc import Container, Iterable, Iterator
from contextlib import contextmanager
from copy import copy
from typing import Any

import torch
from torch import Tensor, nn

from frogzmq.devices.packing import copy_all, is_ordinary
from frogzmq.devices.transfers import moved


def _is_writable(tensor: Tensor) -> bool:
    return is_ordinary(tensor) and 0 not in tensor.stride()


class TensorReuse:
    """Writes the values of one state into the tensors that exist, unless those are shared with others."""

    def __init__(self, model: nn.Module) -> None:
        trained = [weight for weight in model.parameters() if weight.requires_grad]
        self._model_addresses = {tensor.data_ptr() for tensor in trained}
        self._written: set[int] = set()

    def place(self, saved: Any, own: Any) -> Any:
        """Return ``saved`` with the tensors of ``own``, or else with new ones on the same devices."""
        if isinstance(saved, Tensor) and isinstance(own, Tensor):
            return own if self._write(saved, own) else moved(saved, own.device)
        if isinstance(saved, dict) and isinstance(own, dict):
            placed = copy(saved)
            for key in filter(own.__contains__, saved):
                placed[key] = self.place(saved[key], own[key])
            return placed
        if type(saved) in (list, tuple) and isinstance(own, list | tuple):
            return type(saved)([*map(self.place, saved, own), *saved[len(own) :]])
        return saved

    def _write(self, saved: Tensor, own: Tensor) -> bool:
        fits = (saved.shape, saved.dtype) == (own.shape, own.dtype) and _is_writable(own)
        if not fits or own.data_ptr() in self._model_addresses:
            return False
        if own.data_ptr() in self._written:  # for example, one learning rate for several groups
            return torch.equal(own, moved(saved, own.device))
        self._written.add(own.data_ptr())
        copy_all([(own, saved)])
        return True

    @contextmanager
    def keeping(self, optimizer: torch.optim.Optimizer) -> Iterator[None]:
        """Give an optimizer its groups and tensors back after a block that loads it, unless that fails."""
        groups = list(optimizer.param_groups)
        states = {weight: dict(values) for weight, values in getattr(optimizer, "state", {}).items()}
        yield
        for index, (loaded, own) in enumerate(zip(optimizer.param_groups, groups, strict=False)):
            for key, value in loaded.items():
                if isinstance(own.get(key), Tensor) and isinstance(value, float):
                    loaded[key] = torch.tensor(value, dtype=own[key].dtype, device="cpu")
            placed = self.place(loaded, own | {"params": None})
            own.clear()
            own.update(placed)
            optimizer.param_groups[index] = own
        for weight, values in getattr(optimizer, "state", {}).items():
            if isinstance(weight, Tensor):
                laid_out = {key: _with_layout_of(weight, value) for key, value in values.items()}
                values.update(self.place(laid_out, states.get(weight, {})))


def _with_layout_of(weight: Tensor, value: Any) -> Any:
    """A state travels in row-major order, but a fused optimizer assumes its parameter's strides."""
    if weight.is_contiguous() or not isinstance(value, Tensor) or value.shape != weight.shape:
        return value
    return torch.empty_like(weight, dtype=value.dtype, device=value.device).copy_(value)


class KeptGradients:
    """Removes a model's gradients. A tensor that the script keeps between steps returns with zeros.

    An optimizer skips a parameter without a gradient, but not one with zeros. A tensor that returns only for
    the sake of its identity is therefore a *spare*, which is removed again unless the step touches it.
    """

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._parameters: list[Tensor] = []
        self._at_start: dict[Tensor, weakref.ref[Tensor]] = {}  # by parameter, like the following
        self._removed: dict[Tensor, Tensor] = {}
        self._spares: dict[Tensor, int] = {}  # the gradient's version when it returned

    def _is_kept(self, weight: Tensor) -> bool:
        return weight in self._at_start and self._at_start[weight]() is weight.grad

    def existing(self) -> set[Tensor]:
        """Return the parameters that have a gradient between steps."""
        with_gradient = {weight for weight in self._parameters if weight.grad is not None}
        return with_gradient | (self._removed.keys() - self._spares.keys())

    def reset(self, existing: Container[Tensor] | None = None) -> None:
        """Leave only these parameters with a gradient of zeros, or else those that have one already."""
        self._parameters = list(self._model.parameters())
        if existing is None:
            existing = {weight for weight in self.existing() if not self.provide(weight).any()}
        for weight in self._parameters:
            if weight in existing:
                self.provide(weight).detach().zero_()
            elif weight.grad is not None or weight in self._removed:
                self._removed[weight] = self.provide(weight)
                self._removed[weight].detach().zero_()
                self._spares[weight], weight.grad = 0, None

    def remove(self, parameters: Iterable[Tensor] | None = None) -> None:
        """Set ``.grad`` to None for the rest of a step."""
        for weight in self._parameters if parameters is None else parameters:
            if weight.grad is not None and self._is_kept(weight):
                weight.grad.detach().zero_()
                self._removed[weight] = weight.grad
            weight.grad = None

    def start_step(self) -> None:
        removed, self._removed = self._removed, {}
        self._spares = {weight: removed[weight]._version for weight in self._spares if weight in removed}
        for weight, gradient in removed.items():
            weight.grad = gradient
        pairs = ((weight, weight.grad) for weight in self._parameters)
        self._at_start = {weight: weakref.ref(gradient) for weight, gradient in pairs if gradient is not None}

    def remove_spares(self) -> None:
        untouched = [
            weight
            for weight, version in self._spares.items()
            if weight.grad is not None and weight.grad._version == version
        ]
        self.remove(weight for weight in untouched if self._is_kept(weight))

    def provide(self, weight: Tensor) -> Tensor:
        """Return a parameter's gradient, which is uninitialized if there was none."""
        self._spares.pop(weight, None)
        removed = self._removed.pop(weight, None)
        if weight.grad is None:
            weight.grad = torch.empty_like(weight) if removed is None else removed
        return weight.grad
