"""Encoding of the datagrams that a rank and its peer exchange over the local socket.

The first byte of a datagram is its kind; ``DATAGRAMS`` lists all kinds. Frequent datagrams are *packed*: they
are little-endian structs, some followed by a payload. The others are JSON: a byte that indicates whether more
fragments follow, then a fragment of one JSON object. A sender writes all fragments of a JSON message while
holding one lock, but packed datagrams may be interleaved with them.

Tensor data is either *inline*, which means inside the datagram, or in an *extent*: a byte range at offset
``off`` of the arena's file (*segment*) number ``seg``. ``handle`` is a group's number on this connection,
``seq`` is an operation's number in its group, and ``req`` matches a reply to its request.
The ``encode_*`` functions trust their callers. The decoders validate their input and raise ``WireError``.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from itertools import starmap
from typing import Any, ParamSpec, TypeAlias, TypeVar, cast, get_type_hints

from pydantic import BaseModel
from pydantic_core import PydanticSerializationError

from frogzmq.errors import WireError
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.frames import parse_json
from frogzmq.fabric.wire.limits import DESCRIPTOR_BYTES, INLINE_BYTES, RESULT_EXTENTS, TENSOR_BYTES
from frogzmq.fabric.wire.messages import (
    calls,
    collectives,
    connections,
    groups,
    heartbeats,
    jobs,
    key_value,
    monitoring,
    pairing,
    point_to_point,
    session,
    stopping,
    store,
)
from frogzmq.fabric.wire.messages.base import (
    FINAL,
    INLINE,
    MAPPED,
    NODATA,
    REUSE,
    Buffer,
    PackedField,
    RankJson,
)
from frogzmq.fabric.wire.messages.collectives import Post, Result
from frogzmq.fabric.wire.messages.groups import LocalJoin
from frogzmq.fabric.wire.messages.point_to_point import (
    ANY_SOURCE,
    MessageArrived,
    MessageBytes,
    ReceiveMessage,
    SendMessage,
)
from frogzmq.fabric.wire.messages.session import PeerStopping
from frogzmq.fabric.wire.messages.store import FetchedFragment, OfferedFragment

DATAGRAMS: dict[int, type] = {
    1: session.LocalHello,
    2: groups.LocalJoin,
    3: session.Lease,
    4: collectives.Post,
    5: collectives.Ready,
    6: collectives.Consumed,
    7: groups.Leave,
    8: collectives.Explain,
    9: session.LocalBye,
    10: monitoring.Peek,
    11: session.Stop,
    12: session.ReleaseLease,
    13: collectives.ConsumedWithDigest,
    14: collectives.IntranodeDone,
    15: monitoring.ProgressReport,
    16: groups.GroupQuery,
    17: session.ProcessQuery,
    18: jobs.RoundQuery,
    19: session.StopIfIdle,
    20: point_to_point.SendMessage,
    21: point_to_point.MessageBytes,
    22: point_to_point.ReceiveMessage,
    23: point_to_point.MessageConsumed,
    24: point_to_point.InlineMessagesRead,
    30: connections.PathCheckRequest,
    40: jobs.JobJoin,
    41: jobs.JobLeave,
    42: jobs.JobStatusRequest,
    43: key_value.KeyValueRequest,
    44: jobs.JobClose,
    45: heartbeats.SendHeartbeat,
    50: heartbeats.LoadingSamples,
    46: stopping.TeamStopRequest,
    47: session.KeepRunning,
    48: monitoring.WriteEvent,
    49: stopping.WorkerStopRequest,
    51: calls.Serve,
    52: calls.StartCall,
    53: calls.FinishCall,
    54: store.RefreshStore,
    55: store.CatalogRequest,
    56: store.FetchContent,
    57: store.FetchChunks,
    58: store.ChunkConsumed,
    59: store.OfferChunks,
    60: store.OfferedFragment,
    61: pairing.Enroll,
    62: pairing.AdmitMachines,
    64: session.LocalWelcome,
    65: groups.LocalJoined,
    66: session.LeaseReply,
    67: collectives.Result,
    68: groups.Failed,
    69: collectives.Freed,
    70: collectives.ExplainReply,
    71: monitoring.PeekReply,
    72: session.Error,
    73: groups.LocalNote,
    74: collectives.LocalVerified,
    75: groups.GroupAnswer,
    76: session.ProcessAnswer,
    77: jobs.RoundAnswer,
    78: session.PeerStopping,
    79: session.StopAnswer,
    84: point_to_point.MessageArrived,
    85: point_to_point.MessageBytesRequest,
    86: point_to_point.MessageDone,
    87: point_to_point.MessageFailed,
    90: connections.PathCheckReply,
    110: jobs.JobFormed,
    111: jobs.JobNote,
    112: jobs.JobFailed,
    113: jobs.ParticipantGone,
    114: jobs.JobStatusReply,
    115: key_value.KeyValueReply,
    116: jobs.JobCloseNotice,
    117: heartbeats.HeartbeatReceived,
    118: stopping.TeamStopReply,
    119: stopping.TeamStopNotice,
    120: stopping.MemberLeftNotice,
    121: calls.IncomingCall,
    122: calls.CallResult,
    123: store.StoreRefreshed,
    124: store.CatalogPage,
    125: store.FetchedFragment,
    126: store.FetchProgress,
    127: store.FetchDone,
    128: store.OfferAccepted,
    129: store.OfferedChunkRequest,
    130: groups.LocalSites,
}
"""Datagram classes by kind byte. Ranks send kinds 1 to 63, and the peer sends 64 and above. Append-only."""
KINDS = {cls: kind for kind, cls in DATAGRAMS.items()}
FROM_RANK = frozenset(kind for kind in DATAGRAMS if kind < 64)
FROM_PEER = frozenset(DATAGRAMS) - FROM_RANK

Json: TypeAlias = RankJson | LocalJoin
Datagram: TypeAlias = Json | tuple[Any, ...]


def packed_fields(cls: type) -> dict[str, PackedField]:
    """Return the struct fields of a packed datagram by name, in order. Empty for a JSON datagram."""
    if not issubclass(cls, tuple):
        return {}
    hints = get_type_hints(cls, include_extras=True).items()
    return {name: hint.__metadata__[0] for name, hint in hints if hasattr(hint, "__metadata__")}


_CODES = {cls: "".join(field.code for field in packed_fields(cls).values()) for cls in KINDS}
_STRUCTS = {cls: struct.Struct("<B" + codes) for cls, codes in _CODES.items() if codes}
_POST_BYTES = _STRUCTS[Post].size
_RESULT_BYTES = _STRUCTS[Result].size
_extent = struct.Struct("<HQQ")

# ------------------------------------------------------------------------------ encode
P = ParamSpec("P")
T = TypeVar("T")


def _encoder(cls: Callable[P, object]) -> Callable[P, bytes]:
    """Build the function that encodes a packed datagram from its field values."""
    kind = cast(type, cls)
    fields = packed_fields(cast(type, cls))
    pack = partial(_STRUCTS[kind].pack, KINDS[kind])
    count = len(fields)

    def encode(*values: Any) -> bytes:
        numbers = [value.encode() if isinstance(value, str) else value for value in values[:count]]
        return b"".join((pack(*numbers), *values[count:]))

    is_numeric = "payload" not in kind.__annotations__ and "dtype" not in fields
    return cast("Callable[P, bytes]", pack if is_numeric else encode)


encode_lease = _encoder(session.Lease)
encode_lease_reply = _encoder(session.LeaseReply)
encode_release_lease = _encoder(session.ReleaseLease)
encode_ready = _encoder(collectives.Ready)
encode_freed = _encoder(collectives.Freed)
encode_consumed = _encoder(collectives.Consumed)
encode_consumed_with_digest = _encoder(collectives.ConsumedWithDigest)
encode_intranode_done = _encoder(collectives.IntranodeDone)
encode_verified = _encoder(collectives.LocalVerified)
encode_explain = _encoder(collectives.Explain)
encode_send_message = _encoder(point_to_point.SendMessage)
encode_message_bytes = _encoder(point_to_point.MessageBytes)
encode_message_arrived = _encoder(point_to_point.MessageArrived)
encode_message_bytes_request = _encoder(point_to_point.MessageBytesRequest)
encode_message_done = _encoder(point_to_point.MessageDone)
encode_receive_message = _encoder(point_to_point.ReceiveMessage)
encode_message_consumed = _encoder(point_to_point.MessageConsumed)
encode_inline_messages_read = _encoder(point_to_point.InlineMessagesRead)
encode_fetched_fragment = _encoder(store.FetchedFragment)
encode_chunk_consumed = _encoder(store.ChunkConsumed)
encode_offered_chunk_request = _encoder(store.OfferedChunkRequest)
encode_offered_fragment = _encoder(store.OfferedFragment)
_pack_post = _STRUCTS[Post].pack
_pack_result = _STRUCTS[Result].pack


def encode_post(
    handle: int,
    seq: int,
    flags: int,
    seg: int,
    off: int,
    nbytes: int,
    ready: int,
    descriptor: bytes,
    payload: Buffer = b"",
) -> bytes:
    head = _pack_post(4, handle, seq, flags, seg, off, nbytes, ready, len(descriptor))  # 4 is KINDS[Post]
    return b"".join((head, descriptor, payload))


def encode_result(
    handle: int, seq: int, flags: int, seg: int, off: int, ready: int, total: int, payload: Buffer = b""
) -> bytes:
    head = _pack_result(67, handle, seq, flags, seg, off, ready, total)  # 67 is KINDS[Result]
    return b"".join((head, payload)) if payload else head


def split_chunk(data: memoryview) -> list[tuple[int, memoryview]]:
    """Return the ``(offset, bytes)`` of a store chunk's fragments. An empty chunk has one."""
    step = limits.CHUNK_FRAGMENT_BYTES
    return [(start, data[start : start + step]) for start in range(0, max(len(data), 1), step)]


