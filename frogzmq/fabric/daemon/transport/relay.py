"""Relays connections between two machines that cannot dial each other, through a third that both can reach.

To libzmq, a relayed link is a local socket (see ``relay_listener``). The bytes of each connection to that
socket are split into *relay messages* and sent to the relay, which forwards them. The receiving peer writes
the bytes to its own listening port. The two peers therefore have their usual end-to-end encrypted and
authenticated connection, and the relay sees only ciphertext.

A sender keeps at most ``RELAY_WINDOW_BYTES`` bytes in flight per connection, which bounds the relay's memory
use.

Any relay message can be lost, because links break and each of the three machines may be suspended or
restarted. Messages are never retransmitted. Instead, a loss closes the connection at both ends, and libzmq
reconnects. Losses are detected as follows:

* Every message carries its byte offset, so the receiver sees a gap when the next message arrives.
* Each end sends a heartbeat with its sent and acknowledged byte counts every ``HEARTBEAT_INTERVAL_S``. The
  heartbeat reveals a gap even if no more data follows, and it repeats any acknowledgment that was lost.
* A peer that receives a message for an unknown connection, or cannot forward a message, replies with
  ``CLOSE``. If an ``OPEN`` or ``CLOSE`` is lost, the next heartbeat therefore closes the connection.
* An end closes the connection if it has sent ``MAX_MISSED_HEARTBEATS`` heartbeats without receiving anything.
  It counts heartbeats instead of seconds, so that time during which it was suspended does not count.
"""

from __future__ import annotations

import logging
import math
import secrets
import socket
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from typing import Any, Protocol

from msgspec.structs import replace

from frogzmq.base.platform import polling
from frogzmq.base.types import PeerId
from frogzmq.fabric.core.connections.contact import RELAY_SCHEME, address_of, route_type_of
from frogzmq.fabric.daemon.transport.reactor import Sockets
from frogzmq.fabric.daemon.transport.relay_listener import RelayListener
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.frames import RelayAction, RelayHeader, decode_relay_header, encode_relay_header

log = logging.getLogger(__name__)

MAX_CONNECTIONS = 1024
HEARTBEAT_INTERVAL_S = 2.0
MAX_MISSED_HEARTBEATS = 10


class RelayTransport(Protocol):
    """The part of ``Transport`` that the relay uses."""

    attached: dict[str, Any]  # peer id -> the link that is in use for that peer

    def send_relay_message(self, peer: str, head: bytes, payload: Any) -> bool:
        """Send a relay message in order. Return False if there is no link to ``peer``, or it is full."""

    def local_port(self) -> tuple[str, int]:
        """Return the (host, port) at which this process can connect to its own encrypted listener."""


@dataclass(slots=True, eq=False)
class RelayedConnection:
    """One connection to ``peer`` through ``relay``. ``outbound`` is True if this peer opened it."""

    sock: socket.socket
    relay: str
    peer: str
    number: int  # chosen by the end that opened the connection; sent as ``RelayHeader.stream``
    outbound: bool
    sent_bytes: int = 0  # bytes sent to the remote end
    acked_bytes: int = 0  # how many of those the remote end has acknowledged
    received_bytes: int = 0  # bytes received from the remote end
    delivered_bytes: int = 0  # how many of those have been written to the local socket
    reported_bytes: int = 0  # how many of the written bytes have been acknowledged to the remote end
    # received, but not yet written to the local socket
    recv_buffer: bytearray = field(default_factory=bytearray)
    remote_closed: bool = False  # The remote end has closed the connection. Only the buffered data remains.
    missed_heartbeats: int = 0  # heartbeats sent since the last message was received

    @property
    def key(self) -> tuple[str, str, int, bool]:
        return self.relay, self.peer, self.number, self.outbound


