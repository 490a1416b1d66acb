"""The backend handles every ``ProcessGroup``, ``Backend`` and ``Work`` attribute of the installed torch."""

from __future__ import annotations

import re
import time
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from support.ranks.pool import Pool
from support.running.waiting import HOUR_S
from torch._C._distributed_c10d import Backend, ProcessGroup, Work

from frogzmq.backend.process_group import UNSUPPORTED_METHODS, FrogProcessGroup
from frogzmq.backend.work import CompositeWork, FrogWork

pytestmark = pytest.mark.torch

INHERITED = {
    # Nested types and constants.
    "BackendType",
    "CUSTOM",
    "GLOO",
    "MPI",
    "NCCL",
    "UCC",
    "UNDEFINED",
    "XCCL",
    "Options",
    # Used only for groups that torch assembles from backends itself.
    "_backend_id",
    "_register_backend",
    "_set_default_backend",
    # Independent of the backend.
    "_has_hooks",
    "_id",
    "bound_device_id",
    "boxed",
    "unbox",
    "_pybind11_conduit_v1_",
}
"""Attributes whose implementation in torch's base class is correct for a frogzmq group."""
WORK_INHERITED = {
    "_pybind11_conduit_v1_",
    "boxed",
    "unbox",
    "_get_op_type",
    "_get_duration",
    "_get_sequence_number",
    "get_future_result",  # torch raises an error that names the method.
    "block_current_stream",  # Used for CUDA graphs.
}


def frogzmq_attributes(cls: type) -> set[str]:
    return {name for base in cls.__mro__ if base.__module__.startswith("frogzmq") for name in vars(base)}


def public(*classes: type) -> set[str]:
    return {name for cls in classes for name in dir(cls) if not name.startswith("__")}


def test_every_process_group_attribute_is_handled():
    """Fails if a new torch release adds an attribute that needs a decision."""
    unhandled = public(ProcessGroup, Backend) - frogzmq_attributes(FrogProcessGroup) - INHERITED
    assert not unhandled, (
        "Implement these in frogzmq/backend/process_group.py, or add them to INHERITED with a reason."
    )


def test_every_work_attribute_is_handled():
    for cls in (FrogWork, CompositeWork):
        assert not public(Work) - frogzmq_attributes(cls) - WORK_INHERITED, cls


def test_every_override_that_cpp_looks_up_is_defined():
    include = Path(torch.__file__).parent / "include/torch/csrc/distributed/c10d"
    text = next(include.rglob("PyProcessGroup.hpp")).read_text()
    text = re.sub(r"/\*.*?\*/|//[^\n]*", "", text)
    override_names = set(
        re.findall(
            r"(?:PYBIND11|WORK)_OVERRIDE\w*\((?:[^,()]|\([^()]*\))*?(?:,\s*)?ProcessGroup,\s*(\w+)", text
        )
    )
    override_names |= set(re.findall(r'"(\w+)"', text)) - public(Work) - {"__qualname__"}
    assert len(override_names) > 15
    assert sorted(override_names - frogzmq_attributes(FrogProcessGroup)) == []


def query_capabilities(rank: int, size: int) -> dict[str, Any]:
    world: Any = dist.group.WORLD
    cpu = torch.device("cpu")
    backend = world._get_backend(cpu)
    rejected = []
    for name in UNSUPPORTED_METHODS:
        with pytest.raises(
            NotImplementedError, match=rf"{name}: This method is not supported by frogzmq\. .+"
        ):
            getattr(backend, name)()
        rejected.append(name)
    assert "barrier" not in rejected
    return {
        "supports": [
            name for name in dir(backend) if name.startswith("supports_") and getattr(backend, name) is True
        ],
        "alloc": backend.supports_tensor_alloc(cpu),
        "error": backend.get_error().name,
        "bound": world.bound_device_id,
    }


