"""Peer <-> peer: ZeroMQ frames to messages and chunks, and back.

Frame 1 begins with a head of four bytes that no version changes: ``FZ``, protocol version, kind. A control
message is one frame: head and compact JSON. A chunk is two: head and a fixed little-endian header
(``CHUNK_LAYOUT``), then the payload, as it is or packed. A small one may be one frame with both. The digest
of a chunk is not checked here: whoever takes the payload does that (``digests``).
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from enum import IntEnum
from functools import lru_cache
from typing import NamedTuple, TypeAlias, cast

import zstandard
from blake3 import blake3
from pydantic import BaseModel, ValidationError

from frogzmq.errors import VersionMismatch, WireError
from frogzmq.types import DTYPES, Role
from frogzmq.wire import limits
from frogzmq.wire.limits import HEAD_BYTES, MESSAGE_NUMBER
from frogzmq.wire.messages import CHUNK_KIND, CONTROL, PROTOCOL, ChunkHeader, Message

MAGIC = b"FZ"
Buffer: TypeAlias = bytes | memoryview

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
"""Field names and ``struct`` codes of a chunk's first frame. ``width``: 0 where the payload is the chunk as
it is; else the payload is packed (``pack``), and these are the bytes of one number."""
_CHUNK = struct.Struct("<" + "".join(code for _, code in CHUNK_LAYOUT))
CHUNK_HEADER_BYTES = _CHUNK.size
_WIDTH_AT = struct.calcsize("<2sBB16sQB")
CHUNK_NAME = slice(4, struct.calcsize("<2sBB16sQBBHI"))  #: Which one of all chunks it is.

_HEADS: dict[int, bytes] = {cls.KIND: MAGIC + bytes((PROTOCOL, cls.KIND)) for cls in CONTROL}
CHUNK_HEAD = MAGIC + bytes((PROTOCOL, CHUNK_KIND))  #: What frame 1 of every chunk begins with.
_MODELS: dict[int, type[BaseModel]] = {cls.KIND: cls for cls in CONTROL}
_ROLES = (Role.PART, Role.RESULT, Role.MESSAGE)
_SEQ_END = 1 << 63
_new = tuple.__new__  # the named tuples' own constructor costs as much as the rest of the decoder


class ChunkFrame(NamedTuple):
    """A chunk as it came in: ``payload`` is ``header.size`` bytes, not yet checked against the digest."""

    header: ChunkHeader
    payload: Buffer


def encode(message: Message) -> bytes:
    frame = _HEADS[message.KIND] + message.__pydantic_serializer__.to_json(message)
    assert len(frame) <= limits.CONTROL_BYTES, f"{type(message).__name__} of {len(frame)} bytes"
    return frame


def encode_chunk(header: ChunkHeader, width: int = 0) -> bytes:
    """Return a chunk's header; its payload follows: ``header.size`` bytes, or packed numbers of ``width``."""
    gid, seq, role, part, index, size, digest, descriptor, done = header
    assert (len(gid), len(descriptor), len(digest)) == (16, 8, 32), "ids of a chunk have fixed lengths"
    assert size <= limits.CHUNK_BYTES, f"chunk of {size} bytes"
    return _CHUNK.pack(
        MAGIC, PROTOCOL, CHUNK_KIND, gid, seq, role, width, part, index, size, done, descriptor, digest
    )


def encode_whole(header: ChunkHeader, payload: Buffer) -> bytes:
    assert header.size <= limits.WHOLE_BYTES, f"chunk of {header.size} bytes in one frame"
    return b"".join((encode_chunk(header), payload))


def is_packed(head: Buffer) -> bool:
    """Whether frame 1 of a chunk says that its payload is packed; for any bytes."""
    return bool(len(head) > _WIDTH_AT and head[_WIDTH_AT])


def decode(frames: Sequence[Buffer]) -> Message | ChunkFrame:
    """``VersionMismatch`` where the head has another protocol version, ``WireError`` for other garbage."""
    count = len(frames)
    if not 1 <= count <= limits.FRAMES:
        raise WireError(f"message of {count} frames, allowed are 1 to {limits.FRAMES}")
    head = bytes(frames[0][: limits.HEAD_BYTES])
    if head == CHUNK_HEAD:
        return _decode_chunk(frames)
    if len(head) < limits.HEAD_BYTES or not head.startswith(MAGIC):
        raise WireError(f"frame does not begin with {MAGIC!r}: not a frogzmq message")
    version = head[2]
    kind = head[3]
    if version != PROTOCOL:
        raise VersionMismatch(PROTOCOL, version)
    model = _MODELS.get(kind)
    if model is None:
        raise WireError(f"unknown message kind {kind}")
    if count != 1:
        raise WireError(f"{model.__name__} in {count} frames, expected 1")
    size = len(frames[0])
    if size > limits.CONTROL_BYTES:
        raise WireError(f"{model.__name__} of {size} bytes, limit {limits.CONTROL_BYTES}")
    return cast(Message, parse_json(model, bytes(frames[0][limits.HEAD_BYTES :])))


