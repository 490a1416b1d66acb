"""Large ops cut into segments: the cuts, and what one of them says."""

from __future__ import annotations

import json

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from frogzmq.client import group
from frogzmq.errors import WireError
from frogzmq.types import Descriptor, OpKind, Order, ReduceOp, dtype_of
from frogzmq.wire.messages import decode_descriptor

MIB = 1 << 20
LIMIT = group.SEGMENT_BYTES


def all_reduce(*shape: int, dtype: str = "uint8") -> Descriptor:
    return Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, dtype, shape)


@given(
    st.integers(LIMIT + 1, 40 * LIMIT), st.integers(1, 5), st.sampled_from(["uint8", "float16", "complex128"])
)
def test_segments_cover_the_tensor_once_and_are_about_equal(nbytes: int, rows: int, dtype: str) -> None:
    whole = all_reduce(rows, nbytes // rows // dtype_of(dtype).itemsize + 1, dtype=dtype)
    cut = list(group.split_descriptor(whole))
    at = 0
    for each in cut:
        assert each.segment[0] == at
        assert each.nbytes == each.input_bytes(0, 2) == each.output_bytes(1, 2) <= LIMIT
        assert decode_descriptor(each.encoded) == each
        at += each.numel
    assert at == whole.numel
    assert {each.numel for each in cut[:-1]} <= {cut[0].numel}
    assert cut[-1].numel > cut[0].numel - len(cut)
    assert len({each.digest(1) for each in cut}) == len(cut)


def test_which_ops_are_cut() -> None:
    large = all_reduce(LIMIT + 1)
    assert group.needs_segments(large, Order.MACHINE)
    assert group.needs_segments(large, Order.RANK)
    assert not group.needs_segments(large, Order.GLOO)
    assert not group.needs_segments(all_reduce(LIMIT), Order.MACHINE)
    assert not group.needs_segments(next(group.split_descriptor(large)), Order.MACHINE)
    assert not group.needs_segments(
        Descriptor(OpKind.ALL_GATHER, ReduceOp.NONE, "uint8", (LIMIT + 1,)), Order.RANK
    )


@given(st.lists(st.integers(0, 9), max_size=6), st.data())
def test_sinks_are_cut_into_views_of_themselves(lengths: list[int], data: st.DataObject) -> None:
    sinks = [np.zeros(n, np.uint8) for n in lengths]
    total = sum(lengths)
    sizes = []
    while sum(sizes) < total:
        sizes.append(data.draw(st.integers(1, total - sum(sizes))))
    number = 0
    for views, size in zip(group.split_sinks(sinks, sizes), sizes, strict=True):
        assert sum(map(len, views)) == size
        for view in views:
            view[:] = np.arange(number, number + len(view))
            number += len(view)
    assert [int(n) for sink in sinks for n in sink] == list(range(total))


@pytest.mark.parametrize(
    ("segment", "complaint"),
    [
        ("[0,8]", ""),
        ("[7,1]", ""),
        ("[8,1]", "no segment"),
        ("[0,9]", "no segment"),
        ("[0,0]", "not [0, 0]"),
        ("[3]", "not [3]"),
        ("[0,1,2]", "not [0, 1, 2]"),
        ("[-1,2]", "wrong types"),
    ],
)
def test_what_no_segment_can_be_is_refused(segment: str, complaint: str) -> None:
    encoded = f'[{OpKind.ALL_REDUCE:d},{ReduceOp.SUM:d},"uint8",[8],-1,[],{segment}]'.encode()
    if not complaint:
        assert list(decode_descriptor(encoded).segment) == json.loads(segment)
        return
    with pytest.raises(WireError) as caught:
        decode_descriptor(encoded)
    assert complaint in str(caught.value)
    gathers = f'[{OpKind.ALL_GATHER:d},{ReduceOp.NONE:d},"uint8",[8],-1,[],[0,8]]'.encode()
    with pytest.raises(WireError, match="no segment"):
        decode_descriptor(gathers)


def test_a_segment_is_described_within_its_tensor() -> None:
    assert Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "float32", (4, 5), segment=(10, 5)).describe() == (
        "all_reduce(SUM) of float32[4, 5] (elements 10 to 14 of 20)"
    )
