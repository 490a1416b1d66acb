"""Divides the steps of one view among its members.

All members of a view create a planner and give it the same inputs, so they get the same plans.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from frogzmq.team import schedule
from frogzmq.team.protocol.events import View
from frogzmq.team.schedule import Pace, Paces, Spans

# An idle member gets work now and then, so that its speed is measured again. Together, these steps may delay
# the team by this fraction of its time.
REMEASURE_TIME_FRACTION = 0.02
REMEASURE_MIN_STEPS = 10  # between two such steps of a member, because they discard prefetched batches
FIRST_MEASUREMENTS = 2  # a new member gets work in this many steps, because its first one is slow


class Planner(Protocol):
    """Assigns the samples of each step to the ranks of a view."""

    def assign(self, epoch: int, pool: Spans) -> list[Spans]:
        """Return each member's samples for the next step."""

    def forecast(self, epoch: int, pool: Spans) -> list[Spans]:
        """Return each member's samples for a later step, assuming that the speeds stay the same."""

    def complete_step(self, measured_speeds: Paces, pinned: Sequence[Spans] = ()) -> None:
        """End a step. A rank that has ``pinned`` samples gets exactly those in the next one."""


class SharePlanner(Planner):
    """Gives every member a run of consecutive samples, so that all finish as early as possible."""

    def __init__(self, view: View, batch_size: int, min_share: int) -> None:
        self._speeds: Paces = [Pace(member.beat.performance.speed) for member in view.members]
        self._held = [member.status.held for member in view.members]
        self._batch_size = batch_size
        self._min_share = min_share

    def assign(self, epoch: int, pool: Spans) -> list[Spans]:
        return schedule.assign(pool, self._batch_size, self._speeds, self._min_share, self._held)

    def forecast(self, epoch: int, pool: Spans) -> list[Spans]:
        return schedule.assign(pool, self._batch_size, self._speeds, self._min_share)

    def complete_step(self, measured_speeds: Paces, pinned: Sequence[Spans] = ()) -> None:
        self._speeds = schedule.rebalance(self._batch_size, self._speeds, measured_speeds, self._min_share)
        self._held = list(pinned)


class Pieces(Protocol):
    """Cuts steps into pieces, each of which goes to one member."""

    def next_pieces(self, epoch: int, pool: Spans) -> list[Spans]:
        """Return the pieces of the next step."""

    def typical_sizes(self) -> list[int]:
        """Return the number of samples in each piece of a typical step."""

    def cost(self, epoch: int, spans: Spans) -> float:
        """Return the work of computing these samples. An average sample costs 1."""


