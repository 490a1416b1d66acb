"""Content-addressed training state: a manifest, and chunks of tensor data that are named by their digests.

Pickle is not used. A manifest's *tree* describes the structure of the state in JSON. None, booleans, integers
and strings are stored as they are, and every other value as ``[kind, value]``. A tensor is stored as its
index in the manifest's list of tensors.
"""

from __future__ import annotations

import copy
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Iterator, Mapping
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np
import torch

from frogzmq.backend.buffers import dtype_name
from frogzmq.base.digests import digest_chunk
from frogzmq.devices.conversion import Bytes, as_bytes, is_plain
from frogzmq.devices.transfers import download
from frogzmq.errors import ConfigError, WireError
from frogzmq.fabric.wire.team import METADATA_KEY, STATE_CHUNK_BYTES, Position, StateManifest, TensorEntry


def encode(value: Any, tensors: list[torch.Tensor], where: str) -> Any:
    """Return the tree of ``value``, and append its tensors to ``tensors``.

    Raises:
        ConfigError: If ``value`` contains an unsupported type. ``where`` names ``value`` in the message.
    """
    if isinstance(value, np.ndarray | np.generic) and value.dtype.kind in "biufc":
        kind = "array" if isinstance(value, np.ndarray) else "scalar"
        return [kind, encode(torch.from_numpy(np.array(value)), tensors, where)]
    if value is None or isinstance(value, bool | int | str):
        return value
    if isinstance(value, float | bytes):
        return ["float" if isinstance(value, float) else "bytes", value.hex()]
    if isinstance(value, torch.Tensor):
        dtype_name(value)
        tensors.append(value)
        return ["tensor", len(tensors) - 1]
    if isinstance(value, torch.dtype):
        return ["dtype", str(value).removeprefix("torch.")]
    if isinstance(value, deque):
        return ["deque", encode([list(value), value.maxlen], tensors, where)]
    if isinstance(value, list | tuple):
        items = [encode(item, tensors, f"{where}[{index}]") for index, item in enumerate(value)]
        return ["list" if isinstance(value, list) else "tuple", items]
    if isinstance(value, Mapping):
        if hasattr(value, "_metadata"):  # a module's state dict records the versions of its layers
            return ["module", encode([dict(value), value._metadata], tensors, where)]
        pairs = [[encode(item, tensors, f"{where}[{pair[0]!r}]") for item in pair] for pair in value.items()]
        return ["counter" if isinstance(value, Counter) else "dict", pairs]
    raise ConfigError(
        f"{where} is a {type(value).__name__}, which cannot be sent to another machine. state_dict() may "
        "contain only tensors, arrays, numbers, strings, and lists, tuples and dicts of these."
    )


def decode(tree: Any, tensors: list[torch.Tensor]) -> Any:
    """Rebuild the value that ``encode`` turned into ``tree`` and ``tensors``.

    Raises:
        WireError: If the tree is malformed.
    """

    def module(items: dict[str, Any], metadata: Any) -> Any:
        state: Any = OrderedDict(items)
        state._metadata = metadata
        return state

    def read(node: Any) -> Any:
        return kinds[node[0]](node[1]) if isinstance(node, list) else node

    kinds: dict[str, Callable[[Any], Any]] = {
        "float": float.fromhex,
        "bytes": bytes.fromhex,
        "tensor": tensors.__getitem__,
        "array": lambda node: read(node).numpy(),
        "scalar": lambda node: read(node).numpy()[()],
        "dtype": lambda name: torch.empty(0, dtype=getattr(torch, name), device="cpu").dtype,
        "deque": lambda node: deque(*read(node)),
        "list": lambda items: list(map(read, items)),
        "tuple": lambda items: tuple(map(read, items)),
        "module": lambda node: module(*read(node)),
        "dict": lambda pairs: {read(key): read(item) for key, item in pairs},
        "counter": lambda pairs: Counter({read(key): read(item) for key, item in pairs}),
    }
    try:
        return read(tree)
    except (LookupError, TypeError, ValueError, AttributeError) as error:
        raise WireError(f"The team's training state is malformed: {error!r}.") from None
    finally:
        kinds.clear()  # break the reference cycle, which would keep the tensors alive until the next GC


class StateChunk(NamedTuple):
    """Up to ``STATE_CHUNK_BYTES`` of one tensor's data."""

    data: Bytes
    dtype: str  # lets the transport compress floating-point data


def _split_into_chunks(tensor: torch.Tensor) -> Iterator[StateChunk]:
    has_own_memory = type(tensor) in (torch.Tensor, torch.nn.Parameter)  # a subclass may wrap other tensors
    data = as_bytes(tensor if has_own_memory and is_plain(tensor) else download(tensor))
    dtype = dtype_name(tensor)
    return (
        StateChunk(data[at : at + STATE_CHUNK_BYTES], dtype) for at in range(0, len(data), STATE_CHUNK_BYTES)
    )


