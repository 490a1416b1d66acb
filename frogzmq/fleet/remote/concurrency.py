"""Helpers for threads: a lock for each entry of a cache, and calls in the background."""

from __future__ import annotations

import threading
from collections.abc import Callable, Hashable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from typing import TypeVar

T = TypeVar("T")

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


def in_background(work: Callable[[], T]) -> Future[T]:
    """Call ``work`` in a daemon thread. The threads of an executor would delay the exit of the process."""
    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(work())
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=run, name="frogzmq-background", daemon=True).start()
    return future
