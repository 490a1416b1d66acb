"""Threads for hashing and reducing, and their completion queue.

Only numpy and BLAKE3 run in them (both release the GIL); what to do with an outcome is the loop's
business. Work of a lower op number goes first, so that the op everybody waits for is not held up by
the ones behind it. The queue needs no bound of its own: local work is bounded by the ops in flight
per group, received chunks by the credits given to their senders.
"""

from __future__ import annotations

import heapq
import os
import threading
from collections import deque
from collections.abc import Callable
from itertools import count
from typing import Any, NamedTuple

Task = Callable[[], Any]
AT_ONCE = 16  # what follows from an outcome may take the loop milliseconds, and others wait meanwhile
WORTH_BYTES = 1 << 20
"""Reducing or hashing fewer operand bytes takes less time (0.2 ms) than handing them to a thread and back."""
CROWDED_BYTES, CROWDED_CORES = 8 << 20, 2  # the same where ranks and the loop fill these few cores already
MAX_THREADS = 8


class Outcome(NamedTuple):
    tag: Any  # the submitter's own
    value: Any
    error: BaseException | None  # that the task raised


class WorkerThreads:
    """A pool of ``threads`` threads; ``fd`` becomes readable when ``finished`` has something."""

    def __init__(self, threads: int, worth: int = WORTH_BYTES) -> None:
        self.worth = worth  # work on more bytes of operands is better done here than by the loop
        self.fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._queue: list[tuple[int, int, Any, Task]] = []
        self._done: deque[Outcome] = deque()
        self._number = count()
        self._changed = threading.Condition()
        self._closing = False
        self.submitted, self.size = 0, threads
        self._threads = [
            threading.Thread(target=self._run, name=f"frogzmq-worker-{i}", daemon=True)
            for i in range(threads)
        ]
        for thread in self._threads:
            thread.start()

    @classmethod
    def on(cls, cores: int, wanted: int) -> WorkerThreads:
        """The pool for a machine of so many cores; ``wanted``: threads that its user asks for, 0: as fits."""
        if wanted:
            return cls(wanted)
        return cls(min(MAX_THREADS, cores), WORTH_BYTES if cores > CROWDED_CORES else CROWDED_BYTES)

    @property
    def waiting(self) -> int:
        return len(self._queue)

    def submit(self, priority: int, tag: Any, task: Task) -> None:
        """Queue ``task``; lower ``priority`` first, equal ones in the order of submission."""
        self.submitted += 1
        with self._changed:
            heapq.heappush(self._queue, (priority, next(self._number), tag, task))
            self._changed.notify()

    def hand_in(self, tag: Any, value: Any) -> None:
        """Report what another thread has done; safe in any."""
        self._done.append(Outcome(tag, value, None))
        os.eventfd_write(self.fd, 1)

    def finished(self) -> list[Outcome]:
        """Outcomes since the last call; where there are more than ``AT_ONCE``, the others by the next."""
        try:
            os.eventfd_read(self.fd)
        except BlockingIOError:
            return []
        done = self._done
        if len(done) > AT_ONCE:
            os.eventfd_write(self.fd, 1)
        return [done.popleft() for _ in range(min(len(done), AT_ONCE))]

    def close(self, timeout: float = 2.0) -> bool:
        """Drop queued tasks and wait for running ones; ``False`` if some thread did not end in time."""
        with self._changed:
            self._closing = True
            self._queue.clear()
            self._changed.notify_all()
        share = timeout / len(self._threads)
        for thread in self._threads:
            thread.join(share)
        ended = not any(thread.is_alive() for thread in self._threads)
        if ended:
            os.close(self.fd)
        return ended

    def _run(self) -> None:
        while True:
            with self._changed:
                while not self._queue and not self._closing:
                    self._changed.wait()
                if self._closing:
                    return
                _, _, tag, task = heapq.heappop(self._queue)
            try:
                outcome = Outcome(tag, task(), None)
            except BaseException as error:  # handed to the loop, which decides
                outcome = Outcome(tag, None, error)
            self._done.append(outcome)
            os.eventfd_write(self.fd, 1)
            del task, outcome  # a chunk's bytes must not live until the next task
