"""One peer's member list: which members are alive or gone, which monitor each other, and a digest.

Each member has an *incarnation*, a version number that only the member itself increases. It does so to
*refute* a report of its failure. Updates about a member are ordered by ``(incarnation, status)``, so within
one incarnation the worse status wins (SWIM: Das, Gupta and Motivala 2002, section 4.2).

Monitoring follows rings. Every peer ID has a position on each of ``MONITOR_RINGS`` rings and monitors the
nearest live member on either side (the overlay of Rapid: Suresh et al. 2018). All members therefore compute
the same random regular graph without communicating. A join or a failure changes only the links of that
member's neighbors, and every member is always monitored. Probing arbitrary members, as SWIM does over
datagrams, would require a new encrypted connection for each probe.
"""

from __future__ import annotations

import re
from bisect import insort
from collections.abc import Iterator
from functools import lru_cache
from heapq import nsmallest
from typing import NamedTuple, TypeAlias

from frogzmq.base.types import PeerId
from frogzmq.fabric.core.gossip.anti_entropy import HASH_MASK, TableDigest
from frogzmq.fabric.core.gossip.runtime import TimingProfile
from frogzmq.fabric.wire.limits import CLUSTER_MEMBERS, SYNC_BUCKETS
from frogzmq.fabric.wire.messages.base import Identity

ALIVE, SUSPECT, DEAD, LEFT = range(4)  # the status values on the wire; a suspect has some time to refute
INCARNATIONS_PER_START = 1 << 16
"""An incarnation is the start time in Unix milliseconds times this value, plus the number of refutations."""
MONITOR_RINGS = 4
"""Each member is monitored by two neighbors on each ring, which makes 8 links.

A random graph of that degree stays connected if a quarter of the members fail, and spans 1,000 members in 4
or 5 hops.
"""
NEIGHBORS_PER_SIDE = 8  # neighbors tracked on each side of a ring, so that a failed one is replaced at once
MAX_GONE = 4096  # departures that are kept; the oldest are evicted
RingNeighbors: TypeAlias = list[tuple[int, PeerId]]  # (distance, member) on one side of a ring, nearest first
_MASK = (1 << 64) - 1


class MemberState(NamedTuple):
    """One entry of the member list."""

    incarnation: int
    status: int  # ALIVE, SUSPECT, DEAD or LEFT
    who: Identity | None  # None until the member's identity has been received


class Departure(NamedTuple):
    """The most recent time that a member failed or left."""

    at: float
    reason: str


