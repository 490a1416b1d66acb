"""Reads the lengths of a tokenized dataset's samples, by which a team divides its steps."""

from __future__ import annotations

import sys
from typing import Any

import numpy as np

from frogzmq.team.data.orders import Indices

_TOKEN_COLUMNS = ("input_ids", "prompt_ids", "completion_ids", "chosen_ids", "rejected_ids")
SAMPLE_OVERHEAD_TOKENS = 8  # even a very short sample takes some time


def sample_costs(dataset: Any, max_length: int | None) -> Indices | None:
    """Return each sample's cost in tokens, or None if that is not cheap to read or is equal for all."""
    columns = _arrow_lengths(dataset) or _list_lengths(dataset)
    if not columns:
        return None
    tokens = sum(lengths.astype(np.int64).clip(0, max_length) for lengths in columns)
    costs: Indices = SAMPLE_OVERHEAD_TOKENS + tokens
    return costs if len(costs) and costs.min() < costs.max() else None


def _arrow_lengths(dataset: Any) -> list[Any]:
    """Return the lengths in each column of tokens. Arrow stores them apart, so no token is read."""
    datasets = sys.modules.get("datasets")
    if datasets is None or type(dataset) is not datasets.Dataset or dataset.format["type"] == "custom":
        return []
    rows = slice(None) if dataset._indices is None else dataset._indices.column(0).to_numpy()
    columns = [dataset.data.column(name).chunks for name in _TOKEN_COLUMNS if name in dataset.column_names]
    return [
        np.concatenate([chunk.value_lengths().fill_null(0).to_numpy() for chunk in chunks])[rows]
        for chunks in columns
        if chunks and hasattr(chunks[0], "value_lengths")
    ]


def _list_lengths(dataset: Any) -> list[Any]:
    if type(dataset) is not list:
        return []
    try:
        return [np.array([len(sample["input_ids"]) for sample in dataset])]
    except (LookupError, TypeError):
        return []
