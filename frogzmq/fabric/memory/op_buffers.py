"""The buffers of in-flight collectives on one machine, and the reductions that run on them.

A *span* is a byte range of a part that is sent as one chunk. The *sources* of a piece are the spans that it
is reduced from. *Inline* data is small enough to travel inside a message between a rank and its peer, instead
of through the arena. A *segment* is one of the arena's files.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TypeAlias

import numpy as np

from frogzmq.base.digests import digest_chunk, tensor_root
from frogzmq.base.platform.shared_memory import available_memory
from frogzmq.base.types import REDUCING, Digest, GroupId, OpKind, ReduceOp, Role, dtype_of
from frogzmq.errors import StoreFull, WireError
from frogzmq.fabric.core.plan.local import LocalPlan
from frogzmq.fabric.core.plan.model import Plan
from frogzmq.fabric.memory.allocator import Extent
from frogzmq.fabric.memory.arena import Arena
from frogzmq.fabric.memory.client import BYTE, Bytes
from frogzmq.fabric.reduce.gloo import reduce_ring
from frogzmq.fabric.reduce.kernels import reduce_into, reduce_narrow, small_kernel
from frogzmq.fabric.wire.frames import ChunkHeader
from frogzmq.fabric.wire.limits import INLINE_BYTES, RESULT_EXTENTS

Buffer: TypeAlias = bytes | bytearray | memoryview | Bytes
ChunkKey: TypeAlias = tuple[int, int, int]
"""Identifies a chunk within an op: (role, part, index). The role is ``PART`` or ``RESULT``."""

EMPTY: Bytes = np.empty(0, BYTE)
OWNER = "results"
"""The arena owner name under which results are leased."""
MAX_EARLY_BYTES = 256 << 20
"""The limit on the total size of early chunks, which belong to ops that no local rank has called yet.

