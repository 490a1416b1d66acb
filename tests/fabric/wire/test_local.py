"""Datagrams between a rank and its peer: round trips, error messages, JSON fragments and size limits."""

from __future__ import annotations

import struct
import tracemalloc

import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.wire import wire_strategies as ws
from support.wire.wire_samples import DESCRIPTOR, LOCAL_MESSAGES, PAYLOAD, encode_datagrams

from frogzmq.errors import VersionMismatch, WireError
from frogzmq.fabric.wire import limits, local
from frogzmq.fabric.wire.messages import PROTOCOL, base
from frogzmq.fabric.wire.messages.collectives import Freed, Post, Result
from frogzmq.fabric.wire.messages.groups import JoinGroup, LocalJoin, LocalJoined
from frogzmq.fabric.wire.messages.monitoring import PeekReply
from frogzmq.fabric.wire.messages.point_to_point import ANY_SOURCE
from frogzmq.fabric.wire.messages.session import LocalHello, LocalWelcome

SIZE = len(PAYLOAD)
INLINE = base.INLINE
NODATA = base.NODATA
FINAL = base.FINAL
MAPPED = base.MAPPED
EXTENT = local.encode_extents([(0, 4096, 5)])
TOO_LARGE = limits.TENSOR_BYTES + 1
OUT_OF_RANGE = 1 << 63


@given(ws.BINARIES)
def test_binary_round_trip(message: local.Datagram) -> None:
    [datagram] = encode_datagrams(message)
    assert len(datagram) <= limits.DATAGRAM_BYTES
    for buffer in (datagram, bytearray(datagram), memoryview(datagram)):
        decoded = local.decode(buffer)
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
    datagram = bytearray(local.encode_post(1, 1, INLINE, 0, 0, SIZE, SIZE, DESCRIPTOR, PAYLOAD))
    post = local.decode(datagram)
    assert isinstance(post, Post)
    datagram[-1] ^= 0xFF
    assert post.payload[-1] == PAYLOAD[-1] ^ 0xFF


def test_header_and_payload_can_be_encoded_separately() -> None:
    assert local.encode_post(1, 1, INLINE, 0, 0, SIZE, SIZE, DESCRIPTOR) + PAYLOAD == local.encode_post(
        1, 1, INLINE, 0, 0, SIZE, SIZE, DESCRIPTOR, PAYLOAD
    )
    assert local.encode_result(1, 1, INLINE | FINAL, 0, 0, SIZE, SIZE) + PAYLOAD == local.encode_result(
        1, 1, INLINE | FINAL, 0, 0, SIZE, SIZE, PAYLOAD
    )


def test_mapped_result_carries_its_extents_as_payload() -> None:
    extents = [(seg, seg << 40, seg) for seg in range(limits.RESULT_EXTENTS)]
    total = sum(range(limits.RESULT_EXTENTS))
    for flags, ready in ((MAPPED | FINAL, total), (MAPPED, 7)):
        datagram = local.encode_result(1, 1, flags, 0, 0, ready, total, local.encode_extents(extents))
        assert len(datagram) <= limits.DATAGRAM_BYTES
        result = local.decode(datagram)
        assert isinstance(result, Result)
        assert (result.ready, local.decode_extents(result.payload)) == (ready, extents)


def test_largest_post_and_result_fit_in_a_datagram() -> None:
    size = limits.INLINE_BYTES
    descriptor_bytes = limits.POST_BODY_BYTES - size
    post = local.encode_post(1, 1, INLINE, 0, 0, size, size, bytes(descriptor_bytes), bytes(size))
    result = local.encode_result(1, 1, INLINE | FINAL, 0, 0, size, size, bytes(size))
    assert max(len(post), len(result)) <= limits.DATAGRAM_BYTES
    assert local.decode(post)
    assert local.decode(result)


