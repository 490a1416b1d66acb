"""Training states and state dicts as store content, and their export as safetensors. Does not need torch.

The content of a state has the kind ``"state"``. Its index is the JSON of the ``StateManifest``, and its data
is the chunks of the tensors. ``team.state.content`` converts between tensors and a ``StateManifest``.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping
from math import prod
from pathlib import Path
from typing import Any

from frogzmq.base.files import explain_os_errors, open_atomic
from frogzmq.base.stored import StoredFormat, UnreadableFile
from frogzmq.base.types import DTYPES
from frogzmq.errors import ConfigError, IntegrityError, WireError
from frogzmq.fabric.wire.content import ChunkRef, ContentManifest, build_manifest
from frogzmq.fabric.wire.team import STATE_CHUNK_BYTES, Position, StateManifest, TensorEntry

ReadChunk = Callable[[str], bytes | None]
"""Returns the verified bytes of the chunk with a digest, or None if it is missing or damaged."""

SAFETENSORS_DTYPES = {
    "bool": "BOOL",
    "bfloat16": "BF16",
    "complex64": "C64",
    "float8_e4m3fn": "F8_E4M3",
    "float8_e4m3fnuz": "F8_E4M3FNUZ",
    "float8_e5m2": "F8_E5M2",
    "float8_e5m2fnuz": "F8_E5M2FNUZ",
    "float8_e8m0fnu": "F8_E8M0",
    **{f"float{bits}": f"F{bits}" for bits in (16, 32, 64)},
    **{f"int{bits}": f"I{bits}" for bits in (8, 16, 32, 64)},
    **{f"uint{bits}": f"U{bits}" for bits in (8, 16, 32, 64)},
}
_HEADER_ALIGNMENT = 8
# A plain state dict's index leaves out the fields that are newer than release 0.12.0, so its digest stays.
_NEWER_FIELDS = {"position": {"epoch_loss", "latest_setup", "undone_steps", "whole_size", "loss_forms"}}


# ------------------------------------------------------------------------------ manifests
def tensor_bytes(entry: TensorEntry) -> int:
    return prod(entry.shape) * DTYPES[entry.dtype].itemsize


MANIFEST = StoredFormat(StateManifest, "manifest of a state", version=2, remedy="Use another one.")


def tensor_chunks(entry: TensorEntry) -> list[ChunkRef]:
    """Return the chunks of a tensor, in order."""
    size = tensor_bytes(entry)
    return [
        ChunkRef(digest, min(STATE_CHUNK_BYTES, size - index * STATE_CHUNK_BYTES))
        for index, digest in enumerate(entry.chunks)
    ]


def data_chunks(state: StateManifest) -> list[ChunkRef]:
    """Return the chunks of all tensors, in order and with repeats."""
    return [chunk for entry in state.tensors for chunk in tensor_chunks(entry)]


def index_pieces(state: StateManifest) -> list[bytes]:
    """Return the JSON of a state's manifest, cut into chunks."""
    is_plain = state.position == Position()
    text = state.model_dump_json(exclude=_NEWER_FIELDS if is_plain else None).encode()
    return [text[at : at + STATE_CHUNK_BYTES] for at in range(0, len(text), STATE_CHUNK_BYTES)]


def to_content(state: StateManifest) -> tuple[ContentManifest, dict[str, bytes]]:
    """Return the store's manifest of a state, and the bytes of its pages and index chunks by digest."""
    pieces = index_pieces(state)
    index = [ChunkRef.of(piece) for piece in pieces]
    manifest, pages = build_manifest("state", index, data_chunks(state))
    return manifest, pages | {chunk.digest: piece for chunk, piece in zip(index, pieces, strict=True)}


def from_content(manifest: ContentManifest, index: bytes) -> StateManifest:
    """Parse the state that ``manifest`` describes. ``index`` is the concatenation of its index chunks.

    Raises:
        WireError: If the content is not a valid state.
    """
    if manifest.kind != "state":
        raise WireError(f"The content {manifest.digest[:12]} is a {manifest.kind}, not a state.")
    try:
        state = MANIFEST.parse(index, f"The content {manifest.digest[:12]}")
    except UnreadableFile as error:
        raise WireError(str(error)) from None
    if not set(data_chunks(state)) <= set(manifest.data):
        raise WireError(f"The state {manifest.digest[:12]} has tensors that its manifest does not list.")
    return state


# ------------------------------------------------------------------------------ trees
def children(tree: Any) -> dict[str, Any]:
    """Return the subtrees of a dict by key, or of a sequence by index. Any other tree has none.

    Raises:
        WireError: If the tree is malformed.
    """
    try:
        match tree:
            case ["dict" | "counter", pairs]:
                return {str(key): item for key, item in pairs}
            case ["list" | "tuple", items]:
                return {str(index): item for index, item in enumerate(items)}
            case ["module" | "deque", [_, [items, _]]]:
                return children(items)
    except (TypeError, ValueError) as error:
        raise WireError(f"The structure of the state is malformed: {error!r}.") from None
    return {}


