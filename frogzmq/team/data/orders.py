"""The order of a map-style dataset's samples in each epoch: sequential, shuffled or drawn by a sampler."""

from __future__ import annotations

import copy
import operator
import random
import sys
import zlib
from abc import ABC, abstractmethod
from array import array
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from itertools import chain, islice
from typing import Any, NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt
import torch
from torch.utils import data

from frogzmq.errors import ConfigError
from frogzmq.team.data.seeding import derive_seed, isolated_generators
from frogzmq.team.schedule import Spans, positions

Indices: TypeAlias = npt.NDArray[np.int64]

# Prefetching reaches into the next epoch, or many epochs ahead if the dataset is small.
_MIN_CACHED_EPOCHS = 2
_MAX_CACHED_EPOCHS = 256
_CACHED_INDICES = 1 << 21
_MAX_BATCHES_PER_SAMPLE = 100  # in one epoch of a batch sampler
_CHECKED_AT_ONCE = 1 << 12  # indices of a sampler
_RANDOM_SAMPLERS = (data.RandomSampler, data.SubsetRandomSampler, data.WeightedRandomSampler)
_STATELESS_SAMPLERS = (data.SequentialSampler, data.DistributedSampler, *_RANDOM_SAMPLERS)
_GLOBAL_GENERATORS = (torch.default_generator, np.random.mtrand._rand, random._inst)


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


