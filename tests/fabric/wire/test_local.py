"""Datagrams between a rank and its peer: round trips, error messages, JSON fragments and size limits."""

from __future__ import annotations

import tracemalloc
from contextlib import suppress

import numpy as np
import pytest
from hypothesis import given
from support.wire import wire_strategies as ws
from support.wire.wire_samples import DESCRIPTOR, LOCAL_MESSAGES, PAYLOAD, decode_datagram, encode_datagrams

from frogzmq.errors import VersionMismatch, WireError
from frogzmq.fabric.wire import limits, local
from frogzmq.fabric.wire.messages import PROTOCOL, base
from frogzmq.fabric.wire.messages.collectives import (
    Consumed,
    ConsumedWithDigest,
    Explain,
    Freed,
    Post,
    Ready,
    Result,
)
from frogzmq.fabric.wire.messages.groups import JoinGroup, LocalJoin, LocalJoined
from frogzmq.fabric.wire.messages.monitoring import PeekReply
from frogzmq.fabric.wire.messages.point_to_point import (
    ANY_SOURCE,
    MessageArrived,
    MessageBytes,
    MessageConsumed,
    MessageDone,
    ReceiveMessage,
    SendMessage,
)
from frogzmq.fabric.wire.messages.session import Lease, LeaseReply, LocalHello, LocalWelcome, ReleaseLease
from frogzmq.fabric.wire.messages.store import FetchedFragment, OfferedFragment

SIZE = len(PAYLOAD)
INLINE = base.INLINE
NODATA = base.NODATA
FINAL = base.FINAL
EXTENT = ((0, 4096, 5),)
TOO_LARGE = limits.TENSOR_BYTES + 1
OUT_OF_RANGE = 1 << 63
MALFORMED = "packed datagram is malformed"
DISAGREE = "fields of a datagram do not agree"


@given(ws.BINARIES)
def test_binary_round_trip(message: local.Datagram) -> None:
    [datagram] = encode_datagrams(message)
    assert len(datagram) <= limits.DATAGRAM_BYTES
    for buffer in (datagram, bytearray(datagram), memoryview(datagram)):
        decoded = decode_datagram(buffer)
        assert decoded == message
        assert type(decoded) is type(message)


@given(ws.RANK_JSON)
def test_json_round_trip(message: local.Json) -> None:
    assembler = local.Assembler()
    *first, last = local.encode_json(message)
    assert all(len(datagram) <= limits.DATAGRAM_BYTES for datagram in (*first, last))
    assert [assembler.feed(datagram) for datagram in first] == [None] * len(first)
    decoded = assembler.feed(last)
    assert decoded == message
    assert type(decoded) is type(message)


def test_inline_payload_is_a_view_of_the_datagram() -> None:
    datagram = bytearray(local.encode(Post(1, 1, INLINE, 0, 0, SIZE, SIZE, DESCRIPTOR, PAYLOAD)))
    post = decode_datagram(datagram)
    assert isinstance(post, Post)
    datagram[-1] ^= 0xFF
    assert post.payload[-1] == PAYLOAD[-1] ^ 0xFF


def test_numpy_integers_are_encoded_as_integers() -> None:
    assert local.encode(Freed(np.int32(1), np.int64(2))) == local.encode(Freed(1, 2))


def test_result_with_the_most_extents_fits_in_a_datagram() -> None:
    extents = ((65535, OUT_OF_RANGE - 1, 1 << 33),) * limits.RESULT_EXTENTS
    total = limits.RESULT_EXTENTS << 33
    for flags, ready in ((FINAL, total), (0, 7)):
        result = Result(1, 1, flags, 0, 0, ready, total, extents=extents)
        assert decode_datagram(local.encode(result)) == result


