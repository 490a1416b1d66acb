"""Relays connections between two machines that cannot dial each other, through a third that both can reach.

To libzmq, a relayed link is a Unix socket in the peer's runtime directory. The byte stream of each connection
to that socket is split into pieces and sent to the relay, which forwards them. The receiving peer writes them
to its own listening port. The two peers therefore have their usual end-to-end encrypted and authenticated
connection, and the relay sees only ciphertext.

A sender keeps at most ``RELAY_WINDOW_BYTES`` bytes in flight per connection, which bounds the relay's memory
use.

Any piece can be lost, because links break and each of the three machines may be suspended or restarted.
Pieces are never retransmitted. Instead, a loss closes the connection at both ends, and libzmq reconnects.
Losses are detected as follows:

* Every piece carries its offset in the stream, so the receiver sees a gap when the next piece arrives.
* Each end sends a heartbeat with its sent and acknowledged byte counts every ``HEARTBEAT_INTERVAL_S``. There
  is thus always a next piece, and lost acknowledgments are repeated.
* A peer that receives a piece for an unknown connection, or cannot forward a piece, replies with ``CLOSE``.
  If an ``OPEN`` or ``CLOSE`` is lost, the next heartbeat therefore closes the connection.
* An end that receives nothing for ``MAX_MISSED_HEARTBEATS`` of its own heartbeats closes the connection. It
  counts heartbeats instead of seconds, so that time during which it was suspended does not count.
"""

from __future__ import annotations

import errno
import logging
import math
import os
import secrets
import select
import socket
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from typing import Any, Protocol

from frogzmq.core.connections.contact import RELAY_SCHEME, address_of, route_type_of
from frogzmq.daemon.transport.sockets import Sockets
from frogzmq.types import PeerId
from frogzmq.wire import limits
from frogzmq.wire.frames import RelayAction, RelayHeader, decode_relay_header, encode_relay_header

log = logging.getLogger("frogzmq.relay")

MAX_STREAMS = 1024
HEARTBEAT_INTERVAL_S = 2.0
MAX_MISSED_HEARTBEATS = 10


class RelayTransport(Protocol):
    """The part of ``Transport`` that the relay uses."""

    attached: dict[str, Any]

    def send_piece(self, peer: str, head: bytes, payload: Any) -> bool:
        """Send a piece in order. Return False if the peer is not attached or its queue is full."""

    def local_port(self) -> tuple[str, int]:
        """Return the (host, port) at which this process can connect to its own encrypted listener."""


@dataclass(slots=True, eq=False)
class RelayedConnection:
    """One connection to ``peer`` through ``relay``. ``outbound`` is True if this peer opened it."""

    sock: socket.socket
    relay: str
    peer: str
    number: int
    outbound: bool
    sent_bytes: int = 0  # bytes sent to the remote end
    acked_bytes: int = 0  # how many of those the remote end has acknowledged
    received_bytes: int = 0  # bytes received from the remote end
    delivered_bytes: int = 0  # how many of those have been written to the local socket
    reported_bytes: int = 0  # how many of the written bytes have been acknowledged to the remote end
    # received, but not yet written to the local socket
    recv_buffer: bytearray = field(default_factory=bytearray)
    remote_closed: bool = False  # The remote end has closed the connection. Only the buffered data remains.
    missed_heartbeats: int = 0  # heartbeats sent since the last piece was received

    @property
    def key(self) -> tuple[str, str, int, bool]:
        return self.relay, self.peer, self.number, self.outbound