def encode_extents(extents: Sequence[tuple[int, int, int]]) -> bytes:
    """Encode the ``(segment, offset, size)`` extents of a ``MAPPED`` result."""
    return b"".join(starmap(_extent.pack, extents))


def encode_json(message: Json) -> list[bytes]:
    """Encode a JSON message as datagrams. Raises ``WireError`` if it is too long or not valid UTF-8."""
    name = type(message).__name__
    step = limits.JSON_FRAGMENT_BYTES
    try:
        body: bytes = message.__pydantic_serializer__.to_json(message)
    except PydanticSerializationError as error:
        raise WireError(f"{name} cannot be serialized as JSON: {error}") from None
    if len(body) > limits.JSON_BYTES:
        raise WireError(f"{name} has {len(body)} bytes; the limit is {limits.JSON_BYTES}.")
    kind = KINDS[type(message)]
    last_start = max(0, len(body) - 1) // step * step
    return [
        bytes((kind, start < last_start)) + body[start : start + step]
        for start in range(0, last_start + 1, step)
    ]


# ------------------------------------------------------------------------------ decode
_RANGE_RULES = (
    "Operation numbers must be 1 to 2**63 - 1, message numbers 1 to 2**40 - 1, sizes at most "
    f"{TENSOR_BYTES} and offsets below 2**63. The ready bytes must not exceed the size."
)
_EXTENT_RULES = (
    f"Expected at most {RESULT_EXTENTS} entries of "
    f"{_extent.size} bytes each, whose sizes add up to the result's size."
)
_new = tuple.__new__  #: Twice as fast as a named tuple's constructor, which takes as long as the decoding.


