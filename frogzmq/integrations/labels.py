"""Counts the terms in the mean loss of a Transformers model."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch import Tensor, nn

IGNORED_LABEL = -100


def has_loss_per_sample(model: nn.Module) -> bool:
    """Return whether the loss has a term for each sample, although there is a label for each token."""
    return any(
        kind.__name__.endswith("ForCTC") for module in model.modules() for kind in type(module).__mro__
    )


def count_labels(batch: Any, is_shifted: bool) -> Tensor | None:
    """Return the number of labels that are not ignored, or None unless there is a label for each token.

    A causal language model shifts its labels, so that the first one of each sequence is not predicted.
    """
    labels = batch.get("labels") if isinstance(batch, Mapping) else None
    if not isinstance(labels, Tensor) or labels.ndim < 2 or labels.is_floating_point():
        return None
    return (labels[..., 1:] if is_shifted else labels).ne(IGNORED_LABEL).sum()
