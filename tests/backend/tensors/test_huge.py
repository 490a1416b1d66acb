"""Tensors larger than the arena, up to more than 4 GiB, are transferred correctly and in bounded memory."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
import time
from pathlib import Path

import psutil
import pytest

pytestmark = [pytest.mark.integration, pytest.mark.torch, pytest.mark.slow, pytest.mark.timeout(900)]
ROOT = Path(__file__).resolve().parents[3]
GIB = 1 << 30

RANK_SCRIPT = """
import os, sys, torch, torch.distributed as dist
collective, count, rank = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
torch.set_num_threads(1)
dist.init_process_group("frogzmq", init_method=f"file://{sys.argv[4]}", rank=rank, world_size=2)
dtype = torch.uint8 if collective == "broadcast" else torch.float32
near_boundary = {i for boundary in (0, 1 << 31, 1 << 32, count) for i in range(boundary - 2, boundary + 2)}
indices = sorted(index for index in near_boundary if 0 <= index < count)
tensor = torch.zeros(count, dtype=dtype)
if collective == "broadcast":
    if rank == 0:
        for n, index in enumerate(indices):
            tensor[index] = n + 1
    dist.broadcast(tensor, 0)
else:
    for n, index in enumerate(indices):
        tensor[index] = (n + 1) * (rank + 1)
    dist.all_reduce(tensor)
factor = 1 if collective == "broadcast" else 3
assert [int(tensor[index]) for index in indices] == [factor * (n + 1) for n in range(len(indices))]
parts = tensor.split(1 << 28)
assert sum(int(torch.count_nonzero(part)) for part in parts) == len(indices)
dist.destroy_process_group()
print("correct")
"""


class MemoryMonitor(threading.Thread):
    """Records the lowest amount of available system memory."""

    def __init__(self) -> None:
        super().__init__(daemon=True)
        self.before = self.lowest = psutil.virtual_memory().available
        self.stopped = False

    def run(self) -> None:
        while not self.stopped:
            self.lowest = min(self.lowest, psutil.virtual_memory().available)
            time.sleep(0.05)


def run(directory: Path, collective: str, count: int, arena: str) -> int:
    """Run the collective on two ranks with separate peers. Return their combined peak memory in bytes."""
    (directory / "rank.py").write_text(RANK_SCRIPT)
    (directory / "peer.toml").write_text(f"arena_bytes = '{arena}'\n")
    monitor = MemoryMonitor()
    monitor.start()
    ranks = []
    for rank in range(2):
        runtime_dir = directory / f"r{rank}"
        runtime_dir.mkdir(mode=0o700)
        env = {name: text for name, text in os.environ.items() if not name.startswith("FROGZMQ_")}
        env |= {
            "FROGZMQ_RUNTIME_DIR": os.fspath(runtime_dir),
            "FROGZMQ_CONFIG": os.fspath(directory / "peer.toml"),
            "PYTHONPATH": os.fspath(ROOT),
            "OMP_NUM_THREADS": "1",
        }
        command = [sys.executable, os.fspath(directory / "rank.py"), collective, str(count), str(rank)]
        ranks.append(
            subprocess.Popen(
                [*command, os.fspath(directory / "store")],
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
                env=env,
            )
        )
    try:
        outputs = [rank.communicate(timeout=800)[0] for rank in ranks]
    finally:
        for rank in ranks:
            rank.kill()
        monitor.stopped = True
    assert [text.splitlines()[-1:] for text in outputs] == [["correct"]] * 2, outputs
    return monitor.before - monitor.lowest


@pytest.mark.table("stress")
def test_broadcast_of_a_tensor_larger_than_the_arena(tmp_path: Path) -> None:
    assert run(tmp_path, "broadcast", 300 << 20, "300MiB") < 3 * GIB


@pytest.mark.exhaustive
@pytest.mark.parametrize("count", [(1 << 31) - 1, 1 << 31, (1 << 31) + 1, (1 << 32) + 5])
def test_broadcast_around_2_and_4_gib(tmp_path: Path, count: int) -> None:
    if psutil.virtual_memory().available < 16 * GIB:
        pytest.skip("needs 16 GiB of memory")
    used = run(tmp_path, "broadcast", count, "1GiB")
    print(f"{count} bytes: {used / GIB:.1f} GiB in total")
    assert used < 14e9


@pytest.mark.exhaustive
def test_all_reduce_of_more_than_2_gib(tmp_path: Path) -> None:
    if psutil.virtual_memory().available < 16 * GIB:
        pytest.skip("needs 16 GiB of memory")
    used = run(tmp_path, "all_reduce", (1 << 29) + 1, "1GiB")
    print(f"2**31 + 4 bytes: {used / GIB:.1f} GiB in total")
    assert used < 14e9
