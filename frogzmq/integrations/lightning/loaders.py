"""Translates the script's training ``DataLoader`` into the arguments of ``Team.batches``."""

from __future__ import annotations

import math
import sys
from collections.abc import Iterator, Sized
from itertools import islice
from typing import Any

from torch.utils.data import (
    BatchSampler,
    DataLoader,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
    default_collate,
)

from frogzmq.config import environment
from frogzmq.integrations.lightning.checks import unsupported

_WORKER_OPTIONS = ("num_workers", "prefetch_factor", "timeout", "worker_init_fn", "multiprocessing_context")


class FirstItems(IterableDataset[Any]):
    """The start of each epoch of a sampler or a stream, for ``drop_last`` and ``limit_train_batches``."""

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


def batches_arguments(trainer: Any) -> dict[str, Any]:
    """Return the arguments for which a team trains as ``trainer`` would in a single process."""
    loader = trainer.train_dataloader
    if isinstance(loader, list | tuple) and len(loader) == 1:
        loader = loader[0]
    _check_loader(loader)
    batch_size = loader.batch_sampler.batch_size
    arguments = {
        "dataset": loader.dataset,
        "global_batch_size": batch_size * trainer.accumulate_grad_batches,
        "micro_batch_size": batch_size,
        "epochs": None if trainer.max_epochs == -1 else trainer.max_epochs,
        "steps": None if trainer.max_steps == -1 else trainer.max_steps,
        "seed": int(environment().get("PL_GLOBAL_SEED", "0")),  # set by seed_everything()
    }
    if arguments["epochs"] is None and arguments["steps"] is None:
        arguments["epochs"] = sys.maxsize
    if loader.collate_fn is not default_collate:
        arguments["collate_fn"] = loader.collate_fn
    batches = trainer.num_training_batches
    if not isinstance(loader.dataset, IterableDataset):
        order = _order(loader.batch_sampler.sampler, len(loader.dataset), batches * batch_size)
        return arguments | order | _loading_options(loader)
    if batches == math.inf and isinstance(trainer.limit_train_batches, int):
        batches = trainer.limit_train_batches
    if batches * batch_size < (len(loader.dataset) if isinstance(loader.dataset, Sized) else math.inf):
        arguments["dataset"] = FirstItems(loader.dataset, batches * batch_size)
    return arguments


def _check_loader(loader: Any) -> None:
    if not isinstance(loader, DataLoader) or type(loader).__iter__ is not DataLoader.__iter__:
        raise unsupported(
            f"a {type(loader).__name__} as the training data",
            "Pass one plain torch.utils.data.DataLoader. The team divides its batches among the members.",
        )
    if type(loader.batch_sampler) is not BatchSampler:
        raise unsupported(
            "a training DataLoader with a custom batch_sampler or with batch_size=None",
            "Pass batch_size, and a sampler if the order matters.",
        )


def _order(sampler: Any, dataset_length: int, samples: int) -> dict[str, Any]:
    if hasattr(sampler, "__len__") and samples < len(sampler):
        return {"sampler": FirstItems(sampler, samples)}
    is_permutation = type(sampler) is RandomSampler and not sampler.replacement
    if (is_permutation or type(sampler) is SequentialSampler) and len(sampler) == dataset_length:
        return {"shuffle": is_permutation}
    return {"sampler": sampler}


def _loading_options(loader: DataLoader[Any]) -> dict[str, Any]:
    options = {name: getattr(loader, name) for name in _WORKER_OPTIONS} if loader.num_workers else {}
    return options | ({"pin_memory": True} if loader.pin_memory else {})
