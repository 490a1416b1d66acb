"""Reducing byte arrays from left to right, the same bits whatever the machine, offset or block."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextvars import copy_context
from functools import cache, cached_property, lru_cache
from typing import Any, NamedTuple, TypeAlias

import numpy as np
from numpy.typing import NDArray

from frogzmq.errors import WireError
from frogzmq.types import DType, ReduceOp, dtype_of, reduce_refusal

# One step of a reduction over numpy arrays of one type, with what would depend on place or processor settled.
# Which of two NaNs an addition hands on, and which of two zeros a minimum does, depends on where an element
# lies. So every NaN that a reduction yields is the one quiet NaN with positive sign, and MIN takes -0 before
# +0 and MAX +0 before -0, as IEEE 754-2019 has it.

Bytes: TypeAlias = NDArray[np.uint8]
Array: TypeAlias = NDArray[Any]
Combine: TypeAlias = Callable[[Array, Array, Array], object]  # (a, b, out); ``out`` may be ``a`` or ``b``.

UFUNCS: dict[ReduceOp, np.ufunc] = {
    ReduceOp.SUM: np.add,
    ReduceOp.AVG: np.add,
    ReduceOp.PREMUL_SUM: np.add,  # the ranks have multiplied
    ReduceOp.PRODUCT: np.multiply,
    ReduceOp.MIN: np.minimum,
    ReduceOp.MAX: np.maximum,
    ReduceOp.BAND: np.bitwise_and,
    ReduceOp.BOR: np.bitwise_or,
    ReduceOp.BXOR: np.bitwise_xor,
}
LOGICAL: dict[ReduceOp, np.ufunc] = {
    **dict.fromkeys((ReduceOp.SUM, ReduceOp.MAX, ReduceOp.BOR), np.logical_or),
    **dict.fromkeys((ReduceOp.PRODUCT, ReduceOp.MIN, ReduceOp.BAND), np.logical_and),
    ReduceOp.BXOR: np.logical_xor,
}


def combine_for(reduce: ReduceOp) -> Combine:
    op = UFUNCS[reduce]
    if reduce in (ReduceOp.MIN, ReduceOp.MAX):
        merge = np.bitwise_or if reduce == ReduceOp.MIN else np.bitwise_and
        return lambda a, b, to: _extreme(op, merge, a, b, to)
    return lambda a, b, to: op(a, b, out=to)


def chain(xs: Sequence[Array], out: Array, acc: Array, combine: Combine) -> None:
    """One block, from the left. Intermediate values go to ``acc``: ``out`` may be an input still needed."""
    value = xs[0]
    for x in xs[1:-1]:
        combine(value, x, acc)
        value = acc
    combine(value, xs[-1], out)


def _extreme(op: np.ufunc, merge: np.ufunc, a: Array, b: Array, out: Array) -> None:
    """Minimum or maximum that orders -0 before +0: of two zeros the sign bits are merged."""
    unsigned = np.dtype(f"u{a.itemsize}")
    left = a.view(unsigned)
    right = b.view(unsigned)
    both = np.bitwise_or(left, right)
    np.left_shift(both, unsigned.type(1), out=both)
    if not both.size or both.min():
        op(a, b, out=out)
        return
    zeros = both == 0
    signs = merge(left, right, out=both)
    op(a, b, out=out)
    np.copyto(out.view(unsigned), signs, where=zeros)


def complex_multiply(a: Array, b: Array, out: Array) -> None:
    """Product of (real, imaginary) pairs by the four real ones: numpy's own loop fuses some of them."""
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


def divide(values: Array, by: int, out: Array) -> None:
    """Divide by an integer in the dtype itself; integers toward zero, as C and NCCL do."""
    if values.dtype.kind in "iu":
        _divide_whole(values, by, out)
    elif by & (by - 1) == 0:
        # The inverse of a power of two is exact, so the product rounds as the quotient does, and sooner.
        np.multiply(values, values.dtype.type(1 / by), out=out)
    else:
        np.divide(values, values.dtype.type(by), out=out)


def _divide_whole(values: Array, by: int, out: Array) -> None:
    if values.itemsize <= 2:
        values = values.astype(np.int32)  # there may be more ranks than the type can count
    if values.dtype.kind == "i":
        # numpy rounds down: what is negative is lifted first, to the next whole quotient at most.
        values = values + (values < 0) * values.dtype.type(by - 1)
    np.floor_divide(values, values.dtype.type(by), out=out, casting="unsafe")


