"""Compares the kernels with PyTorch, for each combination of dtype and reduce op that PyTorch supports."""

from __future__ import annotations

import numpy as np
import pytest
from support.ranks.samples import cell_id, cells, sample

from frogzmq.base.types import DType, ReduceOp, dtype_of
from frogzmq.fabric.reduce.kernels import NARROW_DTYPES, reduce_into

torch = pytest.importorskip("torch")
pytestmark = pytest.mark.torch
NUMEL = 4099


def to_tensor(raw: np.ndarray, dtype: DType, op: ReduceOp):
    """Convert bytes to a tensor. Narrow floats are widened to float32, in which the kernels reduce them."""
    values = torch.frombuffer(bytearray(raw.tobytes()), dtype=getattr(torch, dtype.name))
    if values.is_complex() and op != ReduceOp.PRODUCT:
        values = torch.view_as_real(values)  # Add as Gloo does. torch.add would multiply by 1+0j first.
    if dtype.name == "complex32" and values.is_complex():
        return values.to(torch.complex64)
    return values.float() if dtype.name in NARROW_DTYPES else values


def torch_binary_op(op: ReduceOp, dtype: DType):
    """Return the torch function that performs one step of the reduction."""
    if dtype.kind == "bool":
        return {
            ReduceOp.SUM: torch.logical_or,
            ReduceOp.MAX: torch.logical_or,
            ReduceOp.BOR: torch.bitwise_or,
            ReduceOp.PRODUCT: torch.logical_and,
            ReduceOp.MIN: torch.logical_and,
            ReduceOp.BAND: torch.bitwise_and,
            ReduceOp.BXOR: torch.bitwise_xor,
        }[op]
    return {
        ReduceOp.SUM: torch.add,
        ReduceOp.AVG: torch.add,
        ReduceOp.PREMUL_SUM: torch.add,
        ReduceOp.PRODUCT: torch.mul,
        ReduceOp.MIN: torch.minimum,
        ReduceOp.MAX: torch.maximum,
        ReduceOp.BAND: torch.bitwise_and,
        ReduceOp.BOR: torch.bitwise_or,
        ReduceOp.BXOR: torch.bitwise_xor,
    }[op]


def torch_reduce(inputs: list[np.ndarray], dtype: DType, op: ReduceOp):
    """Reduce from left to right in torch. Skip the test if torch lacks the reduce op for this dtype."""
    step = torch_binary_op(op, dtype)
    try:
        total = to_tensor(inputs[0], dtype, op)
        for x in inputs[1:]:
            total = step(total, to_tensor(x, dtype, op))
    except (RuntimeError, NotImplementedError) as error:
        if "not implemented" in str(error) or "not supported" in str(error):
            pytest.skip(f"unsupported in torch: {error}")
        raise
    if op == ReduceOp.AVG:
        is_integer = dtype.kind == "int"
        total = torch.div(total, len(inputs), rounding_mode="trunc") if is_integer else total / len(inputs)
    elif total.is_complex():
        total = torch.view_as_real(total)
    if dtype.name not in NARROW_DTYPES:
        return total
    return total.to(torch.float16 if dtype.kind == "complex" else getattr(torch, dtype.name))


def result_tensor(out: np.ndarray, dtype: DType):
    actual = torch.frombuffer(bytearray(out.tobytes()), dtype=getattr(torch, dtype.name))
    return torch.view_as_real(actual) if actual.is_complex() else actual


def assert_same_bits(actual, expected, op: ReduceOp) -> None:
    """Assert bitwise equality, except that all NaNs are equal, as are +0 and -0 for MIN and MAX.

    Torch's vectorized and scalar loops differ in both cases, so its result depends on the element's position.
    """
    if actual.is_floating_point():
        if actual.element_size() == 1:
            actual = actual.float()
            expected = expected.float()
        assert torch.equal(torch.isnan(actual), torch.isnan(expected))
        actual, expected = (torch.nan_to_num(x, 0.5, torch.inf, -torch.inf) for x in (actual, expected))
        if op in (ReduceOp.MIN, ReduceOp.MAX):
            actual = actual + 0.0
            expected = expected + 0.0
    assert torch.equal(actual.view(torch.uint8), expected.contiguous().view(torch.uint8))


@pytest.mark.parametrize("case", cells(), ids=cell_id)
@pytest.mark.parametrize("count", [2, 4])
def test_reduction_matches_torch(case, count):
    dtype, op = case
    # Torch rounds a complex product twice in its vectorized loop, but only once in the scalar remainder.
    numel = NUMEL // 64 * 64 if (dtype.kind, op) == ("complex", ReduceOp.PRODUCT) else NUMEL
    inputs = [sample(dtype, numel, 100 + seed) for seed in range(count)]
    expected = torch_reduce(inputs, dtype, op)
    out = np.empty_like(inputs[0])
    reduce_into(out, inputs, dtype, op, count if op == ReduceOp.AVG else 0)
    assert_same_bits(result_tensor(out, dtype), expected, op)


@pytest.mark.parametrize("name", ["float16", "bfloat16"])
@pytest.mark.parametrize("op", [ReduceOp.SUM, ReduceOp.PRODUCT, ReduceOp.MIN, ReduceOp.MAX])
def test_two_half_precision_inputs_match_native_torch_arithmetic(name, op):
    """Two inputs are rounded only once, so torch's native half-precision arithmetic gives the same bits."""
    dtype = dtype_of(name)
    inputs = [sample(dtype, NUMEL, 200 + seed) for seed in range(2)]
    a, b = (torch.frombuffer(bytearray(x.tobytes()), dtype=getattr(torch, name)) for x in inputs)
    out = np.empty_like(inputs[0])
    reduce_into(out, inputs, dtype, op)
    assert_same_bits(result_tensor(out, dtype), torch_binary_op(op, dtype)(a, b), op)


@pytest.mark.parametrize("name", ["float32", "float64", "float16", "bfloat16"])
@pytest.mark.parametrize("op", [ReduceOp.MIN, ReduceOp.MAX])
@pytest.mark.parametrize("position", [0, 1, 2])
def test_min_and_max_propagate_nan_from_any_input(name, op, position):
    dtype = dtype_of(name)
    tensors = [torch.ones(9, dtype=getattr(torch, name)) for _ in range(3)]
    tensors[position][4] = torch.nan
    inputs = [x.view(torch.uint8).numpy() for x in tensors]
    out = np.empty_like(inputs[0])
    reduce_into(out, inputs, dtype, op)
    assert torch.isnan(result_tensor(out, dtype)).tolist() == [False] * 4 + [True] + [False] * 4
