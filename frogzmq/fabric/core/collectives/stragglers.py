"""Straggler detection: how long each rank kept its group waiting, as seen from one machine.

An operation waits for a rank from the time that half of the other ranks have contributed until that rank's
own contribution is complete. Only a rank's longest wait in each training *step* is counted. Most operations
in a step overlap with computation, as DDP's buckets do. A rank that is slightly late for the first bucket is
late for every bucket, so the sum of its waits would be several times what the other ranks really lost. A
training loop repeats, so a step is assumed to end when an operation recurs with the same kind, dtype and
shape.

A rank's waits therefore never overlap and can be compared with the elapsed time. The first operation is
excluded, because ranks start at different times.

A local contribution is complete when the rank has written it. A remote one is complete when all chunks needed
here have arrived, so the sender's link counts toward the wait. The measurement on a rank's own machine is the
more reliable one: there, network delays affect only the other ranks, so they can only shorten the wait.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from itertools import groupby
from typing import NamedTuple

from frogzmq.fabric.core.collectives.op import Op
from frogzmq.fabric.core.plan.local import SYNCHRONIZING_KINDS

BATCH_SIZE = 32  # Small operations are processed in batches of this size, which is much cheaper.
MAX_OPS_PER_STEP = 256  # If no operation recurs, a step ends after this many operations.


class StragglerWait(NamedTuple):
    """The group waited `seconds` for each of `ranks`, which run on the machine with index `host`."""

    ranks: list[int]
    host: int
    seconds: float


@dataclass(slots=True, eq=False)
class StragglerTracker:
    """Accumulates the time that one group waited for each rank, using a few numbers per rank."""

    began_at: float | None = None  # When the first operation completed.
    _last_op_at: float = 0.0  # When the latest operation completed.
    _last_step_at: float = 0.0  # When the latest step completed.
    _pending: list[Op] = field(default_factory=list)  # Completed operations that have not been processed yet.
    # The `id()` of each plan in this step, since plans can be large.
    _step_plans: set[int] = field(default_factory=set)
    _step_waits: dict[int, float] = field(default_factory=dict)  # Each rank's longest wait in this step.
    _total_waits: dict[int, float] = field(default_factory=dict)  # Each rank's total over all earlier steps.

    def on_op_completed(self, op: Op, now: float) -> None:
        """Record a completed operation."""
        if self.began_at is None:
            self.began_at = now
        self._pending.append(op)
        # A non-synchronizing operation is processed at once, because a late call could still change its
        # waits.
        is_synchronizing = op.local_plan.plan.descriptor.kind in SYNCHRONIZING_KINDS
        if len(self._pending) >= BATCH_SIZE or len(op.piece_done) > 1 or not is_synchronizing:
            self._process_pending()

    def _process_pending(self) -> None:
        batch = self._pending
        self._pending = []
        for op in batch:
            self._process_op(op)

    def _process_op(self, op: Op) -> None:
        """Add an operation's waits to the current step, after starting a new step if its plan recurred."""
        step = self._step_plans
        key = id(op.local_plan)
        if not step:
            self._last_op_at = op.done_at  # This is the group's first operation.
        if key in step or not step or len(step) >= MAX_OPS_PER_STEP:
            self._end_step()
        step.add(key)
        self._last_op_at = op.done_at
        since = max(op.opened_at + _median_arrival(op), self._last_step_at)
        longest = self._step_waits
        for ranks, _, elapsed_s in op.observed:
            waited = op.opened_at + elapsed_s - since
            if waited > 1e-6:  # Anything smaller is floating-point error.
                for rank in ranks:
                    if waited > longest.get(rank, 0.0):
                        longest[rank] = waited

    def _end_step(self) -> None:
        """Add the current step's longest waits to the totals, and start a new step."""
        self._last_step_at = self._last_op_at
        for rank, seconds in self._step_waits.items():
            self._total_waits[rank] = self._total_waits.get(rank, 0.0) + seconds
        self._step_waits.clear()
        self._step_plans.clear()

    @property
    def elapsed_s(self) -> float:
        """The time from the end of the first operation to the end of the latest one."""
        self._process_pending()
        return self._last_op_at - self.began_at if self.began_at is not None else 0.0

    def longest_waits(self, host_of: dict[int, int]) -> list[StragglerWait]:
        """Return the waits, longest first. `host_of` maps each rank to its host index."""
        self._process_pending()
        total = {rank: self._total_waits.get(rank, 0.0) + self._step_waits.get(rank, 0.0) for rank in host_of}
        rows = sorted((-seconds, host_of[rank], rank) for rank, seconds in total.items() if seconds > 0.0)
        # Remote ranks that arrive as one contribution have identical waits, so they share a row.
        return [
            StragglerWait([rank for _, _, rank in same_wait], host, -negated_seconds)
            for (negated_seconds, host), same_wait in groupby(rows, key=lambda row: row[:2])
        ]


def _median_arrival(op: Op) -> float:
    """Return the time, relative to `op.opened_at`, at which half of the other ranks had contributed.

    For a rank that has no input, the time of its call is used.
    """
    times = [elapsed_s for ranks, _, elapsed_s in op.observed for _ in ranks]
    times += [elapsed_s for rank, elapsed_s in op.posted.items() if rank not in op.local_plan.part_of]
    times.sort()
    return times[max(len(times) // 2 - 1, 0)] if times else 0.0
