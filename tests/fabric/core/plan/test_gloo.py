"""Plans with order ``gloo``: chunk sizes, reduction order and spans, checked against a model of the ring."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from frogzmq.base.types import Descriptor, Mode, OpKind, Order, PeerId, ReduceOp
from frogzmq.fabric.core.plan.build import LARGE_TENSOR_CHUNKS, make_plan
from frogzmq.fabric.core.plan.model import make_hosts
from frogzmq.fabric.core.plan.ring import ring_chunk_nbytes, ring_ranges


def test_ring_chunk_sizes_match_gloo() -> None:
    # Observed with torch 2.13: at least two segments per rank, at most 1 MiB each, and only whole elements.
    assert ring_chunk_nbytes(OpKind.ALL_REDUCE, 4, 4, 2) == 8
    assert ring_chunk_nbytes(OpKind.ALL_REDUCE, 4000, 4, 3) == 2 * 668
    assert ring_chunk_nbytes(OpKind.ALL_REDUCE, 20_000_000, 4, 2) == 10 * 1_000_000
    assert ring_chunk_nbytes(OpKind.REDUCE, 20_000_000, 4, 2) == 10 * (1 << 20)
    assert ring_chunk_nbytes(OpKind.REDUCE, 0, 4, 3) == 0


@st.composite
def plans(draw):
    world_size = draw(st.integers(1, 6))
    peer_of_rank = {rank: PeerId(f"{draw(st.integers(0, 2)):016x}") for rank in range(world_size)}
    kind = draw(st.sampled_from([OpKind.ALL_REDUCE, OpKind.REDUCE, OpKind.REDUCE_SCATTER]))
    dtype, itemsize = draw(st.sampled_from([("float32", 4), ("float16", 2), ("float64", 8)]))
    splits: tuple[int, ...] = ()
    count = draw(st.integers(0, 3000))
    if kind == OpKind.REDUCE_SCATTER:
        if draw(st.booleans()):
            splits = tuple(draw(st.lists(st.integers(0, 900), min_size=world_size, max_size=world_size)))
            count = sum(splits)
        else:
            count -= count % world_size
        splits = splits if any(splits) else ()
    root = draw(st.integers(0, world_size - 1)) if kind == OpKind.REDUCE else -1
    descriptor = Descriptor(kind, ReduceOp.SUM, dtype, (count,), root, splits)
    mode = draw(st.sampled_from([Mode.SHARD, Mode.FAITHFUL, Mode.AUTO]))
    plan = make_plan(descriptor, make_hosts(peer_of_rank), mode, Order.GLOO, chunk_bytes=512, small_bytes=0)
    return plan, itemsize, world_size


@given(plans())
def test_every_element_is_reduced_in_ring_order(case) -> None:
    plan, itemsize, world_size = case
    descriptor = plan.descriptor
    blocks = [n * itemsize for n in descriptor.splits] or [descriptor.nbytes]
    # Compute the order in which the ring reduces the ranks, separately for each element's offset.
    expected: dict[int, list[int]] = {}
    base = 0
    for nbytes in blocks:
        size = ring_chunk_nbytes(descriptor.kind, nbytes, itemsize, world_size)
        for offset in range(0, nbytes, itemsize):
            chunk = offset // size
            expected[base + offset] = [(chunk - 1 - step) % world_size for step in range(world_size)]
        base += nbytes
    seen: set[int] = set()
    for piece in range(plan.num_pieces):
        sources = plan.sources(piece)
        span = plan.spans[sources[0][1]]
        assert span.start % itemsize == span.stop % itemsize == 0
        assert span.stop - span.start <= (1024 if descriptor.nbytes >= LARGE_TENSOR_CHUNKS * 512 else 512)
        for offset in range(span.start, span.stop, itemsize):
            assert [plan.parts[part].ranks[0] for part, _ in sources] == expected[offset]
            assert offset not in seen
            seen.add(offset)
    assert len(seen) * itemsize == descriptor.nbytes


def test_integer_reductions_do_not_use_the_ring_order() -> None:
    descriptor = Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "int64", (1000,))
    assert ring_ranges(descriptor, 3) == ()
