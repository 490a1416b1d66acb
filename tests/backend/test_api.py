"""The API as training scripts use it: futures, backend names, device maps and object collectives."""

from __future__ import annotations

import time
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from support.ranks.pool import Pool

import frogzmq

pytestmark = [pytest.mark.integration, pytest.mark.torch]
R = dist.ReduceOp


# -------------------------------------------------------------------- futures
def collectives(rank: int, size: int, count: int, source: int = 1) -> dict:
    """Map each collective to (function that calls it in a group, outputs that its future must hold)."""
    total = sum(range(size))
    ranks = range(size)

    def full(value: float, n: int = count) -> torch.Tensor:
        return torch.full((n,), float(value))

    lists = [full(-1) for _ in ranks]
    flat = full(-1, size * count)
    t = [full(rank) for _ in range(4)]
    stacked = torch.arange(float(size)).repeat_interleave(count)
    return {
        "all_reduce": (lambda g: dist.all_reduce(t[0], group=g, async_op=True), [full(total)]),
        "avg": (lambda g: dist.all_reduce(t[1], R.AVG, group=g, async_op=True), [full(total / size)]),
        "broadcast": (lambda g: dist.broadcast(t[2], source, group=g, async_op=True), [full(source)]),
        "reduce": (
            lambda g: dist.reduce(t[3], 0, R.MAX, group=g, async_op=True),
            [full(size - 1 if rank == 0 else rank)],
        ),
        "all_gather": (
            lambda g: dist.all_gather(lists, full(rank), group=g, async_op=True),
            [full(r) for r in ranks],
        ),
        "into": (lambda g: dist.all_gather_into_tensor(flat, full(rank), group=g, async_op=True), [stacked]),
        "barrier": (lambda g: dist.barrier(group=g, async_op=True), []),
    }


def check_futures(rank: int, size: int, count: int) -> None:
    callback_results: list[tuple[str, bool]] = []
    works = {}
    chained = []
    for name, (call, want) in collectives(rank, size, count).items():

        def check_outputs(future, name=name, want=want) -> int:
            values = future.value()
            is_correct = len(values) == len(want) and all(map(torch.equal, values, want))
            callback_results.append((name, is_correct))
            return len(values)

        works[name] = work = call(None)
        chained.append(
            (name, work.get_future().then(check_outputs).then(lambda f: f.value() + 100), len(want))
        )
    for name, future, length in chained:
        assert future.wait() == length + 100, name
    # Each callback ran exactly once and saw the correct values.
    assert sorted(callback_results) == sorted((name, True) for name in works)
    for name, work in works.items():
        assert work.is_completed(), name
        assert work.is_success(), name
        assert work.exception() is None, name
        assert work.wait(), name
        assert len(work.result()) == len(work.get_future().value()), name
    # For coalesced collectives, torch returns the future instead of the Work.
    pair = [torch.full((count,), float(rank)), torch.full((2,), float(rank))]
    future = dist.all_reduce_coalesced(pair, async_op=True)
    assert all((out == sum(range(size))).all() for out in future.wait())
    late_results = []  # A callback that is added after completion also runs exactly once.
    works["all_reduce"].get_future().then(lambda f: late_results.append(f.value()[0][0].item())).wait()
    assert late_results == [sum(range(size))]


def failing_futures(rank: int, size: int) -> list[str]:
    """The last rank leaves. On the others, each collective must fail in both its ``Work`` and its future."""
    failed = []
    for name, (call, _) in collectives(rank, size, 1000, source=size - 1).items():
        group = dist.new_group(timeout=timedelta(seconds=20))
        if rank == size - 1:
            dist.barrier()
            dist.destroy_process_group(group)
            continue
        work = call(group)
        runs = []
        future = work.get_future().then(lambda f, runs=runs: runs.append(1) or f.value())
        dist.barrier()
        if name == "reduce" and rank != 0:
            continue  # A non-root rank has sent its input and does not wait for a result.
        with pytest.raises(RuntimeError, match=f"rank {size - 1}"):
            future.wait()
        assert runs == [1], name
        assert work.is_completed(), name
        assert not work.is_success(), name
        assert isinstance(work.exception(), frogzmq.RankLost), name
        for get_result in (work.wait, work.result):
            with pytest.raises(dist.DistBackendError):
                get_result()
        failed.append(name)
    return failed


@pytest.mark.end_to_end
@pytest.mark.parametrize("count", [3, 50_000])
@pytest.mark.parametrize("placement", [[0, 0], [0, 1, 0]])
def test_every_collective_has_a_future(pool: Pool, placement: list[int], count: int) -> None:
    pool.run(check_futures, placement, count)


@pytest.mark.parametrize("placement", [[0, 0, 0], [0, 1, 2]])
def test_failures_propagate_to_futures(pool: Pool, placement: list[int]) -> None:
    first, second, _ = pool.run(failing_futures, placement)
    assert first == ["all_reduce", "avg", "broadcast", "reduce", "all_gather", "into", "barrier"]
    assert set(first) - set(second) == {"reduce"}


