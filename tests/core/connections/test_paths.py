"""Which way bytes take: the rule by situations that people have, and the search for a better one."""

from __future__ import annotations

from random import Random

import pytest
from support.peernet import identity

from frogzmq.core.connections.routes import NetworkPath, Route, is_worth_trying, reason_to_switch
from frogzmq.core.connections.table import PeerTable
from frogzmq.core.effects import Attach, Dial, Hangup, ReplyOn, SendOnLink
from frogzmq.core.events import LinkDown, LinkReceived, LinkUp, PeerDown, PeerUp, Received, Tick
from frogzmq.core.settings import CoreSettings
from frogzmq.types import PeerId
from frogzmq.wire.messages import Hello, Ping, Pong, Welcome

CABLE = Route("eth0", same_subnet=True, speed=1e9)
FAST_CABLE = Route("eth1", same_subnet=True, mtu=9000, speed=1e10)
WIFI = Route("wlan0", same_subnet=True)
BRIDGE = Route("eth0", same_subnet=True, speed=1e10)
INTERNET = Route("eth0", speed=1e9)
TAILSCALE = Route("tailscale0", tunnel=True, mtu=1280)
WIREGUARD = Route("wg0", same_subnet=True, tunnel=True, mtu=1420)
EMULATED = Route("tun0", same_subnet=True, tunnel=True)
EMULATED_VPN = Route("tun1", same_subnet=True, tunnel=True, mtu=1280)


def way(route: Route, rtt_ms: float, measured: float = 0.0, *, relayed: bool = False) -> NetworkPath:
    return NetworkPath("H", route, rtt_ms / 1e3, measured, relayed)


@pytest.mark.parametrize(
    ("best", "other", "why"),
    [
        (way(CABLE, 0.3), way(TAILSCALE, 0.8), "on the same network"),
        (way(CABLE, 0.3), way(TAILSCALE, 31), "on the same network"),
        (way(CABLE, 0.3), way(WIREGUARD, 0.5), "on the same network"),
        (way(WIFI, 3), way(WIREGUARD, 4), "on the same network"),
        (way(WIFI, 3), way(INTERNET, 25), "on the same network"),
        (way(CABLE, 0.3), way(WIFI, 3), "eth0 is faster than wlan0"),
        (way(FAST_CABLE, 0.1), way(CABLE, 0.3), "eth1 is faster than eth0"),
        (way(TAILSCALE, 4), way(INTERNET, 31), "4 ms instead of 31 ms by H"),
        (way(INTERNET, 30), way(TAILSCALE, 120), "30 ms instead of 120 ms by H"),
        (way(INTERNET, 30), way(Route(), 45, relayed=True), "eth0 is faster than H"),
        (way(EMULATED, 0.6), way(EMULATED_VPN, 30), "0.6 ms instead of 30 ms by H"),
        (way(BRIDGE, 0.05), way(INTERNET, 0.1), "on the same network"),
        (way(WIFI, 2, 2e8), way(CABLE, 3, 3e7), "200 Mbit/s instead of 30 by H"),
    ],
    ids=[
        "LAN and Tailscale over it",
        "LAN and Tailscale by a far relay",
        "LAN and WireGuard over it",
        "Wi-Fi and WireGuard over it",
        "Wi-Fi and the router's outer address",
        "cable and Wi-Fi",
        "two LANs",
        "a shorter way through a VPN",
        "a VPN that goes round by a relay",
        "direct and by a third machine",
        "two networks of a lab",
        "containers on one host",
        "an adapter that says 1 Gbit/s and carries 30",
    ],
)
def test_a_clear_gain_is_one_in_one_direction_only(best: NetworkPath, other: NetworkPath, why: str) -> None:
    assert reason_to_switch(best, other) == why
    assert not reason_to_switch(other, best)


@pytest.mark.parametrize(
    ("one", "another"),
    [
        (way(CABLE, 0.3), way(CABLE, 0.35)),
        (way(CABLE, 0.2), way(Route("eth1", same_subnet=True, speed=1e9), 0.4)),
        (way(INTERNET, 30), way(TAILSCALE, 32)),
        (way(INTERNET, 30), way(INTERNET, 24)),
        (way(WIFI, 2), way(WIFI, 5)),
        (way(CABLE, 0.3, 9e8), way(Route("eth1", same_subnet=True, speed=1e9), 0.3)),
    ],
    ids=[
        "IPv4 and IPv6 of one cable",
        "two LANs of one speed",
        "two homes, with and without a VPN",
        "two families over the internet",
        "Wi-Fi on a good and a bad day",
        "one measured and one not",
    ],
)
def test_what_is_about_the_same_stays(one: NetworkPath, another: NetworkPath) -> None:
    assert not reason_to_switch(one, another)
    assert not reason_to_switch(another, one)


