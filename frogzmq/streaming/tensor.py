"""A tensor that has a shape, a dtype and a device, but gets its values only when an operation needs them.

Views and casts are recorded instead of computed, so autograd saves the recipe and not the values. No module
is wrapped, so parameter names and whatever bypasses a block's arguments stay as they are.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, replace
from functools import cache
from typing import Any, NamedTuple, NoReturn

import torch
from torch import Tensor, nn
from torch.overrides import enable_reentrant_dispatch
from torch.utils._pytree import tree_leaves, tree_map_only

from frogzmq.backend.errors import untraced
from frogzmq.base.compat import Self
from frogzmq.devices.digests import tensor_digest
from frogzmq.devices.transfers import moved
from frogzmq.errors import ConfigError
from frogzmq.streaming.prefetch import Weight
from frogzmq.streaming.refusals import SAVE_ADVICE, address_error, write_error
from frogzmq.streaming.stream import WeightStream

aten = torch.ops.aten

_ALIASES = (aten.detach.default, aten.alias.default)
_ASSIGNMENTS = (aten.copy_.default, aten.set_.source_Tensor)


class Step(NamedTuple):
    """A view or a cast. ``output`` selects one result of an operation like ``split``."""

    function: Any
    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    output: int | None = None

    def apply(self, tensor: Tensor) -> Any:
        result = self.function(tensor, *self.args, **self.kwargs)
        return result if self.output is None else result[self.output]


@dataclass(frozen=True)
class Recipe:
    """How to obtain a tensor's values. ``layout`` is a meta tensor with its shape, strides and dtype."""

    stream: WeightStream
    weight: Weight
    layout: Tensor
    device: torch.device
    steps: tuple[Step, ...] = ()

    def then(self, step: Step, layout: Tensor) -> Recipe:
        return replace(self, layout=layout, steps=(*self.steps, step))

    def compute(self) -> Tensor:
        """Return the values, which may share memory with the stream's buffer."""
        tensor = moved(self.stream.values(self.weight), self.device)
        for step in self.steps:
            tensor = step.apply(tensor)
        return tensor


