"""A plan and the values that it consists of."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

from frogzmq.base.types import REDUCING, Descriptor, Mode, OpKind, Order, PeerId, ReduceOp, Role, dtype_of
from frogzmq.fabric.wire.blocks import SMALL_BROADCAST_BYTES, SMALL_GATHER_BYTES

GATHER_KINDS = (OpKind.ALL_GATHER, OpKind.GATHER)
SCATTER_KINDS = (OpKind.SCATTER, OpKind.REDUCE_SCATTER, OpKind.ALL_TO_ALL)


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
    that needs it. A `Route` overrides it.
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


class Fold(NamedTuple):
    """Machine `host` reduces one span of the parts `inputs` to a prefix. The first input may be a prefix."""

    host: int
    inputs: tuple[int, ...]


class Route(NamedTuple):
    """How one piece is computed and delivered in a group with several sites.

    A chunk that every machine needs goes to the gateway of its own site, from there to that of the site
    `distributor`, and from there to the other gateways. Each gateway passes it on within its site. All other
    chunks go directly to the one machine that needs them.
    """

    reducers: tuple[int, ...]
    gateways: tuple[int, ...]  # One machine of each site.
    distributor: int | None  # None if only one machine needs the piece.
    folds: tuple[Fold, ...] = ()  # Fold k produces the prefix with the part number `len(Plan.parts) + k`.
    inputs: tuple[int, ...] = ()  # The parts that the reducers combine, or empty for those of a flat plan.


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
    site_of: tuple[int, ...] = ()  # The site of each machine. Empty in a flat plan.
    routes: tuple[Route, ...] = ()  # By piece. Empty in a flat plan.
    verifies_hashes: bool = False
    """Whether the result materializes only on contribution hashes. See `core.collectives.hashes`."""
    announces_hashes: bool = False  # Whether a hash that covers several chunks is sent in its own message.

    @cached_property
    def size(self) -> int:
        return sum(len(host.ranks) for host in self.hosts)

    @cached_property
    def divide_by(self) -> int:
        """The divisor applied to the sum for `ReduceOp.AVG`, or 0 if there is no division."""
        return self.size if self.descriptor.reduce == ReduceOp.AVG else 0

    @cached_property
    def prefix_factor(self) -> int:
        """The size of a prefix relative to its span. The prefix of a narrow dtype is in float32."""
        return dtype_of(self.descriptor.dtype).widening

    @cached_property
    def spans(self) -> Spans:
        """The spans of the first part. Without a `layout`, all parts have the same spans."""
        return self.part_spans[0]

    @cached_property
    def part_nbytes(self) -> tuple[int, ...]:
        return tuple(self.descriptor.input_bytes(part.ranks[0], self.size) for part in self.parts)

    @cached_property
    def fan_in(self) -> int:
        """The number of part chunks that each piece is reduced from, directly or through prefixes."""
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

    @property
    def is_replicated(self) -> bool:
        """Whether every machine needs every part chunk."""
        kinds = (OpKind.ALL_REDUCE, OpKind.ALL_GATHER, OpKind.BROADCAST)
        return self.verifies_hashes and self.descriptor.kind in kinds

    @cached_property
    def allows_references(self) -> bool:
        """Whether chunks may omit blocks that their receivers have. See `wire.blocks`."""
        small_bytes = {OpKind.ALL_GATHER: SMALL_GATHER_BYTES, OpKind.BROADCAST: SMALL_BROADCAST_BYTES}
        kind = self.descriptor.kind
        return len(self.hosts) > 1 and kind in small_bytes and max(self.part_nbytes) > small_bytes[kind]

    def spans_for(self, part: int, host: int) -> list[int]:
        """Return the spans of a part that a machine computes with."""
        return [span.index for span in self.part_spans[part] if host in self.consumers(part, span.index)]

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
        if self.layout is None:
            return span
        # A prefix has the spans of any part, because all parts of a reduction have the same.
        return self.layout.piece_index[part if part < len(self.parts) else 0][span]

    def fold_of(self, part: int, span: int) -> Fold | None:
        """Return the fold that produces a chunk, or None if the chunk is not a prefix of this plan."""
        if not self.routes or not 0 <= span < len(self.spans):
            return None
        folds = self.routes[self.piece_of(0, span)].folds
        number = part - len(self.parts)
        return folds[number] if 0 <= number < len(folds) else None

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
        if self.fold_of(part, index) is not None:
            return self.spans[index].start * self.prefix_factor, self.spans[index].stop * self.prefix_factor
        return 0, -1

    def chunk_dtype(self, role: int, part: int) -> str:
        """Return the dtype of a chunk's elements."""
        is_widened = role == Role.PART and part >= len(self.parts) and self.prefix_factor > 1
        return "float32" if is_widened else self.descriptor.dtype

    def sources(self, piece: int) -> list[tuple[int, int]]:
        """Return the sources of a piece as (part, span) pairs, in reduction order."""
        span = piece
        if self.layout is not None:
            row = self.layout.pieces[piece]
            if row.part >= 0:
                return [(row.part, row.span)]
            span = row.span
        if self.routes and self.routes[piece].inputs:
            return [(part, span) for part in self.routes[piece].inputs]
        if self.ring_chunks:
            first = self.ring_chunks[span] - 1
            world_size = len(self.parts)
            return [((first - step) % world_size, span) for step in range(world_size)]
        return [(part.index, span) for part in self.parts]

    def chunks(self, piece: int) -> list[tuple[int, int]]:
        """Return the sources of a piece, preceded by the inputs of its prefixes."""
        sources = self.sources(piece)
        if not self.routes:
            return sources
        span = sources[0][1]
        return [(part, span) for fold in self.routes[piece].folds for part in fold.inputs] + sources

    def needs_result(self, host: int) -> bool:
        """Return whether a machine needs the result. In a reduce or gather, only the root's machine does."""
        return self.descriptor.kind not in (OpKind.REDUCE, OpKind.GATHER) or host == self.root_host

    def reducers(self, piece: int) -> tuple[int, ...]:
        """Return the machines that compute a piece from its sources."""
        if self.routes:
            return self.routes[piece].reducers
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
        """Return the machine from which a reduced piece travels to its receivers."""
        return self.reducers(piece)[0]

    def consumers(self, part: int, span: int) -> tuple[int, ...]:
        """Return the machines that compute a prefix or a piece from a part chunk."""
        piece = self.piece_of(part, span)
        if self.routes:
            for fold in self.routes[piece].folds:
                if part in fold.inputs:
                    return (fold.host,)
        return self.reducers(piece)

    def part_targets(self, part: int, span: int) -> tuple[int, ...]:
        """Return the other machines that a part chunk must reach."""
        origin = self.origin(Role.PART, part, span)
        return tuple(host for host in self.consumers(part, span) if host != origin)

    def origin(self, role: int, part: int, index: int) -> int:
        """Return the machine that produces a chunk."""
        if role == Role.RESULT:
            return self.sender(index)
        fold = self.fold_of(part, index)
        return self.parts[part].host if fold is None else fold.host

    def previous_hop(self, host: int, role: int, part: int, index: int) -> int:
        """Return the machine that sends a chunk to `host`, which must need it from another machine."""
        origin = self.origin(role, part, index)
        if not self.routes:
            return origin
        route = self.routes[index if role == Role.RESULT else self.piece_of(part, index)]
        if route.distributor is None or (role == Role.PART and len(route.reducers) == 1):
            return origin
        site = self.site_of[host]
        origin_site = self.site_of[origin]
        if host != route.gateways[site]:
            return route.gateways[site]
        if site == origin_site:
            return origin
        return route.gateways[origin_site if site == route.distributor else route.distributor]

    def next_hops(self, host: int, role: int, part: int, index: int) -> tuple[int, ...]:
        """Return the machines to which `host` sends a chunk. The slower paths come first."""
        targets = self.receivers(index) if role == Role.RESULT else self.part_targets(part, index)
        if not self.routes:
            return targets if host == self.origin(role, part, index) else ()
        hops = [target for target in targets if self.previous_hop(target, role, part, index) == host]
        return tuple(sorted(hops, key=lambda target: self.site_of[target] == self.site_of[host]))


def make_hosts(peer_of_rank: dict[int, PeerId]) -> tuple[Machine, ...]:
    """Group ranks by machine. Machines are ordered by their lowest rank."""
    ranks: dict[PeerId, list[int]] = {}
    for rank in sorted(peer_of_rank):
        ranks.setdefault(peer_of_rank[rank], []).append(rank)
    return tuple(Machine(peer, tuple(peer_ranks)) for peer, peer_ranks in ranks.items())
