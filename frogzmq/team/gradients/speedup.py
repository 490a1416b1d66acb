"""Estimates how much faster a team is than its fastest member would be alone, and what holds it back."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from statistics import median
from typing import NamedTuple

from frogzmq.fabric.wire.team import StepReport
from frogzmq.team.schedule import Paces

WARM_UP_STEPS = 3  # in a new view, members are measured and their shares still change
MIN_STEPS = 5  # after the warm-up, before the speedup is reported
MIN_SECONDS = 2.0
MEDIAN_STEPS = 50  # from which the team's speed is taken
DECAY = 0.99  # the weight of a step relative to the following one
# A member that must compute in every step is named if that makes the steps this much longer.
SLOW_MEMBER_FACTOR = 1.5


class Speedup(NamedTuple):
    """An upper estimate of a team's speed as a multiple of that of its ``fastest`` rank.

    That rank's time alone is assumed to grow with the samples, which overstates it if a share does not fill
    a GPU, or if it shares the CPU. If a member has trained alone before, those steps limit the estimate.

    Attributes:
        bottleneck: The rank that the others wait for most, or None if they wait for the network.
        idle: The ranks that had no work in the latest step.
        network_s: The time that the latest step waited for the network.
    """

    factor: float
    fastest: int
    bottleneck: int | None
    idle: list[int]
    network_s: float

    @property
    def is_slowdown(self) -> bool:
        return round(self.factor, 2) < 1  # as it is printed


class SpeedupMeter:
    """Averages the steps of one view. All members give it the same inputs, so they get the same estimate."""

    def __init__(self, members: int) -> None:
        self._steps = 0
        self._work: Sequence[float] = ()  # of the previous step, to which the reported durations refer
        self._team_s = 0.0
        self._alone_s = 0.0
        self._network_s = 0.0
        self._late_s = [0.0] * members
        self._speeds: deque[float] = deque(maxlen=MEDIAN_STEPS)
        self.estimate: Speedup | None = None

    @property
    def team_speed(self) -> float:
        """The samples per second of recent whole steps, or 0 if that is unknown."""
        return median(self._speeds) if self._speeds else 0.0

    def record(self, work: Sequence[float], reports: Sequence[StepReport]) -> None:
        """Add a step. ``work`` is the cost of each member's samples."""
        previous, self._work = self._work, work
        self._steps += 1
        ranks = range(len(reports))
        fastest = max(ranks, key=lambda rank: reports[rank].speed)
        # An idle member's own time passes while the others compute, so it cannot be added to theirs.
        working = [rank for rank, cost in enumerate(previous) if cost]
        basis = max(working, key=lambda rank: reports[rank].speed, default=fastest)
        own = reports[basis]
        # A view's first step is first reported in its second one. A lone member needs no other warm-up.
        if own.step_s and self._steps > (WARM_UP_STEPS if len(reports) > 1 else 2):
            self._speeds.append(sum(previous) / own.step_s)
        if len(reports) == 1 or self._steps <= WARM_UP_STEPS or not (own.step_s and own.speed):
            return
        last = min(ranks, key=lambda rank: reports[rank].waited_s)  # it has waited only for the network
        others_s = sum(min(previous[rank] / own.speed, own.step_s) for rank in working if rank != basis)
        self._team_s = DECAY * self._team_s + own.step_s
        self._alone_s = DECAY * self._alone_s + own.step_s - own.waited_s - own.overhead_s + others_s
        self._network_s = DECAY * self._network_s + reports[last].waited_s
        self._late_s = [DECAY * seconds for seconds in self._late_s]
        self._late_s[last] += own.waited_s - reports[last].waited_s
        if self.estimate or (self._steps >= WARM_UP_STEPS + MIN_STEPS and self._team_s >= MIN_SECONDS):
            late_s = max(self._late_s)
            bottleneck = self._late_s.index(late_s) if late_s > self._network_s else None
            idle = [rank for rank in ranks if not work[rank]]
            factor = max(self._alone_s, 0.0) / self._team_s
            if lone_speed := max(report.lone_speed for report in reports):
                factor = min(factor, self.team_speed / lone_speed)
            self.estimate = Speedup(factor, fastest, bottleneck, idle, reports[last].waited_s)

    @property
    def is_warm(self) -> bool:
        return self._steps >= WARM_UP_STEPS


def slow_member(
    paces: Paces, batch_size: int, smallest_share: int, step_s: float = 0.0
) -> tuple[int, float] | None:
    """Return a rank whose smallest share makes the steps much longer than without it, and by what factor.

    ``step_s`` is the measured duration of a step, if it is known. The speeds cover only the forward and
    backward passes. If those are a small part of the step, even equal members can differ widely in them.
    """
    if len(paces) == 1 or not all(pace.speed for pace in paces):
        return None
    least_s = [pace.seconds(smallest_share, smallest_share) for pace in paces]
    slowest = least_s.index(max(least_s))
    others_speed = sum(pace.top_speed for rank, pace in enumerate(paces) if rank != slowest)
    rest_s = max(step_s - least_s[slowest], 0.0)
    factor = (least_s[slowest] + rest_s) / (max(batch_size / others_speed, min(least_s)) + rest_s)
    return (slowest, factor) if factor >= SLOW_MEMBER_FACTOR else None
