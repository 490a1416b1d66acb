"""Paired machines reconnect within seconds after an outage or a new address, and are otherwise quiet."""

from __future__ import annotations

import pytest
from support.simulation.cluster import Cluster, SimPeer
from support.simulation.invariants import check_table

from frogzmq.base.types import PeerId
from frogzmq.fabric.core.connections.contact import INBOUND_SCHEME, address_of
from frogzmq.fabric.core.connections.table import RELAY_IDLE_S
from frogzmq.fabric.core.effects import Dial
from frogzmq.fabric.core.events import LinkDown
from frogzmq.fabric.core.settings import CoreSettings
from frogzmq.fabric.wire.messages.base import Message

SEEDS = range(4)


class Machine(SimPeer):
    """A peer whose connections can break silently, as they do when the address of either end is removed."""

    def __init__(self, cluster: Cluster, name: str, number: int) -> None:
        self.broken_links: set[str] = set()
        self.dials = 0
        super().__init__(cluster, name, PeerId(f"{number:016x}"), CoreSettings())

    def _dial(self, effect: Dial) -> None:
        self.dials += 1
        self.broken_links.discard(effect.endpoint)
        super()._dial(effect)

    def try_connect(self, endpoint: str) -> None:
        other = self.cluster.peer_at(endpoint)
        if other is None:
            return  # An unused address does not even refuse.
        if self.network.is_partitioned(self.name, other.name):
            self.schedule(0.01, lambda: self.event(LinkDown(endpoint, "no route to host")))
        else:
            super().try_connect(endpoint)

    def post(self, endpoint: str, message: Message, *, reply_link: str = "") -> None:
        if reply_link or endpoint not in self.broken_links:
            super().post(endpoint, message, reply_link=reply_link)

    def set_addresses(self, *endpoints: str) -> None:
        self.endpoint = endpoints[0] if endpoints else ""
        self.me = self.me.model_copy(update={"endpoints": list(endpoints)})
        self.run_action(lambda: self.driver.execute(self.core.update_identity(self.me, self.now)))

    def add_known_host(self, other: SimPeer) -> None:
        who = other.me.model_copy(update={"instance": "", "endpoints": []})
        self.run_action(
            lambda: self.driver.execute(self.core.add_known_host(who, [other.endpoint], self.now))
        )

    def reaches(self, other: SimPeer) -> bool:
        link = self.attached.get(other.id, "")
        is_current = self.cluster.peer_at(link) is other and link not in self.broken_links
        return self.core.peers.is_up(other.id) and is_current


class Office(Cluster):
    """A laptop and three workstations that are all paired. There is no multicast."""

    def __init__(self, seed: int, *, in_job: bool = False) -> None:
        super().__init__([], seed=str(seed))
        self.checks = False  # for speed
        names = ("laptop", "ws1", "ws2", "ws3")
        self.machines = [Machine(self, name, number) for number, name in enumerate(names, 1)]
        self.peers = {machine.name: machine for machine in self.machines}
        self.laptop, *self.workstations = self.machines
        for machine, other in self.pairs():
            machine.add_known_host(other)
        if in_job:
            self.host_of = dict(enumerate(self.machines))
            self.size = len(self.machines)
            self.join()
        self.world.advance(20 + 10 * self.world.rng("start").random())

    def peer_at(self, endpoint: str) -> SimPeer | None:
        address = address_of(endpoint)
        return next((m for m in self.machines if address in (m.endpoint, INBOUND_SCHEME + m.id)), None)

    def pairs(self) -> list[tuple[Machine, Machine]]:
        return [(a, b) for a in self.machines for b in self.machines if a is not b]

    def outage(self, machine: Machine, seconds: float) -> None:
        """Disconnect a machine for a while. None of its previous connections works afterwards."""
        others = [other for other in self.machines if other is not machine]
        for other in others:
            self.network.partition(machine.name, other.name)
            machine.broken_links.add(machine.attached[other.id])
            other.broken_links.add(other.attached[machine.id])
        self.world.advance(seconds)
        for other in others:
            self.network.heal(machine.name, other.name)

    def seconds_until_connected(self) -> float:
        """Run until all links work, check that they keep working, and return the virtual time it took."""
        began = self.world.now
        self.world.run(lambda: all(a.reaches(b) for a, b in self.pairs()), limit_s=300)
        seconds = self.world.now - began
        self.world.advance(30)
        for a, b in self.pairs():
            assert a.reaches(b)
            assert a.core.membership.members.live_count == len(self.machines)
            check_table(a.core.peers)
        return seconds


