"""The network sides of two peers in one process, joined by a real encrypted link, without cores."""

from __future__ import annotations

import select
import socket
import time
from collections.abc import Callable
from pathlib import Path

import zmq

from frogzmq.addresses import tcp_endpoint
from frogzmq.core.events import Event, LinkReceived, LinkUp, Received
from frogzmq.core.settings import Counters
from frogzmq.daemon.driver import WorkerThreads
from frogzmq.daemon.transport.link import Credentials
from frogzmq.daemon.transport.sockets import TransportSettings
from frogzmq.daemon.transport.transport import Transport
from frogzmq.keys.keys import peer_id_of
from frogzmq.types import PeerId
from frogzmq.wire.messages import ChunkHeader, Hello, Identity, Message, Welcome

WAIT_S = 30.0


def free_port(host: str) -> int:
    """A port of ``host`` that nobody has."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.socket(family) as sock:
        sock.bind((host, 0))
        return int(sock.getsockname()[1])


class End:
    """One machine; ``heard`` and ``chunks`` are what came. It answers Hello with Welcome, and no more."""

    def __init__(self, folder: Path, host: str = "127.0.0.1", port: int = 0) -> None:
        public, secret = zmq.curve_keypair()
        peer = peer_id_of(public.decode())
        settings = TransportSettings(host, port, pub_port=free_port(host), aes_chunks=False)
        self.epoll = select.epoll()
        self.workers = WorkerThreads(1)
        folder.mkdir(exist_ok=True)
        caller = Credentials(peer, "1-x", public, secret)
        self.fabric = Transport(caller, settings, Counters(), self.epoll, folder, self.workers)
        self.fabric.frames.sink = self._sink
        self.fabric.frames.on_chunk = self._chunk
        self.at = tcp_endpoint(host, self.fabric.listener.port)
        pub = tcp_endpoint(host, self.fabric.listener.pub_port)
        self.who = Identity(
            peer=peer,
            instance="1-x",
            name=folder.name,
            endpoints=[self.at],
            pub_endpoints=[pub],
            key=public.decode(),
        )
        self.events: list[Event] = []
        self.heard: list[Message] = []
        self.chunks: list[tuple[ChunkHeader, bytes]] = []

    def _sink(self, event: Event) -> None:
        self.events.append(event)
        if isinstance(event, LinkUp):
            self.fabric.send_link(event.endpoint, Hello(who=self.who))
        elif isinstance(event, Received):
            self.heard.append(event.message)
            if isinstance(event.message, Hello):
                self.fabric.reply(event.route, Welcome(who=self.who))

    def _chunk(self, peer: PeerId, header: ChunkHeader, payload: memoryview) -> None:
        self.chunks.append((header, bytes(payload)))

    def turn(self, timeout: float = 0.01) -> None:
        """Read what has come."""
        for fd, _ in self.epoll.poll(timeout):
            self.fabric.sockets.mark_ready(fd)
        self.fabric.sockets.drain()
        for (done, subject), value, _ in self.workers.finished():
            done(subject, value)

    def welcomed(self) -> list[Identity]:
        """Who has answered us."""
        said = [event.message for event in self.events if isinstance(event, LinkReceived)]
        return [message.who for message in said if isinstance(message, Welcome)]

    def close(self) -> None:
        """Release everything."""
        self.workers.close()
        self.fabric.close()
        self.epoll.close()


def until(done: Callable[[], object], *ends: End) -> None:
    """Let these machines work until ``done`` says so."""
    late = time.monotonic() + WAIT_S
    while not done():
        assert time.monotonic() < late, [end.events[-5:] for end in ends]
        for end in ends:
            end.turn()


def join(one: End, two: End, endpoint: str = "", pub: str = "") -> None:
    """Have ``one`` dial ``two`` and hear its announcements."""
    endpoint = endpoint or two.at
    two.fabric.allow_list.allow(one.who.key)
    one.fabric.dial(endpoint, two.who.key)
    until(one.welcomed, one, two)
    one.fabric.attach(two.who.peer, endpoint, pub or two.who.pub_endpoints[0])
