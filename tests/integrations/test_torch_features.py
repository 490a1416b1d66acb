"""PyTorch features that are built on collectives give the same results on frogzmq as on Gloo."""

from __future__ import annotations

import copy
import tempfile
from collections.abc import Callable
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from support.ranks.pool import Pool
from torch import nn
from torch.nn.parallel import DistributedDataParallel

pytestmark = [pytest.mark.integration, pytest.mark.torch, pytest.mark.ecosystem, pytest.mark.timeout(300)]
STEPS = 5


def model() -> nn.Module:
    torch.manual_seed(5)
    return nn.Sequential(nn.Linear(32, 65), nn.GELU(), nn.Linear(65, 33), nn.GELU(), nn.Linear(33, 3))


def loss_of(net: nn.Module, rank: int, step: int) -> torch.Tensor:
    generator = torch.Generator().manual_seed(97 * step + rank)
    x = torch.randn(8, 32, generator=generator)
    return nn.functional.mse_loss(net(x), x[:, :3].sin())


def flat(parameters) -> list[float]:
    return torch.cat([p.detach().reshape(-1) for p in parameters]).tolist()


def with_ddp(rank: int, size: int) -> list[float]:
    ddp = DistributedDataParallel(model())
    optimizer = torch.optim.AdamW(ddp.parameters(), lr=1e-2)
    for step in range(STEPS):
        optimizer.zero_grad()
        loss_of(ddp, rank, step).backward()
        optimizer.step()
    return flat(ddp.parameters())


def with_fully_shard(rank: int, size: int) -> list[float]:
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    mesh = init_device_mesh("cpu", (size,))
    net = model()
    for layer in net:
        if isinstance(layer, nn.Linear):
            fully_shard(layer, mesh=mesh)
    fully_shard(net, mesh=mesh)
    optimizer = torch.optim.AdamW(net.parameters(), lr=1e-2)
    for step in range(STEPS):
        optimizer.zero_grad()
        loss_of(net, rank, step).backward()
        optimizer.step()
    return flat(p.full_tensor() for p in net.parameters())


def with_fsdp1(rank: int, size: int) -> list[float]:
    from torch.distributed.fsdp import FullyShardedDataParallel

    net = FullyShardedDataParallel(model(), device_id=torch.device("cpu"))
    optimizer = torch.optim.AdamW(net.parameters(), lr=1e-2)
    for step in range(STEPS):
        optimizer.zero_grad()
        loss_of(net, rank, step).backward()
        optimizer.step()
    with FullyShardedDataParallel.summon_full_params(net):
        return flat(net.parameters())


def with_zero(rank: int, size: int) -> list[float]:
    from torch.distributed.optim import ZeroRedundancyOptimizer

    ddp = DistributedDataParallel(model())
    optimizer = ZeroRedundancyOptimizer(ddp.parameters(), torch.optim.AdamW, lr=1e-2)
    for step in range(STEPS):
        optimizer.zero_grad()
        loss_of(ddp, rank, step).backward()
        optimizer.step()
    return flat(ddp.parameters())


@pytest.fixture(scope="module")
def reference(pool: Pool) -> list[float]:
    return pool.run(with_ddp, [0, 0, 1], backend="gloo")[0]


@pytest.mark.end_to_end
@pytest.mark.parametrize(
    "train", [with_ddp, with_fully_shard, with_fsdp1, with_zero], ids=lambda f: f.__name__
)
def test_sharded_training_equals_ddp(pool: Pool, reference: list[float], train: Callable[..., list[float]]):
    for values in pool.run(train, [0, 1, 1], deadline_s=200.0):
        torch.testing.assert_close(torch.tensor(values), torch.tensor(reference), atol=1e-5, rtol=1e-5)


def uneven_batches(rank: int, size: int, join: bool) -> str | list[float]:
    from torch.distributed.algorithms.join import Join

    ddp = DistributedDataParallel(model())
    optimizer = torch.optim.SGD(ddp.parameters(), lr=0.05)
    batches = 6 + 2 * rank

    def train() -> None:
        for step in range(batches):
            optimizer.zero_grad()
            loss_of(ddp, rank, step).backward()
            optimizer.step()

    if join:
        with Join([ddp]):
            train()
        return flat(ddp.parameters())
    try:
        train()
    except RuntimeError as error:
        return str(error)
    dist.destroy_process_group()
    return ""


