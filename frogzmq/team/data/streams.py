"""The source for iterable datasets."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any

from frogzmq.fabric.wire.team import Position
from frogzmq.team.data.base import BatchRequest, Source
from frogzmq.team.data.labels import encode_labels
from frogzmq.team.data.orders import SampleOrder
from frogzmq.team.data.seeding import GeneratorStates, derive_seed, isolated_generators
from frogzmq.team.schedule import positions

# Digests cover the first samples of an epoch, and then one in each interval. Checkpoints store them.
_DIGESTED_FIRST_SAMPLES = 256
_DIGEST_INTERVAL = 17


class StreamSource(Source):
    """An iterable dataset, which every member reads in full and in the same order.

    Samples are buffered from the first one that has not yet contributed to a step. The stream runs with its
    own states of the global generators, because the training loop seeds those differently on each member.
    """

    _order = SampleOrder(0)  # a sample's index is its position
    length = 0
    description = "a stream"
    has_workers = False
    prefetches_across_epochs = False
    is_in_memory = False

    def __init__(self, dataset: Any, seed: int, collate: Callable[[list[Any]], Any]) -> None:
        try:
            self.expected_length = len(dataset)
        except Exception:  # only the progress display needs the length
            self.expected_length = 0
        self._dataset = dataset
        self._script_seed = self._seed = seed
        self._collate = collate
        self._stream: Iterator[Any] = iter(())
        self._generator_states = GeneratorStates.capture()
        self._epoch: int | None = None
        self._buffer: dict[int, Any] = {}
        self._digests: dict[int, int | None] = {}  # before each buffered sample
        self._digest: int | None = None  # of all samples that were read in this epoch
        self._first_needed = 0
        self._samples_read = 0

    def add_to_seed(self, order_seed: int) -> None:
        self._seed = self._script_seed + order_seed
        self._epoch = None

    def epoch_size(self, position: Position, limit: int) -> int:
        first_needed = position.pool[0][0]
        if position.epoch != self._epoch or first_needed < self._first_needed:
            self._start_epoch(position.epoch)
        if first_needed != self._first_needed:
            self._first_needed = first_needed
            self._buffer = {key: sample for key, sample in self._buffer.items() if key >= first_needed}
            self._digests = {key: self._digests[key] for key in self._buffer}
        if self._samples_read < limit:
            self._read_until(limit)
        return min(self._samples_read, limit)

    def _start_epoch(self, epoch: int) -> None:
        with isolated_generators(derive_seed("stream", self._seed, epoch)):
            if hasattr(self._dataset, "set_epoch"):
                self._dataset.set_epoch(epoch)
            self._stream = iter(self._dataset)
            self._generator_states = GeneratorStates.capture()
        self._epoch = epoch
        self._buffer = {}
        self._digests = {}
        self._digest = None
        self._samples_read = 0

    def _read_until(self, limit: int) -> None:
        outer = GeneratorStates.capture()
        try:
            self._generator_states.restore()
            for sample in islice(self._stream, limit - self._samples_read):
                if self._samples_read >= self._first_needed:
                    self._buffer[self._samples_read] = sample
                    self._digests[self._samples_read] = self._digest
                self._add_to_digest(sample)
                self._samples_read += 1
        finally:
            self._generator_states = GeneratorStates.capture()
            outer.restore()

    def _add_to_digest(self, sample: Any) -> None:
        position = self._samples_read
        is_covered = position < _DIGESTED_FIRST_SAMPLES or position % _DIGEST_INTERVAL == 0
        if is_covered and (labels := encode_labels(sample)):
            self._digest = zlib.crc32(labels, self._digest or 0)

    def stream_digest(self, end: int) -> int | None:
        return self._digest if end == self._samples_read else self._digests.get(end)

    def load(self, request: BatchRequest, upcoming: Iterator[BatchRequest]) -> Any:
        return self._collate([self._buffer[position] for position in positions(request.spans)])

    def close(self) -> None:
        self._stream = iter(())
        self._buffer = {}
