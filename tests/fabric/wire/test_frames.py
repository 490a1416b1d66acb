"""Peer-to-peer frames: round trips, error messages, and size limits that apply before parsing."""

from __future__ import annotations

import struct
import tracemalloc

import pytest
from hypothesis import given, settings
from msgspec.structs import replace
from support.wire import wire_strategies as ws
from support.wire.wire_samples import CHUNK, CONTROLS, DIGEST, GID, IDENTITY, PAYLOAD

from frogzmq.errors import VersionMismatch, WireError
from frogzmq.fabric.wire import frames, limits
from frogzmq.fabric.wire.frames import CHUNK_KIND, ChunkHeader
from frogzmq.fabric.wire.messages import PROTOCOL, heartbeats
from frogzmq.fabric.wire.messages.base import Control, Identity, Message
from frogzmq.fabric.wire.messages.collectives import OpDigests
from frogzmq.fabric.wire.messages.groups import GroupOptions, GroupTerms, Loss
from frogzmq.fabric.wire.messages.heartbeats import Heartbeat
from frogzmq.fabric.wire.messages.jobs import Participant, ParticipantState, RoundPropose
from frogzmq.fabric.wire.messages.key_value import KeyValueCall, KeyValueOp, KeyValueOutcome
from frogzmq.fabric.wire.messages.membership import Alive, GossipControl, Probe, TableId
from frogzmq.fabric.wire.messages.pairing import HostRecord, HostRecords, Introduction
from frogzmq.fabric.wire.messages.store import Availability, Holding

HEADER = frames.encode_chunk(CHUNK)
OFFSETS = {
    name: struct.calcsize("<" + "".join(code for _, code in frames.CHUNK_LAYOUT[:i]))
    for i, (name, _) in enumerate(frames.CHUNK_LAYOUT)
}


def header_with(name: str, value: int) -> bytes:
    """Return the sample chunk header with one integer field overwritten."""
    head = bytearray(HEADER)
    struct.pack_into("<" + dict(frames.CHUNK_LAYOUT)[name], head, OFFSETS[name], value)
    return bytes(head)


@settings(deadline=None)
@given(ws.CONTROLS)
def test_control_round_trip(message: Message) -> None:
    frame = frames.encode(message)
    assert frame[:4] == b"FZ" + bytes((PROTOCOL, message.KIND))
    for buffer in (frame, memoryview(frame)):
        decoded = frames.decode([buffer])
        assert decoded == message
        assert type(decoded) is type(message)


@given(ws.chunks())
def test_chunk_round_trip(chunk: tuple[ChunkHeader, bytes]) -> None:
    header, payload = chunk
    head = frames.encode_chunk(header)
    assert frames.decode([head, payload]) == frames.ChunkFrame(header, payload)
    view = memoryview(payload)
    decoded = frames.decode([memoryview(head), view])
    assert isinstance(decoded, frames.ChunkFrame)
    assert decoded.header == header
    assert decoded.payload is view, "the payload must not be copied"


@given(ws.chunks())
def test_small_chunk_in_one_frame(chunk: tuple[ChunkHeader, bytes]) -> None:
    header, payload = chunk
    if header.size <= limits.SINGLE_FRAME_BYTES:
        frame = frames.encode_single_frame(header, payload)
        assert frames.decode([frame]) == frames.ChunkFrame(header, payload)


@pytest.mark.parametrize("kind", [*(cls.KIND for cls in frames.CONTROL), CHUNK_KIND, 200])
@pytest.mark.parametrize("version", [0, PROTOCOL + 1, 255])
def test_version_mismatch_is_reported_regardless_of_kind_and_body(kind: int, version: int) -> None:
    with pytest.raises(VersionMismatch) as caught:
        frames.decode([b"FZ" + bytes((version, kind)) + b"some future layout"])
    assert (caught.value.ours, caught.value.theirs) == (PROTOCOL, version)


