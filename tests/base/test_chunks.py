"""Chunk digests are stable, domain-separated from other digests, and detect any change to the data."""

from __future__ import annotations

import numpy as np
import pytest
from blake3 import blake3
from hypothesis import given
from hypothesis import strategies as st

from frogzmq.base.digests import CHUNK_BYTES, digest_chunk, matches, root_of, tensor_root
from frogzmq.base.types import Digest

GOLDEN = {
    b"": "c05c2bf7c7193a356c65f828daa1cd913321e60776621d1f5d50aa1086b498f0",
    b"frog": "0d818c54640ccbe06bbf5155dc69be21ff5fe9efe6b124e70f87880036e0fdb2",
}


@pytest.mark.parametrize("data", GOLDEN)
def test_golden_digests(data):
    """These digests are part of the wire protocol. Changing them requires a new protocol version."""
    assert digest_chunk(data).hex() == GOLDEN[data]


@given(st.binary(max_size=300))
def test_digest_is_the_same_for_every_buffer_type(data):
    expected = blake3(data, derive_key_context="frogzmq 2026 v1 chunk").digest()
    assert digest_chunk(data) == expected
    assert digest_chunk(memoryview(bytearray(data))) == expected
    assert digest_chunk(np.frombuffer(data, np.uint8)) == expected
    assert expected != blake3(data).digest(), "the derivation context must change the digest"


@given(st.binary(min_size=1, max_size=200), st.integers(0, 1 << 20))
def test_flipped_bit_is_detected(data, position):
    digest = digest_chunk(data)
    assert matches(data, digest)
    corrupted = bytearray(data)
    corrupted[position % len(data)] ^= 1 << position % 8
    assert not matches(corrupted, digest)


def test_wrong_length_is_detected():
    digest = digest_chunk(bytes(64))
    assert not matches(bytes(65), digest)
    assert not matches(bytes(64), Digest(digest[:16]))


@pytest.mark.parametrize("sizes", [[0], [1], [CHUNK_BYTES], [CHUNK_BYTES, 1], [CHUNK_BYTES, CHUNK_BYTES]])
def test_a_tensor_is_cut_into_chunks_of_a_fixed_size(sizes):
    chunks = [bytes([number]) * size for number, size in enumerate(sizes)]
    data = np.frombuffer(b"".join(chunks), np.uint8)
    assert tensor_root(data) == root_of([digest_chunk(chunk) for chunk in chunks])
