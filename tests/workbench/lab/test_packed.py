"""Over thin lines floats travel packed, and come out with every bit."""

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

def given(rank, dtype, count=100_000):
    noise = torch.randn(count, generator=torch.Generator().manual_seed(rank), dtype=torch.float64)
    noise[: count // 2 * (rank == 1)] = 0  # as the gradient of an embedding
    if dtype.is_floating_point:  # torch's own sum of complex infinities is not a number
        noise[:3] = torch.tensor([float("nan"), float("-inf"), -0.0])
    return noise.to(dtype) if dtype.is_floating_point else torch.complex(noise, -noise).to(dtype)

def same(a, b):
    return torch.equal(torch.view_as_real(a).nan_to_num() if a.is_complex() else a.nan_to_num(),
                       torch.view_as_real(b).nan_to_num() if b.is_complex() else b.nan_to_num())

for dtype in (torch.float32, torch.float64, torch.bfloat16, torch.float16, torch.complex64):
    wide = torch.float32 if dtype.itemsize == 2 else dtype
    want = given(0, dtype).to(wide)
    for other in range(1, size):
        want = want + given(other, dtype).to(wide)
    tensor = given(rank, dtype)
    dist.all_reduce(tensor)
    assert same(tensor, want.to(dtype)), dtype
    everything = [torch.empty_like(tensor) for _ in range(size)]
    dist.all_gather(everything, given(rank, dtype))
    assert all(same(one, given(other, dtype)) for other, one in enumerate(everything)), dtype
    tensor = given(rank, dtype)
    dist.broadcast(tensor, 1)
    assert same(tensor, given(1, dtype)), dtype
tensor = given(9, torch.float32, 2_000_000)
if rank == 0:
    dist.send(tensor, 1)
elif rank == 1:
    got = torch.empty_like(tensor)
    dist.recv(got, 0)
    assert same(got, tensor)
command = [sys.executable, "-m", "frogzmq", "peek", "--once", "--json"]
seen = json.loads(subprocess.run(command, capture_output=True, text=True, check=True).stdout)["counters"]
print("SAVED", seen["bytes_saved"] / seen["chunk_bytes_sent"], seen["rejected_chunks"], flush=True)
dist.barrier()
"""


@pytest.mark.soak
@pytest.mark.netns
@pytest.mark.timeout(180)
def test_floats_travel_in_fewer_bytes_and_keep_every_bit() -> None:
    hosts = [{"name": name, "up": "50Mbit", "down": "100Mbit"} for name in "abc"]
    lines: list[str] = []
    with Lab(Layout.model_validate({"hosts": hosts, "delay": "5ms"}), f"packed-{os.getpid()}") as lab:
        command = [sys.executable, "-c", RANK]
        code = run(lab, command, timeout_s=120, on_line=lambda _, line: lines.append(line), declare=True)
    assert code == 0, lines
    saved = [line.split() for line in lines if line.startswith("SAVED")]
    assert len(saved) == 3
    for _, part, rejected in saved:
        assert 0.1 < float(part) < 0.9
        assert rejected == "0"
