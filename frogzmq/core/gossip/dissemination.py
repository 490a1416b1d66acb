"""Applies membership updates and spreads them by gossip (SWIM's dissemination component).

A new update is pushed immediately to a few monitored members, so it crosses the cluster in a few network
delays. It is then piggybacked on probes a bounded number of times, least-sent updates first (SWIM, section
4.1). A member is suspected before it is declared dead, and the suspicion timeout shrinks as more members
confirm it (Lifeguard: Dadgar, Phillips and Currey 2017).
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable
from dataclasses import dataclass, field

from frogzmq.core.gossip.members import (
    ALIVE,
    DEAD,
    LEFT,
    RESTARTS,
    SUSPECT,
    WATCH_RINGS,
    Departure,
    MemberList,
    MemberState,
    same_process,
)
from frogzmq.core.gossip.runtime import Arrived, Departed, Doubted, Runtime
from frogzmq.types import PeerId
from frogzmq.wire.limits import MEMBER_CARDS, WHY_CHARS
from frogzmq.wire.messages import AskCards, Card, Claim, Identity, News

FANOUT = 4  # members that a new update is pushed to; this reaches 98%, and probes reach the rest
RETELL = 4.0  # an update is sent this many times log10(members) times (SWIM's lambda)
RIDERS = 6  # updates piggybacked on a probe or an ack
BATCH = 128  # updates in one ``News`` message
CONFIRMATIONS = 3  # independent confirmations that minimize the suspicion timeout (Lifeguard's K)
IDENTITY_TRIES = 12  # a member whose identity is still unknown after this many requests is declared dead
LAST_INCARNATION = (1 << 63) - 1
_ODD = re.compile(r"[^ !#-\[\]-~]")


def plain(text: str) -> str:
    """Truncate a reason, and replace characters that are not printable ASCII or that JSON would escape."""
    return _ODD.sub("'", text[:WHY_CHARS])


def retell_limit(members: int) -> int:
    """Return how many times an update is sent in a cluster of this size."""
    return max(2 * WATCH_RINGS, math.ceil(RETELL * math.log10(members + 1)))


@dataclass(slots=True)
class Suspicion:
    """A suspected member. It is declared dead at ``deadline`` unless it increases its incarnation."""

    incarnation: int
    since: float
    shortest_s: float
    longest_s: float
    needed: int  # confirmations that give the shortest timeout; 0 if no other member can confirm
    accusers: dict[PeerId, str] = field(default_factory=dict)  # the reason that each one gave

    def confirm(self, reporter: PeerId, reason: str) -> bool:
        """Add an accuser. Returns False if it was already counted or there are enough accusers."""
        if reporter in self.accusers or len(self.accusers) > CONFIRMATIONS:
            return False
        self.accusers[reporter] = reason
        return True

    @property
    def deadline(self) -> float:
        """When the suspect is declared dead. The timeout shrinks with the logarithm of the confirmations."""
        confirmations = len(self.accusers) - 1
        if confirmations >= self.needed:
            return self.since + self.shortest_s
        fraction = math.log(confirmations + 1) / math.log(self.needed + 1)
        return self.since + self.longest_s - (self.longest_s - self.shortest_s) * fraction


@dataclass(slots=True, eq=False)
class Rumour:
    """An update that is being spread."""

    claim: Claim
    source: PeerId  # the member that it came from, to which it is not sent back
    told: int = 0


def _key(update: Claim) -> tuple[PeerId, PeerId | None]:
    """Return an update's queue key. There is one update per member, plus one suspicion per accuser."""
    return update[0], update[3] if update[2] == SUSPECT else None


