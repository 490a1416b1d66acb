"""``frogzmq peers``, the commands for jobs, and the workers agree on which machines are up."""

from __future__ import annotations

import pytest
from support.cli.peek_samples import parsed_snapshot
from support.simulation.peernet import identity

from frogzmq.cli import pairing
from frogzmq.fabric.client.machines import list_machines
from frogzmq.fabric.core.connections.contact import Contact, State
from frogzmq.fabric.keys.keys import load_or_create, peer_id_of
from frogzmq.fleet.remote.launcher import connect


@pytest.mark.parametrize(
    ("link", "is_paired", "gossip", "shown"),
    [
        (State.UP, True, "alive", "up"),
        (State.UP, True, "suspect", "up"),
        (State.SLOW, True, "alive", "slow"),
        (State.DOWN, True, "alive", "down"),
        (State.DOWN, True, "dead", "down"),
        (State.DOWN, False, "alive", "alive"),
        (State.DIALING, False, "alive", "alive"),
        (State.DOWN, False, "dead", "down"),
        (None, False, "alive", "alive"),
        (None, False, "dead", "dead"),
    ],
)
def test_commands_agree_on_the_state_of_a_machine(link, is_paired, gossip, shown, tmp_path):
    key = load_or_create(tmp_path / "other").public
    who = identity(2, "other").model_copy(update={"peer": peer_id_of(key)})
    links = [Contact(who, link, persistent=is_paired).row(0.0) | {"key": key}] if link else []
    members = [{"peer": who.peer, "name": who.name, "state": gossip, "key": key}]
    snapshot = parsed_snapshot(peers=links, swarm={"members": members})
    (machine,) = [machine for machine in list_machines(tmp_path, snapshot) if not machine.is_local]
    is_up = shown in ("up", "slow", "alive")
    assert pairing._listing(machine)["state"] == shown
    assert connect._as_machine(machine, "").is_online == is_up
    assert machine.connected == is_up