def test_largest_post_and_result_fit_in_a_datagram() -> None:
    size = limits.INLINE_BYTES
    descriptor_bytes = limits.POST_BODY_BYTES - size
    handle, number = (1 << 32) - 1, OUT_OF_RANGE - 1
    post = local.encode(
        Post(handle, number, INLINE, 65535, number, size, size, bytes(descriptor_bytes), bytes(size))
    )
    result = local.encode(Result(handle, number, INLINE | FINAL, 65535, number, size, size, bytes(size)))
    assert max(len(post), len(result)) <= limits.DATAGRAM_BYTES
    assert decode_datagram(post)
    assert decode_datagram(result)


@pytest.mark.parametrize(
    ("datagram", "error_text"),
    [
        (b"", "datagram has 0 bytes"),
        (bytes(limits.DATAGRAM_BYTES + 1), "expected 1 to 65536"),
        (b"\x00", "unexpected kind 0"),
        (b"\x04\x00{}", "unexpected kind 4"),
        (b"\xff\x00{}", MALFORMED),
        (b"\x91\x04", MALFORMED),
        (b"\x91\x0a", "Invalid value 10"),
        (b"\x94\x06\x01\x01\x01", "at most length"),
        (local.encode(Ready(1, 1, 1)) + b"x", "trailing"),
        (local.encode(Ready(1, 0, 1)), ">= 1 - at `$[2]`"),
        (local.encode(Ready(1, OUT_OF_RANGE, 1)), "at `$[2]`"),
        (local.encode(Ready(1, 1, TOO_LARGE)), f"<= {limits.TENSOR_BYTES} - at `$[3]`"),
        (local.encode(Ready(-1, 1, 1)), "at `$[1]`"),
        (local.encode(Ready(1 << 32, 1, 1)), "at `$[1]`"),
        (local.encode(Consumed(1, 0)), "at `$[2]`"),
        (local.encode(ConsumedWithDigest(1, 1, bytes(31))), "at `$[3]`"),
        (local.encode(Freed(1, OUT_OF_RANGE)), "at `$[2]`"),
        (local.encode(Explain(1, 0)), "at `$[2]`"),
        (local.encode(Lease(1, TOO_LARGE)), "at `$[2]`"),
        (local.encode(Lease(1, -1)), "at `$[2]`"),
        (local.encode(LeaseReply(1, 0, 0, TOO_LARGE)), "at `$[4]`"),
        (local.encode(LeaseReply(1, 0, OUT_OF_RANGE, 1)), "at `$[3]`"),
        (local.encode(ReleaseLease(0, OUT_OF_RANGE)), "at `$[2]`"),
        (local.encode(Post(1, 0, 0, 0, 0, 1, 1, DESCRIPTOR)), "at `$[2]`"),
        (local.encode(Post(1, 1, 0, 0, 0, TOO_LARGE, 1, DESCRIPTOR)), "at `$[6]`"),
        (local.encode(Post(1, 1, 0, 0, OUT_OF_RANGE, 1, 1, DESCRIPTOR)), "at `$[5]`"),
        (local.encode(Post(1, 1, 0, 0, 0, 1, 2, DESCRIPTOR)), "nbytes=1, ready=2"),
        (local.encode(Post(1, 1, 0, 0, 0, 1, 1, DESCRIPTOR, b"x")), DISAGREE),
        (local.encode(Post(1, 1, NODATA, 0, 0, 1, 1, DESCRIPTOR, b"x")), DISAGREE),
        (local.encode(Post(1, 1, INLINE | NODATA, 0, 0, 0, 0, DESCRIPTOR)), "flags=3"),
        (local.encode(Post(1, 1, 8, 0, 0, 0, 0, DESCRIPTOR)), "flags=8"),
        (local.encode(Post(1, 1, INLINE, 0, 0, SIZE, SIZE, DESCRIPTOR)), DISAGREE),
        (local.encode(Post(1, 1, INLINE, 0, 0, SIZE, SIZE - 1, DESCRIPTOR, PAYLOAD)), "nbytes=32, ready=31"),
        (local.encode(Post(1, 1, INLINE, 0, 0, 40000, 40000, DESCRIPTOR, bytes(40000))), DISAGREE),
        (local.encode(Post(1, 1, 0, 0, 0, 1, 1, bytes((48 << 10) + 1))), "length <= 49152"),
        (local.encode(Post(1, 1, 0, 0, 0, 1, 1, DESCRIPTOR))[:-3], "truncated"),
        (local.encode(Result(1, 0, FINAL, 0, 0, 1, 1)), "at `$[2]`"),
        (local.encode(Result(1, 1, FINAL, 0, 0, 1, 2)), "ready=1, total=2"),
        (local.encode(Result(1, 1, 0, 0, 0, 3, 2)), "ready=3, total=2"),
        (local.encode(Result(1, 1, 0, 0, 0, 1, TOO_LARGE)), "at `$[7]`"),
        (local.encode(Result(1, 1, INLINE, 0, 0, SIZE, SIZE, PAYLOAD)), "flags=1"),
        (local.encode(Result(1, 1, FINAL, 0, 0, 5, 5, extents=((0, 5),))), "at `$[9][0]`"),
        (local.encode(Result(1, 1, 0, 0, 0, 5, 5 * 1025, extents=EXTENT * 1025)), "length <= 1024"),
        (local.encode(Result(1, 1, 0, 0, 0, 5, 9, extents=EXTENT * 2)), DISAGREE),
        (local.encode(Result(1, 1, 0, 0, 0, 1, 1, extents=((0, OUT_OF_RANGE, 1),))), "at `$[9][0][1]`"),
        (local.encode(Result(1, 1, FINAL, 0, 0, 4, 5, extents=EXTENT)), "ready=4, total=5"),
        (local.encode(Result(1, 1, NODATA, 0, 0, 0, 0)), "flags=2"),
        (local.encode(Result(1, 1, INLINE | NODATA | FINAL, 0, 0, 0, 0)), "flags=7"),
        (local.encode(Result(1, 1, INLINE | FINAL, 0, 0, SIZE, SIZE, PAYLOAD[1:])), DISAGREE),
        (local.encode(Result(1, 1, INLINE | FINAL, 0, 0, 40000, 40000, bytes(40000))), DISAGREE),
        (local.encode(Result(1, 1, FINAL, 0, 0, 1, 1, b"x")), DISAGREE),
        (local.encode(SendMessage(1, 0, 0, 1, 0, 1, "int8")), "at `$[2]`"),
        (local.encode(SendMessage(1, 1, 0, 1, 0, TOO_LARGE, "int8")), "at `$[6]`"),
        (local.encode(SendMessage(1, limits.MESSAGE_NUMBER, 0, 1, 0, 1, "int8")), "at `$[2]`"),
        (local.encode(SendMessage(1, 1, 2, 1, 0, 1, "int8")), "flags=2"),
        (local.encode(SendMessage(1, 1, 0, ANY_SOURCE, 0, 1, "int8")), "<= 65534"),
        (local.encode(SendMessage(1, 1, INLINE, 1, 0, SIZE, "int8", PAYLOAD[1:])), DISAGREE),
        (local.encode(SendMessage(1, 1, 0, 1, 0, SIZE, "int8", PAYLOAD)), DISAGREE),
        (local.encode(SendMessage(1, 1, INLINE, 1, 0, 40000, "int8", bytes(40000))), DISAGREE),
        (local.encode(SendMessage(1, 1, 0, 1, 0, 1, "int8")).replace(b"int8", b"\xff\xfe--"), MALFORMED),
        (local.encode(SendMessage(1, 1, 0, 1, 0, 1, "x" * 25)), "length <= 24"),
        (local.encode(MessageBytes(1, 1, 4, 1, 0, 0, 1)), "flags=4"),
        (local.encode(MessageBytes(1, 1, 0, 1, 0, OUT_OF_RANGE, 1)), "at `$[6]`"),
        (local.encode(ReceiveMessage(1, 0, 1, 0, 1, "int8")), "at `$[2]`"),
        (local.encode(MessageArrived(1, 1, 0, 1, 0, 0, 3, 2)), "ready=3, total=2"),
        (local.encode(MessageArrived(1, 1, FINAL, 1, 0, 0, 1, 2)), "ready=1, total=2"),
        (local.encode(MessageArrived(1, 1, INLINE, 1, 0, 0, SIZE, SIZE, PAYLOAD)), "flags=1"),
        (local.encode(MessageConsumed(1, 0)), "at `$[2]`"),
        (local.encode(MessageDone(1, 0, 3)), "at `$[2]`"),
        (local.encode(FetchedFragment(bytes(32), SIZE + 1, 0, PAYLOAD)), DISAGREE),
        (local.encode(OfferedFragment(bytes(32), 0, 1, "", b"")), DISAGREE),
        (b"\x0a", "kind 10 is malformed (1 bytes)"),
        (b"\x0a\x02{}", "kind 10 is malformed"),
        (b"\x0a\x00", "Peek is malformed at the top"),
        (b"\x0a\x00[]", "Peek is malformed"),
        (b'\x0a\x00{"x":1}', "Peek is malformed at x"),
        (b"\x47\x00" + b'{"snapshot":' + b'{"a":' * 5000, "PeekReply is malformed"),
        (b"\x0a\x00" + bytes(limits.JSON_FRAGMENT_BYTES + 1), "kind 10 is malformed"),
    ],
)
def test_invalid_datagrams_are_rejected_with_a_specific_error(datagram: bytes, error_text: str) -> None:
    with pytest.raises(WireError) as caught:
        decode_datagram(datagram)
    assert error_text in str(caught.value)
    assert len(str(caught.value)) <= 320


