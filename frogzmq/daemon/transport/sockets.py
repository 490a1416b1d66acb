"""ZeroMQ sockets in the event loop: polling, limits, monitors and binding."""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import zmq

from frogzmq.core.settings import Counters
from frogzmq.errors import ConfigError
from frogzmq.platform import polling
from frogzmq.wire import limits

ZmqSocket = zmq.Socket[bytes]
ZmqContext = zmq.Context[ZmqSocket]

# Precomputed, because combining the enums costs as much as sending a frame.
NOBLOCK_MORE = int(zmq.NOBLOCK | zmq.SNDMORE)
_EVENTS = int(zmq.EVENTS)
_READABLE = int(zmq.POLLIN)
DRAIN_BUDGET = 64  # maximum number of messages read from one socket before the other sockets are served
MAX_SOCKETS = 16_384
CONTROL_HWM = 20_000  # high-water mark, in messages, at each end of a connection that does not carry chunks


class Sockets:
    """Integrates the sockets of one ZeroMQ context into the event loop, each with a read callback.

    Queues are bounded by high-water marks. A message that does not fit is dropped and counted in
    ``stats.drops``. This happens only if a peer stops reading. Dropped chunks are requested again, and
    failure detection handles a peer that stays unresponsive.

    A socket is *dirty* if it may have unread messages (see ``drain``).
    """

    def __init__(self, stats: Counters, poller: polling.Poller) -> None:
        self.stats = stats
        self._poller = poller
        self._callbacks: dict[int, Callable[[], bool]] = {}
        self._fds: dict[ZmqSocket, int] = {}
        self._dirty: set[int] = set()
        self._deferred: set[int] = set()
        # the descriptor that the poller last reported, or -1; a hint for ``watch_messages``
        self._last_reported_fd = -1
        self.context: ZmqContext = zmq.Context(io_threads=1)
        socket_limit = self.context.get(zmq.SOCKET_LIMIT)  # lower in builds of libzmq that use select()
        assert isinstance(socket_limit, int)
        self.context.set(zmq.MAX_SOCKETS, min(MAX_SOCKETS, socket_limit))

    def watch(self, socket: ZmqSocket, drain: Callable[[], bool]) -> None:
        """Call ``drain`` whenever ``socket`` may have messages. ``drain`` returns True if any remain."""
        fd = socket.getsockopt(zmq.FD)
        assert isinstance(fd, int)
        self._fds[socket] = fd
        self.watch_fd(fd, drain)
        self._dirty.add(fd)

    def watch_messages(
        self, socket: ZmqSocket, on_message: Callable[[Any, list[zmq.Frame]], None], *, routed: bool = False
    ) -> None:
        """Call ``on_message(first frame, remaining frames)`` for each message received on ``socket``.

        If ``routed`` is true, the socket is a ROUTER and the first frame is the sender's routing id, as
        bytes.
        """

        def drain() -> bool:
            for _ in range(DRAIN_BUDGET):
                # If the poller just reported this socket, a message is almost certainly there, so skip the
                # costly ``readable`` check.
                if self._last_reported_fd == fd:
                    self._last_reported_fd = -1
                elif socket.closed or not readable(socket):  # The previous message may have closed the link.
                    return False
                try:
                    frame: Any = socket.recv(zmq.NOBLOCK, routed)  # ``copy=routed``: a copy is plain bytes
                except zmq.Again:
                    return False
                on_message(frame, recv_remaining_frames(socket) if routed or frame.more else [])
            return True

        self.watch(socket, drain)
        fd = self._fds[socket]

    def unwatch(self, socket: ZmqSocket) -> None:
        """Stop watching ``socket``. Must be called before the socket is closed."""
        fd = self._fds.pop(socket, None)
        if fd is not None:
            self.watch_fd(fd, None)
            self._deferred.discard(fd)

    def watch_fd(self, fd: int, ready: Callable[[], bool] | None, events: int = polling.READ) -> None:
        """Call ``ready`` when a plain file descriptor has one of ``events``. Pass None to stop watching.

        ``ready`` returns True to be called again without waiting for the poller.
        """
        known = fd in self._callbacks
        if ready is None:
            if known:
                del self._callbacks[fd]
                self._dirty.discard(fd)
                self._poller.unregister(fd)
            return
        self._callbacks[fd] = ready
        if known:
            self._poller.modify(fd, events)
        else:
            self._poller.register(fd, events)

    def mark_ready(self, fd: int) -> bool:
        """Record that the poller reported ``fd``. Return False if this object does not watch it."""
        if fd in self._callbacks:
            self._dirty.add(fd)
            self._last_reported_fd = fd
            return True
        return False

    @property
    def has_unread(self) -> bool:
        """Whether messages may be waiting that the poller will not report. If so, ``drain`` first."""
        return bool(self._dirty)

    def drain(self) -> None:
        """Read the messages that have arrived. Some may remain: see ``has_unread``.

        A ZeroMQ descriptor signals new internal commands, not waiting messages, and a send may consume such a
        command. Every socket that was reported or used since the last call must therefore be read until it is
        empty.
        """
        dirty, self._dirty = self._dirty, set()
        fd = -1
        try:
            while dirty:
                fd = dirty.pop()
                drain = self._callbacks.get(fd)
                if drain is not None and drain():
                    self._dirty.add(fd)
        except BaseException:  # The poller may never report the current and remaining sockets again.
            self._dirty |= dirty | {fd}
            raise

    def drain_deferred(self) -> None:
        """Read the sockets that were passed to ``mark_dirty_deferred``."""
        if self._deferred:
            self._dirty |= self._deferred
            self._deferred.clear()
            self.drain()

    def mark_dirty(self, socket: ZmqSocket) -> None:
        """Schedule ``socket`` to be read. Call this before any other use of it, even a use that may fail.

        A send can consume the signal that the poller would have reported (see ``drain``).
        """
        fd = self._fds.get(socket)
        if fd is not None:
            self._dirty.add(fd)

    def publish(self, socket: ZmqSocket, *frames: bytes) -> None:
        """Send on a watched PUB socket without missing new subscriptions. Drops if the queue is full."""
        self.mark_dirty(socket)
        socket.send_multipart(frames, zmq.NOBLOCK)

    def mark_dirty_deferred(self, socket: ZmqSocket) -> None:
        """Like ``mark_dirty``, for a socket that rarely receives. It is read when the event loop is idle."""
        self._deferred.add(self._fds[socket])


