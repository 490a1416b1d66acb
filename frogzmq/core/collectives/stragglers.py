"""Who is waited for: how long the ranks of a group kept each other waiting, as one machine sees it.

An operation waits for a rank from the moment at which half of the other ranks have given their parts until
that rank's own is there. Of a *step* only the longest such wait counts. A training loop repeats itself, so a
step is taken to end where an operation comes again (the same kind, type and shape). Most operations of a
step run beside the computing, as DDP's buckets do: a rank that is a little late for the first is late for
them all, and the sum of that would be several times what the others lost.

So a rank's waits never overlap, and can be compared with the time that passed. The first operation is left
out: ranks begin at different times. What a local rank gives is there when it was handed over; what comes from
another machine when all of it that is due here has arrived, so its line counts as well. A rank's own machine
has the better word: there the lines of others can only make its wait look shorter.
"""

from __future__ import annotations

from itertools import groupby
from typing import NamedTuple

from frogzmq.core.collectives.op import Op
from frogzmq.core.plan import EVERYONE_WAITS

TOGETHER = 32  # So many small operations are looked at in one go, which costs a fraction.
STEP_OPS = 256  # Where nothing comes again, a step ends after so many operations.


class Waited(NamedTuple):
    """Each of ``ranks``, on machine ``host`` (an index into the group's hosts), was waited for so long."""

    ranks: list[int]
    host: int
    seconds: float


class Stragglers:
    """The account of one group: a few numbers for each rank."""

    __slots__ = ("_ended", "_late", "_longest", "_step", "_sum", "_turned", "began")

    def __init__(self) -> None:
        self.began: float | None = None  # When the first operation was complete.
        self._ended = self._turned = 0.0  # When the last operation, and the last step, was complete.
        self._late: list[Op] = []  # Operations that were not looked at yet.
        self._step: set[int] = set()  # Plans of this step's operations, by id, as they may be large.
        self._longest: dict[int, float] = {}  # By rank, the longest wait of this step.
        self._sum: dict[int, float] = {}  # The same of all steps before.

    def completed(self, op: Op, now: float) -> None:
        if self.began is None:
            self.began = now
        self._late.append(op)
        # Else ranks may still call it, which would change who was waited for.
        final = op.local.plan.descriptor.kind in EVERYONE_WAITS
        if len(self._late) >= TOGETHER or len(op.piece_done) > 1 or not final:
            self._catch_up()

    def _catch_up(self) -> None:
        late, self._late = self._late, []
        for op in late:
            self._look(op)

    def _look(self, op: Op) -> None:
        step = self._step
        key = id(op.local)
        if not step:
            self._ended = op.done_at  # the first one
        if key in step or not step or len(step) >= STEP_OPS:
            self._turn()
        step.add(key)
        self._ended = op.done_at
        since = max(op.opened_at + _half(op), self._turned)
        longest = self._longest
        for ranks, _, at in op.observed:
            waited = op.opened_at + at - since
            if waited > 1e-6:  # less is what rounding leaves
                for rank in ranks:
                    if waited > longest.get(rank, 0.0):
                        longest[rank] = waited

    def _turn(self) -> None:
        self._turned = self._ended
        for rank, seconds in self._longest.items():
            self._sum[rank] = self._sum.get(rank, 0.0) + seconds
        self._longest.clear()
        self._step.clear()

    @property
    def seconds(self) -> float:
        """From the end of the first operation to that of the last one."""
        self._catch_up()
        return self._ended - self.began if self.began is not None else 0.0

    def most(self, host_of: dict[int, int]) -> list[Waited]:
        """Who was waited for, longest first; ``host_of``: the machine of every rank."""
        self._catch_up()
        total = {rank: self._sum.get(rank, 0.0) + self._longest.get(rank, 0.0) for rank in host_of}
        rows = sorted((-seconds, host_of[rank], rank) for rank, seconds in total.items() if seconds > 0.0)
        # Ranks of another machine that arrive as one contribution were waited for alike.
        return [
            Waited([rank for _, _, rank in alike], host, -minus)
            for (minus, host), alike in groupby(rows, key=lambda row: row[:2])
        ]


def _half(op: Op) -> float:
    """When half of the other ranks had given what they give, or had called where they give nothing."""
    times = [at for ranks, _, at in op.observed for _ in ranks]
    times += [at for rank, at in op.posted.items() if rank not in op.local.part_of]
    times.sort()
    return times[max(len(times) // 2 - 1, 0)] if times else 0.0
