"""The member list of one peer: who lives, who is gone and why, who watches whom, and a digest to compare.

A claim about a member is ordered by (incarnation, standing): a member alone raises its incarnation, and
within one the worse standing wins (SWIM, Das, Gupta and Motivala 2002, section 4.2).

Watching goes by rings: every id has a position on each of ``WATCH_RINGS`` rings, and watches the next living
member on either side. So everyone computes the same random regular graph without a word, a newcomer or a
death changes the links of its neighbours only, and nobody is left without watchers (the overlay of Rapid,
Suresh et al. 2018). Probing *any* member, as SWIM does over datagrams, would cost an encrypted connection for
each probe.
"""

from __future__ import annotations

import re
from bisect import insort
from collections.abc import Iterator
from functools import lru_cache
from heapq import nsmallest
from typing import NamedTuple, TypeAlias

from frogzmq.core.gossip.anti_entropy import MARK_MASK, TableDigest
from frogzmq.core.gossip.runtime import Pace
from frogzmq.types import PeerId
from frogzmq.wire.limits import MEMBERS_KNOWN, SYNC_BUCKETS
from frogzmq.wire.messages import Identity

ALIVE, SUSPECT, DEAD, LEFT = range(4)  # as on the wire; SUSPECT: has a while to say that it lives
RESTARTS = 1 << 16  # an incarnation: start in ms since 1970, times this, plus how often it said that it lives
WATCH_RINGS = 4
"""Each member is watched by two on each of so many rings. 8 links: random graphs of that degree stay in one
piece with a quarter of the members gone, and reach 1,000 in 4 or 5 steps."""
SPARE = 8  # neighbours known on each side of a ring, so that the next one is there when one dies
MAX_GONE = 4096  # departures kept; the oldest ones make room
Near: TypeAlias = list[tuple[int, PeerId]]  # members on one side of somebody, with distances, nearest first
_MASK = (1 << 64) - 1


class MemberState(NamedTuple):
    """A member as the list has it. ``who``: None until somebody tells who it is and how it is reached."""

    incarnation: int
    standing: int
    who: Identity | None


class Departure(NamedTuple):
    at: float
    reason: str
    flaps: float  # how often it came and went lately: one for each time, halved every `Pace.forgive_s`

    def flaps_at(self, now: float, pace: Pace) -> float:
        return float(self.flaps * 0.5 ** ((now - self.at) / pace.forgive_s))