class Relay:
    """Manages this peer's ends of relayed connections.

    If ``forwards`` is true, it also acts as the relay for connections between other peers.
    """

    def __init__(
        self, transport: RelayTransport, sockets: Sockets, directory: Path, *, forwards: bool
    ) -> None:
        self._transport = transport
        self._sockets = sockets
        self.directory = directory
        self._forwards = forwards
        self.deadline = math.inf  # when the event loop next calls ``run`` (see ``loop.PeriodicTask``)
        self._socket_counter = count(1)  # numbers the Unix socket files
        self._connection_counter = count(secrets.randbits(62))
        """Numbers the connections. The random start avoids collisions with those from before a restart."""
        self._listeners: dict[str, RelayListener] = {}
        self._connections: dict[tuple[str, str, int, bool], RelayedConnection] = {}
        self.forwarded_bytes = 0  # bytes forwarded for other peers
        # Reports that a link carries relayed traffic. Called with the id of the peer at its other end.
        self.on_use: Callable[[str], None] = lambda peer: None

    # --------------------------------------------------------------------- links
    def open(self, endpoint: str) -> str:
        """Create a local socket for ``via://RELAY/PEER``, and return its address."""
        self.close(endpoint)
        path = self.directory / f"v{next(self._socket_counter)}"
        listener = RelayListener(self._sockets, path, lambda sock: self._accept_local(endpoint, sock))
        self._listeners[endpoint] = listener
        return listener.address

    def close(self, endpoint: str) -> None:
        """Remove the local socket for ``endpoint``."""
        listener = self._listeners.pop(endpoint, None)
        if listener is not None:
            listener.close()

    def _accept_local(self, endpoint: str, sock: socket.socket) -> None:
        """Open a relayed connection to the other peer for a connection from libzmq."""
        relay, _, peer = address_of(endpoint).removeprefix(RELAY_SCHEME).partition("/")
        self._start_connection(
            RelayedConnection(sock, relay, peer, next(self._connection_counter), outbound=True),
            RelayAction.OPEN,
        )

    def _start_connection(self, conn: RelayedConnection, action: RelayAction | None = None) -> None:
        conn.sock.setblocking(False)
        self._connections[conn.key] = conn
        self.deadline = min(self.deadline, time.monotonic() + HEARTBEAT_INTERVAL_S)
        self._update_watch(conn)
        if action is not None and not self._send_message(conn, action):
            self._close_connection(conn)

    def _send_message(self, conn: RelayedConnection, action: RelayAction, data: bytes = b"") -> bool:
        """Send a relay message that also acknowledges the delivered bytes. Return False if it was dropped."""
        conn.reported_bytes = conn.delivered_bytes
        header = RelayHeader(
            False, action, conn.outbound, conn.peer, conn.number, conn.sent_bytes, conn.delivered_bytes
        )
        return self._transport.send_relay_message(conn.relay, encode_relay_header(header), data)

    def _close_connection(self, conn: RelayedConnection, *, notify: bool = False) -> None:
        if self._connections.pop(conn.key, None) is not None:
            if notify:
                self._send_message(conn, RelayAction.CLOSE)
            self._sockets.watch_fd(conn.sock.fileno(), None)
            conn.sock.close()

    def run(self, now: float) -> None:
        """Send heartbeats, and close the connections that are silent or have lost their relay."""
        for conn in list(self._connections.values()):
            conn.missed_heartbeats += 1
            if conn.missed_heartbeats > MAX_MISSED_HEARTBEATS or conn.relay not in self._transport.attached:
                self._close_connection(conn, notify=True)
            elif not conn.remote_closed:
                self._send_message(conn, RelayAction.DATA)
                # The local socket is not watched while the window is full, so check here whether it closed.
                self._pump(conn)
        self.deadline = now + HEARTBEAT_INTERVAL_S if self._connections else math.inf

    # --------------------------------------------------------------- the local end
    def _pump(self, conn: RelayedConnection) -> bool:
        """Move data in both directions between the local socket and the relay, within the window.

        Always returns False ("no need to call again"), because the poller reports any remaining data.
        """
        if conn.key not in self._connections:
            return False
        try:
            self._write(conn)
            window_left = limits.RELAY_WINDOW_BYTES - (conn.sent_bytes - conn.acked_bytes)
            if conn.remote_closed:
                still_open = bool(conn.recv_buffer)
            elif window_left > 0:
                data = conn.sock.recv(min(window_left, limits.RELAY_PAYLOAD_BYTES))
                still_open = bool(data) and self._send_message(conn, RelayAction.DATA, data)
                conn.sent_bytes += len(data)
            else:
                still_open = bool(conn.sock.recv(1, socket.MSG_PEEK))
        except BlockingIOError:
            still_open = True
        except OSError:
            still_open = False
        if still_open:
            self._update_watch(conn)
        else:
            self._close_connection(conn, notify=not conn.remote_closed)
        return False

    def _update_watch(self, conn: RelayedConnection) -> None:
        """Update the poller registration: read if the window has space, and write if data is buffered."""
        can_read = conn.sent_bytes - conn.acked_bytes < limits.RELAY_WINDOW_BYTES and not conn.remote_closed
        events = (polling.READ if can_read else 0) | (polling.WRITE if conn.recv_buffer else 0)
        # With no events to wait for, unregister. epoll reports a closed socket even if the mask is empty.
        ready = (lambda: self._pump(conn)) if events else None
        self._sockets.watch_fd(conn.sock.fileno(), ready, events)

    def _write(self, conn: RelayedConnection) -> None:
        while conn.recv_buffer:
            try:
                size = conn.sock.send(conn.recv_buffer)
            except BlockingIOError:
                break
            del conn.recv_buffer[:size]
            conn.delivered_bytes += size
        if (
            conn.delivered_bytes - conn.reported_bytes >= limits.RELAY_WINDOW_BYTES // 4
            and not conn.remote_closed
        ):
            self._send_message(conn, RelayAction.DATA)

    # ------------------------------------------------------------------ the network
    def on_relay_message(self, sender: str, head: bytes, payload: bytes) -> None:
        """Forward or consume a relay message from ``sender``. Raises ``WireError`` if it is malformed."""
        header = decode_relay_header(head, len(payload))
        self.on_use(sender)
        if not header.forwarded:
            self._forward(sender, header, payload)
            return
        conn = self._connections.get((sender, header.peer, header.stream, not header.from_opener))
        if conn is not None:
            self._receive(conn, header, payload)
        elif header.action == RelayAction.OPEN and header.from_opener:
            self._accept_remote(sender, header)
        else:
            self._refuse(sender, header)

    def _refuse(self, sender: str, header: RelayHeader, *, forwarded: bool = False) -> None:
        """Reply with ``CLOSE`` to say that the connection does not exist. A ``CLOSE`` gets no reply."""
        if header.action != RelayAction.CLOSE:
            reply = replace(
                header,
                forwarded=forwarded,
                action=RelayAction.CLOSE,
                from_opener=not header.from_opener,
                offset=0,
                acked=0,
            )
            self._transport.send_relay_message(sender, encode_relay_header(reply), b"")

    def _forward(self, sender: str, header: RelayHeader, payload: bytes) -> None:
        link = self._transport.attached.get(header.peer)
        can_forward = self._forwards and link is not None and route_type_of(link.endpoint) != "relayed"
        head = encode_relay_header(replace(header, forwarded=True, peer=sender))
        if can_forward and self._transport.send_relay_message(header.peer, head, payload):
            self.forwarded_bytes += len(payload)
            self.on_use(header.peer)
        else:
            self._refuse(sender, header, forwarded=True)

    def _accept_remote(self, relay: str, header: RelayHeader) -> None:
        """Handle an ``OPEN`` by connecting to this peer's own listener, which checks the client's key."""
        try:
            if len(self._connections) >= MAX_CONNECTIONS:
                raise OSError("too many relayed connections")
            sock = socket.create_connection(self._transport.local_port(), 1.0)  # local, so it does not block
        except OSError as error:
            log.warning("Rejected a relayed connection from %s: %s", header.peer, error)
            self._refuse(relay, header)
        else:
            self._start_connection(RelayedConnection(sock, relay, header.peer, header.stream, outbound=False))

    def _receive(self, conn: RelayedConnection, header: RelayHeader, payload: bytes) -> None:
        conn.missed_heartbeats = 0
        if header.action == RelayAction.CLOSE:
            conn.remote_closed = True
        elif header.offset != conn.received_bytes or len(conn.recv_buffer) > limits.RELAY_WINDOW_BYTES:
            # Data was lost or the window was exceeded. libzmq will reconnect.
            self._close_connection(conn, notify=True)
            return
        conn.acked_bytes = min(max(conn.acked_bytes, header.acked), conn.sent_bytes)
        conn.received_bytes += len(payload)
        conn.recv_buffer += payload
        self._pump(conn)

    def on_peer_down(self, relay: PeerId) -> None:
        for conn in [conn for conn in self._connections.values() if conn.relay == relay]:
            self._close_connection(conn)

    def inbound_peers(self) -> set[PeerId]:
        """Return the peers that have an inbound relayed connection to this one."""
        return {PeerId(conn.peer) for conn in self._connections.values() if not conn.outbound}

    def stop(self) -> None:
        for endpoint in list(self._listeners):
            self.close(endpoint)
        for conn in list(self._connections.values()):
            self._close_connection(conn)
