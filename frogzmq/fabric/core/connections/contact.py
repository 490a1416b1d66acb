"""The state that a peer keeps about each other peer: its addresses, its link and the link's measurements."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field

from frogzmq.base.compat import StrEnum
from frogzmq.base.types import PeerId
from frogzmq.fabric.core.events import LinkFailure
from frogzmq.fabric.wire.messages import PROTOCOL
from frogzmq.fabric.wire.messages.base import Identity


@dataclass(slots=True)
class RttEstimate:
    """Round-trip time in seconds, smoothed as in RFC 6298 (alpha = 1/8)."""

    smoothed: float = -1.0  # negative until the first sample
    minimum: float = math.inf

    def sample(self, rtt: float) -> None:
        """Add a measurement. Negative values, caused by a clock that went backward, are ignored."""
        if rtt < 0.0:
            return
        self.minimum = min(self.minimum, rtt)
        self.smoothed = rtt if self.smoothed < 0.0 else self.smoothed + (rtt - self.smoothed) / 8


COALESCE_S = 0.005  # bytes within this interval count as simultaneous; keeps small operations cheap


@dataclass(slots=True)
class RateMeter:
    """Exponentially weighted throughput in bytes per second."""

    time_constant_s: float = 2.0
    total: int = 0
    _weighted_bytes: float = 0.0
    _decayed_at: float = -math.inf

    def add(self, nbytes: int, now: float) -> None:
        if now - self._decayed_at >= COALESCE_S:
            self._weighted_bytes = self._decayed(now)
            self._decayed_at = now
        self._weighted_bytes += nbytes
        self.total += nbytes

    def rate(self, now: float) -> float:
        return self._decayed(now) / self.time_constant_s

    def _decayed(self, now: float) -> float:
        if self._weighted_bytes:
            return self._weighted_bytes * math.exp(-max(0.0, now - self._decayed_at) / self.time_constant_s)
        return 0.0


# Bandwidths are in bits per second.
AMPLE_MIN_BPS = 120e6  # minimum bandwidth assumed for a link that was never the bottleneck
AMPLE_BPS = 2e9  # cap on bandwidth estimates; above it, the machines themselves are the bottleneck
DROP_RATIO = 0.7  # a saturated link below this fraction of its estimate has lost bandwidth
PACED_MIN_RATIO = 0.8
"""Lower bound on a sample that was limited by pacing, as a fraction of the highest sample so far.

