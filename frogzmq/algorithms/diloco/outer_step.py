"""DiLoCo's outer optimizer: SGD with optional Nesterov momentum."""

from __future__ import annotations

from torch import Tensor


def outer_step(
    anchor: Tensor, velocity: Tensor, pseudo_gradient: Tensor, *, lr: float, momentum: float, nesterov: bool
) -> None:
    """Update ``anchor`` and ``velocity`` in place. ``pseudo_gradient`` is overwritten.

    Every rank computes this step for itself, so the result must be bitwise identical on all processors. Do
    not use operations that both multiply and add, such as ``add_(x, alpha=a)``: processors with a fused
    multiply-add round them once, and others round them twice.
    """
    velocity.mul_(momentum).add_(pseudo_gradient)
    update = pseudo_gradient.add_(velocity * momentum) if nesterov else pseudo_gradient.copy_(velocity)
    anchor.sub_(update.mul_(lr))
