"""An error keeps its type on every path to the script: DDP, futures, functional collectives and FSDP."""

from __future__ import annotations

import time
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
import torch
import torch.distributed as dist
from support.ranks.pool import Pool, set_flag, wait_for_flags
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import frogzmq
from frogzmq.backend.errors import RankLost
from frogzmq.backend.work import FrogWork

pytestmark = pytest.mark.torch


def hooks() -> dict[str, tuple[Any, Any]]:
    from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook

    state = powerSGD_hook.PowerSGDState(
        None, matrix_approximation_rank=1, start_powerSGD_iter=2, min_compression_rate=0.1
    )
    return {
        "none": (None, None),
        "fp16": (None, default_hooks.fp16_compress_hook),
        "powersgd": (state, powerSGD_hook.powerSGD_hook),
    }


def text_of(error: frogzmq.RankLost) -> str:
    return str(error) if isinstance(error, dist.DistBackendError) else "not a DistBackendError"


def inject_async_failures(rank: int, size: int, options: dict[str, bool]) -> dict[str, list[str]]:
    """Record what DDP raises if the first, second or third operation of a step fails asynchronously."""
    ops_until_failure = 0
    dist.barrier()  # The first collective marks FrogWork's methods for Dynamo. Do that before patching it.
    finish = FrogWork._finish

    def failing(self: FrogWork) -> list[torch.Tensor]:
        nonlocal ops_until_failure
        ops_until_failure -= 1
        if ops_until_failure == 0:
            raise RankLost("rank 7 died")
        return finish(self)

    outcomes = {}
    FrogWork._finish = failing  # type: ignore[method-assign]
    for name, (state, hook) in hooks().items():
        sparse = options.get("sparse", False)
        layers = [nn.Embedding(9, 4, sparse=True)] if sparse else [nn.Linear(4, 4)]
        flags = {key: value for key, value in options.items() if key != "sparse"}
        ddp = DistributedDataParallel(nn.Sequential(*layers, nn.Linear(4, 4)), bucket_cap_mb=1e-5, **flags)
        if hook is not None and not sparse:
            ddp.register_comm_hook(state, hook)
        outcomes[name] = []
        for ops_until_failure in (0, 0, 0, 1, 0, 2, 3, 0):  # noqa: B007 - `failing` reads it
            x = torch.tensor([1, 2]) if sparse else torch.ones(2, 4)
            try:
                ddp(x).sum().backward()
                outcomes[name].append("ok")
            except frogzmq.RankLost as error:
                outcomes[name].append(text_of(error))
    FrogWork._finish = finish  # type: ignore[method-assign]
    return outcomes


@pytest.mark.integration
@pytest.mark.parametrize(
    "options", [{}, {"gradient_as_bucket_view": True}, {"static_graph": True}, {"sparse": True}], ids=str
)
def test_ddp_raises_the_error_of_a_failed_operation_and_stays_usable(
    pool: Pool, options: dict[str, bool]
) -> None:
    error_text = "rank 7 died"
    for name, outcomes in pool.run(inject_async_failures, [0], options)[0].items():
        # Only PowerSGD has a third operation per step, so the outcome at index 6 depends on the hook.
        assert outcomes[:6] == ["ok", "ok", "ok", error_text, "ok", error_text], name
        assert outcomes[7] == "ok", name


def chain_failed_futures(rank: int, size: int) -> None:
    from frogzmq.backend.work import FrogFuture

    def fail() -> None:
        raise RankLost("rank 7 died")

    failed = FrogFuture()
    other = FrogFuture()
    chained = failed.then(lambda f: f.value()[0] + 1).then(lambda f: f.wait() + 1)
    combined = torch.futures.collect_all([other, failed])
    failed.complete_with(fail)
    other.complete_with(lambda: 5)
    for get_result in (failed.wait, failed.value, chained.wait, chained.value, combined.wait):
        with pytest.raises(frogzmq.RankLost, match="rank 7 died"):
            get_result()
    with pytest.raises(frogzmq.RankLost):
        torch.futures.wait_all([other, failed])
    assert other.then(lambda f: f.value() + 1).wait() == 6
    with pytest.raises(RuntimeError, match="when running the callback: ZeroDivisionError"):
        other.then(lambda f: f.value() / 0).then(lambda f: f.value()).wait()


def test_future_fails_if_torch_rejects_its_value() -> None:
    from frogzmq.backend.work import FrogFuture

    class SingleGpuFuture(FrogFuture):
        def set_result(self, result: object) -> None:
            if result == "on another GPU":
                raise ValueError("not among the expected devices")
            super().set_result(result)

    future = SingleGpuFuture()
    future.complete_with(lambda: "on another GPU")
    assert future.done()
    with pytest.raises(ValueError, match="expected devices"):
        future.wait()