def subtree(tree: Any, *keys: str) -> Any:
    """Return the tree of ``state[keys[0]][keys[1]]...``, or None if there is no such value."""
    for key in keys:
        tree = children(tree).get(key)
    return tree


def tensor_paths(tree: Any, path: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], int]]:
    """Yield the keys that lead to each tensor of a tree, and the tensor's index."""
    match tree:
        case ["tensor", index]:
            yield path, index
        case ["array" | "scalar", inner]:
            yield from tensor_paths(inner, path)
        case _:
            for key, child in children(tree).items():
                yield from tensor_paths(child, (*path, key))


def named_tensors(state: StateManifest, *keys: str) -> dict[str, TensorEntry]:
    """Return the tensors in ``state[keys[0]][keys[1]]...``. The keys of nested values are joined with dots.

    Raises:
        ConfigError: If two tensors have the same name.
        WireError: If the tree is malformed.
    """
    tensors: dict[str, TensorEntry] = {}
    for path, index in tensor_paths(subtree(state.tree, *keys)):
        if not (isinstance(index, int) and 0 <= index < len(state.tensors)):
            raise WireError(f"The structure of the state is malformed: there is no tensor {index!r}.")
        name, entry = ".".join(path) or "tensor", state.tensors[index]
        if tensors.setdefault(name, entry) is not entry:
            raise ConfigError(f"Two tensors of the state would both be named {name}. Rename one of them.")
    return tensors


# ------------------------------------------------------------------------------ safetensors
def write_safetensors(
    path: Path,
    tensors: Mapping[str, TensorEntry],
    read_chunk: ReadChunk,
    *,
    metadata: Mapping[str, str] | None = None,
    progress: Callable[[int, int], None] | None = None,
) -> None:
    """Write a safetensors file atomically, with only one chunk in memory at a time.

    The format cannot share data, so tied weights are written once for each name.

    Args:
        path: The file to create or replace.
        tensors: The tensors by name, as ``named_tensors`` returns them.
        read_chunk: Supplies the data.
        metadata: Text to add to the file's header.
        progress: Called with the bytes written so far and the total.

    Raises:
        ConfigError: If safetensors does not support a dtype, or if the file cannot be written.
        IntegrityError: If a chunk is missing or damaged.
    """
    ordered = _in_file_order(tensors)
    header = _safetensors_header(ordered, metadata or {})
    total_bytes = sum(map(tensor_bytes, ordered.values()))
    done_bytes = 0
    with explain_os_errors(f"Cannot write {path}", path), open_atomic(path) as file:
        file.write(header)
        for name, entry in ordered.items():
            for chunk in tensor_chunks(entry):
                data = read_chunk(chunk.digest)
                if data is None or len(data) != chunk.size:
                    raise IntegrityError(f"Chunk {chunk.digest[:12]} of {name} is missing or damaged.")
                done_bytes += file.write(data)
                if progress is not None:
                    progress(done_bytes, total_bytes)


def safetensors_chunks(tensors: Mapping[str, TensorEntry]) -> list[ChunkRef]:
    """Return the chunks in the order in which ``write_safetensors`` reads them."""
    return [chunk for entry in _in_file_order(tensors).values() for chunk in tensor_chunks(entry)]


def _in_file_order(tensors: Mapping[str, TensorEntry]) -> dict[str, TensorEntry]:
    """Sort the widest dtypes first. That aligns every tensor without padding, which the format forbids."""
    return dict(sorted(tensors.items(), key=lambda pair: -DTYPES[pair[1].dtype].itemsize))


def _safetensors_header(tensors: Mapping[str, TensorEntry], metadata: Mapping[str, str]) -> bytes:
    header: dict[str, Any] = {"__metadata__": {"format": "pt", **metadata}}  # Transformers requires "format"
    offset = 0
    for name, entry in tensors.items():
        if name in header:
            raise ConfigError(f"safetensors reserves the name {name}. Rename that tensor.")
        if entry.dtype not in SAFETENSORS_DTYPES:
            raise ConfigError(
                f"{name} has the dtype {entry.dtype}, which safetensors does not support. Load the state "
                "in Python instead."
            )
        end = offset + tensor_bytes(entry)
        dtype = SAFETENSORS_DTYPES[entry.dtype]
        header[name] = {"dtype": dtype, "shape": entry.shape, "data_offsets": [offset, end]}
        offset = end
    text = json.dumps(header, separators=(",", ":")).encode()
    text += b" " * (-len(text) % _HEADER_ALIGNMENT)
    return len(text).to_bytes(8, "little") + text
