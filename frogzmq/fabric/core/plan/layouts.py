"""The result layouts of the collectives that gather or scatter."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from itertools import pairwise

from frogzmq.base.types import Descriptor, OpKind
from frogzmq.fabric.core.plan.model import (
    COMBINING_KINDS,
    Interval,
    Machine,
    Part,
    Piece,
    ResultLayout,
    Span,
    Spans,
)
from frogzmq.fabric.core.plan.spans import (
    append_spans,
)


def gather_layout(
    descriptor: Descriptor, hosts: Sequence[Machine], parts: Sequence[Part], max_span_bytes: int
) -> tuple[tuple[Spans, ...], ResultLayout]:
    """Return each part's spans and the result layout for a gather or all_gather.

    The result is the concatenation of all parts.
    """
    world_size = len(parts)
    is_all_gather = descriptor.kind == OpKind.ALL_GATHER
    reader_hosts = tuple(i for i, host in enumerate(hosts) if is_all_gather or descriptor.root in host.ranks)
    spans_by_size: dict[int, Spans] = {}
    part_spans: list[Spans] = []
    pieces: list[Piece] = []
    piece_index: list[tuple[int, ...]] = []
    base = 0
    for part in parts:
        nbytes = descriptor.input_bytes(part.ranks[0], world_size)
        spans = spans_by_size.get(nbytes)
        if spans is None:
            new_spans: list[Span] = []
            append_spans(new_spans, 0, nbytes, reader_hosts[0], max_span_bytes)
            spans = spans_by_size[nbytes] = tuple(new_spans) or (Span(0, 0, 0, reader_hosts[0]),)
        part_spans.append(spans)
        piece_index.append(tuple(range(len(pieces), len(pieces) + len(spans))))
        pieces += [Piece(base + s.start, s.stop - s.start, part.index, s.index, reader_hosts) for s in spans]
        base += nbytes
    full_result = Interval(0, base, 0, len(pieces))
    ranks = [
        rank
        for host in reader_hosts
        for rank in hosts[host].ranks
        if is_all_gather or rank == descriptor.root
    ]
    result_bytes = tuple(base if host in reader_hosts else 0 for host in range(len(hosts)))
    return tuple(part_spans), ResultLayout(
        tuple(pieces), tuple(piece_index), dict.fromkeys(ranks, full_result), result_bytes
    )


def scatter_layout(
    descriptor: Descriptor,
    hosts: Sequence[Machine],
    parts: Sequence[Part],
    max_span_bytes: int,
    boundaries: list[int],
) -> tuple[tuple[Spans, ...], ResultLayout]:
    """Return each part's spans and the result layout for an operation in which each rank gets different data.

    Each contribution is divided into blocks, one per destination rank. A span never crosses a block boundary.
    It is sent only to the machine of its destination rank and is placed in that rank's interval.

    An empty block has no span, unless the part has no other data for that machine. In that case one empty
    chunk is sent, which confirms that the part's ranks called the same operation.

    `boundaries` lists additional offsets, in ascending order, that spans must not cross.
    """
    host_of = {rank: index for index, host in enumerate(hosts) for rank in host.ranks}
    world_size = len(host_of)
    is_reduction = descriptor.kind in COMBINING_KINDS
    # All parts of a reduce_scatter are split identically.
    distinct_parts = parts[:1] if is_reduction else parts
    part_spans: list[Spans] = []
    spans_by_destination: list[list[list[Span]]] = []  # Indexed by part, then by destination rank.
    for part in distinct_parts:
        blocks = descriptor.block_sizes(part.ranks[0], world_size)
        rank_spans = _split_blocks(blocks, host_of, max_span_bytes, boundaries)
        spans_by_destination.append(rank_spans)
        part_spans.append(tuple(span for spans in rank_spans for span in spans))
    # In a scatter, the ranks on the root's machine read their slices directly from the root's input buffer.
    in_place_host = host_of[descriptor.root] if descriptor.kind == OpKind.SCATTER else -1
    result_bytes = [0] * len(hosts)
    pieces: list[Piece] = []
    piece_index = [[0] * len(spans) for spans in part_spans]
    intervals: dict[int, Interval] = {}
    for rank in range(world_size):
        host = host_of[rank]
        first_piece = len(pieces)
        start = offset = rank * descriptor.nbytes if host == in_place_host else result_bytes[host]
        for part, rank_spans in zip(distinct_parts, spans_by_destination, strict=True):
            for span in rank_spans[rank]:
                piece_index[part.index][span.index] = len(pieces)
                source = -1 if is_reduction else part.index
                pieces.append(Piece(offset, span.stop - span.start, source, span.index, (host,)))
                offset += span.stop - span.start
        result_bytes[host] = offset
        intervals[rank] = Interval(start, offset, first_piece, len(pieces))
    if in_place_host >= 0:
        result_bytes[in_place_host] = world_size * descriptor.nbytes
    copies = len(parts) if is_reduction else 1
    piece_indices = tuple(tuple(row) for row in piece_index) * copies
    return tuple(part_spans) * copies, ResultLayout(
        tuple(pieces), piece_indices, intervals, tuple(result_bytes)
    )


def _split_blocks(
    blocks: list[int], host_of: dict[int, int], max_span_bytes: int, boundaries: list[int]
) -> list[list[Span]]:
    """Split one part's blocks into spans, and return the spans grouped by destination rank."""
    hosts_with_spans = {host_of[rank] for rank, nbytes in enumerate(blocks) if nbytes}
    spans: list[Span] = []
    rank_spans: list[list[Span]] = []
    offset = 0
    for rank, nbytes in enumerate(blocks):
        first_span = len(spans)
        owner = host_of[rank]
        inner_boundaries = boundaries[
            bisect_right(boundaries, offset) : bisect_left(boundaries, offset + nbytes)
        ]
        for start, stop in pairwise((offset, *inner_boundaries, offset + nbytes)):
            append_spans(spans, start, stop, owner, max_span_bytes)
        if owner not in hosts_with_spans:
            hosts_with_spans.add(owner)
            spans.append(Span(len(spans), offset, offset, owner))
        rank_spans.append(spans[first_span:])
        offset += nbytes
    return rank_spans
