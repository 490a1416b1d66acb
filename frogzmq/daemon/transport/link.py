"""A link to another peer, over outbound connections (``Link``) or its inbound ones (``ReturnLink``)."""

from __future__ import annotations

import errno
import itertools
import select
import socket
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, TypeAlias

import zmq

from frogzmq.core.connections.contact import host_of
from frogzmq.core.events import AUTH_FAILED
from frogzmq.daemon.bandwidth.scheduler import ChunkConnection, ChunkConnections
from frogzmq.daemon.transport.connect import attempt, failure_text, outcome
from frogzmq.daemon.transport.sockets import (
    AND_MORE,
    CONTROL_HWM,
    ZmqSocket,
    bounded,
    first,
    lent,
    monitored,
    plain,
)

_MONITORED = (
    zmq.EVENT_HANDSHAKE_SUCCEEDED
    | zmq.EVENT_DISCONNECTED
    | zmq.EVENT_CONNECT_RETRIED
    | zmq.EVENT_HANDSHAKE_FAILED_AUTH
    | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
    | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
)
# Other code matches on parts of these reasons: ``cli.doctor``, ``discovery.join`` and ``Transport``.
NOT_ALLOWED = "this machine's key is not allowed there"
INVITATION_OVER = "the invite token was already used or has expired"
_FAILURES: dict[int, str] = {
    int(zmq.EVENT_DISCONNECTED): "connection lost",
    int(zmq.EVENT_CONNECT_RETRIED): failure_text(0),
    int(zmq.EVENT_HANDSHAKE_FAILED_AUTH): f"{AUTH_FAILED}: {NOT_ALLOWED}",
    int(zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL): (
        f"{AUTH_FAILED}: encryption is enabled on one machine and disabled on the other"
    ),
    int(zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL): (
        f"{AUTH_FAILED}: the process at that address has not got the key expected, or is not a frogzmq peer"
    ),
}
_STATUS_OVER = 500  # ZAP status with which ``AllowList`` rejects a used or expired invite token
PROBE_S = 0.002  # Long enough for a refusal from this machine or its LAN. The wait blocks the event loop.
CHUNKS_HWM = 4_096
WIDER = 2  # The number of lanes is multiplied by this on a lossy, high-latency path.

Use: TypeAlias = Callable[[ZmqSocket], None]  # for example ``Sockets.mark_dirty``, called before each send
_numbers = itertools.count(1)


@dataclass(frozen=True, slots=True)
class Caller:
    """This peer's identity on a connection.

    ``peer`` and ``instance`` form the ZeroMQ routing id. ``public`` and ``secret`` are the Z85-encoded key
    pair for encrypted connections.
    """

    peer: str
    instance: str
    public: bytes
    secret: bytes


def _why(endpoint: str) -> str:
    """Find out why connecting to ``endpoint`` fails, which libzmq does not report.

    Makes one TCP connection attempt, and blocks for at most ``PROBE_TIMEOUT_S``.
    """
    if not endpoint.startswith("tcp://"):
        return failure_text(0)
    try:
        probe, code = attempt(endpoint)
        with probe:
            if code == errno.EINPROGRESS:
                select.select([], [probe], [], PROBE_S)
                code = outcome(probe)
    except (OSError, ValueError) as error:
        return f"{failure_text(0)}: {error}"
    return failure_text(code)