Chunks beyond the limit are rejected.
"""
MAX_EARLY_CHUNKS = 1 << 14
"""The limit on the number of early chunks, which matters if they are small."""
MEMORY_FRACTION = 0.75  # The default heap limit of a ``DataPlane``, as a fraction of the available memory.
CLOSE_TIMEOUT_S = 60.0
"""How long ``close`` waits for other threads. A reduction of one span that takes longer is stuck."""


def as_bytes(buf: Buffer) -> Bytes:
    """Return a zero-copy uint8 view of ``buf``. The view is read-only if ``buf`` is."""
    return buf if type(buf) is np.ndarray else np.frombuffer(buf, BYTE)


@dataclass(slots=True)
class ResultLocation:
    """Where a rank can read its result.

    Attributes:
        inline: The result itself if it has at most ``INLINE_BYTES`` bytes, otherwise None.
        seg: The arena segment of a contiguous result. -1 if the result is neither inline nor in the arena,
            as in a ``DataPlane`` without an arena. Use ``DataPlane.result_bytes`` in that case.
        off: The offset of a contiguous result in that segment.
        total: The size of the result in bytes.
        runs: For a result that is spread over several ranges, their (segment, offset, size) in order.
    """

    inline: bytes | None
    seg: int
    off: int
    total: int
    runs: tuple[tuple[int, int, int], ...] = ()


@dataclass(slots=True, eq=False, repr=False)
class OpBuffers:
    """The buffers of one op on one machine. ``local`` and ``plan`` are set when the op is opened.

    The design goal is that each byte is copied only into and out of shared memory. A separate result buffer
    in the peer would cost a third pass over the data.

    * A contribution stays where the rank wrote it. A part that combines several ranks is reduced in place
      there, and the result is often stored there too (``LocalPlan.in_place``).
    * An op that only moves data within one machine (all_gather, gather, all_to_all) is *mapped*. It has no
      result buffer, and each rank reads directly from the other ranks' contributions.
    * In a large all_gather between machines, ranks read the local contributions in the same way, and only
      those of other machines are copied to the result buffer (``maps_inputs``).
    * A contribution chunk from another machine stays in its network buffer until the op is closed, if a third
      machine may request it. If the chunk appears unchanged in the result, such requests are answered from
      the result, and the network buffer is freed.
    """

    local: LocalPlan | None = None
    plan: Plan = field(init=False)
    inputs: dict[int, Bytes] = field(default_factory=dict)
    in_arena: list[int] = field(default_factory=list)
    """The ranks whose contributions are in the arena."""
    early: dict[ChunkKey, Bytes] = field(default_factory=dict)
    chunks: dict[tuple[int, int], Bytes] = field(default_factory=dict)
    """Maps (part, span) to the bytes received from another machine, or to a prefix produced here."""
    local_parts: dict[int, Bytes] = field(default_factory=dict)
    """Maps each of this machine's parts to the buffer that holds it, or in which it is being reduced."""
    result: Bytes | None = None
    extent: Extent | None = None  # The arena lease, if the peer leased space for the result.
    old_output: Bytes | None = None
    """A copy of the tensor that receives a broadcast. It becomes the result if it precedes ``open``."""
    mapped: bool = False
    maps_inputs: bool = False
    mapped_runs: dict[int, tuple[tuple[int, int, int], ...]] = field(default_factory=dict)
    """For a mapped op, maps a rank to the (segment, offset, size) ranges that make up its result."""
    pieces: dict[int, Bytes] = field(default_factory=dict)
    """Result pieces that this machine reduces for other machines. Used if it needs no result itself."""
    ready_chunks: set[ChunkKey] = field(default_factory=set)
    """The local part chunks and the result pieces that are complete."""
    inline: dict[tuple[int, int], bytes] = field(default_factory=dict)
    """Maps the (start, stop) of a rank's result to its bytes, for results that are sent inline."""
    active_calls: int = 0  # The number of calls that worker threads are running on this op.
    closed: bool = False

    def assign_buffers(self, local: LocalPlan) -> None:
        """Choose the buffers for this machine's parts and for an in-place result, as their inputs arrive."""
        plan = local.plan
        local_parts = self.local_parts
        for rank, part in local.part_of.items():
            if part.index in local_parts or rank != part.ranks[0]:
                continue
            buffer = self.inputs.get(rank)
            if buffer is None:
                if local.input_bytes[rank] == 0:
                    local_parts[part.index] = EMPTY
                continue
            if len(part.ranks) > 1 and not buffer.flags.writeable:
                buffer = np.empty(local.input_bytes[rank], np.uint8)
            local_parts[part.index] = buffer
        if local.in_place and self.result is None and local_parts:
            lowest = min(part.index for part in local.part_of.values())
            if lowest in local_parts:
                # A reduction needs a writable buffer, but a result that is only forwarded does not.
                buffer = local_parts[lowest]
                writable = buffer.flags.writeable or plan.descriptor.kind not in REDUCING
                self.result = buffer if writable else np.empty(len(buffer), np.uint8)

    # ------------------------------------------------------------------ mapped ops
    def can_map(self, local: LocalPlan) -> bool:
        """Return whether the op can be mapped: it has one machine, no reduction, and no inline inputs."""
        plan = local.plan
        if plan.descriptor.kind in REDUCING or local.in_place or len(plan.hosts) > 1 or plan.layout is None:
            return False
        has_inline_input = any(0 < nbytes <= INLINE_BYTES for nbytes in plan.part_nbytes)
        return (
            not has_inline_input
            and local.max_result_bytes > INLINE_BYTES
            and len(plan.parts) <= RESULT_EXTENTS
        )

    def read(self, rank: int) -> Bytes:
        """Assemble a local rank's result of a mapped op. Raises ``LookupError`` if an input is missing."""
        runs = result_runs(self.plan, rank)
        pieces = [self.inputs[source_rank][start:stop] for source_rank, start, stop in runs]
        return np.concatenate(pieces) if pieces else EMPTY

    # -------------------------------------------------------------- arithmetic
    def reduce_part(self, part: int, span: int) -> Bytes:
        """Reduce one span of the local ranks' inputs into this machine's part, and return that span.

        If ``part`` is the number of a prefix, its span is folded from that prefix's inputs instead.
        """
        plan = self.plan
        fold = plan.fold_of(part, span)
        if fold is not None:
            return self._fold(part, span, [(source, span) for source in fold.inputs])
        start = plan.part_spans[part][span].start
        stop = plan.part_spans[part][span].stop
        out = self.local_parts[part][start:stop]
        ranks = plan.parts[part].ranks
        if len(ranks) > 1 and plan.descriptor.kind in REDUCING:
            reduce = plan.descriptor.reduce
            # For an average, sum here. The division happens once, after summing over all machines.
            reduce = ReduceOp.SUM if reduce == ReduceOp.AVG else reduce
            inputs = [self.inputs.get(rank, EMPTY)[start:stop] for rank in ranks]
            reduce_into(out, inputs, dtype_of(plan.descriptor.dtype), reduce)
        self.ready_chunks.add((Role.PART, part, span))
        return out

    def _fold(self, prefix: int, span: int, sources: list[tuple[int, int]]) -> Bytes:
        start, stop = self.plan.chunk_bounds(Role.PART, prefix, span)
        out = np.empty(stop - start, np.uint8)
        self._reduce_sources(out, sources, to_prefix=True)
        self.chunks[prefix, span] = out
        for source in sources:  # No other machine needs the inputs of a prefix.
            self.chunks.pop(source, None)
        return out

    def _reduce_sources(self, out: Bytes, sources: list[tuple[int, int]], *, to_prefix: bool) -> None:
        """Reduce part chunks, of which the first may be a prefix, to a piece or to another prefix."""
        plan = self.plan
        inputs = self._inputs(sources)
        from_prefix = sources[0][0] >= len(plan.parts)
        if not from_prefix and not to_prefix:
            reduce_sources(plan, out, inputs)
            return
        dtype = dtype_of(plan.descriptor.dtype)
        reduce = plan.descriptor.reduce
        divide_by = 0 if to_prefix else plan.divide_by
        if plan.prefix_factor == 1:
            reduce_into(out, inputs, dtype, reduce, divide_by)
        else:
            with np.errstate(all="ignore"):
                reduce_narrow(
                    out, inputs, dtype, reduce, divide_by, from_prefix=from_prefix, to_prefix=to_prefix
                )

    def reduce(self, piece: int, hashed: bool) -> Digest | None:
        """Reduce the sources of a piece into the result. Return the piece's digest if ``hashed``."""
        plan = self.plan
        local = self.local
        assert local is not None
        if self.mapped:
            return None
        reduces = plan.descriptor.kind in REDUCING
        sources = local.first_piece_sources if plan.num_pieces == 1 else plan.sources(piece)
        if self.maps_inputs and sources[0][0] in self.local_parts:
            return None
        if (
            reduces
            and local.single_piece
            and self.result is not None
            and local.max_result_bytes <= INLINE_BYTES
        ):
            reduced = self.inline[plan.bounds(0)] = reduce_small(plan, self._inputs(sources))
            out = self.result = as_bytes(reduced)
        else:
            start, stop = plan.bounds(piece)
            if self.result is None:
                out = self.pieces[piece] = np.empty(stop - start, np.uint8)
            else:
                out = self.result[start:stop]
            if reduces:
                self._reduce_sources(out, sources, to_prefix=False)
            elif not local.in_place and stop > start:
                np.copyto(out, self._source(*sources[0]))
                if sources[0] in self.chunks:
                    self.chunks[sources[0]] = out  # The bytes are identical, so free the network buffer.
        if reduces and local.inputs_used_once:
            for source in sources:
                self.chunks.pop(source, None)
        self.ready_chunks.add((Role.RESULT, 0, piece))
        return digest_chunk(out) if hashed else None

    def _inputs(self, sources: Sequence[tuple[int, int]]) -> list[Bytes]:
        local_parts = self.local_parts
        chunks = self.chunks
        # Shortcut: each part is a single chunk, and no local part has to be reduced first.
        if self.local is not None and self.local.single_piece_no_prereduce:
            return [local_parts[part] if part in local_parts else chunks[part, 0] for part, _ in sources]
        return [self._source(part, span) for part, span in sources]

    def _source(self, part: int, span: int) -> Bytes:
        if part in self.local_parts and not self.has(Role.PART, part, span):
            return self.reduce_part(part, span)  # This span was not sent, so it has not been reduced yet.
        data = self._part_chunk(part, span)
        if data is None:
            raise LookupError(f"Span {span} of part {part} is not available on this machine.")
        return data

    # ------------------------------------------------------------------ chunks
    def _part_chunk(self, part: int, span: int) -> Bytes | None:
        """Return the bytes of a local or received part chunk, or None if it is not available."""
        local_part = self.local_parts.get(part)
        if local_part is None:
            return self.chunks.get((part, span))
        return local_part[self.plan.part_spans[part][span].start : self.plan.part_spans[part][span].stop]

    def chunk(self, role: int, part: int, index: int) -> Bytes | None:
        """Return the bytes of any complete chunk, or None if it is not available."""
        if self.local is None:
            return self.early.get((role, part, index))
        if not self.has(role, part, index):
            return None
        if role == Role.PART:
            return self._part_chunk(part, index)
        start, stop = self.plan.bounds(index)
        return self.pieces[index] if self.result is None else self.result[start:stop]

    def has(self, role: int, part: int, index: int) -> bool:
        """Return whether a chunk is available.

        A local part that consists of a single rank's input counts as available as soon as the rank has called
        the op. The rank may still be writing the input, but it reports that progress separately.
        """
        if self.local is None:
            return (role, part, index) in self.early
        if role == Role.RESULT:
            return (Role.RESULT, 0, index) in self.ready_chunks
        plan = self.plan
        if part in self.local_parts and 0 <= index < len(plan.part_spans[part]):
            return len(plan.parts[part].ranks) == 1 or (Role.PART, part, index) in self.ready_chunks
        return (part, index) in self.chunks

    def put_chunk(self, local: LocalPlan, role: int, part: int, index: int, data: Bytes) -> None:
        """Store a verified chunk from another machine. Duplicates are ignored.

        Raises ``WireError`` if the plan has no such chunk or expects a different size.
        """
        plan = local.plan
        start, stop = plan.chunk_bounds(role, part, index)
        if stop - start != len(data):
            raise WireError(
                f"Received {Role(role).name.lower()} chunk {index} of part {part} with {len(data)} bytes, "
                f"but {plan.descriptor.describe()} "
                f"{'has no such chunk' if stop < 0 else f'expects {stop - start} bytes'}."
            )
        if role == Role.PART:
            if plan.origin(role, part, index) != local.my_host:
                self.chunks.setdefault((part, index), data)
        elif (Role.RESULT, 0, index) not in self.ready_chunks:
            if local.in_place and plan.descriptor.kind not in REDUCING:
                return
            if self.result is None:
                raise WireError(f"Received result chunk {index}, but no result buffer is available for it.")
            np.copyto(self.result[start:stop], data)
            self.ready_chunks.add((Role.RESULT, 0, index))

    def heap_bytes(self) -> int:
        """Return the heap bytes currently held for received chunks and for pieces reduced for others."""
        result = self.result
        received = (
            c.nbytes
            for c in list(self.chunks.values())
            if result is None or not np.may_share_memory(c, result)
        )
        return sum(received) + sum(c.nbytes for c in (*self.early.values(), *self.pieces.values()))


