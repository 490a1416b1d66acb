"""Benchmark cases: one rank's tensors, call and expected output for one collective at one size.

The size always refers to the full tensor. That is each rank's input for all_reduce, broadcast, reduce,
reduce_scatter and all_to_all, the gathered output for all_gather and gather, and the root's input for
scatter. A per-rank shard is the size divided by the number of ranks. The root is rank 0.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from frogzmq.backend.torch_version import all_gather_single, reduce_scatter_single
from frogzmq.fabric.wire.blocks import BLOCK_BYTES, SMALL_GATHER_BYTES
from frogzmq.workbench.bench.spec import DDP, TENSOR_EXTENTS, Extent

_CHECK_BATCH_NUMEL = 1 << 18
"""Outputs are compared this many elements at a time, so that checking uses almost no extra memory."""


class Case:
    """One rank's work in one cell. Only ``run`` is timed."""

    clobbers_inputs = False  # whether the inputs must be reset before a run whose output is checked

    def __init__(self, collective: str, nbytes: int) -> None:
        self.collective = collective
        self.nbytes = nbytes

    def fill(self) -> None:
        """Reset the tensors before a block."""

    def prepare(self) -> None:
        """Get ready for one iteration."""

    def run(self, group: Any) -> None:
        """Run one iteration and wait for it."""
        raise NotImplementedError

    def check(self, label: str, runs: int) -> None:
        """Raise ``RuntimeError`` if the result of ``runs`` iterations since ``fill`` is wrong."""

    def close(self) -> None:
        """Finish after the last block."""

    def wrong_result(self, label: str, rank: int) -> str:
        return f"{label} returned a wrong result for {self.collective} of {self.nbytes} bytes on rank {rank}"


class ExpectedOutput(NamedTuple):
    """An output tensor and its expected value: ``actual`` must equal ``base * factor``."""

    actual: torch.Tensor
    base: torch.Tensor
    factor: float


def pattern(numel: int) -> torch.Tensor:
    """Return the integers 1 to 7, repeated, and scaled down so that repeated all_reduces stay finite."""
    base = torch.arange(numel, dtype=torch.float32)
    return base.remainder_(7).add_(1).mul_(2.0**-20)


