"""Waiting for descriptors to become readable or writable.

Only sockets, ZeroMQ's descriptors and ``Wakeup`` objects may be polled, because Windows cannot poll pipes.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from frogzmq.base.platform import PORTABLE

if PORTABLE:
    from frogzmq.base.platform.portable import polling as _implementation
else:
    from frogzmq.base.platform.linux import polling as _implementation  # type: ignore[no-redef]

READ: int = _implementation.READ
WRITE: int = _implementation.WRITE


class Poller(Protocol):
    """A level-triggered set of descriptors, for use by one thread. Unregister a descriptor before closing it.

    ``events`` is ``READ``, ``WRITE``, both, or 0.
    """

    def register(self, fd: int, events: int, /) -> None: ...

    def modify(self, fd: int, events: int, /) -> None: ...

    def unregister(self, fd: int, /) -> None: ...

    def poll(self, timeout_s: float, /) -> list[tuple[int, int]]:
        """Return ``(fd, events)`` for each ready descriptor. A negative timeout waits indefinitely.

        ``events`` may have further bits set, which report an error or a closed connection.
        """

    def close(self) -> None: ...


class Wakeup(Protocol):
    """A flag that a ``Poller`` can wait for: ``fd`` is readable while it is set."""

    fd: int

    def set(self) -> None:
        """Set the flag. Safe to call from any thread and from a signal handler."""

    def clear(self) -> bool:
        """Clear the flag, and return whether it was set."""

    def close(self) -> None: ...


create_poller: Callable[[], Poller] = _implementation.Poller
create_wakeup: Callable[[], Wakeup] = _implementation.Wakeup


def wait_for(fd: int, events: int, timeout_s: float) -> bool:
    """Wait up to ``timeout_s`` for one descriptor, and return whether it is ready."""
    return _implementation.wait_for(fd, events, timeout_s)
