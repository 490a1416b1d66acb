"""Storage reader and writer that connect ``Checkpoint`` to ``torch.distributed.checkpoint`` (DCP)."""

from __future__ import annotations

import io
from collections.abc import Callable, Sequence
from typing import Any, TypeVar

import torch
from torch.distributed.checkpoint._nested_dict import flatten_state_dict, unflatten_state_dict
from torch.distributed.checkpoint._traverse import set_element
from torch.distributed.checkpoint.default_planner import _create_default_local_metadata
from torch.distributed.checkpoint.metadata import BytesStorageMetadata, Metadata, TensorStorageMetadata
from torch.distributed.checkpoint.planner import LoadItemType, LoadPlan, LoadPlanner, SavePlan, SavePlanner
from torch.distributed.checkpoint.storage import StorageReader, StorageWriter, WriteResult
from torch.futures import Future

from frogzmq.devices.digests import tensor_digest
from frogzmq.devices.transfers import download
from frogzmq.errors import ConfigError
from frogzmq.fabric.wire.team import METADATA_KEY, Position
from frogzmq.team.state.checkpoint.optimizer_names import (
    NO_STATE,
    NamedOptimizerState,
    index_by_position,
    is_optimizer_state,
)
from frogzmq.team.state.content import Content
from frogzmq.team.state.frozen import omitted_tensors

T = TypeVar("T")

# Keys that torch's tutorials use, as in {"app": {"model": ..., "optim": ...}}. Other wrappers are not
# removed, because {"ema": {"model": ...}} must not silently receive the model's weights.
WRAPPER_KEYS = ("app", "app_state")
OPTIMIZER_ALIAS = "optim"


def _completed_future(value: T) -> Future[T]:
    future: Future[T] = Future()
    future.set_result(value)
    return future


def _slice(tensor: torch.Tensor, offsets: Sequence[int], lengths: Sequence[int]) -> torch.Tensor:
    return tensor[tuple(slice(at, at + length) for at, length in zip(offsets, lengths, strict=True))]


class _StorageDefaults:
    """Methods that DCP requires of readers and writers, but that have nothing to do here."""

    def reset(self, checkpoint_id: object = None) -> None:
        """Ignore ``checkpoint_id``, because the ``Checkpoint`` determines the directory."""

    def prepare_local_plan(self, plan: T) -> T:
        return plan

    def prepare_global_plan(self, plans: T) -> T:
        return plans

    @classmethod
    def validate_checkpoint_id(cls, checkpoint_id: object) -> bool:
        return False


class _AliasedEntries(dict[str, Any]):
    """DCP's table of stored values. It lists each value once, but also finds it under its other keys.

    DCP reads this table before it tells the reader which keys it wants, so they are resolved on demand.
    ``unlisted`` are entries that are found only if they are requested.
    """

    def __init__(
        self, entries: dict[str, Any], unlisted: dict[str, Any], resolve: Callable[[str], str | None]
    ) -> None:
        super().__init__(entries)
        self._unlisted = unlisted
        self._resolve = resolve

    def __contains__(self, key: object) -> bool:
        return isinstance(key, str) and self._resolve(key) is not None

    def __missing__(self, key: str) -> Any:
        stored_key = self._resolve(key)
        if stored_key is None:
            raise KeyError(key)
        if stored_key in self._unlisted:
            return self._unlisted[stored_key]
        return BytesStorageMetadata() if stored_key == NO_STATE else self[stored_key]


class CheckpointReader(_StorageDefaults, StorageReader):
    """Serves a loaded checkpoint to DCP, with optimizer state by parameter index or by parameter name.

    A requested tensor of a frozen base that the checkpoint omits is compared with its digest instead.
    """

    def __init__(self, content: Content) -> None:
        state = content.value
        self._omitted = {f"model.{name}": entry for name, entry in omitted_tensors(state).items()}
        self._flat, self._paths = flatten_state_dict(state)
        self._parts = set(state)
        self._optimizers = {
            part: NamedOptimizerState(state, part) for part in state if is_optimizer_state(state[part])
        }

    def _split_key(self, key: str) -> tuple[str, str]:
        """Split a requested key into the name of a stored part, such as "model", and the rest."""
        part, _, rest = key.partition(".")
        if part in WRAPPER_KEYS and part not in self._parts:
            part, _, rest = rest.partition(".")
        if part == OPTIMIZER_ALIAS and part not in self._parts:
            part = "optimizer"
        return part, rest

    def _resolve(self, key: str) -> str | None:
        """Return the stored key for a requested key, ``NO_STATE``, or None if the checkpoint lacks it."""
        part, rest = self._split_key(key)
        stored_key = f"{part}.{rest}" if rest else part
        if stored_key not in self._flat and part in self._optimizers and rest.startswith("state."):
            translated = self._optimizers[part].stored_key(rest.removeprefix("state."))
            if translated is None or translated == NO_STATE:
                return translated
            stored_key = f"{part}.state.{translated}"
        return stored_key if stored_key in self._flat or stored_key in self._omitted else None

    def read_metadata(self, *args: Any, **kwargs: Any) -> Metadata:
        entries = _create_default_local_metadata(self._flat).state_dict_metadata
        shapes = {key: torch.empty(shape, device="meta") for key, (_, shape) in self._omitted.items()}
        unlisted = _create_default_local_metadata(shapes).state_dict_metadata
        return Metadata(_AliasedEntries(entries, unlisted, self._resolve), planner_data=self._paths)

    def set_up_storage_reader(self, *args: Any, **kwargs: Any) -> None:
        """Do nothing, because each rank reads independently."""

    def read_data(self, plan: LoadPlan, planner: LoadPlanner) -> Future[None]:
        for item in plan.items:
            key = item.storage_index.fqn
            stored_key = self._resolve(key)
            assert stored_key is not None
            if stored_key == NO_STATE:
                _clear_parameter_state(planner, item.dest_index.fqn)
            elif stored_key in self._omitted:
                self._verify(stored_key, planner.resolve_tensor(item))
            elif item.type == LoadItemType.BYTE_IO:
                stream = io.BytesIO()
                torch.save(self._plain_value(stored_key, planner, item.dest_index.fqn), stream)
                planner.load_bytes(item, io.BytesIO(stream.getvalue()))
            else:
                target = planner.resolve_tensor(item).detach()
                value: Any = self._flat[stored_key]
                planner.commit_tensor(item, target.copy_(_slice(value, item.storage_offsets, item.lengths)))
        return _completed_future(None)

    def _verify(self, stored_key: str, target: torch.Tensor) -> None:
        if tensor_digest(target) != self._omitted[stored_key][0]:
            raise ConfigError(
                f"Cannot load the frozen parameter {stored_key.removeprefix('model.')}: the checkpoint was "
                'written with frozen="verify" and has only its digest, which this model does not match. Load '
                "the same base model first, unsharded and in the same dtype, or request only trained tensors."
            )

    def _plain_value(self, stored_key: str, planner: Any, target_key: str) -> Any:
        """Return a value that is not a tensor. A group's parameters are named if the target names them."""
        match self._paths[stored_key]:
            case (str(part), "param_groups", int(group), "params") if part in self._optimizers:
                target = getattr(planner, "state_dict", {}).get(target_key)
                if target and isinstance(target[0], str):
                    return self._optimizers[part].group_names(group, target)
        return self._flat[stored_key]


