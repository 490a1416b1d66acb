"""Support for ``torch.amp.GradScaler``."""

from __future__ import annotations

import gc
from collections.abc import Iterable
from typing import Any

from torch import Tensor
from torch.amp.grad_scaler import GradScaler


def find_enabled_scaler(objects: Iterable[Any]) -> GradScaler | None:
    scalers = (each for each in objects if issubclass(type(each), GradScaler))
    return next((scaler for scaler in scalers if scaler.is_enabled()), None)


def script_uses_a_scaler() -> bool:
    """Return whether any scaler has scaled a loss, even one that was not passed to the team. Slow."""
    return bool(_scalers_in_use())


def _scalers_in_use() -> list[GradScaler]:
    scalers = (each for each in gc.get_objects() if issubclass(type(each), GradScaler))
    return [scaler for scaler in scalers if getattr(scaler, "_scale", None) is not None]


def scaled_and_unscaled(loss: Tensor, scaler: GradScaler | None) -> tuple[Tensor, Tensor]:
    """Return the loss with and without the scaler's factor, whether or not the script has applied it."""
    if scaler is None:
        return loss, loss
    factor = (
        getattr(loss.grad_fn, "_saved_other", None) if type(loss.grad_fn).__name__ == "MulBackward0" else None
    )
    if isinstance(factor, Tensor) and factor.numel() == 1 and factor.item() == scaler.get_scale():
        return loss, loss.detach() / scaler.get_scale()
    return scaler.scale(loss), loss
