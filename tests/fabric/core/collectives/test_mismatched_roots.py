"""Ranks that disagree on a root get ``Mismatch``, even if none of them waits for the other's data."""

from __future__ import annotations

import pytest
from support.simulation.cluster import Cluster
from support.simulation.network import LinkModel

from frogzmq.base.types import Descriptor, OpKind, ReduceOp
from frogzmq.errors import Mismatch

SIZE = 1 << 20
BARRIER = Descriptor(OpKind.BARRIER, ReduceOp.NONE, "uint8", (0,))


def rooted(kind, root, size=SIZE):
    return Descriptor(kind, ReduceOp.SUM if kind == OpKind.REDUCE else ReduceOp.NONE, "uint8", (size,), root)


@pytest.mark.parametrize("kind", [OpKind.BROADCAST, OpKind.REDUCE, OpKind.GATHER])
@pytest.mark.parametrize("roots", [(0, 1), (1, 0), (0, 0, 2), (1, 2, 0)])
@pytest.mark.parametrize(
    "link", [LinkModel(), LinkModel(jitter_s=0.1), LinkModel(loss=1.0)], ids=["prompt", "reordered", "lost"]
)
def test_different_roots_fail_the_next_operation_at_the_latest(kind, roots, link):
    cluster = Cluster([1] * len(roots))
    cluster.join()
    cluster.network.default = link
    for rank, root in enumerate(roots):
        cluster.post(rank, rooted(kind, root), bytes(SIZE))
    cluster.run()
    cluster.world.advance(0.3)
    cluster.network.default = LinkModel()
    cluster.run(cluster.post_all(BARRIER, [b""] * len(roots)))
    for rank in range(len(roots)):
        assert isinstance(cluster.errors.get(rank), Mismatch)
        assert "Ranks disagree on operation 1" in str(cluster.errors[rank])
        assert 2 not in cluster.results[rank]


def test_disagreement_is_detected_after_many_unnoticed_operations():
    cluster = Cluster([1, 1], link=LinkModel(loss=1.0))
    cluster.join()
    for _ in range(300):
        for rank in range(2):
            cluster.post(rank, rooted(OpKind.BROADCAST, rank, 8), bytes(8))
        cluster.world.advance(0.05)
    assert not cluster.errors
    cluster.network.default = LinkModel()
    cluster.run(cluster.post_all(BARRIER, [b""] * 2))
    assert [type(error) for error in cluster.errors.values()] == [Mismatch] * 2
