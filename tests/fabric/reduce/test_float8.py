"""Compares float8 conversions with PyTorch's, for every code, every tie and random floats."""

from __future__ import annotations

import numpy as np
import pytest

from frogzmq.fabric.reduce import kernels

torch = pytest.importorskip("torch")
pytestmark = pytest.mark.torch
FORMATS = sorted(kernels.FLOAT8_FORMATS)
CODES = np.arange(256, dtype=np.uint8)


def widen(name: str, codes: np.ndarray) -> np.ndarray:
    out = np.empty(codes.size, np.float32)
    kernels.float8_converters(name)[0](codes, out, kernels.Scratch(codes.size))
    return out


def narrow(name: str, values: np.ndarray) -> np.ndarray:
    out = np.empty(values.size, np.uint8)
    kernels.float8_converters(name)[1](values.copy(), out, kernels.Scratch(values.size))
    return out


def torch_values(name: str, codes: np.ndarray) -> np.ndarray:
    return torch.from_numpy(codes).view(getattr(torch, name)).float().numpy()


def torch_codes(name: str, values: np.ndarray) -> np.ndarray:
    """Return torch's float8 codes for the values, with every NaN replaced by the canonical NaN."""
    codes = torch.from_numpy(values).to(getattr(torch, name)).view(torch.uint8).numpy()
    nan = np.uint8(kernels.FLOAT8_FORMATS[name].nan_code)
    return np.where(np.isnan(torch_values(name, codes)), nan, codes)


@pytest.mark.parametrize("name", FORMATS)
def test_every_code_widens_as_torch_does(name: str) -> None:
    actual = widen(name, CODES)
    expected = torch_values(name, CODES)
    assert np.array_equal(actual, expected, equal_nan=True)
    assert np.array_equal(np.signbit(actual[~np.isnan(actual)]), np.signbit(expected[~np.isnan(expected)]))


@pytest.mark.parametrize("name", FORMATS)
def test_every_code_round_trips(name: str) -> None:
    nan = np.isnan(torch_values(name, CODES))
    assert np.array_equal(
        narrow(name, widen(name, CODES)), np.where(nan, kernels.FLOAT8_FORMATS[name].nan_code, CODES)
    )


@pytest.mark.parametrize("name", FORMATS)
def test_every_tie_and_its_neighbors_round_as_torch_does(name: str) -> None:
    finite = np.unique(widen(name, CODES)[np.isfinite(widen(name, CODES))]).astype(np.float64)
    step = finite[-1] - finite[-2]
    finite = np.concatenate([[finite[0] - step], finite, [finite[-1] + step]])  # Add values that overflow.
    exact = np.concatenate([finite, (finite[1:] + finite[:-1]) / 2]).astype(np.float32)
    bits = exact.view(np.uint32)
    values = np.concatenate([bits, bits - np.uint32(1), bits + np.uint32(1)]).view(np.float32)
    assert np.array_equal(narrow(name, values), torch_codes(name, values))


@pytest.mark.parametrize("name", FORMATS)
def test_any_float_rounds_as_torch_does(name: str) -> None:
    upper = np.arange(1 << 16, dtype=np.uint32) << np.uint32(16)
    lower = np.random.default_rng(5).integers(0, 1 << 16, 1 << 16, dtype=np.uint32)
    for bits in (upper, upper | np.uint32(1), upper | lower):
        values = bits.view(np.float32)
        assert np.array_equal(narrow(name, values), torch_codes(name, values))