def has_nan(values: Array) -> bool:
    """Whether any value is NaN: one reading pass, because a maximum hands NaN on."""
    if not values.size:
        return False
    top = np.maximum.reduce(values)
    return bool(top != top)  # noqa: PLR0124 - how IEEE 754 tells NaN, ten times faster than np.isnan


def settle(values: Array) -> None:
    """Make every NaN the same NaN."""
    if has_nan(values):
        values[np.isnan(values)] = np.nan


# Half precision and bfloat16 to float32 and back, exactly, in plain numpy integer passes.
# numpy converts float16 one element at a time and has no bfloat16. Widening float16 puts its bits where
# float32 has them and lets one exact multiplication move the exponent, of subnormals too. Narrowing rounds to
# nearest, ties to even, as IEEE 754 asks, by letting one float32 addition round: the
# sum of ``x`` and a power of two 13 binades above it has exactly float16's last place. bfloat16 is widened
# two elements at a time, so the float32 values stand in another order (``narrow_bfloat16`` restores it);
# a reduction does not care. All work happens in scratch of at most ``BLOCK`` elements.
#
# Narrowing turns every NaN into the quiet NaN with positive sign. Callers silence numpy's floating-point
# warnings: NaN and infinity are values here.

U16 = NDArray[np.uint16]
F32 = NDArray[np.float32]

BLOCK = 1 << 16  # Elements handled at a time: enough that a numpy call's fixed cost does not count.

# Constant arrays: numpy's minimum and maximum are four times slower with a scalar operand.
_SMALLEST_NORMAL: F32 = np.full(BLOCK, 2.0**-14, np.float32)
_INFINITE = np.float32(2.0**16)  # What rounds to infinity may as well be this power of two.
_INFINITE_BITS = 0x47800000
_REBIAS = np.float32(2.0**112)  # Exponents count from 127 in float32 and from 15 in float16.

_ABS = np.uint32(0x7FFFFFFF)
_EXPONENT = np.uint32(0x7F800000)
_ABOVE = np.uint32(13 << 23)  # Exponent distance 13: float32 has 23 fraction bits, float16 has 10.
_BIAS16 = np.uint16((13 + 127 - 15 + 1) << 10 & 0xFFFF)
_SIGN16 = np.uint16(0x8000)
_NAN16 = np.uint16(0x7E00)
_UPPER = np.uint32(0xFFFF0000)
_HALF_PLACE = np.uint32(0x7FFF)
_SIGN_AND_HALF = np.int32(-0x70002000)  # A float16 shifted up by 13, its sign in the uppermost bit.
_NOT_FINITE16 = np.uint16(0xF800)
_ONE16 = np.uint16(1)
_ONE = np.uint32(1)
_13 = np.uint32(13)
_16 = np.uint32(16)
_13I = np.int32(13)
_EXPONENT_I = np.int32(0x7F800000)


class Scratch:
    """Temporaries for blocks of up to ``size`` elements; one thread at a time."""

    def __init__(self, size: int) -> None:
        self.words = np.empty(size, np.uint32)
        self.halves = np.empty(size, np.uint16)

    @cached_property
    def index(self) -> NDArray[np.intp]:
        return np.empty(self.words.size, np.intp)


def widen_float16(source: U16, out: F32, scratch: Scratch) -> None:
    bits = out.view(np.int32)
    magnitude = scratch.halves[: source.size]
    np.copyto(bits, source.view(np.int16))  # the sign fills the upper half
    np.left_shift(bits, _13I, out=bits)
    np.bitwise_and(bits, _SIGN_AND_HALF, out=bits)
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
    np.right_shift(bits, _16, out=power)  # contiguous passes: numpy takes every second half slowly
    np.copyto(sign, power, casting="unsafe")
    np.bitwise_and(sign, _SIGN16, out=sign)
    np.bitwise_and(bits, _ABS, out=bits)
    wrong = None
    if bits.max() >= _INFINITE_BITS:
        wrong = np.isnan(source)
        np.minimum(source, _INFINITE, out=source)
    floor = power.view(np.float32)
    np.maximum(source, _SMALLEST_NORMAL[:size], out=floor)  # subnormals have the last place of 2**-14
    np.bitwise_and(power, _EXPONENT, out=power)
    np.add(power, _ABOVE, out=power)
    np.add(source, floor, out=source)
    # The sum is the power plus the rounded significand, hidden bit included, in its lowest bits: the
    # exponent moved down to float16's place adds to it, and casting drops the exponent above.
    np.right_shift(bits, _13, out=power)
    np.add(bits, power, out=bits)
    np.copyto(out, bits, casting="unsafe")
    np.subtract(out, _BIAS16, out=out)
    np.bitwise_or(out, sign, out=out)
    if wrong is not None:
        out[wrong] = _NAN16


