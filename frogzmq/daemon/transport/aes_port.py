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
import secrets
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import zmq

from frogzmq.addresses import BULK_PORT, is_local_network, tcp_endpoint
from frogzmq.core.connections.contact import INBOUND_SCHEME, RELAY_SCHEME, host_of
from frogzmq.daemon.transport.reactor import Sockets
from frogzmq.daemon.transport.settings import TransportSettings
from frogzmq.daemon.transport.sockets import (
    NOBLOCK_MORE,
    ZmqSocket,
    apply_limits,
    bind,
    monitor_events,
    readable,
    send_first_frame,
    writable,
)
from frogzmq.errors import VersionMismatch, WireError
from frogzmq.platform import tcp
from frogzmq.types import PeerId
from frogzmq.wire import frames as codec
from frogzmq.wire import limits
from frogzmq.wire.frames import CHUNK_KIND, KEY_BYTES, NAME_BYTES, ChunkAnnouncement, ChunkHeader
from frogzmq.wire.messages.base import Identity

log = logging.getLogger("frogzmq.fabric")

NONCE = bytes(12)  # A constant nonce is safe because each key encrypts only one chunk.
TAG_BYTES = 16  # size of the authentication tag that AES-GCM appends


# numpy and cryptography are imported on first use, so a peer that never transfers chunks does not load them.
def encrypt_chunk(payload: Any, key: bytes, head: bytes) -> memoryview:
    """Encrypt ``payload`` with ``key``, which must never be reused. ``head`` is the associated data."""
    import numpy as np
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

    out = np.empty(len(payload) + TAG_BYTES, np.uint8).data  # A zeroed buffer would take 50% longer.
    if hasattr(AESGCM, "encrypt_into"):  # cryptography 47 and later, which saves a copy
        AESGCM(key).encrypt_into(NONCE, payload, head, out)
    else:
        out[:] = AESGCM(key).encrypt(NONCE, payload, head)
    return out


def decrypt_chunk(payload: Any, key: bytes, head: bytes) -> memoryview:
    """Decrypt the output of ``encrypt_chunk``. Raises ``WireError`` if the payload or header was modified."""
    import numpy as np
    from cryptography.exceptions import InvalidTag
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

    if len(payload) < TAG_BYTES:
        raise WireError(f"An encrypted chunk of {len(payload)} bytes is too short to be valid.")
    out = np.empty(len(payload) - TAG_BYTES, np.uint8).data
    try:
        if hasattr(AESGCM, "decrypt_into"):
            AESGCM(key).decrypt_into(NONCE, payload, head, out)
        else:
            out[:] = AESGCM(key).decrypt(NONCE, payload, head)
    except InvalidTag:
        raise WireError("An encrypted chunk was modified in transit.") from None
    return out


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


