"""Descriptors round-trip through their canonical encoding, and any other input raises ``WireError``."""

from __future__ import annotations

import json
import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from frogzmq.base.types import DTYPES, SEGMENTED, SPLIT, Descriptor, OpKind, ReduceOp, dtype_of
from frogzmq.errors import WireError
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.descriptors import decode_descriptor

plain = st.builds(
    Descriptor,
    st.sampled_from(OpKind),
    st.sampled_from(ReduceOp),
    st.sampled_from(list(DTYPES)),
    st.lists(st.integers(0, 2000), max_size=3).map(tuple),
    st.integers(-1, (1 << 16) - 1),
)


@st.composite
def uneven(draw):
    splits = tuple(draw(st.lists(st.integers(0, 2000), min_size=1, max_size=70)))
    kind = draw(st.sampled_from(SPLIT))
    return Descriptor(kind, ReduceOp.NONE, draw(st.sampled_from(list(DTYPES))), (sum(splits),), -1, splits)


@st.composite
def segments(draw):
    first = draw(st.integers(0, 2000))
    count = draw(st.integers(1, 2000))
    shape = (first + count + draw(st.integers(0, 2000)),)
    kind = draw(st.sampled_from(SEGMENTED))
    dtype = draw(st.sampled_from(list(DTYPES)))
    return Descriptor(kind, ReduceOp.NONE, dtype, shape, -1, segment=(first, count))


descriptors = plain | uneven() | segments()
json_values = st.recursive(
    st.none()
    | st.booleans()
    | st.integers()
    | st.floats()
    | st.text(max_size=8)
    | st.sampled_from(list(DTYPES)),
    lambda inner: st.lists(inner, max_size=6) | st.dictionaries(st.text(max_size=3), inner, max_size=3),
    max_leaves=12,
)
VALID = Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "float32", (100, 2560))


def is_rejected(encoded: bytes) -> bool:
    """Return whether decoding raises ``WireError``. Any other exception fails the test."""
    try:
        decoded = decode_descriptor(encoded)
    except WireError:
        return True
    assert decoded.encoded == encoded, "only the canonical encoding may be accepted"
    return False


@given(descriptors)
def test_round_trip(descriptor):
    assert decode_descriptor(descriptor.encoded) == descriptor
    assert len(descriptor.encoded) <= limits.DESCRIPTOR_BYTES
    assert descriptor.nbytes == descriptor.numel * dtype_of(descriptor.dtype).itemsize


@given(descriptors, descriptors, st.integers(1, 3), st.integers(1, 3))
def test_digests_are_equal_only_for_the_same_op_number_and_descriptor(first, second, seq, other_seq):
    same = first == second and seq == other_seq
    assert (first.digest(seq) == second.digest(other_seq)) == same


def test_golden_bytes_and_digest():
    """These bytes are part of the wire format, so changing them requires a new protocol version."""
    assert VALID.encoded == b'[1,1,"float32",[100,2560],-1]'
    assert VALID.digest(7).hex() == "cf65d07956250f1efd7abb478ce13a67eec10107bdef294a44209646e6c56429"


@given(st.binary(max_size=1100))
def test_random_bytes_are_rejected_or_canonical(data):
    is_rejected(data)


@given(json_values)
def test_random_json_is_rejected_or_canonical(value):
    is_rejected(json.dumps(value).encode())


@given(st.lists(json_values, min_size=5, max_size=6))
def test_five_or_six_random_fields_are_rejected_or_canonical(fields):
    is_rejected(json.dumps(fields, separators=(",", ":")).encode())


@given(descriptors, st.integers(0, 1 << 16), st.binary(min_size=1, max_size=2))
def test_corrupted_bytes_are_rejected_or_canonical(descriptor, position, junk):
    encoded = descriptor.encoded
    position %= len(encoded)
    is_rejected(encoded[:position] + junk + encoded[position + 1 :])
    assert is_rejected(encoded[:position]), "a truncated descriptor must be rejected"
    assert is_rejected(encoded + junk.replace(b" ", b"x")), "trailing bytes must be rejected"


