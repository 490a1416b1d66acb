"""A small input is hashed when its rank posts it. That digest serves for a chunk with the same bytes."""

from __future__ import annotations

import numpy as np
import pytest
from fabric.core.collectives.test_cluster import all_reduce_of, expected_result, random_inputs
from support.simulation.cluster import Cluster

from frogzmq.base.digests import digest_chunk
from frogzmq.base.types import Mode
from frogzmq.fabric.core.effects import ReducePart, SendChunk
from frogzmq.fabric.core.events import RankPosted
from frogzmq.fabric.core.settings import CoreSettings

DESCRIPTOR = all_reduce_of(64)


def posted_with_digest(cluster, rank, data):
    return RankPosted(cluster.gid, rank, 1, DESCRIPTOR, len(data), digest_chunk(data))


def test_input_that_is_a_single_chunk_is_sent_without_being_hashed_again():
    cluster = Cluster([1, 1])
    cluster.join()
    (data,) = random_inputs(1, 64)
    effects = cluster.peers["A"].core.handle(posted_with_digest(cluster, 0, data), cluster.world.now)
    sent = [effect.header.digest for effect in effects if isinstance(effect, SendChunk)]
    assert sent == [digest_chunk(data)]
    assert not any(isinstance(effect, ReducePart) for effect in effects)


@pytest.mark.parametrize(
    ("ranks_per_host", "chunk_bytes"),
    [([1, 1], 256), ([1, 1], 128), ([2, 1], 256)],
    ids=["one chunk", "split into chunks", "summed with another rank's"],
)
def test_result_equals_the_reference_if_inputs_come_with_digests(ranks_per_host, chunk_bytes):
    cluster = Cluster(ranks_per_host, mode=Mode.FAITHFUL, settings=CoreSettings(chunk_bytes=chunk_bytes))
    cluster.join()
    inputs = random_inputs(cluster.size, 64)
    for rank, peer in cluster.host_of.items():
        peer.plane.put_input(cluster.gid, 1, rank, np.frombuffer(bytearray(inputs[rank]), np.uint8))
        peer.event(posted_with_digest(cluster, rank, inputs[rank]))
    cluster.world.run(lambda: cluster.errors or all(cluster.results.values()))
    expected = expected_result(cluster, DESCRIPTOR, inputs)
    assert cluster.results == {rank: {1: expected} for rank in range(cluster.size)}
