"""Straggler detection: how long each rank kept its group waiting, as seen from one machine.

An operation waits for a rank from the time that half of the other ranks have contributed until that rank's
own contribution is complete. Only the longest wait in each *step* is counted. Most operations in a step
overlap with computation, as DDP's buckets do. A rank that is slightly late for the first one is late for all
of them, so the sum would be several times what the other ranks really lost. A training loop repeats, so a
step is assumed to end when an operation recurs with the same kind, dtype and shape.

A rank's waits therefore never overlap and can be compared with the elapsed time. The first operation is
excluded, because ranks start at different times.

A local contribution is complete when the rank has written it. A remote one is complete when all chunks needed
here have arrived, so the sender's link counts toward the wait. A rank's own machine gives the more reliable
measurement, because there the other machines' links can only make its wait look shorter.
"""

from __future__ import annotations

from itertools import groupby
from typing import NamedTuple

from frogzmq.core.collectives.op import Op
from frogzmq.core.plan import EVERYONE_WAITS

TOGETHER = 32  # Small operations are processed in batches of this size, which is much cheaper.
STEP_OPS = 256  # If no operation recurs, a step ends after this many operations.


class Waited(NamedTuple):
    """The group waited `seconds` for each of `ranks`, which run on the machine with index `host`."""

    ranks: list[int]
    host: int
    seconds: float


class Stragglers:
    """Accumulates the time that one group waited for each rank, using a few numbers per rank."""

    __slots__ = ("_ended", "_late", "_longest", "_step", "_sum", "_turned", "began")

    def __init__(self) -> None:
        self.began: float | None = None  # When the first operation completed.
        self._ended = self._turned = 0.0  # When the latest operation and the latest step completed.
        self._late: list[Op] = []  # Completed operations that have not been processed yet.
        self._step: set[int] = set()  # The `id()` of each plan in this step, since plans can be large.
        self._longest: dict[int, float] = {}  # Each rank's longest wait in the current step.
        self._sum: dict[int, float] = {}  # Each rank's total wait over all earlier steps.

    def completed(self, op: Op, now: float) -> None:
        """Record a completed operation."""
        if self.began is None:
            self.began = now
        self._late.append(op)
        # Other kinds are processed immediately, because late calls could still change their waits.
        is_synchronizing = op.local.plan.descriptor.kind in EVERYONE_WAITS
        if len(self._late) >= TOGETHER or len(op.piece_done) > 1 or not is_synchronizing:
            self._catch_up()

    def _catch_up(self) -> None:
        batch = self._late
        self._late = []
        for op in batch:
            self._look(op)

    def _look(self, op: Op) -> None:
        """Add an operation's waits to the current step, after starting a new step if its plan recurred."""
        step = self._step
        key = id(op.local)
        if not step:
            self._ended = op.done_at  # This is the group's first operation.
        if key in step or not step or len(step) >= STEP_OPS:
            self._turn()
        step.add(key)
        self._ended = op.done_at
        since = max(op.opened_at + _half(op), self._turned)
        longest = self._longest
        for ranks, _, elapsed_s in op.observed:
            waited = op.opened_at + elapsed_s - since
            if waited > 1e-6:  # Anything smaller is floating-point error.
                for rank in ranks:
                    if waited > longest.get(rank, 0.0):
                        longest[rank] = waited

    def _turn(self) -> None:
        """Add the current step's longest waits to the totals, and start a new step."""
        self._turned = self._ended
        for rank, seconds in self._longest.items():
            self._sum[rank] = self._sum.get(rank, 0.0) + seconds
        self._longest.clear()
        self._step.clear()

    @property
    def seconds(self) -> float:
        """The time from the end of the first operation to the end of the latest one."""
        self._catch_up()
        return self._ended - self.began if self.began is not None else 0.0

    def most(self, host_of: dict[int, int]) -> list[Waited]:
        """Return the waits, longest first. `host_of` maps each rank to its host index."""
        self._catch_up()
        total = {rank: self._sum.get(rank, 0.0) + self._longest.get(rank, 0.0) for rank in host_of}
        rows = sorted((-seconds, host_of[rank], rank) for rank, seconds in total.items() if seconds > 0.0)
        # Remote ranks that arrive as one contribution have identical waits, so they share a row.
        return [
            Waited([rank for _, _, rank in same_wait], host, -negated_seconds)
            for (negated_seconds, host), same_wait in groupby(rows, key=lambda row: row[:2])
        ]


def _half(op: Op) -> float:
    """Return the time, relative to `op.opened_at`, at which half of the other ranks had contributed.

    For a rank that has no input, the time of its call is used.
    """
    times = [elapsed_s for ranks, _, elapsed_s in op.observed for _ in ranks]
    times += [elapsed_s for rank, elapsed_s in op.posted.items() if rank not in op.local.part_of]
    times.sort()
    return times[max(len(times) // 2 - 1, 0)] if times else 0.0
