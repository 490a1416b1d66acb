"""The interface that the training loop uses to read any kind of dataset."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator
from typing import Any, NamedTuple

from frogzmq.fabric.wire.team import Position
from frogzmq.team.data.orders import Indices, SampleOrder
from frogzmq.team.schedule import Spans


class BatchRequest(NamedTuple):
    """A batch to load."""

    epoch: int
    spans: Spans  # half-open ranges of positions in the epoch's sample order
    seed: int  # seeds the global generators of the DataLoader worker that loads the batch


class SampleProbe(NamedTuple):
    """The fingerprints that members compare when they meet, by name."""

    stable: dict[str, list[float]]  # of samples or fields that are equal under any seed
    augmented: dict[str, list[float]]  # of fields that are equal only under the same seed


class Source(ABC):
    """Turns positions in an epoch's sample order into batches."""

    _order: SampleOrder
    length: int  # samples in the first epoch; 0 for a stream
    expected_length: int  # for progress display only: ``length``, or a stream's ``__len__`` if it has one
    description: str  # stored in checkpoints, so its wording must not change
    has_workers: bool
    prefetches_across_epochs: bool  # nothing that the script does between epochs can change a batch
    is_in_memory: bool  # loading runs no user code and no I/O, so it cannot hang or kill the process

    def add_to_seed(self, order_seed: int) -> None:
        """From now on, draw the order from the sum of the script's seed and the run's ``order_seed``."""
        self._order.add_to_seed(order_seed)

    @abstractmethod
    def epoch_size(self, position: Position, limit: int) -> int:
        """Return the number of samples in the epoch of ``position``. A stream is counted up to ``limit``."""

    def batch_ends(self, epoch: int) -> Indices | None:
        """Return the position at which each batch of the user's batch sampler ends, if there is one."""
        return self._order.batch_ends(epoch)

    def indices(self, epoch: int, spans: Spans) -> list[int]:
        """Return the dataset indices at the given positions."""
        return self._order.indices(epoch, spans)

    def order_digest(self, epoch: int) -> int:
        """Return a 32-bit digest of the order that the user's sampler gives, or 0 without a sampler."""
        return self._order.digest(epoch)

    @abstractmethod
    def load(self, request: BatchRequest, upcoming: Iterator[BatchRequest]) -> Any:
        """Return a collated batch.

        ``upcoming`` is a forecast of the following requests, which workers prefetch. It may be empty, finite
        or infinite. Later calls keep reading it for as long as it is correct and not exhausted.
        """

    def in_flight(self) -> list[BatchRequest]:
        """Return the requests that are being loaded, including one whose ``load`` has just raised."""
        return []

    def worker_died(self) -> bool:
        """Return whether a DataLoader worker has crashed. Valid until ``close``."""
        return False

    def is_loadable(self, epoch: int, *positions: int) -> bool:
        """Return whether the samples can be loaded, and collated into one batch."""
        return True

    def probe(self) -> SampleProbe:
        """Return fingerprints of a few samples, or none for a stream."""
        return SampleProbe({}, {})  # reading from a stream can change what it yields later

    def stream_digest(self, end: int) -> int | None:
        """Return a digest of a stream's labels and token ids before a position that the current step needs.

        Return None if there are none, and for a map-style dataset.
        """
        return None

    @abstractmethod
    def close(self) -> None:
        """Stop the workers and release buffered samples. The source cannot be used afterward."""
