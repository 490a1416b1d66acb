"""The order of a map-style dataset's samples in each epoch: sequential, shuffled or drawn by a sampler."""

from __future__ import annotations

import operator
import random
import zlib
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import lru_cache
from itertools import chain, islice
from typing import Any, NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt
import torch

from frogzmq.errors import ConfigError
from frogzmq.team.data.seeding import derive_seed, isolated_generators
from frogzmq.team.schedule import Spans, positions

Indices: TypeAlias = npt.NDArray[np.int64]

# Prefetching reaches into the next epoch, or many epochs ahead if the dataset is small.
_MIN_CACHED_EPOCHS = 2
_MAX_CACHED_EPOCHS = 256
_CACHED_INDICES = 1 << 21
_MAX_BATCHES_PER_SAMPLE = 100  # in one epoch of a batch sampler


class SampleOrder:
    """The dataset's own order, and the base class of the other orders."""

    def __init__(self, length: int) -> None:
        self.length = length
        self.description = f"{length} samples in order"

    def add_to_seed(self, order_seed: int) -> None:
        """Implement ``Source.add_to_seed``."""

    def indices(self, epoch: int, spans: Spans) -> list[int]:
        """Return the dataset indices at the given positions."""
        return positions(spans)

    def batch(self, epoch: int, spans: Spans) -> list[Any]:
        """Return those indices as a batch sampler yields them, which may be in packed rows."""
        return self.indices(epoch, spans)

    def digest(self, epoch: int) -> int:
        """Return a 32-bit digest of the order, or 0 if the description already determines the order."""
        return 0

    def batch_ends(self, epoch: int) -> Indices | None:
        """Return the position at which each batch ends, or None if the order does not define batches."""
        return None