class Rumours:
    """The updates that this peer is spreading. A new update replaces an older one with the same key."""

    def __init__(self) -> None:
        self.active: dict[tuple[PeerId, PeerId | None], Rumour] = {}
        self.fresh: list[Rumour] = []

    def add(self, update: Claim, source: PeerId) -> None:
        pending = self.active[_key(update)] = Rumour(update, source)
        self.fresh.append(pending)

    def riders(self, to: PeerId, limit: int, first: Claim | None = None) -> list[Claim]:
        """Return the updates to piggyback on a message to ``to``. ``first`` is always included."""
        updates = [first] if first is not None else []
        for pending in sorted(self.active.values(), key=lambda pending: pending.told)[:RIDERS]:
            if pending.source != to and pending.claim != first:
                updates.append(pending.claim)
                self._count(pending, 1, limit)
        return updates

    def flush(self, to: tuple[PeerId, ...], limit: int) -> list[tuple[PeerId, list[Claim]]]:
        """Return one batch of new updates for each peer in ``to``. The rest is left for the next call."""
        batch = [pending for pending in self.fresh[:BATCH] if self.active.get(_key(pending.claim)) is pending]
        self.fresh = self.fresh[BATCH:]
        for pending in batch:
            self._count(pending, len(to), limit)
        per_peer = [(peer, [pending.claim for pending in batch if pending.source != peer]) for peer in to]
        return [(peer, updates) for peer, updates in per_peer if updates]

    def _count(self, pending: Rumour, times: int, limit: int) -> None:
        pending.told += times
        if pending.told >= limit:
            self.active.pop(_key(pending.claim), None)


