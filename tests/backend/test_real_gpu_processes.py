"""What a DDP rank's process goes through on a real GPU: forks, long runs and a ruined CUDA context."""

import gc
from contextlib import closing
from functools import partial

import pytest
import torch
import torch.distributed as dist
from support.devices.real_gpu import (
    BATCH_SIZE,
    GPU,
    IS_REHEARSAL,
    ROWS,
    assert_ended_by_assertion,
    assert_equals_one_process,
    assert_memory_is_level,
    loss_of,
    make_large_model,
    make_model,
    make_optimizer,
    memory_mib,
    ruin_context,
    train,
    weights_of,
)
from support.ranks.pool import set_flag, wait_for_flags
from support.team.members import Members
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

pytestmark = [pytest.mark.integration, pytest.mark.torch, pytest.mark.cuda]


def train_with_loader_workers(rank, size):
    """Leave all garbage to the workers. One that frees inherited pinned memory aborts."""
    model = DistributedDataParallel(make_model())
    optimizer = make_optimizer(model)
    loader = DataLoader(
        torch.cat([batch.chunk(size)[rank] for batch in ROWS.split(BATCH_SIZE)]),
        BATCH_SIZE // size,
        num_workers=2,
        pin_memory=not IS_REHEARSAL,
        worker_init_fn=lambda _: gc.collect(),
        multiprocessing_context="fork",
    )
    gc.collect()
    gc.disable()
    for epoch in range(3):
        if rank == 1:  # so that the sum is still in flight when rank 0 forks
            wait_for_flags(f"forked {epoch}")
        work = dist.all_reduce(total := torch.ones(1000, device=GPU), async_op=True)
        batches = iter(loader)
        set_flag(f"forked {epoch}")
        for rows in batches:
            assert IS_REHEARSAL or rows.is_pinned()
            loss_of(model, rows).backward()
            optimizer.step()
            optimizer.zero_grad()
        work.wait()
        assert total.eq(size).all()
    assert_equals_one_process(weights_of(model), steps=3 * len(loader))


def test_loader_workers_that_are_forked_during_a_collective_survive(own_pool):
    own_pool.run(train_with_loader_workers, [0, 1])


def measure_memory(rank, size):
    gc.disable()
    model = DistributedDataParallel(make_large_model(), bucket_cap_mb=4)
    optimizer = make_optimizer(model)
    sizes = []
    for step in range(50):
        train(model, rank, size, optimizer=optimizer, steps=1)
        dist.all_reduce(torch.ones((1 << 20) + step, device=GPU), async_op=True)  # no rank waits for it
        sizes.append(memory_mib())
    dist.barrier()
    return sizes[9], sizes[-1]


@pytest.mark.linux
def test_memory_stays_level_without_garbage_collection(own_pool):
    for early, late in own_pool.run(measure_memory, [0, 1]):
        assert_memory_is_level(early, late)


def train_until_assertion(rank, url):
    dist.init_process_group("frogzmq", url, rank=rank, world_size=2)
    model = DistributedDataParallel(make_model())
    train(model, rank, 2, steps=3)
    if rank == 1:
        next(model.parameters()).register_hook(lambda _: ruin_context())
    train(model, rank, 2)


def test_a_device_side_assertion_ends_both_ranks(fleet, tmp_path):
    url = f"file://{tmp_path}/store"
    with closing(Members(fleet.start().runtime_dir, tmp_path)) as processes:
        survivor, failed = processes.start(*(partial(train_until_assertion, rank, url) for rank in range(2)))
        processes.finish()
        assert_ended_by_assertion(failed)
        assert survivor.error.startswith("RankLost")
