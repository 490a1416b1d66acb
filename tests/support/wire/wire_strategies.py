"""Hypothesis strategies for every wire message.

The strategies for JSON messages are derived from their models, so new ones are covered automatically.
"""

from __future__ import annotations

import dataclasses
import enum
import types
import typing
from typing import Any

import annotated_types as at
from hypothesis import strategies as st
from pydantic import BaseModel, JsonValue
from pydantic.fields import FieldInfo

from frogzmq.base.types import Digest, GroupId, Role
from frogzmq.fabric.wire import limits, local
from frogzmq.fabric.wire.frames import CONTROL, ChunkHeader
from frogzmq.fabric.wire.messages import PROTOCOL
from frogzmq.fabric.wire.messages.base import FINAL, INLINE, NODATA, Packed
from frogzmq.fabric.wire.messages.collectives import (
    Consumed,
    ConsumedWithDigest,
    Explain,
    Freed,
    IntranodeDone,
    LocalVerified,
    Post,
    Ready,
    Result,
)
from frogzmq.fabric.wire.messages.point_to_point import (
    InlineMessagesRead,
    MessageArrived,
    MessageBytes,
    MessageBytesRequest,
    MessageConsumed,
    MessageDone,
    ReceiveMessage,
    SendMessage,
)
from frogzmq.fabric.wire.messages.session import Lease, LeaseReply, ReleaseLease
from frogzmq.fabric.wire.messages.store import (
    ChunkConsumed,
    FetchedFragment,
    OfferedChunkRequest,
    OfferedFragment,
)

TEXT = st.characters(codec="utf-8")
JSON_VALUES = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(1 << 60), 1 << 60)
    | st.floats(-1e9, 1e9)
    | st.text(TEXT, max_size=8),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(TEXT, max_size=4), inner, max_size=3),
    max_leaves=8,
)
LIST_LIMIT = 4  # Generated lists are short. Maximum lengths are covered by the tests of size limits.


def model(cls: type[BaseModel]) -> st.SearchStrategy[Any]:
    """Return a strategy for valid instances of a model."""
    fields = {name: _annotation(info.annotation, info.metadata) for name, info in cls.model_fields.items()}
    if "protocol" in fields:
        fields["protocol"] = st.just(PROTOCOL)
    return st.builds(cls, **fields)


def _annotation(kind: Any, metadata: list[Any]) -> st.SearchStrategy[Any]:
    kind = getattr(kind, "__supertype__", kind)  # Unwrap a NewType.
    origin = typing.get_origin(kind)
    args = typing.get_args(kind)
    if origin is typing.Annotated:
        flat: list[Any] = []
        for item in args[1:]:
            flat += item.metadata if isinstance(item, FieldInfo) else [item]
        return _annotation(args[0], flat)
    if origin is list:
        min_size = next((item.min_length for item in metadata if isinstance(item, at.MinLen)), 0)
        max_size = min(
            (item.max_length for item in metadata if isinstance(item, at.MaxLen)), default=LIST_LIMIT
        )
        return st.lists(
            _annotation(args[0], []), min_size=min_size, max_size=max(min_size, min(max_size, LIST_LIMIT))
        )
    if origin is tuple:
        return st.tuples(*(_annotation(arg, []) for arg in args))
    if kind is types.NoneType:
        return st.none()
    if origin in (typing.Union, types.UnionType):
        return st.one_of(*(_annotation(arg, []) for arg in args))
    if origin is dict and args == (str, JsonValue):
        return st.dictionaries(st.text(TEXT, max_size=8), JSON_VALUES, max_size=LIST_LIMIT)
    return st.sampled_from(args) if origin is typing.Literal else _scalar(kind, metadata)