def _can_map_inputs(plan: Plan) -> bool:
    is_in_arena = min(plan.part_nbytes) > INLINE_BYTES
    return plan.descriptor.kind == OpKind.ALL_GATHER and is_in_arena and len(plan.parts) <= RESULT_EXTENTS


def result_runs(plan: Plan, rank: int) -> list[tuple[int, int, int]]:
    """Return a rank's result of an op that only moves data, as (source rank, start, stop) input ranges."""
    runs = list[tuple[int, int, int]]()
    assert plan.layout is not None
    interval = plan.layout.intervals[rank]
    for row in plan.layout.pieces[interval.first_piece : interval.stop_piece]:
        source_rank = plan.parts[row.part].ranks[0]
        span = plan.part_spans[row.part][row.span]
        if runs and runs[-1][0] == source_rank and runs[-1][2] == span.start:
            runs[-1] = (source_rank, runs[-1][1], span.stop)
        elif span.stop > span.start:
            runs.append((source_rank, span.start, span.stop))
    return runs


def reduce_sources(plan: Plan, out: Bytes, inputs: Sequence[Bytes]) -> None:
    """Reduce the sources of a piece in the given order, with Gloo's arithmetic if the plan requires it."""
    descriptor = plan.descriptor
    reduce = reduce_ring if plan.ring_chunks else reduce_into
    reduce(out, inputs, dtype_of(descriptor.dtype), descriptor.reduce, plan.divide_by)