def _decode_chunk(frames: Sequence[Buffer]) -> ChunkFrame:
    head = frames[0]
    if len(frames) == 2:
        payload = frames[1]
        if len(head) != CHUNK_HEADER_BYTES:
            raise WireError(f"chunk header of {len(head)} bytes, expected {CHUNK_HEADER_BYTES}")
    else:
        payload = memoryview(head)[CHUNK_HEADER_BYTES:]
        if not CHUNK_HEADER_BYTES <= len(head) <= CHUNK_HEADER_BYTES + limits.WHOLE_BYTES:
            raise WireError(f"chunk in one frame of {len(head)} bytes, limit {limits.WHOLE_BYTES} of payload")
    (_, _, _, gid, seq, role, width, part, index, size, done, descriptor, digest) = _CHUNK.unpack_from(head)
    if size > limits.CHUNK_BYTES or (len(payload) >= size if width else len(payload) != size):
        raise WireError(
            f"chunk says {size} bytes and has {len(payload)}; both must agree, limit {limits.CHUNK_BYTES}"
        )
    if role > 2:
        raise WireError(f"chunk with role {role}, which is 0 to 2")
    if seq >= _SEQ_END or done >= _SEQ_END:
        raise WireError(f"chunk with op number {max(seq, done)}, which is beyond 63 bits")
    if width:
        payload = memoryview(unpack(payload, width, size))
    fields = (gid, seq, _ROLES[role], part, index, size, digest, descriptor, done)
    return _new(ChunkFrame, (_new(ChunkHeader, fields), payload))


def parse_json(model: type[BaseModel], body: bytes) -> BaseModel:
    """Validate JSON against ``model``; ``WireError`` names the model and the first field that is wrong."""
    try:
        return model.__pydantic_validator__.validate_json(body)  # type: ignore[no-any-return]
    except ValidationError as error:
        raise WireError(_explain(model.__name__, error)) from None


def _explain(what: str, error: ValidationError) -> str:
    count = error.error_count()
    if count > 64:  # a sender of garbage does not get us to format all of it
        return f"{what} has {count} wrong fields"
    first = error.errors(include_url=False, include_context=False, include_input=False)[0]
    where = ".".join(str(part) for part in first["loc"])
    return limits.clip(f"{what} is malformed at {where or 'the top'}: {first['msg']}", 300)


# ----------------------------------------------------- how messages between ranks are named
# A chunk's header has no fields for two ranks, a tag and a dtype; they ride in ``seq``, ``part`` and
# ``descriptor``. Numbers above ``MESSAGE_SEQ`` never meet those of collectives.
MESSAGE_SEQ = 1 << 62
_SHIFT = MESSAGE_NUMBER.bit_length() - 1
_ADDRESS = struct.Struct("<I4s")


def message_seq(rank: int, number: int) -> int:
    """``seq`` of message ``number`` to ``rank``; also how a rank's receive is named when it asks why."""
    return MESSAGE_SEQ | rank << _SHIFT | number


def split_seq(seq: int) -> tuple[int, int]:
    """Rank and number in a ``seq`` that ``message_seq`` made."""
    return (seq & (MESSAGE_SEQ - 1)) >> _SHIFT, seq & (MESSAGE_NUMBER - 1)


@lru_cache(maxsize=256)
def mark_of(dtype: str) -> bytes:
    """Four bytes that stand for a dtype's name."""
    return blake3(dtype.encode()).digest(4)


@lru_cache(maxsize=4096)
def address(tag: int, dtype: str) -> bytes:
    """The eight bytes of ``ChunkHeader.descriptor``."""
    return _ADDRESS.pack(tag, mark_of(dtype))


@lru_cache(maxsize=4096)
def read_address(raw: bytes) -> tuple[int, str]:
    """Tag and dtype; a mark that this release does not know stands for itself."""
    tag, mark = _ADDRESS.unpack(raw)
    return tag, next((name for name in DTYPES if mark_of(name) == mark), f"dtype #{mark.hex()}")


# ------------------------------------------- chunks that travel beside the encrypted connection
ANNOUNCE_KIND = 34
SEALED_KIND = 35
NAME_BYTES = 16
KEY_BYTES = 32