def _decoder(cls: type[T]) -> Callable[[Buffer], T]:
    """Build the function that unpacks a datagram and checks its ranges. The caller handles any payload."""
    fields = list(packed_fields(cls).values())
    body = struct.Struct("<x" + _CODES[cls])
    unpack = body.unpack_from if "payload" in cls._fields else body.unpack  # type: ignore[attr-defined]
    bounds = [(index, field.minimum, field.maximum) for index, field in enumerate(fields) if field.maximum]

    def decode_packed(datagram: Buffer) -> T:
        values = unpack(datagram)
        for index, minimum, maximum in bounds:
            if not minimum <= values[index] <= maximum:
                details = [
                    field.error_format.format(value) for field, value in zip(fields, values, strict=True)
                ]
                raise WireError(f"{cls.__name__}{''.join(details)} is out of range. {_RANGE_RULES}")
        return _new(cls, values)  # type: ignore[type-var]

    return decode_packed


_post_body = struct.Struct("<x" + _CODES[Post]).unpack_from
_result_body = struct.Struct("<x" + _CODES[Result]).unpack_from


def _inline_error(name: str, ready: int, total: int, carried: int) -> WireError:
    declared = f"An inline {name} declares {ready} of {total} bytes ready and carries {carried}."
    return WireError(f"{declared} All three must be equal and at most {INLINE_BYTES}.")


