"""Plans for collectives: which machine reduces which bytes, in which order, and where they are sent."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import accumulate, pairwise
from math import ceil, prod
from typing import NamedTuple

from frogzmq.errors import Mismatch
from frogzmq.types import REDUCING, Descriptor, Mode, OpKind, Order, PeerId, ReduceOp, Role, dtype_of
from frogzmq.wire.limits import CHUNK_BYTES, INLINE_BYTES, POST_BODY_BYTES

# The bytes of a collective are divided in three ways:
#
# * A **part** is the contribution of one machine (order `machine`) or one rank (order `rank`).
# * A **span** is a byte range of a part that is sent as one chunk.
# * A **piece** is a byte range of the *result*. Its *sources* are the part chunks that it is reduced from.
#   Its *reducers* are the machines that compute it, and its *receivers* are the machines that get a copy.
#
# In mode `faithful`, every machine that needs a piece reduces it. In mode `shard`, a single *owner* reduces
# it and sends it to the receivers. A broadcast is treated as a reduction with one source, and an all_gather
# as a reduction with one source per piece, so `core.collectives.op` can execute every kind of collective.
#
# A **host index** (`host` in the code) is a machine's position in `Plan.hosts`. A **descriptor** states what
# was called: the kind of collective, its reduce op, dtype, shape and root. The option `order` selects the
# reduction order.
#
# If the result has a different shape than a contribution, or differs between machines, a `ResultLayout` gives
# the position of each piece. The result of one rank is its *interval*, and a machine's result buffer holds
# the intervals of its ranks back to back.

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


GATHER_KINDS = (OpKind.ALL_GATHER, OpKind.GATHER)
SCATTER_KINDS = (OpKind.SCATTER, OpKind.REDUCE_SCATTER, OpKind.ALL_TO_ALL)


def append_spans(spans: list[Span], start: int, stop: int, owner: int, max_span_bytes: int) -> None:
    """Append spans of at most `max_span_bytes` that cover `start:stop` and belong to `owner`."""
    for offset in range(start, stop, max_span_bytes):
        spans.append(Span(len(spans), offset, min(offset + max_span_bytes, stop), owner))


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


# Kinds in which each piece combines the same span of every part.
COMBINING_KINDS = (*REDUCING, OpKind.BARRIER)


@dataclass(frozen=True, slots=True)
class Machine:
    """One machine of a group and its ranks in ascending order."""

    peer: PeerId
    ranks: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Part:
    """One unit of contribution. The inputs of `ranks` are reduced on `host` before they are sent."""

    index: int
    host: int
    ranks: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Span:
    """Bytes `start:stop` of a part.

    `owner` is the host index of the machine that reduces the span in mode `shard`, or of the only machine
    that needs it.
    """

    index: int
    start: int
    stop: int
    owner: int


Spans = tuple[Span, ...]


class Piece(NamedTuple):
    """A piece in a `ResultLayout`: `nbytes` at `offset` in the result buffer of each machine in `hosts`.

    Its source is span `span` of part `part`. If `part` is -1, it is reduced from that span of every part.
    """

    offset: int
    nbytes: int
    part: int
    span: int
    hosts: tuple[int, ...]


class Interval(NamedTuple):
    """The result of one rank: bytes `start:stop` of its machine's result buffer.

    It consists of pieces `first_piece:stop_piece`.
    """

    start: int
    stop: int
    first_piece: int
    stop_piece: int


@dataclass(frozen=True)
class ResultLayout:
    """The source of each piece and its position in each machine's result buffer."""

    pieces: tuple[Piece, ...]
    piece_index: tuple[tuple[int, ...], ...]  # Indexed by part, then by span.
    intervals: dict[int, Interval]  # By rank. Ranks that receive no data have no entry.
    result_bytes: tuple[int, ...]  # The size of each machine's result buffer, by host index.


