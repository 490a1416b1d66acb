"""A separate port for large chunks between machines on a LAN, encrypted with AES-GCM.

ZeroMQ's CURVE encryption does not use the CPU's AES instructions, which makes it the bottleneck on a fast
LAN. Large chunks may therefore use a second port that has no transport encryption or authentication. Each
chunk is encrypted with AES-256-GCM instead, or sent in plaintext if both machines set
``encryption = "control"``.

The port accepts only chunks, and only those that an authorized machine has *announced* on its CURVE
connection. The announcement contains the chunk's header and, for an encrypted chunk, its key. The header
includes the digest that the payload must match, so it does not matter which client delivered the payload.
"""

from __future__ import annotations

import logging
import math
import secrets
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cache
from typing import Any

import zmq

from frogzmq.addresses import BULK_PORT, is_near, tcp_endpoint
from frogzmq.core.connections.contact import RETURN, host_of
from frogzmq.daemon.transport.sockets import (
    AND_MORE,
    Sockets,
    TransportSettings,
    ZmqSocket,
    bind,
    bounded,
    first,
    monitored,
    readable,
)
from frogzmq.errors import VersionMismatch, WireError
from frogzmq.types import PeerId
from frogzmq.wire import frames as codec
from frogzmq.wire import limits
from frogzmq.wire.frames import KEY_BYTES, NAME_BYTES, ChunkAnnouncement
from frogzmq.wire.messages import CHUNK_KIND, ChunkHeader, Identity

log = logging.getLogger("frogzmq.fabric")

NONCE = bytes(12)  # A constant nonce is safe because each key encrypts only one chunk.
TAG_BYTES = 16


@cache
def is_fast() -> bool:
    """Return whether the CPU has AES instructions. Without them, AES-GCM is slower than CURVE."""
    try:
        with open("/proc/cpuinfo", encoding="utf-8", errors="replace") as cpuinfo:
            flags = next((line for line in cpuinfo if line.lower().startswith(("flags", "features"))), "")
    except OSError:
        return False
    return "aes" in flags.split()  # on x86 and on ARM


# numpy and cryptography are imported on first use, so a peer that never transfers chunks does not load them.
def sealed(payload: Any, key: bytes, head: bytes) -> memoryview:
    """Encrypt ``payload`` with ``key``, which must never be reused. ``head`` is the associated data."""
    import numpy as np
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

    out = np.empty(len(payload) + TAG_BYTES, np.uint8).data  # A zeroed buffer would take 50% longer.
    AESGCM(key).encrypt_into(NONCE, payload, head, out)
    return out


def opened(payload: Any, key: bytes, head: bytes) -> memoryview:
    """Decrypt the output of ``encrypt_chunk``. Raises ``WireError`` if the payload or header was modified."""
    import numpy as np
    from cryptography.exceptions import InvalidTag
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

    if len(payload) < TAG_BYTES:
        raise WireError(f"An encrypted chunk of {len(payload)} bytes is too short to be valid.")
    out = np.empty(len(payload) - TAG_BYTES, np.uint8).data
    try:
        AESGCM(key).decrypt_into(NONCE, payload, head, out)
    except InvalidTag:
        raise WireError("An encrypted chunk was modified in transit.") from None
    return out


# Announcements whose chunk has not arrived yet. Each takes 0.5 KB. A machine has at most 1,024 in flight.
MAX_ANNOUNCED = 1 << 14
# Limits on "early" chunks, which have arrived before their announcement.
MAX_EARLY = 256
MAX_EARLY_BYTES = 32 << 20
EARLY_S = 10.0  # how long a chunk waits for its announcement, which is small and was sent at the same time
AES_DOMAIN = b"chunks"  # ZAP domain. Clients are authorized by address instead of key (see ``AllowList``).
WAITING_CHUNKS = 16  # chunks per client that ZeroMQ buffers here; further chunks wait at the sender
# Read limits, after which other sockets are served. Frames are limited too: a message can have any number.
CHUNKS_AT_ONCE = 8
FRAMES_AT_ONCE = 1024
# Interval between ZeroMQ heartbeats, and the time after which a client that does not answer is disconnected.
PULSE_MS = 10_000
PULSELESS_MS = 30_000


