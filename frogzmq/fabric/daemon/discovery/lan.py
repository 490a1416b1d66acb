"""Finds other machines with multicast DNS (mDNS), and tracks changes to this machine's own addresses.

A peer announces its id and port on every usable interface (RFC 6762, 6763), using only that interface's
address, and listens for other peers. Announcements are not trusted. They only suggest an address to dial, and
the peer that answers there must have the expected key. ``zeroconf`` is imported, and its threads run, only if
there is a known or invited machine to find.
"""

from __future__ import annotations

import logging
import socket
import threading
import time
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

from frogzmq.base.text import list_some
from frogzmq.base.types import PeerId
from frogzmq.fabric.addresses import (
    CONTAINER_INTERFACE_PREFIXES,
    InterfaceAddress,
    Routes,
    interface_addresses,
    is_dialable,
    source_addresses,
    tcp_endpoint,
)
from frogzmq.fabric.core.connections.contact import address_of, host_of
from frogzmq.fabric.core.connections.routes import Route
from frogzmq.fabric.daemon.discovery.known_hosts import KnownHostsSync
from frogzmq.fabric.daemon.driver import Driver
from frogzmq.fabric.daemon.transport.transport import Transport
from frogzmq.fabric.daemon.workers import WorkerThreads
from frogzmq.fabric.wire.messages.base import Identity

log = logging.getLogger(__name__)

SERVICE = "_frogzmq._tcp.local."
MAX_INTERFACES = 8
LOOKUP_TIMEOUT_MS = 1500
ANNOUNCE_CHECK_INTERVAL_S = 1.0  # how often to check whether announcements must start, stop or move
# Log a hint if no peer is discovered for this long while a known host is unreachable.
MULTICAST_HINT_AFTER_S = 15.0
# Polling the interfaces is most of the work of a peer without links, so only `AddressWatcher` does it.
ADDRESS_POLL_INTERVAL_S = 2.0
ROUTE_POLL_INTERVAL_S = 30.0  # for the interfaces' speeds and MTUs, which rarely change without an address
# A function that a zeroconf thread calls with a discovered peer and its endpoints.
DiscoveryCallback = Callable[[PeerId, list[str]], None]


def usable_addresses() -> list[str]:
    """Return one IPv4 address for each interface that is connected to a network with other machines."""
    by_interface: dict[str, str] = {}
    for entry in interface_addresses():
        if (
            ":" not in entry.address
            and is_dialable(entry.address)
            and not entry.interface.startswith(CONTAINER_INTERFACE_PREFIXES)
        ):
            by_interface.setdefault(entry.interface, entry.address)
    return list(by_interface.values())[:MAX_INTERFACES]


def _omit_network_traceback(record: logging.LogRecord) -> bool:
    """Reduce zeroconf's report of a failed send to one line. That is normal when an address is removed."""
    if record.exc_info and isinstance(record.exc_info[1], OSError):
        record.exc_info = None
    return True


class MdnsService:
    """Announces ``peer`` over mDNS and reports other peers until closed. With ``port`` 0, it only listens."""

    def __init__(self, peer: str, port: int, on_found: DiscoveryCallback, addresses: Iterable[str]) -> None:
        self.peer = peer
        self._on_found = on_found
        self._cleanups: list[Callable[[], None]] = []  # run in reverse order
        self._closed = False
        logging.getLogger("zeroconf").addFilter(_omit_network_traceback)
        for address in addresses:
            try:
                self._start_on_interface(address, port)
            except Exception as error:  # One interface without multicast must not disable the others.
                log.info("Cannot use multicast DNS on %s: %s", address, error)

    def _start_on_interface(self, address: str, port: int) -> None:
        from zeroconf import IPVersion, ServiceBrowser, ServiceInfo, Zeroconf

        zeroconf = Zeroconf(interfaces=[address], ip_version=IPVersion.V4Only)
        self._cleanups.append(zeroconf.close)
        if port:
            info = ServiceInfo(
                SERVICE,
                f"{self.peer}.{SERVICE}",
                port,
                addresses=[socket.inet_aton(address)],
                properties={"peer": self.peer},
                server=f"frogzmq-{self.peer}.local.",
            )
            # The same name on two interfaces in one network is not a conflict: both lead to this peer.
            zeroconf.register_service(info, cooperating_responders=True)
        # The browser has its own thread, which Zeroconf.close() does not stop.
        self._cleanups.append(ServiceBrowser(zeroconf, SERVICE, handlers=[self._on_service_changed]).cancel)

    def _on_service_changed(self, zeroconf: Any, service_type: str, name: str, state_change: Any) -> None:
        peer = name.partition(".")[0]
        if self._closed or state_change.name == "Removed" or peer == self.peer or len(peer) != 16:
            return
        info = zeroconf.get_service_info(service_type, name, LOOKUP_TIMEOUT_MS)
        if info is not None and info.port:
            hosts = [host for host in info.parsed_addresses() if is_dialable(host)]
            if hosts:
                self._on_found(PeerId(peer), [tcp_endpoint(host, info.port) for host in hosts])

    def close(self) -> None:
        """Stop all threads. Waits for a running lookup (``LOOKUP_TIMEOUT_MS``); queued ones are skipped."""
        self._closed = True
        while self._cleanups:
            try:
                self._cleanups.pop()()
            except Exception as error:
                log.debug("An error occurred while stopping multicast DNS: %s", error)


