"""Links between two machines of which neither can be dialled, through a third that both can reach.

To libzmq such a link is a unix socket in the peer's folder. What its connections write is cut into pieces,
sent to the third machine, passed on, and written to the other peer's own port. So the two have their usual
encrypted connection from end to end, with its keys checked, and the third sees ciphertext.

A sender keeps at most ``PIECE_WINDOW`` bytes of a connection on the way, which bounds what the third holds.

Any piece may be lost: links break, and each of the three machines may sleep or start anew. Nothing is sent
again. A loss is noticed, and ends the connection at both ends, which libzmq then makes anew:

* Every piece says how many bytes went before it, so whoever gets the next one sees a gap.
* Each end says every ``PULSE_S`` how much it has sent and taken, so there is always a next one, and news of
  what was taken is repeated.
* Who hears of a connection that it does not have, or cannot pass a piece on, answers that it is closed. So
  where the word for its beginning or its end was lost, the next pulse ends it.
* Who hears nothing of the other end for ``MAX_SILENT`` pulses of its own gives it up. It counts pulses and
  not seconds: an end that slept has not listened.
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
    """The part of the transport that is used here."""

    attached: dict[str, Any]

    def send_piece(self, peer: str, head: bytes, payload: Any) -> bool:
        """Send to an attached peer, in order; False: it is not attached, or its queue is full."""

    def local_port(self) -> tuple[str, int]:
        """Where our own encrypted listener can be reached from here."""


@dataclass(slots=True, eq=False)
class RelayedConnection:
    """One connection that passes through ``relay`` to ``peer``; ``mine``: we have opened it."""

    sock: socket.socket
    relay: str
    peer: str
    number: int
    mine: bool
    sent: int = 0
    acked: int = 0
    got: int = 0
    taken: int = 0
    told: int = 0
    waiting: bytearray = field(default_factory=bytearray)  # came in, and the local end has not taken it yet
    over: bool = False  # the other end has closed it: what waits is the last
    silent: int = 0  # pulses that we have sent since something came

    @property
    def key(self) -> tuple[str, str, int, bool]:
        return self.relay, self.peer, self.number, self.mine


class Relay:
    """Our ends of relayed connections, and what we pass on for others (unless ``helps`` is off)."""

    def __init__(self, carrier: Carrier, sockets: Sockets, folder: Path, *, helps: bool) -> None:
        self._carrier = carrier
        self._sockets = sockets
        self.directory = folder
        self._helps = helps
        self.deadline = math.inf  # when to call ``run``: this is a ``PeriodicTask``
        self._names = count(1)
        self._numbers = count(secrets.randbits(62))
        """Of sockets in the folder; and of connections, none of which passes for one of an earlier start."""
        self._listeners: dict[str, tuple[socket.socket, Path]] = {}
        self._streams: dict[tuple[str, str, int, bool], RelayedConnection] = {}
        self.passed = 0  # bytes that were passed on for others
        self.on_use: Callable[[str], None] = lambda peer: None  # told where relayed pieces come from or go to

    # --------------------------------------------------------------------- links
    def open(self, endpoint: str) -> str:
        """Make a place to connect to for ``via://RELAY/PEER``; returns it in ZeroMQ's words."""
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
        """The link is not wanted any more; libzmq closes its connections by itself."""
        listener, path = self._listeners.pop(endpoint, (None, None))
        if listener is not None and path is not None:
            self._sockets.watch_fd(listener.fileno(), None)
            listener.close()
            path.unlink(missing_ok=True)

    def _enter(self, endpoint: str, listener: socket.socket) -> bool:
        """libzmq connects: open a connection to the other peer."""
        try:
            sock, _ = listener.accept()
        except OSError as error:
            if error.errno in (errno.EMFILE, errno.ENFILE):  # it would be reported again and again
                self.close(endpoint)
            return False
        relay, _, peer = address_of(endpoint).removeprefix(VIA).partition("/")
        self._begin(RelayedConnection(sock, relay, peer, next(self._numbers), mine=True), RelayAction.OPEN)
        return True

    def _begin(self, stream: RelayedConnection, what: RelayAction | None = None) -> None:
        stream.sock.setblocking(False)
        self._streams[stream.key] = stream
        self.deadline = min(self.deadline, time.monotonic() + PULSE_S)
        self._listen(stream)
        if what is not None and not self._say(stream, what):
            self._end(stream)

    def _say(self, stream: RelayedConnection, what: RelayAction, data: bytes = b"") -> bool:
        stream.told = stream.taken
        piece = RelayPiece(0, what, stream.mine, stream.peer, stream.number, stream.sent, stream.taken)
        return self._carrier.send_piece(stream.relay, encode_piece(piece), data)

    def _end(self, stream: RelayedConnection, *, tell: bool = False) -> None:
        if self._streams.pop(stream.key, None) is not None:
            if tell:
                self._say(stream, RelayAction.CLOSE)
            self._sockets.watch_fd(stream.sock.fileno(), None)
            stream.sock.close()

    def run(self, now: float) -> None:
        """Tell the other ends how far we are, and give up those of which nothing is heard."""
        for stream in list(self._streams.values()):
            stream.silent += 1
            if stream.silent > MAX_SILENT or stream.relay not in self._carrier.attached:
                self._end(stream, tell=True)
            elif not stream.over:
                self._say(stream, RelayAction.DATA)
                self._pump(stream)  # while its window is full nobody watches whether it is closed
        self.deadline = now + PULSE_S if self._streams else math.inf

    # --------------------------------------------------------------- the local end
    def _pump(self, stream: RelayedConnection) -> bool:
        if stream.key not in self._streams:
            return False
        try:
            self._write(stream)
            room = limits.PIECE_WINDOW - (stream.sent - stream.acked)
            if stream.over:
                open_still = bool(stream.waiting)
            elif room > 0:
                data = stream.sock.recv(min(room, limits.PIECE_BYTES))
                open_still = bool(data) and self._say(stream, RelayAction.DATA, data)
                stream.sent += len(data)
            else:
                open_still = bool(stream.sock.recv(1, socket.MSG_PEEK))
        except BlockingIOError:
            open_still = True
        except OSError:
            open_still = False
        if open_still:
            self._listen(stream)
        else:
            self._end(stream, tell=not stream.over)
        return False

    def _listen(self, stream: RelayedConnection) -> None:
        """Wait for what can happen next: a full window is not read, an empty buffer not written."""
        reads = stream.sent - stream.acked < limits.PIECE_WINDOW and not stream.over
        events = (select.EPOLLIN if reads else 0) | (select.EPOLLOUT if stream.waiting else 0)
        # With no events it would still be reported, again and again, once the local end is closed.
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
        """A piece came from an attached peer: pass it on, or take it. ``WireError`` where it is none."""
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
        """Answer that there is no such connection, but for where the other end says that itself."""
        if piece.what != RelayAction.CLOSE:
            back = piece._replace(
                passed=passed, what=RelayAction.CLOSE, opener=1 - piece.opener, offset=0, taken=0
            )
            self._carrier.send_piece(sender, encode_piece(back), b"")

    def _pass_on(self, sender: str, piece: RelayPiece, payload: bytes) -> None:
        link = self._carrier.attached.get(piece.peer)
        good = self._helps and link is not None and way_of(link.endpoint) != "relayed"
        onward = encode_piece(piece._replace(passed=1, peer=sender))
        if good and self._carrier.send_piece(piece.peer, onward, payload):
            self.passed += len(payload)
            self.on_use(piece.peer)
        else:
            self._refuse(sender, piece, passed=1)

    def _invite(self, relay: str, piece: RelayPiece) -> None:
        """Another peer wants a connection to us: give it one to our own listener, which checks its key."""
        try:
            if len(self._streams) >= MAX_STREAMS:
                raise OSError("too many relayed connections")
            sock = socket.create_connection(self._carrier.local_port(), 1.0)  # the kernel answers at once
        except OSError as error:
            log.warning("a relayed connection from %s is refused: %s", piece.peer, error)
            self._refuse(relay, piece)
        else:
            self._begin(RelayedConnection(sock, relay, piece.peer, piece.stream, mine=False))

    def _take(self, stream: RelayedConnection, piece: RelayPiece, payload: bytes) -> None:
        stream.silent = 0
        if piece.what == RelayAction.CLOSE:
            stream.over = True
        elif piece.offset != stream.got or len(stream.waiting) > limits.PIECE_WINDOW:
            self._end(stream, tell=True)  # something was lost on the way: both ends begin anew
            return
        stream.acked = min(max(stream.acked, piece.taken), stream.sent)
        stream.got += len(payload)
        stream.waiting += payload
        self._pump(stream)

    def lost(self, relay: PeerId) -> None:
        for stream in [stream for stream in self._streams.values() if stream.relay == relay]:
            self._end(stream)

    def callers(self) -> set[PeerId]:
        """Peers whose connections to us are relayed."""
        return {PeerId(stream.peer) for stream in self._streams.values() if not stream.mine}

    def stop(self) -> None:
        for endpoint in list(self._listeners):
            self.close(endpoint)
        for stream in list(self._streams.values()):
            self._end(stream)
