"""Tests that a chunk that does not arrive from its producer is fetched from another machine that holds it."""

from __future__ import annotations

import numpy as np
import pytest
from support.ranks.reference import reference
from support.simulation.cluster import Cluster
from support.simulation.network import LinkModel

from frogzmq.base.types import Descriptor, Mode, OpKind, ReduceOp
from frogzmq.errors import RankLost
from frogzmq.fabric.core.plan.model import make_hosts
from frogzmq.fabric.wire.messages.collectives import Have

COUNT = 700_000
SUM = Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "float32", (COUNT,))
BROADCAST = Descriptor(OpKind.BROADCAST, ReduceOp.NONE, "float32", (COUNT,), 0)
BLACK_HOLE = LinkModel(loss=1.0)
"""Delivers control messages but no chunks, like a path MTU black hole."""


def make_cluster(
    hosts: list[int], mode: Mode = Mode.FAITHFUL, link: LinkModel | None = None
) -> tuple[Cluster, list[bytes]]:
    """Return a cluster whose group has formed, and each rank's input."""
    cluster = Cluster(hosts, mode=mode, link=link)
    cluster.join()
    rng = np.random.default_rng(5)
    return cluster, [rng.standard_normal(COUNT).astype(np.float32).tobytes() for _ in range(cluster.size)]


def expected_result(cluster: Cluster, descriptor: Descriptor, data: list[bytes]) -> bytes:
    hosts = make_hosts({rank: peer.id for rank, peer in cluster.host_of.items()})
    return bytes(reference(descriptor, data, [host.ranks for host in hosts], cluster.options.order))


def repairs_answered(cluster: Cluster, name: str) -> int:
    """Return the number of chunks that a machine sent in response to repair requests."""
    return cluster.peers[name].core.stats.repairs_answered


def test_part_is_fetched_from_a_third_machine_if_its_owner_is_unreachable() -> None:
    cluster, data = make_cluster([1, 1, 1])
    cluster.network.partition("A", "B")
    started = cluster.world.now
    cluster.run(cluster.post_all(SUM, data))
    assert [cluster.results[rank][1] for rank in range(3)] == [expected_result(cluster, SUM, data)] * 3
    assert cluster.world.now - started < 3.0  # A and B would not declare each other failed until 12 s.
    assert repairs_answered(cluster, "C") == 6  # Three chunks to A and three to B.
    assert not cluster.errors


@pytest.mark.parametrize("descriptor", [SUM, BROADCAST])
def test_result_pieces_are_fetched_from_another_receiver(descriptor: Descriptor) -> None:
    cluster, data = make_cluster([1, 1, 1, 1], Mode.SHARD, LinkModel(delay_s=0.05))
    cluster.post_all(descriptor, data)
    cluster.world.advance(0.03)  # The contributions are now in flight to the machines that reduce them.
    for name in ("A", "C", "D"):
        cluster.network.set(name, "B", LinkModel(delay_s=0.05, loss=1.0))
    cluster.world.advance(0.3)
    cluster.network.set("C", "B", LinkModel(delay_s=0.05))
    cluster.run()
    assert cluster.results[1][1] == expected_result(cluster, descriptor, data)
    assert repairs_answered(cluster, "C") > 1  # C sent other machines' pieces as well as its own.
    cluster.run_until_idle()


def test_have_announcements_are_used_while_waiting_for_a_straggler() -> None:
    """No machine can complete the operation yet, so only ``Have`` shows that C holds A's chunks."""
    cluster, data = make_cluster([1, 1, 1, 1])
    cluster.network.set("A", "B", BLACK_HOLE)
    cluster.post_all(SUM, data, [0.0, 0.0, 0.0, 10.0])
    cluster.world.advance(8.0)  # For 3 s, A assumes that its chunks are still in flight.
    assert repairs_answered(cluster, "C") == 3
    missing = cluster.peers["B"].core.groups[cluster.gid].ops[1].missing_chunks()
    assert list(missing) == [3]  # Only the straggler's part is missing.
    cluster.run()
    assert not cluster.errors


def test_repair_tries_the_next_machine_if_the_first_does_not_deliver() -> None:
    cluster, data = make_cluster([1, 1, 1, 1])
    for name in ("A", "C"):
        cluster.network.set(name, "B", BLACK_HOLE)
    cluster.run(cluster.post_all(SUM, data))
    assert cluster.results[1][1] == expected_result(cluster, SUM, data)
    assert repairs_answered(cluster, "D") >= 6


def test_part_of_a_failed_machine_reaches_all_survivors_if_one_received_it() -> None:
    cluster, data = make_cluster([1, 1, 1])
    cluster.network.set("A", "B", BLACK_HOLE)
    cluster.post_all(SUM, data)
    cluster.world.run(lambda: 1 in cluster.results[2])
    cluster.world.advance(0.1)
    cluster.peers["A"].kill()
    cluster.world.run(lambda: 1 in cluster.results[1], 10.0)
    assert cluster.results[1][1] == expected_result(cluster, SUM, data)
    cluster.world.run(lambda: {1, 2} <= cluster.errors.keys(), 10.0)  # The next operation fails.
    for rank in (1, 2):
        assert isinstance(cluster.errors[rank], RankLost)
        assert "machine A" in str(cluster.errors[rank])


def test_op_fails_promptly_if_the_only_surviving_holder_cannot_deliver() -> None:
    cluster, data = make_cluster([1, 1, 1])
    cluster.network.set("A", "B", BLACK_HOLE)
    cluster.network.set("C", "B", BLACK_HOLE)
    cluster.post_all(SUM, data)
    cluster.world.run(lambda: 1 in cluster.results[2])
    cluster.world.advance(0.1)
    cluster.peers["A"].kill()
    started = cluster.world.now
    cluster.world.run(lambda: 1 in cluster.errors, 20.0)
    assert cluster.world.now - started < 8.0
    assert isinstance(cluster.errors[1], RankLost)
    assert "machine A" in str(cluster.errors[1])
    assert 1 not in cluster.results[1]


def test_holder_table_is_bounded_by_the_plan() -> None:
    cluster, data = make_cluster([1, 1, 1])
    cluster.network.set("A", "B", BLACK_HOLE)
    cluster.network.set("C", "B", BLACK_HOLE)
    cluster.post_all(SUM, data)
    cluster.world.advance(0.3)
    group = cluster.peers["B"].core.groups[cluster.gid]
    host = group.host_of[cluster.peers["C"].id]
    for seq in (1, 2, 3, 1 << 40):
        parts = list(range(2000))
        group.on_repair(
            host, Have(peer="0" * 16, gid=group.gid_hex, seq=seq, parts=parts, results=True), 0.3, []
        )
    assert list(group.ops) == [1]
    assert sorted(group.ops[1].holders) == [-1, 0, 1, 2]
