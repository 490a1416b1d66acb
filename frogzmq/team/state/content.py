"""A team's state dicts, and those by content: a manifest, and chunks named by their digests. No pickle.

A manifest's tree is JSON in which everything but None, booleans, integers and strings is ``[kind, value]``;
tensors are numbers in the manifest's list.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Iterator, Mapping
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np
import torch

from frogzmq.backend.tensors import Bytes, as_bytes, dtype_name, host_copy
from frogzmq.digests import digest_chunk
from frogzmq.errors import ConfigError, WireError
from frogzmq.team.schedule import name_of
from frogzmq.wire.team import STATE_CHUNK_BYTES, Position, StateManifest, TensorEntry


def encode(value: Any, tensors: list[torch.Tensor], where: str) -> Any:
    """The tree of ``value``; its tensors are appended. ``ConfigError`` names what cannot be handed over."""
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
        if hasattr(value, "_metadata"):  # versions of a model's layers
            return ["module", encode([dict(value), value._metadata], tensors, where)]
        pairs = [[encode(each, tensors, f"{where}[{pair[0]!r}]") for each in pair] for pair in value.items()]
        return ["counter" if isinstance(value, Counter) else "dict", pairs]
    raise ConfigError(
        f"{where} is a {type(value).__name__}, which a Team cannot send to another machine. state_dict() may "
        "contain only tensors, arrays, numbers, strings, and lists, tuples and dicts of these."
    )


def decode(tree: Any, tensors: list[torch.Tensor]) -> Any:
    """What ``encode`` was given; ``WireError`` where that is no such tree."""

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
        "dtype": lambda name: torch.empty(0, dtype=getattr(torch, name)).dtype,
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
        kinds.clear()  # its circle of references would keep the tensors until the next collection


class StateChunk(NamedTuple):
    data: Bytes
    dtype: str  # floats travel packed


def _chunks(tensor: torch.Tensor) -> Iterator[StateChunk]:
    data = as_bytes(tensor)
    dtype = dtype_name(tensor)
    return (
        StateChunk(data[at : at + STATE_CHUNK_BYTES], dtype) for at in range(0, len(data), STATE_CHUNK_BYTES)
    )


class Content:
    """A state, or a step's outcome, that never changes. It is hashed only when somebody asks for that.

    The tensors in ``value`` are contiguous, on the CPU, and nobody else's.
    """

    def __init__(self, position: Position, value: Any) -> None:
        self.position = position
        self.value = value

    @classmethod
    def copy_of(cls, position: Position, value: Any) -> Content:
        tensors: list[torch.Tensor] = []
        tree = encode(value, tensors, "state")
        return cls(position, decode(tree, [host_copy(tensor) for tensor in tensors]))

    @cached_property
    def _hashed(self) -> tuple[StateManifest, dict[str, StateChunk]]:
        tensors: list[torch.Tensor] = []
        tree = encode(self.value, tensors, "state")
        entries = []
        chunks = dict[str, StateChunk]()
        for tensor in tensors:
            named = [(digest_chunk(chunk.data).hex(), chunk) for chunk in _chunks(tensor)]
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

    def sealed(self) -> Position:
        """Its position, with a lineage that only the same bytes have."""
        digests = [entry.chunks for entry in self.manifest.tensors]
        lineage = name_of(self.position.step, self.manifest.tree, digests)
        return self.position.model_copy(update={"lineage": lineage, "sealed": True})


class Assembly:
    """Contents that are being put together. ``missing``: where each chunk belongs that has yet to come."""

    def __init__(self, manifests: list[StateManifest]) -> None:
        self.missing: dict[str, list[Bytes]] = {}
        self.found: dict[str, Bytes] = {}
        self._parts = [(manifest, list(map(self._room, manifest.tensors))) for manifest in manifests]

    def _room(self, entry: TensorEntry) -> torch.Tensor:
        tensor = torch.empty(entry.shape, dtype=getattr(torch, entry.dtype), device="cpu")
        for digest, chunk in zip(entry.chunks, _chunks(tensor), strict=True):
            self.missing.setdefault(digest, []).append(chunk.data)
        return tensor

    @property
    def missing_bytes(self) -> int:
        return sum(len(places[0]) for places in self.missing.values())

    def put(self, digest: str, data: Bytes) -> bool:
        """Take a missing chunk; False where these are not its bytes."""
        places = self.missing[digest]
        if any(len(place) != len(data) for place in places) or digest_chunk(data).hex() != digest:
            return False
        for place in places:
            np.copyto(place, data)
        self.found[digest] = self.missing.pop(digest)[0]
        return True

    def fill(self, look_up: Callable[[str], Bytes | None]) -> None:
        """Take what is at hand."""
        for digest in list(self.missing):
            data = look_up(digest)
            if data is not None:
                self.put(digest, data)

    def contents(self) -> list[Content]:
        assert not self.missing
        return [Content(each.position, decode(each.tree, tensors)) for each, tensors in self._parts]
