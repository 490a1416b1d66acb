"""Estimates how much faster a team is than its fastest member would be alone, and what holds it back."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from frogzmq.team.schedule import Speeds, as_paces
from frogzmq.wire.team import StepReport

WARM_UP_STEPS = 3  # in a new view, members are measured and their shares still change
MIN_STEPS = 5
MIN_SECONDS = 2.0
DECAY = 0.99  # the weight of a step relative to the following one
# A member that must compute in every step is named if that makes the steps this much longer.
SLOW_MEMBER_FACTOR = 1.5


class Speedup(NamedTuple):
    """An estimate of a team's speed as a multiple of that of its ``fastest`` rank.

    Attributes:
        bottleneck: The rank that the others wait for most, or None if they wait for the network.
        idle: The ranks that had no work in the latest step.
    """

    factor: float
    fastest: int
    bottleneck: int | None
    idle: list[int]


class SpeedupMeter:
    """Averages the steps of one view. All members give it the same inputs, so they get the same estimate."""

    def __init__(self, members: int) -> None:
        self._steps = 0
        self._work: Sequence[float] = ()  # of the previous step, to which the reported durations refer
        self._team_s = 0.0
        self._alone_s = 0.0
        self._network_s = 0.0
        self._late_s = [0.0] * members
        self.estimate: Speedup | None = None

    def record(self, work: Sequence[float], reports: Sequence[StepReport]) -> None:
        """Add a step. ``work`` is the cost of each member's samples."""
        previous, self._work = self._work, work
        self._steps += 1
        ranks = range(len(reports))
        fastest = max(ranks, key=lambda rank: reports[rank].speed)
        own = reports[fastest]
        if len(reports) == 1 or self._steps <= WARM_UP_STEPS or not (own.step_s and own.speed):
            return
        last = min(ranks, key=lambda rank: reports[rank].waited_s)  # it has waited only for the network
        others_s = sum(previous[rank] for rank in ranks if rank != fastest) / own.speed
        self._team_s = DECAY * self._team_s + own.step_s
        self._alone_s = DECAY * self._alone_s + own.step_s - own.waited_s + others_s
        self._network_s = DECAY * self._network_s + reports[last].waited_s
        self._late_s = [DECAY * seconds for seconds in self._late_s]
        self._late_s[last] += own.waited_s - reports[last].waited_s
        if self.estimate or (self._steps >= WARM_UP_STEPS + MIN_STEPS and self._team_s >= MIN_SECONDS):
            late_s = max(self._late_s)
            bottleneck = self._late_s.index(late_s) if late_s > self._network_s else None
            idle = [rank for rank in ranks if not work[rank]]
            self.estimate = Speedup(max(self._alone_s, 0.0) / self._team_s, fastest, bottleneck, idle)

    @property
    def is_warm(self) -> bool:
        return self._steps >= WARM_UP_STEPS


def slow_member(speeds: Speeds, batch_size: int, smallest_share: int) -> tuple[int, float] | None:
    """Return a rank whose smallest share makes the steps much longer than without it, and by what factor."""
    paces = as_paces(speeds)
    if len(paces) == 1 or not all(pace.speed for pace in paces):
        return None
    least_s = [pace.seconds(smallest_share, smallest_share) for pace in paces]
    slowest = least_s.index(max(least_s))
    others_speed = sum(pace.top_speed for rank, pace in enumerate(paces) if rank != slowest)
    factor = least_s[slowest] / max(batch_size / others_speed, min(least_s))
    return (slowest, factor) if factor >= SLOW_MEMBER_FACTOR else None