def _scalar(kind: Any, metadata: list[Any]) -> st.SearchStrategy[Any]:
    if isinstance(kind, type) and issubclass(kind, BaseModel):
        return model(kind)
    if dataclasses.is_dataclass(kind):
        hints = typing.get_type_hints(kind, include_extras=True)
        return st.builds(kind, **{name: _annotation(hint, []) for name, hint in hints.items()})
    if isinstance(kind, type) and issubclass(kind, enum.Enum):
        return st.sampled_from(kind)
    if kind is bytes:
        return st.binary(max_size=40)
    if kind is bool:
        return st.booleans()
    if kind is float:
        low, high = (next((getattr(m, n) for m in metadata if hasattr(m, n)), None) for n in ("ge", "le"))
        return st.floats(low, high, allow_nan=False, allow_infinity=False)
    if kind is int:
        return _integers(metadata)
    if kind is str:
        pattern = next((item.pattern for item in metadata if hasattr(item, "pattern")), None)
        max_length = next((item.max_length for item in metadata if isinstance(item, at.MaxLen)), None)
        if pattern:
            strings = st.from_regex(pattern.replace("$", r"\Z"), fullmatch=True)
            return strings.filter(lambda text: max_length is None or len(text) <= max_length)
        assert max_length, "every string on the wire must have a maximum length"
        min_length = next((item.min_length for item in metadata if isinstance(item, at.MinLen)), 0)
        return st.text(TEXT, min_size=min_length, max_size=min(max_length, 40))
    raise AssertionError(f"no strategy for {kind}")


def _integers(metadata: list[Any]) -> st.SearchStrategy[int]:
    low = high = None
    for item in metadata:
        low = item.ge if isinstance(item, at.Ge) else low
        high = item.le if isinstance(item, at.Le) else item.lt - 1 if isinstance(item, at.Lt) else high
    assert low is not None, "every integer on the wire must have a lower bound"
    assert high is not None, "every integer on the wire must have an upper bound"
    return st.integers(low, high)


CONTROLS: st.SearchStrategy[Any] = st.one_of(*map(model, CONTROL))
RANK_JSON: st.SearchStrategy[Any] = st.one_of(
    *(model(cls) for cls in local.KINDS if not issubclass(cls, Packed))
)

_u16 = st.integers(0, (1 << 16) - 1)
_u32 = st.integers(0, (1 << 32) - 1)
_u63 = st.integers(0, (1 << 63) - 1)
_seq = st.integers(1, (1 << 63) - 1)
_size = st.integers(0, limits.TENSOR_BYTES)
_number = st.integers(1, limits.MESSAGE_NUMBER - 1)
_dtype = st.sampled_from(["float32", "bool", "float8_e4m3fnuz", "x" * limits.DTYPE_CHARS])
_inline = st.binary(max_size=300) | st.just(bytes(limits.INLINE_BYTES))


@st.composite
def chunks(draw: st.DrawFn) -> tuple[ChunkHeader, bytes]:
    """Return a valid chunk header and a payload of the size that it declares."""
    payload = draw(st.binary(max_size=200))
    header = ChunkHeader(
        gid=GroupId(draw(st.binary(min_size=16, max_size=16))),
        seq=draw(_u63),
        role=draw(st.sampled_from(Role)),
        part=draw(_u16),
        index=draw(_u32),
        size=len(payload),
        digest=Digest(draw(st.binary(min_size=32, max_size=32))),
        descriptor=draw(st.binary(min_size=8, max_size=8)),
        done=draw(_u63),
    )
    return header, payload


@st.composite
def posts(draw: st.DrawFn) -> Post:
    """Return a valid Post: inline, without data, or in the arena."""
    handle = draw(_u32)
    seq = draw(_seq)
    descriptor = draw(st.binary(max_size=1024))
    flags = draw(st.sampled_from([0, INLINE, NODATA]))
    seg = draw(_u16)
    off = draw(_u63)
    if flags == INLINE:
        payload = draw(_inline)
        return Post(handle, seq, flags, seg, off, len(payload), len(payload), descriptor, payload)
    nbytes = draw(_size)
    return Post(handle, seq, flags, seg, off, nbytes, draw(st.integers(0, nbytes)), descriptor)