def find_on_lan(peer: str, timeout_s: float) -> list[str]:
    """Search the LAN for ``peer`` and return its endpoints, or an empty list on timeout."""
    endpoints: list[str] = []

    def on_found(other: PeerId, other_endpoints: list[str]) -> None:
        if other == peer:
            endpoints.extend(other_endpoints)

    lan = MdnsService("", 0, on_found, usable_addresses())
    try:
        deadline = time.monotonic() + timeout_s
        while not endpoints and time.monotonic() < deadline:
            time.sleep(0.05)
    finally:
        lan.close()
    return list(dict.fromkeys(endpoints))


class LanDiscovery:
    """A ``PeriodicTask`` that announces this peer over mDNS and dials the known hosts that it discovers.

    It is active only while there is a known host or an unused, unexpired invite token.
    """

    def __init__(self, known_hosts: KnownHostsSync, watcher: AddressWatcher, workers: WorkerThreads) -> None:
        self.known_hosts = known_hosts
        self._watcher = watcher
        self.driver = known_hosts.driver
        self._workers = workers
        self.deadline = 0.0
        self._mdns: MdnsService | None = None
        self._addresses: list[str] = []
        self._thread: threading.Thread | None = None
        # When to log that no peer was discovered. Infinity once one was discovered or the hint was logged.
        self._hint_at = float("inf")

    def run(self, now: float) -> None:
        self.deadline = now + ANNOUNCE_CHECK_INTERVAL_S
        allow_list = self.known_hosts.allow_list
        addresses = []
        if self.known_hosts.trusted_hosts() or allow_list.open_invite_keys:
            addresses = self._watcher.lan_addresses
        busy = self._thread is not None and self._thread.is_alive()
        if addresses != self._addresses and not busy:
            self._addresses = addresses
            self._hint_at = now + MULTICAST_HINT_AFTER_S
            self._thread = threading.Thread(target=self._restart, name="frogzmq-lan", daemon=True)
            self._thread.start()
        if now >= self._hint_at and addresses:
            self._hint_at = float("inf")
            peers = self.driver.core.peers
            known = self.known_hosts.trusted_hosts()
            missing = [host.name or host.peer for host in known if not peers.is_up(host.peer)]
            if missing:
                log.info(
                    "No other machine was discovered on this LAN, so multicast may be blocked. These "
                    "machines are dialed only at their saved addresses: %s. To add an address, run "
                    "`frogzmq allow NAME ADDRESS`.",
                    list_some(missing, 10),
                )

    def _restart(self) -> None:
        """Restart mDNS on the current addresses. Runs in a thread, as zeroconf blocks for a second."""
        lan, self._mdns = self._mdns, None
        if lan is not None:
            lan.close()
        if self._addresses:
            me = self.driver.core.me.peer
            port = self.known_hosts.transport.listener.port
            on_found = partial(self._workers.call_soon, self._on_discovered)
            self._mdns = MdnsService(me, port, on_found, self._addresses)

    def _on_discovered(self, peer: PeerId, endpoints: list[str]) -> None:
        self._hint_at = float("inf")
        # A peer that counts as up may have just moved, and it does not repeat its announcement.
        self.known_hosts.try_endpoints(peer, endpoints)

    def close(self) -> None:
        self._addresses = []
        if self._thread is not None:
            self._thread.join(2.0)
        closer = threading.Thread(target=self._restart, daemon=True)
        closer.start()
        closer.join(2.0)


class AddressWatcher:
    """A ``PeriodicTask`` that announces changes to this machine's addresses to other peers and new jobs.

    Addresses change, for example, when a cable is plugged in, the Wi-Fi network changes or a VPN connects.
    """

    def __init__(self, driver: Driver, transport: Transport, build_identity: Callable[[], Identity]) -> None:
        self.driver = driver
        self.transport = transport
        self._build_identity = build_identity
        self._routes = Routes()
        self._last_seen: tuple[list[InterfaceAddress], list[str]] = ([], [])
        self._update_at = 0.0
        self.lan_addresses: list[str] = []  # the current result of `usable_addresses`
        driver.core.peers.set_route_lookup(self._route)
        self.run(driver.clock())
        self.deadline = driver.clock() + 1.0  # A newly configured interface may get its address late.

    def run(self, now: float) -> None:
        self.deadline = now + ADDRESS_POLL_INTERVAL_S
        seen = interface_addresses(), source_addresses()  # the latter changes with the default route
        if seen != self._last_seen or now >= self._update_at:
            self._update(now)
            self._last_seen = seen

    def _update(self, now: float) -> None:
        self._update_at = now + ROUTE_POLL_INTERVAL_S
        self.lan_addresses = usable_addresses()
        port = self.transport.listener.port
        self.transport.own_endpoints = frozenset(
            tcp_endpoint(row.address, port) for row in interface_addresses()
        )
        me = self.driver.core.me
        current = self._build_identity()
        changed = self._routes.refresh()
        if current.endpoints != me.endpoints:
            log.info("This machine's endpoints changed to: %s.", ", ".join(current.endpoints) or "none")
        if current.endpoints != me.endpoints or changed:
            self.driver.execute(self.driver.core.update_identity(current, now))

    def _route(self, endpoint: str) -> Route:
        """Return the kernel's route to ``endpoint``. For a host name, the link's resolved address is used."""
        link = self.transport.links.get(endpoint)
        return self._routes.lookup(host_of(address_of(endpoint)) if link is None else link.lane_set.host)
