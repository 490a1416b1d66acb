"""The encoding of sparse chunks."""

import numpy as np
import pytest
from support.wire.wire_samples import CHUNK

from frogzmq.base.types import Role
from frogzmq.errors import WireError
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.blocks import (
    BLOCK_BYTES,
    SPARSE_WIDTH,
    SparseChunk,
    digest_block,
    encode_sparse,
    split_blocks,
)
from frogzmq.fabric.wire.frames import decode_payload, encode_chunk

DATA = np.random.default_rng(0).standard_normal(30_000).astype("<f4").tobytes()
BLOCKS = split_blocks(memoryview(DATA))


def sparse(indices):
    return SparseChunk([digest_block(block) for block in BLOCKS], {index: BLOCKS[index] for index in indices})


def decode(payload, role=Role.PART):
    return decode_payload(encode_chunk(CHUNK._replace(role=role, size=len(DATA)), SPARSE_WIDTH), payload)


@pytest.mark.parametrize("width", [0, 4])
@pytest.mark.parametrize("indices", [[], [1], [3], [3, 0, 2]])
def test_round_trip_and_wrong_lengths(indices, width):
    chunk = sparse(indices)
    payload = encode_sparse(chunk, width)
    assert decode(payload) == chunk
    assert (len(payload) < chunk.included_bytes) == bool(width and indices)
    for damaged in (b"", payload[:-1], payload + b"\0"):
        with pytest.raises(WireError):
            decode(damaged)


@pytest.mark.parametrize("role", [Role.MESSAGE, Role.STORE])
def test_only_chunks_of_collectives_may_be_sparse(role):
    with pytest.raises(WireError):
        decode(encode_sparse(sparse([1])), role)


def test_one_request_can_name_all_blocks_of_the_largest_chunk():
    assert limits.CHUNK_BLOCKS * BLOCK_BYTES >= limits.CHUNK_BYTES
