"""A block in use returns to the pool exactly once, after it has been both written and consumed."""

from __future__ import annotations

import pytest

from frogzmq.fabric.memory.allocator import Extent
from frogzmq.fabric.memory.client import BlocksInUse, LeasePool
from frogzmq.fabric.wire.messages.session import LeaseReply


def pool_with_blocks(count: int) -> tuple[LeasePool, list[Extent]]:
    pool = LeasePool(lambda datagram: None)
    for number in range(count):
        pool.on_leased(LeaseReply(number, 0, number << 20, 1 << 20))
    blocks = [pool.take(100) for _ in range(count)]
    assert pool.take(100) is None
    return pool, [block for block in blocks if block is not None]


@pytest.mark.parametrize("first", ["written", "consumed"])
def test_block_is_freed_once_written_and_consumed_in_either_order(first: str) -> None:
    pool, [block] = pool_with_blocks(1)
    freed: list[int] = []
    blocks = BlocksInUse(pool, lambda: freed.append(1))
    key = (3, 1)
    blocks.hold(9, key, block)
    assert blocks.held(9) == (1, 1 << 20)
    for step in (first, "consumed" if first == "written" else "written"):
        assert pool.take(100) is None
        assert not freed
        blocks.mark_written(9, key) if step == "written" else blocks.mark_consumed(9, key)
    assert pool.take(100) is block
    assert blocks.held(9) == (0, 0)
    assert freed == [1]


def test_notifications_for_unknown_blocks_are_ignored() -> None:
    pool, [one, two] = pool_with_blocks(2)
    freed: list[int] = []
    blocks = BlocksInUse(pool, lambda: freed.append(1))
    blocks.hold(1, (0, 1), one)
    blocks.hold(2, 1, two)
    blocks.mark_written(1, (0, 1))
    blocks.mark_written(2, 1)
    blocks.mark_consumed(1, (0, 2))
    blocks.mark_consumed(3, (0, 1))
    assert not freed
    blocks.mark_consumed(1, (0, 1))
    blocks.mark_consumed(1, (0, 1))
    assert freed == [1], "a repeated notification must not free the block again"
    assert (blocks.held(1), blocks.held(2)) == ((0, 0), (1, 1 << 20))
