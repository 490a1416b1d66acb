"""Gives the samples of a non-finite gradient to another member, to tell a broken GPU from a bad sample."""

from __future__ import annotations

from collections.abc import Sequence

from frogzmq.fabric.wire.team import StepReport
from frogzmq.team import schedule
from frogzmq.team.schedule import Spans


class Retries:
    """The second attempts in one view. It is equal on all members, and each list has an entry for each rank.

    Attributes:
        retried: The samples that stay in the pool after the current step, by the rank that failed on them.
        pinned: Those samples by the rank that computes them next.
        refuted: The ranks on whose samples another one has had a finite gradient in the current step.
    """

    def __init__(self, size: int) -> None:
        self.retried: list[Spans] = [[] for _ in range(size)]
        self.pinned: list[Spans] = [[] for _ in range(size)]
        self.refuted: list[int] = []
        self._suspects: dict[int, int] = {}  # by the rank that has their samples

    def record(self, assigned: Sequence[Spans], reports: Sequence[StepReport]) -> None:
        """Decide what follows from a step. Samples that fail twice, or on all members, are skipped."""
        ranks = range(len(reports))
        computed = [schedule.without(assigned[rank], reports[rank].skipped) for rank in ranks]
        self.refuted = [
            suspect
            for rank, suspect in self._suspects.items()
            if reports[rank].finite and not schedule.without(self.pinned[rank], computed[rank])
        ]
        self.retried = [
            [] if reports[rank].finite else schedule.without(computed[rank], self.pinned[rank])
            for rank in ranks
        ]
        trusted = [
            rank for rank in ranks if reports[rank].finite or (self.pinned[rank] and not self.retried[rank])
        ]
        if not trusted:
            self.retried = [[] for _ in ranks]
        trusted.sort(key=lambda rank: -reports[rank].speed)
        suspects = [rank for rank in ranks if self.retried[rank]]
        self._suspects = dict(zip(trusted, suspects, strict=False))
        self.pinned = [self.retried[self._suspects[rank]] if rank in self._suspects else [] for rank in ranks]
