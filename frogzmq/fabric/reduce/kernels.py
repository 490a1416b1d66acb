"""Reduction kernels, which combine byte arrays elementwise, from the first input to the last.

Long arrays are processed in *blocks* of consecutive elements. Results do not depend on the machine, on an
element's offset or on the block size.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextvars import copy_context
from functools import cache, cached_property, lru_cache
from typing import Any, NamedTuple, TypeAlias

import numpy as np
from numpy.typing import NDArray

from frogzmq.base.types import DTYPES, DType, ReduceOp, dtype_of, unsupported_reduce_reason
from frogzmq.errors import WireError

# Elementwise reduction steps on numpy arrays, made independent of the CPU and of an element's position.
# In numpy, an element's position determines which of two NaNs an addition propagates and which of two zeros a
# minimum returns. These kernels therefore turn every NaN result into the positive quiet NaN. As IEEE 754-2019
# specifies, MIN prefers -0 to +0 and MAX prefers +0 to -0.

Bytes: TypeAlias = NDArray[np.uint8]
Array: TypeAlias = NDArray[Any]
Combine: TypeAlias = Callable[[Array, Array, Array], object]  # (a, b, out); ``out`` may be ``a`` or ``b``.

UFUNCS: dict[ReduceOp, np.ufunc] = {
    ReduceOp.SUM: np.add,
    ReduceOp.AVG: np.add,
    ReduceOp.PREMUL_SUM: np.add,  # The ranks have already applied their factors.
    ReduceOp.PRODUCT: np.multiply,
    ReduceOp.MIN: np.minimum,
    ReduceOp.MAX: np.maximum,
    ReduceOp.BAND: np.bitwise_and,
    ReduceOp.BOR: np.bitwise_or,
    ReduceOp.BXOR: np.bitwise_xor,
}
LOGICAL_UFUNCS: dict[ReduceOp, np.ufunc] = {
    **dict.fromkeys((ReduceOp.SUM, ReduceOp.MAX, ReduceOp.BOR), np.logical_or),
    **dict.fromkeys((ReduceOp.PRODUCT, ReduceOp.MIN, ReduceOp.BAND), np.logical_and),
    ReduceOp.BXOR: np.logical_xor,
}


@cache
def combine_for(dtype: DType, reduce: ReduceOp) -> Combine:
    """Return the function that combines two arrays. Booleans are uint8, and complex numbers are pairs."""
    if dtype.kind == "bool":  # Any nonzero byte is true. The result is 0 or 1.
        logical = LOGICAL_UFUNCS[reduce]
        return lambda a, b, dest: logical(a, b, out=dest.view(np.bool_))
    if dtype.kind == "complex" and reduce == ReduceOp.PRODUCT:
        return complex_multiply
    op = UFUNCS[reduce]
    if dtype.kind != "int" and reduce in (ReduceOp.MIN, ReduceOp.MAX):
        merge = np.bitwise_or if reduce == ReduceOp.MIN else np.bitwise_and
        return lambda a, b, dest: _signed_zero_min_max(op, merge, a, b, dest)
    return lambda a, b, dest: op(a, b, out=dest)


def fold_left(xs: Sequence[Array], out: Array, acc: Array, combine: Combine) -> None:
    """Fold one block of ``xs`` from left to right into ``out``.

    Intermediate values go to ``acc``, because ``out`` may alias an input that is still needed.
    """
    value = xs[0]
    for x in xs[1:-1]:
        combine(value, x, acc)
        value = acc
    combine(value, xs[-1], out)


def _signed_zero_min_max(op: np.ufunc, merge: np.ufunc, a: Array, b: Array, out: Array) -> None:
    """Compute a minimum or maximum with -0 < +0. If both elements are zero, ``merge`` combines the signs."""
    unsigned = np.dtype(f"u{a.itemsize}")
    left = a.view(unsigned)
    right = b.view(unsigned)
    magnitude_bits = np.bitwise_or(left, right)
    np.left_shift(magnitude_bits, unsigned.type(1), out=magnitude_bits)
    if not magnitude_bits.size or magnitude_bits.min():
        op(a, b, out=out)
        return
    zeros = magnitude_bits == 0
    signs = merge(left, right, out=magnitude_bits)
    op(a, b, out=out)
    np.copyto(out.view(unsigned), signs, where=zeros)


def complex_multiply(a: Array, b: Array, out: Array) -> None:
    """Multiply interleaved (real, imaginary) pairs using four separate real products.

    numpy's complex multiplication is avoided because it fuses some of the multiply-adds.
    """
    a_re = a[0::2]
    a_im = a[1::2]
    b_re = b[0::2]
    b_im = b[1::2]
    real = a_re * b_re
    real -= a_im * b_im
    imag = a_re * b_im
    imag += a_im * b_re
    out[0::2] = real
    out[1::2] = imag


def divide(values: Array, divisor: int, out: Array) -> None:
    """Divide by an integer, in the dtype of ``values``. Integers round toward zero, as in C and NCCL."""
    if values.dtype.kind in "iu":
        _divide_integers(values, divisor, out)
    elif divisor & (divisor - 1) == 0:
        # The reciprocal of a power of two is exact, so multiplying gives the same result and is faster.
        np.multiply(values, values.dtype.type(1 / divisor), out=out)
    else:
        np.divide(values, values.dtype.type(divisor), out=out)


def _divide_integers(values: Array, divisor: int, out: Array) -> None:
    if values.itemsize <= 2:
        values = values.astype(np.int32)  # The number of ranks may not fit in the dtype.
    if values.dtype.kind == "i":
        # numpy rounds down. Adding ``divisor - 1`` to negative values makes them round toward zero.
        values = values + (values < 0) * values.dtype.type(divisor - 1)
    np.floor_divide(values, values.dtype.type(divisor), out=out, casting="unsafe")


def has_nan(values: Array) -> bool:
    """Return whether any value is NaN. This needs one read-only pass, because a maximum propagates NaN."""
    if not values.size:
        return False
    maximum = np.maximum.reduce(values)
    return bool(maximum != maximum)  # noqa: PLR0124 - the IEEE 754 test for NaN, ten times faster than np.isnan


def canonicalize_nans(values: Array) -> None:
    """Replace every NaN with the positive quiet NaN, in place."""
    if has_nan(values):
        values[np.isnan(values)] = np.nan


# Exact conversions between float32 and float16 or bfloat16, using vectorized integer operations.
# numpy converts float16 one element at a time and does not support bfloat16. *Widening* converts to float32,
# and *narrowing* converts back.
#
# Widening float16 shifts its bits to their float32 positions. One exact multiplication then rebiases the
# exponent, which also works for subnormals. Narrowing rounds to nearest, ties to even, as IEEE 754 requires.
# A float32 addition does the rounding. Adding a power of two whose exponent is 13 higher than that of ``x``
# gives a sum whose last bit is worth as much as the last bit of ``x`` in float16.
#
# bfloat16 is widened two elements at a time, which permutes the float32 values. That does not affect an
# elementwise reduction, and ``narrow_bfloat16`` restores the order.
#
# All conversions use scratch buffers of at most ``BLOCK_ELEMENTS`` elements. Narrowing turns every NaN into
# the positive quiet NaN. Callers suppress numpy's floating-point warnings, because NaN and infinity are valid
# values here.

U16 = NDArray[np.uint16]
F32 = NDArray[np.float32]

# Elements processed at a time. This is enough to amortize the overhead of a numpy call. It determines the
# order of the elements in a bfloat16 prefix, so it is part of the protocol.
BLOCK_ELEMENTS = 1 << 16

# This constant is an array because numpy's minimum and maximum are four times slower with a scalar operand.
_SMALLEST_NORMAL: F32 = np.full(BLOCK_ELEMENTS, 2.0**-14, np.float32)
_OVERFLOW16 = np.float32(2.0**16)  # Larger values can be clamped to this one, which also rounds to infinity.
_OVERFLOW16_BITS = 0x47800000
_REBIAS = np.float32(2.0**112)  # The exponent bias is 127 in float32 and 15 in float16.

_ABS = np.uint32(0x7FFFFFFF)
_EXPONENT = np.uint32(0x7F800000)
# Adds 13 to the exponent. float32 has 23 fraction bits and float16 has 10.
_EXPONENT_PLUS_13 = np.uint32(13 << 23)
_BIAS16 = np.uint16((13 + 127 - 15 + 1) << 10 & 0xFFFF)
_SIGN16 = np.uint16(0x8000)
_NAN16 = np.uint16(0x7E00)
_UPPER = np.uint32(0xFFFF0000)
_ROUNDING_BIAS = np.uint32(0x7FFF)
# Masks the sign bit and a float16 magnitude shifted left by 13.
_SHIFTED_FLOAT16_MASK = np.int32(-0x70002000)
_NOT_FINITE16 = np.uint16(0xF800)
_ONE16 = np.uint16(1)
_ONE = np.uint32(1)
_13 = np.uint32(13)
_16 = np.uint32(16)
_13I = np.int32(13)
_EXPONENT_I = np.int32(0x7F800000)


class Scratch:
    """Temporary buffers for blocks of up to ``size`` elements. Not thread-safe."""

    def __init__(self, size: int) -> None:
        self.words = np.empty(size, np.uint32)
        self.halves = np.empty(size, np.uint16)

    @cached_property
    def index(self) -> NDArray[np.intp]:
        return np.empty(self.words.size, np.intp)


def widen_float16(source: U16, out: F32, scratch: Scratch) -> None:
    """Convert float16 bits to float32."""
    bits = out.view(np.int32)
    magnitude = scratch.halves[: source.size]
    np.copyto(bits, source.view(np.int16))  # Sign extension fills the upper 16 bits.
    np.left_shift(bits, _13I, out=bits)
    np.bitwise_and(bits, _SHIFTED_FLOAT16_MASK, out=bits)
    np.multiply(out, _REBIAS, out=out)
    np.left_shift(source, _ONE16, out=magnitude)
    if magnitude.size and magnitude.max() >= _NOT_FINITE16:
        np.bitwise_or(bits, _EXPONENT_I, out=bits, where=magnitude >= _NOT_FINITE16)


def narrow_float16(source: F32, out: U16, scratch: Scratch) -> None:
    """Round float32 to float16 bits. ``source`` is overwritten."""
    size = source.size
    if not size:
        return
    bits = source.view(np.uint32)
    sign = scratch.halves[:size]
    power = scratch.words[:size]
    np.right_shift(bits, _16, out=power)  # Shift and cast, because numpy is slow on a strided uint16 view.
    np.copyto(sign, power, casting="unsafe")
    np.bitwise_and(sign, _SIGN16, out=sign)
    np.bitwise_and(bits, _ABS, out=bits)
    is_nan = None
    if bits.max() >= _OVERFLOW16_BITS:
        is_nan = np.isnan(source)
        np.minimum(source, _OVERFLOW16, out=source)
    power_as_float = power.view(np.float32)
    # Subnormals have the same spacing as 2**-14.
    np.maximum(source, _SMALLEST_NORMAL[:size], out=power_as_float)
    np.bitwise_and(power, _EXPONENT, out=power)
    np.add(power, _EXPONENT_PLUS_13, out=power)
    np.add(source, power_as_float, out=source)
    # The low bits of the sum hold the rounded significand, including the hidden bit. Shift the exponent down
    # to its float16 position and add it. The cast to 16 bits then drops the original exponent.
    np.right_shift(bits, _13, out=power)
    np.add(bits, power, out=bits)
    np.copyto(out, bits, casting="unsafe")
    np.subtract(out, _BIAS16, out=out)
    np.bitwise_or(out, sign, out=out)
    if is_nan is not None:
        out[is_nan] = _NAN16


def widen_bfloat16(source: U16, out: F32, scratch: Scratch) -> None:
    """Convert bfloat16 bits to float32 in a permuted order.

    ``out`` receives the even-indexed elements, then the odd-indexed ones, then any unpaired last element.
    """
    pairs = source.size // 2
    words = source[: 2 * pairs].view(np.uint32)
    bits = out.view(np.uint32)
    np.left_shift(words, _16, out=bits[:pairs])
    np.bitwise_and(words, _UPPER, out=bits[pairs : 2 * pairs])
    if source.size % 2:
        bits[-1] = int(source[-1]) << 16


def narrow_bfloat16(source: F32, out: U16, scratch: Scratch) -> None:
    """Round float32 values in ``widen_bfloat16``'s order to bfloat16 bits. ``source`` is overwritten."""
    canonicalize_nans(source)
    bits = source.view(np.uint32)
    last_kept_bit = scratch.words[: source.size]
    np.right_shift(bits, _16, out=last_kept_bit)
    np.bitwise_and(last_kept_bit, _ONE, out=last_kept_bit)
    np.add(bits, _ROUNDING_BIAS, out=bits)
    np.add(bits, last_kept_bit, out=bits)
    pairs = source.size // 2
    lower = bits[:pairs]
    upper = bits[pairs : 2 * pairs]
    np.right_shift(lower, _16, out=lower)
    np.bitwise_and(upper, _UPPER, out=upper)
    np.bitwise_or(lower, upper, out=out[: 2 * pairs].view(np.uint32))
    if source.size % 2:
        out[-1] = int(bits[-1]) >> 16


