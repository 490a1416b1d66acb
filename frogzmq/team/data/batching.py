"""Cuts steps into pieces for the members, and a member's samples into micro-batches."""

from __future__ import annotations

import zlib
from dataclasses import dataclass, replace
from itertools import chain

import numpy as np
from torch import nn
from torch.nn.modules.batchnorm import _BatchNorm

from frogzmq.fabric.wire.messages.heartbeats import Batching
from frogzmq.fabric.wire.team import UNBOUNDED_END
from frogzmq.team import schedule
from frogzmq.team.data.base import Source
from frogzmq.team.data.orders import Indices
from frogzmq.team.division import BatchSizes, Division
from frogzmq.team.protocol.events import View
from frogzmq.team.protocol.planner import PiecePlanner, Planner, SharePlanner
from frogzmq.team.schedule import Spans

# A larger step is cut into runs of samples or batches, so that each share has few ranges.
MAX_PIECES = 64
MAX_PIECES_PER_MEMBER = 4  # raises that limit in a large team


def has_batch_norm(model: nn.Module) -> bool:
    return any(isinstance(layer, _BatchNorm) for layer in model.modules())


@dataclass(frozen=True, eq=False)
class Batcher:
    """A member's way to form batches. With a batch sampler, the sizes are only typical ones.

    Attributes:
        micro_batch_size: The most samples that this member computes at once.
        min_size: The smallest batch size that the model accepts.
        is_whole: Whether the micro-batches are those of a single process.
        allows_idle: Whether a member may get no samples even if there are enough for all.
        costs: The cost of each sample by dataset index, and ``mean_cost`` is their mean.
        members: The number of members that divide each step.
        whole_size: The size of the micro-batches that stay whole because the loss is unknown, or 0.
    """

    source: Source
    batch_size: int
    micro_batch_size: int
    min_size: int = 1
    is_whole: bool = False
    allows_idle: bool = False
    costs: Indices | None = None
    mean_cost: float = 1.0
    members: int = 1
    whole_size: int = 0

    @classmethod
    def create(cls, source: Source, sizes: BatchSizes, division: Division, model: nn.Module) -> Batcher:
        """Return the batcher for the arguments of ``Team.batches``, which have been checked."""
        ends = source.batch_ends(0)
        if ends is None:
            batch_size = sizes.global_batch_size or 0
            micro_batch_size = sizes.micro_batch_size or batch_size
        else:
            micro_batch_size = source.length // len(ends)
            batch_size = micro_batch_size * (sizes.accumulation_steps or 1)
        costs = division.costs
        return cls(
            source,
            batch_size,
            micro_batch_size,
            min_size=min(batch_size, 2 if has_batch_norm(model) else 1),
            is_whole=division.whole,
            allows_idle=division.allows_idle,
            costs=costs,
            mean_cost=1.0 if costs is None else int(costs.sum()) / len(costs),
        )

    def describe(self) -> Batching:
        """Return what the other members must know."""
        digest = 0 if self.costs is None else zlib.crc32(self.costs.astype("<i8").tobytes())
        return Batching(self.allows_idle, digest, min(self.micro_batch_size, self.batch_size))

    def for_view(self, view: View, whole_size: int) -> Batcher:
        """Return a batcher with the features that all members of ``view`` agree on."""
        parts = [member.beat.batching for member in view.members]
        smallest = min(part.micro_batch_size for part in parts)
        if whole_size and (smallest < whole_size or smallest == self.batch_size):  # or no loop accumulates
            whole_size = smallest
        return replace(
            self,
            allows_idle=all(part.allows_idle for part in parts),
            costs=self.costs if len({part.costs for part in parts}) == 1 else None,
            members=len(parts),
            whole_size=whole_size,
        )

    def planner(self, view: View) -> Planner:
        if self.whole_size:  # Placeholders provide the first measurements without delaying a step.
            return PiecePlanner(view, self, first_measurements=0)
        if self.is_whole or self.allows_idle:
            return PiecePlanner(view, self)
        return SharePlanner(view, self.batch_size, self.min_size)

    @property
    def steps_per_epoch(self) -> int:
        """The number of steps in the first epoch without failures, or 0 if that is unknown."""
        ends = self.source.batch_ends(0)
        samples = self.source.expected_length if ends is None else len(ends) * self.micro_batch_size
        return -(-samples // self.batch_size)

    @property
    def smallest_share(self) -> int:
        return self.micro_batch_size if self.is_whole else self.min_size

    # ----------------------------------------------------------------------------------------- pieces
    def next_pieces(self, epoch: int, pool: Spans) -> list[Spans]:
        if not self.is_whole:
            step = schedule.first(pool, schedule.step_size(pool, self.batch_size, self.min_size))
            return schedule.split(step, self._piece_size)
        batches = self._whole_batches(epoch, pool, self.batch_size // self.micro_batch_size)
        run = self._piece_size // self.micro_batch_size
        return [schedule.union(chain(*batches[start : start + run])) for start in range(0, len(batches), run)]

    @property
    def _piece_size(self) -> int:
        pieces = 1 if self.members == 1 else max(MAX_PIECES, MAX_PIECES_PER_MEMBER * self.members)
        if size := self.micro_batch_size if self.is_whole else self.whole_size:
            return size * -(-self.batch_size // (size * pieces))
        return max(self.min_size, -(-self.batch_size // pieces))

    def typical_sizes(self) -> list[int]:
        return [schedule.count(piece) for piece in schedule.split([(0, self.batch_size)], self._piece_size)]

    def cost(self, epoch: int, spans: Spans) -> float:
        if self.costs is None:
            return schedule.count(spans)
        return int(self.costs[self.source.indices(epoch, spans)].sum()) / self.mean_cost

    # ---------------------------------------------------------------------------------- micro-batches
    def micro_batches(self, epoch: int, spans: Spans, max_size: int = 0) -> list[Spans]:
        """Cut a member's samples into micro-batches. Unless they are whole, ``max_size`` sets their size.

        With several members, the largest comes last, because only its backward pass overlaps the exchange.
        """
        size = self.whole_size or max_size or self.micro_batch_size
        if self.is_whole:
            return self._whole_batches(epoch, spans)
        if self.members == 1 or self.whole_size:  # these are the batches of a single process
            return schedule.split(spans, size)
        if self.costs is None:
            remainder = schedule.first(spans, schedule.count(spans) % size)
            return schedule.split(remainder, size) + schedule.split(schedule.without(spans, remainder), size)
        # Samples of similar length share a micro-batch, so that it needs little padding.
        by_cost = np.argsort(-self.costs[self.source.indices(epoch, spans)], kind="stable")
        positions = np.array(schedule.positions(spans))[by_cost].tolist()
        groups = (positions[start : start + size] for start in reversed(range(0, len(positions), size)))
        return [schedule.union((position, position + 1) for position in group) for group in groups]

    def first_batch(self, epoch: int, spans: Spans) -> Spans:
        """Return the fewest samples from the start of ``spans`` that the loop can compute."""
        if self.is_whole and spans:
            return self._whole_batches(epoch, spans, 1)[0]
        return schedule.first(spans, self.min_size)

    def _whole_batches(self, epoch: int, spans: Spans, limit: int | None = None) -> list[Spans]:
        """Cut ``spans`` where a single process's micro-batches end."""
        ends = self.source.batch_ends(epoch)
        size = self.micro_batch_size
        batches: list[Spans] = []
        while spans and len(batches) != limit:
            start = spans[0][0]
            end = (start // size + 1) * size if ends is None else int(ends[ends.searchsorted(start, "right")])
            batches.append(schedule.without(spans, [(end, UNBOUNDED_END)]))
            spans = schedule.without(spans, [(0, end)])
        return batches

    def start_of(self, epoch: int, micro_batch: int) -> int:
        """Return the position at which a single process's micro-batch with this number begins."""
        ends = self.source.batch_ends(epoch)
        if ends is None or not micro_batch:
            return micro_batch * self.micro_batch_size
        return int(ends[min(micro_batch, len(ends)) - 1])

    def padded(self, spans: Spans) -> Spans:
        """Repeat a single sample, which a failure can leave, if batch normalization would reject it."""
        return spans if schedule.count(spans) >= self.min_size else spans * self.min_size
