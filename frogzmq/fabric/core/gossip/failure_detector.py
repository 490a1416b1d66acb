"""SWIM's failure detector, which probes one monitored member per period.

A member that does not answer is probed a second time, then indirectly through other members, and is then
suspected.

The next target is the member with the longest time since the last exchange in either direction. This bounds
the detection time, as SWIM's shuffled round-robin does (section 4.3). Monitoring is mutual, and a probe also
shows that its sender is alive, so two members need only half as many probes.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from random import Random
from typing import Any

from frogzmq.base.types import PeerId
from frogzmq.fabric.core.gossip.anti_entropy import AntiEntropy
from frogzmq.fabric.core.gossip.dissemination import Dissemination
from frogzmq.fabric.core.gossip.members import SUSPECT
from frogzmq.fabric.core.gossip.runtime import Runtime, timing_for
from frogzmq.fabric.wire.limits import COORDINATE_S, WORST_HEALTH_SCORE
from frogzmq.fabric.wire.messages.membership import (
    Alive,
    Coordinates,
    MemberCoordinates,
    MemberUpdate,
    Probe,
    ProbeBase,
    ProbedFor,
    ProbeFor,
)

# ----------------------------------------------------------------------------------------------------
# Estimation of the round-trip time (RTT) between any two members from the measured round trips.
#
# This is Vivaldi with height vectors (Dabek, Cox, Kaashoek and Morris 2004). Members are points in a plane,
# connected by springs whose rest lengths are their round-trip times. The height models the delay that a
# member's own access link adds to every path. All distances are in seconds.

INITIAL_COORDINATES: Coordinates = (0.0, 0.0, 1e-4, 1.5)  # (x, y, height, relative error)
MIN_HEIGHT_S = 1e-5
GAIN = 0.25  # the step size for both the position and the error (the paper's c_c and c_e)


def round_trip(a: Coordinates, b: Coordinates) -> float:
    """Return the estimated round-trip time between members at ``a`` and ``b``."""
    return float(((a[0] - b[0]) ** 2 + (a[1] - b[1]) ** 2) ** 0.5 + a[2] + b[2])


def update_coordinates(own: Coordinates, other: Coordinates, rtt_s: float, rng: Random) -> Coordinates:
    """Return this member's new coordinates after it measured ``rtt_s`` to a member at ``other``."""
    x, y, height, error = own
    dx = x - other[0]
    dy = y - other[1]
    plane_distance = (dx * dx + dy * dy) ** 0.5
    estimate = plane_distance + height + other[2]
    weight = error / (error + other[3]) if error + other[3] > 0 else 0.5
    relative_error = abs(estimate - rtt_s) / max(rtt_s, 1e-6)
    error = min(1.5, relative_error * GAIN * weight + error * (1 - GAIN * weight))
    force = GAIN * weight * (rtt_s - estimate)
    if plane_distance < 1e-6:  # same position: move apart in a random direction
        dx = rng.uniform(-1, 1)
        dy = rng.uniform(-1, 1)
        estimate = (dx * dx + dy * dy) ** 0.5 or 1.0
    else:
        height += force * (height + other[2]) / estimate
    x = x + force * dx / estimate
    y = y + force * dy / estimate
    return _clamp(x), _clamp(y), _clamp(max(MIN_HEIGHT_S, height)), round(error, 3)


def _clamp(seconds: float) -> float:
    return round(min(COORDINATE_S, max(-COORDINATE_S, seconds)), 6)  # microsecond precision


INDIRECT_PROBES = 3  # members that are asked to probe an unresponsive member (SWIM's k)
SUSPEND_THRESHOLD_S = 1.0  # a timer this late means that this process itself was suspended
MAX_RELAYED = 256  # concurrent probes on behalf of other members; further requests are ignored
MAX_PROBED_AT_ONCE = 128  # in a larger cluster, probing every member would delay recovery from a split
MAX_COORDINATES = 1 << 14  # members whose coordinates are learned from others
LATE_ACK_FACTOR = 1.5  # for distant members: the next timeout is this multiple of a late ack's delay
EARLY_PROBE_FRACTION = 0.8
"""If the process is already awake, it sends the next probe up to this fraction of a period early.

Waking the process is the main cost of a probe.
"""


