"""Compares the kernels with a naive reference, for every dtype and reduce op, alignment and aliasing."""

from __future__ import annotations

from fractions import Fraction

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.ranks.reference import reduce_in_order
from support.ranks.samples import cell_id, cells, sample

from frogzmq.base.types import DTYPES, ReduceOp, dtype_of
from frogzmq.errors import WireError
from frogzmq.fabric.reduce.kernels import part_kernel, reduce_into, small_kernel

MULTI_BLOCK_NUMEL = 140_001
"""An element count that spans several blocks of every kernel, and is not a multiple of any vector width."""


def misaligned(data: np.ndarray, offset: int) -> np.ndarray:
    """Return a copy that starts ``offset`` bytes after an aligned address."""
    buffer = np.zeros(data.size + 64, np.uint8)
    start = (-buffer.__array_interface__["data"][0]) % 64 + offset
    view = buffer[start : start + data.size] if start + data.size <= buffer.size else buffer[: data.size]
    view[:] = data
    return view


@pytest.mark.parametrize("case", cells(), ids=cell_id)
@pytest.mark.parametrize("numel", [0, 1, 7, 1000, MULTI_BLOCK_NUMEL])
def test_reduction_matches_reference(case, numel):
    dtype, op = case
    count = 3 if numel == MULTI_BLOCK_NUMEL else 5
    inputs = [sample(dtype, numel, seed) for seed in range(count)]
    divide_by = count if op == ReduceOp.AVG else 0
    for num_inputs in range(2, count + 1):
        out = np.full(numel * dtype.itemsize, 0xA5, np.uint8)
        reduce_into(out, inputs[:num_inputs], dtype, op, divide_by)
        assert out.tobytes() == reduce_in_order(inputs[:num_inputs], dtype, op, divide_by).tobytes(), (
            num_inputs
        )


@settings(max_examples=200)
@given(data=st.data())
def test_result_is_independent_of_aliasing_and_alignment(data):
    dtype, op = data.draw(st.sampled_from(cells()))
    count = data.draw(st.integers(2, 5))
    numel = data.draw(st.integers(1, 300))
    inputs = [sample(dtype, numel, data.draw(st.integers(0, 1 << 30))) for _ in range(count)]
    expected = reduce_in_order(inputs, dtype, op, count if op == ReduceOp.AVG else 0)
    copies = [misaligned(x, data.draw(st.integers(0, 17))) for x in inputs]
    out_index = data.draw(st.integers(0, count))
    out = (
        copies[out_index]
        if out_index < count
        else misaligned(np.zeros_like(inputs[0]), data.draw(st.integers(0, 17)))
    )
    reduce_into(out, copies, dtype, op, count if op == ReduceOp.AVG else 0)
    assert out.tobytes() == expected.tobytes()
    for index, (x, before) in enumerate(zip(copies, inputs, strict=True)):
        assert index == out_index or x.tobytes() == before.tobytes(), "an input was modified"


@pytest.mark.parametrize("name", ["float32", "float16", "bfloat16", "float8_e5m2", "int64"])
@pytest.mark.parametrize("out_index", [0, 1, 2, 3])
def test_output_may_alias_any_input_across_blocks(name, out_index):
    dtype = dtype_of(name)
    inputs = [sample(dtype, MULTI_BLOCK_NUMEL, seed) for seed in range(4)]
    expected = reduce_in_order(inputs, dtype, ReduceOp.SUM)
    reduce_into(inputs[out_index], inputs, dtype, ReduceOp.SUM)
    assert np.array_equal(inputs[out_index], expected)


