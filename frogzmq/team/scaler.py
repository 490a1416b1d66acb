"""Support for ``torch.amp.GradScaler``."""

from __future__ import annotations

import gc
from collections.abc import Iterable
from typing import Any

import torch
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


class LossScaling:
    """Recognizes a loss that the script has scaled, and scales any other with the team's scaler.

    The script may use a scaler that the team was not given, as it must with DiLoCo. That scaler is searched
    for once, and only to report the unscaled loss.
    """

    def __init__(self, scaler: GradScaler | None) -> None:
        self._scaler = scaler
        self._known = None if scaler is None else [scaler]

    def initialize(self, device: torch.device) -> None:
        """Prepare the scaler for a step without a loss. It creates its scale when it first scales one."""
        if self._scaler is not None:
            self._scaler.scale(torch.zeros((), device=device))

    def scaled_and_unscaled(self, loss: Tensor) -> tuple[Tensor, Tensor]:
        factor = _last_factor(loss)
        if factor is not None:
            if self._known is None:
                self._known = _scalers_in_use()
            if any(factor.item() == scaler.get_scale() for scaler in self._known):
                return loss, loss.detach() / factor
        return (loss if self._scaler is None else self._scaler.scale(loss)), loss


def _last_factor(loss: Tensor) -> Tensor | None:
    """Return the last factor of ``loss`` if it is a float32 scalar, which a Python number is not."""
    node: Any = loss.grad_fn
    factor = node._saved_other if type(node).__name__ == "MulBackward0" else None
    is_scale = isinstance(factor, Tensor) and factor.numel() == 1 and factor.dtype == torch.float32
    return factor if is_scale else None