class Link:
    """The outbound connections to one endpoint of another peer.

    A monitored DEALER socket carries control messages. After ``open_bulk``, additional DEALER sockets (lanes)
    carry chunks while the control connection is up.

    Each connection has the routing id ``peer:instance:number.connection``, with ``c`` for the control
    connection and ``b0``, ``b1``, ... for the lanes. ``number`` is unique to the link, so that two links that
    race to the same peer do not replace each other in its ROUTER socket.
    """

    def __init__(
        self,
        context: zmq.Context[ZmqSocket],
        credentials: Caller,
        endpoint: str,
        key: str,
        connections: int,
        at: str = "",
    ) -> None:
        self.endpoint = endpoint
        self.key = key
        self.at = at or endpoint  # the resolved address that ZeroMQ connects to
        self.encrypted = bool(key)
        self.host = host_of(self.at)
        self.bulk = ChunkConnections(self.host)
        self.up: bool | None = None  # None until the first connection attempt has finished
        # Whether the last attempt established a TCP connection, even if the handshake then failed.
        self.reached = False
        self.peer = self.instance = ""  # the remote peer and its instance, once it has answered
        self.on_drop: Use = lambda sock: None  # called for each socket before it is closed
        self.on_shared: Use = lambda sock: None  # called for each lane on which the remote peer sends chunks
        self.shared = self._wide = False
        self.reason = ""  # why the link is down
        self.messages_out = self.bytes_out = 0
        self._context = context
        self._caller = credentials
        self._connections = connections
        self._name = f"{credentials.peer}:{credentials.instance}:{next(_numbers)}"
        self._turn = 0
        self._carries = False
        self._sub: ZmqSocket | None = None
        self._sub_at = ""
        # With IMMEDIATE, nothing is queued while the connection is down, so no stale messages arrive later.
        self.control = self._dealer("c", CONTROL_HWM)
        try:
            self.control.setsockopt(zmq.IMMEDIATE, 1)
            self.monitor: ZmqSocket = self.control.get_monitor_socket(_MONITORED)
            self.monitor.setsockopt(zmq.LINGER, 0)
            self.control.connect(self.at)
        except BaseException:
            self.control.close(0)
            raise

    def _socket(self, kind: int, hwm: int, address: str) -> ZmqSocket:
        sock = bounded(self._context.socket(kind), hwm)
        sock.setsockopt(zmq.IPV6, int("[" in address))
        if self.key:
            sock.setsockopt(zmq.CURVE_SERVERKEY, self.key.encode())
            sock.setsockopt(zmq.CURVE_PUBLICKEY, self._caller.public)
            sock.setsockopt(zmq.CURVE_SECRETKEY, self._caller.secret)
        return sock

    def _dealer(self, name: str, hwm: int) -> ZmqSocket:
        sock = self._socket(zmq.DEALER, hwm, self.at)
        sock.setsockopt(zmq.IDENTITY, f"{self._name}.{name}".encode())
        sock.setsockopt(zmq.RECONNECT_IVL, 100)
        sock.setsockopt(zmq.RECONNECT_IVL_MAX, 2_000)
        return sock

    def news(self) -> list[tuple[bool, str]]:
        """Return the state changes since the last call, as (is up, reason if down) pairs."""
        changes: list[tuple[bool, str]] = []
        for code, value in monitored(self.monitor):
            if code != zmq.EVENT_DISCONNECTED:
                self.reached = code != zmq.EVENT_CONNECT_RETRIED
            if code == zmq.EVENT_HANDSHAKE_SUCCEEDED:
                self._drop_bulk()
                self.up = True
                self.reason = ""
                if self._carries:
                    self.open_bulk()
                changes.append((True, ""))
            elif code in _FAILURES:
                reason = _why(self.at) if code == zmq.EVENT_CONNECT_RETRIED else _FAILURES[code]
                if code == zmq.EVENT_HANDSHAKE_FAILED_AUTH and value == _STATUS_OVER:
                    reason = f"{AUTH_FAILED}: {INVITATION_OVER}; create a new one with `frogzmq invite`"
                reason_changed = code != zmq.EVENT_DISCONNECTED and reason != self.reason
                if self.up is not False or reason_changed:
                    self._drop_bulk()
                    self.up = False
                    self.reason = reason
                    changes.append((False, reason))
        return changes

    def open_bulk(self) -> None:
        """Open any missing lanes, now if the link is up and again after every reconnect."""
        self._carries = True
        for number in range(len(self.bulk.all), self._connections if self.up else 0):
            try:
                sock = self._dealer(f"b{number}", CHUNKS_HWM)
            except zmq.ZMQError:  # Too many open sockets. Use fewer lanes, or only the control connection.
                return
            connection = ChunkConnection(sock)
            sock.setsockopt(zmq.TCP_KEEPALIVE, 1)  # Without this, libzmq does not set the idle time.
            sock.setsockopt(zmq.TCP_KEEPALIVE_IDLE, connection.mark)
            sock.connect(self.at)
            self.bulk.all.append(connection)
            if self.shared:
                self.on_shared(sock)

    def widen(self) -> None:
        """Spread chunks over more lanes. On a high-latency path, a lane recovers slowly from packet loss."""
        if not self._wide:
            self._wide = True
            self._connections *= WIDER
            if self.bulk.all:
                self.open_bulk()

    def share(self) -> None:
        """Start receiving on all current and future lanes, because the remote peer sends on this link too."""
        if not self.shared:
            self.shared = True
            for connection in self.bulk.all:
                self.on_shared(connection.socket)

    def subscribe(self, endpoint: str) -> ZmqSocket | None:
        """Subscribe to the remote peer's announcements at ``endpoint``.

        Returns the new SUB socket, or None if the link is already subscribed to that endpoint.
        """
        if endpoint == self._sub_at:
            return None
        self._drop(self._sub)
        # Reuse the link's resolved host and take only the port from ``endpoint``.
        address = f"{self.at.rpartition(':')[0]}:{endpoint.rpartition(':')[2]}"
        self._sub = self._socket(zmq.SUB, CONTROL_HWM, address)
        self._sub_at = endpoint
        self._sub.setsockopt(zmq.SUBSCRIBE, b"")
        self._sub.connect(address)
        return self._sub

    def send(self, before_send: Use, head: bytes, payload: Any = None, *, bulk: bool = False) -> None:
        """Send a message on the control connection, or on the next lane (round-robin) if ``bulk`` is true.

        Raises ``zmq.Again`` if the send queue is full.
        """
        sock = self.control
        if bulk and self.bulk.all:
            self._turn = (self._turn + 1) % len(self.bulk.all)
            sock = self.bulk.all[self._turn].socket
        before_send(sock)
        first(sock, head, zmq.NOBLOCK if payload is None else AND_MORE)
        if payload is not None:
            sock.send(payload, zmq.NOBLOCK, copy=not bulk)

    def _drop(self, sock: ZmqSocket | None) -> None:
        if sock is not None:
            self.on_drop(sock)
            sock.close(0)

    def _drop_bulk(self) -> None:
        # Queued chunks may reference arena memory that will be reused, so they are dropped with the sockets.
        for connection in self.bulk.all:
            self._drop(connection.socket)
        self.bulk.clear()

    def close(self) -> None:
        self._drop_bulk()
        self._drop(self._sub)
        self.control.disable_monitor()
        self._drop(self.monitor)
        self._drop(self.control)


