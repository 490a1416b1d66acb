"""Encoding of peer-to-peer messages and chunks as ZeroMQ frames.

A message's first frame ("frame 1") starts with a four-byte prefix whose format is the same in every protocol
version: ``FZ``, the version and the *kind*, a number that identifies the message type. A control message is
one frame, which holds the prefix and compact JSON. A chunk is two frames: a fixed little-endian header
(``CHUNK_LAYOUT``) and the payload, which may be compressed. A small chunk may combine both in one frame.

This module does not verify a chunk's digest. The consumer of the payload does that (see ``base.digests``).
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from enum import IntEnum
from functools import lru_cache
from typing import Annotated, NamedTuple, TypeAlias, TypeVar

import msgspec
from blake3 import blake3
from msgspec import Meta
from pydantic import BaseModel, ValidationError

from frogzmq.base.types import DTYPES, Digest, GroupId, Role
from frogzmq.errors import VersionMismatch, WireError
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.blocks import SPARSE_WIDTH, SparseChunk, decode_sparse
from frogzmq.fabric.wire.floats import decompress_floats
from frogzmq.fabric.wire.limits import MESSAGE_NUMBER
from frogzmq.fabric.wire.messages import (  # noqa: F401  importing a module adds its messages to CONTROL
    PROTOCOL,
    calls,
    collectives,
    connections,
    groups,
    heartbeats,
    jobs,
    key_value,
    membership,
    monitoring,
    pairing,
    point_to_point,
    store,
)
from frogzmq.fabric.wire.messages.base import CONTROL, Message, Offset

MAGIC = b"FZ"
CHUNK_KIND = 32
Buffer: TypeAlias = bytes | memoryview
ModelT = TypeVar("ModelT", bound=BaseModel)

CHUNK_LAYOUT: tuple[tuple[str, str], ...] = (
    ("magic", "2s"),
    ("version", "B"),
    ("kind", "B"),
    ("gid", "16s"),
    ("seq", "Q"),
    ("role", "B"),
    ("width", "B"),
    ("part", "H"),
    ("index", "I"),
    ("size", "I"),
    ("done", "Q"),
    ("descriptor", "8s"),
    ("digest", "32s"),
)
"""Field names and ``struct`` codes of a chunk's first frame.

``width`` is 0 if the payload is uncompressed. Otherwise it is the element size in bytes that was passed to
``compress_floats``, or ``SPARSE_WIDTH``.
"""
_CHUNK = struct.Struct("<" + "".join(code for _, code in CHUNK_LAYOUT))
CHUNK_HEADER_BYTES = _CHUNK.size
_WIDTH_AT = struct.calcsize("<2sBB16sQB")
CHUNK_ID_SLICE = slice(4, struct.calcsize("<2sBB16sQBBHI"))  #: The header bytes that identify a chunk.

_HEADS: dict[int, bytes] = {cls.KIND: MAGIC + bytes((PROTOCOL, cls.KIND)) for cls in CONTROL}
CHUNK_HEAD = MAGIC + bytes((PROTOCOL, CHUNK_KIND))  #: The prefix of every chunk's first frame.
_MODELS = {cls.KIND: cls for cls in CONTROL}
_ROLES = (Role.PART, Role.RESULT, Role.MESSAGE, Role.STORE)
_SEQ_END = 1 << 63
_new = tuple.__new__  #: Bypasses the named tuple constructor, which costs as much as the rest of the decoder.


class ChunkHeader(NamedTuple):
    """Identifies a chunk and holds the digest that its payload must match."""

    gid: GroupId  #: ID of the process group.
    seq: int
    """Operation number. For a point-to-point message: ``2**62 + 2**40 * receiving rank + message number``."""
    role: Role
    """What the chunk belongs to. 0: a contribution. 1: a result. 2: a point-to-point message. 3: the store
    (see ``RequestChunks``).
    """
    part: int
    """Index of the contribution; 0 for a result; the sending rank for a point-to-point message. The indices
    after those of the contributions stand for the prefixes that sites have reduced.
    """
    index: int  # type: ignore[assignment]  # shadows tuple.index, which is not used
    """Index of the chunk within its contribution, result or point-to-point message."""
    size: int  #: Size of the uncompressed payload in bytes.
    digest: Digest
    """BLAKE3 digest of the uncompressed payload. It may be all zeros if the chunk is encrypted for the bulk
    port and its receiver will not forward it. The AES-GCM tag then verifies the payload.
    """
    descriptor: bytes
    """The operation's tag, so that mismatched operations are detected at the first chunk: 8 bytes of a digest
    of its number, its descriptor, and the tag of the last operation with a root. For a point-to-point
    message: its tag (u32) and the first 4 bytes of the BLAKE3 digest of the dtype's name.
    """
    done: int  #: All operations of the group below this number are complete on the sender's machine.


class ChunkFrame(NamedTuple):
    """A received chunk. ``payload`` has ``header.size`` bytes and is not yet verified against the digest."""

    header: ChunkHeader
    payload: Buffer


def encode(message: Message) -> bytes:
    """Encode a control message as one frame."""
    frame = _HEADS[message.KIND] + message.__pydantic_serializer__.to_json(message)
    assert len(frame) <= limits.CONTROL_BYTES, f"{type(message).__name__} is too large ({len(frame)} bytes)."
    return frame


def encode_chunk(header: ChunkHeader, width: int = 0) -> bytes:
    """Encode a chunk's header. ``width`` is the element size of a compressed payload, otherwise 0."""
    gid, seq, role, part, index, size, digest, descriptor, done = header
    assert (len(gid), len(descriptor), len(digest)) == (16, 8, 32), "A chunk's IDs have fixed lengths."
    assert size <= limits.CHUNK_BYTES, f"A chunk of {size} bytes is too large."
    return _CHUNK.pack(
        MAGIC, PROTOCOL, CHUNK_KIND, gid, seq, role, width, part, index, size, done, descriptor, digest
    )