Such a sample says little about the link. Without the bound, a path whose latency grows would make the machine
send ever more slowly.
"""


@dataclass(slots=True)
class BandwidthEstimate:
    """The bandwidth of an uplink or a path in bits per second: the maximum of the recent samples.

    Many samples are too low because another link was the bottleneck at the time. The BBR congestion control
    algorithm uses a windowed maximum for the same reason (Cardwell et al. 2016).
    """

    window_s: float = 5.0
    _samples: deque[tuple[float, float]] = field(default_factory=lambda: deque(maxlen=9))
    """``(time, rate)`` pairs. Only a new sample expires old ones, so an idle link keeps its estimate."""
    _has_spare_capacity: bool = False  # a sample showed that the link was not the bottleneck
    _highest: float = 0.0  # the highest sample since the bandwidth last dropped

    def sample(self, rate: float, now: float, *, saturated: bool = False, paced: bool = False) -> None:
        """Add a measurement.

        Args:
            rate: Bits per second, or infinity if the link is not the bottleneck, which replaces all samples.
            now: The current time.
            saturated: Data was queued the whole time, so no other link was the bottleneck. A much lower rate
                then means that the bandwidth has dropped.
            paced: The sender's own pacing limited the rate, so the link may be faster.
        """
        if rate == math.inf:
            self._has_spare_capacity = True
            self._samples.clear()
            self._highest = 0.0
            return
        if paced:
            if not self._samples:
                return
            rate = max(rate, PACED_MIN_RATIO * self._highest)
        elif saturated and rate < DROP_RATIO * self.rate:
            self._samples.clear()
            self._highest = 0.0
        self._highest = max(self._highest, min(rate, AMPLE_BPS))
        self._samples.append((now, min(rate, AMPLE_BPS)))
        while self._samples[0][0] < now - self.window_s:
            self._samples.popleft()

    @property
    def rate(self) -> float:
        """The estimate. Without samples: ``AMPLE_BPS`` if the link had spare capacity, otherwise 0."""
        return max(
            (rate for _, rate in self._samples), default=AMPLE_BPS if self._has_spare_capacity else 0.0
        )


MAX_ENDPOINTS = 32
RELAY_SCHEME = "via://"  # ``via://RELAY/PEER`` reaches a peer through a relay that both can reach
INBOUND_SCHEME = "from://"  # ``from://PEER`` reaches a peer over the connection that it opened
MAX_PINGS = 16  # unanswered pings that are tracked per link; older ones are dropped


class State(StrEnum):
    """The state of the link to another peer."""

    DIALING = "dialling"  # its addresses are being tried; neither PeerUp nor PeerDown was reported yet
    UP = "up"
    SLOW = "slow"  # connected, but silent for a while; this causes no failures
    LOST = "lost"  # the connection has just closed and may be reestablished
    DOWN = "down"  # reported as failed or unreachable; it may be redialed occasionally


REACHABLE = (State.UP, State.SLOW)
ATTACHED = (State.UP, State.SLOW, State.LOST)  # the states in which a contact has a link


@dataclass(slots=True)
class Challenger:
    """A process that claims the identity of a live peer. It waits while the live peer is probed."""

    who: Identity
    route: bytes  # the connection of its Hello; empty if it was learned from a job
    deadline: float


@dataclass(slots=True)
class Attempt:
    """An attempt to connect to one address."""

    deadline: float
    connected: bool = False  # the transport is connected, but the Hello is not answered yet
    hello_sent: bool = False  # only used while a link exists; see ``Dialer.greet_replacement``


@dataclass(slots=True)
class Dialing:
    """The progress of ``dialer.Dialer`` with one peer. An attempt that gets a Welcome becomes the link."""

    attempts: dict[str, Attempt] = field(default_factory=dict)  # by endpoint
    next_attempt_at: float = math.inf  # when to dial the next address, even if attempts are still pending
    queue: list[str] = field(default_factory=list)  # addresses left in this pass, best first
    fallbacks: list[str] = field(default_factory=list)  # inbound and relayed routes, tried after the queue
    pass_at: float = -math.inf  # when the last pass began
    passes: int = 0  # passes that have failed so far
    auth_failures: int = 0  # consecutive passes in which authentication failed
    errors: dict[str, LinkFailure] = field(default_factory=dict)  # by address, since ``Contact.since``
    replace_at: float = -math.inf  # earliest time to dial another replacement for a silent link
    stale: bool = False  # the link was silent for so long that it will be replaced even if it recovers
    inbound_streak: int = 0  # consecutive replacement passes with inbound traffic from the peer


@dataclass(slots=True)
class PathTrial:
    """A trial connection that is compared with the current link. See ``dialer.PathSearch``."""

    deadline: float
    ping_at: float = math.inf
    pings: dict[int, float] = field(default_factory=dict)  # send time by nonce
    pongs: int = 0
    rtt_s: float = math.inf  # minimum round-trip time
    switch_reason: str = ""  # set once this path is chosen; its Welcome then makes it the link


@dataclass(slots=True)
class Search:
    """The progress of ``dialer.PathSearch`` with one peer."""

    trials: dict[str, PathTrial] = field(default_factory=dict)  # paths that may be better
    start_at: float = math.inf  # time of the next search
    interval_s: float = 0.0  # delay from that search to the following one
    linked_at: float = -math.inf  # when the current link was established
    unresponsive: set[str] = field(default_factory=set)  # addresses that failed in a search


@dataclass(slots=True)
class Contact:
    """Everything that this peer knows about one other peer."""

    who: Identity
    state: State = State.DOWN
    epoch: int = 0  # increases with each connection or reconnection
    endpoint: str = ""  # the link in use; empty if there is none
    dialing: Dialing = field(default_factory=Dialing)
    search: Search = field(default_factory=Search)
    path_reason: str = ""  # why the current path was preferred over others
    bandwidths: dict[str, BandwidthEstimate] = field(default_factory=dict)
    """Throughput while saturated, by address."""
    deadline: float = math.inf  # when to redial, or in state LOST when to declare the peer failed
    idle: bool = False  # no job needs the peer, so it is rarely pinged and gossip decides if it is alive
    relaying: bool = False  # only relayed connections need the peer; it is monitored as if a job did
    relayed_at: float = -math.inf  # time of the last relayed traffic
    rehello_pending: bool = False
    """Whether a Hello sent after a reconnect is unanswered. The next Welcome then starts a new epoch."""
    seeds: dict[str, str] = field(default_factory=dict)
    """Configured addresses that lead to this peer, each with its key."""
    persistent: bool = False  # the peer is a known host, so it is dialed whether or not a job needs it
    since: float = 0.0  # when the current dialing or downtime began
    reason: str = ""  # why the peer is lost or down
    other_protocol: int | None = None  # its protocol version, if that prevents a link
    mismatch_at: float = -math.inf  # when it last used ``other_protocol``
    lost_at: float = -math.inf  # when its connection closed
    dormant: bool = True  # down and not redialed, because it sent Bye or nothing needs it
    last_seen: float = -math.inf  # when anything last arrived from it
    link_active_at: float = -math.inf  # when the outbound link last delivered a reply or chunk data
    reply_by: float = math.inf  # an idle link that is being checked is closed unless it replies by then
    inbound_at: float = -math.inf  # when anything last arrived on the connection that the other peer opened
    ping_at: float = math.inf
    pings: dict[int, float] = field(default_factory=dict)  # send time by nonce
    clock: tuple[float, float] | None = None  # (its Unix time, this peer's clock at that moment)
    challenger: Challenger | None = None
    timer_at: float = math.inf  # deadline of its current entry in the timer heap
    rtt: RttEstimate = field(default_factory=RttEstimate)
    received: RateMeter = field(default_factory=RateMeter)
    sent: RateMeter = field(default_factory=RateMeter)

    @property
    def peer(self) -> PeerId:
        return PeerId(self.who.peer)

    @property
    def is_disconnected(self) -> bool:
        """Whether there is neither a link nor a connection attempt."""
        return not self.endpoint and not self.dialing.attempts

    @property
    def next_deadline(self) -> float:
        """The next time at which an attempt expires or starts, or the current wait ends."""
        deadlines = [attempt.deadline for attempt in self.dialing.attempts.values()]
        return min(self.deadline, self.dialing.next_attempt_at, *deadlines)

    def has_inbound(self, now: float, timeout_s: float) -> bool:
        """Whether the peer's own outbound connection was active within ``timeout_s``, so it can be used."""
        return now - self.inbound_at < timeout_s

    @property
    def is_configured(self) -> bool:
        """Whether the peer is a known host or has a configured address, and is therefore redialed forever."""
        return self.persistent or bool(self.seeds)

    @property
    def is_unidentified(self) -> bool:
        """Whether only the peer's key is known, because it has never sent its identity."""
        return not self.who.instance

    def is_on_machine_of(self, me: Identity) -> bool:
        """Whether the peer is reached over loopback, so that it does not depend on the network."""
        return bool(self.who.netns and self.who.netns == me.netns and self.who.local_endpoint)

    def is_detour(self, endpoint: str) -> bool:
        """Whether ``endpoint`` leads through a relay. A tunneled peer's own connection usually does."""
        if route_type_of(endpoint) == "called":
            return any(is_loopback(host_of(address)) for address in self.seeds)
        return route_type_of(endpoint) == "relayed"

    def candidates(self, me: Identity) -> list[tuple[str, str]]:
        """Return ``(address, key)`` pairs to dial, best first. An empty key means no encryption."""
        endpoints = [self.who.local_endpoint] if self.is_on_machine_of(me) else self.who.endpoints
        rows = [(endpoint, self.who.key) for endpoint in endpoints]
        rows += self.seeds.items()
        return list(dict(rows).items())[:MAX_ENDPOINTS]

    @property
    def is_tunneled(self) -> bool:
        address = address_of(self.endpoint)
        return is_loopback(host_of(address)) and address not in (*self.who.endpoints, self.who.local_endpoint)

    @property
    def route_explanation(self) -> str:
        """A human-readable reason why the current route was chosen."""
        route_type = route_type_of(self.endpoint)
        current_address = address_of(self.endpoint)
        if route_type == "called":
            return "it accepts no connections from this machine, so its own connection is used"
        if route_type == "relayed":
            return "neither machine can connect to the other"
        if not route_type or current_address == self.who.local_endpoint:
            return "on this machine" if route_type else ""
        if self.is_tunneled:
            return "through a tunnel"
        others = {address for address in (*self.who.endpoints, *self.seeds) if address != current_address}
        if self.path_reason or not others:
            return self.path_reason or "its only address"
        if others <= self.search.unresponsive:
            return "the only address that responds"
        return "the first address that responded"

    def row(self, now: float) -> dict[str, object]:
        """Return this peer's row in the status snapshot.

        The key ``way`` is the route type, ``why`` the reason for that route, and ``tried`` the dial errors.
        """
        return {
            "peer": self.who.peer,
            "name": self.who.name,
            "instance": self.who.instance,
            "version": self.who.version,
            "python": self.who.python,
            "state": str(self.state),
            "configured": self.is_configured,
            "epoch": self.epoch,
            "endpoint": address_of(self.endpoint or next(iter(self.dialing.attempts), "")),
            "way": route_type_of(self.endpoint),
            "why": self.route_explanation,
            "rtt_s": self.rtt.smoothed if self.rtt.smoothed >= 0 else None,
            "clock": self.clock,
            "heard_s_ago": now - self.last_seen if self.last_seen > -math.inf else None,
            "reason": self.reason,
            "other_protocol": self.other_protocol,
            "tried": {address: error.reason for address, error in self.dialing.errors.items()},
            "sent_bytes_per_s": self.sent.rate(now),
            "received_bytes_per_s": self.received.rate(now),
            "sent_bytes": self.sent.total,
            "received_bytes": self.received.total,
        }


