"""A raw connection to a peer's local socket, which can send arbitrary datagrams and decode the replies."""

from __future__ import annotations

import os
from contextlib import closing
from pathlib import Path
from typing import Any

from support.running.waiting import DEADLINE_S, HOUR_S

from frogzmq.base.platform import local_socket, polling
from frogzmq.base.types import Descriptor
from frogzmq.fabric.wire import limits, local
from frogzmq.fabric.wire.messages import PROTOCOL
from frogzmq.fabric.wire.messages.base import INLINE, Identity
from frogzmq.fabric.wire.messages.collectives import Post
from frogzmq.fabric.wire.messages.groups import GroupOptions, LocalJoin, Member
from frogzmq.fabric.wire.messages.monitoring import Peek, PeekReply
from frogzmq.fabric.wire.messages.session import LocalHello, LocalWelcome


class Local:
    """A raw client of the local socket. Use it as a context manager.

    ``torch`` is the torch version to report in the handshake. Ranks report a non-empty version.
    """

    def __init__(self, path: Path, *, torch: str = "", hello: bool = True) -> None:
        self.sock = local_socket.connect(path, DEADLINE_S)
        self._assembler = local.Assembler(local.FROM_PEER)
        self.seen: list[local.Datagram] = []
        if hello:
            self.send_json(
                LocalHello(protocol=PROTOCOL, pid=os.getpid(), version="test", torch=torch, python="3.11")
            )
            self.welcome = self.expect(LocalWelcome)

    def send_json(self, message: Any) -> None:
        """Send a JSON message."""
        for datagram in local.encode_json(message):
            self.sock.send(datagram)

    def send(self, datagram: bytes) -> None:
        """Send raw bytes as one datagram."""
        self.sock.send(datagram)

    def receive(self) -> local.Datagram | None:
        """Return the next message, or None if the connection is closed."""
        while True:
            try:
                datagram = self.sock.recv(limits.DATAGRAM_BYTES + 1)
            except ConnectionResetError:
                return None
            if not datagram:
                return None
            message = self._assembler.feed(datagram)
            if message is not None:
                return message

    def expect(self, kind: type) -> Any:
        """Return the next message of type ``kind``. Other messages are appended to ``seen``."""
        while True:
            message = self.receive()
            assert message is not None, f"the peer disconnected before {kind.__name__}; it sent {self.seen}"
            if isinstance(message, kind):
                return message
            self.seen.append(message)

    def read_until_closed(self) -> bool:
        """Read until the peer closes the connection, then return True."""
        while True:
            message = self.receive()
            if message is None:
                return True
            self.seen.append(message)

    def peek(self) -> dict[str, Any]:
        """Return the peer's status snapshot."""
        self.send_json(Peek())
        snapshot: dict[str, Any] = self.expect(PeekReply).snapshot
        return snapshot

    def join(
        self, rank: int, identities: list[Identity], *, handle: int = 1, gid: str = "ab" * 16, pid: int = 0
    ) -> None:
        """Request to join as ``rank`` a group whose rank i is on peer ``identities[i]``. Does not wait."""
        members = [
            Member(rank=i, pid=pid or os.getpid(), host=w.name, who=w) for i, w in enumerate(identities)
        ]
        self.send_json(
            LocalJoin(
                handle=handle,
                gid=gid,
                job="test",
                name="default",
                rank=rank,
                size=len(identities),
                timeout_s=HOUR_S,
                options=GroupOptions(),
                members=members,
            )
        )

    def post(self, seq: int, descriptor: Descriptor, data: bytes, *, handle: int = 1) -> None:
        """Post an operation with an inline contribution."""
        self.send(
            local.encode(Post(handle, seq, INLINE, 0, 0, len(data), len(data), descriptor.encoded, data))
        )

    def close(self) -> None:
        """Close the socket without sending ``LocalBye``, as a killed process would."""
        self.sock.close()

    def __enter__(self) -> Local:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def connected_pair(directory: Path) -> tuple[local_socket.Connection, local_socket.Connection]:
    """Return the client's and the server's end of a new connection."""
    with closing(local_socket.listen(directory / "pair.sock")) as listener:
        client = local_socket.connect(directory / "pair.sock", DEADLINE_S)
        assert polling.wait_for(listener.fileno(), polling.READ, DEADLINE_S)
        return client, listener.accept()
