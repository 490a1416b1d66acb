"""A subscriber for a peer's event stream (see ``publisher.py``). It has few imports, for use by the CLI."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import zmq

# In the runtime directory. The name is no longer than ``SOCKET_NAME``, so if the peer's main socket fits the
# length limit for Unix socket paths, this socket does too.
PUB_SOCKET = "pub.sock"


def pub_address(directory: Path) -> Any:
    return b"ipc://" + os.fsencode(directory / PUB_SOCKET)  # pyzmq accepts bytes despite its type hints


class Subscriber:
    """Receives the events that the peer in ``directory`` publishes on ``topics`` (by default, all topics)."""

    def __init__(self, directory: Path, topics: Sequence[str] = ("",)) -> None:
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self.socket = self._context.socket(zmq.SUB)
        for topic in topics:
            self.socket.subscribe(topic)
        self.socket.connect(pub_address(directory))

    def pending_events(self) -> Iterator[tuple[str, dict[str, Any]]]:
        """Yield (topic, event) for each event that has already arrived, without blocking."""
        while self.socket.poll(0):
            topic, body = self.socket.recv_multipart()
            yield topic.decode(), json.loads(body)

    def close(self) -> None:
        self._context.destroy(linger=0)
