"""The way in from other peers: who is let in, who may say what, and their frames decoded."""

from __future__ import annotations

import logging
import socket
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import TypeAlias

import zmq
from zmq.utils import z85

from frogzmq.addresses import DEFAULT_PORT
from frogzmq.core.connections.contact import DENIED_THERE, RETURN
from frogzmq.core.events import AUTH_FAILED, Event, LinkReceived, Received
from frogzmq.core.settings import Counters
from frogzmq.daemon.transport.aes_port import AES_DOMAIN, AesPort
from frogzmq.daemon.transport.link import Caller, ReturnLink
from frogzmq.daemon.transport.sockets import (
    AND_MORE,
    CONTROL_HWM,
    Sockets,
    TransportSettings,
    ZmqSocket,
    bind,
    bounded,
    first,
    monitored,
    plain,
    readable,
)
from frogzmq.errors import VersionMismatch, WireError
from frogzmq.keys.keys import peer_id_of, show_key
from frogzmq.types import PeerId
from frogzmq.wire import frames as codec
from frogzmq.wire.limits import clip
from frogzmq.wire.messages import ChunkHeader, Hello, Identity, Message, Pong, Refuse, TokenJoin, Welcome

log = logging.getLogger("frogzmq.auth")

DOMAIN = b"frogzmq"  # ZAP domain of encrypted listeners; plain ones have none and are not asked about
PATIENCE_S = 3.0  # a refused caller that is let in within this time is nothing to tell of
_MAX_REMEMBERED = 256
_MAX_PLACES = 4096


@lru_cache(maxsize=4096)
def key_owner(key: str) -> str:
    return str(peer_id_of(key))


class AllowList:
    """Which public keys (Z85 text) may connect: answers libzmq's questions about handshakes (ZAP, RFC 27).

    Until we answer, the caller's messages reach nobody. Callers that are let in get their public key as ZMQ
    user id, which is how a message's claimed sender is checked later. Let in are the machines of this
    machine's list, those that a local rank's job has named, and whoever holds an open invitation (who may
    join and nothing else). A machine that was denied stays out in any case.

    The AES port knows no keys. It lets in whoever calls from an address from which a machine that may talk to
    us has shown its key: no proof, but it keeps strangers from filling our memory. A caller says whose port
    it takes this for: behind a router or a container's host it may be another one.
    """

    def __init__(self, sockets: Sockets, caller: Caller) -> None:
        self._peer = caller.peer.encode()
        self._stats = sockets.stats
        self.allowed = {caller.public.decode()} if caller.public else set[str]()  # and what jobs have named
        self.known: frozenset[str] = frozenset()  # machines of the list
        self.barred: frozenset[str] = frozenset()  # machines that were denied
        self.revoked: frozenset[str] = frozenset()  # those of them that were denied on all machines
        self.invited: frozenset[str] = frozenset()  # keys of invitations that are open
        self.spent: frozenset[str] = frozenset()  # keys of invitations that were used or have expired
        self.denied = 0
        self._places: dict[str, set[str]] = {}  # address of callers that were let in -> keys shown there
        self._refused: dict[str, tuple[float, str]] = {}  # keys not told of yet: since when, and from where
        self._logged: set[str] = set()
        self._socket = sockets.context.socket(zmq.REP)
        self._socket.linger = 0
        self._socket.bind("inproc://zeromq.zap.01")
        sockets.watch(self._socket, self._drain)

    def allow(self, key: str) -> None:
        """Let the holder of ``key`` in from now on (empty: a plain peer, nothing to do)."""
        if key:
            self.allowed.add(key)

    def lets_in(self, key: str) -> bool:
        return (key in self.known or key in self.allowed) and key not in self.barred

    def _drain(self) -> bool:
        while readable(self._socket):
            frames = self._socket.recv_multipart(zmq.NOBLOCK)
            status, text, user = self._judge(frames)
            if status != b"200":
                self.denied += 1
                self._stats.strangers += 1
            request = frames[1] if len(frames) > 1 else b""
            self._socket.send_multipart([b"1.0", request, status, text, user, b""])
        return False

    def _judge(self, frames: list[bytes]) -> tuple[bytes, bytes, bytes]:
        """Status, text and user id. The caller learns the class of the status and nothing else."""
        if len(frames) == 8 and frames[2] == AES_DOMAIN and frames[5] == b"PLAIN":
            shown = self._places.get(_address(frames[3]), ())
            near = frames[6] == self._peer and any(map(self.lets_in, shown))
            return b"200" if near else b"400", b"", b""
        if len(frames) != 7 or frames[0] != b"1.0" or frames[5] != b"CURVE" or len(frames[6]) != 32:
            return b"400", b"only CURVE is accepted here", b""
        key = z85.encode(frames[6]).decode()
        address = _address(frames[3])
        if frames[2] == DOMAIN and (self.lets_in(key) or key in self.invited):
            if self.lets_in(key):
                self._places[address] = self._places.pop(address, set()) | {key}
                if len(self._places) > _MAX_PLACES:
                    del self._places[next(iter(self._places))]
            return b"200", b"OK", key.encode()
        if len(self._refused) < _MAX_REMEMBERED:
            self._refused.setdefault(key, (time.monotonic(), address))
        status = b"500" if key in self.spent else b"400"  # 5: the invitation is over
        return status, b"key is not allowed", b""

    def report(self) -> None:
        """Say whom we refused. Not at once: of two machines of a new job, one is always the first to call."""
        late = time.monotonic() - PATIENCE_S
        for key, (since, address) in list(self._refused.items()):
            if since > late:
                continue
            del self._refused[key]
            if not self.lets_in(key) and key not in self._logged and len(self._logged) < _MAX_REMEMBERED:
                self._logged.add(key)
                log.warning("%s: %s", AUTH_FAILED, self._why(key, address))

    def _why(self, key: str, address: str) -> str:
        if key in self.spent:
            return f"a caller from {address} has an invitation that was used or has expired"
        peer = peer_id_of(key)
        if key in self.revoked:
            return (
                f"peer {peer} from {address} is denied on all known machines "
                f"(`frogzmq allow --everywhere {peer}` undoes that)"
            )
        if key in self.barred:
            return f"peer {peer} from {address} is denied here (`frogzmq allow {peer}` lets it in again)"
        return (
            f"a caller from {address} is refused: its key {show_key(key)} (peer {peer}) is not allowed here; "
            f"if you know it: frogzmq allow {show_key(key)}"
        )


