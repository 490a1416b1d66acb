"""How claims about members spread as rumors (SWIM's dissemination).

Fresh rumours go to some watched members at once, so that a single one crosses the swarm in a few network
delays; then they ride along on probes, least often told first, a bounded number of times (SWIM, section 4.1).
Before death comes suspicion, shorter the more members confirm it (Lifeguard: Dadgar, Phillips and Currey
2017).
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

FANOUT = 4  # watched members who are told a fresh rumour at once: 98 % hear of it so, the others by probes
RETELL = 4.0  # a rumour is passed on at most this times log10 of the members (SWIM's lambda)
RIDERS = 6  # rumours that ride along on a probe or its answer
BATCH = 128  # rumours in one message of their own
CONFIRMATIONS = 3  # independent accusers after whom a suspicion is as short as it gets (Lifeguard's K)
IDENTITY_TRIES = 12  # a member of whom nobody can say who it is, after so many questions, is none
LAST_INCARNATION = (1 << 63) - 1
_ODD = re.compile(r"[^ !#-\[\]-~]")


def plain(text: str) -> str:
    """A reason as the wire takes it: short and printable, with no character that JSON makes longer."""
    return _ODD.sub("'", text[:WHY_CHARS])


def retell_limit(members: int) -> int:
    return max(2 * WATCH_RINGS, math.ceil(RETELL * math.log10(members + 1)))


@dataclass(slots=True)
class Suspicion:
    """One suspect: it is dead at ``deadline`` unless it raises its incarnation."""

    incarnation: int
    since: float
    shortest_s: float
    longest_s: float
    needed: int  # accusers beside the first who make it shortest; 0 where there is nobody else to ask
    accusers: dict[PeerId, str] = field(default_factory=dict)  # with what each of them said

    def confirm(self, by: PeerId, why: str) -> bool:
        if by in self.accusers or len(self.accusers) > CONFIRMATIONS:
            return False
        self.accusers[by] = why
        return True

    @property
    def deadline(self) -> float:
        """When the suspect counts as dead: shrinks with the logarithm of the confirmations."""
        heard = len(self.accusers) - 1
        if heard >= self.needed:
            return self.since + self.shortest_s
        share = math.log(heard + 1) / math.log(self.needed + 1)
        return self.since + self.longest_s - (self.longest_s - self.shortest_s) * share


@dataclass(slots=True, eq=False)
class Rumour:
    claim: Claim
    source: PeerId  # to whom it is not passed back
    told: int = 0


def _key(claim: Claim) -> tuple[PeerId, PeerId | None]:
    """A member has one rumour at a time, and one for each accuser while it is a suspect."""
    return claim[0], claim[3] if claim[2] == SUSPECT else None


class Rumours:
    """Those that this peer passes on; a newer one takes the place of the older."""

    def __init__(self) -> None:
        self.active: dict[tuple[PeerId, PeerId | None], Rumour] = {}
        self.fresh: list[Rumour] = []

    def add(self, claim: Claim, source: PeerId) -> None:
        rumour = self.active[_key(claim)] = Rumour(claim, source)
        self.fresh.append(rumour)

    def riders(self, to: PeerId, limit: int, first: Claim | None = None) -> list[Claim]:
        """Rumours for a message that goes to ``to`` anyway; ``first`` is among them in any case."""
        claims = [first] if first is not None else []
        for rumour in sorted(self.active.values(), key=lambda rumour: rumour.told)[:RIDERS]:
            if rumour.source != to and rumour.claim != first:
                claims.append(rumour.claim)
                self._count(rumour, 1, limit)
        return claims

    def flush(self, to: tuple[PeerId, ...], limit: int) -> list[tuple[PeerId, list[Claim]]]:
        """Fresh rumours for each of ``to``, as many as fit into one message; the rest comes next time."""
        batch = [rumour for rumour in self.fresh[:BATCH] if self.active.get(_key(rumour.claim)) is rumour]
        self.fresh = self.fresh[BATCH:]
        for rumour in batch:
            self._count(rumour, len(to), limit)
        each = [(peer, [rumour.claim for rumour in batch if rumour.source != peer]) for peer in to]
        return [(peer, claims) for peer, claims in each if claims]

    def _count(self, rumour: Rumour, times: int, limit: int) -> None:
        rumour.told += times
        if rumour.told >= limit:
            self.active.pop(_key(rumour.claim), None)


class Dissemination:
    """Owner of the member list: every change of it happens here."""

    def __init__(self, runtime: Runtime, members: MemberList) -> None:
        self.runtime = runtime
        self.members = members
        self.me = members.me
        self.rumours = Rumours()
        self.suspects: dict[PeerId, Suspicion] = {}
        self.unknown: dict[PeerId, tuple[PeerId, int]] = {}  # living -> who is asked who it is, and how often
        self.leaving = False
        self._flush_at = -1.0
        self._flushing = self._asking = False

    @property
    def incarnation(self) -> int:
        return self.members.records[self.me].incarnation

    @property
    def limit(self) -> int:
        return retell_limit(self.members.living)

    # ------------------------------------------------------------------------- claims
    def take(self, claims: Iterable[Claim], source: PeerId, now: float) -> None:
        known = self.members.records
        for claim in claims:
            member = known.get(claim[0])
            if member is None or claim[1:3] > member[:2] or claim[0] == self.me:
                self.hear(claim, source, now)

    def hear(self, claim: Claim, source: PeerId, now: float, *, spread: bool = True) -> None:
        peer, incarnation, standing = claim[:3]
        if peer == self.me:
            if incarnation > self.incarnation or (standing > ALIVE and incarnation == self.incarnation):
                self.runtime.judge(1)
                self.renew(incarnation, now)
            return
        if not self.members.is_news(peer, (incarnation, standing)):
            return
        if standing == ALIVE:
            self._alive(peer, incarnation, source, now)
        elif standing == SUSPECT:
            self._suspect(claim, source, now)
        elif peer in self.members.records:
            self._gone(claim, now)
        else:
            return  # gone, and we never knew it
        if spread:
            self.spread(claim, source, now)

    def accuse(self, peer: PeerId, why: str, now: float, others: Iterable[PeerId] = ()) -> None:
        """This peer itself got no answer from ``peer``, and neither did ``others``, whom it asked to try."""
        # Nobody else is told: all links of a member lead to those who watch it, so nobody else could help.
        member = self.members.records.get(peer)
        if member is None or member.standing >= DEAD:
            return
        if peer not in self.suspects:
            self._suspect((peer, member.incarnation, SUSPECT, self.me, plain(why)), self.me, now)
            self.runtime.notices.append(Doubted(peer, why))
        suspicion = self.suspects[peer]
        if any([suspicion.confirm(by, "") for by in (self.me, *others)]):
            self.runtime.call_at(suspicion.deadline, self._on_suspicion, peer)

    def cleared(self, peer: PeerId) -> None:
        """A suspect has been heard: that ends a suspicion of our own."""
        if self.me in self.suspects[peer].accusers:
            del self.suspects[peer]
            self.members.put(peer, self.members.records[peer]._replace(standing=ALIVE))

    def take_back(self, claim: Claim, source: PeerId, now: float) -> None:
        """We were the ones who were cut off: a member that we gave up lives, by what others say."""
        peer, incarnation, standing = claim[:3]
        member = self.members.records.get(peer)
        if standing <= SUSPECT and member is not None and member[:2] == (incarnation, DEAD):
            self._alive(peer, incarnation, source, now)

    def leave(self, reason: str) -> None:
        """Say goodbye to everyone; the driver sends what is in ``out`` and stops."""
        self.leaving = True
        claim = (self.me, self.incarnation, LEFT, self.me, plain(reason))
        for peer in self.members.watched:
            self.runtime.send(peer, News(rows=[claim]))

    def renew(self, incarnation: int, now: float) -> None:
        mine = self.members.records[self.me]
        if incarnation > mine.incarnation and not same_process(incarnation, mine.incarnation):
            # An earlier process of this machine, before the clock was set back. Take the first incarnation
            # of a later start, so that the others ask for this process's identity.
            incarnation |= RESTARTS - 1
        raised = min(LAST_INCARNATION, max(incarnation, mine.incarnation) + 1)
        if self.leaving or raised == mine.incarnation:
            return
        self.members.put(self.me, mine._replace(incarnation=raised))
        self.spread((self.me, raised, ALIVE, self.me, ""), self.me, now)

    def _who(self, peer: PeerId, incarnation: int) -> Identity | None:
        old = self.members.records.get(peer)
        return old.who if old is not None and same_process(old.incarnation, incarnation) else None

    def _alive(self, peer: PeerId, incarnation: int, source: PeerId, now: float) -> None:
        old = self.members.records.get(peer)
        who = self._who(peer, incarnation)
        self.suspects.pop(peer, None)
        self.members.put(peer, MemberState(incarnation, ALIVE, who))
        if old is not None and old.standing <= SUSPECT and not same_process(old.incarnation, incarnation):
            self.runtime.notices.append(Departed(peer, "it was started again", LEFT))
        if who is None:
            self._ask(peer, source, now)
        elif old is not None and old.standing >= DEAD:
            self._welcome(peer, who, now)

    def _welcome(self, peer: PeerId, who: Identity, now: float) -> None:
        """Tell the driver; a member that comes and goes must have stayed for a while first."""
        departure = self.members.gone.get(peer)
        pace = self.runtime.pace
        flaps = departure.flaps_at(now, pace) if departure is not None else 0.0
        if flaps > 2:
            hold = min(pace.hold_most_s, pace.hold_s * 2 ** (flaps - 2))
            self.runtime.call_at(now + hold, self._stayed, (peer, departure))
        else:
            self.runtime.notices.append(Arrived(peer, who))

    def _stayed(self, subject: tuple[PeerId, Departure], now: float) -> None:
        peer, departure = subject
        member = self.members.records.get(peer)
        if member is not None and member.standing <= SUSPECT and self.members.gone.get(peer) is departure:
            assert member.who is not None
            self.runtime.notices.append(Arrived(peer, member.who))

    def _suspect(self, claim: Claim, source: PeerId, now: float) -> None:
        peer, incarnation, _, by, why = claim
        who = self._who(peer, incarnation)
        self.members.put(peer, MemberState(incarnation, SUSPECT, who))
        if who is None:
            self._ask(peer, source, now)
        shortest = self.runtime.pace.suspect_s
        needed = max(0, min(CONFIRMATIONS, self.members.living - 3))
        longest = shortest * self.runtime.pace.patience
        suspicion = self.suspects[peer] = Suspicion(incarnation, now, shortest, longest, needed)
        suspicion.confirm(by, why)
        self.runtime.call_at(suspicion.deadline, self._on_suspicion, peer)

    def _on_suspicion(self, peer: PeerId, now: float) -> None:
        suspicion = self.suspects.get(peer)
        if suspicion is None or now < suspicion.deadline:
            return
        why = next((text for text in suspicion.accusers.values() if text), "")
        self.hear((peer, suspicion.incarnation, DEAD, self.me, why), self.me, now)

    def _gone(self, claim: Claim, now: float) -> None:
        peer, incarnation, standing, by, why = claim
        suspicion = self.suspects.pop(peer, None)
        self.unknown.pop(peer, None)
        if standing == LEFT:
            reason = f"it left: {why}" if why else "it left"
        else:
            more = len(suspicion.accusers) - 1 if suspicion is not None else 0
            teller = self.members.records.get(by)
            name = teller.who.name if teller is not None and teller.who is not None else by
            reason = f"{why or 'no answer'} (says {name}" + (f", and {more} more)" if more > 0 else ")")
        known = not self.members.is_gone(peer)
        member = MemberState(incarnation, standing, self._who(peer, incarnation))
        self.members.depart(peer, member, reason, self.runtime.pace, now)
        if known:
            self.runtime.notices.append(Departed(peer, reason, standing))

    # -------------------------------------------------------------------------- spreading
    def spread(self, claim: Claim, source: PeerId, now: float) -> None:
        """Pass a claim on: at once after a quiet time, else with what else comes up."""
        self.rumours.add(claim, source)
        if not self._flushing:
            self._flushing = True
            self.runtime.call_at(max(now, self._flush_at), self._flush)

    def _flush(self, _: None, now: float) -> None:
        self._flush_at = now + self.runtime.pace.rumour_s
        watched = self.members.watched
        if len(watched) > FANOUT:
            watched = tuple(self.runtime.rng.sample(watched, FANOUT))
        for peer, claims in self.rumours.flush(watched, self.limit):
            self.runtime.send(peer, News(rows=claims))
        self._flushing = bool(self.rumours.fresh)
        if self._flushing:
            self.runtime.call_at(self._flush_at, self._flush)

    # ------------------------------------------------------------------- who members are
    def met(self, who: Identity, incarnation: int, now: float) -> None:
        """A member said itself who it is, so it lives."""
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
        """Ask who members are; whoever did not answer last time is not asked again."""
        self._asking = bool(self.unknown)
        if not self._asking:
            return
        members = self.members
        batches = dict[PeerId, list[PeerId]]()
        for peer, (source, tries) in list(self.unknown.items()):
            if tries >= IDENTITY_TRIES:
                incarnation = members.records[peer].incarnation
                self.hear((peer, incarnation, DEAD, self.me, "nobody knows it"), self.me, now)
            elif len(batches.setdefault(source, [])) < MEMBER_CARDS:
                batches[source].append(peer)
        others = [other for other in members.watched if members.can_reach(other)]
        if 2 * len(others) < len(members.watched):  # all have just started and know no more than we
            others = [peer for peer in members if members.can_reach(peer) and peer != self.me]
        for source, peers in batches.items():
            self.runtime.send(source, AskCards(peers=peers))
            another = self.runtime.rng.choice(others) if others else source
            for peer in peers:
                self.unknown[peer] = (another, self.unknown[peer][1] + 1)
        self.runtime.call_at(now + 2 * self.runtime.pace.answer_s, self._on_ask)
