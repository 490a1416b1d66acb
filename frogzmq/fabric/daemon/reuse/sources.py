"""The places in which a receiver looks for omitted blocks, and how it rebuilds a chunk from them.

Everything here may run in any thread.
"""

from __future__ import annotations

from typing import NamedTuple, Protocol

import numpy as np

from frogzmq.base.digests import matches
from frogzmq.base.types import GroupId
from frogzmq.fabric.memory.block_cache import BlockCache
from frogzmq.fabric.wire.blocks import BLOCK_BYTES, SparseChunk, digest_block, split_blocks
from frogzmq.fabric.wire.frames import ChunkHeader


class BlockSource(Protocol):
    def read(self, offset: int, digest: bytes, target: memoryview) -> bool:
        """Copy what may be the block at ``offset`` of a tensor. Return False if there is no candidate."""


class OldOutput(NamedTuple):
    """What the tensor of a broadcast's receiver held when the rank called the operation."""

    data: memoryview

    def read(self, offset: int, digest: bytes, target: memoryview) -> bool:
        target[:] = self.data[offset : offset + len(target)]
        return True


class CachedBlocks(NamedTuple):
    """One group's blocks in the gather cache."""

    cache: BlockCache
    gid: GroupId

    def read(self, offset: int, digest: bytes, target: memoryview) -> bool:
        return self.cache.read(self.gid, digest, target)


class Rebuilt(NamedTuple):
    """A verified payload, or the indices of the blocks to request. With neither, the chunk is corrupt."""

    payload: memoryview | None
    missing: list[int]


def rebuild(header: ChunkHeader, chunk: SparseChunk, source: BlockSource, offset: int) -> Rebuilt:
    """Complete a sparse chunk that starts at ``offset`` of its tensor.

    Blocks are copied before they are verified, so the source may change at any time.
    """
    payload = np.empty(header.size, np.uint8).data
    blocks = split_blocks(payload)
    candidates, absent = [], []
    for index, block in enumerate(blocks):
        if index in chunk.blocks:
            block[:] = chunk.blocks[index]
        elif source.read(offset + index * BLOCK_BYTES, chunk.digests[index], block):
            candidates.append(index)
        else:
            absent.append(index)

    def is_wrong(index: int) -> bool:
        return digest_block(blocks[index]) != chunk.digests[index]

    # If the first candidate is right, the others usually are, and one hash verifies them all.
    if not absent and not any(map(is_wrong, candidates[:1])) and matches(payload, header.digest):
        return Rebuilt(payload, [])
    return Rebuilt(None, sorted([*absent, *filter(is_wrong, candidates)]))
