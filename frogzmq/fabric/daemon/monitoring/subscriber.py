"""A subscriber for a peer's event stream (see ``publisher.py``). It has few imports, for use by the CLI.

On Linux the stream is a Unix socket in the runtime directory. Elsewhere it is a loopback TCP port with CURVE
authentication, and a private file in the runtime directory holds the port and the keys.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import zmq

from frogzmq.base.platform import files
from frogzmq.base.platform.network import HAS_IPC, ipc_address

# In the runtime directory. The name is no longer than ``SOCKET_NAME``, so if the peer's main socket fits the
# length limit for Unix socket paths, this socket does too.
PUB_SOCKET = "pub.sock" if HAS_IPC else "pub.json"
MAX_ACCESS_FILE_BYTES = 4096


class TcpAccess(NamedTuple):
    """The content of ``pub.json``. The keys are in Z85 text, and are valid until the peer stops."""

    endpoint: str
    server_key: str
    public_key: str
    secret_key: str


def pub_address(directory: Path) -> Any:
    return os.fsencode(ipc_address(directory / PUB_SOCKET))  # pyzmq accepts bytes despite its type hints


def describe_stream(directory: Path) -> str:
    """Tell the user where to subscribe."""
    return ipc_address(directory / PUB_SOCKET) if HAS_IPC else f"the endpoint in {directory / PUB_SOCKET}"


def read_access(directory: Path) -> TcpAccess | None:
    """Read ``pub.json``. Returns None if it is missing or invalid."""
    try:
        with open(files.open_file(directory / PUB_SOCKET, os.O_RDONLY), "rb") as file:
            fields = json.loads(file.read(MAX_ACCESS_FILE_BYTES))
        access = TcpAccess(*(str(fields[name]) for name in TcpAccess._fields))
    except (OSError, ValueError, LookupError, TypeError):
        return None
    return access if access.endpoint.startswith("tcp://127.0.0.1:") else None


class Subscriber:
    """Receives the events that the peer in ``directory`` publishes on ``topics`` (by default, all topics).

    If the peer starts later or restarts, the subscriber connects to it while ``pending_events`` is polled.
    """

    def __init__(self, directory: Path, topics: Sequence[str] = ("",)) -> None:
        self._directory = directory
        self._access: TcpAccess | None = None
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self.socket = self._context.socket(zmq.SUB)
        for topic in topics:
            self.socket.subscribe(topic)
        if HAS_IPC:
            self.socket.connect(pub_address(directory))
        else:
            self._follow_peer()

    def _follow_peer(self) -> None:
        """Connect to the endpoint in ``pub.json`` if that file has changed."""
        access = read_access(self._directory)
        if access is None or access == self._access:
            return
        if self._access is not None:
            with suppress(zmq.ZMQError):  # libzmq has already dropped a connection that was rejected
                self.socket.disconnect(self._access.endpoint)
        self._access = access
        with suppress(zmq.ZMQError):  # The file is damaged, which is treated like a missing one.
            self.socket.setsockopt(zmq.CURVE_SERVERKEY, access.server_key.encode())
            self.socket.setsockopt(zmq.CURVE_PUBLICKEY, access.public_key.encode())
            self.socket.setsockopt(zmq.CURVE_SECRETKEY, access.secret_key.encode())
            self.socket.connect(access.endpoint)

    def pending_events(self) -> Iterator[tuple[str, dict[str, Any]]]:
        """Yield (topic, event) for each event that has already arrived, without blocking."""
        while self.socket.poll(0):
            topic, body = self.socket.recv_multipart()
            yield topic.decode(), json.loads(body)
        if not HAS_IPC:
            self._follow_peer()

    def close(self) -> None:
        self._context.destroy(linger=0)
