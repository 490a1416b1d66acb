"""Decodes and validates the canonical text form of an operation's descriptor."""

from __future__ import annotations

from functools import lru_cache
from math import prod
from typing import Annotated

import msgspec
from msgspec import Meta

from frogzmq.base.types import SEGMENTED, SPLIT, Descriptor, OpKind, ReduceOp
from frogzmq.errors import WireError
from frogzmq.fabric.wire import limits

#: Thousands of descriptors up to this size are cached, but only 32 longer ones.
SMALL_DESCRIPTOR_BYTES = 1024

_Count = Annotated[int, Meta(ge=0)]


class _Fields(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """The JSON array that ``Descriptor.encoded`` writes."""

    kind: OpKind
    reduce: ReduceOp
    dtype: str
    shape: Annotated[tuple[_Count, ...], Meta(max_length=limits.DIMS)]
    root: Annotated[int, Meta(ge=-1, lt=limits.RANKS)]
    splits: tuple[_Count, ...] = ()
    segment: tuple[_Count, Annotated[int, Meta(ge=1)]] | None = None


def decode_descriptor(encoded: bytes) -> Descriptor:
    """Decode and cache a canonically encoded descriptor. Raises ``WireError`` for any other input."""
    return _decode_small(encoded) if len(encoded) <= SMALL_DESCRIPTOR_BYTES else _decode_large(encoded)


def _decode(encoded: bytes) -> Descriptor:
    if len(encoded) > limits.DESCRIPTOR_BYTES:
        raise WireError(f"The descriptor has {len(encoded)} bytes; the limit is {limits.DESCRIPTOR_BYTES}.")
    try:
        fields = msgspec.json.decode(encoded, type=_Fields)
        descriptor = Descriptor(**msgspec.structs.asdict(fields) | {"segment": fields.segment or ()})
        _check_consistency(descriptor)
    except (msgspec.DecodeError, ValueError) as error:
        raise WireError(f"The descriptor is malformed: {error}") from None
    if descriptor.encoded != encoded:
        raise WireError("The descriptor is not in canonical form.")
    return descriptor


def _check_consistency(descriptor: Descriptor) -> None:
    """Check the tensor's size, and that the splits and the segment fit the operation's kind and shape.

    A segment is the (start, count) range of elements covered by one operation of a split collective.
    """
    kind = descriptor.kind
    numel = prod(descriptor.shape)
    segment = descriptor.segment
    if numel * descriptor.itemsize > limits.TENSOR_BYTES:
        raise WireError(
            f"The descriptor specifies {numel * descriptor.itemsize} bytes; "
            f"the limit is {limits.TENSOR_BYTES}."
        )
    if descriptor.splits and (kind not in SPLIT or sum(descriptor.splits) != numel):
        raise WireError(f"The splits of {descriptor.describe()} are invalid for its kind or shape.")
    if segment and (kind not in SEGMENTED or sum(segment) > numel):
        raise WireError(f"The segment of {descriptor.describe()} is invalid for its kind or shape.")


_decode_small = lru_cache(maxsize=4096)(_decode)
_decode_large = lru_cache(maxsize=32)(_decode)
