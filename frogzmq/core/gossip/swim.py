"""SWIM with Lifeguard for one peer: ``Swim`` knows no links, ``Membership`` runs it over a real peer's.

A driver calls a method for everything that happens, with the time; then it takes ``out`` (messages to
members) and ``notices`` (who arrived or left), and wakes the machine with ``tick`` at ``deadline``. Messages
may be lost, come twice or late. Sending to a member that is not watched may cost a connection first.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from itertools import filterfalse, islice
from random import Random
from typing import Any

from frogzmq.core.connections.table import PeerTable
from frogzmq.core.effects import AuthoriseKey, Effect, ReplyOn, Send, SendLink
from frogzmq.core.events import LinkReceived, PeerDown, PeerUp, Received
from frogzmq.core.gossip.anti_entropy import AntiEntropy
from frogzmq.core.gossip.dissemination import Dissemination, plain
from frogzmq.core.gossip.failure_detector import FailureDetector
from frogzmq.core.gossip.member_table import RECALL, MemberTable
from frogzmq.core.gossip.members import LEFT, RESTARTS, SUSPECT, MemberList, first_incarnation, start_ms
from frogzmq.core.gossip.runtime import Arrived, Departed, Notice, Runtime
from frogzmq.types import PeerId
from frogzmq.wire import messages
from frogzmq.wire.messages import CloseLink, Control, Hello, Identity, SwarmControl, TableId


class Swim:
    """``who``: how this peer is known and reached. ``incarnation``: see ``members``."""

    def __init__(self, who: messages.Identity, incarnation: int, rng: Random) -> None:
        self.me = who.peer
        self.runtime = Runtime(rng)
        self.members = MemberList(self.me, incarnation, who)
        self.dissemination = Dissemination(self.runtime, self.members)
        self.table = MemberTable(self.runtime, self.dissemination)
        self.anti_entropy = AntiEntropy(self.runtime, lambda: self.members.watched)
        self.anti_entropy.add(self.table)
        self.detector = FailureDetector(self.runtime, self.dissemination, self.anti_entropy)
        self._handlers: dict[type[messages.SwarmControl], Callable[[PeerId, Any, float], None]] = {
            messages.Probe: self._on_probe,
            messages.Alive: self._on_alive,
            messages.News: self._on_news,
            messages.ProbeFor: self.detector.on_probe_for,
            messages.ProbedFor: self.detector.on_probed_for,
            messages.Compare: self.anti_entropy.on_compare,
            messages.Compared: self.anti_entropy.on_compared,
            messages.Digests: self.anti_entropy.on_digests,
            messages.Share: self.table.on_share,
            messages.AskCards: self.dissemination.on_ask_cards,
            messages.Card: self.dissemination.on_card,
        }

    def start(self, now: float) -> None:
        """Begin what there is to do: a peer that is alone is not woken."""
        if self.detector.resting and self.members.living > 1:
            self.detector.start(now)
        if self.table.resting and self.members.gone:
            self.table.start(now)

    def hear(self, source: PeerId, message: messages.SwarmControl, now: float) -> None:
        self._handlers[type(message)](source, message, now)
        self.detector.heard(source, now)
        if source in self.dissemination.suspects:
            self.dissemination.cleared(source)
        if isinstance(message, messages.Probe):
            self.detector.awake(now)  # last: what this member asks now is not answered by what has come
        if self.detector.resting or self.table.resting:
            self.start(now)

    def tick(self, now: float) -> None:
        self.runtime.run(now)
        if self.table.resting:
            self.start(now)

    def met(self, who: messages.Identity, incarnation: int, now: float) -> None:
        """The driver got to know a member by itself: a seed, or one that called."""
        stranger = who.peer not in self.members.records or self.members.is_gone(who.peer)
        self.dissemination.met(who, incarnation, now)
        if stranger:
            self.anti_entropy.compare(who.peer, TableId.MEMBERS, now)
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

    def take(self) -> tuple[list[tuple[PeerId, Control]], list[Notice]]:
        runtime = self.runtime
        out = runtime.out
        notices = runtime.notices
        runtime.out = []
        runtime.notices = []
        return out, notices

    def _on_probe(self, source: PeerId, message: messages.Probe, now: float) -> None:
        self._on_news(source, message, now)
        self.detector.on_probe(source, message, now)
        self.anti_entropy.seen(source, message.digests, now)

    def _on_alive(self, source: PeerId, message: messages.Alive, now: float) -> None:
        self._on_news(source, message, now)
        self.detector.on_alive(source, message, now)
        if message.nonce == RECALL:
            self.anti_entropy.compare(source, TableId.MEMBERS, now)
        self.anti_entropy.seen(source, message.digests, now)

    def _on_news(self, source: PeerId, message: messages.News | messages.ProbeBase, now: float) -> None:
        self.dissemination.take(message.rows, source, now)
        for peer, _, standing, _, _ in message.rows:
            # Whoever watches a suspect tells it so, and it can say that it lives.
            suspected = standing == SUSPECT and peer in self.dissemination.suspects
            if suspected and peer in self.members.watched and self.members.can_reach(peer):
                self.detector.ask(peer, now)

    def snapshot(self, now: float) -> list[dict[str, Any]]:
        rows = []
        states = ("alive", "suspect", "dead", "left")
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
        rumours = self.dissemination.rumours.active.values()
        limit = self.dissemination.limit
        assert all(rumour.told < limit + 8 for rumour in rumours)


# ----------------------------------------------------------------------------------------------------
# Membership inside a real peer: its messages travel over the control links, of which it keeps few.
#
# Links that no job needs exist between members that watch each other (eight for each, see ``members``). They
# are *idle*: the peer table does not ping them, membership judges whoever is at their end. A message to
# anybody else opens a link for a while. A link that neither side needs is closed by agreement, so that no
# side takes it for a death. Whether a job's machines live is judged by ``core.connections.table`` alone,
# which tells it here.

SWEEP_S = 10.0  # how often links are looked through that nobody may need
SPARE_S = 30.0  # a link stays open this long after it was opened, in case it is needed again
FEW = 5  # in a swarm of fewer members the addresses of the settings are called, and their links kept
WAITING = 8  # messages kept for a member while the link to it is made
WAIT_S = 5.0

TakeEffects = Callable[[list[Effect], float, list[Effect]], None]


class Membership:
    """``relay`` takes effects of the peer table to the rest of the core."""

    def __init__(self, me: Identity, peers: PeerTable, rng: Random, relay: TakeEffects) -> None:
        self.me = me
        self.peers = peers
        self._relay = relay
        self.swim = Swim(me, first_incarnation(start_ms(me)), rng)
        self.members = self.swim.members
        self.anti_entropy = self.swim.anti_entropy
        self.on_departed: Callable[[PeerId, float, list[Effect]], None] = lambda peer, now, out: None
        self.held: set[PeerId] = set()  # machines that a job named, for as long as any job lives here
        self._waiting: dict[PeerId, tuple[float, deque[Control]]] = {}
        self._opened: dict[PeerId, float] = {}
        self._routes: dict[PeerId, bytes] = {}  # of members that call and cannot be dialled: behind a router
        self._sweep_at = math.inf

    @property
    def deadline(self) -> float:
        return min(self.swim.runtime.deadline, self._sweep_at)

    def tick(self, now: float, out: list[Effect], *, busy: bool) -> None:
        self.swim.tick(now)
        self._carry(now, out)
        if now >= self._sweep_at:
            self._sweep(now, out, busy=busy)

    def received(self, event: Received | LinkReceived, now: float, out: list[Effect]) -> None:
        """A message from another member, on a connection of its own or on ours to it."""
        message = event.message
        assert isinstance(message, SwarmControl)
        peer = event.peer if isinstance(event, Received) else self.peers.at(event.endpoint)
        if peer is None:
            return
        if isinstance(message, CloseLink):
            self._on_close_link(peer, event, out)
            return
        if isinstance(event, Received) and not self.peers.is_up(peer):
            self._routes[peer] = event.route
        self.swim.hear(peer, message, now)
        self._carry(now, out)

    def peer_up(self, event: PeerUp, now: float, out: list[Effect]) -> None:
        who = self.peers.who(event.peer)
        assert who is not None
        self._opened[event.peer] = now
        self._routes.pop(event.peer, None)
        self._sweep_at = min(self._sweep_at, now + SWEEP_S)
        since, waiting = self._waiting.pop(event.peer, (0.0, deque()))
        if now - since <= WAIT_S:
            out.extend(Send(event.peer, message) for message in waiting)
        self.swim.met(who, first_incarnation(start_ms(who)), now)
        self.anti_entropy.link_up(event.peer)
        self._carry(now, out)

    def peer_down(self, event: PeerDown, now: float, out: list[Effect]) -> None:
        self._opened.pop(event.peer, None)
        self._waiting.pop(event.peer, None)
        self.swim.lost(event.peer, event.reason.partition(": ")[2] or event.reason, now)
        self._carry(now, out)

    def said_bye(self, peer: PeerId, reason: str, now: float, out: list[Effect]) -> None:
        self.swim.left(peer, reason, now)
        self._carry(now, out)

    def moved(self, me: Identity) -> None:
        self.me = me
        self.members.records[me.peer] = self.members.records[me.peer]._replace(who=me)

    def _carry(self, now: float, out: list[Effect]) -> None:
        while True:
            said, notices = self.swim.take()
            if not said and not notices:
                return
            for notice in notices:
                self._notice(notice, now, out)
            for peer, message in said:
                self._send(peer, message, now, out)

    def _send(self, peer: PeerId, message: Control, now: float, out: list[Effect]) -> None:
        if self.peers.is_up(peer):
            out.append(Send(peer, message))
            return
        if peer in self._routes:
            out.append(ReplyOn(self._routes[peer], message))
            return
        since, waiting = self._waiting.get(peer, (-math.inf, deque()))
        if now - since > WAIT_S:
            since, waiting = self._waiting[peer] = (now, deque(maxlen=WAITING))
        waiting.append(message)
        self._reach(peer, now, out)

    def _reach(self, peer: PeerId, now: float, out: list[Effect]) -> None:
        member = self.members.records.get(peer)
        if member is None or member.who is None or self.peers.is_tried(peer):
            return
        latest = self.peers.who(peer)  # of the same process: its addresses may have changed
        same = latest is not None and latest.instance == member.who.instance
        self._relay(self.peers.reach(latest if latest is not None and same else member.who, now), now, out)

    def _notice(self, notice: Notice, now: float, out: list[Effect]) -> None:
        if isinstance(notice, Arrived):
            out.append(AuthoriseKey(notice.who.key))
            self.anti_entropy.retry(TableId.JOBS)  # its records were rejected while it was unknown or dead
            if notice.peer in self.members.watched:
                self._reach(notice.peer, now, out)
        elif isinstance(notice, Departed):
            self._routes.pop(notice.peer, None)
            # It may only have been started again.
            if self.members.is_gone(notice.peer) and notice.peer not in self.held:
                self._relay(self.peers.give_up(notice.peer, notice.reason, now), now, out)
            self.on_departed(notice.peer, now, out)
            if self.members.living < FEW:
                self._relay(self.peers.call_seeds(now), now, out)

    # ------------------------------------------------------------------------- few links
    def link_up(self, most: int, now: float, out: list[Effect]) -> None:
        """Somebody looks at all members: keep links to the first so many."""
        others = (peer for peer in self.members.records if peer != self.me.peer)
        for peer in list(islice(filterfalse(self.members.is_gone, others), most)):
            if peer in self._opened:
                self._opened[peer] = now
            else:
                self._reach(peer, now, out)

    def _sweep(self, now: float, out: list[Effect], *, busy: bool) -> None:
        """Make the links that membership wants, and offer to close those that nobody here needs."""
        if not busy:
            for peer in self.held:
                self._relay(self.peers.rest(peer, now), now, out)
            self.held.clear()
        for peer in self.members.watched:
            if not self.peers.is_up(peer) and peer not in self._routes:
                self._reach(peer, now, out)
        self._waiting = {peer: item for peer, item in self._waiting.items() if now - item[0] <= WAIT_S}
        for peer, opened in self._opened.items():
            if self._spare(peer) and now - opened > SPARE_S:
                out.append(Send(peer, CloseLink(agreed=False)))
        self._sweep_at = now + SWEEP_S if self._opened or self.members.watched else math.inf

    def _spare(self, peer: PeerId) -> bool:
        if peer in self.held or peer in self.members.watched or self.peers.is_lent(peer):
            return False
        return self.members.living >= FEW or not self.peers.is_wanted(peer)

    def _on_close_link(self, peer: PeerId, event: Received | LinkReceived, out: list[Effect]) -> None:
        if self._spare(peer):
            if isinstance(event, Received):
                out.append(ReplyOn(event.route, CloseLink(agreed=True)))
            self._opened.pop(peer, None)
            out.extend(self.peers.release(peer))
        elif isinstance(event, LinkReceived):
            # Needed after all, since we asked: the other side has forgotten us.
            out.append(SendLink(event.endpoint, Hello(who=self.me)))

    def snapshot(self, now: float) -> dict[str, Any]:
        return {
            "living": self.members.living,
            "pace": self.swim.runtime.pace.name,
            "health": self.swim.runtime.doubt,
            "members": self.swim.snapshot(now),
            "announcements": [],  # always was empty; scripts may read it
        }
