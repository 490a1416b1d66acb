"""One machine's view of a plan."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from functools import cached_property
from itertools import chain
from typing import NamedTuple

from frogzmq.base.types import REDUCING, Mode, OpKind, Role
from frogzmq.fabric.core.plan.model import (
    Interval,
    Part,
    Plan,
)
from frogzmq.fabric.wire.limits import INLINE_BYTES, POST_BODY_BYTES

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
        # For each (part, span) that is produced or passed on here, the machines that it is sent to.
        self.targets = {
            (part.index, span.index): plan.next_hops(my_host, Role.PART, part.index, span.index)
            for part in local_parts
            for span in plan.part_spans[part.index]
        }
        # The number of chunks that are produced here: those of the local parts, and prefixes.
        self.num_local_chunks = len(self.targets)
        # For each (part, span) that is folded into a prefix here, the part number of that prefix.
        self.prefix_of: dict[tuple[int, int], int] = {}
        # For each (part, span) of a prefix that is produced here, the number of its inputs.
        self.inputs_per_prefix: dict[tuple[int, int], int] = {}
        self._add_routes()
        pieces = range(plan.num_pieces)
        # For each piece, whether this machine reduces it, and whether it receives it from the owner.
        self.reduces = [my_host in plan.reducers(piece) for piece in pieces]
        self.receives = [my_host in plan.receivers(piece) for piece in pieces]
        # For each piece, the machines that this machine sends it to.
        self.result_targets = [plan.next_hops(my_host, Role.RESULT, 0, piece) for piece in pieces]
        # For each piece, the number of sources that this machine needs in order to reduce it.
        sources = [plan.sources(piece) if self.reduces[piece] else [] for piece in pieces]
        self.sources_per_piece = [len(piece_sources) for piece_sources in sources]
        # Pieces that are reduced or received here.
        self.num_local_pieces = sum(self.reduces) + sum(self.receives)
        inputs = list(chain(self.prefix_of, *sources))  # Each (part, span) that this machine computes with.
        remote_inputs = [chunk for chunk in inputs if plan.origin(Role.PART, *chunk) != my_host]
        self.incoming_bytes = self._size_of(remote_inputs)
        # For each part, the number of its chunks that are needed here.
        self.chunks_per_part = dict(Counter(part for part, _ in inputs if part < len(plan.parts)))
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
        self.initial_next_span = {part.index: 0 for part in local_parts}
        self._init_fast_paths(plan, local_parts, ranks)
        self._init_hashes()

    def _size_of(self, chunks: Iterable[tuple[int, int]]) -> int:
        """Return the total size in bytes of these (part, span) chunks."""
        bounds = (self.plan.chunk_bounds(Role.PART, *chunk) for chunk in chunks)
        return sum(stop - start for start, stop in bounds)

    def _init_hashes(self) -> None:
        plan = self.plan
        self.hashed_spans = {
            part: plan.spans_for(part, self.my_host)
            for part in sorted(self.chunks_per_part)
            if plan.verifies_hashes and plan.parts[part].host != self.my_host
        }
        """For each part whose contribution hash is required here, the spans that the hash covers."""
        self.announced_parts = [
            part for part, spans in self.hashed_spans.items() if plan.announces_hashes and len(spans) > 1
        ]
        """Those of these parts whose hash arrives in a message, instead of in the headers of their chunks."""

    def _add_routes(self) -> None:
        """Add the prefixes that this machine produces, and the part chunks that it passes on."""
        plan = self.plan
        for piece, route in enumerate(plan.routes):
            if self.my_host not in route.gateways:
                continue
            sources = plan.sources(piece)
            span = sources[0][1]
            for prefix, fold in enumerate(route.folds, len(plan.parts)):
                if fold.host == self.my_host:
                    self.num_local_chunks += 1
                    self.targets[prefix, span] = plan.part_targets(prefix, span)
                    self.inputs_per_prefix[prefix, span] = len(fold.inputs)
                    self.prefix_of.update({(part, span): prefix for part in fold.inputs})
            if len(route.reducers) > 1:
                for source in sources:
                    self.targets[source] = plan.next_hops(self.my_host, Role.PART, *source)

    def consumes(self, part: int, span: int) -> bool:
        """Return whether this machine computes a prefix or a piece from a part chunk."""
        if self.plan.routes:
            return self.my_host in self.plan.consumers(part, span)
        return self.reduces[self.plan.piece_of(part, span)]

    def _init_fast_paths(self, plan: Plan, local_parts: list[Part], ranks: tuple[int, ...]) -> None:
        """Set the flags and precomputed values for the fast paths of small operations."""
        descriptor = plan.descriptor
        self.single_piece = plan.num_pieces == 1 and not plan.routes
        """Whether there is only one piece, which is reduced directly from the parts."""
        self.single_piece_no_prereduce = self.single_piece and all(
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
            self.single_piece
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

        These are received part chunks, prefixes, and pieces that are reduced only for other machines.
        """
        plan = self.plan
        retained = self.incoming_bytes + self._size_of(self.inputs_per_prefix)
        if not plan.needs_result(self.my_host):
            kept = [plan.bounds(piece) for piece, reduces in enumerate(self.reduces) if reduces]
            retained += sum(stop - start for start, stop in kept)
        return retained

    def _group_readers(self) -> tuple[list[ReaderGroup], list[int]]:
        """Group the local ranks by the interval that they read.

        Returns the groups, and the index of the group that reads each piece.
        """
        plan = self.plan
        ranks_by_interval = dict[Interval, list[int]]()
        for rank, interval in self.result_intervals.items():
            ranks_by_interval.setdefault(interval, []).append(rank)
        groups = [
            ReaderGroup(tuple(ranks), shared.start, shared.first_piece, shared.stop_piece)
            for shared, ranks in ranks_by_interval.items()
        ]
        if not groups:  # No local rank gets data, but those in a barrier still wait for every piece.
            waiting = plan.hosts[self.my_host].ranks if plan.descriptor.kind == OpKind.BARRIER else ()
            groups = [ReaderGroup(waiting, 0, 0, plan.num_pieces)]
        group_of_piece = [0] * plan.num_pieces
        for index, group in enumerate(groups):
            for piece in range(group.first_piece, group.stop_piece):
                group_of_piece[piece] = index
        return groups, group_of_piece
