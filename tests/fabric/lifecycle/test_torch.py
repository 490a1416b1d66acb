"""Lifecycle cases that need real torch ranks: duplicate ranks, errors in ``try/finally``, forked workers."""

from __future__ import annotations

import re
import time
from collections.abc import Callable
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from support.ranks.numpy_ranks import repeated
from support.ranks.spawned import Ranks

pytestmark = [pytest.mark.integration, pytest.mark.torch, pytest.mark.linux]
Machines = Callable[[int], list[Path]]


def claim(rank: int, size: int, url: str) -> dict[str, object]:
    # Wait until all processes have imported torch, so that import time does not count against the timeouts.
    directory = os.path.dirname(url.removeprefix("file://"))  # noqa: F821
    open(f"{directory}/here.{os.getpid()}", "w").close()  # noqa: F821
    while sum(name.startswith("here.") for name in os.listdir(directory)) < size:  # noqa: F821
        time.sleep(0.02)
    started_at = time.monotonic()
    try:
        dist.init_process_group(
            "frogzmq",
            init_method=url,
            rank=rank,
            world_size=size,
            timeout=timedelta(seconds=7),  # noqa: F821
        )
    except dist.DistBackendError as error:
        return {
            "rank": rank,
            "pid": os.getpid(),  # noqa: F821
            "error": type(error).__name__,
            "text": str(error),
            "waited_s": time.monotonic() - started_at,
        }
    return {}


@repeated(20)
def test_two_processes_claim_the_same_rank(tmp_path: Path, machines: Machines, run: int) -> None:
    url = f"file://{tmp_path}/claims"
    with Ranks(tmp_path) as ranks:
        ranks.start(claim, 4, machines(2), url, url="none", numbers=[0, 1, 0, 1])
        done = ranks.finish(90)
    results = [rank.value for rank in done]
    assert all(results), [rank.stderr for rank in done]
    refused = [value for value in results if value["error"] == "DuplicateIdentity"]
    timed_out = {
        value["rank"]: (value, rank)
        for value, rank in zip(results, done, strict=True)
        if value not in refused
    }
    assert sorted(value["rank"] for value in refused) == sorted(timed_out) == [0, 1]
    for value in refused:
        first = timed_out[value["rank"]][0]
        assert f"belongs to process {first['pid']} on machine" in value["text"]
    for value, rank in timed_out.values():
        assert value["error"] == "DeadlineExceeded"
        assert "missing ranks 2, 3" in value["text"]
        assert "waiting for ranks 2, 3" in rank.stderr
        assert value["waited_s"] > 6


def raise_before_finally(rank: int, size: int) -> None:
    t = torch.ones(3)
    dist.all_reduce(t)
    try:
        if rank == size - 1:
            raise ValueError("label 7 of batch 5 is out of range")
        dist.all_reduce(t)
    finally:
        dist.destroy_process_group()


@repeated(20)
def test_error_that_passes_through_finally_reaches_the_other_ranks(
    tmp_path: Path, machines: Machines, run: int, pytestconfig: pytest.Config
) -> None:
    size = 4 if pytestconfig.getoption("--repeats") else 2
    with Ranks(tmp_path) as ranks:
        ranks.start(raise_before_finally, size, machines(2), timeout_s=1800)
        done = ranks.finish(60)
    for rank in done:
        assert rank.code == 1, rank.stderr
        assert re.search("ValueError: “?label 7 of batch 5 is out of range", rank.stderr)
    for rank in done[:-1]:
        assert f"RankLost: rank {size - 1}" in rank.stderr


def load_with_workers(rank: int, size: int, epochs: int) -> tuple[int, list[str]]:
    import threading

    from torch.utils.data import DataLoader

    dist.all_reduce(torch.ones(1))
    child = os.fork()  # noqa: F821
    if child == 0:
        code = 4
        try:
            dist.all_reduce(torch.ones(1))
        except RuntimeError as error:
            code = 0 if "fork" in str(error) else 3
        sys.exit(code)  # noqa: F821  # exit handlers run in the child too
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0  # noqa: F821
    loader = DataLoader(
        torch.arange(16.0),
        batch_size=2,
        num_workers=4,
        multiprocessing_context="fork",
        persistent_workers=True,
    )
    batches = 0
    for _ in range(epochs):
        for batch in loader:
            t = batch + rank
            dist.all_reduce(t)
            assert torch.equal(t, batch * size + sum(range(size)))
            batches += 1
    t = torch.ones(100_000)
    dist.all_reduce(t)
    assert (t == size).all()
    dist.destroy_process_group()  # The workers are still running.
    threads = [thread for thread in threading.enumerate() if thread.name.startswith("frogzmq")]
    for thread in threads:
        thread.join(30)
    return batches, [thread.name for thread in threads if thread.is_alive()]


@repeated(30)
def test_forked_data_loader_workers_do_not_disturb_the_group(
    tmp_path: Path, machines: Machines, run: int
) -> None:
    with Ranks(tmp_path) as ranks:
        env = {"TORCHELASTIC_RUN_ID": "none"}  # Makes the ranks monitor their launcher, as under torchrun.
        ranks.start(load_with_workers, 2, machines(2), 3, env=env)
        done = ranks.finish(90)
    for rank in done:
        assert rank.code == 0, rank.stderr
        batches, threads = rank.value
        assert batches == 24
        assert threads == [], "the workers keep these threads from exiting"