def test_uneven_batches_join(pool: Pool):
    on_frogzmq = pool.run(uneven_batches, [0, 1], True)
    on_gloo = pool.run(uneven_batches, [0, 1], True, backend="gloo")
    assert on_frogzmq[0] == on_frogzmq[1]
    torch.testing.assert_close(torch.tensor(on_frogzmq[0]), torch.tensor(on_gloo[0]), atol=1e-6, rtol=1e-5)


def test_uneven_batches_without_join_report_the_rank_that_left(pool: Pool):
    texts = pool.run(uneven_batches, [0, 1], False, timeout_s=20.0)
    assert texts[0] == ""
    assert "rank 0" in texts[1]
    assert "left" in texts[1]


def train_with_unused_branch(rank: int, size: int, find_unused: bool) -> list[float] | str:
    """Train a model with a branch that only rank 1 uses, and only on odd steps."""
    torch.manual_seed(1)
    one = nn.Linear(4, 2)
    two = nn.Linear(4, 2)

    class Branching(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.one = one
            self.two = two

        def forward(self, x: torch.Tensor, second: bool) -> torch.Tensor:
            return self.one(x) + self.two(x) if second else self.one(x)

    ddp = DistributedDataParallel(Branching(), find_unused_parameters=find_unused)
    optimizer = torch.optim.SGD(ddp.parameters(), lr=0.1)
    try:
        for step in range(20):
            optimizer.zero_grad()
            x = torch.randn(3, 4, generator=torch.Generator().manual_seed(10 * step + rank))
            ddp(x, step % 2 == 1 and rank == 1).square().mean().backward()
            optimizer.step()
    except RuntimeError as error:
        return type(error).__name__
    return flat(ddp.parameters())


@pytest.mark.parametrize("find_unused", [True, False])
def test_parameters_without_gradient(pool: Pool, find_unused: bool):
    on_frogzmq = pool.run(train_with_unused_branch, [0, 1], find_unused)
    on_gloo = pool.run(train_with_unused_branch, [0, 1], find_unused, backend="gloo")
    if find_unused:
        assert on_frogzmq[0] == on_frogzmq[1]
        torch.testing.assert_close(
            torch.tensor(on_frogzmq[0]), torch.tensor(on_gloo[0]), atol=1e-6, rtol=1e-6
        )
    else:
        assert on_frogzmq == on_gloo
        assert "RuntimeError" in on_frogzmq


def checkpoint(rank: int, size: int, directory: str, write: bool) -> list[float]:
    import torch.distributed.checkpoint as dcp
    from torch.distributed.checkpoint.state_dict import get_model_state_dict, set_model_state_dict
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    net = model()
    if not write:
        with torch.no_grad():
            for p in net.parameters():
                p.zero_()
    fully_shard(net, mesh=init_device_mesh("cpu", (size,)))
    state = get_model_state_dict(net)
    if write:
        dcp.save(state, checkpoint_id=directory)
    else:
        dcp.load(state, checkpoint_id=directory)
        set_model_state_dict(net, state)
    return flat(p.full_tensor() for p in net.parameters())


def test_checkpoint_saved_by_three_ranks_loads_on_two(pool: Pool):
    with tempfile.TemporaryDirectory() as directory:
        written = pool.run(checkpoint, [0, 1, 1], directory, True, deadline_s=120.0)
        assert list(Path(directory).glob("*.distcp"))
        read = pool.run(checkpoint, [0, 1], directory, False, deadline_s=120.0)
    assert read == [written[0]] * 2
    assert written[0] == flat(model().parameters())


def state_dict_with_empty_shard(rank: int, size: int) -> int:
    from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict
    from torch.distributed.fsdp import FullyShardedDataParallel

    net = FullyShardedDataParallel(nn.Linear(32, 1), device_id=torch.device("cpu"), use_orig_params=True)
    return len(get_model_state_dict(net, options=StateDictOptions(cpu_offload=True)))


def test_rank_with_an_empty_shard_does_not_require_a_gpu(pool: Pool):
    assert pool.run(state_dict_with_empty_shard, [0, 1]) == [2, 2]


def sharded(fsdp_version: int) -> nn.Module:
    """Return a model, sharded with FSDP1 or FSDP2, whose last layer has fewer rows than there are ranks."""
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard

    torch.manual_seed(3)
    net = nn.Sequential(nn.Linear(32, 9), nn.GELU(), nn.Linear(9, 1))
    if fsdp_version == 1:
        return FullyShardedDataParallel(net, device_id=torch.device("cpu"), use_orig_params=True)
    return fully_shard(net, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))


