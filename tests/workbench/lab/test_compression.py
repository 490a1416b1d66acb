"""Floating-point data is compressed losslessly on slow links."""

from __future__ import annotations

import os
import sys

import pytest

from frogzmq.workbench.lab.lab import Lab
from frogzmq.workbench.lab.layout import Layout
from frogzmq.workbench.lab.run import run

RANK = """
import json, subprocess, sys
import torch, torch.distributed as dist
torch.set_num_threads(1)
dist.init_process_group("frogzmq")
rank, size = dist.get_rank(), dist.get_world_size()

def make_input(rank, dtype, count=100_000):
    noise = torch.randn(count, generator=torch.Generator().manual_seed(rank), dtype=torch.float64)
    noise[: count // 2 * (rank == 1)] = 0  # Partly zero, like the gradient of an embedding.
    if dtype.is_floating_point:  # PyTorch's own sum of complex infinities is NaN, so they are left out.
        noise[:3] = torch.tensor([float("nan"), float("-inf"), -0.0])
    return noise.to(dtype) if dtype.is_floating_point else torch.complex(noise, -noise).to(dtype)

def same(a, b):
    return torch.equal(torch.view_as_real(a).nan_to_num() if a.is_complex() else a.nan_to_num(),
                       torch.view_as_real(b).nan_to_num() if b.is_complex() else b.nan_to_num())

for dtype in (torch.float32, torch.float64, torch.bfloat16, torch.float16, torch.complex64):
    accumulation_dtype = torch.float32 if dtype.itemsize == 2 else dtype
    expected = make_input(0, dtype).to(accumulation_dtype)
    for other in range(1, size):
        expected = expected + make_input(other, dtype).to(accumulation_dtype)
    tensor = make_input(rank, dtype)
    dist.all_reduce(tensor)
    assert same(tensor, expected.to(dtype)), dtype
    gathered = [torch.empty_like(tensor) for _ in range(size)]
    dist.all_gather(gathered, make_input(rank, dtype))
    assert all(same(part, make_input(other, dtype)) for other, part in enumerate(gathered)), dtype
    tensor = make_input(rank, dtype)
    dist.broadcast(tensor, 1)
    assert same(tensor, make_input(1, dtype)), dtype
tensor = make_input(9, torch.float32, 2_000_000)
if rank == 0:
    dist.send(tensor, 1)
elif rank == 1:
    received = torch.empty_like(tensor)
    dist.recv(received, 0)
    assert same(received, tensor)
command = [sys.executable, "-m", "frogzmq", "peek", "--once", "--json"]
output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
counters = json.loads(output)["counters"]
saved = counters["bytes_saved"] / counters["chunk_bytes_sent"]
print("SAVED", saved, counters["rejected_chunks"], flush=True)
dist.barrier()
"""


@pytest.mark.soak
@pytest.mark.netns
@pytest.mark.timeout(180)
def test_compression_saves_bytes_and_does_not_change_results() -> None:
    hosts = [{"name": name, "up": "50Mbit", "down": "100Mbit"} for name in "abc"]
    lines: list[str] = []
    with Lab(Layout.model_validate({"hosts": hosts, "delay": "5ms"}), f"compression-{os.getpid()}") as lab:
        command = [sys.executable, "-c", RANK]
        code = run(lab, command, timeout_s=120, on_line=lambda _, line: lines.append(line), declare=True)
    assert code == 0, lines
    saved = [line.split() for line in lines if line.startswith("SAVED")]
    assert len(saved) == 3
    for _, fraction, rejected in saved:
        assert 0.1 < float(fraction) < 0.9
        assert rejected == "0"
