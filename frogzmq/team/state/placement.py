"""Returns the tensors of a script's own stateful objects to their devices. A state arrives in host memory."""

from __future__ import annotations

from copy import copy
from typing import Any

from torch import Tensor, nn


def with_own_devices(saved: Any, part: Any) -> Any:
    """Return ``saved`` with each tensor on the device that it has in ``part.state_dict()``.

    An object such as a moving average may keep the tensors that it loads. A module copies their values.
    """
    return saved if isinstance(part, nn.Module) else _move(saved, part.state_dict())


def _move(saved: Any, own: Any) -> Any:
    if isinstance(saved, Tensor) and isinstance(own, Tensor):
        return saved.to(own.device)
    if isinstance(saved, dict) and isinstance(own, dict):
        moved = copy(saved)
        for key in saved.keys() & own.keys():
            moved[key] = _move(saved[key], own[key])
        return moved
    if isinstance(saved, list | tuple) and isinstance(own, list | tuple):
        return type(saved)([*map(_move, saved, own), *saved[len(own) :]])
    return saved
