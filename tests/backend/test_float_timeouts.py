"""Timeouts given as float seconds work wherever Gloo accepts them."""

from __future__ import annotations

from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from support.peers.processes import Fleet
from support.ranks.pool import Pool

import frogzmq
from frogzmq.backend.rendezvous.store import FrogStore
from frogzmq.fabric.client.client import Client
from frogzmq.fabric.wire.messages.jobs import JobJoin

pytestmark = [pytest.mark.integration, pytest.mark.torch]


def call_with_floats(rank: int, size: int) -> list[float]:
    group = dist.group.WORLD
    tensor = torch.ones(2)
    parts = [torch.ones(2) for _ in range(size)]
    group.set_timeout(60.0)
    dist.distributed_c10d._set_pg_timeout(60.0, group)
    group.monitored_barrier(60.0)
    group.barrier(60.0).wait(60.0)
    group.allreduce(tensor, timeout=60.0).wait(timeout=60.0)
    group.reduce(tensor, 0, dist.ReduceOp.SUM, 60.0).wait(60.0)
    group.broadcast(tensor, 0, 60.0).wait(60.0)
    group.allgather(parts, tensor, timeout=60.0).wait(60.0)
    group.gather(parts if rank == 0 else [], tensor, 0, 60.0).wait(60.0)
    group.scatter(tensor, parts if rank == 0 else [], 0, 60.0).wait(60.0)
    group.reduce_scatter(tensor, parts, dist.ReduceOp.SUM, 60.0).wait(60.0)
    group.alltoall_base(parts[0], tensor, [], [], timeout=60.0).wait(60.0)
    (dist.irecv(parts[0], 0) if rank else dist.isend(tensor, 1)).wait(60.0)
    return parts[0].tolist()


@pytest.mark.parametrize("backend", ["gloo", "frogzmq"])
def test_every_call_accepts_float_seconds(pool: Pool, backend: str) -> None:
    if backend == "gloo" and not hasattr(dist.ProcessGroup, "set_timeout"):
        pytest.skip("Gloo groups have no set_timeout in this version of torch")
    assert pool.run(call_with_floats, [0, 1], backend=backend) == [[8.0, 8.0]] * 2


def wait_for_an_absent_rank(rank: int, size: int) -> None:
    """The first check is torch's ``test_monitored_barrier_gloo_subgroup``."""
    frogzmq.install(as_gloo=True)
    try:
        monitored = dist.new_group(backend="gloo")
        plain = dist.new_group(backend="gloo")
        store = dist.PrefixStore("direct", dist.distributed_c10d._get_default_store())
        direct = dist.distributed_c10d.ProcessGroupGloo(store, rank, size, 45.5)
    finally:
        frogzmq.install(as_gloo=False)
    assert direct.barrier().timeout == timedelta(seconds=45.5)
    if rank == 0:
        with pytest.raises(RuntimeError, match="Rank 1 failed to pass monitoredBarrier in 100 ms"):
            dist.monitored_barrier(monitored, 0.1)
        with pytest.raises(frogzmq.DeadlineExceeded):
            plain.barrier(0.1).wait()
        with pytest.raises(TypeError, match="timedelta or a number of seconds, not '5'"):
            plain.set_timeout("5")
    dist.barrier()
    direct.shutdown()


def test_float_timeouts_expire_under_the_gloo_alias(pool: Pool) -> None:
    pool.run(wait_for_an_absent_rank, [0, 1])


def test_the_store_accepts_float_seconds(fleet: Fleet) -> None:
    client = Client(fleet.start().runtime_dir)
    try:
        join = JobJoin(
            job="one", num_ranks=1, node_rank=0, min_size=1, max_size=1, last_call_s=0.0, timeout_s=60.0
        )
        store = FrogStore.from_round(client, client.jobs.join(join), timedelta(seconds=600))
        with pytest.raises(dist.DistStoreError):
            store.wait(["missing"], 0.05)
    finally:
        client.close()
