"""What a peer knows of one other peer: its addresses, and what is measured on the way to it."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import StrEnum

from frogzmq.types import PeerId
from frogzmq.wire.messages import Identity


@dataclass(slots=True)
class RttEstimate:
    """Round-trip time smoothed as RFC 6298 says (alpha 1/8); seconds, negative before a sample."""

    smoothed: float = -1.0
    least: float = math.inf

    def sample(self, rtt: float) -> None:
        """Take one measurement; negative ones (a clock that went back) are ignored."""
        if rtt < 0.0:
            return
        self.least = min(self.least, rtt)
        self.smoothed = rtt if self.smoothed < 0.0 else self.smoothed + (rtt - self.smoothed) / 8


TOGETHER_S = 0.005  # bytes that come within so long count as having come at once: small ops are many


@dataclass(slots=True)
class RateMeter:
    """Bytes per second, forgetting with time constant ``memory_s``; also the highest rate seen."""

    memory_s: float = 2.0
    total: int = 0
    _peak: float = 0.0
    _held: float = 0.0
    _at: float = -math.inf

    def add(self, nbytes: int, now: float) -> None:
        if now - self._at >= TOGETHER_S:
            self._peak, self._held, self._at = self.peak, self._decayed(now), now
        self._held += nbytes
        self.total += nbytes

    @property
    def peak(self) -> float:
        return max(self._peak, self._held / self.memory_s)

    def rate(self, now: float) -> float:
        return self._decayed(now) / self.memory_s

    def _decayed(self, now: float) -> float:
        return self._held * math.exp(-max(0.0, now - self._at) / self.memory_s) if self._held else 0.0


PLENTY_LEAST_BPS = 120e6  # a line that has plenty takes at least so much
PLENTY_BPS = 2e9  # a line counts as no faster than this: above it, the machines themselves are the limit
DROPPED = 0.7  # a full line that takes less than this part of what it took has changed
KEPT = 0.8
"""What was let go slowly says little: the line takes at least this part of the most so far, or a path that
becomes longer would slow the machine down ever more."""


@dataclass(slots=True)
class BandwidthEstimate:
    """What an uplink or a path takes, in bits per second: the most that was measured of late.

    Another line may have been the limit at times, so many measurements are too low (Cardwell et al. 2016 take
    the maximum of BBR's for the same reason).
    """

    memory_s: float = 5.0
    _samples: deque[tuple[float, float]] = field(default_factory=lambda: deque(maxlen=9))
    """(when, rate). Old ones end with new ones only, so an idle line is remembered."""
    _slack: bool = False
    _most: float = 0.0  # the highest sample since the line last dropped

    def sample(self, rate: float, now: float, *, full: bool = False, own: bool = False) -> None:
        """Take one measurement; infinity: the line has never been the limit.

        ``full``: there was a queue all the time, so no other line was the limit; one that took far more has
        dropped. ``own``: no more was let go.
        """
        if rate == math.inf:
            self._slack = True
            return
        if own:
            if not self._samples:
                return
            rate = max(rate, KEPT * self._most)
        elif full and rate < DROPPED * self.rate:
            self._samples.clear()
            self._most = 0.0
        self._most = max(self._most, min(rate, PLENTY_BPS))
        self._samples.append((now, min(rate, PLENTY_BPS)))
        while self._samples[0][0] < now - self.memory_s:
            self._samples.popleft()

    @property
    def rate(self) -> float:
        """The estimate; 0 before a sample."""
        return max((rate for _, rate in self._samples), default=PLENTY_BPS if self._slack else 0.0)


MAX_ENDPOINTS = 32
VIA = "via://"  # ``via://RELAY/PEER`` is the way to a peer through another one that both can reach
RETURN = "from://"  # ``from://PEER`` is the way back on the connection that this peer has opened to us
MAX_PINGS = 16  # pings on one link whose answers are still awaited; older ones no longer count


class State(StrEnum):
    DIALLING = "dialling"  # trying its addresses; nothing was promised yet
    UP = "up"
    SLOW = "slow"  # attached, but silent for a while. Nothing fails for that
    LOST = "lost"  # its connection closed a moment ago and may come back
    DOWN = "down"  # told as dead or unreachable; perhaps dialled again now and then


REACHABLE = (State.UP, State.SLOW)
ATTACHED = (State.UP, State.SLOW, State.LOST)


@dataclass(slots=True)
class Challenger:
    """A newcomer that claims the identity of a living peer, while the living one is asked."""

    who: Identity
    route: bytes  # connection its Hello came by; empty where a job told of it
    deadline: float


@dataclass(slots=True)
class Attempt:
    deadline: float
    connected: bool = False  # the transport is through; Hello is not answered yet
    greeted: bool = False  # Hello was sent beside a link that stands: see ``Dialer.greet_beside``


@dataclass(slots=True)
class PathTrial:
    """An address that is compared with the link in use: see ``core.connections.dialer``."""

    deadline: float
    ping_at: float = math.inf
    pings: dict[int, float] = field(default_factory=dict)
    answers: int = 0
    rtt_s: float = math.inf  # the shortest round trip
    why: str = ""  # it was chosen, for this reason; its Welcome makes it the link


@dataclass(slots=True)
class Contact:
    """One other peer; ``deadline``: of what is awaited in the present state."""

    who: Identity
    state: State = State.DOWN
    epoch: int = 0
    endpoint: str = ""  # the link in use; empty while there is none
    trying: dict[str, Attempt] = field(default_factory=dict)
    """Addresses that are raced: the first that leads to a Welcome is the link, in place of a silent one."""
    trials: dict[str, PathTrial] = field(default_factory=dict)  # links that may be better than ``endpoint``
    look_at: float = math.inf  # when to look for a better way
    pause_s: float = 0.0  # ... and how long to wait after that
    linked_at: float = -math.inf  # when the link in use was made
    gain: str = ""  # why it took the place of another one
    dead: set[str] = field(default_factory=set)  # addresses that did not answer in the last search
    measured: dict[str, BandwidthEstimate] = field(default_factory=dict)  # what addresses carried when full
    next_at: float = math.inf  # when to begin with the next address though others are still being tried
    deadline: float = math.inf
    idle: bool = False  # no job needs it: it is not pinged, and membership judges whether it lives
    lent: bool = False  # no job here needs it, but relayed connections do: it is judged as a job's machine
    lent_at: float = -math.inf  # when something of them was last seen
    greeting: bool = False  # a Hello after a reconnection is unanswered: the next Welcome starts a new epoch
    queue: list[str] = field(default_factory=list)  # addresses still to be tried in this round, best first
    spare: list[str] = field(default_factory=list)  # ways to be tried once no address was any good
    rounds: int = 0
    refusals: int = 0  # rounds in a row that ended with a key being refused
    tried: dict[str, str] = field(default_factory=dict)  # what happened at each address since ``since``
    seeds: dict[str, str] = field(default_factory=dict)  # configured addresses that led here, with their keys
    kept: bool = False  # known for good: whether a job needs it or not, there is to be a link
    since: float = 0.0  # when the present dialling or downtime began
    round_at: float = -math.inf
    reason: str = ""  # why it is lost or down
    lost_at: float = -math.inf  # when its connection closed
    resting: bool = True  # down and not to be dialled: it said Bye, or was never asked for
    heard_at: float = -math.inf
    answered_at: float = -math.inf  # when our link to it last said anything, or took bytes of chunks
    again_at: float = -math.inf  # when the next connection may be begun beside a silent link
    stale: bool = False  # it was silent for so long that it is to be replaced, though it may speak again
    calling: int = 0  # connections in a row that were begun beside the link while it called us
    called_at: float = -math.inf  # when it last said something on a connection of its own
    ping_at: float = math.inf
    pings: dict[int, float] = field(default_factory=dict)
    clock: tuple[float, float] | None = None  # what its clock said, and when that was on ours
    challenger: Challenger | None = None
    armed: float = math.inf
    rtt: RttEstimate = field(default_factory=RttEstimate)
    received: RateMeter = field(default_factory=RateMeter)
    sent: RateMeter = field(default_factory=RateMeter)

    @property
    def peer(self) -> PeerId:
        return PeerId(self.who.peer)

    @property
    def unlinked(self) -> bool:
        return not self.endpoint and not self.trying

    @property
    def soonest(self) -> float:
        """When something is due about the ways that are tried, or the pause between two rounds is over."""
        deadlines = [attempt.deadline for attempt in self.trying.values()]
        return min(self.deadline, self.next_at, *deadlines)

    def calls(self, now: float, patience_s: float) -> bool:
        """Whether it has a connection of its own to us, by which it could be reached."""
        return now - self.called_at < patience_s

    @property
    def wanted(self) -> bool:
        """It is dialled for ever."""
        return self.kept or bool(self.seeds)

    @property
    def unmet(self) -> bool:
        """Known by its key alone: it has never said who it is."""
        return not self.who.instance

    def candidates(self, me: Identity) -> list[tuple[str, str]]:
        """Addresses to dial, best first, with the key to encrypt to (empty: plain)."""
        if self.who.netns and self.who.netns == me.netns and self.who.local_endpoint:
            rows = [(self.who.local_endpoint, "")]
        else:
            rows = [(endpoint, self.who.key) for endpoint in self.who.endpoints]
        rows += self.seeds.items()
        return list(dict(rows).items())[:MAX_ENDPOINTS]

    def pub_endpoint(self, endpoint: str) -> str:
        """The announcement socket that goes with ``endpoint``; empty where it has none."""
        pubs = self.who.pub_endpoints
        endpoint = address_of(endpoint)
        if not pubs or way_of(endpoint) != "direct":
            return ""
        if endpoint == self.who.local_endpoint:
            return pubs[-1]
        if endpoint in self.who.endpoints:
            index = self.who.endpoints.index(endpoint)
            return pubs[index] if index < len(pubs) else ""
        # A configured address that the peer itself does not know of: same host, its announcement port.
        return endpoint.rpartition(":")[0] + ":" + pubs[0].rpartition(":")[2]

    @property
    def why(self) -> str:
        """Why it is reached in this way and no other."""
        way = way_of(self.endpoint)
        used = address_of(self.endpoint)
        if way == "called":
            return "it cannot be dialled from here, but has called"
        if way == "relayed":
            return "neither machine can dial the other"
        if not way or used == self.who.local_endpoint:
            return "on this machine" if way else ""
        others = {address for address in (*self.who.endpoints, *self.seeds) if address != used}
        if self.gain or not others:
            return self.gain or "its only address"
        return "the only address that answers" if others <= self.dead else "the first address that answered"

    def row(self, now: float) -> dict[str, object]:
        return {
            "peer": self.who.peer,
            "name": self.who.name,
            "instance": self.who.instance,
            "version": self.who.version,
            "python": self.who.python,
            "state": str(self.state),
            "epoch": self.epoch,
            "endpoint": address_of(self.endpoint or next(iter(self.trying), "")),
            "way": way_of(self.endpoint),
            "why": self.why,
            "rtt_s": self.rtt.smoothed if self.rtt.smoothed >= 0 else None,
            "rtt_min_s": self.rtt.least if self.rtt.smoothed >= 0 else None,
            "clock": self.clock,
            "heard_s_ago": now - self.heard_at if self.heard_at > -math.inf else None,
            "reason": self.reason,
            "tried": dict(self.tried),
            "sent_bytes_per_s": self.sent.rate(now),
            "received_bytes_per_s": self.received.rate(now),
            "sent_peak_bytes_per_s": self.sent.peak,
            "received_peak_bytes_per_s": self.received.peak,
            "sent_bytes": self.sent.total,
            "received_bytes": self.received.total,
        }


@dataclass(slots=True)
class Seed:
    """A configured address whose owner is not known until it answers."""

    endpoint: str
    peer: PeerId | None = None  # who answered; from then on its ``Contact`` does the dialling
    dialled: bool = False
    connected: bool = False
    deadline: float = math.inf
    failures: int = 0
    error: str = ""
    own: bool = False  # the address leads back to this very peer: nothing to do
    armed: float = math.inf

    def row(self) -> dict[str, object]:
        state = "self" if self.own else "known" if self.peer else "dialling"
        return {
            "peer": self.peer or "",
            "name": "",
            "state": state,
            "endpoint": self.endpoint,
            "tried": {self.endpoint: self.error} if self.error else {},
        }


def address_of(endpoint: str) -> str:
    """Where a link leads; several to one address are called ``address#number``."""
    return endpoint.partition("#")[0]


def host_of(endpoint: str) -> str:
    return endpoint.removeprefix("tcp://").rpartition(":")[0].strip("[]")


def way_of(endpoint: str) -> str:
    if not endpoint:
        return ""
    if endpoint.startswith(VIA):
        return "relayed"
    return "called" if endpoint.startswith(RETURN) else "direct"


def called(who: Identity) -> str:
    """A peer for people: ``alice (0123456789abcdef)``."""
    return f"{who.name} ({who.peer})"


def _families(endpoints: Iterable[str]) -> set[str]:
    """IP versions of some addresses; names say nothing."""
    hosts = [host_of(endpoint) for endpoint in endpoints]
    return {"IPv6" if ":" in host else "IPv4" for host in hosts if not host[-1:].isalpha()}


def unreachable_text(contact: Contact, me: Identity, now: float) -> str:
    who = contact.who
    waited = f"{now - contact.since:.1f} s"
    way = f"{me.name} -> {who.name}"
    way_back = f"{who.name} -> {me.name}"
    if not contact.tried:
        return (
            f"peer {called(who)} has no address that {me.name} can dial, and has not called in {waited} "
            f"({way}, {way_back}): set `advertise` in its configuration"
        )
    tried = "; ".join(f"{endpoint}: {why}" for endpoint, why in contact.tried.items())
    back = (
        f"it called us {now - contact.called_at:.1f} s ago, so only the way from here to there is blocked"
        if contact.called_at > -math.inf
        else f"nothing came from it to us either ({way_back}); "
        "a known machine that both can reach would relay between them"
    )
    ours = _families(me.endpoints)
    theirs = _families(who.endpoints)
    if ours and theirs and not ours & theirs:
        back += (
            f". {me.name} has only {ours.pop()} and {who.name} only {theirs.pop()}: "
            "they need a common version, or a machine that has both"
        )
    return f"cannot reach peer {called(who)} from {me.name} in {waited} ({way}): {tried}. {back}"


DENIED_THERE = "this machine is denied there; `frogzmq allow` on that machine lets it in again"


def silence_text(connected: bool) -> str:
    return (
        "connected, but no answer to our Hello (a peer that is stopped, or no peer)"
        if connected
        else "no connection in time (packets are dropped on the way, or that address is not in use)"
    )


def restarted_text(old: Identity) -> str:
    return f"peer {called(old)} restarted: its instance {old.instance} is gone, with what it held"


def denied_text(who: Identity, me: Identity) -> str:
    return (
        f"peer {called(who)} is denied on {me.name}; to undo that, run `frogzmq allow {who.peer}` there "
        "(with --everywhere if it was denied everywhere)"
    )


def duplicate_text(old: Identity, new: Identity) -> str:
    return (
        f"two running peers have the identity {old.peer}: {old.name} (instance {old.instance}, "
        f"{', '.join(old.endpoints) or 'no address'}) and {new.name} (instance {new.instance}, "
        f"{', '.join(new.endpoints) or 'no address'}); stop one of them, or give it a key of its own "
        "(remove its keys/peer.key, then pair it again)"
    )


def superseded_text(current: Identity) -> str:
    """What a peer is told whose place was taken while it did not answer."""
    return (
        f"the identity {current.peer} was taken over by {current.name} (instance {current.instance}) "
        "while this peer did not answer"
    )
