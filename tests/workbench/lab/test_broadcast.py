"""Each machine receives a broadcast only once. In a past regression, up to 76 % of it was duplicates."""

from __future__ import annotations

import json
import os
import sys

import pytest

from frogzmq.workbench.lab.emulator import Emulator
from frogzmq.workbench.lab.lab import Lab
from frogzmq.workbench.lab.layout import Layout
from frogzmq.workbench.lab.run import run

pytestmark = pytest.mark.integration

RANK = """
import json, subprocess, sys, time
import torch, torch.distributed as dist
torch.set_num_threads(1)
dist.init_process_group("frogzmq")
rank, size = dist.get_rank(), int(sys.argv[1])
for iteration in range(int(sys.argv[2])):
    torch.manual_seed(iteration)
    noise = torch.randint(2**31, (size // 4,), dtype=torch.int32)
    tensor = noise * (rank == 0)
    dist.barrier()
    start_time = time.monotonic()
    dist.broadcast(tensor, 0)
    assert torch.equal(tensor, noise)
    elapsed_s = torch.tensor([time.monotonic() - start_time])
    dist.all_reduce(elapsed_s, dist.ReduceOp.MAX)
    if rank == 0:
        print("elapsed", elapsed_s.item(), flush=True)
command = [sys.executable, "-m", "frogzmq", "peek", "--once", "--json"]
snapshot = json.loads(subprocess.run(command, capture_output=True, text=True, check=True).stdout)
print("counters", json.dumps(snapshot["counters"]), flush=True)
dist.barrier()
"""
NUM_HOSTS = 6
WIRE_OVERHEAD = 1.05
"""Headers add 4 % to 1500-byte packets, and acknowledgments of forwarded data add another 1 %."""


def run_broadcasts(
    size: int, iterations: int, rate: str
) -> tuple[list[float], list[dict[str, int]], list[float]]:
    """Run broadcasts in a lab.

    Returns the duration of each broadcast in seconds, each peer's counters, and the bytes that each machine
    received as a multiple of the tensor bytes.
    """
    layout = Layout.model_validate(
        {"hosts": [{"name": f"h{i}", "up": rate, "down": rate} for i in range(NUM_HOSTS)], "delay": "5ms"}
    )
    output: dict[int, list[str]] = {rank: [] for rank in range(NUM_HOSTS)}
    with Lab(layout, f"broadcast-{os.getpid()}") as lab:
        code = run(
            lab,
            [sys.executable, "-c", RANK, str(size), str(iterations)],
            timeout_s=100 + iterations * 30,
            on_line=lambda rank, line: output[rank].append(line),
            declare=True,
        )
        received = [
            link.bytes / size / iterations for link in Emulator(lab.manifest.control_path).stats().down
        ]
    assert code == 0, output
    elapsed_s = [float(line.split()[1]) for line in output[0] if line.startswith("elapsed")]
    counters = [
        json.loads(line.removeprefix("counters "))
        for lines in output.values()
        for line in lines
        if line.startswith("counters")
    ]
    return elapsed_s, counters, received


def duplicate_fraction(counters: list[dict[str, int]]) -> float:
    """Return the fraction of received chunks that were duplicates."""
    return sum(row["duplicates"] for row in counters) / sum(row["chunks_received"] for row in counters)


@pytest.mark.soak
@pytest.mark.netns
@pytest.mark.timeout(180)
def test_each_machine_receives_a_broadcast_once() -> None:
    _, counters, received = run_broadcasts(20_000_000, 1, "50Mbit")
    assert len(counters) == NUM_HOSTS
    assert sum(row["duplicates"] for row in counters) <= 0.02 * sum(
        row["chunks_received"] for row in counters
    )
    assert max(received) < WIRE_OVERHEAD + 0.05, (
        "the margin covers the few hundred KB that starting a job takes"
    )


@pytest.mark.netns
@pytest.mark.exhaustive
@pytest.mark.timeout(600)
def test_large_broadcast_takes_little_longer_than_one_transfer() -> None:
    elapsed_s, counters, received = run_broadcasts(100_000_000, 5, "100Mbit")
    print(
        f"One transfer takes 8.0 s. Broadcast times: {elapsed_s}. Received bytes per tensor byte: {received}."
    )
    assert sum(row["duplicates"] for row in counters) <= 0.02 * sum(
        row["chunks_received"] for row in counters
    )
    assert max(received) < WIRE_OVERHEAD + 0.01
    assert sorted(elapsed_s)[2] < 1.3 * 8.0 * 1.5, "an idle machine takes 1.3 times as long as one transfer"
