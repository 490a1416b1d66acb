"""Known hosts: allowing, connecting to and denying machines while their peers are running."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from support.cli.commands import frogzmq
from support.networks.machines import check_all_reduce
from support.peers.processes import Fleet, PeerProcess
from support.running.waiting import wait_until

pytestmark = pytest.mark.integration


def linked_to(name: str) -> Any:
    """Return a predicate that checks whether a snapshot has a working link to the named machine."""

    def up(status: dict[str, Any]) -> bool:
        return any(row["name"] == name and row["state"] == "up" for row in status["peers"])

    return up


def address(peer: PeerProcess) -> str:
    return f"127.0.0.1:{peer.peek()['fabric']['port']}"


def test_allow_and_deny_take_effect_on_running_peers(fleet: Fleet) -> None:
    one = fleet.start(name="alpha")
    two = fleet.start(name="beta")
    keys = [frogzmq(peer.runtime_dir, "keygen").strip() for peer in (one, two)]
    frogzmq(one.runtime_dir, "allow", keys[1], address(two), "--name", "beta")
    one.wait_for(lambda status: "authentication failed" in str(status["peers"]))
    two.wait_for_log("authentication failed")
    frogzmq(two.runtime_dir, "allow", keys[0])  # No address is needed: alpha connects and sends its own.
    one.wait_for(linked_to("beta"))
    two.wait_for(lambda status: [row["state"] for row in status["peers"]] == ["up"])
    assert "beta" in frogzmq(one.runtime_dir, "peers")
    assert " up " in frogzmq(two.runtime_dir, "peers")
    assert "frogzmq allow" in two.text()

    # The name from alpha's handshake is saved to the known hosts.
    wait_until(
        lambda: "alpha" in (two.runtime_dir / "keys/known.json").read_text(),
        lambda: f"the saved name:\n{two.text()}",
    )
    frogzmq(two.runtime_dir, "deny", "alpha")
    two.wait_for(lambda status: not status["peers"])
    one.wait_for(lambda status: status["peers"][0]["state"] in ("lost", "down"))
    one.wait_for_log("denied on the remote machine")  # the status shows it only until the next attempt fails
    one.wait_for(lambda status: "this machine's key is not allowed there" in str(status["peers"]))
    assert "denied" in frogzmq(two.runtime_dir, "peers")
    frogzmq(two.runtime_dir, "allow", "alpha")
    two.wait_for(lambda status: status["peers"] and status["peers"][0]["state"] == "up")


@pytest.mark.end_to_end
def test_known_host_is_reconnected_after_a_restart(fleet: Fleet) -> None:
    one = fleet.start(name="alpha")
    two = fleet.start(name="beta")
    keys = [frogzmq(peer.runtime_dir, "keygen").strip() for peer in (one, two)]
    frogzmq(two.runtime_dir, "allow", keys[0])
    frogzmq(one.runtime_dir, "allow", keys[1], address(two))
    one.wait_for(linked_to("beta"))
    one.stop()
    restarted = fleet.start(name="alpha", runtime_dir=one.runtime_dir)
    restarted.wait_for(linked_to("beta"))


def test_peers_in_the_configuration_behave_like_known_hosts(fleet: Fleet) -> None:
    one = fleet.start(name="alpha")
    keys = [frogzmq(directory, "keygen").strip() for directory in (one.runtime_dir, fleet.directory)]
    frogzmq(one.runtime_dir, "allow", keys[1])
    config = f'peers = ["tcp://{address(one)}/{keys[0]}"]'
    two = fleet.start(name="beta", config=config, runtime_dir=fleet.directory)
    two.wait_for(linked_to("alpha"))
    assert "Denied alpha" in frogzmq(fleet.directory, "deny", "alpha")
    two.wait_for(lambda status: not status["peers"])
    frogzmq(fleet.directory, "allow", "alpha")
    two.wait_for(linked_to("alpha"))


def test_unpaired_machines_with_the_same_name_get_unique_names_that_deny_accepts(fleet: Fleet) -> None:
    peers = [fleet.start(name="ubuntu"), fleet.start(name="ubuntu")]
    snapshots = check_all_reduce(peers, 10)
    names = [f"ubuntu-{snapshot['me']['peer'][:4]}" for snapshot in snapshots]
    assert [host["name"] for host in snapshots[0]["groups"][0]["hosts"]] == names
    peers[0].wait_for(lambda status: [status["me"]["name"], status["peers"][0]["name"]] == names)
    frogzmq(peers[0].runtime_dir, "deny", names[1])
    peers[0].wait_for(lambda status: not status["peers"])
    (row,) = json.loads(frogzmq(peers[0].runtime_dir, "peers", "--json"))["machines"]
    assert (row["name"], row["state"]) == (names[1], "denied")


@pytest.mark.parametrize("name", ["LOCALHOST", "127.9.9.9"])
def test_alternative_spellings_of_an_address_connect(fleet: Fleet, name: str) -> None:
    one = fleet.start(name="alpha")
    port = one.peek()["fabric"]["port"]
    keys = [frogzmq(directory, "keygen").strip() for directory in (one.runtime_dir, fleet.directory)]
    frogzmq(one.runtime_dir, "allow", keys[1])
    frogzmq(fleet.directory, "allow", keys[0], f"{name}:{port}", "no-such-name.invalid:1")
    two = fleet.start(name="beta", runtime_dir=fleet.directory)
    two.wait_for(linked_to("alpha"))


def test_unresolvable_host_name_is_reported(fleet: Fleet) -> None:
    frogzmq(fleet.directory, "allow", "ab" * 32, "no-such-name.invalid:1")
    peer = fleet.start(runtime_dir=fleet.directory)
    peer.wait_for(
        lambda status: "cannot resolve host name 'no-such-name.invalid'" in str(status["peers"]), 30
    )


def test_allow_and_deny_explain_invalid_arguments(tmp_path: Path) -> None:
    directory = tmp_path
    assert "64 hex digits" in frogzmq(directory, "allow", "a" * 50, code=2)
    assert "is not a known machine" in frogzmq(directory, "deny", "nobody", code=2)
    own_key = frogzmq(directory, "keygen").strip()
    assert "own key" in frogzmq(directory, "allow", own_key, code=2)
    assert "is not a valid address" in frogzmq(directory, "allow", "ab" * 32, "tcp://", code=2)


def test_invite_starts_a_peer_that_keeps_running(tmp_path: Path) -> None:
    tmp_path.chmod(0o700)
    token = frogzmq(tmp_path, "invite", on=list).strip()
    try:
        assert token.startswith("frog-")
        assert frogzmq(tmp_path, "peek", "--once", "--json")
    finally:
        assert "Stopped peer" in frogzmq(tmp_path, "peer", "--stop")
