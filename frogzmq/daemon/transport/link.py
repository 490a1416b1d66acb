"""One link to another peer: dialled by us (``Link``), or opened by it (``ReturnLink``)."""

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
NOT_ALLOWED = "this machine's key is not allowed there"
INVITATION_OVER = "the invitation was used or has expired"
_FAILURES: dict[int, str] = {
    int(zmq.EVENT_DISCONNECTED): "connection lost",
    int(zmq.EVENT_CONNECT_RETRIED): failure_text(0),
    int(zmq.EVENT_HANDSHAKE_FAILED_AUTH): f"{AUTH_FAILED}: {NOT_ALLOWED}",
    int(zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL): (
        f"{AUTH_FAILED}: no common encryption, it is on at one end and off at the other"
    ),
    int(zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL): (
        f"{AUTH_FAILED}: whoever answers there has not got the key that is expected, or is no peer"
    ),
}
_STATUS_OVER = 500  # class of the status that an ``AllowList`` gives to keys of such invitations
PROBE_S = 0.002  # long enough for a refusal from this machine or its LAN; the loop stands still meanwhile
CHUNKS_HWM = 4_096
WIDER = 2  # so many times the usual number of connections over a long and lossy path

Use: TypeAlias = Callable[[ZmqSocket], None]  # told of a socket before something is sent: ``Sockets.used``
_numbers = itertools.count(1)


@dataclass(frozen=True, slots=True)
class Caller:
    """Who we are on a connection: name of the route and, where it is encrypted, our key pair (Z85)."""

    peer: str
    instance: str
    public: bytes
    secret: bytes