def start_ms(who: Identity) -> int:
    """Return a peer's start time in milliseconds on its own clock.

    The time is parsed from the peer's instance ID, which begins with the start time in nanoseconds.
    """
    digits = re.search(r"\d+", who.instance)
    start = int(digits[0]) if digits else 0
    return min(start // 10**6 if start > 10**15 else start, 1 << 46)


def first_incarnation(started_ms: int) -> int:
    return started_ms * INCARNATIONS_PER_START


def same_process(first: int, second: int) -> bool:
    """Whether two incarnations belong to the same start of a peer."""
    return first // INCARNATIONS_PER_START == second // INCARNATIONS_PER_START


def _mix(number: int) -> int:
    """Mix the bits of an integer with the splitmix64 finalizer (Steele et al. 2014)."""
    number = ((number ^ (number >> 30)) * 0xBF58476D1CE4E5B9) & _MASK
    number = ((number ^ (number >> 27)) * 0x94D049BB133111EB) & _MASK
    return number ^ (number >> 31)


@lru_cache(maxsize=1 << 16)
def positions(peer: PeerId) -> tuple[int, ...]:
    """Return the position of ``peer`` on each ring."""
    number = int(peer, 16)
    return tuple(_mix(number + ring * 0x9E3779B97F4A7C15 & _MASK) for ring in range(1, MONITOR_RINGS + 1))


@lru_cache(maxsize=1 << 17)
def member_hash(peer: PeerId, incarnation: int) -> int:
    """Return the hash that a live member contributes to its bucket's digest."""
    return _mix(int(peer, 16) ^ _mix(incarnation)) & HASH_MASK


def bucket_of(peer: PeerId) -> int:
    return int(peer[:2], 16) % SYNC_BUCKETS


class MemberList:
    """The members that one peer knows of, and that peer's neighbors on the rings."""

    def __init__(self, me: PeerId, incarnation: int, who: Identity) -> None:
        self.me = me
        self.records = {me: MemberState(incarnation, ALIVE, who)}
        # Each member's last departure, most recent last. Some of these members have since returned.
        self.gone: dict[PeerId, Departure] = {}
        self.live_count = 1
        self.digest = TableDigest()  # covers only live members
        # The nearest members clockwise on each ring, followed by those counterclockwise on each ring.
        self.neighbors: list[RingNeighbors] = [[] for _ in range(2 * MONITOR_RINGS)]
        self._monitored: tuple[PeerId, ...] | None = ()
        self._toggle_digest(me, incarnation)

    # ------------------------------------------------------------------------ changes
    def put(self, peer: PeerId, member: MemberState) -> None:
        """Add or update a member that is alive or suspect."""
        old = self.records.get(peer)
        self.records[peer] = member
        if old is None or old.status >= DEAD:
            self.live_count += 1
            self._join_rings(peer)
        else:
            self._toggle_digest(peer, old.incarnation)
        self._toggle_digest(peer, member.incarnation)

    def depart(self, peer: PeerId, member: MemberState, reason: str, now: float) -> None:
        """Record that a member has failed or left."""
        old = self.records.get(peer)
        if old is not None and old.status <= SUSPECT:
            self.live_count -= 1
            self._toggle_digest(peer, old.incarnation)
        self.records[peer] = member
        self.gone.pop(peer, None)  # moves it to the end
        self.gone[peer] = Departure(now, reason)
        self._leave_rings(peer)
        if len(self.gone) > MAX_GONE:
            self._forget(next(iter(self.gone)))

    def forget(self, timing: TimingProfile, now: float) -> None:
        """Remove the departures that are older than ``timing.forget_s``."""
        while self.gone:
            peer, departure = next(iter(self.gone.items()))
            if now < departure.at + timing.forget_s:
                return
            self._forget(peer)

    def adopt(
        self, members: dict[PeerId, MemberState], digest: TableDigest, neighbors: list[RingNeighbors]
    ) -> None:
        """Replace the list with a precomputed list of live members, to start a simulated cluster."""
        self.records = members
        self.live_count = len(members)
        self.digest.buckets = list(digest.buckets)
        self.digest.total = digest.total
        self.neighbors = neighbors
        self._monitored = None

    def _forget(self, peer: PeerId) -> None:
        del self.gone[peer]
        if self.records[peer].status >= DEAD:
            del self.records[peer]

    def _toggle_digest(self, peer: PeerId, incarnation: int) -> None:
        self.digest.toggle(bucket_of(peer), member_hash(peer, incarnation))

    # ---------------------------------------------------------------------- queries
    def __iter__(self) -> Iterator[PeerId]:
        """Iterate over the live members, including suspects and this peer."""
        return (peer for peer, member in self.records.items() if member.status <= SUSPECT)

    def accepts(self, peer: PeerId, update: tuple[int, int]) -> bool:
        """Whether an ``(incarnation, status)`` update is newer than the entry for ``peer``.

        An unknown member is accepted if the list is not full.
        """
        member = self.records.get(peer)
        return update > member[:2] if member is not None else len(self.records) < CLUSTER_MEMBERS

    def is_live(self, peer: PeerId) -> bool:
        return peer in self.records and not self.is_gone(peer)

    def is_gone(self, peer: PeerId) -> bool:
        member = self.records.get(peer)
        return member is not None and member.status >= DEAD

    def has_identity(self, peer: PeerId) -> bool:
        """Whether the member's identity and addresses are known."""
        return self.records[peer].who is not None

    # -------------------------------------------------------------------------- rings
    @property
    def monitored(self) -> tuple[PeerId, ...]:
        """The members that this peer monitors, and that monitor it: all other members in a small cluster."""
        if self._monitored is None:
            if self.live_count - 1 <= 2 * MONITOR_RINGS:
                members = [peer for peer in self if peer != self.me]
            else:
                members = [neighbors[0][1] for neighbors in self.neighbors]
            self._monitored = tuple(sorted(set(members)))
        return self._monitored

    def monitors_of(self, peer: PeerId) -> list[PeerId]:
        """Return the other members that monitor ``peer``."""
        if self.live_count - 1 <= 2 * MONITOR_RINGS:
            members = list(self)
        else:
            members = [self._nearest(peer, side, 1)[0][1] for side in range(2 * MONITOR_RINGS)]
        return sorted({other for other in members if other not in (peer, self.me)})

    def _join_rings(self, peer: PeerId) -> None:
        self._monitored = None
        for side, neighbors in enumerate(self.neighbors):
            gap = distance(positions(self.me), positions(peer), side)
            if not neighbors or gap < neighbors[-1][0]:
                insort(neighbors, (gap, peer))
                del neighbors[NEIGHBORS_PER_SIDE:]
        # in a cluster this small, every member is among the nearest
        if self.live_count <= NEIGHBORS_PER_SIDE:
            self.neighbors = [
                self._nearest(self.me, side, NEIGHBORS_PER_SIDE) for side in range(2 * MONITOR_RINGS)
            ]

    def _leave_rings(self, peer: PeerId) -> None:
        self._monitored = None
        for side, neighbors in enumerate(self.neighbors):
            neighbors[:] = [item for item in neighbors if item[1] != peer]
            if not neighbors:
                self.neighbors[side] = self._nearest(self.me, side, NEIGHBORS_PER_SIDE)

    def _nearest(self, peer: PeerId, side: int, count: int) -> RingNeighbors:
        origin = positions(peer)
        distances = [(distance(origin, positions(other), side), other) for other in self if other != peer]
        return nsmallest(count, distances)

    def check(self) -> None:
        """Assert the invariants. Used by tests and the simulator."""
        live_members = list(self)
        assert self.live_count == len(live_members)
        assert self.me in live_members
        hashes = [0] * SYNC_BUCKETS
        for peer in live_members:
            hashes[bucket_of(peer)] ^= member_hash(peer, self.records[peer].incarnation)
        assert hashes == self.digest.buckets
        assert all(peer in self.gone for peer, member in self.records.items() if member.status >= DEAD)
        assert set(self.monitored) <= set(live_members) - {self.me}
        assert len(self.gone) <= MAX_GONE


def distance(origin: tuple[int, ...], other: tuple[int, ...], side: int) -> int:
    """Return the distance between two members' positions on one ring.

    ``side`` selects the ring and the direction: values below ``MONITOR_RINGS`` measure clockwise, and the
    remaining values measure counterclockwise.
    """
    ring = side % MONITOR_RINGS
    return ((other[ring] - origin[ring]) if side < MONITOR_RINGS else (origin[ring] - other[ring])) & _MASK