@dataclass(frozen=True)
class Plan:
    """Everything that the machines of a group must agree on to run one operation.

    Machines are identified by their index in `hosts`.
    """

    descriptor: Descriptor
    hosts: tuple[Machine, ...]
    mode: Mode  # `FAITHFUL` or `SHARD`. `AUTO` has already been resolved.
    order: Order
    parts: tuple[Part, ...]
    part_spans: tuple[Spans, ...]  # The spans of each part.
    layout: ResultLayout | None = None
    """None if the result is the same on every machine and has the shape and spans of a contribution."""
    ring_chunks: tuple[int, ...] = ()
    """For order `gloo`, the ring chunk that contains each span. It determines which rank is reduced first."""

    @cached_property
    def size(self) -> int:
        return sum(len(host.ranks) for host in self.hosts)

    @cached_property
    def divide_by(self) -> int:
        """The divisor applied to the sum for `ReduceOp.AVG`, or 0 if there is no division."""
        return self.size if self.descriptor.reduce == ReduceOp.AVG else 0

    @cached_property
    def spans(self) -> Spans:
        """The spans of the first part. Without a `layout`, all parts have the same spans."""
        return self.part_spans[0]

    @cached_property
    def part_nbytes(self) -> tuple[int, ...]:
        return tuple(self.descriptor.input_bytes(part.ranks[0], self.size) for part in self.parts)

    @cached_property
    def fan_in(self) -> int:
        """The number of part chunks that each piece is reduced from."""
        return len(self.parts) if self.descriptor.kind in COMBINING_KINDS else 1

    @cached_property
    def num_pieces(self) -> int:
        """The total number of pieces across all results. There is at least one, which may be empty."""
        return len(self.layout.pieces) if self.layout is not None else len(self.spans)

    @cached_property
    def root_host(self) -> int:
        """The host index of the root rank, or -1 if the operation has no root."""
        root = self.descriptor.root
        return next((i for i, host in enumerate(self.hosts) if root in host.ranks), -1)

    @cached_property
    def incoming_bytes(self) -> tuple[int, ...]:
        """For each machine, the total size in bytes of the part chunks it receives from other machines."""
        totals = [0] * len(self.hosts)
        remote_parts = [sum(part.host != host for part in self.parts) for host in range(len(self.hosts))]
        for piece in range(self.num_pieces):
            start, stop = self.bounds(piece)
            for host in self.reducers(piece):
                remote_sources = remote_parts[host]
                if self.fan_in != len(self.parts):
                    remote_sources = int(self.parts[self.sources(piece)[0][0]].host != host)
                totals[host] += (stop - start) * remote_sources
        return tuple(totals)

    def result_nbytes(self, host: int) -> int:
        return self.layout.result_bytes[host] if self.layout is not None else self.descriptor.nbytes

    def interval(self, rank: int) -> Interval | None:
        """Return the location of a rank's result, or None if the rank receives no data."""
        if self.layout is not None:
            return self.layout.intervals.get(rank)
        if self.descriptor.output_bytes(rank, self.size) < 0:
            return None
        return Interval(0, self.descriptor.nbytes, 0, self.num_pieces)

    def piece_of(self, part: int, span: int) -> int:
        """Return the index of the piece that a part chunk is a source of."""
        return self.layout.piece_index[part][span] if self.layout is not None else span

    def bounds(self, piece: int) -> tuple[int, int]:
        """Return a piece's (start, stop) byte offsets in the result buffer of each machine that needs it."""
        if self.layout is not None:
            row = self.layout.pieces[piece]
            return row.offset, row.offset + row.nbytes
        return self.spans[piece].start, self.spans[piece].stop

    def chunk_bounds(self, role: int, part: int, index: int) -> tuple[int, int]:
        """Return a chunk's (start, stop) offsets in its part or the result, or (0, -1) if it is invalid."""
        if role != Role.PART:
            return self.bounds(index) if 0 <= index < self.num_pieces else (0, -1)
        if 0 <= part < len(self.part_spans) and 0 <= index < len(self.part_spans[part]):
            span = self.part_spans[part][index]
            return span.start, span.stop
        return 0, -1

    def sources(self, piece: int) -> list[tuple[int, int]]:
        """Return the sources of a piece as (part, span) pairs, in reduction order."""
        span = piece
        if self.layout is not None:
            row = self.layout.pieces[piece]
            if row.part >= 0:
                return [(row.part, row.span)]
            span = row.span
        if self.ring_chunks:
            first = self.ring_chunks[span] - 1
            world_size = len(self.parts)
            return [((first - step) % world_size, span) for step in range(world_size)]
        return [(part.index, span) for part in self.parts]

    def needs_result(self, host: int) -> bool:
        """Return whether a machine needs the result. In a reduce or gather, only the root's machine does."""
        return self.descriptor.kind not in (OpKind.REDUCE, OpKind.GATHER) or host == self.root_host

    def reducers(self, piece: int) -> tuple[int, ...]:
        """Return the machines that compute a piece from its sources."""
        if self.layout is not None:
            return self.layout.pieces[piece].hosts
        kind = self.descriptor.kind
        if self.mode == Mode.SHARD:
            owner = self.spans[piece].owner
            if kind == OpKind.BROADCAST and owner != self.root_host:
                return (owner, self.root_host)
            return (owner,)
        if kind == OpKind.REDUCE:
            return (self.root_host,)
        return tuple(range(len(self.hosts)))

    def receivers(self, piece: int) -> tuple[int, ...]:
        """Return the machines that get a piece from its owner instead of computing it."""
        if self.mode != Mode.SHARD or self.layout is not None:
            return ()
        reducers = self.reducers(piece)
        return tuple(h for h in range(len(self.hosts)) if h not in reducers and self.needs_result(h))

    def sender(self, piece: int) -> int:
        """Return the machine that sends a reduced piece to its receivers."""
        return self.spans[piece].owner

    def part_targets(self, part: int, span: int) -> tuple[int, ...]:
        """Return the other machines that a part chunk is sent to."""
        origin = self.parts[part].host
        return tuple(h for h in self.reducers(self.piece_of(part, span)) if h != origin)

    def expects_chunk(self, host: int, role: int, part: int, index: int) -> bool:
        """Return whether a machine needs a chunk according to the plan, regardless of the sender."""
        if role == Role.RESULT:
            return index < self.num_pieces and host in self.receivers(index)
        known = part < len(self.parts) and index < len(self.part_spans[part])
        return known and host in self.reducers(self.piece_of(part, index))