def widen_bfloat16(source: U16, out: F32, scratch: Scratch) -> None:
    """Write the float32 values of bfloat16 bits: lower halves of words, then upper ones, then a last one."""
    pairs = source.size // 2
    words = source[: 2 * pairs].view(np.uint32)
    bits = out.view(np.uint32)
    np.left_shift(words, _16, out=bits[:pairs])
    np.bitwise_and(words, _UPPER, out=bits[pairs : 2 * pairs])
    if source.size % 2:
        bits[-1] = int(source[-1]) << 16


def narrow_bfloat16(source: F32, out: U16, scratch: Scratch) -> None:
    """Round float32, in ``widen_bfloat16``'s order, to bfloat16 bits. ``source`` is overwritten."""
    settle(source)
    bits = source.view(np.uint32)
    odd = scratch.words[: source.size]
    np.right_shift(bits, _16, out=odd)
    np.bitwise_and(odd, _ONE, out=odd)
    np.add(bits, _HALF_PLACE, out=bits)
    np.add(bits, odd, out=bits)
    pairs = source.size // 2
    lower = bits[:pairs]
    upper = bits[pairs : 2 * pairs]
    np.right_shift(lower, _16, out=lower)
    np.bitwise_and(upper, _UPPER, out=upper)
    np.bitwise_or(lower, upper, out=out[: 2 * pairs].view(np.uint32))
    if source.size % 2:
        out[-1] = int(bits[-1]) >> 16


# The float8 formats to float32 and back, by tables.
# Widening looks a byte up among 256 values. Narrowing needs no more of a float32 than its upper half and
# whether anything of the lower half is set: seven fraction bits and "more follows" decide how three round.
# Rounding is to nearest, ties to even. What is too large becomes what torch (2.13) makes of it: infinity in
# e5m2, the largest value in e4m3fn (infinity, too), NaN in the two ``uz`` formats. Every NaN becomes the
# positive one (the ``uz`` formats have only one).

U8 = NDArray[np.uint8]


class Format(NamedTuple):
    """Fraction bits, exponent bias, first code that is not finite, what rounds there, and NaN."""

    fraction: int
    bias: int
    end: int
    beyond: int
    nan: int
    unsigned_zero: bool


FORMATS = {
    "float8_e4m3fn": Format(3, 7, 0x7F, 0x7E, 0x7F, False),
    "float8_e5m2": Format(2, 15, 0x7C, 0x7C, 0x7F, False),
    "float8_e4m3fnuz": Format(3, 8, 0x80, 0x80, 0x80, True),
    "float8_e5m2fnuz": Format(2, 16, 0x80, 0x80, 0x80, True),
}

_LOWER = np.uint32(0xFFFF)


def converters(name: str) -> tuple[Callable[[U8, F32, Scratch], None], Callable[[F32, U8, Scratch], None]]:

    def widen(source: U8, out: F32, scratch: Scratch) -> None:
        _look_up(_values(name), source, out, scratch)

    def narrow(source: F32, out: U8, scratch: Scratch) -> None:
        bits = source.view(np.uint32)
        sticky = scratch.words[: source.size]
        np.bitwise_and(bits, _LOWER, out=sticky)
        np.minimum(sticky, _ONE, out=sticky)
        np.right_shift(bits, _16, out=bits)
        np.bitwise_or(bits, sticky, out=bits)
        _look_up(_codes(name), bits, out, scratch)

    return widen, narrow


def _look_up(table: NDArray[Any], places: NDArray[Any], out: NDArray[Any], scratch: Scratch) -> None:
    index = scratch.index[: places.size]
    np.copyto(index, places)
    np.take(table, index, out=out, mode="wrap")  # the other modes copy or check first


def _magnitudes(form: Format) -> NDArray[np.float64]:
    """Values of the codes from 0 to ``end``, this included as if it were finite too."""
    codes = np.arange(form.end + 1)
    exponent = codes >> form.fraction
    fraction = codes & ((1 << form.fraction) - 1)
    hidden = np.where(exponent > 0, 1 << form.fraction, 0)
    values: NDArray[np.float64] = np.ldexp(
        (hidden + fraction).astype(np.float64), np.maximum(exponent, 1) - form.bias - form.fraction
    )
    return values


@cache
def _values(name: str) -> F32:
    """The float32 value of each of the 256 codes."""
    form = FORMATS[name]
    finite = _magnitudes(form)[: form.end]
    half = np.full(128, np.nan)
    half[: form.end] = finite
    if form.nan > form.end:
        half[form.end] = np.inf
    table = np.concatenate([half, -half]).astype(np.float32)
    if form.unsigned_zero:
        table[form.nan] = np.nan
    return table