class ChunkAnnouncement(NamedTuple):
    """A chunk that is to come by the other port: how its frame 1 looks there, and what it is."""

    name: bytes  #: Frame 1 on that port.
    head: bytes  #: Frame 1 of the chunk.
    key: bytes = b""  #: What opens the payload; empty: it travels in the clear.


def announce(head: bytes) -> bytes:
    """Announce a chunk that travels to the receiver's ``bulk_port`` in the clear.

    One frame on the encrypted connection: frame 1 of the chunk with this kind in place of the chunk's. That
    port takes chunks and nothing else, and uses one only if a frame 1 was announced that is the same byte for
    byte. Either may come first. The port is a PULL with ZeroMQ's PLAIN mechanism (RFC 24), which hides
    nothing: the user name is the peer that the caller expects there, the password ``-``.
    """
    return head[:3] + bytes((ANNOUNCE_KIND,)) + head[4:]


def announce_sealed(name: bytes, key: bytes, head: bytes) -> bytes:
    """Announce a chunk that travels there sealed: what it is, and what opens it.

    One frame on the encrypted connection: this kind, then ``name`` (16 bytes) and ``key`` (32 bytes), both
    random and used once, then the rest of the chunk's frame 1. What comes to the ``bulk_port`` is ``name`` in
    frame 1, and in frame 2 the payload under AES-256-GCM (NIST SP 800-38D) with that key, a nonce of twelve
    zero bytes and the chunk's frame 1 as associated data, followed by the tag (16 bytes).
    """
    return head[:3] + bytes((SEALED_KIND,)) + name + key + head[HEAD_BYTES:]


def announced(frame: bytes) -> ChunkAnnouncement:
    """What ``frame`` announces; ``WireError`` where it cannot be an announcement of either kind."""
    secrets = NAME_BYTES + KEY_BYTES if frame[3:4] == bytes((SEALED_KIND,)) else 0
    if len(frame) != CHUNK_HEADER_BYTES + secrets or not frame.startswith(MAGIC):
        raise WireError(f"announcement of {len(frame)} bytes, expected {CHUNK_HEADER_BYTES + secrets}")
    if frame[2] != PROTOCOL:
        raise VersionMismatch(PROTOCOL, frame[2])
    body = frame[HEAD_BYTES:]
    head = CHUNK_HEAD + body[secrets:]
    return ChunkAnnouncement(body[:NAME_BYTES] if secrets else head, head, body[NAME_BYTES:secrets])


# ------------------------------------------------------------------ pieces of relayed connections
RELAY_KIND = 33


class RelayAction(IntEnum):
    OPEN = 0
    DATA = 1
    CLOSE = 2


class RelayPiece(NamedTuple):
    """A piece of a connection that a third machine passes on. Frame 2 has its bytes."""

    passed: int  #: 0: to be passed on to ``peer``; 1: was passed on, and comes from ``peer``.
    what: int  #: 0: open the connection; 1: bytes, or only news of ``taken``; 2: it is closed.
    opener: int  #: 1: who sends this has opened the connection, so the number is the sender's.
    peer: str  #: Peer id, as 8 bytes.
    stream: int  #: Number that the opener gave the connection.
    offset: int  #: Bytes of this direction before this piece: a gap ends the connection.
    taken: int  #: Bytes of the other direction that were handed over; ``PIECE_WINDOW`` more may come.


RELAY_LAYOUT: tuple[tuple[str, str], ...] = (
    ("magic", "2s"),
    ("version", "B"),
    ("kind", "B"),
    ("passed", "B"),
    ("what", "B"),
    ("opener", "B"),
    ("reserved", "B"),
    ("peer", "8s"),
    ("stream", "Q"),
    ("offset", "Q"),
    ("taken", "Q"),
)
"""Field names and ``struct`` codes of frame 1; ``reserved`` is 0."""
_PIECE = struct.Struct("<" + "".join(code for _, code in RELAY_LAYOUT))


def encode_piece(piece: RelayPiece) -> bytes:
    passed, what, opener, peer, stream, offset, taken = piece
    return _PIECE.pack(
        MAGIC, PROTOCOL, RELAY_KIND, passed, what, opener, 0, bytes.fromhex(peer), stream, offset, taken
    )


def decode_piece(head: bytes, size: int) -> RelayPiece:
    """Parse frame 1; ``size`` is that of frame 2. ``WireError`` where it is not one."""
    if len(head) != _PIECE.size or size > limits.PIECE_BYTES:
        raise WireError(f"relayed piece with a header of {len(head)} and {size} bytes")
    magic, version, kind, passed, what, opener, reserved, peer, stream, offset, taken = _PIECE.unpack(head)
    if version != PROTOCOL:
        raise VersionMismatch(PROTOCOL, version)
    if magic != MAGIC or kind != RELAY_KIND or max(passed, opener) > 1 or what > 2 or reserved:
        raise WireError("relayed piece with values that do not exist")
    return RelayPiece(passed, what, opener, peer.hex(), stream, offset, taken)


