"""Validation of the arguments of ``Team.batches()``, and the choice of a source for the dataset."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from torch.utils.data import DataLoader, IterableDataset, default_collate

from frogzmq.errors import ConfigError
from frogzmq.team.data.base import Source
from frogzmq.team.data.indexed import IndexedSource
from frogzmq.team.data.orders import SampleOrder, SamplerOrder, ShuffledOrder, batch_sampler_order
from frogzmq.team.data.streams import StreamSource

_BATCHING_OPTIONS = ("batch_size", "drop_last", "in_order")


def make_source(dataset: Any, seed: int, shuffle: bool, options: dict[str, Any]) -> Source:
    """Create the source for a map-style or iterable dataset.

    Args:
        dataset: The user's dataset.
        seed: Determines the sample order. It must be the same on all members.
        shuffle: Whether to shuffle a map-style dataset. Ignored if ``options`` has a sampler.
        options: Keyword arguments for ``DataLoader``.

    Raises:
        ConfigError: If the dataset or an option does not allow splitting batches among members.
    """
    if isinstance(dataset, DataLoader):
        raise ConfigError(
            "batches() takes a dataset, not a DataLoader. Pass the dataset and the loader's options, as in "
            "batches(dataset, 256, num_workers=2)."
        )
    for name in options.keys() & _BATCHING_OPTIONS:
        raise ConfigError(
            f"batches() does not accept {name}, because the team does the batching. Use global_batch_size, "
            "shuffle and seed instead."
        )
    options = dict(options)
    sampler = options.pop("sampler", None)
    batch_sampler = options.pop("batch_sampler", None)
    if sampler is not None and batch_sampler is not None:
        raise ConfigError("batches() accepts sampler or batch_sampler, but not both.")
    is_map_style = hasattr(dataset, "__getitem__") and hasattr(dataset, "__len__")
    if not is_map_style or isinstance(dataset, IterableDataset):
        return _make_stream_source(dataset, seed, batch_sampler if sampler is None else sampler, options)
    order: SampleOrder
    if batch_sampler is not None:
        order = batch_sampler_order(batch_sampler, dataset, seed)
    elif sampler is not None:
        order = SamplerOrder(sampler, dataset, seed)
    elif shuffle:
        order = ShuffledOrder(len(dataset), seed)
    else:
        order = SampleOrder(len(dataset))
    return IndexedSource(dataset, order, options)


def _make_stream_source(dataset: Any, seed: int, sampler: Any, options: dict[str, Any]) -> Source:
    if isinstance(dataset, Iterator) or not hasattr(dataset, "__iter__"):
        raise ConfigError(
            f"batches() needs a dataset that can be read more than once, but got a {type(dataset).__name__}. "
            "Pass a dataset with __getitem__ and __len__, or an IterableDataset."
        )
    if sampler is not None:
        raise ConfigError(
            "batches() accepts sampler only for a dataset with __getitem__ and __len__, because an iterable "
            "dataset has no indices. Remove the sampler, and shuffle or filter in the dataset's __iter__."
        )
    for name in options.keys() - {"collate_fn"}:
        raise ConfigError(
            f"batches() accepts {name} only for a dataset with __getitem__ and __len__. With an iterable "
            "dataset, every member reads the whole stream in its own process, in the same order, and keeps "
            "its part."
        )
    return StreamSource(dataset, seed, options.get("collate_fn") or default_collate)