def _why(endpoint: str) -> str:
    """Why a connection cannot be made, which libzmq does not tell; takes ``PROBE_S`` at most."""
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
    """Our own connections to another peer's endpoint.

    A DEALER with a monitor takes control messages; others take chunks, if asked for, while that one is up.

    At the other end each is known by a name, ``peer:instance:number.connection``. The number is the link's,
    as two links that are raced to one peer must not take each other's place there.
    """

    def __init__(
        self,
        context: zmq.Context[ZmqSocket],
        caller: Caller,
        endpoint: str,
        key: str,
        connections: int,
        at: str = "",
    ) -> None:
        self.endpoint = endpoint
        self.key = key
        self.at = at or endpoint
        self.encrypted = bool(key)
        self.host = host_of(self.at)
        self.bulk = ChunkConnections(self.host)
        self.up: bool | None = None
        self.reached = False  # whether anybody was there at the last attempt to connect, welcome or not
        self.peer = self.instance = ""  # who has answered there
        self.on_drop: Use = lambda sock: None  # told of every socket before it is closed
        self.on_shared: Use = lambda sock: None  # told of connections by which the other side sends chunks
        self.shared = self._wide = False
        self.reason = ""  # why it is down
        self.messages_out = self.bytes_out = 0
        self._context = context
        self._caller = caller
        self._connections = connections
        self._name = f"{caller.peer}:{caller.instance}:{next(_numbers)}"
        self._turn = 0
        self._carries = False
        self._sub: ZmqSocket | None = None
        self._sub_at = ""
        # IMMEDIATE: nothing is queued for a connection that is down, so nothing stale arrives later.
        self.control = self._dealer("c", CONTROL_HWM)
        try:
            self.control.setsockopt(zmq.IMMEDIATE, 1)
            self.monitor: ZmqSocket = self.control.get_monitor_socket(_MONITORED)
            self.monitor.setsockopt(zmq.LINGER, 0)
            self.control.connect(self.at)
        except BaseException:
            self.control.close(0)
            raise

    def _socket(self, kind: int, hwm: int, at: str) -> ZmqSocket:
        sock = bounded(self._context.socket(kind), hwm)
        sock.setsockopt(zmq.IPV6, int("[" in at))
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
        """Changes of state since the last call: (up, reason)."""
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
                    reason = f"{AUTH_FAILED}: {INVITATION_OVER}; ask for a new one"
                worse = code != zmq.EVENT_DISCONNECTED and reason != self.reason
                if self.up is not False or worse:
                    self._drop_bulk()
                    self.up = False
                    self.reason = reason
                    changes.append((False, reason))
        return changes

    def open_bulk(self) -> None:
        self._carries = True
        for number in range(len(self.bulk.all), self._connections if self.up else 0):
            try:
                sock = self._dealer(f"b{number}", CHUNKS_HWM)
            except zmq.ZMQError:  # this process has too many open: fewer will do, or the control one
                return
            connection = ChunkConnection(sock)
            sock.setsockopt(zmq.TCP_KEEPALIVE, 1)  # else the time is not set either
            sock.setsockopt(zmq.TCP_KEEPALIVE_IDLE, connection.mark)
            sock.connect(self.at)
            self.bulk.all.append(connection)
            if self.shared:
                self.on_shared(sock)

    def widen(self) -> None:
        """Spread chunks over more connections: on a long path, one that lost a packet lags for long."""
        if not self._wide:
            self._wide = True
            self._connections *= WIDER
            if self.bulk.all:
                self.open_bulk()

    def share(self) -> None:
        """The other side uses this link as its own, now and whenever its connections are opened anew."""
        if not self.shared:
            self.shared = True
            for connection in self.bulk.all:
                self.on_shared(connection.socket)

    def subscribe(self, endpoint: str) -> ZmqSocket | None:
        """Hear the other side's announcements at its ``endpoint`` for them; None: that is so already."""
        if endpoint == self._sub_at:
            return None
        self._drop(self._sub)
        # The host has been found for the link already, whatever its name.
        at = f"{self.at.rpartition(':')[0]}:{endpoint.rpartition(':')[2]}"
        self._sub = self._socket(zmq.SUB, CONTROL_HWM, at)
        self._sub_at = endpoint
        self._sub.setsockopt(zmq.SUBSCRIBE, b"")
        self._sub.connect(at)
        return self._sub

    def send(self, use: Use, head: bytes, payload: Any = None, *, bulk: bool = False) -> None:
        """``bulk``: by one of the connections for chunks, in turn. ``zmq.Again``: the queue is full."""
        sock = self.control
        if bulk and self.bulk.all:
            self._turn = (self._turn + 1) % len(self.bulk.all)
            sock = self.bulk.all[self._turn].socket
        use(sock)
        first(sock, head, zmq.NOBLOCK if payload is None else AND_MORE)
        if payload is not None:
            sock.send(payload, zmq.NOBLOCK, copy=not bulk)

    def _drop(self, sock: ZmqSocket | None) -> None:
        if sock is not None:
            self.on_drop(sock)
            sock.close(0)

    def _drop_bulk(self) -> None:
        # What waits in these queues may point at arena bytes that will be reused: it goes with them.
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
    """The way back to a machine that nobody can dial (behind a router, in a container, under a firewall).

    It dials out. Its connections end at our ROUTER, which can send on each of them by name; ``route`` is that
    of the control one.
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
    """The caller's connections for chunks by which something has come."""
    _turn: int = 0

    def heard(self, route: bytes, frame: zmq.Frame) -> None:
        """Something came on the caller's connection ``route``; one for chunks gets its mark."""
        known = next((each for each in self.bulk.all if each.route == route), None)
        if known is not None and known.rate:
            return  # the kernel tells of it
        name, _, kind = route.rpartition(b".")
        if kind[:1] != b"b" or name != self.route.rpartition(b".")[0]:
            return
        if known is None:
            known = ChunkConnection(self.router, route)
            self.bulk.all.append(known)
        with suppress(OSError, zmq.ZMQError), lent(int(frame.get(zmq.SRCFD))) as sock:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, known.mark)
            self.bulk.host = plain(sock.getpeername()[0])

    def send(self, use: Use, head: bytes, payload: Any = None, *, bulk: bool = False) -> None:
        """See ``Link.send``. Another ``ZMQError`` than ``zmq.Again``: the caller has gone."""
        use(self.router)
        if bulk:
            self._choose()
        else:
            first(self.router, self.route, AND_MORE)
        self.router.send(head, zmq.NOBLOCK if payload is None else AND_MORE)
        if payload is not None:
            self.router.send(payload, zmq.NOBLOCK, copy=not bulk)

    def _choose(self) -> None:
        """Begin a message on the connection whose turn it is; on the control one where there is no such."""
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