def make_hosts(peer_of_rank: dict[int, PeerId]) -> tuple[Machine, ...]:
    """Group ranks by machine. Machines are ordered by their lowest rank."""
    ranks: dict[PeerId, list[int]] = {}
    for rank in sorted(peer_of_rank):
        ranks.setdefault(peer_of_rank[rank], []).append(rank)
    return tuple(Machine(peer, tuple(peer_ranks)) for peer, peer_ranks in ranks.items())


# Maximum total operand size for reducing a piece synchronously, without a worker.
MAX_SYNC_REDUCE_BYTES = 256 << 10
SYNCHRONIZING_KINDS = (
    OpKind.ALL_REDUCE,
    OpKind.ALL_GATHER,
    OpKind.BARRIER,
    OpKind.REDUCE_SCATTER,
    OpKind.ALL_TO_ALL,
)
"""Kinds in which every rank waits for every other rank, so no rank can finish early."""


class ReaderGroup(NamedTuple):
    """Local ranks that read the same interval: pieces `first_piece:stop_piece`, from byte offset `start`."""

    ranks: tuple[int, ...]
    start: int
    first_piece: int
    stop_piece: int


class LocalPlan:
    """The work that a plan assigns to machine `my_host`, computed once for all operations with that plan.

    A training loop repeats a handful of plans. Querying the plan for every span of every operation would cost
    more than the rest of the operation's bookkeeping. `Op` copies the counters here as its initial state.
    """

    def __init__(self, plan: Plan, my_host: int) -> None:
        self.plan = plan
        self.my_host = my_host
        descriptor = plan.descriptor
        ranks = plan.hosts[my_host].ranks
        local_parts = [part for part in plan.parts if part.host == my_host]
        self.part_of: dict[int, Part] = {rank: part for part in local_parts for rank in part.ranks}
        self.input_bytes = {rank: plan.part_nbytes[part.index] for rank, part in self.part_of.items()}
        # The number of chunks in the local parts.
        self.num_local_chunks = sum(len(plan.part_spans[part.index]) for part in local_parts)
        # For each local part and each of its spans, the machines that the chunk is sent to.
        self.targets = {
            part.index: [
                plan.part_targets(part.index, span) for span in range(len(plan.part_spans[part.index]))
            ]
            for part in local_parts
        }
        pieces = range(plan.num_pieces)
        # For each piece, whether this machine reduces it, and whether it receives it from the owner.
        self.reduces = [my_host in plan.reducers(piece) for piece in pieces]
        receivers = [plan.receivers(piece) for piece in pieces]
        self.receives = [my_host in hosts for hosts in receivers]
        # For each piece, the machines that this machine sends it to.
        self.result_targets = [
            hosts if hosts and plan.sender(piece) == my_host else () for piece, hosts in enumerate(receivers)
        ]
        # For each piece, the number of sources that this machine needs in order to reduce it.
        self.sources_per_piece = [plan.fan_in if reduces else 0 for reduces in self.reduces]
        # Pieces that are reduced or received here.
        self.num_local_pieces = sum(self.reduces) + sum(self.receives)
        source_parts = (part for piece in pieces if self.reduces[piece] for part, _ in plan.sources(piece))
        # For each part, the number of its chunks that are needed here.
        self.chunks_per_part = dict(Counter(source_parts))
        # The number of parts that must each supply a chunk before any output is delivered to a rank. A piece
        # that is reduced from all parts proves that all ranks called the same operation. A gathered or
        # scattered piece proves it for only one part.
        self.parts_to_confirm = 0 if plan.layout is None else len(self.chunks_per_part)
        self.result_intervals: dict[int, Interval] = {
            rank: interval for rank in ranks if (interval := plan.interval(rank)) is not None
        }
        self.max_result_bytes = max((i.stop - i.start for i in self.result_intervals.values()), default=0)
        root = descriptor.root if descriptor.kind == OpKind.SCATTER else -1
        barrier = descriptor.kind == OpKind.BARRIER
        # Ranks that do not depend on any other rank: those that only contribute, and the root of a scatter.
        self.independent_ranks = frozenset(
            rank
            for rank in self.part_of
            if not barrier and (rank not in self.result_intervals or rank == root)
        )
        # `reader_group_of_piece` and `reader_group_of_rank` hold indices into `reader_groups`.
        self.reader_groups, self.reader_group_of_piece = self._group_readers()
        self.reader_group_of_rank = {
            rank: index for index, group in enumerate(self.reader_groups) for rank in group.ranks
        }
        self.first_pieces = [readers.first_piece for readers in self.reader_groups]
        self.initial_next_span = dict.fromkeys(self.targets, 0)
        self._init_fast_paths(plan, local_parts, ranks)

    def _init_fast_paths(self, plan: Plan, local_parts: list[Part], ranks: tuple[int, ...]) -> None:
        """Set the flags and precomputed values for the fast paths of small operations."""
        descriptor = plan.descriptor
        self.single_piece_no_prereduce = plan.num_pieces == 1 and all(
            len(part.ranks) == 1 for part in local_parts
        )
        """Whether there is only one piece, and no local part has to be reduced across ranks first."""
        self.small_intranode = (
            len(plan.hosts) == 1
            and descriptor.kind in SYNCHRONIZING_KINDS
            and (max_bytes := max((*self.input_bytes.values(), self.max_result_bytes))) <= INLINE_BYTES
            and max_bytes + len(descriptor.encoded) <= POST_BODY_BYTES
        )
        """Whether all ranks are on this machine and can run the operation in one step without the peer."""
        start, stop = plan.bounds(0)
        copies = plan.fan_in + len(ranks)
        self.reduces_synchronously = (
            plan.num_pieces == 1
            and not self.result_targets[0]
            and (stop - start) * copies <= MAX_SYNC_REDUCE_BYTES
        )
        """Whether the operation's only piece is reduced synchronously and is not sent to other machines."""
        max_bytes = max(*self.input_bytes.values(), self.max_result_bytes, 0)
        self.can_defer_close = (
            len(plan.hosts) > 1
            and self.reduces_synchronously
            and self.reduces[0]
            and plan.layout is None
            and descriptor.kind in SYNCHRONIZING_KINDS
            and max_bytes <= INLINE_BYTES
        )
        """Whether the operation holds so little memory that closing it can be deferred."""
        self.first_piece_sources = plan.sources(0)

    @cached_property
    def in_place(self) -> bool:
        """Whether the result is stored in the input buffer of a local rank.

        Overwriting the input is safe on a single machine. It is also safe in a sharded all_reduce, because
        each span goes to a single owner, and the owner has received it by the time the result comes back. On
        the root's machine in a broadcast or scatter, the result *is* the input.
        """
        plan = self.plan
        kind = self.plan.descriptor.kind
        if kind in (OpKind.BROADCAST, OpKind.SCATTER):
            return self.my_host == plan.root_host
        sharded_all_reduce = plan.mode == Mode.SHARD and kind == OpKind.ALL_REDUCE
        return sharded_all_reduce or (len(plan.hosts) == 1 and kind in REDUCING)

    @cached_property
    def inputs_used_once(self) -> bool:
        """Whether received part chunks are needed only here, so that no third machine will request them."""
        sharded_all_reduce = self.plan.mode == Mode.SHARD and self.plan.descriptor.kind == OpKind.ALL_REDUCE
        return sharded_all_reduce or len(self.plan.hosts) == 2

    def has_one_receiver(self, role: Role) -> bool:
        """Return whether each chunk of this role goes to a single machine, which never forwards it."""
        return self.inputs_used_once if role == Role.PART else len(self.plan.hosts) == 2

    @cached_property
    def retained_bytes(self) -> int:
        """The bytes that the operation may hold in addition to the local inputs and the result.

        These are received part chunks, and pieces that are reduced only on behalf of other machines.
        """
        plan = self.plan
        retained = self.plan.incoming_bytes[self.my_host]
        if not plan.needs_result(self.my_host) and plan.mode == Mode.SHARD and plan.layout is None:
            retained += sum(span.stop - span.start for span in plan.spans if span.owner == self.my_host)
        return retained

    def _group_readers(self) -> tuple[tuple[ReaderGroup, ...], bytes | list[int]]:
        """Group the local ranks by the interval that they read.

        Returns the groups, and the index of the group that reads each piece.
        """
        plan = self.plan
        ranks_by_interval = dict[Interval, list[int]]()
        if plan.descriptor.kind == OpKind.BARRIER:
            return (ReaderGroup(plan.hosts[self.my_host].ranks, 0, 0, plan.num_pieces),), bytes(
                plan.num_pieces
            )
        for rank, interval in self.result_intervals.items():
            ranks_by_interval.setdefault(interval, []).append(rank)
        groups = tuple(
            ReaderGroup(tuple(ranks), shared.start, shared.first_piece, shared.stop_piece)
            for shared, ranks in ranks_by_interval.items()
        )
        if len(groups) <= 1:  # `bytes(n)` is a compact sequence of n zeros: every piece is in group 0.
            return groups or (ReaderGroup((), 0, 0, plan.num_pieces),), bytes(plan.num_pieces)
        group_of_piece = [0] * plan.num_pieces
        for index, group in enumerate(groups):
            group_of_piece[group.first_piece : group.stop_piece] = [index] * (
                group.stop_piece - group.first_piece
            )
        return groups, group_of_piece


