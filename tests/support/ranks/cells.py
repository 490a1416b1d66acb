"""Collective calls for pooled ranks to run, with their inputs and their expected results.

A *cell* is one supported combination of dtype and reduce op. Inputs are a pure function of (seed, rank,
dtype, count), so the ranks and the test compute the same ones. Expected results come from
``support.ranks.reference``. Results are compared by digest, which checks that they are bitwise identical.
"""

from __future__ import annotations

import functools
import time
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
from blake3 import blake3

from frogzmq.base.types import DTYPES, Descriptor, OpKind, Order, ReduceOp, unsupported_reason

MODES = ("faithful", "shard", "auto")
SPECIALS = (np.nan, np.inf, -np.inf, -0.0, 0.0, 1e-42, -1e-42, 65504.0, 3.3e38)
"""Special values, including subnormals, the float16 maximum and a value near the float32 maximum."""


class Call(NamedTuple):
    """One collective call that every rank of a job makes."""

    kind: OpKind
    reduce: ReduceOp
    dtype: str
    count: int
    root: int = -1

    def descriptor(self) -> Descriptor:
        """Return the descriptor of this operation."""
        return Descriptor(self.kind, self.reduce, self.dtype, (self.count,), self.root)


NEWER_DTYPES = ("bcomplex32", "float8_e5m3fnu")
"""Dtypes that some torch versions lack. ``tests/backend/collectives/test_dtypes.py`` tests them."""


def cells(kind: OpKind = OpKind.ALL_REDUCE) -> Iterator[tuple[str, ReduceOp]]:
    """Yield every supported (dtype, reduce op) pair. If ``kind`` does not reduce, the op is always NONE."""
    for name, dtype in DTYPES.items():
        for reduce in ReduceOp if name not in NEWER_DTYPES else ():
            if reduce == ReduceOp.NONE and kind in (OpKind.ALL_REDUCE, OpKind.REDUCE):
                continue
            if unsupported_reason(kind, reduce, dtype) is None:
                yield name, reduce


def all_calls(count: int, size: int) -> list[Call]:
    """Return an all_reduce per cell, and other collectives that cycle through dtypes, roots and ops."""
    # Skip redundant cells: peers treat PREMUL_SUM as SUM, and float8 formats differ only in a lookup table.
    calls = [
        Call(OpKind.ALL_REDUCE, reduce, dtype, count)
        for dtype, reduce in cells()
        if (reduce != ReduceOp.PREMUL_SUM or dtype == "float32")
        and (DTYPES[dtype].kind != "quarter" or dtype == "float8_e4m3fn")
    ]
    opaque_byte_dtypes = [name for name, row in DTYPES.items() if row.kind == "opaque" and row.itemsize == 1]
    for index, dtype in enumerate(
        name for name in DTYPES if name not in [*NEWER_DTYPES, *opaque_byte_dtypes[1:]]
    ):
        calls.append(Call(OpKind.BROADCAST, ReduceOp.NONE, dtype, count, index % size))
        calls.append(Call(OpKind.ALL_GATHER, ReduceOp.NONE, dtype, count))
    for index, (dtype, reduce) in enumerate(cells(OpKind.REDUCE)):
        if index % 3 == 0:
            calls.append(Call(OpKind.REDUCE, reduce, dtype, count, index % size))
    return calls


@functools.lru_cache(maxsize=6)
def values(dtype: str, count: int, rank: int, seed: int) -> np.ndarray:
    """Return the input of ``rank`` as read-only bytes.

    Integers cover their whole range. Floats span many magnitudes and include ``SPECIALS``. Recent results are
    cached, because calls with the same dtype are consecutive.
    """
    raw = _values(dtype, count, rank, seed)
    raw.flags.writeable = False
    return raw


