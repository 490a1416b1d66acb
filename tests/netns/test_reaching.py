"""Machines that cannot all dial each other: firewalls, routers, containers, forwarded ports.

Groups are formed as a job's ranks do it: each side is told who the others say they are.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest
from support.commands import frogzmq
from support.fabrics import ZmqFabric
from support.fleet import Fleet, PeerProcess
from support.machines import HASTY, IMPATIENT, check_sum, refusals, start, ways
from support.nets import Net, no_nets

from frogzmq.errors import RankLost
from frogzmq.types import Descriptor, Mode, OpKind, Order, ReduceOp

pytestmark = pytest.mark.netns


@pytest.fixture
def net() -> Iterator[Net]:
    """An empty network."""
    if no_nets():
        pytest.skip(no_nets())
    with Net() as net:
        yield net


@pytest.mark.soak
def test_one_way_is_enough_and_none_is_named(net: Net, tmp_path: Path) -> None:
    net.machine("a", "b")
    net.wire("a", "10.1.0.1/24", "b", "10.1.0.2/24")
    net.closed("b")
    with Fleet(tmp_path) as fleet:
        peers = start(fleet, net, {"a": "", "b": ""})
        now = check_sum(peers, 2_000_000)
        assert (ways(now[0]), ways(now[1])) == ({"b": "called"}, {"a": "direct"})
    net.closed("a")
    (tmp_path / "again").mkdir()
    with Fleet(tmp_path / "again") as fleet:
        peers = start(fleet, net, {"a": "", "b": ""})
        for text in refusals(peers):
            assert "a -> b" in text
            assert "b -> a" in text
            assert "tcp://10.1.0." in text
            assert ":29650" in text


def test_one_forwarded_port_leads_into_a_machine_inside_a_machine(net: Net, tmp_path: Path) -> None:
    net.machine("other", "pc", "wsl")
    net.wire("other", "192.168.1.2/24", "pc", "192.168.1.3/24")
    net.wire("pc", "172.20.0.1/16", "wsl", "172.20.0.2/16")
    net.nat("pc", "w1b", {7000: "172.20.0.2:29650"})
    net.route("wsl", "172.20.0.1")
    net.closed("other")  # else the connection from inside would do
    with Fleet(tmp_path) as fleet:
        peers = start(fleet, net, {"other": "", "wsl": 'advertise = ["192.168.1.3:7000"]'})
        now = check_sum(peers, 2_000_000)
        assert (ways(now[0]), ways(now[1])) == ({"wsl": "direct"}, {"other": "called"})
        assert now[1]["me"]["endpoints"] == ["tcp://192.168.1.3:7000"]
    (tmp_path / "again").mkdir()
    with Fleet(tmp_path / "again") as fleet:
        for text in refusals(start(fleet, net, {"other": "", "wsl": ""}, HASTY)):
            assert "wsl" in text
        assert "tcp://172.20.0.2:29650" in fleet.logs()


def test_containers_of_one_address_behind_two_hosts(net: Net, tmp_path: Path) -> None:
    net.machine("host0", "host1", "box0", "box1")
    net.wire("host0", "10.2.0.1/24", "host1", "10.2.0.2/24")
    for number in range(2):
        net.wire(f"host{number}", "172.17.0.1/16", f"box{number}", "172.17.0.2/16")
        net.nat(f"host{number}", f"w1{'ab'[number]}", {29650: "172.17.0.2:29650"})
        net.route(f"box{number}", "172.17.0.1")
    with Fleet(tmp_path) as fleet:
        config = [f'advertise = ["10.2.0.{number + 1}"]' for number in range(2)]
        peers = start(fleet, net, {"box0": config[0], "box1": config[1]})
        now = check_sum(peers, 1_000_000)
        assert (ways(now[0]), ways(now[1])) == ({"box1": "direct"}, {"box0": "direct"})
    (tmp_path / "again").mkdir()
    with Fleet(tmp_path / "again") as fleet:  # one says nothing: its address is the other's own
        peers = start(fleet, net, {"box0": config[0], "box1": ""})
        now = check_sum(peers, 1000)
        assert (ways(now[0]), ways(now[1])) == ({"box1": "called"}, {"box0": "direct"})
        assert "authentication failed" not in fleet.logs()


def test_a_public_address_that_is_on_no_interface(net: Net, tmp_path: Path) -> None:
    net.machine("home", "router", "cloud", "vm")
    net.wire("home", "192.168.1.2/24", "router", "192.168.1.1/24")
    net.wire("router", "198.51.100.1/24", "cloud", "198.51.100.9/24")
    net.wire("cloud", "10.0.0.1/24", "vm", "10.0.0.5/24")
    net.nat("router", "w2a")
    net.nat("cloud", "w2b", {29650: "10.0.0.5:29650"})
    net.route("home", "192.168.1.1")
    net.route("vm", "10.0.0.1")
    with Fleet(tmp_path) as fleet:
        text = refusals(start(fleet, net, {"home": "", "vm": ""}, HASTY))[0]
        assert "tcp://10.0.0.5:29650" in text
    (tmp_path / "again").mkdir()
    with Fleet(tmp_path / "again") as fleet:
        peers = start(fleet, net, {"home": "", "vm": 'bind = "0.0.0.0"\nadvertise = ["198.51.100.9"]'})
        now = check_sum(peers, 1_000_000)
        assert (ways(now[0]), ways(now[1])) == ({"vm": "direct"}, {"home": "called"})
        assert "//0.0.0.0" not in str([snapshot["peers"] for snapshot in now])


def test_every_mix_of_ip_versions(net: Net, tmp_path: Path) -> None:
    net.machine("old", ipv6=False)
    net.machine("new", "both")
    net.switch("s", {"old": "10.3.0.1/24", "new": "fd00:3::2/64", "both": "10.3.0.3/24 fd00:3::3/64"})
    with Fleet(tmp_path) as fleet:
        old, new, both = start(fleet, net, {"old": "", "new": "", "both": ""}, HASTY)
        for text in refusals([old, new]):
            assert "only IPv4" in text
            assert "only IPv6" in text
        assert ways(check_sum([old, both], 1000)[0])["both"] == "direct"
        assert ways(check_sum([new, both], 1000)[0])["both"] == "direct"
        assert "relayed" in ways(check_sum([old, new], 1000)[0]).values()  # by the one that has both


def two_homes(net: Net) -> None:
    """Two machines behind routers of their own, and a public one."""
    net.machine("home0", "home1", "router0", "router1", "public")
    net.switch("s", {"router0": "198.51.100.1/24", "router1": "198.51.100.2/24", "public": "198.51.100.9/24"})
    for number in range(2):
        net.wire(f"router{number}", "192.168.1.1/24", f"home{number}", f"192.168.1.{number + 2}/24")
        net.nat(f"router{number}", f"w{number + 1}b")
        net.route(f"home{number}", "192.168.1.1")


def meet_in_public(net: Net, peers: list[PeerProcess]) -> None:
    """Both homes are introduced to the public machine, which is the last of ``peers``."""
    for number in range(2):
        token = frogzmq(peers[2].runtime_dir, "invite").strip()
        frogzmq(peers[number].runtime_dir, "join", token, on=partial(net.command, f"home{number}"))


@pytest.mark.soak
def test_two_homes_behind_routers_need_a_third_machine(net: Net, tmp_path: Path) -> None:
    two_homes(net)
    with Fleet(tmp_path) as fleet:
        for text in refusals(start(fleet, net, {"home0": "", "home1": ""}, HASTY)):
            assert "A known host that both machines can reach could relay" in text
    (tmp_path / "again").mkdir()
    with Fleet(tmp_path / "again") as fleet:
        peers = start(fleet, net, {"home0": "", "home1": "", "public": ""})
        meet_in_public(net, peers)
        now = check_sum(peers[:2], 1_000_000)
        assert (ways(now[0])["home1"], ways(now[1])["home0"]) == ("relayed", "relayed")
        assert peers[2].peek()["fabric"]["relayed_bytes"] > 4_000_000


@pytest.mark.soak
@pytest.mark.parametrize("sleeper", [0, 1, 2])
def test_a_sleeper_hears_that_it_was_given_up_and_is_met_again(
    net: Net, tmp_path: Path, sleeper: int
) -> None:
    """Also of those that it has reached through a third machine, and where it is that third one."""
    two_homes(net)
    with Fleet(tmp_path) as fleet:
        peers = start(fleet, net, {"home0": "", "home1": "", "public": ""}, IMPATIENT)
        meet_in_public(net, peers)
        assert "relayed" in ways(check_sum(peers, 100_000)[0]).values()
        fabric = ZmqFabric([0, 1, 2], Mode.AUTO, Order.MACHINE, peers)
        barrier = Descriptor(OpKind.BARRIER, ReduceOp.NONE, "uint8", (0,))
        assert not any(fabric.run([(barrier, b"")] * 3))
        os.kill(peers[sleeper].pid, signal.SIGSTOP)
        time.sleep(8)
        os.kill(peers[sleeper].pid, signal.SIGCONT)
        errors = fabric.run([(barrier, b"")] * 3)
        assert [type(error) for error in errors] == [RankLost] * 3, errors
        fabric.close()
        until = time.monotonic() + 60
        while True:  # each may take a moment to see that a link is dead
            try:
                check_sum(peers, 100_000)
                break
            except AssertionError:
                assert time.monotonic() < until, fleet.logs()
