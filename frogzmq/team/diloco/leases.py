"""Tracks the batches that one member has leased, which no other member trains on.

Batches are numbered consecutively through all epochs. ``Position.pool`` holds those that no member has
reported as trained.
"""

from __future__ import annotations

from frogzmq.fabric.wire.team import UNBOUNDED_END
from frogzmq.team.schedule import Spans, count, first, intersection, union, without


class BatchLeases:
    """One member's batches, which move from ``queued`` to ``current`` to ``trained``.

    Both threads use this object with ``OuterState.lock`` held.

    Attributes:
        total: The number of batches in the training run.
        queued: The leased batches that this member has not started.
        current: The batch that it is training on, if any.
        trained: The batches that it has trained on and that are still in the team's pool.
        stopping: Whether it has stopped taking batches.
    """

    def __init__(self, total: int) -> None:
        self.total = total
        self.queued: Spans = []
        self.current: Spans = []
        self.trained: Spans = []
        self.stopping = False

    def remaining(self, pool: Spans) -> Spans:
        """Return the batches of ``pool`` that are part of the training run."""
        return without(pool, [(self.total, UNBOUNDED_END)])

    def count_finished(self, pool: Spans) -> int:
        """Return how many batches all members have trained on, as far as this member knows."""
        return self.total - count(without(self.remaining(pool), self.trained))

    def start_batch(self) -> int:
        """Make the first queued batch the current one, and return its number."""
        self.current = first(self.queued, 1)
        self.queued = without(self.queued, self.current)
        return self.current[0][0]

    def finish_batch(self) -> None:
        """Mark the current batch as trained."""
        self.trained = union(self.trained + self.current)
        self.current = []

    def renew(self, lease: Spans, pool: Spans) -> None:
        """Adopt the lease and the pool that resulted from an exchange."""
        self.trained = intersection(self.trained, pool)
        self.queued = [] if self.stopping else without(lease, self.trained + self.current)

    def stop(self) -> None:
        """Give up the queued batches, and accept no others."""
        self.stopping = True
        self.queued = []