def reduce_small(plan: Plan, inputs: Sequence[Bytes]) -> bytes:
    """Reduce small inputs. The result equals that of ``reduce_sources``, with less call overhead."""
    descriptor = plan.descriptor
    if len(inputs) > 1 and len(inputs[0]) and not plan.ring_chunks:
        kernel = small_kernel(descriptor.dtype, descriptor.reduce, plan.divide_by)
        if kernel is not None:
            return kernel(inputs)
    out = np.empty(len(inputs[0]), np.uint8)
    reduce_sources(plan, out, inputs)
    return out.tobytes()


class DataPlane:
    """Holds the buffers of all in-flight ops on one machine, keyed by (group ID, sequence number).

    The core sees only digests and sizes. The driver executes the core's effects on the actual bytes here.

    ``reduce_part``, ``reduce``, ``write_result`` and ``hash_result`` may run in any number of threads,
    because distinct spans never overlap and ``close`` waits for running calls. All other methods must be
    called from one thread.

    Args:
        arena: Holds the results that ranks read. If None, as in the simulator, results are on the heap.
        max_bytes: The limit on the heap memory that open ops may reserve. Defaults to 75% of the memory that
            is currently available.
        early_bytes: The limit on the total size of chunks for ops that have not been opened yet.
    """

    def __init__(
        self, arena: Arena | None, *, max_bytes: int | None = None, early_bytes: int = MAX_EARLY_BYTES
    ):
        self._arena = arena
        self._max_bytes = int(available_memory() * MEMORY_FRACTION) if max_bytes is None else max_bytes
        self._early_limit = early_bytes
        self._early_bytes = self._early_chunks = 0
        self._reserved = 0
        self._ops: dict[tuple[GroupId, int], OpBuffers] = {}
        self._lock = threading.Lock()
        self._idle = threading.Condition(self._lock)

    # ------------------------------------------------------------- op lifecycle
    def open(self, gid: GroupId, seq: int, local: LocalPlan, *, contiguous: bool = True) -> None:
        """Allocate buffers for op ``seq`` and store its early chunks. Raises ``StoreFull`` if it cannot.

        ``hash_result`` and ``result_bytes`` require ``contiguous``, unless the op is on one machine.
        """
        op = self._get_or_create(gid, seq)
        plan = local.plan
        assert op.local is None, f"Operation {seq} was opened twice."
        if self._reserved + local.retained_bytes > self._max_bytes:
            raise StoreFull(
                f"The peer does not have enough memory for {plan.descriptor.describe()}. The operation may "
                f"need {local.retained_bytes} bytes, and {self._reserved} of {self._max_bytes} bytes are "
                "reserved for other operations. Keep fewer or smaller operations in flight, or add memory to "
                "the machine."
            )
        if local.can_defer_close:
            op.result = EMPTY  # A placeholder until the op is reduced.
        elif self._arena is not None and op.can_map(local):
            op.mapped = True
        elif op.old_output is not None and len(op.old_output) == plan.result_nbytes(local.my_host):
            op.result = op.old_output
        elif plan.needs_result(local.my_host) and not local.in_place:
            size = plan.result_nbytes(local.my_host)
            # Small results are sent inline.
            if self._arena is None or local.max_result_bytes <= INLINE_BYTES:
                op.result = np.empty(size, np.uint8)
            else:
                extent = op.extent = self._arena.lease(OWNER, size)
                op.result = self._arena.view(extent.seg, extent.off, size)
                op.maps_inputs = not contiguous and _can_map_inputs(plan)
        op.local = local
        op.plan = plan
        self._reserved += local.retained_bytes
        op.assign_buffers(local)
        if op.early:
            early, op.early = op.early, {}
            self._forget_early(early)
            for (role, part, index), data in early.items():
                try:
                    op.put_chunk(local, role, part, index, data)
                except WireError:
                    continue  # The chunk could not be validated without the plan. Treat it as not received.

    def put_input(self, gid: GroupId, seq: int, rank: int, buf: Buffer, *, leased: bool = True) -> None:
        """Register a local rank's contribution: bytes, or an arena view that the rank may still be writing.

        This may be called before or after ``open``. A writable buffer may be overwritten by an in-place
        reduction. Pass ``leased=False`` for an inline contribution to skip the arena lookup.
        """
        op = self._get_or_create(gid, seq)
        data = op.inputs[rank] = as_bytes(buf)
        if leased and self._arena is not None and len(data) and self._arena.locate(data) is not None:
            op.in_arena.append(rank)
        if op.local is not None:
            op.assign_buffers(op.local)

    def put_old_output(self, gid: GroupId, seq: int, rank: int, buf: Bytes) -> None:
        """Register a writable copy of the tensor into which a local rank receives a broadcast."""
        self.put_input(gid, seq, rank, buf)
        self._ops[gid, seq].old_output = buf

    def put_chunk(self, gid: GroupId, seq: int, role: int, part: int, index: int, buf: Buffer) -> bool:
        """Store a verified chunk from another machine without copying it, before or after ``open``.

        Returns False if the chunk was rejected because the limit on early chunks has been reached. The caller
        must then treat it as never received. Raises ``WireError`` if the op has no such chunk.
        """
        op = self._get_or_create(gid, seq)
        data = as_bytes(buf)
        if op.local is not None:
            op.put_chunk(op.local, role, part, index, data)
            return True
        key = role, part, index
        if key in op.early:
            return True
        if self._early_bytes + len(data) > self._early_limit or self._early_chunks >= MAX_EARLY_CHUNKS:
            if not op.inputs and not op.early:
                del self._ops[gid, seq]
            return False
        op.early[key] = data
        self._early_bytes += len(data)
        self._early_chunks += 1
        return True

    def write_result(self, gid: GroupId, seq: int, piece: int, buf: Buffer) -> None:
        """Copy a verified result chunk into an open op, so that ``put_chunk`` has nothing left to copy.

        May be called from any thread. Two threads may write copies of one piece, because their bytes are
        equal. An invalid chunk is ignored here, and ``put_chunk`` reports it.
        """
        op = self._begin_call(gid, seq)
        if op is None or op.local is None:
            return
        try:
            with suppress(WireError):
                op.put_chunk(op.local, Role.RESULT, 0, piece, as_bytes(buf))
        finally:
            self._end_call(op)

    def close(self, gid: GroupId, seq: int) -> list[int]:
        """Free the op's buffers and return the local ranks whose arena contributions are no longer in use.

        This waits for calls that are running in other threads. Later calls for the op do nothing.
        """
        op = self._ops.pop((gid, seq), None)
        if op is None:
            return []
        with self._lock:
            op.closed = True
            is_idle = not op.active_calls or self._idle.wait_for(
                lambda: op.active_calls == 0, CLOSE_TIMEOUT_S
            )
        assert is_idle, f"Operation {seq} is still being reduced."
        if op.early:
            self._forget_early(op.early)
        if op.local is not None:
            self._reserved -= op.local.retained_bytes
        if op.extent is not None and self._arena is not None:
            self._arena.release(op.extent)
        return op.in_arena

    def close_group(self, gid: GroupId) -> dict[int, list[int]]:
        """Close all remaining ops of a group. Returns the result of ``close`` by sequence number."""
        return {seq: self.close(gid, seq) for op_gid, seq in list(self._ops) if op_gid == gid}

    # ---------------------------------------------------------------- arithmetic
    def reduce_part(self, gid: GroupId, seq: int, part: int, span: int, hashed: bool = True) -> Digest | None:
        """Reduce one span of the local ranks' inputs into ``part``, in place, and return the span's digest.

        Returns None if ``hashed`` is false or the op has been closed. May be called from any thread.
        """
        op = self._begin_call(gid, seq)
        if op is None:
            return None
        try:
            chunk = op.reduce_part(part, span)
            return digest_chunk(chunk) if hashed else None
        finally:
            self._end_call(op)

    def reduce(self, gid: GroupId, seq: int, piece: int, hashed: bool) -> Digest | None:
        """Reduce the sources of ``piece`` into the result. May be called from any thread.

        Returns the piece's digest if ``hashed`` is true and the op is still open, otherwise None. Raises
        ``LookupError`` if a source is missing.
        """
        op = self._ops.get((gid, seq))
        if op is not None and op.local is not None and op.local.reduces_synchronously:
            # Quick ops are reduced in the same thread that calls `close`, so they need no lock.
            return op.reduce(piece, hashed)
        op = self._begin_call(gid, seq)
        if op is None:
            return None
        try:
            return op.reduce(piece, hashed)
        finally:
            self._end_call(op)

    def hash_result(
        self, gid: GroupId, seq: int, intervals: Sequence[tuple[int, int]]
    ) -> list[Digest] | None:
        """Return the Merkle root of each (start, stop) range of the result, or None if the op is closed.

        May be called from any thread.
        """
        op = self._begin_call(gid, seq)
        if op is None or op.local is None:
            return None
        try:
            if op.mapped:
                rank_by_interval = {
                    (bounds.start, bounds.stop): rank for rank, bounds in op.local.result_intervals.items()
                }
                return [tensor_root(op.read(rank_by_interval[interval])) for interval in intervals]
            result = EMPTY if op.result is None else op.result
            return [tensor_root(result[start:stop]) for start, stop in intervals]
        finally:
            self._end_call(op)

    # ------------------------------------------------------------------- reading
    def payload(self, header: ChunkHeader) -> Bytes:
        """Return a zero-copy view of a chunk to send. Raises ``LookupError`` if it is not available.

        The view is valid until ``close``. In ``shard`` mode, a part chunk is valid only until its result
        arrives and overwrites it. That is safe, because the shard's owner cannot send the result before it
        has received the chunk. It discards a later copy as a duplicate, although that copy may verify.
        """
        op = self._ops.get((header.gid, header.seq))
        if op is None:
            data = None
        elif (
            op.local is not None
            and op.local.single_piece_no_prereduce
            and header.role == Role.PART
            and header.part in op.local_parts
        ):
            data = op.local_parts[header.part]  # The part is a single chunk, available since the rank's call.
        else:
            data = op.chunk(header.role, header.part, header.index)
        if data is None:
            raise LookupError(
                f"Operation {header.seq} has no {header.role.name} chunk for part {header.part}, "
                f"index {header.index} on this machine."
            )
        return data

    def chunk(self, gid: GroupId, seq: int, role: int, part: int, index: int) -> Bytes | None:
        """Return a view of a chunk, which is valid until ``close``, or None. Any thread may call this."""
        op = self._ops.get((gid, seq))
        return None if op is None else op.chunk(role, part, index)

    def result(self, gid: GroupId, seq: int, rank: int) -> ResultLocation:
        """Return where a local rank can read its result.

        An inline result is a copy, so request it only after it has been reduced. Raises ``LookupError`` if
        this machine has no result.
        """
        op = self._ops[gid, seq]
        interval = op.local.result_intervals.get(rank) if op.local is not None else None
        start, stop = (0, 0) if interval is None else (interval.start, interval.stop)
        total = stop - start
        if op.mapped:
            if total <= INLINE_BYTES:
                return ResultLocation(op.read(rank).tobytes(), 0, 0, total)
            runs = op.mapped_runs.get(rank)
            if runs is None:
                runs = tuple(self._locate(op, run) for run in result_runs(op.plan, rank))
                op.mapped_runs[rank] = runs
            return ResultLocation(None, 0, 0, total, runs)
        if total and op.plan.num_pieces == 1 and (Role.RESULT, 0, 0) not in op.ready_chunks:
            # The driver is executing a batch of the core's effects, and the reduction failed earlier in it.
            raise LookupError(f"Operation {seq} has not been reduced.")
        if total <= INLINE_BYTES:
            inline = op.inline.get((start, stop))
            if inline is None:
                inline = op.inline[start, stop] = self.result_bytes(gid, seq)[start:stop].tobytes()
            return ResultLocation(inline, 0, 0, total)
        if op.extent is not None:
            runs = self._gathered_runs(op, op.extent) if op.maps_inputs else ()
            return ResultLocation(None, op.extent.seg, op.extent.off + start, total, runs)
        location = None if self._arena is None else self._arena.locate(self.result_bytes(gid, seq))
        seg, off = location or (-1, 0)
        return ResultLocation(None, seg, off + start, total)

    def _gathered_runs(self, op: OpBuffers, result: Extent) -> tuple[tuple[int, int, int], ...]:
        """Return the (segment, offset, size) of each part of an all_gather that maps its inputs."""
        runs = []
        offset = result.off
        for part, size in zip(op.plan.parts, op.plan.part_nbytes, strict=True):
            is_local = part.index in op.local_parts
            runs.append(
                self._locate(op, (part.ranks[0], 0, size)) if is_local else (result.seg, offset, size)
            )
            offset += size
        return tuple(runs)

    def _locate(self, op: OpBuffers, run: tuple[int, int, int]) -> tuple[int, int, int]:
        """Convert (source rank, start, stop) within a contribution to (segment, offset, size)."""
        source_rank, start, stop = run
        location = None if self._arena is None else self._arena.locate(op.inputs[source_rank])
        if location is None:
            raise LookupError(f"The contribution of rank {source_rank} is not in shared memory.")
        return location[0], location[1] + start, stop - start

    def is_zero_copy(self, gid: GroupId, seq: int) -> bool:
        """Return whether ranks read the result directly from the inputs, so ``reduce`` moves no data."""
        op = self._ops.get((gid, seq))
        if op is None or op.local is None:
            return False
        return op.mapped or (op.local.in_place and op.plan.descriptor.kind not in REDUCING)

    def result_bytes(self, gid: GroupId, seq: int) -> Bytes:
        """Return a view of this machine's result, valid until ``close``. Raises ``LookupError`` if none."""
        op = self._ops[gid, seq]
        if op.result is None:
            raise LookupError(f"Operation {seq} has no result on this machine.")
        return op.result

    def usage(self) -> dict[str, int]:
        """Return the number of ops in flight, their heap use and its limit, and the early chunks' size."""
        return {
            "ops": len(self._ops),
            "heap_bytes": sum(op.heap_bytes() for op in self._ops.values()),
            "reserved_bytes": self._reserved,
            "early_bytes": self._early_bytes,
            "max_bytes": self._max_bytes,
        }

    # ------------------------------------------------------------------- helpers
    def _get_or_create(self, gid: GroupId, seq: int) -> OpBuffers:
        op = self._ops.get((gid, seq))
        if op is None:
            op = self._ops[gid, seq] = OpBuffers()
        return op

    def _begin_call(self, gid: GroupId, seq: int) -> OpBuffers | None:
        """Register a running call on the op, which delays ``close``. Return None if the op is closed."""
        op = self._ops.get((gid, seq))
        if op is None or op.local is None:
            # The op is closed. An entry without a plan holds only data that arrived after that, and is about
            # to be dropped.
            return None
        with self._lock:
            if op.closed:
                return None
            op.active_calls += 1
        return op

    def _end_call(self, op: OpBuffers) -> None:
        with self._lock:
            op.active_calls -= 1
            if op.closed:
                self._idle.notify_all()

    def _forget_early(self, early: dict[ChunkKey, Bytes]) -> None:
        self._early_bytes -= sum(map(len, early.values()))
        self._early_chunks -= len(early)
