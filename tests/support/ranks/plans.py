"""Hypothesis strategies for plans, and an executor that runs a plan in memory, without peers or messages."""

from __future__ import annotations

import random
from collections import defaultdict
from collections.abc import Callable, Sequence

import numpy as np
from hypothesis import strategies as st

from frogzmq.base.types import (
    REDUCING,
    ROOTED,
    SPLIT,
    Descriptor,
    Mode,
    OpKind,
    Order,
    PeerId,
    ReduceOp,
    dtype_of,
)
from frogzmq.fabric.core.plan.build import make_plan
from frogzmq.fabric.core.plan.model import Plan, make_hosts

ReduceFn = Callable[[Sequence[np.ndarray], int], np.ndarray]
"""``reduce_fn(inputs, divide_by)`` performs one level of a reduction."""


@st.composite
def descriptors(draw: st.DrawFn, kind: OpKind, size: int, dtype: str = "float32") -> Descriptor:
    """Generate a descriptor of ``kind`` for a group of ``size`` ranks, with even or uneven splits."""
    root = draw(st.integers(0, size - 1)) if kind in ROOTED else -1
    average = [ReduceOp.AVG] if dtype_of(dtype).kind in ("float", "half", "int") else []
    reduce = draw(st.sampled_from([ReduceOp.SUM, *average])) if kind in REDUCING else ReduceOp.NONE
    max_numel = 3000 if size <= 8 else 20
    if kind in SPLIT and draw(st.booleans()):
        count = size * size if kind == OpKind.ALL_TO_ALL else size
        sizes = st.just(0) | st.integers(0, max(1, max_numel // size))
        if count <= 64:
            splits = tuple(draw(st.lists(sizes, min_size=count, max_size=count)))
        else:
            rng = random.Random(draw(st.integers(0, 1 << 30)))
            max_split = draw(st.integers(1, 8))
            splits = tuple(max(0, rng.randint(-max_split, max_split)) for _ in range(count))
        return Descriptor(kind, reduce, dtype, (sum(splits),), root, splits)
    numel = 0 if kind == OpKind.BARRIER else draw(st.integers(0, 40) | st.integers(0, max_numel))
    if kind in (OpKind.REDUCE_SCATTER, OpKind.ALL_TO_ALL):
        numel = numel // size * size
    return Descriptor(kind, reduce, dtype, (numel,), root)


@st.composite
def plans(
    draw: st.DrawFn, kinds: Sequence[OpKind] = tuple(OpKind), dtypes: Sequence[str] = ("float32",)
) -> Plan:
    """Generate a plan for up to five machines, with up to 8 ranks, or up to 64 ranks and small tensors."""
    size = draw(st.integers(1, 8) | st.sampled_from([15, 33, 64]))
    peer_of_rank = {rank: PeerId(f"{draw(st.integers(0, 4)):016x}") for rank in range(size)}
    hosts = make_hosts(peer_of_rank)
    kind = draw(st.sampled_from(list(kinds)))
    dtype = draw(st.sampled_from(list(dtypes)))
    shares = draw(
        st.none() | st.lists(st.just(0.0) | st.floats(0, 9), min_size=len(hosts), max_size=len(hosts))
    )
    return make_plan(
        draw(descriptors(kind, size, dtype)),
        hosts,
        draw(st.sampled_from(Mode)),
        draw(st.sampled_from([Order.MACHINE, Order.RANK])),
        chunk_bytes=draw(st.integers(1, 200) | st.integers(1, 5000)),
        small_bytes=draw(st.sampled_from([0, 1000])),
        shares=shares,
    )


class PlanExecutor:
    """Executes a plan in memory, tracking the data on each machine and the bytes it sends and receives."""

    def __init__(self, plan: Plan, inputs: Sequence[np.ndarray], reduce_fn: ReduceFn) -> None:
        self.plan = plan
        self.reduce_fn = reduce_fn
        self.sent: dict[int, int] = defaultdict(int)
        self.received: dict[int, int] = defaultdict(int)
        self._parts: dict[tuple[int, int, int], np.ndarray] = {}
        self._results: dict[tuple[int, int], np.ndarray] = {}
        self._distribute_parts(inputs)
        self._reduce_pieces()

    def result(self, rank: int) -> bytes:
        """Return the rank's result. Raises ``KeyError`` if one of its pieces never reached its machine."""
        plan = self.plan
        interval = self.plan.interval(rank)
        host = next(i for i, host in enumerate(plan.hosts) if rank in host.ranks)
        assert interval is not None
        out = np.full(interval.stop - interval.start, 0xA5, np.uint8)
        for piece in range(interval.first_piece, interval.stop_piece):
            start, stop = plan.bounds(piece)
            out[start - interval.start : stop - interval.start] = self._results[host, piece]
        return out.tobytes()

    def _count_transfer(self, source: int, target: int, data: np.ndarray) -> None:
        self.sent[source] += data.nbytes
        self.received[target] += data.nbytes

    def _distribute_parts(self, inputs: Sequence[np.ndarray]) -> None:
        for part in self.plan.parts:
            for span in self.plan.part_spans[part.index]:
                chunks = [inputs[rank][span.start : span.stop] for rank in part.ranks]
                data = self.reduce_fn(chunks, 0)
                self._parts[part.host, part.index, span.index] = data
                for target in self.plan.part_targets(part.index, span.index):
                    self._count_transfer(part.host, target, data)
                    self._parts[target, part.index, span.index] = data

    def _reduce_pieces(self) -> None:
        plan = self.plan
        for piece in range(plan.num_pieces):
            for host in plan.reducers(piece):
                sources = [self._parts[host, part, span] for part, span in plan.sources(piece)]
                self._results[host, piece] = self.reduce_fn(sources, plan.divide_by)
            for target in plan.receivers(piece):
                data = self._results[plan.sender(piece), piece]
                self._count_transfer(plan.sender(piece), target, data)
                self._results[target, piece] = data


def itemsize(plan: Plan) -> int:
    """Return the size of one element in bytes."""
    return dtype_of(plan.descriptor.dtype).itemsize
