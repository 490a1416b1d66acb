"""Polling with the ``selectors`` module. See ``frogzmq.platform.polling`` for the interface."""

from __future__ import annotations

import selectors
import socket
import time
from contextlib import suppress

READ = selectors.EVENT_READ
WRITE = selectors.EVENT_WRITE


class Poller:
    def __init__(self) -> None:
        self._selector = selectors.DefaultSelector()

    def register(self, fd: int, events: int) -> None:
        self.modify(fd, events)

    def modify(self, fd: int, events: int) -> None:
        self.unregister(fd)
        if events:
            self._selector.register(fd, events)

    def unregister(self, fd: int) -> None:
        with suppress(KeyError):  # a selector holds only the descriptors that wait for an event
            self._selector.unregister(fd)

    def poll(self, timeout_s: float) -> list[tuple[int, int]]:
        if timeout_s >= 0 and not self._selector.get_map():
            time.sleep(timeout_s)  # Windows rejects an empty set of sockets
            return []
        ready = self._selector.select(None if timeout_s < 0 else timeout_s)
        return [(key.fd, events) for key, events in ready]

    def close(self) -> None:
        self._selector.close()


class Wakeup:
    def __init__(self) -> None:
        self._reader, self._writer = socket.socketpair()
        self._reader.setblocking(False)
        self._writer.setblocking(False)
        if self._writer.family in (
            socket.AF_INET,
            socket.AF_INET6,
        ):  # Windows uses TCP for the pair
            self._writer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.fd = self._reader.fileno()

    def set(self) -> None:
        with suppress(BlockingIOError):  # a full socket is already readable
            self._writer.send(b"\0")

    def clear(self) -> bool:
        try:
            return bool(self._reader.recv(1 << 16))
        except BlockingIOError:
            return False

    def close(self) -> None:
        self._reader.close()
        self._writer.close()


def wait_for(fd: int, events: int, timeout_s: float) -> bool:
    with selectors.DefaultSelector() as selector:
        selector.register(fd, events)
        return bool(selector.select(timeout_s))