# Shard sizes are chosen by water-filling: machines with more spare bandwidth get more of the work. A *share*
# is the size of a machine's shard relative to the whole tensor.
#
# Take a tensor of S bytes and N machines with shares f that sum to 1. Machine i sends its contribution to the
# shards of the other machines, and sends its own reduced shard to the other N - 1 machines. In total it sends
# S * (1 + (N - 2) * f_i) bytes and receives the same amount. A share therefore costs time only on its owner's
# link, and a machine without a share moves each byte once in each direction, which is the lower bound.
#
# The shares below minimize the time of the slowest machine. Each machine gets as much as its spare bandwidth
# allows during that time (max-min fairness; Bertsekas & Gallager, Data Networks, section 6.5).

TOTAL_SHARES = 4096  # Shares are integers that sum to this value, so that every machine rounds identically.
# A link of unknown bandwidth is assumed to be this many times the fastest known link.
UNKNOWN_RATE_FACTOR = 64.0
MIN_TURN_BYTES = 16 << 10
MIN_TURN_S = 0.01
"""An owner's turn (see `split_spans`) covers at least `MIN_TURN_BYTES`, and at least this many seconds of
transfer on the slowest link. Each chunk costs the peers' event loops about half a millisecond in total."""
FAST_LINK_TURN_BYTES = 512 << 10  # Two machines whose turns would be this long use full-size chunks.
UNKNOWN_RATE_TURN_BYTES = 32 << 10
"""The minimum turn size if no bandwidth is known. A chunk is forwarded only after it has fully arrived, and a
large chunk takes seconds on a slow link that ten connections share."""


