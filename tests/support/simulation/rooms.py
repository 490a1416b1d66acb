"""Simulates a room of paired workstations, and laptops that reach them from behind NAT through tunnels.

The peers run the production core. Connections are modeled one by one, because they fail in different ways:

* One that loses a message in an outage, or that NAT has expired, stays open and silent.
* One whose other end has rebooted is reset by its next message.
* A workstation reaches a laptop only over the laptop's own connection, and laptops need a relay.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from support.simulation.cluster import Cluster, SimPeer
from support.simulation.invariants import check_table
from support.simulation.network import LinkModel

from frogzmq.base.types import PeerId
from frogzmq.fabric.client.machines import list_machines
from frogzmq.fabric.client.snapshot import MachineStatus, PeerSnapshot
from frogzmq.fabric.core.connections.contact import INBOUND_SCHEME, RELAY_SCHEME, address_of, route_type_of
from frogzmq.fabric.core.effects import Effect, Hangup, Send
from frogzmq.fabric.core.events import LinkUp
from frogzmq.fabric.core.settings import CoreSettings
from frogzmq.fabric.wire.messages.base import Message
from frogzmq.fabric.wire.messages.connections import Bye, Hello

NAT_TIMEOUT_S = 240.0
NIGHT_S = 2 * 3600.0  # longer than gossip remembers a departed member
SETTLE_S = 100.0  # An idle link is checked every 60 s, and has 15 s to reply.


@dataclass
class Connection:
    client: Machine
    endpoint: str
    server: Machine
    server_starts: int
    used_at: float
    is_broken: bool = False

    @property
    def is_silent(self) -> bool:
        has_expired = self.client.is_laptop and self.client.world.now > self.used_at + NAT_TIMEOUT_S
        return self.is_broken or has_expired or not self.client.can_reach(self.server)

    @property
    def works(self) -> bool:
        return not self.is_silent and self.server.starts == self.server_starts


class Machine(SimPeer):
    """A workstation or a laptop. It is switched off at first."""

    cluster: Room

    def __init__(self, room: Room, name: str, number: int, *, is_laptop: bool) -> None:
        super().__init__(room, name, PeerId(f"{room.rng.getrandbits(64):016x}"), CoreSettings())
        self.is_laptop = is_laptop
        self.tunnel = f"tcp://127.0.0.1:{40000 + number}"  # where laptops reach it
        self.switch = "room"  # Only machines on the same switch reach each other.
        self.alive = False
        self.connections: dict[str, Connection] = {}
        self.inbound: dict[PeerId, Connection] = {}

    def boot(self) -> None:
        self.start()
        self.connections = {}
        self.inbound = {}
        for other in self.others():
            who = other.me.model_copy(update={"instance": "", "endpoints": []})
            address = other.tunnel if self.is_laptop and not other.is_laptop else other.endpoint
            self.execute(partial(self.core.add_known_host, who, [address]))

    def power_off(self) -> None:
        self.alive = False

    def shut_down(self) -> None:
        for peer in self.core.peers.reachable():
            self._send(Send(peer, Bye(reason="shutdown")))
        self.power_off()

    def execute(self, method: Callable[[float], list[Effect]]) -> None:
        self.run_action(lambda: self.driver.execute(method(self.now)))

    def others(self) -> list[Machine]:
        return [other for other in self.cluster.machines if other is not self]

    def can_reach(self, other: Machine) -> bool:
        return self.alive and other.alive and not other.paused and self.switch == other.switch

    @property
    def live_count(self) -> int:
        return self.core.membership.members.live_count

    def shown_as_up(self, directory: Path) -> set[str]:
        """Return the other machines that commands treat as up. ``directory`` is an empty directory."""
        snapshot = PeerSnapshot.model_construct(
            me=self.me,
            former_names=[],
            links=[MachineStatus(**row) for row in self.core.peers.snapshot(self.now)],
            gossiped=[MachineStatus(**row) for row in self.core.membership.swim.snapshot()],
        )
        return {machine.name for machine in list_machines(directory, snapshot) if machine.connected}

    def has_working_link(self, other: Machine) -> bool:
        if not self.core.peers.is_up(other.id):
            return False
        connection = self._connection(self.attached[other.id])
        return connection is not None and connection.works

    # ---------------------------------------------------------------- connections
    def _connection(self, endpoint: str) -> Connection | None:
        if route_type_of(endpoint) == "called":
            return self.inbound.get(self.cluster.peer_at(endpoint).id)
        return self.connections.get(endpoint)

    def _has_route(self, endpoint: str, other: Machine) -> bool:
        if route_type_of(endpoint) == "relayed":
            relay = self.cluster.peer_at(endpoint.rpartition("/")[0])
            return self.has_working_link(relay) and relay.has_working_link(other)
        if self.is_laptop:
            return address_of(endpoint) == other.tunnel
        return not other.is_laptop

    def try_connect(self, endpoint: str) -> None:
        """Connect if that is possible now. Otherwise the attempt times out, as behind a firewall."""
        other = self.cluster.peer_at(endpoint)
        if self.dialed.get(endpoint, True) or not self.can_reach(other):
            return
        if route_type_of(endpoint) != "called":
            if not self._has_route(endpoint, other):
                return
            self.connections[endpoint] = Connection(self, endpoint, other, other.starts, self.world.now)
            self.cluster.counts["connections"] += 1
        self.dialed[endpoint] = True
        self.schedule(2 * self.network.default.delay_s, partial(self.event, LinkUp(endpoint)))

    def _hangup(self, effect: Hangup) -> None:
        super()._hangup(effect)
        connection = self.connections.pop(effect.endpoint, None)
        if connection is not None and connection.server.inbound.get(self.id) is connection:
            if connection.works:
                del connection.server.inbound[self.id]
                connection.server.close_connections(INBOUND_SCHEME + self.id, "connection closed")
            connection.is_broken = True

    def post(self, endpoint: str, message: Message, *, reply_link: str = "") -> None:
        other = self.cluster.peer_at(endpoint)
        connection = other._connection(reply_link) if reply_link else self._connection(endpoint)
        if connection is None:
            return
        if connection.is_silent:
            connection.is_broken = True
        elif not connection.works:
            del self.connections[connection.endpoint]
            self.close_connections(address_of(connection.endpoint), "connection reset")
        else:
            connection.used_at = self.world.now
            if isinstance(message, Hello) and connection.client is self:
                other.inbound[self.id] = connection
            super().post(endpoint, message, reply_link=reply_link)


class Room(Cluster):
    """``size`` machines that are all paired and have just booted. The first ones are laptops."""

    def __init__(self, size: int, seed: int = 0, *, laptops: int = 1, delay_s: float = 0.001) -> None:
        super().__init__([], seed=str(seed), link=LinkModel(delay_s=delay_s))
        self.checks = False  # for speed
        self.rng = self.world.rng("room")
        self.counts: Counter[str] = Counter()
        self.laptops = [Machine(self, f"laptop{n}", n, is_laptop=True) for n in range(laptops)]
        self.workstations = [Machine(self, f"ws{n}", n, is_laptop=False) for n in range(laptops, size)]
        self.machines = self.laptops + self.workstations
        self.peers = {machine.name: machine for machine in self.machines}
        self._addresses = {
            address: machine
            for machine in self.machines
            for address in (machine.endpoint, machine.tunnel, machine.id)
        }
        self.one_by_one(self.machines, Machine.boot)
        self.world.advance(10)

    def peer_at(self, endpoint: str) -> Machine:
        address = address_of(endpoint)
        if address.startswith((INBOUND_SCHEME, RELAY_SCHEME)):
            address = address.rpartition("/")[2]
        return self._addresses[address]

    def one_by_one(self, machines: Iterable[Machine], action: Callable[[Machine], None]) -> None:
        machines = list(machines)
        for machine in self.rng.sample(machines, len(machines)):
            action(machine)
            self.world.advance(self.rng.uniform(0, 0.3))

    def check_all_are_usable(self, directory: Path) -> None:
        """Assert that each machine shows all others as up, and has a working link to each of them."""
        for machine in self.machines:
            others = machine.others()
            assert machine.shown_as_up(directory) == {other.name for other in others}, machine.name
            assert machine.live_count == len(self.machines), machine.name
            assert not [other.name for other in others if not machine.has_working_link(other)], machine.name
            check_table(machine.core.peers)
            machine.core.membership.swim.check()
        for laptop in self.laptops:
            for workstation in self.workstations:
                assert address_of(laptop.attached[workstation.id]) == workstation.tunnel

    # --------------------------------------------------------------------- faults
    def _some(self) -> list[Machine]:
        return self.rng.sample(self.machines, self.rng.choice((1, 3, len(self.machines) // 2)))

    def night(self) -> None:
        """The workstations are off, and the laptops sleep, except for one. One workstation boots early."""
        _, *sleeping = self.rng.sample(self.laptops, len(self.laptops))
        early, *late = self.rng.sample(self.workstations, len(self.workstations))
        self.one_by_one(sleeping, Machine.pause)
        self.one_by_one(self.workstations, self.rng.choice((Machine.shut_down, Machine.power_off)))
        self.world.advance(NIGHT_S)
        early.boot()
        self.world.advance(self.rng.uniform(0, 100))
        self.one_by_one(late, Machine.boot)
        self.one_by_one(sleeping, partial(Machine.resume, clock_stopped=True))

    def reboot(self) -> None:
        machines = self._some()
        self.one_by_one(machines, self.rng.choice((Machine.shut_down, Machine.power_off)))
        self.world.advance(self.rng.choice((1, 10, 40)))
        self.one_by_one(machines, Machine.boot)

    def outage(self) -> None:
        """Some machines are cut off, either together or each by itself."""
        is_together = self.rng.random() < 0.5
        for machine in self._some():
            machine.switch = "other" if is_together else machine.name
        self.world.advance(self.rng.choice((3, 20, 60)))
        for machine in self.machines:
            machine.switch = "room"
