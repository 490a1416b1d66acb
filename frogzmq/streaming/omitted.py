"""Leaves streamed weights out of a framework's checkpoints, and takes them from the model when loading one.

A *reference* takes the place of each weight: a short vector of bytes that contains its digest. A loader that
does not know references rejects their shape, even with ``strict=False``, while it might ignore a missing key.
Such a file therefore cannot pass for a whole model. Other frozen weights may have changed, so they are kept.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, MutableMapping
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from frogzmq.base.text import list_some
from frogzmq.devices.transfers import CPU, moved
from frogzmq.errors import ConfigError
from frogzmq.streaming.tensor import StreamedTensor, digest_of

__all__ = ["omit_streamed", "omitting_streamed", "restore_streamed"]

_PREFIX = b"frogzmq omitted the streamed weight with the digest "


def _reference_to(weight: Tensor) -> Tensor:
    return torch.frombuffer(bytearray(_PREFIX + digest_of(weight).encode()), dtype=torch.uint8)


def _is_reference(value: object) -> bool:
    is_bytes = type(value) is Tensor and value.dtype == torch.uint8 and value.ndim == 1
    return is_bytes and bytes(value[: len(_PREFIX)].tolist()) == _PREFIX  # type: ignore[index]


def omit_streamed(state: MutableMapping[str, Any]) -> None:
    """Replace the streamed weights in a state dict with references to them, so that it can be saved."""
    for key, value in list(state.items()):
        if isinstance(value, StreamedTensor):
            state[key] = _reference_to(value)


def restore_streamed(state: MutableMapping[str, Any], own: Mapping[str, Any]) -> None:
    """Replace the references in a state dict with the model's weights, whether or not it streams those.

    Args:
        state: A state dict that will be loaded. It is changed in place.
        own: The current state dict of the model that will load it.

    Raises:
        ConfigError: If the model has other weights than the one that was saved.
    """
    keys = [key for key, value in state.items() if key in own and _is_reference(value)]
    if different := [key for key in keys if not _reference_to(own[key]).equal(moved(state[key], CPU))]:
        raise ConfigError(
            "Cannot load the checkpoint: it was trained with a different base model. The frozen weight "
            f"{list_some(different, 1)} differs, and its values were not saved, because it was streamed. "
            "Load the same base model with the same dtype and quantization."
        )
    state.update({key: own[key] for key in keys})


@contextmanager
def omitting_streamed(*models: nn.Module) -> Iterator[None]:
    """Apply ``omit_streamed`` in the models' ``state_dict``, and ``restore_streamed`` in ``load_state_dict``.

    This is for code that does not expose its state dicts, such as Accelerate's ``load_state``. Do not use it
    while a team trains, because the team's state would also have the references.
    """
    with ExitStack() as hooks:
        for model in models:
            own = model.state_dict()

            def restore(_: nn.Module, state: Any, *rest: object, own: Any = own) -> None:
                restore_streamed(state, own)

            untyped: Any = model
            hooks.enter_context(untyped.register_load_state_dict_pre_hook(restore))
            hooks.enter_context(
                untyped.register_state_dict_post_hook(lambda _, state, *rest: omit_streamed(state))
            )
        yield
