"""Keeps a ``FabricState`` current from what the local peer publishes, also when that is started anew."""

from __future__ import annotations

import time
from contextlib import closing
from pathlib import Path

from frogzmq.cli.monitor.fabric import FabricState
from frogzmq.daemon.watch.subscriber import PUB_SOCKET, Subscriber

WHOLE_S = 3.0  # how long machines have for their first answers


class FabricFeed:
    """The peer asks the other machines for as long as this is open."""

    def __init__(self, directory: Path) -> None:
        self.state = FabricState()
        self._directory = directory
        self._subscriber = Subscriber(directory, ("event", "machine"))

    def read(self, seconds: float = 0.0) -> FabricState:
        """Take what has come, and what comes in so many seconds."""
        until = time.monotonic() + seconds
        while True:
            self.state.now = time.monotonic()
            for topic, message in self._subscriber.news():
                self.state.take(topic, message)
            if self.state.now >= until:
                return self.state
            self._subscriber.socket.poll(1 + round(1000 * (until - self.state.now)))

    def read_whole(self) -> FabricState:
        until = time.monotonic() + WHOLE_S * (self._directory / PUB_SOCKET).exists()
        while not self.read().whole and time.monotonic() < until:
            self._subscriber.socket.poll(100)
        return self.state

    def close(self) -> None:
        self._subscriber.close()


def look_once(directory: Path) -> FabricState:
    with closing(FabricFeed(directory)) as feed:
        return feed.read_whole()
