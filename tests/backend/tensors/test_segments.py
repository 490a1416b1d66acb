"""Ops that go in segments, with segments made small: bits, errors and order as in one piece."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from support.pool import Pool

import frogzmq
from frogzmq.client import group as series

pytestmark = pytest.mark.torch

PLACES = pytest.mark.parametrize("placement", [(0, 0, 0), (0, 0, 1), (0, 1, 2)], ids=str)
COUNT = 400_003


@contextmanager
def cut_at(nbytes: int) -> Iterator[None]:
    """Segments of that size in this process; every rank must choose the same."""
    before, series.SEGMENT_BYTES = series.SEGMENT_BYTES, nbytes
    try:
        yield
    finally:
        series.SEGMENT_BYTES = before


CASES = [
    (torch.float32, dist.ReduceOp.SUM, 100_000),
    (torch.float32, dist.ReduceOp.AVG, 1 << 20),
    (torch.bfloat16, dist.ReduceOp.SUM, 30_000),  # travel inline
    (torch.int16, dist.ReduceOp.MAX, 300_000),
    (torch.complex64, dist.ReduceOp.SUM, 1 << 20),
]


def same_bits(rank: int, size: int) -> None:
    for dtype, reduce, nbytes in CASES:
        every = [torch.arange(COUNT).remainder(1013).add(r * 3 + 1).to(dtype) for r in range(size)]
        if dtype.is_floating_point:
            every = [values / 7 for values in every]
        whole = every[rank].clone()
        dist.all_reduce(whole, reduce)
        with cut_at(nbytes):
            tensor = every[rank].clone()
            dist.all_reduce(tensor, reduce)
            assert torch.equal(tensor, whole)
            tensor = every[rank].clone()
            dist.reduce(tensor, 1, reduce)
            assert torch.equal(tensor, whole if rank == 1 else every[rank])
            tensor = every[rank].clone()
            dist.broadcast(tensor, 2)
            assert torch.equal(tensor, every[2])


@PLACES
def test_bits_do_not_depend_on_segments(pool: Pool, placement: tuple[int, ...]) -> None:
    pool.run(same_bits, placement)


def in_the_air(rank: int, size: int) -> None:
    with cut_at(60_000):
        gaps = torch.full((COUNT, 2), rank + 1.0)[:, 1]
        large = dist.all_reduce(gaps, async_op=True)
        small = torch.ones(3)
        later = dist.all_reduce(small, async_op=True)
        cast = torch.full((COUNT,), rank + 5)
        third = dist.broadcast(cast, 1, async_op=True)
        future = large.get_future().then(lambda done: done.value()[0].sum().item())
        third.wait()
        later.wait()
        assert future.wait() == COUNT * sum(range(1, size + 1))
        assert large.is_completed()
        assert large.is_success()
        assert large.exception() is None
        assert small.tolist() == [size] * 3
        assert cast.eq(6).all()
        dist.barrier()


@PLACES
def test_async_ops_keep_their_order_and_futures(pool: Pool, placement: tuple[int, ...]) -> None:
    pool.run(in_the_air, placement)


def differing(rank: int, size: int) -> str:
    with cut_at(100_000):
        tensor = torch.full(
            (100_000 + (rank == 1),), 1.0
        )  # the first segments have the same number of elements
        with pytest.raises(frogzmq.Mismatch) as caught:
            dist.all_reduce(tensor)
        assert tensor.eq(1.0).all()
    return str(caught.value)


@PLACES
def test_ranks_that_disagree_about_the_whole_touch_nothing(pool: Pool, placement: tuple[int, ...]) -> None:
    for text in pool.run(differing, placement):
        assert "100000" in text
        assert "100001" in text


def alone(rank: int, size: int) -> str:
    with cut_at(100_000):
        tensor = torch.ones(COUNT)
        if rank:
            time.sleep(1.5)
            with pytest.raises(dist.DistBackendError):
                dist.all_reduce(torch.ones(COUNT))
            return ""
        work = dist.all_reduce(tensor, async_op=True)
        before = time.monotonic()
        with pytest.raises(dist.DistBackendError, match=r"[Tt]imed out"):
            work.wait(timedelta(seconds=0.2))  # bounds this wait only
        assert time.monotonic() - before < 10
        with pytest.raises(dist.DistBackendError) as caught:
            work.wait()
        assert isinstance(work.exception(), dist.DistBackendError)
        return str(caught.value)


def test_a_timeout_names_who_is_missing(pool: Pool) -> None:
    text = pool.run(alone, (0, 0, 1), timeout_s=1.0)[0]
    assert "all_reduce(SUM) of float32[400003] (elements 0 to" in text
    assert "rank 1" in text


def receipts(rank: int, size: int) -> int:
    with cut_at(500_000):
        dist.all_reduce(torch.ones(COUNT))
        dist.broadcast(torch.ones(COUNT), 0)
        assert frogzmq.compare_receipts() is None
        return sum(row["kind"] in ("all_reduce", "broadcast") for row in frogzmq.receipts())


@pytest.mark.parametrize("option", ["receipts", "verify"])
def test_every_segment_has_its_receipt(pool: Pool, option: str) -> None:
    assert pool.run(receipts, (0, 0, 1), options={option: True}) == [8] * 3


def bounded(rank: int, size: int) -> int:
    group = dist.distributed_c10d._get_default_group()._get_backend(torch.device("cpu"))
    with cut_at(1 << 20):
        tensor = torch.zeros(24 << 20, dtype=torch.uint8)
        for _ in range(2):
            dist.broadcast(tensor, 0)
            dist.all_reduce(tensor)
            dist.reduce(tensor, 1)
        dist.barrier()
    return sum(len(blocks) for blocks in group._group.client.leases._free.values())


@PLACES
def test_a_rank_needs_few_blocks_however_large_the_tensor(pool: Pool, placement: tuple[int, ...]) -> None:
    blocks = pool.run(bounded, placement)
    assert max(blocks) <= 2 * series.MAX_SEGMENTS_IN_FLIGHT + 2
