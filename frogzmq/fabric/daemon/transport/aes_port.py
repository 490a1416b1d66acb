"""A separate port for large chunks between machines on a LAN, encrypted with AES-GCM.

ZeroMQ's CURVE encryption does not use the CPU's AES instructions, which makes it the bottleneck on a fast
LAN. Large chunks may therefore use a second port that has no transport encryption or authentication. Each
chunk is encrypted with AES-256-GCM instead, or sent in plaintext if both machines set
``encryption = "control"``.

The port accepts only chunks, and only those whose header is sealed with a *link key*, which this peer has
sent to an authorized machine on its CURVE connection. For an encrypted chunk, the sealed header also contains
the chunk's key. An encrypted payload must pass authentication with that key, and a plaintext one must match
the header's digest, so it does not matter which client delivered the payload.

If this port cannot be used, chunks use the *CURVE lanes*, which are the link's regular parallel connections.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

import zmq

from frogzmq.base.types import PeerId
from frogzmq.errors import WireError
from frogzmq.fabric.addresses import BULK_PORT
from frogzmq.fabric.daemon.chunk_receiver import EncodedChunk
from frogzmq.fabric.daemon.transport.aes_chunks import TAG_BYTES, AesChunk, LinkKey, decrypt_chunk
from frogzmq.fabric.daemon.transport.reactor import Sockets
from frogzmq.fabric.daemon.transport.settings import TransportSettings
from frogzmq.fabric.daemon.transport.sockets import ZmqSocket, apply_limits, bind, readable
from frogzmq.fabric.wire import frames as codec
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.blocks import SparseChunk
from frogzmq.fabric.wire.frames import SEALED_PREFIX

log = logging.getLogger(__name__)

# The latest chunk numbers that are remembered for each key. A chunk that is overtaken by more than this many
# is rejected like a replay, and requested again.
REPLAY_WINDOW = 1024
# Beyond these limits, the least recently used link key is deleted. A peer may try many addresses at once.
MAX_KEYS_PER_PEER = 2 * limits.ENDPOINTS
MAX_KEYS = 1 << 14
# The port's domain in ZeroMQ's authentication protocol. Clients are authorized by address instead of by key
# (see ``AllowList``).
AES_DOMAIN = b"chunks"
RECV_HWM = 16  # chunks per client that ZeroMQ buffers here; further chunks wait at the sender
# Read limits, after which other sockets are served. Frames are limited too: a message can have any number.
MAX_CHUNKS_PER_DRAIN = 8
MAX_FRAMES_PER_DRAIN = 1024
# TCP probes a silent client at this interval, and disconnects it after this many probes without an answer.
# ZeroMQ's own heartbeats abort the process if a connection breaks while its queue is full (libzmq 4.3.5).
KEEPALIVE_INTERVAL_S = 10
KEEPALIVE_PROBES = 3


@dataclass(slots=True)
class _Sender:
    """A link key, the process that has it, and the chunk numbers that were used with it."""

    peer: PeerId
    instance: str
    key: LinkKey = field(default_factory=LinkKey.random)
    recent: dict[int, None] = field(default_factory=dict)  # in order of arrival
    forgotten: int = -1  # the highest number that has left ``recent``

    def is_replay(self, number: int) -> bool:
        return number <= self.forgotten or number in self.recent

    def record(self, number: int) -> None:
        self.recent[number] = None
        if len(self.recent) > REPLAY_WINDOW:
            oldest = next(iter(self.recent))
            del self.recent[oldest]
            self.forgotten = max(self.forgotten, oldest)


class AesPort:
    """The receiving side: authenticates the headers of chunks, and passes the chunks to ``deliver``.

    The socket is a PULL socket, so it cannot reply and has no routing ids that a client could hijack. A
    dropped chunk is requested again like any other lost chunk.

    ``deliver`` gets the chunk before it is decrypted, so that another thread can do that. ``allow_plaintext``
    sets whether unencrypted chunks are accepted. ``is_authorized`` is called with a peer id and its instance.
    """

    def __init__(self, is_authorized: Callable[[PeerId, str], bool], *, allow_plaintext: bool) -> None:
        self._is_authorized = is_authorized
        self._allow_plaintext = allow_plaintext
        self.port = 0  # 0 if this peer has no AES port
        self.deliver: Callable[[PeerId, EncodedChunk], None] = lambda peer, chunk: None
        # Counts of malformed or modified chunks, and of those that were replayed or had no authorized sender.
        self.num_invalid = self.num_unauthorized = 0
        self._senders: dict[bytes, _Sender] = {}  # by the ID of their keys, least recently used first
        self._partial_message: list[zmq.Frame] = []  # the frames read so far of the current message

    def listen(self, sockets: Sockets, settings: TransportSettings) -> None:
        socket = apply_limits(sockets.context.socket(zmq.PULL), RECV_HWM)
        socket.setsockopt(zmq.AFFINITY, settings.io_threads.aes_inbound)
        socket.setsockopt(zmq.MAXMSGSIZE, limits.CHUNK_BYTES + TAG_BYTES)
        socket.setsockopt(zmq.TCP_KEEPALIVE, 1)
        socket.setsockopt(zmq.TCP_KEEPALIVE_IDLE, KEEPALIVE_INTERVAL_S)
        socket.setsockopt(zmq.TCP_KEEPALIVE_INTVL, KEEPALIVE_INTERVAL_S)
        socket.setsockopt(zmq.TCP_KEEPALIVE_CNT, KEEPALIVE_PROBES)
        socket.setsockopt(zmq.PLAIN_SERVER, 1)  # Clients send the expected peer id as their user name.
        socket.setsockopt(zmq.ZAP_DOMAIN, AES_DOMAIN)
        ports = [BULK_PORT, 0] if settings.bulk_port is None else [settings.bulk_port]
        self.port = bind(socket, settings.bind, "bulk_port", *ports)
        sockets.watch(socket, lambda: self._drain(socket))
        if self._allow_plaintext:
            log.warning(
                "The setting `encryption` is 'control', so large chunks are sent in plaintext (port %d) "
                "between this machine and machines on its LAN that have the same setting. Others can read "
                "these chunks, but cannot modify them.",
                self.port,
            )

    def _drain(self, socket: ZmqSocket) -> bool:
        chunks = 0
        for _ in range(MAX_FRAMES_PER_DRAIN):
            if not self._partial_message and not readable(socket):  # A message's frames arrive together.
                return False
            try:
                frame = socket.recv(zmq.NOBLOCK, copy=False)
            except zmq.Again:
                return False
            if len(self._partial_message) <= limits.FRAMES:
                self._partial_message.append(frame)
            if not frame.more:
                frames, self._partial_message = self._partial_message, []
                self.on_message(frames)
                chunks += 1
                if chunks == MAX_CHUNKS_PER_DRAIN:
                    break
        return True

    def link_key(self, peer: PeerId, instance: str) -> str:
        """Return a new key for a process that has just authenticated. Its earlier keys stay valid.

        No key is sent twice, so a machine's long-term key cannot be used to obtain one for recorded traffic.
        """
        earlier = [key_id for key_id, sender in self._senders.items() if sender.peer == peer]
        if len(earlier) >= MAX_KEYS_PER_PEER:
            del self._senders[earlier[0]]
        elif len(self._senders) >= MAX_KEYS:
            del self._senders[next(iter(self._senders))]
        sender = _Sender(peer, instance)
        self._senders[sender.key.id] = sender
        return sender.key.text

    def _is_allowed(self, sender: _Sender) -> bool:
        return self._is_authorized(sender.peer, sender.instance)

    def on_message(self, frames: list[zmq.Frame]) -> None:
        """Handle a message on the AES port: deliver it if its header is authentic and new."""
        frame = frames[0].bytes
        if len(frames) != 2 or len(frame) <= SEALED_PREFIX.size:
            self.num_invalid += 1
            return
        key_id, number = SEALED_PREFIX.unpack_from(frame)
        sender = self._senders.get(key_id)
        if sender is None or sender.is_replay(number) or not self._is_allowed(sender):
            self.num_unauthorized += 1
            return
        try:
            chunk = sender.key.open(number, frame, frames[1].buffer)
            header = codec.decode_chunk_header(chunk.head)
        except WireError:
            self.num_invalid += 1
            return
        # A compressed plaintext chunk could expand to many bytes before it has been verified.
        if not chunk.key and (not self._allow_plaintext or codec.is_compressed(chunk.head)):
            self.num_invalid += 1
            return
        sender.record(number)
        self._senders[key_id] = self._senders.pop(key_id)
        on_invalid = partial(self._on_invalid, sender, number)
        self.deliver(sender.peer, EncodedChunk(header, partial(_decode, chunk), bool(chunk.key), on_invalid))

    def _on_invalid(self, sender: _Sender, number: int, _: WireError) -> None:
        """Accept a header again after a payload did not match it. The real one may still arrive."""
        self.num_invalid += 1
        sender.recent.pop(number, None)

    def snapshot(self) -> dict[str, int]:
        """Return the port's counters for ``peek``."""
        return {"garbage": self.num_invalid, "unvouched": self.num_unauthorized}


def _decode(chunk: AesChunk) -> memoryview | SparseChunk:
    payload = decrypt_chunk(chunk.payload, chunk.key) if chunk.key else chunk.payload
    return codec.decode_payload(chunk.head, payload)