def apply_limits(sock: ZmqSocket, hwm: int) -> ZmqSocket:
    """Apply the size limits and timeouts shared by all sockets to other machines, and return the socket."""
    sock.setsockopt(zmq.LINGER, 0)
    sock.setsockopt(zmq.MAXMSGSIZE, limits.FRAME_BYTES)
    sock.setsockopt(zmq.SNDHWM, hwm)
    sock.setsockopt(zmq.RCVHWM, hwm)
    sock.setsockopt(zmq.HANDSHAKE_IVL, 5_000)
    sock.setsockopt(zmq.CONNECT_TIMEOUT, 5_000)
    return sock


_EVENT = struct.Struct("=hi")  # first frame of a socket monitor event: (event code, value)


def monitor_events(monitor: ZmqSocket) -> Iterator[tuple[int, int]]:
    """Yield (event code, value) for each pending event of a socket monitor."""
    while True:
        try:
            frames = monitor.recv_multipart(zmq.NOBLOCK)
        except zmq.Again:
            return
        yield _EVENT.unpack(frames[0])


def readable(socket: ZmqSocket) -> bool:
    """Return whether a message is waiting. This is 4 times faster than catching ``zmq.Again``.

    A following ``recv`` can still fail, because messages are discarded when their connection closes.
    """
    events = socket.get(_EVENTS)
    assert isinstance(events, int)
    return bool(events & _READABLE)


def send_first_frame(socket: ZmqSocket, frame: bytes, flags: int) -> None:
    """Send the first frame of a message. Raises ``zmq.Again`` if the queue is full."""
    try:
        socket.send(frame, flags)
    except zmq.ZMQError:
        socket.getsockopt(zmq.EVENTS)  # makes ZeroMQ register connections established since the last call
        socket.send(frame, flags)


def recv_remaining_frames(socket: ZmqSocket) -> list[zmq.Frame]:
    """Receive the remaining frames of a message.

    Keeps at most one frame more than the protocol allows, and discards the rest of a longer message.
    """
    frames: list[zmq.Frame] = []
    more = True
    while more:
        frame = socket.recv(zmq.NOBLOCK, copy=False)
        more = frame.more
        if len(frames) <= limits.FRAMES:
            frames.append(frame)
    return frames


def bind(socket: ZmqSocket, address: str, setting: str, *ports: int) -> int:
    """Bind to the first free port in ``ports`` (0 means any port) and return its number.

    Raises ``ConfigError``, which names ``setting``, if none of the ports can be bound.
    """
    socket.setsockopt(zmq.IPV6, int(address == "*" or ":" in address))  # "*" is dual-stack if available
    host = f"[{address.strip('[]')}]" if ":" in address else address
    for port in ports:
        try:
            socket.bind(f"tcp://{host}:{port or '*'}")
        except zmq.ZMQError as error:
            failure = f"Cannot listen on {address}:{port}: {error.strerror}"
            continue
        endpoint = socket.getsockopt(zmq.LAST_ENDPOINT)
        assert isinstance(endpoint, bytes)
        return int(endpoint.rstrip(b"\0").rpartition(b":")[2])
    raise ConfigError(
        f"{failure}. Stop the process that uses this port, or choose another port with the setting "
        f"{setting!r} (0 picks a free port)."
    )


@dataclass(frozen=True, slots=True)
class TransportSettings:
    """Listener and link settings. See ``frogzmq.config.PeerConfig`` for details."""

    bind: str = "*"
    port: int | None = 0  # None means the default port, or any free port if that one is in use
    pub_port: int = 0  # port for broadcasts to other peers; 0 means that they use the regular links
    encrypted: bool = True
    lanes: int = 2
    relay: bool = True  # relay connections between machines that cannot dial each other
    aes_chunks: bool = False  # large chunks may use the AES port, encrypted with AES-GCM (see ``AesPort``)
    plaintext_chunks: bool = False  # large chunks may use the AES port in plaintext
    bulk_port: int | None = 0  # port number of the AES port; None has the same meaning as for ``port``
    tcp_mss: int = 0  # maximum payload bytes per TCP packet; 0 means the system default
