"""Find the addresses at which other machines can reach this one.

The host name is not used, because many systems resolve their own name to 127.0.1.1, which other machines
cannot dial. Addresses come from the kernel's route to the other machine and from the interfaces that are up.
"""

from __future__ import annotations

import functools
import ipaddress
import logging
import re
import socket
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, NamedTuple, TypeAlias

import psutil

from frogzmq.errors import ConfigError
from frogzmq.fabric.core.connections.routes import Route

logger = logging.getLogger(__name__)

# Addresses reserved for documentation, used to look up the route to the internet. No packet is sent to them.
_INTERNET_ADDRESSES = {socket.AF_INET: "192.0.2.1", socket.AF_INET6: "2001:db8::1"}
_FAMILIES = {4: socket.AF_INET, 6: socket.AF_INET6}
_DISCARD_PORT = 9
CONTAINER_INTERFACE_PREFIXES = (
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
    "bridge10",  # macOS numbers the bridges of VMs from 100; bridge0 is Thunderbolt networking
    "vmenet",
    "vnic",
    "vEthernet (WSL",  # Windows; another "vEthernet" interface may be a Hyper-V switch with the real uplink
    "vEthernet (Default Switch",
    "vEthernet (nat",
    "vEthernet (Docker",
    "VirtualBox",
    "VMware Network Adapter",
)
"""Name prefixes of interfaces that lead to local containers and VMs, and rarely to another machine."""
TUNNEL_INTERFACE_PREFIXES = (
    "tun",
    "tap",
    "wg",
    "tailscale",
    "zt",
    "nebula",
    "ppp",
    "ipsec",
    "vxlan",
    "gre",
    "sit",
    "utun",  # macOS
    "feth",  # ZeroTier on macOS
    "Tailscale",  # Windows
    "ZeroTier",
    "OpenVPN",
    "WireGuard",
    "Teredo",
)
"""Name prefixes of VPN and tunnel interfaces."""
VIRTUAL_MBPS = 10  # software interfaces report this speed, whatever their real bandwidth is
ENROLLMENT_PORT = 29651  # where machines that are found by name answer to a reusable invitation
DEFAULT_PORT = 29650  # the only port of a peer that other machines must be able to reach
# The bulk port is a second port that receives large chunks from machines on the same LAN. Its number is
# one lower than the main port, because a second peer on the same machine often uses DEFAULT_PORT + 1.
BULK_PORT = DEFAULT_PORT - 1
_HOST = re.compile(r"\[[0-9A-Fa-f:.%\w]+\]|[A-Za-z0-9_.-]+")
IpNetwork: TypeAlias = ipaddress.IPv4Network | ipaddress.IPv6Network


class InterfaceAddress(NamedTuple):
    interface: str
    address: str  # without the IPv6 zone suffix
    netmask: str | None = None


def candidate_addresses(destination: str | None = None) -> list[str]:
    """Return the addresses at which another machine may reach this one, best first, without duplicates.

    The first is the source address for packets to ``destination``, which is an IP address, a host name, or
    None for the internet. IPv4 addresses come next, then IPv6 addresses, and finally the addresses of
    container and VM bridges. Loopback, link-local, multicast and unspecified addresses are excluded, so the
    list may be empty.
    """
    return order_addresses(source_addresses(destination), interface_addresses())


def source_addresses(destination: str | None = None) -> list[str]:
    """Return the source addresses that the kernel would use to reach ``destination`` (None: the internet).

    The list is empty if there is no route or the name does not resolve.
    """
    if destination is None:
        targets = [(family, (address, _DISCARD_PORT)) for family, address in _INTERNET_ADDRESSES.items()]
    else:
        try:
            resolved = socket.getaddrinfo(destination, _DISCARD_PORT, type=socket.SOCK_DGRAM)
        except (OSError, UnicodeError):
            return []
        targets = [
            (row[0], (str(row[4][0]), _DISCARD_PORT)) for row in resolved if row[0] in _INTERNET_ADDRESSES
        ]
    return [source for family, target in targets if (source := _source_address(family, target))]


def _source_address(family: int, target: tuple[str, int]) -> str:
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect(target)  # on a UDP socket this selects a route and source but sends nothing
            return str(probe.getsockname()[0])
    except OSError:
        return ""


def interface_addresses() -> list[InterfaceAddress]:
    """Return the IP addresses of interfaces that are up or whose state is unknown, in the system's order."""
    states = _interface_states()
    return [
        InterfaceAddress(interface, row.address.partition("%")[0], row.netmask)
        for interface, rows in _query(psutil.net_if_addrs, "addresses").items()
        if interface not in states or states[interface].isup
        for row in rows
        if row.family in _INTERNET_ADDRESSES
    ]


def _interface_states() -> dict[str, Any]:
    return _query(psutil.net_if_stats, "states and speeds")


def _query(function: Callable[[], dict[str, Any]], description: str) -> dict[str, Any]:
    """Call a psutil function that describes all interfaces. Returns an empty dict if the call fails.

    psutil fails as a whole if a sandbox or a single driver rejects one of its system calls.
    """
    try:
        return function()
    except Exception as error:  # not only OSError: psutil also parses /proc/net/dev
        _warn_once(
            f"Cannot read the {description} of the network interfaces ({error!r}). Continuing without "
            "them. If other machines cannot reach this one, set `advertise` in the peer's settings."
        )
        return {}