def min_turn_bytes(rates: Sequence[float]) -> int | None:
    """Return the minimum size of an owner's turn in `split_spans`, or None to use full-size chunks.

    Turns that are short relative to the bandwidth keep all links busy from the start. Two machines keep each
    other's links busy anyway, and full-size chunks have the lowest overhead. `rates` is in bits per second.
    """
    known = [rate for rate in rates if rate > 0]
    if not known:
        return UNKNOWN_RATE_TURN_BYTES if len(rates) > 2 else None
    turn_bytes = max(MIN_TURN_BYTES, int(min(known) / 8 * MIN_TURN_S))
    return None if len(rates) == 2 and turn_bytes >= FAST_LINK_TURN_BYTES else turn_bytes


def bottleneck_time(rates: Sequence[float], shares: Sequence[float] | None) -> float:
    """Return the relative transfer time of the slowest machine for these `shares` (None for equal shares)."""
    link_rates = _fill_unknown_rates(rates)
    count = len(rates)
    total = sum(shares) if shares is not None else count
    weights = shares if shares is not None else [1.0] * count
    return max(
        (1 + (count - 2) * weight / total) / rate for weight, rate in zip(weights, link_rates, strict=True)
    )


def _fill_unknown_rates(rates: Sequence[float]) -> list[float]:
    """Return `rates` with each unknown rate (0) replaced by a rate far above the known ones."""
    assumed_rate = UNKNOWN_RATE_FACTOR * max(rates)
    return [rate if rate > 0 else assumed_rate or 1.0 for rate in rates]


