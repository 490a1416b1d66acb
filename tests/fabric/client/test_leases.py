"""The client's pool of leased arena blocks: block sizes, reuse and refused leases."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.wire.wire_samples import decode_datagram as decode

from frogzmq.errors import StoreFull
from frogzmq.fabric.memory.client import (
    MAX_IDLE_BYTES,
    MAX_POWER_OF_TWO_BYTES,
    MIN_BLOCK_BYTES,
    LeasePool,
    block_size,
)
from frogzmq.fabric.wire.messages.session import Lease, LeaseReply, ReleaseLease


class StubPeer:
    def __init__(self) -> None:
        self.sent: list[object] = []
        self.pool = LeasePool(lambda datagram: self.sent.append(decode(datagram)))

    def grant(self, off: int = 0) -> LeaseReply:
        request = next(m for m in reversed(self.sent) if isinstance(m, Lease))
        leased = LeaseReply(request.req, 0, off, request.size)
        self.pool.on_leased(leased)
        return leased


@given(st.integers(1, 1 << 40))
def test_block_is_large_enough_and_wastes_less_than_half(nbytes: int) -> None:
    size = block_size(nbytes)
    assert size >= nbytes
    assert size >= MIN_BLOCK_BYTES
    assert size == MIN_BLOCK_BYTES or size < 2 * nbytes
    assert nbytes < MAX_POWER_OF_TWO_BYTES or size - nbytes < MAX_POWER_OF_TWO_BYTES


def test_released_block_is_reused() -> None:
    peer = StubPeer()
    assert peer.pool.take(3 << 20) is None
    assert peer.sent == [Lease(1, 4 << 20)]
    peer.grant(off=4096)
    block = peer.pool.take(3 << 20)
    assert block is not None
    assert (block.off, block.size) == (4096, 4 << 20)
    peer.pool.release(block)
    assert peer.pool.take(4 << 20) is block
    assert len(peer.sent) == 1


def test_pending_lease_of_the_same_size_is_not_requested_again() -> None:
    peer = StubPeer()
    assert peer.pool.take(1) is None
    assert peer.pool.take(MIN_BLOCK_BYTES) is None
    assert len(peer.sent) == 1


def test_idle_blocks_over_the_limit_are_returned_to_the_peer() -> None:
    peer = StubPeer()
    blocks = []
    for i in range(5):
        assert peer.pool.take(MAX_IDLE_BYTES // 4) is None
        peer.grant(off=i)
        blocks.append(peer.pool.take(MAX_IDLE_BYTES // 4))
    for block in blocks:
        peer.pool.release(block)
    assert [m for m in peer.sent if isinstance(m, ReleaseLease)] == [ReleaseLease(0, 0)]


def use_blocks(peer: StubPeer, *sizes_mib: int) -> None:
    for size in sizes_mib:
        while (block := peer.pool.take(size << 20)) is None:
            peer.grant(off=size)
        peer.pool.release(block)


def test_large_idle_block_is_returned_before_a_smaller_one_is_leased() -> None:
    peer = StubPeer()
    use_blocks(peer, 32, 128, 16)
    assert peer.sent == [Lease(1, 32 << 20), Lease(2, 128 << 20), ReleaseLease(0, 128), Lease(3, 16 << 20)]


def test_large_blocks_that_every_step_uses_end_up_in_the_pool() -> None:
    peer = StubPeer()
    step = [128, 64, 16]
    use_blocks(peer, *step * 3)
    peer.sent.clear()
    use_blocks(peer, *step)
    assert peer.sent == []


def test_refused_lease_raises_if_the_pool_has_no_blocks_to_free() -> None:
    peer = StubPeer()
    assert peer.pool.take(1) is None
    assert peer.pool.on_refused(1, StoreFull("full"))
    with pytest.raises(StoreFull, match="full"):
        peer.pool.take(1)
    assert peer.pool.take(1) is None, "the next operation must request a new lease"


def test_refused_lease_is_retried_after_busy_blocks_are_freed_and_returned() -> None:
    peer = StubPeer()
    assert peer.pool.take(MIN_BLOCK_BYTES) is None
    peer.grant(off=7)
    small = peer.pool.take(MIN_BLOCK_BYTES)
    assert peer.pool.take(2 * MIN_BLOCK_BYTES) is None
    peer.pool.on_refused(2, StoreFull("full"))
    assert peer.pool.take(2 * MIN_BLOCK_BYTES) is None, "must not raise while a busy block may still be freed"
    peer.pool.release(small)
    assert peer.pool.take(2 * MIN_BLOCK_BYTES) is None
    assert peer.sent[-2:] == [ReleaseLease(0, 7), Lease(3, 2 * MIN_BLOCK_BYTES)]


def test_refusal_of_an_unknown_request_is_not_handled() -> None:
    assert not StubPeer().pool.on_refused(0, StoreFull("x"))