@dataclass(slots=True)
class Seed:
    """A configured address. The peer behind it is unknown until it responds."""

    endpoint: str
    peer: PeerId | None = None  # the peer that responded; its ``Contact`` does the dialing from then on
    dialed: bool = False
    connected: bool = False
    deadline: float = math.inf
    failures: int = 0
    error: str = ""
    other_protocol: int | None = None  # the protocol version there, if that made the last attempt fail
    is_self: bool = False  # the address leads back to this peer, so it is not dialed again
    timer_at: float = math.inf  # deadline of its current entry in the timer heap

    def row(self) -> dict[str, object]:
        """Return this address's row in the status snapshot. It has one only until a peer responds."""
        return {
            "peer": "",
            "name": "",
            "state": "self" if self.is_self else "dialling",
            "endpoint": self.endpoint,
            "tried": {self.endpoint: self.error} if self.error else {},
            "other_protocol": self.other_protocol,
        }


def address_of(endpoint: str) -> str:
    """Strip the ``#number`` suffix that distinguishes several links to the same address."""
    return endpoint.partition("#")[0]


def host_of(endpoint: str) -> str:
    """Return the host part of a ``tcp://host:port`` endpoint."""
    return endpoint.removeprefix("tcp://").rpartition(":")[0].strip("[]")


