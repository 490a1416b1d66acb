"""Replication of the known-hosts table by anti-entropy, on a virtual clock."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from random import Random
from typing import Any

import pytest

from frogzmq.fabric.core.effects import Effect, SaveKnownHosts
from frogzmq.fabric.core.gossip.anti_entropy import AntiEntropy
from frogzmq.fabric.core.gossip.hosts import HostTable
from frogzmq.fabric.core.gossip.runtime import Runtime
from frogzmq.fabric.keys.keys import peer_id_of
from frogzmq.fabric.keys.known_hosts import KnownHost, KnownHostsData
from frogzmq.fabric.wire import frames, limits
from frogzmq.fabric.wire.messages.base import Identity
from frogzmq.fabric.wire.messages.membership import Compare, Compared, Digests
from frogzmq.fabric.wire.messages.pairing import HostRecord, HostRecords


def key_of(number: int) -> str:
    return f"{number:040d}"


class Machine:
    """A known-hosts table with anti-entropy. ``file`` models the known-hosts file and survives restarts."""

    def __init__(self, number: int) -> None:
        self.key = key_of(number)
        self.peer = peer_id_of(key_of(number))
        self.file = KnownHostsData()
        self.online = True
        self.restart(f"m{number}")

    def restart(self, name: str) -> None:
        self.name = name
        self.runtime = Runtime(Random(0))
        self.sync = AntiEntropy(self.runtime, list)
        me = Identity(peer=self.peer, instance="1", name=name, endpoints=[], key=self.key)
        self.table = HostTable(me, self.sync)
        self.load(0.0)

    def load(self, now: float) -> None:
        hosts = self.file.machines
        denied = {host.key for host in hosts if not host.allowed}
        trusted = {host.peer: host.key for host in hosts if host.trusted}
        self.table.load([host.record() for host in hosts], denied, trusted, now)

    def entry(self, other: Machine) -> KnownHost:
        return self.file.entry(other.key)

    def receive(self, sender: Machine, message: Any, now: float) -> None:
        if not isinstance(message, HostRecords):
            handlers: dict[type, Callable[..., None]] = {
                Digests: self.sync.on_digests,
                Compare: self.sync.on_compare,
                Compared: self.sync.on_compared,
            }
            handlers[type(message)](sender.peer, message, now)
            return
        effects: list[Effect] = []
        self.table.on_rows(sender.peer, message, now, effects)
        for effect in effects:
            assert isinstance(effect, SaveKnownHosts)
            for record in effect.records:
                self.file.entry(record.key).merge(record)
            self.load(now)


class Network:
    """Machines that were paired in a chain. Once per second, each sends its digests to a random other one."""

    def __init__(self, count: int, seed: int = 0) -> None:
        self.machines = [Machine(number) for number in range(count)]
        self.rng = Random(seed)
        self.now = 0.0
        self.loss = 0.0
        self.sent: Counter[type] = Counter()
        for one, other in zip(self.machines, self.machines[1:], strict=False):
            one.file.allow(other.key)
            other.file.allow(one.key)
        self.run(60)

    def run(self, seconds: int) -> None:
        online = {machine.peer: machine for machine in self.machines if machine.online}
        for machine in online.values():
            machine.load(self.now)
        for _ in range(seconds):
            self.now += 1
            for machine in online.values():
                target = self.rng.choice([peer for peer in online if peer != machine.peer])
                machine.runtime.send(target, Digests(digests=machine.sync.digests(target)))
            while sender := next((each for each in online.values() if each.runtime.out), None):
                target, message = sender.runtime.out.pop(0)
                self.sent[type(message)] += 1
                if self.rng.random() >= self.loss:
                    online[target].receive(sender, frames.decode([frames.encode(message)]), self.now)


def test_chain_of_pairings_becomes_a_full_mesh_and_then_only_digests_are_sent() -> None:
    network = Network(6)
    for machine in network.machines:
        others = {other.name for other in network.machines if other is not machine}
        assert {host.name for host in machine.file.machines if host.trusted} == others
    network.sent.clear()
    network.run(60)
    assert set(network.sent) == {Digests}


def test_new_name_propagates_after_a_restart_regardless_of_sort_order() -> None:
    network = Network(3)
    one, two, renamed = network.machines
    for name in ("zebra", "ant", "zebra"):
        old_name = renamed.name
        renamed.restart(name)
        network.run(30)
        assert one.entry(renamed).name == two.entry(renamed).name == name
        assert old_name in one.entry(renamed).other_names


def test_offline_machine_cannot_undo_a_revocation_that_it_has_not_seen() -> None:
    network = Network(4)
    one, two, offline, stolen = network.machines
    offline.online = False
    one.entry(stolen).set_revoked(True)
    network.run(30)
    offline.entry(stolen).set_forgotten(True)
    offline.file.allow(stolen.key)
    # The revocation arrives through a third machine.
    offline.online = True
    one.online = False
    network.run(30)
    assert [each.entry(stolen).revoked for each in (one, two, offline)] == [True] * 3


def test_records_are_accepted_only_from_trusted_machines_and_never_for_their_own_revocation() -> None:
    one, two, three = Network(3).machines
    unrevoke = HostRecords(rows=[HostRecord(key=three.key, name="", revocations=2, endpoints=[])])
    one.receive(three, unrevoke, 0.0)
    one.receive(Machine(9), unrevoke, 0.0)
    assert one.entry(three).revocations == 0
    one.receive(two, unrevoke, 0.0)
    assert one.entry(three).revocations == 2


def test_local_denial_is_not_replicated_and_not_compared_on_every_probe() -> None:
    network = Network(3)
    one, two, denied = network.machines
    one.entry(denied).allowed = False
    one.file.entry(key_of(99)).allowed = False
    denied.online = False
    network.sent.clear()
    network.run(600)
    assert not one.entry(denied).trusted
    assert two.entry(denied).trusted
    assert two.file.find(key_of(99)) is None
    assert network.sent[Compare] < network.sent[Digests] / 20


def test_full_table_evicts_a_forgotten_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "HOSTS", 3)
    one, two = Network(2).machines
    for number, removals in ((10, 1), (11, 0), (12, 1), (13, 0), (14, 0)):
        record = HostRecord(key=key_of(number), name="", removals=removals, endpoints=[])
        one.table.on_rows(two.peer, HostRecords(rows=[record]), 0.0, [])
    assert set(one.table.records) == {two.key, key_of(11), key_of(13)}


@pytest.mark.parametrize("seed", range(10))
def test_concurrent_changes_converge_despite_loss_and_restarts(seed: int) -> None:
    network = Network(5, seed)
    rng = network.rng
    machines = network.machines
    network.loss = 0.2
    for _ in range(40):
        machine = rng.choice(machines)
        host = machine.file.entry(key_of(rng.randrange(100, 104)))
        rng.choice([host.set_revoked, host.set_forgotten])(rng.random() < 0.5)
        rng.choice(machines).restart(rng.choice("abc"))
        offline = rng.sample(machines, 2)
        for each in machines:
            each.online = each not in offline
        network.run(rng.randrange(3))
    for each in machines:
        each.online = True
    network.loss = 0.0
    network.run(120)
    assert len({machine.table.digest.total for machine in machines}) == 1
    assert all(machines[0].entry(other).name == other.name for other in machines[1:])