# Conversions between the float8 formats and float32, using lookup tables.
# Widening looks up each byte in a table of 256 values. Narrowing needs only the upper 16 bits of a float32
# and a sticky bit that records whether any lower bit is set. Those seven fraction bits and the sticky bit
# determine the rounding to at most three fraction bits, which is to nearest, ties to even.
#
# Overflow matches torch 2.13. It gives infinity in e5m2, the largest finite value in e4m3fn (even for an
# infinite input), and NaN in the two ``uz`` (unsigned zero) formats. Every NaN becomes the positive NaN. The
# ``uz`` formats have only one NaN.

U8 = NDArray[np.uint8]


class Float8Format(NamedTuple):
    """The parameters of a float8 format. A *code* is the byte that encodes a value.

    Attributes:
        fraction_bits: The number of fraction bits.
        bias: The exponent bias.
        first_nonfinite: The lowest code that is not a finite positive value or zero.
        overflow_code: The code for values that round to ``first_nonfinite`` or higher.
        nan_code: The code for NaN.
        unsigned_zero: Whether the format lacks a negative zero.
    """

    fraction_bits: int
    bias: int
    first_nonfinite: int
    overflow_code: int
    nan_code: int
    unsigned_zero: bool


FLOAT8_FORMATS = {
    "float8_e4m3fn": Float8Format(3, 7, 0x7F, 0x7E, 0x7F, False),
    "float8_e5m2": Float8Format(2, 15, 0x7C, 0x7C, 0x7F, False),
    "float8_e4m3fnuz": Float8Format(3, 8, 0x80, 0x80, 0x80, True),
    "float8_e5m2fnuz": Float8Format(2, 16, 0x80, 0x80, 0x80, True),
}

