"""The order of a map-style dataset's samples in each epoch: sequential, shuffled or drawn by a sampler."""

from __future__ import annotations

import operator
import zlib
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from itertools import chain, islice
from typing import Any, NamedTuple, TypeAlias
from weakref import WeakValueDictionary

import numpy as np
import numpy.typing as npt
import torch

from frogzmq.errors import ConfigError
from frogzmq.team.data.sampler_state import SamplerState, seeded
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

    has_sampler = False  # which the script can change between epochs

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

    def close(self) -> None:
        """Return the user's sampler to its initial state, in which another loop expects it."""


class _DrawnOrder(SampleOrder):
    """An order that is drawn for each epoch. It keeps the epochs that are nearest to the latest one."""

    def __init__(self, length: int, seed: int) -> None:
        super().__init__(length)
        self._script_seed = self._seed = seed
        self._cache: dict[int, _Epoch] = {}

    def add_to_seed(self, order_seed: int) -> None:
        self._seed = self._script_seed + order_seed
        self._restart()

    def _restart(self) -> None:
        self._cache.clear()

    def indices(self, epoch: int, spans: Spans) -> list[int]:
        order = self._epoch(epoch).order
        return [index for start, stop in spans for index in order[start:stop].tolist()]

    def digest(self, epoch: int) -> int:
        return self._epoch(epoch).digest

    def _epoch(self, epoch: int) -> _Epoch:
        if epoch not in self._cache:
            self._fill_cache(epoch)
        return self._cache[epoch]

    def _fill_cache(self, epoch: int) -> None:
        limit = min(_MAX_CACHED_EPOCHS, max(_MIN_CACHED_EPOCHS, _CACHED_INDICES // (self.length or 1)))
        evictable = self._cache.keys() - {0}  # every step asks a batch sampler's first epoch for its length
        if len(evictable) >= limit:
            del self._cache[max(evictable, key=lambda cached: abs(cached - epoch))]
        self._cache[epoch] = self._draw(epoch)

    def _draw(self, epoch: int) -> _Epoch:
        raise NotImplementedError


class ShuffledOrder(_DrawnOrder):
    """A random permutation that depends only on the seed and the epoch."""

    def __init__(self, length: int, seed: int) -> None:
        super().__init__(length, seed)
        self.description = f"{length} samples with seed {seed}"

    def digest(self, epoch: int) -> int:
        return 0

    def _draw(self, epoch: int) -> _Epoch:
        # RandomState is the only generator in NumPy or torch that promises the same numbers in every release.
        return _Epoch(np.random.RandomState([self._seed % (1 << 32), epoch]).permutation(self.length))


class _ScriptOrder(_DrawnOrder):
    """An order from the user's sampler, whose generators are seeded from the seed and the epoch.

    A sampler that keeps state between epochs yields all of them in sequence, on every member. To go back
    beyond the cache, it starts again from its initial state. Other samplers yield only the requested epochs.
    """

    has_sampler = True

    def __init__(self, sampler: Any, dataset: Any, length: int, seed: int) -> None:
        super().__init__(length, seed)
        if (unfinished := _orders_by_sampler.get(id(sampler))) is not None:
            unfinished.close()  # a notebook has interrupted its loop
        _orders_by_sampler[id(sampler)] = self
        self._sampler = sampler
        self._name = type(sampler).__name__
        self._dataset_length = len(dataset)
        self._state = SamplerState(sampler, dataset)
        self._next_epoch = 0  # of the sampler's state
        self._epoch(0)  # reports an invalid sampler before this member joins the team

    def close(self) -> None:
        if self._state.can_rewind:
            self._state.rewind()
            self._next_epoch = 0

    def _restart(self) -> None:
        if self._state.can_rewind:  # otherwise the new seed applies from the next epoch on
            self.close()
            self._cache.clear()

    def _fill_cache(self, epoch: int) -> None:
        if not self._state.is_stateful and self._draw_directly(epoch):
            return
        if epoch < self._next_epoch:
            self.close()
        if epoch < self._next_epoch:
            raise ConfigError(
                f"The team has gone back to epoch {epoch}, but the sampler ({self._name}) cannot, because it "
                "keeps an iterator between epochs. Restart this member, or create the iterator in __iter__."
            )
        with self._state.watching():
            for following in range(self._next_epoch, epoch + 1):
                if following in self._cache:
                    self._draw(following)  # only advances the sampler
                else:
                    super()._fill_cache(following)
                self._next_epoch = following + 1

    def _draw_directly(self, epoch: int) -> bool:
        """Skip to ``epoch``. Return False if the sampler turns out to need the epochs before it."""
        with self._state.watching():
            super()._fill_cache(epoch)
        if self._state.is_stateful and epoch != self._next_epoch:
            self._restart()
            return False
        self._next_epoch = epoch + 1
        return True


_orders_by_sampler: WeakValueDictionary[int, _ScriptOrder] = WeakValueDictionary()


class SamplerOrder(_ScriptOrder):
    """The indices that the user's sampler yields."""

    def __init__(self, sampler: Any, dataset: Any, seed: int) -> None:
        super().__init__(sampler, dataset, _checked_length(sampler), seed)
        self.description = f"{self.length} samples from {self._name[:48]} with seed {seed}"

    def _draw(self, epoch: int) -> _Epoch:
        with _drawing([self._sampler], self._seed, epoch):
            items = islice(self._sampler, self.length + 1)  # the sampler may be infinite
            order = _checked_indices(items, self._name, self._dataset_length)
        if len(order) != self.length:
            actual = "more" if len(order) > self.length else len(order)
            raise ConfigError(
                f"The sampler ({self._name}) has length {self.length}, but yielded {actual} indices in epoch "
                f"{epoch}. It must yield exactly len(sampler) indices in every epoch."
            )
        return _Epoch(order, _digest(order))


class BatchSamplerOrder(_ScriptOrder):
    """The batches that the user's batch sampler yields, one after another. Epochs may differ in length."""

    def __init__(self, batch_sampler: Any, dataset: Any, seed: int) -> None:
        super().__init__(batch_sampler, dataset, len(dataset), seed)
        self.length = len(self._epoch(0).order)
        self.description = f"{len(dataset)} samples in batches from {self._name[:48]} with seed {seed}"

    def batch(self, epoch: int, spans: Spans) -> list[Any]:
        batches = self._epoch(epoch)
        if batches.row_ends is None:
            return self.indices(epoch, spans)
        selected = np.array(positions(spans))
        rows = np.searchsorted(batches.row_ends, selected, side="right")
        return [batches.order[selected[rows == row]].tolist() for row in np.unique(rows)]

    def batch_ends(self, epoch: int) -> Indices | None:
        return self._epoch(epoch).ends

    def _draw(self, epoch: int) -> _Epoch:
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
        return _Epoch(order, _digest(np.concatenate(arrays)), ends, row_ends)

    def _checked_batch(self, batch: Any) -> list[Any]:
        if isinstance(batch, Iterable) and (indices := list(batch)):
            return indices
        raise ConfigError(
            f"The batch sampler ({self._name}) yielded {batch!r}. It must yield non-empty lists of indices."
        )


class _Epoch(NamedTuple):
    order: Indices
    digest: int = 0
    ends: Indices | None = None  # of a batch sampler's batches
    row_ends: Indices | None = None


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
            stack.enter_context(seeded(generator, derive_seed("sampler.generator", seed, epoch)))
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
