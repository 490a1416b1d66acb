"""Chooses the members that continue if some cannot reach each other: the largest clique.

A *clique* is a fully connected set of members. Each member knows whom its neighbors reach, so it can find the
best clique that contains itself, and it advertises that clique's score. A member stands by if a neighbor
advertises a higher score, because it cannot be part of that better clique.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from frogzmq.team.protocol.events import MemberInfo
from frogzmq.team.schedule import name_of

# The exact search takes exponential time, so with more broken links, members are first removed greedily.
MAX_EXACT_LINKS = 10

Link = tuple[str, str]


def clique_score(members: list[MemberInfo]) -> str:
    """Prefer the larger clique, then the one with more members that have trained, then an arbitrary one."""
    incumbents = sum(member.status.since >= 0 for member in members)
    return f"{len(members):03}.{incumbents:03}.{name_of(sorted(member.beat.id for member in members))}"


class Connectivity:
    """Tracks the broken links among this member and its teammates."""

    def __init__(self, broken_after_s: float) -> None:
        self._broken_after_s = broken_after_s
        self.broken_links: list[Link] = []
        self._missing_since: dict[Link, float] = {}

    def update(self, members: list[MemberInfo], now: float, delay_s: float) -> None:
        """Find the broken links. ``delay_s`` is how much later than in a small team heartbeats may be."""
        ids = {member.beat.id for member in members}
        missing = {
            (min(beat.id, other), max(beat.id, other))
            for _, beat in members
            for other in ids.difference(beat.connections.reaches, [beat.id])
        }
        self._missing_since = {link: self._missing_since.get(link, now) for link in missing}
        limit_s = self._broken_after_s + delay_s
        self.broken_links = sorted(link for link, at in self._missing_since.items() if now - at >= limit_s)

    def best_clique(self, me: MemberInfo, others: list[MemberInfo]) -> list[MemberInfo]:
        """Return the best clique of ``me`` and some of ``others``."""
        if not self.broken_links:
            return [me, *others]
        my_id = me.beat.id
        unreachable = {end for link in self.broken_links if my_id in link for end in link}
        candidates = {other.beat.id: other for other in others if other.beat.id not in unreachable}
        links = [link for link in self.broken_links if link[0] in candidates and link[1] in candidates]
        cliques = (
            [me, *(member for member_id, member in candidates.items() if member_id not in excluded)]
            for excluded in _vertex_covers(links)
        )
        return max(cliques, key=clique_score)


def _vertex_covers(links: list[Link]) -> Iterator[set[str]]:
    """Yield sets of members without which none of the links remains."""
    if not links:
        yield set()
        return
    ends = Counter(end for link in links for end in link)
    choices = links[0] if len(links) <= MAX_EXACT_LINKS else (max(sorted(ends), key=ends.__getitem__),)
    for excluded in choices:
        for cover in _vertex_covers([link for link in links if excluded not in link]):
            yield cover | {excluded}
