"""A separate port for large chunks between machines on a LAN, encrypted with AES-GCM.

ZeroMQ's CURVE encryption does not use the CPU's AES instructions, which makes it the bottleneck on a fast
LAN. Large chunks may therefore use a second port that has no transport encryption or authentication. Each
chunk is encrypted with AES-256-GCM instead, or sent in plaintext if both machines set
``encryption = "control"``.

The port accepts only chunks, and only those that an authorized machine has *announced* on its CURVE
connection. The announcement contains the chunk's header and, for an encrypted chunk, its key. An encrypted
payload must pass authentication with that key, and a plaintext one must match the header's digest, so it does
not matter which client delivered the payload.

If this port cannot be used, chunks use the *CURVE lanes*, which are the link's regular parallel connections.
"""

from __future__ import annotations

import logging
import math
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import zmq

from frogzmq.addresses import BULK_PORT
from frogzmq.daemon.chunk_receiver import EncodedChunk
from frogzmq.daemon.transport.aes_chunks import TAG_BYTES, decrypt_chunk
from frogzmq.daemon.transport.reactor import Sockets
from frogzmq.daemon.transport.settings import TransportSettings
from frogzmq.daemon.transport.sockets import ZmqSocket, apply_limits, bind, readable
from frogzmq.errors import VersionMismatch, WireError
from frogzmq.types import PeerId
from frogzmq.wire import frames as codec
from frogzmq.wire import limits
from frogzmq.wire.blocks import SparseChunk
from frogzmq.wire.frames import CHUNK_KIND, NAME_BYTES, ChunkAnnouncement, ChunkHeader

log = logging.getLogger("frogzmq.fabric")

# Limit on announcements whose chunk has not arrived. Each takes 0.5 KB, and a machine has at most 1,024 in
# flight.
MAX_ANNOUNCED = 1 << 14
# Limits on "early" chunks, which have arrived before their announcement.
MAX_EARLY_CHUNKS = 256
MAX_EARLY_BYTES = 32 << 20
# how long a chunk waits for its announcement, which is small and was sent at the same time
EARLY_TIMEOUT_S = 10.0
# The port's domain in ZeroMQ's authentication protocol. Clients are authorized by address instead of by key
# (see ``AllowList``).
AES_DOMAIN = b"chunks"
RECV_HWM = 16  # chunks per client that ZeroMQ buffers here; further chunks wait at the sender
# Read limits, after which other sockets are served. Frames are limited too: a message can have any number.
MAX_CHUNKS_PER_DRAIN = 8
MAX_FRAMES_PER_DRAIN = 1024
# Interval between ZeroMQ heartbeats, and the time after which a client that does not answer is disconnected.
HEARTBEAT_INTERVAL_MS = 10_000
HEARTBEAT_TIMEOUT_MS = 30_000


class _Expected(NamedTuple):
    """A chunk that has been announced."""

    sender: PeerId
    header: ChunkHeader
    announcement: ChunkAnnouncement