class ShuffledOrder(SampleOrder):
    """A random permutation that depends only on the seed and the epoch."""

    def __init__(self, length: int, seed: int) -> None:
        super().__init__(length)
        self.description = f"{length} samples with seed {seed}"
        self._script_seed = self._seed = seed
        self._cache: dict[int, Indices] = {}
        self._digests: dict[int, int] = {}
        self._cache_limit = min(_MAX_CACHED_EPOCHS, max(_MIN_CACHED_EPOCHS, _CACHED_INDICES // (length or 1)))

    def add_to_seed(self, order_seed: int) -> None:
        self._seed = self._script_seed + order_seed
        self._cache.clear()
        self._digests.clear()

    def indices(self, epoch: int, spans: Spans) -> list[int]:
        order = self._order(epoch)
        return [index for start, stop in spans for index in order[start:stop].tolist()]

    def _order(self, epoch: int) -> Indices:
        if epoch not in self._cache:
            if len(self._cache) >= self._cache_limit:
                del self._cache[max(self._cache, key=lambda cached: abs(cached - epoch))]
            self._cache[epoch] = self._draw(epoch)
        return self._cache[epoch]

    def _draw(self, epoch: int) -> Indices:
        # RandomState is the only generator in NumPy or torch that promises the same numbers in every release.
        return np.random.RandomState([self._seed % (1 << 32), epoch]).permutation(self.length)


class SamplerOrder(ShuffledOrder):
    """The order that the user's sampler yields when its generators are seeded from the seed and the epoch."""

    def __init__(self, sampler: Any, dataset_length: int, seed: int) -> None:
        super().__init__(_checked_length(sampler), seed)
        self._sampler = sampler
        self._name = type(sampler).__name__
        self._dataset_length = dataset_length
        self.description = f"{self.length} samples from {self._name[:48]} with seed {seed}"
        self._order(0)  # reports an invalid sampler before this member joins the team

    def digest(self, epoch: int) -> int:
        if epoch not in self._digests:
            if len(self._digests) >= _MAX_CACHED_EPOCHS:
                del self._digests[next(iter(self._digests))]
            self._digests[epoch] = _digest(self._order(epoch))
        return self._digests[epoch]

    def _draw(self, epoch: int) -> Indices:
        with _drawing([self._sampler], self._seed, epoch):
            items = islice(self._sampler, self.length + 1)  # the sampler may be infinite
            order = _checked_indices(items, self._name, self._dataset_length)
        if len(order) != self.length:
            actual = "more" if len(order) > self.length else len(order)
            raise ConfigError(
                f"The sampler ({self._name}) has length {self.length}, but yielded {actual} indices in epoch "
                f"{epoch}. It must yield exactly len(sampler) indices in every epoch."
            )
        return order


class BatchSamplerOrder(SampleOrder):
    """The batches that the user's batch sampler yields, one after another. Epochs may differ in length."""

    def __init__(self, batch_sampler: Any, dataset_length: int, seed: int) -> None:
        self._sampler = batch_sampler
        self._name = type(batch_sampler).__name__
        self._dataset_length = dataset_length
        self._script_seed = self._seed = seed
        self._epoch = lru_cache(_MIN_CACHED_EPOCHS + 1)(self._draw)
        super().__init__(len(self._epoch(0).order))
        self.description = f"{dataset_length} samples in batches from {self._name[:48]} with seed {seed}"

    def add_to_seed(self, order_seed: int) -> None:
        self._seed = self._script_seed + order_seed
        self._epoch.cache_clear()

    def indices(self, epoch: int, spans: Spans) -> list[int]:
        order = self._epoch(epoch).order
        return [index for start, stop in spans for index in order[start:stop].tolist()]

    def batch(self, epoch: int, spans: Spans) -> list[Any]:
        batches = self._epoch(epoch)
        if batches.row_ends is None:
            return self.indices(epoch, spans)
        selected = np.array(positions(spans))
        rows = np.searchsorted(batches.row_ends, selected, side="right")
        return [batches.order[selected[rows == row]].tolist() for row in np.unique(rows)]

    def digest(self, epoch: int) -> int:
        return self._epoch(epoch).digest

    def batch_ends(self, epoch: int) -> Indices:
        return self._epoch(epoch).ends

    def _draw(self, epoch: int) -> _Batches:
        samplers = [self._sampler, getattr(self._sampler, "sampler", None)]
        for sampler in samplers:
            _reject_replicas(sampler)
        limit = _MAX_BATCHES_PER_SAMPLE * self._dataset_length  # the sampler may be infinite
        with _drawing(samplers, self._seed, epoch):
            batches = [self._checked_batch(batch) for batch in islice(self._sampler, limit + 1)]
        if not 0 < len(batches) <= limit:
            raise ConfigError(
                f"The batch sampler ({self._name}) yielded {'too many' if batches else 'no'} batches in "
                f"epoch {epoch}. It must yield between 1 and {limit} each time that it is iterated over."
            )
        row_ends = None
        if isinstance(batches[0][0], list):  # a packing sampler groups the indices of a batch into rows
            row_ends = np.cumsum([len(row) for batch in batches for row in batch], dtype=np.int64)
            batches = [list(chain.from_iterable(batch)) for batch in batches]
        order = _checked_indices(chain.from_iterable(batches), self._name, self._dataset_length)
        ends = np.cumsum([len(batch) for batch in batches], dtype=np.int64)
        arrays = [order, ends] if row_ends is None else [order, ends, row_ends]
        return _Batches(order, ends, _digest(np.concatenate(arrays)), row_ends)

    def _checked_batch(self, batch: Any) -> list[Any]:
        if isinstance(batch, Iterable) and (indices := list(batch)):
            return indices
        raise ConfigError(
            f"The batch sampler ({self._name}) yielded {batch!r}. It must yield non-empty lists of indices."
        )


class _Batches(NamedTuple):
    order: Indices
    ends: Indices
    digest: int
    row_ends: Indices | None


def _digest(values: Indices) -> int:
    return zlib.crc32(values.astype("<i8").tobytes())


@contextmanager
def _drawing(samplers: list[Any], seed: int, epoch: int) -> Iterator[None]:
    """Prepare a sampler and those that it wraps, so that they yield the same order on every member."""
    with ExitStack() as stack:
        stack.enter_context(isolated_generators(derive_seed("sampler", seed, epoch)))
        # The order must not depend on the default device, which may differ between members.
        stack.enter_context(torch.device("cpu"))
        for sampler in samplers:
            generator = getattr(sampler, "generator", None)
            stack.enter_context(_seeded(generator, derive_seed("sampler.generator", seed, epoch)))
            if isinstance(generator, torch.Generator):
                stack.enter_context(torch.device(generator.device))
            if hasattr(sampler, "set_epoch"):
                sampler.set_epoch(epoch)
        yield


def _checked_indices(items: Iterable[Any], name: str, dataset_length: int) -> Indices:
    def checked(item: Any) -> int:
        try:
            index = operator.index(item)
        except TypeError:
            raise ConfigError(
                f"The sampler ({name}) yielded a {type(item).__name__} instead of an integer index. To use a "
                "batch sampler, pass it as batch_sampler, with whole_batches=True."
            ) from None
        if not 0 <= index < dataset_length:
            raise ConfigError(
                f"The sampler ({name}) yielded index {index}, which is out of range for a dataset of "
                f"{dataset_length} samples. Create the sampler for the dataset passed to batches()."
            )
        return index

    return np.fromiter(map(checked, items), dtype=np.int64)


def _reject_replicas(sampler: Any) -> None:
    replicas = getattr(sampler, "num_replicas", None) or 1
    if replicas > 1:
        raise ConfigError(
            f"The sampler ({type(sampler).__name__}) splits the dataset among {replicas} replicas, but the "
            "team already splits every batch among its members. Remove the sampler, or use one that covers "
            "the whole dataset."
        )


def _checked_length(sampler: Any) -> int:
    """Return the sampler's length, after checking that it can define a whole epoch."""
    name = type(sampler).__name__
    _reject_replicas(sampler)
    try:
        length = len(sampler)
    except (TypeError, NotImplementedError):
        raise ConfigError(
            f"The sampler ({name}) has no length, which the team needs to plan an epoch. Define __len__, or "
            "pass a list of indices."
        ) from None
    if not length:
        raise ConfigError(f"The sampler ({name}) is empty. It must yield at least one index.")
    return length


@contextmanager
def _seeded(generator: Any, seed: int) -> Iterator[None]:
    """Seed a sampler's own generator for the duration of the block. Other code may share the generator."""
    with ExitStack() as restore:
        if isinstance(generator, torch.Generator):
            restore.callback(generator.set_state, generator.get_state())
            generator.manual_seed(seed)
        elif isinstance(generator, np.random.Generator):
            bits = generator.bit_generator
            restore.callback(setattr, bits, "state", bits.state)
            bits.state = type(bits)(seed).state
        elif isinstance(generator, np.random.RandomState):
            restore.callback(generator.set_state, generator.get_state())
            generator.seed(seed % (1 << 32))
        elif isinstance(generator, random.Random):
            restore.callback(generator.setstate, generator.getstate())
            generator.seed(seed)
        yield
