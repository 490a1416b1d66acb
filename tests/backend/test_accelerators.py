"""Collectives, DDP, the hooks and DiLoCo on the simulated accelerator, compared with the CPU."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, nullcontext
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from support.devices import device
from support.peers.processes import Fleet
from support.running.waiting import DEADLINE_S, wait_until
from support.team.members import Members
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

import frogzmq
from frogzmq import hooks
from frogzmq.algorithms import quantize
from frogzmq.backend.buffers import buffers_for
from frogzmq.devices.accelerator import accelerator_of
from frogzmq.diloco import DiLoCo

pytestmark = [pytest.mark.integration, pytest.mark.torch, device.required]
CPU = torch.device("cpu")


@pytest.fixture
def members(fleet: Fleet, tmp_path: Path) -> Iterator[Members]:
    with closing(Members(fleet.start().runtime_dir, tmp_path)) as started:
        yield started


def run(members: Members, *functions: Callable[[], Any]) -> list[Any]:
    started = members.start(*functions)
    members.finish()
    assert [member.error for member in started] == [None] * len(started)
    return [member.value for member in started]


def compare_with_cpu(name: str, rank: int, store: Path) -> int:
    """Run the named workload on the CPU and on the device. Rank 1's device is like MPS."""
    workload = globals()[name]
    accelerator = device.register(like_mps=rank == 1)
    assert accelerator_of(accelerator).is_asynchronous == (rank == 0)
    dist.init_process_group(
        "frogzmq", init_method=store.as_uri(), rank=rank, world_size=2, timeout=timedelta(seconds=60)
    )
    assert dist.group.WORLD._device_types == [CPU, torch.device(device.NAME)]
    expected = workload(rank, CPU)
    torch.testing.assert_close(workload(rank, accelerator), expected, rtol=0, atol=0)
    with device.on_side_stream(accelerator), accelerator:  # the latter sets the default device
        torch.testing.assert_close(workload(rank, accelerator), expected, rtol=0, atol=0)
    dist.destroy_process_group()
    return len(expected)


def collectives(rank: int, where: torch.device) -> dict[str, Tensor]:
    results = {}

    def values(dtype: torch.dtype = torch.float32) -> Tensor:
        """Return a tensor whose last kernel is still queued."""
        return torch.arange(12, device=CPU).view(4, 3).to(where, dtype).mul_(rank + 2)

    def record(name: str, tensor: Tensor, call: Callable[[Tensor], object]) -> None:
        call(tensor)
        with device.on_side_stream(where, wait=False):  # after a wait, any stream may use the result
            results[name] = tensor.cpu()

    def zeros(*shape: int) -> Tensor:
        return torch.zeros(shape, device=where)

    for dtype in (torch.float32, torch.bfloat16, torch.int64, torch.complex64):
        record(f"all_reduce {dtype}", values(dtype), dist.all_reduce)
    record("transposed", values().t(), dist.all_reduce)
    record("premul", values(), lambda t: dist.all_reduce(t, dist._make_nccl_premul_sum(0.1)))
    record("broadcast", values(), lambda t: dist.broadcast(t, 1))
    record("all_gather", zeros(2, 4, 3), lambda t: dist.all_gather(list(t), values()))
    record("reduce_scatter", zeros(2, 3), lambda t: dist.reduce_scatter(t, list(values().chunk(2))))
    record("all_to_all", zeros(4, 3), lambda t: dist.all_to_all_single(t, values()))
    splits = [1 + rank * 2] * 2
    record("uneven", zeros(sum(splits), 3), lambda t: dist.all_to_all_single(t, values(), splits, [1, 3]))
    record("send", values(), lambda t: dist.recv(t, 0) if rank else dist.send(t, 1))
    future = dist.all_reduce(values(), async_op=True).get_future()
    results["future"] = future.then(lambda done: done.value()[0].mul_(2)).wait().cpu()
    with torch.inference_mode():
        inference = values()
    record("inference", inference, lambda t: dist.all_reduce(t, async_op=True).get_future().wait())
    with torch.inference_mode():
        inference = zeros(sum(splits), 3)
    record("inference, uneven", inference, lambda t: dist.all_to_all_single(t, values(), splits, [1, 3]))
    return results


