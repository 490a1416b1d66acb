"""Dispatches the readiness of ZeroMQ sockets and file descriptors to their callbacks."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import zmq

from frogzmq.base.platform import polling
from frogzmq.fabric.core.settings import Counters
from frogzmq.fabric.daemon.transport.settings import ONE_IO_THREAD, IoThreads
from frogzmq.fabric.daemon.transport.sockets import ZmqContext, ZmqSocket, readable, recv_remaining_frames

DRAIN_BUDGET = 64  # maximum number of messages read from one socket before the other sockets are served
MAX_SOCKETS = 16_384


class Sockets:
    """Integrates the sockets of one ZeroMQ context into the event loop, each with a read callback.

    Queues are bounded by high-water marks. A message that does not fit is dropped and counted in
    ``stats.drops``. This happens only if a peer stops reading. Dropped chunks are requested again, and
    failure detection handles a peer that stays unresponsive.

    A socket is *dirty* if it may have unread messages (see ``drain``).
    """

    def __init__(
        self, stats: Counters, poller: polling.Poller, io_threads: IoThreads = ONE_IO_THREAD
    ) -> None:
        self.stats = stats
        self._poller = poller
        self._callbacks: dict[int, Callable[[], bool]] = {}
        self._fds: dict[ZmqSocket, int] = {}
        self._dirty: set[int] = set()
        self._deferred: set[int] = set()
        # the descriptor that the poller last reported, or -1; a hint for ``watch_messages``
        self._last_reported_fd = -1
        self.context: ZmqContext = zmq.Context(io_threads=io_threads.number)
        self.context.setsockopt(zmq.AFFINITY, io_threads.default)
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
        """Mark a socket that rarely receives as dirty. It is read only when the event loop is idle."""
        self._deferred.add(self._fds[socket])
