"""Connects to the AES ports of other peers (see ``aes_port``), and decides when they are used."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import count

import zmq

from frogzmq.base.platform import tcp
from frogzmq.base.platform.network import netns_id
from frogzmq.fabric.addresses import is_local_network, tcp_endpoint
from frogzmq.fabric.core.connections.contact import INBOUND_SCHEME, RELAY_SCHEME, host_of, is_loopback
from frogzmq.fabric.daemon.transport.aes_chunks import AesChunk, LinkKey
from frogzmq.fabric.daemon.transport.reactor import Sockets
from frogzmq.fabric.daemon.transport.settings import TransportSettings
from frogzmq.fabric.daemon.transport.sockets import (
    NOBLOCK_MORE,
    ZmqSocket,
    apply_limits,
    monitor_events,
    send_first_frame,
    writable,
)
from frogzmq.fabric.wire import frames as codec
from frogzmq.fabric.wire.messages.connections import Welcome

log = logging.getLogger(__name__)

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
    instance: str
    name: str  # the machine's name, for log messages
    address: str
    key: LinkKey
    plaintext: bool = False  # whether chunks are sent unencrypted
    # why chunks use the CURVE lanes instead; empty while the AES port is in use
    fallback_reason: str = NOT_USED_YET
    socket: ZmqSocket | None = None
    monitor: ZmqSocket | None = None
    opened_at: float = 0.0
    num_connections: int = 0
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
        self._numbers = count()  # One for all links, because several may have the same key.
        self.on_lost: Callable[[str], None] = lambda peer: None
        self.on_connected: Callable[[], None] = lambda: None  # called for the first chunk on new connections

    def add_link(self, endpoint: str, address: str, welcome: Welcome) -> None:
        """Decide whether to use the AES port of a peer that has answered on an encrypted link.

        ``endpoint`` identifies the link, and ``address`` is its resolved address.
        """
        host = host_of(address)
        identity = welcome.who
        # ``identity.clear`` and ``identity.sealed`` say that the peer accepts plaintext and encrypted chunks.
        plaintext = self._settings.plaintext_chunks and identity.clear
        key = LinkKey(welcome.link_key)
        link = AesLink(identity.peer, identity.instance, identity.name, "", key, plaintext)
        if not welcome.link_key or not (link.plaintext or (self._settings.aes_chunks and identity.sealed)):
            link.fallback_reason = f"{identity.name} and this machine do not both support the AES port"
        elif endpoint.startswith(RELAY_SCHEME):
            link.fallback_reason = "the connection is relayed"
        elif is_loopback(host) and identity.netns not in ("", netns_id()):
            link.fallback_reason = "the connection is tunneled"
        elif not is_local_network(host):
            link.fallback_reason = f"{host} is not a LAN address"
        else:
            link.address = tcp_endpoint(host, identity.bulk_port)
        old = self._links.get(endpoint)
        # A repeated handshake on an unchanged link keeps the existing connections.
        if old is None or (old.peer, old.address, old.plaintext) != (link.peer, link.address, link.plaintext):
            self.drop(endpoint)
            self._links[endpoint] = link
        self._links[endpoint].instance = identity.instance
        for other in self._links.values():  # The receiver keeps only its latest keys.
            if (other.peer, other.instance) == (identity.peer, identity.instance):
                other.key = key

    def drop(self, endpoint: str) -> None:
        link = self._links.pop(endpoint, None)
        if link is not None:
            self._close_sockets(link)

    def is_encrypting(self, endpoint: str) -> bool:
        """Return whether encrypted chunks are currently being sent to the link's AES port."""
        link = self._links.get(endpoint)
        return link is not None and not link.plaintext and not link.fallback_reason

    def admit(self, endpoint: str, head: bytes, *, plaintext: bool) -> bool:
        """Return whether a chunk may be sent to the link's AES port now. If not, it must use a CURVE lane.

        Call this once before preparing the chunk for ``send``. It opens the connections if necessary, and
        counts retransmissions.
        """
        link = self._links.get(endpoint)
        if link is None or not link.address or link.plaintext != plaintext:
            return False
        chunk_id = head[codec.CHUNK_ID_SLICE]
        if chunk_id in link.sent:
            self._record_retransmit(link, chunk_id)
            return False
        if link.socket is None and not self._open(link):
            return False
        assert link.socket is not None
        if not writable(link.socket):
            self._on_send_blocked(link)
            return False
        return True

    def send(self, endpoint: str, chunk: AesChunk) -> bool:
        """Send an admitted chunk. Return False if the connections have closed or filled since ``admit``."""
        link = self._links.get(endpoint)
        if link is None or link.socket is None:
            return False
        try:
            send_first_frame(link.socket, link.key.seal(next(self._numbers), chunk), NOBLOCK_MORE)
            link.socket.send(chunk.payload, zmq.NOBLOCK, copy=False)
        except zmq.Again:
            self._on_send_blocked(link)
            return False
        self._record_sent(link, chunk.head[codec.CHUNK_ID_SLICE])
        return True

    def _record_sent(self, link: AesLink, chunk_id: bytes) -> None:
        # The receiver would put connections that arrive together on the same I/O thread. The others are
        # therefore opened only now that it has accepted the first.
        self._add_connections(link, self._settings.lanes)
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
        if not link.sent[chunk_id]:
            link.num_retransmitted += 1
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
        link.num_connections = 0
        self._add_connections(link, 1)

    def _add_connections(self, link: AesLink, total: int) -> None:
        assert link.socket is not None
        affinities = self._settings.io_threads.aes_outbound
        while link.num_connections < total:
            link.socket.setsockopt(zmq.AFFINITY, affinities[link.num_connections % len(affinities)])
            link.socket.connect(link.address)
            link.num_connections += 1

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
