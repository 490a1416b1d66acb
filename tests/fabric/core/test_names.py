"""Errors use the same machine names as the command-line tools."""

from __future__ import annotations

from support.simulation.cluster import Cluster

from frogzmq.base.types import Descriptor, OpKind, ReduceOp


def test_error_distinguishes_machines_with_the_same_host_name() -> None:
    cluster = Cluster([1, 1])
    for peer in cluster.peers.values():
        peer.me = peer.me.model_copy(update={"name": "ubuntu"})
    cluster.join()
    cluster.post(1, Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "float32", (1,)), bytes(4))
    cluster.leave(0, clean=False, reason="killed")
    cluster.world.run(lambda: 1 in cluster.errors)
    assert f"rank 0 (process 1000 on ubuntu-{cluster.peers['A'].id[:4]})" in str(cluster.errors[1])
