"""Bytes named by their BLAKE3 digests: chunks, and roots that stand for the list of a tensor's chunks."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, TypeAlias, cast

from blake3 import blake3

from frogzmq.errors import WireError
from frogzmq.types import Digest

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray

Buffer: TypeAlias = "bytes | bytearray | memoryview | NDArray[np.uint8]"

CHUNK_BYTES = 1 << 20  # A message costs little beside it, and a tensor has enough of them to pipeline.
DIGEST_BYTES = 32
FANOUT = 1024  # Digests in one node of a root: 32 KiB of hash input.

# Deriving the key of a context costs more than hashing a small chunk, so it is done once and copied. Chunks
# have a context of their own, so that no other digest can pass for a chunk's.
_CHUNK = blake3(derive_key_context="frogzmq 2026 v1 chunk")
_MANIFEST = blake3(derive_key_context="frogzmq 2026 v1 manifest")


def digest_chunk(buf: Buffer) -> Digest:
    """BLAKE3 of any contiguous buffer. The interpreter lock is released while large ones are hashed."""
    hasher = _CHUNK.copy()
    hasher.update(buf)  # type: ignore[arg-type]  # an array is a buffer too; 3.11's types cannot say so
    return Digest(hasher.digest())


def matches(buf: Buffer, digest: Digest) -> bool:
    return digest_chunk(buf) == digest


def bounds(nbytes: int, chunk_bytes: int = CHUNK_BYTES) -> Iterator[tuple[int, int]]:
    """Byte ranges ``(start, stop)`` of equal chunks (the last may be short); one empty range for no bytes."""
    for start in range(0, max(nbytes, 1), chunk_bytes):
        yield start, min(nbytes, start + chunk_bytes)


def root_of(digests: Sequence[Digest]) -> Digest:
    """Root of a list of chunk digests; ``WireError`` where one is not 32 bytes long.

    A digest over the number of chunks and their digests in order. Above ``FANOUT`` chunks the list is first
    put into nodes of so many each, level by level, so that no hash input is long and a subtree can be checked
    by itself. Nodes and roots begin with different headers, so one cannot be mistaken for the other.
    """
    for place, digest in enumerate(digests):
        if len(digest) != DIGEST_BYTES:
            raise WireError(f"digest {place} of a manifest has {len(digest)} bytes, not {DIGEST_BYTES}")
    level = 0
    row = digests
    while len(row) > FANOUT:
        nodes = [row[start : start + FANOUT] for start in range(0, len(row), FANOUT)]
        row = [_hash(b"n", level, len(node), node) for node in nodes]
        level += 1
    return _hash(b"r", level, len(digests), row)


def _hash(kind: bytes, level: int, count: int, digests: Sequence[Digest]) -> Digest:
    hasher = _MANIFEST.copy()
    hasher.update(kind + bytes((level,)) + count.to_bytes(8, "little") + b"".join(digests))
    return Digest(hasher.digest())


def tensor_root(data: NDArray[np.uint8]) -> Digest:
    """The root of a tensor's bytes, cut every ``CHUNK_BYTES``: the same on every machine."""
    return root_of([digest_chunk(data[start:stop]) for start, stop in bounds(len(data))])


class Tally:
    """``tensor_root`` of bytes that come in pieces, wherever the pieces end."""

    __slots__ = ("_digests", "_hasher", "_room")

    def __init__(self) -> None:
        self._digests: list[Digest] = []
        self._hasher = _CHUNK.copy()
        self._room = CHUNK_BYTES

    def feed(self, data: NDArray[np.uint8]) -> None:
        at = 0
        size = len(data)
        while at < size:
            if not self._room:
                self._digests.append(Digest(self._hasher.digest()))
                self._hasher = _CHUNK.copy()
                self._room = CHUNK_BYTES
            take = min(self._room, size - at)
            self._hasher.update(cast(bytes, data[at : at + take]))
            self._room -= take
            at += take

    def root(self) -> Digest:
        return root_of([*self._digests, Digest(self._hasher.digest())])
