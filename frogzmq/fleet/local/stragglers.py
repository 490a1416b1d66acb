"""The line at the end of a job that names the ranks that slowed it down.

A rank's *wait share* is the fraction of the time that the other ranks waited for it. It comes from the peer
on that rank's machine, because only that peer knows when the rank called an operation. Other machines cannot
tell a slow rank from a slow uplink (``core.collectives.stragglers``).
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import NamedTuple

from frogzmq.base.text import list_some
from frogzmq.fabric.client.snapshot import PeerSnapshot

STRAGGLER_MARGIN = 0.2  # a rank is a straggler if its wait share exceeds the median by at least this much
MIN_STRAGGLER_WAIT_S = 1.0  # a rank that delayed the others by less than this in total is ignored
MAX_NAMED_STRAGGLERS = 4  # further stragglers are only counted


class Straggler(NamedTuple):
    """A rank on ``machine``. ``share`` is the fraction of the time that the other ranks waited for it."""

    rank: int
    machine: str
    share: float


def local_wait_shares(
    snapshot: PeerSnapshot, job: str, ranks: Collection[int], world_size: int, since: float
) -> dict[int, float]:
    """Return the fraction of the time that the others waited for each of the local ``ranks``.

    The figures come from the job's process group with the most completed operations. Only groups that
    started after ``since`` (monotonic clock) and contain all ``world_size`` ranks are considered, so that
    their rank numbers are the global ones.
    """
    groups = [group for group in snapshot.groups_of(job, world_size) if (group.began_at or 0.0) >= since]
    if not groups:
        return {}
    busiest = max(groups, key=lambda group: group.ops_done)
    return {
        rank: round(wait.share, 3)
        for wait in busiest.waits
        for rank in wait.ranks
        if wait.local and wait.waited_s >= MIN_STRAGGLER_WAIT_S and rank in ranks
    }


def describe_stragglers(rows: Sequence[Straggler]) -> str:
    """Describe the stragglers in one sentence, or return an empty string if no rank stands out.

    For example: ``The other ranks waited for rank 1 on b during 71 % of the time.``
    """
    ordered = sorted(rows, key=lambda row: (-row.share, row.rank))
    stragglers = [row for row in ordered if row.share >= ordered[len(ordered) // 2].share + STRAGGLER_MARGIN]
    if not stragglers:
        return ""
    named = [
        f"rank {row.rank} on {row.machine} during {100 * row.share:.0f} % of the time" for row in stragglers
    ]
    return f"The other ranks waited for {list_some(named, MAX_NAMED_STRAGGLERS)}."