def _decode_post(datagram: Buffer) -> Post:
    handle, seq, flags, seg, off, nbytes, ready, length = _post_body(datagram)
    end = _POST_BYTES + length
    trailing_bytes = len(datagram) - end
    if length > DESCRIPTOR_BYTES or trailing_bytes < 0:
        raise WireError(f"Post has an invalid descriptor length of {length} in {len(datagram)} bytes.")
    if not 0 < seq < 1 << 63 or not ready <= nbytes <= TENSOR_BYTES or off >= 1 << 63:
        raise WireError(
            f"Post of operation {seq} with {ready} of {nbytes} bytes ready at offset {off} is out of range. "
            f"{_RANGE_RULES}"
        )
    descriptor = bytes(datagram[_POST_BYTES:end])
    if flags == INLINE:
        if not trailing_bytes == nbytes == ready <= INLINE_BYTES:
            raise _inline_error("Post", ready, nbytes, trailing_bytes)
        payload = memoryview(datagram)[end:]
        return _new(Post, (handle, seq, flags, seg, off, nbytes, ready, descriptor, payload))
    if trailing_bytes or flags & ~REUSE not in (0, NODATA):
        raise WireError(
            f"Post is invalid: it has flags {flags} and {trailing_bytes} bytes after its descriptor."
        )
    return _new(Post, (handle, seq, flags, seg, off, nbytes, ready, descriptor, b""))


def _decode_result(datagram: Buffer) -> Result:
    fields = _result_body(datagram)
    _, seq, flags, _, off, ready, total = fields
    trailing_bytes = len(datagram) - _RESULT_BYTES
    if not 0 < seq < 1 << 63 or not ready <= total <= TENSOR_BYTES or off >= 1 << 63:
        raise WireError(
            f"Result of operation {seq} with {ready} of {total} bytes ready at offset {off} is out of range. "
            f"{_RANGE_RULES}"
        )
    if flags == INLINE | FINAL:
        if not trailing_bytes == total == ready <= INLINE_BYTES:
            raise _inline_error("Result", ready, total, trailing_bytes)
        return _new(Result, (*fields, memoryview(datagram)[_RESULT_BYTES:]))
    if flags & ~FINAL == MAPPED:
        payload = memoryview(datagram)[_RESULT_BYTES:]
        _check_extents(seq, flags, ready, total, payload)
        return _new(Result, (*fields, payload))
    if trailing_bytes or flags not in (0, FINAL, NODATA | FINAL) or (flags == FINAL and ready != total):
        raise WireError(
            f"Result is invalid: it has flags {flags}, {ready} of {total} bytes ready "
            f"and {trailing_bytes} trailing bytes."
        )
    return _new(Result, (*fields, b""))


def _check_extents(seq: int, flags: int, ready: int, total: int, payload: memoryview) -> None:
    if len(payload) % _extent.size or len(payload) > RESULT_EXTENTS * _extent.size:
        raise WireError(
            f"Result of operation {seq} has an extent list of {len(payload)} bytes. {_EXTENT_RULES}"
        )
    extents = decode_extents(payload)
    if any(off >= 1 << 63 for _, off, _ in extents) or sum(size for _, _, size in extents) != total:
        raise WireError(
            f"Result of operation {seq} has invalid extents for its {total} bytes. {_EXTENT_RULES}"
        )
    if flags & FINAL and ready != total:
        raise WireError(f"The final Result of operation {seq} has only {ready} of {total} bytes ready.")


def decode_extents(payload: Buffer) -> list[tuple[int, int, int]]:
    """Return the ``(segment, offset, size)`` extents of a ``MAPPED`` result, in order."""
    return list(_extent.iter_unpack(payload))


_send_head = _decoder(SendMessage)
_bytes_head = _decoder(MessageBytes)
_receive_head = _decoder(ReceiveMessage)
_arrived_head = _decoder(MessageArrived)


def _decode_send_message(datagram: Buffer) -> SendMessage:
    head = _send_head(datagram)
    if head.flags not in (0, INLINE) or head.dst == ANY_SOURCE:
        raise WireError(f"SendMessage is invalid: it has flags {head.flags} and destination {head.dst}.")
    return _new(
        SendMessage, (*head[:-1], _decode_dtype(head.dtype), _inline_payload(head, datagram, head.size))
    )


def _decode_message_bytes(datagram: Buffer) -> MessageBytes:
    head = _bytes_head(datagram)
    if head.flags not in (0, INLINE):
        raise WireError(f"MessageBytes has invalid flags {head.flags}.")
    return _new(MessageBytes, (*head, _inline_payload(head, datagram, head.ready)))


