"""The peer's event loop: one thread that waits on one epoll instance.

ZeroMQ's own poller queries the state of every socket on every call (about 4 us per socket). This loop instead
watches their file descriptors together with those of the local ranks, and queries only the sockets that epoll
reported or that were used.
"""

from __future__ import annotations

import logging
import math
import os
import select
from collections.abc import Sequence
from pathlib import Path
from typing import Protocol

from frogzmq.core.events import Tick
from frogzmq.daemon.ranks.server import RankServer
from frogzmq.daemon.transport.sockets import give_back
from frogzmq.daemon.transport.transport import PeerNetwork

log = logging.getLogger("frogzmq.peer")

EPHEMERAL_GRACE_S = 1.0  # An ephemeral peer exits this long after its last rank has disconnected.
EPHEMERAL_FIRST_S = 10.0  # An ephemeral peer exits this long after startup if no rank has connected.
REST_AFTER_S = 5.0  # After this long without groups, the peer frees the memory that it cached for reuse.
TASK_REST_S = 5.0  # A periodic task that raised an exception is retried after this long.
# The peer exits if more than this many internal errors within the window belong to no group, job or process.
FAULTS = 20
FAULTS_S = 1.0
COUNT_S = 0.25  # how often the bytes sent to each peer are counted; this never wakes the loop
# Periodic tasks may run this late, so that they can share a wakeup with another event. A wakeup costs more
# than most tasks do.
TASK_SLACK_S = 0.5
FLUSH_S = 0.5  # how long a stopping peer tries to send its final messages to the local ranks
LULL_S = 0.004
"""While operations are running, housekeeping is deferred until no event has arrived for this long, but for at
most twice this time. Microseconds matter for small operations, and the next message often arrives soon."""


class PeriodicTask(Protocol):
    """A short task that the event loop runs between events once ``deadline`` (driver clock) has passed.

    ``run`` must set the next ``deadline``.
    """

    deadline: float

    def run(self, now: float) -> None: ...


