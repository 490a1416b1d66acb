"""Machines find their sites by measurement, and agree on them."""

from __future__ import annotations

import pytest
from support.simulation.network import LinkModel
from support.simulation.sites import LAN, WAN, agreed_sites, guess, make_sites, start_probing, uploads

from frogzmq.fabric.core.connections.sites import MAX_PROBES, PROBE_BYTES, Distance, nearest, number_sites
from frogzmq.fabric.core.events import UplinkSample


def link(mbit, delay_ms):
    return LinkModel(delay_s=delay_ms / 1e3, rate=mbit * 1e6 / 8)


NETWORKS = {
    "two buildings": ("aabb", LAN, WAN, "aabb"),
    "alternating ranks": ("abcabc", LAN, WAN, "abcabc"),
    "a lab and a home": ("aab", LAN, WAN, "aab"),
    "campus": ("aabb", LAN, link(100, 1), "aabb"),
    "slow cable between two rooms": ("aabb", LAN, link(100, 0.1), "aabb"),
    "old switches": ("aabb", link(100, 0.1), WAN, "aabb"),
    "fast wireless networks": ("aabb", link(300, 1.5), WAN, "aabb"),
    "one building": ("aaaa", LAN, WAN, ""),
    "one building with a faster rack": ("aabb", link(10_000, 0.02), LAN, ""),
    "homes": ("abcd", LAN, WAN, ""),
    "homes in two cities": ("aabb", link(100, 2), link(100, 40), ""),
}


@pytest.mark.parametrize(("sites", "lan", "wan", "expected"), NETWORKS.values(), ids=NETWORKS)
def test_sites_are_found_by_measurement(sites, lan, wan, expected):
    cluster = make_sites(sites, lan, wan)
    start_probing(cluster)
    cluster.join()
    cluster.world.advance(6.0)
    assert agreed_sites(cluster) == expected


def test_first_operation_of_new_peers_has_sites_and_distant_machines_get_no_probe():
    cluster = make_sites("aabb")
    start_probing(cluster)
    cluster.join()
    assert agreed_sites(cluster) == "aabb"
    assert max(uploads(cluster, "aabb").values()) < PROBE_BYTES


def test_lost_probes_are_limited_and_do_not_keep_a_group_from_forming():
    cluster = make_sites("aaa", LinkModel(loss=1.0))
    cluster.checks = False
    start_probing(cluster)
    cluster.join()
    assert len(cluster.joined) == 3
    cluster.world.advance(30.0)
    assert cluster.network.sent_bytes["A", "B"] < 5 * PROBE_BYTES


@pytest.mark.parametrize(
    ("settings", "expected"),
    [("xyxy", "abab"), ("xxxx", ""), ("wxyz", ""), (["x", "", "", ""], "abcc"), (["", "x", "x", ""], "abbc")],
)
def test_site_setting_overrides_the_measurement(settings, expected):
    cluster = make_sites("aabb")
    for peer, site in zip(cluster.peers.values(), settings, strict=True):
        peer.me = peer.me.model_copy(update={"site": site})
        peer.core.update_identity(peer.me, peer.now)
    start_probing(cluster)
    cluster.join()
    assert agreed_sites(cluster) == expected


def test_a_busy_moment_does_not_split_a_lan():
    distances = {"idle": Distance(rtt_s=0.0002), "busy": Distance(rtt_s=0.0002)}
    distances["idle"].record(0.004, 0.0)
    for elapsed_s in (0.09, 0.04, 0.3, 0.05, 0.008, *[0.5] * MAX_PROBES):
        distances["busy"].record(elapsed_s, 0.0)
        assert nearest(distances) == ["busy", "idle"]


def test_only_mutual_neighbors_form_a_site():
    assert number_sites([[2], [0, 2, 3, 99], [0, 3], [2]]) == (0, 1, 0, 0)


def test_a_site_has_the_rate_that_its_gateway_measures():
    cluster = make_sites("aabb")
    guess(cluster, "aabb")
    cluster.join()
    for name, rate in {"A": 50e6, "B": 900e6, "C": 10e6}.items():
        cluster.peers[name].event(UplinkSample(rate))
    cluster.world.advance(5.0)
    core = cluster.peers["D"].core
    assert core.snapshot(0.0)["groups"][0]["lines"]["bits_per_s"] == [50e6, 50e6, 10e6, 10e6]
    assert core.site_peers() == {cluster.peers["C"].id}


def test_report_that_was_lost_in_an_outage_is_sent_again():
    cluster = make_sites("aabb")
    cluster.join()
    cluster.network.partition("A", "D")
    guess(cluster, "aabb")
    cluster.world.advance(1.0)
    assert agreed_sites(cluster) == ""
    cluster.network.heal("A", "D")
    cluster.peers["D"].close_connections(cluster.peers["A"].endpoint, "connection lost")
    cluster.world.advance(5.0)
    assert agreed_sites(cluster) == "aabb"
