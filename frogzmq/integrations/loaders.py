"""Turns the `DataLoader` of a script into the arguments of `Team.batches`."""

from __future__ import annotations

import logging
import math
from collections.abc import Iterator, Sized
from dataclasses import dataclass
from itertools import islice
from typing import Any

from torch.utils.data import BatchSampler, IterableDataset, RandomSampler, SequentialSampler, default_collate

from frogzmq.errors import ConfigError
from frogzmq.team.data.orders import is_stateless
from frogzmq.team.division import Division

logger = logging.getLogger(__name__)

_WORKER_OPTIONS = (
    "num_workers",
    "prefetch_factor",
    "timeout",
    "worker_init_fn",
    "multiprocessing_context",
    "persistent_workers",
)


@dataclass(frozen=True)
class LoaderParts:
    """What a ``DataLoader`` was made of. ``options`` are keyword arguments for ``Team.batches``.

    With a custom batch sampler, ``batch_size`` is None.
    """

    dataset: Any
    batch_size: int | None
    options: dict[str, Any]

    def batches_arguments(self, accumulation_steps: int, division: Division) -> dict[str, Any]:
        """Return the arguments with which a team's step has the samples of a single process's step."""
        arguments = self.options | {"dataset": self.dataset, "whole_batches": division}
        if self.batch_size is None:
            return arguments | {"accumulation_steps": accumulation_steps}
        return arguments | {
            "global_batch_size": self.batch_size * accumulation_steps,
            "micro_batch_size": self.batch_size,
        }


class FirstItems(IterableDataset[Any]):
    """The start of each epoch of a sampler, a batch sampler or a stream."""

    def __init__(self, source: Any, length: int) -> None:
        self._source = source
        self._length = length
        self.generator = getattr(source, "generator", None)
        self.sampler = getattr(source, "sampler", None)
        self.num_replicas = getattr(source, "num_replicas", None)
        self.wraps_stateless_sampler = is_stateless(source)

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[Any]:
        return islice(self._source, self._length)

    def set_epoch(self, epoch: int) -> None:
        if hasattr(self._source, "set_epoch"):
            self._source.set_epoch(epoch)


class FullBatches(IterableDataset[Any]):
    """A stream without its last samples, if they do not fill a batch."""

    def __init__(self, source: Any, batch_size: int) -> None:
        self._source = source
        self._batch_size = batch_size

    def __iter__(self) -> Iterator[Any]:
        samples = iter(self._source)
        while len(batch := list(islice(samples, self._batch_size))) == self._batch_size:
            yield from batch

    def set_epoch(self, epoch: int) -> None:
        if hasattr(self._source, "set_epoch"):
            self._source.set_epoch(epoch)


def take_apart(loader: Any, caller: str, max_batches: float = math.inf) -> LoaderParts:
    """Return the parts of a ``DataLoader``, of which an epoch uses at most ``max_batches`` batches.

    ``drop_last`` shortens the epoch as in a single process.

    Raises:
        ConfigError: If the loader does not form batches.
    """
    batch_sampler = getattr(loader, "batch_sampler", None)
    if batch_sampler is None:
        raise ConfigError(
            f"{caller}: The training DataLoader has batch_size=None, but the team forms the batches itself. "
            "Pass batch_size or a batch_sampler."
        )
    dataset = loader.dataset
    is_stream = isinstance(dataset, IterableDataset)
    options = {} if loader.collate_fn is default_collate else {"collate_fn": loader.collate_fn}
    if loader.pin_memory and not is_stream:
        options["pin_memory"] = True
    if loader.num_workers and not is_stream:
        options |= {name: getattr(loader, name) for name in _WORKER_OPTIONS}
    if type(batch_sampler) is not BatchSampler:
        batches = batch_sampler if max_batches == math.inf else FirstItems(batch_sampler, int(max_batches))
        return LoaderParts(dataset, None, options | {"batch_sampler": batches})
    batch_size = batch_sampler.batch_size
    items = dataset if is_stream else batch_sampler.sampler
    length = len(items) if isinstance(items, Sized) else math.inf
    if batch_sampler.drop_last and length < math.inf:
        max_batches = min(max_batches, length // batch_size)
    if max_batches * batch_size < length:
        items = FirstItems(items, int(max_batches * batch_size))
    if is_stream:
        if loader.num_workers:
            logger.warning(
                "%s: num_workers has no effect with an iterable dataset. Every member reads it in its own "
                "process, so the order of the samples is that with num_workers=0.",
                caller,
            )
        is_cut = batch_sampler.drop_last and length == math.inf
        return LoaderParts(FullBatches(items, batch_size) if is_cut else items, batch_size, options)
    if loader.generator is not None and type(items) is RandomSampler:
        logger.warning(
            "%s: The training DataLoader's generator has no effect. The team derives the sample order from "
            "the framework's seed, so that it is the same on all members.",
            caller,
        )
    return LoaderParts(dataset, batch_size, options | _order_options(items, len(dataset)))


def _order_options(sampler: Any, length: int) -> dict[str, Any]:
    is_permutation = type(sampler) is RandomSampler and not sampler.replacement
    if (is_permutation or type(sampler) is SequentialSampler) and len(sampler) == length:
        return {"shuffle": is_permutation}
    return {"sampler": sampler}
