"""Decides which member trains on which samples. These are pure functions, so all members agree."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import NamedTuple, TypeAlias

from blake3 import blake3

from frogzmq.fabric.wire.limits import TEAM_VIEWS
from frogzmq.fabric.wire.team import UNBOUNDED_END, Position, StepReport

Spans: TypeAlias = list[tuple[int, int]]
"""Half-open ``(start, stop)`` ranges of positions in an epoch's sample order, ascending."""

# Shares change only if that speeds up a step by this factor, because a change discards prefetched batches.
REBALANCE_GAIN = 1.03
# An unmeasured member is assumed to have this fraction of the lowest speed. It may be a laptop among GPUs.
UNMEASURED_SPEED_FACTOR = 0.25


class Pace(NamedTuple):
    """Predicts how long a member needs for its part of a step.

    Attributes:
        speed: The cost that it computes per second, or 0 if that is unknown. An average sample costs 1.
        fixed_s: The least time of a micro-batch. A member that streams weights reads them for each one, while
            it computes.
    """

    speed: float
    fixed_s: float = 0.0
    micro_batch_size: int = 1

    def seconds(self, cost: float, samples: int) -> float:
        """Return the time for this many samples, which together have this cost."""
        if not (self.fixed_s and samples):
            return cost / self.speed
        size, sample_s = self.micro_batch_size, cost / samples / self.speed
        earlier = (samples - 1) // size  # the micro-batches before the last one, which are full
        last_s = max((samples - earlier * size) * sample_s, self.fixed_s)
        return earlier * max(size * sample_s, self.fixed_s) + last_s

    @property
    def top_speed(self) -> float:
        """The samples per second with full micro-batches."""
        return min(self.speed, self.micro_batch_size / self.fixed_s) if self.fixed_s else self.speed


Paces: TypeAlias = Sequence[Pace]  # by rank


def name_of(*parts: object) -> str:
    """Derive the ID of a view, a group or a lineage from plain values."""
    return blake3(ascii(parts).encode(), derive_key_context="frogzmq 2026 v1 team").hexdigest(16)


def count(spans: Spans) -> int:
    total = 0
    for start, stop in spans:  # called many times per step, and faster than sum() for so few items
        total += stop - start
    return total


def first(spans: Spans, size: int) -> Spans:
    """Return the first ``size`` positions."""
    taken = []
    for start, stop in spans:
        if size > 0:
            taken.append((start, min(stop, start + size)))
            size -= stop - start
    return taken


def without(spans: Spans, removed: Spans) -> Spans:
    for low, high in removed:
        sides = (
            side for start, stop in spans for side in ((start, min(stop, low)), (max(start, high), stop))
        )
        spans = [(start, stop) for start, stop in sides if start < stop]
    return spans


def intersection(spans: Spans, others: Spans) -> Spans:
    return without(spans, without(spans, others))


def union(spans: Iterable[tuple[int, int]]) -> Spans:
    """Sort ranges, and merge those that touch or overlap."""
    merged: Spans = []
    for start, stop in sorted(spans):
        if merged and start <= merged[-1][1]:
            merged[-1] = merged[-1][0], max(merged[-1][1], stop)
        else:
            merged.append((start, stop))
    return merged


def positions(spans: Spans) -> list[int]:
    return [position for span in spans for position in range(*span)]


def split(spans: Spans, size: int) -> list[Spans]:
    """Split ``spans`` into parts of ``size`` positions. The last part may be smaller."""
    parts = []
    while spans:
        parts.append(first(spans, size))
        spans = without(spans, parts[-1])
    return parts


def reported_paces(reports: Sequence[StepReport]) -> list[Pace]:
    return [
        Pace(pace.speed, pace.fixed_s, pace.micro_batch_size) if (pace := report.pace) else Pace(report.speed)
        for report in reports
    ]


def assumed_paces(paces: Paces) -> list[Pace]:
    """Replace the speeds that are 0, which means unknown, with a cautious guess."""
    guess = UNMEASURED_SPEED_FACTOR * min((pace.top_speed for pace in paces if pace.speed), default=1.0)
    return [pace if pace.speed else Pace(guess) for pace in paces]


