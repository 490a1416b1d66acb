"""Translates a script's training ``DataLoader`` into ``Team.batches()``, and weights its batches."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch import Tensor, nn
from torch.utils.data import BatchSampler, DataLoader, IterableDataset, RandomSampler, SequentialSampler

from frogzmq.errors import ConfigError

IGNORED_LABEL = -100
_CAUSAL_SUFFIXES = ("ForCausalLM", "LMHeadModel", "ForConditionalGeneration")
_LOADER_OPTIONS = (
    "collate_fn",
    "num_workers",
    "pin_memory",
    "timeout",
    "worker_init_fn",
    "multiprocessing_context",
    "prefetch_factor",
)


def batches_arguments(loader: DataLoader[Any], accumulation_steps: int) -> dict[str, Any]:
    """Return the arguments of ``Team.batches()`` that draw the same kind of batches as ``loader``."""
    sampler: Any = loader.batch_sampler
    if type(sampler) is not BatchSampler:
        raise ConfigError(
            "TeamAccelerator: The training DataLoader has a custom batch_sampler or no batch_size, but the "
            "team divides each batch among its members. Pass batch_size, and a sampler of single indices."
        )
    arguments = {
        "dataset": loader.dataset,
        "global_batch_size": sampler.batch_size * accumulation_steps,
        "micro_batch_size": sampler.batch_size,
    }
    if isinstance(loader.dataset, IterableDataset):
        return arguments | {"collate_fn": loader.collate_fn}
    return arguments | _order(sampler) | {name: getattr(loader, name) for name in _LOADER_OPTIONS}


def _order(batch_sampler: BatchSampler) -> dict[str, Any]:
    sampler: Any = batch_sampler.sampler
    is_sequential = type(sampler) is SequentialSampler
    is_shuffled = type(sampler) is RandomSampler and not sampler.replacement
    if not (is_sequential or is_shuffled) or len(sampler) != len(sampler.data_source):
        return {"sampler": sampler}
    length = len(batch_sampler) * batch_sampler.batch_size
    if length >= len(sampler):  # drop_last drops nothing
        return {"shuffle": is_shuffled}
    if is_shuffled:
        return {"sampler": RandomSampler(sampler.data_source, num_samples=length)}
    return {"sampler": range(length)}


def first_batch(loader: DataLoader[Any]) -> Any:
    """Load one batch without starting the loader's worker processes."""
    sampler: Any = loader.batch_sampler
    return next(iter(DataLoader(loader.dataset, sampler.batch_size, collate_fn=loader.collate_fn)))


class TokenCounter:
    """Counts the terms in the mean loss of a Transformers model, which ignores the labels that are -100."""

    def __init__(self, model: nn.Module) -> None:
        names = [
            base.__name__
            for kind in {type(module) for module in model.modules()}
            for base in kind.__mro__
            if base.__module__.startswith("transformers") or base is kind
        ]
        self._applies = "PreTrainedModel" in names
        has_encoder = getattr(getattr(model, "config", None), "is_encoder_decoder", False)
        self._shifts_labels = not has_encoder and any(name.endswith(_CAUSAL_SUFFIXES) for name in names)

    def count(self, batch: Any) -> Tensor | None:
        """Return None unless the batch has a label for each token."""
        labels = batch.get("labels") if self._applies and isinstance(batch, Mapping) else None
        if not isinstance(labels, Tensor) or labels.ndim < 2 or labels.is_floating_point():
            return None
        return (labels[..., 1 if self._shifts_labels else 0 :] != IGNORED_LABEL).sum()
