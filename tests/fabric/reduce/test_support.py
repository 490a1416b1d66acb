"""Which reduce ops each dtype supports, and the error messages for unsupported combinations."""

from __future__ import annotations

import pytest

from frogzmq.base.types import DTYPES, SUPPORTED_REDUCE_OPS, OpKind, ReduceOp, dtype_of, unsupported_reason


@pytest.mark.parametrize("dtype", DTYPES.values(), ids=lambda dtype: dtype.name)
@pytest.mark.parametrize("op", list(ReduceOp)[1:])
@pytest.mark.parametrize("kind", [OpKind.ALL_REDUCE, OpKind.REDUCE])
def test_error_names_dtype_and_op(kind, op, dtype):
    text = unsupported_reason(kind, op, dtype)
    if op in SUPPORTED_REDUCE_OPS[dtype.kind]:
        assert text is None
    else:
        assert dtype.name in text
        assert op.name in text


@pytest.mark.parametrize("dtype", DTYPES.values(), ids=lambda dtype: dtype.name)
@pytest.mark.parametrize("kind", [OpKind.BROADCAST, OpKind.ALL_GATHER])
def test_every_dtype_can_be_broadcast_and_gathered(kind, dtype):
    assert unsupported_reason(kind, ReduceOp.NONE, dtype) is None
    assert "SUM" in unsupported_reason(kind, ReduceOp.SUM, dtype)


@pytest.mark.parametrize(
    ("name", "ops"),
    [
        ("float32", "SUM AVG PRODUCT MIN MAX PREMUL_SUM"),
        ("bfloat16", "SUM AVG PRODUCT MIN MAX PREMUL_SUM"),
        ("int8", "SUM AVG PRODUCT MIN MAX BAND BOR BXOR"),
        ("bool", "SUM PRODUCT MIN MAX BAND BOR BXOR"),
        ("complex128", "SUM AVG PRODUCT PREMUL_SUM"),
        ("complex32", "SUM AVG PRODUCT PREMUL_SUM"),
        ("float8_e4m3fn", "SUM AVG PRODUCT MIN MAX PREMUL_SUM"),
        ("float8_e8m0fnu", ""),
        ("uint4", ""),
    ],
)
def test_supported_ops_of_each_dtype(name, ops):
    assert {op.name for op in SUPPORTED_REDUCE_OPS[dtype_of(name).kind]} == set(ops.split())


def test_error_for_average_of_bools_suggests_a_conversion():
    assert "Convert the tensor to an integer or floating-point dtype" in unsupported_reason(
        OpKind.ALL_REDUCE, ReduceOp.AVG, dtype_of("bool")
    )


def test_reduction_without_a_reduce_op_is_rejected():
    assert "NONE" in unsupported_reason(OpKind.ALL_REDUCE, ReduceOp.NONE, dtype_of("float32"))
