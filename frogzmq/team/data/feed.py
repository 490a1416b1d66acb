"""Loads the micro-batches of a member's current step, and forecasts the following ones."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import chain
from typing import Any, NamedTuple

from frogzmq.team import schedule
from frogzmq.team.data.batching import Batcher
from frogzmq.team.data.screening import Batch, ScreenedLoader
from frogzmq.team.schedule import Spans


class LocalBatch(NamedTuple):
    """A member's samples in one step. ``step`` has those of all members, or with DiLoCo only its own."""

    epoch: int
    spans: Spans
    step: Spans


class BatchFeed:
    """Supplies a member's micro-batches, one step at a time.

    ``seed`` seeds the global generators from the run's seed and its arguments.

    Attributes:
        batcher: Forms the micro-batches. The loop replaces it when the membership changes.
        parts: The samples of each of this member's micro-batches in the current step.
        max_size: The most samples in a micro-batch, unless micro-batches are whole.
    """

    def __init__(self, loader: ScreenedLoader, batcher: Batcher, seed: Callable[..., None]) -> None:
        self._loader = loader
        self._seed = seed
        self._current = LocalBatch(0, [], [])
        self._forecast: Iterator[Batch] = iter(())
        self._loaded: dict[int, Any] = {}  # ahead of their turn, by their index in ``parts``
        self._loads_steps = False  # ``load_step`` has been called, and so will be in later steps
        self.batcher = batcher
        self.parts: list[Spans] = []
        self.max_size = batcher.micro_batch_size

    def start(self, batch: LocalBatch, upcoming: Iterator[LocalBatch]) -> None:
        """Begin a step. ``upcoming`` forecasts the following ones."""
        self._current = batch
        self._loaded = {}
        self.parts = self.batcher.micro_batches(batch.epoch, batch.spans, self.max_size)
        self._forecast = (load for later in upcoming for load in self._loads(later))

    def may_prefetch(self, epoch: int) -> bool:
        """Return whether a forecast may include ``epoch``. Even planning its batches can draw its order."""
        return epoch <= self._current.epoch or self.batcher.source.prefetches_across_epochs

    def add_parts(self, spans: Spans) -> None:
        """Append micro-batches with these samples to the current step."""
        self.parts += self.batcher.micro_batches(self._current.epoch, spans, self.max_size)

    def shrink(self, max_size: int) -> None:
        """Cut the current step, and all later ones, into micro-batches of at most this size."""
        self.max_size = max_size
        spans = schedule.union(chain(*self.parts))
        self.parts.clear()
        self.add_parts(spans)

    def halve(self, index: int) -> None:
        """Cut a micro-batch of the current step in two, if the model accepts the halves."""
        size = schedule.count(self.parts[index])
        if size >= 2 * self.batcher.min_size:
            self.parts[index : index + 1] = schedule.split(self.parts[index], (size + 1) // 2)

    def drop_parts(self, start: int) -> Spans:
        """Remove the micro-batches from the index ``start`` on, and return the samples that remain."""
        del self.parts[start:]
        return schedule.union(chain(*self.parts))

    def _loads(self, batch: LocalBatch) -> list[Batch]:
        """Return the loader's batches for a step, in the order of loading."""
        parts = self.batcher.micro_batches(batch.epoch, batch.spans, self.max_size)
        if self._loads_steps and parts:
            parts += self._parts_of_others(batch)
        return [(batch.epoch, self.batcher.padded(part)) for part in parts]

    def _parts_of_others(self, batch: LocalBatch) -> list[Spans]:
        spans = self._loader.usable(batch.epoch, schedule.without(batch.step, batch.spans))
        return self.batcher.micro_batches(batch.epoch, spans)

    @property
    def total(self) -> int:
        """The number of whole micro-batches in the current step, across all members."""
        return len(self.batcher.micro_batches(self._current.epoch, self._current.step))

    def load(self, index: int) -> Any:
        """Return one of this member's micro-batches, which is computed next."""
        batch = self._loaded.pop(index) if index in self._loaded else self._load(self.parts, index)
        self._seed_by_position("compute", self.parts[index])
        return batch

    def load_step(self, first: Any) -> dict[int, Any]:
        """Return the whole micro-batches of all members in order, by the position of their first samples.

        ``first`` is this member's first one, which has been loaded but not computed.
        """
        self._loads_steps = True
        parts = self.parts + self._parts_of_others(self._current)
        batches = {0: first}
        for index in range(1, len(self.parts)):
            batches[index] = self._loaded[index] = self._load(parts, index)
        for index in range(len(self.parts), len(parts)):
            with suppress(Exception):  # a bad sample must cost only the member that trains on it
                batches[index] = self._load(parts, index)
        self._seed_by_position("compute", parts[0])
        return {parts[index][0][0]: batches[index] for index in sorted(batches, key=parts.__getitem__)}

    def _load(self, parts: list[Spans], index: int) -> Any:
        def rest() -> Iterator[Batch]:
            yield from self._loads(current)[index + 1 :]

        current = self._current
        self._seed_by_position("load", parts[index])
        batch = current.epoch, self.batcher.padded(parts[index])
        return self._loader.load(batch, chain(rest(), self._forecast))

    def _seed_by_position(self, purpose: str, part: Spans) -> None:
        """Give a whole micro-batch the same seed on any member."""
        if self.batcher.is_whole:
            self._seed(purpose, self._current.epoch, part[0][0])
