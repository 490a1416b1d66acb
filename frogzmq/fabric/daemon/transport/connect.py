"""Resolves host names and probes addresses before they are passed to ZeroMQ.

ZeroMQ is poorly suited to both tasks. It resolves names in the I/O thread that carries all traffic, needs a
link's full set of sockets to try an address, retries on its own, and does not report why an attempt failed.
"""

from __future__ import annotations

import errno
import ipaddress
import socket
import threading
import time
from collections.abc import Callable, Sequence
from itertools import chain, zip_longest

from frogzmq.base.platform import polling, tcp
from frogzmq.fabric.addresses import tcp_endpoint
from frogzmq.fabric.core.connections.contact import address_of, host_of
from frogzmq.fabric.core.events import LinkFailure, LinkFault
from frogzmq.fabric.daemon.transport.reactor import Sockets
from frogzmq.fabric.daemon.workers import WorkerThreads

# At this size the set of dead addresses is cleared. They are then dialed without a probe, which only costs
# some extra sockets.
MAX_DEAD_ADDRESSES = 16_384
STAGGER_S = 0.25  # delay before the next address is tried in parallel (Happy Eyeballs, RFC 8305, section 5)
CONNECT_TIMEOUT_S = 10.0  # Maximum wait for any address to answer. The dialer times out before this.
# If an address did not lead to the expected peer last time, the other addresses get this head start.
PREFERRED_HEAD_START_S = 1.0
MAX_CONCURRENT_LOOKUPS = 128  # Each lookup runs in its own thread and can take half a minute.


def connect_failure(code: int) -> LinkFailure:
    """Describe a connection attempt that failed with errno ``code``, or for an unknown reason if it is 0."""
    if code == errno.ECONNREFUSED:
        return LinkFailure(
            "cannot connect: connection refused, nothing is listening on that port", LinkFault.REFUSED
        )
    return LinkFailure(f"cannot connect: {tcp.error_text(code)}" if code else "cannot connect")


def start_connect(endpoint: str) -> socket.socket | LinkFailure:
    """Start a non-blocking connect to ``tcp://address:port``, and return the socket or an immediate failure.

    The socket becomes writable once the attempt has finished. ``tcp.connect_error`` then has the outcome.
    """
    host, _, port = endpoint.removeprefix("tcp://").rpartition(":")
    try:
        sock, code = tcp.start_connect(host.strip("[]"), int(port))
    except (OSError, ValueError) as error:
        return LinkFailure(f"cannot connect: {error}")
    if code in (0, tcp.IN_PROGRESS):
        return sock
    sock.close()
    return connect_failure(code)


class ConnectProbe:
    """Checks whether an address that was dead last time accepts TCP connections again.

    A probe is a single connection attempt that is closed immediately, so redialing known hosts that are
    offline costs almost nothing. At most one probe per endpoint is in flight.
    """

    def __init__(self, sockets: Sockets) -> None:
        self._sockets = sockets
        self._dead: set[str] = set()
        self._in_flight: dict[str, socket.socket] = {}

    def record_result(self, endpoint: str, *, dead: bool) -> None:
        """Record whether the last attempt to connect to ``endpoint`` found no listener."""
        if not dead:
            self._dead.discard(endpoint)
        elif endpoint.startswith("tcp://"):
            if len(self._dead) >= MAX_DEAD_ADDRESSES:
                self._dead.clear()
            self._dead.add(endpoint)

    def is_dead(self, endpoint: str) -> bool:
        return endpoint in self._dead

    def start(self, endpoint: str, address: str, callback: Callable[[LinkFailure | None], None]) -> None:
        """Try to connect to ``address``, the resolved address of ``endpoint``.

        ``callback`` receives the failure, or None if something is listening. There is no timeout:
        the caller must call ``cancel`` when it has waited long enough.
        """
        self.cancel(endpoint)
        sock = start_connect(address)
        if isinstance(sock, LinkFailure):
            callback(sock)
            return
        self._in_flight[endpoint] = sock

        def ready() -> bool:
            if self._in_flight.get(endpoint) is sock:
                code = tcp.connect_error(sock)
                self.cancel(endpoint)
                callback(connect_failure(code) if code else None)
            return False

        self._sockets.watch_fd(sock.fileno(), ready, polling.WRITE)

    def cancel(self, endpoint: str) -> None:
        sock = self._in_flight.pop(endpoint, None)
        if sock is not None:
            self._sockets.watch_fd(sock.fileno(), None)
            sock.close()

    def close(self) -> None:
        for endpoint in list(self._in_flight):
            self.cancel(endpoint)


def host_name(endpoint: str) -> str:
    """Return the host name in ``tcp://name:port``, or "" for an IP address or a non-TCP endpoint."""
    host = host_of(endpoint) if endpoint.startswith("tcp://") else ""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return host
    return ""


