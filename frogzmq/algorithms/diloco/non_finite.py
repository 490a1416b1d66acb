"""Helpers with which a member of a team recovers from NaN and infinity."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor


def _is_finite(tensor: Tensor) -> Tensor:
    return (tensor.float() if tensor.element_size() == 1 else tensor).isfinite()  # float8 has no isfinite


def became_non_finite(buffer: Tensor, shared: Tensor) -> bool:
    """Return whether ``buffer`` has non-finite values where the team's copy has finite ones.

    Some buffers, such as attention masks, contain infinities on purpose.
    """
    finite = _is_finite(buffer)
    if finite.all():
        return False
    return buffer.shape != shared.shape or bool((_is_finite(shared) & ~finite).any())


def clear_non_finite_state(optimizer: Any) -> None:
    """Reset the optimizer's state for each parameter whose state contains NaN or infinity."""
    states = getattr(optimizer, "state", {})
    for parameter, state in list(states.items()):
        values = state.values() if isinstance(state, dict) else ()
        tensors = [value for value in values if torch.is_tensor(value)]
        if all(_is_finite(tensor).all() for tensor in tensors):
            continue
        if isinstance(optimizer, torch.optim.Adagrad):  # it creates its state only in the constructor
            for tensor in tensors:
                tensor.zero_()
        else:
            del states[parameter]
