"""Inbound connections from other peers: authentication, authorization and frame decoding."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from functools import lru_cache, partial
from typing import TypeAlias

import zmq
from zmq.utils import z85

from frogzmq.base.platform import tcp
from frogzmq.base.types import PeerId
from frogzmq.errors import VersionMismatch, WireError
from frogzmq.fabric.addresses import DEFAULT_PORT
from frogzmq.fabric.core.connections.authorization import Authorization
from frogzmq.fabric.core.connections.contact import (
    DENIED_REMOTELY_TEXT,
    INBOUND_SCHEME,
    WITHDRAWN_REMOTELY_TEXT,
)
from frogzmq.fabric.core.events import Event, LinkReceived, Received
from frogzmq.fabric.core.settings import Counters
from frogzmq.fabric.daemon.chunk_receiver import EncodedChunk
from frogzmq.fabric.daemon.transport.aes_port import AES_DOMAIN
from frogzmq.fabric.daemon.transport.link import AUTH_FAILED, Credentials, ReturnLink
from frogzmq.fabric.daemon.transport.reactor import Sockets
from frogzmq.fabric.daemon.transport.settings import TransportSettings
from frogzmq.fabric.daemon.transport.sockets import (
    CONTROL_HWM,
    NOBLOCK_MORE,
    ZmqSocket,
    apply_limits,
    bind,
    monitor_events,
    readable,
    send_first_frame,
)
from frogzmq.fabric.keys.keys import format_key, peer_id_of
from frogzmq.fabric.wire import frames as codec
from frogzmq.fabric.wire.frames import ChunkHeader
from frogzmq.fabric.wire.limits import clip
from frogzmq.fabric.wire.messages.base import Identity, Message
from frogzmq.fabric.wire.messages.connections import Hello, Pong, Refuse, Welcome
from frogzmq.fabric.wire.messages.pairing import TokenJoin

log = logging.getLogger(__name__)

# ZAP is ZeroMQ's authentication protocol. Without encryption, listeners have no domain and skip it.
ZAP_DOMAIN = b"frogzmq"
PUB_DOMAIN = b"pub"  # the optional PUB socket, whose events are not for partners
EVENTS_DOMAIN = b"events"  # the local event stream, if it uses TCP
ENROLLMENT_DOMAIN = b"enrollment"  # the ports of reusable invitations
AUTH_GRACE_S = 3.0  # A rejected key is not logged if it becomes authorized within this time.
_MAX_REJECTED_KEYS = 256
_MAX_CLIENT_ADDRESSES = 4096


@lru_cache(maxsize=4096)
def key_owner(key: str) -> PeerId:
    return peer_id_of(key)


class AllowList:
    """Checks the public keys (Z85 text) of clients, by acting as libzmq's ZAP handler (ZeroMQ RFC 27).

    No message from a client is delivered until its handshake is approved here. An approved client gets its
    public key as its ZeroMQ user id, against which the claimed sender of each message is checked later.

    ``authorization``, which the core shares, decides which machines may connect. The key of an open (unused
    and unexpired) invite token may connect too, but only to request pairing.

    The AES port (see ``aes_port``) has no keys. It accepts an address if an authorized machine has already
    authenticated from that address. This proves nothing about the client, but it stops unknown peers from
    filling our memory. The client also names the peer that it expects, because behind NAT or on a container's
    host the port may belong to a different peer.
    """

    def __init__(self, sockets: Sockets, credentials: Credentials) -> None:
        self._peer = credentials.peer.encode()
        self._stats = sockets.stats
        self._own_key = credentials.public.decode()
        self.authorization = Authorization()
        self.revoked_keys: frozenset[str] = frozenset()  # keys that are denied on all machines
        self.open_invite_keys: frozenset[str] = frozenset()  # keys of open invite tokens
        self.spent_invite_keys: frozenset[str] = frozenset()  # keys of used or expired invite tokens
        self.invitation_keys: list[str] = []  # of the reusable invitations that have an open port
        self.subscriber_key = ""  # the only key that may read the local event stream over TCP
        self.num_rejected = 0
        # client address -> keys that authenticated from it (LRU)
        self._keys_by_address: dict[str, set[str]] = {}
        # Rejected keys that have not been logged yet -> (time of the first rejection, client address).
        self._rejected: dict[str, tuple[float, str]] = {}
        self._logged: set[str] = set()
        self._socket = sockets.context.socket(zmq.REP)
        self._socket.linger = 0
        self._socket.bind("inproc://zeromq.zap.01")
        sockets.watch(self._socket, self._drain)

    def is_authorized(self, key: str) -> bool:
        return self.authorization.allows_key(key_owner(key), key) or key == self._own_key

    def _drain(self) -> bool:
        while readable(self._socket):
            frames = self._socket.recv_multipart(zmq.NOBLOCK)
            status, text, user = self._authenticate(frames)
            if status != b"200":
                self.num_rejected += 1
                self._stats.strangers += 1
            request = frames[1] if len(frames) > 1 else b""
            self._socket.send_multipart([b"1.0", request, status, text, user, b""])
        return False

    def _authenticate(self, frames: list[bytes]) -> tuple[bytes, bytes, bytes]:
        """Answer a ZAP request with (status, text, user id). The client sees only the status, not the text.

        The request's frames are the version, request id, domain, client address, routing id and mechanism,
        followed by the public key (CURVE) or by the user name and password (PLAIN).
        """
        if len(frames) == 8 and frames[2] == AES_DOMAIN and frames[5] == b"PLAIN":
            keys = self._keys_by_address.get(_address(frames[3]), ())
            accepted = frames[6] == self._peer and any(map(self.is_authorized, keys))
            return b"200" if accepted else b"400", b"", b""
        if len(frames) != 7 or frames[0] != b"1.0" or frames[5] != b"CURVE" or len(frames[6]) != 32:
            return b"400", b"only CURVE is accepted here", b""
        key = z85.encode(frames[6]).decode()
        if frames[2] == EVENTS_DOMAIN:
            return b"200" if key == self.subscriber_key else b"400", b"", b""
        if frames[2] == ENROLLMENT_DOMAIN:
            return b"200" if key in self.invitation_keys else b"400", b"", key.encode()
        if frames[2] == PUB_DOMAIN:
            is_trusted = key == self._own_key or self.authorization.is_trusted(key_owner(key))
            return b"200" if is_trusted and self.is_authorized(key) else b"400", b"", b""
        address = _address(frames[3])
        if frames[2] == ZAP_DOMAIN and (self.is_authorized(key) or key in self.open_invite_keys):
            if self.is_authorized(key):
                self._keys_by_address[address] = self._keys_by_address.pop(address, set()) | {key}
                if len(self._keys_by_address) > _MAX_CLIENT_ADDRESSES:
                    del self._keys_by_address[next(iter(self._keys_by_address))]
            return b"200", b"OK", key.encode()
        if len(self._rejected) < _MAX_REJECTED_KEYS:
            self._rejected.setdefault(key, (time.monotonic(), address))
        # 500 means a used or expired invite token
        status = b"500" if key in self.spent_invite_keys else b"400"
        return status, b"key is not allowed", b""

    def log_rejections(self) -> None:
        """Log the keys that are still unauthorized ``AUTH_GRACE_S`` after they were rejected.

        The delay avoids false alarms. When a job starts, one machine usually dials before the other has
        learned its key.
        """
        cutoff = time.monotonic() - AUTH_GRACE_S
        for key, (since, address) in list(self._rejected.items()):
            if since > cutoff:
                continue
            del self._rejected[key]
            if (
                not self.is_authorized(key)
                and key not in self._logged
                and len(self._logged) < _MAX_REJECTED_KEYS
            ):
                self._logged.add(key)
                log.warning("%s: %s", AUTH_FAILED, self._rejection_reason(key, address))

    def _rejection_reason(self, key: str, address: str) -> str:
        if key in self.spent_invite_keys:
            return f"a client at {address} presented an invite token that was already used or has expired."
        peer = peer_id_of(key)
        if key in self.revoked_keys:
            return (
                f"peer {peer} at {address} is denied on all known machines. "
                f"Run `frogzmq allow --everywhere {peer}` to authorize it again."
            )
        if peer in self.authorization.denied:
            return (
                f"peer {peer} at {address} is denied on this machine. "
                f"Run `frogzmq allow {peer}` to authorize it again."
            )
        if peer in self.authorization.withdrawn:
            return f"peer {peer} at {address} was forgotten, or was a guest and is no longer one."
        return (
            f"a client at {address} was rejected because its key {format_key(key)} (peer {peer}) is not "
            f"allowed here. If you trust that machine, run `frogzmq allow {format_key(key)}`."
        )


def _address(frame: bytes) -> str:
    return tcp.normalize_address(frame.decode("ascii", "replace"))


_CHUNK = codec.CHUNK_HEAD[3:]
_RELAY_MESSAGE = bytes((codec.RELAY_KIND,))
ChunkCallback: TypeAlias = Callable[[PeerId, ChunkHeader, memoryview], None]


class InboundFrames:
    """Decodes frames from authorized peers and dispatches them. Invalid frames are counted per sender."""

    def __init__(self, stats: Counters) -> None:
        self.stats = stats
        self.sink: Callable[[Event], None] = lambda event: None  # receives events for the core
        self.on_chunk: ChunkCallback = lambda peer, header, payload: None  # the digest is not verified yet
        self.on_encoded_chunk: Callable[[PeerId, EncodedChunk], None] = lambda peer, chunk: None
        self.on_mismatch: Callable[[str, int], None] = lambda source, version: None
        self.on_relay_message: Callable[[str, bytes, bytes], None] = lambda peer, head, payload: None

    def handle_data(self, peer: str, frames: list[zmq.Frame]) -> bool:
        """Handle a chunk or a relay message. Returns False for any other message."""
        kind = frames[0].bytes[3:4]  # follows two magic bytes and the protocol version
        if kind == _CHUNK:
            self._handle_chunk(peer, frames)
            return True
        if kind != _RELAY_MESSAGE or len(frames) != 2:
            return False
        try:
            self.on_relay_message(peer, frames[0].bytes, frames[1].bytes)
        except (VersionMismatch, WireError) as error:
            self.rejected(peer, error)
        return True

    def _handle_chunk(self, peer: str, frames: list[zmq.Frame]) -> None:
        head = frames[0].bytes
        if len(frames) == 2 and codec.is_compressed(head) and head.startswith(codec.CHUNK_HEAD):
            self._handle_compressed_chunk(peer, head, frames[1].buffer)
            return
        payload = [part.buffer for part in frames[1:]] if len(frames) > 1 else ()
        try:
            chunk = codec.decode([head, *payload])
            assert isinstance(chunk, codec.ChunkFrame)
        except VersionMismatch as error:
            self.on_mismatch(peer, error.theirs)
        except WireError as error:
            self.rejected(peer, error)
        else:
            self.on_chunk(PeerId(peer), chunk.header, memoryview(chunk.payload))

    def _handle_compressed_chunk(self, peer: str, head: bytes, payload: memoryview) -> None:
        reject = partial(self.rejected, peer)
        try:
            header = codec.decode_chunk_header(head)
        except WireError as error:
            reject(error)
        else:
            decode = partial(codec.decode_payload, head, payload)
            self.on_encoded_chunk(PeerId(peer), EncodedChunk(header, decode, False, reject))

    def decode(
        self,
        source: str,
        frames: list[zmq.Frame],
        refuse: Callable[[VersionMismatch], None] = lambda error: None,
    ) -> Message | None:
        """Decode a control message, or return None if ``frames`` is not a valid one.

        ``refuse`` is called to answer a sender that uses another protocol version.
        """
        try:
            message = codec.decode([part.bytes for part in frames])
        except VersionMismatch as error:
            refuse(error)
            self.on_mismatch(source, error.theirs)
        except WireError as error:
            self.rejected(source, error)
        else:
            if not isinstance(message, codec.ChunkFrame):
                return message
            self.rejected(source, WireError("Received a chunk on a connection that does not carry chunks."))
        return None

    def rejected(self, peer: str, error: Exception) -> None:
        self.stats.rejected_frames += 1
        self.stats.count_rejection(peer)
        log.debug("Dropped a frame from %s: %s", peer, error)


MAX_WRONG_KEY_CLIENTS = 256
MAX_OLDER_CONNECTIONS = 7  # inbound control connections remembered per peer, in addition to the newest
REPLY_TYPES = (Welcome, Refuse, Pong)  # message types that reply to a request on the same connection
ROUTE_PREFIX = b"o"  # the core identifies a client's connection by its *route*: this plus the routing id


class Listener:
    """Owns the listening sockets and checks which messages each client may send.

    There is one ROUTER, also for the peers of this machine, and a PUB socket if ``pub_port`` is set. Both use
    CurveZMQ unless ``encryption`` is off.

    Invalid frames are counted and dropped. A sender counts as an unknown peer until its ``Hello`` has been
    accepted. On encrypted connections, the claimed sender must own the key used in the handshake.

    A client is identified by its peer id and its *instance* id, which is unique to each start of that peer.
    """

    def __init__(
        self, sockets: Sockets, credentials: Credentials, settings: TransportSettings, frames: InboundFrames
    ) -> None:
        self._sockets = sockets
        self._credentials = credentials
        self._settings = settings
        self._frames = frames
        self.allow_list = AllowList(sockets, credentials)
        # Called with an invite token's key and the identity of the joining machine. Returns the reply.
        self.on_join: Callable[[str, Identity], Message]
        # Called with the topic prefix, and 1 for a subscription or -1 for an unsubscription.
        self.on_subscribed: Callable[[bytes, int], None] = lambda prefix, change: None
        # (peer, instance) of each client whose ``Hello`` has been accepted.
        self._greeted: set[tuple[str, str]] = set()
        self._inbound: dict[str, list[tuple[str, bytes]]] = {}
        """Peer -> its inbound control connections as (instance, routing id), newest last."""
        # peers that are reached over their inbound connections
        self._return_links: dict[str, ReturnLink] = {}
        self._last_accepted_address = ""
        # client addresses that were already logged for expecting another key
        self._wrong_key_clients: set[str] = set()
        self.pub: ZmqSocket | None = None
        self.pub_port = 0
        if settings.pub_port:
            self._bind_pub(settings.pub_port)
        if not settings.encrypted:
            log.warning(
                "Encryption is off, so traffic between this peer and other machines is unencrypted and "
                "unauthenticated. Anyone who can reach %s can read and modify it.",
                settings.bind,
            )
        ports = [DEFAULT_PORT, 0] if settings.port is None else [settings.port]
        self._router = self._new_server(zmq.ROUTER, ZAP_DOMAIN)
        self._router.setsockopt(zmq.ROUTER_HANDOVER, 1)
        self._router.setsockopt(zmq.ROUTER_MANDATORY, 1)  # Sending to a disconnected client raises an error.
        self.port = bind(self._router, settings.bind, "port", *ports)
        sockets.watch_messages(self._router, self._on_message, routed=True)
        events = zmq.EVENT_ACCEPTED | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
        monitor = self._router.get_monitor_socket(events)
        sockets.watch(monitor, lambda: self._drain_monitor(monitor))

    def _new_server(self, kind: int, domain: bytes) -> ZmqSocket:
        """Create a socket that uses CURVE and consults the allow-list, unless encryption is off."""
        socket = apply_limits(self._sockets.context.socket(kind), CONTROL_HWM)
        if self._settings.encrypted:
            socket.setsockopt(zmq.CURVE_SERVER, 1)
            socket.setsockopt(zmq.CURVE_PUBLICKEY, self._credentials.public)
            socket.setsockopt(zmq.CURVE_SECRETKEY, self._credentials.secret)
            socket.setsockopt(zmq.ZAP_DOMAIN, domain)
        return socket

    def _bind_pub(self, port: int) -> None:
        pub = self.pub = self._new_server(zmq.XPUB, PUB_DOMAIN)
        pub.setsockopt(zmq.XPUB_MANUAL, 1)
        self.pub_port = bind(pub, self._settings.bind, "pub_port", port)
        self._sockets.watch(pub, lambda: self._drain_pub(pub))

    def _drain_pub(self, pub: ZmqSocket) -> bool:
        """Process subscription changes.

        Peers subscribe with an empty prefix. It is replaced with the protocol's magic bytes, so that peers
        receive no monitoring events. Other subscribers receive the topics that they name.
        """
        while readable(pub):
            message = pub.recv(zmq.NOBLOCK)
            subscribes = message[:1] == b"\1"
            prefix = message[1:] or codec.MAGIC
            pub.setsockopt(zmq.SUBSCRIBE if subscribes else zmq.UNSUBSCRIBE, prefix)
            self.on_subscribed(prefix, 1 if subscribes else -1)
        return False

    def _drain_monitor(self, monitor: ZmqSocket) -> bool:
        """Log clients that expect a different server key. To them, it looks as if no peer is listening."""
        for code, value in monitor_events(monitor):
            if code == zmq.EVENT_ACCEPTED:
                self._last_accepted_address = tcp.remote_address(value) or "an unknown address"
            elif (
                value == zmq.PROTOCOL_ERROR_ZMTP_CRYPTOGRAPHIC
                and len(self._wrong_key_clients) < MAX_WRONG_KEY_CLIENTS
            ):
                if self._last_accepted_address not in self._wrong_key_clients:
                    log.warning(
                        "%s: a client at %s expects a key other than that of this machine (%s). It may have "
                        "an outdated key for this machine.",
                        AUTH_FAILED,
                        self._last_accepted_address,
                        self._credentials.peer,
                    )
                self._wrong_key_clients.add(self._last_accepted_address)
        return False

    # ----------------------------------------------------------------- receiving
    def _on_message(self, route: bytes, frames: list[zmq.Frame]) -> None:
        peer, instance, valid = parse_route(route)
        if not valid or not frames:
            self._sockets.stats.strangers += 1
            return
        if self._settings.encrypted and not self._authorize(peer, route, frames):
            return
        if peer in self._return_links:
            self._return_links[peer].register_lane(route, frames[0])
        head = frames[0].bytes
        greeted = (peer, instance) in self._greeted
        if not greeted and head[:2] == codec.MAGIC and head[3:4] != bytes((Hello.KIND,)):
            self._sockets.stats.strangers += 1
        elif not self._frames.handle_data(peer, frames):
            self._handle_control(peer, instance, route, frames)

    def _authorize(self, peer: str, route: bytes, frames: list[zmq.Frame]) -> bool:
        """Return whether an encrypted client owns the peer id that it claims and is authorized.

        A join request from the holder of an invite token is answered here, and the result is False.
        """
        key = str(frames[0].get("User-Id"))
        # Check the key again, because it may have lost its authorization since the handshake.
        if key_owner(key) == peer and self.allow_list.is_authorized(key):
            return True
        authorization = self.allow_list.authorization
        is_denied = key_owner(key) in authorization.denied
        if is_denied or key_owner(key) in authorization.withdrawn:
            text = DENIED_REMOTELY_TEXT if is_denied else WITHDRAWN_REMOTELY_TEXT
            self._send_reply(route, Refuse(code="PeerUnreachable", text=text))
        elif key_owner(key) == peer and self._handle_join_request(route, key, frames):
            return False
        self._sockets.stats.strangers += 1
        return False

    def _handle_join_request(self, route: bytes, key: str, frames: list[zmq.Frame]) -> bool:
        """Answer a join request from the holder of an open invite token. Return False for anything else."""
        is_join_request = len(frames) == 1 and frames[0].bytes[3:4] == bytes((TokenJoin.KIND,))
        if key not in self.allow_list.open_invite_keys or not is_join_request:
            return False
        try:
            message = codec.decode([frames[0].bytes])
        except (VersionMismatch, WireError) as error:
            answer: Message = Refuse(code=type(error).__name__, text=clip(str(error)))
        else:
            assert isinstance(message, TokenJoin)
            answer = self.on_join(key, message.who)
        self._send_reply(route, answer)
        return True

    def _handle_control(self, peer: str, instance: str, route: bytes, frames: list[zmq.Frame]) -> None:
        def refuse(error: VersionMismatch) -> None:
            text = str(VersionMismatch(error.theirs, error.ours, f"peer {self._credentials.peer}"))
            self._send_reply(route, Refuse(code="VersionMismatch", text=text))

        message = self._frames.decode(peer, frames, refuse)
        if isinstance(message, Hello) and message.who.peer != peer:
            self._frames.rejected(peer, WireError(f"The Hello claims another peer id, {message.who.peer}."))
        elif isinstance(message, REPLY_TYPES):
            self._frames.sink(LinkReceived(INBOUND_SCHEME + peer, message))
        elif message is not None:
            self._frames.sink(Received(PeerId(peer), instance, ROUTE_PREFIX + route, message))

    # ------------------------------------------------------------------ replying
    def _send_reply(self, route: bytes, message: Message) -> None:
        self._sockets.mark_dirty(self._router)
        try:
            send_first_frame(self._router, route, NOBLOCK_MORE)
            self._router.send(codec.encode(message), zmq.NOBLOCK)
        except zmq.Again:
            self._sockets.stats.drops += 1
        except zmq.ZMQError:  # The client has disconnected.
            pass

    def reply(self, route: bytes, message: Message) -> None:
        """Reply on the connection ``route``. A ``Welcome`` also lets that client send other message types."""
        if isinstance(message, Welcome):
            peer, instance, valid = parse_route(route[1:])
            if valid:
                # The peer's previous instance may still be running and must learn that it was replaced, so it
                # stays accepted. Older instances are removed, which keeps the set bounded.
                others = {row[1] for row in self._greeted if row[0] == peer} - {instance}
                kept = instance, max(others, default="")
                self._greeted = {row for row in self._greeted if row[0] != peer or row[1] in kept}
                self._greeted.add((peer, instance))
                new = instance, route[1:]
                old = [row for row in self._inbound.get(peer, ()) if row[0] == instance and row != new]
                self._inbound[peer] = [*old[-MAX_OLDER_CONNECTIONS:], new]
        self._send_reply(route[1:], message)

    def is_authorized(self, peer: PeerId, instance: str) -> bool:
        """Return whether another peer has been welcomed, and is still authorized."""
        grant = self.allow_list.authorization.grants.get(peer)
        is_greeted = (peer, instance) in self._greeted
        return is_greeted and grant is not None and self.allow_list.is_authorized(grant.key)

    def return_link(self, peer: str) -> ReturnLink | None:
        """Create a link to ``peer`` over its newest inbound connection, or return None if it has none."""
        if peer not in self._inbound:
            return None
        instance, route = self._inbound[peer][-1]
        link = self._return_links[peer] = ReturnLink(
            INBOUND_SCHEME + peer,
            peer,
            instance,
            self._router,
            route,
            self._settings.lanes,
            self._settings.encrypted,
        )
        return link

    def fail_over(self, link: ReturnLink) -> bool:
        """Move ``link`` to another inbound connection after its current connection closed.

        Returns False if there is no other. A peer that dialed several addresses concurrently may have closed
        its newest connection and kept an older one.
        """
        remaining = [row for row in self._inbound.pop(link.peer, ()) if row[1] != link.route]
        if not remaining:
            return False
        self._inbound[link.peer] = remaining
        link.instance, link.route = remaining[-1]
        link.close()
        return True

    def hang_up(self, link: ReturnLink) -> None:
        link.close()
        del self._return_links[link.peer]


@lru_cache(maxsize=4096)
def parse_route(route: bytes) -> tuple[str, str, bool]:
    """Parse a routing id of the form ``peer:instance:connection`` into (peer, instance, is valid)."""
    try:
        peer, instance, _ = route.decode("ascii").split(":")
    except ValueError:
        return "", "", False
    return peer, instance, len(peer) == 16 and bool(instance)
