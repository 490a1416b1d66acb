"""Checks before the first step that the state could be restored after a failure."""

from __future__ import annotations

import gc
import logging
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, TypeVar

import torch
from torch import nn
from torch.optim.lr_scheduler import LRScheduler
from torch.utils._pytree import tree_leaves

from frogzmq.base.text import list_some
from frogzmq.errors import ConfigError
from frogzmq.streaming.parameters import untrainable_error
from frogzmq.streaming.tensor import StreamedTensor
from frogzmq.team.setup.settings import plain_name
from frogzmq.team.state.content import decode, encode

logger = logging.getLogger(__name__)

T = TypeVar("T")


def instances_of(kind: type[T]) -> list[T]:
    """Return all objects of a class in this process. Each of them refers to its class."""
    kinds = [kind]
    for known in kinds:  # which grows
        kinds += type.__subclasses__(known)
    return [candidate for candidate in gc.get_referrers(*kinds) if issubclass(type(candidate), kind)]


def ids_within(parts: Iterable[Any]) -> set[int]:
    """Return the IDs of ``parts``, and of the objects with a state that they wrap, as Lookahead does."""
    found: set[int] = set()
    waiting = list(parts)
    while waiting:
        part = waiting.pop()
        if id(part) not in found and hasattr(type(part), "state_dict") and not isinstance(part, nn.Module):
            found.add(id(part))
            attributes = dict(getattr(part, "__dict__", {}))
            if isinstance(part, LRScheduler):
                attributes.pop("optimizer", None)  # its state dict leaves that out
            waiting += tree_leaves(attributes)
    return found


def schedulers_left_out(optimizer: Any, known: Iterable[Any]) -> list[LRScheduler]:
    """Return the optimizer's schedulers that are neither among the objects in ``known`` nor inside them."""
    known_ids = ids_within(known)

    def search() -> list[LRScheduler]:  # an optimizer does not know its schedulers
        return [
            scheduler
            for scheduler in instances_of(LRScheduler)
            if id(scheduler) not in known_ids
            and getattr(vars(scheduler).get("optimizer"), "param_groups", None) is optimizer.param_groups
        ]

    if not search():
        return []
    gc.collect()  # the script may have replaced them
    return search()


def check_round_trip(name: str, part: Any, load: Callable[[Any], object] | None, is_strict: bool) -> None:
    """Load a part's own state dict in the form in which another member would get it. No tensor is copied.

    ``load`` replaces ``part.load_state_dict``. Attributes that loading assigns are restored afterward.

    Raises:
        ConfigError: If the state dict cannot be sent. If it cannot be loaded, this is only logged unless
            ``is_strict`` is set, because such a script works for as long as nothing fails.
    """
    tensors: list[torch.Tensor] = []
    tree = encode(part.state_dict(), tensors, f"{name}.state_dict()")
    is_from_torch = getattr(part.load_state_dict, "__module__", "").startswith(("torch.optim.", "torch.amp."))
    if is_from_torch:  # it is known to work, and would replace parameter groups that the script may hold
        return
    objects = part.modules() if isinstance(part, nn.Module) else [part]
    attributes = [
        (vars(owner), dict(vars(owner))) for owner in objects if type(getattr(owner, "__dict__", 0)) is dict
    ]
    try:
        (load or part.load_state_dict)(decode(tree, tensors))
    except Exception as error:
        text = (
            f"Team: {name} cannot load its own state dict, so no member could join and no checkpoint could "
            f"be resumed. Make its load_state_dict() accept the result of its state_dict(). It raised "
            f"{type(error).__name__}: {error}"
        )
        if is_strict:
            raise ConfigError(text) from error
        logger.warning("%s", text)
    finally:
        for current, saved in attributes:
            current.clear()
            current.update(saved)


def _named_tensors(value: Any, name: str) -> Iterator[tuple[str, torch.Tensor]]:
    if isinstance(value, Mapping):
        for key, item in value.items():
            yield from _named_tensors(item, f"{name}.{key}")
    elif torch.is_tensor(value):
        yield name, value


def reject_offloaded(name: str, part: Any) -> None:
    """Raise ``ConfigError`` if a part's state has tensors whose values are not in memory.

    Only the model may have streamed weights, because the state omits its frozen base.
    """
    tensors = dict(_named_tensors(part.state_dict(), name))
    names = [key for key, tensor in tensors.items() if isinstance(tensor, StreamedTensor)]
    if names and name != "model":
        raise ConfigError(
            f"Team: The tensor {list_some(names, 1)} is streamed, so it cannot be sent or saved. If {name} "
            "never changes, do not pass it to the team. Otherwise pass an object whose state_dict() has only "
            "its adapter."
        )
    if names := [key for key, tensor in tensors.items() if tensor.is_meta]:
        raise ConfigError(
            f"Team: The tensor {list_some(names, 1)} is on the meta device, so it has no values that members "
            'could compare, send or save. device_map="auto", which is TRL\'s default, offloads layers like '
            'this if the model does not fit on the GPU. Load the whole model with device_map={"": 0} or '
            'device_map="cpu" (in TRL, through model_init_kwargs). If it is too large, load it with '
            "frogzmq.integrations.transformers.load_model(), which streams what does not fit."
        )


def check_streamed(model: nn.Module, verify_frozen: bool) -> None:
    """Raise ``ConfigError`` if the state would include streamed weights. No member could load them."""
    for parameter in model.parameters():
        if not isinstance(parameter, StreamedTensor):
            continue
        if parameter.requires_grad:
            raise untrainable_error(parameter.weight_name)
        if not verify_frozen:
            raise ConfigError(
                f'Team: frozen="share" would copy {parameter.weight_name} into every checkpoint and state '
                'transfer, but that weight is streamed. Remove the argument, or pass frozen="verify".'
            )


def unsaved_parameters(model: nn.Module) -> dict[str, nn.Parameter]:
    """Return the trainable parameters that the model's state dict seems to lack."""
    state = model.state_dict()
    names = set(map(plain_name, state))
    addresses = {tensor.data_ptr() for tensor in state.values() if type(tensor) is torch.Tensor}
    return {
        plain_name(name): weight
        for name, weight in model.named_parameters()
        if weight.requires_grad and plain_name(name) not in names and weight.data_ptr() not in addresses
    }