def _address(frame: bytes) -> str:
    return plain(frame.decode("ascii", "replace"))


_CHUNK = codec.CHUNK_HEAD[3:]
_PIECE = bytes((codec.RELAY_KIND,))
_ANNOUNCEMENTS = (bytes((codec.ANNOUNCE_KIND,)), bytes((codec.SEALED_KIND,)))
TakeChunk: TypeAlias = Callable[[PeerId, ChunkHeader, memoryview], None]


class InboundFrames:
    """Decodes what comes from peers that may speak, and hands it on. Garbage counts against its sender."""

    def __init__(self, stats: Counters, aes_port: AesPort) -> None:
        self.stats = stats
        self._aes_port = aes_port
        self.sink: Callable[[Event], None] = lambda event: None  # takes events for the core
        self.on_chunk: TakeChunk = lambda peer, header, payload: None  # the digest is not checked yet
        self.on_mismatch: Callable[[str, int], None] = lambda who, version: None
        self.on_piece: Callable[[str, bytes, bytes], None] = lambda peer, head, payload: None
        aes_port.deliver = self._deliver

    def _deliver(self, peer: PeerId, header: ChunkHeader, payload: memoryview) -> None:
        self.on_chunk(peer, header, payload)

    def take(self, peer: str, parts: list[zmq.Frame]) -> bool:
        """Take a chunk, the announcement of one, or a piece of a relayed connection. False: it is none."""
        kind = parts[0].bytes[3:4]
        if kind == _CHUNK:
            self._take_chunk(peer, parts)
            return True
        announces = kind in _ANNOUNCEMENTS and len(parts) == 1 and self._aes_port.port
        if not announces and not (kind == _PIECE and len(parts) == 2):
            return False
        try:
            if announces:
                self._aes_port.announced(peer, parts[0].bytes)
            else:
                self.on_piece(peer, parts[0].bytes, parts[1].bytes)
        except (VersionMismatch, WireError) as error:
            self.rejected(peer, error)
        return True

    def _take_chunk(self, peer: str, parts: list[zmq.Frame]) -> None:
        payload = [part.buffer for part in parts[1:]] if len(parts) > 1 else ()
        try:
            chunk = codec.decode([parts[0].bytes, *payload])
            assert isinstance(chunk, codec.ChunkFrame)
        except VersionMismatch as error:
            self.on_mismatch(peer, error.theirs)
        except WireError as error:
            self.rejected(peer, error)
        else:
            self.on_chunk(PeerId(peer), chunk.header, memoryview(chunk.payload))

    def decode(
        self, who: str, parts: list[zmq.Frame], refuse: Callable[[VersionMismatch], None] = lambda error: None
    ) -> Message | None:
        """The control message in ``parts``; None where it is none. ``refuse`` answers another version."""
        try:
            message = codec.decode([part.bytes for part in parts])
        except VersionMismatch as error:
            refuse(error)
            self.on_mismatch(who, error.theirs)
        except WireError as error:
            self.rejected(who, error)
        else:
            if not isinstance(message, codec.ChunkFrame):
                return message
            self.rejected(who, WireError("chunk on a connection that carries none"))
        return None

    def rejected(self, peer: str, error: Exception) -> None:
        self.stats.rejected_frames += 1
        self.stats.blame(peer)
        log.debug("dropped a frame from %s: %s", peer, error)


