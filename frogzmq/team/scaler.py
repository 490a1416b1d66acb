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

from frogzmq.errors import ConfigError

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

    The script may use a scaler that the team was not given, as it must with DiLoCo. Nothing keeps such a
    scaler equal on all members, so those that average gradients compare its scale in every step.
    """

    def __init__(self, scaler: GradScaler | None) -> None:
        _observe_scalers()
        self._scaler = scaler
        self._unshared: GradScaler | None = None
        self._thread = threading.get_ident()

    @property
    def has_scaler(self) -> bool:
        return self._scaler is not None or self._unshared is not None

    def initialize(self, device: torch.device) -> None:
        """Prepare the scaler for a step without a loss. It creates its scale when it first scales one."""
        if self._scaler is not None:
            self._scaler.scale(torch.zeros((), device=device))

    def start_step(self) -> None:
        self._thread = threading.get_ident()
        _last_used.pop(self._thread, None)

    def end_backward(self) -> None:
        """Call when the step's backward passes are done. Autograd's threads may call this."""
        if self._scaler is None:
            self._unshared = _last_used.get(self._thread)

    @property
    def unshared_scale(self) -> float:
        """The factor in this member's gradients that does not come from the team's scaler."""
        return 1.0 if self._unshared is None else self._unshared.get_scale()

    def check_scale(self, team_scale: float) -> None:
        """Raise ``ConfigError`` unless this member's optimizer expects gradients with this loss scale."""
        if (own := self.unshared_scale) != team_scale:
            raise ConfigError(
                f"This member's loss scale is {own:g}, but the team's is {team_scale:g}, so their gradients "
                "cannot be averaged. The script uses a GradScaler that the team does not know. Pass it, as "
                "in Team(model, optimizer, scaler), and enable it on all members or on none. "
                'GradScaler("cuda") is disabled on a machine without CUDA, so use GradScaler(device.type).'
            )

    def scaled_and_unscaled(self, loss: Tensor) -> tuple[Tensor, Tensor]:
        factor = _last_factor(loss)
        scaler = self._scaler or _last_used.get(threading.get_ident())
        if factor is not None and scaler is not None and factor.item() == scaler.get_scale():
            return loss, loss.detach() / factor
        return (loss if self._scaler is None else self._scaler.scale(loss)), loss


def _last_factor(loss: Tensor) -> Tensor | None:
    """Return the last factor of ``loss`` if it is a float32 scalar, which a Python number is not."""
    node: Any = loss.grad_fn
    factor = node._saved_other if type(node).__name__ == "MulBackward0" else None
    is_scale = isinstance(factor, Tensor) and factor.numel() == 1 and factor.dtype == torch.float32
    return factor if is_scale else None
