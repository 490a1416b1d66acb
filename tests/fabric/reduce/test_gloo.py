"""Compares the emulation of Gloo's ring reduction with a simple element-by-element model."""

from __future__ import annotations

from types import SimpleNamespace

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from frogzmq.base.types import ReduceOp, dtype_of
from frogzmq.fabric.reduce.gloo import reduce_ring

SUM = ReduceOp.SUM
PRODUCT = ReduceOp.PRODUCT
MIN = ReduceOp.MIN
MAX = ReduceOp.MAX
NUMPY = {"float32": np.float32, "float64": np.float64, "float16": np.float16}
SPECIAL = [0.0, -0.0, 1.0, -1.5, 6e-8, -1e-40, 65504.0, 3e38, float("inf"), float("-inf"), float("nan")]


def ring_step(local, received, op: ReduceOp):
    """Combine a rank's local value with the value that it received from the previous rank in the ring."""
    if op == MAX:
        return received if local < received else local
    if op == MIN:
        return received if received < local else local
    if np.isnan(local):
        return local
    if np.isnan(received):
        return received
    return local * received if op == PRODUCT else local + received


def as_float32(bits: int) -> np.float32:
    return np.uint32(bits << 16).view(np.float32)


def round_to_bfloat16(value: np.float32) -> int:
    """Round a float32 to the nearest bfloat16, with ties to even. All NaNs become the canonical NaN."""
    bits = int(value.view(np.uint32))
    return 0x7FC0 if np.isnan(value) else (bits + 0x7FFF + (bits >> 16 & 1)) >> 16


@st.composite
def rank_inputs(draw):
    world = draw(st.integers(2, 6))
    n = draw(st.integers(1, 40))
    value = st.one_of(st.sampled_from(SPECIAL), st.floats(width=32))
    return np.array(draw(st.lists(st.lists(value, min_size=n, max_size=n), min_size=world, max_size=world)))


@pytest.mark.integration
@pytest.mark.parametrize("op", [SUM, PRODUCT, MIN, MAX], ids=lambda op: op.name)
@pytest.mark.parametrize("name", NUMPY)
@settings(max_examples=25, deadline=None)
@given(rank_inputs())
def test_result_matches_the_ring_model(name: str, op: ReduceOp, values) -> None:
    with np.errstate(all="ignore"):
        rows = values.astype(NUMPY[name])
        expected = rows[0].copy()
        for row in rows[1:]:
            for i, local in enumerate(row):
                expected[i] = ring_step(local, expected[i], op)
    out = np.empty(rows[0].nbytes, np.uint8)
    reduce_ring(out, [row.view(np.uint8) for row in rows], dtype_of(name), op)
    actual = out.view(NUMPY[name])
    np.testing.assert_array_equal(actual, expected)
    not_nan = ~np.isnan(expected)
    np.testing.assert_array_equal(np.signbit(actual[not_nan]), np.signbit(expected[not_nan]))


@pytest.mark.parametrize("op", [SUM, PRODUCT, MIN, MAX], ids=lambda op: op.name)
@settings(max_examples=25, deadline=None)
@given(rank_inputs())
def test_bfloat16_is_rounded_after_every_step(op: ReduceOp, values) -> None:
    with np.errstate(all="ignore"):
        rows = [[round_to_bfloat16(value) for value in row] for row in values.astype(np.float32)]
        expected = list(rows[0])
        for row in rows[1:]:
            for i, local in enumerate(row):
                combined = ring_step(as_float32(local), as_float32(expected[i]), op)
                expected[i] = round_to_bfloat16(np.float32(combined))
    out = np.empty(2 * len(expected), np.uint8)
    reduce_ring(out, [np.array(row, np.uint16).view(np.uint8) for row in rows], dtype_of("bfloat16"), op)
    assert out.view(np.uint16).tolist() == expected


@pytest.mark.parametrize(
    ("name", "unsigned", "quiet"),
    [
        ("float32", np.uint32, 0x7FC00000),
        ("float64", np.uint64, 0x7FF8 << 48),
    ],
)
@pytest.mark.parametrize("op", [SUM, PRODUCT], ids=lambda op: op.name)
def test_local_nan_takes_precedence_at_every_position(name, unsigned, quiet, op) -> None:
    for n in range(1, 70):
        rows = [np.full(n, quiet + 5 + rank, unsigned) for rank in range(3)]
        rows[1] |= unsigned(1 << (8 * rows[1].itemsize - 1))
        out = rows[0].view(np.uint8)  # The output aliases an input.
        reduce_ring(out, [row.view(np.uint8) for row in rows], dtype_of(name), op)
        assert set(out.view(unsigned).tolist()) == {quiet + 7}


def test_signaling_nan_becomes_quiet() -> None:
    rows = [np.array([0x7F800000 + 3 + rank], np.uint32) for rank in range(2)]
    out = np.empty(4, np.uint8)
    reduce_ring(out, [row.view(np.uint8) for row in rows], dtype_of("float32"), SUM)
    assert out.view(np.uint32)[0] == 0x7FC00004


@pytest.mark.parametrize(
    ("name", "unsigned", "infinity", "quiet_bit"),
    [
        ("float16", np.uint16, 0x7C00, 1 << 9),
        ("float32", np.uint32, 0x7F800000, 1 << 22),
        ("float64", np.uint64, 0x7FF << 52, 1 << 51),
    ],
)
@pytest.mark.parametrize("op", [SUM, ReduceOp.AVG, PRODUCT], ids=lambda op: op.name)
def test_nan_bits_do_not_depend_on_the_cpu(monkeypatch, name, unsigned, infinity, quiet_bit, op) -> None:
    """On arm64, an invalid operation gives the positive NaN, and on x86-64 the negative one."""

    def with_positive_nans(ufunc):
        def combine(left, right, out):
            ufunc(left, right, out=out)
            out[np.isnan(out)] = np.nan

        return combine

    other_cpu = {"add": with_positive_nans(np.add), "multiply": with_positive_nans(np.multiply)}
    monkeypatch.setattr("frogzmq.fabric.reduce.gloo.np", SimpleNamespace(**(vars(np) | other_cpu)))
    sign = 1 << (8 * np.dtype(unsigned).itemsize - 1)
    nan = infinity | quiet_bit
    received = np.array([infinity, sign | nan, 0, sign | nan], unsigned)
    local = np.array([0 if op == PRODUCT else sign | infinity, 0, sign | nan, nan], unsigned)
    out = np.empty(local.nbytes, np.uint8)
    rows = [received.view(np.uint8), local.view(np.uint8)]
    reduce_ring(out, rows, dtype_of(name), op, divide_by=2 if op == ReduceOp.AVG else 0)
    assert out.view(unsigned).tolist() == [sign | nan, sign | nan, sign | nan, nan]


def test_integer_overflow_wraps_around() -> None:
    rows = [np.array([200, 7], np.uint8), np.array([100, 8], np.uint8)]
    out = np.empty(2, np.uint8)
    reduce_ring(out, rows, dtype_of("uint8"), SUM)
    assert out.tolist() == [44, 15]