@untraced
class StreamedTensor(Tensor):
    """A read-only stand-in for a weight, or for a view or cast of one."""

    __torch_function__ = torch._C._disabled_torch_function_impl  # type: ignore[assignment]
    _recipe: Recipe

    @staticmethod
    def __new__(cls, recipe: Recipe) -> Self:
        layout = recipe.layout
        with torch.inference_mode(False):  # a view of an ordinary tensor must not be an inference tensor
            tensor = Tensor._make_wrapper_subclass(
                cls,
                layout.shape,
                layout.stride(),
                layout.storage_offset(),
                dtype=layout.dtype,
                device=recipe.device,
            )
        tensor._recipe = recipe
        return tensor

    def __repr__(self, *, tensor_contents: Any = None) -> str:  # type: ignore[override]
        return f"StreamedTensor({self.weight_name}, {list(self.shape)}, {self.dtype}, device={self.device})"

    @property
    def weight_name(self) -> str:
        return self._recipe.weight.name

    @property
    def stream(self) -> WeightStream:
        return self._recipe.stream

    def digest(self) -> str:
        """Return what ``tensor_digest`` would. Only the first call for each cast or view reads the weight."""
        weight, steps = self._recipe.weight, self._recipe.steps
        if not steps:
            return weight.digest
        key = repr(steps)
        if key not in weight.derived_digests:
            weight.derived_digests[key] = tensor_digest(self._recipe.compute())
        return weight.derived_digests[key]

    def materialize(self) -> Tensor:
        """Return a copy of the values in an ordinary tensor."""
        return self._recipe.compute().clone()

    # ------------------------------------------------------------------------------------- operations
    @classmethod
    def __torch_dispatch__(  # type: ignore[override]
        cls, function: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        kwargs = kwargs or {}
        first = args[0] if args else None
        if isinstance(first, StreamedTensor):
            if function in _ASSIGNMENTS:
                first._check_unchanged_by(args[1])
                return first
            if (result := first._defer(function, args[1:], kwargs)) is not NotImplemented:
                return result
        for target in _written_tensors(function, args, kwargs):
            if isinstance(target, StreamedTensor):
                raise write_error(target.weight_name)
        args, kwargs = tree_map_only(StreamedTensor, lambda tensor: tensor._recipe.compute(), (args, kwargs))
        with nullcontext() if function.namespace == "aten" else _callers_autocast():
            return function(*args, **kwargs)

    def _defer(self, function: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Record a view or a conversion. Return ``NotImplemented`` for any other operation."""
        recipe = self._recipe
        if function in _ALIASES:
            return StreamedTensor(recipe)
        if function is aten._to_copy.default:
            return self._convert(kwargs.get("dtype") or self.dtype, kwargs.get("device") or self.device)
        if not function.is_view or function._schema.is_mutable:
            return NotImplemented
        # In inference mode, operations like `to` and `reshape` arrive whole. They may or may not copy.
        if (result := function.decompose(self, *args, **kwargs)) is not NotImplemented:
            return result
        step = Step(function, args, kwargs)
        layouts = step.apply(recipe.layout)
        if isinstance(layouts, Tensor):
            return StreamedTensor(recipe.then(step, layouts))
        return [
            StreamedTensor(recipe.then(step._replace(output=index), layout))
            for index, layout in enumerate(layouts)
        ]

    def _convert(self, dtype: torch.dtype, device: torch.device) -> Any:
        recipe = self._recipe
        if device.type == "meta":
            return recipe.layout.to(dtype, copy=True)
        if device.type != "cpu" and device == torch.device(device.type):  # it has no index
            device = self.device if device.type == self.device.type else torch.empty(0, device=device).device
        if (dtype, device) == (self.dtype, self.device):  # the caller wants a copy
            return NotImplemented
        if dtype != self.dtype:
            step = Step(aten._to_copy.default, (), {"dtype": dtype})
            recipe = recipe.then(step, step.apply(recipe.layout))
        return StreamedTensor(replace(recipe, device=device))

    # ----------------------------------------------------------------------------------------- writes
    @property
    def data(self) -> Tensor:
        return StreamedTensor(self._recipe)

    @data.setter
    def data(self, value: Tensor) -> None:
        """Accept a conversion of the weight, as from ``Module.to``. torch would ignore other new values."""
        if isinstance(value, StreamedTensor):
            torch._C.TensorBase.data.__set__(self, value)  # type: ignore[attr-defined]
            self._recipe = value._recipe
        elif value.dtype == self.dtype:
            self._check_unchanged_by(value)
        else:
            raise write_error(self.weight_name)

    def _check_unchanged_by(self, value: Tensor) -> None:
        """Allow an assignment of the values that the weight has, as in ``load_state_dict``."""
        if value.is_meta or digest_of(value.to(self.dtype)) != self.digest():
            raise write_error(self.weight_name)

    # ----------------------------------------------------------------- access that bypasses operations
    def tolist(self) -> Any:
        return self._recipe.compute().tolist()

    def numpy(self, *, force: bool = False) -> Any:
        array = self.materialize().numpy(force=force)
        array.flags.writeable = False  # a write would not reach the weight
        return array

    def _reject_memory_access(self, *args: Any, **kwargs: Any) -> NoReturn:
        raise address_error(self.weight_name)

    data_ptr = untyped_storage = __dlpack__ = _reject_memory_access

    def __reduce_ex__(self, protocol: Any) -> NoReturn:
        raise ConfigError(f"Cannot save or pickle {self.weight_name}, because it is streamed. {SAVE_ADVICE}")

    def __deepcopy__(self, memo: dict[Any, Any]) -> Tensor:
        """Return an ordinary tensor. PEFT copies single layers, but a whole model would not fit."""
        if memo.setdefault(self.stream, self._recipe.weight.block) != self._recipe.weight.block:
            raise ConfigError(
                f"Cannot deepcopy the streamed weights of several blocks, such as {self.weight_name}, "
                "because the copies would stay in memory. For a reference model, use the PEFT model's "
                "disable_adapter(), or call load_model() again. modules_to_save may name layers of only one "
                "block each."
            )
        return self._ordinary()

    def _ordinary(self) -> Tensor:
        return self.materialize()


@contextmanager
def _callers_autocast() -> Iterator[None]:
    """Apply autocast to the operations within a custom one. torch turns it off in ``__torch_dispatch__``.

    Their casts must not be cached: they are not differentiable, so later uses would lose their gradients.
    """
    was_caching = torch.is_autocast_cache_enabled()
    with enable_reentrant_dispatch(), torch._C._AutoDispatchBelowADInplaceOrView():
        torch.set_autocast_cache_enabled(False)
        try:
            yield
        finally:
            torch.set_autocast_cache_enabled(was_caching)


@cache
def _written_arguments(function: Any) -> list[tuple[int, str]]:
    """Return the positions and names of the arguments that an operation modifies."""
    schema = function._schema
    written = []
    for position, argument in enumerate(schema.arguments):
        is_declared = argument.alias_info and argument.alias_info.is_write
        # The schemas of collectives, such as c10d::broadcast_, do not declare their writes.
        if is_declared or (position == 0 and schema.name.endswith("_")):
            written.append((position, argument.name))
    return written


def _written_tensors(function: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Iterator[Any]:
    for position, name in _written_arguments(function):
        yield from tree_leaves(args[position] if position < len(args) else kwargs.get(name))


def digest_of(tensor: Tensor) -> str:
    """Return the digest of any tensor, without reading it if it is streamed."""
    return tensor.digest() if isinstance(tensor, StreamedTensor) else tensor_digest(tensor)


def streams_of(model: nn.Module) -> list[WeightStream]:
    """Return the streams of a model's weights. There is one for each streamed model that it contains."""
    streams = [weight.stream for weight in model.parameters() if isinstance(weight, StreamedTensor)]
    return list(dict.fromkeys(streams))