class AesPort:
    """The receiving side: matches chunks with their announcements and passes them to ``deliver``.

    The socket is a PULL, so it cannot reply and has no routing ids that a client could hijack. A chunk that
    arrives before its announcement is buffered, with limits on count, bytes and time (this class is a
    ``PeriodicTask``). A dropped chunk is requested again like any other lost chunk.

    ``allow_plaintext`` says whether unencrypted chunks are accepted.
    """

    def __init__(self, clock: Callable[[], float], *, clear: bool) -> None:
        self._clock = clock
        self._clear = clear
        self.port = 0  # 0 if this peer has no AES port
        self.deliver: Callable[[PeerId, ChunkHeader, memoryview], None] = lambda peer, header, payload: None
        self.deadline = math.inf
        # Counts of malformed or modified chunks, and of chunks that were not announced in time.
        self.garbage = self.unannounced = 0
        self._expected: dict[bytes, list[tuple[str, ChunkAnnouncement]]] = {}
        """A chunk's first frame -> (sender, announcement), with one entry per copy that is expected."""
        self._count = 0  # total number of entries in ``_expected``
        self._early: deque[tuple[float, bytes, memoryview]] = deque()  # (arrival time, first frame, payload)
        self._early_bytes = 0
        self._unfinished: list[zmq.Frame] = []  # the frames read so far of the current message

    def listen(self, sockets: Sockets, settings: TransportSettings) -> None:
        socket = bounded(sockets.context.socket(zmq.PULL), WAITING_CHUNKS)
        socket.setsockopt(zmq.MAXMSGSIZE, limits.CHUNK_BYTES + TAG_BYTES)
        socket.setsockopt(zmq.HEARTBEAT_IVL, PULSE_MS)
        socket.setsockopt(zmq.HEARTBEAT_TIMEOUT, PULSELESS_MS)
        socket.setsockopt(zmq.PLAIN_SERVER, 1)  # Clients send the expected peer id as their user name.
        socket.setsockopt(zmq.ZAP_DOMAIN, AES_DOMAIN)
        ports = [BULK_PORT, 0] if settings.bulk_port is None else [settings.bulk_port]
        self.port = bind(socket, settings.bind, "bulk_port", *ports)
        sockets.watch(socket, lambda: self._drain(socket))
        if self._clear:
            log.warning(
                "The setting `encryption` is 'control', so large chunks are sent in plaintext (port %d) "
                "between this machine and machines on its LAN that have the same setting. Others can read "
                "these chunks, but cannot modify them.",
                self.port,
            )

    def _drain(self, socket: ZmqSocket) -> bool:
        chunks = 0
        for _ in range(FRAMES_AT_ONCE):
            if not readable(socket):
                return False
            try:
                frame = socket.recv(zmq.NOBLOCK, copy=False)
            except zmq.Again:
                return False
            if len(self._unfinished) <= limits.FRAMES:
                self._unfinished.append(frame)
            if not frame.more:
                frames, self._unfinished = self._unfinished, []
                self.arrived(frames)
                chunks += 1
                if chunks == CHUNKS_AT_ONCE:
                    break
        return True

    def announced(self, peer: str, frame: bytes) -> None:
        """Handle a chunk announcement from ``peer``'s authenticated connection.

        Raises the same errors as ``codec.decode``.
        """
        announcement = codec.announced(frame)
        if not announcement.key and not self._clear:
            raise WireError(
                "A plaintext chunk was announced, but this machine accepts only encrypted chunks."
            )
        for early in [early for early in self._early if early[1] == announcement.name]:
            self._early.remove(early)
            self._early_bytes -= len(early[2])
            if self._take(peer, announcement, early[2]):
                return
        self._expected.setdefault(announcement.name, []).append((peer, announcement))
        self._count += 1
        if self._count > MAX_ANNOUNCED:
            self._count -= len(self._expected.pop(next(iter(self._expected))))

    def arrived(self, frames: list[zmq.Frame]) -> None:
        """Handle a message on the AES port: deliver it if it was announced, and buffer it otherwise."""
        name = frames[0].bytes
        if len(frames) != 2 or not (len(name) == NAME_BYTES or (self._clear and _is_chunk(name, frames[1]))):
            self.garbage += 1
            return
        payload = frames[1].buffer
        expected = self._expected.get(name)
        if expected:
            # A payload that fails was forged. Keep the announcement, as the real one may still arrive.
            if self._take(*expected[0], payload):
                del expected[0]
                self._count -= 1
            if not expected:
                del self._expected[name]
            return
        self._early.append((self._clock(), name, payload))
        self._early_bytes += len(payload)
        while len(self._early) > MAX_EARLY or self._early_bytes > MAX_EARLY_BYTES:
            self._drop()
        self.deadline = self._early[0][0] + EARLY_S if self._early else math.inf

    def _take(self, peer: str, announcement: ChunkAnnouncement, payload: memoryview) -> bool:
        """Decrypt and deliver a chunk. Return False if it does not match the announcement."""
        try:
            head = announcement.head
            key = announcement.key
            chunk = codec.decode([head, opened(payload, key, head) if key else payload])
        except WireError:
            self.garbage += 1
            return False
        assert isinstance(chunk, codec.ChunkFrame)
        self.deliver(PeerId(peer), chunk.header, memoryview(chunk.payload))
        return True

    def _drop(self) -> None:
        self._early_bytes -= len(self._early.popleft()[2])
        self.unannounced += 1

    def run(self, now: float) -> None:
        """Drop early chunks whose announcement did not arrive in time."""
        while self._early and now >= self._early[0][0] + EARLY_S:
            self._drop()
        self.deadline = self._early[0][0] + EARLY_S if self._early else math.inf

    def snapshot(self) -> dict[str, int]:
        """Return the port's counters for ``peek``.

        ``vouches`` is the number of announcements whose chunk has not arrived. ``unvouched`` is the number of
        chunks that were dropped without an announcement. ``garbage`` counts invalid messages.
        """
        return {
            "vouches": self._count,
            "early": len(self._early),
            "early_bytes": self._early_bytes,
            "garbage": self.garbage,
            "unvouched": self.unannounced,
        }