@pytest.mark.integration
def test_capabilities_are_reported_and_unsupported_methods_give_advice(pool: Pool):
    want = {"supports": ["supports_reconfigure"], "alloc": False, "error": "SUCCESS", "bound": None}
    assert pool.run(query_capabilities, [0, 0]) == [want] * 2


def work_timeouts(rank: int, size: int) -> list[float]:
    large = torch.zeros((129 << 20) // 4)  # Large enough to be segmented.
    works: list[Any] = [
        dist.all_reduce(torch.ones(1), async_op=True),
        dist.all_reduce(large, async_op=True),
        dist.isend(torch.ones(1), 1 - rank),
        dist.irecv(torch.ones(1), 1 - rank),
        dist.all_to_all_single(torch.ones(2), torch.ones(2), [1, 1], [1, 1], async_op=True),
    ]
    for work in works:
        work.wait()
    return [work.timeout.total_seconds() for work in works]


@pytest.mark.integration
def test_every_work_reports_its_timeout(pool: Pool):
    assert pool.run(work_timeouts, [0, 0], timeout_s=40.0) == [[40.0] * 5] * 2


def fsdp2_from_group_memory(rank: int, size: int) -> float:
    """Enable FSDP2's option to allocate buffers from the group. torch checks if the group supports it."""
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    torch.manual_seed(0)
    net: Any = fully_shard(torch.nn.Linear(6, 4), mesh=init_device_mesh("cpu", (size,)))
    net.set_allocate_memory_from_process_group_for_comm(True)
    loss = net(torch.ones(2, 6)).square().mean()
    loss.backward()
    return float(loss)


@pytest.mark.integration
def test_fsdp2_allocation_from_the_process_group_matches_gloo(pool: Pool):
    assert pool.run(fsdp2_from_group_memory, [0, 1]) == pool.run(
        fsdp2_from_group_memory, [0, 1], backend="gloo"
    )


def gather_sharded_tensor(rank: int, size: int) -> list[float]:
    """Gather a ShardedTensor, which chooses the device for the gather by the backend's name."""
    from torch.distributed._shard import sharded_tensor
    from torch.distributed._shard.sharding_spec import ChunkShardingSpec

    spec = ChunkShardingSpec(dim=0, placements=[f"rank:{r}/cpu" for r in range(size)])
    shards = sharded_tensor.full(spec, (5, 3), 2.0)
    gathered = torch.empty(5, 3) if rank == 0 else None
    shards.gather(0, gathered)
    return [] if gathered is None else gathered.flatten().tolist()


@pytest.mark.integration
def test_sharded_tensor_is_gathered_on_an_available_device(pool: Pool):
    assert pool.run(gather_sharded_tensor, [0, 0]) == [[2.0] * 15, []]


# ------------------------------------------------------ features that torch limits to Gloo and NCCL
def run_monitored_barriers(rank: int, size: int) -> tuple[str, float, float]:
    dist.monitored_barrier()
    dist.monitored_barrier(timeout=timedelta(hours=1), wait_all_ranks=True)
    start = time.monotonic()
    error_text = ""
    if rank in (0, 2):
        try:
            dist.monitored_barrier(timeout=timedelta(seconds=0.5), wait_all_ranks=True)
        except RuntimeError as error:
            error_text = str(error)
    seconds = time.monotonic() - start
    store: Any = dist.distributed_c10d._get_default_store()
    store.set(f"done{rank}", "1")
    store.wait([f"done{r}" for r in range(size)])
    total = torch.ones(1)
    dist.all_reduce(total)  # The group is still usable.
    return error_text, seconds, float(total)


@pytest.mark.integration
def test_monitored_barrier_names_the_missing_ranks(pool: Pool):
    results = pool.run(run_monitored_barriers, [0, 0, 1, 1], timeout_s=HOUR_S)
    assert "Ranks 1, 3 failed to pass monitoredBarrier" in results[0][0]
    assert "rank 0" in results[2][0]
    assert results[1][0] == results[3][0] == ""
    assert results[0][1] > 0.4
    assert [total for _, _, total in results] == [4.0] * 4


def time_out_after_set_timeout(rank: int, size: int, public: bool) -> str:
    c10d: Any = dist.distributed_c10d
    set_timeout = dist.set_timeout if public else c10d._set_pg_timeout  # type: ignore[attr-defined]
    other = dist.new_group(timeout=timedelta(hours=1))
    set_timeout(timedelta(seconds=0.5), other)
    if rank == 0:
        try:
            dist.all_reduce(torch.ones(1), group=other)
        except dist.DistBackendError as error:
            return type(error).__name__
    else:
        dist.distributed_c10d._get_default_store().wait(["timed out"])
    return ""


def time_out_and_notify(rank: int, size: int, public: bool) -> str:
    try:
        return time_out_after_set_timeout(rank, size, public)
    finally:
        if rank == 0:
            dist.distributed_c10d._get_default_store().set("timed out", "1")


@pytest.mark.integration
@pytest.mark.parametrize("public", [False, True], ids=["_set_pg_timeout", "set_timeout"])
@pytest.mark.filterwarnings("ignore:`torch.distributed.distributed_c10d._set_pg_timeout` is deprecated")
def test_group_timeout_can_be_changed(pool: Pool, public: bool):
    if public and not hasattr(dist, "set_timeout"):
        pytest.skip("this torch version has no dist.set_timeout")
    assert pool.run(time_out_and_notify, [0, 0], public) == ["DeadlineExceeded", ""]


def call_patched_functions(rank: int, size: int) -> list[str]:
    """Call the torch functions that frogzmq patches on a real Gloo group."""
    dist.new_group(backend="frogzmq")  # the first frogzmq group installs the patches
    dist.monitored_barrier(timeout=timedelta(seconds=20))
    dist.distributed_c10d._set_pg_timeout(timedelta(seconds=7))
    group: Any = dist.group.WORLD
    return [type(group).__name__, str(group._get_backend(torch.device("cpu")).options._timeout)]


@pytest.mark.integration
@pytest.mark.filterwarnings("ignore:`torch.distributed.distributed_c10d._set_pg_timeout` is deprecated")
def test_torch_patches_do_not_affect_gloo_groups(pool: Pool):
    assert pool.run(call_patched_functions, [0, 0], backend="gloo") == [["ProcessGroup", "0:00:07"]] * 2


def gather_into_one_tensor(rank: int, size: int) -> list[int] | None:
    world: Any = dist.group.WORLD
    options = dist.GatherOptions()
    options.rootRank = 1
    output = torch.zeros(2 * size, dtype=torch.int64) if rank == 1 else None
    world.gather_single(output, torch.tensor([rank, rank + 10]), options).wait()
    return None if output is None else output.tolist()


@pytest.mark.integration
def test_gather_single_concatenates_on_the_root(pool: Pool):
    assert pool.run(gather_into_one_tensor, [0, 0]) == [None, [0, 10, 1, 11]]


def poll_coalesced_work(rank: int, size: int) -> list[float]:
    world: Any = dist.group.WORLD
    store = world.get_group_store()
    tensors = [torch.ones(1), torch.full((1,), 2.0)]
    if rank == 1:
        store.wait(["polled"])
    world._start_coalescing(torch.device("cpu"))
    for tensor in tensors:
        world.allreduce([tensor])
    work = world._end_coalescing(torch.device("cpu"))
    if rank == 0:
        assert not work.is_over()
        assert not work.is_completed()
        store.set("polled", "1")
    work.synchronize()
    assert work.is_over()
    assert work.is_completed()
    assert work.is_success()
    assert work.timeout == timedelta(seconds=HOUR_S)
    with pytest.raises(RuntimeError, match="not defined for this operation"):
        work._source_rank()
    return [tensor.item() for tensor in work.result()]


@pytest.mark.integration
def test_coalesced_work_completes_with_its_parts(pool: Pool):
    assert pool.run(poll_coalesced_work, [0, 0], timeout_s=HOUR_S) == [[2.0, 4.0]] * 2