_LOWER = np.uint32(0xFFFF)


def float8_converters(
    name: str,
) -> tuple[Callable[[U8, F32, Scratch], None], Callable[[F32, U8, Scratch], None]]:
    """Return the (widen, narrow) functions for the float8 format ``name``."""

    def widen(source: U8, out: F32, scratch: Scratch) -> None:
        _look_up(_decode_table(name), source, out, scratch)

    def narrow(source: F32, out: U8, scratch: Scratch) -> None:
        bits = source.view(np.uint32)
        sticky = scratch.words[: source.size]
        np.bitwise_and(bits, _LOWER, out=sticky)
        np.minimum(sticky, _ONE, out=sticky)
        np.right_shift(bits, _16, out=bits)
        np.bitwise_or(bits, sticky, out=bits)
        _look_up(_encode_table(name), bits, out, scratch)

    return widen, narrow


def _look_up(table: NDArray[Any], indices: NDArray[Any], out: NDArray[Any], scratch: Scratch) -> None:
    index = scratch.index[: indices.size]
    np.copyto(index, indices)
    np.take(table, index, out=out, mode="wrap")  # The other modes copy or check bounds first.


def _magnitudes(fmt: Float8Format) -> NDArray[np.float64]:
    """Return the values of codes 0 to ``first_nonfinite`` inclusive, decoding the last as if finite."""
    codes = np.arange(fmt.first_nonfinite + 1)
    exponent = codes >> fmt.fraction_bits
    fraction = codes & ((1 << fmt.fraction_bits) - 1)
    hidden = np.where(exponent > 0, 1 << fmt.fraction_bits, 0)
    values: NDArray[np.float64] = np.ldexp(
        (hidden + fraction).astype(np.float64), np.maximum(exponent, 1) - fmt.bias - fmt.fraction_bits
    )
    return values