@pytest.mark.parametrize(
    "encoded",
    [
        b"",
        b"null",
        b"[" * 1000,
        b" " + VALID.encoded,
        b'[1, 1, "float32", [100], -1]',
        b'[1.0,1,"float32",[100],-1]',
        b'[true,1,"float32",[100],-1]',
        b'[99,1,"float32",[100],-1]',
        b'[1,99,"float32",[100],-1]',
        b'[1,1,"float33",[100],-1]',
        b'[1,1,["float32"],[100],-1]',
        b'[1,1,"float32",[-1],-1]',
        b'[1,1,"float32",[true],-1]',
        b'[1,1,"float32",[1e3],-1]',
        b'[1,1,"float32",100,-1]',
        b'[1,1,"float32",[100],-2]',
        b'[3,0,"float32",[100],65536]',
        b'[1,1,"float32",[100],null]',
        b'[1,1,"float32",[100],NaN]',
        b'[[],{},"float32",[100],-1]',
        b'[1,1,"\\ud800",[100],-1]',
        b"\xff\xfe[\x001\x00]\x00",
        json.dumps([1, 1, "uint8", [0] * 65, -1], separators=(",", ":")).encode(),
        json.dumps([1, 1, "uint8", [limits.TENSOR_BYTES + 1], -1], separators=(",", ":")).encode(),
        json.dumps([1, 1, "float64", [1 << 23, 1 << 23], -1], separators=(",", ":")).encode(),
        b'[4,0,"float32",[5],-1,[]]',
        b'[4,0,"float32",[5],-1,[2,2]]',
        b'[4,0,"float32",[5],-1,[6,-1]]',
        b'[4,0,"float32",[1],-1,[true]]',
        b'[4,0,"float32",[5],-1,[5],[5]]',
        b'[4,0,"float32",[5],-1,5]',
        b'[1,1,"float32",[5],-1,[5]]',
        b'[3,0,"float32",[5],0,[2,3]]',
        b'[4,0,"float32",[5],-1,[5' + b",0" * 30_000 + b"]]",
        b'[1,1,"uint8",[1' + b"0" * 1000 + b"],-1]",
        b'[1,1,"uint8",[1' + b"0" * 5000 + b"],-1]",
    ],
)
def test_malformed_descriptor_raises_wire_error(encoded):
    with pytest.raises(WireError):
        decode_descriptor(encoded)


def test_maximum_tensor_size_is_accepted():
    largest = Descriptor(OpKind.BROADCAST, ReduceOp.NONE, "uint8", (limits.TENSOR_BYTES,), 0)
    assert decode_descriptor(largest.encoded).nbytes == limits.TENSOR_BYTES


@pytest.mark.parametrize(
    ("descriptor", "text"),
    [
        (VALID, "all_reduce(SUM) of float32[100, 2560]"),
        (Descriptor(OpKind.BROADCAST, ReduceOp.NONE, "int64", (), 2), "broadcast of int64[] root 2"),
        (Descriptor(OpKind.BARRIER, ReduceOp.NONE, "uint8", (0,)), "barrier"),
        (
            Descriptor(OpKind.ALL_GATHER, ReduceOp.NONE, "int8", (3,), -1, (1, 2)),
            "all_gather of int8[3] splits [1, 2]",
        ),
    ],
)
def test_describe(descriptor, text):
    assert descriptor.describe() == text


@given(st.sampled_from(list(DTYPES)))
def test_sizes_of_scalars_and_empty_tensors(name):
    assert Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, name, ()).numel == 1
    assert Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, name, (5, 0)).nbytes == 0


MATRIX = (1, 2, 0, 3)


@pytest.mark.parametrize(
    ("descriptor", "input_sizes", "output_sizes"),
    [
        (Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "int16", (3,)), [6, 6], [6, 6]),
        (Descriptor(OpKind.REDUCE, ReduceOp.SUM, "int16", (3,), 1), [6, 6], [-1, 6]),
        (Descriptor(OpKind.BROADCAST, ReduceOp.NONE, "int16", (3,), 1), [0, 6], [6, -1]),
        (Descriptor(OpKind.BARRIER, ReduceOp.NONE, "uint8", (0,)), [0, 0], [-1, -1]),
        (Descriptor(OpKind.ALL_GATHER, ReduceOp.NONE, "int16", (3,)), [6, 6], [12, 12]),
        (Descriptor(OpKind.ALL_GATHER, ReduceOp.NONE, "int16", (3,), -1, (3, 0)), [6, 0], [6, 6]),
        (Descriptor(OpKind.GATHER, ReduceOp.NONE, "int16", (3,), 0), [6, 6], [12, -1]),
        (Descriptor(OpKind.GATHER, ReduceOp.NONE, "int16", (3,), 0, (1, 2)), [2, 4], [6, -1]),
        (Descriptor(OpKind.SCATTER, ReduceOp.NONE, "int16", (3,), 0), [12, 0], [6, 6]),
        (Descriptor(OpKind.REDUCE_SCATTER, ReduceOp.SUM, "int16", (4,)), [8, 8], [4, 4]),
        (Descriptor(OpKind.REDUCE_SCATTER, ReduceOp.SUM, "int16", (4,), -1, (1, 3)), [8, 8], [2, 6]),
        (Descriptor(OpKind.ALL_TO_ALL, ReduceOp.NONE, "int16", (4,)), [8, 8], [8, 8]),
        (Descriptor(OpKind.ALL_TO_ALL, ReduceOp.NONE, "int16", (6,), -1, MATRIX), [6, 6], [2, 10]),
    ],
    ids=lambda value: value.describe() if isinstance(value, Descriptor) else "",
)
def test_input_and_output_sizes_of_each_rank(descriptor, input_sizes, output_sizes):
    assert not descriptor.group_mismatch(range(2))
    assert [descriptor.input_bytes(rank, 2) for rank in range(2)] == input_sizes
    assert [descriptor.output_bytes(rank, 2) for rank in range(2)] == output_sizes
    assert [sum(descriptor.block_sizes(rank, 2)) for rank in range(2) if input_sizes[rank]] == [
        n for n in input_sizes if n
    ]


