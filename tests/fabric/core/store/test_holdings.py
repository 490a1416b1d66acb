"""Gossip of the store's holdings among simulated peers."""

from functools import partial

from support.simulation.cluster_life import PairedCluster

from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.messages.store import Holding


def publish(cluster, name, *numbers):
    peer = cluster.peers[name]
    holdings = [Holding(digest=f"{number:064x}", kind="file", size=number) for number in numbers]
    peer.run_action(partial(peer.core.holdings.publish, holdings, peer.now))


def holders(cluster, number):
    """Return the distinct opinions of the running machines on which machines hold some content."""
    names = {peer.me.peer: name for name, peer in cluster.peers.items()}
    tables = [peer.core.holdings for peer in cluster.peers.values() if peer.alive]
    return {"".join(sorted(names[peer] for peer in table.holders(f"{number:064x}"))) for table in tables}


def test_holdings_spread_and_disappear_with_their_machine():
    cluster = PairedCluster(12)  # too many for all to monitor each other
    publish(cluster, "A", 1, 2)
    publish(cluster, "B", *range(2, limits.HOLDINGS + 3))
    cluster.world.advance(3)
    assert [holders(cluster, number) for number in (1, 2, limits.HOLDINGS + 2)] == [{"A"}, {"AB"}, {""}]
    publish(cluster, "A", 2)
    cluster.crash("B", power_cut=True)
    cluster.world.advance(30)
    assert [holders(cluster, number) for number in (1, 2)] == [{""}, {"A"}]


def test_a_restarted_machine_replaces_its_old_record_even_if_its_store_is_now_empty():
    cluster = PairedCluster(3)
    publish(cluster, "A", 1)
    cluster.world.advance(3)
    cluster.crash("A", power_cut=True)
    cluster.boot("A")
    cluster.world.advance(15)
    assert holders(cluster, 1) == {""}


def test_holdings_return_after_a_machine_was_wrongly_declared_dead():
    cluster = PairedCluster(3)
    publish(cluster, "A", 1)
    cluster.world.advance(3)
    cluster.peers["A"].pause()
    cluster.world.advance(60)
    assert not cluster.peers["B"].core.holdings.records
    cluster.peers["A"].resume()
    cluster.world.advance(30)
    assert holders(cluster, 1) == {"A"}
