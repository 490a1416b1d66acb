"""Packed chunks open to the same bytes, and nothing else opens."""

from __future__ import annotations

import struct

import numpy as np
import pytest
import zstandard
from hypothesis import given
from hypothesis import strategies as st

from frogzmq.errors import WireError
from frogzmq.wire.frames import WIDTHS, compress_floats, decompress_floats


def noise(dtype: str, count: int = 20_000) -> bytes:
    return np.random.default_rng(1).standard_normal(count).astype(dtype).tobytes()


@pytest.mark.parametrize(("dtype", "most"), [("<f4", 0.85), ("<f8", 0.92), ("<f2", 0.86)])
def test_noise_gets_shorter_by_what_its_exponents_take(dtype: str, most: float) -> None:
    data = noise(dtype)
    packed = compress_floats(data, int(dtype[-1]))
    assert packed is not None
    assert len(packed) < most * len(data)
    assert decompress_floats(packed, int(dtype[-1]), len(data)) == data


def test_gradients_of_which_most_are_zero_nearly_vanish() -> None:
    rows = np.zeros((1000, 64), "<f4")
    rows[::50] = np.frombuffer(noise("<f4", 20 * 64), "<f4").reshape(20, 64)
    packed = compress_floats(rows.tobytes(), 4)
    assert packed is not None
    assert len(packed) < 0.05 * rows.nbytes
    assert decompress_floats(packed, 4, rows.nbytes) == rows.tobytes()


def test_what_does_not_get_shorter_goes_as_it_is() -> None:
    assert compress_floats(np.random.default_rng(1).bytes(40_000), 4) is None
    assert compress_floats(b"", 4) is None
    assert compress_floats(bytes(30), 4) is None  # not whole numbers


@given(st.binary(min_size=1, max_size=200), st.sampled_from(WIDTHS), st.integers(1, 40))
def test_whatever_packs_opens_to_the_same(data: bytes, width: int, times: int) -> None:
    data *= times * width
    packed = compress_floats(data, width)
    if packed is not None:
        assert len(packed) < len(data)
        assert decompress_floats(packed, width, len(data)) == data


@given(st.binary(max_size=300), st.integers(0, 255), st.integers(0, 400))
def test_garbage_is_refused_or_opens_to_the_size_that_was_said(data: bytes, width: int, size: int) -> None:
    try:
        assert len(decompress_floats(data, width, size)) == size
    except WireError:
        pass


@pytest.mark.parametrize("said", [True, False])
def test_a_part_that_would_grow_beyond_its_place_is_not_opened(said: bool) -> None:
    body = zstandard.ZstdCompressor(write_content_size=said).compress(bytes(50_000_000))
    parts = struct.pack("<2I", len(body), len(body)) + body * 2
    with pytest.raises(WireError, match=f"has {50_000_000 if said else -1} bytes in a place for 100000"):
        decompress_floats(parts, 2, 200_000)


@pytest.mark.parametrize("width", WIDTHS)
def test_nothing_is_never_packed(width: int) -> None:
    with pytest.raises(WireError, match="cannot be 0 bytes"):
        decompress_floats(bytes(16), width, 0)