@pytest.mark.parametrize(
    ("descriptor", "text"),
    [
        (
            Descriptor(OpKind.GATHER, ReduceOp.NONE, "int8", (3,), 2),
            r"root is not one of this group's ranks \[0, 1\]",
        ),
        (Descriptor(OpKind.SCATTER, ReduceOp.NONE, "int8", (3,)), "root is not one of this group's ranks"),
        (
            Descriptor(OpKind.ALL_GATHER, ReduceOp.NONE, "int8", (3,), -1, (1, 1, 1)),
            "3 split sizes, .* needs 2",
        ),
        (Descriptor(OpKind.ALL_TO_ALL, ReduceOp.NONE, "int8", (3,), -1, (1, 2)), "2 split sizes, .* needs 4"),
        (
            Descriptor(OpKind.REDUCE_SCATTER, ReduceOp.SUM, "int8", (3,)),
            r"3 elements .* 2 ranks\. Pass split sizes",
        ),
        (Descriptor(OpKind.ALL_TO_ALL, ReduceOp.NONE, "int8", (3,)), "cannot be divided evenly"),
    ],
)
def test_group_mismatch_explains_why_two_ranks_cannot_run_the_op(descriptor, text):
    assert re.search(text, descriptor.group_mismatch(range(2)))


def test_descriptions_of_long_splits_are_short_but_distinct():
    first = Descriptor(OpKind.ALL_GATHER, ReduceOp.NONE, "int8", (400,), -1, (1,) * 400)
    other = Descriptor(OpKind.ALL_GATHER, ReduceOp.NONE, "int8", (400,), -1, (*(1,) * 398, 2, 0))
    assert len(first.describe()) < 200
    assert first.describe() != other.describe()


@given(st.integers(1, 6), st.data())
def test_self_send_range_covers_the_bytes_that_a_rank_sends_to_itself(world, data):
    uneven = data.draw(st.booleans())
    kind = data.draw(st.sampled_from([OpKind.SCATTER, OpKind.ALL_TO_ALL]))
    splits = ()
    if kind == OpKind.ALL_TO_ALL and uneven:
        splits = tuple(data.draw(st.lists(st.integers(0, 5), min_size=world**2, max_size=world**2)))
    count = sum(splits) if splits else 3 * (world if kind == OpKind.ALL_TO_ALL else 1)
    root = data.draw(st.integers(0, world - 1)) if kind == OpKind.SCATTER else -1
    descriptor = Descriptor(kind, ReduceOp.NONE, "int32", (count,), root, splits)
    # Label every byte with its source rank, its destination rank and its index within that block.
    sent_by = [
        [(rank, dst, n) for dst, size in enumerate(descriptor.block_sizes(rank, world)) for n in range(size)]
        if descriptor.input_bytes(rank, world)
        else []
        for rank in range(world)
    ]
    for rank in range(world):
        received = [item for items in sent_by for item in items if item[1] == rank]
        start, stop, result_offset = descriptor.self_send_range(rank, world)
        from_self = [item for item in received if item[0] == rank]
        assert (
            sent_by[rank][start:stop] == from_self == received[result_offset : result_offset + stop - start]
        )


def test_self_send_range_is_empty_if_no_input_is_only_for_the_rank_itself():
    for kind in (OpKind.ALL_REDUCE, OpKind.ALL_GATHER, OpKind.REDUCE_SCATTER, OpKind.BROADCAST):
        reduce = ReduceOp.SUM if kind in (OpKind.ALL_REDUCE, OpKind.REDUCE_SCATTER) else ReduceOp.NONE
        root = 0 if kind == OpKind.BROADCAST else -1
        assert Descriptor(kind, reduce, "int32", (4,), root).self_send_range(0, 2) == (0, 0, 0)
    assert Descriptor(OpKind.SCATTER, ReduceOp.NONE, "int32", (4,), 1).self_send_range(0, 2) == (0, 0, 0)
