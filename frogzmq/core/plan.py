"""The plan of one collective: who reduces which bytes in which order, and who sends what to whom."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import accumulate, pairwise
from math import ceil
from typing import NamedTuple

from frogzmq.errors import Mismatch
from frogzmq.types import REDUCING, Descriptor, Mode, OpKind, Order, PeerId, ReduceOp, Role, dtype_of
from frogzmq.wire.limits import CHUNK_BYTES, INLINE_BYTES, POST_ROOM

# A collective's bytes are cut three ways:
#
# * a **part** is what one machine (order ``machine``) or one rank (order ``rank``) contributes,
# * a **span** is a range of a part's bytes that travels as one chunk,
# * a **piece** is one range of the *result*. Its *sources* are the part chunks it is reduced from, its
#   *reducers* the machines that do it, and its *receivers* those that are handed the outcome.
#
# ``faithful``: every machine that needs a piece reduces it. ``shard``: one owner does, and hands it out. A
# broadcast reduces one source, an all_gather one source per piece; so ``core.collectives.op`` carries out
# every kind. Where the result is more than one contribution, or not the same on all machines, a
# ``ResultLayout`` says which piece stands where: a machine's result then holds the intervals of its own
# ranks, one after the other.

RING_SEGMENT_BYTES = 1 << 20  # The most that Gloo moves at once along its ring: see ``rings``.
RINGED = ("float", "half")  # Kinds of dtype whose results depend on the order; integers' never do.


class RingRun(NamedTuple):
    """Bytes ``start:stop`` of a contribution, which are (in) chunk ``chunk`` of a ring."""

    start: int
    stop: int
    chunk: int


def chunk_nbytes(kind: OpKind, nbytes: int, itemsize: int, world: int) -> int:
    """Bytes of every chunk but the last ones, which may be short or empty."""
    if not nbytes:
        return 0
    most = itemsize * max(1, RING_SEGMENT_BYTES // itemsize)
    if kind == OpKind.REDUCE:
        segment = _up(min(_ratio(nbytes, 2 * world), most), itemsize)
        segments = _up(max(_ratio(nbytes, segment), 2 * world), world)
    else:
        segments = _up(max(_ratio(nbytes, most), 2 * world), world)
        segment = _up(_ratio(nbytes, segments), itemsize)
    return segments // world * segment


def rings(descriptor: Descriptor, world: int) -> tuple[RingRun, ...]:
    """A contribution cut into the chunks of Gloo's ring (order ``gloo``); empty where the order is no matter.

    Gloo reduces along a ring of P ranks. The tensor is cut into P chunks; chunk c starts as what rank c - 1
    gives, travels to ranks c - 2, c - 3, ..., c + 1 and ends at rank c (all modulo P), each adding its own.
    Segments, in which Gloo moves a chunk, never change the order, only where a chunk ends. (``ring`` in
    gloo/allreduce.cc; gloo/reduce.cc; torch's reduce_scatter is an all_reduce with a slice for each rank.)
    A reduce_scatter with splits stands for a list of tensors, and has a ring for each.
    """
    if descriptor.kind not in REDUCING or dtype_of(descriptor.dtype).kind not in RINGED:
        return ()
    blocks = descriptor.blocks(0, world) if descriptor.splits else [descriptor.nbytes]
    runs: list[RingRun] = []
    base = 0
    for nbytes in blocks:
        step = chunk_nbytes(descriptor.kind, nbytes, descriptor.itemsize, world)
        starts = range(0, nbytes, step) if step else range(0)
        runs += [RingRun(base + at, base + min(at + step, nbytes), c) for c, at in enumerate(starts)]
        base += nbytes
    return tuple(runs)


def cut_rings(runs: Sequence[RingRun], owners: Sequence[int], shares: Sequence[float], step: int) -> Spans:
    """Spans of at most ``step`` bytes that cross no chunk's border; owner i gets about ``shares[i]``."""
    total = sum(shares)
    ends = list(accumulate(share / total * runs[-1].stop for share in shares))
    spans: list[Span] = []
    for run in runs:
        for start in range(run.start, run.stop, step):
            stop = min(start + step, run.stop)
            middle = (start + stop) / 2
            owner = next((o for o, end in zip(owners, ends, strict=True) if middle <= end), owners[-1])
            spans.append(Span(len(spans), start, stop, owner))
    return tuple(spans) or (Span(0, 0, 0, owners[0]),)


def turns(spans: Spans, runs: Sequence[RingRun]) -> tuple[int, ...]:
    """The chunk that each span is in; runs are in order."""
    starts = [run.start for run in runs]
    return tuple(runs[bisect_right(starts, span.start) - 1].chunk for span in spans)


def _ratio(a: int, b: int) -> int:
    return -(-a // b)


def _up(value: int, to: int) -> int:
    return _ratio(value, to) * to


GATHERED = (OpKind.ALL_GATHER, OpKind.GATHER)
DEALT = (OpKind.SCATTER, OpKind.REDUCE_SCATTER, OpKind.ALL_TO_ALL)


def cut_run(spans: list[Span], start: int, stop: int, owner: int, step: int) -> None:
    for at in range(start, stop, step):
        spans.append(Span(len(spans), at, min(at + step, stop), owner))


def gathered(
    descriptor: Descriptor, hosts: Sequence[Machine], parts: Sequence[Part], step: int
) -> tuple[tuple[Spans, ...], ResultLayout]:
    world = len(parts)
    everyone = descriptor.kind == OpKind.ALL_GATHER
    readers = tuple(i for i, host in enumerate(hosts) if everyone or descriptor.root in host.ranks)
    known: dict[int, Spans] = {}
    cuts: list[Spans] = []
    pieces: list[Piece] = []
    number: list[tuple[int, ...]] = []
    base = 0
    for part in parts:
        nbytes = descriptor.gives(part.ranks[0], world)
        spans = known.get(nbytes)
        if spans is None:
            run: list[Span] = []
            cut_run(run, 0, nbytes, readers[0], step)
            spans = known[nbytes] = tuple(run) or (Span(0, 0, 0, readers[0]),)
        cuts.append(spans)
        number.append(tuple(range(len(pieces), len(pieces) + len(spans))))
        pieces += [Piece(base + s.start, s.stop - s.start, part.index, s.index, readers) for s in spans]
        base += nbytes
    whole = Interval(0, base, 0, len(pieces))
    ranks = [rank for host in readers for rank in hosts[host].ranks if everyone or rank == descriptor.root]
    room = tuple(base if host in readers else 0 for host in range(len(hosts)))
    return tuple(cuts), ResultLayout(tuple(pieces), tuple(number), dict.fromkeys(ranks, whole), room)


def dealt(
    descriptor: Descriptor, hosts: Sequence[Machine], parts: Sequence[Part], step: int, borders: list[int]
) -> tuple[tuple[Spans, ...], ResultLayout]:
    """Cuts and layout of an op that gives every rank something of its own.

    What is given is cut into blocks, one for each rank: a span never crosses a block's border, goes only to
    the machine of the rank that reads it, and stands in that rank's interval. A block of no bytes has no
    span, except where a part has nothing else for a machine: then one empty chunk tells that machine that the
    part's ranks have called the same op.

    ``borders``: offsets, ascending, that no span may cross besides those of the blocks.
    """
    host_of = {rank: index for index, host in enumerate(hosts) for rank in host.ranks}
    world = len(host_of)
    joined = descriptor.kind in JOINED
    given = parts[:1] if joined else parts  # all parts of a reduce_scatter are cut alike
    cuts: list[Spans] = []
    by_reader: list[list[list[Span]]] = []  # Of each part, for each reading rank: its spans.
    for part in given:
        blocks = descriptor.blocks(part.ranks[0], world)
        readers = _cut_blocks(blocks, host_of, step, borders)
        by_reader.append(readers)
        cuts.append(tuple(span for spans in readers for span in spans))
    # The root's machine hands out its own ranks' slices from where the root wrote them.
    in_place = host_of[descriptor.root] if descriptor.kind == OpKind.SCATTER else -1
    room = [0] * len(hosts)
    pieces: list[Piece] = []
    number = [[0] * len(spans) for spans in cuts]
    intervals: dict[int, Interval] = {}
    for rank in range(world):
        host = host_of[rank]
        first = len(pieces)
        start = at = rank * descriptor.nbytes if host == in_place else room[host]
        for part, readers in zip(given, by_reader, strict=True):
            for span in readers[rank]:
                number[part.index][span.index] = len(pieces)
                source = -1 if joined else part.index
                pieces.append(Piece(at, span.stop - span.start, source, span.index, (host,)))
                at += span.stop - span.start
        room[host] = at
        intervals[rank] = Interval(start, at, first, len(pieces))
    if in_place >= 0:
        room[in_place] = world * descriptor.nbytes
    copies = len(parts) if joined else 1
    numbers = tuple(tuple(row) for row in number) * copies
    return tuple(cuts) * copies, ResultLayout(tuple(pieces), numbers, intervals, tuple(room))


def _cut_blocks(blocks: list[int], where: dict[int, int], step: int, borders: list[int]) -> list[list[Span]]:
    told = {where[rank] for rank, nbytes in enumerate(blocks) if nbytes}
    spans: list[Span] = []
    readers: list[list[Span]] = []
    offset = 0
    for rank, nbytes in enumerate(blocks):
        before = len(spans)
        owner = where[rank]
        inside = borders[bisect_right(borders, offset) : bisect_left(borders, offset + nbytes)]
        for start, stop in pairwise((offset, *inside, offset + nbytes)):
            cut_run(spans, start, stop, owner, step)
        if owner not in told:
            told.add(owner)
            spans.append(Span(len(spans), offset, offset, owner))
        readers.append(spans[before:])
        offset += nbytes
    return readers


JOINED = (*REDUCING, OpKind.BARRIER)  # Kinds in which a piece is made of the same span of every part.


@dataclass(frozen=True, slots=True)
class Machine:
    """A machine of the group and the ranks that live on it, ascending."""

    peer: PeerId
    ranks: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Part:
    """One unit of contribution: ``ranks`` are reduced on ``host`` before it leaves."""

    index: int
    host: int
    ranks: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Span:
    """Bytes ``start:stop`` of a part; ``owner`` (a host index) reduces it in ``shard``, or alone needs it."""

    index: int
    start: int
    stop: int
    owner: int


Spans = tuple[Span, ...]


class Piece(NamedTuple):
    """A piece in a ``ResultLayout``: ``nbytes`` at offset ``at`` of the result on each of ``hosts``.

    It is made of chunk ``span`` of ``part``, or of all parts where that is -1.
    """

    at: int
    nbytes: int
    part: int
    span: int
    hosts: tuple[int, ...]


class Interval(NamedTuple):
    """What a rank reads: bytes ``start:stop`` of its machine's result, which are pieces ``first:last``."""

    start: int
    stop: int
    first: int
    last: int


@dataclass(frozen=True)
class ResultLayout:
    """Which piece of which chunk stands where."""

    pieces: tuple[Piece, ...]
    number: tuple[tuple[int, ...], ...]  # Part -> span -> piece.
    intervals: dict[int, Interval]  # By rank; ranks that get no data have none.
    room: tuple[int, ...]  # Bytes in each machine's result.


@dataclass(frozen=True)
class Plan:
    """Everything that the machines of a group must agree on for one op (all indices are host indices)."""

    descriptor: Descriptor
    hosts: tuple[Machine, ...]
    mode: Mode  # ``FAITHFUL`` or ``SHARD``; ``AUTO`` has been resolved.
    order: Order
    parts: tuple[Part, ...]
    cuts: tuple[Spans, ...]  # Each part's spans.
    layout: ResultLayout | None = None  # None: shape and spans are a contribution's, the same for everyone.
    turns: tuple[int, ...] = ()  # Order ``gloo``: the ring's chunk that each span is in: who comes first.

    @cached_property
    def size(self) -> int:
        return sum(len(host.ranks) for host in self.hosts)

    @cached_property
    def divide_by(self) -> int:
        """By how much the sum is divided in the end; 0: not at all."""
        return self.size if self.descriptor.reduce == ReduceOp.AVG else 0

    @cached_property
    def spans(self) -> Spans:
        """Spans of the first part: of every part, where all are cut alike."""
        return self.cuts[0]

    @cached_property
    def part_nbytes(self) -> tuple[int, ...]:
        return tuple(self.descriptor.gives(part.ranks[0], self.size) for part in self.parts)

    @cached_property
    def fan_in(self) -> int:
        """How many part chunks each piece is reduced from."""
        return len(self.parts) if self.descriptor.kind in JOINED else 1

    @cached_property
    def pieces(self) -> int:
        """How many pieces all results have together (at least one, perhaps of no bytes)."""
        return len(self.layout.pieces) if self.layout is not None else len(self.spans)

    @cached_property
    def root_host(self) -> int:
        """Host of the root rank, -1 where there is no root."""
        root = self.descriptor.root
        return next((i for i, host in enumerate(self.hosts) if root in host.ranks), -1)

    @cached_property
    def arriving(self) -> tuple[int, ...]:
        """Bytes of other machines' part chunks that each machine receives."""
        totals = [0] * len(self.hosts)
        foreign = [sum(part.host != host for part in self.parts) for host in range(len(self.hosts))]
        for piece in range(self.pieces):
            start, stop = self.bounds(piece)
            for host in self.reducers(piece):
                far = foreign[host]
                if self.fan_in != len(self.parts):
                    far = int(self.parts[self.sources(piece)[0][0]].host != host)
                totals[host] += (stop - start) * far
        return tuple(totals)

    def result_nbytes(self, host: int) -> int:
        return self.layout.room[host] if self.layout is not None else self.descriptor.nbytes

    def interval(self, rank: int) -> Interval | None:
        if self.layout is not None:
            return self.layout.intervals.get(rank)
        if self.descriptor.gets(rank, self.size) < 0:
            return None
        return Interval(0, self.descriptor.nbytes, 0, self.pieces)

    def piece_of(self, part: int, span: int) -> int:
        return self.layout.number[part][span] if self.layout is not None else span

    def bounds(self, piece: int) -> tuple[int, int]:
        """Where the piece stands in the result of each machine that needs it: byte offsets."""
        if self.layout is not None:
            row = self.layout.pieces[piece]
            return row.at, row.at + row.nbytes
        return self.spans[piece].start, self.spans[piece].stop

    def chunk_bounds(self, role: int, part: int, index: int) -> tuple[int, int]:
        """Where a chunk stands in its part, or in the result; (0, -1): the plan has no such chunk."""
        if role != Role.PART:
            return self.bounds(index) if 0 <= index < self.pieces else (0, -1)
        if 0 <= part < len(self.cuts) and 0 <= index < len(self.cuts[part]):
            span = self.cuts[part][index]
            return span.start, span.stop
        return 0, -1

    def sources(self, piece: int) -> list[tuple[int, int]]:
        """Part chunks (part, span) in the order in which they are reduced."""
        span = piece
        if self.layout is not None:
            row = self.layout.pieces[piece]
            if row.part >= 0:
                return [(row.part, row.span)]
            span = row.span
        if self.turns:
            first = self.turns[span] - 1
            world = len(self.parts)
            return [((first - step) % world, span) for step in range(world)]
        return [(part.index, span) for part in self.parts]

    def needs(self, host: int) -> bool:
        return self.descriptor.kind not in (OpKind.REDUCE, OpKind.GATHER) or host == self.root_host

    def reducers(self, piece: int) -> tuple[int, ...]:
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
        if self.mode != Mode.SHARD or self.layout is not None:
            return ()
        reducers = self.reducers(piece)
        return tuple(h for h in range(len(self.hosts)) if h not in reducers and self.needs(h))

    def sender(self, piece: int) -> int:
        return self.spans[piece].owner

    def part_targets(self, part: int, span: int) -> tuple[int, ...]:
        origin = self.parts[part].host
        return tuple(h for h in self.reducers(self.piece_of(part, span)) if h != origin)

    def due(self, host: int, role: int, part: int, index: int) -> bool:
        """Whether the machine can have use for a chunk, whoever sends it."""
        if role == Role.RESULT:
            return index < self.pieces and host in self.receivers(index)
        known = part < len(self.parts) and index < len(self.cuts[part])
        return known and host in self.reducers(self.piece_of(part, index))


def make_hosts(places: dict[int, PeerId]) -> tuple[Machine, ...]:
    """Group ranks by machine; machines in the order of their lowest rank."""
    ranks: dict[PeerId, list[int]] = {}
    for rank in sorted(places):
        ranks.setdefault(places[rank], []).append(rank)
    return tuple(Machine(peer, tuple(mine)) for peer, mine in ranks.items())


QUICK_BYTES = 256 << 10  # Operands of a piece that is reduced at once, not by a worker.
EVERYONE_WAITS = (
    OpKind.ALL_REDUCE,
    OpKind.ALL_GATHER,
    OpKind.BARRIER,
    OpKind.REDUCE_SCATTER,
    OpKind.ALL_TO_ALL,
)
"""Kinds in which every rank waits for every other, so that nobody can be handed anything earlier."""


class Readers(NamedTuple):
    """Local ``ranks`` that read the same interval: bytes from ``start`` on, pieces ``first:last``."""

    ranks: tuple[int, ...]
    start: int
    first: int
    last: int


class LocalPlan:
    """A plan as machine ``here`` sees it, worked out once and used by every op with that plan.

    A training loop repeats a handful of plans; asking the plan anew for every span of every op would cost
    more than the rest of the op's bookkeeping.
    """

    def __init__(self, plan: Plan, here: int) -> None:
        self.plan = plan
        self.here = here
        descriptor = plan.descriptor
        ranks = plan.hosts[here].ranks
        mine = [part for part in plan.parts if part.host == here]
        self.part_of: dict[int, Part] = {rank: part for part in mine for rank in part.ranks}
        self.gives = {rank: plan.part_nbytes[part.index] for rank, part in self.part_of.items()}
        self.parts_left = sum(len(plan.cuts[part.index]) for part in mine)  # Chunks to make of local parts.
        self.targets = {
            part.index: [plan.part_targets(part.index, span) for span in range(len(plan.cuts[part.index]))]
            for part in mine
        }  # Local part -> for each span, the machines that it is pushed to.
        pieces = range(plan.pieces)
        self.reduces = [here in plan.reducers(piece) for piece in pieces]
        receivers = [plan.receivers(piece) for piece in pieces]
        self.receives = [here in each for each in receivers]
        self.hands_out = [
            each if each and plan.sender(piece) == here else () for piece, each in enumerate(receivers)
        ]  # For each piece, the machines that this one hands it to.
        self.missing = [plan.fan_in if reduces else 0 for reduces in self.reduces]
        self.pieces_left = sum(self.reduces) + sum(self.receives)
        due = (part for piece in pieces if self.reduces[piece] for part, _ in plan.sources(piece))
        self.part_left = dict(Counter(due))  # Part -> how many of its chunks are due here.
        # Parts of which a chunk must have come before a rank may be handed anything: a piece reduced of all
        # parts shows that all ranks called the same op; one that is gathered or dealt out speaks for one.
        self.unheard = 0 if plan.layout is None else len(self.part_left)
        self.reads: dict[int, Interval] = {
            rank: interval for rank in ranks if (interval := plan.interval(rank)) is not None
        }
        self.largest = max((i.stop - i.start for i in self.reads.values()), default=0)
        root = descriptor.root if descriptor.kind == OpKind.SCATTER else -1
        barrier = descriptor.kind == OpKind.BARRIER
        self.alone = frozenset(
            rank for rank in self.part_of if not barrier and (rank not in self.reads or rank == root)
        )  # Ranks that need nothing from anybody else: those that only give, and a scatter's root.
        self.readers, self.readers_of = self._readers()  # For every piece which of ``readers`` read it.
        self.reader = {rank: index for index, each in enumerate(self.readers) for rank in each.ranks}
        self.firsts = [readers.first for readers in self.readers]
        self.none_made = dict.fromkeys(self.targets, 0)
        self.lone = plan.pieces == 1 and all(len(part.ranks) == 1 for part in mine)
        """Whether the only piece is reduced from what single ranks gave, or other machines."""
        self.small = (
            len(plan.hosts) == 1
            and descriptor.kind in EVERYONE_WAITS
            and (most := max((*self.gives.values(), self.largest))) <= INLINE_BYTES
            and most + len(descriptor.encoded) <= POST_ROOM
        )  # Whether the ranks of one machine may do the op among themselves, in one go.
        start, stop = plan.bounds(0)
        copies = plan.fan_in + len(ranks)
        self.quick = plan.pieces == 1 and not self.hands_out[0] and (stop - start) * copies <= QUICK_BYTES
        """Whether the op's only piece is reduced at once, and stays here."""
        most = max(*self.gives.values(), self.largest, 0)
        self.brief = (
            len(plan.hosts) > 1
            and self.quick
            and self.reduces[0]
            and plan.layout is None
            and descriptor.kind in EVERYONE_WAITS
            and most <= INLINE_BYTES
        )  # Whether the op holds so little that it may stay open for a while after nobody needs it.
        self.sources = plan.sources(0)  # Of the first piece.

    @cached_property
    def in_place(self) -> bool:
        """Whether the result stands in a local rank's contribution, where nobody needs that any more.

        So it is with one machine, and where owners reduce an all_reduce: each span goes to one owner, who has
        it when its result comes. On the machine of the root of a broadcast or scatter the result *is* the
        contribution.
        """
        plan = self.plan
        kind = self.plan.descriptor.kind
        if kind in (OpKind.BROADCAST, OpKind.SCATTER):
            return self.here == plan.root_host
        owners = plan.mode == Mode.SHARD and kind == OpKind.ALL_REDUCE
        return owners or (len(plan.hosts) == 1 and kind in REDUCING)

    @cached_property
    def once(self) -> bool:
        """Whether a contribution that came from elsewhere is used here only: no third machine asks for it."""
        owners = self.plan.mode == Mode.SHARD and self.plan.descriptor.kind == OpKind.ALL_REDUCE
        return owners or len(self.plan.hosts) == 2

    @cached_property
    def retained(self) -> int:
        """Bytes that the op may hold besides contributions and result: received, or reduced for others."""
        plan = self.plan
        retained = self.plan.arriving[self.here]
        if not plan.needs(self.here) and plan.mode == Mode.SHARD and plan.layout is None:
            retained += sum(span.stop - span.start for span in plan.spans if span.owner == self.here)
        return retained

    def _readers(self) -> tuple[tuple[Readers, ...], bytes | list[int]]:
        plan = self.plan
        same = dict[Interval, list[int]]()
        if plan.descriptor.kind == OpKind.BARRIER:
            return (Readers(plan.hosts[self.here].ranks, 0, 0, plan.pieces),), bytes(plan.pieces)
        for rank, interval in self.reads.items():
            same.setdefault(interval, []).append(rank)
        readers = tuple(Readers(tuple(ranks), at.start, at.first, at.last) for at, ranks in same.items())
        if len(readers) <= 1:
            return readers or (Readers((), 0, 0, plan.pieces),), bytes(plan.pieces)
        readers_of = [0] * plan.pieces
        for index, each in enumerate(readers):
            readers_of[each.first : each.last] = [index] * (each.last - each.first)
        return readers, readers_of


# How much of a tensor each machine should reduce for all: water-filling over the rates of their lines.
# With N machines and shares f (summing to 1), machine i hands over its contribution to the bytes that others
# own and the outcome of its own to N-1 others: S * (1 + (N-2) * f_i) bytes out, and as many in. So a share
# costs time on its owner's line only, and a machine without one moves each byte once each way, which is the
# least there is. The shares here make the slowest machine as fast as it can be: each takes what its line has
# left while that one is busy (Bertsekas & Gallager, Data Networks, 6.5: max-min fairness).

STEPS = 4096  # Shares are whole numbers of these parts, so that every machine rounds alike.
PLENTY = 64.0  # A line of which nothing is said counts as this many times the fastest of which something is.
TURN_BYTES = 16 << 10
TURN_S = 0.01
"""An owner's turn is worth at least so many bytes, and what the thinnest line takes in so many seconds: a
chunk costs the peers' loops about half a millisecond together."""
UNKNOWN_TURN_BYTES = 32 << 10
"""... or so many, where lines are not known: a chunk is handed on when all of it has come, and on a thin line
that is shared by ten connections a large one takes seconds."""


def turn_bytes(rates: Sequence[float]) -> int | None:
    """Least worth of an owner's turn along a tensor (``cut``), bytes; None: as much as fits.

    Turns that are short against the lines keep all of them busy from the start. Two machines keep each other
    busy as it is, and chunks of full size cost the peers least.
    """
    known = [rate for rate in rates if rate > 0]
    if not known:
        return UNKNOWN_TURN_BYTES if len(rates) > 2 else None
    return max(TURN_BYTES, int(min(known) / 8 * TURN_S))


def slowest(rates: Sequence[float], shares: Sequence[float] | None) -> float:
    """How long the slowest machine is busy where owners have these ``shares`` (None: equal); relative."""
    lines = _lines(rates)
    count = len(rates)
    total = sum(shares) if shares is not None else count
    parts = shares if shares is not None else [1.0] * count
    return max((1 + (count - 2) * part / total) / line for part, line in zip(parts, lines, strict=True))


def _lines(rates: Sequence[float]) -> list[float]:
    top = PLENTY * max(rates)
    return [rate if rate > 0 else top or 1.0 for rate in rates]


def owner_shares(rates: Sequence[float]) -> list[int] | None:
    """Weights of the machines as owners, of ``STEPS`` in all; None: equal. A rate of 0 is not known."""
    known = [rate for rate in rates if rate > 0]
    if len(rates) < 3 or not known or (min(known) == max(known) and len(known) == len(rates)):
        return None  # between two machines the same bytes move, whatever the shares
    lines = _lines(rates)
    # Up to here the thinnest line is busy with its own contribution anyway.
    free = [rate / min(lines) - 1.0 for rate in lines]
    if sum(free) >= len(rates) - 2:
        shares = free
    else:
        # All lines are needed: sum of (T * rate - 1) = N - 2 gives the time T that all of them are busy.
        time = (2 * len(rates) - 2) / sum(lines)
        shares = [max(time * rate - 1.0, 0.0) for rate in lines]
    return _whole(shares)


def passing_shares(rates: Sequence[float]) -> list[int] | None:
    """Weights of owners who only pass bytes on (broadcast), or reduce for one machine (reduce); None: equal.

    Such an owner's line carries N-2 copies of its share, or N-1 contributions to it, and nothing else that
    depends on shares. So these follow the rates, and what is wrong with a measurement is not made larger.
    """
    if len(rates) < 3 or min(rates) == max(rates):
        return None
    top = max(rates)
    return _whole([rate or top for rate in rates])


def _whole(shares: Sequence[float]) -> list[int]:
    """Round to ``STEPS`` parts in all; the largest share takes what rounding left."""
    total = sum(shares)
    parts = [int(share / total * STEPS) for share in shares]
    parts[parts.index(max(parts))] += STEPS - sum(parts)
    return parts


RULES = 4  # Number of the rules here: machines must cut alike. Raise it with every change of them.
ALIGN = 64  # Spans begin at multiples of this many bytes: whole elements of every dtype, whole cache lines.
TWO_OWNERS_BYTES = 2 << 20
"""From this size on two machines share the work of an all_reduce. Both ways move the same bytes; owners
reduce each byte once instead of twice. The results of one half leave while parts of the other come, so that
costs no time where sending half a tensor takes longer than the way there. The price: the other's death fails
the op until it has handed out its half."""
LARGE_CHUNKS = 48  # Chunks of a tensor of that many are twice as large: the pipeline is full anyway.
TURNS = 24  # Turns of the owners along a tensor, at least, where that leaves each of them worth its while.
LEAST_TURNS = 8
SHORT_TURN_BYTES = 128 << 10
"""... and so many, however fast the lines, unless an owner's turn would be worth less than so many bytes.
Results of one turn leave while sources of the next come, so k turns take about 1 + 1/k times the least."""
LONG_TURN_BYTES = 256 << 10  # More turns than that where each is worth more: lines wait for the last one.


def resolve_mode(descriptor: Descriptor, hosts: int, mode: Mode, small_bytes: int) -> Mode:
    """Turn ``auto`` into a mode: one exchange where latency rules or two machines meet, else owners."""
    if mode != Mode.AUTO:
        return mode
    if hosts == 2 and descriptor.kind == OpKind.ALL_REDUCE and descriptor.nbytes >= TWO_OWNERS_BYTES:
        return Mode.SHARD
    if hosts <= 2 or descriptor.nbytes <= small_bytes or descriptor.kind in (*GATHERED, *DEALT):
        return Mode.FAITHFUL
    return Mode.SHARD


def has_owners(descriptor: Descriptor, hosts: int, mode: Mode, small_bytes: int) -> bool:
    """Whether machines reduce or pass on shares of the op's bytes, so that its plan follows their lines."""
    if descriptor.kind in (*GATHERED, *DEALT, OpKind.BARRIER):
        return False
    return resolve_mode(descriptor, hosts, mode, small_bytes) == Mode.SHARD


def cut(
    nbytes: int, owners: list[int], shares: list[float], step: int, turn_bytes: int | None = None
) -> Spans:
    """Cut ``nbytes`` into spans of at most ``step`` bytes; owner i gets about ``shares[i]`` of them.

    Owners take turns along the tensor: spans travel in order, and so every owner gets its sources, and hands
    out its results, all the time. With one range each, the last one would start when the first has nearly
    ended. In each turn an owner gets what it is due by then, if that is worth a span (deficit round robin,
    Shreedhar & Varghese 1995), and at the end all of it. Turns are as short as the largest share needs for
    chunks of full size, and shorter where an average owner's turn is worth ``turn_bytes`` even so, or where
    there would be fewer than ``LEAST_TURNS``.

    Shares need not sum to one; an owner without a share gets nothing (equal shares if nobody has one).
    There is always at least one span, perhaps of no bytes.
    """
    weighed = [(owner, share) for owner, share in zip(owners, shares, strict=True) if share > 0]
    weighed = weighed or [(owner, 1.0) for owner in owners]
    total = sum(share for _, share in weighed)
    largest = nbytes * max(share for _, share in weighed) / total
    turns = max(1, ceil(largest / step))
    if len(weighed) == 1:
        turns = 1  # nobody to take turns with
    elif turn_bytes is not None:
        most = max(TURNS, nbytes // (LONG_TURN_BYTES * len(weighed)))
        fewest = min(LEAST_TURNS, nbytes // (SHORT_TURN_BYTES * len(weighed)))
        turns = max(turns, fewest, min(most, nbytes // (turn_bytes * len(weighed))))
    least = nbytes / (2 * turns * len(weighed))
    spans: list[Span] = []
    given = [0] * len(weighed)
    place = 0
    for turn in range(1, turns + 1):
        for i, (owner, share) in enumerate(weighed):
            due = int(nbytes * share * turn / total / turns) // ALIGN * ALIGN - given[i]
            if turn == turns:
                due = min(due, nbytes - place) if i + 1 < len(weighed) else nbytes - place
            elif due < least:
                continue
            cut_run(spans, place, place + due, owner, step)
            given[i] += due
            place += due
    return tuple(spans) or (Span(0, 0, 0, weighed[0][0]),)


def make_parts(descriptor: Descriptor, hosts: Sequence[Machine], order: Order) -> tuple[Part, ...]:
    """The units of contribution, in the order in which they are reduced (or stand in the result)."""
    where = {rank: index for index, host in enumerate(hosts) for rank in host.ranks}
    if descriptor.kind in (OpKind.BROADCAST, OpKind.SCATTER):
        return (Part(0, where[descriptor.root], (descriptor.root,)),)
    if descriptor.kind in JOINED and order == Order.MACHINE and len(hosts) > 1:
        return tuple(Part(i, i, host.ranks) for i, host in enumerate(hosts))
    # One machine: one level of reducing in rank order, which is what ``machine`` means there too.
    return tuple(Part(rank, where[rank], (rank,)) for rank in sorted(where))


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
    """Plan one op; ``Mismatch`` where this group cannot run it. ``shares``: of each host as an owner."""
    ranks = [rank for host in hosts for rank in host.ranks]
    misfit = descriptor.misfit(ranks)
    if misfit:
        raise Mismatch(f"{descriptor.describe()}: {misfit}")
    mode = resolve_mode(descriptor, len(hosts), mode, small_bytes)
    parts = make_parts(descriptor, hosts, order)
    largest = max(descriptor.gives(part.ranks[0], len(ranks)) for part in parts)
    if largest >= LARGE_CHUNKS * chunk_bytes:
        chunk_bytes = min(2 * chunk_bytes, CHUNK_BYTES)
    step = max(ALIGN, chunk_bytes // ALIGN * ALIGN)
    runs = rings(descriptor, len(ranks)) if order == Order.GLOO else ()
    layout = None
    if descriptor.kind in GATHERED:
        cuts, layout = gathered(descriptor, hosts, parts, step)
    elif descriptor.kind in DEALT:
        cuts, layout = dealt(descriptor, hosts, parts, step, [run.start for run in runs])
    else:
        owners, weights = _owners(descriptor, hosts, mode, shares)
        if runs:
            spans = cut_rings(runs, owners, weights, step)
        else:
            spans = cut(descriptor.nbytes, owners, weights, step, turn_bytes)
        cuts = (spans,) * len(parts)
    return Plan(descriptor, hosts, mode, order, parts, cuts, layout, turns(cuts[0], runs) if runs else ())


def _owners(
    descriptor: Descriptor, hosts: Sequence[Machine], mode: Mode, shares: Sequence[float] | None
) -> tuple[list[int], list[float]]:
    """Machines that reduce for others, and how much of the result each."""
    if descriptor.kind == OpKind.BARRIER:
        return [0], [1.0]
    root = next((i for i, host in enumerate(hosts) if descriptor.root in host.ranks), 0)
    if mode == Mode.FAITHFUL:
        return [root], [1.0]  # nobody reduces for others, so owners would only add cuts
    weights = list(shares) if shares is not None else [1.0] * len(hosts)
    if descriptor.kind == OpKind.BROADCAST and len(hosts) > 1:
        weights[root] = 0.0  # the source sends each byte once; the others pass it on
    return list(range(len(hosts))), weights
