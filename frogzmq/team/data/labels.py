"""Finds the labels and token ids in a stream's samples.

A stream is read only once, so nothing shows which of its other fields are augmented.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
import torch

_NAMES = frozenset({"label", "labels", "label_ids", "target", "targets", "y", "cls", "tokens", "token_ids"})


def encode_labels(sample: Any) -> bytes:
    """Return a sample's labels and token ids in a form that is equal on all machines, if it has any."""
    if isinstance(sample, Mapping):
        names = [name for name in sample if name in _NAMES or str(name).endswith("input_ids")]
        values = [sample[name] for name in sorted(names, key=str)]
        return b"".join(
            ascii(value).encode() if type(value) is str else _encode_ids(value) for value in values
        )
    if isinstance(sample, tuple) or (isinstance(sample, list) and not _encode_ids(sample)):
        inputs_and_targets = sample[:2]
        return b"".join(map(_encode_ids, inputs_and_targets))
    return _encode_ids(sample)


def _encode_ids(value: Any) -> bytes:
    """Encode an integer or a row of integers. Images, masks and audio may be augmented, and are left out."""
    if isinstance(value, torch.Tensor):
        if not value.is_cpu or value.layout != torch.strided or value.dtype not in (torch.int32, torch.int64):
            return b""
        value = value.numpy()
    if isinstance(value, np.ndarray):
        if value.dtype.kind not in "iu" or value.itemsize < 4 or value.squeeze().ndim > 1:
            return b""
        value = value.ravel().tolist()
    numbers = value if isinstance(value, list) else [value]
    if not all(isinstance(number, int | np.integer) for number in numbers):
        return b""
    return b"".join(b"%d," % number for number in numbers)