class PiecePlanner(Planner):
    """Gives each piece of a step to the member that would finish it first. Slow members may get none."""

    def __init__(self, view: View, pieces: Pieces, first_measurements: int = FIRST_MEASUREMENTS) -> None:
        self._pieces = pieces
        # Fixed costs count all pieces as this large, because a smaller whole micro-batch has the same one.
        self._size = pieces.typical_sizes()[0]
        self._speeds: Paces = [Pace(member.beat.performance.speed) for member in view.members]
        self._measured: Paces = self._speeds  # the plans follow these only if that helps
        self._held = [member.status.held for member in view.members]
        self._statuses = [member.status for member in view.members]
        self._ranks = range(len(view.members))
        self._missing_measurements = [0 if pace.speed else first_measurements for pace in self._speeds]
        self._idle_steps = [0] * len(self._ranks)
        self._idle_s = [0.0] * len(self._ranks)
        self._costs: list[float] = []  # of the current step's pieces
        self._assigned: list[Spans] = []

    def assign(self, epoch: int, pool: Spans) -> list[Spans]:
        pieces = self._pieces.next_pieces(epoch, pool)
        self._costs = [self._pieces.cost(epoch, piece) for piece in pieces]
        owners = schedule.distribute(self._costs, self._size, self._speeds)
        if ranks := self._ranks_to_measure(owners):
            owners = schedule.distribute(self._costs, self._size, self._speeds, ranks)
        is_resumed = any(self._held)
        self._assigned = self._resume(pool, pieces, owners) if is_resumed else self._by_rank(pieces, owners)
        return self._assigned

    def forecast(self, epoch: int, pool: Spans) -> list[Spans]:
        pieces = self._pieces.next_pieces(epoch, pool)
        costs = [self._pieces.cost(epoch, piece) for piece in pieces]
        return self._by_rank(pieces, schedule.distribute(costs, self._size, self._speeds))

    def _by_rank(self, pieces: list[Spans], owners: list[int]) -> list[Spans]:
        assigned: list[Spans] = [[] for _ in self._ranks]
        for piece, owner in zip(pieces, owners, strict=True):
            assigned[owner] += piece
        return [schedule.union(spans) for spans in assigned]

    def _resume(self, pool: Spans, pieces: list[Spans], owners: list[int]) -> list[Spans]:
        """Plan an interrupted step. Members keep the samples whose gradients they have, unless those overlap.

        The others get their usual number of pieces. Whatever remains stays in the pool, unless members take
        over from an overdue one.
        """
        assigned: list[Spans] = [[] for _ in self._ranks]
        for rank in sorted(self._ranks, key=lambda rank: -schedule.count(self._held[rank])):
            pieces = [rest for piece in pieces if (rest := schedule.intersection(piece, pool))]
            offered = schedule.union(span for piece in pieces[: owners.count(rank)] for span in piece)
            spans = self._held[rank] or offered
            if not schedule.without(spans, pool):
                assigned[rank] = spans
                pool = schedule.without(pool, spans)
        if any(status.takes_over for status in self._statuses):
            self._take_over(
                [rest for piece in pieces if (rest := schedule.intersection(piece, pool))], assigned
            )
        return assigned

    def _take_over(self, pieces: list[Spans], assigned: list[Spans]) -> None:
        """Add the remaining pieces to ``assigned``, so that the step keeps its full size."""
        # A member whose samples went to another one has a gradient that must not count.
        ranks = [
            rank
            for rank, status in enumerate(self._statuses)
            if not status.held or (status.takes_over and assigned[rank])
        ]
        ranks = [rank for rank in ranks if not self._statuses[rank].overdue] or ranks
        if not ranks:
            return
        costs = [schedule.count(piece) for piece in pieces]
        owners = schedule.distribute(costs, self._size, [self._speeds[rank] for rank in ranks])
        for piece, owner in zip(pieces, owners, strict=True):
            assigned[ranks[owner]] = schedule.union(assigned[ranks[owner]] + piece)

    def _step_time(self, owners: Sequence[int]) -> float:
        """Return how long the current step would take if its pieces had these owners."""
        workload = schedule.Workload(schedule.assumed_paces(self._measured))
        for cost, owner in zip(self._costs, owners, strict=True):
            workload.add(owner, cost, self._size)
        return workload.seconds

    def _ranks_to_measure(self, owners: list[int]) -> list[int]:
        """Return the members that would be idle, but get a piece so that their speeds are measured."""
        idle = sorted(set(self._ranks) - set(owners), key=lambda rank: (-self._idle_steps[rank], rank))
        if not idle:
            return []
        paces = schedule.assumed_paces(self._measured)
        step_s = self._step_time(owners)

        def is_due(rank: int) -> bool:
            delay_s = paces[rank].seconds(min(self._costs), self._size) - step_s
            is_affordable = delay_s * len(idle) <= REMEASURE_TIME_FRACTION * self._idle_s[rank]
            return is_affordable and self._idle_steps[rank] >= REMEASURE_MIN_STEPS

        return [rank for rank in idle if self._missing_measurements[rank] or is_due(rank)]

    def complete_step(self, measured_speeds: Paces, pinned: Sequence[Spans] = ()) -> None:
        self._measured = measured_speeds
        self._held = list(pinned)
        planned_s = self._step_time(schedule.distribute(self._costs, self._size, self._speeds))
        best_s = self._step_time(schedule.distribute(self._costs, self._size, measured_speeds))
        has_guesses = not all(pace.speed for pace in self._speeds)
        if planned_s > schedule.REBALANCE_GAIN * best_s or has_guesses:
            self._speeds = measured_speeds
        for rank, spans in enumerate(self._assigned):
            self._idle_steps[rank] = 0 if spans else self._idle_steps[rank] + 1
            self._idle_s[rank] = 0.0 if spans else self._idle_s[rank] + best_s
            if spans and self._missing_measurements[rank]:
                self._missing_measurements[rank] -= 1