@dataclass(slots=True)
class ReturnLink:
    """A link to a peer that cannot be dialed, for example behind NAT or a firewall, or in a container.

    That peer dials this one. Its connections end at our ROUTER socket, which can send on each of them by
    routing id. ``route`` is the routing id of the control connection.
    """

    endpoint: str
    peer: str
    instance: str
    router: ZmqSocket
    route: bytes
    connections: int
    encrypted: bool
    up: bool = True
    messages_out: int = 0
    bytes_out: int = 0
    bulk: ChunkConnections = field(default_factory=lambda: ChunkConnections(""))
    """The peer's lanes on which at least one message has been received."""
    _turn: int = 0

    def heard(self, route: bytes, frame: zmq.Frame) -> None:
        """Record that ``frame`` arrived on ``route``. If that is a lane, tag it for the uplink meter."""
        lane = next((candidate for candidate in self.bulk.all if candidate.route == route), None)
        if lane is not None and lane.rate:
            return  # The lane is already tagged, because the kernel reports statistics for it.
        name, _, kind = route.rpartition(b".")
        if kind[:1] != b"b" or name != self.route.rpartition(b".")[0]:
            return
        if lane is None:
            lane = ChunkConnection(self.router, route)
            self.bulk.all.append(lane)
        with suppress(OSError, zmq.ZMQError), lent(int(frame.get(zmq.SRCFD))) as sock:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, lane.mark)
            self.bulk.host = plain(sock.getpeername()[0])

    def send(self, before_send: Use, head: bytes, payload: Any = None, *, bulk: bool = False) -> None:
        """See ``Link.send``. A ``ZMQError`` other than ``zmq.Again`` means the peer has disconnected."""
        before_send(self.router)
        if bulk:
            self._choose()
        else:
            first(self.router, self.route, AND_MORE)
        self.router.send(head, zmq.NOBLOCK if payload is None else AND_MORE)
        if payload is not None:
            self.router.send(payload, zmq.NOBLOCK, copy=not bulk)

    def _choose(self) -> None:
        """Send the routing frame for the next lane, or for the control connection if that lane is missing."""
        self._turn = (self._turn + 1) % self.connections
        try:
            first(self.router, self.route.rpartition(b".")[0] + f".b{self._turn}".encode(), AND_MORE)
        except zmq.Again:
            raise
        except zmq.ZMQError:
            first(self.router, self.route, AND_MORE)

    def close(self) -> None:
        self.bulk.clear()
        self.bulk.host = ""