class CollectiveCase(Case):
    """One rank's reusable tensors for running ``collective`` on ``nbytes`` of float32.

    The input of rank r is the test pattern multiplied by r + 1. For in-place collectives, ``input`` and
    ``output`` are the same tensor.
    """

    def __init__(self, collective: str, nbytes: int, rank: int, ranks: int) -> None:
        super().__init__(collective, nbytes)
        # Gloo's reduce uses the tensors of non-root ranks as scratch space.
        self.clobbers_inputs = collective == "reduce"
        self.rank = rank
        self.ranks = ranks
        numel = nbytes // 4
        self.shard_numel = numel // ranks
        self.base = pattern(numel)
        self._generator = torch.Generator().manual_seed(nbytes)  # equal on all ranks
        input_extent, output_extent = TENSOR_EXTENTS[collective]
        self.input = torch.empty(self._numel(input_extent, numel))
        self.output = (
            self.input if output_extent is Extent.IN_PLACE else torch.empty(self._numel(output_extent, numel))
        )

    def _numel(self, extent: Extent, numel: int) -> int:
        if extent is Extent.SHARD:
            return self.shard_numel
        return numel if extent is not Extent.ROOT_ONLY or self.rank == 0 else 0

    def fill(self) -> None:
        """Reset the input, and fill a separate output with a value that no collective produces."""
        if self.output is not self.input:
            self.output.fill_(-1.0)
        torch.mul(self.base[: self.input.numel()], self.rank + 1, out=self.input)

    def prepare(self) -> None:
        """Change every block of a broadcast or all_gather, because frogzmq would not send it again."""
        if self.collective in ("broadcast", "all_gather") and self.input.nbytes > SMALL_GATHER_BYTES:
            stride = BLOCK_BYTES // self.input.element_size() // 2
            changed = self.base[: self.input.numel() : stride].uniform_(generator=self._generator)
            self.input[::stride] = changed * (self.rank + 1)

    def run(self, group: Any) -> None:
        match self.collective:
            case "all_reduce":
                dist.all_reduce(self.output, group=group)
            case "broadcast":
                dist.broadcast(self.output, 0, group=group)
            case "reduce":
                dist.reduce(self.output, 0, group=group)
            case "all_gather":
                all_gather_single(self.output, self.input, group=group)
            case "gather":
                parts = list(self.output.chunk(self.ranks)) if self.rank == 0 else None
                dist.gather(self.input, parts, dst=0, group=group)
            case "scatter":
                parts = list(self.input.chunk(self.ranks)) if self.rank == 0 else None
                dist.scatter(self.output, parts, src=0, group=group)
            case "reduce_scatter":
                reduce_scatter_single(self.output, self.input, group=group)
            case "all_to_all":
                dist.all_to_all_single(self.output, self.input, group=group)

    def expected_outputs(self, runs: int) -> list[ExpectedOutput]:
        """Return the expected outputs after ``runs`` runs since ``fill``.

        Only all_reduce depends on ``runs``, because each run sums the result of the previous run.
        """
        total = self.ranks * (self.ranks + 1) / 2
        own_shard = self.base[self.rank * self.shard_numel : (self.rank + 1) * self.shard_numel]
        match self.collective:
            case "all_reduce":
                return [ExpectedOutput(self.output, self.base, total * float(self.ranks) ** (runs - 1))]
            case "broadcast":
                return [ExpectedOutput(self.output, self.base, 1.0)]
            case "reduce":
                return [ExpectedOutput(self.output, self.base, total)] if self.rank == 0 else []
            case "scatter":
                return [ExpectedOutput(self.output, own_shard, 1.0)]
            case "reduce_scatter":
                return [ExpectedOutput(self.output, own_shard, total)]
            case "gather" if self.rank != 0:
                return []
            case _:  # all_to_all, all_gather and gather receive one shard from each rank.
                base = own_shard if self.collective == "all_to_all" else self.base[: self.shard_numel]
                shards = self.output.chunk(self.ranks)
                return [ExpectedOutput(shard, base, rank + 1.0) for rank, shard in enumerate(shards)]

    def check(self, label: str, runs: int) -> None:
        """Check every output element, and raise ``RuntimeError`` for the first wrong one.

        The values are small integers times powers of two and of the world size, so the comparison is exact if
        the world size is a power of two.
        """
        tolerance = 0.0 if self.ranks & (self.ranks - 1) == 0 else 1e-6 * runs
        for index, output in enumerate(self.expected_outputs(runs)):
            for start in range(0, output.actual.numel(), _CHECK_BATCH_NUMEL):
                actual = output.actual[start : start + _CHECK_BATCH_NUMEL]
                expected = output.base[start : start + _CHECK_BATCH_NUMEL] * output.factor
                if not torch.allclose(actual, expected, rtol=tolerance, atol=0.0):
                    wrong = (actual - expected).abs() > tolerance * expected
                    offset = int((wrong | actual.isnan()).nonzero()[0])
                    raise RuntimeError(
                        f"{self.wrong_result(label, self.rank)}: "
                        f"element {index * self.shard_numel + start + offset} is "
                        f"{actual[offset].item()}, expected {expected[offset].item()}."
                    )


class Layers(torch.nn.Module):
    """A model with almost no computation, in which every gradient element equals the scalar input.

    Its ``numel`` elements are split into parameters of at most 4 MiB.
    """

    def __init__(self, numel: int) -> None:
        super().__init__()
        sizes = [min(1 << 20, numel - start) for start in range(0, numel, 1 << 20)]
        self.layers = torch.nn.ParameterList([torch.ones(size) for size in sizes])

    def forward(self, factor: torch.Tensor) -> torch.Tensor:
        """Return the sum of all parameters, multiplied by ``factor``."""
        return torch.stack([layer.sum() for layer in self.layers]).sum() * factor


class DdpCase(Case):
    """One DistributedDataParallel step (forward and backward) with ``nbytes`` of gradients."""

    def __init__(self, nbytes: int, rank: int, ranks: int) -> None:
        super().__init__(DDP, nbytes)
        self._rank = rank
        self._mean = (ranks + 1) / 2
        self._models: dict[Any, torch.nn.parallel.DistributedDataParallel] = {}
        self._last_model: Any = None

    def run(self, group: Any) -> None:
        if group not in self._models:
            layers = Layers(self.nbytes // 4)
            self._models[group] = torch.nn.parallel.DistributedDataParallel(layers, process_group=group)
        self._last_model = model = self._models[group]
        model.zero_grad()
        model(torch.tensor(self._rank + 1.0)).backward()

    def check(self, label: str, runs: int) -> None:
        """Raise ``RuntimeError`` if any gradient differs from the mean over all ranks."""
        for index, layer in enumerate(self._last_model.parameters()):
            if not torch.allclose(layer.grad, torch.tensor(self._mean), rtol=1e-6, atol=0.0):
                raise RuntimeError(
                    f"{label} produced wrong gradients for layer {index} on rank {self._rank}."
                )