def _decode_receive_message(datagram: Buffer) -> ReceiveMessage:
    head = _receive_head(datagram)
    return _new(ReceiveMessage, (*head[:-1], _decode_dtype(head.dtype)))


def _decode_message_arrived(datagram: Buffer) -> MessageArrived:
    head = _arrived_head(datagram)
    flags = head.flags
    ready = head.ready
    total = head.total
    if flags not in (0, FINAL, FINAL | INLINE) or ready > total or (flags and ready != total):
        raise WireError(f"MessageArrived is invalid: flags {flags} with {ready} of {total} bytes ready.")
    return _new(MessageArrived, (*head, _inline_payload(head, datagram, total)))


_fetched_head = _decoder(FetchedFragment)
_offered_head = _decoder(OfferedFragment)


def _decode_fetched_fragment(datagram: Buffer) -> FetchedFragment:
    head = _fetched_head(datagram)
    return _new(FetchedFragment, (*head, _fragment_payload(head, datagram)))


def _decode_offered_fragment(datagram: Buffer) -> OfferedFragment:
    head = _offered_head(datagram)
    return _new(OfferedFragment, (*head[:-1], _decode_dtype(head.dtype), _fragment_payload(head, datagram)))


def _fragment_payload(head: FetchedFragment | OfferedFragment, datagram: Buffer) -> Buffer:
    payload = memoryview(datagram)[_STRUCTS[type(head)].size :]
    if len(payload) != min(head.size - head.offset, limits.CHUNK_FRAGMENT_BYTES):
        raise WireError(
            f"{type(head).__name__} has {len(payload)} bytes at offset {head.offset} of {head.size}. "
            f"Every fragment but the last must have {limits.CHUNK_FRAGMENT_BYTES} bytes."
        )
    return payload


class ChunkAssembler:
    """Reassembles the store chunks that arrive on one connection."""

    def __init__(self) -> None:
        self._chunk: tuple[bytes, int] | None = None  #: digest and size of the partly received chunk
        self._parts: list[Buffer] = []

    def feed(self, fragment: FetchedFragment | OfferedFragment) -> bytes | None:
        """Return the chunk that ``fragment`` completes, if any. Raises ``WireError`` if out of order."""
        chunk = (fragment.digest, fragment.size)
        expected_offset = len(self._parts) * limits.CHUNK_FRAGMENT_BYTES
        if fragment.offset != expected_offset or self._chunk not in (None, chunk):
            raise WireError(f"A fragment of chunk {fragment.digest.hex()[:12]} is out of order.")
        self._chunk = chunk
        self._parts.append(fragment.payload)
        if fragment.offset + len(fragment.payload) < fragment.size:
            return None
        parts, self._parts, self._chunk = self._parts, [], None
        return b"".join(parts)


def _decode_dtype(raw: str | bytes) -> str:
    assert isinstance(raw, bytes)
    try:
        return raw.rstrip(b"\0").decode("ascii")
    except UnicodeDecodeError:
        raise WireError(f"The message's dtype name {raw!r} is not ASCII.") from None


def _inline_payload(head: SendMessage | MessageBytes | MessageArrived, datagram: Buffer, size: int) -> Buffer:
    """Return a view of the ``size`` inline bytes after the struct, or ``b""`` if the data is not inline."""
    start = _STRUCTS[type(head)].size
    name = type(head).__name__
    trailing_bytes = len(datagram) - start
    if head.flags & INLINE:
        if not trailing_bytes == size <= INLINE_BYTES:
            raise WireError(
                f"An inline {name} declares {size} bytes and carries {trailing_bytes}. "
                f"Both must be equal and at most {INLINE_BYTES}."
            )
        return memoryview(datagram)[start:]
    if trailing_bytes:
        raise WireError(f"{name} is not inline (flags {head.flags}) but has {trailing_bytes} trailing bytes.")
    return b""


_DECODERS: dict[int, Callable[[Buffer], tuple[Any, ...]]] = {
    **{KINDS[cls]: _decoder(cls) for cls in _STRUCTS},
    KINDS[FetchedFragment]: _decode_fetched_fragment,
    KINDS[OfferedFragment]: _decode_offered_fragment,
    KINDS[Post]: _decode_post,
    KINDS[Result]: _decode_result,
    KINDS[SendMessage]: _decode_send_message,
    KINDS[MessageBytes]: _decode_message_bytes,
    KINDS[ReceiveMessage]: _decode_receive_message,
    KINDS[MessageArrived]: _decode_message_arrived,
}