class AesPort:
    """The receiving side: matches chunks with their announcements and passes them to ``deliver``.

    The socket is a PULL socket, so it cannot reply and has no routing ids that a client could hijack. A chunk
    that arrives before its announcement is buffered, with limits on count, bytes and time. The event loop
    calls ``run`` to enforce the time limit. A dropped chunk is requested again like any other lost chunk.

    ``allow_plaintext`` says whether unencrypted chunks are accepted.
    """

    def __init__(self, clock: Callable[[], float], *, allow_plaintext: bool) -> None:
        self._clock = clock
        self._allow_plaintext = allow_plaintext
        self.port = 0  # 0 if this peer has no AES port
        # The last argument says whether the chunk was encrypted, and so has been authenticated.
        self.deliver: Callable[[PeerId, ChunkHeader, memoryview, bool], None] = lambda *chunk: None
        self.deadline = math.inf
        # Counts of malformed or modified chunks, and of chunks that were not announced in time.
        self.num_invalid = self.num_unannounced = 0
        self._expected: dict[bytes, list[tuple[str, ChunkAnnouncement]]] = {}
        """A chunk's first frame -> (sender, announcement), with one entry per copy that is expected."""
        self._num_expected = 0  # total number of entries in ``_expected``
        self._early: deque[tuple[float, bytes, memoryview]] = deque()  # (arrival time, first frame, payload)
        self._early_bytes = 0
        self._partial_message: list[zmq.Frame] = []  # the frames read so far of the current message

    def listen(self, sockets: Sockets, settings: TransportSettings) -> None:
        socket = apply_limits(sockets.context.socket(zmq.PULL), RECV_HWM)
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
        for early in [early for early in self._early if early[1] == announcement.name]:
            self._early.remove(early)
            self._early_bytes -= len(early[2])
            if self._try_deliver(peer, announcement, early[2]):
                return
        self._expected.setdefault(announcement.name, []).append((peer, announcement))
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
            # A payload that does not match the announcement was forged. Keep the announcement in that case,
            # because the real payload may still arrive.
            if self._try_deliver(*expected[0], payload):
                del expected[0]
                self._num_expected -= 1
            if not expected:
                del self._expected[name]
            return
        self._early.append((self._clock(), name, payload))
        self._early_bytes += len(payload)
        while len(self._early) > MAX_EARLY_CHUNKS or self._early_bytes > MAX_EARLY_BYTES:
            self._drop_oldest_early()
        self.deadline = self._early[0][0] + EARLY_TIMEOUT_S if self._early else math.inf

    def _try_deliver(self, peer: str, announcement: ChunkAnnouncement, payload: memoryview) -> bool:
        """Decrypt and deliver a chunk. Return False if it does not match the announcement."""
        try:
            head = announcement.head
            key = announcement.key
            chunk = codec.decode([head, decrypt_chunk(payload, key, head) if key else payload])
        except WireError:
            self.num_invalid += 1
            return False
        assert isinstance(chunk, codec.ChunkFrame)
        self.deliver(PeerId(peer), chunk.header, memoryview(chunk.payload), bool(key))
        return True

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


# Encrypted copies that may be queued per connection. Further chunks use the CURVE lanes, so this is high
# enough for flow control to be the usual limit.
SEND_HWM = 64
# After a failure, only the CURVE lanes are used for this long. The time doubles with every failure.
INITIAL_BACKOFF_S = 30.0
MAX_BACKOFF_S = 600.0
# The connection counts as failed if more than 4 chunks, plus one per 16 chunks sent, had to be retransmitted.
BASE_ALLOWED_RETRANSMITS = 4
CHUNKS_PER_ALLOWED_RETRANSMIT = 16
# When this many chunks have been counted, both counts are halved so that old ones weigh less.
DECAY_AFTER_CHUNKS = 256
MAX_TRACKED_CHUNKS = 1024  # Sent chunks remembered to detect retransmissions. This many can be in flight.
ACK_TIMEOUT_MS = 30_000
"""The kernel closes a connection if nothing is acknowledged for this long. Time during which the receiver is
full or stopped counts too, so this exceeds the timeout for a silent machine (``silent_dead_after_s``)."""
LOG_UNCONNECTED_AFTER_S = 3.0  # how long a connection may take to open before that is logged

NOT_USED_YET = "no large chunk has been sent yet"


