"""The selection and order of the addresses that a peer advertises to other machines."""

from __future__ import annotations

import ipaddress
import os
import socket
import subprocess
import sys
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from frogzmq.base.platform.network import netns_id
from frogzmq.fabric import addresses
from frogzmq.fabric.addresses import (
    InterfaceAddress,
    candidate_addresses,
    is_dialable,
    order_addresses,
    source_addresses,
    tcp_endpoint,
)

INTERFACES = [
    InterfaceAddress("lo", "127.0.0.1"),
    InterfaceAddress("lo", "::1"),
    InterfaceAddress("docker0", "172.17.0.1"),
    InterfaceAddress("br-0123456789ab", "172.18.0.1"),
    InterfaceAddress("eth0", "fe80::1"),
    InterfaceAddress("eth0", "fd00::7"),
    InterfaceAddress("eth0", "10.0.0.7"),
    InterfaceAddress("wlan0", "192.168.1.7"),
    InterfaceAddress("usb0", "169.254.3.4"),
]


def run(*command: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)


def test_the_routed_address_is_first_and_bridges_are_last():
    order = ["192.168.1.7", "10.0.0.7", "fd00::7", "172.17.0.1", "172.18.0.1"]
    assert order_addresses(["192.168.1.7"], INTERFACES) == order


def test_bridge_is_first_if_it_is_the_routed_address():
    assert order_addresses(["172.17.0.1"], INTERFACES)[0] == "172.17.0.1"


@pytest.mark.parametrize(
    "address",
    [
        "127.0.0.1",
        "127.0.1.1",
        "0.0.0.0",
        "::",
        "::1",
        "169.254.1.1",
        "fe80::1",
        "fe80::1%eth0",
        "224.0.0.1",
        "host",
    ],
)
def test_addresses_unreachable_from_other_machines_are_never_advertised(address):
    assert not is_dialable(address)
    assert address not in order_addresses([address], [InterfaceAddress("eth0", "10.0.0.7")])


address_lists = st.lists(
    st.one_of(st.ip_addresses().map(str), st.sampled_from([row.address for row in INTERFACES])), max_size=8
)


@given(preferred=address_lists, found=address_lists)
def test_ordered_addresses_contain_no_duplicates_or_loopback(preferred, found):
    ordered = order_addresses(preferred, [InterfaceAddress("eth0", address) for address in found])
    assert len(ordered) == len(set(ordered))
    assert set(ordered) == {address for address in preferred + found if is_dialable(address)}
    assert not any(ipaddress.ip_address(address).is_loopback for address in ordered)


def test_hostname_resolution_does_not_affect_the_candidates(monkeypatch):
    own = candidate_addresses()

    def resolve_to_loopback(*_args, **_kwargs):
        return [(socket.AF_INET, socket.SOCK_DGRAM, 17, "", ("127.0.1.1", 9))]

    monkeypatch.setattr(socket, "getaddrinfo", resolve_to_loopback)
    monkeypatch.setattr(socket, "gethostbyname", lambda _name: "127.0.1.1")
    assert candidate_addresses() == own
    assert not any(address.startswith("127.") for address in candidate_addresses(socket.gethostname()))


def test_unresolvable_name_falls_back_to_interface_addresses(monkeypatch):
    def fail_to_resolve(*_args, **_kwargs):
        raise socket.gaierror("no such name")

    monkeypatch.setattr(socket, "getaddrinfo", fail_to_resolve)
    assert source_addresses("no-such-host.invalid") == []
    assert set(candidate_addresses("no-such-host.invalid")) >= set(
        order_addresses([], addresses.interface_addresses())
    )


def test_loopback_is_a_source_address_but_not_a_candidate():
    assert source_addresses("127.0.0.1") == ["127.0.0.1"]
    assert "127.0.0.1" not in candidate_addresses("127.0.0.1")


