"""Encoding of the datagrams that a rank and its peer exchange over the local socket.

Every datagram has a kind; ``DATAGRAMS`` lists them all. Frequent datagrams are *packed*: a MessagePack array
of the kind and the fields. The others are JSON: the kind as a byte, a byte that indicates whether more
fragments follow, then a fragment of one JSON object. A sender writes all fragments of a JSON message while
holding one lock, but packed datagrams may be interleaved with them.

Tensor data is either *inline*, which means inside the datagram, or in an *extent*: a byte range at offset
``off`` of the arena's file (*segment*) number ``seg``. ``handle`` is a group's number on this connection,
``seq`` is an operation's number in its group, and ``req`` matches a reply to its request.
Encoding trusts its caller. ``Assembler`` validates its input and raises ``WireError``.
"""

from __future__ import annotations

import operator
from collections.abc import Callable
from functools import cache, reduce
from typing import TypeAlias, cast

import msgspec
from pydantic_core import PydanticSerializationError

from frogzmq.errors import WireError
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.frames import parse_json
from frogzmq.fabric.wire.messages import session, store  # noqa: F401  `frames` imports the other messages
from frogzmq.fabric.wire.messages.base import RANK_JSON, Buffer, Packed, RankJson

DATAGRAMS: dict[int, type] = RANK_JSON | {
    cast(int, cls.__struct_config__.tag): cls for cls in Packed.__subclasses__()
}
"""Datagram classes by kind. Ranks send kinds 1 to 63, and the peer sends 64 to 143. Append-only."""
KINDS = {cls: kind for kind, cls in DATAGRAMS.items()}
FROM_RANK = frozenset(kind for kind in DATAGRAMS if kind < 64)
FROM_PEER = frozenset(DATAGRAMS) - FROM_RANK
FIRST_ARRAY_BYTE = 0x90  #: A MessagePack array starts with this byte or a higher one, and no kind does.

Json: TypeAlias = RankJson
Datagram: TypeAlias = Json | Packed

# The hook converts NumPy's integers.
encode: Callable[[Packed], bytes] = msgspec.msgpack.Encoder(enc_hook=operator.index).encode


def split_chunk(data: memoryview) -> list[tuple[int, memoryview]]:
    """Return the ``(offset, bytes)`` of a store chunk's fragments. An empty chunk has one."""
    step = limits.CHUNK_FRAGMENT_BYTES
    return [(start, data[start : start + step]) for start in range(0, max(len(data), 1), step)]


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


class ChunkAssembler:
    """Reassembles the store chunks that arrive on one connection."""

    def __init__(self) -> None:
        self._chunk: tuple[bytes, int] | None = None  #: digest and size of the partly received chunk
        self._parts: list[Buffer] = []

    def feed(self, fragment: store.FetchedFragment | store.OfferedFragment) -> bytes | None:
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


@cache
def _packed_decoder(kinds: frozenset[int]) -> Callable[[Buffer], Packed]:
    classes = [cls for cls in Packed.__subclasses__() if KINDS[cls] in kinds]
    return msgspec.msgpack.Decoder(reduce(operator.or_, classes)).decode


class Assembler:
    """Decodes the datagrams of one connection in order and reassembles fragmented JSON messages.

    ``accept`` is the set of kinds that the other end may send.
    """

    def __init__(self, accept: frozenset[int] = FROM_RANK | FROM_PEER) -> None:
        self._accept = accept
        self._decode_packed = _packed_decoder(accept)
        self._kind = 0  #: kind of the partly received JSON message; 0 if there is none
        self._body = bytearray()

    def feed(self, datagram: Buffer) -> Datagram | None:
        """Return the message that this datagram completes, or None if more fragments are needed.

        Raises:
            VersionMismatch: A ``LocalHello`` or ``LocalWelcome`` has a different protocol version.
            WireError: The datagram is invalid or unexpected. A JSON one also discards the buffered fragments.
        """
        if not 1 <= len(datagram) <= limits.DATAGRAM_BYTES:
            raise WireError(f"The datagram has {len(datagram)} bytes; expected 1 to {limits.DATAGRAM_BYTES}.")
        if datagram[0] < FIRST_ARRAY_BYTE:
            return self._add_fragment(datagram)
        try:
            message = self._decode_packed(datagram)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise WireError(f"A packed datagram is malformed: {error}") from None
        if not message.is_consistent():
            raise WireError(limits.clip(f"The fields of a datagram do not agree: {message}", 300))
        return message

    def _add_fragment(self, datagram: Buffer) -> Json | None:
        kind = datagram[0]
        # Take the buffered fragments, so that any error discards them.
        earlier_kind, body = self._kind, self._body
        self._kind, self._body = 0, bytearray()
        if kind not in self._accept or kind not in RANK_JSON:
            raise WireError(f"A datagram of {len(datagram)} bytes has unexpected kind {kind}.")
        if not 0 <= len(datagram) - 2 <= limits.JSON_FRAGMENT_BYTES or datagram[1] > 1:
            raise WireError(f"A JSON datagram of kind {kind} is malformed ({len(datagram)} bytes).")
        if earlier_kind not in (0, kind):
            raise WireError(f"A JSON message of kind {kind} interrupted a message of kind {earlier_kind}.")
        body += datagram[2:]
        if len(body) > limits.JSON_BYTES:
            body.clear()  # the traceback refers to it
            raise WireError(f"A JSON message of kind {kind} is longer than {limits.JSON_BYTES} bytes.")
        if datagram[1]:
            self._kind, self._body = kind, body
            return None
        return parse_json(RANK_JSON[kind], body)
