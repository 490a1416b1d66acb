"""Simulated networks of any topology, with routers, NAT, firewalls and machines with several interfaces.

Each machine is a network namespace, and each wire is a veth pair. Routers and firewalls use ``nft`` rules.
"""

from __future__ import annotations

import functools
import os
import secrets
import shutil
import subprocess
from collections.abc import Iterator, Sequence

import pytest
from support.networks.netns import netns_unavailable_reason, setns_code
from support.running.waiting import wait_until

from frogzmq.workbench.lab import namespaces
from frogzmq.workbench.lab.emulator import LabError


@functools.cache
def nets_unavailable_reason() -> str:
    """Return why a ``Net`` cannot be created here, or an empty string if it can."""
    if netns_unavailable_reason():
        return netns_unavailable_reason()
    if shutil.which("nft") is None:
        return "nft is not installed (on Debian and Ubuntu: apt install nftables)"
    with Net() as net:
        net.machine("m")
        try:
            net.nft("m", "add table ip t; add chain ip t c { type nat hook postrouting priority 100; }")
        except LabError as error:
            return f"this kernel does not support NAT in network namespaces: {error}"
    return ""


class Net:
    """An initially empty network. The context manager always removes its namespaces on exit."""

    def __init__(self) -> None:
        self.prefix = f"frogn{os.getpid()}{secrets.token_hex(2)}"
        self._namespaces: list[str] = []
        self._num_wires = 0

    def __enter__(self) -> Net:
        return self

    def __exit__(self, *_: object) -> None:
        while self._namespaces:
            namespaces.delete(self._namespaces.pop())

    def namespace(self, machine: str) -> str:
        """Return the name of a machine's namespace."""
        return f"{self.prefix}{machine}"

    def machine(self, *names: str, ipv6: bool = True) -> None:
        """Create machines that have only a loopback interface."""
        for name in names:
            namespace = self.namespace(name)
            self._namespaces.append(namespace)
            namespaces.create(namespace)
            if not ipv6:
                self.run(name, ["sysctl", "-qw", "net.ipv6.conf.all.disable_ipv6=1"])

    def wire(self, a: str, addresses_a: str, b: str, addresses_b: str) -> None:
        """Connect two machines, each with a space-separated list of addresses in CIDR notation.

        The interfaces of the n-th wire are named ``w<n>a`` and ``w<n>b``, counting from 1.
        """
        self._num_wires += 1
        ends = [(a, addresses_a, f"w{self._num_wires}a"), (b, addresses_b, f"w{self._num_wires}b")]
        (first, _, name), (second, _, other) = ends
        namespaces.connect(self.namespace(first), name, self.namespace(second), other)
        for machine, addresses, interface in ends:
            namespaces.bring_up(self.namespace(machine), interface, *addresses.split())
        wait_until(  # The kernel may take a second to detect the carrier.
            lambda: all(
                "LOWER_UP" in self._link_status(machine, interface) for machine, _, interface in ends
            ),
            f"the wire between {a} and {b} to come up",
        )

    def _link_status(self, machine: str, interface: str) -> str:
        status = namespaces.ip(self.namespace(machine), f"link show {interface}")
        return status if "state UP" in status else ""

    def switch(self, name: str, ends: dict[str, str]) -> None:
        """Connect machines to a new switch. ``ends`` maps each machine's name to its addresses."""
        self.machine(name)
        namespaces.ip(self.namespace(name), "link add br0 up type bridge")
        for machine, addresses in ends.items():
            self.wire(name, "", machine, addresses)
            namespaces.ip(self.namespace(name), f"link set w{self._num_wires}a master br0")

    def route(self, machine: str, via: str, to: str = "default") -> None:
        """Add a route."""
        family = "-6" if ":" in via else ""
        namespaces.ip(self.namespace(machine), f"{family} route add {to} via {via}")

    def enable_forwarding(self, machine: str) -> None:
        """Enable IPv4 forwarding, which makes the machine a router."""
        self.run(machine, ["sysctl", "-qw", "net.ipv4.ip_forward=1"])

    def nat(self, machine: str, out: str, forward: dict[int, str] | None = None) -> None:
        """Make a machine a home router that masquerades traffic leaving through the interface ``out``.

        ``forward`` maps each forwarded port to its internal destination.
        """
        self.enable_forwarding(machine)
        rules = [
            "add table ip nat",
            "add chain ip nat post { type nat hook postrouting priority 100; }",
            f"add rule ip nat post oifname {out} masquerade",
            "add chain ip nat pre { type nat hook prerouting priority -100; }",
        ]
        for port, destination in (forward or {}).items():
            rules.append(f"add rule ip nat pre iifname {out} tcp dport {port} dnat to {destination}")
        self.nft(machine, "; ".join(rules))

    def block_inbound(self, machine: str, open_ports: Sequence[int] = ()) -> None:
        """Add a firewall that drops all new inbound connections, except those to ``open_ports``."""
        rules = [
            "add table inet wall",
            "add chain inet wall in { type filter hook input priority 0; }",
            "add rule inet wall in iifname lo accept",
            "add rule inet wall in ct state established,related accept",
        ]
        rules += [f"add rule inet wall in tcp dport {port} accept" for port in open_ports]
        rules.append("add rule inet wall in tcp flags syn drop")
        self.nft(machine, "; ".join(rules))

    def nft(self, machine: str, rules: str) -> None:
        """Run ``nft`` commands on a machine."""
        namespaces.run_command(*self.command(machine, ["nft", rules]))

    def command(self, machine: str, command: Sequence[str]) -> list[str]:
        """Wrap ``command`` so that it runs on a machine."""
        return namespaces.command_in(self.namespace(machine), command)

    def run(self, machine: str, command: Sequence[str]) -> str:
        """Run a command on a machine and return its standard output."""
        result = subprocess.run(
            self.command(machine, command), capture_output=True, text=True, timeout=60, check=True
        )
        return result.stdout

    def setns_code(self, machine: str) -> str:
        """Return Python code that moves its process onto a machine, for ``Fleet.start(before=...)``."""
        return setns_code(self.namespace(machine))


def lan_of_three(prefix: str) -> Iterator[Net]:
    """Yield a LAN for a fixture. Machines a, b and c have the addresses 1, 2 and 3 under ``prefix``."""
    if nets_unavailable_reason():
        pytest.skip(nets_unavailable_reason())
    with Net() as net:
        net.machine("a", "b", "c")
        net.switch("s", {name: f"{prefix}.{number}/24" for number, name in enumerate("abc", 1)})
        yield net