@cache
def _decode_table(name: str) -> F32:
    """Return the table that maps each of the 256 codes to its float32 value."""
    fmt = FLOAT8_FORMATS[name]
    finite = _magnitudes(fmt)[: fmt.first_nonfinite]
    positive = np.full(128, np.nan)
    positive[: fmt.first_nonfinite] = finite
    if fmt.nan_code > fmt.first_nonfinite:
        positive[fmt.first_nonfinite] = np.inf
    table = np.concatenate([positive, -positive]).astype(np.float32)
    if fmt.unsigned_zero:
        table[fmt.nan_code] = np.nan
    return table


@cache
def _encode_table(name: str) -> U8:
    """Return the table that maps a float32's upper 16 bits, with the lowest as sticky bit, to a code."""
    fmt = FLOAT8_FORMATS[name]
    magnitudes = _magnitudes(fmt)
    upper = np.arange(1 << 15, dtype=np.uint32)
    with np.errstate(invalid="ignore"):  # Signaling NaNs would trigger a warning.
        values = (upper << _16).view(np.float32).astype(np.float64)
    # Codes are ordered like their values, so rounding chooses between consecutive codes.
    # Ties round to the even code.
    midpoints = (magnitudes[:-1] + magnitudes[1:]) / 2
    low = np.searchsorted(midpoints, values, "left")
    high = np.searchsorted(midpoints, values, "right")
    code = np.where(low % 2 == 0, low, high)
    code = np.where(code >= fmt.first_nonfinite, fmt.overflow_code, code)
    code[np.isnan(values)] = fmt.nan_code
    is_nan = code == fmt.nan_code
    negative = np.where(is_nan | (fmt.unsigned_zero & (code == 0)), code, code | 0x80)
    return np.concatenate([code, negative]).astype(np.uint8)


