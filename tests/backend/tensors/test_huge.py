"""Beyond 2 and 4 GiB, with peers that may use 1 GiB: right to the last byte, in bounded memory."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
import time
from pathlib import Path

import psutil
import pytest

pytestmark = [pytest.mark.torch, pytest.mark.slow, pytest.mark.timeout(900)]
ROOT = Path(__file__).resolve().parents[3]
GIB = 1 << 30

RANK = """
import os, sys, torch, torch.distributed as dist
what, count, rank = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
torch.set_num_threads(1)
dist.init_process_group("frogzmq", init_method=f"file://{sys.argv[4]}", rank=rank, world_size=2)
dtype = torch.uint8 if what == "broadcast" else torch.float32
near = {m for border in (0, 1 << 31, 1 << 32, count) for m in range(border - 2, border + 2)}
marks = sorted(mark for mark in near if 0 <= mark < count)
tensor = torch.zeros(count, dtype=dtype)
if what == "broadcast":
    if rank == 0:
        for n, mark in enumerate(marks):
            tensor[mark] = n + 1
    dist.broadcast(tensor, 0)
else:
    for n, mark in enumerate(marks):
        tensor[mark] = (n + 1) * (rank + 1)
    dist.all_reduce(tensor)
times = 1 if what == "broadcast" else 3
assert [int(tensor[mark]) for mark in marks] == [times * (n + 1) for n in range(len(marks))]
parts = tensor.split(1 << 28)
assert sum(int(torch.count_nonzero(part)) for part in parts) == len(marks)
dist.destroy_process_group()
print("right")
"""


class Lowest(threading.Thread):
    """Watches how little memory the machine had left."""

    def __init__(self) -> None:
        super().__init__(daemon=True)
        self.before = self.lowest = psutil.virtual_memory().available
        self.ended = False

    def run(self) -> None:
        while not self.ended:
            self.lowest = min(self.lowest, psutil.virtual_memory().available)
            time.sleep(0.05)


def run(folder: Path, what: str, count: int, arena: str) -> int:
    """Two ranks, each with a peer of its own; the most memory that all of them took together."""
    (folder / "rank.py").write_text(RANK)
    (folder / "peer.toml").write_text(f"arena_bytes = '{arena}'\n")
    watch = Lowest()
    watch.start()
    ranks = []
    for rank in range(2):
        directory = folder / f"r{rank}"
        directory.mkdir(mode=0o700)
        env = {name: text for name, text in os.environ.items() if not name.startswith("FROGZMQ_")}
        env |= {
            "FROGZMQ_RUNTIME_DIR": os.fspath(directory),
            "FROGZMQ_CONFIG": os.fspath(folder / "peer.toml"),
            "PYTHONPATH": os.fspath(ROOT),
            "OMP_NUM_THREADS": "1",
        }
        command = [sys.executable, os.fspath(folder / "rank.py"), what, str(count), str(rank)]
        ranks.append(
            subprocess.Popen(
                [*command, os.fspath(folder / "store")],
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
                env=env,
            )
        )
    try:
        texts = [rank.communicate(timeout=800)[0] for rank in ranks]
    finally:
        for rank in ranks:
            rank.kill()
        watch.ended = True
    assert [text.splitlines()[-1:] for text in texts] == [["right"]] * 2, texts
    return watch.before - watch.lowest


def test_a_tensor_larger_than_the_arena(tmp_path: Path) -> None:
    assert run(tmp_path, "broadcast", 300 << 20, "300MiB") < 3 * GIB


@pytest.mark.usefixtures("exhaustive")
@pytest.mark.parametrize("count", [(1 << 31) - 1, 1 << 31, (1 << 31) + 1, (1 << 32) + 5])
def test_broadcast_around_2_and_4_gib(tmp_path: Path, count: int) -> None:
    if psutil.virtual_memory().available < 16 * GIB:
        pytest.skip("needs 16 GiB of memory")
    used = run(tmp_path, "broadcast", count, "1GiB")
    print(f"{count} bytes: {used / GIB:.1f} GiB in all")
    assert used < 14e9


@pytest.mark.usefixtures("exhaustive")
def test_all_reduce_of_more_than_2_gib(tmp_path: Path) -> None:
    if psutil.virtual_memory().available < 16 * GIB:
        pytest.skip("needs 16 GiB of memory")
    used = run(tmp_path, "all_reduce", (1 << 29) + 1, "1GiB")
    print(f"2**31 + 4 bytes: {used / GIB:.1f} GiB in all")
    assert used < 14e9