@pytest.mark.parametrize("name", ["float32", "float64", "float16", "bfloat16", "complex64"])
@pytest.mark.parametrize("op", [ReduceOp.SUM, ReduceOp.PRODUCT, ReduceOp.MIN, ReduceOp.MAX])
def test_nan_bits_are_independent_of_position_and_input_order(name, op):
    """Adding two NaNs returns either one, depending on position and CPU. The kernels must hide this."""
    dtype = dtype_of(name)
    if dtype.kind == "complex" and op in (ReduceOp.MIN, ReduceOp.MAX):
        pytest.skip("complex numbers have no order")
    bits, first, second = {
        "float32": ("u4", 0x7FC00001, 0xFFC00002),
        "complex64": ("u4", 0x7FC00001, 0xFFC00002),
        "float64": ("u8", 0x7FF8000000000001, 0xFFF8000000000002),
        "float16": ("u2", 0x7E01, 0xFE02),
        "bfloat16": ("u2", 0x7FC1, 0xFFC2),
    }[name]
    seen = set()
    for numel in (*range(1, 40), 1003):
        count = numel * (2 if dtype.kind == "complex" else 1)
        a, b = (np.full(count, value, bits).view(np.uint8) for value in (first, second))
        for inputs in ([a, b], [b, a], [misaligned(a, 1), b]):
            for out in (np.empty_like(a), inputs[0].copy()):
                reduce_into(out, inputs, dtype, op)
                seen.update(out.view(bits).tolist())
    assert len(seen) == 1


@pytest.mark.parametrize("name", ["float32", "float64", "float16", "bfloat16"])
def test_negative_zero_is_less_than_positive_zero(name):
    dtype = dtype_of(name)
    sign_bit = np.uint64(1 << (8 * dtype.itemsize - 1)).astype(f"u{dtype.itemsize}")
    minus = np.full(50, sign_bit).view(np.uint8)
    plus = np.zeros(50 * dtype.itemsize, np.uint8)
    for inputs in ([minus, plus], [plus, minus]):
        out = np.empty_like(plus)
        reduce_into(out, inputs, dtype, ReduceOp.MAX)
        assert out.tobytes() == plus.tobytes()
        reduce_into(out, inputs, dtype, ReduceOp.MIN)
        assert out.tobytes() == minus.tobytes()


@pytest.mark.parametrize("dtype", DTYPES.values(), ids=lambda dtype: dtype.name)
def test_single_input_is_copied_exactly(dtype):
    data = np.random.default_rng(3).integers(0, 256, 48 * dtype.itemsize, dtype=np.uint8)
    out = np.zeros_like(data)
    reduce_into(out, [data], dtype, ReduceOp.NONE)
    assert out.tobytes() == data.tobytes()
    reduce_into(data, [data], dtype, ReduceOp.NONE)
    assert out.tobytes() == data.tobytes()


def test_float16_sum_is_rounded_only_once():
    dtype = dtype_of("float16")
    # In float16, 2048 + 1 is 2048, so rounding after every addition would lose both increments.
    inputs = [np.array([value], np.float16).view(np.uint8) for value in (2048, 1, 1)]
    out = np.empty(2, np.uint8)
    reduce_into(out, inputs, dtype, ReduceOp.SUM)
    assert out.view(np.float16)[0] == 2050


def test_float16_average_divides_before_rounding():
    dtype = dtype_of("float16")
    inputs = [np.array([65504], np.float16).view(np.uint8)] * 4
    out = np.empty(2, np.uint8)
    reduce_into(out, inputs, dtype, ReduceOp.AVG, 4)
    assert out.view(np.float16)[0] == 65504, "the sum overflows float16, but the average does not"


