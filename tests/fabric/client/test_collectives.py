"""Gather, scatter, reduce-scatter and all-to-all between processes that use only NumPy and ``Client``."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.peers.fakepeer import FakePeer, join_request
from support.peers.processes import Fleet
from support.ranks.numpy_ranks import NumpyJob, NumpyRank
from support.running.waiting import wait_until

from frogzmq.base.types import Descriptor, OpKind, ReduceOp
from frogzmq.errors import Mismatch, WireError
from frogzmq.fabric.client.client import Client
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.messages.base import INLINE
from frogzmq.fabric.wire.messages.collectives import Post


@pytest.fixture(scope="module")
def fleet(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Fleet]:
    with Fleet(tmp_path_factory.mktemp("kinds")) as fleet:
        fleet.start()
        fleet.start()
        yield fleet


@pytest.fixture(params=[1, 2], ids=["one peer", "two peers"])
def peers(request: pytest.FixtureRequest, fleet: Fleet) -> list[Any]:
    return fleet.peers[: request.param]


def run_collectives(me: NumpyRank, count: int) -> list[str]:
    """Run each collective with even and uneven splits, and describe those that gave a wrong result."""
    from frogzmq.base.types import Descriptor, OpKind, ReduceOp

    group = me.join(timeout_s=60)
    rank = me.rank
    world = me.size
    mismatches: list[str] = []

    def call(kind: OpKind, numel: int, root: int, splits: tuple[int, ...], data: Any, expected: Any) -> None:
        reduce = ReduceOp.SUM if kind == OpKind.REDUCE_SCATTER else ReduceOp.NONE
        descriptor = Descriptor(kind, reduce, "int64", (numel,), root, splits)
        actual = np.full(max(descriptor.output_bytes(rank, world), 0) // 8, -1)
        src = np.ascontiguousarray(data).view(np.uint8) if descriptor.input_bytes(rank, world) else None
        group.post(descriptor, src, [actual.view(np.uint8)] if expected is not None else []).wait()
        if expected is not None and not np.array_equal(actual, expected):
            mismatches.append(descriptor.describe())

    def block(source: int, target: int, length: int) -> Any:
        return np.arange(length) + 1000 * source + 100 * target

    ranks = range(world)
    root = world - 1
    is_root = rank == root
    uneven = tuple(count * r for r in ranks)  # Rank 0's split is empty.
    matrix = [[count * ((s + 2 * d) % 3) for d in ranks] for s in ranks]

    def gathered(sizes: Any) -> Any:
        return np.concatenate([block(s, 0, n) for s, n in enumerate(sizes)])

    even = [count] * world
    call(OpKind.GATHER, count, root, (), block(rank, 0, count), gathered(even) if is_root else None)
    data = block(rank, 0, uneven[rank])
    call(OpKind.GATHER, sum(uneven), root, uneven, data, gathered(uneven) if is_root else None)
    call(OpKind.ALL_GATHER, sum(uneven), -1, uneven, data, gathered(uneven))
    call(OpKind.SCATTER, count, root, (), gathered(even), block(rank, 0, count))
    for sizes, splits in ((even, ()), (uneven, uneven)):
        data = np.arange(sum(sizes)) * (rank + 1)
        start = sum(sizes[:rank])
        expected = np.arange(start, start + sizes[rank]) * (world * (world + 1) // 2)
        call(OpKind.REDUCE_SCATTER, sum(sizes), -1, splits, data, expected)
    for rows in ([even] * world, matrix):
        splits = () if rows is not matrix else tuple(n for row in matrix for n in row)
        numel = sum(splits) if splits else world * count
        data = np.concatenate([block(rank, d, rows[rank][d]) for d in ranks])
        expected = np.concatenate([block(s, rank, rows[s][rank]) for s in ranks])
        call(OpKind.ALL_TO_ALL, numel, -1, splits, data, expected)
    group.close()
    return mismatches


@pytest.mark.integration
@pytest.mark.parametrize("size", [2, 3])
def test_each_collective_gives_the_expected_result(tmp_path: Path, peers: list[Any], size: int) -> None:
    with NumpyJob(tmp_path) as job:
        for count in (1, 1000, 300_000):
            for rank in job.start(run_collectives, size, peers, count, processes=range(size)):
                assert rank.finish() == []


LARGE_DESCRIPTOR = Descriptor(OpKind.ALL_GATHER, ReduceOp.NONE, "uint8", (2_750_000,), -1, (250,) * 11_000)


@pytest.mark.integration
def test_input_uses_the_arena_if_it_does_not_fit_in_a_datagram_with_its_descriptor(tmp_path: Path) -> None:
    assert len(LARGE_DESCRIPTOR.encoded) <= limits.DESCRIPTOR_BYTES
    with FakePeer(tmp_path) as peer:
        client = Client(tmp_path)
        group = client.join(join_request(0, 1, timeout_s=20.0))
        peer.hold = True
        for size in (10_000, 30_000):
            group.post(LARGE_DESCRIPTOR, np.zeros(size, np.uint8), [])
        # The second operation has to wait for its lease.
        wait_until(lambda: len(peer.received(Post)) == 2, pause=group.pump)
        small, large = peer.received(Post)
        assert (small.flags, small.nbytes) == (INLINE, 10_000)
        assert (large.flags, large.nbytes) == (0, 30_000)
        client.close()


@pytest.mark.integration
def test_peer_decodes_a_large_descriptor_and_reports_its_wrong_split_count(
    tmp_path: Path, fleet: Fleet
) -> None:
    def rank(me: NumpyRank, descriptor: Descriptor) -> None:
        group = me.join(timeout_s=20)
        group.post(descriptor, np.zeros(30_000, np.uint8), [np.zeros(descriptor.nbytes, np.uint8)]).wait()

    with NumpyJob(tmp_path) as job:
        ranks = job.start(rank, 2, fleet.peers, LARGE_DESCRIPTOR)
        for process in ranks:
            with pytest.raises(Mismatch, match="11000 split sizes, but a group of 2 ranks"):
                process.finish()


def test_too_many_splits_are_rejected_before_they_are_sent(tmp_path: Path) -> None:
    descriptor = Descriptor(OpKind.ALL_GATHER, ReduceOp.NONE, "uint8", (2_500_000,), -1, (100,) * 25_000)
    with FakePeer(tmp_path):
        client = Client(tmp_path)
        group = client.join(join_request(0, 1, timeout_s=20.0))
        with pytest.raises(WireError, match="25000 splits .* limit is 49152"):
            group.post(descriptor, np.zeros(100, np.uint8), [])
        assert group.error() is None
        client.close()
