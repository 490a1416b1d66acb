"""This machine's addresses: which network namespace it is in, and where other machines may dial it.

Host names play no part: many systems map their own name to 127.0.1.1, which nobody else can dial. What
counts is the kernel's route towards the other machine, and the addresses of the interfaces that are up.
"""

from __future__ import annotations

import functools
import ipaddress
import logging
import os
import re
import socket
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple, TypeAlias

import psutil

from frogzmq.core.connections.routes import Route
from frogzmq.errors import ConfigError

logger = logging.getLogger("frogzmq")

# Addresses for documentation: routed like any far one. No packet is sent to them.
_PUBLIC = {socket.AF_INET: "192.0.2.1", socket.AF_INET6: "2001:db8::1"}
_FAMILIES = {4: socket.AF_INET, 6: socket.AF_INET6}
_DISCARD_PORT = 9
INNER = (
    "docker",
    "br-",
    "virbr",
    "veth",
    "lxc",
    "lxdbr",
    "podman",
    "cni",
    "flannel",
    "cali",
    "vboxnet",
    "vmnet",
)
"""Names of interfaces that lead to containers and virtual machines, rarely to another machine."""
TUNNELS = ("tun", "tap", "wg", "tailscale", "zt", "nebula", "ppp", "ipsec", "vxlan", "gre", "sit")
"""Names of interfaces that lead into another network's packets."""
VIRTUAL_MBPS = 10  # what interfaces of programs say of their speed, which means nothing
DEFAULT_PORT = 29650  # the one port of a peer that others must reach, unless its configuration says another
BULK_PORT = DEFAULT_PORT - 1  # for large chunks on a LAN; the port above is often a second peer's
_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
_NET_NAMESPACE = Path("/proc/self/ns/net")
_HOST = re.compile(r"\[[0-9A-Fa-f:.%\w]+\]|[A-Za-z0-9_.-]+")
IpNetwork: TypeAlias = ipaddress.IPv4Network | ipaddress.IPv6Network


class InterfaceAddress(NamedTuple):
    interface: str
    address: str  # without a zone
    netmask: str | None = None


def netns_id() -> str:
    """Boot id and network namespace, equal where loopback is shared; empty where the system does not tell."""
    try:
        return f"{_BOOT_ID.read_text().strip()}:{os.stat(_NET_NAMESPACE).st_ino}"
    except OSError:
        return ""


def candidate_addresses(towards: str | None = None) -> list[str]:
    """Addresses under which another machine may reach this one, best first, without duplicates.

    First the one that packets to ``towards`` (an IP address or host name; None: anywhere far) would carry,
    then all others: IPv4, global IPv6, and last those of container and virtual machine bridges. Loopback,
    link-local, multicast and unspecified addresses are never among them; the list may be empty.
    """
    return order_addresses(source_addresses(towards), interface_addresses())


def source_addresses(towards: str | None = None) -> list[str]:
    """What the kernel would send from, towards a host; empty where there is no route or no such name."""
    if towards is None:
        targets = [(family, (address, _DISCARD_PORT)) for family, address in _PUBLIC.items()]
    else:
        try:
            found = socket.getaddrinfo(towards, _DISCARD_PORT, type=socket.SOCK_DGRAM)
        except (OSError, UnicodeError):
            return []
        targets = [(row[0], (str(row[4][0]), _DISCARD_PORT)) for row in found if row[0] in _PUBLIC]
    return [source for family, target in targets if (source := _source(family, target))]


def _source(family: int, target: tuple[str, int]) -> str:
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect(target)  # chooses a route and a source; a datagram socket sends nothing by it
            return str(probe.getsockname()[0])
    except OSError:
        return ""


def interface_addresses() -> list[InterfaceAddress]:
    """All IP addresses of interfaces that are up or whose state is unknown, in the system's order."""
    states = _interface_states()
    return [
        InterfaceAddress(interface, row.address.partition("%")[0], row.netmask)
        for interface, rows in _query(psutil.net_if_addrs, "addresses").items()
        if interface not in states or states[interface].isup
        for row in rows
        if row.family in _PUBLIC
    ]


def _interface_states() -> dict[str, Any]:
    return _query(psutil.net_if_stats, "states and speeds")