def train(rank: int, where: torch.device, wrap: Callable[[nn.Module], Any]) -> Tensor:
    """Train for a few steps. ``wrap`` returns the module to call and an outer optimizer or None."""
    torch.manual_seed(0)
    with CPU:
        model = nn.Sequential(nn.Linear(6, 50), nn.BatchNorm1d(50), nn.Tanh(), nn.Linear(50, 2)).to(where)
        batches = torch.randn(2, 4, 5, 6)[rank].to(where)
    module, outer = wrap(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5, foreach=False)
    for batch in batches:
        optimizer.zero_grad(set_to_none=False)
        module(batch).square().mean().backward()
        optimizer.step()
        if outer is not None:
            outer.step()
    if outer is not None:
        outer.finish()
    return torch.cat([parameter.detach().cpu().view(-1) for parameter in model.parameters()])


def ddp_and_hooks(rank: int, where: torch.device) -> dict[str, Tensor]:
    def wrap(state: Any, hook: Any, model: nn.Module) -> Any:
        ddp = DistributedDataParallel(model, gradient_as_bucket_view=state == "views")
        if hook is not None:
            ddp.register_comm_hook(state, hook)
        return ddp, None

    variants = {
        "plain": (None, None),
        "views": ("views", None),
        "every_k": (hooks.EveryKState(2), hooks.every_k),
        "fresh_only": (hooks.FreshState(grace_s=60), hooks.fresh_only),
        "8 bits": (hooks.QuantizedState(), hooks.quantized),
        "4 bits": (hooks.QuantizedState(bits=4), hooks.quantized),
    }
    # Autograd's device thread cannot take over a simulated stream from the caller.
    with torch.autograd.set_multithreading_enabled(device.State.thread.stream is None):
        return {name: train(rank, where, partial(wrap, *each)) for name, each in variants.items()}


def diloco(rank: int, where: torch.device) -> dict[str, Tensor]:
    def wrap(options: dict[str, Any], model: nn.Module) -> Any:
        return model, DiLoCo(model, every=2, **options)

    variants = {"blocking": {}, "overlap": {"overlap": True}, "streaming": {"bits": 8, "delay": 0}}
    with torch.autograd.set_multithreading_enabled(device.State.thread.stream is None):
        return {name: train(rank, where, partial(wrap, each)) for name, each in variants.items()}


@pytest.mark.parametrize("workload", ["collectives", "ddp_and_hooks", "diloco"])
def test_results_equal_those_of_the_cpu(members: Members, tmp_path: Path, workload: str) -> None:
    counts = run(members, *(partial(compare_with_cpu, workload, rank, tmp_path / "store") for rank in (0, 1)))
    assert min(counts) >= 3


def lose_the_other_rank(rank: int, store: Path) -> set[str]:
    where = device.register()
    dist.init_process_group("frogzmq", init_method=store.as_uri(), rank=rank, world_size=2)
    ddp = DistributedDataParallel(nn.Linear(4, 4).to(where), gradient_as_bucket_view=True)
    loss = ddp(torch.ones(4, device=where)).sum()
    dist.barrier()
    if rank == 1:
        dist.destroy_process_group()
        return set()
    with pytest.raises(frogzmq.FrogError):
        loss.backward()
    return {parameter.grad.device.type for parameter in ddp.parameters()}


def test_a_failure_in_the_device_thread_keeps_its_type(members: Members, tmp_path: Path) -> None:
    devices = run(members, *(partial(lose_the_other_rank, rank, tmp_path / "store") for rank in (0, 1)))
    assert devices[0] == {device.NAME}


