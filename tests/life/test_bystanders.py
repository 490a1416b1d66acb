"""A job that does everything right, on a peer where others start wrongly, end early and are killed."""

from __future__ import annotations

import faulthandler
import os
import random
import signal
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from support.pool import Pool, Rank
from support.poolrank import send

pytestmark = pytest.mark.torch
AT_ONCE = 4
"""Jobs that go wrong at the same time, of two processes each."""
PATIENCE_S = 2.0
DEADLINE_S = 45.0
SIZES = (1, 1000, 100_000)


def steady(rank: int, size: int, folder: str) -> int:
    """Add numbers up until the file ``stop`` is there; every result must be right to the last bit."""
    import torch
    import torch.distributed as dist

    rounds = 0
    while True:
        for count in SIZES:
            numbers = [torch.arange(count, dtype=torch.float32) * (r + 0.1) + rounds for r in range(size)]
            mine = numbers[rank].clone()
            dist.all_reduce(mine)
            assert torch.equal(mine, sum(numbers[1:], start=numbers[0])), f"round {rounds}, {count} numbers"
        flag = torch.tensor([float(os.path.exists(f"{folder}/stop"))])
        dist.broadcast(flag, 0)
        rounds += 1
        if flag.item():
            return rounds
        if rank == 0 and rounds == 1:
            Path(f"{folder}/began").touch()


def go_wrong(rank: int, size: int, seed: int, number: int, store: str) -> None:
    """One of two processes of a job in which something is wrong; never returns."""
    import torch
    import torch.distributed as dist

    import frogzmq

    faulthandler.dump_traceback_later(DEADLINE_S - 5)
    job = random.Random(seed)
    mine = random.Random(f"{seed} {number}")
    what = job.choice(["size", "mode", "killed", "killed", "exits", "ops", "leaves", "twice"])
    if what == "killed" and (number == 1 or mine.random() < 0.5):
        signal.signal(signal.SIGALRM, signal.SIG_DFL)  # which ends it at once, whatever it is at
        signal.setitimer(signal.ITIMER_REAL, mine.uniform(0.001, 0.4))
    try:
        dist.init_process_group(
            "frogzmq",
            init_method=f"file://{store}",
            rank=0 if what == "twice" else number,
            world_size=1 if what == "size" and number == 0 else 2,
            timeout=timedelta(seconds=PATIENCE_S),
            pg_options=frogzmq.Options(mode="shard" if what == "mode" and number else "auto"),
        )
        for turn in range(20):
            if what == "exits" and number == turn % 2 and mine.random() < 0.3:
                os._exit(1)
            count = job.choice(SIZES) + (what == "ops" and number)
            dist.all_reduce(torch.ones(count), async_op=what == "leaves" and number == 1)
    except RuntimeError:
        pass  # that is what they are for
    os._exit(0)


def is_torn(store: Path) -> bool:
    """Whether a writer ended within a record. torch's FileStore waits for the rest without a deadline."""
    data = store.read_bytes()
    at = 0
    fields = 0
    while at < len(data):  # keys and values, each behind its length
        at += 4 + int.from_bytes(data[at : at + 4], sys.byteorder)
        fields += 1
    return at != len(data) or fields % 2 == 1


def a_wrong_job(machine: str, seed: int, folder: Path) -> None:
    """Start it and see both its processes end."""
    job = {
        "file": __file__,
        "name": "go_wrong",
        "size": 2,
        "url": "",
        "backend": "",
        "options": None,
        "timeout_s": 0.0,
        "rank": 0,
        "machine": machine,
    }
    ranks = []
    for number in range(2):
        ranks.append(Rank(folder / "wrong.log"))
        send(ranks[-1].sock, {**job, "args": (seed, number, f"{folder}/store{seed}")})
    try:
        for rank in ranks:
            rank.sock.settimeout(DEADLINE_S)
            assert rank.sock.recv(1) == b"", f"job {seed} went on"
    except ConnectionResetError:
        pass
    except TimeoutError:
        assert is_torn(folder / f"store{seed}"), f"job {seed} hangs:\n{ranks[0].log.read_text()[-4000:]}"
        print(f"job {seed} hangs in torch's FileStore")
    finally:
        for rank in ranks:
            rank.kill()


def play(pool: Pool, folder: Path, jobs: int) -> None:
    machine = os.fspath(pool.machine(0))
    peer = pool.fleet.peers[0]
    with ThreadPoolExecutor(AT_ONCE + 1) as apart:
        well = apart.submit(pool.run, steady, [0, 0], os.fspath(folder), deadline_s=1200.0)
        try:
            until = time.monotonic() + 60
            while not (folder / "began").exists():
                assert not well.done(), well.result()
                assert time.monotonic() < until
                time.sleep(0.01)
            before = peer.peek()
            todo = [apart.submit(a_wrong_job, machine, seed, folder) for seed in range(jobs // 2)]
            for each in todo:
                each.result()
        finally:
            (folder / "stop").touch()
        rounds = well.result()
    after: dict[str, Any] = peer.wait_for(lambda now: not now["groups"] and len(now["processes"]) <= 3)
    print(f"{jobs} processes went wrong during {rounds[0]} rounds")
    assert rounds[0] == rounds[1] > 1
    assert after["counters"]["internal_errors"] == 0, peer.text()[-4000:]
    assert "Traceback" not in peer.text()
    assert after["plane"]["ops"] == 0
    assert after["process"]["descriptors"] <= before["process"]["descriptors"]


def test_a_job_goes_on_while_a_hundred_processes_go_wrong(own_pool: Pool, tmp_path: Path) -> None:
    play(own_pool, tmp_path, 100)


@pytest.mark.soak
@pytest.mark.timeout(1500)
def test_a_job_goes_on_while_a_thousand_processes_go_wrong(own_pool: Pool, tmp_path: Path) -> None:
    play(own_pool, tmp_path, 1000)