def _clear_parameter_state(planner: Any, key: str) -> None:
    """Empty the target's optimizer state for a parameter that has never been updated.

    ``get_state_dict`` runs a dummy step that creates state for every trainable parameter. Keeping that state
    would, for example, make Adam count one step too many.
    """
    path = planner.mappings[key]
    empty: Any = {}
    set_element(planner.original_state_dict, path[: path.index("state", 1) + 2], empty)


class CheckpointWriter(_StorageDefaults, StorageWriter):
    """Sends every rank's shards to the coordinator, which writes the whole state. Needs no shared disk."""

    def __init__(self, save: Callable[[Content], None]) -> None:
        self._save = save

    def set_up_storage_writer(self, *args: Any, **kwargs: Any) -> None:
        """Do nothing, because DCP calls ``finish`` only on the coordinator."""

    def write_data(self, plan: SavePlan, planner: SavePlanner) -> Future[list[WriteResult]]:
        results = []
        for item in plan.items:
            data = planner.resolve_data(item)
            if isinstance(data, torch.Tensor):
                results.append(WriteResult(item.index, data.nbytes, download(data)))
            else:
                results.append(WriteResult(item.index, len(data.getvalue()), data.getvalue()))
        return _completed_future(results)

    def finish(self, metadata: Metadata, results: list[list[WriteResult]]) -> None:
        flat: dict[str, Any] = {
            name: torch.empty(entry.size, dtype=entry.properties.dtype, device="cpu")
            for name, entry in metadata.state_dict_metadata.items()
            if isinstance(entry, TensorStorageMetadata)
        }
        for result in (result for rank_results in results for result in rank_results):
            name = result.index.fqn
            data = result.storage_data
            if isinstance(data, bytes):
                flat[name] = torch.load(io.BytesIO(data), weights_only=True)
            else:
                _slice(flat[name], result.index.offset or [0] * data.dim(), data.shape).copy_(data)
        self._save(Content(Position(), unflatten_state_dict(flat, metadata.planner_data)))


def restore_keys(saved: Any, own: Any) -> Any:
    """Convert a state that was saved through DCP to the form of ``own``, the team's current state.

    Raises:
        ConfigError: If an optimizer was saved by parameter name, and its groups differ from those in ``own``.
    """
    if not (isinstance(saved, dict) and isinstance(own, dict)):
        return saved
    saved = dict(saved)
    for wrapper in WRAPPER_KEYS:
        if "model" not in saved and wrapper not in own and isinstance(saved.get(wrapper), dict):
            saved = saved.pop(wrapper) | saved
    if OPTIMIZER_ALIAS in saved and OPTIMIZER_ALIAS not in own and "optimizer" not in saved:
        saved["optimizer"] = saved.pop(OPTIMIZER_ALIAS)
    for part, names in own.get(METADATA_KEY, {}).get("parameter_groups", {}).items():
        if is_optimizer_state(saved.get(part)):
            saved[part] = index_by_position(saved[part], own[part], names, part)
    return _undo_flattening(saved, own)


def _undo_flattening(saved: Any, own: Any) -> Any:
    """Restore the integer keys, which DCP turns into strings, and the empty dicts, which it drops."""
    if not (isinstance(saved, dict) and isinstance(own, dict)):
        return saved
    restored = type(own)()
    for key, value in own.items():
        if isinstance(value, dict) and not value:
            restored[key] = value
    for saved_key, value in saved.items():
        is_index = isinstance(saved_key, str) and saved_key not in own and saved_key.isdecimal()
        key = int(saved_key) if is_index else saved_key
        restored[key] = _undo_flattening(value, own.get(key))
    return restored