def _without_metadata(value: Any) -> Any:
    """Return a shallow copy of ``value`` without ``METADATA_KEY``, or ``value`` if it lacks the key."""
    if isinstance(value, dict) and METADATA_KEY in value:
        value = copy.copy(value)
        del value[METADATA_KEY]
    return value


class Content:
    """An immutable snapshot of a training state, or of a step's result. It is hashed on first use.

    The tensors in ``value`` must be contiguous and on the CPU, and nothing else may modify them.
    """

    def __init__(self, position: Position, value: Any) -> None:
        self.position = position
        self.value = value

    @classmethod
    def copy_of(cls, position: Position, value: Any) -> Content:
        """Take a snapshot of ``value``, copying its tensors to the CPU."""
        tensors: list[torch.Tensor] = []
        tree = encode(value, tensors, "state")
        return cls(position, decode(tree, [download(tensor) for tensor in tensors]))

    @cached_property
    def _hashed(self) -> tuple[StateManifest, dict[str, StateChunk]]:
        tensors: list[torch.Tensor] = []
        value = _without_metadata(self.value)
        if value is not self.value:  # encode the metadata last, so that it shifts no other tensor's index
            value[METADATA_KEY] = self.value[METADATA_KEY]
        tree = encode(value, tensors, "state")
        entries = []
        chunks = dict[str, StateChunk]()
        for tensor in tensors:
            named = [(digest_chunk(chunk.data).hex(), chunk) for chunk in _split_into_chunks(tensor)]
            digests = [digest for digest, _ in named]
            entries.append(TensorEntry(dtype=dtype_name(tensor), shape=list(tensor.shape), chunks=digests))
            chunks.update(named)
        return StateManifest(position=self.position, tree=tree, tensors=entries), chunks

    @property
    def manifest(self) -> StateManifest:
        return self._hashed[0]

    @property
    def chunks(self) -> dict[str, StateChunk]:
        return self._hashed[1]


class LocalResult(Content):
    """The result of a lone member's step. It lacks the gradients, so no other member can replay it."""


def describe(state: Any) -> tuple[Any, list[list[str]]]:
    """Return the tree of a state and the chunk digests of each tensor. ``METADATA_KEY`` is ignored.

    This also works on a live state, whose tensors may be on any device. It copies at most one at a time.
    """
    tensors: list[torch.Tensor] = []
    tree = encode(_without_metadata(state), tensors, "state")
    digests = [[digest_chunk(chunk.data).hex() for chunk in _split_into_chunks(tensor)] for tensor in tensors]
    return tree, digests


class Assembly:
    """Rebuilds snapshots from their manifests, one chunk at a time.

    Attributes:
        missing: For the digest of each chunk that is still needed, the tensor memory that it will fill.
        found: The data of each chunk that has been received, by digest.
    """

    def __init__(self, manifests: list[StateManifest]) -> None:
        self.missing: dict[str, list[Bytes]] = {}
        self.found: dict[str, Bytes] = {}
        self._snapshots = [(manifest, list(map(self._allocate, manifest.tensors))) for manifest in manifests]

    def _allocate(self, entry: TensorEntry) -> torch.Tensor:
        tensor = torch.empty(entry.shape, dtype=getattr(torch, entry.dtype), device="cpu")
        for digest, chunk in zip(entry.chunks, _split_into_chunks(tensor), strict=True):
            self.missing.setdefault(digest, []).append(chunk.data)
        return tensor

    @property
    def missing_bytes(self) -> int:
        return sum(len(targets[0]) for targets in self.missing.values())

    def put(self, digest: str, data: Bytes) -> bool:
        """Copy a missing chunk into its tensors. Return False if ``data`` does not match ``digest``."""
        targets = self.missing[digest]
        if any(len(target) != len(data) for target in targets) or digest_chunk(data).hex() != digest:
            return False
        for target in targets:
            np.copyto(target, data)
        self.found[digest] = self.missing.pop(digest)[0]
        return True

    def fill(self, read_chunk: Callable[[str], Bytes | None]) -> None:
        """Add every missing chunk that ``read_chunk`` can supply."""
        for digest in list(self.missing):
            data = read_chunk(digest)
            if data is not None:
                self.put(digest, data)

    def contents(self) -> list[Content]:
        """Return the snapshots, in the order of the manifests. No chunk may be missing."""
        assert not self.missing
        return [
            Content(manifest.position, decode(manifest.tree, tensors))
            for manifest, tensors in self._snapshots
        ]
