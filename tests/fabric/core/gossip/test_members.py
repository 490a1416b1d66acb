"""Tests of cluster membership in the production core: connection counts, failure detection and recovery."""

from __future__ import annotations

import numpy as np
import pytest
from support.simulation.cluster import Cluster, SimPeer
from support.simulation.invariants import check_table

from frogzmq.base.types import Descriptor, OpKind, ReduceOp
from frogzmq.fabric.core.effects import Dial
from frogzmq.fabric.core.events import PeerDown

SUM = Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "float32", (1000,))
DATA = np.ones(1000, np.float32).tobytes()


class SeededCluster(Cluster):
    """A cluster whose peers start with only A's address. It records their dials and ``PeerDown`` events."""

    def __init__(self, ranks_per_host: list[int], seed: str = "3") -> None:
        super().__init__(ranks_per_host, seed=seed)
        self.dials: list[tuple[float, str, str]] = []
        self.peer_down_events: list[PeerDown] = []
        for peer in self.peers.values():
            self.watch(peer)
            self.seed_from(peer)

    def watch(self, peer: SimPeer) -> None:
        effects = peer.driver.effects
        dial = effects[Dial]
        ignore = effects[PeerDown]

        def record_dial(effect: Dial) -> None:
            self.dials.append((self.world.now, peer.name, effect.endpoint))
            dial(effect)

        def down(effect: PeerDown) -> None:
            self.peer_down_events.append(effect)
            ignore(effect)

        effects |= {Dial: record_dial, PeerDown: down}

    def seed_from(self, peer: SimPeer, other: str = "A") -> None:
        if peer.name != other:
            peer.seed(f"tcp://{other}:1")

    def live_counts(self) -> set[int]:
        """Return the distinct numbers of live members that the running peers report."""
        return {p.core.membership.members.live_count for p in self.peers.values() if p.alive}

    def members(self, name: str) -> dict[str, dict]:
        """Return a peer's member list, keyed by name."""
        membership = self.peers[name].core.membership
        return {row["name"]: row for row in membership.snapshot()["members"]}

    def check(self) -> None:
        for peer in self.peers.values():
            if peer.alive:
                peer.core.membership.swim.check()
                check_table(peer.core.peers)


def connection_counts(cluster: Cluster) -> dict[str, int]:
    """Count the connections of each peer, except those with A, whose address is configured."""
    peers = [peer for peer in cluster.peers.values() if peer.alive and peer.name != "A"]
    return {peer.name: len(peer.dialed.keys() - {"tcp://A:1"}) for peer in peers}


@pytest.mark.soak
def test_one_seed_address_is_enough_and_connection_counts_stay_low() -> None:
    cluster = SeededCluster([0] * 20)
    cluster.world.run(lambda: cluster.live_counts() == {20}, 10.0)
    cluster.world.advance(120.0)
    assert cluster.live_counts() == {20}
    assert not cluster.peer_down_events
    assert max(connection_counts(cluster).values()) <= 8
    before = len(cluster.dials)
    cluster.world.advance(300.0)
    assert len(cluster.dials) == before, "an idle cluster must not dial new connections"
    assert cluster.members("B")["K"]["estimated_rtt_s"] is not None
    cluster.check()


@pytest.mark.soak
def test_job_opens_a_full_mesh_and_releases_it_afterward() -> None:
    cluster = SeededCluster([1, 1, 1, 1] + [0] * 14)
    cluster.world.run(lambda: cluster.live_counts() == {18}, 10.0)
    cluster.world.advance(60.0)
    cluster.join()
    assert set(cluster.joined) == {0, 1, 2, 3}
    cluster.post_all(SUM, [DATA] * 4)
    cluster.run()
    assert cluster.results[2][1] == np.full(1000, 4, np.float32).tobytes()
    for name in "BCD":
        assert {"tcp://A:1", "tcp://B:1", "tcp://C:1", "tcp://D:1"} - {f"tcp://{name}:1"} <= set(
            cluster.peers[name].dialed
        )
    cluster.world.advance(100.0)  # The job's connections stay open while it is idle.
    cluster.post_all(SUM, [DATA] * 4)
    cluster.run()
    for rank in range(4):
        cluster.leave(rank)
    cluster.world.advance(200.0)
    assert not cluster.peer_down_events
    assert max(connection_counts(cluster).values()) <= 8
    assert cluster.live_counts() == {18}
    cluster.check()


