"""Where machines are: found by multicast DNS, and this machine's own addresses as they change.

A peer announces its id and port on every usable interface (RFC 6762, 6763), with the address of that
interface alone, and listens for others. What is announced is believed by nobody: it only says where to dial,
and who answers there must have the key. ``zeroconf`` is imported, and its threads run, only where there is
somebody to find.
"""

from __future__ import annotations

import logging
import socket
import threading
import time
from collections.abc import Callable, Iterable
from typing import Any

from frogzmq.addresses import INNER, Routes, interface_addresses, is_dialable, tcp_endpoint
from frogzmq.core.connections.contact import address_of, host_of
from frogzmq.core.connections.routes import Route
from frogzmq.daemon.discovery.known_hosts import KnownHostsSync
from frogzmq.daemon.driver import Driver, WorkerThreads
from frogzmq.daemon.transport.transport import Transport
from frogzmq.types import PeerId
from frogzmq.wire.messages import Identity

log = logging.getLogger("frogzmq.lan")

SERVICE = "_frogzmq._tcp.local."
MAX_INTERFACES = 8
ANSWER_MS = 1500
SEARCH_S = 5.0  # how often it is seen to that the announcements are on the right interfaces
QUIET_S = 15.0  # nobody heard for this long while a known machine is missing: a hint is due
ADDRESSES_S = 10.0  # how often the interfaces are looked at (1 ms: most of what a peer that is alone does)
Found = Callable[[PeerId, list[str]], None]  # told of a peer and its endpoints, in a thread of zeroconf's


def usable_addresses() -> list[str]:
    """One IPv4 address of each interface that leads to a network with other machines."""
    rows: dict[str, str] = {}
    for row in interface_addresses():
        if ":" not in row.address and is_dialable(row.address) and not row.interface.startswith(INNER):
            rows.setdefault(row.interface, row.address)
    return list(rows.values())[:MAX_INTERFACES]


class Lan:
    """Announces one peer (``port`` 0: none) and tells of all others, until closed."""

    def __init__(self, peer: str, port: int, found: Found, addresses: Iterable[str]) -> None:
        self.peer = peer
        self._found = found
        self._cleanups: list[Callable[[], None]] = []  # run in reverse order
        self._closed = False
        for address in addresses:
            try:
                self._begin(address, port)
            except Exception as error:  # one interface without multicast must not cost us the others
                log.info("no announcements on %s: %s", address, error)

    def _begin(self, address: str, port: int) -> None:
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
            # The same name on two interfaces of one network is no conflict: both lead here.
            zeroconf.register_service(info, cooperating_responders=True)
        # The browser has its own thread, which Zeroconf.close() does not stop.
        self._cleanups.append(ServiceBrowser(zeroconf, SERVICE, handlers=[self._changed]).cancel)

    def _changed(self, zeroconf: Any, service_type: str, name: str, state_change: Any) -> None:
        peer = name.partition(".")[0]
        if self._closed or state_change.name == "Removed" or peer == self.peer or len(peer) != 16:
            return
        info = zeroconf.get_service_info(service_type, name, ANSWER_MS)
        if info is not None and info.port:
            hosts = [host for host in info.parsed_addresses() if is_dialable(host)]
            if hosts:
                self._found(PeerId(peer), [tcp_endpoint(host, info.port) for host in hosts])

    def close(self) -> None:
        """Stop all threads. Waits for a running lookup (``ANSWER_MS``); queued ones are skipped."""
        self._closed = True
        while self._cleanups:
            try:
                self._cleanups.pop()()
            except Exception as error:
                log.debug("while closing: %s", error)


def find(peer: str, timeout_s: float) -> list[str]:
    """Look for one peer on the local network; empty where it does not answer in time."""
    endpoints: list[str] = []

    def found(other: PeerId, where: list[str]) -> None:
        if other == peer:
            endpoints.extend(where)

    lan = Lan("", 0, found, usable_addresses())
    try:
        until = time.monotonic() + timeout_s
        while not endpoints and time.monotonic() < until:
            time.sleep(0.05)
    finally:
        lan.close()
    return list(dict.fromkeys(endpoints))


