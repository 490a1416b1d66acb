"""The wrappers around torch's calls into the backend: Dynamo skips them, and profiles record them."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from types import FunctionType
from typing import Any

import pytest
import torch
import torch.distributed as dist
from support.ranks.pool import Pool
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.profiler import ProfilerActivity, profile

pytestmark = [pytest.mark.integration, pytest.mark.torch, pytest.mark.filterwarnings("ignore:Profiler")]
DELAY_S = 0.5


# ---------------------------------------------------------------------------- torch.compile
def compiled_ddp(rank: int, size: int) -> list[float]:
    """Train four compiled steps with several buckets, broadcast buffers and sparse gradients."""
    torch.manual_seed(0)
    torch.compiler.reset()

    class Net(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.words = nn.Embedding(20, 8, sparse=True)
            wide = 40_000  # Large enough to need more than one bucket.
            self.rest = nn.Sequential(nn.Linear(8, wide), nn.BatchNorm1d(wide), nn.Linear(wide, 3))

        def forward(self, x: torch.Tensor) -> torch.Tensor:
            return self.rest(self.words(x))

    ddp = DistributedDataParallel(Net(), bucket_cap_mb=1)
    step = torch.compile(ddp, backend="aot_eager")
    optimizer = torch.optim.SGD(ddp.parameters(), lr=0.1)
    losses = []
    for number in range(4):
        x = torch.randint(20, (16,), generator=torch.Generator().manual_seed(10 * number + rank))
        loss = step(x).square().mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        losses.append(loss.item())
    return losses


@pytest.mark.timeout(200)
def test_ddp_can_be_compiled(pool: Pool):
    frogzmq_losses = pool.run(compiled_ddp, [0, 1], deadline_s=150.0)
    gloo_losses = pool.run(compiled_ddp, [0, 1], backend="gloo", deadline_s=150.0)
    torch.testing.assert_close(torch.tensor(frogzmq_losses), torch.tensor(gloo_losses), atol=1e-5, rtol=1e-5)


def compiled_functions(rank: int, size: int) -> list[Any]:
    """Compile functions that call collectives. The first two must compile without graph breaks."""
    import torch.distributed._functional_collectives as functional
    from torch._dynamo.variables import distributed as dynamo_distributed

    world = dist.group.WORLD
    assert world is not None

    def in_place(x: torch.Tensor) -> torch.Tensor:
        dist.all_reduce(x)
        return x + world.rank() + dist.get_world_size(world)

    def gathered(x: torch.Tensor) -> torch.Tensor:
        return functional.all_gather_tensor(functional.all_reduce(x, "sum", world), 0, world) + 1

    def async_all_reduce(x: torch.Tensor) -> torch.Tensor:
        work = dist.all_reduce(x, async_op=True)
        work.wait()
        return x + len(work.result())

    def other_collectives(x: torch.Tensor) -> torch.Tensor:
        dist.barrier()
        dist.broadcast(x, 0)
        (dist.send if rank else dist.recv)(x, 1 - rank)
        return x * 2

    # In older releases of torch, Dynamo does not recognize a subclass of ProcessGroup, and breaks the graph.
    variable = getattr(dynamo_distributed, "ProcessGroupVariable", None)
    is_recognized = variable is None or variable.is_process_group(world)
    values: list[Any] = []
    for fullgraph, functions in (
        (is_recognized, [in_place, gathered]),
        (False, [async_all_reduce, other_collectives]),
    ):
        for function in functions:
            compiled = torch.compile(function, backend="aot_eager", fullgraph=fullgraph)
            values.append([compiled(torch.ones(3) + rank).tolist() for _ in range(2)])
    torch.compiler.reset()
    return values


@pytest.mark.timeout(200)
def test_compiled_functions_may_call_collectives(pool: Pool):
    results = pool.run(compiled_functions, [0, 0], deadline_s=150.0)
    assert results == pool.run(compiled_functions, [0, 0], backend="gloo", deadline_s=150.0)


def functions_of(cls: type) -> Iterator[tuple[str, FunctionType]]:
    for base in cls.__mro__:
        if base.__module__.startswith("frogzmq"):
            for name, member in vars(base).items():
                function = member.fget if isinstance(member, property) else member
                if isinstance(function, FunctionType):
                    yield f"{base.__name__}.{name}", function


def traceable_functions(rank: int, size: int) -> list[str]:
    """Return the frogzmq functions that torch may call and that Dynamo would trace."""
    tensor = torch.ones(2)
    sparse = torch.ones(2).to_sparse()
    works = [
        dist.all_reduce(tensor, async_op=True),
        dist.all_reduce(sparse, async_op=True),
        dist.isend(tensor, 1 - rank) if rank else dist.irecv(tensor, 1 - rank),
        dist.all_to_all_single(torch.ones(2), tensor, [1, 1], [1, 1], async_op=True),
    ]
    for work in works:
        work.wait()
    classes = {type(dist.group.WORLD), *map(type, works)}
    assert len(classes) == 3
    functions = [pair for cls in classes for pair in functions_of(cls)]
    return [name for name, function in functions if not getattr(function, "_torchdynamo_disable", False)]


def test_dynamo_traces_no_entry_point(pool: Pool):
    assert pool.run(traceable_functions, [0, 0]) == [[], []]


def test_dynamo_is_not_imported_unless_the_script_compiles(machines: Callable[[int], list[Path]]):
    code = (
        "import sys, torch, torch.distributed as dist\n"
        "dist.init_process_group('frogzmq', store=dist.HashStore(), rank=0, world_size=1)\n"
        "dist.all_reduce(torch.ones(3)); dist.all_reduce(torch.ones(3), async_op=True).wait()\n"
        "print('torch._dynamo' in sys.modules); dist.destroy_process_group()"
    )
    env = {
        "PATH": "/usr/bin:/bin",
        "FROGZMQ_RUNTIME_DIR": str(machines(1)[0]),
        "PYTHONPATH": ":".join(p for p in sys.path if p),
    }
    result = subprocess.run([sys.executable, "-c", code], env=env, capture_output=True, text=True, check=True)
    assert result.stdout.strip() == "False", result.stderr


# -------------------------------------------------------------------------------- profiles
def profile_collectives(rank: int, size: int) -> list[tuple[str, str, float]]:
    """Return the frogzmq events of a profile in which rank 1 is late for every collective."""
    ddp = DistributedDataParallel(nn.Linear(5, 3))
    for _ in range(2):  # DDP rebuilds its buckets after the first step.
        ddp(torch.ones(2, 5)).sum().backward()
    dist.barrier()

    def delay_rank_1() -> None:
        if rank == 1:
            time.sleep(DELAY_S)

    with profile(activities=[ProfilerActivity.CPU], record_shapes=True) as prof:
        delay_rank_1()
        dist.all_reduce(torch.ones(7, 11))
        delay_rank_1()
        work = dist.all_gather([torch.empty(6), torch.empty(6)], torch.ones(6), async_op=True)
        torch.ones(9).sum()
        work.wait()
        loss = ddp(torch.ones(2, 5)).sum()
        delay_rank_1()
        loss.backward()
        delay_rank_1()
        dist.barrier()
        if rank:
            dist.send(torch.ones(4), 0)
        else:
            dist.recv(torch.ones(4), 1)
    events = [event for event in prof.events() if event.name.startswith("frogzmq:")]
    assert not any(child.name.startswith("aten::sum") for event in events for child in event.cpu_children)
    return [(event.name, str(event.input_shapes), event.time_range.elapsed_us() / 1e6) for event in events]


def test_profile_shows_input_shapes_and_wait_times(pool: Pool):
    events = pool.run(profile_collectives, [0, 0])[0]
    calls = [(name, shapes) for name, shapes, _ in events if not name.endswith(" wait")]
    assert calls == [
        ("frogzmq:all_reduce", "[[7, 11]]"),
        ("frogzmq:all_gather", "[[6]]"),
        ("frogzmq:all_reduce", "[[18]]"),  # DDP's bucket
        ("frogzmq:barrier", "[]"),
        ("frogzmq:recv", "[[4]]"),
    ]
    slow_events = [(name, shapes) for name, shapes, seconds in events if seconds > 0.6 * DELAY_S]
    assert set(slow_events) >= {
        ("frogzmq:all_reduce", "[[7, 11]]"),
        ("frogzmq:all_gather wait", "[[6], [6]]"),
        ("frogzmq:all_reduce wait", "[[18]]"),
        ("frogzmq:barrier", "[]"),
    }, events


def outlives_the_profile(rank: int, size: int) -> float:
    """Stop the profiler while operations are in flight. They must not report to it afterwards."""
    tensors = [torch.ones(5000) for _ in range(50)]
    for _ in range(3):
        with profile(activities=[ProfilerActivity.CPU], record_shapes=True) as prof:
            works = [dist.all_reduce(tensor, async_op=True) for tensor in tensors]
        del prof
        for work in works:
            work.get_future().wait()
    return float(tensors[0][0])


def test_operations_may_outlive_a_profile(pool: Pool):
    assert pool.run(outlives_the_profile, [0, 0]) == [8.0, 8.0]


def profiled_errors(rank: int, size: int) -> str:
    with profile(activities=[ProfilerActivity.CPU]):
        if rank == 1:
            return ""
        try:
            dist.all_reduce(torch.ones(3))
        except dist.DistBackendError as error:
            return type(error).__name__
    return "no error"


def test_profiling_does_not_change_the_error_type(pool: Pool):
    assert pool.run(profiled_errors, [0, 0]) == ["RankLost", ""]


# ------------------------------------------------------------------- communication hooks
def compiled_steps(rank: int, size: int, name: str) -> list[float]:
    """Compile a whole training step, during which DDP calls the hook from C++."""
    from frogzmq import hooks

    torch.manual_seed(0)
    ddp = DistributedDataParallel(nn.Linear(6, 3))
    optimizer = torch.optim.SGD(ddp.parameters(), lr=0.1)
    state, hook = {
        "every_k": (hooks.EveryKState(2), hooks.every_k),
        "quantized": (hooks.QuantizedState(), hooks.quantized),
    }[name]
    ddp.register_comm_hook(state, hook)  # type: ignore[arg-type]

    def step(x: torch.Tensor) -> torch.Tensor:
        loss = ddp(x).square().mean()
        optimizer.zero_grad()
        loss.backward()
        return loss.detach()

    compiled = torch.compile(step, backend="aot_eager")
    return [float(compiled(torch.full((4, 6), 1.0 + rank))) for _ in range(3)]


@pytest.mark.parametrize("name", ["every_k", "quantized"])
def test_hooks_run_in_compiled_steps(pool: Pool, name: str):
    results = pool.run(compiled_steps, [0, 0], name, deadline_s=110.0)
    assert results[0][0] > 0
    assert results[1][0] > results[0][0]