def _is_chunk(head: bytes, payload: zmq.Frame) -> bool:
    """Return whether the frames are a valid uncompressed plaintext chunk.

    Compressed chunks are rejected, because a few unauthenticated bytes could expand to many.
    """
    if head[3:4] != bytes((CHUNK_KIND,)) or codec.is_packed(head):
        return False
    try:
        codec.decode([head, payload.buffer])
    except (VersionMismatch, WireError):
        return False
    return True


AHEAD = 16  # Encrypted copies that may be queued per connection. Further chunks use the CURVE lanes.
# After a failure, only the CURVE lanes are used for this long. The time doubles with every failure.
REST_S = 30.0
MAX_REST_S = 600.0
# The connection counts as failed if more than 4 chunks, plus one per 16 chunks sent, had to be retransmitted.
MAX_REPEATS = 4
REPEATS_PER = 16
LATELY = 256  # When this many chunks have been counted, both counts are halved so that old ones weigh less.
REMEMBERED = 1024  # Sent chunks remembered to detect retransmissions. This many can be in flight.
SILENT_MS = 30_000
"""The kernel closes a connection if nothing is acknowledged for this long. Time during which the receiver is
full or stopped counts too, so this exceeds the timeout for a silent machine (``silent_dead_after_s``)."""
TELL_AFTER_S = 3.0  # how long a connection may take to open before that is logged

UNTRIED = "no large chunk has been sent yet"


@dataclass(slots=True)
class AesLink:
    """The connections to one peer's AES port. ``address`` is empty if that port cannot be used."""

    peer: str
    name: str
    at: str
    clear: bool = False  # whether chunks are sent unencrypted
    why: str = UNTRIED  # why chunks use the CURVE lanes instead; empty while the AES port is in use
    socket: ZmqSocket | None = None
    monitor: ZmqSocket | None = None
    opened: float = 0.0
    count: int = 0  # chunks sent since the socket was opened, halved periodically
    again: int = 0  # how many of those had to be retransmitted
    rest_s: float = REST_S
    rest_until: float = 0.0
    sent: dict[bytes, bool] = field(default_factory=dict)  # chunk id -> whether it was retransmitted


