"""The poll loop: one thread, one epoll, everything that a peer waits for.

ZeroMQ's own poller asks every socket about its state on every call (4 us each here); this loop watches
their descriptors beside the local ranks' and asks only those that were reported or used.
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

EPHEMERAL_GRACE_S = 1.0  # an ephemeral peer ends this long after its last rank has gone
EPHEMERAL_FIRST_S = 10.0  # ... or this long after its start, if no rank ever came.
REST_AFTER_S = 5.0  # a peer without groups gives memory that it kept for the next op back after this long
TASK_REST_S = 5.0  # a task that has failed is tried again after this long
# more bugs than that in so many s, of no group, job or process, end the peer
FAULTS = 20
FAULTS_S = 1.0
COUNT_S = 0.25  # how often it is counted what has left for each peer, while the loop is awake
TASK_SLACK_S = 0.5  # tasks wait so long for something else to wake the loop: that costs more than most do
FLUSH_S = 0.5  # how long a stopping peer tries to get its last words out
LULL_S = 0.004
"""While ops run, what is not urgent waits until nothing has come for this long, or for twice as long in all:
small ops are paid by the microsecond, and the next message is often near."""


class PeriodicTask(Protocol):
    """Something small that ``run`` does between events; it sets the next ``deadline`` (loop's clock)."""

    deadline: float

    def run(self, now: float) -> None: ...


class Loop:
    """Runs a driver until ``stop``. ``why`` is the reason, ``failed`` whether it is an error."""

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
        # starting took memory, too
        self._worked = True
        self._rest_at = math.inf
        self._faults: list[float] = []
        self._tasks = [*tasks, ranks]
        self._count_at = self._task_at = 0.0

    def stop(self, why: str, *, failed: bool = False) -> None:
        """End soon; safe in signal handlers and other threads."""
        if not self.why:
            self.why = why
            self.failed = failed
            self.ranks.closing = True
            self.ranks.failure = why if failed else ""
            os.eventfd_write(self._wake, 1)

    def run(self) -> None:
        """Serve until stopped. A bug of ours leaves this method only where it comes again and again."""
        while not self.why:
            try:
                self._run()
            except Exception as error:
                now = self.clock()
                self._faults = [at for at in self._faults if now - at < FAULTS_S] + [now]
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
        due = core.deadline
        lull = True
        while not self.why:
            if lull:
                self._tend(now)
                sockets.read_late()
                while driver.touched:  # one at which a bug is met here ends at the next tick
                    due = min(due, driver.touched.popitem()[1].deadline, core.peers.deadline)
                if driver.stirred:  # asking everybody costs more than a small op may
                    driver.stirred = False
                    due = core.deadline
                    self._task_at = min(task.deadline for task in self._tasks)
            deadline = min(due, network.due)
            if sockets.unread:
                timeout = 0.0
            elif not lull:
                timeout = max(0.0, min(LULL_S, deadline - clock()))
            else:
                deadline = min(deadline, self._end_at, self._rest_at, self._task_at + TASK_SLACK_S)
                timeout = -1.0 if deadline == math.inf else max(0.0, deadline - clock())
            came = self._serve(timeout)
            sockets.drain()
            now = clock()
            if now >= network.due:
                network.measure(now)
            if lull:
                busy_since = now
            lull = (timeout and not came) or now - busy_since > 2 * LULL_S or not core.groups
            if now >= due:  # one that came nearer meanwhile is met in the next round
                driver.feed(Tick())
                lull = True  # else it would be due until the next one

    def _serve(self, timeout: float) -> bool:
        """Wait for what comes and deal with it; False: nothing did."""
        ranks = self.ranks
        sockets = self.network.transport.sockets
        workers = self.network.workers
        callers = False
        came = self._epoll.poll(timeout)
        for fd, mask in came:
            if ranks.ready(fd, mask) or sockets.touch(fd):
                continue
            if fd == workers.fd:
                self.driver.work_done()
            elif fd == ranks.fd:
                callers = True
            elif fd == self._wake:
                os.eventfd_read(fd)
        if callers:  # last: a new connection may get the number of one that has just ended, with news to come
            ranks.accept(self.clock())
        return bool(came)

    def _tend(self, now: float) -> None:
        """What need not be done after each message."""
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
        """Where nothing lives any more, soon give back what was kept for reuse."""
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
        ranks = self.ranks
        if ranks.living:
            self._end_at = math.inf
        elif ranks.ever and (self._end_at == math.inf or ranks.ever != self._ranks_seen):
            self._end_at = now + EPHEMERAL_GRACE_S
        elif now >= self._end_at:
            if ranks.ever and self.driver.core.busy:
                self._end_at = now + EPHEMERAL_GRACE_S  # other machines may still ask for bytes
            else:
                self.stop("no rank is left" if ranks.ever else "no rank ever came")
        self._ranks_seen = ranks.ever

    def flush(self) -> None:
        until = self.clock() + FLUSH_S
        conns = self.ranks.conns
        while any(conn.outbox for conn in conns.values()) and self.clock() < until:
            for fd, mask in self._epoll.poll(0.05):
                if fd in conns and mask & select.EPOLLOUT:
                    conns[fd].flush()

    def close(self) -> None:
        os.close(self._wake)