@pytest.mark.integration
@pytest.mark.parametrize("in_job", [False, True], ids=["idle", "in a job"])
@pytest.mark.parametrize("outage_s", [0, 3, 14, 70])
def test_machine_with_a_new_address_reconnects_within_seconds(outage_s: float, in_job: bool) -> None:
    for seed in SEEDS:
        office = Office(seed, in_job=in_job)
        office.outage(office.laptop, outage_s)
        office.laptop.set_addresses("tcp://elsewhere:1")
        assert office.seconds_until_connected() < 3.5


@pytest.mark.parametrize("address", ["tcp://laptop:1", "tcp://elsewhere:1"])
@pytest.mark.parametrize("seed", SEEDS)
def test_machine_without_an_address_reconnects_once_it_has_one(seed: int, address: str) -> None:
    office = Office(seed)
    office.laptop.set_addresses()
    office.outage(office.laptop, 40)
    office.laptop.set_addresses(address)
    assert office.seconds_until_connected() < 2.5


@pytest.mark.parametrize("outage_s", [8, 14, 70])
def test_first_contact_after_an_unnoticed_outage_restores_all_links(outage_s: float) -> None:
    for seed in SEEDS:
        office = Office(seed)
        office.outage(office.laptop, outage_s)
        office.world.run(lambda office=office: any(map(office.laptop.reaches, office.workstations)))
        assert office.seconds_until_connected() < 3.5


@pytest.mark.integration
@pytest.mark.parametrize("seed", SEEDS)
def test_48_offline_machines_that_return_at_once_join_within_a_minute(seed: int) -> None:
    """Only the laptop knows their addresses, so they depend on its redials."""
    office = Office(seed)
    laptop = office.laptop
    offline = [Machine(office, f"offline{number}", number) for number in range(5, 53)]
    office.machines += offline
    office.peers |= {machine.name: machine for machine in offline}
    for machine in offline:
        office.network.partition(laptop.name, machine.name)
        laptop.add_known_host(machine)
    office.world.advance(300)
    members = laptop.core.membership.members
    assert members.live_count == 4
    for machine in offline:
        office.network.heal(laptop.name, machine.name)
    office.world.run(lambda: members.live_count == 52, limit_s=60)
    office.world.advance(30)
    assert {machine.core.membership.members.live_count for machine in office.machines} == {52}


@pytest.mark.parametrize("seed", SEEDS)
def test_discovered_address_replaces_a_link_that_still_counts_as_up(seed: int) -> None:
    office = Office(seed)
    office.outage(office.laptop, 0)
    office.laptop.endpoint = "tcp://elsewhere:1"  # Its peer has not noticed yet.
    workstation = office.workstations[0]
    workstation.add_known_host(office.laptop)
    office.world.run(lambda: workstation.reaches(office.laptop), limit_s=2.5)


def test_additional_address_does_not_disturb_links_that_work() -> None:
    office = Office(0)
    dials = [machine.dials for machine in office.machines]
    office.laptop.set_addresses(office.laptop.endpoint, "tcp://vpn:1")
    office.world.advance(60)
    assert [machine.dials for machine in office.machines] == dials


def test_machine_that_comes_and_goes_does_not_make_the_others_redial_an_offline_one() -> None:
    office = Office(0)
    watcher, _, offline = office.workstations
    offline.kill()
    watcher.core.membership.swim.on_left(offline.id, "", watcher.now)  # Gossip would probe a dead member.
    office.world.advance(100)
    office.outage(office.laptop, 20)
    office.laptop.set_addresses("tcp://elsewhere:1")
    passes = watcher.core.peers.contacts[offline.id].dialing.passes
    office.world.advance(10)
    assert watcher.core.peers.contacts[offline.id].dialing.passes >= passes > 3


@pytest.mark.parametrize("use", ["job", "relay"])
def test_silent_link_is_closed_if_its_last_use_ends_before_it_times_out(use: str) -> None:
    office = Office(0)
    laptop, workstation = office.laptop, office.workstations[0]
    peers = workstation.core.peers
    if use == "relay":
        workstation.run_action(lambda: peers.on_relay_traffic(laptop.id, workstation.now))
    else:
        workstation.run_action(lambda: peers.connect_for_job(laptop.me, workstation.now))
    office.world.advance(RELAY_IDLE_S - 12)
    laptop.pause()
    office.world.advance(12)
    assert workstation.core.membership.members.is_gone(laptop.id)
    assert peers.is_up(laptop.id)  # Gossip has no say over a link that is in use.
    if use == "job":
        workstation.run_action(
            lambda: workstation.driver.execute(peers.mark_idle(laptop.id, workstation.now))
        )
    office.world.run(lambda: not peers.is_up(laptop.id), limit_s=5)
