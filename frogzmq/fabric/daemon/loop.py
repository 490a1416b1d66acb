"""The peer's event loop: one thread that waits on one poller.

ZeroMQ's own poller queries the state of every socket on every call (about 4 us per socket). This loop instead
watches their file descriptors together with those of the local ranks, and queries only the sockets that were
ready or that were used.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from pathlib import Path
from typing import Protocol

from frogzmq.base.platform import polling
from frogzmq.base.platform.processes import trim_heap
from frogzmq.fabric.core.events import Tick
from frogzmq.fabric.daemon.ranks.server import RankServer
from frogzmq.fabric.daemon.transport.network import PeerNetwork

# An "ephemeral" peer is started on demand by a rank. It exits this long after its last rank has disconnected.
EPHEMERAL_GRACE_S = 1.0
# An ephemeral peer exits this long after startup if no rank has connected.
EPHEMERAL_STARTUP_TIMEOUT_S = 10.0
TRIM_AFTER_IDLE_S = 5.0  # After this long without groups, the peer frees the memory that it cached for reuse.
TASK_RETRY_DELAY_S = 5.0  # A periodic task that raised an exception is retried after this long.
# The peer exits if more than this many internal errors occur within the window. Errors that can be attributed
# to a group, job or process do not count.
MAX_INTERNAL_ERRORS = 20
INTERNAL_ERROR_WINDOW_S = 1.0
COUNT_SENT_INTERVAL_S = 0.25  # how often the bytes sent to each peer are counted; this never wakes the loop
# Periodic tasks may run this late, so that they can share a wakeup with another event. A wakeup costs more
# than most tasks do.
TASK_SLACK_S = 0.5
FLUSH_TIMEOUT_S = 0.5  # how long a stopping peer tries to send its final messages to the local ranks
IDLE_THRESHOLD_S = 0.004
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
        poller: polling.Poller,
        tasks: Sequence[PeriodicTask],
        key_file: Path,
    ) -> None:
        self.network = network
        self.ranks = ranks
        self.driver = network.driver
        self.clock = self.driver.clock
        self.stop_reason = ""
        self.failed = False
        self._poller = poller
        self._key_file = key_file
        poller.register(network.workers.fd, polling.READ)
        self._exit_at = self.clock() + EPHEMERAL_STARTUP_TIMEOUT_S if ranks.ephemeral else math.inf
        self._ranks_seen = 0
        # Starts as True so that the memory used during startup is trimmed too.
        self._needs_trim = True
        self._trim_at = math.inf
        self._internal_error_times: list[float] = []
        self._tasks = [*tasks, ranks]
        self._next_count_at = self._next_task_at = 0.0

    def stop(self, reason: str, *, failed: bool = False) -> None:
        """Ask the loop to stop. Safe to call from signal handlers and other threads."""
        if not self.stop_reason:
            self.stop_reason = reason
            self.failed = failed
            self.ranks.closing = True
            self.ranks.failure = reason if failed else ""
            self.network.workers.call_soon(lambda: None)  # wakes the loop

    def run(self) -> None:
        """Serve until stopped. Only ``MemoryError`` and rapidly repeating internal errors propagate."""
        while not self.stop_reason:
            try:
                self._run()
            except Exception as error:
                now = self.clock()
                self._internal_error_times = [
                    error_time
                    for error_time in self._internal_error_times
                    if now - error_time < INTERNAL_ERROR_WINDOW_S
                ] + [now]
                if isinstance(error, MemoryError) or len(self._internal_error_times) > MAX_INTERNAL_ERRORS:
                    raise
                self.driver.handle_internal_error(self, error)

    def _run(self) -> None:
        driver = self.driver
        network = self.network
        clock = self.clock
        core = driver.core
        sockets = network.transport.sockets
        sockets.drain()
        now = busy_since = clock()
        idle = True
        while not self.stop_reason:
            if idle:
                self._housekeeping(now)
                sockets.drain_deferred()
                core_deadline = core.deadline
                self._next_task_at = min(task.deadline for task in self._tasks)
            deadline = min(core_deadline, network.deadline)
            if sockets.has_unread:
                timeout = 0.0
            elif not idle:
                timeout = max(0.0, min(IDLE_THRESHOLD_S, deadline - clock()))
            else:
                deadline = min(deadline, self._exit_at, self._trim_at, self._next_task_at + TASK_SLACK_S)
                timeout = -1.0 if deadline == math.inf else max(0.0, deadline - clock())
            had_events = self._poll(timeout)
            sockets.drain()
            now = clock()
            if now >= network.deadline:
                network.poll_uplink(now)
            if idle:
                busy_since = now
            idle = (timeout and not had_events) or now - busy_since > 2 * IDLE_THRESHOLD_S or not core.groups
            if now >= core_deadline:  # A deadline that has moved earlier is picked up in the next iteration.
                driver.feed(Tick())
                idle = True  # forces a new deadline, because the expired one would trigger another tick

    def _poll(self, timeout: float) -> bool:
        """Wait up to ``timeout`` for events and dispatch them. Return whether there were any."""
        ranks = self.ranks
        sockets = self.network.transport.sockets
        workers = self.network.workers
        accept_pending = False
        ready = self._poller.poll(timeout)
        for fd, mask in ready:
            if ranks.handle_event(fd, mask) or sockets.mark_ready(fd):
                continue
            if fd == workers.fd:
                self.driver.process_outcomes()
            elif fd == ranks.fd:
                accept_pending = True
        # Accept last. A new connection may reuse the descriptor of one that was just closed, and this batch
        # may still contain events for the old one.
        if accept_pending:
            ranks.accept(self.clock())
        return bool(ready)

    def _housekeeping(self, now: float) -> None:
        """Do the work that is not needed after every message."""
        core = self.driver.core
        if now >= self._next_count_at:
            self._next_count_at = now + COUNT_SENT_INTERVAL_S
            self.network.count_sent(now)
        if now >= self._next_task_at:
            self._run_due_tasks(now)
        if core.peers.fatal:
            self.stop(f"{core.peers.fatal}. This peer's key file is {self._key_file}", failed=True)
        if self.ranks.ephemeral:
            self._exit_if_unused(now)
        else:
            self._exit_at = math.inf  # A process may have made this peer persistent.
        self._trim_if_idle(now, core.busy)

    def _run_due_tasks(self, now: float) -> None:
        for task in self._tasks:
            if now >= task.deadline:
                try:
                    task.run(now)
                except Exception as error:
                    task.deadline = now + TASK_RETRY_DELAY_S
                    self.driver.handle_internal_error(task, error)

    def _trim_if_idle(self, now: float, busy: bool) -> None:
        """Free the memory cached for reuse once the peer has been idle for ``TRIM_AFTER_IDLE_S``."""
        if busy or not self._needs_trim:
            self._needs_trim = busy
            self._trim_at = math.inf
        elif self._trim_at == math.inf:
            self._trim_at = now + TRIM_AFTER_IDLE_S
        elif now >= self._trim_at:
            self._needs_trim = False
            self._trim_at = math.inf
            self.ranks.arena.trim()
            trim_heap()

    def _exit_if_unused(self, now: float) -> None:
        """Stop an ephemeral peer once it has had no ranks for the grace period."""
        ranks = self.ranks
        if ranks.connected_ranks:
            self._exit_at = math.inf
        elif ranks.total_ranks and (self._exit_at == math.inf or ranks.total_ranks != self._ranks_seen):
            self._exit_at = now + EPHEMERAL_GRACE_S
        elif now >= self._exit_at:
            if ranks.total_ranks and self.driver.core.busy:
                self._exit_at = now + EPHEMERAL_GRACE_S  # Other machines may still request chunks.
            else:
                self.stop(
                    "all ranks have disconnected" if ranks.total_ranks else "no rank connected after startup"
                )
        self._ranks_seen = ranks.total_ranks

    def flush(self) -> None:
        """Send the messages that are queued for local ranks, for at most ``FLUSH_TIMEOUT_S``."""
        deadline = self.clock() + FLUSH_TIMEOUT_S
        conns = self.ranks.conns
        while any(conn.outbox for conn in conns.values()) and self.clock() < deadline:
            for fd, mask in self._poller.poll(0.05):
                if fd in conns and mask & polling.WRITE:
                    conns[fd].flush()
