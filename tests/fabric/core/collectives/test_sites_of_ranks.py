"""The ranks of a group learn of its sites, and all of them before the same result."""

from __future__ import annotations

import random
from functools import partial

import pytest
from support.simulation.network import LinkModel
from support.simulation.sites import guess, make_sites

from frogzmq.base.types import Descriptor, OpKind, ReduceOp

SMALL_GATHER = Descriptor(OpKind.ALL_GATHER, ReduceOp.NONE, "uint8", (8,))


def test_ranks_know_the_sites_with_which_their_group_has_formed():
    cluster = make_sites("aab", placement=[0, 2, 1, 0, 2])
    guess(cluster, "aab")
    cluster.join()
    assert cluster.sites == {rank: {0: (0, 1, 0, 0, 1)} for rank in range(5)}


def test_ranks_of_a_group_without_sites_receive_no_message():
    cluster = make_sites("aaa")
    guess(cluster, "aaa")
    cluster.join()
    assert cluster.sites == {}


@pytest.mark.integration
@pytest.mark.parametrize("seed", range(5))
def test_all_ranks_know_the_same_sites_when_a_small_operation_completes(seed, monkeypatch):
    rng = random.Random(seed)
    wan = LinkModel(delay_s=0.03, jitter_s=0.05)
    cluster = make_sites("aabb", wan=wan, seed=seed, placement=[0, 1, 2, 3, 2])
    known: dict[int, set[tuple[int, ...]]] = {}
    record_result = cluster.on_result

    def on_result(peer, gid, rank, seq, data):
        changes = {0: (), **cluster.sites.get(rank, {})}
        known.setdefault(seq, set()).add(changes[max(first for first in changes if first <= seq)])
        record_result(peer, gid, rank, seq, data)
        if seq < 100:
            cluster.world.after(rng.uniform(0, 0.02), partial(cluster.post, rank, SMALL_GATHER, bytes(8)))

    monkeypatch.setattr(cluster, "on_result", on_result)
    cluster.join()
    for at_s, sites in ((0.2, "aabb"), (2.5, "abbb"), (4.5, "aaaa")):
        cluster.world.after(at_s + rng.uniform(0, 0.2), partial(guess, cluster, sites))
    cluster.post_all(SMALL_GATHER, [bytes(8)] * cluster.size)
    cluster.world.advance(30.0)

    assert all(len(sites) == 1 for sites in known.values())
    assert set.union(*known.values()) == {(), (0, 0, 1, 1, 1), (0, 1, 1, 1, 1)}
    assert known[1] == known[100] == {()}
