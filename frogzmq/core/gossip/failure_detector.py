"""Asks the watched members, one in each period, whether they live: directly, again, and through others.

The turn is always of the one with whom there was no word for the longest time, whoever began it. So the
time until a death is noticed is bounded, as by the shuffled rounds of SWIM (section 4.3), and as members
watch each other, every question spares the other side one: half the questions do what independent rounds
would."""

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
# Round trips between any two members, estimated from those that were measured.
# Vivaldi with height (Dabek, Cox, Kaashoek and Morris 2004): members are points in a plane, joined by springs
# as long as their round trips; the height is what a member's own line adds to every path. Seconds throughout.

START: Coordinates = (0.0, 0.0, 1e-4, 1.5)
LEAST_HEIGHT_S = 1e-5
GAIN = 0.25  # the paper's c_e and c_c


def round_trip(a: Coordinates, b: Coordinates) -> float:
    return float(((a[0] - b[0]) ** 2 + (a[1] - b[1]) ** 2) ** 0.5 + a[2] + b[2])


def moved(mine: Coordinates, other: Coordinates, rtt_s: float, rng: Random) -> Coordinates:
    """Where this member is after it measured a round trip to one at ``other``."""
    x, y, height, error = mine
    dx = x - other[0]
    dy = y - other[1]
    flat = (dx * dx + dy * dy) ** 0.5
    guess = flat + height + other[2]
    weight = error / (error + other[3]) if error + other[3] > 0 else 0.5
    wrong = abs(guess - rtt_s) / max(rtt_s, 1e-6)
    error = min(1.5, wrong * GAIN * weight + error * (1 - GAIN * weight))
    force = GAIN * weight * (rtt_s - guess)
    if flat < 1e-6:  # at the same place: away in any direction
        dx = rng.uniform(-1, 1)
        dy = rng.uniform(-1, 1)
        guess = (dx * dx + dy * dy) ** 0.5 or 1.0
    else:
        height += force * (height + other[2]) / guess
    x = x + force * dx / guess
    y = y + force * dy / guess
    return _bounded(x), _bounded(y), _bounded(max(LEAST_HEIGHT_S, height)), round(error, 3)


def _bounded(seconds: float) -> float:
    return round(min(DELAY_S, max(-DELAY_S, seconds)), 6)  # microseconds


HELPERS = 3  # others who are asked to try a member that does not answer (SWIM's k)
ASLEEP_S = 1.0  # woken this much later than asked, this process was stopped: the others are not to blame
MAX_RELAYED = 256  # probes for others that are under way; more are not taken on
MAX_LOCATED = 1 << 14
LATER = 1.5  # the next answer is waited for so many times longer than a late one took: for far members
EARLY = 0.8  # awake anyway, a member asks the next one so much of a period early: waking is what costs most


@dataclass(slots=True, eq=False)
class Asked:
    peer: PeerId
    nonce: int
    sent: float
    step: int = 0
    lives: bool = False  # something else came from it first: only the round trip is waited for
    helpers: int = 0  # others who were asked to try
    denied: list[PeerId] = field(default_factory=list)  # got no answer either; silence speaks against us
    timer: list[Any] = field(default_factory=lambda: [None])


