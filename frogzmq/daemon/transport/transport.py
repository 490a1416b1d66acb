"""The network side of a peer: its links to other peers, and the messages and chunks sent over them."""

from __future__ import annotations

import logging
import math
import select
import time
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from typing import Any, TypeAlias

import zmq

from frogzmq.addresses import tcp_endpoint
from frogzmq.core import effects, events
from frogzmq.core.connections.contact import RETURN, VIA, address_of
from frogzmq.core.connections.flow_control import cost_of
from frogzmq.core.events import AUTH_FAILED, OWN_ADDRESS, LinkDown, LinkReceived, LinkUp, Received
from frogzmq.core.settings import Counters
from frogzmq.daemon.bandwidth.meter import QUEUE_S, SOME
from frogzmq.daemon.bandwidth.scheduler import Compressor, LateFrames, SendScheduler, is_thin
from frogzmq.daemon.driver import Driver, WorkerThreads
from frogzmq.daemon.transport.aes_port import AesPort, AesSender
from frogzmq.daemon.transport.connect import ConnectProbe, Resolver, host_name
from frogzmq.daemon.transport.link import NOT_ALLOWED, Caller, Link, ReturnLink
from frogzmq.daemon.transport.listener import ANSWERS, PATIENCE_S, InboundFrames, Listener, key_owner
from frogzmq.daemon.transport.relay import Relay
from frogzmq.daemon.transport.sockets import Sockets, TransportSettings, ZmqSocket, give_back, limit_segments
from frogzmq.types import GroupId, PeerId
from frogzmq.wire import frames as codec
from frogzmq.wire import limits
from frogzmq.wire.messages import PROTOCOL, ChunkHeader, Hello, Identity, Message, Pong, Refuse, Welcome

log = logging.getLogger("frogzmq.fabric")
peer_log = logging.getLogger("frogzmq.peer")

SMALL_CHUNK = 32 << 10  # Chunks up to this size use the control connection, so they overtake larger ones.
TIDY_LINKS = 8  # The heap is trimmed each time this many links (60 KB each) have been closed.
AnyLink: TypeAlias = Link | ReturnLink
LINK_MARK = b"l"  # The route of a message received on an outbound link is this prefix plus the endpoint.