@pytest.mark.parametrize(
    ("parts", "error_text"),
    [
        ([], "0 frames"),
        ([b"x"] * 3, "3 frames"),
        ([b""], "does not start with"),
        ([b"FZ" + bytes([PROTOCOL])], "does not start with"),
        ([b"GET / HTTP/1.1"], "does not start with"),
        ([b"FZ" + bytes((PROTOCOL, 31)) + b"{}"], "message has unknown kind 31"),
        ([frames.encode(CONTROLS[3]), b""], "Ping has 2 frames"),
        ([HEADER], "declares 32 bytes and the payload has 0"),
        ([HEADER + PAYLOAD + b"x"], "declares 32 bytes and the payload has 33"),
        ([HEADER + bytes(limits.SINGLE_FRAME_BYTES + 1)], "single-frame chunk has 1113 bytes"),
        ([HEADER[:-1], PAYLOAD], "chunk header has 87 bytes"),
        ([HEADER + b"x", PAYLOAD], "chunk header has 89 bytes"),
        ([HEADER, PAYLOAD[:-1]], "declares 32 bytes and the payload has 31"),
        ([HEADER, PAYLOAD + b"x"], "declares 32 bytes and the payload has 33"),
        ([header_with("role", 4), PAYLOAD], "role 4"),
        ([header_with("width", 4), PAYLOAD], "declares 32 bytes and the payload has 32"),
        ([header_with("width", 3), PAYLOAD[:-1]], "element size 3"),
        ([header_with("width", 4), PAYLOAD[:-1]], "plane lengths are"),
        ([header_with("seq", 1 << 63), PAYLOAD], "63 bits"),
        ([header_with("done", (1 << 64) - 1), PAYLOAD], "63 bits"),
        ([frames.encode(CONTROLS[3])[:-1]], "Ping is malformed"),
        ([b"FZ" + bytes((PROTOCOL, 4)) + b'{"nonce":-1,"sent":0}'], "Ping is malformed at nonce"),
        ([b"FZ" + bytes((PROTOCOL, 4)) + b'{"nonce":1,"sent":NaN}'], "Ping is malformed at sent"),
        ([b"FZ" + bytes((PROTOCOL, 4)) + b'{"nonce":1,"sent":1e999}'], "Ping is malformed at sent"),
        ([b"FZ" + bytes((PROTOCOL, 4)) + b'{"nonce":"1","sent":0}'], "Ping is malformed at nonce"),
        ([b"FZ" + bytes((PROTOCOL, 4)) + b'{"nonce":1,"sent":0,"more":1}'], "Ping is malformed at more"),
        ([b"FZ" + bytes((PROTOCOL, 4)) + b"[" * 100_000], "Ping is malformed"),
        ([b"FZ" + bytes((PROTOCOL, 4)) + b'{"nonce":' + b"9" * 100_000 + b',"sent":0}'], "Ping is malformed"),
        ([b"FZ" + bytes((PROTOCOL, 6)) + b'{"reason":"\xff"}'], "Bye is malformed"),
    ],
)
def test_invalid_frames_are_rejected_with_a_specific_error(parts: list[bytes], error_text: str) -> None:
    with pytest.raises(WireError) as caught:
        frames.decode(parts)
    assert error_text in str(caught.value)
    assert not isinstance(caught.value, VersionMismatch)
    assert len(str(caught.value)) <= 320


def test_many_invalid_fields_are_counted_instead_of_listed() -> None:
    body = "{" + ",".join(f'"x{i}":0' for i in range(10_000)) + "}"
    with pytest.raises(WireError, match=r"Ping has \d+ invalid fields"):
        frames.decode([b"FZ" + bytes((PROTOCOL, 4)) + body.encode()])