@pytest.mark.parametrize("kind", [local.KINDS[LocalHello], local.KINDS[LocalWelcome]])
def test_version_mismatch_is_reported_before_fields_are_validated(kind: int) -> None:
    with pytest.raises(VersionMismatch) as caught:
        decode_datagram(bytes((kind, 0)) + b'{"future field":[1],"protocol":%d}' % (PROTOCOL + 1))
    assert (caught.value.ours, caught.value.theirs) == (PROTOCOL, PROTOCOL + 1)
    with pytest.raises(WireError, match="malformed at"):
        decode_datagram(bytes((kind, 0)) + b'{"protocol":%d}' % PROTOCOL)


def test_local_join_converts_to_join_group_without_its_handle() -> None:
    join = next(message for message in LOCAL_MESSAGES if isinstance(message, LocalJoin))
    plain = join.group()
    assert type(plain) is JoinGroup
    assert plain == JoinGroup(**{name: getattr(join, name) for name in JoinGroup.model_fields})


# -------------------------------------------------------- fragmented messages
def large_reply(chars: int) -> PeekReply:
    return PeekReply(snapshot={"text": "x" * chars})


@pytest.mark.parametrize("extra", [-1, 0, 1])
@pytest.mark.parametrize("fragments", [1, 2, 3])
def test_json_is_split_at_the_fragment_size(fragments: int, extra: int) -> None:
    overhead = len('{"snapshot":{"text":""}}')
    message = large_reply(fragments * limits.JSON_FRAGMENT_BYTES - overhead + extra)
    datagrams = local.encode_json(message)
    assert len(datagrams) == fragments + (extra > 0)
    assert [datagram[1] for datagram in datagrams] == [1] * (len(datagrams) - 1) + [0]
    assembler = local.Assembler(local.FROM_PEER)
    assert [assembler.feed(datagram) for datagram in datagrams[:-1]] == [None] * (len(datagrams) - 1)
    assert assembler.feed(datagrams[-1]) == message