def resolve_endpoint(endpoint: str) -> list[str]:
    """Resolve ``endpoint`` to one endpoint per address of its host, alternating between IPv4 and IPv6.

    An endpoint without a host name resolves to itself. Raises ``OSError`` if the name cannot be resolved.
    """
    name = host_name(endpoint)
    if not name:
        return [endpoint]
    port = int(address_of(endpoint).rpartition(":")[2])
    try:
        infos = socket.getaddrinfo(name, port, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        reason = getattr(error, "strerror", None) or error
        raise OSError(f"cannot resolve host name {name!r}: {reason}") from None
    addresses = list(dict.fromkeys(tcp_endpoint(str(info[4][0]), port) for info in infos))
    first_family = [address for address in addresses if ("[" in address) == ("[" in addresses[0])]
    other_family = [address for address in addresses if address not in first_family]
    return [address for address in chain(*zip_longest(first_family, other_family)) if address]


def race_addresses(
    addresses: Sequence[str],
    timeout_s: float = CONNECT_TIMEOUT_S,
    still_needed: Callable[[], bool] = lambda: True,
) -> str | LinkFailure:
    """Race staggered connection attempts to ``addresses``.

    Returns the first address that accepts, or a failure that has the reason for each address. The race is
    abandoned soon after ``still_needed`` returns False.
    """
    failures = dict.fromkeys(addresses, LinkFailure("timed out"))
    untried = list(addresses)
    in_flight = dict[int, tuple[str, socket.socket]]()
    poller = polling.create_poller()
    started_at = next_attempt_at = time.monotonic()
    try:
        while (untried or in_flight) and time.monotonic() < started_at + timeout_s and still_needed():
            if untried and (time.monotonic() >= next_attempt_at or not in_flight):
                address = untried.pop(0)
                next_attempt_at = time.monotonic() + STAGGER_S
                sock = start_connect(address)
                if isinstance(sock, LinkFailure):
                    failures[address] = sock
                else:
                    in_flight[sock.fileno()] = address, sock
                    poller.register(sock.fileno(), polling.WRITE)
            for fd, _ in poller.poll(STAGGER_S / 10):
                poller.unregister(fd)
                address, sock = in_flight.pop(fd)
                with sock:
                    code = tcp.connect_error(sock)
                if not code:
                    return address
                failures[address] = connect_failure(code)
    finally:
        poller.close()
        for _, sock in in_flight.values():
            sock.close()
    reasons = "; ".join(f"{address}: {failure.reason}" for address, failure in failures.items())
    was_refused = any(failure.fault == LinkFault.REFUSED for failure in failures.values())
    return LinkFailure(reasons, LinkFault.REFUSED if was_refused else LinkFault.OTHER)


class Resolver:
    """Resolves host names in background threads, without caching.

    A name may have several addresses of which some are unusable, such as an IPv6 address on a network without
    IPv6, or the address of a router instead of the machine behind it. All are tried with staggered starts,
    and the first that accepts a connection is used. ``is_own`` identifies this peer's own addresses, which
    are used only if there are no others.
    """

    def __init__(self, workers: WorkerThreads, is_own: Callable[[str], bool]) -> None:
        self._workers = workers
        self._is_own = is_own
        # endpoint -> token that identifies its most recent lookup
        self._latest_lookup: dict[str, object] = {}
        # endpoint -> address that did not lead to the peer last time
        self._suspect_addresses: dict[str, str] = {}
        self._num_lookups = 0

    def resolve(self, endpoint: str, callback: Callable[[str | LinkFailure], None]) -> None:
        """Pass the endpoint's address or a failure to ``callback`` in the event loop, unless canceled."""
        if self._num_lookups >= MAX_CONCURRENT_LOOKUPS:
            callback(
                LinkFailure(f"too many host name lookups are in progress (limit: {MAX_CONCURRENT_LOOKUPS})")
            )
            return
        self._num_lookups += 1
        token = self._latest_lookup[endpoint] = object()

        def resolve() -> None:
            try:
                result = self._choose_address(endpoint, lambda: self._latest_lookup.get(endpoint) is token)
            except OSError as error:
                result = LinkFailure(str(error))
            self._workers.call_soon(deliver, result)

        def deliver(result: str | LinkFailure) -> None:
            self._num_lookups -= 1
            if self._latest_lookup.get(endpoint) is token:
                callback(result)

        threading.Thread(target=resolve, name="frogzmq-name", daemon=True).start()

    def cancel(self, endpoint: str) -> None:
        self._latest_lookup.pop(endpoint, None)

    def record_result(self, endpoint: str, address: str, *, reached_peer: bool) -> None:
        """Record whether ``address``, to which ``endpoint`` resolved, led to the expected peer."""
        if reached_peer:
            self._suspect_addresses.pop(address_of(endpoint), None)
        elif host_name(endpoint):
            self._suspect_addresses[address_of(endpoint)] = address

    def _choose_address(self, endpoint: str, still_needed: Callable[[], bool]) -> str | LinkFailure:
        """Resolve ``endpoint`` and return one of its addresses. Runs in a background thread."""
        resolved = resolve_endpoint(endpoint)
        addresses = [address for address in resolved if not self._is_own(address)] or resolved[:1]
        if len(addresses) == 1:
            return addresses[0]  # The only candidate is dialed anyway, so there is no need to probe it.
        preferred = [
            address for address in addresses if address != self._suspect_addresses.get(address_of(endpoint))
        ]
        if len(preferred) < len(addresses):
            answer = race_addresses(preferred, PREFERRED_HEAD_START_S, still_needed)
            if isinstance(answer, str):
                return answer
        return race_addresses(addresses, still_needed=still_needed)
