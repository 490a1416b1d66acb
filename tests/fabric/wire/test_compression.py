"""Compression of floating-point chunks is lossless, and invalid compressed data is rejected."""

from __future__ import annotations

import struct
from itertools import product

import numpy as np
import pytest
import zstandard
from hypothesis import given
from hypothesis import strategies as st

from frogzmq.errors import WireError
from frogzmq.fabric.wire.floats import WIDTHS, compress_floats, decompress_floats


def noise(dtype: str, count: int = 20_000) -> bytes:
    return np.random.default_rng(1).standard_normal(count).astype(dtype).tobytes()


@pytest.mark.parametrize(("dtype", "max_ratio"), [("<f4", 0.85), ("<f8", 0.92), ("<f2", 0.86)])
def test_gaussian_noise_shrinks_because_its_exponents_compress(dtype: str, max_ratio: float) -> None:
    data = noise(dtype)
    compressed = compress_floats(data, int(dtype[-1]))
    assert compressed is not None
    assert len(compressed) < max_ratio * len(data)
    assert decompress_floats(compressed, int(dtype[-1]), len(data)) == data


def test_sparse_gradients_compress_to_a_small_fraction() -> None:
    rows = np.zeros((1000, 64), "<f4")
    rows[::50] = np.frombuffer(noise("<f4", 20 * 64), "<f4").reshape(20, 64)
    compressed = compress_floats(rows.tobytes(), 4)
    assert compressed is not None
    assert len(compressed) < 0.05 * rows.nbytes
    assert decompress_floats(compressed, 4, rows.nbytes) == rows.tobytes()


def test_incompressible_data_is_left_uncompressed() -> None:
    assert compress_floats(np.random.default_rng(1).bytes(40_000), 4) is None
    assert compress_floats(b"", 4) is None
    assert compress_floats(bytes(30), 4) is None  # The size is not a multiple of the element width.


@given(st.binary(min_size=1, max_size=200), st.sampled_from(WIDTHS), st.integers(1, 40))
def test_compression_round_trip(data: bytes, width: int, repeats: int) -> None:
    data *= repeats * width
    compressed = compress_floats(data, width)
    if compressed is not None:
        assert len(compressed) < len(data)
        assert decompress_floats(compressed, width, len(data)) == data


@given(st.binary(max_size=300), st.integers(0, 255), st.integers(0, 400))
def test_random_bytes_are_rejected_or_decompress_to_the_expected_size(
    data: bytes, width: int, size: int
) -> None:
    try:
        assert len(decompress_floats(data, width, size)) == size
    except WireError:
        pass


@pytest.mark.parametrize("declares_size", [True, False])
def test_plane_larger_than_expected_is_not_decompressed(declares_size: bool) -> None:
    body = zstandard.ZstdCompressor(write_content_size=declares_size).compress(bytes(50_000_000))
    planes = struct.pack("<2I", len(body), len(body)) + body * 2
    with pytest.raises(
        WireError, match=f"declares {50_000_000 if declares_size else -1} bytes; expected 100000"
    ):
        decompress_floats(planes, 2, 200_000)


@pytest.mark.parametrize("width", WIDTHS)
def test_decompressing_to_zero_bytes_is_rejected(width: int) -> None:
    with pytest.raises(WireError, match="cannot expand to 0 bytes"):
        decompress_floats(bytes(16), width, 0)


def autocast_gradient(seed: int, count: int = 20_000) -> np.ndarray:
    bits = np.random.default_rng(seed).standard_normal(count).astype("<f4").view("<u4")
    return (bits & 0xFFFF0000).view("<f4")


def test_planes_are_stored_as_the_protocol_specifies() -> None:
    data = autocast_gradient(0, 5001).tobytes()
    columns = np.frombuffer(data, np.uint8).reshape(-1, 4)
    compressed = bytes(compress_floats(data, 4))
    assert struct.unpack_from("<4I", compressed) == (0, 0, 5001, len(compressed) - 5017)
    assert compressed[16:5017] == columns[:, 2].tobytes()
    assert zstandard.decompress(compressed[5017:]) == columns[:, 3].tobytes()


@pytest.mark.parametrize(("terms", "max_ratio"), [(1, 0.35), (2, 0.45), (4, 0.5), (16, 0.6)])
def test_a_sum_of_autocast_gradients_costs_only_its_significant_bits(terms: int, max_ratio: float) -> None:
    data = sum(map(autocast_gradient, range(terms))).tobytes()
    compressed = compress_floats(data, 4)
    assert len(compressed) < max_ratio * len(data)
    assert decompress_floats(compressed, 4, len(data)) == data


@pytest.mark.parametrize("width", WIDTHS)
def test_any_planes_can_be_omitted(width: int) -> None:
    columns = np.random.default_rng(0).integers(1, 4, (500, width), dtype=np.uint8)
    for is_used in product((0, 1), repeat=width):
        data = (columns * np.array(is_used, np.uint8)).tobytes()
        compressed = compress_floats(data, width)
        assert [min(length, 1) for length in struct.unpack_from(f"<{width}I", compressed)] == list(is_used)
        assert decompress_floats(compressed, width, len(data)) == data


FRAME = zstandard.compress(bytes(100))


@pytest.mark.parametrize(
    ("lengths", "body"),
    [
        ((101, 0), bytes(101)),
        ((100, 0), bytes(99)),
        ((0, 0), b"x"),
        ((50, 0), bytes(50)),
        ((len(FRAME) - 1, 0), FRAME[:-1]),
        ((len(FRAME) + 1, 0), FRAME + b"x"),
    ],
    ids=["long plane", "short body", "trailing byte", "no frame", "cut frame", "byte after the frame"],
)
def test_malformed_planes_are_rejected(lengths: tuple[int, int], body: bytes) -> None:
    with pytest.raises(WireError):
        decompress_floats(struct.pack("<2I", *lengths) + body, 2, 200)


@pytest.mark.parametrize("width", WIDTHS)
def test_single_element_is_left_uncompressed(width: int) -> None:
    assert compress_floats(bytes(width), width) is None