def train_with_hook_and_zero(rank: int, size: int) -> float:
    """Train with a DDP hook that uses futures and with ZeroRedundancyOptimizer. Compare bitwise with Gloo."""
    from torch.distributed.optim import ZeroRedundancyOptimizer
    from torch.nn.parallel import DistributedDataParallel as DDP

    def hook(group, bucket):
        work = dist.all_reduce(bucket.buffer().div_(size), group=group, async_op=True)
        return work.get_future().then(lambda future: future.value()[0])

    final_parameters = []
    for group in (dist.new_group(backend="gloo"), dist.group.WORLD):
        torch.manual_seed(3)
        layers = [torch.nn.Linear(10, 64), torch.nn.Tanh(), torch.nn.Linear(64, 64), torch.nn.Linear(64, 2)]
        model = DDP(torch.nn.Sequential(*layers), process_group=group, bucket_cap_mb=0.005)
        model.register_comm_hook(group, hook)
        optimizer = ZeroRedundancyOptimizer(
            model.parameters(), torch.optim.Adam, process_group=group, lr=0.01
        )
        data = torch.Generator().manual_seed(rank)
        for _ in range(10):
            optimizer.zero_grad()
            model(torch.randn(4, 10, generator=data)).square().mean().backward()
            optimizer.step()
        optimizer.consolidate_state_dict(0) if group is not dist.group.WORLD else None
        final_parameters.append(torch.cat([p.detach().reshape(-1) for p in model.parameters()]))
    assert torch.equal(*final_parameters)
    return float(final_parameters[1].double().sum())


@pytest.mark.end_to_end
@pytest.mark.parametrize("placement", [[0, 0], [0, 1]])
def test_ddp_hook_and_zero_optimizer_match_gloo(pool: Pool, placement: list[int]) -> None:
    sums = pool.run(train_with_hook_and_zero, placement)
    assert sums[0] == sums[1]


# ------------------------------------------------------------------- backend names and device maps
def use_backend_string(rank: int, size: int, backend: str) -> tuple[float, float]:
    # torch returns the backend string that was passed in, as it does for its own backends.
    assert dist.get_backend() == backend
    other = dist.new_group(backend=backend.replace("frogzmq", "gloo"))
    assert dist.get_backend(other) == backend.replace("frogzmq", "gloo")
    assert dist.group.WORLD.name() == "frogzmq"
    t = torch.full((4,), float(rank))
    dist.all_reduce(t)
    assert (t == sum(range(size))).all()
    got: list = [None] * size
    dist.all_gather_object(got, {"rank": rank, "text": "x" * (rank * 1000)})
    assert [g["rank"] for g in got] == list(range(size))
    sent = [{"from": 1}, "b"] if rank == 1 else [None, None]
    dist.broadcast_object_list(sent, src=1)
    assert sent == [{"from": 1}, "b"]
    gloo = dist.new_group(backend="gloo")
    assert dist.get_backend(gloo) == "gloo"
    t = torch.ones(1)
    dist.all_reduce(t, group=gloo)
    assert t.item() == size
    dist.barrier(group=gloo)
    dist.barrier()
    before = dist.group.WORLD._get_sequence_number_for_group()
    if rank == 1:
        time.sleep(0.5)
    entered_at = time.monotonic()  # All processes share this clock.
    dist.barrier()
    left_at = time.monotonic()
    assert dist.group.WORLD._get_sequence_number_for_group() == before + 1  # frogzmq ran the barrier.
    assert isinstance(dist.group.WORLD._get_backend(torch.device("cpu")), dist.ProcessGroup)
    return entered_at, left_at


@pytest.mark.parametrize("backend", ["frogzmq", "cpu:frogzmq", "cpu:frogzmq,cuda:frogzmq"])
@pytest.mark.parametrize("placement", [[0, 0, 0], [0, 1, 0]])
def test_collectives_and_barrier_work_with_every_backend_string(
    pool: Pool, backend: str, placement: list[int]
) -> None:
    entered_at, left_at = zip(*pool.run(use_backend_string, placement, backend, backend=backend), strict=True)
    assert min(left_at) >= max(entered_at), "a rank left the barrier before the last one had entered it"


def init_with_typo(rank: int, size: int, directory: str) -> list[str]:
    texts = []
    for backend in ("frogzmk", "cpu:frogzmq,cuda:frogzmk"):
        with pytest.raises((AssertionError, frogzmq.ConfigError), match="frogzmk") as caught:
            dist.init_process_group(
                backend, init_method=f"file://{directory}/{len(texts)}", rank=rank, world_size=size
            )
        texts.append(str(caught.value))
        assert not dist.is_initialized()
    return texts


def test_error_names_a_misspelled_backend(pool: Pool, tmp_path) -> None:
    for texts in pool.run(init_with_typo, [0, 0], str(tmp_path), init=False):
        assert all("frogzmk" in text for text in texts), texts


def init_with_mixed_backends(rank: int, size: int, directory: str) -> str:
    with pytest.raises(frogzmq.ConfigError) as caught:
        dist.init_process_group(
            "cpu:gloo,cuda:frogzmq", init_method=f"file://{directory}/mixed", rank=rank, world_size=size
        )
    return str(caught.value)


def test_device_map_with_another_backend_is_rejected_with_advice(pool: Pool, tmp_path) -> None:
    (text,) = pool.run(init_with_mixed_backends, [0], str(tmp_path), init=False)
    assert "cpu:gloo,cuda:frogzmq" in text
    assert "new_group(backend=" in text