@functools.lru_cache(maxsize=16)
def _warn_once(text: str) -> None:
    logger.warning("%s", text)


def _network(address: str, netmask: str | None) -> IpNetwork:
    if not netmask:  # psutil reports none for IPv6 on Windows
        return ipaddress.ip_network(address)
    prefix = int(ipaddress.ip_address(netmask)).bit_count()
    return ipaddress.ip_network((address, prefix), strict=False)


def order_addresses(preferred: Sequence[str], available: Sequence[InterfaceAddress]) -> list[str]:
    """Return ``preferred`` followed by the sorted ``available`` addresses, omitting all undialable ones."""
    usable = [row for row in available if is_dialable(row.address)]
    usable.sort(key=_sort_key)  # stable, so ties keep the system's order
    ordered = [address for address in preferred if is_dialable(address)]
    return list(dict.fromkeys(ordered + [row.address for row in usable]))


def _sort_key(row: InterfaceAddress) -> tuple[bool, bool]:
    is_ipv6 = ipaddress.ip_address(row.address).version == 6
    return row.interface.startswith(CONTAINER_INTERFACE_PREFIXES), is_ipv6


def is_dialable(address: str) -> bool:
    """Whether another machine could connect to this IP address.

    False for a host name, and for an IPv6 address with a zone suffix such as ``%eth0``.
    """
    try:
        ip = ipaddress.ip_address(address)
    except ValueError:
        return False
    if ip.version == 6 and getattr(ip, "scope_id", None):
        return False
    return not (ip.is_loopback or ip.is_link_local or ip.is_multicast or ip.is_unspecified)


def is_local_network(address: str) -> bool:
    """Whether an address is private or lies in the subnet of one of this machine's interfaces."""
    try:
        ip = ipaddress.ip_address(address)
    except ValueError:
        return False
    return ip.is_private or any(
        ip in _network(row.address, row.netmask) for row in interface_addresses() if row.netmask
    )


class Routes:
    """Looks up how the kernel routes to a host: the interface, its type, and whether a router is between."""

    def __init__(self) -> None:
        self._interfaces: dict[str, tuple[IpNetwork, Route]] = {}  # keyed by local address
        self.refresh()

    def refresh(self) -> bool:
        """Read the interfaces again and return whether anything changed."""
        previous = self._interfaces
        states = _interface_states()
        self._interfaces = {
            row.address: (
                _network(row.address, row.netmask),
                _interface_route(row.interface, states.get(row.interface)),
            )
            for row in interface_addresses()
            if is_dialable(row.address)
        }
        return self._interfaces != previous

    def lookup(self, host: str) -> Route:
        """Return the route to an IP address, or an empty ``Route`` if there is none or ``host`` is a name."""
        try:
            ip = ipaddress.ip_address(host)
        except ValueError:
            return Route()
        source = _source_address(_FAMILIES[ip.version], (host, _DISCARD_PORT))
        network, route = self._interfaces.get(source, (None, Route()))
        is_bridge = route.interface.startswith(CONTAINER_INTERFACE_PREFIXES)
        return replace(route, same_subnet=network is not None and ip in network and not is_bridge)


def _interface_route(interface: str, stats: Any) -> Route:
    """Describe an interface from its psutil ``stats``. ``Routes.lookup`` fills in ``same_subnet`` later."""
    if stats is None:
        return Route(interface, tunnel=interface.startswith(TUNNEL_INTERFACE_PREFIXES))
    flags = getattr(stats, "flags", "").split(",")
    speed = 0.0 if stats.speed == VIRTUAL_MBPS else stats.speed * 1e6
    tunnel = "pointopoint" in flags or interface.startswith(TUNNEL_INTERFACE_PREFIXES)
    return Route(interface, same_subnet=False, tunnel=tunnel, mtu=stats.mtu, speed=speed)


def tcp_endpoint(address: str, port: int) -> str:
    return f"tcp://[{address}]:{port}" if ":" in address else f"tcp://{address}:{port}"


def as_endpoint(text: str, default_port: int) -> str:
    """Convert ``192.168.1.7``, ``host:29650`` or ``[fd00::7]:29650`` to a ``tcp://`` endpoint.

    Raises:
        ConfigError: If ``text`` is not a valid address.
    """
    address = text.removeprefix("tcp://")
    try:
        return tcp_endpoint(str(ipaddress.ip_address(address.strip("[]"))), default_port)
    except ValueError:
        pass
    host, colon, port_text = address.rpartition(":")
    if not colon:
        host = address
        port_text = str(default_port)
    valid_port = re.fullmatch("[0-9]{1,5}", port_text) and 0 < int(port_text) < 1 << 16
    if not valid_port or not _HOST.fullmatch(host):
        raise ConfigError(
            f"{text!r} is not a valid address. Use a form such as "
            f"192.168.1.7:{default_port} or [fd00::7]:{default_port}."
        )
    return f"tcp://{host}:{port_text}"
