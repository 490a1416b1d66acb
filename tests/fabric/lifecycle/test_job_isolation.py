"""A healthy job is not affected by jobs on the same peer that are misconfigured, exit early or are killed."""

from __future__ import annotations

import faulthandler
import os
import random
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from support.ranks.pool import Pool, Rank
from support.ranks.poolrank import send
from support.running.waiting import wait_until

pytestmark = [pytest.mark.integration, pytest.mark.torch]
CONCURRENT_JOBS = 4
"""The number of faulty jobs that run concurrently. Each has two processes."""
GROUP_TIMEOUT_S = 2.0
DEADLINE_S = 45.0
SIZES = (1, 1000, 100_000)


def healthy_rank(rank: int, size: int, directory: str) -> int:
    """Run all-reduces until the file ``stop`` exists. Every result must be bitwise exact."""
    import torch
    import torch.distributed as dist

    rounds = 0
    while True:
        for count in SIZES:
            inputs = [torch.arange(count, dtype=torch.float32) * (r + 0.1) + rounds for r in range(size)]
            result = inputs[rank].clone()
            dist.all_reduce(result)
            assert torch.equal(result, sum(inputs[1:], start=inputs[0])), f"round {rounds}, {count} elements"
        flag = torch.tensor([float(os.path.exists(f"{directory}/stop"))])
        dist.broadcast(flag, 0)
        rounds += 1
        if flag.item():
            return rounds
        if rank == 0 and rounds == 1:
            Path(f"{directory}/started").touch()


def faulty_rank(rank: int, size: int, seed: int, number: int, store: str) -> None:
    """Run one of the two processes of a job with a random fault. Never returns."""
    import torch
    import torch.distributed as dist

    import frogzmq

    faulthandler.dump_traceback_later(DEADLINE_S - 5)
    job_rng = random.Random(seed)
    rank_rng = random.Random(f"{seed} {number}")
    fault = job_rng.choice(["size", "mode", "killed", "killed", "exits", "ops", "leaves", "twice"])
    if fault == "killed" and (number == 1 or rank_rng.random() < 0.5):
        signal.signal(signal.SIGALRM, signal.SIG_DFL)  # The default action kills the process immediately.
        signal.setitimer(signal.ITIMER_REAL, rank_rng.uniform(0.001, 0.4))
    try:
        dist.init_process_group(
            "frogzmq",
            init_method=f"file://{store}",
            rank=0 if fault == "twice" else number,
            world_size=1 if fault == "size" and number == 0 else 2,
            timeout=timedelta(seconds=GROUP_TIMEOUT_S),
            pg_options=frogzmq.Options(mode="shard" if fault == "mode" and number else "auto"),
        )
        for step in range(20):
            if fault == "exits" and number == step % 2 and rank_rng.random() < 0.3:
                os._exit(1)
            count = job_rng.choice(SIZES) + (fault == "ops" and number)
            dist.all_reduce(torch.ones(count), async_op=fault == "leaves" and number == 1)
    except RuntimeError:
        pass  # These jobs are expected to fail.
    os._exit(0)


def is_torn(store: Path) -> bool:
    """Return whether a writer died in mid-record. torch's FileStore then waits forever for the rest."""
    data = store.read_bytes()
    offset = 0
    fields = 0
    while offset < len(data):  # The file alternates keys and values, each with a length prefix.
        offset += 4 + int.from_bytes(data[offset : offset + 4], sys.byteorder)
        fields += 1
    return offset != len(data) or fields % 2 == 1


def run_faulty_job(machine: str, seed: int, directory: Path) -> None:
    """Start a faulty job, and check that both of its processes exit."""
    job = {
        "file": __file__,
        "name": "faulty_rank",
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
        ranks.append(Rank(directory / "faulty.log"))
        send(ranks[-1].sock, {**job, "args": (seed, number, f"{directory}/store{seed}")})
    try:
        for rank in ranks:
            rank.sock.settimeout(DEADLINE_S)
            assert rank.sock.recv(1) == b"", f"job {seed} did not exit"
    except ConnectionResetError:
        pass
    except TimeoutError:
        assert is_torn(directory / f"store{seed}"), f"job {seed} hangs:\n{ranks[0].log.read_text()[-4000:]}"
        print(f"job {seed} hangs in torch's FileStore")
    finally:
        for rank in ranks:
            rank.kill()


def run_scenario(pool: Pool, directory: Path, num_processes: int) -> None:
    machine = os.fspath(pool.machine(0))
    peer = pool.fleet.peers[0]
    with ThreadPoolExecutor(CONCURRENT_JOBS + 1) as executor:
        healthy = executor.submit(pool.run, healthy_rank, [0, 0], os.fspath(directory), deadline_s=1200.0)
        try:
            wait_until(lambda: (directory / "started").exists() or healthy.done(), "the healthy job to start")
            assert not healthy.done(), healthy.result()
            before = peer.peek()
            faulty = [
                executor.submit(run_faulty_job, machine, seed, directory)
                for seed in range(num_processes // 2)
            ]
            for each in faulty:
                each.result()
        finally:
            (directory / "stop").touch()
        rounds = healthy.result()
    after: dict[str, Any] = peer.wait_for(lambda now: not now["groups"] and len(now["processes"]) <= 3)
    print(f"{num_processes} faulty processes ran during {rounds[0]} rounds")
    assert rounds[0] == rounds[1] > 1
    assert after["counters"]["internal_errors"] == 0, peer.text()[-4000:]
    assert "Traceback" not in peer.text()
    assert after["plane"]["ops"] == 0
    assert after["process"]["descriptors"] <= before["process"]["descriptors"]


@pytest.mark.table("stress")
def test_job_survives_a_hundred_faulty_processes(own_pool: Pool, tmp_path: Path) -> None:
    run_scenario(own_pool, tmp_path, 100)


@pytest.mark.soak
@pytest.mark.timeout(1500)
def test_job_survives_a_thousand_faulty_processes(own_pool: Pool, tmp_path: Path) -> None:
    run_scenario(own_pool, tmp_path, 1000)
