"""BLAKE3 digests of chunks, and Merkle roots that identify a tensor by its manifest.

A manifest is the ordered list of the digests of a tensor's chunks.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, TypeAlias, cast

from blake3 import blake3

from frogzmq.base.types import Digest
from frogzmq.errors import WireError

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray

Buffer: TypeAlias = "bytes | bytearray | memoryview | NDArray[np.uint8]"

CHUNK_BYTES = 1 << 20  # large enough to amortize per-message overhead, small enough to pipeline a tensor
DIGEST_BYTES = 32
NO_DIGEST = Digest(bytes(DIGEST_BYTES))
"""Replaces the digest of a chunk that is verified by its AES-GCM tag instead. No payload matches it."""
FANOUT = 1024  # digests per Merkle tree node, which is 32 KiB of hash input

# Deriving a context key costs more than hashing a small chunk, so each hasher is created once and copied.
# Chunks have their own context (domain separation), so no other digest can be mistaken for a chunk's.
_CHUNK_HASHER = blake3(derive_key_context="frogzmq 2026 v1 chunk")
_MANIFEST_HASHER = blake3(derive_key_context="frogzmq 2026 v1 manifest")


def digest_chunk(buf: Buffer) -> Digest:
    """Return the chunk digest of a contiguous buffer. The GIL is released while a large buffer is hashed."""
    hasher = _CHUNK_HASHER.copy()
    hasher.update(buf)  # type: ignore[arg-type]  # Python 3.11's types cannot declare an array as a buffer
    return Digest(hasher.digest())


def matches(buf: Buffer, digest: Digest) -> bool:
    return digest_chunk(buf) == digest


def root_of(digests: Sequence[Digest]) -> Digest:
    """Return the Merkle root of a list of chunk digests.

    The root is a digest of the chunk count and the chunk digests in order. A list longer than ``FANOUT`` is
    first grouped into nodes of that size, level by level, so that every hash input is short and a subtree can
    be verified independently. Nodes and roots have different prefixes and cannot be confused.

    Raises:
        WireError: If a digest is not 32 bytes long.
    """
    for index, digest in enumerate(digests):
        if len(digest) != DIGEST_BYTES:
            raise WireError(
                f"Digest {index} of a manifest has {len(digest)} bytes instead of {DIGEST_BYTES}."
            )
    level = 0
    level_digests = digests
    while len(level_digests) > FANOUT:
        nodes = [level_digests[start : start + FANOUT] for start in range(0, len(level_digests), FANOUT)]
        level_digests = [_hash_node(b"n", level, len(node), node) for node in nodes]
        level += 1
    return _hash_node(b"r", level, len(digests), level_digests)


def _hash_node(kind: bytes, level: int, count: int, digests: Sequence[Digest]) -> Digest:
    """Hash one node of the Merkle tree.

    ``kind`` is ``b"n"`` for an inner node and ``b"r"`` for the root. ``count`` is the number of children of
    an inner node, or the total number of chunks for the root.
    """
    hasher = _MANIFEST_HASHER.copy()
    hasher.update(kind + bytes((level,)) + count.to_bytes(8, "little") + b"".join(digests))
    return Digest(hasher.digest())


def tensor_root(data: NDArray[np.uint8]) -> Digest:
    """Return the Merkle root of a tensor's bytes. With the fixed chunk size, all machines agree on it."""
    starts = range(0, max(len(data), 1), CHUNK_BYTES)  # an empty tensor has one empty chunk
    return root_of([digest_chunk(data[start : start + CHUNK_BYTES]) for start in starts])


class TensorHasher:
    """Computes ``tensor_root`` incrementally. The result does not depend on how the input is split."""

    __slots__ = ("_chunk_bytes_left", "_digests", "_hasher")

    def __init__(self) -> None:
        self._digests: list[Digest] = []
        self._hasher = _CHUNK_HASHER.copy()
        self._chunk_bytes_left = CHUNK_BYTES

    def feed(self, data: NDArray[np.uint8]) -> None:
        offset = 0
        size = len(data)
        while offset < size:
            if not self._chunk_bytes_left:
                self._digests.append(Digest(self._hasher.digest()))
                self._hasher = _CHUNK_HASHER.copy()
                self._chunk_bytes_left = CHUNK_BYTES
            length = min(self._chunk_bytes_left, size - offset)
            self._hasher.update(cast(bytes, data[offset : offset + length]))
            self._chunk_bytes_left -= length
            offset += length

    def root(self) -> Digest:
        return root_of([*self._digests, Digest(self._hasher.digest())])
