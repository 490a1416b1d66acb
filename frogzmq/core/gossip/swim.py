"""SWIM with Lifeguard: the whole of membership for one peer, without links.

A driver calls a method for everything that happens, with the time; then it takes ``out`` (messages to
members) and ``notices`` (who arrived or left), and wakes the machine with ``tick`` at ``deadline``. Messages
may be lost, come twice or late. Sending to a member that is not watched may cost a connection first.
"""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Any

from frogzmq.core.gossip.anti_entropy import RECALL, AntiEntropy
from frogzmq.core.gossip.dissemination import Dissemination, plain
from frogzmq.core.gossip.failure_detector import FailureDetector
from frogzmq.core.gossip.members import LEFT, RESTARTS, SUSPECT, MemberList
from frogzmq.core.gossip.runtime import Notice, Runtime
from frogzmq.types import PeerId
from frogzmq.wire import messages


class Swim:
    """``who``: how this peer is known and reached. ``incarnation``: see ``members``."""

    def __init__(self, who: messages.Identity, incarnation: int, rng: Random) -> None:
        self.me = who.peer
        self.runtime = Runtime(rng)
        self.members = MemberList(self.me, incarnation, who)
        self.dissemination = Dissemination(self.runtime, self.members)
        self.detector = FailureDetector(self.runtime, self.dissemination)
        self.anti_entropy = AntiEntropy(self.runtime, self.dissemination)
        self._handlers: dict[type[messages.SwarmControl], Callable[[PeerId, Any, float], None]] = {
            messages.Probe: self._on_probe,
            messages.Alive: self._on_alive,
            messages.News: self._on_news,
            messages.ProbeFor: self.detector.on_probe_for,
            messages.ProbedFor: self.detector.on_probed_for,
            messages.Compare: self.anti_entropy.on_compare,
            messages.Share: self.anti_entropy.on_share,
            messages.AskCards: self.dissemination.on_ask_cards,
            messages.Card: self.dissemination.on_card,
        }

    def start(self, now: float) -> None:
        """Begin what there is to do: a peer that is alone is not woken."""
        if self.detector.resting and self.members.living > 1:
            self.detector.start(now)
        if self.anti_entropy.resting and self.members.gone:
            self.anti_entropy.start(now)

    def hear(self, source: PeerId, message: messages.SwarmControl, now: float) -> None:
        self._handlers[type(message)](source, message, now)
        self.detector.heard(source, now)
        if source in self.dissemination.suspects:
            self.dissemination.cleared(source)
        if isinstance(message, messages.Probe):
            self.detector.awake(now)  # last: what this member asks now is not answered by what has come
        if self.detector.resting or self.anti_entropy.resting:
            self.start(now)

    def tick(self, now: float) -> None:
        self.runtime.run(now)
        if self.anti_entropy.resting:
            self.start(now)

    def met(self, who: messages.Identity, incarnation: int, now: float) -> None:
        """The driver got to know a member by itself: a seed, or one that called."""
        stranger = who.peer not in self.members.records or self.members.is_gone(who.peer)
        self.dissemination.met(who, incarnation, now)
        if stranger:
            self.anti_entropy.compare(who.peer, now)
        self.start(now)

    def lost(self, peer: PeerId, why: str, now: float) -> None:
        """The driver cannot reach a member, or its connection closed: a suspicion without a probe."""
        self.dissemination.accuse(peer, why, now)
        if peer in self.dissemination.suspects:
            self.detector.ask(peer, now)

    def left(self, peer: PeerId, why: str, now: float) -> None:
        member = self.members.records.get(peer)
        if member is not None:
            self.dissemination.hear((peer, member.incarnation, LEFT, peer, plain(why)), peer, now)
        self.start(now)

    def take(self) -> tuple[list[tuple[PeerId, messages.SwarmControl]], list[Notice]]:
        runtime = self.runtime
        out, notices = runtime.out, runtime.notices
        runtime.out, runtime.notices = [], []
        return out, notices

    def _on_probe(self, source: PeerId, message: messages.Probe, now: float) -> None:
        self._on_news(source, message, now)
        self.detector.on_probe(source, message, now)
        self.anti_entropy.seen(source, message.digest, now)

    def _on_alive(self, source: PeerId, message: messages.Alive, now: float) -> None:
        self._on_news(source, message, now)
        self.detector.on_alive(source, message, now)
        if message.nonce == RECALL:
            self.anti_entropy.compare(source, now)
        self.anti_entropy.seen(source, message.digest, now)

    def _on_news(self, source: PeerId, message: messages.News | messages.ProbeBase, now: float) -> None:
        self.dissemination.take(message.rows, source, now)
        for peer, _, standing, _, _ in message.rows:
            # Whoever watches a suspect tells it so, and it can say that it lives.
            suspected = standing == SUSPECT and peer in self.dissemination.suspects
            if suspected and peer in self.members.watched and self.members.can_reach(peer):
                self.detector.ask(peer, now)

    def snapshot(self, now: float) -> list[dict[str, Any]]:
        rows, states = [], ("alive", "suspect", "dead", "left")
        for peer, member in self.members.records.items():
            departure = self.members.gone.get(peer)
            there = self.detector.here if peer == self.me else self.detector.located.get(peer, (None,))[0]
            suspicion = self.dissemination.suspects.get(peer)
            row = {
                "peer": peer,
                "name": member.who.name if member.who is not None else "",
                "state": "self" if peer == self.me else states[member.standing],
                "incarnation": member.incarnation,
                "started_s": member.incarnation // RESTARTS / 1000,
                "refuted": member.incarnation % RESTARTS,
                "watched": peer in self.members.watched,
                "rtt_s": self.detector.rtts.get(peer),
                "estimated_rtt_s": self.detector.estimate(peer) if peer != self.me else None,
                "spot": list(there) if there is not None else None,
                "reason": "",
            }
            if member.standing > SUSPECT and departure is not None:
                row |= {"reason": departure.reason, "gone_s": now - departure.at}
            elif suspicion is not None:
                row["reason"] = f"suspected by {', '.join(suspicion.accusers)}"
            rows.append(row)
        return rows

    def check(self) -> None:
        """Assert what must always hold; for tests and the simulator."""
        self.members.check()
        for peer, suspicion in self.dissemination.suspects.items():
            assert self.members.records[peer][:2] == (suspicion.incarnation, SUSPECT)
        rumours, limit = self.dissemination.rumours.active.values(), self.dissemination.limit
        assert all(rumour.told < limit + 8 for rumour in rumours)
