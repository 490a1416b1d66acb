"""Keeps a ``FabricState`` up to date from the local peer's published messages, even across peer restarts."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

from frogzmq.cli.monitor.fabric import FabricState
from frogzmq.fabric.daemon.monitoring.subscriber import PUB_SOCKET, Subscriber

FIRST_REPORTS_TIMEOUT_S = 3.0  # how long to wait for every machine's first reports
BRIEF_WAIT_S = 1.0


class FabricFeed:
    """A subscription to machine reports and events.

    The local peer polls the other machines only while a subscription is open.
    """

    def __init__(self, directory: Path) -> None:
        self.state = FabricState()
        self._directory = directory
        self._subscriber = Subscriber(directory, ("event", "machine"))
        self._has_curves = False

    def follow_curves(self, enabled: bool) -> None:
        """Start or stop receiving the history of the training metrics, which costs additional traffic."""
        if enabled and not self._has_curves:
            self._subscriber.socket.subscribe("curves")
        elif self._has_curves and not enabled:
            self._subscriber.socket.unsubscribe("curves")
        self._has_curves = enabled

    def read(self, seconds: float = 0.0) -> FabricState:
        """Apply all pending messages, and those that arrive within ``seconds``."""
        deadline = time.monotonic() + seconds
        while True:
            self.state.now = time.monotonic()
            for topic, message in self._subscriber.pending_events():
                self.state.apply(topic, message)
            if self.state.now >= deadline:
                return self.state
            self._subscriber.socket.poll(1 + round(1000 * (deadline - self.state.now)))

    def read_until_complete(self) -> FabricState:
        """Read until every live machine has reported or the timeout expires.

        This returns immediately if the local peer does not publish, for example because it is not running.
        """
        return self._read_until(lambda state: state.is_complete, FIRST_REPORTS_TIMEOUT_S)

    def read_first_reports(self, timeout_s: float = BRIEF_WAIT_S) -> FabricState:
        """Like ``read_until_complete``, but wait only briefly, and not for the rates."""
        return self._read_until(lambda state: state.has_all_reports, timeout_s)

    def _read_until(self, is_enough: Callable[[FabricState], bool], timeout_s: float) -> FabricState:
        if not (self._directory / PUB_SOCKET).exists():
            return self.read()
        deadline = time.monotonic() + timeout_s
        while not is_enough(self.read()) and time.monotonic() < deadline:
            self._subscriber.socket.poll(100)
        return self.state

    def close(self) -> None:
        self._subscriber.close()


def read_state_once(directory: Path) -> FabricState:
    """Subscribe, wait for one complete set of reports, and unsubscribe."""
    with closing(FabricFeed(directory)) as feed:
        return feed.read_until_complete()
