"""How an operation assembles its result from arena extents and from the data that a rank sends to itself."""

from __future__ import annotations

from typing import Any

import numpy as np
from hypothesis import given
from hypothesis import strategies as st

from frogzmq.base.types import Descriptor, OpKind, ReduceOp
from frogzmq.fabric.client.handles import OpHandle

SIZES = st.lists(st.integers(0, 7), min_size=1, max_size=5)


class StubArena:
    """A stub of ``ArenaMap`` with a single segment."""

    def __init__(self, data: np.ndarray) -> None:
        self.data = data

    def view(self, seg: int, off: int, size: int) -> np.ndarray:
        assert seg == 0
        assert 0 <= off <= off + size <= len(self.data)
        return self.data[off : off + size]


class StubGroup:
    rank = 1
    size = 3
    name = "g"


@given(SIZES, SIZES, st.data())
def test_result_is_copied_incrementally_from_extents_to_output_buffers(
    runs: list[int], sink_sizes: list[int], data: st.DataObject
) -> None:
    total = sum(runs)
    result = np.arange(1, total + 1, dtype=np.uint8)
    arena: Any = StubArena(np.zeros(total + 9, np.uint8))
    order = data.draw(st.permutations(range(len(runs))))  # The runs can be in any order in the arena.
    extents = {}
    offset = 3
    for index in order:
        extents[index] = (0, offset, runs[index])
        start = sum(runs[:index])
        arena.data[offset : offset + runs[index]] = result[start : start + runs[index]]
        offset += runs[index]
    sinks = []
    remaining = total
    for sink_size in sink_sizes:
        sinks.append(np.zeros(min(sink_size, remaining), np.uint8))
        remaining -= len(sinks[-1])
    sinks.append(np.zeros(remaining, np.uint8))
    group: Any = StubGroup()
    op = OpHandle(group, Descriptor(OpKind.BARRIER, ReduceOp.NONE, "uint8", (0,), -1), None, sinks, 1.0)
    if data.draw(st.booleans()):
        first = data.draw(st.integers(0, total))
        last = data.draw(st.integers(first, total))
        op.own = result[first:last].copy()
        op.own_at = first
        for extent, start in zip([extents[i] for i in range(len(runs))], np.cumsum([0, *runs]), strict=False):
            low = max(first, start)
            high = min(last, start + extent[2])
            if low < high:  # Erase this range in the arena, so that it can only come from ``op.own``.
                arena.data[extent[1] + low - start : extent[1] + high - start] = 0
    for ready in [*sorted(data.draw(st.lists(st.integers(0, total), max_size=4))), total]:
        op.put_runs(arena, [extents[i] for i in range(len(runs))], ready)
        assert op.taken == ready
    assert np.concatenate(sinks).tolist() == result.tolist()


def test_data_sent_to_self_is_merged_into_an_inline_result() -> None:
    group: Any = StubGroup()
    sink = np.zeros(6, np.uint8)
    src = np.arange(10, 22, dtype=np.uint8)
    splits = (0, 1, 0, 4, 2, 6, 0, 3, 0)  # Rank 1 sends 4, 2 and 6 bytes, and receives 1, 2 and 3.
    op = OpHandle(
        group, Descriptor(OpKind.ALL_TO_ALL, ReduceOp.NONE, "uint8", (16,), -1, splits), src, [sink], 1.0
    )
    assert op.keep_own() == (4, 6)
    op.put(np.array([1, 0, 0, 3, 3, 3], np.uint8))
    assert sink.tolist() == [1, 14, 15, 3, 3, 3]
