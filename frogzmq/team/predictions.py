"""Computes a model's predictions for a dataset, and gives every member all of them."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from frogzmq.backend.buffers import dtype_name
from frogzmq.base.types import Descriptor, OpKind, ReduceOp
from frogzmq.devices.conversion import as_bytes
from frogzmq.devices.transfers import download
from frogzmq.errors import ConfigError
from frogzmq.fabric.client.group import GroupHandle
from frogzmq.team import schedule
from frogzmq.team.evaluation import UNNAMED, Evaluation, Notify, Part

Columns = dict[Any, Tensor]  # predictions by their key in a dict, by their index in a tuple, or as UNNAMED


class Prediction(Evaluation):
    """One call of ``Team.predict``. The reports describe the predictions, which are then broadcast."""

    call = "team.predict()"

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._columns: dict[tuple[tuple[int, int], ...], Columns] = {}  # by the spans of this member's parts

    @staticmethod
    def decode(result: Columns) -> Any:
        """Return the predictions as the function did. They are copies, because others may fetch a result."""
        columns = {key: column.clone() for key, column in result.items()}
        if columns.keys() == {UNNAMED}:
            return columns[UNNAMED]
        return tuple(columns.values()) if 0 in columns else columns

    def _summarize(self, spans: schedule.Spans, notify: Notify) -> str:
        columns = _concatenate([_columns_of(*output) for output in self._outputs(spans, notify)])
        self._columns[tuple(spans)] = columns
        return json.dumps([(key, dtype_name(column), column.shape) for key, column in columns.items()])

    def _combine(self, parts: list[Part], group: GroupHandle | None) -> Columns:
        if group is None:
            pieces = [self._columns[tuple(part.spans)] for part in parts]
        else:
            pieces = [self._broadcast(part, group) for part in parts]
        samples = [sample for part in parts for sample in schedule.positions(part.spans)]
        order = torch.tensor(samples, device="cpu").argsort()
        return {key: column[order] for key, column in _concatenate(pieces).items()}

    def _broadcast(self, part: Part, group: GroupHandle) -> Columns:
        is_own = part.rank == group.rank
        columns = self._columns[tuple(part.spans)] if is_own else {}
        for key, dtype, shape in json.loads(part.summary):
            if not is_own:
                columns[key] = torch.empty(shape, dtype=getattr(torch, dtype), device="cpu")
            data = as_bytes(columns[key])
            descriptor = Descriptor(OpKind.BROADCAST, ReduceOp.NONE, "uint8", data.shape, root=part.rank)
            group.post(descriptor, data if is_own else None, [] if is_own else [data]).wait()
        return columns


def _columns_of(returned: Any, samples: int) -> Columns:
    if isinstance(returned, Mapping):
        columns: Columns = {str(key): value for key, value in returned.items()}
    else:
        columns = dict(enumerate(returned)) if isinstance(returned, tuple | list) else {UNNAMED: returned}
    for value in columns.values():
        if not isinstance(value, Tensor) or value.shape[:1] != (samples,):
            found = f"the shape {list(value.shape)}" if torch.is_tensor(value) else type(value).__name__
            raise ConfigError(
                "team.predict(): The function must return a tensor, or a tuple or dict of tensors, with one "
                f"row for each sample. For a batch of {samples}, it returned {found}."
            )
    return {key: download(value) for key, value in columns.items()}


def _concatenate(pieces: list[Columns]) -> Columns:
    """Join the rows of ``pieces``. Their dtypes may differ, because members may differ in autocast."""
    if len({frozenset((key, rows.shape[1:]) for key, rows in piece.items()) for piece in pieces}) > 1:
        raise ConfigError("team.predict(): The rows differ in shape between batches. Pad them to one shape.")
    return {key: torch.cat([piece[key] for piece in pieces]) for key in pieces[0]}