def longest_message(cls: type[Control]) -> Control:
    """Build the message of type ``cls`` with the longest JSON encoding that its model allows."""
    text = "\0" * limits.TEXT_CHARS
    name = "\0" * limits.NAME_CHARS
    number = -1.2345678901234567e-300
    endpoints = ["\0" * limits.ENDPOINT_CHARS] * limits.ENDPOINTS
    identity = dict(IDENTITY, endpoints=endpoints, local_endpoint=endpoints[0])
    identity |= dict.fromkeys(("instance", "name", "key", "netns", "python", "version"), name)
    identity |= dict.fromkeys(("uplink", "downlink"), 1.2345678901234567e-300)
    u63 = (1 << 63) - 1
    rank = limits.RANKS - 1
    u32 = (1 << 32) - 1
    values = {
        "arrived": True,
        "after": number,
        "curves": False,
        "job": '"' * 64,
        "id": u32,
        "news": b"x" * limits.MACHINE_UPDATE_BYTES,
        "who": Identity(**identity),
        "link_key": "f" * 80,
        "code": name,
        "text": text,
        "reason": text,
        "terms": GroupTerms(size=rank, options=GroupOptions(), planning=name, members=DIGEST),
        "gid": GID,
        "seq": u63,
        "nonce": u63,
        "upto": u63,
        "cost": u63,
        "last_seq": u63,
        "rank": rank,
        "part": rank,
        "sent": number,
        "settled": False,
        "ask": False,
        "results": False,
        "clean": False,
        "hash": DIGEST,
        "chunk": (1, rank, u32),
        "blocks": [u32] * limits.CHUNK_BLOCKS,
        "has_cache": False,
        "peer": IDENTITY.peer,
        "ranks": [rank] * limits.GROUP_RANKS,
        "parts": [rank] * limits.GROUP_RANKS,
        "digests": [DIGEST] * limits.LISTED_HASHES,
        "hashes": [(rank, DIGEST)] * limits.LISTED_HASHES,
        "items": [(1, rank, u32)] * limits.WANT_ITEMS,
        "rates": [1e13 / 3] * limits.BANDWIDTH_ROWS,
        "rate": 1e13 / 3,
        "version": u32,
        "first": u63,
        "descriptor": '"' * limits.DESCRIPTOR_BYTES,
        "src": rank,
        "dst": rank,
        "n": u63,
        "tag": "f" * 16 if cls.__name__ in ("OpDescriptor", "Want", "Have", "ContributionHash") else u32,
        **dict.fromkeys(("neighbors", "sites"), [rank] * limits.BANDWIDTH_ROWS),
        "echo": False,
        "size": u63,
        "dtype": name,
        "known": u63,
        "answers": u63,
        "numbers": [u63] * limits.MESSAGE_ITEMS,
        "chunks": [u32] * limits.WANT_ITEMS,
        "mail": [(rank, u63)] * limits.GROUP_RANKS,
        "report": OpDigests(
            descriptor=DIGEST,
            contributed=[(rank, DIGEST)] * limits.RECEIPT_ROWS,
            all_parts=DIGEST,
            result=DIGEST,
            deviating_ranks=[(rank, DIGEST)] * limits.RECEIPT_ROWS,
        ),
        "digest": DIGEST,
        "more": False,
        "clock": number,
        "total": limits.FILLER_BYTES,
        "back": False,
        "filler": "f" * limits.FILLER_CHARS,
        "way": name,
        "number": u63,
        "service": name,
        "instance": name,
        "body": b"x" * limits.CALL_BYTES,
        "timeout_s": 1.2345678901234567e-300,
        "endpoint": endpoints[0],
        "loss": Loss(rank=rank, peer=IDENTITY.peer, reason=text),
    }
    if issubclass(cls, GossipControl):
        values |= longest_membership_fields(cls)
    if cls is HostRecords:
        host = "\0" * limits.HOST_NAME_CHARS
        record = HostRecord(
            key="<" * 40,
            name=host,
            name_version=u63,
            revocations=u63,
            removals=u63,
            other_names=[host] * limits.HOST_NAMES,
            endpoints=endpoints[: limits.HOST_ENDPOINTS],
        )
        return HostRecords(rows=[record] * limits.HOST_ROWS)
    if cls.__name__ == "Want":
        values |= {"digests": [(rank, DIGEST)] * limits.WANT_ITEMS, "hashes": [rank] * limits.WANT_ITEMS}
    if cls is Introduction:
        values |= {"port": 65535, "others": [(IDENTITY.peer, endpoints[0])] * limits.ENROLLMENT_ADDRESSES}
    values |= longest_job_fields(cls, text, values["who"])
    if 92 <= cls.KIND <= 97:
        values |= longest_store_fields()
    return cls(**{field: values[field] for field in cls.model_fields})


