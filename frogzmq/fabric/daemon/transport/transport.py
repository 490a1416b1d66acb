"""The network side of a peer: its links to other peers, and the messages and chunks sent over them."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any, TypeAlias

import zmq

from frogzmq.base.platform import polling, tcp
from frogzmq.base.platform.processes import trim_heap
from frogzmq.base.types import PeerId, Role
from frogzmq.errors import WireError
from frogzmq.fabric.addresses import tcp_endpoint
from frogzmq.fabric.core.connections.contact import INBOUND_SCHEME, RELAY_SCHEME, address_of
from frogzmq.fabric.core.connections.flow_control import cost_of
from frogzmq.fabric.core.events import (
    AUTH_FAULTS,
    LinkDown,
    LinkFailure,
    LinkFault,
    LinkReceived,
    LinkUp,
    Received,
)
from frogzmq.fabric.core.settings import Counters
from frogzmq.fabric.daemon.bandwidth.scheduler import FrameBuilder, SendScheduler
from frogzmq.fabric.daemon.transport.acks import AckRequester
from frogzmq.fabric.daemon.transport.aes_chunks import AesChunk
from frogzmq.fabric.daemon.transport.aes_port import AesPort
from frogzmq.fabric.daemon.transport.aes_sender import AesSender
from frogzmq.fabric.daemon.transport.connect import ConnectProbe, Resolver, host_name
from frogzmq.fabric.daemon.transport.link import Credentials, Link, ReturnLink
from frogzmq.fabric.daemon.transport.listener import (
    AUTH_GRACE_S,
    REPLY_TYPES,
    InboundFrames,
    Listener,
    key_owner,
    parse_route,
)
from frogzmq.fabric.daemon.transport.reactor import Sockets
from frogzmq.fabric.daemon.transport.relay import Relay
from frogzmq.fabric.daemon.transport.settings import TransportSettings
from frogzmq.fabric.daemon.transport.sockets import ZmqSocket
from frogzmq.fabric.daemon.workers import WorkerThreads
from frogzmq.fabric.wire import frames as codec
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.frames import ChunkHeader
from frogzmq.fabric.wire.messages.base import Message
from frogzmq.fabric.wire.messages.connections import Hello, Refuse, Welcome

log = logging.getLogger(__name__)

# Chunks up to this size use the control connection, so they overtake larger ones.
SMALL_CHUNK_BYTES = 32 << 10
TRIM_EVERY_N_LINKS = 8  # The heap is trimmed each time this many links (60 KB each) have been closed.
AnyLink: TypeAlias = Link | ReturnLink
# A "route" identifies the connection on which a message arrived, so that the core can reply on it. For an
# outbound link, it is this prefix plus the endpoint.
LINK_ROUTE_PREFIX = b"l"
NO_KEY_TEXT = "this machine uses encryption, but that peer does not, or its address lacks /KEY"


class Transport:
    """Manages all links to other peers.

    A peer may have several links, for example while its addresses are being tried. It is *attached* to the
    one that carries its traffic. Messages use the link's control connection, and large chunks use its lanes
    (parallel connections for bulk data).

    *Announcements* are broadcasts that tell a group which chunks this machine has. They use the control
    connections too, or a single PUB socket if ``pub_port`` is set.
    """

    def __init__(
        self,
        credentials: Credentials,
        settings: TransportSettings,
        stats: Counters,
        poller: polling.Poller,
        directory: Path,
        workers: WorkerThreads,
    ) -> None:
        self.settings = settings
        self._credentials = credentials
        self._stats = stats
        self.links: dict[str, AnyLink] = {}
        self.attached: dict[str, AnyLink] = {}  # the link that is used for each peer
        self.own_endpoints: frozenset[str] = frozenset()  # this machine's addresses, with this peer's port
        # Endpoint -> time at which it first rejected our key, or infinity once that has been logged.
        self._auth_failing_since: dict[str, float] = {}
        self._num_closed_links = 0
        self.sockets = sockets = Sockets(stats, poller, settings.io_threads)
        try:
            self.frames = InboundFrames(stats)
            self.listener = Listener(sockets, credentials, settings, self.frames)
            self.aes_port = AesPort(self.listener.is_authorized, allow_plaintext=settings.plaintext_chunks)
            if settings.aes_chunks or settings.plaintext_chunks:
                self.aes_port.listen(sockets, settings)
            ports = {self.listener.port, self.listener.pub_port, self.aes_port.port}
            if settings.tcp_mss and not tcp.limit_mss(settings.tcp_mss, ports):
                log.warning(
                    "The setting `tcp_mss` works only on Linux and is ignored. To send smaller packets, "
                    "lower the MTU of this machine's network interface."
                )
        except BaseException:
            sockets.context.destroy(linger=None)
            raise
        self.allow_list = self.listener.allow_list
        self.aes_sender = AesSender(sockets, settings)
        # Without TCP statistics, the uplink is measured with acknowledgments from the other peers.
        self.acks = None if tcp.HAS_STATISTICS else AckRequester(self._send, sockets.mark_dirty)
        self.scheduler = SendScheduler(stats, sockets.mark_dirty, self.acks.meter if self.acks else None)
        if self.acks is not None:
            self.scheduler.send_on_lane = self.acks.send_on_lane
        self.aes_sender.on_connected = self.scheduler.uplink.on_new_connections
        self.relay = Relay(self, sockets, directory, forwards=settings.relay)
        self.frames.on_relay_message = self.relay.on_relay_message
        self._probe = ConnectProbe(sockets)
        self._resolver = Resolver(workers, lambda address: address in self.own_endpoints)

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
        if endpoint.startswith(INBOUND_SCHEME):
            self._open_return_link(endpoint)
        elif self.settings.encrypted and not key:  # any process that listens there could pose as the peer
            self.frames.sink(LinkDown(endpoint, NO_KEY_TEXT))
        elif endpoint.startswith(RELAY_SCHEME):
            self._connect(endpoint, key, self.relay.open(endpoint))
        elif host_name(endpoint):
            self._resolver.resolve(endpoint, lambda address: self._on_resolved(endpoint, key, address))
        else:
            self._on_resolved(endpoint, key, address_of(endpoint))

    def _on_resolved(self, endpoint: str, key: str, address: str | LinkFailure) -> None:
        """Continue dialing ``endpoint``, which resolved to ``address``."""
        if isinstance(address, LinkFailure):
            self.frames.sink(LinkDown(endpoint, *address))
        elif self._listens_on(address):
            self.frames.sink(
                LinkDown(endpoint, "that address belongs to this machine", LinkFault.OWN_ADDRESS)
            )
        elif self._probe.is_dead(address_of(endpoint)):
            self._probe.start(
                endpoint, address, lambda failure: self._connect(endpoint, key, address, failure)
            )
        else:
            self._connect(endpoint, key, address)

    def _connect(self, endpoint: str, key: str, address: str, failure: LinkFailure | None = None) -> None:
        """Create the ZeroMQ link, or report ``failure`` if the connection probe returned one."""
        if not failure:
            try:
                link = Link(
                    self.sockets.context, self._credentials, endpoint, key, self.settings.lanes, address
                )
            except zmq.ZMQError as error:
                self.relay.close(endpoint)
                failure = LinkFailure(f"cannot dial {endpoint}: {error.strerror}")
        if failure:
            self.frames.sink(LinkDown(endpoint, *failure))
            return
        self.links[endpoint] = link
        link.on_drop = self.sockets.unwatch
        link.watch_lane = lambda sock: self._watch_socket(link, sock)
        self._watch_socket(link, link.control)
        if self.acks is not None:
            link.make_bidirectional()  # The acknowledgments arrive on the lanes.
        self.sockets.watch(link.monitor, lambda: self._drain_monitor(link))

    def _open_return_link(self, endpoint: str) -> None:
        """Open a link that reuses the peer's inbound connection."""
        link = self.listener.return_link(endpoint.removeprefix(INBOUND_SCHEME))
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
        self._probe.record_result(address_of(endpoint), dead=not link.reached)
        was_rejected = link.failure is not None and link.failure.fault == LinkFault.NOT_ALLOWED
        self._resolver.record_result(endpoint, link.address, reached_peer=bool(link.peer) or was_rejected)
        if endpoint.startswith(RELAY_SCHEME):
            self.relay.close(endpoint)
        self.aes_sender.drop(endpoint)
        link.close()
        self._num_closed_links += 1
        if self._num_closed_links % TRIM_EVERY_N_LINKS == 0:
            trim_heap()

    def attach(self, peer: str, endpoint: str, pub_port: int, *, bulk: bool = True) -> None:
        """Use the link to ``endpoint`` for all traffic to ``peer``, and subscribe to its announcements.

        If ``bulk`` is true, the link's lanes for chunks are opened as well.
        """
        link = self.links.get(endpoint)
        if link is None:
            return
        self.attached[peer] = link
        self._auth_failing_since.pop(endpoint, None)
        if isinstance(link, ReturnLink):
            return
        if bulk:
            link.open_lanes()
        try:
            sub = link.subscribe(pub_port) if pub_port else None
        except zmq.ZMQError as error:  # not fatal, because nothing depends on announcements
            log.warning("Cannot subscribe to port %d of %s: %s", pub_port, peer, error.strerror)
            return
        if sub is not None:
            self.sockets.watch_messages(
                sub, lambda frame, more: self._on_announcement(peer, link, [frame, *more])
            )

    def open_lanes(self, peer: str) -> None:
        """Open the lanes to a peer that was attached without them."""
        link = self.attached.get(peer)
        if isinstance(link, Link):
            link.open_lanes()

    def add_lanes(self, addresses: set[str]) -> None:
        """Open additional lanes to the machines at these IP addresses."""
        if not addresses:
            return
        for link in self.attached.values():
            if isinstance(link, Link) and link.host in addresses:
                link.add_lanes()

    # ---------------------------------------------------------------- receiving on outbound links
    def _watch_socket(self, link: Link, sock: ZmqSocket) -> None:
        self.sockets.watch_messages(sock, lambda frame, more: self._on_message(link, [frame, *more]))

    def _on_message(self, link: Link, frames: list[zmq.Frame]) -> None:
        """Handle a message on an outbound link.

        The message is either a reply, or regular traffic from a peer that cannot dial this one and reuses
        this connection.
        """
        if link.peer and self.frames.handle_data(link.peer, frames):
            return
        message = self.frames.decode(link.endpoint, frames)
        if isinstance(message, Welcome):
            identity = message.who
            if link.key and key_owner(link.key) != identity.peer:
                self.frames.rejected(link.endpoint, WireError("The Welcome claims another peer id."))
                return
            link.peer = identity.peer
            link.instance = identity.instance
            if link.key and self.aes_port.port:
                self.aes_sender.add_link(link.endpoint, link.address, message)
        if isinstance(message, REPLY_TYPES):
            self.frames.sink(LinkReceived(link.endpoint, message))
        elif message is not None and link.peer:
            if isinstance(message, Hello):
                link.make_bidirectional()
            route = LINK_ROUTE_PREFIX + link.endpoint.encode()
            self.frames.sink(Received(PeerId(link.peer), link.instance, route, message))

    def _on_announcement(self, peer: str, link: Link, frames: list[zmq.Frame]) -> None:
        message = self.frames.decode(peer, frames)
        if message is not None and not isinstance(message, (Hello, Welcome, Refuse)):
            self.frames.sink(Received(PeerId(peer), link.instance, b"", message))

    def _drain_monitor(self, link: Link) -> bool:
        for change in link.poll_state_changes():
            failure = change
            if failure and failure.fault in AUTH_FAULTS:
                if link.is_relayed and failure.fault != LinkFault.NOT_ALLOWED:
                    failure = LinkFailure("the relay has no link to that peer, or has relaying disabled")
                else:
                    self._log_auth_failure(link.endpoint, failure.reason)
            if self.links.get(link.endpoint) is not link:
                break  # Handling the previous event closed this link, and may have dialed a new one.
            if failure:
                self.aes_sender.drop(link.endpoint)
            self.frames.sink(LinkDown(link.endpoint, *failure) if failure else LinkUp(link.endpoint))
        return False

    def _log_auth_failure(self, endpoint: str, reason: str) -> None:
        """Log an authentication failure once, if it outlasts the grace period (see ``AllowList``)."""
        if endpoint != address_of(endpoint):
            return  # Each trial connection has a new name, so these entries would accumulate.
        now = time.monotonic()
        since = self._auth_failing_since.setdefault(endpoint, now)
        if now - since > AUTH_GRACE_S:
            self._auth_failing_since[endpoint] = math.inf
            log.warning("Cannot connect to %s: %s", endpoint, reason)

    # ------------------------------------------------------------------ sending
    def _send(
        self, link: AnyLink, head: bytes, payload: Any = None, *, bulk: bool = False, defer_read: bool = False
    ) -> bool:
        """Send one message on ``link``. Return False if it was dropped.

        With ``defer_read``, the socket is not checked for incoming messages until the event loop is idle.
        The option is ignored if the remote peer sends its regular traffic on this link too.
        """
        deferred = defer_read and isinstance(link, Link) and not link.bidirectional
        try:
            link.send(
                self.sockets.mark_dirty_deferred if deferred else self.sockets.mark_dirty,
                head,
                payload,
                bulk=bulk,
            )
        except zmq.Again:
            self._stats.drops += 1
            return False
        except zmq.ZMQError:
            if not isinstance(link, ReturnLink):
                return False
            if self.listener.fail_over(link):
                self.frames.sink(LinkUp(link.endpoint))  # Data in flight on the old connection is lost.
                return self._send(link, head, payload, bulk=bulk)
            self.frames.sink(LinkDown(link.endpoint, "the peer's inbound connection was closed"))
            return False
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
        if route[:1] == LINK_ROUTE_PREFIX:
            self.send_link(route[1:].decode(), message)
            return
        peer, instance, _ = parse_route(route[1:])
        if isinstance(message, Welcome) and self.aes_port.port:
            message = Welcome(who=message.who, link_key=self.aes_port.link_key(PeerId(peer), instance))
        self.listener.reply(route, message)
        return_endpoint = INBOUND_SCHEME + peer
        if isinstance(message, Welcome) and return_endpoint in self.links:
            self.dial(return_endpoint, "")  # The peer has reconnected, so data in flight to it is lost.

    def publish(self, message: Message, peers: Iterable[str]) -> None:
        """Broadcast an announcement to ``peers``, or on the PUB socket. Delivery is not guaranteed."""
        frame = codec.encode(message)
        pub = self.listener.pub
        if pub is not None:
            self.sockets.publish(pub, frame)
            return
        for peer in peers:
            if peer in self.attached:
                self._send(self.attached[peer], frame)

    def send_chunk(
        self,
        peer: str,
        header: ChunkHeader,
        payload: Any,
        width: int = 0,
        build_frames: FrameBuilder | None = None,
    ) -> bool:
        """Send a chunk to an attached peer. Return False if it was dropped.

        Large payloads are not copied, so they must not change until they have been sent. ``width`` is the
        element size in bytes if the payload is compressed, ``SPARSE_WIDTH`` if it is sparse, and 0 otherwise.
        If the chunk is queued, ``build_frames`` is called to encode it when it is finally sent.

        This method uses the AES port only for plaintext. See ``admit_encrypted`` for encrypted chunks.
        """
        link = self.attached.get(peer)
        if link is None:
            self._stats.drops += 1
            return False
        if not width and len(payload) <= limits.SINGLE_FRAME_BYTES:
            return self._send(link, codec.encode_single_frame(header, payload), defer_read=True)
        head = codec.encode_chunk(header, width)
        acks = self.acks
        if acks is not None and acks.observe(link, len(payload)) and len(payload) <= SMALL_CHUNK_BYTES:
            return acks.send_on_control(link, head, payload)
        if len(payload) <= SMALL_CHUNK_BYTES:
            return self._send(link, head, payload)
        if self.scheduler.paces(link.lane_set):
            op = header.gid, header.seq
            cost = 0 if header.role == Role.STORE else cost_of(header)
            self.scheduler.put(link.lane_set, op, head, payload, time.monotonic(), cost, build_frames)
            link.bytes_out += len(head) + len(payload)
            return True
        is_admitted = not width and self.aes_sender.admit(link.endpoint, head, plaintext=True)
        if is_admitted and self._send_to_aes_port(link, AesChunk(head, payload)):
            return True
        return self._send(link, head, payload, bulk=True)

    def authenticates_chunks(self, peer: str, size: int) -> bool:
        """Return whether a chunk of ``size`` bytes for ``peer`` would now go to its AES port, encrypted."""
        link = self.attached.get(peer)
        if link is None or size <= SMALL_CHUNK_BYTES:
            return False
        return self.aes_sender.is_encrypting(link.endpoint) and not self.scheduler.paces(link.lane_set)

    def admit_encrypted(self, peer: str, header: ChunkHeader) -> bool:
        """Return whether a chunk is to be encrypted and passed to ``send_encrypted``. Call it once per chunk.

        Chunks that the scheduler paces use the regular lanes and not the AES port, because the CPU is not the
        bottleneck on a saturated uplink.
        """
        link = self.attached.get(peer)
        if link is None or header.size <= SMALL_CHUNK_BYTES:
            return False
        if self.acks is not None:
            self.acks.register(link)
        if self.scheduler.paces(link.lane_set):
            return False
        return self.aes_sender.admit(link.endpoint, codec.encode_chunk(header), plaintext=False)

    def send_encrypted(self, peer: str, chunk: AesChunk) -> bool:
        """Send a chunk to the peer's AES port. If the result is False, the caller must use ``send_chunk``."""
        link = self.attached.get(peer)
        if link is None or not self._send_to_aes_port(link, chunk):
            return False
        if self.acks is not None:
            self.acks.observe(link, len(chunk.payload))
        return True

    def _send_to_aes_port(self, link: AnyLink, chunk: AesChunk) -> bool:
        if not self.aes_sender.send(link.endpoint, chunk):
            return False
        link.bytes_out += len(chunk.head) + len(chunk.payload)
        return True

    def pop_dropped_costs(self) -> list[tuple[str, int]]:
        """Return (peer, flow-control cost of its dropped chunks) pairs, and reset the costs."""
        costs = [
            (peer, link.lane_set.dropped_cost)
            for peer, link in self.attached.items()
            if link.lane_set.dropped_cost
        ]
        for peer, _ in costs:
            self.attached[peer].lane_set.dropped_cost = 0
        return costs

    def send_relay_message(self, peer: str, head: bytes, payload: Any) -> bool:
        """Send a relay message (see ``relay``). Return False if it was dropped.

        Relay messages use the control connection, so they stay in order.
        """
        link = self.attached.get(peer)
        return link is not None and self._send(link, head, payload)

    # ------------------------------------------------------------------ addresses
    def _listens_on(self, endpoint: str) -> bool:
        """Whether ``endpoint`` leads to this peer. With ``bind``, the machine's other addresses do not."""
        bound = tcp_endpoint(self.settings.bind.strip("[]"), self.listener.port)
        return endpoint == bound if bound in self.own_endpoints else endpoint in self.own_endpoints

    def peers_at(self, addresses: frozenset[str]) -> list[str]:
        """Return the attached peers whose remote address is in ``addresses`` or is unknown."""
        if not addresses:
            return []
        remote_hosts = {peer: self._remote_host(link) for peer, link in self.attached.items()}
        return [peer for peer, host in remote_hosts.items() if not host or host in addresses]

    def _remote_host(self, link: AnyLink) -> str:
        """Return the remote IP address of ``link``, or "" if it is unknown or the link is relayed."""
        if isinstance(link, Link):
            return "" if link.is_relayed else link.host
        host = link.lane_set.host
        return "" if tcp_endpoint(host, self.listener.port) in self.own_endpoints else host

    def local_port(self) -> tuple[str, int]:
        """Return the (host, port) at which the processes of this machine reach the listener."""
        host = self.settings.bind.strip("[]")
        return {"*": "127.0.0.1", "0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host), self.listener.port