def encode_single_frame(header: ChunkHeader, payload: Buffer) -> bytes:
    """Encode a small chunk's header and payload as one frame."""
    assert header.size <= limits.SINGLE_FRAME_BYTES, (
        f"A chunk of {header.size} bytes does not fit in one frame."
    )
    return b"".join((encode_chunk(header), payload))


def is_compressed(head: Buffer) -> bool:
    """Whether a chunk's first frame marks the payload as compressed or sparse. Accepts arbitrary bytes."""
    return bool(len(head) > _WIDTH_AT and head[_WIDTH_AT])


def decode(frames: Sequence[Buffer]) -> Message | ChunkFrame:
    """Decode the frames of a control message or a chunk.

    Raises:
        VersionMismatch: The prefix has a different protocol version.
        WireError: The frames are invalid in any other way.
    """
    count = len(frames)
    if not 1 <= count <= limits.FRAMES:
        raise WireError(f"The message has {count} frames; expected 1 to {limits.FRAMES}.")
    head = bytes(frames[0][: limits.HEAD_BYTES])
    if head == CHUNK_HEAD:
        return _decode_chunk(frames)
    if len(head) < limits.HEAD_BYTES or not head.startswith(MAGIC):
        raise WireError(f"The frame does not start with {MAGIC!r}, so it is not a frogzmq message.")
    version = head[2]
    kind = head[3]
    if version != PROTOCOL:
        raise VersionMismatch(PROTOCOL, version)
    model = _MODELS.get(kind)
    if model is None:
        raise WireError(f"The message has unknown kind {kind}.")
    if count != 1:
        raise WireError(f"{model.__name__} has {count} frames; expected 1.")
    size = len(frames[0])
    if size > limits.CONTROL_BYTES:
        raise WireError(f"{model.__name__} has {size} bytes; the limit is {limits.CONTROL_BYTES}.")
    return parse_json(model, bytes(frames[0][limits.HEAD_BYTES :]))


def _decode_chunk(frames: Sequence[Buffer]) -> ChunkFrame:
    head = frames[0]
    if len(frames) == 2:
        payload = frames[1]
        if len(head) != CHUNK_HEADER_BYTES:
            raise WireError(f"The chunk header has {len(head)} bytes; expected {CHUNK_HEADER_BYTES}.")
    else:
        payload = memoryview(head)[CHUNK_HEADER_BYTES:]
        if not CHUNK_HEADER_BYTES <= len(head) <= CHUNK_HEADER_BYTES + limits.SINGLE_FRAME_BYTES:
            raise WireError(
                f"A single-frame chunk has {len(head)} bytes; expected a header and at most "
                f"{limits.SINGLE_FRAME_BYTES} bytes of payload."
            )
    header = _unpack_header(head)
    size, width = header.size, head[_WIDTH_AT]
    if len(payload) >= size if width else len(payload) != size:
        raise WireError(
            f"The chunk header declares {size} bytes and the payload has {len(payload)}. "
            "The sizes must be consistent."
        )
    if width:
        payload = decompress_floats(payload, width, size)
    return _new(ChunkFrame, (header, payload))


