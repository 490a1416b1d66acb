"""Paired machines discover each other on a LAN, even if their saved addresses are missing or wrong."""

from __future__ import annotations

import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest
from support.cli.commands import frogzmq
from support.networks.machines import start_peers
from support.networks.nets import Net, nets_unavailable_reason
from support.peers.processes import Fleet, PeerProcess

from frogzmq.fabric.wire.messages.jobs import JobJoin

pytestmark = [pytest.mark.integration, pytest.mark.netns]


@pytest.fixture
def net() -> Iterator[Net]:
    """Machines a and b, which have three interfaces each and share exactly one network."""
    if nets_unavailable_reason():
        pytest.skip(nets_unavailable_reason())
    with Net() as net:
        net.machine("a", "b", "x", "y")
        net.wire("a", "10.5.1.1/24", "x", "10.5.1.9/24")
        net.wire("a", "10.5.9.1/24", "b", "10.5.9.2/24")
        net.wire("a", "10.5.3.1/24", "y", "10.5.3.9/24")
        net.wire("b", "10.5.1.1/24", "x", "10.5.2.9/24")  # Machine a has this address on another network.
        net.wire("b", "10.5.4.1/24", "y", "10.5.4.9/24")
        yield net


def pair(peers: list[PeerProcess], *addresses: str) -> None:
    """Authorize each peer's key on the other. The first peer also saves ``addresses`` for the second."""
    keys = [frogzmq(peer.runtime_dir, "keygen").strip() for peer in peers]
    frogzmq(peers[1].runtime_dir, "allow", keys[0])
    frogzmq(peers[0].runtime_dir, "allow", keys[1], *addresses)


def wait_up(peer: PeerProcess) -> str:
    """Wait for a link to the only other machine, and return its endpoint."""
    snapshot = peer.wait_for(lambda snapshot: [row["state"] for row in snapshot["peers"]] == ["up"])
    return str(snapshot["peers"][0]["endpoint"])


def test_machines_discover_each_other_on_their_shared_network(net: Net, tmp_path: Path) -> None:
    with Fleet(tmp_path) as fleet:
        a, b = start_peers(fleet, net, {"a": "", "b": ""})
        pair([a, b])
        assert "10.5.9." in wait_up(a) + wait_up(b)


@pytest.mark.soak
def test_blocked_multicast_is_logged_and_a_saved_address_still_works(net: Net, tmp_path: Path) -> None:
    for name in "ab":  # Block both machines, or one could still receive a late announcement from the other.
        net.nft(name, "add table inet m; add chain inet m in { type filter hook input priority 0; }")
        net.nft(name, "add rule inet m in udp dport 5353 drop")
    early_hint = "\nimport frogzmq.fabric.daemon.discovery.lan as lan\nlan.MULTICAST_HINT_AFTER_S = 1.0"
    with Fleet(tmp_path) as fleet:
        a, b = start_peers(fleet, net, {"a": "", "b": ""}, early_hint)
        pair([a, b])
        a.wait_for_log("multicast may be blocked")
        frogzmq(a.runtime_dir, "allow", b.peek()["me"]["peer"], "10.5.9.2")
        assert wait_up(a)


def test_known_host_is_dialed_at_the_addresses_from_a_launcher(net: Net, tmp_path: Path) -> None:
    with Fleet(tmp_path) as fleet:
        a, b = start_peers(fleet, net, dict.fromkeys("ab", "discover = false"))
        pair([a, b])
        join = JobJoin(
            job="x",
            num_ranks=1,
            node_rank=-1,
            min_size=2,
            max_size=2,
            last_call_s=0.0,
            timeout_s=60.0,
            endpoints=["tcp://10.5.9.2:29400", "tcp://10.5.9.2:29650"],
        )
        for peer in (a, b):  # A peer polls its known hosts.
            assert [row["state"] for row in peer.wait_for(lambda now: now["peers"])["peers"]] == ["down"]
        with a.local() as launcher:
            launcher.send_json(join)
            assert wait_up(a) == "tcp://10.5.9.2:29650"


@pytest.mark.soak
def test_token_with_a_wrong_address_works_through_lan_discovery(net: Net, tmp_path: Path) -> None:
    with Fleet(tmp_path) as fleet:
        a, b = start_peers(fleet, net, {"a": 'advertise = ["127.0.0.9"]', "b": ""})
        token = frogzmq(a.runtime_dir, "invite").strip()
        time.sleep(6)  # Wait until the inviting machine announces itself on the LAN.
        assert "Joined a" in frogzmq(b.runtime_dir, "join", token, on=partial(net.command, "b"))
