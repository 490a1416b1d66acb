"""Lets the jobs of one worker take turns with an entry of a cache."""

from __future__ import annotations

import threading
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager

POLL_INTERVAL_S = 0.05


class KeyLocks:
    """One lock for each key, for the threads of this process. The locks are not reentrant."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._held: set[Hashable] = set()

    @contextmanager
    def hold(self, key: Hashable, on_wait: Callable[[], None] = lambda: None) -> Iterator[None]:
        """Lock ``key``. While another thread has it, ``on_wait`` is called often, and may raise to cancel."""
        while not self._acquire(key):
            on_wait()
        try:
            yield
        finally:
            with self._changed:
                self._held.remove(key)
                self._changed.notify_all()

    def _acquire(self, key: Hashable) -> bool:
        with self._changed:
            is_free = self._changed.wait_for(lambda: key not in self._held, POLL_INTERVAL_S)
            if is_free:
                self._held.add(key)
            return is_free
