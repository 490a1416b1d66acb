"""Runs the transports of two peers in one process, without their cores, over a real encrypted link."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import zmq
from support.running.ports import free_port
from support.running.waiting import wait_until

from frogzmq.base.platform import polling
from frogzmq.base.types import PeerId
from frogzmq.fabric.addresses import tcp_endpoint
from frogzmq.fabric.core.connections.authorization import Grantor, Source
from frogzmq.fabric.core.events import Event, LinkReceived, LinkUp, Received
from frogzmq.fabric.core.settings import Counters
from frogzmq.fabric.daemon.chunk_receiver import EncodedChunk
from frogzmq.fabric.daemon.transport.link import Credentials
from frogzmq.fabric.daemon.transport.settings import TransportSettings
from frogzmq.fabric.daemon.transport.transport import Transport
from frogzmq.fabric.daemon.workers import WorkerThreads
from frogzmq.fabric.keys.keys import peer_id_of
from frogzmq.fabric.wire.frames import ChunkHeader
from frogzmq.fabric.wire.messages.base import Identity, Message
from frogzmq.fabric.wire.messages.connections import Hello, Welcome


class Node:
    """The transport of one peer. It answers ``Hello`` with ``Welcome`` and sends nothing else by itself.

    Incoming messages are collected in ``received``, and incoming chunks in ``chunks``.
    """

    def __init__(self, directory: Path, host: str = "127.0.0.1", port: int = 0, *, aes: bool = False) -> None:
        public, secret = zmq.curve_keypair()
        peer = peer_id_of(public.decode())
        settings = TransportSettings(host, port, pub_port=free_port(), aes_chunks=aes)
        self.poller = polling.create_poller()
        self.workers = WorkerThreads(1)
        directory.mkdir(exist_ok=True)
        credentials = Credentials(peer, "1-x", public, secret)
        self.transport = Transport(credentials, settings, Counters(), self.poller, directory, self.workers)
        self.transport.frames.sink = self._on_event
        self.transport.frames.on_chunk = self._on_chunk
        self.transport.frames.on_encoded_chunk = self.transport.aes_port.deliver = self._on_encoded_chunk
        self.endpoint = tcp_endpoint(host, self.transport.listener.port)
        self.who = Identity(
            peer=peer,
            instance="1-x",
            name=directory.name,
            endpoints=[self.endpoint],
            pub_port=self.transport.listener.pub_port,
            key=public.decode(),
            bulk_port=self.transport.aes_port.port,
            sealed=aes,
        )
        self.events: list[Event] = []
        self.received: list[Message] = []
        self.chunks: list[tuple[ChunkHeader, bytes]] = []

    def _on_event(self, event: Event) -> None:
        self.events.append(event)
        if isinstance(event, LinkUp):
            self.transport.send_link(event.endpoint, Hello(who=self.who))
        elif isinstance(event, Received):
            self.received.append(event.message)
            if isinstance(event.message, Hello):
                self.transport.reply(event.route, Welcome(who=self.who))

    def _on_chunk(self, peer: PeerId, header: ChunkHeader, payload: memoryview) -> None:
        self.chunks.append((header, bytes(payload)))

    def _on_encoded_chunk(self, peer: PeerId, chunk: EncodedChunk) -> None:
        self._on_chunk(peer, chunk.header, chunk.decode())

    def poll(self, timeout: float = 0.01) -> None:
        """Process pending socket events and finished worker tasks."""
        for fd, _ in self.poller.poll(timeout):
            self.transport.sockets.mark_ready(fd)
        self.transport.sockets.drain()
        for (done, subject), value, _ in self.workers.finished():
            done(subject, value)

    def welcomed(self) -> list[Identity]:
        """Return the identities of the peers that have sent a ``Welcome``."""
        messages = [event.message for event in self.events if isinstance(event, LinkReceived)]
        return [message.who for message in messages if isinstance(message, Welcome)]

    def close(self) -> None:
        """Stop the worker threads and close all sockets."""
        self.workers.close()
        self.transport.close()
        self.poller.close()


def poll_until(done: Callable[[], object], *nodes: Node) -> None:
    """Poll the given nodes until ``done()`` is true."""
    wait_until(
        done,
        lambda: f"a condition. Last events: {[node.events[-5:] for node in nodes]}",
        pause=lambda: [node.poll() for node in nodes],
    )


def authorize(transport: Transport, key: str) -> None:
    """Let a key connect to a transport that has no core."""
    authorization, grantor = transport.allow_list.authorization, Grantor(Source.KNOWN_HOST)
    authorization.replace(grantor, authorization.keys_of(grantor) | {peer_id_of(key): key})


def connect_nodes(one: Node, two: Node, endpoint: str = "") -> None:
    """Connect ``one`` to ``two`` and subscribe it to the announcements of ``two``."""
    endpoint = endpoint or two.endpoint
    authorize(two.transport, one.who.key)
    one.transport.dial(endpoint, two.who.key)
    poll_until(one.welcomed, one, two)
    one.transport.attach(two.who.peer, endpoint, two.who.pub_port)
