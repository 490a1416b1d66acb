"""Links to other peers.

A *link* is one control connection for messages, plus *lanes*: parallel TCP connections for chunks. A ``Link``
uses connections that this peer opened. A ``ReturnLink`` uses connections that the other peer opened.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, TypeAlias

import zmq

from frogzmq.base.platform import polling, tcp
from frogzmq.fabric.core.connections.contact import RELAY_SCHEME, address_of, host_of
from frogzmq.fabric.core.events import LinkFailure, LinkFault
from frogzmq.fabric.daemon.bandwidth.scheduler import Lane, LaneSet
from frogzmq.fabric.daemon.transport import relay_listener
from frogzmq.fabric.daemon.transport.connect import connect_failure, start_connect
from frogzmq.fabric.daemon.transport.sockets import (
    CONTROL_HWM,
    NOBLOCK_MORE,
    ZmqSocket,
    apply_limits,
    monitor_events,
    send_first_frame,
)

_MONITORED_EVENTS = (
    zmq.EVENT_HANDSHAKE_SUCCEEDED
    | zmq.EVENT_DISCONNECTED
    | zmq.EVENT_CONNECT_RETRIED
    | zmq.EVENT_HANDSHAKE_FAILED_AUTH
    | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
    | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
)
AUTH_FAILED = "authentication failed"
_FAILURES: dict[int, LinkFailure] = {
    int(zmq.EVENT_DISCONNECTED): LinkFailure("connection lost"),
    int(zmq.EVENT_CONNECT_RETRIED): connect_failure(0),
    int(zmq.EVENT_HANDSHAKE_FAILED_AUTH): LinkFailure(
        f"{AUTH_FAILED}: this machine's key is not allowed there", LinkFault.NOT_ALLOWED
    ),
    int(zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL): LinkFailure(
        f"{AUTH_FAILED}: encryption is enabled on one machine and disabled on the other",
        LinkFault.HANDSHAKE_FAILED,
    ),
    int(zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL): LinkFailure(
        f"{AUTH_FAILED}: the process at that address does not have the expected key, "
        "or is not a frogzmq peer",
        LinkFault.HANDSHAKE_FAILED,
    ),
}
_INVITE_EXPIRED = LinkFailure(
    f"{AUTH_FAILED}: the invite token was already used or has expired; "
    "create a new one with `frogzmq invite`",
    LinkFault.INVITE_EXPIRED,
)
# The status with which ``AllowList`` rejects a used or expired invite token, in ZeroMQ's authentication
# protocol (ZAP).
_STATUS_INVITE_EXPIRED = 500
# Long enough to receive "connection refused" from this machine or its LAN. The wait blocks the event loop.
PROBE_TIMEOUT_S = 0.002
CHUNKS_HWM = 4_096  # a lane's high-water mark: the maximum number of messages that ZeroMQ queues on it
LOSSY_PATH_LANE_FACTOR = 2  # The number of lanes is multiplied by this on a lossy, high-latency path.

# A function that is called with a socket, such as ``Sockets.mark_dirty`` before each send.
SocketCallback: TypeAlias = Callable[[ZmqSocket], None]
_link_counter = itertools.count(1)


@dataclass(frozen=True, slots=True)
class Credentials:
    """This peer's identity on a connection.

    ``peer`` is the peer id. ``instance`` is unique to each start of the peer, so it distinguishes a restarted
    peer from its predecessor. Together they begin the ZeroMQ routing id. ``public`` and ``secret`` are the
    key pair for encrypted connections, in ZeroMQ's Z85 text encoding.
    """

    peer: str
    instance: str
    public: bytes
    secret: bytes


def _diagnose_connect_failure(endpoint: str) -> LinkFailure:
    """Find out why connecting to ``endpoint`` fails, which libzmq does not report.

    Makes one TCP connection attempt, and blocks for at most ``PROBE_TIMEOUT_S``.
    """
    probe = start_connect(endpoint)
    if isinstance(probe, LinkFailure):
        return probe
    with probe:
        polling.wait_for(probe.fileno(), polling.WRITE, PROBE_TIMEOUT_S)
        return connect_failure(tcp.connect_error(probe))


class Link:
    """The outbound connections to one endpoint of another peer.

    A monitored DEALER socket carries control messages. After ``open_lanes``, additional DEALER sockets (the
    lanes) carry chunks while the control connection is up. ``key`` is the remote peer's public key, or empty
    if the link is not encrypted.

    Each connection has the routing id ``peer:instance:number.connection``, with ``c`` for the control
    connection and ``b0``, ``b1``, ... for the lanes. ``number`` is unique to the link. Without it, two links
    that are dialed concurrently to the same peer would replace each other in that peer's ROUTER socket.
    """

    def __init__(
        self,
        context: zmq.Context[ZmqSocket],
        credentials: Credentials,
        endpoint: str,
        key: str,
        num_lanes: int,
        address: str = "",
    ) -> None:
        self.endpoint = endpoint
        self.key = key
        self.address = address or endpoint  # the resolved address that ZeroMQ connects to
        self.encrypted = bool(key)
        self.is_relayed = endpoint.startswith(RELAY_SCHEME)  # ``address`` is then the ``Relay``'s socket
        self.host = address_of(endpoint) if self.is_relayed else host_of(self.address)
        self.lane_set = LaneSet(self.host)
        self.up: bool | None = None  # None until the first connection attempt has finished
        # Whether the last attempt established a TCP connection, even if the handshake then failed.
        self.reached = False
        self.peer = self.instance = ""  # the remote peer's id and instance id, once it has answered
        self.on_drop: SocketCallback = lambda sock: None  # called for each socket before it is closed
        # Called with each lane's socket once the link is bidirectional, so that the caller starts reading it.
        self.watch_lane: SocketCallback = lambda sock: None
        self.bidirectional = self._has_extra_lanes = False
        self.failure: LinkFailure | None = None  # why the link is down
        self.bytes_out = 0
        self._context = context
        self._credentials = credentials
        self._num_lanes = num_lanes
        self._routing_id_prefix = f"{credentials.peer}:{credentials.instance}:{next(_link_counter)}"
        self._lane_index = 0
        self._wants_lanes = False
        self._sub: ZmqSocket | None = None
        self._sub_port = 0
        # With IMMEDIATE, nothing is queued while the connection is down, so no stale messages arrive later.
        self.control = self._new_dealer("c", CONTROL_HWM)
        try:
            self.control.setsockopt(zmq.IMMEDIATE, 1)
            self.monitor: ZmqSocket = self.control.get_monitor_socket(_MONITORED_EVENTS)
            self.monitor.setsockopt(zmq.LINGER, 0)
            relay_listener.connect(self.control, self.address)
        except BaseException:
            self.control.close(0)
            raise

    def _new_socket(self, kind: int, hwm: int, address: str) -> ZmqSocket:
        sock = apply_limits(self._context.socket(kind), hwm)
        sock.setsockopt(zmq.IPV6, int("[" in address))
        if self.key:
            sock.setsockopt(zmq.CURVE_SERVERKEY, self.key.encode())
            sock.setsockopt(zmq.CURVE_PUBLICKEY, self._credentials.public)
            sock.setsockopt(zmq.CURVE_SECRETKEY, self._credentials.secret)
        return sock

    def _new_dealer(self, name: str, hwm: int) -> ZmqSocket:
        sock = self._new_socket(zmq.DEALER, hwm, self.address)
        sock.setsockopt(zmq.IDENTITY, f"{self._routing_id_prefix}.{name}".encode())
        sock.setsockopt(zmq.RECONNECT_IVL, 100)
        sock.setsockopt(zmq.RECONNECT_IVL_MAX, 2_000)
        return sock

    def poll_state_changes(self) -> list[LinkFailure | None]:
        """Return the state changes since the last call: a failure, or None if the link has come up."""
        changes: list[LinkFailure | None] = []
        for code, value in monitor_events(self.monitor):
            if code != zmq.EVENT_DISCONNECTED:
                self.reached = code != zmq.EVENT_CONNECT_RETRIED
            if code == zmq.EVENT_HANDSHAKE_SUCCEEDED:
                self._drop_lanes()
                self.up = True
                self.failure = None
                if self._wants_lanes:
                    self.open_lanes()
                changes.append(None)
            elif code in _FAILURES:
                failure = _FAILURES[code]
                if code == zmq.EVENT_CONNECT_RETRIED and not self.is_relayed:
                    failure = _diagnose_connect_failure(self.address)
                elif code == zmq.EVENT_HANDSHAKE_FAILED_AUTH and value == _STATUS_INVITE_EXPIRED:
                    failure = _INVITE_EXPIRED
                if self.up is not False or (code != zmq.EVENT_DISCONNECTED and failure != self.failure):
                    self._drop_lanes()
                    self.up = False
                    self.failure = failure
                    changes.append(failure)
        return changes

    def open_lanes(self) -> None:
        """Open any missing lanes, now if the link is up and again after every reconnect."""
        self._wants_lanes = True
        for number in range(len(self.lane_set.lanes), self._num_lanes if self.up else 0):
            try:
                sock = self._new_dealer(f"b{number}", CHUNKS_HWM)
            except zmq.ZMQError:  # Too many open sockets. Use fewer lanes, or only the control connection.
                return
            lane = Lane(sock)
            # The keepalive time is used as a label, not as a timeout. The uplink meter reads it back from the
            # kernel to find this lane's file descriptor, which ZeroMQ does not expose (``meter.FIRST_TAG``).
            sock.setsockopt(zmq.TCP_KEEPALIVE, 1)  # Without this, libzmq does not set the idle time.
            sock.setsockopt(zmq.TCP_KEEPALIVE_IDLE, lane.tag)
            relay_listener.connect(sock, self.address)
            self.lane_set.lanes.append(lane)
            if self.bidirectional:
                self.watch_lane(sock)

    def add_lanes(self) -> None:
        """Spread chunks over more lanes. On a high-latency path, a lane recovers slowly from packet loss."""
        if not self._has_extra_lanes:
            self._has_extra_lanes = True
            self._num_lanes *= LOSSY_PATH_LANE_FACTOR
            if self.lane_set.lanes:
                self.open_lanes()

    def make_bidirectional(self) -> None:
        """Start receiving on all current and future lanes.

        This is needed if the remote peer cannot dial this one, and so sends its chunks over this link too,
        or if it acknowledges chunks on their lanes (see ``acks``).
        """
        if not self.bidirectional:
            self.bidirectional = True
            for lane in self.lane_set.lanes:
                self.watch_lane(lane.socket)

    def subscribe(self, port: int) -> ZmqSocket | None:
        """Subscribe to the remote peer's PUB socket at ``port``, which broadcasts the chunks that it has.

        Returns the new SUB socket, or None if the link is already subscribed to that port.
        """
        if port == self._sub_port:
            return None
        self._drop(self._sub)
        address = f"{self.address.rpartition(':')[0]}:{port}"
        self._sub = self._new_socket(zmq.SUB, CONTROL_HWM, address)
        self._sub_port = port
        self._sub.setsockopt(zmq.SUBSCRIBE, b"")
        self._sub.connect(address)
        return self._sub

    def send(
        self, before_send: SocketCallback, head: bytes, payload: Any = None, *, bulk: bool = False
    ) -> None:
        """Send a message on the control connection, or on the next lane (round-robin) if ``bulk`` is true.

        Raises ``zmq.Again`` if the send queue is full.
        """
        sock = self.control
        if bulk and self.lane_set.lanes:
            self._lane_index = (self._lane_index + 1) % len(self.lane_set.lanes)
            sock = self.lane_set.lanes[self._lane_index].socket
        before_send(sock)
        send_first_frame(sock, head, zmq.NOBLOCK if payload is None else NOBLOCK_MORE)
        if payload is not None:
            sock.send(payload, zmq.NOBLOCK, copy=not bulk)

    def _drop(self, sock: ZmqSocket | None) -> None:
        if sock is not None:
            self.on_drop(sock)
            sock.close(0)

    def _drop_lanes(self) -> None:
        # Queued chunks may reference arena memory that will be reused, so they are dropped with the sockets.
        for lane in self.lane_set.lanes:
            self._drop(lane.socket)
        self.lane_set.clear()

    def close(self) -> None:
        self._drop_lanes()
        self._drop(self._sub)
        self.control.disable_monitor()
        self._drop(self.monitor)
        self._drop(self.control)


@dataclass(slots=True)
class ReturnLink:
    """A link to a peer that cannot be dialed, for example behind NAT or a firewall, or in a container.

    That peer dials this one. Its connections end at this peer's ROUTER socket, which can send on each of them
    by routing id. ``route`` is the routing id of the control connection.
    """

    endpoint: str
    peer: str
    instance: str
    router: ZmqSocket
    route: bytes
    num_lanes: int
    encrypted: bool
    up: bool = True
    bytes_out: int = 0
    lane_set: LaneSet = field(default_factory=lambda: LaneSet(""))
    """The peer's lanes on which at least one message has been received."""
    _lane_index: int = 0

    def register_lane(self, route: bytes, frame: zmq.Frame) -> None:
        """Record that ``frame`` arrived on the connection with routing id ``route``.

        If that connection is one of this link's lanes, it is labeled with the lane's *tag*, a unique number.
        ``UplinkMeter`` uses the tag to find the connection's TCP statistics.
        """
        lane = next((candidate for candidate in self.lane_set.lanes if candidate.route == route), None)
        if lane is not None and lane.rate:
            return  # A lane has a rate only if the meter has found it, so this one is already tagged.
        name, _, kind = route.rpartition(b".")
        if kind[:1] != b"b" or name != self.route.rpartition(b".")[0]:
            return
        if lane is None:
            lane = Lane(self.router, route)
            self.lane_set.lanes.append(lane)
        with suppress(zmq.ZMQError):
            tcp.set_tag(int(frame.get(zmq.SRCFD)), lane.tag)
            self.lane_set.host = tcp.normalize_address(str(frame.get("Peer-Address")))

    def send(
        self, before_send: SocketCallback, head: bytes, payload: Any = None, *, bulk: bool = False
    ) -> None:
        """See ``Link.send``. A ``ZMQError`` other than ``zmq.Again`` means the peer has disconnected."""
        before_send(self.router)
        if bulk:
            self._send_lane_route()
        else:
            send_first_frame(self.router, self.route, NOBLOCK_MORE)
        self.router.send(head, zmq.NOBLOCK if payload is None else NOBLOCK_MORE)
        if payload is not None:
            self.router.send(payload, zmq.NOBLOCK, copy=not bulk)

    def _send_lane_route(self) -> None:
        """Send the routing frame for the next lane, or for the control connection if that lane is missing."""
        self._lane_index = (self._lane_index + 1) % self.num_lanes
        try:
            send_first_frame(
                self.router, self.route.rpartition(b".")[0] + f".b{self._lane_index}".encode(), NOBLOCK_MORE
            )
        except zmq.Again:
            raise
        except zmq.ZMQError:
            send_first_frame(self.router, self.route, NOBLOCK_MORE)

    def close(self) -> None:
        self.lane_set.clear()
        self.lane_set.host = ""
