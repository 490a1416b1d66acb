"""``Work`` handles and futures, and DDP, which depends on them."""

from __future__ import annotations

import threading
import time
import weakref
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from support.ranks.spawned import run_ranks
from support.running.waiting import DEADLINE_S, wait_until

import frogzmq
from frogzmq.backend.work import FutureCompleter

pytestmark = pytest.mark.torch
Machines = Callable[[int], list[Path]]


def check_work_handles(rank: int, size: int) -> None:
    import threading

    # wait() can be called repeatedly and from another thread. The result and the future hold the output.
    t = torch.ones(70_000) * (rank + 1)
    work = dist.all_reduce(t, async_op=True)
    assert work.wait()
    assert work.wait(timedelta(seconds=5))
    thread = threading.Thread(target=work.wait)
    thread.start()
    thread.join()
    assert work.is_completed()
    assert work.is_success()
    assert work.exception() is None
    assert work.result()[0] is t
    future = work.get_future()
    assert future is work.get_future()
    assert future.wait()[0] is t
    # Each callback runs exactly once, for every kind of collective.
    b = torch.ones(2)
    outs = [torch.zeros(1) for _ in range(size)]
    flat = torch.zeros(size)
    callback_results = []
    works = [
        dist.all_reduce(torch.ones(3), async_op=True),
        dist.broadcast(b, 0, async_op=True),
        dist.all_gather(outs, torch.ones(1), async_op=True),
        dist.all_gather_into_tensor(flat, torch.ones(1), async_op=True),
        dist.reduce(torch.ones(1), 0, async_op=True),
        dist.barrier(async_op=True),
    ]
    futures = [
        w.get_future().then(lambda f, i=i: callback_results.append((i, len(f.value()))))
        for i, w in enumerate(works)
    ]
    for future in futures:
        future.wait()
    assert sorted(callback_results) == [(0, 1), (1, 1), (2, size), (3, 1), (4, 1), (5, 0)], callback_results
    assert works[1].source_rank() == 0

    # A callback may wait for another collective, as PowerSGD's does.
    def nested(f):
        out = dist.all_reduce(torch.ones(1), async_op=True).get_future().wait()[0]
        return out.item()

    assert dist.all_reduce(torch.ones(1), async_op=True).get_future().then(nested).wait() == size
    # Many operations can be in flight and can be waited for in reverse order.
    ts = [torch.full((10,), float(i)) for i in range(200)]
    works = [dist.all_reduce(t, async_op=True) for t in ts]
    for work in reversed(works):
        work.wait()
    assert all((t == i * size).all() for i, t in enumerate(ts))
    # Polling is_completed() is enough to complete an operation.
    work = dist.all_reduce(torch.ones(1), async_op=True)
    deadline = time.monotonic() + 60
    while not work.is_completed():
        assert time.monotonic() < deadline
        time.sleep(0.001)
    assert dist.group.WORLD._get_sequence_number_for_group() > 200
    dist.barrier()
    dist.destroy_process_group()
    assert work.wait()
    threads = [x.name for x in threading.enumerate() if x.name.startswith("frogzmq")]
    assert threads == []


def late_rank(rank: int, size: int) -> list[str]:
    group = dist.new_group(timeout=timedelta(hours=1))
    store = dist.distributed_c10d._get_default_store()
    texts = []
    if rank == 0:
        group.set_timeout(timedelta(seconds=1.5))
        t = torch.ones(4)
        work = dist.all_reduce(t, async_op=True)
        try:
            work.wait(timedelta(milliseconds=50))
        except dist.DistBackendError as error:
            texts.append(f"{type(error).__name__} {error}")
        work = dist.all_reduce(torch.ones(4), group=group, async_op=True)
        future = work.get_future()
        try:
            future.wait()
        except RuntimeError as error:
            texts.append(f"{type(error).__name__} {error}")
        try:
            work.wait()
        except frogzmq.DeadlineExceeded as error:
            texts.append(f"{type(error).__name__} {error}")
        store.set("timed out", "1")
        assert not work.is_success()
        assert isinstance(work.exception(), dist.DistBackendError)
    else:
        store.wait(["timed out"])
        dist.all_reduce(torch.ones(4))
        try:
            # Rank 0 contributed to the first operation before it timed out, so only the second must fail.
            for _ in range(2):
                dist.all_reduce(torch.ones(4), group=group)
        except dist.DistBackendError as error:
            texts.append(f"{type(error).__name__} {error}")
    return texts