@st.composite
def results(draw: st.DrawFn) -> Result:
    """Return a valid Result: inline, without data, partly or fully in the arena."""
    handle = draw(_u32)
    seq = draw(_seq)
    seg = draw(_u16)
    off = draw(_u63)
    flags = draw(st.sampled_from([0, FINAL, FINAL | INLINE, FINAL | NODATA]))
    if flags & INLINE:
        payload = draw(_inline)
        return Result(handle, seq, flags, seg, off, len(payload), len(payload), payload)
    total = draw(_size)
    ready = total if flags == FINAL else draw(st.integers(0, total))
    return Result(handle, seq, flags, seg, off, ready, total)


@st.composite
def messages(draw: st.DrawFn) -> SendMessage | MessageBytes | MessageArrived:
    """Return a valid SendMessage, MessageBytes or MessageArrived: inline, or in the arena."""
    handle = draw(_u32)
    n = draw(_number)
    seg = draw(_u16)
    off = draw(_u63)
    rank = draw(st.integers(0, 65534))
    payload = draw(_inline)
    size = draw(_size)
    inline = draw(st.booleans())
    size, payload = (len(payload), payload) if inline else (size, b"")
    kind = draw(st.sampled_from([SendMessage, MessageBytes, MessageArrived]))
    if kind is SendMessage:
        return SendMessage(handle, n, int(inline), rank, draw(_u32), size, draw(_dtype), payload)
    if kind is MessageBytes:
        return MessageBytes(handle, n, int(inline), rank, seg, off, size, payload)
    final = inline or draw(st.booleans())
    flags = (INLINE if inline else 0) | (FINAL if final else 0)
    ready = size if final else draw(st.integers(0, size))
    return MessageArrived(handle, n, flags, rank, seg, off, ready, size, payload)


@st.composite
def fragments(draw: st.DrawFn) -> FetchedFragment | OfferedFragment:
    """Return a valid fragment of a store chunk."""
    digest = draw(st.binary(min_size=32, max_size=32))
    offset = draw(st.integers(0, 15)) * limits.CHUNK_FRAGMENT_BYTES
    payload = draw(_inline | st.just(bytes(limits.CHUNK_FRAGMENT_BYTES)))
    size = offset + len(payload) + draw(st.integers(0, 9)) * (len(payload) == limits.CHUNK_FRAGMENT_BYTES)
    if draw(st.booleans()):
        return FetchedFragment(digest, size, offset, payload)
    return OfferedFragment(digest, size, offset, draw(_dtype), payload)


BINARIES: st.SearchStrategy[Any] = st.one_of(
    posts(),
    results(),
    st.builds(Lease, _u32, _size),
    st.builds(LeaseReply, _u32, _u16, _u63, _size),
    st.builds(ReleaseLease, _u16, _u63),
    st.builds(Ready, _u32, _seq, _size),
    st.builds(Consumed, _u32, _seq),
    st.builds(Explain, _u32, _seq),
    st.builds(Freed, _u32, _seq),
    messages(),
    fragments(),
    st.builds(ChunkConsumed, st.integers(0, 1 << 20)),
    st.builds(OfferedChunkRequest, st.binary(min_size=32, max_size=32)),
    st.builds(ReceiveMessage, _u32, _number, _u16, _u32, _size, _dtype),
    st.builds(MessageConsumed, _u32, _number),
    st.builds(InlineMessagesRead, _u32, _number),
    st.builds(MessageBytesRequest, _u32, _number, _u16),
    st.builds(MessageDone, _u32, _number, _u16),
    st.builds(ConsumedWithDigest, _u32, _seq, st.binary(min_size=32, max_size=32)),
    st.builds(LocalVerified, _u32, _seq),
    st.builds(IntranodeDone, _u32, _seq),
)