def round_trip(where: torch.device) -> tuple[bool, bool]:
    """Return whether a tensor reaches the host correctly, and whether a result reaches the tensor."""
    tensor = torch.ones(4, device=where).mul_(2)
    src, sinks, staging = buffers_for([tensor], [tensor])
    staging.read_in_background(lambda error: None)
    staging.wait_for_inputs(DEADLINE_S)
    was_read = src.view("float32").tolist() == [2.0] * 4
    tensor.mul_(3)  # must not apply to the result
    _, sinks, staging = buffers_for([], [tensor])
    sinks[0].view("float32")[:] = 5
    staging.write_back()
    staging.wait_for_outputs(DEADLINE_S)
    return was_read, tensor.tolist() == [5.0] * 4


def remove_each_synchronization() -> dict[str, tuple[bool, bool]]:
    where = device.register()
    removals = {
        "none": nullcontext(),
        "host waits for any copy": mock.patch.object(device.Event, "synchronize"),
        "copies wait for the caller": mock.patch.object(device.Stream, "wait_event"),
    }
    results = {}
    for name, removal in removals.items():
        with removal:
            results[name] = round_trip(where)
        accelerator_of(where).synchronize()
    return results


def test_a_missing_synchronization_produces_wrong_numbers(members: Members) -> None:
    assert run(members, remove_each_synchronization)[0] == {
        "none": (True, True),
        "host waits for any copy": (True, False),
        "copies wait for the caller": (False, False),
    }


def call_while_the_device_is_busy(rank: int, store: Path) -> list[list[float]]:
    """Any wait for the device blocks until the calls have returned, or until another result has arrived."""
    where = device.register()
    dist.init_process_group("frogzmq", init_method=store.as_uri(), rank=rank, world_size=2)
    other_group, is_idle = dist.new_group(), threading.Event()
    device.State.before_wait = lambda: is_idle.wait(DEADLINE_S) or os._exit(1)
    tensors = [torch.ones(size, device=where).mul_(rank + 1) for size in (2, 2, 2, 4, 4, 1 << 20)]
    works = [
        dist.all_reduce(tensors[0], async_op=True),
        dist.isend(tensors[1], 1 - rank),
        dist.irecv(tensors[2], 1 - rank),
        dist.all_to_all_single(tensors[3], tensors[4], [2, 2], [2, 2], async_op=True),
        dist.all_reduce(tensors[5], async_op=True),
    ]
    assert not any(work.is_completed() for work in works)
    is_idle.set()
    assert all([work.wait() for work in works])
    results = [tensors[index][-4:].tolist() for index in (0, 2, 3, 5)]

    is_idle.clear()
    work = dist.irecv(tensors[0], 1 - rank)
    dist.send(torch.full((2,), 7.0), 1 - rank)
    wait_until(work._op.is_done, "the message")  # its upload is now blocked
    dist.all_reduce(torch.ones(1), group=other_group)
    barrier = dist.barrier(async_op=True)
    wait_until(barrier._op.is_done, "the barrier")
    assert [work.is_completed(), barrier.is_completed()] == [False, False]
    is_idle.set()
    barrier.wait()
    results.append(tensors[0].tolist())

    device.State.is_capturing = True
    with pytest.raises(frogzmq.FrogError, match="A CUDA graph cannot capture"):
        dist.all_reduce(tensors[0])
    dist.destroy_process_group()
    return results


def test_neither_the_caller_nor_the_socket_waits_for_the_device(members: Members, tmp_path: Path) -> None:
    store = tmp_path / "store"
    results = run(members, *(partial(call_while_the_device_is_busy, rank, store) for rank in (0, 1)))
    assert results == [[[3, 3], [2 - rank] * 2, [1, 1, 2, 2], [3] * 4, [7, 7]] for rank in (0, 1)]