@cache
def _codes(name: str) -> U8:
    """The code for each upper half of a float32, its last bit standing also for whatever follows it."""
    form = FORMATS[name]
    magnitudes = _magnitudes(form)
    upper = np.arange(1 << 15, dtype=np.uint32)
    with np.errstate(invalid="ignore"):  # signalling NaNs
        values = (upper << _16).view(np.float32).astype(np.float64)
    # Codes follow each other as their values do, so rounding chooses among consecutive whole numbers.
    middles = (magnitudes[:-1] + magnitudes[1:]) / 2
    low = np.searchsorted(middles, values, "left")
    high = np.searchsorted(middles, values, "right")
    code = np.where(low % 2 == 0, low, high)
    code = np.where(code >= form.end, form.beyond, code)
    code[np.isnan(values)] = form.nan
    special = code == form.nan
    negative = np.where(special | (form.unsigned_zero & (code == 0)), code, code | 0x80)
    return np.concatenate([code, negative]).astype(np.uint8)


# Reducing what is narrower than float32: widen, reduce in float32, round once.
# A complex32 is a pair of float16, and is reduced as such; only its product looks at pairs.

Convert = Callable[[Any, Any, Scratch], None]  # (source, out, scratch); narrowing may overwrite its source.
NARROW: dict[str, tuple[Any, Convert, Convert]] = {
    "float16": (np.uint16, widen_float16, narrow_float16),
    "complex32": (np.uint16, widen_float16, narrow_float16),
    "bfloat16": (np.uint16, widen_bfloat16, narrow_bfloat16),
    **{name: (np.uint8, *converters(name)) for name in FORMATS},
}


def reduce_narrow(
    out: Bytes, inputs: Sequence[Bytes], dtype: DType, reduce: ReduceOp, divide_by: int
) -> None:
    bits, widen, narrow = NARROW[dtype.name]
    target = out.view(bits)
    xs = [x.view(bits) for x in inputs]
    pairs = dtype.kind == "complex" and reduce == ReduceOp.PRODUCT
    combine = complex_multiply if pairs else combine_for(reduce)
    size = min(BLOCK, target.size)
    scratch = Scratch(size)
    acc = np.empty(size, np.float32)
    operand = np.empty(size, np.float32)
    for start in range(0, target.size, BLOCK):
        block = slice(start, start + BLOCK)
        to = target[block]
        left = acc[: to.size]
        right = operand[: to.size]
        widen(xs[0][block], left, scratch)
        for x in xs[1:]:
            widen(x[block], right, scratch)
            combine(left, right, left)
        if divide_by:
            divide(left, divide_by, left)
        narrow(left, to, scratch)


BLOCK_BYTES = 1 << 20
"""Bytes of each input handled at a time: in L3, because every numpy call gives the interpreter lock away and
waits for it again, which costs a busy peer more than L2 would save."""
FEW = 1024


def reduce_into(
    out: Bytes, inputs: Sequence[Bytes], dtype: DType, reduce: ReduceOp, divide_by: int = 0
) -> None:
    """Reduce ``inputs`` in the given order into ``out``; all are equally long uint8 vectors.

    ``out`` may be one of the inputs, else it must not overlap any. One input is copied. ``divide_by``
    above 0 divides the reduced value (AVG). What is narrower than float32 accumulates in float32 and rounds
    once, at the end.
    ``WireError`` where the dtype does not know the op, ``ValueError`` where the lengths do not fit.
    """
    _check_lengths(out, inputs, dtype)
    if not out.nbytes:
        return  # a barrier, too: several inputs of no bytes and no op
    _check_cell(inputs, dtype, reduce, divide_by)
    if len(inputs) == 1 and not divide_by:
        if out.__array_interface__["data"] != inputs[0].__array_interface__["data"]:
            np.copyto(out, inputs[0])
        return
    # Infinities and NaNs are values here, not something to warn of.
    with np.errstate(all="ignore"):
        if dtype.name in NARROW:
            reduce_narrow(out, inputs, dtype, reduce, divide_by)
        elif dtype.kind == "int":
            op = UFUNCS[reduce]
            kind = np.dtype(dtype.numpy)
            _reduce_arrays(out, inputs, kind, lambda a, b, to: op(a, b, out=to), divide_by, exact=True)
        elif dtype.kind == "bool":  # any byte but 0 is true; what comes out is 0 or 1
            op = LOGICAL[reduce]
            kind = np.dtype(np.uint8)
            _reduce_arrays(out, inputs, kind, lambda a, b, to: op(a, b, out=to.view(np.bool_)), 0, exact=True)
        else:
            real = np.dtype(np.float32 if dtype.name in ("float32", "complex64") else np.float64)
            product = dtype.kind == "complex" and reduce == ReduceOp.PRODUCT
            combine = complex_multiply if product else combine_for(reduce)
            _reduce_arrays(out, inputs, real, combine, divide_by, exact=False)


