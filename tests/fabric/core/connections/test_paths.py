"""Path selection: how two paths compare in common network setups, and the search for a better path."""

from __future__ import annotations

from random import Random

import pytest
from support.simulation.invariants import check_table
from support.simulation.peernet import identity

from frogzmq.base.types import PeerId
from frogzmq.fabric.core.connections.contact import INBOUND_SCHEME
from frogzmq.fabric.core.connections.dialer import MAX_SEARCH_INTERVAL_S
from frogzmq.fabric.core.connections.routes import NetworkPath, Route, is_worth_trying, reason_to_switch
from frogzmq.fabric.core.connections.table import PeerTable
from frogzmq.fabric.core.effects import Attach, Dial, Hangup, ReplyOn, SendOnLink
from frogzmq.fabric.core.events import (
    LinkDown,
    LinkFault,
    LinkReceived,
    LinkUp,
    PeerDown,
    PeerUp,
    Received,
    Tick,
)
from frogzmq.fabric.core.settings import CoreSettings
from frogzmq.fabric.wire.messages.connections import Hello, Ping, Pong, Welcome

CABLE = Route("eth0", same_subnet=True, speed=1e9)
FAST_CABLE = Route("eth1", same_subnet=True, mtu=9000, speed=1e10)
WIFI = Route("wlan0", same_subnet=True)
BRIDGE = Route("eth0", same_subnet=True, speed=1e10)
INTERNET = Route("eth0", speed=1e9)
TAILSCALE = Route("tailscale0", tunnel=True, mtu=1280)
WIREGUARD = Route("wg0", same_subnet=True, tunnel=True, mtu=1420)
EMULATED = Route("tun0", same_subnet=True, tunnel=True)
EMULATED_VPN = Route("tun1", same_subnet=True, tunnel=True, mtu=1280)


def path(route: Route, rtt_ms: float, measured: float = 0.0, *, relayed: bool = False) -> NetworkPath:
    return NetworkPath("H", route, rtt_ms / 1e3, measured, relayed)


@pytest.mark.parametrize(
    ("best", "other", "reason"),
    [
        (path(CABLE, 0.3), path(TAILSCALE, 0.8), "on the same network"),
        (path(CABLE, 0.3), path(TAILSCALE, 31), "on the same network"),
        (path(CABLE, 0.3), path(WIREGUARD, 0.5), "on the same network"),
        (path(WIFI, 3), path(WIREGUARD, 4), "on the same network"),
        (path(WIFI, 3), path(INTERNET, 25), "on the same network"),
        (path(CABLE, 0.3), path(WIFI, 3), "eth0 is faster than wlan0"),
        (path(FAST_CABLE, 0.1), path(CABLE, 0.3), "eth1 is faster than eth0"),
        (path(TAILSCALE, 4), path(INTERNET, 31), "RTT 4 ms instead of 31 ms via H"),
        (path(INTERNET, 30), path(TAILSCALE, 120), "RTT 30 ms instead of 120 ms via H"),
        (path(INTERNET, 30), path(Route(), 45, relayed=True), "eth0 is faster than H"),
        (path(EMULATED, 0.6), path(EMULATED_VPN, 30), "RTT 0.6 ms instead of 30 ms via H"),
        (path(BRIDGE, 0.05), path(INTERNET, 0.1), "on the same network"),
        (path(WIFI, 2, 2e8), path(CABLE, 3, 3e7), "200 Mbit/s instead of 30 via H"),
    ],
    ids=[
        "LAN and Tailscale over it",
        "LAN and Tailscale via a distant relay",
        "LAN and WireGuard over it",
        "Wi-Fi and WireGuard over it",
        "Wi-Fi and the router's public address",
        "cable and Wi-Fi",
        "two LANs",
        "a shorter path through a VPN",
        "a VPN with a detour through a relay",
        "direct and relayed",
        "two networks of a lab",
        "containers on one host",
        "an adapter that reports 1 Gbit/s but achieves 30 Mbit/s",
    ],
)
def test_switches_to_a_clearly_better_path_and_not_back(
    best: NetworkPath, other: NetworkPath, reason: str
) -> None:
    assert reason_to_switch(best, other) == reason
    assert not reason_to_switch(other, best)


