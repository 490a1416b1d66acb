"""Streamed tensors that take the place of a module's parameters, including 4-bit ones."""

from __future__ import annotations

from copy import copy
from functools import cache, partial
from typing import Any, NoReturn, cast

import torch
from torch import Tensor, nn

from frogzmq.base.compat import Self
from frogzmq.errors import ConfigError
from frogzmq.streaming.refusals import write_error
from frogzmq.streaming.tensor import Recipe, StreamedTensor


def is_four_bit(parameter: Tensor) -> bool:
    """Return whether this is bitsandbytes' 4-bit parameter. PEFT also recognizes it by its class name."""
    return type(parameter).__name__ == "Params4bit"


def untrainable_error(name: str) -> ConfigError:
    return ConfigError(
        f"Cannot train {name}, because it is streamed and therefore read-only. Only an adapter can be "
        "trained on a streamed model. Add one with peft.get_peft_model(model, LoraConfig()) or a trainer's "
        "peft_config=, keep the base frozen, and list layers to train fully in modules_to_save."
    )


def _reject_gradient(name: str, _: Tensor) -> NoReturn:
    raise untrainable_error(name)


class StreamedParameter(StreamedTensor):
    """A stand-in for a parameter. It precedes that parameter's class in the method resolution order."""

    original_class: Any
    quant_state: Any  # only if it has 4 bits

    def __new__(cls, recipe: object, *args: Any, **kwargs: Any) -> Self:
        if not isinstance(recipe, Recipe):  # as in `type(weight)(new_values)`
            raise write_error("a weight of this model")
        return super().__new__(cls, recipe)

    def _attributes(self) -> dict[str, Any]:
        return {name: value for name, value in vars(self).items() if name != "_recipe"}

    def _ordinary(self) -> nn.Parameter:
        parameter = Tensor._make_subclass(self.original_class, self.materialize(), self.requires_grad)
        vars(parameter).update(self._attributes())
        if is_four_bit(self):
            parameter.quant_state = copy(self.quant_state)
            parameter.quant_state.absmax = self.quant_state.absmax.clone()
        return cast(nn.Parameter, parameter)

    def to(self, *args: Any, **kwargs: Any) -> Tensor:
        """Move the weight and its scales. bitsandbytes' own method would construct an ordinary parameter."""
        moved: Tensor = Tensor.to(self, *args, **kwargs)
        if moved is self or not is_four_bit(self) or not isinstance(moved, StreamedTensor):
            return moved
        self.quant_state.to(moved.device)
        parameter = type(self)(moved._recipe)
        vars(parameter).update(self._attributes())
        return parameter


@cache
def _streamed_class(original: type) -> type[StreamedParameter]:
    return type(original.__name__, (StreamedParameter, original), {"original_class": original})


def streamed_parameter(recipe: Recipe, original: nn.Parameter) -> nn.Parameter:
    """Return a stand-in with the class, the attributes and the ``requires_grad`` of ``original``.

    An adapter freezes it like any other weight. If nothing does, the first backward pass raises an error.
    """
    parameter = _streamed_class(type(original))(recipe)
    vars(parameter).update(vars(original))
    if parameter.is_floating_point():
        parameter.requires_grad_(True)
        reject = partial(_reject_gradient, recipe.weight.name)
        parameter.register_hook(reject)  # type: ignore[no-untyped-call]
        parameter.requires_grad_(original.requires_grad)
    return cast(nn.Parameter, parameter)


def make_resident(module: nn.Module) -> None:
    """Replace the streamed parameters of a module and its children with ordinary ones."""
    for layer in module.modules():
        for name, parameter in list(layer.named_parameters(recurse=False)):
            if isinstance(parameter, StreamedParameter):
                with torch.no_grad():
                    setattr(layer, name, parameter._ordinary())
