"""What a peer tells a rank whose operation has timed out."""

from __future__ import annotations

import pytest
from fabric.core.collectives.test_cluster import all_reduce_of
from support.simulation.sites import guess, make_sites

from frogzmq.fabric.core.settings import CoreSettings


@pytest.mark.parametrize("late", range(4))
def test_timeout_names_the_late_rank_and_not_a_gateway(late):
    cluster = make_sites("aabb", settings=CoreSettings(chunk_bytes=256, small_bytes=1))
    guess(cluster, "aabb")
    cluster.join()
    descriptor = all_reduce_of(256)
    others = [rank for rank in range(4) if rank != late]
    for rank in others:
        cluster.post(rank, descriptor, bytes(descriptor.nbytes))
    cluster.world.advance(10.0)
    for rank in others:
        text = cluster.host_of[rank].core.explain(cluster.gid, 1, cluster.world.now)
        assert text == f"waiting for rank {late} on machine {'ABCD'[late]} (alive) to contribute"
