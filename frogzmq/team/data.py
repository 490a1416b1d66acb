"""From places in an epoch's order to a batch, for datasets with indices and for streams."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from functools import lru_cache
from itertools import chain, islice
from typing import Any, TypeAlias

import numpy as np
import numpy.typing as npt
from torch.utils.data import DataLoader, IterableDataset, default_collate

from frogzmq.errors import ConfigError
from frogzmq.team.schedule import Spans
from frogzmq.wire.team import Position

Batch: TypeAlias = tuple[int, Spans]  # a batch: its epoch, and its places there
OURS = ("batch_size", "batch_sampler", "sampler", "drop_last", "in_order")


def source_of(
    dataset: Any, seed: int, shuffle: bool, options: dict[str, Any]
) -> IndexedSource | StreamSource:
    """``options`` are a DataLoader's. ``ConfigError`` where something cannot be shared out."""
    if isinstance(dataset, DataLoader):
        raise ConfigError(
            "batches() takes a dataset, not a DataLoader. Pass the dataset and the loader's options, as in "
            "batches(dataset, 256, num_workers=2)."
        )
    for name in options.keys() & OURS:
        raise ConfigError(
            f"batches() does not accept {name}, because the team does the batching. Use global_batch_size, "
            "shuffle and seed instead."
        )
    indexed = hasattr(dataset, "__getitem__") and hasattr(dataset, "__len__")
    if indexed and not isinstance(dataset, IterableDataset):
        return IndexedSource(dataset, seed if shuffle else None, options)
    if isinstance(dataset, Iterator) or not hasattr(dataset, "__iter__"):
        raise ConfigError(
            f"batches() needs a dataset that can be read more than once, but got a {type(dataset).__name__}. "
            "Pass a dataset with __getitem__ and __len__, or an IterableDataset."
        )
    for name in options.keys() - {"collate_fn"}:
        raise ConfigError(
            f"batches() accepts {name} only for a dataset with __getitem__ and __len__. With an iterable "
            "dataset, every member reads the whole stream in its own process, in the same order, and keeps "
            "its part."
        )
    return StreamSource(dataset, options.get("collate_fn") or default_collate)


def _places(spans: Spans) -> list[int]:
    return [place for span in spans for place in range(*span)]


@lru_cache(maxsize=2)
def _permutation(samples: int, seed: int, epoch: int) -> npt.NDArray[Any]:
    # Of numpy's and torch's generators, only this one promises the same numbers in every release.
    return np.random.RandomState([seed % (1 << 32), epoch]).permutation(samples)


class IndexedSource:
    """A map-style dataset. Workers load what comes next if the team stays as it is; else that is dropped."""

    def __init__(self, dataset: Any, seed: int | None, options: dict[str, Any]) -> None:
        self.length: int = len(dataset)
        self.about = f"{self.length} samples " + ("in order" if seed is None else f"with seed {seed}")
        self._seed = seed
        self._loader = DataLoader(dataset, batch_sampler=self._sample(), **options)
        self._batches: Iterator[Any] | None = None
        self._forecast: Iterator[Batch] = iter(())
        self._ordered: deque[Batch] = deque()

    def samples(self, position: Position, upto: int) -> int:
        """How many the epoch has, counted no further than ``upto``."""
        return min(self.length, upto)

    def indices(self, epoch: int, spans: Spans) -> list[int]:
        places = _places(spans)
        return places if self._seed is None else _permutation(self.length, self._seed, epoch)[places].tolist()

    def load(self, order: Batch, later: Iterator[Batch]) -> Any:
        """``later``: what is likely to be asked for after this, without end."""
        if order not in self._ordered:
            self._forecast = chain([order], later)
        if self._batches is None:
            self._batches = iter(self._loader)
        return next(batch for batch in self._batches if self._ordered.popleft() == order)

    def _sample(self) -> Iterator[list[int]]:
        while True:
            self._ordered.append(next(self._forecast))
            yield self.indices(*self._ordered[-1])

    def close(self) -> None:
        self._batches = None  # ends the workers


class StreamSource:
    """An iterable dataset. Samples are kept from the first that has not counted yet."""

    length = 0  # not known
    about = "a stream"

    def __init__(self, dataset: Any, collate: Callable[[list[Any]], Any]) -> None:
        self._dataset = dataset
        self._collate = collate
        self._stream: Iterator[Any] = iter(())
        self._kept: dict[int, Any] = {}
        self._epoch = -1
        self._first = 0
        self._read = 0

    def samples(self, position: Position, upto: int) -> int:
        """How many the epoch has, read no further than ``upto``."""
        first = position.pool[0][0]
        if position.epoch != self._epoch or first < self._first:
            if hasattr(self._dataset, "set_epoch"):
                self._dataset.set_epoch(position.epoch)
            self._stream = iter(self._dataset)
            self._kept = {}
            self._epoch = position.epoch
            self._read = 0
        self._first = first
        self._kept = {place: sample for place, sample in self._kept.items() if place >= first}
        for sample in islice(self._stream, max(0, upto - self._read)):
            if self._read >= first:
                self._kept[self._read] = sample
            self._read += 1
        return min(self._read, upto)

    def indices(self, epoch: int, spans: Spans) -> list[int]:
        return _places(spans)

    def load(self, order: Batch, later: Iterator[Batch]) -> Any:
        return self._collate([self._kept[place] for place in _places(order[1])])

    def close(self) -> None:
        self._stream = iter(())
        self._kept = {}