@pytest.mark.parametrize("name", ["float32", "float64", "float16", "bfloat16", "complex64", "int8", "int64"])
@pytest.mark.parametrize("divisor", [1, 2, 3, 4, 7, 8, 1000, 1024])
def test_average_matches_true_division_including_subnormals(name, divisor):
    dtype = dtype_of(name)
    inputs = [sample(dtype, 2000, seed) for seed in range(2)]
    tiny = np.arange(256 * 16, dtype=np.uint32).view(np.uint8)[: inputs[0].size // 32 * 16]
    inputs[0][: tiny.size] = tiny
    inputs[1][: tiny.size] = 0
    for num_inputs in (1, 2):
        out = np.empty_like(inputs[0])
        reduce_into(out, inputs[:num_inputs], dtype, ReduceOp.AVG, divisor)
        assert out.tobytes() == reduce_in_order(inputs[:num_inputs], dtype, ReduceOp.AVG, divisor).tobytes()


@pytest.mark.parametrize("name", [dtype.name for dtype in DTYPES.values() if dtype.kind == "int"])
def test_integer_average_truncates_toward_zero(name):
    """Division truncates as in C and NCCL, even if the number of ranks exceeds the dtype's range."""
    dtype = dtype_of(name)
    lowest = np.iinfo(name).min
    highest = np.iinfo(name).max
    sums = [lowest, lowest + 1, highest - 1, highest, 0, 1, 7, 8, *([-1, -7, -8] if lowest else [])]
    raw = np.array(sums, name).view(np.uint8)
    zero = np.zeros(len(sums), name).view(np.uint8)
    for divisor in (2, 3, 4, 127, 128, 129, 40_000, 65_536):
        expected = [int(Fraction(x, divisor)) for x in sums]
        for inputs in ([raw], [raw, zero], [zero, raw, zero]):
            out = np.empty_like(raw)
            reduce_into(out, inputs, dtype, ReduceOp.AVG, divisor)
            assert out.view(name).tolist() == expected, divisor
            if len(inputs) > 1:
                small = small_kernel(name, ReduceOp.AVG, divisor)
                part = part_kernel(name, ReduceOp.AVG, divisor)
                assert small(inputs) == out.tobytes()
                part(again := np.empty_like(raw), inputs)
                assert again.tobytes() == out.tobytes()


def test_order_is_left_to_right():
    dtype = dtype_of("float32")
    big, one = (np.array([value], np.float32).view(np.uint8) for value in (1e8, 1.0))
    minus = np.array([-1e8], np.float32).view(np.uint8)
    out = np.empty(4, np.uint8)
    reduce_into(out, [big, minus, one], dtype, ReduceOp.SUM)
    assert out.view(np.float32)[0] == 1
    reduce_into(out, [big, one, minus], dtype, ReduceOp.SUM)
    assert out.view(np.float32)[0] == 0


def test_bool_treats_any_nonzero_byte_as_true():
    dtype = dtype_of("bool")
    two = np.array([2, 2, 0], np.uint8)
    one = np.array([1, 0, 0], np.uint8)
    out = np.empty(3, np.uint8)
    reduce_into(out, [two, one], dtype, ReduceOp.BAND)
    assert out.tolist() == [1, 0, 0]
    reduce_into(out, [two, one], dtype, ReduceOp.SUM)
    assert out.tolist() == [1, 1, 0]


def test_infinities_and_overflow_do_not_warn():
    # pytest turns warnings into errors here.
    dtype = dtype_of("float32")
    a = np.array([np.inf, 3e38, np.nan], np.float32).view(np.uint8)
    b = np.array([-np.inf, 3e38, 1], np.float32).view(np.uint8)
    out = np.empty_like(a)
    reduce_into(out, [a, b], dtype, ReduceOp.SUM)
    assert np.isnan(out.view(np.float32)[[0, 2]]).all()
    assert np.isinf(out.view(np.float32)[1])


@pytest.mark.parametrize(
    ("name", "op", "divide_by"),
    [
        ("float32", ReduceOp.BAND, 0),
        ("bool", ReduceOp.SUM, 2),
        ("complex64", ReduceOp.MAX, 0),
        ("float8_e8m0fnu", ReduceOp.SUM, 0),
        ("bool", ReduceOp.AVG, 0),
        ("float32", ReduceOp.NONE, 0),
    ],
)
def test_unsupported_reduction_error_names_the_dtype(name, op, divide_by):
    data = np.zeros(16, np.uint8)
    with pytest.raises(WireError, match=name):
        reduce_into(data.copy(), [data, data], dtype_of(name), op, divide_by)


def test_only_sums_can_be_divided():
    data = np.zeros(16, np.uint8)
    with pytest.raises(ValueError, match="PRODUCT"):
        reduce_into(data.copy(), [data, data], dtype_of("complex64"), ReduceOp.PRODUCT, 2)


def test_invalid_input_sizes_are_rejected():
    a = np.zeros(8, np.uint8)
    b = np.zeros(4, np.uint8)
    with pytest.raises(ValueError, match="float32"):
        reduce_into(a.copy(), [a, b], dtype_of("float32"), ReduceOp.SUM)
    with pytest.raises(ValueError, match="float64"):
        reduce_into(b.copy(), [b, b], dtype_of("float64"), ReduceOp.SUM)
    with pytest.raises(ValueError, match="at least one"):
        reduce_into(a, [], dtype_of("float32"), ReduceOp.SUM)


def test_empty_inputs_of_a_barrier_are_accepted():
    empty = np.zeros(0, np.uint8)
    reduce_into(empty, [empty, empty, empty], dtype_of("uint8"), ReduceOp.NONE)
