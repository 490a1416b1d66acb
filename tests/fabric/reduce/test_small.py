"""The fast path for small reductions matches the general kernels bit for bit, or defers to them."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from support.ranks.reference import reduce_in_order
from support.ranks.samples import cell_id, cells, sample

from frogzmq.base.types import ReduceOp
from frogzmq.fabric.reduce.kernels import small_kernel


@pytest.mark.parametrize("case", cells(), ids=cell_id)
def test_reduction_matches_reference(case):
    dtype, op = case
    for count in (2, 3, 5):
        divide_by = count if op == ReduceOp.AVG else 0
        kernel = small_kernel(dtype.name, op, divide_by)
        supported_dtype = dtype.kind == "int" or dtype.name in ("float32", "float64")
        float_min_max = dtype.kind != "int" and op in (ReduceOp.MIN, ReduceOp.MAX)
        assert (kernel is not None) == (supported_dtype and not float_min_max)
        if kernel is None:
            return
        for numel in (1, 2, 7, 1000):
            inputs = [sample(dtype, numel, seed) for seed in range(count)]
            before = [x.tobytes() for x in inputs]
            assert kernel(inputs) == reduce_in_order(inputs, dtype, op, divide_by).tobytes(), (count, numel)
            assert [x.tobytes() for x in inputs] == before, "an input was modified"


@pytest.mark.parametrize("name", ["float32", "float64"])
def test_sum_handles_overflow_infinity_nan_and_negative_zero(name):
    dtype = np.dtype(name)
    big = np.finfo(name).max
    rows = [[big, np.inf, np.inf, np.nan, 1.0, -0.0], [big, 1.0, -np.inf, 1.0, -np.nan, -0.0]]
    inputs = [np.array(row, dtype).view(np.uint8) for row in rows]
    kernel = small_kernel(name, ReduceOp.SUM, 0)
    assert kernel is not None
    expected = np.array([np.inf, np.inf, np.nan, np.nan, np.nan, -0.0], dtype)
    assert kernel(inputs) == expected.tobytes()


def test_overflow_gives_infinity_in_any_thread_regardless_of_numpy_errstate():
    inputs = [np.full(4096, np.finfo("float32").max).view(np.uint8)] * 2
    small_kernel.cache_clear()

    def reduce_repeatedly(_):
        with np.errstate(all="raise"):
            results = {small_kernel("float32", ReduceOp.SUM, 0)(inputs) for _ in range(500)}
            return results, set(np.geterr().values())

    with ThreadPoolExecutor(4) as pool:
        outcomes = list(pool.map(reduce_repeatedly, range(4)))
    assert outcomes == [({np.full(4096, np.inf, np.float32).tobytes()}, {"raise"})] * 4


@pytest.mark.parametrize(("name", "op"), [("bool", ReduceOp.AVG), ("float32", ReduceOp.BAND)])
def test_unsupported_reductions_have_no_small_kernel(name, op):
    assert small_kernel(name, op, 2 if op == ReduceOp.AVG else 0) is None


def test_kernel_for_numpy_1_ignores_overflow_too(monkeypatch):
    monkeypatch.setattr(np, "__version__", "1.26.4")
    kernel = small_kernel.__wrapped__("float32", ReduceOp.SUM, 0)  # bypasses the cache
    inputs = [np.array([np.finfo("float32").max, 1], np.float32).view(np.uint8)] * 2
    with np.errstate(all="raise"):
        assert kernel(inputs) == np.array([np.inf, 2], np.float32).tobytes()