def _query(function: Callable[[], dict[str, Any]], what: str) -> dict[str, Any]:
    """Call a psutil function that describes all interfaces. Returns no interfaces if it fails.

    psutil fails as a whole if a sandbox or a single driver rejects one of its system calls.
    """
    try:
        return function()
    except Exception as error:  # not only OSError: psutil also parses /proc/net/dev
        _warn_once(
            f"Cannot read the {what} of the network interfaces ({error!r}). Continuing without them. If "
            "other machines cannot reach this one, set `advertise` in the peer's settings."
        )
        return {}


@functools.lru_cache(maxsize=16)
def _warn_once(text: str) -> None:
    logger.warning("%s", text)


def _network(address: str, netmask: str) -> IpNetwork:
    prefix = int(ipaddress.ip_address(netmask)).bit_count()
    return ipaddress.ip_network((address, prefix), strict=False)


def order_addresses(preferred: Sequence[str], found: Sequence[InterfaceAddress]) -> list[str]:
    """``preferred``, then ``found`` by rank; pure. Preferred ones that lead nowhere else are dropped too."""
    usable = [row for row in found if is_dialable(row.address)]
    usable.sort(key=_rank)  # stable: the system's order within a rank
    ordered = [address for address in preferred if is_dialable(address)]
    return list(dict.fromkeys(ordered + [row.address for row in usable]))


def _rank(row: InterfaceAddress) -> tuple[bool, bool]:
    return row.interface.startswith(INNER), ipaddress.ip_address(row.address).version == 6


def is_dialable(address: str) -> bool:
    """Whether another machine could dial the address at all (zones and host names: no)."""
    try:
        ip = ipaddress.ip_address(address)
    except ValueError:
        return False
    if ip.version == 6 and getattr(ip, "scope_id", None):
        return False
    return not (ip.is_loopback or ip.is_link_local or ip.is_multicast or ip.is_unspecified)


def is_near(address: str) -> bool:
    """Whether an address is one of a private network, or of a network that an interface of ours is in."""
    try:
        ip = ipaddress.ip_address(address)
    except ValueError:
        return False
    return ip.is_private or any(
        ip in _network(row.address, row.netmask) for row in interface_addresses() if row.netmask
    )


class Routes:
    """The kernel's word on the ways from here: by which interface, of which kind, whether behind a router."""

    def __init__(self) -> None:
        self._interfaces: dict[str, tuple[IpNetwork, Route]] = {}  # by the machine's own addresses
        self.refresh()

    def refresh(self) -> bool:
        """Read the interfaces anew; whether anything has changed."""
        before = self._interfaces
        states = _interface_states()
        self._interfaces = {
            row.address: (
                _network(row.address, row.netmask),
                _route_by(row.interface, states.get(row.interface)),
            )
            for row in interface_addresses()
            if row.netmask and is_dialable(row.address)
        }
        return self._interfaces != before

    def to(self, host: str) -> Route:
        """The way to an IP address; where there is none, or ``host`` is a name, nothing is known."""
        try:
            ip = ipaddress.ip_address(host)
        except ValueError:
            return Route()
        source = _source(_FAMILIES[ip.version], (host, _DISCARD_PORT))
        network, route = self._interfaces.get(source, (None, Route()))
        near = network is not None and ip in network and not route.interface.startswith(INNER)
        return replace(route, near=near)


def _route_by(interface: str, stats: Any) -> Route:
    if stats is None:
        return Route(interface, tunnel=interface.startswith(TUNNELS))
    flags = getattr(stats, "flags", "").split(",")
    virtual = stats.speed == VIRTUAL_MBPS
    tunnel = "pointopoint" in flags or interface.startswith(TUNNELS)
    return Route(interface, False, tunnel, stats.mtu, 0.0 if virtual else stats.speed * 1e6)


def tcp_endpoint(address: str, port: int) -> str:
    return f"tcp://[{address}]:{port}" if ":" in address else f"tcp://{address}:{port}"


def as_endpoint(text: str, port: int) -> str:
    """The endpoint that people mean by ``192.168.1.7``, ``host:29650`` or ``[fd00::7]:29650``."""
    rest = text.removeprefix("tcp://")
    try:
        return tcp_endpoint(str(ipaddress.ip_address(rest.strip("[]"))), port)
    except ValueError:
        pass
    host, colon, number = rest.rpartition(":")
    if not colon:
        host = rest
        number = str(port)
    good = number.isascii() and number.isdigit() and 0 < int(number) < 1 << 16
    if not good or not _HOST.fullmatch(host):
        raise ConfigError(
            f"{text!r} is no address of a machine, such as 192.168.1.7:{port} or [fd00::7]:{port}"
        )
    return f"tcp://{host}:{number}"