def longest_store_fields():
    u63 = (1 << 63) - 1
    u32 = (1 << 32) - 1
    holding = Holding(digest=DIGEST, kind="directory", size=u63, label="\0" * limits.LABEL_CHARS)
    return {
        "content": DIGEST,
        "digests": [DIGEST] * limits.REQUESTED_CHUNKS,
        "availability": Availability.PARTIAL,
        "receivers": [IDENTITY.peer] * limits.OTHER_RECEIVERS,
        "holdings": [holding] * limits.HOLDINGS,
        **dict.fromkeys(("have", "requested"), [u32] * limits.CHUNK_NUMBERS),
        **dict.fromkeys(("session", "version"), u63),
        **dict.fromkeys(("cursor", "start"), u32),
        **dict.fromkeys(("fetching", "urgent", "repeated"), False),
    }


def longest_membership_fields(cls: type[Control]) -> dict[str, object]:
    """Return the longest values of the fields that are specific to membership messages."""
    u63 = (1 << 63) - 1
    u32 = (1 << 32) - 1
    tiny = 1.2345678901234567e-300
    row = (IDENTITY.peer, u63, 3, IDENTITY.peer, "x" * limits.MEMBER_REASON_CHARS)
    piggybacked = cls in (Probe, Alive)
    return {
        "digests": [u63] * len(TableId),
        "spot": (tiny, tiny, tiny, tiny),
        "others": [(IDENTITY.peer, tiny, (tiny, tiny, tiny, tiny))] * 4,
        "rows": [row] * (limits.PIGGYBACKED_UPDATES if piggybacked else limits.MEMBER_ROWS),
        "table": TableId.JOBS,
        "buckets": [u63] * limits.SYNC_BUCKETS,
        "start": limits.SYNC_BUCKETS,
        "stop": limits.SYNC_BUCKETS,
        "peers": [IDENTITY.peer] * limits.REQUESTED_IDENTITIES,
        "target": IDENTITY.peer,
        "incarnation": u63,
        "alive": False,
        "living": u32,
        "doubt": limits.WORST_HEALTH_SCORE,
        "agreed": False,
    }


def longest_job_fields(cls: type[Control], text: str, identity: object) -> dict[str, object]:
    """Return the longest values of the fields of job messages, or nothing if ``cls`` is not one.

    Some of these fields share a name with a different field of other messages.
    """
    u63 = (1 << 63) - 1
    u32 = (1 << 32) - 1
    job = '"' * 64
    seconds = 123456789.12345678
    participant = Participant(
        id=u32,
        pid=u32,
        num_ranks=limits.GROUP_RANKS,
        node_rank=limits.GROUP_RANKS - 1,
        min_size=limits.GROUP_RANKS,
        max_size=limits.GROUP_RANKS,
        state=ParticipantState.WAITING,
        round=GID,
        waited_s=seconds,
        text="\0" * limits.PARTICIPANT_CHARS,
    )
    key = "\0" * limits.KEY_CHARS
    value = b"x" * limits.VALUE_BYTES
    call = KeyValueCall(
        op=KeyValueOp.COMPARE_SET,
        key=key,
        value=value,
        expected=value,
        amount=-(1 << 63),
        wait_s=seconds,
    )
    outcome = KeyValueOutcome(
        code="\0" * limits.NAME_CHARS,
        text=text,
        value=value,
        number=-(1 << 63),
        keys=[key] * limits.KEY_VALUE_PAGE,
    )
    common: dict[str, object] = {"job": job, "round": GID, "call": call, "outcome": outcome, "n": u63}
    common |= {"who": identity, "once": u63, "version": u63, "yes": False, "commit": False}
    common |= {"peers": [IDENTITY.peer] * limits.ROUND_PEERS}
    entries = [(limits.ROUND_PEERS, u32, limits.GROUP_RANKS)] * limits.GROUP_RANKS
    common["participants"] = entries if cls is RoundPropose else [participant] * limits.PARTICIPANTS
    common |= {"lifetime_s": 299.99999999999994, "denies": [IDENTITY.peer] * limits.JOB_DENIALS}
    name = common["instance"] = "\0" * limits.NAME_CHARS
    common["beat"] = Heartbeat(
        id=IDENTITY.peer,
        pid=u32,
        envelope=heartbeats.Envelope(serial=u63),
        experiment=heartbeats.Experiment(setup=name),
        status=heartbeats.Status(
            text=name, view=GID, attempt=u63, since=u63, held=[(u63, u63)] * limits.TEAM_SPANS
        ),
        progress=heartbeats.Progress(u63, u63, GID, GID, limits.GROUP_RANKS, limits.GROUP_RANKS, u63),
        performance=heartbeats.Performance(u32, seconds, seconds),
        download=heartbeats.Download(GID, [IDENTITY.peer] * limits.TEAM_DONORS),
        connections=heartbeats.Connections(lost=[(IDENTITY.peer, u63)] * limits.TEAM_LOSSES),
    )
    return common if 48 <= cls.KIND <= 55 else {}