class LanDiscovery:
    """Announces this peer while it knows or invites somebody, and has known ones dialled that are seen."""

    def __init__(self, known_hosts: KnownHostsSync, workers: WorkerThreads) -> None:
        self.known_hosts = known_hosts
        self.driver = known_hosts.driver
        self._workers = workers
        self.deadline = 0.0
        self._lan: Lan | None = None
        self._addresses: list[str] = []
        self._thread: threading.Thread | None = None
        self._since = float("inf")  # when to say that nobody is heard; infinity: somebody was, or it was said

    def run(self, now: float) -> None:
        self.deadline = now + SEARCH_S
        gate = self.known_hosts.gate
        wanted = usable_addresses() if gate.known or gate.invited else []
        busy = self._thread is not None and self._thread.is_alive()
        if wanted != self._addresses and not busy:
            self._addresses = wanted
            self._since = now + QUIET_S
            self._thread = threading.Thread(target=self._restart, name="frogzmq-lan", daemon=True)
            self._thread.start()
        if now >= self._since and wanted:
            self._since = float("inf")
            peers = self.driver.core.peers
            known = self.known_hosts.allowed()
            missing = [host.name or host.peer for host in known if not peers.is_up(host.peer)]
            if missing:
                log.info(
                    "no other machine is heard on this LAN; multicast may be blocked. %s: dialled at listed "
                    "addresses only (`frogzmq allow NAME ADDRESS` adds one)",
                    ", ".join(missing[:10]),
                )

    def _restart(self) -> None:
        """In a thread: the library takes a second to see that a name is free."""
        lan, self._lan = self._lan, None
        if lan is not None:
            lan.close()
        if self._addresses:
            me = self.driver.core.me.peer
            port = self.known_hosts.transport.listener.port
            self._lan = Lan(me, port, self._seen, self._addresses)

    def _seen(self, peer: PeerId, endpoints: list[str]) -> None:
        self._workers.hand_in((self._found, (peer, endpoints)), None)

    def _found(self, found: tuple[PeerId, list[str]], _: None) -> None:
        peer, endpoints = found
        self._since = float("inf")
        if not self.driver.core.peers.is_up(peer):
            self.known_hosts.sighted(peer, endpoints)

    def close(self) -> None:
        self._addresses = []
        if self._thread is not None:
            self._thread.join(2.0)
        last = threading.Thread(target=self._restart, daemon=True)
        last.start()
        last.join(2.0)


class AddressWatcher:
    """Tells the other peers and new jobs where this one is now: after a cable, another Wi-Fi, a tunnel."""

    def __init__(self, driver: Driver, transport: Transport, find: Callable[[], Identity]) -> None:
        self.driver = driver
        self.transport = transport
        self._find = find
        self._routes = Routes()
        driver.core.peers.routes(self._route)
        self.run(driver.clock())
        self.deadline = driver.clock() + 1.0  # an interface that was just set up shows its address late

    def run(self, now: float) -> None:
        self.deadline = now + ADDRESSES_S
        port = self.transport.listener.port
        self.transport.own = frozenset(tcp_endpoint(row.address, port) for row in interface_addresses())
        me = self.driver.core.me
        found = self._find()
        changed = self._routes.refresh()
        if found.endpoints != me.endpoints:
            log.info("this machine is at %s now", ", ".join(found.endpoints) or "no address")
        if found.endpoints != me.endpoints or changed:
            self.driver.carry_out(self.driver.core.moved(found, now))

    def _route(self, endpoint: str) -> Route:
        """The kernel's word on the way to an endpoint; a name counts as the address that it led to."""
        link = self.transport.links.get(endpoint)
        return self._routes.to(host_of(address_of(endpoint)) if link is None else link.bulk.host)
