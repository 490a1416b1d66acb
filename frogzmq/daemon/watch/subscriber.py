"""The reading end of the socket on which a peer publishes (``publisher.py``): light, for commands."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import zmq

PUB_SOCKET = "pub.sock"  # in the runtime folder; no longer than `SOCKET_NAME`, so that its path fits, too


def pub_address(directory: Path) -> Any:
    return b"ipc://" + os.fsencode(directory / PUB_SOCKET)  # pyzmq takes bytes, whatever it says


class Subscriber:
    """Hears what the peer of ``directory`` publishes: these topics, or all."""

    def __init__(self, directory: Path, topics: Sequence[str] = ("",)) -> None:
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self.socket = self._context.socket(zmq.SUB)
        for topic in topics:
            self.socket.subscribe(topic)
        self.socket.connect(pub_address(directory))

    def news(self) -> Iterator[tuple[str, dict[str, Any]]]:
        while self.socket.poll(0):
            topic, body = self.socket.recv_multipart()
            yield topic.decode(), json.loads(body)

    def close(self) -> None:
        self._context.destroy(linger=0)
