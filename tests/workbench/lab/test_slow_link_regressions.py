"""Known failures on slow links, reproduced at full size. These take minutes and need ``--exhaustive``."""

from __future__ import annotations

import os
import sys

import pytest

from frogzmq.workbench.lab.lab import Lab
from frogzmq.workbench.lab.layout import Layout
from frogzmq.workbench.lab.run import run

pytestmark = [
    pytest.mark.integration,
    pytest.mark.netns,
    pytest.mark.timeout(400),
    pytest.mark.exhaustive,
]

PRELUDE = """
import os, signal, sys, threading, time
from datetime import timedelta
import torch, torch.distributed as dist
torch.set_num_threads(1)
dist.init_process_group("frogzmq", timeout=timedelta(seconds=1800))
rank = dist.get_rank()
"""
SIGNAL_DURING_ALL_REDUCE = """
def signal_self(signum):
    print("ended", time.monotonic(), flush=True)
    os.kill(os.getpid(), signum)
tensor = torch.randn(int(sys.argv[2]) // 4)  # Zeros would be compressed, and arrive before the signal.
dist.barrier()
if rank == 1:
    threading.Timer(5, signal_self, [getattr(signal, sys.argv[1])]).start()
try:
    dist.all_reduce(tensor)
except RuntimeError as error:
    print("failed", time.monotonic(), error, flush=True)
"""
SOURCE_EXITS_IMMEDIATELY = """
tensor = torch.zeros(300_000_000, dtype=torch.uint8)
if rank == 0:
    tensor.random_(generator=torch.Generator().manual_seed(1))
    dist.broadcast(tensor, 0)
else:
    work = dist.broadcast(tensor, 0, async_op=True)
    time.sleep(20)
    work.wait()
    assert torch.equal(tensor, torch.empty_like(tensor).random_(generator=torch.Generator().manual_seed(1)))
dist.destroy_process_group()
print("left", flush=True)
"""


def run_in_lab(rate: str, script: str, *args: str) -> tuple[int, dict[int, list[str]]]:
    """Run a script on three machines with links of ``rate``. Return the exit code and each rank's output."""
    output: dict[int, list[str]] = {rank: [] for rank in range(3)}
    hosts = [{"name": name, "up": rate, "down": rate} for name in "abc"]
    with Lab(Layout.model_validate({"hosts": hosts, "delay": "5ms"}), f"case-{os.getpid()}") as lab:
        command = [sys.executable, "-c", PRELUDE + script, *args]
        code = run(lab, command, timeout_s=300, on_line=lambda rank, line: output[rank].append(line))
    return code, output


@pytest.mark.parametrize(
    ("signal_name", "size", "rate", "expected_text"),
    # Data that a rank has handed to its peer outlives the rank, so the tensor must exceed two segments.
    [("SIGKILL", 500_000_000, "100Mbit", "rank 1"), ("SIGINT", 500_000_000, "50Mbit", "interrupted")],
    ids=["killed", "interrupted"],
)
def test_survivors_detect_a_failure_during_a_long_operation_within_ten_seconds(
    monkeypatch: pytest.MonkeyPatch, signal_name: str, size: int, rate: str, expected_text: str
) -> None:
    monkeypatch.setattr("frogzmq.workbench.lab.run.TERMINATE_GRACE_S", 15.0)
    _, output = run_in_lab(rate, SIGNAL_DURING_ALL_REDUCE, signal_name, str(size))
    signal_time = next(float(line.split()[1]) for line in output[1] if line.startswith("ended"))
    for rank in (0, 2):
        line = next(line for line in output[rank] if line.startswith("failed"))
        assert "rank 1" in line
        assert expected_text in line
        assert float(line.split()[1]) - signal_time < 10


def test_broadcast_arrives_although_its_source_exits_immediately() -> None:
    code, output = run_in_lab("50Mbit", SOURCE_EXITS_IMMEDIATELY)
    assert code == 0, output
    for lines in output.values():
        assert [line for line in lines if "hostname of the client socket" not in line] == ["left"]