def test_interfaces_that_are_down_are_skipped(monkeypatch):
    rows = {
        "eth0": [SimpleNamespace(family=socket.AF_INET, address="10.0.0.7", netmask=None)],
        "eth1": [
            SimpleNamespace(family=socket.AF_INET, address="10.0.1.7", netmask=None),
            SimpleNamespace(family=socket.AF_PACKET, address="00:11:22:33:44:55"),
        ],
    }
    states = {"eth0": SimpleNamespace(isup=False), "eth1": SimpleNamespace(isup=True)}
    monkeypatch.setattr(addresses.psutil, "net_if_addrs", lambda: rows)
    monkeypatch.setattr(addresses.psutil, "net_if_stats", lambda: states)
    assert addresses.interface_addresses() == [InterfaceAddress("eth1", "10.0.1.7")]


def test_endpoints_bracket_ipv6():
    assert tcp_endpoint("10.0.0.7", 7000) == "tcp://10.0.0.7:7000"
    assert tcp_endpoint("fd00::7", 7000) == "tcp://[fd00::7]:7000"


@pytest.mark.integration
def test_netns_id_is_the_same_in_another_process():
    code = "from frogzmq.base.platform.network import netns_id; print(netns_id())"
    other = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=True
    )
    assert netns_id()
    assert other.stdout.strip() == netns_id()


@pytest.mark.integration
@pytest.mark.netns
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_netns_id_differs_in_another_namespace():
    code = (
        "from frogzmq.fabric.addresses import *; from frogzmq.base.platform.network import *; "
        "print(netns_id(), candidate_addresses())"
    )
    other = run("unshare", "--net", sys.executable, "-c", code)
    if other.returncode:
        pytest.skip(f"cannot create a network namespace: {other.stderr.strip()}")
    other_id, advertised = other.stdout.split(maxsplit=1)
    assert other_id != netns_id()
    assert other_id.split(":")[0] == netns_id().split(":")[0]
    assert advertised.strip() == "[]"


def test_local_network_addresses_are_recognized(monkeypatch: pytest.MonkeyPatch) -> None:
    row_type = type("Row", (), {})
    interface_rows = []
    for family, address, netmask in (
        (socket.AF_INET, "198.51.100.7", "255.255.255.0"),
        (socket.AF_INET6, "2606:4700:1::7%eth0", "ffff:ffff:ffff:ffff::"),
        (socket.AF_PACKET, "02:00:00:00:00:01", None),
    ):
        interface_row = row_type()
        interface_row.family = family
        interface_row.address = address
        interface_row.netmask = netmask
        interface_rows.append(interface_row)
    monkeypatch.setattr(addresses.psutil, "net_if_addrs", lambda: {"eth0": interface_rows})
    for local in ("10.1.2.3", "192.168.7.7", "fd00::7", "2606:4700:1::99"):
        assert addresses.is_local_network(local), local
    for remote in ("8.8.8.8", "2606:4700:2::1", "somebody.example", "", "100.64.0.1"):
        assert not addresses.is_local_network(remote), remote


# ---------------------------------------------------------------------------------- if psutil fails
@pytest.mark.parametrize("error", [OSError(95, "Operation not supported"), ValueError("/proc/net/dev")])
def test_addresses_and_routes_survive_without_interface_stats(monkeypatch, caplog, error):
    rows = {
        name: [SimpleNamespace(family=socket.AF_INET, address=address, netmask="255.255.255.0")]
        for name, address in (("eth0", "10.0.0.7"), ("wg0", "10.0.1.7"))
    }
    monkeypatch.setattr(addresses.psutil, "net_if_addrs", lambda: rows)
    monkeypatch.setattr(addresses.psutil, "net_if_stats", Mock(side_effect=error))
    monkeypatch.setattr(addresses, "_source_address", lambda _, target: target[0].rpartition(".")[0] + ".7")
    routes = addresses.Routes()
    assert [row.address for row in addresses.interface_addresses()] == ["10.0.0.7", "10.0.1.7"]
    assert routes.lookup("10.0.0.9").direct
    assert routes.lookup("10.0.1.9").tunnel
    assert not routes.refresh()
    assert caplog.text.count("Cannot read") == 1


def test_the_routed_address_remains_if_interfaces_cannot_be_listed(monkeypatch):
    monkeypatch.setattr(addresses.psutil, "net_if_addrs", Mock(side_effect=PermissionError(13, "netlink")))
    monkeypatch.setattr(addresses, "_source_address", lambda *_: "10.0.0.7")
    assert candidate_addresses() == ["10.0.0.7"]
