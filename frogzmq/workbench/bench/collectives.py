"""One collective at one size on one rank: its tensors, the call, and what must come out.

The size is that of the whole tensor: what every rank gives to all_reduce, broadcast, reduce, reduce_scatter
and all_to_all, what comes together in all_gather and gather, what the root deals out in scatter. Where ranks
give or get a part, it is the size divided by their number. The root is rank 0.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from frogzmq.workbench.bench.spec import DDP, GIVES, Held

_CHECK = 1 << 18
"""Elements that are compared at a time, so that checking needs no memory to speak of."""


class Call(NamedTuple):
    """``got`` must be ``base * factor``."""

    got: torch.Tensor
    base: torch.Tensor
    factor: float


def pattern(numel: int) -> torch.Tensor:
    """Whole numbers 1..7, scaled down so that they stay finite through a block."""
    base = torch.arange(numel, dtype=torch.float32)
    return base.remainder_(7).add_(1).mul_(2.0**-20)


class CollectiveCase:
    """The tensors of one rank for ``collective`` on ``nbytes`` of float32, used again and again.

    Rank r gives the pattern times r + 1. ``give`` and ``get`` are one tensor where torch works in place.
    """

    def __init__(self, collective: str, nbytes: int, rank: int, ranks: int) -> None:
        self.collective = collective
        self.nbytes = nbytes
        self.rank = rank
        self.ranks = ranks
        numel = nbytes // 4
        self.part = numel // ranks
        self.base = pattern(numel)
        gives, gets = GIVES[collective]
        self.give = torch.empty(self._count(gives, numel))
        self.get = self.give if gets is Held.SAME else torch.empty(self._count(gets, numel))
        self._call: Callable[[Any], object] = getattr(self, f"_{collective}")

    def _count(self, held: Held, numel: int) -> int:
        if held is Held.PART:
            return self.part
        return numel if held is not Held.ROOT or self.rank == 0 else 0

    def fill(self) -> None:
        """Set the inputs; outputs hold what no collective gives."""
        if self.get is not self.give:
            self.get.fill_(-1.0)
        torch.mul(self.base[: self.give.numel()], self.rank + 1, out=self.give)

    def run(self, group: Any) -> None:
        """Call the collective and wait for it."""
        self._call(group)

    @property
    def spoils(self) -> bool:
        """Whether a second run on what the first one left has no defined result (Gloo's reduce works in
        the other ranks' tensors): the inputs must be set again before what comes out is compared."""
        return self.collective == "reduce"

    def pieces(self, runs: int) -> list[Call]:
        """What must be in the outputs after ``runs`` runs (all_reduce sums sums) since ``fill``."""
        total = self.ranks * (self.ranks + 1) / 2
        mine = self.base[self.rank * self.part : (self.rank + 1) * self.part]
        each = list(self.get.chunk(self.ranks)) if self.get.numel() > self.part else []
        match self.collective:
            case "all_reduce":
                return [Call(self.get, self.base, total * float(self.ranks) ** (runs - 1))]
            case "broadcast":
                return [Call(self.get, self.base, 1.0)]
            case "reduce":
                return [Call(self.get, self.base, total)] if self.rank == 0 else []
            case "scatter":
                return [Call(self.get, mine, 1.0)]
            case "reduce_scatter":
                return [Call(self.get, mine, total)]
            case "all_to_all":
                return [Call(got, mine, rank + 1.0) for rank, got in enumerate(each or [self.get])]
            case _:  # all_gather, and gather where this rank is the root
                first = self.base[: self.part]
                whole = each or ([self.get] if self.get.numel() else [])
                return [Call(got, first, rank + 1.0) for rank, got in enumerate(whole)]

    def check(self, label: str, runs: int) -> None:
        """Compare every element of the outputs; ``RuntimeError`` names the first that differs.

        Small whole numbers times powers of the rank count: exact for 2, 4 and 8 ranks.
        """
        tolerance = 0.0 if self.ranks & (self.ranks - 1) == 0 else 1e-6 * runs
        for index, piece in enumerate(self.pieces(runs)):
            for start in range(0, piece.got.numel(), _CHECK):
                got = piece.got[start : start + _CHECK]
                expected = piece.base[start : start + _CHECK] * piece.factor
                if not torch.allclose(got, expected, rtol=tolerance, atol=0.0):
                    wrong = (got - expected).abs() > tolerance * expected
                    at = int((wrong | got.isnan()).nonzero()[0])
                    raise RuntimeError(
                        f"{label}: {self.collective} of {self.nbytes} bytes is wrong on rank {self.rank}: "
                        f"element {index * self.part + start + at} is {got[at].item()}, "
                        f"expected {expected[at].item()}"
                    )

    def _all_reduce(self, group: Any) -> None:
        dist.all_reduce(self.get, group=group)

    def _broadcast(self, group: Any) -> None:
        dist.broadcast(self.get, 0, group=group)

    def _reduce(self, group: Any) -> None:
        dist.reduce(self.get, 0, group=group)

    def _all_gather(self, group: Any) -> None:
        dist.all_gather_single(self.get, self.give, group=group)

    def _gather(self, group: Any) -> None:
        parts = list(self.get.chunk(self.ranks)) if self.rank == 0 else None
        dist.gather(self.give, parts, dst=0, group=group)

    def _scatter(self, group: Any) -> None:
        parts = list(self.give.chunk(self.ranks)) if self.rank == 0 else None
        dist.scatter(self.get, parts, src=0, group=group)

    def _reduce_scatter(self, group: Any) -> None:
        dist.reduce_scatter_single(self.get, self.give, group=group)

    def _all_to_all(self, group: Any) -> None:
        dist.all_to_all_single(self.get, self.give, group=group)


class Layers(torch.nn.Module):
    """Parameters of 4 MiB, or one for less, and next to no computing: each gradient is the input."""

    def __init__(self, numel: int) -> None:
        super().__init__()
        sizes = [min(1 << 20, numel - start) for start in range(0, numel, 1 << 20)]
        self.layers = torch.nn.ParameterList([torch.ones(size) for size in sizes])

    def forward(self, factor: torch.Tensor) -> torch.Tensor:
        """Sum all parameters, times ``factor``."""
        return torch.stack([layer.sum() for layer in self.layers]).sum() * factor


class DdpCase:
    """A step of DistributedDataParallel, forward and backward, with ``nbytes`` of gradients."""

    collective = DDP
    spoils = False

    def __init__(self, nbytes: int, rank: int, ranks: int) -> None:
        self.nbytes = nbytes
        self._rank = rank
        self._mean = (ranks + 1) / 2
        self._models: dict[Any, torch.nn.parallel.DistributedDataParallel] = {}
        self._last: Any = None

    def fill(self) -> None:
        """Every step makes its own gradients."""

    def run(self, group: Any) -> None:
        """One step."""
        if group not in self._models:
            layers = Layers(self.nbytes // 4)
            self._models[group] = torch.nn.parallel.DistributedDataParallel(layers, process_group=group)
        self._last = model = self._models[group]
        model.zero_grad()
        model(torch.tensor(self._rank + 1.0)).backward()

    def check(self, label: str, runs: int) -> None:
        """Compare every gradient; ``RuntimeError`` where one is not the ranks' mean."""
        for index, layer in enumerate(self._last.parameters()):
            if not torch.allclose(layer.grad, torch.tensor(self._mean), rtol=1e-6, atol=0.0):
                raise RuntimeError(f"{label}: gradients of layer {index} are wrong on rank {self._rank}")


def make_case(collective: str, nbytes: int, rank: int, ranks: int) -> CollectiveCase | DdpCase:
    """What one rank does in a cell."""
    if collective == DDP:
        return DdpCase(nbytes, rank, ranks)
    return CollectiveCase(collective, nbytes, rank, ranks)