@dataclass(slots=True, eq=False)
class PendingProbe:
    """A probe that has not been answered yet."""

    peer: PeerId
    nonce: int
    sent: float
    timeouts: int = 0  # 0: first probe sent; 1: second probe sent; 2: indirect probes requested
    seen_alive: bool = False  # another message arrived first, so the ack is needed only for the RTT
    helpers: int = 0  # number of members that were asked for an indirect probe
    nacks: list[PeerId] = field(default_factory=list)
    """Helpers whose indirect probe got no answer either.

    A helper that does not reply at all suggests a local problem, and worsens this peer's health score.
    """
    timer: list[Any] = field(default_factory=lambda: [None])


class FailureDetector:
    """Probes the monitored members, answers probes, and maintains round-trip estimates."""

    def __init__(self, runtime: Runtime, dissemination: Dissemination, anti_entropy: AntiEntropy) -> None:
        self.anti_entropy = anti_entropy
        self.runtime = runtime
        self.dissemination = dissemination
        self.members = dissemination.members
        self.coordinates: Coordinates = INITIAL_COORDINATES
        # Maps a member to (coordinates, time at which they were current).
        self.member_coordinates: dict[PeerId, tuple[Coordinates, float]] = {}
        self._coordinate_rotation: Iterator[PeerId] = iter(())
        self.rtts: dict[PeerId, float] = {}  # smoothed RTTs of the monitored members
        # For members without an RTT yet: how long their last late ack took.
        self._late_ack_s: dict[PeerId, float] = {}
        self.pending: dict[PeerId, PendingProbe] = {}
        # Probes on behalf of other members: nonce -> (requester, requester's nonce, target).
        self._relayed: dict[int, tuple[PeerId, int, PeerId]] = {}
        # When each monitored member was last probed or last sent a message.
        self._last_exchange: dict[PeerId, float] = {}
        self._nonce = 0
        self._due = 0.0
        self._timer: list[Any] | None = None
        self.idle = True  # there is no member to probe

    def start(self, now: float) -> None:
        """Start probing, at a random phase so that members do not probe in lockstep."""
        self.idle = False
        self._due = now + self.runtime.rng.random() * self.runtime.timing.probe_interval_s
        self._timer = self.runtime.call_at(self._due, self._on_period)

    def probe_early(self, now: float) -> None:
        """Send the next probe now if it is due soon, because the process is awake anyway."""
        if (
            self._timer is not None
            and self._due - now < EARLY_PROBE_FRACTION * self.runtime.timing.probe_interval_s
        ):
            self.runtime.cancel(self._timer)
            self._on_period(None, now)

    # --------------------------------------------------------------- sending probes
    def _on_period(self, _: None, now: float) -> None:
        """Send the next probe.

        If this process was suspended, first discard the pending probes and extend the suspicions.
        """
        late = now - self._due
        if late > SUSPEND_THRESHOLD_S:
            for probe in self.pending.values():
                self.runtime.cancel(probe.timer)
            self.pending.clear()
            for suspicion in self.dissemination.suspects.values():
                suspicion.since += late
        if not self.members.monitored:
            self.idle = True
            self._timer = None
            return
        self._due = max(now, self._due) + self.runtime.timing.probe_interval_s * (
            1 + self.runtime.health_score
        )
        self._timer = self.runtime.call_at(self._due, self._on_period)
        peer = self._next_target()
        if peer is not None:
            self.probe(peer, now)

    def _next_target(self) -> PeerId | None:
        members = self.members
        last_exchange = self._last_exchange
        candidates = [
            peer for peer in members.monitored if peer not in self.pending and members.has_identity(peer)
        ]
        if len(last_exchange) > 4 * max(4, len(members.monitored)):
            self._last_exchange = last_exchange = {
                peer: last_exchange[peer] for peer in candidates if peer in last_exchange
            }
        self.runtime.rng.shuffle(candidates)  # break ties between new members randomly
        # Only the prober learns the RTT, so members without a measured RTT come first.
        return min(
            candidates, key=lambda peer: (peer in self.rtts, last_exchange.get(peer, 0.0)), default=None
        )

    def probe(self, peer: PeerId, now: float) -> None:
        """Probe ``peer``, unless a probe is already pending."""
        if peer in self.pending:
            self.pending[peer].seen_alive = False  # a new request needs new evidence that it is alive
            return
        self._nonce += 1
        self._last_exchange[peer] = now
        probe = self.pending[peer] = PendingProbe(peer, self._nonce, now)
        self._send(Probe, peer, self._nonce, now)
        probe.timer = self.runtime.call_at(now + self._ack_timeout(peer), self._on_probe_timeout, probe)

    def _send(self, kind: type[ProbeBase], peer: PeerId, nonce: int, now: float) -> None:
        others = self._next_coordinates(now)
        updates = self._piggyback_for(peer)
        digests = self.anti_entropy.digests(peer)
        message = kind(nonce=nonce, digests=digests, spot=self.coordinates, others=others, rows=updates)
        self.runtime.send(peer, message)

    def _piggyback_for(self, peer: PeerId) -> list[MemberUpdate]:
        """Return the updates for ``peer``. If ``peer`` is a suspect, the suspicion comes first."""
        member = self.members.records.get(peer)
        first = None
        if member is not None and member.status == SUSPECT:
            first = (peer, member.incarnation, SUSPECT, self.members.me, "")
        return self.dissemination.updates.take_piggyback(peer, self.dissemination.limit, first)

    def _ack_timeout(self, peer: PeerId) -> float:
        rtt = self.rtts.get(peer) or self.estimate(peer) or 0.0
        late = LATE_ACK_FACTOR * self._late_ack_s.get(peer, 0.0)
        return max(self.runtime.timing.ack_timeout_s, 4 * rtt, late) * (1 + self.runtime.health_score)

    def _on_probe_timeout(self, probe: PendingProbe, now: float) -> None:
        """Escalate an unanswered probe: repeat it, then request indirect probes, then suspect the member."""
        probe.timeouts += 1
        peer = probe.peer
        wait = self._ack_timeout(probe.peer)
        if probe.seen_alive or self.members.is_gone(peer):
            del self.pending[peer]
            return
        if probe.timeouts == 1:
            self._send(Probe, peer, probe.nonce, now)
        elif probe.timeouts == 2:
            helpers = [
                helper for helper in self.members.monitors_of(peer) if self.members.has_identity(helper)
            ]
            self.runtime.rng.shuffle(helpers)
            monitored = self.members.monitored
            # prefer helpers that already have a link
            helpers.sort(key=lambda helper: helper not in monitored)
            probe.helpers = len(helpers[:INDIRECT_PROBES])
            for helper in helpers[:INDIRECT_PROBES]:
                self.runtime.send(helper, ProbeFor(nonce=probe.nonce, target=peer))
            wait = 3 * wait if probe.helpers else 0.0
        else:
            del self.pending[peer]
            self.runtime.adjust_health(probe.helpers - len(probe.nacks) if probe.helpers else 1)
            self.dissemination.accuse(peer, "no response", now, probe.nacks)
            self.probe(peer, now)  # keep probing until it answers or the suspicion times out
            is_cut_off = self.runtime.health_score == WORST_HEALTH_SCORE and not probe.nacks
            if is_cut_off and self.members.live_count <= MAX_PROBED_AT_ONCE:
                self._probe_everyone(now)
            return
        probe.timer = self.runtime.call_at(now + wait, self._on_probe_timeout, probe)

    def _probe_everyone(self, now: float) -> None:
        """Find out who is left after a power cut or a partition.

        Their monitors are gone too, so this peer would otherwise discover the failed members one by one.
        """
        for peer in self.members:
            if peer != self.members.me and peer not in self.pending and self.members.has_identity(peer):
                self.probe(peer, now)

    # ---------------------------------------------------- receiving probes and acks
    def on_probe(self, source: PeerId, message: Probe, now: float) -> None:
        self._merge_coordinates(message.others, now)
        self._send(Alive, source, message.nonce, now)

    def on_alive(self, source: PeerId, message: Alive, now: float) -> None:
        self._merge_coordinates(message.others, now)
        relayed = self._relayed.pop(message.nonce, None)
        if relayed is not None:
            requester, nonce, target = relayed
            if target == source:
                self.runtime.send(requester, ProbedFor(nonce=nonce, target=source, alive=True))
            return
        probe = self.pending.get(source)
        if probe is None or probe.nonce != message.nonce:
            return
        if probe.timeouts == 0:  # a later ack could belong to either of two probes (Karn's algorithm)
            self._record_rtt(source, now - probe.sent, message.spot, now)
        elif source not in self.rtts:
            self._late_ack_s = {
                peer: late for peer, late in self._late_ack_s.items() if peer in self.members.monitored
            }
            self._late_ack_s[source] = now - probe.sent
        self._complete_probe(probe)

    def on_message(self, peer: PeerId, now: float) -> None:
        """Record that a member is alive, because a message of any kind arrived from it."""
        if peer in self.members.monitored:
            self._last_exchange[peer] = now
        probe = self.pending.get(peer)
        if probe is not None and probe.timeouts:
            self._complete_probe(probe)
        elif probe is not None:  # keep waiting, so that both sides of simultaneous probes learn the RTT
            probe.seen_alive = True

    def _complete_probe(self, probe: PendingProbe) -> None:
        del self.pending[probe.peer]
        self.runtime.cancel(probe.timer)
        self.runtime.adjust_health(-1)

    def on_probe_for(self, source: PeerId, message: ProbeFor, now: float) -> None:
        if len(self._relayed) >= MAX_RELAYED or message.target not in self.members.records:
            return
        self._nonce += 1
        self._relayed[self._nonce] = (source, message.nonce, message.target)
        self._send(Probe, message.target, self._nonce, now)
        self.runtime.call_at(
            now + 2 * self._ack_timeout(message.target), self._on_relayed_timeout, self._nonce
        )

    def _on_relayed_timeout(self, nonce: int, now: float) -> None:
        """Report to the requester that an indirect probe was not answered."""
        relayed = self._relayed.pop(nonce, None)
        if relayed is not None:
            self.runtime.send(relayed[0], ProbedFor(nonce=relayed[1], target=relayed[2], alive=False))

    def on_probed_for(self, source: PeerId, message: ProbedFor, now: float) -> None:
        """Handle the result of an indirect probe. Even a negative reply shows that this peer is healthy."""
        probe = self.pending.get(message.target)
        if probe is None or probe.nonce != message.nonce:
            return
        if message.alive:
            self._complete_probe(probe)
            if message.target in self.dissemination.suspects:  # only the direct link is broken
                self.dissemination.clear_suspicion(message.target)
        else:
            probe.nacks.append(source)

    # ---------------------------------------------------------- network coordinates
    def _record_rtt(self, peer: PeerId, rtt_s: float, coordinates: Coordinates, now: float) -> None:
        self.coordinates = update_coordinates(self.coordinates, coordinates, rtt_s, self.runtime.rng)
        self.member_coordinates[peer] = (coordinates, now)
        self._late_ack_s.pop(peer, None)
        before = self.rtts.get(peer)
        self.rtts[peer] = rtt_s if before is None else before + (rtt_s - before) / 8
        if len(self.rtts) > 4 * max(4, len(self.members.monitored)):
            self.rtts = {p: rtt for p, rtt in self.rtts.items() if p in self.members.monitored}
        values = sorted(self.rtts.values())
        self.runtime.timing = timing_for(values[len(values) // 2], self.runtime.timing)

    def _next_coordinates(self, now: float) -> list[MemberCoordinates]:
        """Return one member's coordinates, rotating through the members so that all coordinates spread."""
        peer = next(self._coordinate_rotation, None)
        if peer is None:
            self._coordinate_rotation = iter(list(self.member_coordinates))
            peer = next(self._coordinate_rotation, None)
        if peer is None:
            return []
        coordinates, at = self.member_coordinates[peer]
        return [(peer, round(now - at, 1), coordinates)]

    def _merge_coordinates(self, others: list[MemberCoordinates], now: float) -> None:
        for peer, age_s, coordinates in others:
            known = self.member_coordinates.get(peer)
            if known is not None:
                is_newer = now - age_s > known[1]
            else:
                is_other_member = peer in self.members.records and peer != self.members.me
                is_newer = is_other_member and len(self.member_coordinates) < MAX_COORDINATES
            if is_newer:
                self.member_coordinates[peer] = (coordinates, now - age_s)

    def estimate(self, peer: PeerId) -> float | None:
        """Return the estimated RTT to any member in seconds, or None if its coordinates are unknown."""
        known = self.member_coordinates.get(peer)
        return round_trip(self.coordinates, known[0]) if known is not None else None