def save_and_resume(rank: int, size: int, fsdp_version: int, directory: str) -> dict[str, list[float]]:
    """Train three steps, save a checkpoint with each method, and train three more steps from each."""
    import torch.distributed.checkpoint as dcp
    from torch.distributed.checkpoint.state_dict import (
        StateDictOptions,
        get_state_dict,
        set_model_state_dict,
        set_optimizer_state_dict,
    )

    def steps(net: nn.Module, optimizer: torch.optim.Optimizer, first: int) -> None:
        for step in range(first, first + 3):
            optimizer.zero_grad()
            x = torch.randn(8, 32, generator=torch.Generator().manual_seed(97 * step + rank))
            nn.functional.mse_loss(net(x), x[:, :1].sin()).backward()
            optimizer.step()

    def states(net: nn.Module, optimizer: torch.optim.Optimizer, **options: bool) -> dict[str, dict]:
        parts = get_state_dict(net, optimizer, options=StateDictOptions(**options))
        return {"net": parts[0], "optimizer": parts[1]}

    def fresh() -> tuple[nn.Module, torch.optim.Optimizer]:
        net = sharded(fsdp_version)
        return net, torch.optim.AdamW(net.parameters(), lr=1e-2)

    flattened = {"flatten_optimizer_state_dict": True}  # Otherwise torch cannot load FSDP1's optimizer state.
    trained = fresh()
    steps(*trained, 0)
    # With FSDP1 on a CPU, cpu_offload causes a segmentation fault in torch 2.13 with any backend.
    full_state = copy.deepcopy(states(*trained, full_state_dict=True, cpu_offload=fsdp_version == 2))
    dcp.save(states(*trained, **flattened), checkpoint_id=f"{directory}/sync")
    if fsdp_version == 2:  # async_save does not support FSDP1's tensors.
        offloaded = states(*trained, cpu_offload=True, **flattened)
        dcp.async_save(offloaded, checkpoint_id=f"{directory}/async").result()
    results = {}
    for name in ("none", "sync", "full", *(["async"] if fsdp_version == 2 else [])):
        net, optimizer = trained if name == "none" else fresh()
        if name == "full":
            # Load them separately. If both are passed at once, ranks with empty state skip the broadcast.
            options = StateDictOptions(full_state_dict=True, broadcast_from_rank0=True)
            set_model_state_dict(net, full_state["net"], options=options)
            set_optimizer_state_dict(net, optimizer, full_state["optimizer"], options=options)
        elif name != "none":
            state = states(net, optimizer, **flattened)
            dcp.load(state, checkpoint_id=f"{directory}/{name}")
            set_model_state_dict(net, state["net"])
            set_optimizer_state_dict(
                net, optimizer, state["optimizer"], options=StateDictOptions(**flattened)
            )
        steps(net, optimizer, 3)
        full = states(net, optimizer, full_state_dict=True)["net"]
        results[name] = flat(full.values()) if rank == 0 else []
    return results


@pytest.mark.soak
@pytest.mark.parametrize("fsdp_version", [1, 2])
def test_fsdp_resumes_from_every_kind_of_checkpoint_as_on_gloo(pool: Pool, tmp_path: Path, fsdp_version: int):
    (tmp_path / "gloo").mkdir()
    (tmp_path / "ours").mkdir()
    on_gloo = pool.run(
        save_and_resume, [0, 1], fsdp_version, f"{tmp_path}/gloo", backend="gloo", deadline_s=100.0
    )[0]
    on_frogzmq = pool.run(save_and_resume, [0, 1], fsdp_version, f"{tmp_path}/ours", deadline_s=100.0)[0]
    assert on_frogzmq == on_gloo
    assert all(result == on_frogzmq["none"] for result in on_frogzmq.values())


