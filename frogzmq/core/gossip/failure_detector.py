"""SWIM's failure detector, which probes one monitored member per period.

A member that does not answer is probed a second time, then indirectly through other members, and is then
suspected.

The next target is the member with the longest time since the last exchange in either direction. This bounds
the detection time, as SWIM's shuffled round-robin does (section 4.3). Because monitoring is mutual, each
probe also saves the other side a probe, which halves their number.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from random import Random
from typing import Any

from frogzmq.core.gossip.anti_entropy import AntiEntropy
from frogzmq.core.gossip.dissemination import Dissemination
from frogzmq.core.gossip.members import SUSPECT
from frogzmq.core.gossip.runtime import Runtime, pace_for
from frogzmq.types import PeerId
from frogzmq.wire.limits import DELAY_S
from frogzmq.wire.messages import Alive, Claim, Coordinates, Located, Probe, ProbeBase, ProbedFor, ProbeFor

# ----------------------------------------------------------------------------------------------------
# Estimation of the round-trip time between any two members from the measured round trips.
#
# This is Vivaldi with height vectors (Dabek, Cox, Kaashoek and Morris 2004). Members are points in a plane,
# connected by springs whose rest lengths are their round-trip times. The height models the delay that a
# member's own access link adds to every path. All distances are in seconds.

START: Coordinates = (0.0, 0.0, 1e-4, 1.5)
LEAST_HEIGHT_S = 1e-5
GAIN = 0.25  # the paper's c_e and c_c


def round_trip(a: Coordinates, b: Coordinates) -> float:
    """Return the estimated round-trip time between members at ``a`` and ``b``."""
    return float(((a[0] - b[0]) ** 2 + (a[1] - b[1]) ** 2) ** 0.5 + a[2] + b[2])


def moved(own: Coordinates, other: Coordinates, rtt_s: float, rng: Random) -> Coordinates:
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
    return _bounded(x), _bounded(y), _bounded(max(LEAST_HEIGHT_S, height)), round(error, 3)


def _bounded(seconds: float) -> float:
    return round(min(DELAY_S, max(-DELAY_S, seconds)), 6)  # microsecond precision


HELPERS = 3  # members that are asked to probe an unresponsive member (SWIM's k)
ASLEEP_S = 1.0  # a timer this late means that this process itself was suspended
MAX_RELAYED = 256  # concurrent probes on behalf of other members; further requests are ignored
MAX_LOCATED = 1 << 14  # members whose coordinates are learned from others
LATER = 1.5  # for distant members: the next timeout is this multiple of a late ack's delay
EARLY = 0.8
"""A process that is already awake probes up to this fraction of a period early, because wakeups are the main
cost.
"""


@dataclass(slots=True, eq=False)
class Asked:
    """A probe that has not been answered yet."""

    peer: PeerId
    nonce: int
    sent: float
    step: int = 0  # 0: first probe sent; 1: second probe sent; 2: indirect probes requested
    lives: bool = False  # another message arrived first, so the ack is needed only for the RTT
    helpers: int = 0  # number of members that were asked for an indirect probe
    denied: list[PeerId] = field(default_factory=list)
    """Helpers that got no answer either. A helper that does not reply at all worsens the local health score.
    """
    timer: list[Any] = field(default_factory=lambda: [None])


class FailureDetector:
    """Probes the monitored members, answers probes, and maintains round-trip estimates."""

    def __init__(self, runtime: Runtime, dissemination: Dissemination, anti_entropy: AntiEntropy) -> None:
        self.anti_entropy = anti_entropy
        self.runtime = runtime
        self.dissemination = dissemination
        self.members = dissemination.members
        self.here: Coordinates = START
        # Maps a member to (coordinates, time at which they were current).
        self.located: dict[PeerId, tuple[Coordinates, float]] = {}
        self._tour: Iterator[PeerId] = iter(())
        self.rtts: dict[PeerId, float] = {}  # smoothed RTTs of the monitored members
        # For members without an RTT yet: how long their last late ack took.
        self._late: dict[PeerId, float] = {}
        self.asked: dict[PeerId, Asked] = {}
        # Probes on behalf of other members: nonce -> (requester, requester's nonce, target).
        self._relayed: dict[int, tuple[PeerId, int, PeerId]] = {}
        # When each monitored member was last probed or last sent a message.
        self._exchanged: dict[PeerId, float] = {}
        self._nonce = 0
        self._due = 0.0
        self._timer: list[Any] | None = None
        self.resting = True  # there is no member to probe

    def start(self, now: float) -> None:
        """Start probing, at a random phase so that members do not probe in lockstep."""
        self.resting = False
        self._due = now + self.runtime.rng.random() * self.runtime.pace.probe_s
        self._timer = self.runtime.call_at(self._due, self._on_period)

    def awake(self, now: float) -> None:
        """Send the next probe now if it is due soon, because the process is awake anyway."""
        if self._timer is not None and self._due - now < EARLY * self.runtime.pace.probe_s:
            self.runtime.cancel(self._timer)
            self._on_period(None, now)

    # --------------------------------------------------------------- sending probes
    def _on_period(self, _: None, now: float) -> None:
        """Send the next probe. After a suspension, discard the pending probes and extend the suspicions
        first.
        """
        late = now - self._due
        if late > ASLEEP_S:
            for probe in self.asked.values():
                self.runtime.cancel(probe.timer)
            self.asked.clear()
            for suspicion in self.dissemination.suspects.values():
                suspicion.since += late
        if not self.members.watched:
            self.resting = True
            self._timer = None
            return
        self._due = max(now, self._due) + self.runtime.pace.probe_s * (1 + self.runtime.doubt)
        self._timer = self.runtime.call_at(self._due, self._on_period)
        peer = self._next()
        if peer is not None:
            self.ask(peer, now)

    def _next(self) -> PeerId | None:
        members = self.members
        last_exchange = self._exchanged
        candidates = [peer for peer in members.watched if peer not in self.asked and members.can_reach(peer)]
        if len(last_exchange) > 4 * max(4, len(members.watched)):
            self._exchanged = last_exchange = {
                peer: last_exchange[peer] for peer in candidates if peer in last_exchange
            }
        self.runtime.rng.shuffle(candidates)  # break ties between new members randomly
        # Only the prober learns the RTT, so members without a measured RTT come first.
        return min(
            candidates, key=lambda peer: (peer in self.rtts, last_exchange.get(peer, 0.0)), default=None
        )

    def ask(self, peer: PeerId, now: float) -> None:
        """Probe ``peer``, unless a probe is already pending."""
        if peer in self.asked:
            self.asked[peer].lives = False  # a new request needs new evidence that it is alive
            return
        self._nonce += 1
        self._exchanged[peer] = now
        probe = self.asked[peer] = Asked(peer, self._nonce, now)
        self._send(Probe, peer, self._nonce, now)
        probe.timer = self.runtime.call_at(now + self._patience(peer), self._on_silence, probe)

    def _send(self, kind: type[ProbeBase], peer: PeerId, nonce: int, now: float) -> None:
        others = self._another(now)
        updates = self._riders(peer)
        digests = self.anti_entropy.digests(peer)
        message = kind(nonce=nonce, digests=digests, spot=self.here, others=others, rows=updates)
        self.runtime.send(peer, message)

    def _riders(self, peer: PeerId) -> list[Claim]:
        """Return the updates for ``peer``. A suspicion of ``peer`` comes first (Lifeguard's buddy system)."""
        member = self.members.records.get(peer)
        first = None
        if member is not None and member.standing == SUSPECT:
            first = (peer, member.incarnation, SUSPECT, self.members.me, "")
        return self.dissemination.rumours.riders(peer, self.dissemination.limit, first)

    def _patience(self, peer: PeerId) -> float:
        rtt = self.rtts.get(peer) or self.estimate(peer) or 0.0
        late = LATER * self._late.get(peer, 0.0)
        return max(self.runtime.pace.answer_s, 4 * rtt, late) * (1 + self.runtime.doubt)

    def _on_silence(self, probe: Asked, now: float) -> None:
        """Escalate an unanswered probe: repeat it, then request indirect probes, then suspect the member."""
        probe.step += 1
        peer = probe.peer
        wait = self._patience(probe.peer)
        if probe.lives or self.members.is_gone(peer):
            del self.asked[peer]
            return
        if probe.step == 1:
            self._send(Probe, peer, probe.nonce, now)
        elif probe.step == 2:
            helpers = [helper for helper in self.members.watchers(peer) if self.members.can_reach(helper)]
            self.runtime.rng.shuffle(helpers)
            monitored = self.members.watched
            # prefer helpers that already have a link
            helpers.sort(key=lambda helper: helper not in monitored)
            probe.helpers = len(helpers[:HELPERS])
            for helper in helpers[:HELPERS]:
                self.runtime.send(helper, ProbeFor(nonce=probe.nonce, target=peer))
            wait = 3 * wait if probe.helpers else 0.0
        else:
            del self.asked[peer]
            self.runtime.judge(probe.helpers - len(probe.denied) if probe.helpers else 1)
            self.dissemination.accuse(peer, "no response", now, probe.denied)
            self.ask(peer, now)  # keep probing until it answers or the suspicion times out
            return
        probe.timer = self.runtime.call_at(now + wait, self._on_silence, probe)

    # ---------------------------------------------------- receiving probes and acks
    def on_probe(self, source: PeerId, message: Probe, now: float) -> None:
        self._learn_located(message.others, now)
        self._send(Alive, source, message.nonce, now)

    def on_alive(self, source: PeerId, message: Alive, now: float) -> None:
        self._learn_located(message.others, now)
        relayed = self._relayed.pop(message.nonce, None)
        if relayed is not None:
            requester, nonce, target = relayed
            if target == source:
                self.runtime.send(requester, ProbedFor(nonce=nonce, target=source, alive=True))
            return
        probe = self.asked.get(source)
        if probe is None or probe.nonce != message.nonce:
            return
        if probe.step == 0:  # a later ack could belong to either of two probes (Karn's algorithm)
            self._measured(source, now - probe.sent, message.spot, now)
        elif source not in self.rtts:
            self._late = {peer: late for peer, late in self._late.items() if peer in self.members.watched}
            self._late[source] = now - probe.sent
        self._answered(probe)

    def heard(self, peer: PeerId, now: float) -> None:
        """Record that a member is alive, because a message of any kind arrived from it."""
        if peer in self.members.watched:
            self._exchanged[peer] = now
        probe = self.asked.get(peer)
        if probe is not None and probe.step:
            self._answered(probe)
        elif probe is not None:  # keep waiting, so that both sides of simultaneous probes learn the RTT
            probe.lives = True

    def _answered(self, probe: Asked) -> None:
        del self.asked[probe.peer]
        self.runtime.cancel(probe.timer)
        self.runtime.judge(-1)

    def on_probe_for(self, source: PeerId, message: ProbeFor, now: float) -> None:
        if len(self._relayed) >= MAX_RELAYED or message.target not in self.members.records:
            return
        self._nonce += 1
        self._relayed[self._nonce] = (source, message.nonce, message.target)
        self._send(Probe, message.target, self._nonce, now)
        self.runtime.call_at(now + 2 * self._patience(message.target), self._on_relayed, self._nonce)

    def _on_relayed(self, nonce: int, now: float) -> None:
        """Report to the requester that an indirect probe was not answered."""
        relayed = self._relayed.pop(nonce, None)
        if relayed is not None:
            self.runtime.send(relayed[0], ProbedFor(nonce=relayed[1], target=relayed[2], alive=False))

    def on_probed_for(self, source: PeerId, message: ProbedFor, now: float) -> None:
        """Handle the result of an indirect probe. Even a negative reply shows that this peer is healthy."""
        probe = self.asked.get(message.target)
        if probe is None or probe.nonce != message.nonce:
            return
        if message.alive:
            self._answered(probe)
            if message.target in self.dissemination.suspects:  # only the direct link is broken
                self.dissemination.cleared(message.target)
        else:
            probe.denied.append(source)

    # ---------------------------------------------------------- network coordinates
    def _measured(self, peer: PeerId, rtt_s: float, coordinates: Coordinates, now: float) -> None:
        self.here = moved(self.here, coordinates, rtt_s, self.runtime.rng)
        self.located[peer] = (coordinates, now)
        self._late.pop(peer, None)
        before = self.rtts.get(peer)
        self.rtts[peer] = rtt_s if before is None else before + (rtt_s - before) / 8
        if len(self.rtts) > 4 * max(4, len(self.members.watched)):
            self.rtts = {p: rtt for p, rtt in self.rtts.items() if p in self.members.watched}
        values = sorted(self.rtts.values())
        self.runtime.pace = pace_for(values[len(values) // 2], self.runtime.pace)

    def _another(self, now: float) -> list[Located]:
        """Return the coordinates of one member, in rotation, so that all members eventually learn all of
        them.
        """
        peer = next(self._tour, None)
        if peer is None:
            self._tour = iter(list(self.located))
            peer = next(self._tour, None)
        if peer is None:
            return []
        coordinates, at = self.located[peer]
        return [(peer, round(now - at, 1), coordinates)]

    def _learn_located(self, others: list[Located], now: float) -> None:
        for peer, age_s, coordinates in others:
            known = self.located.get(peer)
            if known is not None:
                is_newer = now - age_s > known[1]
            else:
                is_other_member = peer in self.members.records and peer != self.members.me
                is_newer = is_other_member and len(self.located) < MAX_LOCATED
            if is_newer:
                self.located[peer] = (coordinates, now - age_s)

    def estimate(self, peer: PeerId) -> float | None:
        """Return the estimated RTT to any member in seconds, or None if its coordinates are unknown."""
        known = self.located.get(peer)
        return round_trip(self.here, known[0]) if known is not None else None