@pytest.mark.integration
def test_error_keeps_its_type_through_future_callbacks(pool: Pool) -> None:
    pool.run(chain_failed_futures, [0])


def calls_by_api() -> dict[str, Callable[[], object]]:
    import torch.distributed._functional_collectives as functional
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard

    ddp = DistributedDataParallel(nn.Linear(4, 4))
    fsdp1 = FullyShardedDataParallel(nn.Linear(4, 4), device_id=torch.device("cpu"))
    fsdp2 = nn.Linear(4, 4)
    fully_shard(fsdp2, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
    x = torch.ones(2, 4)
    return {
        "call": lambda: dist.all_reduce(x.clone()),
        "future": lambda: dist.all_reduce(x.clone(), async_op=True).get_future().wait(),
        "functional": lambda: functional.all_reduce(x, "sum", dist.group.WORLD) + 0,
        "ddp": lambda: ddp(x).sum().backward(),
        "fsdp1": lambda: fsdp1(x).sum().backward(),
        "fsdp2": lambda: fsdp2(x).sum().backward(),
    }


def lose_rank_1(rank: int, size: int, api: str) -> str:
    """Rank 1 leaves while the others wait for it."""
    call = calls_by_api()[api]
    call()
    set_flag(f"called {rank}")
    if rank == 1:
        wait_for_flags(*(f"called {other}" for other in range(size)))
        time.sleep(0.1)  # The others are then usually waiting in the next call.
        dist.group.WORLD.abort()
        return ""
    try:
        for _ in range(3):
            call()
    except frogzmq.RankLost as error:
        return text_of(error)
    return "nothing raised"


@pytest.mark.integration
@pytest.mark.parametrize("api", ["call", "future", "functional", "ddp", "fsdp1", "fsdp2"])
@pytest.mark.parametrize("placement", [[0, 0], [0, 1]], ids=str)
def test_lost_rank_raises_rank_lost_through_every_api(pool: Pool, placement: list[int], api: str) -> None:
    assert "rank 1" in pool.run(lose_rank_1, placement, api)[0]


def interrupt_backward(rank: int, size: int) -> str:
    """Send SIGINT while DDP waits for a rank that arrives only after the interrupt."""
    import signal
    import threading

    store = dist.distributed_c10d._get_default_store()
    ddp = DistributedDataParallel(nn.Linear(4, 4))
    ddp(torch.ones(2, 4)).sum().backward()
    if rank == 1:
        store.wait(["interrupted"])
        ddp(torch.ones(2, 4)).sum().backward()
        return "done"
    threading.Timer(0.5, signal.pthread_kill, (threading.main_thread().ident, signal.SIGINT)).start()
    try:
        ddp(torch.ones(2, 4)).sum().backward()
    except KeyboardInterrupt:
        store.set("interrupted", "")
        return "interrupted"
    return "nothing raised"


@pytest.mark.integration
def test_ctrl_c_interrupts_a_waiting_backward_pass(pool: Pool) -> None:
    assert pool.run(interrupt_backward, [0, 0]) == ["interrupted", "done"]


def backward_with_checkpointing(rank: int, size: int) -> None:
    """Rank 1 contributes the last layer's gradient only after rank 0 has reached the first layer."""
    from torch.utils.checkpoint import checkpoint

    store = dist.distributed_c10d._get_default_store()

    class Net(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.layers = nn.ModuleList([nn.Linear(4, 4), nn.Linear(4, 4)])

        def forward(self, x: torch.Tensor) -> torch.Tensor:
            for layer in self.layers:
                x = checkpoint(layer, x, use_reentrant=True)
            return x

    net = Net()
    ddp = DistributedDataParallel(net, bucket_cap_mb=1e-5)
    ddp(torch.ones(2, 4, requires_grad=True)).sum().backward()
    first, last = (layer.weight for layer in net.layers)
    if rank == 0:
        first.register_hook(lambda _: store.set("reached first layer", ""))
    else:
        last.register_hook(lambda _: store.wait(["reached first layer"], timedelta(seconds=20)))
    ddp(torch.ones(2, 4, requires_grad=True)).sum().backward()


@pytest.mark.integration
def test_backward_continues_while_gradients_of_checkpointed_layers_are_in_flight(pool: Pool) -> None:
    pool.run(backward_with_checkpointing, [0, 0])