class FailureDetector:
    def __init__(self, runtime: Runtime, dissemination: Dissemination, anti_entropy: AntiEntropy) -> None:
        self.anti_entropy = anti_entropy
        self.runtime = runtime
        self.dissemination = dissemination
        self.members = dissemination.members
        self.here: Coordinates = START
        self.located: dict[PeerId, tuple[Coordinates, float]] = {}  # where members were, and at what time
        self._tour: Iterator[PeerId] = iter(())
        self.rtts: dict[PeerId, float] = {}  # smoothed round trips to those whom we watch
        self._late: dict[PeerId, float] = {}  # those who have none yet: time until a late answer
        self.asked: dict[PeerId, Asked] = {}
        self._relayed: dict[int, tuple[PeerId, int, PeerId]] = {}  # nonce -> (who asked, their nonce, target)
        self._exchanged: dict[PeerId, float] = {}  # when a watched one was last asked, or heard without that
        self._nonce = 0
        self._due = 0.0
        self._timer: list[Any] | None = None
        self.resting = True  # nobody is there to be asked

    def start(self, now: float) -> None:
        """Begin; members do not ask in step."""
        self.resting = False
        self._due = now + self.runtime.rng.random() * self.runtime.pace.probe_s
        self._timer = self.runtime.call_at(self._due, self._on_period)

    def awake(self, now: float) -> None:
        """Something else woke this member: ask now what would be asked soon."""
        if self._timer is not None and self._due - now < EARLY * self.runtime.pace.probe_s:
            self.runtime.cancel(self._timer)
            self._on_period(None, now)

    # -------------------------------------------------------------------------- asking
    def _on_period(self, _: None, now: float) -> None:
        late = now - self._due
        if late > ASLEEP_S:
            for asked in self.asked.values():
                self.runtime.cancel(asked.timer)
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
        known = self._exchanged
        ready = [peer for peer in members.watched if peer not in self.asked and members.can_reach(peer)]
        if len(known) > 4 * max(4, len(members.watched)):
            self._exchanged = known = {peer: known[peer] for peer in ready if peer in known}
        self.runtime.rng.shuffle(ready)  # of those that are all new, anyone
        # Only who asks learns the round trip, so each side has to ask once.
        return min(ready, key=lambda peer: (peer in self.rtts, known.get(peer, 0.0)), default=None)

    def ask(self, peer: PeerId, now: float) -> None:
        if peer in self.asked:
            self.asked[peer].lives = False  # whoever asks again wants to know anew
            return
        self._nonce += 1
        self._exchanged[peer] = now
        asked = self.asked[peer] = Asked(peer, self._nonce, now)
        self._send(Probe, peer, self._nonce, now)
        asked.timer = self.runtime.call_at(now + self._patience(peer), self._on_silence, asked)

    def _send(self, kind: type[ProbeBase], peer: PeerId, nonce: int, now: float) -> None:
        others = self._another(now)
        claims = self._riders(peer)
        digests = self.anti_entropy.digests(peer)
        message = kind(nonce=nonce, digests=digests, spot=self.here, others=others, rows=claims)
        self.runtime.send(peer, message)

    def _riders(self, peer: PeerId) -> list[Claim]:
        """Rumours for ``peer``; that it is a suspect itself comes first (Lifeguard's buddy system)."""
        member = self.members.records.get(peer)
        first = None
        if member is not None and member.standing == SUSPECT:
            first = (peer, member.incarnation, SUSPECT, self.members.me, "")
        return self.dissemination.rumours.riders(peer, self.dissemination.limit, first)

    def _patience(self, peer: PeerId) -> float:
        rtt = self.rtts.get(peer) or self.estimate(peer) or 0.0
        late = LATER * self._late.get(peer, 0.0)
        return max(self.runtime.pace.answer_s, 4 * rtt, late) * (1 + self.runtime.doubt)

    def _on_silence(self, asked: Asked, now: float) -> None:
        asked.step += 1
        peer = asked.peer
        wait = self._patience(asked.peer)
        if asked.lives or self.members.is_gone(peer):
            del self.asked[peer]
            return
        if asked.step == 1:
            self._send(Probe, peer, asked.nonce, now)
        elif asked.step == 2:
            helpers = [helper for helper in self.members.watchers(peer) if self.members.can_reach(helper)]
            self.runtime.rng.shuffle(helpers)
            known = self.members.watched
            helpers.sort(key=lambda helper: helper not in known)  # who needs no connection first
            asked.helpers = len(helpers[:HELPERS])
            for helper in helpers[:HELPERS]:
                self.runtime.send(helper, ProbeFor(nonce=asked.nonce, target=peer))
            wait = 3 * wait if asked.helpers else 0.0
        else:
            del self.asked[peer]
            self.runtime.judge(asked.helpers - len(asked.denied) if asked.helpers else 1)
            self.dissemination.accuse(peer, "no answer", now, asked.denied)
            self.ask(peer, now)  # until it answers or its time is up
            return
        asked.timer = self.runtime.call_at(now + wait, self._on_silence, asked)

    # ------------------------------------------------------------------------ answering
    def on_probe(self, source: PeerId, message: Probe, now: float) -> None:
        self._learn_located(message.others, now)
        self._send(Alive, source, message.nonce, now)

    def on_alive(self, source: PeerId, message: Alive, now: float) -> None:
        self._learn_located(message.others, now)
        relayed = self._relayed.pop(message.nonce, None)
        if relayed is not None:
            asker, nonce, target = relayed
            if target == source:
                self.runtime.send(asker, ProbedFor(nonce=nonce, target=source, alive=True))
            return
        asked = self.asked.get(source)
        if asked is None or asked.nonce != message.nonce:
            return
        if asked.step == 0:  # later ones may answer either of two probes
            self._measured(source, now - asked.sent, message.spot, now)
        elif source not in self.rtts:
            self._late = {peer: late for peer, late in self._late.items() if peer in self.members.watched}
            self._late[source] = now - asked.sent
        self._answered(asked)

    def heard(self, peer: PeerId, now: float) -> None:
        """Something came from a member: it lives, whatever was asked of it."""
        if peer in self.members.watched:
            self._exchanged[peer] = now
        asked = self.asked.get(peer)
        if asked is not None and asked.step:
            self._answered(asked)
        elif asked is not None:  # two who ask each other at the same time: both learn the round trip
            asked.lives = True

    def _answered(self, asked: Asked) -> None:
        del self.asked[asked.peer]
        self.runtime.cancel(asked.timer)
        self.runtime.judge(-1)

    def on_probe_for(self, source: PeerId, message: ProbeFor, now: float) -> None:
        if len(self._relayed) >= MAX_RELAYED or message.target not in self.members.records:
            return
        self._nonce += 1
        self._relayed[self._nonce] = (source, message.nonce, message.target)
        self._send(Probe, message.target, self._nonce, now)
        self.runtime.call_at(now + 2 * self._patience(message.target), self._on_relayed, self._nonce)

    def _on_relayed(self, nonce: int, now: float) -> None:
        """Nothing came back for somebody who asked us to try."""
        relayed = self._relayed.pop(nonce, None)
        if relayed is not None:
            self.runtime.send(relayed[0], ProbedFor(nonce=relayed[1], target=relayed[2], alive=False))

    def on_probed_for(self, source: PeerId, message: ProbedFor, now: float) -> None:
        """A helper says how it went; that it says anything speaks for us."""
        asked = self.asked.get(message.target)
        if asked is None or asked.nonce != message.nonce:
            return
        if message.alive:
            self._answered(asked)
            if message.target in self.dissemination.suspects:  # only our own link to it is broken
                self.dissemination.cleared(message.target)
        else:
            asked.denied.append(source)

    # ------------------------------------------------------------------------ distances
    def _measured(self, peer: PeerId, rtt_s: float, there: Coordinates, now: float) -> None:
        self.here = moved(self.here, there, rtt_s, self.runtime.rng)
        self.located[peer] = (there, now)
        self._late.pop(peer, None)
        before = self.rtts.get(peer)
        self.rtts[peer] = rtt_s if before is None else before + (rtt_s - before) / 8
        if len(self.rtts) > 4 * max(4, len(self.members.watched)):
            self.rtts = {p: rtt for p, rtt in self.rtts.items() if p in self.members.watched}
        values = sorted(self.rtts.values())
        self.runtime.pace = pace_for(values[len(values) // 2], self.runtime.pace)

    def _another(self, now: float) -> list[Located]:
        """Where one more member is: all of them in turn, so that everyone learns of everyone in time."""
        peer = next(self._tour, None)
        if peer is None:
            self._tour = iter(list(self.located))
            peer = next(self._tour, None)
        if peer is None:
            return []
        there, at = self.located[peer]
        return [(peer, round(now - at, 1), there)]

    def _learn_located(self, others: list[Located], now: float) -> None:
        for peer, age_s, there in others:
            known = self.located.get(peer)
            if known is not None:
                news = now - age_s > known[1]
            else:
                other = peer in self.members.records and peer != self.members.me
                news = other and len(self.located) < MAX_LOCATED
            if news:
                self.located[peer] = (there, now - age_s)

    def estimate(self, peer: PeerId) -> float | None:
        """Round trip to any member in seconds; None where nothing is known of it yet."""
        known = self.located.get(peer)
        return round_trip(self.here, known[0]) if known is not None else None