def test_nobody_tries_what_cannot_be_better() -> None:
    on_cable = way(CABLE, 0.3)
    for route in (CABLE, WIFI, INTERNET, TAILSCALE, WIREGUARD):
        assert not is_worth_trying("x", route, on_cable)
    assert is_worth_trying("x", FAST_CABLE, on_cable)
    assert is_worth_trying("x", CABLE, way(WIFI, 3))
    assert is_worth_trying("x", EMULATED, way(EMULATED_VPN, 30))
    assert not is_worth_trying("x", EMULATED_VPN, way(EMULATED, 0.6))


# ---------------------------------------------------------------------------- the search
LAN = "tcp://192.168.1.2:7000"
VPN = "tcp://100.64.0.2:7000"
ROUTES = {"192.168.1.2": CABLE, "100.64.0.2": TAILSCALE}
ALICE = identity(1, "alice")
BOB = identity(2, "bob", endpoints=[VPN, LAN])
BOB_ID = PeerId(BOB.peer)


class World:
    """Alice, and addresses of Bob that answer after their round trips; a dead one is not in ``rtts``."""

    def __init__(self, rtts: dict[str, float], routes: dict[str, Route]) -> None:
        self.alice = PeerTable(ALICE, CoreSettings(), Random(1))
        self.alice.set_route_lookup(lambda endpoint: routes.get(endpoint[6:].partition(":")[0], Route()))
        self.rtts = rtts
        self.now = 0.0
        self.bob = BOB
        self.dials: list[str] = []
        self.notices: list[PeerUp | PeerDown] = []
        self.open: set[str] = set()
        self._due: list[tuple[float, int, object]] = []

    def take(self, effects: list) -> None:
        for effect in effects:
            match effect:
                case Dial(endpoint=name):
                    self.dials.append(name)
                    self.open.add(name)
                    self.later(name, LinkUp(name))
                case Hangup(endpoint=name):
                    self.open.discard(name)
                case SendOnLink(endpoint=name, message=Ping() as ping):
                    self.later(name, LinkReceived(name, Pong(nonce=ping.nonce, sent=ping.sent)))
                case SendOnLink(endpoint=name, message=Hello()):
                    self.later(name, LinkReceived(name, Welcome(who=self.bob)))
                case PeerUp() | PeerDown():
                    self.notices.append(effect)
                case _:
                    assert isinstance(effect, Attach | ReplyOn)

    def later(self, name: str, event: object) -> None:
        rtt = self.rtts.get(name.partition("#")[0])
        if rtt is not None:
            self._due.append((self.now + rtt, len(self._due), (name, event)))
            self._due.sort(key=lambda row: row[:2])

    def run(self, until: float) -> None:
        while min(self.alice.deadline, self._due[0][0] if self._due else until) < until:
            if self._due and self._due[0][0] <= self.alice.deadline:
                self.now, _, (name, event) = self._due.pop(0)
                alive = name.partition("#")[0] in self.rtts and name in self.open
                self.take(self.alice.handle(event, self.now) if alive else [])
            else:
                self.now = max(self.now, self.alice.deadline)
                self.take(self.alice.handle(Tick(), self.now))
            self.alice.check()
        self.now = until

    @property
    def row(self) -> dict:
        return self.alice.snapshot(self.now)[0]


def test_what_is_on_the_same_network_is_dialled_first_whatever_the_job_was_joined_by() -> None:
    world = World({LAN: 0.0003, VPN: 0.03}, ROUTES)
    world.take(world.alice.connect_for_job(BOB, 0.0))
    world.run(60.0)
    assert world.dials == [LAN]
    assert world.row["endpoint"] == LAN
    assert world.row["why"] == "on the same network"


def test_bytes_leave_a_slow_way_for_a_fast_one_and_stay_there() -> None:
    routes = {"192.168.1.2": EMULATED, "100.64.0.2": EMULATED_VPN}  # the kernel tells nothing of use
    world = World({LAN: 0.0006, VPN: 0.03}, routes)
    world.take(world.alice.connect_for_job(BOB, 0.0))
    world.run(0.9)
    assert world.row["endpoint"] == VPN
    world.run(5.0)
    assert world.row["endpoint"] == LAN
    assert world.row["why"] == "0.6 ms instead of 30 ms by 100.64.0.2"
    world.run(1000.0)
    assert [type(notice) for notice in world.notices] == [PeerUp, PeerUp]
    assert len(world.open) == 1
    assert len(world.dials) == 2


