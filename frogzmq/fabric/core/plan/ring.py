"""Divides a tensor as Gloo's ring does, to reproduce Gloo's reduction order."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from itertools import accumulate
from typing import NamedTuple

from frogzmq.base.types import REDUCING, Descriptor, OpKind, dtype_of
from frogzmq.fabric.core.plan.model import (
    Span,
    Spans,
)

RING_SEGMENT_BYTES = 1 << 20  # The largest segment that Gloo sends along its ring. See `ring_ranges`.
# Dtype kinds whose result depends on the reduction order. Integer results do not depend on it.
ORDER_SENSITIVE_DTYPE_KINDS = ("float", "half")


class RingRange(NamedTuple):
    """Bytes `start:stop` of a contribution, which belong to chunk number `chunk` of Gloo's ring."""

    start: int
    stop: int
    chunk: int


def ring_chunk_nbytes(kind: OpKind, nbytes: int, itemsize: int, world_size: int) -> int:
    """Return the size in bytes of Gloo's ring chunks. The last chunks may be shorter or empty."""
    if not nbytes:
        return 0
    max_segment = itemsize * max(1, RING_SEGMENT_BYTES // itemsize)
    if kind == OpKind.REDUCE:
        segment = _round_up(min(_ceil_div(nbytes, 2 * world_size), max_segment), itemsize)
        segments = _round_up(max(_ceil_div(nbytes, segment), 2 * world_size), world_size)
    else:
        segments = _round_up(max(_ceil_div(nbytes, max_segment), 2 * world_size), world_size)
        segment = _round_up(_ceil_div(nbytes, segments), itemsize)
    return segments // world_size * segment


def ring_ranges(descriptor: Descriptor, world_size: int) -> tuple[RingRange, ...]:
    """Split a contribution into the chunks of Gloo's ring, to reproduce Gloo's reduction order.

    Returns an empty tuple if the order does not affect the operation's result. These ring chunks are Gloo's
    own division of the tensor, and are unrelated to the chunks that peers send.

    Gloo reduces along a ring of P ranks and splits the tensor into P chunks. Chunk c starts as the input of
    rank c - 1, visits ranks c - 2, c - 3, ..., c + 1, and ends at rank c (all modulo P). Each rank adds its
    own input. Gloo sends a chunk in segments, which affect the chunk boundaries but not the order. See `ring`
    in gloo/allreduce.cc, and gloo/reduce.cc.

    In torch, Gloo's reduce_scatter is an all_reduce from which each rank takes a slice. A reduce_scatter with
    splits represents a list of tensors and uses a separate ring for each tensor.
    """
    if descriptor.kind not in REDUCING or dtype_of(descriptor.dtype).kind not in ORDER_SENSITIVE_DTYPE_KINDS:
        return ()
    blocks = descriptor.block_sizes(0, world_size) if descriptor.splits else [descriptor.nbytes]
    ranges: list[RingRange] = []
    base = 0
    for nbytes in blocks:
        chunk_size = ring_chunk_nbytes(descriptor.kind, nbytes, descriptor.itemsize, world_size)
        starts = range(0, nbytes, chunk_size) if chunk_size else range(0)
        ranges += [
            RingRange(base + offset, base + min(offset + chunk_size, nbytes), chunk)
            for chunk, offset in enumerate(starts)
        ]
        base += nbytes
    return tuple(ranges)


def split_ring_spans(
    ranges: Sequence[RingRange], owners: Sequence[int], shares: Sequence[float], max_span_bytes: int
) -> Spans:
    """Split a contribution into spans of at most `max_span_bytes` that do not cross ring chunk boundaries.

    Each owner gets a number of bytes roughly proportional to its entry in `shares`.
    """
    total = sum(shares)
    ends = list(accumulate(share / total * ranges[-1].stop for share in shares))
    spans: list[Span] = []
    for ring_range in ranges:
        for start in range(ring_range.start, ring_range.stop, max_span_bytes):
            stop = min(start + max_span_bytes, ring_range.stop)
            middle = (start + stop) / 2
            owner = next(
                (candidate for candidate, end in zip(owners, ends, strict=True) if middle <= end), owners[-1]
            )
            spans.append(Span(len(spans), start, stop, owner))
    return tuple(spans) or (Span(0, 0, 0, owners[0]),)


def ring_chunks_of_spans(spans: Spans, ranges: Sequence[RingRange]) -> tuple[int, ...]:
    """Return the index of the ring chunk that contains each span. `ranges` must be sorted by offset."""
    starts = [ring_range.start for ring_range in ranges]
    return tuple(ranges[bisect_right(starts, span.start) - 1].chunk for span in spans)


def _ceil_div(a: int, b: int) -> int:
    return -(-a // b)


def _round_up(value: int, multiple: int) -> int:
    return _ceil_div(value, multiple) * multiple