@pytest.mark.parametrize(
    ("one", "another"),
    [
        (path(CABLE, 0.3), path(CABLE, 0.35)),
        (path(CABLE, 0.2), path(Route("eth1", same_subnet=True, speed=1e9), 0.4)),
        (path(INTERNET, 30), path(TAILSCALE, 32)),
        (path(INTERNET, 30), path(INTERNET, 24)),
        (path(WIFI, 2), path(WIFI, 5)),
        (path(CABLE, 0.3, 9e8), path(Route("eth1", same_subnet=True, speed=1e9), 0.3)),
    ],
    ids=[
        "IPv4 and IPv6 of one cable",
        "two LANs of one speed",
        "two homes, with and without a VPN",
        "IPv4 and IPv6 over the internet",
        "Wi-Fi with varying latency",
        "one measured and one not",
    ],
)
def test_does_not_switch_between_similar_paths(one: NetworkPath, another: NetworkPath) -> None:
    assert not reason_to_switch(one, another)
    assert not reason_to_switch(another, one)


def test_addresses_that_cannot_be_better_are_not_tried() -> None:
    on_cable = path(CABLE, 0.3)
    for route in (CABLE, WIFI, INTERNET, TAILSCALE, WIREGUARD):
        assert not is_worth_trying("x", route, on_cable)
    assert is_worth_trying("x", FAST_CABLE, on_cable)
    assert is_worth_trying("x", CABLE, path(WIFI, 3))
    assert is_worth_trying("x", EMULATED, path(EMULATED_VPN, 30))
    assert not is_worth_trying("x", EMULATED_VPN, path(EMULATED, 0.6))


# ------------------------------------------------------------- searching for a better path
LAN = "tcp://192.168.1.2:7000"
VPN = "tcp://100.64.0.2:7000"
ROUTES = {"192.168.1.2": CABLE, "100.64.0.2": TAILSCALE}
ALICE = identity(1, "alice")
BOB = identity(2, "bob", endpoints=[VPN, LAN])
BOB_ID = PeerId(BOB.peer)


class PathSimulation:
    """Alice's peer table and a simulated Bob, whose addresses reply after the round-trip times in ``rtts``.

    An address that is not in ``rtts`` never replies.
    """

    def __init__(self, rtts: dict[str, float], routes: dict[str, Route]) -> None:
        self.alice = PeerTable(ALICE, CoreSettings(), Random(1))
        self.alice.set_route_lookup(lambda endpoint: routes.get(endpoint[6:].partition(":")[0], Route()))
        self.rtts = rtts
        self.now = 0.0
        self.bob = BOB
        self.dials: list[str] = []
        self.notices: list[PeerUp | PeerDown] = []
        self.open: set[str] = set()
        self._scheduled: list[tuple[float, int, object]] = []

    def apply_effects(self, effects: list) -> None:
        for effect in effects:
            match effect:
                case Dial(endpoint=name):
                    self.dials.append(name)
                    self.open.add(name)
                    self.deliver_later(name, LinkUp(name))
                case Hangup(endpoint=name):
                    self.open.discard(name)
                case SendOnLink(endpoint=name, message=Ping() as ping):
                    self.deliver_later(name, LinkReceived(name, Pong(nonce=ping.nonce, sent=ping.sent)))
                case SendOnLink(endpoint=name, message=Hello()):
                    self.deliver_later(name, LinkReceived(name, Welcome(who=self.bob)))
                case PeerUp() | PeerDown():
                    self.notices.append(effect)
                case _:
                    assert isinstance(effect, Attach | ReplyOn)

    def deliver_later(self, name: str, event: object) -> None:
        rtt = self.rtts.get(name.partition("#")[0])
        if rtt is not None:
            self._scheduled.append((self.now + rtt, len(self._scheduled), (name, event)))
            self._scheduled.sort(key=lambda row: row[:2])

    def run(self, until: float) -> None:
        while min(self.alice.deadline, self._scheduled[0][0] if self._scheduled else until) < until:
            if self._scheduled and self._scheduled[0][0] <= self.alice.deadline:
                self.now, _, (name, event) = self._scheduled.pop(0)
                alive = name.partition("#")[0] in self.rtts and name in self.open
                self.apply_effects(self.alice.handle(event, self.now) if alive else [])
            else:
                self.now = max(self.now, self.alice.deadline)
                self.apply_effects(self.alice.handle(Tick(), self.now))
            check_table(self.alice)
        self.now = until

    @property
    def status(self) -> dict:
        return self.alice.snapshot(self.now)[0]


