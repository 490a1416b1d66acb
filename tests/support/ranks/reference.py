"""A naive reference implementation of the collectives, on whole arrays and without frogzmq's kernels.

``reference`` is the oracle for all tests that check results. It shares only the descriptor and the dtype
table with the package.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Sequence
from itertools import pairwise

import numpy as np

from frogzmq.base.types import Descriptor, DType, OpKind, Order, ReduceOp, dtype_of


def reference(
    descriptor: Descriptor,
    inputs: Sequence[bytes | np.ndarray],
    hosts: Sequence[Sequence[int]],
    order: Order = Order.MACHINE,
) -> bytes:
    """Return the bytes of the result.

    If each rank receives a different block (scatter, reduce_scatter and all_to_all), the blocks are
    concatenated in rank order. ``inputs[r]`` is the input of rank r, and ``hosts`` lists each machine's
    ranks.
    """
    kind = descriptor.kind
    dtype = dtype_of(descriptor.dtype)
    raw = [
        np.frombuffer(x, np.uint8) if isinstance(x, bytes) else x.reshape(-1).view(np.uint8) for x in inputs
    ]
    if kind == OpKind.BARRIER:
        return b""
    if kind == OpKind.BROADCAST:
        return raw[descriptor.root].tobytes()
    if kind == OpKind.SCATTER:
        return raw[descriptor.root].tobytes()
    if kind in (OpKind.ALL_GATHER, OpKind.GATHER):
        return b"".join(x.tobytes() for x in raw)
    if kind == OpKind.ALL_TO_ALL:
        return b"".join(all_to_all_outputs(descriptor, raw))
    op = descriptor.reduce
    divide_by = len(raw) if op == ReduceOp.AVG else 0
    machines = sorted((sorted(ranks) for ranks in hosts), key=lambda ranks: ranks[0])
    if order == Order.RANK or len(machines) == 1:
        return reduce_in_order([raw[rank] for rank in range(len(raw))], dtype, op, divide_by).tobytes()
    parts = [reduce_in_order([raw[rank] for rank in ranks], dtype, op) for ranks in machines]
    return reduce_in_order(parts, dtype, op, divide_by).tobytes()


def all_to_all_outputs(descriptor: Descriptor, raw: Sequence[np.ndarray]) -> list[bytes]:
    """Return each rank's output of an all_to_all."""
    world = len(raw)
    itemsize = dtype_of(descriptor.dtype).itemsize
    even = descriptor.numel // world
    matrix = np.array(descriptor.splits or [even] * world**2).reshape(world, world) * itemsize
    starts = np.concatenate([np.zeros((world, 1), int), matrix.cumsum(axis=1)], axis=1)
    return [
        b"".join(raw[s][starts[s, d] : starts[s, d + 1]].tobytes() for s in range(world))
        for d in range(world)
    ]


