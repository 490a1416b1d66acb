"""Segmented operations have the same results, errors and ordering as unsegmented ones.

The tests lower the segment size, so that small tensors are split.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from support.ranks.pool import Pool, set_flag, wait_for_flags
from support.running.waiting import HOUR_S, wait_until

import frogzmq
from frogzmq.fabric.client.segments import MAX_SEGMENTS_IN_FLIGHT, NETWORK_SEGMENTS_IN_FLIGHT

pytestmark = [pytest.mark.integration, pytest.mark.torch]

PLACEMENTS = pytest.mark.parametrize("placement", [(0, 0, 0), (0, 0, 1), (0, 1, 2)], ids=str)
COUNT = 400_003


@contextmanager
def segment_size(nbytes: int) -> Iterator[None]:
    """Set the segment size in this process. All ranks must use the same size."""
    group = dist.group.WORLD._group
    before, group.segment_bytes = group.segment_bytes, nbytes
    try:
        yield
    finally:
        group.segment_bytes = before


CASES = [
    (torch.float32, dist.ReduceOp.SUM, 100_000),
    (torch.float32, dist.ReduceOp.AVG, 1 << 20),
    (torch.bfloat16, dist.ReduceOp.SUM, 30_000),  # These segments are small enough to be sent inline.
    (torch.int16, dist.ReduceOp.MAX, 300_000),
    (torch.complex64, dist.ReduceOp.SUM, 1 << 20),
]


def compare_with_unsegmented(rank: int, size: int) -> None:
    for dtype, reduce, nbytes in CASES:
        inputs = [torch.arange(COUNT).remainder(1013).add(r * 3 + 1).to(dtype) for r in range(size)]
        if dtype.is_floating_point:
            inputs = [values / 7 for values in inputs]
        unsegmented = inputs[rank].clone()
        dist.all_reduce(unsegmented, reduce)
        with segment_size(nbytes):
            tensor = inputs[rank].clone()
            dist.all_reduce(tensor, reduce)
            assert torch.equal(tensor, unsegmented)
            tensor = inputs[rank].clone()
            dist.reduce(tensor, 1, reduce)
            assert torch.equal(tensor, unsegmented if rank == 1 else inputs[rank])
            tensor = inputs[rank].clone()
            dist.broadcast(tensor, 2)
            assert torch.equal(tensor, inputs[2])


@PLACEMENTS
def test_result_does_not_depend_on_the_segment_size(pool: Pool, placement: tuple[int, ...]) -> None:
    pool.run(compare_with_unsegmented, placement)


def overlap_async_ops(rank: int, size: int) -> None:
    with segment_size(60_000):
        strided = torch.full((COUNT, 2), rank + 1.0)[:, 1]
        first = dist.all_reduce(strided, async_op=True)
        small = torch.ones(3)
        second = dist.all_reduce(small, async_op=True)
        broadcasted = torch.full((COUNT,), rank + 5)
        third = dist.broadcast(broadcasted, 1, async_op=True)
        future = first.get_future().then(lambda done: done.value()[0].sum().item())
        third.wait()
        second.wait()
        assert future.wait() == COUNT * sum(range(1, size + 1))
        assert first.is_completed()
        assert first.is_success()
        assert first.exception() is None
        assert small.tolist() == [size] * 3
        assert broadcasted.eq(6).all()
        dist.barrier()


@PLACEMENTS
def test_async_ops_keep_their_order_and_futures(pool: Pool, placement: tuple[int, ...]) -> None:
    pool.run(overlap_async_ops, placement)


def reduce_mismatched_sizes(rank: int, size: int) -> str:
    with segment_size(100_000):
        # The sizes differ, but the first segments have the same number of elements.
        tensor = torch.full((100_000 + (rank == 1),), 1.0)
        with pytest.raises(frogzmq.Mismatch) as caught:
            dist.all_reduce(tensor)
        assert tensor.eq(1.0).all()
    return str(caught.value)


@PLACEMENTS
def test_mismatch_in_total_size_leaves_the_tensor_unchanged(pool: Pool, placement: tuple[int, ...]) -> None:
    for text in pool.run(reduce_mismatched_sizes, placement):
        assert "100000" in text
        assert "100001" in text


def time_out_on_rank_0(rank: int, size: int) -> str:
    with segment_size(100_000):
        tensor = torch.ones(COUNT)
        if rank:
            wait_for_flags("timed out")
            with pytest.raises(dist.DistBackendError):
                dist.all_reduce(torch.ones(COUNT))
            return ""
        dist.group.WORLD.set_timeout(timedelta(seconds=1))
        work = dist.all_reduce(tensor, async_op=True)
        with pytest.raises(dist.DistBackendError, match=r"[Tt]imed out"):
            work.wait(timedelta(seconds=0.2))  # This timeout applies only to this wait.
        with pytest.raises(dist.DistBackendError) as caught:
            work.wait()
        set_flag("timed out")
        assert isinstance(work.exception(), dist.DistBackendError)
        return str(caught.value)


def test_timeout_names_the_segment_and_the_missing_rank(pool: Pool) -> None:
    text = pool.run(time_out_on_rank_0, (0, 0, 1), timeout_s=HOUR_S)[0]
    assert "Timed out after 1 s" in text
    assert "all_reduce(SUM) of float32[400003] (elements 0 to" in text
    assert "rank 1" in text


def count_receipts(rank: int, size: int) -> int:
    with segment_size(500_000):
        dist.all_reduce(torch.ones(COUNT))
        dist.broadcast(torch.ones(COUNT), 0)
        assert frogzmq.compare_receipts() is None
        return sum(row["kind"] in ("all_reduce", "broadcast") for row in frogzmq.receipts())


@pytest.mark.parametrize("option", ["receipts", "verify"])
def test_every_segment_has_a_receipt(pool: Pool, option: str) -> None:
    assert pool.run(count_receipts, (0, 0, 1), options={option: True}) == [8] * 3


def count_arena_blocks(rank: int, size: int) -> int:
    group = dist.distributed_c10d._get_default_group()._get_backend(torch.device("cpu"))
    with segment_size(1 << 20):
        tensor = torch.zeros(24 << 20, dtype=torch.uint8)
        for _ in range(2):
            dist.broadcast(tensor, 0)
            dist.all_reduce(tensor)
            dist.reduce(tensor, 1)
        dist.barrier()
    return sum(len(blocks) for blocks in group._group.client.leases._free.values())


@PLACEMENTS
def test_number_of_arena_blocks_is_bounded_for_large_tensors(pool: Pool, placement: tuple[int, ...]) -> None:
    blocks = pool.run(count_arena_blocks, placement)
    in_flight = NETWORK_SEGMENTS_IN_FLIGHT if any(placement) else MAX_SEGMENTS_IN_FLIGHT
    assert max(blocks) <= 2 * in_flight + 2


def post_buckets_early(rank: int, size: int) -> int:
    """Rank 0 posts all of its buckets before rank 1 begins. Return the shared memory that they occupied."""
    group = dist.group.WORLD._group
    buckets = [torch.full((25 << 20,), rank + 1, dtype=torch.uint8) for _ in range(6)]
    if rank:
        dist.recv(torch.zeros(1), 0)
    works = [dist.all_reduce(bucket, async_op=True) for bucket in buckets]
    held_bytes = 0
    if not rank:
        wait_until(lambda: group.client.posted.held(group.handle)[1] >= 64 << 20)
        with pytest.raises(dist.DistBackendError, match="Timed out"):
            works[-1].wait(timedelta(seconds=0.5))
        held_bytes = group.client.posted.held(group.handle)[1]
        dist.send(torch.zeros(1), 1)
    for work, bucket in zip(works, buckets, strict=True):
        work.wait()
        assert bucket.eq(3).all()
    return held_bytes


def test_buckets_that_wait_for_another_machine_are_not_all_copied(pool: Pool) -> None:
    assert pool.run(post_buckets_early, (0, 1))[0] == 64 << 20


def broadcast_past_a_slow_rank(rank: int, size: int) -> None:
    buckets = [torch.full((25 << 20,), rank, dtype=torch.uint8) for _ in range(4)]
    if rank == 0:
        dist.recv(torch.zeros(1), 1)
    works = [dist.broadcast(bucket, index % 2, async_op=True) for index, bucket in enumerate(buckets)]
    if rank == 1:
        works[-1].wait(timedelta(seconds=30))
        dist.send(torch.zeros(1), 0)
    for index, work in enumerate(works):
        work.wait()
        assert buckets[index].eq(index % 2).all()


def test_broadcasts_of_ddp_buckets_do_not_wait_for_each_other(pool: Pool) -> None:
    """The ``fresh_only`` hook relies on this."""
    pool.run(broadcast_past_a_slow_rank, (0, 1))


def contribute_before_the_receiver_calls(rank: int, size: int, operation: str, pending_mib: int) -> None:
    tensor = torch.full((130 << 20,), 1 - rank, dtype=torch.uint8)
    gradients = torch.ones(pending_mib << 20, dtype=torch.uint8)
    if rank == 1:
        dist.recv(torch.zeros(1), 0)
    pending = dist.all_reduce(gradients, async_op=True)
    if operation == "broadcast":
        work = dist.broadcast(tensor, 0, async_op=True)
    else:
        work = dist.reduce(tensor, 1, async_op=True)
    work.wait(timedelta(seconds=30))
    if rank == 0:
        dist.send(torch.zeros(1), 1)
    pending.wait()
    assert tensor.eq(1).all()
    assert gradients.eq(2).all()


@pytest.mark.parametrize(("operation", "pending_mib"), [("broadcast", 80), ("reduce", 25)])
def test_sender_of_two_segments_does_not_wait_for_the_receiver(
    pool: Pool, operation: str, pending_mib: int
) -> None:
    """Scripts written for 0.3.0 may rely on this, even behind a pending all-reduce."""
    pool.run(contribute_before_the_receiver_calls, (0, 1), operation, pending_mib)