def path_name(address: str) -> str:
    """Return what messages call the path to ``address``."""
    if address.startswith(INBOUND_SCHEME):
        return "its own connection"
    return "the relay" if address.startswith(RELAY_SCHEME) else host_of(address)


def is_loopback(host: str) -> bool:
    """Whether ``host`` is this machine. If another machine answers there, it is the end of a tunnel."""
    return host.startswith("127.") or host in ("::1", "localhost")


def route_type_of(endpoint: str) -> str:
    """Return ``direct``, ``relayed`` or ``called``, or an empty string if there is no endpoint.

    ``called`` means that traffic uses the connection that the other peer opened to this machine.
    """
    if not endpoint:
        return ""
    if endpoint.startswith(RELAY_SCHEME):
        return "relayed"
    return "called" if endpoint.startswith(INBOUND_SCHEME) else "direct"


def describe_peer(who: Identity) -> str:
    """Format a peer for messages, as in ``alice (0123456789abcdef)``."""
    return f"{who.name} ({who.peer})"


def _ip_versions(endpoints: Iterable[str]) -> set[str]:
    """Return the IP versions of these endpoints. Host names are ignored."""
    hosts = [host_of(endpoint) for endpoint in endpoints]
    return {"IPv6" if ":" in host else "IPv4" for host in hosts if not host[-1:].isalpha()}


