"""Classic DiLoCo, which exchanges the whole model with one all-reduce per outer step."""

from __future__ import annotations

import torch
import torch.distributed as dist
from torch import Tensor

from frogzmq.algorithms.diloco.settings import OuterSettings, outer_step
from frogzmq.algorithms.report import Report
from frogzmq.backend.errors import untraced
from frogzmq.devices.packing import copy_all, unpack


@untraced
class BlockingDiLoCo:
    """DiLoCo on a process group of any backend. Every rank waits for each exchange.

    The public attributes have the same meaning as in ``frogzmq.diloco.DiLoCo``, and can be changed between
    steps.

    Args:
        parameters: The trainable parameters. They must be identical on all ranks.
        settings: The hyperparameters. Those for streaming are ignored.
        overlap: Wait for each exchange only when the next one is due.
        group: The process group, or None for all ranks.
    """

    # Instances are pickled in users' checkpoints. See `frogzmq.pickles` before you rename anything.

    def __init__(
        self,
        parameters: list[Tensor],
        settings: OuterSettings,
        *,
        overlap: bool,
        group: dist.ProcessGroup | None,
    ) -> None:
        self.every = settings.every
        self.lr = settings.outer_lr
        self.momentum = settings.outer_momentum
        self.nesterov = settings.nesterov
        self.overlap = overlap
        self.group = group
        self.size = dist.get_world_size(group)
        self.report = Report()
        self.inner_steps = 0
        self._unsent = 0  # inner steps since the last exchange began
        self._parameters = parameters
        self._anchor = self._flat_parameters()
        self._velocity = torch.zeros_like(self._anchor)
        # The exchange in flight: (all-reduce, pseudo-gradient, local parameters when it started).
        self._pending: tuple[dist.Work, Tensor, Tensor] | None = None

    def step(self) -> bool:
        """Count one inner step, and exchange if that is due. Returns whether the model changed."""
        self.inner_steps += 1
        self._unsent += 1
        if self.inner_steps % self.every:
            return False
        changed = self._apply_exchange()
        self._start_exchange()
        return changed if self.overlap else self._apply_exchange()

    def finish(self) -> None:
        """Take a last outer step, so that all ranks have identical parameters. This is a collective."""
        self._apply_exchange()
        # If no rank has trained since the last exchange, another one would move parameters by momentum alone.
        unsent_steps = torch.tensor([self._unsent], device=self._anchor.device)
        dist.all_reduce(unsent_steps, dist.ReduceOp.MAX, group=self.group)
        if unsent_steps.item():
            self._start_exchange()
            self._apply_exchange()

    def _start_exchange(self) -> None:
        """Start the all-reduce of the pseudo-gradient."""
        self._unsent = 0
        local_parameters = self._flat_parameters()
        pseudo_gradient = self._anchor - local_parameters
        work = dist.all_reduce(pseudo_gradient, group=self.group, async_op=True)
        assert work is not None
        self._pending = (work, pseudo_gradient, local_parameters)

    def _apply_exchange(self) -> bool:
        """Wait for the exchange in flight and take the outer step. Returns False if there is none."""
        if self._pending is None:
            return False
        work, pseudo_gradient, parameters_at_start = self._pending
        self._pending = None
        work.wait()
        pseudo_gradient.div_(self.size)
        outer_step(self._anchor, self._velocity, pseudo_gradient, self.lr, self.momentum, self.nesterov)
        # Keep the local progress made since the exchange began. It is zero without `overlap`.
        new_parameters = self._anchor + (self._flat_parameters() - parameters_at_start)
        copy_all(zip(self._parameters, unpack(new_parameters, self._parameters), strict=True))
        self.report.add(self.size, 0)
        return True

    def _flat_parameters(self) -> Tensor:
        """Return a flat copy of the trainable parameters, in float32 or wider."""
        flattened = [parameter.detach().reshape(-1) for parameter in self._parameters]
        return torch.cat([part.to(torch.promote_types(part.dtype, torch.float32)) for part in flattened])