def results(
    descriptor: Descriptor,
    inputs: Sequence[bytes | np.ndarray],
    hosts: Sequence[Sequence[int]],
    order: Order = Order.MACHINE,
) -> list[bytes | None]:
    """Return each rank's output, or None for a rank that receives no data."""
    kind = descriptor.kind
    world = len(inputs)
    full_result = reference(descriptor, inputs, hosts, order)
    if kind == OpKind.BARRIER:
        return [None] * world
    if kind in (OpKind.REDUCE, OpKind.GATHER):
        return [full_result if rank == descriptor.root else None for rank in range(world)]
    if kind == OpKind.BROADCAST:
        return [None if rank == descriptor.root else full_result for rank in range(world)]
    if kind not in (OpKind.SCATTER, OpKind.REDUCE_SCATTER, OpKind.ALL_TO_ALL):
        return [full_result] * world
    itemsize = dtype_of(descriptor.dtype).itemsize
    if kind == OpKind.SCATTER:
        sizes = [descriptor.numel] * world
    elif kind == OpKind.REDUCE_SCATTER:
        sizes = list(descriptor.splits) or [descriptor.numel // world] * world
    else:
        matrix = np.array(descriptor.splits or [descriptor.numel // world] * world**2)
        sizes = matrix.reshape(world, world).sum(axis=0).tolist()
    ends = np.cumsum([0, *sizes]) * itemsize
    return [full_result[start:stop] for start, stop in pairwise(ends)]


def reduce_in_order(
    inputs: Sequence[np.ndarray], dtype: DType, op: ReduceOp, divide_by: int = 0
) -> np.ndarray:
    """Reduce uint8 arrays from left to right and round once. A single input is returned unchanged."""
    if len(inputs) == 1 and not divide_by:
        return inputs[0].copy()
    with np.errstate(all="ignore"):
        values = [to_values(x, dtype) for x in inputs]
        total = values[0]
        for value in values[1:]:
            total = combine(total, value, op)
        if divide_by:
            total = divide(total, divide_by)
        return from_values(total, dtype)


def to_values(raw: np.ndarray, dtype: DType) -> np.ndarray:
    """Decode bytes into an array for arithmetic. Floats narrower than float32 are widened to float32."""
    if dtype.name == "bfloat16":
        return (raw.view(np.uint16).astype(np.uint32) << 16).view(np.float32)
    if dtype.name in ("float16", "complex32"):
        wide = raw.view(np.float16).astype(np.float32)
        return wide if dtype.kind == "half" else wide.view(np.complex64)
    if dtype.kind == "quarter":
        return np.array(float8_values(dtype.name))[raw].astype(np.float32)
    if dtype.name == "bool":
        return raw != 0
    return raw.view(dtype.numpy)


def from_values(values: np.ndarray, dtype: DType) -> np.ndarray:
    """Encode values as bytes of ``dtype``. Every NaN becomes the positive quiet NaN."""
    if dtype.kind in ("float", "complex", "half", "quarter"):
        real = values.view(values.real.dtype).copy()
        real[np.isnan(real)] = np.nan
        values = real
    if dtype.name == "bfloat16":
        values = nearest_bfloat16(values)
    elif dtype.name in ("float16", "complex32"):
        values = values.astype(np.float16)
    elif dtype.kind == "quarter":
        values = nearest_float8(values, dtype.name)
    return np.ascontiguousarray(values).view(np.uint8)


def nearest_bfloat16(values: np.ndarray) -> np.ndarray:
    """Round to the nearest bfloat16, with ties to even. Distances are measured in float64."""
    down = values.view(np.uint32) >> 16
    up = down + 1
    exact = values.astype(np.float64)
    below = (down << 16).view(np.float32).astype(np.float64)
    above = (up << 16).view(np.float32).astype(np.float64)
    # The value after the largest finite one is infinity, which rounding treats as 2**128.
    above = np.where(np.isinf(above), np.sign(above) * 2.0**128, above)
    to_below = np.abs(exact - below)
    to_above = np.abs(above - exact)
    pick_up = (to_above < to_below) | ((to_above == to_below) & (down % 2 == 1))
    chosen = np.where(pick_up & np.isfinite(values), up, down).astype(np.uint16)
    return np.where(np.isnan(values), np.uint16(0x7FC0), chosen)


@functools.cache
def float8_values(name: str) -> tuple[float, ...]:
    """Return the value of each bit pattern of a float8 format, computed from the format's definition."""
    fraction = 3 if "e4m3" in name else 2
    finite_only = name == "float8_e4m3fn"
    fnuz = name.endswith("uz")
    bias = 2 ** (6 - fraction) - 1 + fnuz
    values = []
    for code in range(256):
        exponent = (code & 127) >> fraction
        bits = code & ((1 << fraction) - 1)
        scale = 2.0 ** (max(exponent, 1) - bias - fraction)
        value = scale * (bits + (exponent > 0) * 2**fraction)
        if (finite_only and code & 127 == 127) or (fnuz and code == 128):
            value = math.nan
        elif not finite_only and not fnuz and exponent == 31:
            value = math.nan if bits else math.inf
        values.append(-value if code & 128 else value)
    return tuple(values)


def nearest_float8(values: np.ndarray, name: str) -> np.ndarray:
    """Round to the nearest float8, with ties to even, and return bit patterns. Overflow matches torch."""
    code_values = float8_values(name)
    finite = [code for code in range(128) if math.isfinite(code_values[code])]
    # Extrapolate one value past the maximum. Overflow starts at the midpoint between the two.
    past_max = 2 * code_values[finite[-1]] - code_values[finite[-2]]
    grid = np.array([code_values[code] for code in finite] + [past_max])
    midpoints = (grid[1:] + grid[:-1]) / 2
    exact = np.abs(values.astype(np.float64))
    # Count the midpoints that are < and <= each value. The two counts differ only for a tie.
    below = np.searchsorted(midpoints, exact, "left")
    at_or_below = np.searchsorted(midpoints, exact, "right")
    codes = np.where(below % 2 == 0, below, at_or_below).astype(np.uint8)
    nan = 0x80 if name.endswith("uz") else 0x7F
    too_large = {"float8_e5m2": 0x7C, "float8_e4m3fn": 0x7E}.get(name, nan)
    codes[codes > finite[-1]] = too_large
    positive = (codes == nan) | ((codes == 0) & name.endswith("uz"))
    codes = np.where(np.signbit(values) & ~positive, codes | 0x80, codes)
    return np.where(np.isnan(values), nan, codes).astype(np.uint8)


def combine(a: np.ndarray, b: np.ndarray, op: ReduceOp) -> np.ndarray:
    """Apply the reduce op to two arrays."""
    if a.dtype == np.bool_:
        is_or = op in (ReduceOp.SUM, ReduceOp.MAX, ReduceOp.BOR)
        return a | b if is_or else a ^ b if op == ReduceOp.BXOR else a & b
    if op in (ReduceOp.SUM, ReduceOp.AVG, ReduceOp.PREMUL_SUM):
        return a + b
    if op == ReduceOp.PRODUCT:
        if a.dtype.kind != "c":
            return a * b
        product = np.empty_like(a)
        product.real = a.real * b.real - a.imag * b.imag
        product.imag = a.real * b.imag + a.imag * b.real
        return product
    if op == ReduceOp.BAND:
        return a & b
    if op == ReduceOp.BOR:
        return a | b
    if op == ReduceOp.BXOR:
        return a ^ b
    return minimum(a, b) if op == ReduceOp.MIN else maximum(a, b)


def minimum(a: np.ndarray, b: np.ndarray) -> np.ndarray:
    """Return the elementwise minimum. NaN propagates, and -0 is less than +0."""
    if a.dtype.kind != "f":
        return np.where(a < b, a, b)
    a_first = (a < b) | ((a == b) & np.signbit(a))
    return np.where(np.isnan(a), a, np.where(np.isnan(b), b, np.where(a_first, a, b)))


def maximum(a: np.ndarray, b: np.ndarray) -> np.ndarray:
    """Return the elementwise maximum. NaN propagates, and +0 is greater than -0."""
    if a.dtype.kind != "f":
        return np.where(a > b, a, b)
    a_first = (a > b) | ((a == b) & ~np.signbit(a))
    return np.where(np.isnan(a), a, np.where(np.isnan(b), b, np.where(a_first, a, b)))


def divide(total: np.ndarray, divisor: int) -> np.ndarray:
    """Divide in the array's dtype. Complex numbers are divided by component, and integers are truncated."""
    if total.dtype.kind in "iu":
        return np.array([abs(x) // divisor * (-1 if x < 0 else 1) for x in total.tolist()], total.dtype)
    real = total.view(total.real.dtype)
    return (real / real.dtype.type(divisor)).view(total.dtype)
