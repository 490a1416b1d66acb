"""The network side of a peer: all links to other peers, and everything that travels by them."""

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

SMALL_CHUNK = 32 << 10  # chunks up to this size use the control connection, so that they overtake larger ones
TIDY_LINKS = 8  # after so many closed links their memory (60 KB each) goes back to the kernel
AnyLink: TypeAlias = Link | ReturnLink
LINK_MARK = b"l"  # begins the route of what came by a link of ours, before its endpoint


class Transport:
    """Messages to a peer leave by the link that it is attached to, chunks by that link's other connections.

    Announcements go the same way, or by one PUB if there is a port for it.
    """

    def __init__(
        self,
        caller: Caller,
        settings: TransportSettings,
        stats: Counters,
        epoll: select.epoll,
        folder: Path,
        workers: WorkerThreads,
    ) -> None:
        self.settings = settings
        self._caller = caller
        self._stats = stats
        self.links: dict[str, AnyLink] = {}
        self.attached: dict[str, AnyLink] = {}  # the link that is used for each peer
        self.own: frozenset[str] = frozenset()  # where this peer itself listens
        self._refusing: dict[str, float] = {}  # since when an address refuses our key; infinity: it was told
        self._closed = 0
        self.sockets = sockets = Sockets(stats, epoll)
        try:
            self.aes_port = AesPort(time.monotonic, clear=settings.clear)
            self.frames = InboundFrames(stats, self.aes_port)
            self.listener = Listener(sockets, caller, settings, self.frames)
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
        self.relay = Relay(self, sockets, folder, helps=settings.relay)
        self.frames.on_piece = self.relay.arrived
        self._probe = ConnectProbe(sockets)
        self._resolver = Resolver(workers, lambda at: at in self.own)

    def close(self, linger_ms: int = 0) -> None:
        """Close every socket; control messages already sent get ``linger_ms`` to leave."""
        self._probe.close()
        for link in self.links.values():
            if isinstance(link, Link):
                link.control.setsockopt(zmq.LINGER, linger_ms)
        self.sockets.context.destroy(linger=None)

    # -------------------------------------------------------------- making and ending links
    def dial(self, endpoint: str, key: str) -> None:
        """Connect to ``endpoint``; its state arrives as ``LinkUp`` and ``LinkDown``."""
        self.hangup(endpoint)
        if endpoint.startswith(RETURN):
            self._return(endpoint)
        elif endpoint.startswith(VIA):
            self._connect(endpoint, key, self.relay.open(endpoint))
        elif host_name(endpoint):
            self._resolver.find(endpoint, lambda at, why: self._found(endpoint, key, at, why))
        else:
            self._found(endpoint, key, address_of(endpoint), "")

    def _found(self, endpoint: str, key: str, at: str, why: str) -> None:
        if at in self.own:
            why = OWN_ADDRESS
        if why:
            self.frames.sink(LinkDown(endpoint, why))
        elif self._probe.is_dead(address_of(endpoint)):
            self._probe.ask(endpoint, at, lambda why: self._connect(endpoint, key, at, why))
        else:
            self._connect(endpoint, key, at)

    def _connect(self, endpoint: str, key: str, at: str, why: str = "") -> None:
        """Have ZeroMQ take over; ``why``: nobody listens there, as the last time."""
        if not why:
            try:
                link = Link(self.sockets.context, self._caller, endpoint, key, self.settings.lanes, at)
            except zmq.ZMQError as error:
                self.relay.close(endpoint)
                why = f"cannot dial {endpoint}: {error.strerror}"
        if why:
            self.frames.sink(LinkDown(endpoint, why))
            return
        self.links[endpoint] = link
        self.allow_list.allow(key)
        link.on_drop, link.on_shared = self.sockets.unwatch, lambda sock: self._read(link, sock)
        self._read(link, link.control)
        self.sockets.watch(link.monitor, lambda: self._drain_monitor(link))

    def _return(self, endpoint: str) -> None:
        link = self.listener.return_link(endpoint.removeprefix(RETURN))
        if link is None:
            self.frames.sink(LinkDown(endpoint, "it has no connection to us"))
        else:
            self.links[endpoint] = link
            self.frames.sink(LinkUp(endpoint))

    def hangup(self, endpoint: str) -> None:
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
        """Send to ``peer`` by the link to ``endpoint`` and hear its announcements; ``bulk``: chunks too."""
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
            except zmq.ZMQError as error:  # nothing waits for announcements
                log.warning("no announcements of %s from %s: %s", peer, pub_endpoint, error.strerror)
            else:
                if sub is not None:
                    self.sockets.watch_messages(
                        sub, lambda frame, more: self._announced(peer, link, [frame, *more])
                    )

    def widen(self, machines: set[str]) -> None:
        """Open more connections to machines at these addresses."""
        for link in self.attached.values() if machines else ():
            if isinstance(link, Link) and link.host in machines:
                link.widen()

    # ---------------------------------------------------------------- receiving by our links
    def _read(self, link: Link, sock: ZmqSocket) -> None:
        self.sockets.watch_messages(sock, lambda frame, more: self._arrived(link, [frame, *more]))

    def _arrived(self, link: Link, parts: list[zmq.Frame]) -> None:
        """Answers to what we said there; or the other side uses our connection as its own."""
        if link.peer and self.frames.take(link.peer, parts):
            return
        message = self.frames.decode(link.endpoint, parts)
        if isinstance(message, Welcome):
            who = message.who
            if not link.key or key_owner(link.key) == who.peer:
                link.peer = who.peer
                link.instance = who.instance
                if link.key and self.aes_port.port:
                    self.aes_sender.found(link.endpoint, link.at, who)
        if isinstance(message, ANSWERS):
            self.frames.sink(LinkReceived(link.endpoint, message))
        elif message is not None and link.peer:
            if isinstance(message, Hello):
                link.share()
            route = LINK_MARK + link.endpoint.encode()
            self.frames.sink(Received(PeerId(link.peer), link.instance, route, message))

    def _announced(self, peer: str, link: Link, parts: list[zmq.Frame]) -> None:
        message = self.frames.decode(peer, parts)
        if message is not None and not isinstance(message, (Hello, Welcome, Refuse)):
            self.frames.sink(Received(PeerId(peer), link.instance, b"", message))

    def _drain_monitor(self, link: Link) -> bool:
        for up, said in link.news():
            reason = said
            if said.startswith(AUTH_FAILED):
                if link.endpoint.startswith(VIA) and "not allowed" not in said:
                    reason = "that machine has no link to it, or does not relay"
                else:
                    self._turned_away(link.endpoint, said)
            if self.links.get(link.endpoint) is not link:
                break  # hung up at the last piece of news, perhaps dialled anew
            if not up:
                self.aes_sender.drop(link.endpoint)
            self.frames.sink(LinkUp(link.endpoint) if up else LinkDown(link.endpoint, reason))
        return False

    def _turned_away(self, endpoint: str, reason: str) -> None:
        """Say once that a key was refused, unless it is soon let in: see ``AllowList.report``."""
        now = time.monotonic()
        since = self._refusing.setdefault(endpoint, now)
        if now - since > PATIENCE_S:
            self._refusing[endpoint] = math.inf
            log.warning("%s: %s", endpoint, reason)

    # ------------------------------------------------------------------ sending
    def _send(
        self, link: AnyLink, head: bytes, payload: Any = None, *, bulk: bool = False, later: bool = False
    ) -> bool:
        """False: it was dropped. ``later``: what comes back, hardly anything, may be read in a lull."""
        quiet = later and isinstance(link, Link) and not link.shared
        try:
            link.send(self.sockets.used_later if quiet else self.sockets.used, head, payload, bulk=bulk)
        except zmq.Again:
            self._stats.drops += 1
            return False
        except zmq.ZMQError:
            if not isinstance(link, ReturnLink):
                return False
            if self.listener.takes_another(link):
                self.frames.sink(LinkUp(link.endpoint))  # what was on its way is lost
                return self._send(link, head, payload, bulk=bulk)
            self.frames.sink(LinkDown(link.endpoint, "its connection to us is closed"))
            return False
        link.messages_out += 1
        link.bytes_out += len(head) + (0 if payload is None else len(payload))
        return True

    def send(self, peer: str, message: Message, *, bulk: bool = False) -> None:
        """``bulk``: by the connections that chunks take."""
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
        if route[:1] == LINK_MARK:
            self.send_link(route[1:].decode(), message)
            return
        self.listener.reply(route, message)
        back = RETURN + route[1:].decode().partition(":")[0]
        if isinstance(message, Welcome) and back in self.links:
            self.dial(back, "")  # it has connected anew: what was on its way to it is lost

    def has_shown_key(self, route: bytes) -> bool:
        if route[:1] == LINK_MARK:
            link = self.links.get(route[1:].decode())
            return isinstance(link, Link) and link.encrypted
        return self.listener.has_shown_key(route)

    def publish(self, message: Message) -> None:
        """Announce to all; may be lost."""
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
        """Send a chunk to an attached peer. Large ones are not copied: their bytes must stay until then.

        ``width``: bytes of one number, where the payload is packed. ``late``: see ``ChunkConnections``, for
        chunks that have to wait. What the scheduler paces takes the ordinary connections and not the AES
        port: behind a full line the CPU is not the limit.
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
        """Peers that chunks were dropped for since the last call, and what those cost of the window."""
        rows = [(peer, link.bulk.lost) for peer, link in self.attached.items() if link.bulk.lost]
        for peer, _ in rows:
            self.attached[peer].bulk.lost = 0
        return rows

    def send_piece(self, peer: str, head: bytes, payload: Any) -> bool:
        """Send a piece of a relayed connection; all of them keep their order."""
        link = self.attached.get(peer)
        return link is not None and self._send(link, head, payload)

    # ------------------------------------------------------------------ addresses
    def behind(self, machines: frozenset[str]) -> list[str]:
        """Attached peers whose connections end at one of these addresses, or where that is not known."""
        if not machines:
            return []
        ends = {peer: self._end_of(link) for peer, link in self.attached.items()}
        return [peer for peer, host in ends.items() if not host or host in machines]

    def _end_of(self, link: AnyLink) -> str:
        """Address of the machine where a link's connections end; empty: not known, or a relay's."""
        if isinstance(link, Link):
            return link.host if link.at.startswith("tcp://") else ""
        host = link.bulk.host
        return "" if tcp_endpoint(host, self.listener.port) in self.own else host

    def local_port(self) -> tuple[str, int]:
        host = self.settings.bind.strip("[]")
        return {"*": "127.0.0.1", "0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host), self.listener.port


class PeerNetwork:
    """The driver's network in a real peer: its transport, and what the kernel says of this machine's uplink.

    ``on_up`` is told of every peer that there is a link to, and at which address.
    """

    def __init__(self, driver: Driver, transport: Transport, workers: WorkerThreads) -> None:
        self.driver = driver
        self.core = driver.core
        self.transport = transport
        self.workers = workers
        self.uplink = transport.scheduler.uplink
        self.compressor = Compressor()
        self.on_up: Callable[[Identity, str], None] = lambda who, endpoint: None
        self.rejected = transport.frames.rejected
        self._moved: dict[str, int] = {}  # address -> bytes taken when the core was last told of any
        self._left: dict[str, tuple[object, int]] = {}  # peer -> its link, and bytes that had left by it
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
        # Later: it may be found out while chunks are being sent.
        transport.aes_sender.on_lost = lambda peer: workers.hand_in((self._lost, peer), None)

    # --------------------------------------------------------------------- links
    def name_of(self, peer: PeerId) -> str:
        who = self.core.peers.who(peer)
        return f"{who.name} ({peer})" if who is not None else str(peer)

    def _reply(self, effect: effects.ReplyOn) -> None:
        message = effect.message
        if isinstance(message, Pong):
            message = message.model_copy(update={"clock": time.time()})  # the core has no clock
        self.transport.reply(effect.route, message)

    def _peer_up(self, effect: events.PeerUp) -> None:
        link = self.transport.attached.get(effect.peer)
        how = "encrypted" if link is not None and link.encrypted else "plain"
        endpoint = address_of(link.endpoint) if link is not None else ""
        peer_log.info("peer %s is up at %s (%s)", self.name_of(effect.peer), endpoint or "?", how)
        who = self.core.peers.who(effect.peer)
        if who is not None:
            self.on_up(who, endpoint)

    def _peer_down(self, effect: events.PeerDown) -> None:
        self.transport.relay.lost(effect.peer)
        peer_log.warning("peer %s is down: %s", self.name_of(effect.peer), effect.reason)

    def _lost(self, peer: str, _: None) -> None:
        """The connection for large chunks broke."""
        self.driver.carry_out(self.core.lost(PeerId(peer)))

    def _mismatch(self, where: str, theirs: int) -> None:
        peer_log.warning("the peer at %s speaks protocol version %d, this one %d", where, theirs, PROTOCOL)
        self.driver.carry_out(self.core.mismatch(where, theirs, self.driver.clock()))

    # -------------------------------------------------------------------- chunks
    def send_chunk(self, peer: PeerId, header: ChunkHeader, payload: Any, dtype: str | None) -> None:
        """See ``DriverNetwork``. Where the uplink is thin, numbers are packed."""
        if header.size <= limits.WHOLE_BYTES:  # it says nothing about the uplink
            self.transport.send_chunk(peer, header, payload)
            return
        if self.uplink.due == math.inf:
            self.uplink.sending(self.driver.clock())
        if self._is_thin(peer):
            self.transport.send_chunk(peer, header, *self._pack(header, payload, dtype))
        else:  # while it waits, the uplink may turn out to be
            late = partial(self._late, peer, header, payload, dtype)
            self.transport.send_chunk(peer, header, payload, late=late)

    def _is_thin(self, peer: PeerId) -> bool:
        link = self.transport.attached.get(peer)
        host = link.bulk.host if link is not None else ""
        rate = self.core.me.uplink or self.core.measured_uplink
        return is_thin(rate, self.uplink.rtt_s.get(host, 0.0), rough=bool(self.uplink.rough))

    def _pack(self, header: ChunkHeader, payload: Any, dtype: str | None) -> tuple[Any, int]:
        packed, width = self.compressor.pack(header, payload, dtype)
        if width:
            self.core.stats.bytes_saved += header.size - len(packed)
        return packed, width

    def _late(self, peer: PeerId, header: ChunkHeader, payload: Any, dtype: str | None) -> tuple[bytes, Any]:
        """Both frames of a chunk that has waited, by what is known of the uplink now."""
        sent, width = self._pack(header, payload, dtype) if self._is_thin(peer) else (payload, 0)
        return codec.encode_chunk(header, width), sent

    def drop_chunks(self, gid: GroupId, seq: int | None) -> Iterable[tuple[PeerId, int]]:
        if seq is None:
            self.compressor.forget()
        lost = self.transport.lost() if self.transport.scheduler.forget(gid, seq) else ()
        return [(PeerId(peer), cost) for peer, cost in lost]

    # -------------------------------------------------------------------- uplink
    @property
    def due(self) -> float:
        return min(self.uplink.due, self.transport.scheduler.due)

    def measure(self, now: float) -> None:
        """Let chunks go; take a reading of the uplink, if it is time, and tell the core of it."""
        core = self.core
        transport = self.transport
        uplink = self.uplink
        transport.scheduler.let_go(now)  # what waits in a reading has found no room
        if now < uplink.due:
            return
        before = uplink.read_at
        rate = uplink.read(now)
        transport.scheduler.steer(now)
        transport.widen(uplink.rough)
        for peer in transport.behind(uplink.moving | transport.scheduler.waits()):
            core.transfer.moving(PeerId(peer), now)
        # On a thin uplink that takes several readings.
        grown = {at: n for at, n in uplink.total.items() if n - self._moved.get(at, 0) >= SOME}
        self._moved |= grown
        for peer, link in transport.attached.items():
            host = link.bulk.host
            if host in grown:  # perhaps one of several machines behind a router
                full = uplink.queues.get(host, 0.0) >= QUEUE_S
                took = uplink.took[host] * 8 / (now - before) if full else 0.0
                core.peers.moving(PeerId(peer), now, took)
        if rate is not None:
            self.measured(rate)

    def measured(self, rate: float) -> None:
        """This machine's uplink took ``rate`` bits per second; infinity: it has never been the limit."""
        own = self.transport.scheduler.pacer.was_limit(rate / 8)
        self.driver.feed(events.UplinkSample(rate, self.uplink.full, own))

    def count_sent(self, now: float) -> None:
        """Tell the core how much has left for each peer since the last call: for people, who see a rate."""
        before, self._left = self._left, {}
        for peer, link in self.transport.attached.items():
            left = link.bytes_out - link.bulk.saved - link.bulk.size  # what waits has not left
            same, told = before.get(peer, (link, 0))
            told = told if same is link else 0
            if left > told:
                self.core.peers.sent(PeerId(peer), left - told, now)
            self._left[peer] = (link, max(left, told))
