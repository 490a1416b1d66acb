"""Simulated clusters whose machines are in several sites."""

from __future__ import annotations

from collections import Counter

from support.simulation.cluster import Cluster
from support.simulation.network import LinkModel

from frogzmq.fabric.core.connections.sites import MAX_PROBES, PROBE_BYTES, Distance
from frogzmq.fabric.core.events import DistanceMeasured

LAN = LinkModel(delay_s=0.0001, rate=1e9 / 8)
WAN = LinkModel(delay_s=0.015, rate=20e6 / 8)


def make_sites(sites, lan=LAN, wan=WAN, **options):
    """Return a cluster with one machine for each letter of ``sites``, such as "aabb"."""
    cluster = Cluster([1] * len(sites), link=wan, **options)
    for source, source_site in zip(cluster.peers, sites, strict=True):
        for target, target_site in zip(cluster.peers, sites, strict=True):
            if source_site == target_site:
                cluster.network.set(source, target, lan)
    return cluster


def guess(cluster, sites, names=None):
    """Make the named machines, or all, believe that the machines are in these sites."""
    site_of = dict(zip(cluster.peers, sites, strict=True))
    for name in names or cluster.peers:
        cluster.peers[name].core.site_finder.distances = {
            other.id: Distance(
                seconds=0.003 if site_of[other.name] == site_of[name] else 1.0, probes=MAX_PROBES
            )
            for other in cluster.peers.values()
        }
        cluster.peers[name].event(DistanceMeasured())


def start_probing(cluster):
    """Send every machine's probes over the simulated links, as the daemon does over real ones."""
    names = {peer.id: name for name, peer in cluster.peers.items()}

    def poll(peer):
        finder = peer.core.site_finder
        probe = finder.next_probe(peer.now, lambda other: peer.core.peers.contacts[other].rtt.minimum)

        def on_reply(_):
            finder.on_reply(probe.peer, probe.nonce, peer.now)

        def on_probe(_):
            cluster.network.send(names[probe.peer], peer.name, 100, on_reply, lossy=False)

        if probe is not None:
            cluster.network.send(peer.name, names[probe.peer], PROBE_BYTES, on_probe, lossy=True)
        peer.event(DistanceMeasured())
        peer.schedule(0.05, lambda: poll(peer))

    for peer in cluster.peers.values():
        poll(peer)


def agreed_sites(cluster):
    """Return the sites of the latest table as letters, which must be equal on all machines."""
    (site_of,) = {peer.core.groups[cluster.gid].plans.tables[-1].site_of for peer in cluster.peers.values()}
    return "".join(chr(ord("a") + site) for site in site_of)


def uploads(cluster, sites):
    """Return the bytes that each site has sent to the others."""
    site_of = dict(zip(cluster.peers, sites, strict=True))
    totals = Counter()
    for (source, target), nbytes in cluster.network.sent_bytes.items():
        if site_of[source] != site_of[target]:
            totals[site_of[source]] += nbytes
    return totals
