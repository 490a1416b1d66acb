"""Machine names and the ``deny``, ``allow`` and ``forget`` commands, on paired machines of a LAN."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from support.cli.commands import frogzmq
from support.networks.netns import Lan
from support.peers.processes import Fleet, PeerProcess
from support.running.waiting import DEADLINE_S, wait_until

from frogzmq.fabric.keys.keys import load_or_create, peer_id_of
from frogzmq.fabric.keys.known_hosts import KnownHosts

pytestmark = [pytest.mark.integration, pytest.mark.netns]


class Machines:
    """Three machines on a LAN, each with its own runtime directory."""

    def __init__(self, lan: Lan, fleet: Fleet) -> None:
        self.lan = lan
        self.fleet = fleet
        self.peers: dict[int, PeerProcess] = {}

    def boot(self, number: int, name: str, *, reinstalled: bool = False) -> None:
        before = None if reinstalled else self.peers.get(number)
        self.peers[number] = self.fleet.start(
            name=name,
            config="discover = false",
            before=self.lan.setns_code(number),
            runtime_dir=before.runtime_dir if before else None,
            ready=False,
        )

    def pair(self, *names: str) -> None:
        """Start the machines. The first one allows the others, and introduces them to each other."""
        for number, name in enumerate(names):
            self.boot(number, name)
        keys = [self.run(number, "keygen").strip() for number in self.peers]
        for number in range(1, len(names)):
            self.run(0, "allow", keys[number], self.lan.address(number))
            self.run(number, "allow", keys[0], self.lan.address(0))
        for number in self.peers:
            self.wait(number, lambda states: list(states.values()) == ["up"] * (len(names) - 1))

    def run(self, number: int, *arguments: str, code: int = 0) -> str:
        return frogzmq(self.peers[number].runtime_dir, *arguments, code=code)

    def join(self, number: int, token: str, code: int = 0) -> str:
        on = partial(self.lan.command, number)
        return frogzmq(self.peers[number].wait_ready().runtime_dir, "join", token, on=on, code=code)

    def doctor(self, number: int, name: str, code: int = 0) -> str:
        on = partial(self.lan.command, number)
        return frogzmq(self.peers[number].runtime_dir, "doctor", name, on=on, code=code)

    def invite(self, number: int) -> str:
        self.peers[number].wait_ready()
        return self.run(number, "invite").strip()

    def id(self, number: int) -> str:
        return peer_id_of(load_or_create(self.peers[number].runtime_dir).public)

    def wait(self, number: int, wanted: dict[str, str] | Callable[[dict[str, str]], bool]) -> None:
        """Wait until ``frogzmq peers`` shows these names and states."""
        self.peers[number].wait_ready()

        def read_rows() -> list[dict[str, str]]:
            return json.loads(self.run(number, "peers", "--json"))["machines"]

        def matches() -> bool:
            rows = read_rows()
            states = {row["name"]: row["state"] for row in rows}
            return len(states) == len(rows) and (wanted(states) if callable(wanted) else states == wanted)

        wait_until(matches, lambda: f"a change from {read_rows()}")

    def peek(self, number: int) -> Any:
        return json.loads(self.run(number, "peek", "--once", "--json"))

    def event_sources(self, number: int, *options: str) -> set[str]:
        lines = self.run(number, "events", "--json", *options).splitlines()
        return {json.loads(line)["machine"] for line in lines}


@pytest.fixture
def machines(lan: Lan, tmp_path: Path) -> Iterator[Machines]:
    with Fleet(tmp_path) as fleet:
        yield Machines(lan, fleet)


@pytest.mark.table("networks")
def test_every_command_accepts_the_old_and_the_new_name_after_a_rename(machines: Machines) -> None:
    new = "gpu-worker-0.trainers.research.svc.cluster.local"  # Longer than a Z85-encoded key.
    machines.pair("alpha", "beta")
    machines.peers[1].stop()
    machines.boot(1, new)
    machines.wait(0, {new: "up"})
    for name in (new, "beta"):
        assert f"Allowed {new} (" in machines.run(0, "allow", name)
        assert machines.event_sources(0, "--machine", name) == {new}
    own_events = machines.run(1, "events", "--machine", "beta").splitlines()
    assert sum("began: peer process" in line for line in own_events) == 2
    assert f"{new} is up" in machines.doctor(0, "beta")
    assert "Peer alpha" in machines.doctor(0, "alpha")
    assert f"Denied {new} (" in machines.run(0, "deny", new)
    machines.wait(0, {new: "denied"})
    assert f"frogzmq allow {machines.id(1)}" in machines.doctor(0, new, code=1)


@pytest.mark.table("networks")
def test_machines_with_the_same_host_name_get_unique_names(machines: Machines) -> None:
    machines.pair("alpha", "ubuntu", "ubuntu")
    first, second = (f"ubuntu-{machines.id(number)[:4]}" for number in (1, 2))
    machines.wait(0, {first: "up", second: "up"})
    machines.wait(1, {"alpha": "up", second: "up"})
    machines.peers[2].wait_for(lambda current: current["me"]["name"] == second)
    snapshot = machines.peek(0)
    assert {row["name"] for row in snapshot["overview"]["machines"]} == {"alpha", first, second}
    assert {row["name"] for row in snapshot["swarm"]["members"]} == {"alpha", first, second}
    assert machines.event_sources(0, "--all") == {"alpha", first, second}
    assert machines.event_sources(0, "--machine", second) == {second}
    error = machines.run(0, "deny", "ubuntu", code=2)
    assert first in error
    assert second in error
    machines.peers[1].stop()
    assert first in machines.event_sources(1)
    machines.boot(1, "ubuntu")
    assert machines.peers[1].wait_ready().peek()["me"]["name"] == first
    assert machines.id(2) in machines.run(0, "deny", second)


@pytest.mark.table("networks")
def test_forgotten_entry_of_a_reinstalled_machine_stays_removed(machines: Machines) -> None:
    machines.pair("alpha", "beta", "gpu")
    assert "is running" in machines.run(0, "forget", "gpu", code=2)
    old = machines.id(2)
    machines.peers[1].stop()  # beta keeps the old entry while it is offline.
    machines.peers[2].stop()
    machines.boot(2, "gpu", reinstalled=True)
    machines.join(2, machines.invite(0))
    suffixed = f"gpu-{machines.id(2)[:4]}"
    machines.wait(0, lambda states: states.keys() == {"beta", "gpu", suffixed})
    assert old in machines.run(0, "forget", "gpu")
    machines.boot(1, "beta")
    machines.wait(1, {"alpha": "up", "gpu": "up"})
    machines.wait(0, {"beta": "up", "gpu": "up"})
    machines.wait(2, {"alpha": "up", "beta": "up"})
    assert sorted(row["name"] for row in machines.peek(0)["overview"]["machines"]) == ["alpha", "beta", "gpu"]


def test_deny_is_local_and_a_rejected_join_suggests_the_allow_command(machines: Machines) -> None:
    machines.pair("alpha", "beta", "gamma")
    output = machines.run(0, "deny", "gamma")
    assert "on this machine only" in output
    assert "deny --everywhere" in output
    token = machines.invite(0)
    assert f"`frogzmq allow {machines.id(2)}` on alpha" in machines.join(2, token, code=2)
    machines.wait(0, {"beta": "up", "gamma": "denied"})
    machines.wait(1, {"alpha": "up", "gamma": "up"})
    machines.run(0, "allow", machines.id(2))
    assert "Joined alpha" in machines.join(2, token)


def test_revocation_reaches_an_offline_machine_and_can_be_undone(machines: Machines) -> None:
    machines.pair("alpha", "beta", "gamma")
    undo = f"frogzmq allow --everywhere {machines.id(2)}"
    machines.peers[1].stop()
    assert undo in machines.run(0, "deny", "--everywhere", "gamma")
    machines.boot(1, "beta")
    machines.wait(1, {"alpha": "up", "gamma": "revoked"})
    machines.peers[1].wait_for(
        lambda snapshot: [row["name"] for row in snapshot["peers"]] == ["alpha"], DEADLINE_S
    )
    assert undo in machines.run(1, "allow", "gamma", code=2)
    token = machines.invite(1)
    assert undo in machines.join(2, token, code=2)
    machines.run(1, *undo.split()[1:])  # Undo it on a machine other than the one that revoked the key.
    machines.wait(0, {"beta": "up", "gamma": "up"})
    machines.wait(1, {"alpha": "up", "gamma": "up"})


@pytest.mark.table("networks")
def test_revocation_applies_on_a_machine_that_cannot_save_it(machines: Machines) -> None:
    machines.pair("alpha", "beta", "gamma")
    with KnownHosts(machines.peers[1].runtime_dir).edit():  # Simulates a suspended lock holder.
        machines.run(0, "deny", "--everywhere", "gamma")
        machines.peers[1].wait_for(
            lambda snapshot: [row["name"] for row in snapshot["peers"]] == ["alpha"], DEADLINE_S
        )
    assert "could not be saved yet" in machines.peers[1].text()
    machines.wait(1, {"alpha": "up", "gamma": "revoked"})