def _values(dtype: str, count: int, rank: int, seed: int) -> np.ndarray:
    row = DTYPES[dtype]
    rng = np.random.default_rng([seed, rank, count])
    if row.kind == "bool":
        return rng.integers(0, 2, count, np.uint8)
    if row.kind in ("int", "opaque", "quarter"):
        return rng.integers(0, 256, count * row.itemsize, np.uint8)
    num_reals = count * (2 if row.kind == "complex" else 1)
    numbers = rng.standard_normal(num_reals, np.float32)
    if count < 10_000:
        numbers *= np.exp2(rng.integers(-20, 20, num_reals).astype(np.float32))
    special = rng.integers(0, num_reals, num_reals // 10) if num_reals else np.zeros(0, np.int64)
    numbers[special] = rng.choice(np.array(SPECIALS, np.float32), len(special))
    if dtype == "bfloat16":
        return (numbers.view(np.uint32) >> 16).astype(np.uint16).view(np.uint8)
    with np.errstate(over="ignore"):
        kind = {"float16": np.float16, "complex32": np.float16, "float64": np.float64}
        kind |= {"complex128": np.float64}
        return numbers.astype(kind.get(dtype, np.float32)).view(np.uint8)


def digest(data: Any) -> str:
    """Return a short hash of the bytes of ``data``."""
    return blake3(memoryview(data)).hexdigest(12)


# --------------------------------------------------------------------------- runs in a rank
def tensor_of(raw: np.ndarray, dtype: str) -> Any:
    """Return a new tensor that holds a copy of the bytes ``raw``."""
    import torch

    tensor = torch.empty(len(raw) // DTYPES[dtype].itemsize, dtype=getattr(torch, dtype))
    tensor.view(torch.uint8).numpy()[:] = raw
    return tensor


def bits_of(tensor: Any) -> np.ndarray:
    """Return the tensor's elements as bytes."""
    import torch

    out: np.ndarray = tensor.contiguous().reshape(-1).view(torch.uint8).numpy()
    return out


def call(spec: Call, tensor: Any, group: Any) -> tuple[Any, Any]:
    """Start ``spec`` asynchronously through torch's API. Return its ``Work`` and its output tensor."""
    import torch
    import torch.distributed as dist

    if spec.kind == OpKind.BROADCAST:
        return dist.broadcast(tensor, spec.root, group, async_op=True), tensor
    if spec.kind == OpKind.ALL_GATHER:
        out = torch.empty(dist.get_world_size(group) * spec.count, dtype=tensor.dtype)
        return dist.all_gather_into_tensor(out, tensor, group, async_op=True), out
    op = getattr(dist.ReduceOp, spec.reduce.name)
    if spec.reduce == ReduceOp.PREMUL_SUM:
        op = dist._make_nccl_premul_sum(1.0)  # The reference implementation does not apply a factor.
    # torch's functions reject complex products, so call the process group directly.
    if tensor.is_complex() and spec.reduce == ReduceOp.PRODUCT:
        if spec.kind == OpKind.REDUCE:
            options = dist.ReduceOptions()
            options.reduceOp = op
            options.rootRank = spec.root
            return group.reduce([tensor], options), tensor
        return group.allreduce([tensor], _all_reduce_options(op)), tensor
    if spec.kind == OpKind.REDUCE:
        return dist.reduce(tensor, spec.root, op, group, async_op=True), tensor
    return dist.all_reduce(tensor, op, group, async_op=True), tensor


def _all_reduce_options(op: Any) -> Any:
    import torch.distributed as dist

    options = dist.AllreduceOptions()
    options.reduceOp = op
    return options


def run_calls(
    rank: int,
    size: int,
    calls: Sequence[tuple[Any, ...]],
    seed: int,
    order: str,
    modes: Sequence[str] = MODES,
    delays: Sequence[float] = (),
    depth: int = 16,
) -> list[list[str]]:
    """Run every call in one group per mode, and return the result digests, indexed by mode and call.

    Up to ``depth`` calls are in flight at a time. With ``depth`` 0, only one operation is in flight across
    all groups. The rank sleeps before each call, cycling through ``delays`` (in seconds).
    """
    import torch.distributed as dist

    import frogzmq

    groups = [dist.new_group(pg_options=frogzmq.Options(mode=mode, order=order)) for mode in modes]
    digests_by_mode: list[list[str]] = [[] for _ in modes]
    in_flight: list[list[tuple[Any, Any]]] = []

    def wait_for_oldest() -> None:
        for digests, (work, out) in zip(digests_by_mode, in_flight.pop(0), strict=True):
            work.wait()
            digests.append(digest(bits_of(out)))

    for index, fields in enumerate(calls):
        spec = Call(*fields)
        if delays:
            time.sleep(delays[(index * 7 + rank) % len(delays)])
        raw = values(spec.dtype, spec.count, rank, seed)
        in_flight.append([])
        for group in groups:
            in_flight[-1].append(call(spec, tensor_of(raw, spec.dtype), group))
            if depth == 0:
                in_flight[-1][-1][0].wait()
        if len(in_flight) >= depth:
            wait_for_oldest()
    while in_flight:
        wait_for_oldest()
    return digests_by_mode


# --------------------------------------------------------------------------- runs in the test process
def expected(spec: Call, placement: Sequence[int], seed: int, order: str) -> list[str]:
    """Return the digest that each rank must report."""
    return list(_expected(spec, tuple(placement), seed, order))


@functools.lru_cache(maxsize=4096)
def _expected(spec: Call, placement: tuple[int, ...], seed: int, order: str) -> tuple[str, ...]:
    from support.ranks.reference import reference

    inputs = [values(spec.dtype, spec.count, rank, seed) for rank in range(len(placement))]
    hosts = [[r for r, m in enumerate(placement) if m == machine] for machine in sorted(set(placement))]
    result = digest(reference(spec.descriptor(), inputs, hosts, Order(order)))
    if spec.kind != OpKind.REDUCE:
        return (result,) * len(placement)
    return tuple(result if rank == spec.root else digest(raw) for rank, raw in enumerate(inputs))
