"""Turns the `DataLoader` of a script into the arguments of `Team.batches`."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from torch.utils.data import BatchSampler, IterableDataset, RandomSampler, SequentialSampler

from frogzmq.errors import ConfigError

_WORKER_OPTIONS = (
    "num_workers",
    "timeout",
    "worker_init_fn",
    "multiprocessing_context",
    "prefetch_factor",
    "persistent_workers",
)


@dataclass(frozen=True)
class LoaderParts:
    """What a ``DataLoader`` was made of. ``options`` are keyword arguments for ``Team.batches``."""

    dataset: Any
    batch_size: int
    options: dict[str, Any]


def take_apart(loader: Any, caller: str) -> LoaderParts:
    """Return the parts of a ``DataLoader``.

    Raises:
        ConfigError: If the loader forms batches in a way that a team cannot divide among its members.
    """
    batch_sampler = getattr(loader, "batch_sampler", None)
    if type(batch_sampler) is not BatchSampler:
        raise ConfigError(
            f"{caller}: The training data must come from a DataLoader with a batch_size and without a "
            "batch_sampler, because the team divides each batch among its members."
        )
    if batch_sampler.drop_last:
        raise ConfigError(
            f"{caller}: drop_last is not supported for the training data, because a member's batches vary in "
            "size anyway. Turn it off."
        )
    options: dict[str, Any] = {"collate_fn": loader.collate_fn}
    if not isinstance(loader.dataset, IterableDataset):
        options |= _order_options(batch_sampler.sampler, len(loader.dataset))
        options["pin_memory"] = loader.pin_memory
        if loader.num_workers:
            options |= {name: getattr(loader, name) for name in _WORKER_OPTIONS}
    return LoaderParts(loader.dataset, batch_sampler.batch_size, options)


def _order_options(sampler: Any, length: int) -> dict[str, Any]:
    if type(sampler) is SequentialSampler:
        return {"shuffle": False}
    if type(sampler) is RandomSampler and not sampler.replacement and len(sampler) == length:
        return {"shuffle": True}
    return {"sampler": sampler}