def test_a_cable_that_is_plugged_in_later_is_used_soon() -> None:
    world = World({VPN: 0.03}, ROUTES)
    world.bob = BOB.model_copy(update={"endpoints": [VPN]})
    world.take(world.alice.connect_for_job(world.bob, 0.0))
    world.run(100.0)
    assert world.row["why"] == "its only address"
    world.rtts[LAN] = 0.0003
    world.take(world.alice.handle(Received(BOB_ID, BOB.instance, b"r", Hello(who=BOB)), world.now))
    world.run(105.0)
    assert world.row["endpoint"] == LAN
    assert world.row["why"] == "on the same network"


def test_a_way_that_goes_is_left_for_the_other_and_taken_again_when_it_is_back() -> None:
    world = World({LAN: 0.0003, VPN: 0.03}, ROUTES)
    world.take(world.alice.connect_for_job(BOB, 0.0))
    world.run(10.0)
    del world.rtts[LAN]
    world.run(15.0)
    assert world.row["endpoint"] == VPN
    assert world.row["why"] == "192.168.1.2 fell silent"
    world.rtts[LAN] = 0.0003
    world.run(60.0)
    assert world.row["endpoint"] == LAN
    assert not [notice for notice in world.notices if isinstance(notice, PeerDown)]


def test_a_way_that_comes_and_goes_is_not_run_after() -> None:
    world = World({LAN: 0.0003, VPN: 0.03}, ROUTES)
    world.take(world.alice.connect_for_job(BOB, 0.0))
    for number in range(60):
        if number % 2:
            world.rtts.pop(LAN)
        else:
            world.rtts[LAN] = 0.0003
        world.run(10.0 * (number + 1))
    assert len(world.notices) <= 12
    assert not [notice for notice in world.notices if isinstance(notice, PeerDown)]


def test_an_address_where_somebody_else_lives_changes_nothing() -> None:
    """Two homes with the same private network: the address on ours is another machine's."""
    world = World({VPN: 0.03, LAN: 0.0003}, {"192.168.1.2": EMULATED, "100.64.0.2": EMULATED_VPN})
    world.take(world.alice.connect_for_job(BOB, 0.0))
    world.run(0.9)
    stranger = identity(3, "carol")
    while LAN not in {name.partition("#")[0] for name in world.dials}:
        world.run(world.now + 0.1)
    name = world.dials[-1]
    world.take(world.alice.handle(LinkReceived(name, Welcome(who=stranger)), world.now))
    assert name not in world.open
    assert world.row["endpoint"] == VPN


def test_an_address_that_refuses_changes_nothing() -> None:
    world = World({VPN: 0.03}, ROUTES)
    world.take(world.alice.connect_for_job(BOB, 0.0))
    world.run(2.0)
    name = world.dials[-1]
    world.take(world.alice.handle(LinkDown(name, "connection refused"), world.now))
    world.run(300.0)
    assert world.row["endpoint"] == VPN
    assert world.row["why"] == "the only address that answers"
    assert world.row["state"] == "up"
    assert 3 <= len(world.dials) <= 12


def test_peers_that_no_job_needs_are_left_as_they_are() -> None:
    world = World({LAN: 0.0006, VPN: 0.03}, {})
    world.take(world.alice.connect_for_gossip(BOB, 0.0))
    world.run(100.0)
    assert len(world.dials) == 1


@pytest.mark.parametrize("how", ["it closes", "a stranger answers"])
def test_a_search_ends_though_the_last_of_its_addresses_fails_after_the_others_have_answered(
    how: str,
) -> None:
    other = "tcp://192.168.7.2:7000"
    routes = {"100.64.0.2": EMULATED_VPN, "192.168.1.2": EMULATED, "192.168.7.2": EMULATED}
    world = World({VPN: 0.03, LAN: 0.0006}, routes)
    world.bob = BOB.model_copy(update={"endpoints": [VPN, LAN, other]})
    world.take(world.alice.connect_for_job(world.bob, 0.0))
    world.run(2.8)  # the first has answered often enough, the other not at all
    name = next(dial for dial in world.dials if dial.startswith(other))
    assert name in world.open
    said = LinkDown(name, "gone") if how == "it closes" else LinkReceived(name, Welcome(who=ALICE))
    world.take(world.alice.handle(said, world.now))
    world.run(4.0)
    assert world.row["endpoint"] == LAN
    assert len(world.open) == 1
