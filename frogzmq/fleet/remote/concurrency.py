"""Helpers for threads: a lock for each entry of a cache, and calls in the background."""

from __future__ import annotations

import threading
from collections.abc import Callable, Hashable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from typing import TypeVar
from weakref import WeakValueDictionary

from frogzmq.base.background import BackgroundThread

T = TypeVar("T")

POLL_INTERVAL_S = 0.05


class KeyLocks:
    """One lock for each key, for the threads of this process. The locks are not reentrant."""

    def __init__(self) -> None:
        self._guard = threading.Lock()
        self._locks: WeakValueDictionary[Hashable, threading.Lock] = WeakValueDictionary()

    @contextmanager
    def hold(self, key: Hashable, on_wait: Callable[[], None] = lambda: None) -> Iterator[None]:
        """Lock ``key``. While another thread has it, ``on_wait`` is called often, and may raise to cancel."""
        with self._guard:
            lock = self._locks.setdefault(key, threading.Lock())
        while not lock.acquire(timeout=POLL_INTERVAL_S):
            on_wait()
        try:
            yield
        finally:
            lock.release()


def in_background(work: Callable[[], T]) -> Future[T]:
    """Call ``work`` in a daemon thread. The threads of an executor would delay the exit of the process."""
    return BackgroundThread("frogzmq-background").submit(work)
