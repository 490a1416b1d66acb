"""DiLoCo's hyperparameters, and its outer optimizer: SGD with optional Nesterov momentum."""

from __future__ import annotations

from dataclasses import asdict, dataclass

from torch import Tensor

from frogzmq.fabric.wire.limits import TEAM_MEMBERS


# Instances are pickled in users' checkpoints. See `frogzmq.pickles` before you rename anything.
@dataclass(frozen=True)
class OuterSettings:
    """The arguments of ``frogzmq.diloco.DiLoCo``, which documents them."""

    every: int
    fragments: int
    bits: int
    quorum: int | None
    delay: int | None
    mixing: float
    outer_lr: float
    outer_momentum: float
    nesterov: bool

    @property
    def steps_per_exchange(self) -> float:
        """The number of inner steps between the exchanges of two consecutive fragments."""
        return self.every / self.fragments

    def due_step(self, exchange: int) -> int:
        """Return the inner step after which an exchange, counted from 0, is due if there is no quorum."""
        return -(-(exchange + 1) * self.every // self.fragments)

    def describe(self) -> dict[str, str]:
        """Return the settings as text by field name, for comparison between members."""
        return {
            f"DiLoCo's {name}": f"{value:.12g}" if isinstance(value, float) else str(value)
            for name, value in asdict(self).items()
        }

    def validate_streaming(self) -> None:
        """Raise ``ValueError`` if a streaming setting is invalid."""
        for name, allowed, expected in (
            ("fragments", range(1, int(self.every) + 1), "an integer from 1 to the value of `every`"),
            ("bits", (32, 8, 4), "32, 8 or 4"),
            ("quorum", range(1, TEAM_MEMBERS + 1), f"a number of ranks from 1 to {TEAM_MEMBERS}"),
            ("delay", range(int(self.every) + 1), "an integer from 0 to the value of `every`"),
        ):
            value = getattr(self, name)
            omitted = value is None and name in ("quorum", "delay")
            if not omitted and not (isinstance(value, int) and value in allowed):
                raise ValueError(f"DiLoCo: {name}={value!r} is not allowed. It must be {expected}.")
        if not 0 <= self.mixing < 1:
            raise ValueError(
                f"DiLoCo: mixing={self.mixing!r} is not allowed. It must be at least 0 and less than 1."
            )
        if self.quorum is not None and self.delay is not None:
            raise ValueError(
                "DiLoCo: delay and quorum cannot be combined, because delay waits for every exchange and "
                "quorum never waits. Pass only one of them."
            )


def outer_step(
    anchor: Tensor, velocity: Tensor, pseudo_gradient: Tensor, lr: float, momentum: float, nesterov: bool
) -> None:
    """Update ``anchor`` and ``velocity`` in place. ``pseudo_gradient`` is overwritten.

    Every rank computes this step for itself, so the result must be bitwise identical on all processors. Do
    not use operations that both multiply and add, such as ``add_(x, alpha=a)``: processors with a fused
    multiply-add round them once, and others round them twice.
    """
    velocity.mul_(momentum).add_(pseudo_gradient)
    update = pseudo_gradient.add_(velocity * momentum) if nesterov else pseudo_gradient.copy_(velocity)
    anchor.sub_(update.mul_(lr))
