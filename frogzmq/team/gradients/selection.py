"""Selects the samples that a member loads: its share of a step, or a placeholder that does not count."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise

from frogzmq.errors import ConfigError
from frogzmq.fabric.wire.team import UNBOUNDED_END, Position
from frogzmq.team import schedule
from frogzmq.team.data.feed import BatchFeed, LocalBatch
from frogzmq.team.data.screening import ScreenedLoader
from frogzmq.team.gradients.view import ViewSteps
from frogzmq.team.schedule import Spans
from frogzmq.team.state.content import Content

EARLIER_BATCHES = 20


class SampleSelector:
    """Selects this member's samples. ``feed`` has the batcher of the current view."""

    def __init__(self, loader: ScreenedLoader, feed: BatchFeed, allows_idle: bool) -> None:
        self._loader = loader
        self._feed = feed
        self._allows_idle = allows_idle

    def epoch_size(self, position: Position) -> int:
        """Return the epoch's number of samples, counting only as far as the next step needs."""
        batcher = self._feed.batcher
        return self._loader.epoch_size(position, position.pool[-1][0] + batcher.batch_size + batcher.min_size)

    def pool(self, position: Position) -> Spans:
        """Return the samples that the next step can use."""
        pool = schedule.without(position.pool, [(self.epoch_size(position), UNBOUNDED_END)])
        if not pool:
            raise ConfigError(
                f"The dataset has no sample at position {position.pool[0][0]} in epoch {position.epoch}. It "
                "must not be empty, and it must yield the same samples on every machine."
            )
        return pool

    def for_step(self, position: Position, assigned: list[Spans], rank: int) -> LocalBatch:
        """Return the samples that this member loads in a step in which it is not idle."""
        spans = self._loader.usable(position.epoch, assigned[rank]) or self._placeholder(position, [])
        return LocalBatch(position.epoch, spans, schedule.union(span for share in assigned for span in share))

    def for_replay(self, position: Position, result: Content, attempt: int) -> LocalBatch:
        """Return a placeholder of samples that counted in the step, if the loop needs one."""
        spans = [] if self._allows_idle else self._replay_placeholder(position, result, attempt)
        return LocalBatch(position.epoch, spans, spans)

    def earlier_batches(self, position: Position) -> Iterator[LocalBatch]:
        """Yield the epoch's first batches, as placeholders for a step that the loop has skipped."""
        batcher = self._feed.batcher
        readable = self.epoch_size(position) if batcher.source.length else 0  # a stream cannot go back
        earlier = schedule.without([(0, readable)], position.pool)
        for spans in schedule.split(
            schedule.first(earlier, EARLIER_BATCHES * batcher.batch_size), batcher.batch_size
        ):
            if usable := self._loader.usable(position.epoch, spans):
                usable = batcher.first_batch(position.epoch, usable) if batcher.is_whole else usable
                yield LocalBatch(position.epoch, usable, usable)

    def _replay_placeholder(self, position: Position, result: Content, attempt: int) -> Spans:
        """Return samples that counted in the step, and other ones for each attempt."""
        self.pool(position)  # a stream must be read this far
        batcher = self._feed.batcher
        by_member: list[Spans] = list(result.value["counted"].values())
        counted = schedule.union(span for spans in by_member for span in spans)
        if not counted:
            return self._placeholder(position, result.value["skipped"])
        if attempt == 0:
            return batcher.first_batch(position.epoch, counted)
        if attempt == 1 and batcher.is_whole:
            return batcher.micro_batches(position.epoch, counted)[-1]
        if attempt == 1:
            earlier = schedule.first(counted, schedule.count(counted) - batcher.min_size)
            return schedule.without(counted, earlier)
        return max(by_member, key=schedule.count)  # the loop may be skipping small batches

    def _placeholder(self, position: Position, avoided: Spans) -> Spans:
        batcher = self._feed.batcher
        readable = self.epoch_size(position) if batcher.source.length else 0  # a stream cannot go back
        earlier = schedule.without([(0, readable)], position.pool)
        pool = self.pool(position)
        for candidates in (schedule.without(pool, avoided), earlier, pool):
            remaining = candidates
            while remaining:
                tried = batcher.first_batch(position.epoch, remaining)
                if usable := self._loader.usable(position.epoch, tried):
                    return usable
                remaining = schedule.without(remaining, tried)
        raise ConfigError("No sample of the dataset can be loaded. Check the errors above.")

    def forecast_replays(self, results: Sequence[Content]) -> Iterator[LocalBatch]:
        """Yield the placeholders for all results but the first."""
        for previous, result in pairwise(results):
            if not self._feed.may_prefetch(previous.position.epoch):
                return
            if result.position.step > previous.position.step and result.value["updates"]:
                yield self.for_replay(previous.position, result, 0)

    def forecast_steps(
        self,
        position: Position,
        steps: ViewSteps,
        assigned: list[Spans],
        is_complete: Callable[[Position], bool],
    ) -> Iterator[LocalBatch]:
        """Yield this member's batches after the step with ``assigned``, if the team stays as it is."""
        while True:
            position = schedule.advance(position, steps.view.id, assigned, self.epoch_size(position))
            if is_complete(position) or not self._feed.may_prefetch(position.epoch):
                return
            assigned = steps.planner.forecast(position.epoch, self.pool(position))
            if self._allows_idle and not assigned[steps.view.rank]:
                return  # an idle member would search the rest of the run for its next batch
            yield self.for_step(position, assigned, steps.view.rank)
