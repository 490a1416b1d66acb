"""Conversion of float16 and bfloat16 to and from float32: every value, every tie, and random bits."""

from __future__ import annotations

import numpy as np
import pytest
from support.ranks.reference import nearest_bfloat16

from frogzmq.fabric.reduce import kernels

ALL_CODES = np.arange(1 << 16, dtype=np.uint16)


def blocks(size: int):
    """Return slices that cover ``size`` elements, each at most one kernel block long."""
    return (slice(start, start + kernels.BLOCK_ELEMENTS) for start in range(0, size, kernels.BLOCK_ELEMENTS))


def narrow(function, values: np.ndarray) -> np.ndarray:
    """Narrow a copy of ``values`` block by block, as the kernels do."""
    out = np.empty(values.size, np.uint16)
    scratch = kernels.Scratch(kernels.BLOCK_ELEMENTS)
    with np.errstate(all="ignore"):
        for block in blocks(values.size):
            function(values[block].copy(), out[block], scratch)
    return out


def with_neighbors(exact: np.ndarray) -> np.ndarray:
    """Return the values as float32, along with the next lower and higher bit pattern of each."""
    bits = exact.astype(np.float32).view(np.uint32)
    return np.concatenate([bits, bits - np.uint32(1), bits + np.uint32(1)]).view(np.float32)


def random_bits(count: int) -> np.ndarray:
    return np.random.default_rng(7).integers(0, 1 << 32, count, dtype=np.uint32).view(np.float32)


def numpy_float16(values: np.ndarray) -> np.ndarray:
    with np.errstate(all="ignore"):
        bits = values.astype(np.float16).view(np.uint16)
    return np.where(np.isnan(values), np.uint16(0x7E00), bits)


def test_every_float16_widens_as_numpy_does():
    out = np.empty(ALL_CODES.size, np.float32)
    kernels.widen_float16(ALL_CODES, out, kernels.Scratch(ALL_CODES.size))
    assert np.array_equal(out.view(np.uint32), ALL_CODES.view(np.float16).astype(np.float32).view(np.uint32))


def test_every_float16_round_trips():
    out = np.empty(ALL_CODES.size, np.float32)
    kernels.widen_float16(ALL_CODES, out, kernels.Scratch(ALL_CODES.size))
    restored = narrow(kernels.narrow_float16, out)
    assert np.array_equal(
        restored, np.where(np.isnan(ALL_CODES.view(np.float16)), np.uint16(0x7E00), ALL_CODES)
    )


def test_every_tie_of_float16_rounds_to_even():
    finite = ALL_CODES[np.isfinite(ALL_CODES.view(np.float16))].view(np.float16).astype(np.float64)
    finite = np.unique(np.append(finite, [65536.0, -65536.0]))
    values = with_neighbors((finite[1:] + finite[:-1]) / 2)
    assert np.array_equal(narrow(kernels.narrow_float16, values), numpy_float16(values))


def test_random_floats_narrow_to_float16_as_numpy_does():
    rng = np.random.default_rng(8)
    spread = rng.standard_normal(400_000) * 10.0 ** rng.uniform(-9, 6, 400_000)
    values = np.concatenate([random_bits(600_000), spread.astype(np.float32)])
    assert np.array_equal(narrow(kernels.narrow_float16, values), numpy_float16(values))


@pytest.mark.parametrize("size", [0, 1, 2, 3, 17, 1000, 65_535, 65_536])
def test_every_bfloat16_round_trips(size):
    source = ALL_CODES[ALL_CODES.size - size :]
    wide = np.empty(size, np.float32)
    restored = np.empty(size, np.uint16)
    scratch = kernels.Scratch(kernels.BLOCK_ELEMENTS)
    kernels.widen_bfloat16(source, wide, scratch)
    expected = (source.astype(np.uint32) << 16).view(np.float32)
    same = np.sort(wide.view(np.uint32)) == np.sort(expected.view(np.uint32))
    assert same.all(), "the values must be equal, in any order"
    kernels.narrow_bfloat16(wide, restored, scratch)
    assert np.array_equal(restored, np.where(np.isnan(expected), np.uint16(0x7FC0), source))


def deinterleave(values: np.ndarray) -> np.ndarray:
    """Reorder an even number of values as ``widen_bfloat16`` does on a little-endian machine."""
    return np.concatenate([values[0::2], values[1::2]])


def test_every_tie_of_bfloat16_rounds_to_even():
    ties = ((ALL_CODES.astype(np.uint32) << 16) | 0x8000).view(np.float32)
    values = with_neighbors(ties)
    out = np.empty(values.size, np.uint16)
    scratch = kernels.Scratch(kernels.BLOCK_ELEMENTS)
    for block in blocks(values.size):
        kernels.narrow_bfloat16(deinterleave(values[block]), out[block], scratch)
    with np.errstate(all="ignore"):
        assert np.array_equal(out, nearest_bfloat16(values))


def test_random_floats_narrow_to_the_nearest_bfloat16():
    values = random_bits(600_000)
    out = np.empty(values.size, np.uint16)
    scratch = kernels.Scratch(kernels.BLOCK_ELEMENTS)
    for block in blocks(values.size):
        kernels.narrow_bfloat16(deinterleave(values[block]), out[block], scratch)
    with np.errstate(all="ignore"):
        assert np.array_equal(out, nearest_bfloat16(values))