class AesSender:
    """The sending side: sends large chunks to other peers' AES ports. Links are keyed by endpoint.

    The AES port is only an optimization. A chunk that cannot be sent on it immediately uses a CURVE lane, and
    so does every retransmitted chunk. If a connection breaks, or many chunks need retransmission (they are
    modified in transit, or a firewall has started to drop them), all chunks use the CURVE lanes for a while.

    ``on_lost`` is called with a peer id if chunks in flight to that peer may have been lost.
    """

    def __init__(self, sockets: Sockets, settings: TransportSettings) -> None:
        self._sockets = sockets
        self._settings = settings
        self._links: dict[str, AesLink] = {}
        self.on_lost: Callable[[str], None] = lambda peer: None

    def found(self, endpoint: str, address: str, identity: Identity) -> None:
        """Decide whether to use the AES port of a peer that has answered on an encrypted link.

        ``endpoint`` identifies the link, and ``address`` is its resolved address.
        """
        host = host_of(address)
        link = AesLink(identity.peer, identity.name, "", self._settings.clear and identity.clear)
        if not identity.bulk_port or not (link.clear or (self._settings.sealed and identity.sealed)):
            link.why = f"{identity.name} and this machine do not both support the AES port"
        elif not address.startswith("tcp://"):
            link.why = "the connection is relayed"
        elif not is_near(host):
            link.why = f"{host} is not a LAN address"
        else:
            link.at = tcp_endpoint(host, identity.bulk_port)
        old = self._links.get(endpoint)
        unchanged = old is not None and (old.peer, old.at, old.clear) == (link.peer, link.at, link.clear)
        if not unchanged:  # A repeated handshake on an unchanged link keeps the existing connections.
            self.drop(endpoint)
            self._links[endpoint] = link

    def drop(self, endpoint: str) -> None:
        link = self._links.pop(endpoint, None)
        if link is not None:
            self._shut(link)

    def send(self, endpoint: str, head: bytes, payload: Any) -> bytes:
        """Send a chunk to the AES port and return the announcement, which the caller must send.

        Returns b"" if the chunk cannot be sent this way right now. The caller then uses a CURVE lane.
        """
        link = self._links.get(endpoint)
        if link is None or not link.at:
            return b""
        chunk_id = head[codec.CHUNK_NAME]
        if chunk_id in link.sent:
            self._repeats(link, chunk_id)
            return b""
        if link.socket is None and not self._open(link):
            return b""
        assert link.socket is not None
        if not link.socket.poll(0, zmq.POLLOUT):  # Check first, to avoid encrypting a chunk needlessly.
            self._waits(link)
            return b""
        if link.clear:
            first_frame = head
            announcement = codec.announce(head)
        else:
            first_frame = secrets.token_bytes(NAME_BYTES)
            key = secrets.token_bytes(KEY_BYTES)
            payload = sealed(payload, key, head)
            announcement = codec.announce_sealed(first_frame, key, head)
        try:
            first(link.socket, first_frame, AND_MORE)
            link.socket.send(payload, zmq.NOBLOCK, copy=False)
        except zmq.Again:
            self._waits(link)
            return b""
        self._count(link, chunk_id)
        return announcement

    @staticmethod
    def _count(link: AesLink, chunk_id: bytes) -> None:
        link.sent[chunk_id] = False
        if len(link.sent) > REMEMBERED:
            del link.sent[next(iter(link.sent))]
        link.count += 1
        if link.count >= LATELY:
            link.count = link.count // 2
            link.again = link.again // 2
        if link.why:
            link.why = ""
            security = "in plaintext" if link.clear else "encrypted with AES-GCM"
            log.info("Large chunks for %s (%s) are sent %s to %s.", link.name, link.peer, security, link.at)

    def _repeats(self, link: AesLink, chunk_id: bytes) -> None:
        link.again += not link.sent[chunk_id]
        link.sent[chunk_id] = True
        if link.again > MAX_REPEATS + link.count // REPEATS_PER:
            self._fail(link, "too many chunks sent to its AES port were lost or corrupted")

    def _open(self, link: AesLink) -> bool:
        now = time.monotonic()
        if now < link.rest_until:
            return False
        link.opened = now
        link.count = 0
        link.again = 0
        try:
            self._connect(link)
        except zmq.ZMQError as error:  # too many open sockets
            self._fail(link, f"cannot connect: {error.strerror}")
        return link.socket is not None

    def _connect(self, link: AesLink) -> None:
        socket = link.socket = bounded(self._sockets.context.socket(zmq.PUSH), AHEAD)
        socket.setsockopt(zmq.IPV6, int("[" in link.at))
        socket.setsockopt(zmq.IMMEDIATE, 1)  # Nothing is queued without a connection, so sends fail at once.
        socket.setsockopt(zmq.RECONNECT_IVL, 500)
        socket.setsockopt(zmq.RECONNECT_IVL_MAX, 30_000)
        socket.setsockopt(zmq.TCP_MAXRT, SILENT_MS)
        socket.setsockopt(zmq.PLAIN_USERNAME, link.peer.encode())  # A different peer there will reject us.
        socket.setsockopt(zmq.PLAIN_PASSWORD, b"-")
        monitor = socket.get_monitor_socket(zmq.EVENT_DISCONNECTED)
        monitor.setsockopt(zmq.LINGER, 0)
        self._sockets.watch(monitor, lambda: self._news(link))
        link.monitor = monitor
        for _ in range(self._settings.lanes):
            socket.connect(link.at)

    def _waits(self, link: AesLink) -> None:
        """Handle a socket that is not connected or has a full queue. Logs once if it fails to connect."""
        overdue = time.monotonic() > link.opened + TELL_AFTER_S
        if overdue and not link.count and not link.why.startswith("no conn"):
            link.why = (
                f"no connection to {link.at}; open that port on the other machine, or change `bulk_port` in "
                "its settings"
            )
            self._tell(link, "")

    def _news(self, link: AesLink) -> bool:
        """Fail the link if a connection has closed, because chunks in flight may be lost.

        A connection that closes before the first chunk was sent has been rejected.
        """
        assert link.monitor is not None
        if any(code == zmq.EVENT_DISCONNECTED for code, _ in monitored(link.monitor)):
            refused = f"the listener at {link.at} rejected this machine"
            self._fail(link, "the connection to its AES port was lost" if link.count else refused)
        return False

    def _fail(self, link: AesLink, reason: str) -> None:
        self._shut(link)
        link.why = reason
        link.rest_until = time.monotonic() + link.rest_s
        self._tell(link, f" for {link.rest_s:.0f} s")
        link.rest_s = min(link.rest_s * 2, MAX_REST_S)
        if link.count:
            self.on_lost(link.peer)

    @staticmethod
    def _tell(link: AesLink, duration_text: str) -> None:
        # Warn only if the user explicitly chose plaintext chunks for speed.
        level = logging.WARNING if link.clear else logging.INFO
        log.log(
            level,
            "Large chunks for %s use the slower CURVE connections%s: %s.",
            link.name,
            duration_text,
            link.why,
        )

    def _shut(self, link: AesLink) -> None:
        # Queued chunks may reference arena memory that will be reused, so they are dropped with the socket.
        if link.socket is not None:
            link.socket.disable_monitor()
            if link.monitor is not None:
                self._sockets.unwatch(link.monitor)
                link.monitor.close(0)
            link.socket.close(0)
        link.socket = link.monitor = None
        link.sent.clear()  # Retransmitting these chunks must not count against the next connection.

    def row(self, endpoint: str) -> dict[str, str | bool]:
        """Describe a link's use of the AES port for ``peek`` and ``doctor``.

        ``at`` is the port's endpoint, ``clear`` is True for plaintext, ``why`` is the reason if the port is
        not in use, and ``failed`` is True if that reason is anything other than a lack of traffic.
        """
        link = self._links.get(endpoint)
        if link is None:
            inbound = endpoint.startswith(RETURN)
            reason = "the peer's inbound connection is used" if inbound else "there is no encrypted link"
            return {"at": "", "clear": False, "why": reason, "failed": False}
        return {"at": link.at, "clear": link.clear, "why": link.why, "failed": link.why not in ("", UNTRIED)}
