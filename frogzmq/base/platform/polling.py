"""Waiting for descriptors to become readable or writable.

Only sockets, ZeroMQ's descriptors and ``Wakeup`` objects may be polled, because Windows cannot poll pipes.
"""

from __future__ import annotations

import math
import selectors
import socket
import sys
import time
from contextlib import closing, suppress

from frogzmq.base.platform import PORTABLE

READ = selectors.EVENT_READ
WRITE = selectors.EVENT_WRITE
# On Windows, one call of select() takes at most 512 sockets, and signal handlers do not run while it blocks.
SELECTOR_CAPACITY = 512 if sys.platform == "win32" else sys.maxsize
MAX_BLOCK_S = 0.25 if sys.platform == "win32" else 3600.0
ROTATION_S = 0.002  # With several selectors, this is how long one blocks before the others are checked again.


class Poller:
    """A level-triggered set of descriptors, for use by one thread. Unregister a descriptor before closing it.

    ``events`` is ``READ``, ``WRITE``, both, or 0. The descriptors are spread over as many selectors as they
    need, so that their number is not limited.
    """

    def __init__(self, selector_type: type[selectors.BaseSelector] = selectors.DefaultSelector) -> None:
        self._selector_type = selector_type
        self._selectors = [selector_type()]
        self._selector_of: dict[int, selectors.BaseSelector] = {}  # omits descriptors without events

    def register(self, fd: int, events: int) -> None:
        self.modify(fd, events)

    def modify(self, fd: int, events: int) -> None:
        if not events:
            self.unregister(fd)
        elif fd in self._selector_of:
            self._selector_of[fd].modify(fd, events)
        else:
            if all(len(selector.get_map()) >= SELECTOR_CAPACITY for selector in self._selectors):
                self._selectors.append(self._selector_type())
            selector = next(other for other in self._selectors if len(other.get_map()) < SELECTOR_CAPACITY)
            selector.register(fd, events)
            self._selector_of[fd] = selector

    def unregister(self, fd: int) -> None:
        selector = self._selector_of.pop(fd, None)
        if selector is not None:
            selector.unregister(fd)

    def poll(self, timeout_s: float) -> list[tuple[int, int]]:
        """Return ``(fd, events)`` for each ready descriptor. A negative timeout waits indefinitely.

        After an error or a closed connection, a descriptor is ready for the events that were requested.
        """
        if len(self._selectors) == 1 and self._selector_of and 0 <= timeout_s <= MAX_BLOCK_S:
            return _merge(self._selectors[0].select(timeout_s))  # a shortcut for the peer's event loop
        in_use = [selector for selector in self._selectors if selector.get_map()]
        max_block_s = ROTATION_S if len(in_use) > 1 else MAX_BLOCK_S
        deadline = math.inf if timeout_s < 0 else time.perf_counter() + timeout_s
        while True:
            ready = [event for selector in in_use[1:] for event in selector.select(0)]
            remaining_s = 0.0 if ready else max(deadline - time.perf_counter(), 0.0)
            if in_use:
                ready += in_use[0].select(min(remaining_s, max_block_s))
            else:
                time.sleep(min(remaining_s, max_block_s))  # Windows rejects an empty set of sockets
            if ready or remaining_s <= max_block_s:
                return _merge(ready)

    def close(self) -> None:
        for selector in self._selectors:
            selector.close()


def _merge(ready: list[tuple[selectors.SelectorKey, int]]) -> list[tuple[int, int]]:
    """Return one entry per descriptor. kqueue reports reading and writing separately."""
    events_by_fd: dict[int, int] = {}
    for key, events in ready:
        events_by_fd[key.fd] = events_by_fd.get(key.fd, 0) | events
    return list(events_by_fd.items())


class Wakeup:
    """A flag that a ``Poller`` can wait for: ``fd`` is readable while it is set."""

    def __init__(self) -> None:
        self._reader, self._writer = socket.socketpair()
        self._reader.setblocking(False)
        self._writer.setblocking(False)
        if self._writer.family in (socket.AF_INET, socket.AF_INET6):  # Windows uses TCP for the pair
            self._writer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.fd = self._reader.fileno()

    def set(self) -> None:
        """Set the flag. Safe to call from any thread and from a signal handler."""
        with suppress(OSError):  # A full socket is already readable, and nothing waits for a closed one.
            self._writer.send(b"\0")

    def clear(self) -> bool:
        """Clear the flag, and return whether it was set."""
        try:
            return bool(self._reader.recv(1 << 16))
        except BlockingIOError:
            return False

    def close(self) -> None:
        self._reader.close()
        self._writer.close()


create_poller = Poller
create_wakeup = Wakeup


def wait_for(fd: int, events: int, timeout_s: float) -> bool:
    """Wait up to ``timeout_s`` for one descriptor, and return whether it is ready."""
    # Unlike epoll, poll() works even if the process has run out of descriptors.
    with closing(Poller() if PORTABLE else Poller(selectors.PollSelector)) as poller:
        poller.register(fd, events)
        return bool(poller.poll(timeout_s))
