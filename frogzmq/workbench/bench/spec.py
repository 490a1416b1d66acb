"""The benchmark specification, and parsing and formatting of sizes. Needs no torch."""

from __future__ import annotations

import math
from dataclasses import dataclass
from enum import Enum
from typing import Literal

from pydantic import BaseModel

from frogzmq.base.compat import module_command
from frogzmq.base.text import plural
from frogzmq.fabric.config import bytes_in

DEFAULT_SIZES = (4, 4 << 10, 256 << 10, 4 << 20, 64 << 20)
"""The default tensor sizes in bytes."""
COLLECTIVES_SIZE = 64 << 20
"""The default tensor size in bytes for ``--collectives``."""
DDP = "ddp"
"""Used in place of a collective's name to benchmark a training step."""
DDP_SIZE = 40 << 20
"""The default gradient size in bytes for ``--ddp``."""
WORKER_MODULE = "frogzmq.workbench.bench.worker"
MAX_SIZE = 4 << 30
MAX_BLOCK_ITERATIONS = 48
"""Limits the length of a block, so that the backends alternate often."""


class Extent(Enum):
    """How much of the full tensor a rank holds as the input or output of a collective."""

    FULL = "the full tensor"
    SHARD = "one shard"
    ROOT_ONLY = "the full tensor on rank 0, nothing on other ranks"
    IN_PLACE = "the input tensor"


TENSOR_EXTENTS: dict[str, tuple[Extent, Extent]] = {
    "all_reduce": (Extent.FULL, Extent.IN_PLACE),
    "broadcast": (Extent.FULL, Extent.IN_PLACE),
    "reduce": (Extent.FULL, Extent.IN_PLACE),
    "all_gather": (Extent.SHARD, Extent.FULL),
    "gather": (Extent.SHARD, Extent.ROOT_ONLY),
    "scatter": (Extent.ROOT_ONLY, Extent.SHARD),
    "reduce_scatter": (Extent.FULL, Extent.SHARD),
    "all_to_all": (Extent.FULL, Extent.FULL),
}
"""The (input, output) extents of each collective."""
COLLECTIVES = tuple(TENSOR_EXTENTS)


@dataclass(frozen=True)
class RankLayout:
    """An even distribution of ``ranks`` training processes over ``peers`` peers.

    All processes run on this machine. Each peer has its own runtime directory and represents one machine.
    """

    ranks: int
    peers: int

    def host_of(self, rank: int) -> int:
        """Return the index of a rank's machine. Consecutive ranks share a machine."""
        return rank * self.peers // self.ranks

    def ranks_of(self, host: int) -> list[int]:
        """Return the ranks on a machine."""
        return [rank for rank in range(self.ranks) if self.host_of(rank) == host]

    def describe(self) -> str:
        """Return a description such as ``4 ranks on 2 peers``."""
        return f"{plural(self.ranks, 'rank')} on {plural(self.peers, 'peer')}"


class Spec(BaseModel, frozen=True):
    """The benchmark parameters that the launcher passes to every rank."""

    placement: Literal["local", "lab", "lan"] = "local"
    backends: tuple[str, ...]
    sizes: tuple[int, ...]
    collectives: tuple[str, ...] = ("all_reduce",)
    warmup_blocks: tuple[int, ...] = ()  # the lengths of the unreported blocks with which a cell begins
    passes: int = 1  # the minimum per cell
    seconds: float = 0.0  # the minimum time per cell, shared by all backends
    block_lengths: dict[int, int] = {}  # by size. With ``seconds``, they follow from the warm-up instead.
    peers: int = 1  # for the local placement
    emulator_socket: str = ""  # for the lab

    @property
    def block_s(self) -> float:
        """The target duration of one block."""
        return min(0.4, self.seconds / 8)

    def cells(self) -> list[tuple[str, int]]:
        """Return the (collective, size in bytes) pairs to measure, in order."""
        return [(collective, nbytes) for nbytes in self.sizes for collective in self.collectives]

    def worker_command(self) -> list[str]:
        return [*module_command(WORKER_MODULE), self.model_dump_json()]


def tensor_bytes(collective: str, nbytes: int, ranks: int) -> int:
    """Return the total size of the benchmark's inputs, outputs and expected results on all ranks."""
    bytes_by_extent = {
        Extent.FULL: ranks * nbytes,
        Extent.SHARD: nbytes,
        Extent.ROOT_ONLY: nbytes,
        Extent.IN_PLACE: 0,
    }
    return ranks * nbytes + sum(bytes_by_extent[extent] for extent in TENSOR_EXTENTS[collective])


def labels_of(backends: tuple[str, ...]) -> list[str]:
    """Return a unique label for each backend. For example, ``gloo, gloo`` becomes ``gloo, gloo#2``."""
    return [
        f"{name}#{backends[:index].count(name) + 1}" if name in backends[:index] else name
        for index, name in enumerate(backends)
    ]


def block_length(iteration_s: float, budget_s: float, ranks: int) -> int:
    """Return how many iterations of about ``iteration_s`` each make a block last ``budget_s``.

    The count is also capped because each all_reduce multiplies the values by the number of ranks. Letting
    them grow by at most 2**96 keeps them finite in float32.
    """
    overflow_limit = int(96 / math.log2(max(ranks, 2)))
    return max(1, min(MAX_BLOCK_ITERATIONS, overflow_limit, round(budget_s / max(iteration_s, 1e-6))))


def parse_size(text: str) -> int:
    """Parse a size such as ``4``, ``4k``, ``256KiB`` or ``64M`` into bytes.

    Raises:
        ValueError: If the text is malformed, or the size is too large or not a positive multiple of 4.
    """
    try:
        size = bytes_in(text)
    except ValueError:
        raise ValueError(
            f"Cannot parse the size {text!r}. Use a size such as 4, 4k, 256KiB or 64M."
        ) from None
    if size < 4 or size % 4:
        raise ValueError(
            f"The size {text!r} is {size} bytes, but a float32 tensor needs a positive multiple of 4."
        )
    if size > MAX_SIZE:
        raise ValueError(f"The size {text!r} exceeds the limit of {format_size(MAX_SIZE)}.")
    return size


def format_size(nbytes: float) -> str:
    """Format bytes with three digits, as in ``256 KiB``. ``format_bytes`` is too wide for the tables."""
    for unit in ("B", "KiB", "MiB"):
        if abs(nbytes) < 1024:
            return f"{nbytes:.3g} {unit}" if nbytes < 999.5 else f"{nbytes:.0f} {unit}"
        nbytes /= 1024
    return f"{nbytes:.4g} GiB"