MAX_STRAYS = 256
MAX_CALLS = 7  # connections of one caller that are remembered beside the latest
ANSWERS = (Welcome, Refuse, Pong)  # what is said back on a connection, by whichever side did not begin


@dataclass(slots=True)
class _Router:
    """A ROUTER of ours; ``mark`` begins the route names of its callers."""

    socket: ZmqSocket
    mark: bytes
    encrypted: bool


class Listener:
    """Two ROUTERs, perhaps a PUB, and who may say what on them.

    A plain ROUTER is on 127.0.0.1 for peers in the same network namespace, an outer one speaks CURVE (unless
    secrecy is off). Whatever arrives is decoded here: garbage is counted and dropped, senders that have not
    said Hello are strangers, and on encrypted connections the claimed sender must own the key.
    """

    def __init__(
        self, sockets: Sockets, caller: Caller, settings: TransportSettings, frames: InboundFrames
    ) -> None:
        self._sockets = sockets
        self._caller = caller
        self._settings = settings
        self._frames = frames
        self.allow_list = AllowList(sockets, caller)
        self.on_join: Callable[[str, Identity], Message] = lambda key, who: Refuse(
            code="ConfigError", text="nobody may join here"
        )
        """Takes the key of an invitation and who came with it; returns the answer."""
        self.on_subscribed: Callable[[bytes, int], None] = lambda prefix, change: None  # change: 1 or -1
        self._greeted: set[tuple[bytes, str, str]] = set()
        self._callers: dict[str, list[tuple[_Router, str, bytes]]] = {}
        """Connections of each peer that has called, the latest last: where, its instance, its route."""
        self._returns: dict[str, ReturnLink] = {}  # callers whose connections are used to send to them
        self._latest = ""
        self._strays: set[str] = set()  # addresses of callers whose handshake failed, which were told of
        self._inner, self.local_port = self._listen(b"i", "127.0.0.1", 0)
        self.pub: ZmqSocket | None = None
        self.pub_port = self.local_pub_port = 0
        if settings.pub_port:
            self._publish_at(settings.pub_port)
        if not settings.encrypted:
            log.warning(
                "secrecy is off: what this peer sends to other machines and takes from them is unencrypted "
                "and unauthenticated; anyone who reaches %s can read and change it",
                settings.bind,
            )
        ports = [DEFAULT_PORT, 0] if settings.port is None else [settings.port]
        self._outer, self.port = self._listen(b"o", settings.bind, *ports)
        events = zmq.EVENT_ACCEPTED | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
        monitor = self._outer.socket.get_monitor_socket(events)
        sockets.watch(monitor, lambda: self._drain_monitor(monitor))

    def _listen(self, mark: bytes, address: str, *ports: int) -> tuple[_Router, int]:
        sock = bounded(self._sockets.context.socket(zmq.ROUTER), CONTROL_HWM)
        sock.setsockopt(zmq.ROUTER_HANDOVER, 1)
        sock.setsockopt(zmq.ROUTER_MANDATORY, 1)  # who has gone is told of, not passed over
        router = _Router(sock, mark, mark == b"o" and self._settings.encrypted)
        if router.encrypted:
            self._encrypt(sock)
        port = bind(sock, address, "port", *ports)
        self._sockets.watch_messages(sock, partial(self._arrived, router), routed=True)
        return router, port

    def _encrypt(self, socket: ZmqSocket) -> None:
        """Have the binds that follow speak CURVE and ask the allow-list."""
        socket.setsockopt(zmq.CURVE_SERVER, 1)
        socket.setsockopt(zmq.CURVE_PUBLICKEY, self._caller.public)
        socket.setsockopt(zmq.CURVE_SECRETKEY, self._caller.secret)
        socket.setsockopt(zmq.ZAP_DOMAIN, DOMAIN)

    def _publish_at(self, port: int) -> None:
        pub = self.pub = bounded(self._sockets.context.socket(zmq.XPUB), CONTROL_HWM)
        pub.setsockopt(zmq.XPUB_MANUAL, 1)
        self.local_pub_port = bind(pub, "127.0.0.1", "pub_port", 0)  # before it is encrypted
        if self._settings.encrypted:
            self._encrypt(pub)
        self.pub_port = bind(pub, self._settings.bind, "pub_port", port)
        self._sockets.watch(pub, lambda: self._drain_pub(pub))

    def _drain_pub(self, pub: ZmqSocket) -> bool:
        """Peers subscribe to everything, and get what is meant for peers; others get what they name."""
        while readable(pub):
            word = pub.recv(zmq.NOBLOCK)
            begins = word[:1] == b"\1"
            prefix = word[1:] or codec.MAGIC
            pub.setsockopt(zmq.SUBSCRIBE if begins else zmq.UNSUBSCRIBE, prefix)
            self.on_subscribed(prefix, 1 if begins else -1)
        return False

    def _drain_monitor(self, monitor: ZmqSocket) -> bool:
        """Tell of callers that expect another key of us: for them it looks as if nobody were here."""
        for code, value in monitored(monitor):
            if code == zmq.EVENT_ACCEPTED:
                self._latest = _caller_at(value)
            elif value == zmq.PROTOCOL_ERROR_ZMTP_CRYPTOGRAPHIC and len(self._strays) < MAX_STRAYS:
                if self._latest not in self._strays:
                    log.warning(
                        "%s: a caller from %s expects another key than this machine's (%s); it may know an "
                        "older one",
                        AUTH_FAILED,
                        self._latest,
                        self._caller.peer,
                    )
                self._strays.add(self._latest)
        return False

    # ----------------------------------------------------------------- arrivals
    def _arrived(self, router: _Router, route: bytes, parts: list[zmq.Frame]) -> None:
        peer, instance, ok = _parse_route(route)
        if not ok or not parts:
            self._sockets.stats.strangers += 1
            return
        if router.encrypted and not self._admitted(peer, route, parts):
            return
        if peer in self._returns:
            self._returns[peer].heard(route, parts[0])
        head = parts[0].bytes
        greeted = (router.mark, peer, instance) in self._greeted
        if not greeted and head[:2] == codec.MAGIC and head[3:4] != bytes((Hello.KIND,)):
            self._sockets.stats.strangers += 1
        elif not self._frames.take(peer, parts):
            self._told(router, peer, instance, route, parts)

    def _admitted(self, peer: str, route: bytes, parts: list[zmq.Frame]) -> bool:
        """Whether an encrypted caller is who it says and may talk; who may only join is served here."""
        key = str(parts[0].get("User-Id"))
        if key_owner(key) == peer and self.allow_list.lets_in(key):  # it may have been denied since it came
            return True
        if key in self.allow_list.barred:  # it was let in before: the handshake is behind it
            self._answer(self._outer, route, Refuse(code="PeerUnreachable", text=DENIED_THERE))
        elif key_owner(key) == peer and self._invited(route, key, parts):
            return False
        self._sockets.stats.strangers += 1
        return False

    def _invited(self, route: bytes, key: str, parts: list[zmq.Frame]) -> bool:
        """Who has an invitation may ask to join, and nothing else; False for anything but that."""
        joins = len(parts) == 1 and parts[0].bytes[3:4] == bytes((TokenJoin.KIND,))
        if key not in self.allow_list.invited or not joins:
            return False
        try:
            message = codec.decode([parts[0].bytes])
        except (VersionMismatch, WireError) as error:
            answer: Message = Refuse(code=type(error).__name__, text=clip(str(error)))
        else:
            assert isinstance(message, TokenJoin)
            answer = self.on_join(key, message.who)
        self._answer(self._outer, route, answer)
        return True

    def _told(self, router: _Router, peer: str, instance: str, route: bytes, parts: list[zmq.Frame]) -> None:
        def refuse(error: VersionMismatch) -> None:
            text = str(VersionMismatch(error.theirs, error.ours, f"peer {self._caller.peer}"))
            self._answer(router, route, Refuse(code="VersionMismatch", text=text))

        message = self._frames.decode(peer, parts, refuse)
        if isinstance(message, Hello) and message.who.peer != peer:
            self._frames.rejected(peer, WireError(f"Hello claims to be {message.who.peer}"))
        elif isinstance(message, ANSWERS):
            self._frames.sink(LinkReceived(RETURN + peer, message))
        elif message is not None:
            self._frames.sink(Received(PeerId(peer), instance, router.mark + route, message))

    # ------------------------------------------------------------------ answers
    def _answer(self, router: _Router, route: bytes, message: Message) -> None:
        self._sockets.used(router.socket)
        try:
            first(router.socket, route, AND_MORE)
            router.socket.send(codec.encode(message), zmq.NOBLOCK)
        except zmq.Again:
            self._sockets.stats.drops += 1
        except zmq.ZMQError:  # it has gone
            pass

    def reply(self, route: bytes, message: Message) -> None:
        """Answer on the connection that a message came by; ``Welcome`` also opens it for everything else."""
        router = self._inner if route[:1] == self._inner.mark else self._outer
        if isinstance(message, Welcome):
            peer, instance, ok = _parse_route(route[1:])
            if ok:
                # The process before may live still: it is to hear that it was replaced. More must not add up.
                others = {row[2] for row in self._greeted if row[1] == peer} - {instance}
                kept = instance, max(others, default="")
                self._greeted = {row for row in self._greeted if row[1] != peer or row[2] in kept}
                self._greeted.add((router.mark, peer, instance))
                new = router, instance, route[1:]
                old = [row for row in self._callers.get(peer, ()) if row[1] == instance and row != new]
                self._callers[peer] = [*old[-MAX_CALLS:], new]
        self._answer(router, route[1:], message)

    def has_shown_key(self, route: bytes) -> bool:
        return self._outer.encrypted and route[:1] == self._outer.mark

    def return_link(self, peer: str) -> ReturnLink | None:
        """A link to ``peer`` by the latest connection that it has made to us; None where there is none."""
        if peer not in self._callers:
            return None
        router, instance, route = self._callers[peer][-1]
        link = self._returns[peer] = ReturnLink(
            RETURN + peer, peer, instance, router.socket, route, self._settings.lanes, router.encrypted
        )
        return link

    def takes_another(self, link: ReturnLink) -> bool:
        """Its caller has closed that connection. If it tried several, the one that it kept may be older."""
        left = [row for row in self._callers.pop(link.peer, ()) if row[2] != link.route]
        if not left:
            return False
        self._callers[link.peer] = left
        router, link.instance, link.route = left[-1]
        link.router = router.socket
        link.encrypted = router.encrypted
        link.close()
        return True

    def hang_up(self, link: ReturnLink) -> None:
        link.close()
        del self._returns[link.peer]


def _caller_at(fd: int) -> str:
    """Address at the other end of a connection that libzmq has just accepted."""
    try:
        with socket.fromfd(fd, socket.AF_INET6, socket.SOCK_STREAM) as copy:
            name = copy.getpeername()
    except OSError:  # it is closed already
        name = ""
    # Its number may belong to something else by now, such as a rank's connection, which has no address.
    return plain(name[0]) if isinstance(name, tuple) else "an unknown address"


@lru_cache(maxsize=4096)
def _parse_route(route: bytes) -> tuple[str, str, bool]:
    """Peer, instance, and whether the name has the form ``peer:instance:connection`` at all."""
    try:
        peer, instance, _ = route.decode("ascii").split(":")
    except ValueError:
        return "", "", False
    return peer, instance, len(peer) == 16 and bool(instance)
