"""Support for ``torch.amp.GradScaler``."""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable, Collection
from functools import cache, wraps
from typing import Any

import torch
from torch import Tensor
from torch.amp.grad_scaler import GradScaler

from frogzmq.errors import ConfigError


class _Observers(threading.local):
    def __init__(self) -> None:
        self.all: weakref.WeakSet[LossScaling] = weakref.WeakSet()


_observers = _Observers()


@cache
def _observe(method: str, notify: Callable[[LossScaling, GradScaler, Any], None]) -> None:
    """Report a method's calls to this thread's loops. Nothing else reveals a scaler to them."""
    original = getattr(GradScaler, method)

    @wraps(original)
    def notify_and_call(self: GradScaler, *args: Any, **kwargs: Any) -> Any:
        if self.is_enabled():
            for observer in list(_observers.all):
                notify(observer, self, args[0] if args else kwargs.get("optimizer"))
        return original(self, *args, **kwargs)

    setattr(GradScaler, method, notify_and_call)


class LossScaling:
    """Recognizes a loss that the script has scaled, and scales any other with the team's scaler.

    The script may use a scaler that is not among the team's ``parts``, as it must with DiLoCo. Such an
    *unshared* scaler can have another scale on each member, or be disabled on some. Gradients are therefore
    exchanged unscaled.
    """

    def __init__(self, parts: Collection[Any], device: torch.device) -> None:
        scalers: list[GradScaler] = [part for part in parts if issubclass(type(part), GradScaler)]
        self.shared = next((scaler for scaler in scalers if scaler.is_enabled()), None)
        self._parts = parts
        self._device = device  # of the scale, if no loss has determined that
        self._used: list[GradScaler] = []  # those that have scaled a loss in this step, with the latest last
        self._stepping: GradScaler | None = None  # the last one that was given the team's optimizer
        self._on_unscale: Callable[[GradScaler], None] | None = None

    def start_step(self) -> None:
        self._used = []
        self._on_unscale = None
        if self.shared is None:
            _observe("scale", LossScaling._note_scale)
            _observe("unscale_", LossScaling._note_unscale)
            _observe("step", LossScaling._note_unscale)
            _observers.all.add(self)

    def close(self) -> None:
        _observers.all.discard(self)
        self._on_unscale = None

    def _note_scale(self, scaler: GradScaler, _: object) -> None:
        self._used = [*(other for other in self._used if other is not scaler), scaler]

    def _note_unscale(self, scaler: GradScaler, optimizer: object) -> None:
        if any(optimizer is part for part in self._parts):
            self._stepping = scaler
            callback, self._on_unscale = self._on_unscale, None
            if callback is not None:
                callback(scaler)

    @property
    def _unshared(self) -> GradScaler | None:
        return self._stepping if self._stepping in self._used else next(reversed(self._used), None)

    @property
    def is_unshared(self) -> bool:
        """Whether the script has used an unshared scaler, whose overflows are no sign of a fault."""
        return self._stepping is not None or bool(self._used)

    def unshared_scale(self) -> float:
        """Return the factor in this member's gradients that does not come from the team's scaler."""
        return 1.0 if self._unshared is None else self._unshared.get_scale()

    def back_off(self) -> None:
        """Lower the unshared scale after an overflow. The scaler sees only the others' finite gradients."""
        if (scaler := self._unshared) is not None:
            scaler.update(scaler.get_scale() * scaler.get_backoff_factor())

    def initialize(self) -> None:
        """Prepare the scaler for a step without a loss. It creates its scale when it first scales one."""
        if self.shared is not None:
            self.shared.scale(torch.zeros((), device=self._device))

    def prepare_result(self, prepare: Callable[[float], None], *, has_loss: bool) -> None:
        """Call ``prepare`` with the factor that the team's gradients need, if a scaler handles this step.

        In a step without a loss, an unshared scaler shows itself only when it is about to unscale them.
        """
        assumed, scale = self._unshared, self.unshared_scale()
        is_known = self.shared is not None or assumed is not None

        def on_unscale(scaler: GradScaler) -> None:
            if not has_loss:
                scaler.scale(torch.zeros((), device=self._device))
            elif scaler is not assumed and scaler.get_scale() != scale:
                raise ConfigError(
                    "The team did not see the optimizer's GradScaler scale this step's loss, so it cannot "
                    "combine the members' gradients. Call `scaler.scale(loss).backward()` in one expression, "
                    "or pass the scaler to Team."
                )
            if not is_known:
                prepare(1.0 if has_loss else scaler.get_scale())

        if is_known:
            prepare(scale)
        self._on_unscale = on_unscale

    def unscaled_node(self, loss: Tensor) -> Any:
        """Return the autograd node of a loss before any scaler multiplied it. This waits for no device."""
        node: Any = loss.grad_fn
        is_scaled = (self.shared is not None or self._used) and _last_factor(loss) is not None
        return node.next_functions[0][0] if is_scaled else node

    def scaled_and_unscaled(self, loss: Tensor) -> tuple[Tensor, Tensor]:
        factor = _last_factor(loss)
        scalers = self._used if self.shared is None else [self.shared]
        if factor is not None and any(factor.item() == scaler.get_scale() for scaler in scalers):
            return loss, loss.detach() / factor
        return (loss if self.shared is None else self.shared.scale(loss)), loss


def _last_factor(loss: Tensor) -> Tensor | None:
    """Return the last factor of ``loss`` if it is a float32 scalar, which a Python number is not."""
    node: Any = loss.grad_fn
    factor = node._saved_other if type(node).__name__ == "MulBackward0" else None
    is_scale = isinstance(factor, Tensor) and factor.numel() == 1 and factor.dtype == torch.float32
    return factor if is_scale else None
