"""Floating-point reductions that match torch's Gloo bit for bit, including its rounding after every step.

Each step of Gloo's ring all-reduce takes the local value as its first operand and the received value as its
second. Gloo's ``std::min`` and ``std::max`` return their first argument unless the second wins the
comparison. Every comparison with NaN is false, so a local NaN is kept and a received NaN is dropped.

The bits of a NaN result depend on the CPU, and in numpy also on the element's position in the array, so two
machines could get different results from the same bytes. A reduction that produces a NaN is therefore
repeated with steps that set those bits explicitly.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from frogzmq.base.types import DType, ReduceOp
from frogzmq.fabric.reduce.kernels import (
    BLOCK_BYTES,
    BLOCK_ELEMENTS,
    NARROW_DTYPES,
    Array,
    Bytes,
    Scratch,
    divide,
    has_nan,
    reduce_into,
)

_COMPARISON_OPS = (ReduceOp.MIN, ReduceOp.MAX)


def reduce_ring(
    out: Bytes, inputs: Sequence[Bytes], dtype: DType, reduce: ReduceOp, divide_by: int = 0
) -> None:
    """Reduce into ``out`` with Gloo's arithmetic. ``inputs`` are in ring order (``plan.sources``)."""
    if dtype.kind not in ("float", "half") or len(inputs) < 2 or not out.nbytes:
        reduce_into(out, inputs, dtype, reduce, divide_by)
        return
    with np.errstate(all="ignore"):
        if dtype.kind == "half":
            _reduce_halves(out, inputs, dtype.name, reduce, divide_by)
        else:
            _reduce_floats(out, inputs, np.dtype(dtype.numpy), reduce, divide_by)


def _selects_received(reduce: ReduceOp, local: Array, received: Array) -> Array:
    """Return a mask of the elements for which MIN or MAX selects the received value."""
    picked: Array = local < received if reduce == ReduceOp.MAX else received < local
    return picked


def _ring_step(combine: np.ufunc, local: Array, acc: Array) -> None:
    """Combine ``local`` into ``acc``, producing the NaNs that Gloo produces on x86-64.

    A NaN operand is propagated and made quiet, and the local one takes precedence. An invalid operation, such
    as inf + -inf, gives the negative quiet NaN.
    """
    operands = [acc.copy(), local] if has_nan(acc) else [local]
    combine(local, acc, out=acc)
    if not has_nan(acc):
        return
    unsigned = np.dtype(f"u{acc.itemsize}")
    quiet_bit = unsigned.type(1 << (np.finfo(acc.dtype).nmant - 1))
    bits = acc.view(unsigned)
    bits[np.isnan(acc)] = np.array(-np.inf, acc.dtype).view(unsigned) | quiet_bit
    for operand in operands:
        is_nan = np.isnan(operand)
        bits[is_nan] = operand.view(unsigned)[is_nan] | quiet_bit


def _reduce_floats(
    out: Bytes, inputs: Sequence[Bytes], np_dtype: np.dtype[Any], reduce: ReduceOp, divide_by: int
) -> None:
    target = out.view(np_dtype)
    xs = [x.view(np_dtype) for x in inputs]
    step = BLOCK_BYTES // np_dtype.itemsize
    combine = np.multiply if reduce == ReduceOp.PRODUCT else np.add
    for start in range(0, target.size, step):
        block = slice(start, start + step)
        acc = xs[0][block].copy()  # Copy, because the output may alias an input that is needed later.
        for x in xs[1:]:
            local = x[block]
            if reduce in _COMPARISON_OPS:
                acc = np.where(_selects_received(reduce, local, acc), acc, local)
            else:
                combine(local, acc, out=acc)
        if reduce not in _COMPARISON_OPS and has_nan(acc):
            acc = xs[0][block].copy()
            for x in xs[1:]:
                _ring_step(combine, x[block], acc)
        if divide_by:
            np.divide(acc, acc.dtype.type(divide_by), out=acc)
        target[block] = acc


def _reduce_halves(out: Bytes, inputs: Sequence[Bytes], name: str, reduce: ReduceOp, divide_by: int) -> None:
    """Reduce float16 or bfloat16. Each step is computed in float32 and rounded back to half precision."""
    _, widen, narrow = NARROW_DTYPES[name]
    target = out.view(np.uint16)
    xs = [x.view(np.uint16) for x in inputs]
    size = min(BLOCK_ELEMENTS, target.size)
    scratch = Scratch(size)
    wide_acc = np.empty(size, np.float32)
    wide_local = np.empty(size, np.float32)
    combine = np.multiply if reduce == ReduceOp.PRODUCT else np.add
    for start in range(0, target.size, BLOCK_ELEMENTS):
        block = slice(start, start + BLOCK_ELEMENTS)
        acc = xs[0][block].copy()
        left = wide_acc[: acc.size]
        right = wide_local[: acc.size]
        for x in xs[1:]:
            local = x[block]
            if reduce in _COMPARISON_OPS:
                acc = np.where(
                    _selects_received(reduce, _as_floats(local, name), _as_floats(acc, name)), acc, local
                )
                continue
            widen(acc, left, scratch)
            widen(local, right, scratch)
            _ring_step(combine, right, left)
            _round_to_half(left, acc, name, narrow, scratch)
        if divide_by:
            widen(acc, left, scratch)
            divide(left, divide_by, left)
            _round_to_half(left, acc, name, narrow, scratch)
        target[block] = acc


def _as_floats(bits: Array, name: str) -> Array:
    """Convert half-precision bits to floats for comparisons. Unlike ``widen``, this never permutes them."""
    if name == "float16":
        return bits.view(np.float16)
    widened: Array = bits.astype(np.uint32) << np.uint32(16)
    return widened.view(np.float32)


def _round_to_half(wide: Array, out: Array, name: str, narrow: Callable[..., None], scratch: Scratch) -> None:
    """Round float32 to half precision. float16 preserves the sign of a NaN, and bfloat16 does not."""
    if name != "float16" or not has_nan(wide):
        narrow(wide, out, scratch)
        return
    is_nan = np.isnan(wide)
    signs = (wide.view(np.uint32)[is_nan] >> np.uint32(16)).astype(np.uint16) & np.uint16(0x8000)
    narrow(wide, out, scratch)
    out[is_nan] = signs | np.uint16(0x7E00)
