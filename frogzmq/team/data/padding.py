"""Detection of padded labels, for which a member's loss must be weighted by tokens instead of samples."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
import torch

IGNORE_INDEX = -100  # the default ignore_index of torch's loss functions


def has_padded_labels(batch: Any) -> bool:
    """Return whether a collated batch has labels that contain -100. Never raises.

    The labels are the ``labels`` key or attribute. In a tuple or list without that attribute, any integer
    tensor with at least two dimensions may be the labels.
    """
    try:
        labels = batch.get("labels") if isinstance(batch, Mapping) else getattr(batch, "labels", None)
        if labels is not None:
            return _contains_padding(labels)
        return isinstance(batch, tuple | list) and any(
            _contains_padding(item)
            for item in batch
            if isinstance(item, torch.Tensor) and item.ndim >= 2 and not item.is_floating_point()
        )
    except Exception:  # a batch can be any object, and this check only decides whether to warn
        return False


def _contains_padding(labels: Any) -> bool:
    if isinstance(labels, torch.Tensor):
        # In an unsigned type, -100 would wrap around to a valid value.
        return labels.dtype.is_signed and bool((labels == IGNORE_INDEX).any())
    if isinstance(labels, tuple | list):
        return any(map(_contains_padding, labels))
    return bool(np.any(labels == IGNORE_INDEX))