@pytest.mark.parametrize(
    ("datagram", "error_text"),
    [
        (b"", "datagram has 0 bytes"),
        (bytes(limits.DATAGRAM_BYTES + 1), "expected 1 to 65536"),
        (b"\x00", "datagram has unknown kind 0"),
        (b"\xff\x00{}", "datagram has unknown kind 255"),
        (b"\x04", "kind 4 has 1 bytes, but its struct has 42"),
        (local.encode_ready(1, 1, 1) + b"x", "kind 5 has 22 bytes, but its struct has 21"),
        (local.encode_ready(1, 0, 1), "Ready of op 0"),
        (local.encode_ready(1, OUT_OF_RANGE, 1), "Ready of op"),
        (local.encode_ready(1, 1, TOO_LARGE), "sizes at most"),
        (local.encode_consumed(1, 0), "Consumed of op 0"),
        (local.encode_freed(1, OUT_OF_RANGE), "Freed of op"),
        (local.encode_explain(1, 0), "Explain of op 0"),
        (local.encode_lease(1, TOO_LARGE), "Lease of"),
        (local.encode_lease_reply(1, 0, 0, TOO_LARGE), f"LeaseReply at 0 of {TOO_LARGE} bytes"),
        (local.encode_lease_reply(1, 0, OUT_OF_RANGE, 1), f"LeaseReply at {OUT_OF_RANGE}"),
        (local.encode_release_lease(0, OUT_OF_RANGE), "ReleaseLease at"),
        (local.encode_post(1, 0, 0, 0, 0, 1, 1, DESCRIPTOR), "Post of operation 0"),
        (local.encode_post(1, 1, 0, 0, 0, TOO_LARGE, 1, DESCRIPTOR), "sizes at most"),
        (local.encode_post(1, 1, 0, 0, OUT_OF_RANGE, 1, 1, DESCRIPTOR), "offsets below"),
        (local.encode_post(1, 1, 0, 0, 0, 1, 2, DESCRIPTOR), "2 of 1 bytes ready"),
        (local.encode_post(1, 1, 0, 0, 0, 1, 1, DESCRIPTOR, b"x"), "flags 0 and 1 bytes"),
        (local.encode_post(1, 1, NODATA, 0, 0, 1, 1, DESCRIPTOR, b"x"), "flags 2 and 1 bytes"),
        (local.encode_post(1, 1, INLINE | NODATA, 0, 0, 0, 0, DESCRIPTOR), "flags 3"),
        (local.encode_post(1, 1, 8, 0, 0, 0, 0, DESCRIPTOR), "flags 8"),
        (
            local.encode_post(1, 1, INLINE, 0, 0, SIZE, SIZE, DESCRIPTOR),
            "inline Post declares 32 of 32 bytes ready and carries 0",
        ),
        (
            local.encode_post(1, 1, INLINE, 0, 0, SIZE, SIZE - 1, DESCRIPTOR, PAYLOAD),
            "inline Post declares 31 of 32",
        ),
        (local.encode_post(1, 1, INLINE, 0, 0, 40000, 40000, DESCRIPTOR, bytes(40000)), "at most 32768"),
        (local.encode_post(1, 1, 0, 0, 0, 1, 1, bytes((48 << 10) + 1)), "descriptor length of 49153"),
        (local.encode_post(1, 1, 0, 0, 0, 1, 1, DESCRIPTOR)[:-1], "descriptor length of 29 in 70 bytes"),
        (local.encode_result(1, 0, FINAL, 0, 0, 1, 1), "Result of operation 0"),
        (local.encode_result(1, 1, FINAL, 0, 0, 1, 2), "flags 4, 1 of 2 bytes ready"),
        (local.encode_result(1, 1, 0, 0, 0, 3, 2), "3 of 2 bytes ready"),
        (local.encode_result(1, 1, 0, 0, 0, 1, TOO_LARGE), "sizes at most"),
        (local.encode_result(1, 1, INLINE, 0, 0, SIZE, SIZE, PAYLOAD), "flags 1"),
        (
            local.encode_result(1, 1, MAPPED | FINAL, 0, 0, 5, 5, EXTENT + EXTENT[1:]),
            "extent list of 35 bytes",
        ),
        (
            local.encode_result(1, 1, MAPPED, 0, 0, 5, 5 * 1025, EXTENT * 1025),
            "at most 1024 entries of 18 bytes",
        ),
        (local.encode_result(1, 1, MAPPED, 0, 0, 5, 9, EXTENT * 2), "invalid extents for its 9 bytes"),
        (local.encode_result(1, 1, MAPPED, 0, 0, 1, 1), "invalid extents for its 1 bytes"),
        (
            local.encode_result(1, 1, MAPPED, 0, 0, 1, 1, local.encode_extents([(0, OUT_OF_RANGE, 1)])),
            "sizes add up",
        ),
        (
            local.encode_result(1, 1, MAPPED | FINAL, 0, 0, 4, 5, EXTENT),
            "final Result of operation 1 has only 4 of 5",
        ),
        (local.encode_result(1, 1, MAPPED | INLINE | FINAL, 0, 0, 5, 5, EXTENT), "flags 13"),
        (local.encode_result(1, 1, NODATA, 0, 0, 0, 0), "flags 2"),
        (local.encode_result(1, 1, INLINE | NODATA | FINAL, 0, 0, 0, 0), "flags 7"),
        (
            local.encode_result(1, 1, INLINE | FINAL, 0, 0, SIZE, SIZE, PAYLOAD[1:]),
            "32 of 32 bytes ready and carries 31",
        ),
        (local.encode_result(1, 1, FINAL, 0, 0, 1, 1, b"x"), "1 trailing bytes"),
        (local.encode_send_message(1, 0, 0, 1, 0, 1, "int8"), "SendMessage 0 of 1 bytes"),
        (local.encode_send_message(1, 1, 0, 1, 0, TOO_LARGE, "int8"), "sizes at most"),
        (local.encode_send_message(1, limits.MESSAGE_NUMBER, 0, 1, 0, 1, "int8"), "message numbers 1 to"),
        (local.encode_send_message(1, 1, 2, 1, 0, 1, "int8"), "SendMessage is invalid: it has flags 2"),
        (local.encode_send_message(1, 1, 0, ANY_SOURCE, 0, 1, "int8"), "destination 65535"),
        (
            local.encode_send_message(1, 1, INLINE, 1, 0, SIZE, "int8", PAYLOAD[1:]),
            "declares 32 bytes and carries 31",
        ),
        (
            local.encode_send_message(1, 1, 0, 1, 0, SIZE, "int8", PAYLOAD),
            "(flags 0) but has 32 trailing bytes",
        ),
        (local.encode_send_message(1, 1, INLINE, 1, 0, 40000, "int8", bytes(40000)), "at most 32768"),
        (local.encode_send_message(1, 1, 0, 1, 0, 1, "int8").replace(b"int8", b"\xff\xfe--"), "is not ASCII"),
        (local.encode_message_bytes(1, 1, 4, 1, 0, 0, 1), "MessageBytes has invalid flags 4"),
        (local.encode_message_bytes(1, 1, 0, 1, 0, OUT_OF_RANGE, 1), f"MessageBytes 1 at {OUT_OF_RANGE}"),
        (local.encode_receive_message(1, 0, 1, 0, 1, "int8"), "ReceiveMessage 0"),
        (
            local.encode_message_arrived(1, 1, 0, 1, 0, 0, 3, 2),
            "MessageArrived is invalid: flags 0 with 3 of 2",
        ),
        (
            local.encode_message_arrived(1, 1, FINAL, 1, 0, 0, 1, 2),
            "MessageArrived is invalid: flags 4 with 1 of 2",
        ),
        (
            local.encode_message_arrived(1, 1, INLINE, 1, 0, 0, SIZE, SIZE, PAYLOAD),
            "MessageArrived is invalid: flags 1",
        ),
        (local.encode_message_consumed(1, 0), "MessageConsumed 0"),
        (local.encode_message_done(1, 0, 3), "MessageDone 0"),
        (local.encode_message_bytes_request(1, 1, 3) + b"x", "kind 85 has 16 bytes, but its struct has 15"),
        (b"\x0a", "kind 10 is malformed (1 bytes)"),
        (b"\x0a\x02{}", "kind 10 is malformed"),
        (b"\x0a\x01{}", "kind 10 is a fragment of a longer message"),
        (b"\x0a\x00", "Peek is malformed at the top"),
        (b"\x0a\x00[]", "Peek is malformed"),
        (b'\x0a\x00{"x":1}', "Peek is malformed at x"),
        (b"\x47\x00" + b'{"snapshot":' + b'{"a":' * 5000, "PeekReply is malformed"),
        (b"\x0a\x00" + bytes(limits.JSON_FRAGMENT_BYTES + 1), "kind 10 is malformed"),
    ],
)
def test_invalid_datagrams_are_rejected_with_a_specific_error(datagram: bytes, error_text: str) -> None:
    with pytest.raises(WireError) as caught:
        local.decode(datagram)
    assert error_text in str(caught.value)
    assert len(str(caught.value)) <= 320
    if "fragment" not in error_text:
        with pytest.raises(WireError):
            local.Assembler().feed(datagram)


