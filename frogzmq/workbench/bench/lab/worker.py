"""One rank of ``frogzmq lab bench``; arguments: SYSTEMS CONTROL SIZES ROUNDS OPS.

Ranks that Open MPI's launcher has started are told by it which they are.
"""

from __future__ import annotations

import json
import os
import sys
import time
from datetime import timedelta
from functools import partial
from pathlib import Path

import torch
import torch.distributed as dist

import frogzmq
from frogzmq.workbench.bench.lab.main import BACKENDS, MARK, AllReduce, Pccl, joined, summary
from frogzmq.workbench.lab.emulator import Emulator

TIMEOUT = timedelta(seconds=600)
SMALL_BYTES = 64 << 10
SETTLE_S = 4.0
"""Peers are still opening connections when their first job begins: no operation is to run beside that."""


class PathRank:
    """What one rank can all_reduce by, and what it has measured."""

    def __init__(self, control: Path, systems: list[str]) -> None:
        dist.init_process_group("gloo", timeout=TIMEOUT)
        self.rank = dist.get_rank()
        self.size = dist.get_world_size()
        self.emulator = Emulator(control)
        self.systems = {name: self._joined(name) for name in systems}
        for reduce in self.systems.values():
            reduce(torch.ones(1))
        time.sleep(SETTLE_S if "frogzmq" in systems else 0.0)

    def _joined(self, name: str) -> AllReduce:
        if name in BACKENDS:
            return partial(dist.all_reduce, group=dist.new_group(backend=name))
        return joined(name, self.rank, self.size, dist.barrier)

    def close(self) -> None:
        """Leave what has to be left."""
        for reduce in self.systems.values():
            if isinstance(reduce, Pccl):
                reduce.close()

    def sent(self) -> list[int]:
        """Bytes that each host has sent so far; of interest on rank 0 only."""
        return [count.bytes for count in self.emulator.stats().up] if self.rank == 0 else []

    def turn(self, label: str, nbytes: int, ops: int) -> tuple[list[float], list[float]]:
        """Seconds of the slowest rank for each op, after one that is not timed; bytes of each host per op.

        Small ops are timed in a row. Ranks do not begin them at one moment: the one that is ahead waits
        longer in each, and the others less.
        """
        reduce = self.systems[label]
        # Noise, the same everywhere: constants would travel packed in next to nothing.
        given = torch.randn(nbytes // 4, generator=torch.Generator().manual_seed(1))
        tensor = given.clone()
        dist.barrier()
        before = self.sent()
        dist.barrier()
        each = []
        began = time.perf_counter()
        for _ in range(ops + 1):
            start = time.perf_counter()
            reduce(tensor)
            each.append(time.perf_counter() - start)
            if len(each) == 1:
                began = time.perf_counter()
            tensor /= self.size  # sums of sums would be infinite after some sixty ops
        row = time.perf_counter() - began
        if not torch.allclose(tensor, given, rtol=1e-4):
            raise RuntimeError(f"{label}: all_reduce of {nbytes} bytes is wrong on rank {self.rank}")
        dist.barrier()
        sent = [(b - a) / (ops + 1) for a, b in zip(before, self.sent(), strict=True)]
        each = [row / ops] if nbytes <= SMALL_BYTES else each[1:]
        took = torch.tensor(each, dtype=torch.float64)
        dist.all_reduce(took, dist.ReduceOp.MAX)
        return took.tolist(), sent

    def measure(self, nbytes: int, rounds: int, ops: int) -> None:
        """All turns of one size; rank 0 prints a line for each backend."""
        times: dict[str, list[float]] = {name: [] for name in self.systems}
        sent: dict[str, list[float]] = {}
        for number in range(rounds):
            for label in list(self.systems)[:: 1 if number % 2 == 0 else -1]:
                took, bytes_ = self.turn(label, nbytes, ops)
                times[label] += took
                sent[label] = bytes_
        if self.rank == 0:
            for label in self.systems:
                print(MARK + json.dumps(summary(label, nbytes, times[label], sent[label])), flush=True)


def main(systems: str, control: str, sizes: str, rounds: str, ops: str) -> None:
    """Measure every size."""
    torch.set_num_threads(1)
    frogzmq._register_backend()
    if systems == "mpi":
        os.environ["RANK"] = os.environ["OMPI_COMM_WORLD_RANK"]
        os.environ["WORLD_SIZE"] = os.environ["OMPI_COMM_WORLD_SIZE"]
    rank = PathRank(Path(control), systems.split(","))
    try:
        for nbytes in sizes.split(","):
            rank.measure(int(nbytes), int(rounds), int(ops))
        if rank.rank:
            rank.close()
        dist.barrier()  # rank 0 leaves last
    finally:
        rank.close()
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