def _unpack_header(head: Buffer) -> ChunkHeader:
    (_, _, _, gid, seq, role, _, part, index, size, done, descriptor, digest) = _CHUNK.unpack_from(head)
    if size > limits.CHUNK_BYTES:
        raise WireError(f"The chunk header declares {size} bytes; the limit is {limits.CHUNK_BYTES}.")
    if role > 3:
        raise WireError(f"The chunk has role {role}; expected 0 to 3.")
    if seq >= _SEQ_END or done >= _SEQ_END:
        raise WireError(f"The chunk has operation number {max(seq, done)}, which does not fit in 63 bits.")
    return _new(ChunkHeader, (gid, seq, _ROLES[role], part, index, size, digest, descriptor, done))


def decode_chunk_header(head: bytes) -> ChunkHeader:
    """Decode the first of a chunk's two frames. Raises ``WireError`` if it is not one of this protocol."""
    if len(head) != CHUNK_HEADER_BYTES or not head.startswith(CHUNK_HEAD):
        raise WireError(f"The frame of {len(head)} bytes is not a chunk header.")
    return _unpack_header(head)


def decode_payload(head: bytes, payload: Buffer) -> memoryview | SparseChunk:
    """Return the uncompressed payload of the chunk with these frames. Raises ``WireError`` if invalid."""
    header = decode_chunk_header(head)
    if head[_WIDTH_AT] == SPARSE_WIDTH and header.role in (Role.PART, Role.RESULT):
        return decode_sparse(memoryview(payload), header.size)
    return memoryview(_decode_chunk((head, payload)).payload)


def parse_json(model: type[ModelT], body: bytes | bytearray) -> ModelT:
    """Validate JSON against ``model``. The ``WireError`` names the model and the first invalid field."""
    try:
        return model.__pydantic_validator__.validate_json(body)  # type: ignore[no-any-return]
    except ValidationError as error:
        raise WireError(_describe_validation_error(model.__name__, error)) from None


def _describe_validation_error(model_name: str, error: ValidationError) -> str:
    count = error.error_count()
    if count > 64:  # do not let a sender of garbage make this process format every error
        return f"{model_name} has {count} invalid fields."
    first = error.errors(include_url=False, include_context=False, include_input=False)[0]
    location = ".".join(str(part) for part in first["loc"])
    return limits.clip(f"{model_name} is malformed at {location or 'the top level'}: {first['msg']}", 300)


# ---------------------------------------- addressing of point-to-point messages
# The chunk header has no dedicated fields for the two ranks, the tag and the dtype, so they are encoded in
# ``seq``, ``part`` and ``descriptor``. Values of ``seq`` above ``MESSAGE_SEQ`` never collide with those of
# collectives.
MESSAGE_SEQ = 1 << 62
_SHIFT = MESSAGE_NUMBER.bit_length() - 1
_TAG_AND_DTYPE = struct.Struct("<I4s")


def message_seq(rank: int, number: int) -> int:
    """Return the ``seq`` of message ``number`` to ``rank``. It also identifies a receive in ``Explain``."""
    return MESSAGE_SEQ | rank << _SHIFT | number


def split_seq(seq: int) -> tuple[int, int]:
    """Return the ``(rank, number)`` that ``message_seq`` encoded."""
    return (seq & (MESSAGE_SEQ - 1)) >> _SHIFT, seq & (MESSAGE_NUMBER - 1)


@lru_cache(maxsize=256)
def dtype_hash(dtype: str) -> bytes:
    """Return a four-byte hash of a dtype's name."""
    return blake3(dtype.encode()).digest(4)