@dataclass(slots=True)
class AesLink:
    """The connections to one peer's AES port. ``address`` is empty if that port cannot be used."""

    peer: str
    name: str  # the machine's name, for log messages
    address: str
    plaintext: bool = False  # whether chunks are sent unencrypted
    # why chunks use the CURVE lanes instead; empty while the AES port is in use
    fallback_reason: str = NOT_USED_YET
    socket: ZmqSocket | None = None
    monitor: ZmqSocket | None = None
    opened_at: float = 0.0
    num_sent: int = 0  # chunks sent since the socket was opened, halved periodically
    num_retransmitted: int = 0  # how many of those had to be retransmitted
    backoff_s: float = INITIAL_BACKOFF_S
    retry_at: float = 0.0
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
        self.on_connected: Callable[[], None] = lambda: None  # called for the first chunk on new connections

    def add_link(self, endpoint: str, address: str, identity: Identity) -> None:
        """Decide whether to use the AES port of a peer that has answered on an encrypted link.

        ``endpoint`` identifies the link, and ``address`` is its resolved address.
        """
        host = host_of(address)
        # ``identity.clear`` and ``identity.sealed`` say that the peer accepts plaintext and encrypted chunks.
        link = AesLink(identity.peer, identity.name, "", self._settings.plaintext_chunks and identity.clear)
        if not identity.bulk_port or not (link.plaintext or (self._settings.aes_chunks and identity.sealed)):
            link.fallback_reason = f"{identity.name} and this machine do not both support the AES port"
        elif endpoint.startswith(RELAY_SCHEME):
            link.fallback_reason = "the connection is relayed"
        elif not is_local_network(host):
            link.fallback_reason = f"{host} is not a LAN address"
        else:
            link.address = tcp_endpoint(host, identity.bulk_port)
        old = self._links.get(endpoint)
        unchanged = old is not None and (old.peer, old.address, old.plaintext) == (
            link.peer,
            link.address,
            link.plaintext,
        )
        if not unchanged:  # A repeated handshake on an unchanged link keeps the existing connections.
            self.drop(endpoint)
            self._links[endpoint] = link

    def drop(self, endpoint: str) -> None:
        link = self._links.pop(endpoint, None)
        if link is not None:
            self._close_sockets(link)

    def is_encrypting(self, endpoint: str) -> bool:
        """Return whether encrypted chunks are currently being sent to the link's AES port."""
        link = self._links.get(endpoint)
        return link is not None and not link.plaintext and not link.fallback_reason

    def send(self, endpoint: str, head: bytes, payload: Any) -> bytes:
        """Send a chunk to the AES port and return the announcement, which the caller must send.

        Returns b"" if the chunk cannot be sent this way right now. The caller then uses a CURVE lane.
        """
        link = self._links.get(endpoint)
        if link is None or not link.address:
            return b""
        chunk_id = head[codec.CHUNK_ID_SLICE]
        if chunk_id in link.sent:
            self._record_retransmit(link, chunk_id)
            return b""
        if link.socket is None and not self._open(link):
            return b""
        assert link.socket is not None
        if not writable(link.socket):  # Check first, to avoid encrypting a chunk needlessly.
            self._on_send_blocked(link)
            return b""
        if link.plaintext:
            first_frame = head
            announcement = codec.announce(head)
        else:
            first_frame = secrets.token_bytes(NAME_BYTES)
            key = secrets.token_bytes(KEY_BYTES)
            payload = encrypt_chunk(payload, key, head)
            announcement = codec.announce_encrypted(first_frame, key, head)
        try:
            send_first_frame(link.socket, first_frame, NOBLOCK_MORE)
            link.socket.send(payload, zmq.NOBLOCK, copy=False)
        except zmq.Again:
            self._on_send_blocked(link)
            return b""
        self._record_sent(link, chunk_id)
        return announcement

    def _record_sent(self, link: AesLink, chunk_id: bytes) -> None:
        link.sent[chunk_id] = False
        if len(link.sent) > MAX_TRACKED_CHUNKS:
            del link.sent[next(iter(link.sent))]
        link.num_sent += 1
        if link.num_sent >= DECAY_AFTER_CHUNKS:
            link.num_sent = link.num_sent // 2
            link.num_retransmitted = link.num_retransmitted // 2
        if link.fallback_reason:
            link.fallback_reason = ""
            self.on_connected()
            security = "in plaintext" if link.plaintext else "encrypted with AES-GCM"
            log.info(
                "Large chunks for %s (%s) are sent %s to %s.", link.name, link.peer, security, link.address
            )

    def _record_retransmit(self, link: AesLink, chunk_id: bytes) -> None:
        link.num_retransmitted += not link.sent[chunk_id]
        link.sent[chunk_id] = True
        if link.num_retransmitted > BASE_ALLOWED_RETRANSMITS + link.num_sent // CHUNKS_PER_ALLOWED_RETRANSMIT:
            self._fail(link, "too many chunks sent to its AES port were lost or corrupted")

    def _open(self, link: AesLink) -> bool:
        """Open the link's socket, unless it is backing off after a failure. Return whether it is open."""
        now = time.monotonic()
        if now < link.retry_at:
            return False
        link.opened_at = now
        link.num_sent = 0
        link.num_retransmitted = 0
        try:
            self._connect(link)
        except zmq.ZMQError as error:  # too many open sockets
            self._fail(link, f"cannot connect: {error.strerror}")
        return link.socket is not None

    def _connect(self, link: AesLink) -> None:
        socket = link.socket = apply_limits(self._sockets.context.socket(zmq.PUSH), SEND_HWM)
        socket.setsockopt(zmq.IPV6, int("[" in link.address))
        socket.setsockopt(zmq.IMMEDIATE, 1)  # Nothing is queued without a connection, so sends fail at once.
        socket.setsockopt(zmq.RECONNECT_IVL, 500)
        socket.setsockopt(zmq.RECONNECT_IVL_MAX, 30_000)
        if tcp.HAS_ACK_TIMEOUT:  # Otherwise a silent connection fails by its retransmitted chunks.
            socket.setsockopt(zmq.TCP_MAXRT, ACK_TIMEOUT_MS)
        socket.setsockopt(zmq.PLAIN_USERNAME, link.peer.encode())  # A different peer there will reject us.
        socket.setsockopt(zmq.PLAIN_PASSWORD, b"-")
        monitor = socket.get_monitor_socket(zmq.EVENT_DISCONNECTED)
        monitor.setsockopt(zmq.LINGER, 0)
        self._sockets.watch(monitor, lambda: self._drain_monitor(link))
        link.monitor = monitor
        for _ in range(self._settings.lanes):
            socket.connect(link.address)

    def _on_send_blocked(self, link: AesLink) -> None:
        """Handle a socket that is not connected or has a full queue. Logs once if it fails to connect."""
        overdue = time.monotonic() > link.opened_at + LOG_UNCONNECTED_AFTER_S
        advice = "open that port on the other machine, or change `bulk_port` in its settings"
        reason = f"no connection to {link.address}; {advice}"
        if overdue and not link.num_sent and link.fallback_reason != reason:
            link.fallback_reason = reason
            self._log_fallback(link, "")

    def _drain_monitor(self, link: AesLink) -> bool:
        """Fail the link if a connection has closed, because chunks in flight may be lost.

        A connection that closes before the first chunk was sent has been rejected.
        """
        assert link.monitor is not None
        if any(code == zmq.EVENT_DISCONNECTED for code, _ in monitor_events(link.monitor)):
            refused = f"the listener at {link.address} rejected this machine"
            self._fail(link, "the connection to its AES port was lost" if link.num_sent else refused)
        return False

    def _fail(self, link: AesLink, reason: str) -> None:
        self._close_sockets(link)
        link.fallback_reason = reason
        link.retry_at = time.monotonic() + link.backoff_s
        self._log_fallback(link, f" for {link.backoff_s:.0f} s")
        link.backoff_s = min(link.backoff_s * 2, MAX_BACKOFF_S)
        if link.num_sent:
            self.on_lost(link.peer)

    @staticmethod
    def _log_fallback(link: AesLink, duration_text: str) -> None:
        # Warn only if the user explicitly chose plaintext chunks for speed.
        level = logging.WARNING if link.plaintext else logging.INFO
        log.log(
            level,
            "Large chunks for %s use the slower CURVE connections%s: %s.",
            link.name,
            duration_text,
            link.fallback_reason,
        )

    def _close_sockets(self, link: AesLink) -> None:
        # Queued chunks may reference arena memory that will be reused, so they are dropped with the socket.
        if link.socket is not None:
            link.socket.disable_monitor()
            if link.monitor is not None:
                self._sockets.unwatch(link.monitor)
                link.monitor.close(0)
            link.socket.close(0)
        link.socket = link.monitor = None
        link.sent.clear()  # Retransmitting these chunks must not count against the next connection.

    def link_status(self, endpoint: str) -> dict[str, str | bool]:
        """Describe a link's use of the AES port for ``peek`` and ``doctor``.

        ``at`` is the port's endpoint, ``clear`` is True for plaintext, ``why`` is the reason if the port is
        not in use, and ``failed`` is True if that reason is anything other than a lack of traffic.
        """
        link = self._links.get(endpoint)
        if link is None:
            inbound = endpoint.startswith(INBOUND_SCHEME)
            reason = "the peer's inbound connection is used" if inbound else "there is no encrypted link"
            return {"at": "", "clear": False, "why": reason, "failed": False}
        return {
            "at": link.address,
            "clear": link.plaintext,
            "why": link.fallback_reason,
            "failed": link.fallback_reason not in ("", NOT_USED_YET),
        }