def train(rank: int, size: int, cases: list) -> list:
    from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
    from torch.nn.parallel import DistributedDataParallel as DDP

    results = []
    gloo = dist.new_group(backend="gloo")
    for case in cases:
        final_parameters = []
        for group in (gloo, dist.group.WORLD):
            torch.manual_seed(7)
            model = torch.nn.Sequential(
                torch.nn.Linear(20, 300), torch.nn.BatchNorm1d(300), torch.nn.Linear(300, 3)
            )
            ddp = DDP(
                model,
                process_group=group,
                bucket_cap_mb=0.01,
                gradient_as_bucket_view=case == "view",
                find_unused_parameters=case == "unused",
            )
            if case == "fp16":
                ddp.register_comm_hook(group, default_hooks.fp16_compress_hook)
            if case == "powersgd":
                state = powerSGD_hook.PowerSGDState(group, matrix_approximation_rank=1, start_powerSGD_iter=2)
                ddp.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
            optimizer = torch.optim.SGD(ddp.parameters(), lr=0.1)
            data = torch.Generator().manual_seed(rank)
            for _ in range(4):
                loss = ddp(torch.randn(8, 20, generator=data)).square().mean()
                optimizer.zero_grad()
                loss.backward()
                optimizer.step()
            final_parameters.append(torch.cat([p.detach().reshape(-1) for p in model.parameters()]))
        torch.testing.assert_close(
            final_parameters[0], final_parameters[1], msg=lambda m, case=case: f"{case}: {m}"
        )
        results.append(final_parameters[1].sum().item())
    return results


def profile_and_call_functional(rank: int, size: int) -> float:
    from torch.profiler import ProfilerActivity, profile

    t = torch.ones(4)
    with profile(activities=[ProfilerActivity.CPU]) as prof:
        dist.all_reduce(t)
    assert any(event.name == "frogzmq:all_reduce" for event in prof.events())
    import torch.distributed._functional_collectives as funcol

    out = funcol.all_reduce(torch.ones(2), "sum", dist.group.WORLD)
    return (out + 0).sum().item()


@pytest.mark.integration
def test_work_handles_support_waiting_polling_and_callbacks(tmp_path: Path, machines: Machines) -> None:
    run_ranks(tmp_path, check_work_handles, 2, machines(1))


@pytest.mark.integration
def test_timeout_names_the_late_rank_and_other_groups_keep_working(
    tmp_path: Path, machines: Machines
) -> None:
    first, second = run_ranks(tmp_path, late_rank, 2, machines(1))
    assert first[0].startswith(
        "DeadlineExceeded Timed out after 0.05 s: rank 0 reached its timeout while waiting for operation"
    )
    assert "rank 1" in first[0], first[0]
    assert "Timed out after 1.5 s" in first[1]
    assert first[2].startswith("DeadlineExceeded Timed out after 1.5 s")
    assert "all_reduce(SUM) of float32[4]" in first[2]
    assert second[0].startswith("RankLost"), second
    assert "rank 0" in second[0]


@pytest.mark.integration
@pytest.mark.slow
def test_ddp_matches_gloo(tmp_path: Path, machines: Machines) -> None:
    cases = ["plain", "view", "unused", "fp16", "powersgd"]
    values = run_ranks(tmp_path, train, 2, machines(2), cases)
    assert values[0] == values[1]


@pytest.mark.integration
def test_functional_collectives_and_profiles(tmp_path: Path, machines: Machines) -> None:
    assert run_ranks(tmp_path, profile_and_call_functional, 2, machines(1)) == [4.0, 4.0]


def test_completer_runs_jobs_that_wait_for_each_other_and_stops_all_threads() -> None:
    completer = FutureCompleter()
    together = threading.Barrier(3, timeout=DEADLINE_S)
    threads: list[threading.Thread] = []

    def job() -> None:
        together.wait()
        threads.append(threading.current_thread())

    for _ in range(2):  # it can be used again after a stop
        threads.clear()
        for _ in range(together.parties):
            completer.submit(job)
        completer.stop()
        wait_until(lambda: len(threads) == together.parties, "all jobs to finish")
        wait_until(lambda: not any(thread.is_alive() for thread in threads), "all threads to exit")


def test_completer_finishes_its_queued_jobs_before_it_stops(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("frogzmq.backend.work.MAX_THREADS", 1)
    completer = FutureCompleter()
    done: list[int] = []
    for number in range(100):
        completer.submit(partial(done.append, number))
    completer.stop()
    assert done == list(range(100))


def test_an_idle_completer_does_not_keep_the_tensors_of_its_last_job() -> None:
    completer = FutureCompleter()
    tensor = torch.zeros(1)
    reference = weakref.ref(tensor)
    completer.submit(partial(len, tensor))
    del tensor
    wait_until(lambda: reference() is None, "the tensor to be freed")
    completer.stop()