def sum_more_than_can_be_pinned() -> tuple[int, bool]:
    where = device.register()
    dist.init_process_group("frogzmq", store=dist.HashStore(), rank=0, world_size=1)
    expected = [torch.randn(size << 18) for size in (40, *[25] * 6)]
    tensors = [tensor.to(where) for tensor in expected]
    for work in [
        dist.all_reduce(tensor, dist._make_nccl_premul_sum(2.0), async_op=True) for tensor in tensors
    ]:
        work.wait()
    dist.destroy_process_group()
    is_right = all(torch.equal(ours.cpu(), 2 * other) for ours, other in zip(tensors, expected, strict=True))
    return sum(device.State.pinned.values()), is_right


def test_pinned_memory_is_bounded(members: Members) -> None:
    ((pinned_bytes, is_right),) = run(members, sum_more_than_can_be_pinned)
    assert is_right
    assert 32 << 20 <= pinned_bytes <= 129 << 20


def use_the_second_device() -> tuple[set[int], int]:
    device.register()
    second = torch.device(device.NAME, 1)
    dist.init_process_group("frogzmq", store=dist.HashStore(), rank=0, world_size=1)
    assert round_trip(second) == (True, True)
    accelerator_of(second).synchronize()
    receiving = dist.irecv(torch.ones(3, device=second), 0).get_future()
    in_callback = receiving.then(lambda _: device.State.thread.index)
    dist.isend(torch.ones(3, device=second), 0).wait()
    index = in_callback.wait()
    dist.destroy_process_group()
    return device.State.contexts, index


def test_no_context_is_created_on_another_device(members: Members) -> None:
    assert run(members, use_the_second_device) == [({1}, 1)]


def receive_in_the_background(rank: int, store: Path) -> dict[str, Any]:
    """The results arrive in frogzmq's thread, and each is first noticed in a different way."""
    where = device.register(like_mps=True)
    dist.init_process_group("frogzmq", init_method=store.as_uri(), rank=rank, world_size=2)
    results = {}

    def all_reduce(name: str, notice: Callable[[Any], object]) -> None:
        tensor = torch.ones(1, device=where)
        work = dist.all_reduce(tensor, async_op=True)
        arrived = threading.Event()
        work._op.add_done_callback(lambda _: arrived.set())
        assert arrived.wait(DEADLINE_S)
        notice(work)
        results[name] = tensor.item()

    all_reduce("wait", lambda work: work.wait())
    all_reduce("poll", lambda work: work.is_completed())
    all_reduce("barrier", lambda _: dist.barrier())
    all_reduce("future", lambda work: torch.futures.wait_all([work.get_future()]))
    other_group = dist.new_group()
    all_reduce("another group", lambda _: dist.barrier(other_group))
    with ThreadPoolExecutor(1) as thread:  # it would abort the process if it copied the result
        all_reduce("thread", lambda work: (thread.submit(dist.barrier).result(), work.wait()))
    received = torch.zeros(1, device=where)
    works = [dist.irecv(received, 1 - rank), dist.isend(torch.full((1,), 2.0, device=where), 1 - rank)]
    results["irecv"] = all([work.wait() for work in works]) and received.item()
    dist.destroy_process_group()
    return results


def test_the_caller_copies_results_to_a_single_threaded_device(members: Members, tmp_path: Path) -> None:
    results = run(members, *(partial(receive_in_the_background, rank, tmp_path / "store") for rank in (0, 1)))
    assert (
        results
        == [dict.fromkeys(["wait", "poll", "barrier", "future", "another group", "thread", "irecv"], 2)] * 2
    )


def quantize_an_overflow() -> list[bool]:
    where = device.register(like_mps=True)
    blocks = torch.full((2, quantize.BLOCK), torch.inf).to(where)
    quantize._encode(blocks[1:], 8, torch.empty(1, quantize.BLOCK + 4, dtype=torch.uint8, device=where))
    return blocks.isfinite().all(1).tolist()


def test_an_overflow_leaves_no_quantization_error_on_mps(members: Members) -> None:
    assert run(members, quantize_an_overflow) == [[False, True]]