def _check_lengths(out: Bytes, inputs: Sequence[Bytes], dtype: DType) -> None:
    if not inputs:
        raise ValueError("a reduction needs at least one input")
    if any(x.nbytes != out.nbytes for x in inputs) or out.nbytes % dtype.itemsize:
        sizes = [x.nbytes for x in inputs]
        raise ValueError(f"reduction of {sizes} bytes of {dtype.name} into {out.nbytes} bytes")


def _check_cell(inputs: Sequence[Bytes], dtype: DType, reduce: ReduceOp, divide_by: int) -> None:
    if len(inputs) > 1 or divide_by:
        refused = reduce_refusal(ReduceOp.AVG if divide_by else reduce, dtype)
        if refused:
            raise WireError(refused)
    if divide_by and reduce not in (ReduceOp.SUM, ReduceOp.AVG):
        raise ValueError(f"only a sum is divided, not a reduction by {reduce.name}")


def _reduce_arrays(
    out: Bytes, inputs: Sequence[Bytes], kind: np.dtype[Any], combine: Combine, divide_by: int, *, exact: bool
) -> None:
    """Reduce arrays of ``kind``; ``exact``: without NaNs."""
    target = out.view(kind)
    xs = [x.view(kind) for x in inputs]
    step = target.size if exact and len(xs) == 2 and not divide_by else BLOCK_BYTES // kind.itemsize
    acc = np.empty(min(step, target.size) if len(xs) > 2 else 0, kind)
    for start in range(0, target.size, step):
        to = target
        parts = xs
        if step < target.size:  # small ops are paid by the call: no slices
            block = slice(start, start + step)
            to = target[block]
            parts = [x[block] for x in xs]
        if len(parts) == 1:
            divide(parts[0], divide_by, to)
        else:
            chain(parts, to, acc[: to.size], combine)
            if divide_by:
                divide(to, divide_by, to)
        if not exact:
            settle(to)


PartKernel: TypeAlias = Callable[[Bytes, Sequence[Bytes]], object]
"""``kernel(out, inputs)``: two or more equally long uint8 vectors from left to right into ``out``, which is
none of them. Call it under ``np.errstate(all="ignore")``."""
SmallKernel: TypeAlias = Callable[[Sequence[Bytes]], bytes]
"""The same for a few bytes, which cost what their calls cost; not one byte of the inputs is written."""


@lru_cache(maxsize=256)
def part_kernel(
    dtype: str, reduce: ReduceOp, divide_by: int
) -> Callable[[Bytes | None, Sequence[Bytes]], Array] | None:
    """``reduce_into`` for one cell; None where it takes more than one numpy call for a pair of inputs.

    It is a ``PartKernel`` that returns its result, which is a new array where ``out`` is None.
    """
    known = dtype_of(dtype)
    integer = known.kind == "int"
    plain = integer or (dtype in ("float32", "float64") and reduce not in (ReduceOp.MIN, ReduceOp.MAX))
    if not plain or reduce_refusal(reduce, known):
        return None
    kind: np.dtype[Any] = np.dtype(known.numpy)
    op = UFUNCS[reduce]
    view = np.frombuffer

    def kernel(out: Bytes | None, inputs: Sequence[Bytes]) -> Array:
        into = None if out is None else out.view(kind)
        value: Array = op(view(inputs[0], kind), view(inputs[1], kind), out=into)
        for more in inputs[2:]:
            op(value, view(more, kind), out=value)
        if divide_by:
            divide(value, divide_by, value)
        # Squares are never negative: the sum of a few is NaN, and found sooner, where one of them is.
        if not integer and (value.size > FEW or (square := value.dot(value)) != square):
            settle(value)
        return value

    return kernel


@lru_cache(maxsize=256)
def small_kernel(dtype: str, reduce: ReduceOp, divide_by: int) -> SmallKernel | None:
    """``part_kernel`` into new bytes, without warnings.

    Entering ``np.errstate`` takes longer than a small reduction. From numpy 2 on its state is a context
    variable, so it is entered once and that context is kept.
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
        quiet = copy_context()
    return lambda inputs: quiet.copy().run(kernel, None, inputs).tobytes()  # a copy: one thread enters each