# Dtypes narrower than float32 are widened, reduced in float32, and rounded once.
# complex32 is reduced as pairs of independent float16 values, except for PRODUCT.

Convert = Callable[[Any, Any, Scratch], None]  # (source, out, scratch). Narrowing may overwrite its source.
# Maps a dtype name to (integer storage type, widen, narrow).
NARROW_DTYPES: dict[str, tuple[Any, Convert, Convert]] = {
    "float16": (np.uint16, widen_float16, narrow_float16),
    "complex32": (np.uint16, widen_float16, narrow_float16),
    "bfloat16": (np.uint16, widen_bfloat16, narrow_bfloat16),
    **{name: (np.uint8, *float8_converters(name)) for name in FLOAT8_FORMATS},
}


def reduce_narrow(
    out: Bytes,
    inputs: Sequence[Bytes],
    dtype: DType,
    reduce: ReduceOp,
    divide_by: int,
    *,
    from_prefix: bool = False,
    to_prefix: bool = False,
) -> None:
    """Reduce a dtype narrower than float32, block by block, accumulating in float32.

    A *prefix* is the float32 accumulator of an unfinished reduction, with each block in its widened order.
    With ``from_prefix``, the first input is one. With ``to_prefix``, ``out`` receives one.
    """
    storage_type, widen, narrow = NARROW_DTYPES[dtype.name]
    target = out.view(np.float32 if to_prefix else storage_type)
    first = inputs[0].view(np.float32 if from_prefix else storage_type)
    others = [x.view(storage_type) for x in inputs[1:]]
    combine = combine_for(dtype, reduce)
    size = min(BLOCK_ELEMENTS, target.size)
    scratch = Scratch(size)
    acc = np.empty(size, np.float32)
    operand = np.empty(size, np.float32)
    for start in range(0, target.size, BLOCK_ELEMENTS):
        block = slice(start, start + BLOCK_ELEMENTS)
        dest = target[block]
        left = dest if to_prefix else acc[: dest.size]
        right = operand[: dest.size]
        if from_prefix:
            np.copyto(left, first[block])
        else:
            widen(first[block], left, scratch)
        for x in others:
            widen(x[block], right, scratch)
            combine(left, right, left)
        if divide_by:
            divide(left, divide_by, left)
        if not to_prefix:
            narrow(left, dest, scratch)


