"""Relays connections between two machines that cannot dial each other, through a third that both can reach.

To libzmq, a relayed link is a Unix socket in the peer's runtime directory. The byte stream of each connection
to that socket is split into pieces and sent to the relay, which forwards them. The receiving peer writes them
to its own listening port. The two peers therefore have their usual end-to-end encrypted and authenticated
connection, and the relay sees only ciphertext.

A sender keeps at most ``PIECE_WINDOW`` bytes in flight per connection, which bounds the relay's memory use.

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

from frogzmq.core.connections.contact import VIA, address_of, way_of
from frogzmq.daemon.transport.sockets import Sockets
from frogzmq.types import PeerId
from frogzmq.wire import limits
from frogzmq.wire.frames import RelayAction, RelayPiece, decode_piece, encode_piece

log = logging.getLogger("frogzmq.relay")

MAX_STREAMS = 1024
PULSE_S = 2.0
MAX_SILENT = 10


class Carrier(Protocol):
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
    mine: bool
    sent: int = 0  # bytes sent to the remote end
    acked: int = 0  # how many of those the remote end has acknowledged
    got: int = 0  # bytes received from the remote end
    taken: int = 0  # how many of those have been written to the local socket
    told: int = 0  # how many of the written bytes have been acknowledged to the remote end
    waiting: bytearray = field(default_factory=bytearray)  # received, but not yet written to the local socket
    over: bool = False  # The remote end has closed the connection. Only the buffered data remains.
    silent: int = 0  # heartbeats sent since the last piece was received

    @property
    def key(self) -> tuple[str, str, int, bool]:
        return self.relay, self.peer, self.number, self.mine


class Relay:
    """Manages this peer's ends of relayed connections.

    If ``forwards`` is true, it also forwards pieces between other peers.
    """

    def __init__(self, carrier: Carrier, sockets: Sockets, directory: Path, *, helps: bool) -> None:
        self._carrier = carrier
        self._sockets = sockets
        self.directory = directory
        self._helps = helps
        self.deadline = math.inf  # This class is a ``PeriodicTask``.
        self._names = count(1)  # numbers the Unix socket files
        self._numbers = count(secrets.randbits(62))
        """Numbers the connections. The random start avoids collisions with those from before a restart."""
        self._listeners: dict[str, tuple[socket.socket, Path]] = {}
        self._streams: dict[tuple[str, str, int, bool], RelayedConnection] = {}
        self.passed = 0  # bytes forwarded for other peers
        # Called with each directly linked peer from which a piece is received or to which one is forwarded.
        self.on_use: Callable[[str], None] = lambda peer: None

    # --------------------------------------------------------------------- links
    def open(self, endpoint: str) -> str:
        """Create a local Unix socket for ``via://RELAY/PEER``, and return its ``ipc://`` address."""
        self.close(endpoint)
        path = self.directory / f"v{next(self._names)}"
        path.unlink(missing_ok=True)
        listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        listener.bind(os.fspath(path))
        listener.listen(16)
        self._listeners[endpoint] = listener, path
        self._sockets.watch_fd(listener.fileno(), lambda: self._enter(endpoint, listener))
        return f"ipc://{path}"

    def close(self, endpoint: str) -> None:
        """Remove the Unix socket for ``endpoint``. libzmq closes the existing connections itself."""
        listener, path = self._listeners.pop(endpoint, (None, None))
        if listener is not None and path is not None:
            self._sockets.watch_fd(listener.fileno(), None)
            listener.close()
            path.unlink(missing_ok=True)

    def _enter(self, endpoint: str, listener: socket.socket) -> bool:
        """Accept a connection from libzmq and open a relayed connection to the other peer for it."""
        try:
            sock, _ = listener.accept()
        except OSError as error:
            if error.errno in (errno.EMFILE, errno.ENFILE):  # Otherwise epoll would report it forever.
                self.close(endpoint)
            return False
        relay, _, peer = address_of(endpoint).removeprefix(VIA).partition("/")
        self._begin(RelayedConnection(sock, relay, peer, next(self._numbers), mine=True), RelayAction.OPEN)
        return True

    def _begin(self, stream: RelayedConnection, action: RelayAction | None = None) -> None:
        stream.sock.setblocking(False)
        self._streams[stream.key] = stream
        self.deadline = min(self.deadline, time.monotonic() + PULSE_S)
        self._listen(stream)
        if action is not None and not self._say(stream, action):
            self._end(stream)

    def _say(self, stream: RelayedConnection, action: RelayAction, data: bytes = b"") -> bool:
        stream.told = stream.taken
        piece = RelayPiece(0, action, stream.mine, stream.peer, stream.number, stream.sent, stream.taken)
        return self._carrier.send_piece(stream.relay, encode_piece(piece), data)

    def _end(self, stream: RelayedConnection, *, tell: bool = False) -> None:
        if self._streams.pop(stream.key, None) is not None:
            if tell:
                self._say(stream, RelayAction.CLOSE)
            self._sockets.watch_fd(stream.sock.fileno(), None)
            stream.sock.close()

    def run(self, now: float) -> None:
        """Send heartbeats, and close the connections that are silent or have lost their relay."""
        for stream in list(self._streams.values()):
            stream.silent += 1
            if stream.silent > MAX_SILENT or stream.relay not in self._carrier.attached:
                self._end(stream, tell=True)
            elif not stream.over:
                self._say(stream, RelayAction.DATA)
                # detects a closed local socket, which is not read while the window is full
                self._pump(stream)
        self.deadline = now + PULSE_S if self._streams else math.inf

    # --------------------------------------------------------------- the local end
    def _pump(self, stream: RelayedConnection) -> bool:
        """Move data in both directions between the local socket and the relay, within the window."""
        if stream.key not in self._streams:
            return False
        try:
            self._write(stream)
            window_left = limits.PIECE_WINDOW - (stream.sent - stream.acked)
            if stream.over:
                still_open = bool(stream.waiting)
            elif window_left > 0:
                data = stream.sock.recv(min(window_left, limits.PIECE_BYTES))
                still_open = bool(data) and self._say(stream, RelayAction.DATA, data)
                stream.sent += len(data)
            else:
                still_open = bool(stream.sock.recv(1, socket.MSG_PEEK))
        except BlockingIOError:
            still_open = True
        except OSError:
            still_open = False
        if still_open:
            self._listen(stream)
        else:
            self._end(stream, tell=not stream.over)
        return False

    def _listen(self, stream: RelayedConnection) -> None:
        """Update the epoll registration: read if the window has space, and write if data is buffered."""
        can_read = stream.sent - stream.acked < limits.PIECE_WINDOW and not stream.over
        events = (select.EPOLLIN if can_read else 0) | (select.EPOLLOUT if stream.waiting else 0)
        # Unregister if there are no events. Otherwise epoll would keep reporting a closed local socket.
        ready = (lambda: self._pump(stream)) if events else None
        self._sockets.watch_fd(stream.sock.fileno(), ready, events)

    def _write(self, stream: RelayedConnection) -> None:
        while stream.waiting:
            try:
                size = stream.sock.send(stream.waiting)
            except BlockingIOError:
                break
            del stream.waiting[:size]
            stream.taken += size
        if stream.taken - stream.told >= limits.PIECE_WINDOW // 4 and not stream.over:
            self._say(stream, RelayAction.DATA)

    # ------------------------------------------------------------------ the network
    def arrived(self, sender: str, head: bytes, payload: bytes) -> None:
        """Forward or consume a piece from an attached peer. Raises ``WireError`` if it is malformed."""
        piece = decode_piece(head, len(payload))
        self.on_use(sender)
        if not piece.passed:
            self._pass_on(sender, piece, payload)
            return
        stream = self._streams.get((sender, piece.peer, piece.stream, not piece.opener))
        if stream is not None:
            self._take(stream, piece, payload)
        elif piece.what == RelayAction.OPEN and piece.opener:
            self._invite(sender, piece)
        else:
            self._refuse(sender, piece)

    def _refuse(self, sender: str, piece: RelayPiece, *, passed: int = 0) -> None:
        """Reply with ``CLOSE`` to say that the connection does not exist, unless ``piece`` is a ``CLOSE``."""
        if piece.what != RelayAction.CLOSE:
            reply = piece._replace(
                passed=passed, what=RelayAction.CLOSE, opener=1 - piece.opener, offset=0, taken=0
            )
            self._carrier.send_piece(sender, encode_piece(reply), b"")

    def _pass_on(self, sender: str, piece: RelayPiece, payload: bytes) -> None:
        link = self._carrier.attached.get(piece.peer)
        can_forward = self._helps and link is not None and way_of(link.endpoint) != "relayed"
        head = encode_piece(piece._replace(passed=1, peer=sender))
        if can_forward and self._carrier.send_piece(piece.peer, head, payload):
            self.passed += len(payload)
            self.on_use(piece.peer)
        else:
            self._refuse(sender, piece, passed=1)

    def _invite(self, relay: str, piece: RelayPiece) -> None:
        """Handle an ``OPEN`` by connecting to this peer's own listener, which checks the client's key."""
        try:
            if len(self._streams) >= MAX_STREAMS:
                raise OSError("too many relayed connections")
            sock = socket.create_connection(self._carrier.local_port(), 1.0)  # local, so it does not block
        except OSError as error:
            log.warning("Rejected a relayed connection from %s: %s", piece.peer, error)
            self._refuse(relay, piece)
        else:
            self._begin(RelayedConnection(sock, relay, piece.peer, piece.stream, mine=False))

    def _take(self, stream: RelayedConnection, piece: RelayPiece, payload: bytes) -> None:
        stream.silent = 0
        if piece.what == RelayAction.CLOSE:
            stream.over = True
        elif piece.offset != stream.got or len(stream.waiting) > limits.PIECE_WINDOW:
            self._end(stream, tell=True)  # Data was lost or the window was exceeded. libzmq will reconnect.
            return
        stream.acked = min(max(stream.acked, piece.taken), stream.sent)
        stream.got += len(payload)
        stream.waiting += payload
        self._pump(stream)

    def lost(self, relay: PeerId) -> None:
        for stream in [stream for stream in self._streams.values() if stream.relay == relay]:
            self._end(stream)

    def callers(self) -> set[PeerId]:
        """Return the peers that have an inbound relayed connection to this one."""
        return {PeerId(stream.peer) for stream in self._streams.values() if not stream.mine}

    def stop(self) -> None:
        for endpoint in list(self._listeners):
            self.close(endpoint)
        for stream in list(self._streams.values()):
            self._end(stream)
