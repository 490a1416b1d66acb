"""Support for ``torch.amp.GradScaler``."""

from __future__ import annotations

import threading
import weakref
from collections.abc import Iterable
from functools import cache, wraps
from typing import Any

import torch
from torch import Tensor
from torch.amp.grad_scaler import GradScaler

_last_used: weakref.WeakValueDictionary[int, GradScaler] = weakref.WeakValueDictionary()  # by thread


def find_enabled_scaler(objects: Iterable[Any]) -> GradScaler | None:
    scalers = (each for each in objects if issubclass(type(each), GradScaler))
    return next((scaler for scaler in scalers if scaler.is_enabled()), None)


@cache
def _observe_scalers() -> None:
    """Record which scaler each thread calls. After a plain ``backward()``, nothing else reveals that."""
    scale = GradScaler.scale

    @wraps(scale)
    def record_and_scale(self: GradScaler, outputs: Any) -> Any:
        if self.is_enabled():
            _last_used[threading.get_ident()] = self
        return scale(self, outputs)

    GradScaler.scale = record_and_scale  # type: ignore[method-assign]


class LossScaling:
    """Recognizes a loss that the script has scaled, and scales any other with the team's scaler.

    The script may use a scaler that the team was not given, as it must with DiLoCo. Such an *unshared*
    scaler can have another scale on each member, or be disabled on some. Gradients are therefore exchanged
    unscaled.
    """

    def __init__(self, scaler: GradScaler | None) -> None:
        _observe_scalers()
        self._scaler = scaler
        self.start_step()

    @property
    def _unshared(self) -> GradScaler | None:
        return _last_used.get(self._thread) if self._scaler is None else None

    @property
    def has_scaler(self) -> bool:
        return self._scaler is not None or self._unshared is not None

    def initialize(self, device: torch.device) -> None:
        """Prepare the scaler for a step without a loss. It creates its scale when it first scales one."""
        if self._scaler is not None:
            self._scaler.scale(torch.zeros((), device=device))

    def start_step(self) -> None:
        self._thread = threading.get_ident()  # autograd's threads may call the other methods
        _last_used.pop(self._thread, None)

    def unshared_scale(self) -> float:
        """Return the factor in this member's gradients that does not come from the team's scaler."""
        return 1.0 if self._unshared is None else self._unshared.get_scale()

    def back_off(self) -> None:
        """Lower the unshared scale after an overflow. The scaler sees only the others' finite gradients."""
        if (scaler := self._unshared) is not None:
            scaler.update(scaler.get_scale() * scaler.get_backoff_factor())

    def scaled_and_unscaled(self, loss: Tensor) -> tuple[Tensor, Tensor]:
        factor = _last_factor(loss)
        scaler = self._scaler or self._unshared
        if factor is not None and scaler is not None and factor.item() == scaler.get_scale():
            return loss, loss.detach() / factor
        return (loss if self._scaler is None else self._scaler.scale(loss)), loss


def _last_factor(loss: Tensor) -> Tensor | None:
    """Return the last factor of ``loss`` if it is a float32 scalar, which a Python number is not."""
    node: Any = loss.grad_fn
    factor = node._saved_other if type(node).__name__ == "MulBackward0" else None
    is_scale = isinstance(factor, Tensor) and factor.numel() == 1 and factor.dtype == torch.float32
    return factor if is_scale else None