class Loop:
    """Runs a driver until ``stop`` is called.

    ``stop_reason`` is empty until then. ``failed`` is True if the loop stopped because of an error.
    """

    def __init__(
        self,
        network: PeerNetwork,
        ranks: RankServer,
        epoll: select.epoll,
        tasks: Sequence[PeriodicTask],
        key_file: Path,
    ) -> None:
        self.network = network
        self.ranks = ranks
        self.driver = network.driver
        self.clock = self.driver.clock
        self.why = ""
        self.failed = False
        self._epoll = epoll
        self._key_file = key_file
        self._wake = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        epoll.register(self._wake, select.EPOLLIN)
        epoll.register(network.workers.fd, select.EPOLLIN)
        self._end_at = self.clock() + EPHEMERAL_FIRST_S if ranks.ephemeral else math.inf
        self._ranks_seen = 0
        # Starts as True so that the memory used during startup is trimmed too.
        self._worked = True
        self._rest_at = math.inf
        self._faults: list[float] = []
        self._tasks = [*tasks, ranks]
        self._count_at = self._task_at = 0.0

    def stop(self, reason: str, *, failed: bool = False) -> None:
        """Ask the loop to stop. Safe to call from signal handlers and other threads."""
        if not self.why:
            self.why = reason
            self.failed = failed
            self.ranks.closing = True
            self.ranks.failure = reason if failed else ""
            os.eventfd_write(self._wake, 1)

    def run(self) -> None:
        """Serve until stopped. Only ``MemoryError`` and rapidly repeating internal errors propagate."""
        while not self.why:
            try:
                self._run()
            except Exception as error:
                now = self.clock()
                self._faults = [error_time for error_time in self._faults if now - error_time < FAULTS_S] + [
                    now
                ]
                if isinstance(error, MemoryError) or len(self._faults) > FAULTS:
                    raise
                self.driver.fault(self, error)

    def _run(self) -> None:
        driver = self.driver
        network = self.network
        clock = self.clock
        core = driver.core
        sockets = network.transport.sockets
        sockets.drain()
        now = busy_since = clock()
        core_deadline = core.deadline
        idle = True
        while not self.why:
            if idle:
                self._tend(now)
                sockets.read_late()
                # A group whose deadline raises an internal error here is ended at the next tick.
                while driver.touched:
                    core_deadline = min(
                        core_deadline, driver.touched.popitem()[1].deadline, core.peers.deadline
                    )
                if driver.stirred:  # Recomputing all deadlines is too slow to do after every small operation.
                    driver.stirred = False
                    core_deadline = core.deadline
                    self._task_at = min(task.deadline for task in self._tasks)
            deadline = min(core_deadline, network.due)
            if sockets.unread:
                timeout = 0.0
            elif not idle:
                timeout = max(0.0, min(LULL_S, deadline - clock()))
            else:
                deadline = min(deadline, self._end_at, self._rest_at, self._task_at + TASK_SLACK_S)
                timeout = -1.0 if deadline == math.inf else max(0.0, deadline - clock())
            had_events = self._serve(timeout)
            sockets.drain()
            now = clock()
            if now >= network.due:
                network.measure(now)
            if idle:
                busy_since = now
            idle = (timeout and not had_events) or now - busy_since > 2 * LULL_S or not core.groups
            if now >= core_deadline:  # A deadline that has moved earlier is picked up in the next iteration.
                driver.feed(Tick())
                idle = True  # Recompute the deadline now. Otherwise it would stay expired and tick again.

    def _serve(self, timeout: float) -> bool:
        """Wait up to ``timeout`` for events and dispatch them. Return whether there were any."""
        ranks = self.ranks
        sockets = self.network.transport.sockets
        workers = self.network.workers
        accept_pending = False
        ready = self._epoll.poll(timeout)
        for fd, mask in ready:
            if ranks.ready(fd, mask) or sockets.touch(fd):
                continue
            if fd == workers.fd:
                self.driver.work_done()
            elif fd == ranks.fd:
                accept_pending = True
            elif fd == self._wake:
                os.eventfd_read(fd)
        # Accept last. A new connection may reuse the descriptor of one that was just closed, and this batch
        # may still contain events for the old one.
        if accept_pending:
            ranks.accept(self.clock())
        return bool(ready)

    def _tend(self, now: float) -> None:
        """Do the work that is not needed after every message."""
        core = self.driver.core
        if now >= self._count_at:
            self._count_at = now + COUNT_S
            self.network.count_sent(now)
        if now >= self._task_at:
            self._do_tasks(now)
        if core.peers.fatal:
            self.stop(f"{core.peers.fatal}. This peer's key file is {self._key_file}", failed=True)
        if self.ranks.ephemeral:
            self._watch_end(now)
        self._rest(now, core.busy)

    def _do_tasks(self, now: float) -> None:
        for task in self._tasks:
            if now >= task.deadline:
                try:
                    task.run(now)
                except Exception as error:
                    task.deadline = now + TASK_REST_S
                    self.driver.fault(task, error)
        self._task_at = min(task.deadline for task in self._tasks)

    def _rest(self, now: float, busy: bool) -> None:
        """Free the memory cached for reuse once the peer has been idle for ``TRIM_AFTER_IDLE_S``."""
        if busy or not self._worked:
            self._worked = busy
            self._rest_at = math.inf
        elif self._rest_at == math.inf:
            self._rest_at = now + REST_AFTER_S
        elif now >= self._rest_at:
            self._worked = False
            self._rest_at = math.inf
            self.ranks.arena.trim()
            give_back()

    def _watch_end(self, now: float) -> None:
        """Stop an ephemeral peer once it has had no ranks for the grace period."""
        ranks = self.ranks
        if ranks.living:
            self._end_at = math.inf
        elif ranks.ever and (self._end_at == math.inf or ranks.ever != self._ranks_seen):
            self._end_at = now + EPHEMERAL_GRACE_S
        elif now >= self._end_at:
            if ranks.ever and self.driver.core.busy:
                self._end_at = now + EPHEMERAL_GRACE_S  # Other machines may still request chunks.
            else:
                self.stop("all ranks have disconnected" if ranks.ever else "no rank connected after startup")
        self._ranks_seen = ranks.ever

    def flush(self) -> None:
        """Send the messages that are queued for local ranks, for at most ``FLUSH_TIMEOUT_S``."""
        deadline = self.clock() + FLUSH_S
        conns = self.ranks.conns
        while any(conn.outbox for conn in conns.values()) and self.clock() < deadline:
            for fd, mask in self._epoll.poll(0.05):
                if fd in conns and mask & select.EPOLLOUT:
                    conns[fd].flush()

    def close(self) -> None:
        os.close(self._wake)
