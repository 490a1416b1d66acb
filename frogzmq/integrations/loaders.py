"""Turns the `DataLoader` of a script into the arguments of `Team.batches`."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sized
from dataclasses import dataclass
from itertools import islice
from typing import Any

from torch.utils.data import BatchSampler, IterableDataset, RandomSampler, SequentialSampler, default_collate

from frogzmq.errors import ConfigError

_WORKER_OPTIONS = ("num_workers", "prefetch_factor", "timeout", "worker_init_fn", "multiprocessing_context")


@dataclass(frozen=True)
class LoaderParts:
    """What a ``DataLoader`` was made of. ``options`` are keyword arguments for ``Team.batches``."""

    dataset: Any
    batch_size: int
    options: dict[str, Any]

    def batches_arguments(self, accumulation_steps: int) -> dict[str, Any]:
        """Return the arguments with which a team's step has the samples of a single process's step."""
        return self.options | {
            "dataset": self.dataset,
            "global_batch_size": self.batch_size * accumulation_steps,
            "micro_batch_size": self.batch_size,
        }


class FirstItems(IterableDataset[Any]):
    """The start of each epoch of a sampler or a stream."""

    def __init__(self, source: Any, length: int) -> None:
        self._source = source
        self._length = length
        self.generator = getattr(source, "generator", None)
        self.num_replicas = getattr(source, "num_replicas", None)

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[Any]:
        return islice(self._source, self._length)

    def set_epoch(self, epoch: int) -> None:
        if hasattr(self._source, "set_epoch"):
            self._source.set_epoch(epoch)


def take_apart(loader: Any, caller: str, max_batches: float = math.inf) -> LoaderParts:
    """Return the parts of a ``DataLoader``, of which an epoch uses at most ``max_batches`` batches.

    ``drop_last`` shortens the epoch as in a single process, if the data has a length.

    Raises:
        ConfigError: If the loader forms batches in a way that a team cannot divide among its members.
    """
    batch_sampler = getattr(loader, "batch_sampler", None)
    if type(batch_sampler) is not BatchSampler:
        raise ConfigError(
            f"{caller}: The training DataLoader has a custom batch_sampler or batch_size=None, but the team "
            "divides each batch among its members. Pass batch_size, and a sampler if the order matters."
        )
    dataset = loader.dataset
    batch_size = batch_sampler.batch_size
    is_stream = isinstance(dataset, IterableDataset)
    items = dataset if is_stream else batch_sampler.sampler
    length = len(items) if isinstance(items, Sized) else math.inf
    if batch_sampler.drop_last and length < math.inf:
        max_batches = min(max_batches, length // batch_size)
    if max_batches * batch_size < length:
        items = FirstItems(items, int(max_batches * batch_size))
    options: dict[str, Any] = (
        {} if loader.collate_fn is default_collate else {"collate_fn": loader.collate_fn}
    )
    if is_stream:
        return LoaderParts(items, batch_size, options)
    if loader.pin_memory:
        options["pin_memory"] = True
    if loader.num_workers:
        options |= {name: getattr(loader, name) for name in _WORKER_OPTIONS}
    return LoaderParts(dataset, batch_size, options | _order_options(items, len(dataset)))


def _order_options(sampler: Any, length: int) -> dict[str, Any]:
    is_permutation = type(sampler) is RandomSampler and not sampler.replacement
    if (is_permutation or type(sampler) is SequentialSampler) and len(sampler) == length:
        return {"shuffle": is_permutation}
    return {"sampler": sampler}