def test_binary_datagrams_may_arrive_between_fragments() -> None:
    first, last = local.encode_json(large_reply(60_000))
    assembler = local.Assembler(local.FROM_PEER)
    assert assembler.feed(first) is None
    assert assembler.feed(local.encode(Freed(1, 2))) == Freed(1, 2)
    assert assembler.feed(last) == large_reply(60_000)


def test_other_json_between_fragments_is_rejected_and_discards_them() -> None:
    first, last = local.encode_json(large_reply(60_000))
    [joined] = local.encode_json(LocalJoined(handle=1))
    assembler = local.Assembler()
    assembler.feed(first)
    with pytest.raises(WireError, match="interrupted a message of kind 71"):
        assembler.feed(joined)
    assert assembler.feed(joined) == LocalJoined(handle=1)
    with pytest.raises(WireError, match="PeekReply is malformed"):
        assembler.feed(last)


@pytest.mark.parametrize(
    ("accept", "rejected_kinds"), [("FROM_RANK", local.FROM_PEER), ("FROM_PEER", local.FROM_RANK)]
)
def test_kinds_for_the_opposite_direction_are_rejected(accept: str, rejected_kinds: frozenset[int]) -> None:
    for message in LOCAL_MESSAGES:
        [datagram] = encode_datagrams(message)
        assembler = local.Assembler(getattr(local, accept))
        if (kind := local.KINDS[type(message)]) in rejected_kinds:
            with pytest.raises(WireError, match=f"(unexpected kind|Invalid value) {kind}"):
                assembler.feed(datagram)
        else:
            assert assembler.feed(datagram) == message