class Relay:
    """Manages this peer's ends of relayed connections.

    If ``forwards`` is true, it also forwards pieces between other peers.
    """

    def __init__(self, carrier: RelayTransport, sockets: Sockets, directory: Path, *, forwards: bool) -> None:
        self._transport = carrier
        self._sockets = sockets
        self.directory = directory
        self._forwards = forwards
        self.deadline = math.inf  # This class is a ``PeriodicTask``.
        self._socket_counter = count(1)  # numbers the Unix socket files
        self._stream_counter = count(secrets.randbits(62))
        """Numbers the connections. The random start avoids collisions with those from before a restart."""
        self._listeners: dict[str, tuple[socket.socket, Path]] = {}
        self._streams: dict[tuple[str, str, int, bool], RelayedConnection] = {}
        self.forwarded_bytes = 0  # bytes forwarded for other peers
        # Called with each directly linked peer from which a piece is received or to which one is forwarded.
        self.on_use: Callable[[str], None] = lambda peer: None

    # --------------------------------------------------------------------- links
    def open(self, endpoint: str) -> str:
        """Create a local Unix socket for ``via://RELAY/PEER``, and return its ``ipc://`` address."""
        self.close(endpoint)
        path = self.directory / f"v{next(self._socket_counter)}"
        path.unlink(missing_ok=True)
        listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        listener.bind(os.fspath(path))
        listener.listen(16)
        self._listeners[endpoint] = listener, path
        self._sockets.watch_fd(listener.fileno(), lambda: self._accept_local(endpoint, listener))
        return f"ipc://{path}"

    def close(self, endpoint: str) -> None:
        """Remove the Unix socket for ``endpoint``. libzmq closes the existing connections itself."""
        listener, path = self._listeners.pop(endpoint, (None, None))
        if listener is not None and path is not None:
            self._sockets.watch_fd(listener.fileno(), None)
            listener.close()
            path.unlink(missing_ok=True)

    def _accept_local(self, endpoint: str, listener: socket.socket) -> bool:
        """Accept a connection from libzmq and open a relayed connection to the other peer for it."""
        try:
            sock, _ = listener.accept()
        except OSError as error:
            if error.errno in (errno.EMFILE, errno.ENFILE):  # Otherwise epoll would report it forever.
                self.close(endpoint)
            return False
        relay, _, peer = address_of(endpoint).removeprefix(RELAY_SCHEME).partition("/")
        self._start_stream(
            RelayedConnection(sock, relay, peer, next(self._stream_counter), outbound=True), RelayAction.OPEN
        )
        return True

    def _start_stream(self, stream: RelayedConnection, action: RelayAction | None = None) -> None:
        stream.sock.setblocking(False)
        self._streams[stream.key] = stream
        self.deadline = min(self.deadline, time.monotonic() + HEARTBEAT_INTERVAL_S)
        self._update_watch(stream)
        if action is not None and not self._send_piece(stream, action):
            self._close_stream(stream)

    def _send_piece(self, stream: RelayedConnection, action: RelayAction, data: bytes = b"") -> bool:
        stream.reported_bytes = stream.delivered_bytes
        piece = RelayHeader(
            0, action, stream.outbound, stream.peer, stream.number, stream.sent_bytes, stream.delivered_bytes
        )
        return self._transport.send_piece(stream.relay, encode_relay_header(piece), data)

    def _close_stream(self, stream: RelayedConnection, *, notify: bool = False) -> None:
        if self._streams.pop(stream.key, None) is not None:
            if notify:
                self._send_piece(stream, RelayAction.CLOSE)
            self._sockets.watch_fd(stream.sock.fileno(), None)
            stream.sock.close()

    def run(self, now: float) -> None:
        """Send heartbeats, and close the connections that are silent or have lost their relay."""
        for stream in list(self._streams.values()):
            stream.missed_heartbeats += 1
            if (
                stream.missed_heartbeats > MAX_MISSED_HEARTBEATS
                or stream.relay not in self._transport.attached
            ):
                self._close_stream(stream, notify=True)
            elif not stream.remote_closed:
                self._send_piece(stream, RelayAction.DATA)
                # detects a closed local socket, which is not read while the window is full
                self._pump(stream)
        self.deadline = now + HEARTBEAT_INTERVAL_S if self._streams else math.inf

    # --------------------------------------------------------------- the local end
    def _pump(self, stream: RelayedConnection) -> bool:
        """Move data in both directions between the local socket and the relay, within the window."""
        if stream.key not in self._streams:
            return False
        try:
            self._write(stream)
            window_left = limits.RELAY_WINDOW_BYTES - (stream.sent_bytes - stream.acked_bytes)
            if stream.remote_closed:
                still_open = bool(stream.recv_buffer)
            elif window_left > 0:
                data = stream.sock.recv(min(window_left, limits.RELAY_PAYLOAD_BYTES))
                still_open = bool(data) and self._send_piece(stream, RelayAction.DATA, data)
                stream.sent_bytes += len(data)
            else:
                still_open = bool(stream.sock.recv(1, socket.MSG_PEEK))
        except BlockingIOError:
            still_open = True
        except OSError:
            still_open = False
        if still_open:
            self._update_watch(stream)
        else:
            self._close_stream(stream, notify=not stream.remote_closed)
        return False

    def _update_watch(self, stream: RelayedConnection) -> None:
        """Update the epoll registration: read if the window has space, and write if data is buffered."""
        can_read = (
            stream.sent_bytes - stream.acked_bytes < limits.RELAY_WINDOW_BYTES and not stream.remote_closed
        )
        events = (select.EPOLLIN if can_read else 0) | (select.EPOLLOUT if stream.recv_buffer else 0)
        # Unregister if there are no events. Otherwise epoll would keep reporting a closed local socket.
        ready = (lambda: self._pump(stream)) if events else None
        self._sockets.watch_fd(stream.sock.fileno(), ready, events)

    def _write(self, stream: RelayedConnection) -> None:
        while stream.recv_buffer:
            try:
                size = stream.sock.send(stream.recv_buffer)
            except BlockingIOError:
                break
            del stream.recv_buffer[:size]
            stream.delivered_bytes += size
        if (
            stream.delivered_bytes - stream.reported_bytes >= limits.RELAY_WINDOW_BYTES // 4
            and not stream.remote_closed
        ):
            self._send_piece(stream, RelayAction.DATA)

    # ------------------------------------------------------------------ the network
    def on_piece(self, sender: str, head: bytes, payload: bytes) -> None:
        """Forward or consume a piece from an attached peer. Raises ``WireError`` if it is malformed."""
        piece = decode_relay_header(head, len(payload))
        self.on_use(sender)
        if not piece.forwarded:
            self._forward(sender, piece, payload)
            return
        stream = self._streams.get((sender, piece.peer, piece.stream, not piece.from_opener))
        if stream is not None:
            self._receive(stream, piece, payload)
        elif piece.action == RelayAction.OPEN and piece.from_opener:
            self._accept_remote(sender, piece)
        else:
            self._refuse(sender, piece)

    def _refuse(self, sender: str, piece: RelayHeader, *, forwarded: int = 0) -> None:
        """Reply with ``CLOSE`` to say that the connection does not exist, unless ``piece`` is a ``CLOSE``."""
        if piece.action != RelayAction.CLOSE:
            reply = piece._replace(
                forwarded=forwarded,
                action=RelayAction.CLOSE,
                from_opener=1 - piece.from_opener,
                offset=0,
                acked=0,
            )
            self._transport.send_piece(sender, encode_relay_header(reply), b"")

    def _forward(self, sender: str, piece: RelayHeader, payload: bytes) -> None:
        link = self._transport.attached.get(piece.peer)
        can_forward = self._forwards and link is not None and route_type_of(link.endpoint) != "relayed"
        head = encode_relay_header(piece._replace(forwarded=1, peer=sender))
        if can_forward and self._transport.send_piece(piece.peer, head, payload):
            self.forwarded_bytes += len(payload)
            self.on_use(piece.peer)
        else:
            self._refuse(sender, piece, forwarded=1)

    def _accept_remote(self, relay: str, piece: RelayHeader) -> None:
        """Handle an ``OPEN`` by connecting to this peer's own listener, which checks the client's key."""
        try:
            if len(self._streams) >= MAX_STREAMS:
                raise OSError("too many relayed connections")
            sock = socket.create_connection(self._transport.local_port(), 1.0)  # local, so it does not block
        except OSError as error:
            log.warning("Rejected a relayed connection from %s: %s", piece.peer, error)
            self._refuse(relay, piece)
        else:
            self._start_stream(RelayedConnection(sock, relay, piece.peer, piece.stream, outbound=False))

    def _receive(self, stream: RelayedConnection, piece: RelayHeader, payload: bytes) -> None:
        stream.missed_heartbeats = 0
        if piece.action == RelayAction.CLOSE:
            stream.remote_closed = True
        elif piece.offset != stream.received_bytes or len(stream.recv_buffer) > limits.RELAY_WINDOW_BYTES:
            # Data was lost or the window was exceeded. libzmq will reconnect.
            self._close_stream(stream, notify=True)
            return
        stream.acked_bytes = min(max(stream.acked_bytes, piece.acked), stream.sent_bytes)
        stream.received_bytes += len(payload)
        stream.recv_buffer += payload
        self._pump(stream)

    def on_peer_down(self, relay: PeerId) -> None:
        for stream in [stream for stream in self._streams.values() if stream.relay == relay]:
            self._close_stream(stream)

    def inbound_peers(self) -> set[PeerId]:
        """Return the peers that have an inbound relayed connection to this one."""
        return {PeerId(stream.peer) for stream in self._streams.values() if not stream.outbound}

    def stop(self) -> None:
        for endpoint in list(self._listeners):
            self.close(endpoint)
        for stream in list(self._streams.values()):
            self._close_stream(stream)