class Workload:
    """The work that has been assigned to each member so far.

    Attributes:
        seconds: The time until the last member has finished it.
    """

    def __init__(self, paces: list[Pace]) -> None:
        self._paces = paces
        self._costs = [0.0] * len(paces)
        self.samples = [0] * len(paces)
        self.seconds = 0.0

    def add(self, member: int, cost: float, samples: int) -> None:
        self._costs[member] += cost
        self.samples[member] += samples
        member_s = self._paces[member].seconds(self._costs[member], self.samples[member])
        self.seconds = max(self.seconds, member_s)

    def best_member(self, cost: float, samples: int) -> int:
        """Return the member with which more work would delay the step least.

        With fixed costs, several may have time to spare. Then it is the one that would compute the shortest.
        """
        best, best_end_s, best_compute_s = 0, math.inf, math.inf
        for member, pace in enumerate(self._paces):
            total = self._costs[member] + cost
            compute_s = total / pace.speed
            end_s = pace.seconds(total, self.samples[member] + samples) if pace.fixed_s else compute_s
            if end_s <= best_end_s:
                end_s = max(end_s, self.seconds)
                if end_s < best_end_s or compute_s < best_compute_s:
                    best, best_end_s, best_compute_s = member, end_s, compute_s
        return best


def shares(total: int, speeds: Paces, min_share: int) -> list[int]:
    """Divide ``total`` samples so that the last member finishes as early as possible.

    A speed of 0 means unknown. Every member gets at least ``min_share`` samples. If there are too few samples
    for that, the slowest members get none.
    """
    return list(_shares(total, tuple(speeds), min_share))


