"""Networks of any shape on one kernel: machines, routers with NAT, firewalls, several interfaces.

Each machine is a network namespace; wires are veth pairs. ``nft`` rules make routers and firewalls.
"""

from __future__ import annotations

import functools
import os
import secrets
import shutil
import subprocess
import time
from collections.abc import Iterator, Sequence
from types import TracebackType

import pytest
from support.netns import CLONE_NEWNET, _ip, refusal


@functools.cache
def no_nets() -> str:
    """Why such networks cannot be made here; empty where they can."""
    if refusal():
        return refusal()
    if shutil.which("nft") is None:
        return "the program nft is missing (on Debian and Ubuntu: apt install nftables)"
    with Net() as net:
        net.machine("m")
        try:
            net.nft("m", "add table ip t; add chain ip t c { type nat hook postrouting priority 100; }")
        except OSError as error:
            return f"this kernel has no NAT for namespaces: {error}"
    return ""


class Net:
    """A context manager that removes its namespaces whatever happens."""

    def __init__(self) -> None:
        self.stem = f"frogn{os.getpid()}{secrets.token_hex(2)}"
        self._made: list[str] = []
        self._wires = 0

    def __enter__(self) -> Net:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        while self._made:
            subprocess.run(["ip", "netns", "delete", self._made.pop()], capture_output=True, check=False)

    def space(self, machine: str) -> str:
        """Name of a machine's namespace."""
        return f"{self.stem}{machine}"

    def machine(self, *names: str, ipv6: bool = True) -> None:
        """Make machines with nothing but a loopback interface."""
        for name in names:
            space = self.space(name)
            self._made.append(space)
            _ip("netns", "add", space)
            if not ipv6:
                self.run(name, ["sysctl", "-qw", "net.ipv6.conf.all.disable_ipv6=1"])
            _ip("-n", space, "link", "set", "lo", "up")

    def wire(self, a: str, at_a: str, b: str, at_b: str) -> None:
        """Join two machines; ``at_a`` and ``at_b`` are addresses with their prefix length (or several)."""
        self._wires += 1
        ends = [(a, at_a, f"w{self._wires}a"), (b, at_b, f"w{self._wires}b")]
        (first, _, name), (second, _, other) = ends
        _ip(
            "link",
            "add",
            name,
            "netns",
            self.space(first),
            "type",
            "veth",
            "peer",
            "name",
            other,
            "netns",
            self.space(second),
        )
        for machine, addresses, interface in ends:
            for address in addresses.split():
                more = ["nodad"] if ":" in address else []
                _ip("-n", self.space(machine), "address", "add", address, "dev", interface, *more)
            _ip("-n", self.space(machine), "link", "set", interface, "up")
        for machine, _, interface in ends:  # the kernel may take a second to see the other end
            until = time.monotonic() + 5
            while "LOWER_UP" not in self._shown(machine, interface) and time.monotonic() < until:
                time.sleep(0.02)

    def _shown(self, machine: str, interface: str) -> str:
        command = ["ip", "-n", self.space(machine), "link", "show", interface]
        done = subprocess.run(command, capture_output=True, text=True, timeout=20, check=True)
        return done.stdout if "state UP" in done.stdout else ""

    def switch(self, name: str, ends: dict[str, str]) -> None:
        """Join machines (name: addresses) by one switch."""
        self.machine(name)
        _ip("-n", self.space(name), "link", "add", "br0", "type", "bridge")
        _ip("-n", self.space(name), "link", "set", "br0", "up")
        for machine, addresses in ends.items():
            self.wire(name, "", machine, addresses)
            _ip("-n", self.space(name), "link", "set", f"w{self._wires}a", "master", "br0")

    def route(self, machine: str, via: str, to: str = "default") -> None:
        """Add a route."""
        _ip("-n", self.space(machine), *(["-6"] if ":" in via else []), "route", "add", to, "via", via)

    def forwards(self, machine: str) -> None:
        """Make a machine a router."""
        self.run(machine, ["sysctl", "-qw", "net.ipv4.ip_forward=1"])

    def nat(self, machine: str, out: str, forward: dict[int, str] | None = None) -> None:
        """A home router: hides what is behind it on interface ``out``; ``forward``: port to inner host."""
        self.forwards(machine)
        rules = [
            "add table ip nat",
            "add chain ip nat post { type nat hook postrouting priority 100; }",
            f"add rule ip nat post oifname {out} masquerade",
            "add chain ip nat pre { type nat hook prerouting priority -100; }",
        ]
        for port, inner in (forward or {}).items():
            rules.append(f"add rule ip nat pre iifname {out} tcp dport {port} dnat to {inner}")
        self.nft(machine, "; ".join(rules))

    def closed(self, machine: str, but: Sequence[int] = ()) -> None:
        """A firewall that drops every new connection from outside, but for some ports."""
        rules = [
            "add table inet wall",
            "add chain inet wall in { type filter hook input priority 0; }",
            "add rule inet wall in iifname lo accept",
            "add rule inet wall in ct state established,related accept",
        ]
        rules += [f"add rule inet wall in tcp dport {port} accept" for port in but]
        rules.append("add rule inet wall in tcp flags syn drop")
        self.nft(machine, "; ".join(rules))

    def nft(self, machine: str, rules: str) -> None:
        """Feed rules to the machine's packet filter."""
        command = ["ip", "netns", "exec", self.space(machine), "nft", rules]
        done = subprocess.run(command, capture_output=True, text=True, timeout=20, check=False)
        if done.returncode:
            raise OSError(f"nft {rules}: {done.stderr.strip()}")

    def command(self, machine: str, command: Sequence[str]) -> list[str]:
        """``command`` on a machine."""
        return ["ip", "netns", "exec", self.space(machine), *command]

    def run(self, machine: str, command: Sequence[str]) -> str:
        """Run a command there and return what it prints."""
        done = subprocess.run(
            self.command(machine, command), capture_output=True, text=True, timeout=60, check=True
        )
        return done.stdout

    def entering(self, machine: str) -> str:
        """Python statements after which the process that runs them is on a machine (``Fleet.start``)."""
        return (
            "import ctypes, os\n"
            f"fd = os.open('/run/netns/{self.space(machine)}', os.O_RDONLY)\n"
            f"assert ctypes.CDLL(None, use_errno=True).setns(fd, {CLONE_NEWNET}) == 0\n"
            "os.close(fd)"
        )


def lan_of_three(prefix: str) -> Iterator[Net]:
    """For a fixture: machines a, b and c of one LAN, at 1, 2 and 3 of ``prefix``."""
    if no_nets():
        pytest.skip(no_nets())
    with Net() as net:
        net.machine("a", "b", "c")
        net.switch("s", {name: f"{prefix}.{number}/24" for number, name in enumerate("abc", 1)})
        yield net