class Dissemination:
    """Owns the member list: applies updates to it, tracks suspicions and spreads the changes."""

    def __init__(self, runtime: Runtime, members: MemberList) -> None:
        self.runtime = runtime
        self.members = members
        self.me = members.me
        self.rumours = Rumours()
        self.suspects: dict[PeerId, Suspicion] = {}
        # Live members without a known identity, mapped to (member to ask next, requests sent).
        self.unknown: dict[PeerId, tuple[PeerId, int]] = {}
        self.leaving = False
        self._flush_at = -1.0
        self._flushing = self._asking = False

    @property
    def incarnation(self) -> int:
        return self.members.records[self.me].incarnation

    @property
    def limit(self) -> int:
        """The number of times that an update is sent at the current cluster size."""
        return retell_limit(self.members.living)

    # ---------------------------------------------------------------------- updates
    def take(self, updates: Iterable[Claim], source: PeerId, now: float) -> None:
        """Apply the updates received from ``source``, skipping those that are already known."""
        known = self.members.records
        for update in updates:
            member = known.get(update[0])
            if member is None or update[1:3] > member[:2] or update[0] == self.me:
                self.hear(update, source, now)

    def hear(self, update: Claim, source: PeerId, now: float, *, spread: bool = True) -> None:
        """Apply one update and, if it is new, spread it. A suspicion or failure of this peer is refuted."""
        peer, incarnation, status = update[:3]
        if peer == self.me:
            if incarnation > self.incarnation or (status > ALIVE and incarnation == self.incarnation):
                self.runtime.judge(1)
                self.renew(incarnation, now)
            return
        if not self.members.is_news(peer, (incarnation, status)):
            return
        if status == ALIVE:
            self._alive(peer, incarnation, source, now)
        elif status == SUSPECT:
            self._suspect(update, source, now)
        elif peer in self.members.records:
            self._gone(update, now)
        else:
            return  # the departure of a member that this peer never knew
        if spread:
            self.spread(update, source, now)

    def accuse(self, peer: PeerId, reason: str, now: float, others: Iterable[PeerId] = ()) -> None:
        """Suspect ``peer`` because it did not answer this peer or the indirect probes sent by ``others``."""
        # The suspicion is not spread. A member has links only to its monitors, so no other member could help.
        member = self.members.records.get(peer)
        if member is None or member.standing >= DEAD:
            return
        if peer not in self.suspects:
            self._suspect((peer, member.incarnation, SUSPECT, self.me, plain(reason)), self.me, now)
            self.runtime.notices.append(Doubted(peer, reason))
        suspicion = self.suspects[peer]
        if any([suspicion.confirm(reporter, "") for reporter in (self.me, *others)]):
            self.runtime.call_at(suspicion.deadline, self._on_suspicion, peer)

    def cleared(self, peer: PeerId) -> None:
        """End this peer's own suspicion of ``peer``, which has turned out to be alive."""
        if self.me in self.suspects[peer].accusers:
            del self.suspects[peer]
            self.members.put(peer, self.members.records[peer]._replace(standing=ALIVE))

    def take_back(self, update: Claim, source: PeerId, now: float) -> None:
        """Revive a member that this peer declared dead while it was itself isolated, if the update allows."""
        peer, incarnation, status = update[:3]
        member = self.members.records.get(peer)
        if status <= SUSPECT and member is not None and member[:2] == (incarnation, DEAD):
            self._alive(peer, incarnation, source, now)

    def leave(self, reason: str) -> None:
        """Announce that this peer is leaving. The driver then sends the messages in ``out`` and stops."""
        self.leaving = True
        update = (self.me, self.incarnation, LEFT, self.me, plain(reason))
        for peer in self.members.watched:
            self.runtime.send(peer, News(rows=[update]))

    def renew(self, incarnation: int, now: float) -> None:
        """Increase this peer's incarnation beyond ``incarnation`` and announce that it is alive."""
        own_state = self.members.records[self.me]
        if incarnation > own_state.incarnation and not same_process(incarnation, own_state.incarnation):
            # The incarnation belongs to an earlier process on this machine, from before the clock was set
            # back. Skip to the first incarnation of a later start, so that other members request this
            # process's identity.
            incarnation |= RESTARTS - 1
        raised = min(LAST_INCARNATION, max(incarnation, own_state.incarnation) + 1)
        if self.leaving or raised == own_state.incarnation:
            return
        self.members.put(self.me, own_state._replace(incarnation=raised))
        self.spread((self.me, raised, ALIVE, self.me, ""), self.me, now)

    def _who(self, peer: PeerId, incarnation: int) -> Identity | None:
        """Return the member's identity, if it is known and belongs to the same process as ``incarnation``."""
        old = self.members.records.get(peer)
        return old.who if old is not None and same_process(old.incarnation, incarnation) else None

    def _alive(self, peer: PeerId, incarnation: int, source: PeerId, now: float) -> None:
        old = self.members.records.get(peer)
        who = self._who(peer, incarnation)
        self.suspects.pop(peer, None)
        self.members.put(peer, MemberState(incarnation, ALIVE, who))
        if old is not None and old.standing <= SUSPECT and not same_process(old.incarnation, incarnation):
            self.runtime.notices.append(Departed(peer, "it restarted", LEFT))
        if who is None:
            self._ask(peer, source, now)
        elif old is not None and old.standing >= DEAD:
            self._welcome(peer, who, now)

    def _welcome(self, peer: PeerId, who: Identity, now: float) -> None:
        """Notify the driver that a member has joined. For a flapping member, the notice is delayed."""
        departure = self.members.gone.get(peer)
        timing = self.runtime.pace
        flaps = departure.flaps_at(now, timing) if departure is not None else 0.0
        if flaps > 2:
            delay = min(timing.hold_most_s, timing.hold_s * 2 ** (flaps - 2))
            self.runtime.call_at(now + delay, self._stayed, (peer, departure))
        else:
            self.runtime.notices.append(Arrived(peer, who))

    def _stayed(self, subject: tuple[PeerId, Departure], now: float) -> None:
        peer, departure = subject
        member = self.members.records.get(peer)
        if member is not None and member.standing <= SUSPECT and self.members.gone.get(peer) is departure:
            assert member.who is not None
            self.runtime.notices.append(Arrived(peer, member.who))

    def _suspect(self, update: Claim, source: PeerId, now: float) -> None:
        peer, incarnation, _, reporter, reason = update
        who = self._who(peer, incarnation)
        self.members.put(peer, MemberState(incarnation, SUSPECT, who))
        if who is None:
            self._ask(peer, source, now)
        shortest = self.runtime.pace.suspect_s
        needed = max(0, min(CONFIRMATIONS, self.members.living - 3))
        longest = shortest * self.runtime.pace.patience
        suspicion = self.suspects[peer] = Suspicion(incarnation, now, shortest, longest, needed)
        suspicion.confirm(reporter, reason)
        self.runtime.call_at(suspicion.deadline, self._on_suspicion, peer)

    def _on_suspicion(self, peer: PeerId, now: float) -> None:
        suspicion = self.suspects.get(peer)
        if suspicion is None or now < suspicion.deadline:
            return
        reason = next((text for text in suspicion.accusers.values() if text), "")
        self.hear((peer, suspicion.incarnation, DEAD, self.me, reason), self.me, now)

    def _gone(self, update: Claim, now: float) -> None:
        peer, incarnation, status, reporter, cause = update
        suspicion = self.suspects.pop(peer, None)
        self.unknown.pop(peer, None)
        if status == LEFT:
            reason = f"it left: {cause}" if cause else "it left"
        else:
            other_accusers = len(suspicion.accusers) - 1 if suspicion is not None else 0
            reporter_state = self.members.records.get(reporter)
            name = (
                reporter_state.who.name
                if reporter_state is not None and reporter_state.who is not None
                else reporter
            )
            reason = f"{cause or 'no response'} (reported by {name}" + (
                f" and {other_accusers} more)" if other_accusers > 0 else ")"
            )
        was_live = not self.members.is_gone(peer)
        member = MemberState(incarnation, status, self._who(peer, incarnation))
        self.members.depart(peer, member, reason, self.runtime.pace, now)
        if was_live:
            self.runtime.notices.append(Departed(peer, reason, status))

    # -------------------------------------------------------------------------- spreading
    def spread(self, update: Claim, source: PeerId, now: float) -> None:
        """Queue an update. It is pushed immediately after a quiet period, otherwise with the next batch."""
        self.rumours.add(update, source)
        if not self._flushing:
            self._flushing = True
            self.runtime.call_at(max(now, self._flush_at), self._flush)

    def _flush(self, _: None, now: float) -> None:
        self._flush_at = now + self.runtime.pace.rumour_s
        targets = self.members.watched
        if len(targets) > FANOUT:
            targets = tuple(self.runtime.rng.sample(targets, FANOUT))
        for peer, updates in self.rumours.flush(targets, self.limit):
            self.runtime.send(peer, News(rows=updates))
        self._flushing = bool(self.rumours.fresh)
        if self._flushing:
            self.runtime.call_at(self._flush_at, self._flush)

    # ------------------------------------------------------------ member identities
    def met(self, who: Identity, incarnation: int, now: float) -> None:
        """Record a member that has sent its own identity and is therefore alive."""
        member = self.members.records.get(who.peer)
        if member is None or incarnation > member.incarnation:
            self.hear((who.peer, incarnation, ALIVE, who.peer, ""), who.peer, now)
        self.on_card(who.peer, Card(incarnation=incarnation, who=who), now)

    def on_card(self, source: PeerId, message: Card, now: float) -> None:
        peer = message.who.peer
        member = self.members.records.get(message.who.peer)
        if member is None or member.who or not same_process(message.incarnation, member.incarnation):
            return
        self.members.records[peer] = member._replace(who=message.who)
        self.unknown.pop(peer, None)
        if member.standing <= SUSPECT:
            self._welcome(peer, message.who, now)

    def on_ask_cards(self, source: PeerId, message: AskCards, now: float) -> None:
        for peer in message.peers:
            member = self.members.records.get(peer)
            if member is not None and member.who is not None:
                self.runtime.send(source, Card(incarnation=member.incarnation, who=member.who))

    def _ask(self, peer: PeerId, source: PeerId, now: float) -> None:
        self.unknown[peer] = (source, 0)
        if not self._asking:
            self._asking = True
            self.runtime.call_at(now, self._on_ask)

    def _on_ask(self, _: None, now: float) -> None:
        """Request the unknown identities. Each retry goes to a randomly chosen member."""
        self._asking = bool(self.unknown)
        if not self._asking:
            return
        members = self.members
        batches = dict[PeerId, list[PeerId]]()
        for peer, (source, tries) in list(self.unknown.items()):
            if tries >= IDENTITY_TRIES:
                incarnation = members.records[peer].incarnation
                self.hear((peer, incarnation, DEAD, self.me, "no member knows its identity"), self.me, now)
            elif len(batches.setdefault(source, [])) < MEMBER_CARDS:
                batches[source].append(peer)
        others = [other for other in members.watched if members.can_reach(other)]
        # most monitored members have just started and are unidentified too
        if 2 * len(others) < len(members.watched):
            others = [peer for peer in members if members.can_reach(peer) and peer != self.me]
        for source, peers in batches.items():
            self.runtime.send(source, AskCards(peers=peers))
            next_source = self.runtime.rng.choice(others) if others else source
            for peer in peers:
                self.unknown[peer] = (next_source, self.unknown[peer][1] + 1)
        self.runtime.call_at(now + 2 * self.runtime.pace.answer_s, self._on_ask)
