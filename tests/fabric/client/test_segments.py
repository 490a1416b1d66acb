"""How large operations are split into segments, and how a segment's descriptor is validated."""

from __future__ import annotations

import json

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from frogzmq.base.types import Descriptor, OpKind, Order, ReduceOp, dtype_of
from frogzmq.errors import WireError
from frogzmq.fabric.client.segments import SEGMENT_BYTES, needs_segments, split_descriptor, split_sinks
from frogzmq.fabric.wire.descriptors import decode_descriptor

MIB = 1 << 20
LIMIT = SEGMENT_BYTES


def all_reduce(*shape: int, dtype: str = "uint8") -> Descriptor:
    return Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, dtype, shape)


@given(
    st.integers(LIMIT + 1, 40 * LIMIT), st.integers(1, 5), st.sampled_from(["uint8", "float16", "complex128"])
)
def test_segments_partition_the_tensor_into_nearly_equal_sizes(nbytes: int, rows: int, dtype: str) -> None:
    original = all_reduce(rows, nbytes // rows // dtype_of(dtype).itemsize + 1, dtype=dtype)
    segments = list(split_descriptor(original))
    offset = 0
    for segment in segments:
        assert segment.segment[0] == offset
        assert segment.nbytes == segment.input_bytes(0, 2) == segment.output_bytes(1, 2) <= LIMIT
        assert decode_descriptor(segment.encoded) == segment
        offset += segment.numel
    assert offset == original.numel
    assert {segment.numel for segment in segments[:-1]} <= {segments[0].numel}
    assert segments[-1].numel > segments[0].numel - len(segments)
    assert len({segment.digest(1) for segment in segments}) == len(segments)


def test_segmentation_depends_on_size_order_and_kind() -> None:
    large = all_reduce(LIMIT + 1)
    assert needs_segments(large, Order.MACHINE)
    assert needs_segments(large, Order.RANK)
    assert not needs_segments(large, Order.GLOO)
    assert not needs_segments(all_reduce(LIMIT), Order.MACHINE)
    assert not needs_segments(next(split_descriptor(large)), Order.MACHINE)
    assert not needs_segments(Descriptor(OpKind.ALL_GATHER, ReduceOp.NONE, "uint8", (LIMIT + 1,)), Order.RANK)


@given(st.lists(st.integers(0, 9), max_size=6), st.data())
def test_output_buffers_are_split_into_views_without_copying(lengths: list[int], data: st.DataObject) -> None:
    sinks = [np.zeros(n, np.uint8) for n in lengths]
    total = sum(lengths)
    sizes = []
    while sum(sizes) < total:
        sizes.append(data.draw(st.integers(1, total - sum(sizes))))
    number = 0
    for views, size in zip(split_sinks(sinks, sizes), sizes, strict=True):
        assert sum(map(len, views)) == size
        for view in views:
            view[:] = np.arange(number, number + len(view))
            number += len(view)
    assert [int(n) for sink in sinks for n in sink] == list(range(total))


@pytest.mark.parametrize(
    ("segment", "error_text"),
    [
        ("[0,8]", ""),
        ("[7,1]", ""),
        ("[8,1]", "(elements 8 to 8 of 8) is invalid for its kind or shape"),
        ("[0,9]", "(elements 0 to 8 of 8) is invalid for its kind or shape"),
        ("[0,0]", ">= 1 - at `$[6][1]`"),
        ("[3]", "length 2"),
        ("[0,1,2]", "length 2"),
        ("[-1,2]", ">= 0 - at `$[6][0]`"),
    ],
)
def test_invalid_segments_are_rejected(segment: str, error_text: str) -> None:
    encoded = f'[{OpKind.ALL_REDUCE:d},{ReduceOp.SUM:d},"uint8",[8],-1,[],{segment}]'.encode()
    if not error_text:
        assert list(decode_descriptor(encoded).segment) == json.loads(segment)
        return
    with pytest.raises(WireError) as caught:
        decode_descriptor(encoded)
    assert error_text in str(caught.value)
    all_gather = f'[{OpKind.ALL_GATHER:d},{ReduceOp.NONE:d},"uint8",[8],-1,[],[0,8]]'.encode()
    with pytest.raises(WireError, match="The segment of all_gather .* is invalid for its kind or shape"):
        decode_descriptor(all_gather)


def test_segment_description_includes_its_range_in_the_tensor() -> None:
    assert Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "float32", (4, 5), segment=(10, 5)).describe() == (
        "all_reduce(SUM) of float32[4, 5] (elements 10 to 14 of 20)"
    )
