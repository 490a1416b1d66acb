"""The thread pool that takes slow work off the peer's event loop."""

from __future__ import annotations

import heapq
import threading
from collections import deque
from collections.abc import Callable, Iterable
from itertools import count
from typing import Any, NamedTuple, Protocol, TypeVar

from frogzmq.base.platform import polling
from frogzmq.base.types import Role
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.frames import ChunkHeader, split_seq

T = TypeVar("T")

# Handling one finished task can take the event loop milliseconds, during which all other events wait.
MAX_OUTCOMES_PER_POLL = 16
OFFLOAD_THRESHOLD_BYTES = 512 << 10
"""Work on at most this many operand bytes runs inline. Encrypting, hashing or reducing them takes about as
long as the handoff to a worker thread and back."""
# The threshold on machines with at most ``FEW_CORES`` cores. It is higher because the ranks and the event
# loop already keep those cores busy.
FEW_CORES_OFFLOAD_THRESHOLD_BYTES = 8 << 20
FEW_CORES = 2
MAX_THREADS = 8
# Added to the priority of receipt hashing that nothing is waiting for, so that it runs only when the workers
# are idle.
BACKGROUND_PRIORITY = 1 << 62
STORE_PRIORITY = 1 << 40  # after the work of collectives and messages
# In each direction, the limit on chunks that the workers have not finished. Flow control keeps up to eight
# other machines below it.
MAX_PENDING_CHUNK_BYTES = 256 << 20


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
    def defer(self, tag: tuple[Any, Any]) -> None: ...
    def finished(self) -> Iterable[Outcome]: ...


class WorkerThreads:
    """A thread pool with a priority queue. ``fd`` becomes readable when ``finished`` has outcomes to return.

    The tasks spend their time in numpy, BLAKE3, AES-GCM and Zstandard, which release the GIL. Work for a
    lower operation number runs first, so that later operations do not delay the one that the ranks are
    waiting for. The queue itself has no size limit. Reductions are bounded by the number of operations in
    flight per group, and chunks by ``ChunkTasks``.
    """

    def __init__(self, threads: int, offload_threshold_bytes: int = OFFLOAD_THRESHOLD_BYTES) -> None:
        self.offload_threshold_bytes = offload_threshold_bytes
        self._wakeup = polling.create_wakeup()
        self.fd = self._wakeup.fd
        # Heap of (priority, submission number, tag, task).
        self._queue: list[tuple[int, int, Any, Callable[[], Any]]] = []
        self._outcomes: deque[Outcome] = deque()
        self._deferred: deque[Outcome] = deque()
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
        """Create a pool for ``cores`` usable cores. A nonzero ``threads`` sets the pool size."""
        if threads:
            return cls(threads)
        return cls(
            min(MAX_THREADS, cores),
            OFFLOAD_THRESHOLD_BYTES if cores > FEW_CORES else FEW_CORES_OFFLOAD_THRESHOLD_BYTES,
        )

    @property
    def processes_chunks(self) -> bool:
        """Whether large chunks are encrypted and compressed here. If not, the event loop does that."""
        return self.offload_threshold_bytes < limits.CHUNK_BYTES

    @property
    def num_queued(self) -> int:
        return len(self._queue)

    def submit(self, priority: int, tag: Any, task: Callable[[], Any]) -> None:
        """Queue ``task``. Lower ``priority`` values run first, and equal ones run in submission order."""
        self.submitted += 1
        with self._condition:
            heapq.heappush(self._queue, (priority, next(self._submission_counter), tag, task))
            self._condition.notify()

    def call_soon(self, callback: Callable[..., None], *args: Any) -> None:
        """Have the event loop call ``callback(*args)``. Thread-safe."""
        self._outcomes.append(Outcome((lambda *_: callback(*args), None), None, None))
        self._wakeup.set()

    def defer(self, tag: Any) -> None:
        """Report an empty outcome later. Each poll gets one, so that sockets are served in between."""
        self._deferred.append(Outcome(tag, None, None))
        self._wakeup.set()

    def finished(self) -> list[Outcome]:
        """Return up to ``MAX_OUTCOMES_PER_POLL`` new outcomes. ``fd`` stays readable if there are more."""
        if not self._wakeup.clear():
            return []
        done = self._outcomes
        if self._deferred:
            done.append(self._deferred.popleft())
        if self._deferred or len(done) > MAX_OUTCOMES_PER_POLL:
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


class ChunkTasks:
    """Runs the work on chunks in one direction, and bounds the memory of those that wait for a worker.

    At the limit, the event loop does the work itself. It then reads and produces no further chunks until it
    has finished, which is backpressure without a second queue.
    """

    def __init__(self, workers: Workers) -> None:
        self._workers = workers
        self.pending_bytes = 0

    def run(self, header: ChunkHeader, task: Callable[[], T], callback: Callable[[T], None]) -> None:
        """Run ``task``, and then pass its result to ``callback`` in the event loop.

        Both may run before this method returns.
        """
        size = header.size
        if size <= self._workers.offload_threshold_bytes or self.pending_bytes >= MAX_PENDING_CHUNK_BYTES:
            callback(task())
            return

        def attempt() -> T | Exception:
            try:
                return task()
            except Exception as error:
                return error

        def finish(_: ChunkHeader, result: T | Exception) -> None:
            self.pending_bytes -= size
            if isinstance(result, Exception):
                raise result
            callback(result)

        self.pending_bytes += size
        self._workers.submit(_priority_of(header), (finish, header), attempt)


def _priority_of(header: ChunkHeader) -> int:
    if header.role == Role.STORE:
        return STORE_PRIORITY
    return split_seq(header.seq)[1] if header.role == Role.MESSAGE else header.seq
