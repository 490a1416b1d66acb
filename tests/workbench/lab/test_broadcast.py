"""A broadcast enters each machine once (up to 76 % of what came in were copies)."""

from __future__ import annotations

import json
import os
import sys

import pytest

from frogzmq.workbench.lab.emulator import Emulator
from frogzmq.workbench.lab.lab import Lab
from frogzmq.workbench.lab.layout import Layout
from frogzmq.workbench.lab.run import run

RANK = """
import json, subprocess, sys, time
import torch, torch.distributed as dist
torch.set_num_threads(1)
dist.init_process_group("frogzmq")
rank, size = dist.get_rank(), int(sys.argv[1])
for turn in range(int(sys.argv[2])):
    torch.manual_seed(turn)
    noise = torch.randint(2**31, (size // 4,), dtype=torch.int32)
    tensor = noise * (rank == 0)
    dist.barrier()
    began = time.monotonic()
    dist.broadcast(tensor, 0)
    assert torch.equal(tensor, noise)
    took = torch.tensor([time.monotonic() - began])
    dist.all_reduce(took, dist.ReduceOp.MAX)
    if rank == 0:
        print("took", took.item(), flush=True)
command = [sys.executable, "-m", "frogzmq", "peek", "--once", "--json"]
seen = json.loads(subprocess.run(command, capture_output=True, text=True, check=True).stdout)
print("counters", json.dumps(seen["counters"]), flush=True)
dist.barrier()
"""
HOSTS = 6
WIRE = 1.05
"""Headers of packets of 1500 bytes take 4 %, acknowledgements for what is passed on another percent."""


def spread(size: int, turns: int, rate: str) -> tuple[list[float], list[dict[str, int]], list[float]]:
    """Seconds of each broadcast; what each peer counted; bytes that came in at each host, by the tensors'."""
    layout = Layout.model_validate(
        {"hosts": [{"name": f"h{i}", "up": rate, "down": rate} for i in range(HOSTS)], "delay": "5ms"}
    )
    said: dict[int, list[str]] = {rank: [] for rank in range(HOSTS)}
    with Lab(layout, f"spread-{os.getpid()}") as lab:
        code = run(
            lab,
            [sys.executable, "-c", RANK, str(size), str(turns)],
            timeout_s=100 + turns * 30,
            on_line=lambda rank, line: said[rank].append(line),
            declare=True,
        )
        came = [line.bytes / size / turns for line in Emulator(lab.manifest.control_path).stats().down]
    assert code == 0, said
    took = [float(line.split()[1]) for line in said[0] if line.startswith("took")]
    counters = [
        json.loads(line.removeprefix("counters "))
        for lines in said.values()
        for line in lines
        if line.startswith("counters")
    ]
    return took, counters, came


def copies(counters: list[dict[str, int]]) -> float:
    """Part of all chunks that came in which were there already."""
    return sum(row["duplicates"] for row in counters) / sum(row["chunks_received"] for row in counters)


@pytest.mark.soak
@pytest.mark.netns
@pytest.mark.timeout(180)
def test_every_byte_enters_a_machine_once() -> None:
    _, counters, came = spread(20_000_000, 1, "50Mbit")
    assert len(counters) == HOSTS
    assert sum(row["duplicates"] for row in counters) <= 0.02 * sum(
        row["chunks_received"] for row in counters
    )
    assert max(came) < WIRE + 0.05, "a job's start takes some hundred KB of its own"


@pytest.mark.netns
@pytest.mark.usefixtures("exhaustive")
@pytest.mark.timeout(600)
def test_at_full_size() -> None:
    took, counters, came = spread(100_000_000, 5, "100Mbit")
    print(f"one transfer takes 8.0 s; took {took}, received {came}")
    assert sum(row["duplicates"] for row in counters) <= 0.02 * sum(
        row["chunks_received"] for row in counters
    )
    assert max(came) < WIRE + 0.01
    assert sorted(took)[2] < 1.3 * 8.0 * 1.5, "1.3 on a machine that does nothing else"
