"""Selects the samples that a member loads: its share of a step, or a placeholder that does not count."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise

from frogzmq.errors import ConfigError
from frogzmq.team import schedule
from frogzmq.team.data.base import Source
from frogzmq.team.data.screening import Batch, ScreenedLoader
from frogzmq.team.gradients.view import ViewSteps
from frogzmq.team.schedule import Spans
from frogzmq.team.state.content import Content
from frogzmq.wire.team import UNBOUNDED_END, Position


class SampleSelector:
    """Selects this member's samples. ``min_size`` is the smallest batch size that the model accepts."""

    def __init__(self, source: Source, loader: ScreenedLoader, batch_size: int, min_size: int) -> None:
        self._source = source
        self._loader = loader
        self._batch_size = batch_size
        self._min_size = min_size

    def epoch_size(self, position: Position) -> int:
        """Return the epoch's number of samples, counting only as far as the next step needs."""
        return self._loader.epoch_size(position, position.pool[-1][0] + self._batch_size + self._min_size)

    def pool(self, position: Position) -> Spans:
        """Return the samples that the next step can use."""
        pool = schedule.without(position.pool, [(self.epoch_size(position), UNBOUNDED_END)])
        if not pool:
            raise ConfigError(
                f"The dataset has no sample at position {position.pool[0][0]} in epoch {position.epoch}. It "
                "must not be empty, and it must yield the same samples on every machine."
            )
        return pool

    def for_step(self, position: Position, share: Spans) -> tuple[Spans, Spans]:
        """Return the samples that this member is responsible for in a step, and those that it loads."""
        loaded = self._loader.usable(position.epoch, share) or self._placeholder(position, [])
        return share or loaded, loaded

    def for_replay(self, position: Position, result: Content, attempt: int) -> Spans:
        """Return a placeholder of samples that counted in the step. Each attempt uses other samples."""
        self.pool(position)  # a stream must be read this far
        by_member: list[Spans] = list(result.value["counted"].values())
        counted = schedule.union(span for spans in by_member for span in spans)
        if not counted:
            return self._placeholder(position, result.value["skipped"])
        if attempt == 0:
            return schedule.first(counted, self._min_size)
        if attempt == 1:
            return schedule.without(
                counted, schedule.first(counted, schedule.count(counted) - self._min_size)
            )
        return max(by_member, key=schedule.count)  # the loop may be skipping small batches

    def _placeholder(self, position: Position, avoided: Spans) -> Spans:
        earlier = schedule.without([(0, self._source.length)], position.pool)
        pool = self.pool(position)
        for candidates in (schedule.without(pool, avoided), earlier, pool):
            remaining = candidates
            while remaining:
                tried = schedule.first(remaining, self._min_size)
                if usable := self._loader.usable(position.epoch, tried):
                    return usable
                remaining = schedule.without(remaining, tried)
        raise ConfigError("No sample of the dataset can be loaded. Check the errors above.")

    def forecast_replays(self, results: Sequence[Content]) -> Iterator[Batch]:
        """Yield the placeholders for all results but the first."""
        for previous, result in pairwise(results):
            if result.position.step > previous.position.step and result.value["updates"]:
                yield previous.position.epoch, self.for_replay(previous.position, result, 0)

    def forecast_steps(
        self,
        position: Position,
        steps: ViewSteps,
        assigned: list[Spans],
        is_complete: Callable[[Position], bool],
    ) -> Iterator[Batch]:
        """Yield this member's batches after the step with ``assigned``, if the team stays as it is."""
        while True:
            position = schedule.advance(position, steps.view.id, assigned, self.epoch_size(position))
            if is_complete(position):
                return
            assigned = steps.planner.forecast(self.pool(position))
            yield position.epoch, self.for_step(position, assigned[steps.view.rank])[1]