def test_killed_peer_is_marked_dead_with_a_reason_and_can_rejoin() -> None:
    cluster = SeededCluster([0] * 12)
    cluster.world.run(lambda: cluster.live_counts() == {12}, 10.0)
    cluster.peers["K"].kill()
    cluster.world.run(lambda: cluster.live_counts() == {11}, 10.0)
    row = cluster.members("B")["K"]
    assert row["state"] == "dead"
    assert "closed" in row["reason"] or "no response" in row["reason"]
    cluster.peers["K"].start()
    cluster.seed_from(cluster.peers["K"], "C")
    cluster.world.run(lambda: cluster.live_counts() == {12}, 10.0)
    cluster.world.advance(30.0)
    assert cluster.members("B")["K"]["state"] == "alive"
    cluster.check()


def test_peer_without_a_reachable_address_is_a_full_member() -> None:
    cluster = SeededCluster([0] * 11)
    behind_nat = cluster.peers["K"]
    behind_nat.start(endpoints=[])
    cluster.seed_from(behind_nat)
    cluster.world.run(lambda: cluster.live_counts() == {11}, 30.0)
    cluster.world.advance(120.0)
    assert cluster.live_counts() == {11}
    assert not [down for down in cluster.peer_down_events if "nothing was received" in down.reason]
    assert cluster.members("C")["K"]["state"] == "alive"
    behind_nat.kill()
    cluster.world.run(lambda: cluster.live_counts() == {10}, 60.0)


def test_configured_address_keeps_its_link_in_a_large_cluster() -> None:
    cluster = SeededCluster([0] * 12)
    cluster.checks = False  # for speed
    cluster.world.advance(60.0)
    first, *others = cluster.peers.values()
    assert all(peer.core.peers.is_up(first.id) for peer in others)
    assert min(connection_counts(cluster).values()) < 8


def test_isolated_peer_redials_its_seed_addresses() -> None:
    cluster = SeededCluster([0] * 12)
    cluster.world.run(lambda: cluster.live_counts() == {12}, 10.0)
    cluster.world.advance(100.0)
    for name in cluster.peers:
        if name != "K":
            cluster.peers[name].kill()
    cluster.world.advance(300.0)
    cluster.peers["A"].start()
    cluster.world.run(lambda: cluster.live_counts() == {2}, 60.0)


def test_cluster_merges_after_a_partition_heals() -> None:
    cluster = SeededCluster([0] * 12)
    cluster.world.run(lambda: cluster.live_counts() == {12}, 10.0)
    left = "ABCDEF"
    right = "GHIJKL"
    for a in left:
        for b in right:
            cluster.network.partition(a, b)
            cluster.peers[a].close_connections(f"tcp://{b}:1", "connection lost")
            cluster.peers[b].close_connections(f"tcp://{a}:1", "connection lost")
    cluster.world.advance(60.0)
    assert cluster.live_counts() == {6}
    for a in left:
        for b in right:
            cluster.network.heal(a, b)
    cluster.world.run(lambda: cluster.live_counts() == {12}, 60.0)


@pytest.mark.parametrize("silent", [False, True])
def test_failed_peers_are_redialed_rarely(silent: bool) -> None:
    """18 of 20 peers are down for 5 minutes, and either refuse connections or drop all packets."""
    cluster = SeededCluster([0] * 20)
    cluster.world.run(lambda: cluster.live_counts() == {20}, 10.0)
    failed = [name for name in cluster.peers if name not in "AB"]
    for name in failed:
        if silent:
            for other in "AB":
                cluster.network.partition(name, other)
        cluster.peers[name].kill()
    cluster.world.run(lambda: cluster.live_counts() == {2}, 120.0)
    start = cluster.world.now
    cluster.world.advance(300.0)
    assert cluster.live_counts() == {2}
    dials: dict[tuple[str, str], int] = {}
    for when, dialer, endpoint in cluster.dials:
        if when > start + 30:
            dials[dialer, endpoint] = dials.get((dialer, endpoint), 0) + 1
    assert max(dials.values(), default=0) <= 20
    assert sum(dials.values()) <= 60, "the two survivors dialed the failed peers too often in total"
