"""Connectivity through firewalls, NAT routers, containers and forwarded ports.

Groups are formed as in a real job: each peer is given the identities that the other peers advertise.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest
from support.cli.commands import frogzmq
from support.networks.machines import (
    SHORT_FAILURE_TIMEOUT,
    SHORT_REACH_TIMEOUT,
    check_all_reduce,
    join_errors,
    route_types,
    start_peers,
)
from support.networks.nets import Net, nets_unavailable_reason
from support.peers.fabrics import ZmqFabric
from support.peers.processes import Fleet, PeerProcess
from support.running.waiting import wait_until

from frogzmq.base.types import Descriptor, Mode, OpKind, Order, ReduceOp
from frogzmq.errors import RankLost
from frogzmq.fabric.client.store import StoreClient
from frogzmq.fabric.store.disk import Store
from frogzmq.fabric.store.importing import add_path
from frogzmq.fabric.wire.content import CUT_BYTES

pytestmark = [pytest.mark.integration, pytest.mark.netns]


@pytest.fixture
def net() -> Iterator[Net]:
    """An empty network."""
    if nets_unavailable_reason():
        pytest.skip(nets_unavailable_reason())
    with Net() as net:
        yield net


@pytest.mark.soak
def test_one_open_direction_suffices_and_the_error_names_both_if_none_is_open(
    net: Net, tmp_path: Path
) -> None:
    net.machine("a", "b")
    net.wire("a", "10.1.0.1/24", "b", "10.1.0.2/24")
    net.block_inbound("b")
    with Fleet(tmp_path) as fleet:
        peers = start_peers(fleet, net, {"a": "", "b": ""})
        snapshots = check_all_reduce(peers, 2_000_000)
        assert (route_types(snapshots[0]), route_types(snapshots[1])) == ({"b": "called"}, {"a": "direct"})
    net.block_inbound("a")
    (tmp_path / "again").mkdir()
    with Fleet(tmp_path / "again") as fleet:
        peers = start_peers(fleet, net, {"a": "", "b": ""})
        for text in join_errors(peers):
            assert "a -> b" in text
            assert "b -> a" in text
            assert "tcp://10.1.0." in text
            assert ":29650" in text


def test_one_forwarded_port_suffices_to_reach_a_virtual_machine(net: Net, tmp_path: Path) -> None:
    net.machine("other", "pc", "wsl")
    net.wire("other", "192.168.1.2/24", "pc", "192.168.1.3/24")
    net.wire("pc", "172.20.0.1/16", "wsl", "172.20.0.2/16")
    net.nat("pc", "w1b", {7000: "172.20.0.2:29650"})
    net.route("wsl", "172.20.0.1")
    net.block_inbound("other")  # Otherwise, the virtual machine's outbound connection would be enough.
    with Fleet(tmp_path) as fleet:
        peers = start_peers(fleet, net, {"other": "", "wsl": 'advertise = ["192.168.1.3:7000"]'})
        snapshots = check_all_reduce(peers, 2_000_000)
        assert (route_types(snapshots[0]), route_types(snapshots[1])) == (
            {"wsl": "direct"},
            {"other": "called"},
        )
        assert snapshots[1]["me"]["endpoints"] == ["tcp://192.168.1.3:7000"]
    (tmp_path / "again").mkdir()
    with Fleet(tmp_path / "again") as fleet:
        for text in join_errors(start_peers(fleet, net, {"other": "", "wsl": ""}, SHORT_REACH_TIMEOUT)):
            assert "wsl" in text
        assert "tcp://172.20.0.2:29650" in fleet.logs()


@pytest.mark.table("networks")
def test_containers_with_the_same_address_on_two_hosts_connect(net: Net, tmp_path: Path) -> None:
    net.machine("host0", "host1", "box0", "box1")
    net.wire("host0", "10.2.0.1/24", "host1", "10.2.0.2/24")
    for number in range(2):
        net.wire(f"host{number}", "172.17.0.1/16", f"box{number}", "172.17.0.2/16")
        net.nat(f"host{number}", f"w1{'ab'[number]}", {29650: "172.17.0.2:29650"})
        net.route(f"box{number}", "172.17.0.1")
    with Fleet(tmp_path) as fleet:
        config = [f'advertise = ["10.2.0.{number + 1}"]' for number in range(2)]
        peers = start_peers(fleet, net, {"box0": config[0], "box1": config[1]})
        snapshots = check_all_reduce(peers, 1_000_000)
        assert (route_types(snapshots[0]), route_types(snapshots[1])) == (
            {"box1": "direct"},
            {"box0": "direct"},
        )
    (tmp_path / "again").mkdir()
    # Without `advertise`, box1 announces its private address, which is also box0's own address.
    with Fleet(tmp_path / "again") as fleet:
        peers = start_peers(fleet, net, {"box0": config[0], "box1": ""})
        snapshots = check_all_reduce(peers, 1000)
        assert (route_types(snapshots[0]), route_types(snapshots[1])) == (
            {"box1": "called"},
            {"box0": "direct"},
        )
        assert "authentication failed" not in fleet.logs()


@pytest.mark.table("networks")
def test_cloud_vm_is_reachable_only_if_it_advertises_its_public_address(net: Net, tmp_path: Path) -> None:
    net.machine("home", "router", "cloud", "vm")
    net.wire("home", "192.168.1.2/24", "router", "192.168.1.1/24")
    net.wire("router", "198.51.100.1/24", "cloud", "198.51.100.9/24")
    net.wire("cloud", "10.0.0.1/24", "vm", "10.0.0.5/24")
    net.nat("router", "w2a")
    net.nat("cloud", "w2b", {29650: "10.0.0.5:29650"})
    net.route("home", "192.168.1.1")
    net.route("vm", "10.0.0.1")
    with Fleet(tmp_path) as fleet:
        text = join_errors(start_peers(fleet, net, {"home": "", "vm": ""}, SHORT_REACH_TIMEOUT))[0]
        assert "tcp://10.0.0.5:29650" in text
    (tmp_path / "again").mkdir()
    with Fleet(tmp_path / "again") as fleet:
        peers = start_peers(fleet, net, {"home": "", "vm": 'bind = "0.0.0.0"\nadvertise = ["198.51.100.9"]'})
        snapshots = check_all_reduce(peers, 1_000_000)
        assert (route_types(snapshots[0]), route_types(snapshots[1])) == (
            {"vm": "direct"},
            {"home": "called"},
        )
        assert "//0.0.0.0" not in str([snapshot["peers"] for snapshot in snapshots])


@pytest.mark.table("networks")
def test_ipv4_only_and_ipv6_only_machines_need_a_dual_stack_relay(net: Net, tmp_path: Path) -> None:
    net.machine("ipv4", ipv6=False)
    net.machine("ipv6", "dual")
    net.switch("s", {"ipv4": "10.3.0.1/24", "ipv6": "fd00:3::2/64", "dual": "10.3.0.3/24 fd00:3::3/64"})
    with Fleet(tmp_path) as fleet:
        ipv4, ipv6, dual = start_peers(fleet, net, {"ipv4": "", "ipv6": "", "dual": ""}, SHORT_REACH_TIMEOUT)
        for text in join_errors([ipv4, ipv6]):
            assert "only IPv4" in text
            assert "only IPv6" in text
        assert route_types(check_all_reduce([ipv4, dual], 1000)[0])["dual"] == "direct"
        assert route_types(check_all_reduce([ipv6, dual], 1000)[0])["dual"] == "direct"
        # The dual-stack machine is now known to both, and acts as their relay.
        assert "relayed" in route_types(check_all_reduce([ipv4, ipv6], 1000)[0]).values()


def create_two_homes(net: Net) -> None:
    """Create two machines behind separate NAT routers, and one machine with a public address."""
    net.machine("home0", "home1", "router0", "router1", "public")
    net.switch("s", {"router0": "198.51.100.1/24", "router1": "198.51.100.2/24", "public": "198.51.100.9/24"})
    for number in range(2):
        net.wire(f"router{number}", "192.168.1.1/24", f"home{number}", f"192.168.1.{number + 2}/24")
        net.nat(f"router{number}", f"w{number + 1}b")
        net.route(f"home{number}", "192.168.1.1")


def pair_with_public_machine(net: Net, peers: list[PeerProcess]) -> None:
    """Pair both home machines with the public machine, which is the last of ``peers``."""
    for number in range(2):
        token = frogzmq(peers[2].runtime_dir, "invite").strip()
        frogzmq(peers[number].runtime_dir, "join", token, on=partial(net.command, f"home{number}"))


def test_stored_content_travels_through_a_relay_and_over_return_links(net: Net, tmp_path: Path) -> None:
    create_two_homes(net)
    with Fleet(tmp_path) as fleet:
        peers = start_peers(fleet, net, {"home0": "", "home1": "", "public": ""})
        pair_with_public_machine(net, peers)
        relayed = []
        for source, receiver in ((2, 0), (0, 2), (0, 1)):
            path = tmp_path / f"from{source}to{receiver}"
            path.write_bytes(os.urandom(5_000_000))
            with Store.of_peer(peers[source].runtime_dir) as store:
                manifest = add_path(store, path)
            with StoreClient(peers[source].runtime_dir) as client:
                client.refresh()
            with StoreClient(peers[receiver].runtime_dir) as client:
                assert client.fetch(manifest.digest) == manifest
            relayed.append(peers[2].peek()["fabric"]["relayed_bytes"])
        assert relayed[1] < CUT_BYTES  # no chunk was relayed
        assert relayed[2] > 5_000_000  # it has no upper bound, because a late chunk is requested again


@pytest.mark.soak
def test_two_machines_behind_nat_need_a_relay(net: Net, tmp_path: Path) -> None:
    create_two_homes(net)
    with Fleet(tmp_path) as fleet:
        for text in join_errors(start_peers(fleet, net, {"home0": "", "home1": ""}, SHORT_REACH_TIMEOUT)):
            assert "A known host that both machines can reach could relay" in text
    (tmp_path / "again").mkdir()
    with Fleet(tmp_path / "again") as fleet:
        peers = start_peers(fleet, net, {"home0": "", "home1": "", "public": ""})
        pair_with_public_machine(net, peers)
        snapshots = check_all_reduce(peers[:2], 1_000_000)
        assert (route_types(snapshots[0])["home1"], route_types(snapshots[1])["home0"]) == (
            "relayed",
            "relayed",
        )
        assert peers[2].peek()["fabric"]["relayed_bytes"] > 4_000_000


@pytest.mark.soak
@pytest.mark.parametrize("suspended", [0, 1, 2])
def test_suspended_peer_learns_that_it_was_declared_failed_and_reconnects(
    net: Net, tmp_path: Path, suspended: int
) -> None:
    """This must work for a peer that is connected through a relay, and for the relay itself."""
    create_two_homes(net)
    with Fleet(tmp_path) as fleet:
        peers = start_peers(fleet, net, {"home0": "", "home1": "", "public": ""}, SHORT_FAILURE_TIMEOUT)
        pair_with_public_machine(net, peers)
        assert "relayed" in route_types(check_all_reduce(peers, 100_000)[0]).values()
        fabric = ZmqFabric([0, 1, 2], Mode.AUTO, Order.MACHINE, peers)
        barrier = Descriptor(OpKind.BARRIER, ReduceOp.NONE, "uint8", (0,))
        assert not any(fabric.run([(barrier, b"")] * 3))
        os.kill(peers[suspended].pid, signal.SIGSTOP)
        time.sleep(8)
        os.kill(peers[suspended].pid, signal.SIGCONT)
        errors = fabric.run([(barrier, b"")] * 3)
        assert [type(error) for error in errors] == [RankLost] * 3, errors
        fabric.close()

        def has_recovered() -> bool:  # Each peer may need a moment to detect that a link has failed.
            with suppress(AssertionError):
                return bool(check_all_reduce(peers, 100_000))
            return False

        wait_until(has_recovered, lambda: f"a successful all-reduce:\n{fleet.logs()}")