def test_address_on_the_same_network_is_dialed_first_regardless_of_the_listed_order() -> None:
    sim = PathSimulation({LAN: 0.0003, VPN: 0.03}, ROUTES)
    sim.apply_effects(sim.alice.connect_for_job(BOB, 0.0))
    sim.run(60.0)
    assert sim.dials == [LAN]
    assert sim.status["endpoint"] == LAN
    assert sim.status["why"] == "on the same network"


def test_traffic_moves_from_a_slow_path_to_a_fast_one_and_stays_there() -> None:
    # The kernel reports both routes as tunnels, so only measurements can tell which is better.
    routes = {"192.168.1.2": EMULATED, "100.64.0.2": EMULATED_VPN}
    sim = PathSimulation({LAN: 0.0006, VPN: 0.03}, routes)
    sim.apply_effects(sim.alice.connect_for_job(BOB, 0.0))
    sim.run(0.9)
    assert sim.status["endpoint"] == VPN
    sim.run(5.0)
    assert sim.status["endpoint"] == LAN
    assert sim.status["why"] == "RTT 0.6 ms instead of 30 ms via 100.64.0.2"
    sim.run(1000.0)
    assert [type(notice) for notice in sim.notices] == [PeerUp, PeerUp]
    assert len(sim.open) == 1
    assert len(sim.dials) == 2


def test_lan_that_is_connected_later_is_used_within_seconds() -> None:
    sim = PathSimulation({VPN: 0.03}, ROUTES)
    sim.bob = BOB.model_copy(update={"endpoints": [VPN]})
    sim.apply_effects(sim.alice.connect_for_job(sim.bob, 0.0))
    sim.run(100.0)
    assert sim.status["why"] == "its only address"
    sim.rtts[LAN] = 0.0003
    sim.apply_effects(sim.alice.handle(Received(BOB_ID, BOB.instance, b"r", Hello(who=BOB)), sim.now))
    sim.run(105.0)
    assert sim.status["endpoint"] == LAN
    assert sim.status["why"] == "on the same network"


def test_fails_over_to_another_path_and_returns_when_the_better_one_recovers() -> None:
    sim = PathSimulation({LAN: 0.0003, VPN: 0.03}, ROUTES)
    sim.apply_effects(sim.alice.connect_for_job(BOB, 0.0))
    sim.run(10.0)
    del sim.rtts[LAN]
    sim.run(15.0)
    assert sim.status["endpoint"] == VPN
    assert sim.status["why"] == "192.168.1.2 stopped responding"
    sim.rtts[LAN] = 0.0003
    sim.run(60.0)
    assert sim.status["endpoint"] == LAN
    assert not [notice for notice in sim.notices if isinstance(notice, PeerDown)]


@pytest.mark.parametrize("has_job", [False, True])
def test_inbound_connection_is_left_once_an_equally_fast_address_answers(has_job):
    inbound = INBOUND_SCHEME + BOB_ID
    sim = PathSimulation({inbound: 0.0003}, ROUTES | {f"/{BOB_ID}": CABLE})
    sim.apply_effects(sim.alice.handle(Received(BOB_ID, BOB.instance, b"r", Hello(who=BOB)), 0.0))
    if has_job:
        sim.apply_effects(sim.alice.connect_for_job(BOB, 0.0))
    sim.run(20.0)
    sim.rtts[VPN] = 0.0008
    sim.run(300.0)
    assert sim.alice.contacts[BOB_ID].idle != has_job
    assert sim.status["endpoint"] == inbound
    sim.rtts[LAN] = 0.0003
    sim.run(305.0 + MAX_SEARCH_INTERVAL_S)
    assert (sim.status["endpoint"], sim.status["why"]) == (LAN, "on the same network")
    assert [type(notice) for notice in sim.notices] == [PeerUp, PeerUp]