@lru_cache(maxsize=4096)
def encode_tag_and_dtype(tag: int, dtype: str) -> bytes:
    """Return the eight bytes of ``ChunkHeader.descriptor`` for a point-to-point message."""
    return _TAG_AND_DTYPE.pack(tag, dtype_hash(dtype))


@lru_cache(maxsize=4096)
def decode_tag_and_dtype(raw: bytes) -> tuple[int, str]:
    """Return ``(tag, dtype name)``. A dtype that this release does not know is named by its hash."""
    tag, name_hash = _TAG_AND_DTYPE.unpack(raw)
    return tag, next((name for name in DTYPES if dtype_hash(name) == name_hash), f"dtype #{name_hash.hex()}")


# ------------------------------------------------- chunks sent to the bulk port
KEY_ID_BYTES = 8
KEY_BYTES = 32


class SealedHeader(NamedTuple):
    """Frame 1 of a chunk on the receiver's ``bulk_port``, which bypasses CurveZMQ's slow encryption.

    The bulk port is a PULL socket with ZeroMQ's PLAIN mechanism (RFC 24), which does not encrypt. The user
    name is the ID of the peer that the sender expects to reach, and the password is ``-``.

    The fields below are followed by the chunk's usual frame 1 and a random key of 32 bytes. Those two are
    encrypted together with AES-256-GCM (NIST SP 800-38D), using the *link key* from the receiver's
    ``Welcome``. The nonce is ``number``, as 12 bytes in little-endian order.

    Frame 2 holds the payload, encrypted with the chunk's key and a nonce of twelve zero bytes. Each
    ciphertext ends with its 16-byte tag, and has no associated data. Without that key, frame 2 is plaintext.
    """

    key_id: bytes  #: The first 8 bytes of ``Welcome.link_key``.
    number: int  #: Increases with each chunk that the sender's process sends. It is accepted only once.


SEALED_LAYOUT: tuple[tuple[str, str], ...] = (("key_id", f"{KEY_ID_BYTES}s"), ("number", "Q"))
"""Field names and ``struct`` codes of the start of frame 1."""
SEALED_PREFIX = struct.Struct("<" + "".join(code for _, code in SEALED_LAYOUT))


# ---------------------------------------------------------- relayed connections
RELAY_KIND = 33
_RELAY_HEAD = MAGIC + bytes((PROTOCOL, RELAY_KIND))


class RelayAction(IntEnum):
    """What a relay message does to its connection."""

    OPEN = 0
    DATA = 1
    CLOSE = 2


class RelayHeader(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """Header of a message on a connection that a third machine relays.

    Frame 1 holds the prefix and these fields as a MessagePack array. Frame 2 holds the relayed bytes.
    """

    forwarded: bool  #: Whether the relay forwarded this from ``peer``. If not, it should forward it there.
    action: RelayAction  #: 0: open the connection. 1: data, or only an update of ``acked``. 2: close it.
    from_opener: bool  #: Whether the sender opened the connection and therefore chose ``stream``.
    peer: Annotated[str, Meta(pattern=r"^[0-9a-f]{16}$", max_length=16)]  #: Peer ID of the other end.
    stream: Annotated[int, Meta(ge=0)]  #: Connection number, chosen by the side that opened it.
    offset: Offset  #: Bytes sent in this direction before this message. A gap closes the connection.
    acked: Offset
    """Bytes delivered in the opposite direction. The other end may send ``RELAY_WINDOW_BYTES`` beyond this.
    """


_relay_decoder = msgspec.msgpack.Decoder(RelayHeader)


def encode_relay_header(header: RelayHeader) -> bytes:
    return _RELAY_HEAD + msgspec.msgpack.encode(header)


def decode_relay_header(head: bytes, size: int) -> RelayHeader:
    """Decode frame 1 of a relay message whose frame 2 has ``size`` bytes. Raises ``WireError`` if invalid."""
    if len(head) >= limits.HEAD_BYTES and head[2] != PROTOCOL:
        raise VersionMismatch(PROTOCOL, head[2])
    if not head.startswith(_RELAY_HEAD) or size > limits.RELAY_PAYLOAD_BYTES:
        raise WireError(f"The relay message has a wrong prefix, or too large a payload ({size} bytes).")
    try:
        return _relay_decoder.decode(head[limits.HEAD_BYTES :])
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise WireError(f"The header of the relay message is malformed: {error}") from None
