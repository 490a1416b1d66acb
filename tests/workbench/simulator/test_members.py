"""Membership inside the production core: few links, jobs undisturbed, and who is gone stays known."""

from __future__ import annotations

import numpy as np
import pytest

from frogzmq.core.effects import Dial
from frogzmq.core.events import PeerDown
from frogzmq.types import Descriptor, OpKind, ReduceOp
from frogzmq.workbench.simulator.cluster import Cluster, SimPeer

SUM = Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "float32", (1000,))
DATA = np.ones(1000, np.float32).tobytes()


class Seeded(Cluster):
    """Peers that know the address of the first one, and what they do."""

    def __init__(self, ranks_per_host: list[int], seed: str = "3") -> None:
        super().__init__(ranks_per_host, seed=seed)
        self.dials: list[tuple[float, str, str]] = []
        self.downs: list[PeerDown] = []
        for peer in self.peers.values():
            self.watch(peer)
            self.seed_from(peer)

    def watch(self, peer: SimPeer) -> None:
        effects = peer.driver.effects
        dial = effects[Dial]
        ignore = effects[PeerDown]

        def dialled(effect: Dial) -> None:
            self.dials.append((self.world.now, peer.name, effect.endpoint))
            dial(effect)

        def down(effect: PeerDown) -> None:
            self.downs.append(effect)
            ignore(effect)

        effects |= {Dial: dialled, PeerDown: down}

    def seed_from(self, peer: SimPeer, other: str = "A") -> None:
        if peer.name != other:
            peer.seed(f"tcp://{other}:1")

    def living(self) -> set[int]:
        """How many members each living peer knows."""
        return {p.core.membership.members.live_count for p in self.peers.values() if p.alive}

    def members(self, name: str) -> dict[str, dict]:
        """A peer's member list by name."""
        swarm = self.peers[name].core.membership
        return {row["name"]: row for row in swarm.snapshot(self.world.now)["members"]}

    def check(self) -> None:
        for peer in self.peers.values():
            if peer.alive:
                peer.core.membership.swim.check()
                peer.core.peers.check()


def links(cluster: Cluster) -> dict[str, int]:
    return {peer.name: len(peer.dialed) for peer in cluster.peers.values() if peer.alive}


@pytest.mark.soak
def test_one_address_is_enough_and_links_stay_few() -> None:
    cluster = Seeded([0] * 20)
    cluster.world.run(lambda: cluster.living() == {20}, 10.0)
    cluster.world.advance(120.0)
    assert cluster.living() == {20}
    assert not cluster.downs
    assert max(links(cluster).values()) <= 8
    before = len(cluster.dials)
    cluster.world.advance(300.0)
    assert len(cluster.dials) == before, "nothing is dialled when nothing happens"
    assert cluster.members("B")["K"]["estimated_rtt_s"] is not None
    cluster.check()


@pytest.mark.soak
def test_a_job_has_its_links_and_gives_them_back() -> None:
    cluster = Seeded([1, 1, 1, 1] + [0] * 14)
    cluster.world.run(lambda: cluster.living() == {18}, 10.0)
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
    cluster.world.advance(100.0)  # the job idles: its links stay
    cluster.post_all(SUM, [DATA] * 4)
    cluster.run()
    for rank in range(4):
        cluster.leave(rank)
    cluster.world.advance(200.0)
    assert not cluster.downs
    assert max(links(cluster).values()) <= 8
    assert cluster.living() == {18}
    cluster.check()


def test_a_killed_peer_is_dead_for_all_with_the_reason_and_comes_back() -> None:
    cluster = Seeded([0] * 12)
    cluster.world.run(lambda: cluster.living() == {12}, 10.0)
    cluster.peers["K"].kill()
    cluster.world.run(lambda: cluster.living() == {11}, 10.0)
    row = cluster.members("B")["K"]
    assert row["state"] == "dead"
    assert "closed" in row["reason"] or "no answer" in row["reason"]
    cluster.peers["K"].start()
    cluster.seed_from(cluster.peers["K"], "C")
    cluster.world.run(lambda: cluster.living() == {12}, 10.0)
    cluster.world.advance(30.0)
    assert cluster.members("B")["K"]["state"] == "alive"
    cluster.check()


def test_a_peer_that_nobody_can_dial_is_a_full_member() -> None:
    cluster = Seeded([0] * 11)
    hidden = cluster.peers["K"]
    hidden.start(endpoints=[])
    cluster.seed_from(hidden)
    cluster.world.run(lambda: cluster.living() == {11}, 30.0)
    cluster.world.advance(120.0)
    assert cluster.living() == {11}
    assert not [down for down in cluster.downs if "nothing heard" in down.reason]
    assert cluster.members("C")["K"]["state"] == "alive"
    hidden.kill()
    cluster.world.run(lambda: cluster.living() == {10}, 60.0)


def test_a_peer_that_lost_everyone_calls_the_addresses_of_its_settings() -> None:
    cluster = Seeded([0] * 12)
    cluster.world.run(lambda: cluster.living() == {12}, 10.0)
    cluster.world.advance(100.0)
    for name in cluster.peers:
        if name != "K":
            cluster.peers[name].kill()
    cluster.world.advance(300.0)
    cluster.peers["A"].start()
    cluster.world.run(lambda: cluster.living() == {2}, 60.0)


def test_halves_that_were_cut_find_each_other_again() -> None:
    cluster = Seeded([0] * 12)
    cluster.world.run(lambda: cluster.living() == {12}, 10.0)
    left = "ABCDEF"
    right = "GHIJKL"
    for a in left:
        for b in right:
            cluster.network.partition(a, b)
            cluster.peers[a].close_connections(f"tcp://{b}:1", "connection lost")
            cluster.peers[b].close_connections(f"tcp://{a}:1", "connection lost")
    cluster.world.advance(60.0)
    assert cluster.living() == {6}
    for a in left:
        for b in right:
            cluster.network.heal(a, b)
    cluster.world.run(lambda: cluster.living() == {12}, 60.0)


@pytest.mark.parametrize("silent", [False, True])
def test_the_dead_are_tried_rarely(silent: bool) -> None:
    """50 listed peers, 48 of them gone for 5 minutes: refusing, or swallowing every packet."""
    cluster = Seeded([0] * 20)
    cluster.world.run(lambda: cluster.living() == {20}, 10.0)
    gone = [name for name in cluster.peers if name not in "AB"]
    for name in gone:
        if silent:
            for other in "AB":
                cluster.network.partition(name, other)
        cluster.peers[name].kill()
    start = cluster.world.now
    cluster.world.advance(300.0)
    assert cluster.living() == {2}
    dials: dict[tuple[str, str], int] = {}
    for when, who, endpoint in cluster.dials:
        if when > start + 30:
            dials[who, endpoint] = dials.get((who, endpoint), 0) + 1
    assert max(dials.values(), default=0) <= 20
    assert sum(dials.values()) <= 60, "all of them together, by two peers"