class ShuffledOrder(SampleOrder):
    """A random permutation that depends only on the seed and the epoch."""

    def __init__(self, length: int, seed: int) -> None:
        super().__init__(length)
        self.description = f"{length} samples with seed {seed}"
        self._script_seed = self._seed = seed
        self._cache: dict[int, _Epoch] = {}
        self._cache_limit = min(_MAX_CACHED_EPOCHS, max(_MIN_CACHED_EPOCHS, _CACHED_INDICES // (length or 1)))

    def add_to_seed(self, order_seed: int) -> None:
        self._seed = self._script_seed + order_seed
        self._cache.clear()

    def indices(self, epoch: int, spans: Spans) -> list[int]:
        order = self._epoch(epoch).order
        return [index for start, stop in spans for index in order[start:stop].tolist()]

    def _epoch(self, epoch: int) -> _Epoch:
        if epoch not in self._cache:
            self._keep(epoch, self._draw(epoch))
        return self._cache[epoch]

    def _keep(self, epoch: int, drawn: _Epoch) -> None:
        evictable = self._cache.keys() - {0}  # every step asks a batch sampler's first epoch for its length
        if len(evictable) >= self._cache_limit:
            del self._cache[max(evictable, key=lambda cached: abs(cached - epoch))]
        self._cache.setdefault(epoch, drawn)

    def _draw(self, epoch: int) -> _Epoch:
        # RandomState is the only generator in NumPy or torch that promises the same numbers in every release.
        return _Epoch(np.random.RandomState([self._seed % (1 << 32), epoch]).permutation(self.length))


class _ScriptOrder(ShuffledOrder, ABC):
    """An order from the user's sampler, whose generators are seeded from the seed and the epoch.

    The sampler may keep state, so every member draws each epoch once, in sequence. An epoch that has left
    the cache is drawn again, and the members' digests show whether it came out the same.
    """

    has_sampler = True

    def __init__(self, sampler: Any, dataset: Any, length: int, seed: int) -> None:
        super().__init__(length, seed)
        self._sampler = sampler
        self._name = type(sampler).__name__
        self._dataset_length = len(dataset)
        self._next_epoch = 0

    def add_to_seed(self, order_seed: int) -> None:
        super().add_to_seed(order_seed)
        self._next_epoch = 0

    def digest(self, epoch: int) -> int:
        return self._epoch(epoch).digest

    def _epoch(self, epoch: int) -> _Epoch:
        while self._next_epoch <= epoch and not is_stateless(self._sampler):
            self._keep(self._next_epoch, self._draw(self._next_epoch))
            self._next_epoch += 1
        return super()._epoch(epoch)

    def _draw(self, epoch: int) -> _Epoch:
        return self._draw_from(self._sampler, epoch)

    @abstractmethod
    def _draw_from(self, sampler: Any, epoch: int) -> _Epoch:
        """Return the order that ``sampler``, which is the script's or a copy, yields in ``epoch``."""

    def _checked_order(self, parts: Iterable[list[Any]]) -> Indices:
        """Concatenate lists of indices, without keeping a Python object for each index."""
        indices = array("q")
        for part in parts:
            try:
                indices.fromlist(part)
            except (TypeError, OverflowError):
                for item in part:
                    self._check_index(item)
                raise
        order = np.frombuffer(indices, np.int64)
        if len(order):
            self._check_index(order.max())
            self._check_index(order.min())
        return order

    def _check_index(self, item: Any) -> None:
        try:
            index = operator.index(item)
        except TypeError:
            raise ConfigError(
                f"The sampler ({self._name}) yielded a {type(item).__name__} instead of an integer index. To "
                "use a batch sampler, pass it as batch_sampler, with whole_batches=True."
            ) from None
        if not 0 <= index < self._dataset_length:
            raise ConfigError(
                f"The sampler ({self._name}) yielded index {index}, which is out of range for a dataset of "
                f"{self._dataset_length} samples. Create the sampler for the dataset passed to batches()."
            )


class SamplerOrder(_ScriptOrder):
    """The indices that the user's sampler yields."""

    def __init__(self, sampler: Any, dataset: Any, seed: int) -> None:
        super().__init__(sampler, dataset, _checked_length(sampler), seed)
        self.description = f"{self.length} samples from {self._name[:48]} with seed {seed}"
        self._is_valid = _is_known_to_be_valid(sampler, dataset)
        if not self._is_valid and (copied := copy_sampler(sampler, dataset)) is not None:
            self._draw_from(copied, 0)  # reports an invalid sampler before this member joins the team

    def _draw_from(self, sampler: Any, epoch: int) -> _Epoch:
        with _drawing([sampler], self._seed, epoch):
            # Another sampler may be infinite. At its end, a RandomSampler would shuffle once more.
            items = islice(sampler, self.length if self._is_valid else self.length + 1)
            order = self._checked_order(iter(lambda: list(islice(items, _CHECKED_AT_ONCE)), []))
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
        copied = copy_sampler(batch_sampler, dataset)
        self._cache[0] = self._draw_from(batch_sampler if copied is None else copied, 0)
        self._next_epoch = 1 if copied is None else 0
        self.length = len(self._cache[0].order)
        self.description = f"{len(dataset)} samples in batches from {self._name[:48]} with seed {seed}"

    def batch(self, epoch: int, spans: Spans) -> list[Any]:
        batches = self._epoch(epoch)
        if batches.row_ends is None:
            return self.indices(epoch, spans)
        selected = np.array(positions(spans))
        rows = np.searchsorted(batches.row_ends, selected, side="right")
        return [batches.order[selected[rows == row]].tolist() for row in np.unique(rows)]

    def batch_ends(self, epoch: int) -> Indices | None:
        # The first epoch's batches are counted before the run's seed is known, which must not cause a draw.
        return (self._cache.get(epoch) or self._epoch(epoch)).ends

    def _draw_from(self, sampler: Any, epoch: int) -> _Epoch:
        samplers = [sampler, getattr(sampler, "sampler", None)]
        for part in samplers:
            _reject_replicas(part)
        limit = _MAX_BATCHES_PER_SAMPLE * self._dataset_length  # the sampler may be infinite
        sizes: list[int] = []
        row_sizes: list[int] = []

        def flat_batches() -> Iterator[list[Any]]:
            for batch in map(self._checked_batch, islice(sampler, limit + 1)):
                indices = batch
                if isinstance(batch[0], list):  # a packing sampler groups the indices of a batch into rows
                    row_sizes.extend(map(len, batch))
                    indices = list(chain.from_iterable(batch))
                sizes.append(len(indices))
                yield indices

        with _drawing(samplers, self._seed, epoch):
            order = self._checked_order(flat_batches())
        if not 0 < len(sizes) <= limit:
            raise ConfigError(
                f"The batch sampler ({self._name}) yielded {'too many' if sizes else 'no'} batches in "
                f"epoch {epoch}. It must yield between 1 and {limit} each time that it is iterated over."
            )
        ends = np.cumsum(sizes, dtype=np.int64)
        row_ends = np.cumsum(row_sizes, dtype=np.int64) if row_sizes else None
        return _Epoch(order, _digest(order, ends, row_ends), ends, row_ends)

    def _checked_batch(self, batch: Any) -> list[Any]:
        if isinstance(batch, Iterable) and (indices := list(batch)):
            return indices
        raise ConfigError(
            f"The batch sampler ({self._name}) yielded {batch!r}. It must yield non-empty lists of indices."
        )


class EqualBatchesOrder(_ScriptOrder):
    """The batches of a plain ``BatchSampler``, whose sizes are known without drawing an epoch."""

    def __init__(self, batch_sampler: Any, dataset: Any, seed: int) -> None:
        ends = np.arange(1, len(batch_sampler) + 1, dtype=np.int64) * batch_sampler.batch_size
        self._ends: Indices = np.minimum(ends, len(batch_sampler.sampler))
        super().__init__(batch_sampler.sampler, dataset, int(self._ends[-1]), seed)
        self.description = f"{len(dataset)} samples in batches from BatchSampler with seed {seed}"

    def batch_ends(self, epoch: int) -> Indices:
        return self._ends

    def _draw_from(self, sampler: Any, epoch: int) -> _Epoch:
        with _drawing([sampler], self._seed, epoch):
            order = np.fromiter(sampler, np.int64, self.length)
        return _Epoch(order, _digest(order, self._ends))


def batch_sampler_order(batch_sampler: Any, dataset: Any, seed: int) -> SampleOrder:
    is_plain = type(batch_sampler) is data.BatchSampler
    if is_plain and _is_known_to_be_valid(batch_sampler.sampler, dataset) and len(batch_sampler):
        return EqualBatchesOrder(batch_sampler, dataset, seed)
    return BatchSamplerOrder(batch_sampler, dataset, seed)


class _Epoch(NamedTuple):
    order: Indices
    digest: int = 0
    ends: Indices | None = None  # of a batch sampler's batches
    row_ends: Indices | None = None


def is_stateless(sampler: Any) -> bool:
    """Return whether a draw is known to leave the sampler unchanged, so that epochs can be skipped."""
    if type(sampler) is data.BatchSampler:
        return is_stateless(sampler.sampler)
    return type(sampler) in _STATELESS_SAMPLERS or getattr(sampler, "wraps_stateless_sampler", False)


def copy_sampler(sampler: Any, dataset: Any) -> Any:
    """Return an equal sampler whose draws do not advance this one, or None if it cannot be copied."""
    if isinstance(sampler, list) and type(sampler) is not list:
        return None  # deepcopy would run its __iter__, which may never end
    memo = {id(shared): shared for shared in [dataset, *sys.modules.values(), *_GLOBAL_GENERATORS]}
    try:
        return sampler if is_stateless(sampler) else copy.deepcopy(sampler, memo)
    except Exception:  # as with a lock, an open file or a running generator
        return None


def _is_known_to_be_valid(sampler: Any, dataset: Any) -> bool:
    """Return whether a sampler is certain to yield ``len(sampler)`` indices of the dataset."""
    is_plain = type(sampler) in (data.SequentialSampler, data.RandomSampler)
    return is_plain and 0 < len(sampler.data_source) <= len(dataset)


def _digest(*parts: Indices | None) -> int:
    digest = 0
    for values in parts:
        if values is not None:
            digest = zlib.crc32(values.astype("<i8", copy=False).data, digest)
    return digest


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
