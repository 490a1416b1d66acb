"""Known machines find each other on a LAN, wherever their addresses have gone."""

from __future__ import annotations

import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest
from support.commands import frogzmq
from support.fleet import Fleet, PeerProcess
from support.machines import start
from support.nets import Net, no_nets

from frogzmq.wire.local import JobJoin

pytestmark = pytest.mark.netns


@pytest.fixture
def net() -> Iterator[Net]:
    """Two machines with three interfaces each, of which one network is common."""
    if no_nets():
        pytest.skip(no_nets())
    with Net() as net:
        net.machine("a", "b", "x", "y")
        net.wire("a", "10.5.1.1/24", "x", "10.5.1.9/24")
        net.wire("a", "10.5.9.1/24", "b", "10.5.9.2/24")
        net.wire("a", "10.5.3.1/24", "y", "10.5.3.9/24")
        net.wire("b", "10.5.1.1/24", "x", "10.5.2.9/24")  # an address that is also a's, on another network
        net.wire("b", "10.5.4.1/24", "y", "10.5.4.9/24")
        yield net


def acquaint(peers: list[PeerProcess], *addresses: str) -> None:
    """Tell both of each other's key; the first is told of addresses, too."""
    keys = [frogzmq(peer.runtime_dir, "keygen").strip() for peer in peers]
    frogzmq(peers[1].runtime_dir, "allow", keys[0])
    frogzmq(peers[0].runtime_dir, "allow", keys[1], *addresses)


def wait_up(peer: PeerProcess, seconds: float) -> str:
    """Wait for a link to the only other machine, and return its endpoint."""
    rows = peer.wait_for(lambda now: [row["state"] for row in now["peers"]] == ["up"], seconds)["peers"]
    return str(rows[0]["endpoint"])


def test_machines_are_found_on_the_network_that_they_share(net: Net, tmp_path: Path) -> None:
    with Fleet(tmp_path) as fleet:
        a, b = start(fleet, net, {"a": "", "b": ""})
        acquaint([a, b])
        started = time.monotonic()
        assert "10.5.9." in wait_up(a, 30) + wait_up(b, 30)
        assert time.monotonic() - started < 30


@pytest.mark.soak
def test_without_multicast_the_list_does_and_the_log_has_a_hint(net: Net, tmp_path: Path) -> None:
    for name in "ab":  # else the one still hears the other's announcement, if it comes late enough
        net.nft(name, "add table inet m; add chain inet m in { type filter hook input priority 0; }")
        net.nft(name, "add rule inet m in udp dport 5353 drop")
    hasty = "\nimport frogzmq.daemon.discovery.lan as lan\nlan.MULTICAST_HINT_AFTER_S = 1.0"
    with Fleet(tmp_path) as fleet:
        a, b = start(fleet, net, {"a": "", "b": ""}, hasty)
        acquaint([a, b])
        until = time.monotonic() + 30
        while "multicast may be blocked" not in a.text():
            assert time.monotonic() < until, a.text()
            time.sleep(0.1)
        frogzmq(a.runtime_dir, "allow", b.peek()["me"]["peer"], "10.5.9.2")
        assert wait_up(a, 30)


def test_a_known_machine_is_looked_for_where_a_launcher_says(net: Net, tmp_path: Path) -> None:
    with Fleet(tmp_path) as fleet:
        a, b = start(fleet, net, dict.fromkeys("ab", "discover = false"))
        acquaint([a, b])
        join = JobJoin(
            job="x",
            slots=1,
            place=-1,
            low=2,
            high=2,
            last_call_s=0.0,
            timeout_s=60.0,
            at=["tcp://10.5.9.2:29400", "tcp://10.5.9.2:29650"],
        )
        time.sleep(1.5)  # the list is looked at once a second
        assert [row["state"] for row in a.peek()["peers"]] == ["down"]
        with a.local() as launcher:
            launcher.say(join)
            assert wait_up(a, 30) == "tcp://10.5.9.2:29650"


@pytest.mark.soak
def test_a_token_whose_address_is_wrong_is_good_on_the_lan(net: Net, tmp_path: Path) -> None:
    with Fleet(tmp_path) as fleet:
        a, b = start(fleet, net, {"a": 'advertise = ["127.0.0.9"]', "b": ""})
        token = frogzmq(a.runtime_dir, "invite").strip()
        time.sleep(6)  # it is announced from now on
        assert "Joined a" in frogzmq(b.runtime_dir, "join", token, on=partial(net.command, "b"))
