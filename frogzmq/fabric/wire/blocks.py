"""Sparse chunks, which replace the blocks that their receiver probably has with references."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple, TypeAlias

from blake3 import blake3

from frogzmq.errors import WireError
from frogzmq.fabric.wire.floats import compress_floats, decompress_floats

BLOCK_BYTES = 32 << 10
"""FSDP interleaves adapters with frozen weights, so larger blocks match less. Smaller ones hash slower."""
BLOCK_DIGEST_BYTES = 16  # It only finds a block. The chunk's full digest verifies it.
SPARSE_WIDTH = 255  #: The ``width`` in the header of a sparse chunk.
SMALL_GATHER_BYTES = 256 << 10  #: An all-gather of contributions up to this size is always sent whole.
SMALL_BROADCAST_BYTES = 1 << 20  #: So is a broadcast up to this size, for which a round trip would matter.


class SparseChunk(NamedTuple):
    """A chunk of a broadcast or all-gather that omits some of its *blocks*, which are ranges of 32 KiB.

    Its header has the ``width`` 255, and the size and digest of the whole chunk. The payload consists of:

    1. The first 16 bytes of each block's BLAKE3 hash.
    2. One byte for each block, which is 1 if it is included and 0 if it is omitted.
    3. One byte with the ``width`` of the included blocks, which is 0 if they are uncompressed.
    4. The included blocks, which are concatenated before they are compressed.

    The receiver rebuilds the chunk from the blocks that it has, and requests the others with ``WantBlocks``.
    """

    digests: list[bytes]
    blocks: dict[int, memoryview]  # The included blocks by index.

    @property
    def included_bytes(self) -> int:
        return sum(map(len, self.blocks.values()))


Sparsifier: TypeAlias = Callable[[memoryview], SparseChunk | None]
"""Omits blocks of a payload, or returns None if it is better sent whole. Any thread may call it."""


def split_blocks(data: memoryview) -> list[memoryview]:
    """Return views of the blocks of ``data``. The last one may be short."""
    return [data[start : start + BLOCK_BYTES] for start in range(0, len(data), BLOCK_BYTES)]


def split_digests(data: bytes) -> list[bytes]:
    return [data[start : start + BLOCK_DIGEST_BYTES] for start in range(0, len(data), BLOCK_DIGEST_BYTES)]


def digest_block(block: memoryview) -> bytes:
    return blake3(block).digest(BLOCK_DIGEST_BYTES)


def encode_sparse(chunk: SparseChunk, width: int = 0) -> bytes:
    """Encode a sparse chunk's payload. A nonzero ``width`` is the size of the floats to compress."""
    included = b"".join(chunk.blocks[index] for index in sorted(chunk.blocks))
    compressed = compress_floats(included, width) if width else None
    flags = bytes(index in chunk.blocks for index in range(len(chunk.digests)))
    if compressed is None:
        return b"".join((*chunk.digests, flags, b"\0", included))
    return b"".join((*chunk.digests, flags, bytes([width]), compressed))


def decode_sparse(payload: memoryview, size: int) -> SparseChunk:
    """Decode the payload of a sparse chunk of ``size`` bytes. Raises ``WireError`` if it is invalid."""
    count = -(-size // BLOCK_BYTES)
    flags_at = count * BLOCK_DIGEST_BYTES
    width_at = flags_at + count
    if len(payload) <= width_at:
        raise WireError(f"A sparse chunk of {count} blocks cannot have only {len(payload)} bytes.")
    indices = [index for index, flag in enumerate(payload[flags_at:width_at]) if flag]
    expected_bytes = sum(min(BLOCK_BYTES, size - index * BLOCK_BYTES) for index in indices)
    included = payload[width_at + 1 :]
    if payload[width_at]:
        included = decompress_floats(included, payload[width_at], expected_bytes)
    if len(included) != expected_bytes:
        raise WireError(f"A sparse chunk includes {len(included)} bytes; expected {expected_bytes}.")
    digests = split_digests(bytes(payload[:flags_at]))
    return SparseChunk(digests, dict(zip(indices, split_blocks(included), strict=True)))
