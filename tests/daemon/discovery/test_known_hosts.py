"""Known machines: allowed, dialled, denied, while the peers run."""

from __future__ import annotations

import json
import time
from pathlib import Path
from typing import Any

import pytest
from support.commands import frogzmq
from support.fleet import Fleet, PeerProcess
from support.machines import check_sum


def state(name: str) -> Any:
    """Whether a snapshot has a link to that machine."""

    def up(now: dict[str, Any]) -> bool:
        return any(row["name"] == name and row["state"] == "up" for row in now["peers"])

    return up


def address(peer: PeerProcess) -> str:
    return f"127.0.0.1:{peer.peek()['fabric']['port']}"


def test_machines_allow_and_deny_each_other_while_they_run(fleet: Fleet) -> None:
    one = fleet.start(name="alpha")
    two = fleet.start(name="beta")
    keys = [frogzmq(peer.runtime_dir, "keygen").strip() for peer in (one, two)]
    frogzmq(one.runtime_dir, "allow", keys[1], address(two), "--name", "beta")
    one.wait_for(lambda now: "authentication failed" in str(now["peers"]))
    until = time.monotonic() + 15
    while "authentication failed" not in two.text():
        assert time.monotonic() < until, two.text()
        time.sleep(0.05)
    frogzmq(two.runtime_dir, "allow", keys[0])  # no address: alpha calls, and says where it is
    one.wait_for(state("beta"))
    two.wait_for(lambda now: [row["state"] for row in now["peers"]] == ["up"])
    assert "beta" in frogzmq(one.runtime_dir, "peers")
    assert " up " in frogzmq(two.runtime_dir, "peers")
    assert "frogzmq allow" in two.text()

    until = time.monotonic() + 10  # it says who it is, and that is noted
    while "alpha" not in (two.runtime_dir / "keys/known.json").read_text():
        assert time.monotonic() < until, two.text()
        time.sleep(0.05)
    frogzmq(two.runtime_dir, "deny", "alpha")
    two.wait_for(lambda now: not now["peers"])
    one.wait_for(lambda now: now["peers"][0]["state"] in ("lost", "down"), 30)
    assert "denied there" in str(one.peek()["peers"])
    assert "denied" in frogzmq(two.runtime_dir, "peers")
    frogzmq(two.runtime_dir, "allow", "alpha")
    two.wait_for(lambda now: now["peers"] and now["peers"][0]["state"] == "up", 60)


def test_a_known_machine_is_found_again_after_a_restart(fleet: Fleet) -> None:
    one = fleet.start(name="alpha")
    two = fleet.start(name="beta")
    keys = [frogzmq(peer.runtime_dir, "keygen").strip() for peer in (one, two)]
    frogzmq(two.runtime_dir, "allow", keys[0])
    frogzmq(one.runtime_dir, "allow", keys[1], address(two))
    one.wait_for(state("beta"))
    one.stop()
    again = fleet.start(name="alpha", runtime_dir=one.runtime_dir)
    again.wait_for(state("beta"))


def test_a_list_in_the_configuration_does_as_well(fleet: Fleet) -> None:
    one = fleet.start(name="alpha")
    keys = [frogzmq(folder, "keygen").strip() for folder in (one.runtime_dir, fleet.folder)]
    frogzmq(one.runtime_dir, "allow", keys[1])
    config = f'peers = ["tcp://{address(one)}/{keys[0]}"]'
    two = fleet.start(name="beta", config=config, runtime_dir=fleet.folder)
    two.wait_for(state("alpha"))
    assert "denied alpha" in frogzmq(fleet.folder, "deny", "alpha")
    two.wait_for(lambda now: not now["peers"])
    frogzmq(fleet.folder, "allow", "alpha")
    two.wait_for(state("alpha"), 60)


def test_unpaired_machines_of_a_job_are_told_apart_and_can_be_denied_by_name(fleet: Fleet) -> None:
    peers = [fleet.start(name="ubuntu"), fleet.start(name="ubuntu")]
    snapshots = check_sum(peers, 10)
    names = [f"ubuntu-{snapshot['me']['peer'][:4]}" for snapshot in snapshots]
    assert [host["name"] for host in snapshots[0]["groups"][0]["hosts"]] == names
    peers[0].wait_for(lambda now: [now["me"]["name"], now["peers"][0]["name"]] == names)
    frogzmq(peers[0].runtime_dir, "deny", names[1])
    peers[0].wait_for(lambda now: not now["peers"])
    (row,) = json.loads(frogzmq(peers[0].runtime_dir, "peers", "--json"))["machines"]
    assert (row["name"], row["state"]) == (names[1], "denied")


@pytest.mark.parametrize("name", ["LOCALHOST", "127.9.9.9"])
def test_any_spelling_of_an_address_leads_there(fleet: Fleet, name: str) -> None:
    one = fleet.start(name="alpha")
    port = one.peek()["fabric"]["port"]
    keys = [frogzmq(folder, "keygen").strip() for folder in (one.runtime_dir, fleet.folder)]
    frogzmq(one.runtime_dir, "allow", keys[1])
    frogzmq(fleet.folder, "allow", keys[0], f"{name}:{port}", "no-such-name.invalid:1")
    two = fleet.start(name="beta", runtime_dir=fleet.folder)
    two.wait_for(state("alpha"))


def test_a_name_that_leads_nowhere_is_quoted(fleet: Fleet) -> None:
    frogzmq(fleet.folder, "allow", "ab" * 32, "no-such-name.invalid:1")
    peer = fleet.start(runtime_dir=fleet.folder)
    peer.wait_for(lambda now: "the name 'no-such-name.invalid' leads nowhere" in str(now["peers"]), 30)


def test_commands_about_machines_say_what_is_wrong(tmp_path: Path) -> None:
    folder = tmp_path
    assert "64 hex digits" in frogzmq(folder, "allow", "a" * 50, code=2)
    assert "is not a known machine" in frogzmq(folder, "deny", "nobody", code=2)
    own = frogzmq(folder, "keygen").strip()
    assert "own key" in frogzmq(folder, "allow", own, code=2)
    assert "no address of a machine" in frogzmq(folder, "allow", "ab" * 32, "tcp://", code=2)


def test_an_invitation_starts_a_peer_that_stays(tmp_path: Path) -> None:
    tmp_path.chmod(0o700)
    token = frogzmq(tmp_path, "invite", on=list).strip()
    try:
        assert token.startswith("frog-")
        assert frogzmq(tmp_path, "peek", "--once", "--json")
    finally:
        assert "stopped peer" in frogzmq(tmp_path, "peer", "--stop")
