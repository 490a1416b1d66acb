"""Translates a script's training ``DataLoader`` into ``Team.batches()``, and weights its batches."""

from __future__ import annotations

from collections.abc import Mapping
from copy import copy
from typing import Any

from torch import Tensor, nn
from torch.utils.data import BatchSampler, DataLoader, RandomSampler, SequentialSampler

from frogzmq.integrations.loaders import take_apart

IGNORED_LABEL = -100
_CAUSAL_SUFFIXES = ("ForCausalLM", "LMHeadModel", "ForConditionalGeneration")


def batches_arguments(loader: DataLoader[Any], accumulation_steps: int) -> dict[str, Any]:
    """Return the arguments of ``Team.batches()`` that draw the same kind of batches as ``loader``."""
    parts = take_apart(_without_drop_last(loader), "TeamAccelerator")
    return parts.options | {
        "dataset": parts.dataset,
        "global_batch_size": parts.batch_size * accumulation_steps,
        "micro_batch_size": parts.batch_size,
    }


def _without_drop_last(loader: DataLoader[Any]) -> DataLoader[Any]:
    """Replace ``drop_last``, which Accelerate's examples use, with a standard sampler of fewer samples."""
    batches: Any = loader.batch_sampler
    if type(batches) is not BatchSampler or not batches.drop_last:
        return loader
    sampler: Any = batches.sampler
    if type(sampler) is SequentialSampler:
        sampler = range(len(batches) * batches.batch_size)
    elif type(sampler) is RandomSampler:
        sampler = RandomSampler(sampler.data_source, sampler.replacement, len(batches) * batches.batch_size)
    else:
        return loader
    shortened = copy(loader)
    vars(shortened)["batch_sampler"] = BatchSampler(sampler, batches.batch_size, drop_last=False)
    return shortened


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