# ------------------------------------------------------------------ floats in fewer bytes, without loss
# The numbers of a gradient are of much the same size, so the bytes with their signs and exponents are alike:
# a Huffman code makes them a third as long. The other bytes are noise, except where most numbers are 0. So
# each number is taken apart: its lower half, the lower half of what is left, and so on down to two single
# bytes. What stands at the same place in all numbers is kept together (shuffled, as in HDF5 and Blosc), and
# packed where that is worth it. float32 gets a sixth shorter, bfloat16 a third, at 1 GB/s; it opens twice as
# fast.
#
# Form: the length of each place's bytes (u32, lowest place first), then these. As many bytes as the numbers
# have there: stored as they are. Fewer: one Zstandard frame that says its size (RFC 8878).

PLACES = {2: ((0, 1), (1, 1)), 4: ((0, 2), (2, 1), (3, 1)), 8: ((0, 4), (4, 2), (6, 1), (7, 1))}
"""For numbers of so many bytes: where each place begins, and its bytes."""
WIDTHS = tuple(PLACES)
WORTH = 0.95  #: Packed bytes by bytes, above which the chunk goes as it is.
#: Where one in 4 ends in 0, all places are worth a try; every 16th is looked at.
ZEROS = 4
SAMPLE = 16
CODED = zstandard.ZstdCompressionParameters(
    strategy=zstandard.STRATEGY_FAST,
    window_log=16,
    chain_log=6,
    hash_log=6,
    search_log=1,
    min_match=7,
    target_length=0,
    write_content_size=1,
    write_checksum=0,
)
"""Hardly any search for what repeats, as exponents do not: three times as fast as level 1, and shorter."""
REPEATED = zstandard.ZstdCompressionParameters.from_level(1, write_content_size=1, write_checksum=0)


def pack(data: bytes | memoryview, width: int) -> bytes | None:
    """``data``, little-endian numbers of ``width`` bytes, packed; None where that saves next to nothing."""
    import numpy as np  # there is nothing to pack before ranks come, and until then a peer does without

    count, rest = divmod(len(data), width)
    if rest or not count:
        return None
    places = [np.ndarray((count,), f"<u{size}", data, at, (width,)) for at, size in PLACES[width]]
    sample = places[0][::SAMPLE]
    empty = ZEROS * (len(sample) - np.count_nonzero(sample)) > len(sample)
    packer = zstandard.ZstdCompressor(compression_params=REPEATED if empty else CODED)
    parts = [place.tobytes() for place in places]
    for number in range(0 if empty else len(parts) - 1, len(parts)):
        packed = packer.compress(parts[number])
        if len(packed) < len(parts[number]):
            parts[number] = packed
    out = b"".join((struct.pack(f"<{len(parts)}I", *map(len, parts)), *parts))
    return out if len(out) < WORTH * len(data) else None


def unpack(packed: bytes | memoryview, width: int, size: int) -> bytearray:
    """The ``size`` bytes of which ``pack`` made ``packed``. ``WireError`` where it cannot have."""
    import numpy as np

    view = memoryview(packed)
    places = PLACES.get(width, ())
    at = 4 * len(places)
    if not places or size <= 0 or size % width or len(view) < at:
        raise WireError(f"{len(view)} packed bytes cannot be {size} bytes of numbers of {width}")
    lengths = struct.unpack_from(f"<{len(places)}I", view)
    count = size // width
    if at + sum(lengths) != len(view):
        raise WireError(f"packed chunk of {len(view)} bytes has parts of {lengths}")
    out = bytearray(size)
    for (begin, each), length in zip(places, lengths, strict=True):
        part: bytes | memoryview = view[at : at + length]
        if length != count * each:
            part = _opened(part, count * each)
        np.ndarray((count,), f"<u{each}", out, begin, (width,))[:] = np.frombuffer(part, f"<u{each}")
        at += length
    return out


def _opened(part: bytes | memoryview, size: int) -> bytes:
    try:
        said = zstandard.frame_content_size(part)  # so many bytes would be taken for it at once
        if said != size:
            raise WireError(f"packed chunk has {said} bytes in a place for {size}")
        return zstandard.ZstdDecompressor().decompress(part, allow_extra_data=False)
    except zstandard.ZstdError as error:
        raise WireError(f"packed chunk is malformed: {error}") from None