def compiled_ddp(rank: int, size: int, backend: str) -> list[float]:
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(32, 64), nn.GELU(), nn.Linear(64, 3))
    ddp = torch.compile(DistributedDataParallel(net), backend=backend)
    optimizer = torch.optim.SGD(net.parameters(), lr=0.1)
    for step in range(4):
        optimizer.zero_grad()
        loss_of(ddp, rank, step).backward()
        optimizer.step()
    return flat(net.parameters())


@pytest.mark.soak
@pytest.mark.parametrize("backend", ["aot_eager", "inductor"])
def test_compiled_ddp_equals_gloo(pool: Pool, backend: str):
    on_gloo = pool.run(compiled_ddp, [0, 1], backend, backend="gloo", deadline_s=200.0)
    assert pool.run(compiled_ddp, [0, 1], backend, deadline_s=200.0) == on_gloo


def tensor_parallel(rank: int, size: int) -> list[float]:
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.tensor import Shard, distribute_tensor
    from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

    mesh = init_device_mesh("cpu", (size,))
    torch.manual_seed(2)
    net = nn.Sequential(nn.Linear(8, 12), nn.ReLU(), nn.Linear(12, 4))
    x = torch.randn(5, 8)
    expected = net(x)
    split = parallelize_module(net, mesh, {"0": ColwiseParallel(), "2": RowwiseParallel()})
    torch.testing.assert_close(split(x), expected)
    dtensor = distribute_tensor(torch.arange(24.0).reshape(6, 4), mesh, [Shard(0)])
    return (dtensor.redistribute(placements=[Shard(1)]).full_tensor() + 1).sum().reshape(1).tolist()


def test_tensor_parallel_and_dtensor(pool: Pool):
    assert pool.run(tensor_parallel, [0, 1]) == [[300.0]] * 2


def functional(rank: int, size: int, compiled: bool) -> list[float]:
    import torch.distributed._functional_collectives as funcol

    def step(x: torch.Tensor) -> torch.Tensor:
        total = funcol.all_reduce(x * 2, "sum", dist.group.WORLD)
        gathered = funcol.all_gather_tensor(total + rank, 0, dist.group.WORLD)
        return funcol.reduce_scatter_tensor(gathered, "sum", 0, dist.group.WORLD) + 1

    call = torch.compile(step, backend="eager", fullgraph=True) if compiled else step
    return call(torch.tensor([1.0, 2.0]) + rank).tolist()


@pytest.mark.parametrize("compiled", [False, True])
def test_functional_collectives(pool: Pool, compiled: bool):
    # The sum of 2x is [6, 10]. Rank r's slice after the reduce-scatter is 2 * (6 + r, 10 + r). Then add 1.
    expected = [[13.0, 21.0], [15.0, 23.0]]
    assert pool.run(functional, [0, 1], compiled, deadline_s=200.0) == expected


def embeddings(rank: int, size: int, sparse: bool, disjoint: bool) -> list[float]:
    torch.manual_seed(0)
    net = nn.Embedding(300, 8, sparse=sparse)
    ddp = DistributedDataParallel(net)
    optimizer = torch.optim.SGD(ddp.parameters(), lr=0.5)
    for step in range(10):
        optimizer.zero_grad()
        generator = torch.Generator().manual_seed(step * 10 + rank)
        rows = torch.randint(0, 150, (7 + rank,), generator=generator) + (150 * rank if disjoint else 0)
        ddp(rows).square().sum().backward()
        optimizer.step()
    return flat(net.parameters())


@pytest.mark.parametrize("disjoint", [False, True])
def test_sparse_gradients_equal_dense_ones(pool: Pool, disjoint: bool):
    dense = pool.run(embeddings, [0, 1], False, disjoint)
    sparse = pool.run(embeddings, [0, 1], True, disjoint)
    assert sparse[0] == sparse[1]
    torch.testing.assert_close(torch.tensor(sparse[0]), torch.tensor(dense[0]), atol=1e-6, rtol=1e-6)
