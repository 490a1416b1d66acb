"""A benchmark rank on one of the LAN's two machines. The kernel counts each machine's CPU time and bytes."""

from __future__ import annotations

import math
import os
import statistics
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict
from typing import Any

import psutil
import torch
import torch.distributed as dist

import frogzmq
from frogzmq.base.platform.processes import _peak_rss_bytes
from frogzmq.workbench.bench.collectives import Case
from frogzmq.workbench.bench.lan import cpus
from frogzmq.workbench.bench.measure import SampleBlock, emit
from frogzmq.workbench.bench.placement import Placement
from frogzmq.workbench.bench.spec import DDP
from frogzmq.workbench.lab.lab import INTERFACE_NAME

GLOBAL_BATCH = 512
LAYERS = 8


class RandomSum(Case):
    """Sums different random data of two ranks, which start each iteration together."""

    def __init__(self, nbytes: int) -> None:
        super().__init__("all_reduce", nbytes)
        self._inputs = [torch.randn(nbytes // 4) for _ in range(2)]  # Both ranks have the same seed.
        self._tensor = torch.empty_like(self._inputs[0])

    def prepare(self) -> None:
        self._tensor.copy_(self._inputs[dist.get_rank()])
        dist.barrier()

    def run(self, group: Any) -> None:
        dist.all_reduce(self._tensor, group=group)

    def check(self, label: str, runs: int) -> None:
        if not torch.equal(self._tensor, self._inputs[0] + self._inputs[1]):
            raise RuntimeError(f"{self.wrong_result(label, dist.get_rank())}.")


class TrainingStep(Case):
    """A full step of DDP or a Team, on square layers whose weights have about ``nbytes``."""

    def __init__(self, nbytes: int, system: str, steps: int) -> None:
        super().__init__(DDP, nbytes)
        width = max(1, math.isqrt(nbytes // (4 * LAYERS)))
        layers = [torch.nn.Linear(width, width) for _ in range(LAYERS)]
        self._model: torch.nn.Module = torch.nn.Sequential(*layers)
        self._optimizer = torch.optim.AdamW(self._model.parameters(), lr=1e-5)
        data = torch.randn(GLOBAL_BATCH, width)
        if system == "team":
            team = frogzmq.Team(self._model, self._optimizer, job="bench", nnodes="2:2")
            self._batches: Iterator[torch.Tensor] = team.batches(data, GLOBAL_BATCH, epochs=steps)
        else:
            self._model = torch.nn.parallel.DistributedDataParallel(self._model, gradient_as_bucket_view=True)
            self._batches = iter([data.chunk(2)[dist.get_rank()]] * steps)

    def run(self, group: Any) -> None:
        self._step(next(self._batches))

    def close(self) -> None:
        for batch in self._batches:  # A team finishes when its loop ends.
            self._step(batch)

    def _step(self, batch: torch.Tensor) -> None:
        self._model(batch).square().mean().backward()
        self._optimizer.step()
        self._optimizer.zero_grad()


def _bytes_sent() -> int:
    return int(psutil.net_io_counters(pernic=True)[INTERFACE_NAME].bytes_sent)


class LanPlacement(Placement):
    """One rank on each machine. The process has only one system, so that no other adds threads or memory."""

    untimed_iterations = 0

    @contextmanager
    def connect(self) -> Iterator[None]:
        torch.manual_seed(0)
        (system,) = self.spec.backends
        self.groups[system] = None  # the default group
        if system != "team":
            dist.init_process_group(system)
        yield
        if system != "team":
            dist.barrier()
        if system == "gloo":
            os._exit(0)  # Gloo's threads can abort or hang the interpreter's shutdown after DDP.

    def make_case(self, collective: str, nbytes: int) -> Case:
        if collective == DDP:
            steps = sum(self.spec.warmup_blocks) + self.spec.block_lengths[nbytes]
            return TrainingStep(nbytes, self.spec.backends[0], steps)
        return RandomSum(nbytes)

    @contextmanager
    def count_block(self, block: SampleBlock) -> Iterator[None]:
        self._cpu_s = self._main_thread_s = 0.0
        sent_before = _bytes_sent()
        if block.collective == DDP:
            yield
        else:
            threads_before = cpus.other_threads_s()
            yield
            dist.barrier()
            block.threads = [("rank: main thread", self._main_thread_s)]
            for (name, thread), cpu_s in cpus.other_threads_s().items():
                block.threads.append((name, cpu_s - threads_before.get((name, thread), 0.0)))
        block.cpu_s = self._cpu_s
        block.sent = [_bytes_sent() - sent_before]

    @contextmanager
    def count_iteration(self) -> Iterator[None]:
        busy_s = cpus.busy_s()
        thread_s = time.thread_time()
        yield
        self._main_thread_s += time.thread_time() - thread_s
        self._cpu_s += cpus.busy_s() - busy_s

    def times(self, spans: list[tuple[float, float]], nbytes: int) -> list[float]:
        return [statistics.median(super().times(spans, nbytes))]

    def report(self, block: SampleBlock) -> None:
        """Send only this rank's block. The launcher merges the two, because a Team has no process group."""
        block.peak_rss_bytes = _peak_rss_bytes()
        emit("block", **asdict(block))
