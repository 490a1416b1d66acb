"""One rank of ``frogzmq lab bench``. Arguments: SYSTEMS CONTROL_SOCKET SIZES ROUNDS OPS.

SYSTEMS lists the all_reduce implementations to measure, such as ``gloo,frogzmq``. CONTROL_SOCKET belongs to
the link emulator, which counts the bytes sent. In each of ROUNDS rounds, every system runs OPS timed
operations.

A process started by mpirun reads its rank and world size from Open MPI's environment variables.
"""

from __future__ import annotations

import json
import os
import statistics
import sys
import time
from datetime import timedelta
from functools import partial
from pathlib import Path

import torch
import torch.distributed as dist

import frogzmq
from frogzmq.workbench.bench.lab.main import (
    BACKENDS,
    RESULT_PREFIX,
    AllReduce,
    Pccl,
    mpi_all_reduce,
)
from frogzmq.workbench.lab.emulator import Emulator

TIMEOUT = timedelta(seconds=600)
MAX_SMALL_OP_BYTES = 64 << 10
"""Operations up to this size are timed together instead of individually."""
SETTLE_S = 4.0
"""How long to wait before measuring, because newly started peers are still opening their connections."""


class LabBenchRank:
    """Runs the lab benchmark on one rank, with one all_reduce function per system."""

    def __init__(self, control_path: Path, systems: list[str]) -> None:
        dist.init_process_group("gloo", timeout=TIMEOUT)
        self.rank = dist.get_rank()
        self.world_size = dist.get_world_size()
        self.emulator = Emulator(control_path)
        self.systems = {name: self._make_all_reduce(name) for name in systems}
        for reduce in self.systems.values():
            reduce(torch.ones(1))
        time.sleep(SETTLE_S if "frogzmq" in systems else 0.0)

    def _make_all_reduce(self, name: str) -> AllReduce:
        """Set up a system and return its all_reduce. All ranks must call this together."""
        if name in BACKENDS:
            return partial(dist.all_reduce, group=dist.new_group(backend=name))
        return Pccl(self.rank, self.world_size, dist.barrier) if name == "pccl" else mpi_all_reduce()

    def close(self) -> None:
        """Close the systems that need an explicit shutdown."""
        for reduce in self.systems.values():
            if isinstance(reduce, Pccl):
                reduce.close()

    def bytes_sent(self) -> list[int]:
        """Return the bytes sent so far by each machine and then each shared uplink. Only rank 0 gets any."""
        if self.rank != 0:
            return []
        stats = self.emulator.stats()
        return [count.bytes for count in stats.up] + [uplink["up"].bytes for uplink in stats.uplinks]

    def run_block(self, label: str, nbytes: int, ops: int) -> tuple[list[float], list[float]]:
        """Run one untimed all_reduce, followed by ``ops`` timed ones.

        Returns each operation's time on its slowest rank, and each link's bytes sent per operation.

        Small operations are timed together and reported as a single mean. The ranks do not start them at
        the same moment, so individual times would be too long on a rank that is ahead and too short on the
        others.
        """
        reduce = self.systems[label]
        # Use the same random data on every rank. Constant data would compress to almost nothing.
        original = torch.randn(nbytes // 4, generator=torch.Generator().manual_seed(1))
        tensor = original.clone()
        dist.barrier()
        sent_before = self.bytes_sent()
        dist.barrier()
        durations = []
        timed_start = time.perf_counter()
        for _ in range(ops + 1):
            start = time.perf_counter()
            reduce(tensor)
            durations.append(time.perf_counter() - start)
            if len(durations) == 1:
                timed_start = time.perf_counter()
            # Without this division, the repeated sums would overflow after about 60 operations.
            tensor /= self.world_size
        total_s = time.perf_counter() - timed_start
        if not torch.allclose(tensor, original, rtol=1e-4):
            raise RuntimeError(
                f"{label} returned a wrong result for all_reduce of {nbytes} bytes on rank {self.rank}."
            )
        dist.barrier()
        sent = [(b - a) / (ops + 1) for a, b in zip(sent_before, self.bytes_sent(), strict=True)]
        durations = [total_s / ops] if nbytes <= MAX_SMALL_OP_BYTES else durations[1:]
        slowest = torch.tensor(durations, dtype=torch.float64)
        dist.all_reduce(slowest, dist.ReduceOp.MAX)
        return slowest.tolist(), sent

    def measure(self, nbytes: int, rounds: int, ops: int) -> None:
        """Run all rounds for one size. Rank 0 prints one result line per system."""
        times: dict[str, list[float]] = {name: [] for name in self.systems}
        sent: dict[str, list[float]] = {}
        for round_index in range(rounds):
            for label in list(self.systems)[:: 1 if round_index % 2 == 0 else -1]:
                durations, sent_per_op = self.run_block(label, nbytes, ops)
                times[label] += durations
                sent[label] = sent_per_op
        if self.rank == 0:
            for label in self.systems:
                row = {"backend": label, "nbytes": nbytes, "times_s": times[label]}
                row |= {"median_s": statistics.median(times[label]), "sent": sent[label]}
                print(RESULT_PREFIX + json.dumps(row), flush=True)


def main(systems: str, control_path: str, sizes: str, rounds: str, ops: str) -> None:
    """Measure every size."""
    torch.set_num_threads(1)
    frogzmq._register_backend()
    if systems == "mpi":
        os.environ["RANK"] = os.environ["OMPI_COMM_WORLD_RANK"]
        os.environ["WORLD_SIZE"] = os.environ["OMPI_COMM_WORLD_SIZE"]
    rank = LabBenchRank(Path(control_path), systems.split(","))
    try:
        for nbytes in sizes.split(","):
            rank.measure(int(nbytes), int(rounds), int(ops))
        if rank.rank:
            rank.close()
        dist.barrier()  # Rank 0 must close last, because it runs PCCL's master node.
    finally:
        rank.close()
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