class Transport:
    """Manages all links to other peers.

    Each peer is attached to one link. Messages use the link's control connection, and chunks use its lanes
    (parallel connections for bulk data). Announcements use the control connections too, or a single PUB
    socket if ``pub_port`` is set.
    """

    def __init__(
        self,
        credentials: Caller,
        settings: TransportSettings,
        stats: Counters,
        epoll: select.epoll,
        directory: Path,
        workers: WorkerThreads,
    ) -> None:
        self.settings = settings
        self._caller = credentials
        self._stats = stats
        self.links: dict[str, AnyLink] = {}
        self.attached: dict[str, AnyLink] = {}  # the link that is used for each peer
        self.own: frozenset[str] = frozenset()  # endpoints on which this peer itself listens
        # Endpoint -> time at which it first rejected our key, or infinity once that has been logged.
        self._refusing: dict[str, float] = {}
        self._closed = 0
        self.sockets = sockets = Sockets(stats, epoll)
        try:
            self.aes_port = AesPort(time.monotonic, clear=settings.clear)
            self.frames = InboundFrames(stats, self.aes_port)
            self.listener = Listener(sockets, credentials, settings, self.frames)
            if settings.sealed or settings.clear:
                self.aes_port.listen(sockets, settings)
            if settings.segment:
                ports = {self.listener.port, self.listener.pub_port, self.aes_port.port}
                limit_segments(settings.segment, ports)
        except BaseException:
            sockets.context.destroy(linger=None)
            raise
        self.allow_list = self.listener.allow_list
        self.aes_sender = AesSender(sockets, settings)
        self.scheduler = SendScheduler(stats, sockets.used)
        self.relay = Relay(self, sockets, directory, helps=settings.relay)
        self.frames.on_piece = self.relay.arrived
        self._probe = ConnectProbe(sockets)
        self._resolver = Resolver(workers, lambda address: address in self.own)

    def close(self, linger_ms: int = 0) -> None:
        """Close every socket. Queued control messages get up to ``linger_ms`` to be sent."""
        self._probe.close()
        for link in self.links.values():
            if isinstance(link, Link):
                link.control.setsockopt(zmq.LINGER, linger_ms)
        self.sockets.context.destroy(linger=None)

    # -------------------------------------------------------------- opening and closing links
    def dial(self, endpoint: str, key: str) -> None:
        """Connect to ``endpoint``. ``LinkUp`` and ``LinkDown`` events report the link's state."""
        self.hangup(endpoint)
        if endpoint.startswith(RETURN):
            self._return(endpoint)
        elif endpoint.startswith(VIA):
            self._connect(endpoint, key, self.relay.open(endpoint))
        elif host_name(endpoint):
            self._resolver.find(
                endpoint, lambda address, failure: self._found(endpoint, key, address, failure)
            )
        else:
            self._found(endpoint, key, address_of(endpoint), "")

    def _found(self, endpoint: str, key: str, address: str, failure: str) -> None:
        """Continue dialing ``endpoint``, which resolved to ``address``. ``failure`` is empty on success."""
        if address in self.own:
            failure = OWN_ADDRESS
        if failure:
            self.frames.sink(LinkDown(endpoint, failure))
        elif self._probe.is_dead(address_of(endpoint)):
            self._probe.ask(endpoint, address, lambda failure: self._connect(endpoint, key, address, failure))
        else:
            self._connect(endpoint, key, address)

    def _connect(self, endpoint: str, key: str, address: str, failure: str = "") -> None:
        """Create the ZeroMQ link, or report ``failure`` if the connection probe returned one."""
        if not failure:
            try:
                link = Link(self.sockets.context, self._caller, endpoint, key, self.settings.lanes, address)
            except zmq.ZMQError as error:
                self.relay.close(endpoint)
                failure = f"cannot dial {endpoint}: {error.strerror}"
        if failure:
            self.frames.sink(LinkDown(endpoint, failure))
            return
        self.links[endpoint] = link
        self.allow_list.allow(key)
        link.on_drop = self.sockets.unwatch
        link.on_shared = lambda sock: self._read(link, sock)
        self._read(link, link.control)
        self.sockets.watch(link.monitor, lambda: self._drain_monitor(link))

    def _return(self, endpoint: str) -> None:
        """Open a link that reuses the peer's inbound connection."""
        link = self.listener.return_link(endpoint.removeprefix(RETURN))
        if link is None:
            self.frames.sink(LinkDown(endpoint, "the peer has no inbound connection to this machine"))
        else:
            self.links[endpoint] = link
            self.frames.sink(LinkUp(endpoint))

    def hangup(self, endpoint: str) -> None:
        """Close the link to ``endpoint`` and cancel any pending lookup or probe for it."""
        self._probe.cancel(endpoint)
        self._resolver.cancel(endpoint)
        link = self.links.pop(endpoint, None)
        if link is None:
            return
        for peer in [peer for peer, other in self.attached.items() if other is link]:
            del self.attached[peer]
        if isinstance(link, ReturnLink):
            self.listener.hang_up(link)
            return
        self._probe.note(address_of(endpoint), dead=not link.reached)
        self._resolver.note(endpoint, link.at, right=bool(link.peer) or NOT_ALLOWED in link.reason)
        if endpoint.startswith(VIA):
            self.relay.close(endpoint)
        self.aes_sender.drop(endpoint)
        link.close()
        self._closed += 1
        if self._closed % TIDY_LINKS == 0:
            give_back()

    def attach(self, peer: str, endpoint: str, pub_endpoint: str, *, bulk: bool = True) -> None:
        """Use the link to ``endpoint`` for all traffic to ``peer``, and subscribe to its announcements.

        If ``bulk`` is true, the link's lanes for chunks are opened as well.
        """
        link = self.links.get(endpoint)
        if link is None:
            return
        self.attached[peer] = link
        self._refusing.pop(endpoint, None)
        if isinstance(link, ReturnLink):
            return
        if bulk:
            link.open_bulk()
        if pub_endpoint:
            try:
                sub = link.subscribe(pub_endpoint)
            except zmq.ZMQError as error:  # not fatal, because nothing depends on announcements
                log.warning(
                    "Cannot subscribe to the announcements of %s at %s: %s",
                    peer,
                    pub_endpoint,
                    error.strerror,
                )
            else:
                if sub is not None:
                    self.sockets.watch_messages(
                        sub, lambda frame, more: self._announced(peer, link, [frame, *more])
                    )

    def widen(self, addresses: set[str]) -> None:
        """Open additional lanes to the machines at these IP addresses."""
        for link in self.attached.values() if addresses else ():
            if isinstance(link, Link) and link.host in addresses:
                link.widen()

    # ---------------------------------------------------------------- receiving on outbound links
    def _read(self, link: Link, sock: ZmqSocket) -> None:
        self.sockets.watch_messages(sock, lambda frame, more: self._arrived(link, [frame, *more]))

    def _arrived(self, link: Link, frames: list[zmq.Frame]) -> None:
        """Handle a message on an outbound link.

        It is either a reply, or regular traffic from a peer that cannot dial us and reuses our connection.
        """
        if link.peer and self.frames.take(link.peer, frames):
            return
        message = self.frames.decode(link.endpoint, frames)
        if isinstance(message, Welcome):
            identity = message.who
            if not link.key or key_owner(link.key) == identity.peer:
                link.peer = identity.peer
                link.instance = identity.instance
                if link.key and self.aes_port.port:
                    self.aes_sender.found(link.endpoint, link.at, identity)
        if isinstance(message, ANSWERS):
            self.frames.sink(LinkReceived(link.endpoint, message))
        elif message is not None and link.peer:
            if isinstance(message, Hello):
                link.share()
            route = LINK_MARK + link.endpoint.encode()
            self.frames.sink(Received(PeerId(link.peer), link.instance, route, message))

    def _announced(self, peer: str, link: Link, frames: list[zmq.Frame]) -> None:
        message = self.frames.decode(peer, frames)
        if message is not None and not isinstance(message, (Hello, Welcome, Refuse)):
            self.frames.sink(Received(PeerId(peer), link.instance, b"", message))

    def _drain_monitor(self, link: Link) -> bool:
        for up, link_reason in link.news():
            reason = link_reason
            if link_reason.startswith(AUTH_FAILED):
                if link.endpoint.startswith(VIA) and "not allowed" not in link_reason:
                    reason = "the relay has no link to that peer, or has relaying disabled"
                else:
                    self._turned_away(link.endpoint, link_reason)
            if self.links.get(link.endpoint) is not link:
                break  # Handling the previous event closed this link, and may have dialed a new one.
            if not up:
                self.aes_sender.drop(link.endpoint)
            self.frames.sink(LinkUp(link.endpoint) if up else LinkDown(link.endpoint, reason))
        return False

    def _turned_away(self, endpoint: str, reason: str) -> None:
        """Log an authentication failure once, if it outlasts the grace period (see ``AllowList``)."""
        now = time.monotonic()
        since = self._refusing.setdefault(endpoint, now)
        if now - since > PATIENCE_S:
            self._refusing[endpoint] = math.inf
            log.warning("Cannot connect to %s: %s", endpoint, reason)

    # ------------------------------------------------------------------ sending
    def _send(
        self, link: AnyLink, head: bytes, payload: Any = None, *, bulk: bool = False, later: bool = False
    ) -> bool:
        """Send one message on ``link``. Return False if it was dropped.

        With ``defer_read``, the socket is not checked for incoming messages until the event loop is idle.
        This applies only to links on which little is received.
        """
        deferred = later and isinstance(link, Link) and not link.shared
        try:
            link.send(self.sockets.used_later if deferred else self.sockets.used, head, payload, bulk=bulk)
        except zmq.Again:
            self._stats.drops += 1
            return False
        except zmq.ZMQError:
            if not isinstance(link, ReturnLink):
                return False
            if self.listener.takes_another(link):
                self.frames.sink(LinkUp(link.endpoint))  # Data in flight on the old connection is lost.
                return self._send(link, head, payload, bulk=bulk)
            self.frames.sink(LinkDown(link.endpoint, "the peer's inbound connection was closed"))
            return False
        link.messages_out += 1
        link.bytes_out += len(head) + (0 if payload is None else len(payload))
        return True

    def send(self, peer: str, message: Message, *, bulk: bool = False) -> None:
        """Send a message to an attached peer: on a lane if ``bulk``, otherwise on the control connection."""
        link = self.attached.get(peer)
        if link is None:
            self._stats.drops += 1
        else:
            self._send(link, codec.encode(message), bulk=bulk)

    def send_link(self, endpoint: str, message: Message) -> None:
        link = self.links.get(endpoint)
        if link is not None:
            self._send(link, codec.encode(message))

    def reply(self, route: bytes, message: Message) -> None:
        """Reply on the connection that ``route`` identifies."""
        if route[:1] == LINK_MARK:
            self.send_link(route[1:].decode(), message)
            return
        self.listener.reply(route, message)
        return_endpoint = RETURN + route[1:].decode().partition(":")[0]
        if isinstance(message, Welcome) and return_endpoint in self.links:
            self.dial(return_endpoint, "")  # The peer has reconnected, so data in flight to it is lost.

    def has_shown_key(self, route: bytes) -> bool:
        """Return whether the sender on ``route`` has proved its key in a CURVE handshake."""
        if route[:1] == LINK_MARK:
            link = self.links.get(route[1:].decode())
            return isinstance(link, Link) and link.encrypted
        return self.listener.has_shown_key(route)

    def publish(self, message: Message) -> None:
        """Broadcast an announcement to all peers. Delivery is not guaranteed."""
        frame = codec.encode(message)
        pub = self.listener.pub
        if pub is not None:
            self.sockets.publish(pub, frame)
            return
        for link in self.attached.values():
            self._send(link, frame)

    def send_chunk(
        self, peer: str, header: ChunkHeader, payload: Any, width: int = 0, late: LateFrames | None = None
    ) -> bool:
        """Send a chunk to an attached peer. Return False if it was dropped.

        Large payloads are not copied, so they must not change until they have been sent. ``width`` is the
        element size in bytes if the payload is compressed, and 0 otherwise. If the chunk is queued,
        ``build_frames`` is called to encode it when it is finally sent.

        Chunks that the scheduler paces use the regular lanes and not the AES port, because the CPU is not the
        bottleneck on a saturated uplink.
        """
        link = self.attached.get(peer)
        if link is None:
            self._stats.drops += 1
            return False
        if not width and len(payload) <= limits.WHOLE_BYTES:
            return self._send(link, codec.encode_whole(header, payload), later=True)
        head = codec.encode_chunk(header, width)
        if len(payload) <= SMALL_CHUNK:
            return self._send(link, head, payload)
        now = time.monotonic()
        if self.scheduler.put(link.bulk, header[:2], head, payload, now, cost_of(header), late):
            link.messages_out += 1
            link.bytes_out += len(head) + len(payload)
            return True
        announcement = self.aes_sender.send(link.endpoint, head, payload)
        if announcement:
            link.bytes_out += len(head) + len(payload)
            return self._send(link, announcement)
        return self._send(link, head, payload, bulk=True)

    def lost(self) -> list[tuple[str, int]]:
        """Return and reset (peer, flow-control cost of its dropped chunks) for peers that had any dropped."""
        costs = [(peer, link.bulk.lost) for peer, link in self.attached.items() if link.bulk.lost]
        for peer, _ in costs:
            self.attached[peer].bulk.lost = 0
        return costs

    def send_piece(self, peer: str, head: bytes, payload: Any) -> bool:
        """Send a piece of a relayed connection. Pieces use the control connection, so they stay in order."""
        link = self.attached.get(peer)
        return link is not None and self._send(link, head, payload)

    # ------------------------------------------------------------------ addresses
    def behind(self, addresses: frozenset[str]) -> list[str]:
        """Return the attached peers whose remote address is in ``addresses`` or is unknown."""
        if not addresses:
            return []
        remote_hosts = {peer: self._end_of(link) for peer, link in self.attached.items()}
        return [peer for peer, host in remote_hosts.items() if not host or host in addresses]

    def _end_of(self, link: AnyLink) -> str:
        """Return the remote IP address of ``link``, or "" if it is unknown or the link is relayed."""
        if isinstance(link, Link):
            return link.host if link.at.startswith("tcp://") else ""
        host = link.bulk.host
        return "" if tcp_endpoint(host, self.listener.port) in self.own else host

    def local_port(self) -> tuple[str, int]:
        """Return the (host, port) at which this process can connect to its own external listener."""
        host = self.settings.bind.strip("[]")
        return {"*": "127.0.0.1", "0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host), self.listener.port


class PeerNetwork:
    """The daemon's ``DriverNetwork``: the transport, chunk compression and uplink measurement.

    ``on_up`` is called with the identity and the endpoint of each peer to which a link comes up.
    """

    def __init__(self, driver: Driver, transport: Transport, workers: WorkerThreads) -> None:
        self.driver = driver
        self.core = driver.core
        self.transport = transport
        self.workers = workers
        self.uplink = transport.scheduler.uplink
        self.compressor = Compressor()
        self.on_up: Callable[[Identity, str], None] = lambda identity, endpoint: None
        self.rejected = transport.frames.rejected
        # Address -> total bytes that it had acknowledged when progress was last reported to the core.
        self._moved: dict[str, int] = {}
        # Peer -> (its link, bytes sent on that link that have been reported to the core).
        self._left: dict[str, tuple[object, int]] = {}
        driver.effects |= {
            effects.Send: lambda effect: transport.send(effect.peer, effect.message),
            effects.SendLink: lambda effect: transport.send_link(effect.endpoint, effect.message),
            effects.Publish: lambda effect: transport.publish(effect.message),
            effects.Dial: lambda effect: transport.dial(effect.endpoint, effect.key),
            effects.Attach: lambda effect: transport.attach(
                effect.peer, effect.endpoint, effect.pub_endpoint, bulk=effect.bulk
            ),
            effects.AuthoriseKey: lambda effect: transport.allow_list.allow(effect.key),
            effects.ReplyOn: self._reply,
            effects.Hangup: lambda effect: transport.hangup(effect.endpoint),
            events.PeerUp: self._peer_up,
            events.PeerDown: self._peer_down,
        }
        transport.frames.sink = driver.feed
        transport.frames.on_chunk = driver.on_chunk
        transport.frames.on_mismatch = self._mismatch
        transport.scheduler.uplink_rate = lambda: self.core.me.uplink or self.core.measured_uplink
        transport.relay.on_use = lambda peer: self.core.peers.lend(PeerId(peer), driver.clock())
        # Deferred to the event loop, because the failure may be detected in the middle of sending chunks.
        transport.aes_sender.on_lost = lambda peer: workers.hand_in((self._lost, peer), None)

    # --------------------------------------------------------------------- links
    def name_of(self, peer: PeerId) -> str:
        identity = self.core.peers.who(peer)
        return f"{identity.name} ({peer})" if identity is not None else str(peer)

    def _reply(self, effect: effects.ReplyOn) -> None:
        message = effect.message
        if isinstance(message, Pong):
            message = message.model_copy(update={"clock": time.time()})  # the core has no clock
        self.transport.reply(effect.route, message)

    def _peer_up(self, effect: events.PeerUp) -> None:
        link = self.transport.attached.get(effect.peer)
        security = "encrypted" if link is not None and link.encrypted else "plaintext"
        endpoint = address_of(link.endpoint) if link is not None else ""
        peer_log.info("Peer %s is up at %s (%s).", self.name_of(effect.peer), endpoint or "?", security)
        identity = self.core.peers.who(effect.peer)
        if identity is not None:
            self.on_up(identity, endpoint)

    def _peer_down(self, effect: events.PeerDown) -> None:
        self.transport.relay.lost(effect.peer)
        peer_log.warning("Peer %s is down: %s", self.name_of(effect.peer), effect.reason)

    def _lost(self, peer: str, _: None) -> None:
        """Notify the core that the connection to the peer's AES port broke, so chunks may have been lost."""
        self.driver.carry_out(self.core.lost(PeerId(peer)))

    def _mismatch(self, source: str, remote_version: int) -> None:
        peer_log.warning(
            "The peer at %s speaks protocol version %d, but this peer speaks version %d. Install the same "
            "frogzmq release on both machines.",
            source,
            remote_version,
            PROTOCOL,
        )
        self.driver.carry_out(self.core.mismatch(source, remote_version, self.driver.clock()))

    # -------------------------------------------------------------------- chunks
    def send_chunk(self, peer: PeerId, header: ChunkHeader, payload: Any, dtype: str | None) -> None:
        """Implement ``DriverNetwork.send_chunk``. Floating-point data is compressed on slow links."""
        if header.size <= limits.WHOLE_BYTES:  # too small to be useful for measuring the uplink
            self.transport.send_chunk(peer, header, payload)
            return
        if self.uplink.due == math.inf:
            self.uplink.sending(self.driver.clock())
        if self._is_thin(peer):
            self.transport.send_chunk(peer, header, *self._pack(header, payload, dtype))
        # The uplink may turn out to be slow while the chunk is queued, so decide again when it is sent.
        else:
            build_frames = partial(self._late, peer, header, payload, dtype)
            self.transport.send_chunk(peer, header, payload, late=build_frames)

    def _is_thin(self, peer: PeerId) -> bool:
        link = self.transport.attached.get(peer)
        host = link.bulk.host if link is not None else ""
        rate = self.core.me.uplink or self.core.measured_uplink
        return is_thin(rate, self.uplink.rtt_s.get(host, 0.0), rough=bool(self.uplink.rough))

    def _pack(self, header: ChunkHeader, payload: Any, dtype: str | None) -> tuple[Any, int]:
        compressed, width = self.compressor.pack(header, payload, dtype)
        if width:
            self.core.stats.bytes_saved += header.size - len(compressed)
        return compressed, width

    def _late(self, peer: PeerId, header: ChunkHeader, payload: Any, dtype: str | None) -> tuple[bytes, Any]:
        """Encode a queued chunk as (header frame, payload), compressed if the link has proved slow."""
        data, width = self._pack(header, payload, dtype) if self._is_thin(peer) else (payload, 0)
        return codec.encode_chunk(header, width), data

    def drop_chunks(self, gid: GroupId, seq: int | None) -> Iterable[tuple[PeerId, int]]:
        if seq is None:
            self.compressor.forget()
        costs = self.transport.lost() if self.transport.scheduler.forget(gid, seq) else ()
        return [(PeerId(peer), cost) for peer, cost in costs]

    # -------------------------------------------------------------------- uplink
    @property
    def due(self) -> float:
        """The time at which ``poll_uplink`` must be called next."""
        return min(self.uplink.due, self.transport.scheduler.due)

    def measure(self, now: float) -> None:
        """Send queued chunks. If an uplink sample is due, take it and report the results to the core."""
        core = self.core
        transport = self.transport
        uplink = self.uplink
        # Send first, so that chunks still queued during the sample really indicate a backlog.
        transport.scheduler.let_go(now)
        if now < uplink.due:
            return
        previous_sample_at = uplink.read_at
        rate = uplink.read(now)
        transport.scheduler.steer(now)
        transport.widen(uplink.rough)
        for peer in transport.behind(uplink.moving | transport.scheduler.waits()):
            core.transfer.moving(PeerId(peer), now)
        # On a very slow uplink, reaching this threshold takes several samples.
        progressed = {
            address: total
            for address, total in uplink.total.items()
            if total - self._moved.get(address, 0) >= SOME
        }
        self._moved |= progressed
        for peer, link in transport.attached.items():
            host = link.bulk.host
            if host in progressed:  # Several machines behind one NAT may share this address.
                saturated = uplink.queues.get(host, 0.0) >= QUEUE_S
                rate_bps = uplink.took[host] * 8 / (now - previous_sample_at) if saturated else 0.0
                core.peers.moving(PeerId(peer), now, rate_bps)
        if rate is not None:
            self.measured(rate)

    def measured(self, rate: float) -> None:
        """Report a measured uplink rate in bits per second. Infinity means it was never the bottleneck."""
        pacer_limited = self.transport.scheduler.pacer.was_limit(rate / 8)
        self.driver.feed(events.UplinkSample(rate, self.uplink.full, pacer_limited))

    def count_sent(self, now: float) -> None:
        """Report to the core the bytes sent to each peer since the last call. Used only to display rates."""
        previous, self._left = self._left, {}
        for peer, link in self.transport.attached.items():
            sent = link.bytes_out - link.bulk.saved - link.bulk.size  # excludes chunks that are still queued
            previous_link, reported = previous.get(peer, (link, 0))
            reported = reported if previous_link is link else 0
            if sent > reported:
                self.core.peers.sent(PeerId(peer), sent - reported, now)
            self._left[peer] = (link, max(sent, reported))