def decode(datagram: Buffer) -> Datagram:
    """Decode one complete datagram. Payloads are views of the datagram, not copies.

    Raises:
        VersionMismatch: A ``LocalHello`` or ``LocalWelcome`` has a different protocol version.
        WireError: The datagram is not exactly one valid message. This includes a fragment of a longer JSON
            message; use ``Assembler`` for those.
    """
    if not 1 <= len(datagram) <= limits.DATAGRAM_BYTES:
        raise WireError(f"The datagram has {len(datagram)} bytes; expected 1 to {limits.DATAGRAM_BYTES}.")
    kind = datagram[0]
    decode_packed = _DECODERS.get(kind)
    if decode_packed is not None:
        try:
            return decode_packed(datagram)
        except struct.error:
            size = _STRUCTS[DATAGRAMS[kind]].size
            raise WireError(
                f"A datagram of kind {kind} has {len(datagram)} bytes, but its struct has {size}."
            ) from None
    body, more = _split_fragment(datagram)
    if more:
        raise WireError(f"The datagram of kind {kind} is a fragment of a longer message.")
    return _parse(kind, body)


def stop_reason(datagrams: Iterable[bytes]) -> str:
    """Return the reason from the ``PeerStopping`` among a peer's last datagrams; empty if there is none."""
    for datagram in datagrams:
        if datagram[0] == KINDS[PeerStopping]:
            with suppress(WireError):
                return cast(PeerStopping, decode(datagram)).reason
    return ""


class Assembler:
    """Decodes the datagrams of one connection in order and reassembles fragmented JSON messages.

    ``accept`` is the set of kinds that the other end may send. An invalid or unexpected JSON datagram raises
    ``WireError`` and discards the buffered fragments.
    """

    def __init__(self, accept: frozenset[int] = FROM_RANK | FROM_PEER) -> None:
        self._accept = accept
        self._packed_decoders = {kind: unpack for kind, unpack in _DECODERS.items() if kind in accept}
        self._kind = 0  #: kind of the partly received JSON message; 0 if there is none
        self._body = bytearray()

    def feed(self, datagram: Buffer) -> Datagram | None:
        """Return the message that this datagram completes, or None if more fragments are needed."""
        kind = datagram[0] if datagram else 0
        decode_packed = self._packed_decoders.get(kind)
        if decode_packed is not None:
            try:
                if len(datagram) <= limits.DATAGRAM_BYTES:
                    return decode_packed(datagram)  # the hot path, which skips decode()
            except struct.error:
                pass
            return decode(datagram)  # raises the appropriate error
        if kind not in self._accept:
            self._reset()
            raise WireError(f"A datagram of {len(datagram)} bytes has unexpected kind {kind}.")
        try:
            return self._add_fragment(kind, datagram)
        except WireError:
            self._reset()
            raise

    def _add_fragment(self, kind: int, datagram: Buffer) -> Json | None:
        body, more = _split_fragment(datagram)
        if self._kind not in (0, kind):
            raise WireError(f"A JSON message of kind {kind} interrupted a message of kind {self._kind}.")
        if len(self._body) + len(body) > limits.JSON_BYTES:
            raise WireError(f"A JSON message of kind {kind} is longer than {limits.JSON_BYTES} bytes.")
        if not more and not self._kind:
            return _parse(kind, body)
        self._kind = kind
        self._body += body
        if more:
            return None
        complete_body = bytes(self._body)
        self._reset()
        return _parse(kind, complete_body)

    def _reset(self) -> None:
        self._kind = 0
        self._body = bytearray()


def _split_fragment(datagram: Buffer) -> tuple[bytes, bool]:
    """Return ``(JSON fragment, whether more fragments follow)`` for a JSON datagram."""
    kind = datagram[0]
    size = len(datagram) - 2
    if kind not in DATAGRAMS:
        raise WireError(f"The datagram has unknown kind {kind}.")
    if size < 0 or size > limits.JSON_FRAGMENT_BYTES or datagram[1] > 1:
        raise WireError(f"A JSON datagram of kind {kind} is malformed ({len(datagram)} bytes).")
    return bytes(datagram[2:]), datagram[1] == 1


def _parse(kind: int, body: bytes) -> Json:
    return cast(Json, parse_json(cast("type[BaseModel]", DATAGRAMS[kind]), body))
