"""What torch may ask of a group: every name that the installed release knows is settled, and answers well."""

from __future__ import annotations

import re
import time
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from support.pool import Pool
from torch._C._distributed_c10d import Backend, ProcessGroup, Work

from frogzmq.backend.process_group import UNSUPPORTED_METHODS, FrogProcessGroup
from frogzmq.backend.work import CompositeWork, FrogWork

pytestmark = pytest.mark.torch

INHERITED = {
    "BackendType",
    "CUSTOM",
    "GLOO",
    "MPI",
    "NCCL",
    "UCC",
    "UNDEFINED",
    "XCCL",
    "Options",  # no questions
    "_backend_id",
    "_register_backend",
    "_set_default_backend",  # of groups that torch puts together itself
    "_has_hooks",
    "_id",
    "bound_device_id",
    "boxed",
    "unbox",
    "_pybind11_conduit_v1_",
}
"""Where the answer of torch's own class is right for a group of ours."""
WORK_INHERITED = {
    "_pybind11_conduit_v1_",
    "boxed",
    "unbox",
    "_get_op_type",
    "_get_duration",
    "_get_sequence_number",
    "get_future_result",  # torch refuses these by name
    "block_current_stream",  # for CUDA graphs
}


def ours(cls: type) -> set[str]:
    return {name for each in cls.__mro__ if each.__module__.startswith("frogzmq") for name in vars(each)}


def public(*classes: type) -> set[str]:
    return {name for cls in classes for name in dir(cls) if not name.startswith("__")}


def test_every_name_of_a_group_is_settled():
    """A new release of torch shows here what is new in it."""
    open_names = public(ProcessGroup, Backend) - ours(FrogProcessGroup) - INHERITED
    assert not open_names, (
        "answer these in frogzmq/backend/process_group.py, or say why torch's own answer is right"
    )


def test_every_name_of_a_work_is_settled():
    for cls in (FrogWork, CompositeWork):
        assert not public(Work) - ours(cls) - WORK_INHERITED, cls


def test_everything_that_cpp_looks_up_in_python_is_there():
    include = Path(torch.__file__).parent / "include/torch/csrc/distributed/c10d"
    text = next(include.rglob("PyProcessGroup.hpp")).read_text()
    text = re.sub(r"/\*.*?\*/|//[^\n]*", "", text)
    named = set(
        re.findall(
            r"(?:PYBIND11|WORK)_OVERRIDE\w*\((?:[^,()]|\([^()]*\))*?(?:,\s*)?ProcessGroup,\s*(\w+)", text
        )
    )
    named |= set(re.findall(r'"(\w+)"', text)) - {"get_future"}
    assert len(named) > 15
    assert not named - ours(FrogProcessGroup)


def asked(rank: int, size: int) -> dict[str, Any]:
    world: Any = dist.group.WORLD
    cpu = torch.device("cpu")
    backend = world._get_backend(cpu)
    refusals = []
    for name in UNSUPPORTED_METHODS:
        with pytest.raises(NotImplementedError, match=f"{name}: not supported by frogzmq: .+"):
            getattr(backend, name)()
        refusals.append(name)
    assert "barrier" not in refusals
    return {
        "can": [
            name for name in dir(backend) if name.startswith("supports_") and getattr(backend, name) is True
        ],
        "alloc": backend.supports_tensor_alloc(cpu),
        "error": backend.get_error().name,
        "bound": world.bound_device_id,
    }


def test_questions_have_answers_and_refusals_say_what_to_do(pool: Pool):
    want = {"can": ["supports_reconfigure"], "alloc": False, "error": "SUCCESS", "bound": None}
    assert pool.run(asked, [0, 0]) == [want] * 2