def owner_shares(rates: Sequence[float]) -> list[int] | None:
    """Return each machine's share of an all_reduce out of `TOTAL_SHARES`, or None for equal shares.

    A rate of 0 means that the bandwidth is unknown.
    """
    known = [rate for rate in rates if rate > 0]
    if len(rates) < 3 or not known or (min(known) == max(known) and len(known) == len(rates)):
        return None  # With two machines, the shares do not affect how many bytes are sent.
    link_rates = _fill_unknown_rates(rates)
    # The spare capacity of each link during the time that the slowest link needs for its own contribution.
    spare = [rate / min(link_rates) - 1.0 for rate in link_rates]
    if sum(spare) >= len(rates) - 2:
        shares = spare
    else:
        # Every link is needed. Solving sum(T * rate - 1) = N - 2 gives the time T for which all are busy.
        time = (2 * len(rates) - 2) / sum(link_rates)
        shares = [max(time * rate - 1.0, 0.0) for rate in link_rates]
    return _round_shares(shares)


def rooted_shares(rates: Sequence[float]) -> list[int] | None:
    """Return each machine's share of a broadcast or reduce, or None for equal shares.

    An owner forwards N - 2 copies of its shard in a broadcast, and receives N - 1 contributions to it in a
    reduce. No other traffic on its link depends on the shares. The shares are therefore proportional to the
    rates, which does not amplify measurement errors.
    """
    if len(rates) < 3 or min(rates) == max(rates):
        return None
    fastest = max(rates)
    return _round_shares([rate or fastest for rate in rates])


def _round_shares(shares: Sequence[float]) -> list[int]:
    """Scale shares to integers that sum to `TOTAL_SHARES`. The largest share absorbs the remainder."""
    total = sum(shares)
    rounded = [int(share / total * TOTAL_SHARES) for share in shares]
    rounded[rounded.index(max(rounded))] += TOTAL_SHARES - sum(rounded)
    return rounded


# All machines must make identical plans, so increment this whenever the planning rules change.
PLAN_VERSION = 5
ALIGN = 64  # Spans start at multiples of this size, which aligns them to every dtype and to cache lines.
TWO_HOST_SHARD_BYTES = 2 << 20
"""The minimum size at which an all_reduce between two machines is sharded.

Both modes send the same number of bytes, but sharding reduces each byte once instead of twice. The results of
one half are sent while the inputs of the other half arrive, so sharding adds no time if sending half the
tensor takes longer than the one-way latency. The drawback is that the operation fails if the other machine
fails before it has sent its half of the result.
"""
# For a tensor of at least this many chunks, the chunk size is doubled. The pipeline stays full anyway.
LARGE_TENSOR_CHUNKS = 48
TWO_HOST_LARGE_TENSOR_CHUNKS = 16  # Two machines need fewer chunks to fill it.
# The target number of turns per owner (see `split_spans`), provided that each turn reaches the minimum size.
TARGET_TURNS = 24
MIN_TURNS = 8
"""The minimum number of turns on links of any speed, provided that each turn covers `SHORT_TURN_BYTES`.

The results of one turn are sent while the sources of the next arrive, so k turns take about 1 + 1/k times the
lower bound.
"""
SHORT_TURN_BYTES = 128 << 10
LONG_TURN_BYTES = 256 << 10
"""More than `TARGET_TURNS` are used to keep turns near this size, because links idle in the last turn."""