@pytest.mark.parametrize("cls", frames.CONTROL, ids=lambda cls: cls.__name__)
def test_longest_valid_message_fits_the_frame_limit(cls: type[Control]) -> None:
    message = longest_message(cls)
    frame = frames.encode(message)  # type: ignore[arg-type]
    assert len(frame) <= limits.CONTROL_BYTES
    assert frames.decode([frame]) == message


def test_oversized_control_message_is_rejected_before_parsing() -> None:
    frame = b"FZ" + bytes((PROTOCOL, 6)) + b" " * limits.CONTROL_BYTES
    with pytest.raises(WireError, match="limit is 262144"):
        frames.decode([frame])


@pytest.mark.parametrize("size", [limits.CHUNK_BYTES, limits.CHUNK_BYTES + 1, (1 << 32) - 1])
def test_declared_chunk_size_causes_no_allocation(size: int) -> None:
    head = header_with("size", size)
    tracemalloc.start()
    try:
        with pytest.raises(WireError, match=f"header declares {size} bytes"):
            frames.decode([head, PAYLOAD])
        assert tracemalloc.get_traced_memory()[1] < 64 << 10
    finally:
        tracemalloc.stop()


def test_well_formed_chunk_over_the_size_limit_is_rejected() -> None:
    size = limits.CHUNK_BYTES + 1
    with pytest.raises(WireError, match="the limit is 4194304"):
        frames.decode([header_with("size", size), bytes(size)])
    assert frames.decode([header_with("size", size - 1), bytes(size - 1)])


def test_encoding_an_invalid_header_fails_an_assertion() -> None:
    with pytest.raises(AssertionError, match="fixed lengths"):
        frames.encode_chunk(CHUNK._replace(digest=b"short"))
    with pytest.raises(AssertionError, match="chunk of"):
        frames.encode_chunk(CHUNK._replace(size=limits.CHUNK_BYTES + 1))


RELAY = frames.RelayHeader(True, frames.RelayAction.DATA, False, "0123456789abcdef", (1 << 64) - 1, 5, 7)


def test_relay_header_round_trip() -> None:
    head = frames.encode_relay_header(RELAY)
    assert frames.decode_relay_header(head, limits.RELAY_PAYLOAD_BYTES) == RELAY
    with pytest.raises(WireError, match="too large"):
        frames.decode_relay_header(head, limits.RELAY_PAYLOAD_BYTES + 1)
    with pytest.raises(VersionMismatch):
        frames.decode_relay_header(head[:2] + bytes([head[2] - 1]) + head[3:], 0)
    for invalid in (head + b"x", *(head[:end] for end in range(len(head)))):
        with pytest.raises(WireError):
            frames.decode_relay_header(invalid, 0)


@pytest.mark.parametrize(
    "change",
    [{"forwarded": 2}, {"action": 3}, {"peer": "0123456789abcdef\n"}, {"peer": "x" * 16}, {"acked": -1}],
)
def test_relay_header_with_an_invalid_field_is_rejected(change: dict[str, object]) -> None:
    with pytest.raises(WireError, match="malformed"):
        frames.decode_relay_header(frames.encode_relay_header(replace(RELAY, **change)), 0)