class AesPort:
    """The receiving side: matches chunks with their announcements and passes them to ``deliver``.

    The socket is a PULL socket, so it cannot reply and has no routing ids that a client could hijack. A chunk
    that arrives before its announcement is buffered, with limits on count, bytes and time. The event loop
    calls ``run`` to enforce the time limit. A dropped chunk is requested again like any other lost chunk.

    ``deliver`` gets the chunk before it is decrypted, so that another thread can do that. ``allow_plaintext``
    sets whether unencrypted chunks are accepted.
    """

    def __init__(self, clock: Callable[[], float], *, allow_plaintext: bool) -> None:
        self._clock = clock
        self._allow_plaintext = allow_plaintext
        self.port = 0  # 0 if this peer has no AES port
        self.deliver: Callable[[PeerId, EncodedChunk], None] = lambda peer, chunk: None
        self.deadline = math.inf
        # Counts of malformed or modified chunks, and of chunks that were not announced in time.
        self.num_invalid = self.num_unannounced = 0
        self._expected: dict[bytes, list[_Expected]] = {}
        """A chunk's first frame -> one entry per copy that is expected."""
        self._num_expected = 0  # total number of entries in ``_expected``
        self._early: deque[tuple[float, bytes, memoryview]] = deque()  # (arrival time, first frame, payload)
        self._early_bytes = 0
        self._to_retry: deque[_Expected] = deque()  # see ``_on_invalid``
        self._partial_message: list[zmq.Frame] = []  # the frames read so far of the current message

    def listen(self, sockets: Sockets, settings: TransportSettings) -> None:
        socket = apply_limits(sockets.context.socket(zmq.PULL), RECV_HWM)
        socket.setsockopt(zmq.AFFINITY, settings.io_threads.aes_inbound)
        socket.setsockopt(zmq.MAXMSGSIZE, limits.CHUNK_BYTES + TAG_BYTES)
        socket.setsockopt(zmq.HEARTBEAT_IVL, HEARTBEAT_INTERVAL_MS)
        socket.setsockopt(zmq.HEARTBEAT_TIMEOUT, HEARTBEAT_TIMEOUT_MS)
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

    def on_announcement(self, peer: str, frame: bytes) -> None:
        """Handle a chunk announcement from ``peer``'s authenticated connection.

        Raises the same errors as ``codec.decode``.
        """
        announcement = codec.decode_announcement(frame)
        if not announcement.key and not self._allow_plaintext:
            raise WireError(
                "A plaintext chunk was announced, but this machine accepts only encrypted chunks."
            )
        self._expect(_Expected(PeerId(peer), codec.decode_chunk_header(announcement.head), announcement))

    def _expect(self, chunk: _Expected) -> None:
        name = chunk.announcement.name
        for index, (_, early_name, payload) in enumerate(self._early):
            if early_name == name:
                del self._early[index]
                self._early_bytes -= len(payload)
                self._deliver(chunk, payload)
                return
        self._expected.setdefault(name, []).append(chunk)
        self._num_expected += 1
        if self._num_expected > MAX_ANNOUNCED:
            self._num_expected -= len(self._expected.pop(next(iter(self._expected))))

    def on_message(self, frames: list[zmq.Frame]) -> None:
        """Handle a message on the AES port: deliver it if it was announced, and buffer it otherwise."""
        name = frames[0].bytes
        if len(frames) != 2 or not (
            len(name) == NAME_BYTES or (self._allow_plaintext and _is_plaintext_chunk(name, frames[1]))
        ):
            self.num_invalid += 1
            return
        payload = frames[1].buffer
        expected = self._expected.get(name)
        if expected:
            chunk = expected.pop(0)
            self._num_expected -= 1
            if not expected:
                del self._expected[name]
            self._deliver(chunk, payload)
            return
        self._early.append((self._clock(), name, payload))
        self._early_bytes += len(payload)
        while len(self._early) > MAX_EARLY_CHUNKS or self._early_bytes > MAX_EARLY_BYTES:
            self._drop_oldest_early()
        self.deadline = self._early[0][0] + EARLY_TIMEOUT_S if self._early else math.inf

    def _deliver(self, chunk: _Expected, payload: memoryview) -> None:
        decode = partial(_decode, chunk.announcement, payload)
        is_authenticated = bool(chunk.announcement.key)
        on_invalid = partial(self._on_invalid, chunk)
        self.deliver(chunk.sender, EncodedChunk(chunk.header, decode, is_authenticated, on_invalid))

    def _on_invalid(self, chunk: _Expected, _: WireError) -> None:
        """Expect a chunk again after a payload did not match it. The real one may still arrive."""
        self.num_invalid += 1
        self._to_retry.append(chunk)
        if len(self._to_retry) > 1:
            return  # An outer call is looping. Recursing once per invalid early payload would be too deep.
        try:
            while self._to_retry:
                self._expect(self._to_retry[0])
                self._to_retry.popleft()
        finally:
            self._to_retry.clear()

    def _drop_oldest_early(self) -> None:
        self._early_bytes -= len(self._early.popleft()[2])
        self.num_unannounced += 1

    def run(self, now: float) -> None:
        """Drop early chunks whose announcement did not arrive in time."""
        while self._early and now >= self._early[0][0] + EARLY_TIMEOUT_S:
            self._drop_oldest_early()
        self.deadline = self._early[0][0] + EARLY_TIMEOUT_S if self._early else math.inf

    def snapshot(self) -> dict[str, int]:
        """Return the port's counters for ``peek``.

        ``vouches`` is the number of announcements whose chunk has not arrived. ``unvouched`` is the number of
        chunks that were dropped without an announcement. ``garbage`` counts invalid messages.
        """
        return {
            "vouches": self._num_expected,
            "early": len(self._early),
            "early_bytes": self._early_bytes,
            "garbage": self.num_invalid,
            "unvouched": self.num_unannounced,
        }


def _decode(announcement: ChunkAnnouncement, payload: memoryview) -> memoryview | SparseChunk:
    head, key = announcement.head, announcement.key
    return codec.decode_payload(head, decrypt_chunk(payload, key, head) if key else payload)


def _is_plaintext_chunk(head: bytes, payload: zmq.Frame) -> bool:
    """Return whether the frames are a valid uncompressed plaintext chunk.

    Compressed chunks are rejected, because a few unauthenticated bytes could expand to many.
    """
    if head[3:4] != bytes((CHUNK_KIND,)) or codec.is_compressed(head):
        return False
    try:
        codec.decode([head, payload.buffer])
    except (VersionMismatch, WireError):
        return False
    return True
