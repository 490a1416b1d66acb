"""A team's checkpoint as storage of ``torch.distributed.checkpoint``."""

from __future__ import annotations

import io
from collections.abc import Callable, Sequence
from typing import Any, TypeVar

import torch
from torch.distributed.checkpoint._nested_dict import flatten_state_dict, unflatten_state_dict
from torch.distributed.checkpoint.default_planner import _create_default_local_metadata
from torch.distributed.checkpoint.metadata import Metadata, TensorStorageMetadata
from torch.distributed.checkpoint.planner import LoadItemType, LoadPlan, LoadPlanner, SavePlan, SavePlanner
from torch.distributed.checkpoint.storage import StorageReader, StorageWriter, WriteResult
from torch.futures import Future

from frogzmq.backend.tensors import host_copy
from frogzmq.team.state.content import Content
from frogzmq.wire.team import Position

T = TypeVar("T")


def _done(value: T) -> Future[T]:
    future: Future[T] = Future()
    future.set_result(value)
    return future


def _part(tensor: torch.Tensor, offsets: Sequence[int], lengths: Sequence[int]) -> torch.Tensor:
    return tensor[tuple(slice(at, at + length) for at, length in zip(offsets, lengths, strict=True))]


class _Storage:
    """What both directions are asked, and have nothing to say to."""

    def reset(self, checkpoint_id: object = None) -> None:
        """The folder is the ``Checkpoint``'s."""

    def prepare_local_plan(self, plan: T) -> T:
        return plan

    def prepare_global_plan(self, plans: T) -> T:
        return plans

    @classmethod
    def validate_checkpoint_id(cls, checkpoint_id: object) -> bool:
        return False


class CheckpointReader(_Storage, StorageReader):
    def __init__(self, content: Content) -> None:
        self._flat, self._paths = flatten_state_dict(content.value)

    def read_metadata(self, *args: Any, **kwargs: Any) -> Metadata:
        metadata = _create_default_local_metadata(self._flat)
        metadata.planner_data = self._paths
        return metadata

    def set_up_storage_reader(self, *args: Any, **kwargs: Any) -> None:
        """Every rank reads for itself."""

    def read_data(self, plan: LoadPlan, planner: LoadPlanner) -> Future[None]:
        for item in plan.items:
            value: Any = self._flat[item.storage_index.fqn]
            if item.type == LoadItemType.BYTE_IO:
                stream = io.BytesIO()
                torch.save(value, stream)
                planner.load_bytes(item, io.BytesIO(stream.getvalue()))
            else:
                target = planner.resolve_tensor(item).detach()
                planner.commit_tensor(item, target.copy_(_part(value, item.storage_offsets, item.lengths)))
        return _done(None)


class CheckpointWriter(_Storage, StorageWriter):
    """Ranks' shards travel to the coordinator, which writes the whole state: there is no shared disk."""

    def __init__(self, save: Callable[[Content], None]) -> None:
        self._save = save

    def set_up_storage_writer(self, *args: Any, **kwargs: Any) -> None:
        """Only the coordinator is asked to ``finish``."""

    def write_data(self, plan: SavePlan, planner: SavePlanner) -> Future[list[WriteResult]]:
        results = []
        for item in plan.items:
            data = planner.resolve_data(item)
            if isinstance(data, torch.Tensor):
                results.append(WriteResult(item.index, data.nbytes, host_copy(data)))
            else:
                results.append(WriteResult(item.index, len(data.getvalue()), data.getvalue()))
        return _done(results)

    def finish(self, metadata: Metadata, results: list[list[WriteResult]]) -> None:
        flat: dict[str, Any] = {
            name: torch.empty(entry.size, dtype=entry.properties.dtype)
            for name, entry in metadata.state_dict_metadata.items()
            if isinstance(entry, TensorStorageMetadata)
        }
        for result in (result for of_rank in results for result in of_rank):
            name = result.index.fqn
            data = result.storage_data
            if isinstance(data, bytes):
                flat[name] = torch.load(io.BytesIO(data), weights_only=True)
            else:
                _part(flat[name], result.index.offset or [0] * data.dim(), data.shape).copy_(data)
        self._save(Content(Position(), unflatten_state_dict(flat, metadata.planner_data)))


def restore_keys(saved: Any, own: Any) -> Any:
    """Undo what saving did to a state dict: keys became strings, empty dicts went. ``own`` is its like."""
    if not (isinstance(saved, dict) and isinstance(own, dict)):
        return saved
    restored = type(own)()
    for key, value in own.items():
        if isinstance(value, dict) and not value:
            restored[key] = value
    for text, value in saved.items():
        key = int(text) if text not in own and text.isdecimal() else text
        restored[key] = restore_keys(value, own.get(key))
    return restored
