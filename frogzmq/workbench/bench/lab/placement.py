"""A benchmark rank in a lab. The link emulator counts the bytes, including headers and retransmissions."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from datetime import timedelta
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any, TypeVar

import torch
import torch.distributed as dist

from frogzmq.workbench.bench.collectives import Case
from frogzmq.workbench.bench.measure import SampleBlock
from frogzmq.workbench.bench.placement import Placement
from frogzmq.workbench.lab.emulator import Emulator

TIMEOUT = timedelta(seconds=600)
MAX_SMALL_OP_BYTES = 64 << 10
SETTLE_S = 4.0
"""How long to wait before measuring, because newly started peers are still opening their connections."""
PCCL_PORT = 48148
PCCL_CONNECTIONS = 8
"""Connections from each machine to the next in PCCL's ring. Paths with high latency or loss need several."""
PCCL_JOIN_TIMEOUT_S = 60.0

T = TypeVar("T")


def between_barriers(action: Callable[[], T]) -> T | None:
    """Call ``action`` on rank 0 while no rank is sending, and return its result there."""
    dist.barrier()
    result = action() if dist.get_rank() == 0 else None
    dist.barrier()
    return result


class RepeatedSum(Case):
    """Sums the same random data on every rank. Constant data would compress to almost nothing."""

    def fill(self) -> None:
        self._ranks = dist.get_world_size()
        self._original = torch.randn(self.nbytes // 4, generator=torch.Generator().manual_seed(1))
        self._tensor = self._original * self._ranks

    def prepare(self) -> None:
        self._tensor /= self._ranks  # The repeated sums would otherwise overflow after about 60 operations.

    def run(self, group: Any) -> None:
        group(self._tensor)

    def check(self, label: str, runs: int) -> None:
        if not torch.allclose(self._tensor / self._ranks, self._original, rtol=1e-4):
            raise RuntimeError(f"{self.wrong_result(label, dist.get_rank())}.")


class LabPlacement(Placement):
    """Ranks in a lab. Each of ``groups`` is a function that sums a tensor, as not all systems use torch."""

    @contextmanager
    def connect(self) -> Iterator[None]:
        if "mpi" in self.spec.backends:
            os.environ["RANK"] = os.environ["OMPI_COMM_WORLD_RANK"]
            os.environ["WORLD_SIZE"] = os.environ["OMPI_COMM_WORLD_SIZE"]
        dist.init_process_group("gloo", timeout=TIMEOUT)
        with ExitStack() as cleanup:
            for name in self.spec.backends:
                self.groups[name] = _make_all_reduce(name, cleanup)
                self.groups[name](torch.ones(1))
            if "frogzmq" in self.spec.backends:
                time.sleep(SETTLE_S)
            yield
            if dist.get_rank() != 0:
                cleanup.close()
            dist.barrier()  # Rank 0 must close last, because it runs PCCL's master node.
        dist.destroy_process_group()

    def make_case(self, collective: str, nbytes: int) -> Case:
        return RepeatedSum(collective, nbytes)

    @contextmanager
    def count_block(self, block: SampleBlock) -> Iterator[None]:
        emulator = Emulator(Path(self.spec.emulator_socket))
        between_barriers(emulator.reset)
        yield
        if stats := between_barriers(emulator.stats):
            block.sent = [link.bytes for link in stats.up] + [link["up"].bytes for link in stats.uplinks]

    def times(self, spans: list[tuple[float, float]], nbytes: int) -> list[float]:
        if nbytes > MAX_SMALL_OP_BYTES:
            return super().times(spans, nbytes)
        # Small operations get one mean. The ranks do not start them at the same moment, so individual times
        # would be too long on a rank that is ahead and too short on the others.
        ends = [end for _, end in spans]
        return [(ends[-1] - ends[0]) / (len(ends) - 1)]


def _make_all_reduce(name: str, cleanup: ExitStack) -> Callable[[torch.Tensor], object]:
    if name == "pccl":
        pccl = cleanup.enter_context(closing(Pccl()))
        pccl.join(dist.get_world_size())
        return pccl
    if name == "mpi":
        mpi = import_module("mpi4py.MPI")
        return lambda tensor: mpi.COMM_WORLD.Allreduce(mpi.IN_PLACE, tensor.numpy())
    return partial(dist.all_reduce, group=dist.new_group(backend=name))


class Pccl:
    """An all_reduce with the Prime Collective Communications Library (arXiv 2505.14065)."""

    def __init__(self) -> None:
        os.environ.setdefault("PCCL_LOG_LEVEL", "FATAL")  # PCCL logs every closed connection as an error.
        self._pccl: Any = import_module("pccl")
        self._comm: Any = None
        self._master = self._pccl.MasterNode(f"0.0.0.0:{PCCL_PORT}") if dist.get_rank() == 0 else None

    def join(self, world_size: int) -> None:
        if self._master is not None:
            self._master.run()
        dist.barrier()
        self._comm = self._pccl.Communicator(f"{os.environ['MASTER_ADDR']}:{PCCL_PORT}", 0, PCCL_CONNECTIONS)
        self._comm.connect()
        deadline = time.monotonic() + PCCL_JOIN_TIMEOUT_S
        while self._comm.get_attribute(self._pccl.Attribute.GLOBAL_WORLD_SIZE) < world_size:
            if time.monotonic() > deadline:
                raise TimeoutError(
                    f"Not all {world_size} ranks joined PCCL within {PCCL_JOIN_TIMEOUT_S:g} s."
                )
            if self._comm.are_peers_pending():
                self._comm.update_topology()
            time.sleep(0.05)

    def __call__(self, tensor: torch.Tensor) -> None:
        """Sum the tensor over all ranks, split into one part per connection."""
        pccl = self._pccl
        dtype = self._pccl.DataType.FLOAT
        parts = tensor.chunk(PCCL_CONNECTIONS)
        ops = [
            pccl.ReduceOpDescriptor.from_torch(
                part,
                part,
                pccl.ReduceDescriptor(
                    part.numel(),
                    pccl.ReduceOp.SUM,
                    tag,
                    pccl.ReduceOperandDescriptor(dtype),
                    pccl.QuantizationOptions(dtype, pccl.QuantizationAlgorithm.NONE),
                ),
            )
            for tag, part in enumerate(parts)
        ]
        self._comm.all_reduce_multiple_with_retry(ops, max_in_flight=PCCL_CONNECTIONS)

    def close(self) -> None:
        """Disconnect, and stop the master node, which would keep rank 0's process from exiting."""
        self._comm = None
        if self._master is not None:
            self._master.interrupt()
            self._master = None
