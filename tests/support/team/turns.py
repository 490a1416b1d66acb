"""Lets threads take turns, each with a separate state of the global random number generators."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager

from support.running.waiting import DEADLINE_S

from frogzmq.team.data.seeding import GeneratorStates


class Turns:
    """A first-in, first-out lock. The thread that creates it has the first turn.

    Training scripts seed and use the global generators, so two of them cannot run at once in one process.
    """

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._queue = deque([threading.current_thread()])
        self._generators: dict[threading.Thread, GeneratorStates] = {}

    @property
    def is_mine(self) -> bool:
        with self._changed:
            return bool(self._queue) and self._queue[0] is threading.current_thread()

    def reserve(self, thread: threading.Thread) -> None:
        """Queue a thread that has not started, so that threads get their first turns in a known order."""
        with self._changed:
            self._queue.append(thread)

    def take(self) -> None:
        thread = threading.current_thread()
        with self._changed:
            if thread not in self._queue:
                self._queue.append(thread)
            holder = self._queue[0]
            while not self._changed.wait_for(lambda: self._queue[0] is thread, DEADLINE_S):
                if self._queue[0] is holder:
                    self._queue.remove(thread)
                    raise AssertionError(
                        f"{holder.name} is blocked during its turn. Scripts must use hold()."
                    )
                holder = self._queue[0]
        if thread in self._generators:
            self._generators[thread].restore()

    def end(self) -> None:
        if self.is_mine:
            self._generators[threading.current_thread()] = GeneratorStates.capture()
            with self._changed:
                self._queue.popleft()
                self._changed.notify_all()

    @contextmanager
    def taken(self) -> Iterator[None]:
        """Have the turn during the block, whether or not this thread already has it."""
        had_turn = self.is_mine
        if not had_turn:
            self.take()
        try:
            yield
        finally:
            if not had_turn:
                self.end()

    @contextmanager
    def released(self) -> Iterator[None]:
        """Let the other threads run during the block. This has no effect unless it is this thread's turn."""
        had_turn = self.is_mine
        self.end()
        try:
            yield
        finally:
            if had_turn:
                self.take()