def test_inbound_connection_that_fails_is_named_in_the_reason():
    sim = PathSimulation({INBOUND_SCHEME + BOB_ID: 0.0003}, ROUTES | {f"/{BOB_ID}": CABLE})
    sim.apply_effects(sim.alice.handle(Received(BOB_ID, BOB.instance, b"r", Hello(who=BOB)), 0.0))
    sim.apply_effects(sim.alice.connect_for_job(BOB, 0.0))
    sim.run(20.0)
    sim.rtts = {VPN: 0.03}
    sim.run(30.0)
    assert sim.status["why"] == "its own connection stopped responding"


def test_flapping_path_causes_few_switches() -> None:
    sim = PathSimulation({LAN: 0.0003, VPN: 0.03}, ROUTES)
    sim.apply_effects(sim.alice.connect_for_job(BOB, 0.0))
    for number in range(60):
        if number % 2:
            sim.rtts.pop(LAN)
        else:
            sim.rtts[LAN] = 0.0003
        sim.run(10.0 * (number + 1))
    assert len(sim.notices) <= 12
    assert not [notice for notice in sim.notices if isinstance(notice, PeerDown)]


def test_address_of_a_different_peer_does_not_change_the_path() -> None:
    """If two sites use the same private range, Bob's LAN address can belong to a machine on Alice's LAN."""
    sim = PathSimulation({VPN: 0.03, LAN: 0.0003}, {"192.168.1.2": EMULATED, "100.64.0.2": EMULATED_VPN})
    sim.apply_effects(sim.alice.connect_for_job(BOB, 0.0))
    sim.run(0.9)
    carol = identity(3, "carol")
    while LAN not in {name.partition("#")[0] for name in sim.dials}:
        sim.run(sim.now + 0.1)
    name = sim.dials[-1]
    sim.apply_effects(sim.alice.handle(LinkReceived(name, Welcome(who=carol)), sim.now))
    assert name not in sim.open
    assert sim.status["endpoint"] == VPN


def test_address_that_refuses_connections_does_not_change_the_path() -> None:
    sim = PathSimulation({VPN: 0.03}, ROUTES)
    sim.apply_effects(sim.alice.connect_for_job(BOB, 0.0))
    sim.run(2.0)
    name = sim.dials[-1]
    sim.apply_effects(sim.alice.handle(LinkDown(name, "connection refused", LinkFault.REFUSED), sim.now))
    sim.run(300.0)
    assert sim.status["endpoint"] == VPN
    assert sim.status["why"] == "the only address that responds"
    assert sim.status["state"] == "up"
    assert 3 <= len(sim.dials) <= 12


def test_no_better_path_is_sought_for_peers_outside_any_job() -> None:
    sim = PathSimulation({LAN: 0.0006, VPN: 0.03}, {})
    sim.apply_effects(sim.alice.connect_for_gossip(BOB, 0.0))
    sim.run(100.0)
    assert len(sim.dials) == 1


@pytest.mark.parametrize("failure", ["connection closes", "wrong peer replies"])
def test_search_finishes_if_the_last_address_fails_after_the_others_have_replied(
    failure: str,
) -> None:
    other = "tcp://192.168.7.2:7000"
    routes = {"100.64.0.2": EMULATED_VPN, "192.168.1.2": EMULATED, "192.168.7.2": EMULATED}
    sim = PathSimulation({VPN: 0.03, LAN: 0.0006}, routes)
    sim.bob = BOB.model_copy(update={"endpoints": [VPN, LAN, other]})
    sim.apply_effects(sim.alice.connect_for_job(sim.bob, 0.0))
    sim.run(2.8)  # LAN has replied often enough to be rated, and `other` has not replied at all.
    name = next(dial for dial in sim.dials if dial.startswith(other))
    assert name in sim.open
    event = (
        LinkDown(name, "gone") if failure == "connection closes" else LinkReceived(name, Welcome(who=ALICE))
    )
    sim.apply_effects(sim.alice.handle(event, sim.now))
    sim.run(4.0)
    assert sim.status["endpoint"] == LAN
    assert len(sim.open) == 1