@lru_cache(maxsize=16)  # most steps use the speeds of the previous one
def _shares(total: int, speeds: tuple[Pace, ...], min_share: int) -> tuple[int, ...]:
    paces = assumed_paces(speeds)
    least = min_share or 1
    ranks = sorted(
        range(len(paces)), key=lambda rank: (paces[rank].seconds(least, least), -paces[rank].speed)
    )
    workers = {rank: paces[rank] for rank in ranks[: max(1, total // least)]}
    total_speed = 0.0  # sum() rounds differently from Python 3.12 on, and members' versions may differ
    for pace in workers.values():
        total_speed += pace.speed
    # Without fixed costs, most samples can be divided at once, in proportion to the speeds.
    is_linear = not any(pace.fixed_s for pace in workers.values())
    spare = max(0, total - min_share * len(workers)) if is_linear else 0
    workload = Workload(list(workers.values()))
    for worker, pace in enumerate(workers.values()):
        size = max(min(min_share, total), int(spare * pace.speed / total_speed))
        workload.add(worker, size, size)
    for _ in range(total - sum(workload.samples)):
        workload.add(workload.best_member(1, 1), 1, 1)
    sizes = dict(zip(workers, workload.samples, strict=True))
    return tuple(sizes.get(rank, 0) for rank in range(len(paces)))


def rebalance(batch_size: int, current: Paces, measured: Paces, min_share: int) -> Paces:
    """Return the speeds by which to divide the next batches: ``measured`` if that helps, else ``current``."""

    def step_time(speeds: Paces) -> float:
        pairs = zip(shares(batch_size, speeds, min_share), measured, strict=True)
        return max((pace.seconds(share, share) for share, pace in pairs if pace.speed), default=0.0)

    # No division is faster than one in exact proportion to the speeds, whose time is cheap to compute.
    current_time = step_time(current)
    top_speeds = [pace.top_speed for pace in measured]
    if all(top_speeds) and current_time <= REBALANCE_GAIN * batch_size / math.fsum(top_speeds):
        return current
    return measured if current_time > REBALANCE_GAIN * step_time(measured) else current


def step_size(pool: Spans, batch_size: int, min_share: int) -> int:
    """Return the number of samples in the next step. It is lowered if the last step would be too small."""
    size = min(batch_size, count(pool))
    left_over = count(pool) - size
    if 0 < left_over < min_share and size > min_share:
        return count(pool) - min_share
    return size


def distribute(costs: Sequence[float], size: int, speeds: Paces, forced: Sequence[int] = ()) -> list[int]:
    """Return a rank for each piece of work: the one that would finish it first, from the costliest down.

    A piece has ``size`` samples. The ranks in ``forced`` each get one of the cheapest, however slow they are.
    """
    workload = Workload(assumed_paces(speeds))
    owners = [0] * len(costs)
    order = sorted(range(len(costs)), key=lambda piece: -costs[piece])
    for rank in forced[: len(costs)]:
        cheapest = order.pop()
        owners[cheapest] = rank
        workload.add(rank, costs[cheapest], size)
    for piece in order:
        owners[piece] = rank = workload.best_member(costs[piece], size)
        workload.add(rank, costs[piece], size)
    return owners


def assign(
    pool: Spans, batch_size: int, speeds: Paces, min_share: int, held: Sequence[Spans] = ()
) -> list[Spans]:
    """Return each member's samples for the next step. ``pool`` must end where the data ends.

    ``held`` lists the samples whose gradients the members have already computed for an interrupted step. A
    member keeps them unless they overlap another member's. The samples of failed members stay in the pool.
    """
    remaining = step_size(pool, batch_size, min_share)
    sizes = shares(remaining, speeds, min_share)
    ranks = range(len(speeds))
    assigned: list[Spans] = [[] for _ in ranks]
    held = held or list(assigned)
    for rank in sorted(ranks, key=lambda rank: -count(held[rank])):
        spans = held[rank] or first(pool, min(sizes[rank], max(remaining, min_share)))
        if count(spans) <= remaining and not without(spans, pool):
            assigned[rank] = spans
            pool = without(pool, spans)
            remaining -= count(spans)
    return assigned


def made_unequal(assigned: list[Spans], min_share: int, attempt: int) -> list[Spans]:
    """Move a sample between two shares, or all if too few would remain. Each attempt picks other shares."""
    working = [rank for rank, spans in enumerate(assigned) if spans]
    one, other = working[-attempt % len(working)], working[(1 - attempt) % len(working)]
    moved = first(assigned[other], 1) if count(assigned[other]) > min_share else assigned[other]
    changed = {one: union(assigned[one] + moved), other: without(assigned[other], moved)}
    return [changed.get(rank, spans) for rank, spans in enumerate(assigned)]


def advance(position: Position, view: str, assigned: Sequence[Spans], epoch_size: int) -> Position:
    """Return the position after a step in ``view``. ``epoch_size`` may be a lower bound beyond this step."""
    pool = without(position.pool, [span for spans in assigned for span in spans])
    step = position.step + 1
    epoch_ended = pool[0][0] >= epoch_size
    views = [*(row for row in position.views if row[0] != view), (view, step)]
    changes = {
        "step": step,
        "epoch": position.epoch + 1 if epoch_ended else position.epoch,
        "pool": [(0, UNBOUNDED_END)] if epoch_ended else pool,
        "lineage": name_of(position.lineage, view, assigned),
        "origin": position.origin or position.lineage,
        "sealed": False,
        "views": views[-TEAM_VIEWS:],
        "members": len(assigned),
    }
    return position.model_copy(update=changes)


def undone(position: Position, view: str) -> Position:
    """Return the position after a step in ``view`` that does not count."""
    changes = {
        "undone_steps": position.undone_steps + 1,
        "lineage": name_of(position.lineage, view, "undone"),
        "origin": position.origin or position.lineage,
        "sealed": False,
    }
    return position.model_copy(update=changes)


def add_loss(position: Position, epoch: int, loss: float, weight: float) -> Position:
    """Add the mean loss of a step in ``epoch`` to that epoch's. A loss that is not finite does not count."""
    earlier_epoch, total, total_weight = position.epoch_loss or (epoch, 0.0, 0.0)
    if earlier_epoch != epoch:
        total = total_weight = 0.0
    if math.isfinite(total + loss * weight):
        total, total_weight = total + loss * weight, total_weight + weight
    return position.model_copy(update={"epoch_loss": (epoch, total, total_weight)})


def after_evaluation(position: Position, view: str) -> Position:
    """Return the position after a shared evaluation in ``view``."""
    lineage = name_of(position.lineage, view)
    return position.model_copy(update={"evaluations": position.evaluations + 1, "lineage": lineage})


def diverged(position: Position, member_id: str) -> Position:
    """Return the position of a member whose state may be wrong. Any other state of that step beats it."""
    lineage = name_of(position.lineage, member_id)
    return position.model_copy(update={"lineage": lineage, "sealed": False, "members": 0})


def steps_apart(mine: Position, theirs: Position) -> int:
    """Return how many of the steps that led to ``mine`` are not in ``theirs``, judging by recent views."""
    known = dict(theirs.views)
    forgotten = theirs.views[0][1] if len(known) == TEAM_VIEWS else 0
    common = max((min(last, known[view]) for view, last in mine.views if view in known), default=forgotten)
    return max(0, mine.step - common)
