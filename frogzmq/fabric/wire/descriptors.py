"""Decodes and validates the canonical text form of an operation's descriptor."""

from __future__ import annotations

import json
from functools import lru_cache
from math import prod

from frogzmq.base.types import SEGMENTED, SPLIT, Descriptor, OpKind, ReduceOp
from frogzmq.errors import WireError
from frogzmq.fabric.wire import limits

#: Thousands of descriptors up to this size are cached, but only 32 longer ones.
SMALL_DESCRIPTOR_BYTES = 1024


def decode_descriptor(encoded: bytes) -> Descriptor:
    """Decode and cache a canonically encoded descriptor. Raises ``WireError`` for any other input."""
    return _decode_small(encoded) if len(encoded) <= SMALL_DESCRIPTOR_BYTES else _decode_large(encoded)


def _decode(encoded: bytes) -> Descriptor:
    if len(encoded) > limits.DESCRIPTOR_BYTES:
        raise WireError(f"The descriptor has {len(encoded)} bytes; the limit is {limits.DESCRIPTOR_BYTES}.")
    try:
        kind, reduce, dtype, shape, root, *rest = json.loads(encoded)
        # The splits and the segment are optional and default to empty. Any further field fails this
        # unpacking.
        splits, segment = [*rest, [], []][: max(2, len(rest))]
        if not isinstance(dtype, str) or not all(map(_is_size_list, (shape, splits, segment))):
            raise WireError("The descriptor's fields have the wrong types.")
        if type(root) is not int or len(shape) > limits.DIMS:
            raise WireError(f"A descriptor must have an integer root and at most {limits.DIMS} dimensions.")
        if not -1 <= root < limits.RANKS:
            raise WireError(f"The descriptor has root rank {root}; expected -1 to {limits.RANKS - 1}.")
        descriptor = Descriptor(
            OpKind(kind), ReduceOp(reduce), dtype, tuple(shape), root, tuple(splits), _parse_segment(segment)
        )
        _check_consistency(descriptor)
    except WireError:
        raise
    except (ValueError, TypeError, RecursionError) as error:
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


def _parse_segment(value: list[int]) -> tuple[int, int] | tuple[()]:
    if len(value) not in (0, 2) or (value and not value[1]):
        raise WireError(f"A descriptor's segment must be a start index and a nonzero count, not {value}.")
    return (value[0], value[1]) if value else ()


def _is_size_list(value: object) -> bool:
    return isinstance(value, list) and all(type(n) is int and n >= 0 for n in value)


_decode_small = lru_cache(maxsize=4096)(_decode)
_decode_large = lru_cache(maxsize=32)(_decode)
