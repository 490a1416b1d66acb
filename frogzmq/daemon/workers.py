"""The thread pool that takes slow work off the peer's event loop."""

from __future__ import annotations

import heapq
import threading
from collections import deque
from collections.abc import Callable, Iterable
from itertools import count
from typing import Any, NamedTuple, Protocol

from frogzmq.platform import polling

# Handling one finished task can take the event loop milliseconds, during which all other events wait.
MAX_OUTCOMES_PER_POLL = 16
OFFLOAD_THRESHOLD_BYTES = 1 << 20
"""Work on at most this many operand bytes runs inline. Reducing or hashing them takes less time (0.2 ms) than
the handoff to a worker thread and back."""
# The threshold on machines with at most ``FEW_CORES`` cores. It is higher because the ranks and the event
# loop already keep those cores busy.
FEW_CORES_OFFLOAD_THRESHOLD_BYTES = 8 << 20
FEW_CORES = 2
MAX_THREADS = 8
# Added to the priority of receipt hashing that nothing is waiting for, so that it runs only when the workers
# are idle.
BACKGROUND_PRIORITY = 1 << 62


class Outcome(NamedTuple):
    """The result of a task that ran on a worker."""

    tag: Any  # opaque value that was submitted with the task
    value: Any
    error: BaseException | None  # the exception that the task raised, if any


class Workers(Protocol):
    """Runs slow tasks in the background. The driver collects the outcomes in ``process_outcomes``."""

    # Work on more bytes than this is submitted to the workers. Smaller work runs inline.
    offload_threshold_bytes: int

    def submit(self, priority: int, tag: tuple[Any, Any], task: Callable[[], Any]) -> None: ...
    def finished(self) -> Iterable[Outcome]: ...


class WorkerThreads:
    """A thread pool with a priority queue. ``fd`` becomes readable when ``finished`` has outcomes to return.

    The threads run only numpy and BLAKE3, which both release the GIL. Work for a lower operation number runs
    first, so that later operations do not delay the one that the ranks are waiting for. The queue needs no
    size limit: local work is bounded by the number of operations in flight per group, and received chunks are
    bounded by their senders' flow-control credits.
    """

    def __init__(self, threads: int, offload_threshold_bytes: int = OFFLOAD_THRESHOLD_BYTES) -> None:
        self.offload_threshold_bytes = offload_threshold_bytes
        self._wakeup = polling.create_wakeup()
        self.fd = self._wakeup.fd
        # Heap of (priority, submission number, tag, task).
        self._queue: list[tuple[int, int, Any, Callable[[], Any]]] = []
        self._outcomes: deque[Outcome] = deque()
        self._submission_counter = count()
        self._condition = threading.Condition()
        self._closing = False
        self.submitted = 0
        self.size = threads
        self._threads = [
            threading.Thread(target=self._run, name=f"frogzmq-worker-{i}", daemon=True)
            for i in range(threads)
        ]
        for thread in self._threads:
            thread.start()

    @classmethod
    def for_machine(cls, cores: int, threads: int) -> WorkerThreads:
        """Create a pool for a machine with ``cores`` cores. A nonzero ``threads`` sets the pool size."""
        if threads:
            return cls(threads)
        return cls(
            min(MAX_THREADS, cores),
            OFFLOAD_THRESHOLD_BYTES if cores > FEW_CORES else FEW_CORES_OFFLOAD_THRESHOLD_BYTES,
        )

    @property
    def num_queued(self) -> int:
        return len(self._queue)

    def submit(self, priority: int, tag: Any, task: Callable[[], Any]) -> None:
        """Queue ``task``. Lower ``priority`` values run first, and equal ones run in submission order."""
        self.submitted += 1
        with self._condition:
            heapq.heappush(self._queue, (priority, next(self._submission_counter), tag, task))
            self._condition.notify()

    def post_result(self, tag: Any, value: Any) -> None:
        """Deliver a result from a thread outside the pool to the event loop. Thread-safe."""
        self._outcomes.append(Outcome(tag, value, None))
        self._wakeup.set()

    def finished(self) -> list[Outcome]:
        """Return up to ``MAX_OUTCOMES_PER_POLL`` new outcomes. ``fd`` stays readable if there are more."""
        if not self._wakeup.clear():
            return []
        done = self._outcomes
        if len(done) > MAX_OUTCOMES_PER_POLL:
            self._wakeup.set()
        return [done.popleft() for _ in range(min(len(done), MAX_OUTCOMES_PER_POLL))]

    def close(self, timeout: float = 2.0) -> bool:
        """Drop queued tasks and wait for running ones. Return False if a thread did not exit in time."""
        with self._condition:
            self._closing = True
            self._queue.clear()
            self._condition.notify_all()
        timeout_per_thread = timeout / len(self._threads)
        for thread in self._threads:
            thread.join(timeout_per_thread)
        all_exited = not any(thread.is_alive() for thread in self._threads)
        if all_exited:
            self._wakeup.close()
        return all_exited

    def _run(self) -> None:
        while True:
            with self._condition:
                while not self._queue and not self._closing:
                    self._condition.wait()
                if self._closing:
                    return
                _, _, tag, task = heapq.heappop(self._queue)
            try:
                outcome = Outcome(tag, task(), None)
            except BaseException as error:  # passed to the event loop, which handles it
                outcome = Outcome(tag, None, error)
            self._outcomes.append(outcome)
            self._wakeup.set()
            del task, outcome  # Do not keep a chunk's buffer alive until the next task arrives.