def resolve_mode(descriptor: Descriptor, hosts: int, mode: Mode, small_bytes: int) -> Mode:
    """Resolve mode `auto` to `faithful` or `shard`.

    `faithful` needs only one exchange. It is chosen for small tensors, where latency dominates, for gathers
    and scatters, and for two machines, except for a large all_reduce. Everything else uses `shard`.
    """
    if mode != Mode.AUTO:
        return mode
    if hosts == 2 and descriptor.kind == OpKind.ALL_REDUCE and descriptor.nbytes >= TWO_HOST_SHARD_BYTES:
        return Mode.SHARD
    if hosts <= 2 or descriptor.nbytes <= small_bytes or descriptor.kind in (*GATHER_KINDS, *SCATTER_KINDS):
        return Mode.FAITHFUL
    return Mode.SHARD


def is_sharded(descriptor: Descriptor, hosts: int, mode: Mode, small_bytes: int) -> bool:
    """Return whether the operation is divided among owners, which makes its plan depend on bandwidth."""
    if descriptor.kind in (*GATHER_KINDS, *SCATTER_KINDS, OpKind.BARRIER):
        return False
    return resolve_mode(descriptor, hosts, mode, small_bytes) == Mode.SHARD


def split_spans(
    nbytes: int, owners: list[int], shares: list[float], max_span_bytes: int, turn_bytes: int | None = None
) -> Spans:
    """Split `nbytes` into spans of at most `max_span_bytes` and assign them to owners by their `shares`.

    Owners take turns along the tensor. Spans are sent in order, so this keeps every owner receiving sources
    and sending results throughout the operation. With one contiguous range per owner, the last owner would
    start only when the first had nearly finished.

    An owner's *deficit* is the number of bytes by which it is behind its share. In each turn, an owner gets
    its deficit if that is large enough for a span, and in the last turn it gets whatever remains (deficit
    round robin; Shreedhar & Varghese, 1995). There are at least enough turns for the largest share to fit
    into one full-size chunk per turn. More turns are used if the average turn still covers `turn_bytes`, or
    to reach `MIN_TURNS`.

    Shares do not have to sum to 1. An owner with a share of 0 gets nothing, unless all shares are 0, in which
    case they are treated as equal. The result always has at least one span, which may be empty.
    """
    weighted = [(owner, share) for owner, share in zip(owners, shares, strict=True) if share > 0]
    weighted = weighted or [(owner, 1.0) for owner in owners]
    total = sum(share for _, share in weighted)
    largest = nbytes * max(share for _, share in weighted) / total
    num_turns = max(1, ceil(largest / max_span_bytes))
    if len(weighted) == 1:
        num_turns = 1  # A single owner does not take turns.
    elif turn_bytes is not None:
        max_turns = max(TARGET_TURNS, nbytes // (LONG_TURN_BYTES * len(weighted)))
        min_turns = min(MIN_TURNS, nbytes // (SHORT_TURN_BYTES * len(weighted)))
        num_turns = max(num_turns, min_turns, min(max_turns, nbytes // (turn_bytes * len(weighted))))
    min_span_bytes = nbytes / (2 * num_turns * len(weighted))
    spans: list[Span] = []
    assigned = [0] * len(weighted)
    offset = 0
    for turn in range(1, num_turns + 1):
        for i, (owner, share) in enumerate(weighted):
            deficit = int(nbytes * share * turn / total / num_turns) // ALIGN * ALIGN - assigned[i]
            if turn == num_turns:
                deficit = min(deficit, nbytes - offset) if i + 1 < len(weighted) else nbytes - offset
            elif deficit < min_span_bytes:
                continue
            append_spans(spans, offset, offset + deficit, owner, max_span_bytes)
            assigned[i] += deficit
            offset += deficit
    return tuple(spans) or (Span(0, 0, 0, weighted[0][0]),)


def make_parts(descriptor: Descriptor, hosts: Sequence[Machine], order: Order) -> tuple[Part, ...]:
    """Return the parts of an operation, in the order in which they are reduced or concatenated."""
    host_of = {rank: index for index, host in enumerate(hosts) for rank in host.ranks}
    if descriptor.kind in (OpKind.BROADCAST, OpKind.SCATTER):
        return (Part(0, host_of[descriptor.root], (descriptor.root,)),)
    if descriptor.kind in COMBINING_KINDS and order == Order.MACHINE and len(hosts) > 1:
        return tuple(Part(i, i, host.ranks) for i, host in enumerate(hosts))
    # On a single machine, order `machine` also means one reduction in rank order.
    return tuple(Part(rank, host_of[rank], (rank,)) for rank in sorted(host_of))


def make_plan(
    descriptor: Descriptor,
    hosts: tuple[Machine, ...],
    mode: Mode,
    order: Order,
    *,
    chunk_bytes: int,
    small_bytes: int,
    shares: Sequence[float] | None = None,
    turn_bytes: int | None = None,
) -> Plan:
    """Build the plan for one operation.

    `shares` gives the relative shard size of each machine, or is None for equal shards.

    Raises:
        Mismatch: If this group cannot run the operation, for example because the root is not a member.
    """
    ranks = [rank for host in hosts for rank in host.ranks]
    problem = descriptor.group_mismatch(ranks)
    if problem:
        raise Mismatch(f"{descriptor.describe()}: {problem}")
    mode = resolve_mode(descriptor, len(hosts), mode, small_bytes)
    parts = make_parts(descriptor, hosts, order)
    largest = max(descriptor.input_bytes(part.ranks[0], len(ranks)) for part in parts)
    if descriptor.segment:  # The other segments of the tensor keep the pipeline full too.
        largest = prod(descriptor.shape) * descriptor.itemsize
    if largest >= (TWO_HOST_LARGE_TENSOR_CHUNKS if len(hosts) == 2 else LARGE_TENSOR_CHUNKS) * chunk_bytes:
        chunk_bytes = min(2 * chunk_bytes, CHUNK_BYTES)
    max_span_bytes = max(ALIGN, chunk_bytes // ALIGN * ALIGN)
    ranges = ring_ranges(descriptor, len(ranks)) if order == Order.GLOO else ()
    layout = None
    if descriptor.kind in GATHER_KINDS:
        part_spans, layout = gather_layout(descriptor, hosts, parts, max_span_bytes)
    elif descriptor.kind in SCATTER_KINDS:
        part_spans, layout = scatter_layout(
            descriptor, hosts, parts, max_span_bytes, [ring_range.start for ring_range in ranges]
        )
    else:
        owners, weights = _owners(descriptor, hosts, mode, shares)
        if ranges:
            spans = split_ring_spans(ranges, owners, weights, max_span_bytes)
        else:
            spans = split_spans(descriptor.nbytes, owners, weights, max_span_bytes, turn_bytes)
        part_spans = (spans,) * len(parts)
    return Plan(
        descriptor,
        hosts,
        mode,
        order,
        parts,
        part_spans,
        layout,
        ring_chunks_of_spans(part_spans[0], ranges) if ranges else (),
    )


def _owners(
    descriptor: Descriptor, hosts: Sequence[Machine], mode: Mode, shares: Sequence[float] | None
) -> tuple[list[int], list[float]]:
    """Return the host indices of the owners and the relative size of each owner's shard."""
    if descriptor.kind == OpKind.BARRIER:
        return [0], [1.0]
    root = next((i for i, host in enumerate(hosts) if descriptor.root in host.ranks), 0)
    if mode == Mode.FAITHFUL:
        return [root], [1.0]  # Nothing is sharded, so more owners would only add span boundaries.
    weights = list(shares) if shares is not None else [1.0] * len(hosts)
    if descriptor.kind == OpKind.BROADCAST and len(hosts) > 1:
        weights[root] = 0.0  # The source sends each byte once, and the other machines forward it.
    return list(range(len(hosts))), weights