BLOCK_BYTES = 1 << 20
"""The bytes of each input that are processed at a time.

Blocks are sized for the L3 cache rather than L2. Smaller blocks would need more numpy calls, and every call
releases and reacquires the GIL, which costs a busy peer more than the L2 cache would save.
"""
MAX_DOT_CHECK_ELEMENTS = 1024  # Results with up to this many elements are checked for NaN with a dot product.
_VIEWED_AS = {"bool": "uint8", "complex64": "float32", "complex128": "float64"}
_NP_DTYPES = {name: np.dtype(_VIEWED_AS.get(name, d.numpy)) for name, d in DTYPES.items() if d.numpy}


def reduce_into(
    out: Bytes, inputs: Sequence[Bytes], dtype: DType, reduce: ReduceOp, divide_by: int = 0
) -> None:
    """Reduce ``inputs`` into ``out`` in the given order. A single input is copied.

    Dtypes narrower than float32 are accumulated in float32 and rounded once, at the end.

    Args:
        out: A uint8 vector for the result. It may be one of the inputs but must not otherwise overlap them.
        inputs: uint8 vectors of the same length as ``out``.
        dtype: The type of the elements.
        reduce: The reduce op.
        divide_by: If greater than 0, the result is divided by this number. Used for AVG.

    Raises:
        WireError: If ``dtype`` does not support ``reduce``.
        ValueError: If the lengths do not match.
    """
    _check_lengths(out, inputs, dtype)
    if not out.nbytes:
        return  # This includes barriers, which have several empty inputs and no reduce op.
    _check_supported(inputs, dtype, reduce, divide_by)
    if len(inputs) == 1 and not divide_by:
        if out.__array_interface__["data"] != inputs[0].__array_interface__["data"]:
            np.copyto(out, inputs[0])
        return
    # Infinities and NaNs are valid values here, so suppress numpy's warnings.
    with np.errstate(all="ignore"):
        if dtype.name in NARROW_DTYPES:
            reduce_narrow(out, inputs, dtype, reduce, divide_by)
        else:
            _reduce_arrays(out, inputs, dtype, reduce, divide_by)


def _check_lengths(out: Bytes, inputs: Sequence[Bytes], dtype: DType) -> None:
    if not inputs:
        raise ValueError("A reduction requires at least one input.")
    if any(x.nbytes != out.nbytes for x in inputs) or out.nbytes % dtype.itemsize:
        sizes = [x.nbytes for x in inputs]
        raise ValueError(
            f"Cannot reduce inputs of {sizes} bytes with dtype {dtype.name} into {out.nbytes} bytes. "
            "All sizes must be equal and a multiple of the element size."
        )


def _check_supported(inputs: Sequence[Bytes], dtype: DType, reduce: ReduceOp, divide_by: int) -> None:
    if len(inputs) > 1 or divide_by:
        reason = unsupported_reduce_reason(ReduceOp.AVG if divide_by else reduce, dtype)
        if reason:
            raise WireError(reason)
    if divide_by and reduce not in (ReduceOp.SUM, ReduceOp.AVG):
        raise ValueError(f"Only a sum can be divided, but the reduce op is {reduce.name}.")