def works_timeouts(rank: int, size: int) -> list[float]:
    large = torch.zeros((129 << 20) // 4)  # goes in segments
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


def test_works_know_their_timeout(pool: Pool):
    assert pool.run(works_timeouts, [0, 0], timeout_s=40.0) == [[40.0] * 5] * 2


def fsdp2_from_group_memory(rank: int, size: int) -> float:
    """FSDP2's option to take buffers from the group: torch asks whether there are any."""
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    torch.manual_seed(0)
    net: Any = fully_shard(torch.nn.Linear(6, 4), mesh=init_device_mesh("cpu", (size,)))
    net.set_allocate_memory_from_process_group_for_comm(True)
    loss = net(torch.ones(2, 6)).square().mean()
    loss.backward()
    return float(loss)


def test_fsdp2_may_ask_for_the_groups_memory(pool: Pool):
    assert pool.run(fsdp2_from_group_memory, [0, 1]) == pool.run(
        fsdp2_from_group_memory, [0, 1], backend="gloo"
    )


def gathered_shards(rank: int, size: int) -> list[float]:
    """ShardedTensor asks by name on which device it may gather."""
    from torch.distributed._shard import sharded_tensor
    from torch.distributed._shard.sharding_spec import ChunkShardingSpec

    spec = ChunkShardingSpec(dim=0, placements=[f"rank:{r}/cpu" for r in range(size)])
    shards = sharded_tensor.full(spec, (5, 3), 2.0)
    whole = torch.empty(5, 3) if rank == 0 else None
    shards.gather(0, whole)
    return [] if whole is None else whole.flatten().tolist()


def test_sharded_tensors_stay_where_there_is_a_device(pool: Pool):
    assert pool.run(gathered_shards, [0, 0]) == [[2.0] * 15, []]


# ------------------------------------------------------ what torch does for Gloo and NCCL by name
def monitored(rank: int, size: int) -> tuple[str, float, float]:
    dist.monitored_barrier()
    dist.monitored_barrier(timeout=timedelta(seconds=30), wait_all_ranks=True)
    start = time.monotonic()
    said = ""
    if rank in (0, 2):
        try:
            dist.monitored_barrier(timeout=timedelta(seconds=0.5), wait_all_ranks=True)
        except RuntimeError as error:
            said = str(error)
    seconds = time.monotonic() - start
    store: Any = dist.distributed_c10d._get_default_store()
    store.set(f"over{rank}", "1")
    store.wait([f"over{r}" for r in range(size)])
    total = torch.ones(1)
    dist.all_reduce(total)  # and they go on
    return said, seconds, float(total)


def test_monitored_barrier_names_who_did_not_come(pool: Pool):
    results = pool.run(monitored, [0, 0, 1, 1])
    assert "Ranks 1, 3 failed to pass monitoredBarrier" in results[0][0]
    assert "rank 0" in results[2][0]
    assert results[1][0] == results[3][0] == ""
    assert 0.4 < results[0][1] < 15
    assert [total for _, _, total in results] == [4.0] * 4


def later_timeout(rank: int, size: int, public: bool) -> str:
    c10d: Any = dist.distributed_c10d
    set_timeout = dist.set_timeout if public else c10d._set_pg_timeout  # type: ignore[attr-defined]
    other = dist.new_group()
    set_timeout(timedelta(seconds=0.5), other)
    start = time.monotonic()
    if rank == 0:
        try:
            dist.all_reduce(torch.ones(1), group=other)
        except dist.DistBackendError as error:
            assert time.monotonic() - start < 15
            return type(error).__name__
    else:
        dist.distributed_c10d._get_default_store().wait(["told"])
    return ""


def and_tells(rank: int, size: int, public: bool) -> str:
    try:
        return later_timeout(rank, size, public)
    finally:
        if rank == 0:
            dist.distributed_c10d._get_default_store().set("told", "1")


@pytest.mark.parametrize("public", [False, True], ids=["_set_pg_timeout", "set_timeout"])
@pytest.mark.filterwarnings("ignore:`torch.distributed.distributed_c10d._set_pg_timeout` is deprecated")
def test_a_groups_timeout_can_be_changed(pool: Pool, public: bool):
    if public and not hasattr(dist, "set_timeout"):
        pytest.skip("this torch has no public way")
    assert pool.run(and_tells, [0, 0], public) == ["DeadlineExceeded", ""]


def others_go_the_old_way(rank: int, size: int) -> list[str]:
    """Patches of torch leave Gloo's groups alone."""
    dist.monitored_barrier(timeout=timedelta(seconds=20))
    dist.distributed_c10d._set_pg_timeout(timedelta(seconds=7))
    group: Any = dist.group.WORLD
    return [type(group).__name__, str(group._get_backend(torch.device("cpu")).options._timeout)]


@pytest.mark.filterwarnings("ignore:`torch.distributed.distributed_c10d._set_pg_timeout` is deprecated")
def test_gloos_own_groups_are_left_alone(pool: Pool):
    assert pool.run(others_go_the_old_way, [0, 0], backend="gloo") == [["ProcessGroup", "0:00:07"]] * 2
