"""One rank of the LAN benchmark. Arguments: the ``LanSpec`` as JSON, and the system to measure."""

from __future__ import annotations

import os
import statistics
import sys
import time
from collections.abc import Iterable
from itertools import pairwise
from typing import NamedTuple

import psutil
import torch
import torch.distributed as dist

import frogzmq
from frogzmq.platform.processes import _peak_rss_bytes
from frogzmq.workbench.bench.lan import cpus
from frogzmq.workbench.bench.lan.spec import LAYERS, LanSpec, Measurement, layer_width
from frogzmq.workbench.bench.spec import RESULT_PREFIX
from frogzmq.workbench.lab.lab import INTERFACE_NAME

GLOBAL_BATCH = 512


class Usage(NamedTuple):
    """This machine's counters, or their growth."""

    cpu_s: float
    sent_bytes: int


def _usage() -> Usage:
    return Usage(cpus.busy_s(), psutil.net_io_counters(pernic=True)[INTERFACE_NAME].bytes_sent)


def _report(
    system: str, nbytes: int, durations: list[float], usage: Usage, threads: Iterable[tuple[str, float]] = ()
) -> None:
    measurement = Measurement(
        system=system,
        nbytes=nbytes,
        seconds=statistics.median(durations),
        cpu_s=usage.cpu_s / len(durations),
        sent_bytes=usage.sent_bytes / len(durations),
        peak_memory_bytes=_peak_rss_bytes(),
        threads=[(name, cpu_s / len(durations)) for name, cpu_s in threads],
    )
    print(RESULT_PREFIX + measurement.model_dump_json(), flush=True)


def measure_all_reduce(spec: LanSpec, system: str, nbytes: int) -> None:
    inputs = [torch.randn(nbytes // 4) for _ in range(2)]  # Both ranks have the same seed.
    tensor = torch.empty_like(inputs[0])
    for count in spec.iterations(nbytes):  # The second pass replaces the results of the warm-up.
        durations = []
        cpu_s = main_thread_s = 0.0
        before = _usage()
        threads_before = cpus.other_threads_s()
        for _ in range(count):
            tensor.copy_(inputs[dist.get_rank()])
            dist.barrier()
            busy_s = cpus.busy_s()
            thread_s = time.thread_time()
            start = time.perf_counter()
            dist.all_reduce(tensor)
            durations.append(time.perf_counter() - start)
            main_thread_s += time.thread_time() - thread_s
            cpu_s += cpus.busy_s() - busy_s
        dist.barrier()
        threads = [(key[0], s - threads_before.get(key, 0.0)) for key, s in cpus.other_threads_s().items()]
    if not torch.equal(tensor, inputs[0] + inputs[1]):
        sys.exit(f"{system} returned a wrong result for an all_reduce of {nbytes} bytes.")
    usage = Usage(cpu_s, _usage().sent_bytes - before.sent_bytes)
    _report(system, nbytes, durations, usage, [("rank: main thread", main_thread_s), *threads])


def measure_training(spec: LanSpec, system: str, nbytes: int) -> None:
    width = layer_width(nbytes)
    model: torch.nn.Module = torch.nn.Sequential(*(torch.nn.Linear(width, width) for _ in range(LAYERS)))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-5)
    data = torch.randn(GLOBAL_BATCH, width)
    warmup, timed = spec.iterations(nbytes)
    batches: Iterable[torch.Tensor]
    if system == "team":
        team = frogzmq.Team(model, optimizer, job="bench", nnodes="2:2")
        batches = team.batches(data, GLOBAL_BATCH, epochs=warmup + timed)
    else:
        model = torch.nn.parallel.DistributedDataParallel(model)
        batches = [data.chunk(2)[dist.get_rank()]] * (warmup + timed)
    ends = []
    usages = []
    for batch in batches:
        model(batch).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        ends.append(time.perf_counter())
        usages.append(_usage())
    durations = [end - start for start, end in pairwise(ends[warmup - 1 :])]
    before = usages[warmup - 1]
    after = usages[-1]
    _report(
        system, nbytes, durations, Usage(after.cpu_s - before.cpu_s, after.sent_bytes - before.sent_bytes)
    )


def main(spec: LanSpec, system: str) -> None:
    torch.set_num_threads(1)
    torch.manual_seed(0)
    if system != "team":
        dist.init_process_group(system)
    for nbytes in spec.sizes:
        (measure_training if spec.training else measure_all_reduce)(spec, system, nbytes)
    if system != "team":
        dist.barrier()
    if system == "gloo":
        os._exit(0)  # Gloo's threads can abort or hang the interpreter's shutdown after DDP.


if __name__ == "__main__":
    frogzmq._register_backend()
    main(LanSpec.model_validate_json(sys.argv[1]), sys.argv[2])
