"""Small reductions have the kernels' bits in the cells that they know; the others are left to those."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from support.reference import level
from support.samples import cell_id, cells, sample

from frogzmq.reduce.kernels import small_kernel
from frogzmq.types import ReduceOp


@pytest.mark.parametrize("cell", cells(), ids=cell_id)
def test_cell_equals_reference(cell):
    dtype, op = cell
    for count in (2, 3, 5):
        divide_by = count if op == ReduceOp.AVG else 0
        fold = small_kernel(dtype.name, op, divide_by)
        known = dtype.kind == "int" or dtype.name in ("float32", "float64")
        extreme = dtype.kind != "int" and op in (ReduceOp.MIN, ReduceOp.MAX)
        assert (fold is not None) == (known and not extreme)
        if fold is None:
            return
        for numel in (1, 2, 7, 1000):
            inputs = [sample(dtype, numel, seed) for seed in range(count)]
            before = [x.tobytes() for x in inputs]
            assert fold(inputs) == level(inputs, dtype, op, divide_by).tobytes(), (count, numel)
            assert [x.tobytes() for x in inputs] == before, "an input was written"


@pytest.mark.parametrize("name", ["float32", "float64"])
def test_values_that_overflow_or_have_no_sum(name):
    kind = np.dtype(name)
    big = np.finfo(name).max
    rows = [[big, np.inf, np.inf, np.nan, 1.0, -0.0], [big, 1.0, -np.inf, 1.0, -np.nan, -0.0]]
    inputs = [np.array(row, kind).view(np.uint8) for row in rows]
    fold = small_kernel(name, ReduceOp.SUM, 0)
    assert fold is not None
    expected = np.array([np.inf, np.inf, np.nan, np.nan, np.nan, -0.0], kind)
    assert fold(inputs) == expected.tobytes()


def test_overflow_is_a_value_in_any_thread_and_whatever_the_caller_has_set():
    inputs = [np.full(4096, np.finfo("float32").max).view(np.uint8)] * 2
    small_kernel.cache_clear()

    def reduce_often(_):
        with np.errstate(all="raise"):
            results = {small_kernel("float32", ReduceOp.SUM, 0)(inputs) for _ in range(500)}
            return results, set(np.geterr().values())

    with ThreadPoolExecutor(4) as pool:
        seen = list(pool.map(reduce_often, range(4)))
    assert seen == [({np.full(4096, np.inf, np.float32).tobytes()}, {"raise"})] * 4


@pytest.mark.parametrize(("name", "op"), [("bool", ReduceOp.AVG), ("float32", ReduceOp.BAND)])
def test_what_no_reduction_knows_is_left_to_the_kernels_error(name, op):
    assert small_kernel(name, op, 2 if op == ReduceOp.AVG else 0) is None
