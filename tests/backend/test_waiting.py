"""How ranks behave when another rank is late, skips a barrier or leaves first."""

from __future__ import annotations

import itertools
import time
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from support.ranks.pool import Pool, set_flag, wait_for_flags
from support.running.waiting import HOUR_S

pytestmark = [pytest.mark.integration, pytest.mark.torch]
PLACEMENTS = [[0, 0, 0, 0], [0, 1, 0, 1]]


# -------------------------------------------------------------------- barriers
def skip_a_barrier(rank: int, size: int, barriers: int) -> list[str]:
    """Rank 3 calls one barrier fewer than the other ranks and then leaves."""
    texts = []
    for _ in range(barriers - (rank == 3)):
        try:
            dist.barrier()
            texts.append("")
        except RuntimeError as error:
            texts.append(str(error))
    if rank == 3:
        dist.destroy_process_group()
    return texts


@pytest.mark.parametrize("placement", PLACEMENTS, ids=str)
@pytest.mark.parametrize("barriers", [1, 2])
def test_barrier_error_names_the_rank_that_left(pool: Pool, placement: list[int], barriers: int) -> None:
    values = pool.run(skip_a_barrier, placement, barriers, timeout_s=HOUR_S)
    for texts in values[:3]:
        assert texts[:-1] == [""] * (barriers - 1)  # Only the last barrier has no matching call on rank 3.
        assert "rank 3" in texts[-1]
        assert "destroyed" in texts[-1]
    assert values[3] == [""] * (barriers - 1)


def barrier_after_async_op(rank: int, size: int) -> None:
    tensor = torch.full((4_000_000,), float(rank))
    time.sleep(0.2 * rank)
    dist.all_reduce(tensor, async_op=True)
    dist.barrier()
    assert (tensor[:: 1 << 10] == sum(range(size))).all()


@pytest.mark.parametrize("placement", PLACEMENTS, ids=str)
def test_barrier_waits_for_earlier_operations(pool: Pool, placement: list[int]) -> None:
    pool.run(barrier_after_async_op, placement)


# -------------------------------------------------------------------- a rank that is late but alive
def wait_for_late_rank(rank: int, size: int) -> tuple[float, str]:
    long_timeout = dist.new_group(timeout=timedelta(hours=1))
    idle, short_timeout = dist.new_group(), dist.new_group()
    for group in (idle, short_timeout):
        group.set_timeout(timedelta(seconds=2))
    begin = time.monotonic()
    text = ""
    if rank == 0:
        wait_for_flags("barrier 1", "barrier 2")
    else:
        try:
            dist.barrier(group=short_timeout)
        except RuntimeError as error:
            text = str(error)
        set_flag(f"barrier {rank}")
    seconds = time.monotonic() - begin
    tensor = torch.ones(3)
    dist.all_reduce(tensor, group=long_timeout)
    dist.all_reduce(tensor, group=idle)  # This group has been idle for longer than its timeout.
    assert tensor[0] == size * size
    if rank == 0:
        wait_for_flags("all_reduce 1", "all_reduce 2")
    else:  # A per-call timeout overrides the group's longer one.
        with pytest.raises(dist.DistBackendError, match="rank 0"):
            long_timeout.allreduce([tensor], timeout=timedelta(seconds=1)).wait()
        set_flag(f"all_reduce {rank}")
    return seconds, text


@pytest.mark.parametrize("placement", [[0, 0, 0], [0, 1, 2]], ids=str)
def test_timeout_reports_that_the_late_rank_is_alive(pool: Pool, placement: list[int]) -> None:
    seconds, texts = zip(*pool.run(wait_for_late_rank, placement)[1:], strict=True)
    assert max(seconds) > 1.9
    for text in texts:
        assert "Timed out after 2 s" in text
        assert "rank 0" in text
        assert "alive" in text


# -------------------------------------------------------------------- leaving in any order
def broadcast_and_leave(rank: int, size: int, order: tuple[int, ...], count: int) -> None:
    tensor = torch.arange(count, dtype=torch.int32) if rank == 0 else torch.zeros(count, dtype=torch.int32)
    work = dist.broadcast(tensor, src=0, async_op=True)
    if rank == 0:
        work.wait()
    time.sleep(0.4 * order.index(rank))
    work.wait()
    assert torch.equal(tensor, torch.arange(count, dtype=torch.int32))
    dist.destroy_process_group()


@pytest.mark.parametrize("placement", [[0, 1, 2], [0, 0, 1]], ids=str)
def test_ranks_can_leave_in_any_order_after_a_broadcast(pool: Pool, placement: list[int]) -> None:
    for order in itertools.permutations(range(3)):
        pool.run(broadcast_and_leave, placement, order, 500_000)