def start_ms(who: Identity) -> int:
    """When a peer started, by its own clock: its instance begins with that time in nanoseconds."""
    found = re.search(r"\d+", who.instance)
    start = int(found[0]) if found else 0
    return min(start // 10**6 if start > 10**15 else start, 1 << 46)


def first_incarnation(started_ms: int) -> int:
    return started_ms * RESTARTS


def same_process(one: int, other: int) -> bool:
    return one // RESTARTS == other // RESTARTS


def _mix(number: int) -> int:
    """Spread the bits of a number (the end of splitmix64, Steele et al. 2014)."""
    number = ((number ^ (number >> 30)) * 0xBF58476D1CE4E5B9) & _MASK
    number = ((number ^ (number >> 27)) * 0x94D049BB133111EB) & _MASK
    return number ^ (number >> 31)


@lru_cache(maxsize=1 << 16)
def positions(peer: PeerId) -> tuple[int, ...]:
    name = int(peer, 16)
    return tuple(_mix(name + ring * 0x9E3779B97F4A7C15 & _MASK) for ring in range(1, WATCH_RINGS + 1))


@lru_cache(maxsize=1 << 17)
def mark(peer: PeerId, incarnation: int) -> int:
    """What a living member adds to the digest of its bucket."""
    return _mix(int(peer, 16) ^ _mix(incarnation)) & MARK_MASK


def bucket_of(peer: PeerId) -> int:
    return int(peer[:2], 16) % SYNC_BUCKETS


class MemberList:
    def __init__(self, me: PeerId, incarnation: int, who: Identity) -> None:
        self.me = me
        self.records = {me: MemberState(incarnation, ALIVE, who)}
        self.gone: dict[PeerId, Departure] = {}  # last departures, latest last; some of them have come back
        self.living = 1
        self.digest = TableDigest()  # of the living members
        self.beside: list[Near] = [[] for _ in range(2 * WATCH_RINGS)]
        """On each ring the next few members clockwise, then those counterclockwise, with their distances."""
        self._watched: tuple[PeerId, ...] | None = ()
        self._count(me, incarnation)

    # ------------------------------------------------------------------------ changes
    def put(self, peer: PeerId, member: MemberState) -> None:
        """Set what is known of a member that is not gone."""
        old = self.records.get(peer)
        self.records[peer] = member
        if old is None or old.standing >= DEAD:
            self.living += 1
            self._join_rings(peer)
        else:
            self._count(peer, old.incarnation)
        self._count(peer, member.incarnation)

    def depart(self, peer: PeerId, member: MemberState, reason: str, pace: Pace, now: float) -> None:
        old = self.records.get(peer)
        before = self.gone.pop(peer, None)
        flaps = before.flaps_at(now, pace) if before is not None else 0.0
        if old is not None and old.standing <= SUSPECT:
            flaps += 1.0
            self.living -= 1
            self._count(peer, old.incarnation)
        self.records[peer] = member
        self.gone[peer] = Departure(now, reason, flaps)
        self._leave_rings(peer)
        if len(self.gone) > MAX_GONE:
            self._forget(next(iter(self.gone)))

    def forget(self, pace: Pace, now: float) -> None:
        while self.gone:
            peer, departure = next(iter(self.gone.items()))
            if now < departure.at + pace.forget_s:
                return
            self._forget(peer)

    def adopt(self, members: dict[PeerId, MemberState], digest: TableDigest, beside: list[Near]) -> None:
        """Take over a whole list of living members: how a simulated swarm starts."""
        self.records = members
        self.living = len(members)
        self.digest.buckets = list(digest.buckets)
        self.digest.total = digest.total
        self.beside = beside
        self._watched = None

    def _forget(self, peer: PeerId) -> None:
        del self.gone[peer]
        if self.records[peer].standing >= DEAD:
            del self.records[peer]

    def _count(self, peer: PeerId, incarnation: int) -> None:
        self.digest.toggle(bucket_of(peer), mark(peer, incarnation))

    # -------------------------------------------------------------------------- facts
    def __iter__(self) -> Iterator[PeerId]:
        """Living members, this one included."""
        return (peer for peer, member in self.records.items() if member.standing <= SUSPECT)

    def is_news(self, peer: PeerId, claim: tuple[int, int]) -> bool:
        """Whether a claim (incarnation, standing) overrides what is known, and the list has room for it."""
        member = self.records.get(peer)
        return claim > member[:2] if member is not None else len(self.records) < MEMBERS_KNOWN

    def is_gone(self, peer: PeerId) -> bool:
        member = self.records.get(peer)
        return member is not None and member.standing >= DEAD

    def can_reach(self, peer: PeerId) -> bool:
        return self.records[peer].who is not None

    # -------------------------------------------------------------------------- rings
    @property
    def watched(self) -> tuple[PeerId, ...]:
        """Whom this peer watches, and who watches it: everyone in a small swarm."""
        if self._watched is None:
            if self.living - 1 <= 2 * WATCH_RINGS:
                found = [peer for peer in self if peer != self.me]
            else:
                found = [near[0][1] for near in self.beside]
            self._watched = tuple(sorted(set(found)))
        return self._watched

    def watchers(self, peer: PeerId) -> list[PeerId]:
        if self.living - 1 <= 2 * WATCH_RINGS:
            found = list(self)
        else:
            found = [self._nearest(peer, side, 1)[0][1] for side in range(2 * WATCH_RINGS)]
        return sorted({other for other in found if other not in (peer, self.me)})

    def _join_rings(self, peer: PeerId) -> None:
        self._watched = None
        for side, near in enumerate(self.beside):
            away = distance(positions(self.me), positions(peer), side)
            if not near or away < near[-1][0]:
                insort(near, (away, peer))
                del near[SPARE:]
        if self.living <= SPARE:  # nobody stands between: all are among the nearest
            self.beside = [self._nearest(self.me, side, SPARE) for side in range(2 * WATCH_RINGS)]

    def _leave_rings(self, peer: PeerId) -> None:
        self._watched = None
        for side, near in enumerate(self.beside):
            near[:] = [item for item in near if item[1] != peer]
            if not near:
                self.beside[side] = self._nearest(self.me, side, SPARE)

    def _nearest(self, peer: PeerId, side: int, count: int) -> Near:
        mine = positions(peer)
        away = [(distance(mine, positions(other), side), other) for other in self if other != peer]
        return nsmallest(count, away)

    def check(self) -> None:
        living = list(self)
        assert self.living == len(living)
        assert self.me in living
        marks = [0] * SYNC_BUCKETS
        for peer in living:
            marks[bucket_of(peer)] ^= mark(peer, self.records[peer].incarnation)
        assert marks == self.digest.buckets
        assert all(peer in self.gone for peer, member in self.records.items() if member.standing >= DEAD)
        assert set(self.watched) <= set(living) - {self.me}
        assert len(self.gone) <= MAX_GONE


def distance(mine: tuple[int, ...], other: tuple[int, ...], side: int) -> int:
    """How far it is on a ring: clockwise on the first sides, counterclockwise on the others."""
    ring = side % WATCH_RINGS
    return ((other[ring] - mine[ring]) if side < WATCH_RINGS else (mine[ring] - other[ring])) & _MASK