def unreachable_text(contact: Contact, me: Identity, now: float) -> str:
    """Explain why ``contact`` could not be reached."""
    who = contact.who
    waited = f"{now - contact.since:.1f} s"
    outbound = f"{me.name} -> {who.name}"
    inbound = f"{who.name} -> {me.name}"
    if not contact.dialing.errors:
        return (
            f"peer {describe_peer(who)} has no address that {me.name} can connect to ({outbound}), and no "
            f"connection from it arrived in {waited} ({inbound}): set `advertise` in its configuration"
        )
    errors = "; ".join(f"{endpoint}: {error.reason}" for endpoint, error in contact.dialing.errors.items())
    diagnosis = (
        f"It was last seen on its own connection {now - contact.inbound_at:.1f} s ago, so only the outbound "
        "direction is blocked"
        if contact.inbound_at > -math.inf
        else f"No connection arrived from it either ({inbound}). "
        "A known host that both machines can reach could relay between them"
    )
    local_versions = _ip_versions(me.endpoints)
    remote_versions = _ip_versions(who.endpoints)
    if local_versions and remote_versions and not local_versions & remote_versions:
        diagnosis += (
            f". {me.name} has only {local_versions.pop()} addresses "
            f"and {who.name} has only {remote_versions.pop()} addresses, "
            "so they need a common IP version or a relay that has both"
        )
    return (
        f"cannot reach peer {describe_peer(who)} from {me.name} in "
        f"{waited} ({outbound}): {errors}. {diagnosis}"
    )


WITHDRAWN_REMOTELY_TEXT = "this machine is no longer authorized on the remote machine"
DENIED_REMOTELY_TEXT = (
    "this machine is denied on the remote machine; run `frogzmq allow` there to authorize it again"
)


def attempt_timeout_text(connected: bool) -> str:
    """Explain why an attempt timed out. ``frogzmq doctor`` looks for the words "no connection in time"."""
    if not connected:
        return "no connection in time (packets are being dropped, or the address is not in use)"
    return "connected, but the handshake was not answered (the peer is suspended, or this is another program)"


def other_protocol_text(protocol: int, subject: str = "It") -> str:
    """Say that a machine has another protocol version, and which side to upgrade."""
    versions = f"(protocol {protocol}; this machine has protocol {PROTOCOL})"
    if protocol < PROTOCOL:
        return f"{subject} runs an older frogzmq {versions}. Run `frogzmq upgrade --on all` on this machine."
    return f"{subject} runs a newer frogzmq {versions}. Install it on this machine and run `frogzmq upgrade`."


def restarted_text(old: Identity) -> str:
    return f"peer {describe_peer(old)} restarted: the state of its previous instance {old.instance} is lost"


def job_ended_text(who: Identity, me: Identity) -> str:
    return f"peer {describe_peer(who)}: its job with {me.name} has ended"


def unauthorized_text(who: Identity, me: Identity) -> str:
    return f"peer {describe_peer(who)} is not authorized on {me.name}: it is neither paired nor a guest"


def denied_text(who: Identity, me: Identity) -> str:
    return (
        f"peer {describe_peer(who)} is denied on {me.name}; to undo this, run `frogzmq allow {who.peer}` "
        "there (with --everywhere if it was denied everywhere)"
    )


def duplicate_text(old: Identity, new: Identity) -> str:
    return (
        f"two running peers have the identity {old.peer}: {old.name} (instance {old.instance}, "
        f"{', '.join(old.endpoints) or 'no address'}) and {new.name} (instance {new.instance}, "
        f"{', '.join(new.endpoints) or 'no address'}). Stop one of them, or give it its own key "
        "(remove its keys/peer.key, then pair it again)"
    )


def superseded_text(current: Identity) -> str:
    """Return the message for a peer whose identity was taken over while it was unresponsive."""
    return (
        f"the identity {current.peer} was taken over by {current.name} (instance {current.instance}) "
        "while this peer was unresponsive"
    )