def test_total_size_of_fragments_is_limited() -> None:
    fragment = b"\x47\x01" + bytes(limits.JSON_FRAGMENT_BYTES)
    assembler = local.Assembler()
    fed_bytes = 0
    tracemalloc.start()
    try:
        with pytest.raises(WireError, match="longer than 16777216 bytes"):  # noqa: PT012
            while fed_bytes < 10 * limits.JSON_BYTES:
                assert assembler.feed(fragment) is None
                fed_bytes += limits.JSON_FRAGMENT_BYTES
        assert fed_bytes <= limits.JSON_BYTES
        assert tracemalloc.get_traced_memory()[1] < 3 * limits.JSON_BYTES
        assert tracemalloc.get_traced_memory()[0] < 1 << 20, "the buffered fragments must be freed"
    finally:
        tracemalloc.stop()


def test_empty_fragments_do_not_accumulate_memory() -> None:
    assembler = local.Assembler()
    tracemalloc.start()
    try:
        for _ in range(20_000):
            assert assembler.feed(b"\x47\x01") is None
        assert tracemalloc.get_traced_memory()[1] < 64 << 10
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("marker", [b"\xc6", b"\xdb", b"\xdd", b"\xdf"], ids=["bin", "str", "array", "map"])
def test_declared_lengths_cause_no_allocation(marker: bytes) -> None:
    datagrams = [local.encode(message) for message in LOCAL_MESSAGES if isinstance(message, base.Packed)]
    assembler = local.Assembler()
    tracemalloc.start()
    try:
        for datagram in datagrams:
            for end in range(len(datagram)):
                with suppress(WireError):
                    assembler.feed(datagram[:end] + marker + b"\x10\0\0\0")
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()


def test_encoding_rejects_oversized_json_and_invalid_unicode() -> None:
    with pytest.raises(WireError, match=r"PeekReply has \d+ bytes; the limit is 16777216"):
        local.encode_json(large_reply(limits.JSON_BYTES))
    with pytest.raises(WireError, match="cannot be serialized as JSON"):
        local.encode_json(PeekReply.model_construct(snapshot={"bad": "\ud800"}))


def test_limits_are_consistent() -> None:
    assert limits.JSON_FRAGMENT_BYTES + 2 <= limits.DATAGRAM_BYTES
    assert max(limits.CHUNK_BYTES, limits.CONTROL_BYTES) <= limits.FRAME_BYTES
    assert limits.clip("x" * limits.TEXT_CHARS) == "x" * limits.TEXT_CHARS
    assert limits.clip("abcdefgh", 6) == "abc..."
