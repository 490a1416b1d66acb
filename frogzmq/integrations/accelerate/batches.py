"""Loads the placeholder for a skipped epoch."""

from __future__ import annotations

from typing import Any

from torch.utils.data import BatchSampler, DataLoader

from frogzmq.team.data.orders import copy_sampler


def first_batch(loader: DataLoader[Any]) -> Any:
    """Load one batch without starting the loader's worker processes or advancing its batch sampler."""
    sampler: Any = loader.batch_sampler
    if type(sampler) is BatchSampler:
        return next(iter(DataLoader(loader.dataset, sampler.batch_size, collate_fn=loader.collate_fn)))
    if (copied := copy_sampler(sampler, loader.dataset)) is not None:
        sampler = copied
    return next(iter(DataLoader(loader.dataset, batch_sampler=sampler, collate_fn=loader.collate_fn)))