def _reduce_arrays(
    out: Bytes, inputs: Sequence[Bytes], dtype: DType, reduce: ReduceOp, divide_by: int
) -> None:
    """Reduce a dtype that needs no widening, block by block."""
    np_dtype = _NP_DTYPES[dtype.name]
    nan_free = np_dtype.kind != "f"
    combine = combine_for(dtype, reduce)
    target = out.view(np_dtype)
    xs = [x.view(np_dtype) for x in inputs]
    step = target.size if nan_free and len(xs) == 2 and not divide_by else BLOCK_BYTES // np_dtype.itemsize
    acc = np.empty(min(step, target.size) if len(xs) > 2 else 0, np_dtype)
    for start in range(0, target.size, step):
        dest = target
        blocks = xs
        if step < target.size:  # Skip slicing for a single block, because call overhead dominates small ops.
            block = slice(start, start + step)
            dest = target[block]
            blocks = [x[block] for x in xs]
        if len(blocks) == 1:
            divide(blocks[0], divide_by, dest)
        else:
            fold_left(blocks, dest, acc[: dest.size], combine)
            if divide_by:
                divide(dest, divide_by, dest)
        if not nan_free:
            canonicalize_nans(dest)


PartKernel: TypeAlias = Callable[[Bytes, Sequence[Bytes]], object]
"""``kernel(out, inputs)`` reduces two or more uint8 vectors of equal length into ``out``, from left to right.

``out`` must not be one of the inputs. Call the kernel under ``np.errstate(all="ignore")``.
"""
SmallKernel: TypeAlias = Callable[[Sequence[Bytes]], bytes]
"""A kernel for tiny inputs, where call overhead dominates. It returns bytes and never modifies an input."""


@lru_cache(maxsize=256)
def part_kernel(
    dtype: str, reduce: ReduceOp, divide_by: int
) -> Callable[[Bytes | None, Sequence[Bytes]], Array] | None:
    """Return a version of ``reduce_into`` that is specialized for one dtype and reduce op.

    Returns None if combining two inputs takes more than one numpy call. The kernel is a ``PartKernel`` that
    also returns its result, which is a new array if ``out`` is None.
    """
    dtype_info = dtype_of(dtype)
    is_integer = dtype_info.kind == "int"
    is_single_call = is_integer or (
        dtype in ("float32", "float64") and reduce not in (ReduceOp.MIN, ReduceOp.MAX)
    )
    if not is_single_call or unsupported_reduce_reason(reduce, dtype_info):
        return None
    np_dtype: np.dtype[Any] = np.dtype(dtype_info.numpy)
    op = UFUNCS[reduce]
    view = np.frombuffer

    def kernel(out: Bytes | None, inputs: Sequence[Bytes]) -> Array:
        dest = None if out is None else out.view(np_dtype)
        value: Array = op(view(inputs[0], np_dtype), view(inputs[1], np_dtype), out=dest)
        for operand in inputs[2:]:
            op(value, view(operand, np_dtype), out=value)
        if divide_by:
            divide(value, divide_by, value)
        # Squares are never negative, so their sum is NaN only if an element is. For small arrays, this is
        # faster than the check in `canonicalize_nans`.
        if not is_integer and (
            value.size > MAX_DOT_CHECK_ELEMENTS or (sum_of_squares := value.dot(value)) != sum_of_squares
        ):
            canonicalize_nans(value)
        return value

    return kernel


@lru_cache(maxsize=256)
def small_kernel(dtype: str, reduce: ReduceOp, divide_by: int) -> SmallKernel | None:
    """Return a ``part_kernel`` that suppresses numpy's warnings and returns its result as new bytes.

    Entering ``np.errstate`` takes longer than a small reduction. Since numpy 2, the error state is a context
    variable, so this function enters ``np.errstate`` once and reuses the resulting context.
    """
    kernel = part_kernel(dtype, reduce, divide_by)
    if kernel is None:
        return None

    def small(inputs: Sequence[Bytes]) -> bytes:
        with np.errstate(all="ignore"):
            return kernel(None, inputs).tobytes()

    if np.__version__.startswith("1."):
        return small
    with np.errstate(all="ignore"):
        quiet_context = copy_context()
    # Copy the context for each call, because only one thread at a time can enter a context.
    return lambda inputs: quiet_context.copy().run(kernel, None, inputs).tobytes()
