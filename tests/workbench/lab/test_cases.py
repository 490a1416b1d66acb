"""What people met on slow lines, at the size at which they met it: minutes of transfer, if asked for."""

from __future__ import annotations

import os
import sys

import pytest

from frogzmq.workbench.lab.lab import Lab
from frogzmq.workbench.lab.layout import Layout
from frogzmq.workbench.lab.run import run

pytestmark = [pytest.mark.netns, pytest.mark.timeout(400), pytest.mark.usefixtures("exhaustive")]

HEAD = """
import os, signal, sys, threading, time
from datetime import timedelta
import torch, torch.distributed as dist
torch.set_num_threads(1)
dist.init_process_group("frogzmq", timeout=timedelta(seconds=1800))
rank = dist.get_rank()
"""
ENDED_IN_AN_OP = """
def end(number):
    print("ended", time.monotonic(), flush=True)
    os.kill(os.getpid(), number)
tensor = torch.zeros(int(sys.argv[2]) // 4)
dist.barrier()
if rank == 1:
    threading.Timer(5, end, [getattr(signal, sys.argv[1])]).start()
try:
    dist.all_reduce(tensor)
except RuntimeError as error:
    print("failed", time.monotonic(), error, flush=True)
"""
LEFT_AT_ONCE = """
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


def on_lines_of(rate: str, script: str, *words: str) -> tuple[int, dict[int, list[str]]]:
    """Exit code and what each rank printed, of three machines."""
    said: dict[int, list[str]] = {rank: [] for rank in range(3)}
    hosts = [{"name": name, "up": rate, "down": rate} for name in "abc"]
    with Lab(Layout.model_validate({"hosts": hosts, "delay": "5ms"}), f"case-{os.getpid()}") as lab:
        command = [sys.executable, "-c", HEAD + script, *words]
        code = run(lab, command, timeout_s=300, on_line=lambda rank, line: said[rank].append(line))
    return code, said


@pytest.mark.parametrize(
    ("how", "size", "rate", "word"),
    # What a rank has handed over outlives it, so it has to be more than two segments.
    [("SIGKILL", 500_000_000, "100Mbit", "rank 1"), ("SIGINT", 500_000_000, "50Mbit", "interrupted")],
    ids=["c017 killed", "c021 interrupted"],
)
def test_survivors_of_a_long_op_hear_of_it_in_ten_seconds(
    monkeypatch: pytest.MonkeyPatch, how: str, size: int, rate: str, word: str
) -> None:
    monkeypatch.setattr("frogzmq.workbench.lab.run.TERMINATE_GRACE_S", 15.0)
    _, said = on_lines_of(rate, ENDED_IN_AN_OP, how, str(size))
    ended = next(float(line.split()[1]) for line in said[1] if line.startswith("ended"))
    for rank in (0, 2):
        line = next(line for line in said[rank] if line.startswith("failed"))
        assert "rank 1" in line
        assert word in line
        assert float(line.split()[1]) - ended < 10


def test_a_source_leaves_at_once_and_its_broadcast_arrives() -> None:
    code, said = on_lines_of("50Mbit", LEFT_AT_ONCE)
    assert code == 0, said
    for lines in said.values():
        assert [line for line in lines if "hostname of the client socket" not in line] == ["left"]
