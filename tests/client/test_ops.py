"""How an op puts its result together: from one place or several, in prefixes, own bytes from its own."""

from __future__ import annotations

from typing import Any

import numpy as np
from hypothesis import given
from hypothesis import strategies as st

from frogzmq.client.group import OpHandle
from frogzmq.types import Descriptor, OpKind, ReduceOp

SIZES = st.lists(st.integers(0, 7), min_size=1, max_size=5)


class Arena:
    """One segment; stands in for ``ArenaMap``."""

    def __init__(self, data: np.ndarray) -> None:
        self.data = data

    def view(self, seg: int, off: int, size: int) -> np.ndarray:
        assert seg == 0
        assert 0 <= off <= off + size <= len(self.data)
        return self.data[off : off + size]


class Group:
    rank = 1
    size = 3
    name = "g"


@given(SIZES, SIZES, st.data())
def test_prefixes_of_runs_fill_the_sinks(runs: list[int], cuts: list[int], data: st.DataObject) -> None:
    total = sum(runs)
    result = np.arange(1, total + 1, dtype=np.uint8)
    arena: Any = Arena(np.zeros(total + 9, np.uint8))
    order = data.draw(st.permutations(range(len(runs))))  # runs stand in any order in the arena
    places = {}
    at = 3
    for index in order:
        places[index] = (0, at, runs[index])
        start = sum(runs[:index])
        arena.data[at : at + runs[index]] = result[start : start + runs[index]]
        at += runs[index]
    sinks = []
    left = total
    for cut in cuts:
        sinks.append(np.zeros(min(cut, left), np.uint8))
        left -= len(sinks[-1])
    sinks.append(np.zeros(left, np.uint8))
    group: Any = Group()
    op = OpHandle(group, Descriptor(OpKind.BARRIER, ReduceOp.NONE, "uint8", (0,), -1), None, sinks, 1.0)
    if data.draw(st.booleans()):
        first = data.draw(st.integers(0, total))
        last = data.draw(st.integers(first, total))
        op.own = result[first:last].copy()
        op.own_at = first
        for place, start in zip([places[i] for i in range(len(runs))], np.cumsum([0, *runs]), strict=False):
            low = max(first, start)
            high = min(last, start + place[2])
            if low < high:  # what the arena has there is not the rank's own
                arena.data[place[1] + low - start : place[1] + high - start] = 0
    for ready in [*sorted(data.draw(st.lists(st.integers(0, total), max_size=4))), total]:
        op.put_runs(arena, [places[i] for i in range(len(runs))], ready)
        assert op.taken == ready
    assert np.concatenate(sinks).tolist() == result.tolist()


def test_own_bytes_are_found_in_an_inline_result() -> None:
    group: Any = Group()
    sink = np.zeros(6, np.uint8)
    src = np.arange(10, 22, dtype=np.uint8)
    splits = (0, 1, 0, 4, 2, 6, 0, 3, 0)  # rank 1 gives 4, 2 and 6 bytes and gets 1, 2 and 3
    op = OpHandle(
        group, Descriptor(OpKind.ALL_TO_ALL, ReduceOp.NONE, "uint8", (16,), -1, splits), src, [sink], 1.0
    )
    assert op.keep_own() == (4, 6)
    op.put(np.array([1, 0, 0, 3, 3, 3], np.uint8))
    assert sink.tolist() == [1, 14, 15, 3, 3, 3]
