"""Loads the placeholder for a skipped epoch, and weights the batches of a Transformers model."""

from __future__ import annotations

from typing import Any

from torch import Tensor, nn
from torch.utils.data import DataLoader

from frogzmq.integrations.labels import count_labels

_CAUSAL_SUFFIXES = ("ForCausalLM", "LMHeadModel", "ForConditionalGeneration")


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
        return count_labels(batch, self._shifts_labels) if self._applies else None