@pytest.mark.parametrize("kind", [local.KINDS[LocalHello], local.KINDS[LocalWelcome]])
def test_version_mismatch_is_reported_before_fields_are_validated(kind: int) -> None:
    with pytest.raises(VersionMismatch) as caught:
        local.decode(bytes((kind, 0)) + b'{"future field":[1],"protocol":%d}' % (PROTOCOL + 1))
    assert (caught.value.ours, caught.value.theirs) == (PROTOCOL, PROTOCOL + 1)
    with pytest.raises(WireError, match="malformed at"):
        local.decode(bytes((kind, 0)) + b'{"protocol":%d}' % PROTOCOL)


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
    assert assembler.feed(local.encode_freed(1, 2)) == Freed(1, 2)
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
        if datagram[0] in rejected_kinds:
            with pytest.raises(WireError, match=f"unexpected kind {datagram[0]}"):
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


@given(st.integers(0, 65535), st.integers(0, (1 << 64) - 1), st.integers(0, 7))
def test_declared_lengths_cause_no_allocation(length: int, nbytes: int, flags: int) -> None:
    datagram = struct.pack("<BIQBHQQQH", 4, 1, 1, flags, 0, 0, nbytes, nbytes, length)
    try:
        post = local.decode(datagram)
    except WireError:
        return
    assert isinstance(post, Post)
    assert (length, len(post.payload)) == (0, 0)
    assert nbytes <= (0 if flags == INLINE else limits.TENSOR_BYTES)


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
