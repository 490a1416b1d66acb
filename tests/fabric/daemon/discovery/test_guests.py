"""Real peers enroll with a reusable invitation, or are admitted by a process. They listen on loopback."""

from __future__ import annotations

import json
import socket
import time
from contextlib import closing

import pytest
from support.cli.commands import frogzmq
from support.installation.accounts import LOOPBACK
from support.running.ports import free_port
from support.running.waiting import DEADLINE_S, wait_until
from support.team.fake_members import connected_peers

from frogzmq.base.files import write_atomic
from frogzmq.fabric.client.client import Client
from frogzmq.fabric.keys.invitations import make_invitation
from frogzmq.fabric.keys.keys import load_or_create
from frogzmq.fabric.wire.messages.pairing import AdmitMachines
from frogzmq.fleet.remote.launcher.connect import open_cluster
from frogzmq.fleet.remote.worker.settings import Policy

pytestmark = pytest.mark.integration


def new_invitation(seconds=3600.0):
    return make_invitation(time.time() + seconds).encode()


def guests_of(peer):
    rows = json.loads(frogzmq(peer.runtime_dir, "peers", "--json"))["machines"]
    return {row["name"]: row["how"] for row in rows if row["state"] == "up"}


def wait_for_guests(peer, names, how="reusable invitation"):
    wait_until(lambda: guests_of(peer) == dict.fromkeys(names, how), lambda: f"{names}:\n{peer.text()}")


def test_guests_find_each_other_in_a_directory_until_their_file_is_replaced(fleet, tmp_path):
    def start(name):
        env = {
            "FROGZMQ_INVITATION_FILE": str(tmp_path / name),
            "FROGZMQ_ENROLL_DIR": str(tmp_path / "shared"),
        }
        return fleet.start(name=name, config=LOOPBACK, env=env)

    def give(names, invitation):
        for name in names:
            write_atomic(tmp_path / name, invitation, "invitation", private=True)

    give("abc", new_invitation())
    a, b, c = map(start, "abc")
    wait_for_guests(a, "bc")
    wait_for_guests(b, "ac")

    assert not (a.runtime_dir / "keys/known.json").exists()
    own_key, guest_key = (load_or_create(each.runtime_dir).public for each in (a, b))
    assert not Policy(a.runtime_dir, own_key).allows(guest_key)
    with open_cluster(a.runtime_dir) as cluster:
        assert [machine.name for machine in cluster.machines] == ["a"]

    give("ab", new_invitation())
    c.wait_for_log("refused this machine's invitation")
    wait_for_guests(a, "b")
    wait_for_guests(b, "a")
    wait_for_guests(c, "")

    (tmp_path / "b").unlink()
    wait_for_guests(a, "")
    for peer in (a, b, c):
        peer.stop()
    assert list((tmp_path / "shared").iterdir()) == []


def test_one_address_leads_to_all_guests_and_expiry_keeps_them(fleet, tmp_path):
    clock = tmp_path / "expired"
    before = (
        "import os, frogzmq.fabric.keys.invitations as module\n"
        f"module.Invitation.has_expired = property(lambda self: os.path.exists({str(clock)!r}))"
    )
    port = free_port()
    env = {"FROGZMQ_INVITATION": new_invitation(), "FROGZMQ_ENROLL_HOSTS": f"127.0.0.1:{port}"}
    a = fleet.start(name="a", config=LOOPBACK, env=env, before=before)
    a.wait_for_log(f"No other machine has enrolled yet through 127.0.0.1:{port}.")
    b, c = (fleet.start(name=name, config=LOOPBACK, env=env, before=before) for name in "bc")
    wait_for_guests(b, "ac")
    wait_for_guests(c, "ab")
    clock.touch()
    for peer in (a, b, c):
        peer.wait_for_log("The invitation expired")
    assert set(guests_of(a)) == {"b", "c"}

    # A machine whose clock is behind considers the invitation valid, but finds the port closed.
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.1", port), DEADLINE_S)


def test_connected_machines_without_any_authorization_are_listed_too(fleet):
    a, _ = connected_peers(fleet, "a", "b")
    assert guests_of(a) == {"b": "not authenticated"}


def test_a_running_peer_enrolls_only_while_a_process_needs_it(fleet, tmp_path):
    env = {"FROGZMQ_INVITATION": new_invitation(), "FROGZMQ_ENROLL_DIR": str(tmp_path / "shared")}
    a, b = (fleet.start(name=name, config=LOOPBACK) for name in "ab")
    for _ in range(2):
        with closing(Client(a.runtime_dir, env)), closing(Client(b.runtime_dir, env)):
            wait_for_guests(a, "b")
        wait_until(lambda: not list((tmp_path / "shared").iterdir()), "both enrollments to end")
        wait_for_guests(a, "")


def test_a_launchers_machines_are_admitted_only_while_the_process_is_connected(fleet):
    a, b = (fleet.start(name=name, config=LOOPBACK) for name in "ab")
    with closing(Client(b.runtime_dir)) as two:
        with closing(Client(a.runtime_dir)) as one:
            forged = two.welcome.who.model_copy(update={"peer": "f" * 16})
            for client in (one, two):
                client.say(AdmitMachines(machines=[one.welcome.who, two.welcome.who, forged]))
            wait_for_guests(a, "b", "partner in a team")
            assert a.peek()["fabric"]["allowed_keys"] == 1
        wait_for_guests(a, "")
        assert a.peek()["fabric"]["allowed_keys"] == 0
