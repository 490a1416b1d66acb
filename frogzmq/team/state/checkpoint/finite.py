"""Keeps a state that has diverged to NaN or infinity from replacing a finite checkpoint.

Some tensors are infinite by design, such as attention masks and running minimums. Each non-finite tensor is
therefore compared with the same tensor in the checkpoints on disk, and only a change counts as divergence.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from enum import IntEnum
from functools import cache
from typing import Any

import numpy as np
import torch

from frogzmq.backend.buffers import dtype_name
from frogzmq.base.digests import digest_chunk
from frogzmq.devices.conversion import Bytes, read_bytes
from frogzmq.errors import IntegrityError
from frogzmq.fabric.store.states import tensor_paths
from frogzmq.fabric.wire.team import METADATA_KEY, STATE_CHUNK_BYTES, StateManifest, TensorEntry
from frogzmq.team.state.content import Content, encode

TensorPath = tuple[str, ...]  # the keys that lead to a tensor in a state
ChunkReader = Callable[[str], Bytes | None]

# The NumPy type that each dtype's real numbers are read as, and the exponent bits for 16-bit floats.
_WIDE_FLOATS = {"float32": "f4", "complex64": "f4", "float64": "f8", "complex128": "f8"}
_EXPONENT_MASKS = {"float16": 0x7C00, "complex32": 0x7C00, "bfloat16": 0x7F80, "bcomplex32": 0x7F80}


class Values(IntEnum):
    """The worst kind of value in a tensor."""

    FINITE = 0
    INFINITE = 1
    NAN = 2


class FiniteCheck:
    """Decides whether a state may be written next to the existing checkpoints."""

    def __init__(self) -> None:
        self._may_be_infinite: set[TensorPath] = set()

    def allow_infinities(self, state: Any) -> None:
        """Accept infinities from now on in the tensors that have them in ``state``."""
        tensors: list[torch.Tensor] = []
        for path, index in tensor_paths(encode(state, tensors, "state")):
            data = read_bytes(tensors[index])
            chunks = (data[at : at + STATE_CHUNK_BYTES] for at in range(0, len(data), STATE_CHUNK_BYTES))
            if _classify(chunks, dtype_name(tensors[index])) is Values.INFINITE:
                self._may_be_infinite.add(path)

    def check(self, content: Content, existing: list[StateManifest], read_chunk: ChunkReader) -> None:
        """Raise ``IntegrityError`` if ``content`` has diverged from ``existing``, which is newest first."""
        entries_on_disk = [_entries(manifest) for manifest in existing]
        infinite = set()
        for path, entry in _entries(content.manifest).items():
            values = _classify((content.chunks[digest].data for digest in entry.chunks), entry.dtype)
            if values is Values.FINITE or (values is Values.INFINITE and path in self._may_be_infinite):
                continue
            for manifest, entries in zip(existing, entries_on_disk, strict=True):
                previous = _previous_values(path, entry, entries.get(path), read_chunk)
                if previous is None:
                    continue
                if previous < values:
                    kind = "NaN" if values is Values.NAN else "infinity"
                    raise IntegrityError(
                        f"The tensor {'.'.join(path)} contains {kind}, so the checkpoint for step "
                        f"{manifest.position.step} is kept instead. If training has diverged, restart it to "
                        "resume from there, for example with a lower learning rate."
                    )
                if values is Values.INFINITE:  # only NaN is also compared with the older checkpoint
                    break
            if values is Values.INFINITE:
                infinite.add(path)
        self._may_be_infinite |= infinite


def _previous_values(
    path: TensorPath, entry: TensorEntry, previous: TensorEntry | None, read_chunk: ChunkReader
) -> Values | None:
    """Classify a tensor's earlier version on disk. Return None if there is nothing to compare with."""
    if previous is None or previous.shape != entry.shape:
        is_optimizer_state = len(path) >= 4 and path[1] == "state" and path[2].isdecimal()
        return Values.FINITE if is_optimizer_state else None  # optimizers create their state lazily
    worst = Values.FINITE
    for digest in previous.chunks:
        data = read_chunk(digest)
        if data is None or digest_chunk(data).hex() != digest:
            return None
        worst = max(worst, _classify([data], previous.dtype))
    return worst


def _entries(manifest: StateManifest) -> dict[TensorPath, TensorEntry]:
    paths = tensor_paths(manifest.tree)
    return {path: manifest.tensors[index] for path, index in paths if path[:1] != (METADATA_KEY,)}


def _classify(chunks: Iterable[Bytes], dtype: str) -> Values:
    return max((_classify_chunk(chunk, dtype) for chunk in chunks), default=Values.FINITE)


def _classify_chunk(data: Bytes, dtype: str) -> Values:
    """Classify raw tensor data with NumPy. Torch would compete with training for its thread pool."""
    if dtype in _WIDE_FLOATS:
        numbers = data.view(_WIDE_FLOATS[dtype])
    elif dtype in _EXPONENT_MASKS:
        # All exponent bits are set in an infinity. A NaN has some mantissa bits set as well.
        largest = int((data.view(np.uint16) & 0x7FFF).max())
        mask = _EXPONENT_MASKS[dtype]
        if largest < mask:
            return Values.FINITE
        return Values.INFINITE if largest == mask else Values.NAN
    elif dtype.startswith("float8"):
        numbers = _float8_values(dtype)[data]
    else:
        return Values.FINITE
    if np.isfinite(numbers).all():
        return Values.FINITE
    return Values.NAN if np.isnan(numbers).any() else Values.INFINITE


@cache
def _float8_values(dtype: str) -> Any:
    """Return the value of each of the 256 bit patterns."""
    return torch.arange(256, dtype=torch.uint8, device="cpu").view(getattr(torch, dtype)).float().numpy()
