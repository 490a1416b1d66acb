"""The bytes of collectives under way, and the arithmetic on them."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TypeAlias

import numpy as np

from frogzmq.core.plan import LocalPlan, Plan
from frogzmq.digests import digest_chunk, tensor_root
from frogzmq.errors import StoreFull, WireError
from frogzmq.memory.allocator import Extent
from frogzmq.memory.arena import Arena, available_memory
from frogzmq.memory.client import BYTE, Bytes
from frogzmq.reduce.gloo import reduce_ring
from frogzmq.reduce.kernels import reduce_into, small_kernel
from frogzmq.types import REDUCING, Digest, GroupId, ReduceOp, Role, dtype_of
from frogzmq.wire.limits import INLINE_BYTES, RUNS
from frogzmq.wire.messages import ChunkHeader

Buffer: TypeAlias = bytes | bytearray | memoryview | Bytes
ChunkKey: TypeAlias = tuple[int, int, int]
"""(role, part, index)."""

EMPTY: Bytes = np.empty(0, BYTE)
OWNER = "results"
"""Name under which results are leased."""
EARLY_BYTES = 256 << 20
"""Chunks of ops that no local rank has called yet, all together: what comes beyond is refused."""
EARLY_CHUNKS = 1 << 14
"""The same in number, for chunks of few bytes."""
MEMORY_SHARE = 0.75
CLOSE_WAIT_S = 60.0
"""A call that still reduces one span after this long will never end."""


def as_bytes(buf: Buffer) -> Bytes:
    """A uint8 vector over ``buf``, without a copy; read-only where ``buf`` is."""
    return buf if type(buf) is np.ndarray else np.frombuffer(buf, BYTE)


@dataclass(slots=True)
class ResultPlace:
    """Where a result stands: ``inline`` bytes, or ``total`` bytes at ``off`` of arena segment ``seg``.

    ``inline`` is set for results of at most ``INLINE_BYTES``, and only then. ``runs`` is set where the bytes
    stand in several places, in this order: (segment, offset, bytes) of each. ``seg`` is -1 where they
    are in none of these (a data plane without an arena): see ``DataPlane.result_bytes``.
    """

    inline: bytes | None
    seg: int
    off: int
    total: int
    runs: tuple[tuple[int, int, int], ...] = ()


class OpBuffers:
    """The buffers of one op on one machine: first what came early, then (``local`` set) the op itself.

    A contribution stays where the rank wrote it; a part of several ranks is reduced in place there, and
    often the result stands there, too (``LocalPlan.in_place``). What is only moved on one machine
    (all_gather, gather, all_to_all) is *mapped*: no result is made, and each rank reads from where the
    others wrote. Chunks received of contributions stay in the buffer they came in until the op is closed,
    where a third machine may ask for them; those that stand unchanged in the result are served from there.
    So a copy in and a copy out are all that happens to a byte; a result of the peer's own cost a third pass.
    """

    __slots__ = (
        "busy",
        "chunks",
        "closed",
        "done",
        "early",
        "early_bytes",
        "in_arena",
        "inline",
        "inputs",
        "local",
        "made",
        "mapped",
        "pieces",
        "places",
        "plan",
        "result",
    )
    plan: Plan

    def __init__(self) -> None:
        self.local: LocalPlan | None = None
        self.inputs: dict[int, Bytes] = {}
        self.in_arena: list[int] = []
        """Ranks whose contribution stands in the arena."""
        self.early: dict[ChunkKey, Bytes] = {}
        self.early_bytes = 0
        self.chunks: dict[tuple[int, int], Bytes] = {}
        """(part, span) -> bytes received from other machines."""
        self.made: dict[int, Bytes] = {}
        """Part -> where this machine's part stands (or is being reduced)."""
        self.result: Bytes | None = None
        self.mapped = False
        self.places: dict[int, tuple[tuple[int, int, int], ...]] = {}
        """Rank -> where in the arena stands what it reads of a mapped op."""
        self.pieces: dict[int, Bytes] = {}
        """Pieces of the result reduced for others by a machine that does not need it."""
        self.done: set[ChunkKey] = set()
        """Chunks of this machine's own making that are ready, and pieces of the result that stand."""
        self.inline: dict[tuple[int, int], bytes] = {}
        """Bounds of what a rank reads -> those bytes, where they travel inline."""
        self.busy = 0
        self.closed = False

    def settle(self, local: LocalPlan) -> None:
        """Decide where this machine's parts and a result in place stand, as soon as their ranks are here."""
        plan = local.plan
        made = self.made
        for rank, part in local.part_of.items():
            if part.index in made or rank != part.ranks[0]:
                continue
            first = self.inputs.get(rank)
            if first is None:
                if local.gives[rank] == 0:
                    made[part.index] = EMPTY
                continue
            if len(part.ranks) > 1 and not first.flags.writeable:
                first = np.empty(local.gives[rank], np.uint8)
            made[part.index] = first
        if local.in_place and self.result is None and made:
            lowest = min(part.index for part in local.part_of.values())
            if lowest in made:
                # Reducing needs a place to write; a result that is only handed on does not.
                first = made[lowest]
                writable = first.flags.writeable or plan.descriptor.kind not in REDUCING
                self.result = first if writable else np.empty(len(first), np.uint8)

    # ------------------------------------------------------------------ mapped ops
    def may_map(self, local: LocalPlan) -> bool:
        """Whether an op need not make a result: one machine, nothing to reduce, nothing came inline."""
        plan = local.plan
        if plan.descriptor.kind in REDUCING or local.in_place or len(plan.hosts) > 1 or plan.layout is None:
            return False
        small = any(0 < nbytes <= INLINE_BYTES for nbytes in plan.part_nbytes)
        return not small and local.largest > INLINE_BYTES and len(plan.parts) <= RUNS

    def runs(self, rank: int) -> list[tuple[int, int, int]]:
        """What a local rank reads, in order: (rank that gave it, first byte, end) of its contribution."""
        plan = self.plan
        runs = list[tuple[int, int, int]]()
        assert plan.layout is not None
        interval = plan.layout.intervals[rank]
        for row in plan.layout.pieces[interval.first : interval.last]:
            giver = plan.parts[row.part].ranks[0]
            span = plan.cuts[row.part][row.span]
            if runs and runs[-1][0] == giver and runs[-1][2] == span.start:
                runs[-1] = (giver, runs[-1][1], span.stop)
            elif span.stop > span.start:
                runs.append((giver, span.start, span.stop))
        return runs

    def read(self, rank: int) -> Bytes:
        """All that a local rank reads of a mapped op, copied together. ``LookupError``: some is not here."""
        pieces = [self.inputs[giver][start:stop] for giver, start, stop in self.runs(rank)]
        return np.concatenate(pieces) if pieces else EMPTY

    # -------------------------------------------------------------- arithmetic
    def reduce_part(self, part: int, span: int) -> Bytes:
        """Reduce local ranks over one span into the machine's part, and return it."""
        plan = self.plan
        start = plan.cuts[part][span].start
        stop = plan.cuts[part][span].stop
        out = self.made[part][start:stop]
        ranks = plan.parts[part].ranks
        if len(ranks) > 1 and plan.descriptor.kind in REDUCING:
            reduce = plan.descriptor.reduce
            # The average is taken once, of the sum over all machines.
            reduce = ReduceOp.SUM if reduce == ReduceOp.AVG else reduce
            inputs = [self.inputs.get(rank, EMPTY)[start:stop] for rank in ranks]
            reduce_into(out, inputs, dtype_of(plan.descriptor.dtype), reduce)
        self.done.add((Role.PART, part, span))
        return out

    def reduce(self, piece: int, leaves: bool) -> Digest | None:
        """Reduce the sources of a piece into its place in the result; its digest where it leaves."""
        plan = self.plan
        local = self.local
        assert local is not None
        if self.mapped:
            return None
        reduces = plan.descriptor.kind in REDUCING
        sources = local.sources if plan.pieces == 1 else plan.sources(piece)
        if reduces and plan.pieces == 1 and self.result is not None and local.largest <= INLINE_BYTES:
            whole = self.inline[plan.bounds(0)] = reduce_small(plan, self._inputs(sources))
            out = self.result = as_bytes(whole)
        else:
            start, stop = plan.bounds(piece)
            if self.result is None:
                out = self.pieces[piece] = np.empty(stop - start, np.uint8)
            else:
                out = self.result[start:stop]
            if reduces:
                reduce_sources(plan, out, self._inputs(sources))
            elif not local.in_place and stop > start:
                np.copyto(out, self._source(*sources[0]))
                if sources[0] in self.chunks:
                    self.chunks[sources[0]] = out  # the same bytes: the buffer they came in can go
        if reduces and local.once:
            for source in sources:
                self.chunks.pop(source, None)
        self.done.add((Role.RESULT, 0, piece))
        return digest_chunk(out) if leaves else None

    def _inputs(self, sources: Sequence[tuple[int, int]]) -> list[Bytes]:
        made = self.made
        chunks = self.chunks
        if self.local is not None and self.local.lone:  # nothing has to be reduced first
            return [made[part] if part in made else chunks[part, 0] for part, _ in sources]
        return [self._source(part, span) for part, span in sources]

    def _source(self, part: int, span: int) -> Bytes:
        if part in self.made and not self.has(Role.PART, part, span):
            return self.reduce_part(part, span)  # it has not left, so nobody needed it until now
        found = self._part_chunk(part, span)
        if found is None:
            raise LookupError(f"part {part}, span {span} is not here")
        return found

    # ------------------------------------------------------------------ chunks
    def _part_chunk(self, part: int, span: int) -> Bytes | None:
        """Bytes of a part chunk, made here or received; None where it is not here."""
        whole = self.made.get(part)
        if whole is None:
            return self.chunks.get((part, span))
        return whole[self.plan.cuts[part][span].start : self.plan.cuts[part][span].stop]

    def chunk(self, role: int, part: int, index: int) -> Bytes | None:
        """Bytes of any chunk that stands here complete; None where it does not."""
        if self.local is None:
            return self.early.get((role, part, index))
        if not self.has(role, part, index):
            return None
        if role == Role.PART:
            return self._part_chunk(part, index)
        start, stop = self.plan.bounds(index)
        return self.pieces[index] if self.result is None else self.result[start:stop]

    def has(self, role: int, part: int, index: int) -> bool:
        """Whether a chunk stands here. A lone rank's part counts from its call: it says how far it is."""
        if self.local is None:
            return (role, part, index) in self.early
        if role == Role.RESULT:
            return (Role.RESULT, 0, index) in self.done
        plan = self.plan
        if not (0 <= part < len(plan.parts) and 0 <= index < len(plan.cuts[part])):
            return False
        if part in self.made:
            return len(plan.parts[part].ranks) == 1 or (Role.PART, part, index) in self.done
        return (part, index) in self.chunks

    def place(self, local: LocalPlan, role: int, part: int, index: int, data: Bytes) -> None:
        """Keep a verified chunk of another machine; duplicates change nothing.

        ``WireError`` where the plan has no such chunk, or one of another size.
        """
        plan = local.plan
        start, stop = plan.chunk_bounds(role, part, index)
        if stop - start != len(data):
            raise WireError(
                f"{Role(role).name.lower()} chunk {index} of part {part} has {len(data)} bytes; "
                f"{plan.descriptor.describe()} has {'no such chunk' if stop < 0 else f'{stop - start} there'}"
            )
        if role == Role.PART:
            if plan.parts[part].host != local.here:
                self.chunks.setdefault((part, index), data)
        elif (Role.RESULT, 0, index) not in self.done:
            if local.in_place and plan.descriptor.kind not in REDUCING:
                return
            if self.result is None:
                raise WireError(f"result chunk {index} came where no result stands, or not yet")
            np.copyto(self.result[start:stop], data)
            self.done.add((Role.RESULT, 0, index))

    def heap_bytes(self) -> int:
        """Bytes of received chunks and of pieces for others that are held now."""
        own = self.result
        received = (
            c.nbytes for c in list(self.chunks.values()) if own is None or not np.may_share_memory(c, own)
        )
        return self.early_bytes + sum(received) + sum(p.nbytes for p in list(self.pieces.values()))


def reduce_sources(plan: Plan, out: Bytes, inputs: Sequence[Bytes]) -> None:
    """Reduce the sources of a piece, in their order."""
    descriptor = plan.descriptor
    reduce = reduce_ring if plan.turns else reduce_into
    reduce(out, inputs, dtype_of(descriptor.dtype), descriptor.reduce, plan.divide_by)


def reduce_small(plan: Plan, inputs: Sequence[Bytes]) -> bytes:
    """Reduce a little: the same bits, in fewer calls, which are all that it costs."""
    descriptor = plan.descriptor
    if len(inputs) > 1 and len(inputs[0]) and not plan.turns:
        kernel = small_kernel(descriptor.dtype, descriptor.reduce, plan.divide_by)
        if kernel is not None:
            return kernel(inputs)
    out = np.empty(len(inputs[0]), np.uint8)
    reduce_sources(plan, out, inputs)
    return out.tobytes()


class DataPlane:
    """Buffers of all ops in flight on one machine, by (group, op number), and who may touch them when.

    The core decides with digests and sizes only; the driver has its effects carried out here.
    ``reduce_part``, ``reduce`` and ``hash_result`` may run in any number of threads (distinct spans never
    overlap, and ``close`` waits for the calls that are running); everything else belongs to one.

    ``arena``: where results stand that ranks read; None: on the heap (simulator). ``max_bytes`` bounds the
    heap that open ops may come to need (default: 75 % of the memory available now).
    """

    def __init__(self, arena: Arena | None, *, max_bytes: int | None = None, early_bytes: int = EARLY_BYTES):
        self._arena = arena
        self._max_bytes = int(available_memory() * MEMORY_SHARE) if max_bytes is None else max_bytes
        self._early_limit = early_bytes
        self._early_bytes = self._early_chunks = 0
        self._reserved = 0
        self._ops: dict[tuple[GroupId, int], OpBuffers] = {}
        self._extents: dict[tuple[GroupId, int], Extent] = {}
        self._lock = threading.Lock()
        self._idle = threading.Condition(self._lock)

    # ------------------------------------------------------------- the op's life
    def open(self, gid: GroupId, seq: int, local: LocalPlan) -> None:
        """Make room for op ``seq``; place what came early. ``StoreFull`` where there is no room."""
        op = self._entry(gid, seq)
        plan = local.plan
        assert op.local is None, f"op {seq} is opened twice"
        if self._reserved + local.retained > self._max_bytes:
            raise StoreFull(
                f"{plan.descriptor.describe()} may need {local.retained} bytes of memory in this peer, and "
                f"{self._reserved} of {self._max_bytes} are promised to other operations; keep fewer or "
                "smaller operations in flight, or give the machine more memory"
            )
        if local.brief:
            op.result = EMPTY  # until it is reduced
        elif self._arena is not None and op.may_map(local):
            op.mapped = True
        elif plan.needs(local.here) and not local.in_place:
            size = plan.result_nbytes(local.here)
            if self._arena is None or local.largest <= INLINE_BYTES:  # what ranks read travels inline
                op.result = np.empty(size, np.uint8)
            else:
                extent = self._extents[gid, seq] = self._arena.lease(OWNER, size)
                op.result = self._arena.view(extent.seg, extent.off, size)
        op.local = local
        op.plan = plan
        self._reserved += local.retained
        op.settle(local)
        if op.early:
            early, op.early = op.early, {}
            self._forget_early(op, len(early))
            for (role, part, index), data in early.items():
                try:
                    op.place(local, role, part, index, data)
                except WireError:
                    continue  # nobody could tell before the plan was known; it counts as not received

    def put_input(self, gid: GroupId, seq: int, rank: int, buf: Buffer, *, leased: bool = True) -> None:
        """The contribution of a local rank: an arena view (of which more may be written later), or bytes.

        Writable buffers may be reduced into in place. ``leased``: it may be an arena view (False saves
        looking, for what came inline). Before or after ``open``.
        """
        op = self._entry(gid, seq)
        data = op.inputs[rank] = as_bytes(buf)
        if leased and self._arena is not None and len(data) and self._arena.locate(data) is not None:
            op.in_arena.append(rank)
        if op.local is not None:
            op.settle(op.local)

    def put_chunk(self, gid: GroupId, seq: int, role: int, part: int, index: int, buf: Buffer) -> bool:
        """Keep a verified chunk of another machine, before or after ``open``; the buffer is kept, not copied.

        False: refused, because chunks of ops not called here fill their bound; treat it as never received.
        ``WireError`` where the op has no such chunk.
        """
        op = self._entry(gid, seq)
        data = as_bytes(buf)
        if op.local is not None:
            op.place(op.local, role, part, index, data)
            return True
        key = role, part, index
        if key in op.early:
            return True
        if self._early_bytes + len(data) > self._early_limit or self._early_chunks >= EARLY_CHUNKS:
            if not op.inputs and not op.early:
                del self._ops[gid, seq]
            return False
        op.early[key] = data
        op.early_bytes += len(data)
        self._early_bytes += len(data)
        self._early_chunks += 1
        return True

    def close(self, gid: GroupId, seq: int) -> list[int]:
        """Free everything of the op; the local ranks whose arena contribution is no longer used.

        Waits for calls of other threads that are running; later ones do nothing.
        """
        op = self._ops.pop((gid, seq), None)
        if op is None:
            return []
        with self._lock:
            op.closed = True
            ended = not op.busy or self._idle.wait_for(lambda: op.busy == 0, CLOSE_WAIT_S)
        assert ended, f"op {seq} is still being reduced"
        self._forget_early(op, len(op.early))
        if op.local is not None:
            self._reserved -= op.local.retained
        extent = self._extents.pop((gid, seq), None)
        if extent is not None and self._arena is not None:
            self._arena.release(extent)
        return op.in_arena

    def close_group(self, gid: GroupId) -> dict[int, list[int]]:
        """``close`` whatever is left of a group: op number -> ranks."""
        return {seq: self.close(gid, seq) for of, seq in list(self._ops) if of == gid}

    # ---------------------------------------------------------------- arithmetic
    def reduce_part(self, gid: GroupId, seq: int, part: int, span: int) -> Digest | None:
        """Reduce the local ranks of ``part`` over ``span``, in place, and return the digest.

        Any thread. None where the op was closed meanwhile.
        """
        op = self._enter(gid, seq)
        if op is None:
            return None
        try:
            return digest_chunk(op.reduce_part(part, span))
        finally:
            self._leave(op)

    def reduce(self, gid: GroupId, seq: int, piece: int, leaves: bool) -> Digest | None:
        """Reduce the sources of ``piece`` into the result; the digest if it ``leaves``, else None.

        Any thread. None too where the op was closed meanwhile. ``LookupError``: a source is not here.
        """
        op = self._ops.get((gid, seq))
        if op is not None and op.local is not None and op.local.quick:
            return op.reduce(piece, leaves)  # always in the thread that closes ops
        op = self._enter(gid, seq)
        if op is None:
            return None
        try:
            return op.reduce(piece, leaves)
        finally:
            self._leave(op)

    def hash_result(
        self, gid: GroupId, seq: int, intervals: Sequence[tuple[int, int]]
    ) -> list[Digest] | None:
        """Roots of intervals of the op's result as it stands now; None: the op was closed. Any thread."""
        op = self._enter(gid, seq)
        if op is None or op.local is None:
            return None
        try:
            if op.mapped:
                reader = {(each.start, each.stop): rank for rank, each in op.local.reads.items()}
                return [tensor_root(op.read(reader[interval])) for interval in intervals]
            whole = EMPTY if op.result is None else op.result
            return [tensor_root(whole[start:stop]) for start, stop in intervals]
        finally:
            self._leave(op)

    # ------------------------------------------------------------------- reading
    def payload(self, header: ChunkHeader) -> Bytes:
        """The bytes of a chunk to send, not copied. ``LookupError``: not here.

        They are valid until ``close``; where owners reduce, a part's only until its result comes, which its
        owner cannot send before it has them.
        """
        op = self._ops.get((header.gid, header.seq))
        if op is None:
            found = None
        elif op.local is not None and op.local.lone and header.role == Role.PART and header.part in op.made:
            found = op.made[header.part]  # it is one chunk, which stands there from the call on
        else:
            found = op.chunk(header.role, header.part, header.index)
        if found is None:
            raise LookupError(f"op {header.seq} has no {header.role.name} {header.part}, {header.index} here")
        return found

    def has(self, gid: GroupId, seq: int, role: int, part: int, index: int) -> bool:
        """Whether ``payload`` could name the chunk's bytes."""
        op = self._ops.get((gid, seq))
        return op is not None and op.has(role, part, index)

    def result(self, gid: GroupId, seq: int, rank: int) -> ResultPlace:
        """Where the result of a local rank stands. Inline bytes are final: ask when they are reduced.

        ``LookupError``: this machine has none.
        """
        op = self._ops[gid, seq]
        interval = op.local.reads.get(rank) if op.local is not None else None
        start, stop = (0, 0) if interval is None else (interval.start, interval.stop)
        total = stop - start
        if op.mapped:
            if total <= INLINE_BYTES:
                return ResultPlace(op.read(rank).tobytes(), 0, 0, total)
            places = op.places.get(rank)
            if places is None:
                places = op.places[rank] = tuple(self._locate(op, run) for run in op.runs(rank))
            return ResultPlace(None, 0, 0, total, places)
        if total and op.plan.pieces == 1 and (Role.RESULT, 0, 0) not in op.done:
            raise LookupError(f"op {seq} is not reduced")  # that has failed, in the same list of effects
        if total <= INLINE_BYTES:
            inline = op.inline.get((start, stop))
            if inline is None:
                inline = op.inline[start, stop] = self.result_bytes(gid, seq)[start:stop].tobytes()
            return ResultPlace(inline, 0, 0, total)
        extent = self._extents.get((gid, seq))
        if extent is not None:
            return ResultPlace(None, extent.seg, extent.off + start, total)
        where = None if self._arena is None else self._arena.locate(self.result_bytes(gid, seq))
        seg, off = where or (-1, 0)
        return ResultPlace(None, seg, off + start, total)

    def _locate(self, op: OpBuffers, run: tuple[int, int, int]) -> tuple[int, int, int]:
        giver, start, stop = run
        where = None if self._arena is None else self._arena.locate(op.inputs[giver])
        if where is None:
            raise LookupError(f"what rank {giver} gave is not in shared memory")
        return where[0], where[1] + start, stop - start

    def stands(self, gid: GroupId, seq: int) -> bool:
        """Whether ranks read the op's bytes where others wrote them, so that ``reduce`` touches none."""
        op = self._ops.get((gid, seq))
        if op is None or op.local is None:
            return False
        return op.mapped or (op.local.in_place and op.plan.descriptor.kind not in REDUCING)

    def result_bytes(self, gid: GroupId, seq: int) -> Bytes:
        """This machine's result, not copied: valid until ``close``. ``LookupError``: it has none."""
        op = self._ops[gid, seq]
        if op.result is None:
            raise LookupError(f"op {seq} has no result on this machine")
        return op.result

    def usage(self) -> dict[str, int]:
        """Ops in flight, heap bytes held, heap bytes promised to open ops, and bytes of early chunks."""
        return {
            "ops": len(self._ops),
            "heap_bytes": sum(op.heap_bytes() for op in self._ops.values()),
            "reserved_bytes": self._reserved,
            "early_bytes": self._early_bytes,
            "max_bytes": self._max_bytes,
        }

    # ------------------------------------------------------------------- helpers
    def _entry(self, gid: GroupId, seq: int) -> OpBuffers:
        op = self._ops.get((gid, seq))
        if op is None:
            op = self._ops[gid, seq] = OpBuffers()
        return op

    def _enter(self, gid: GroupId, seq: int) -> OpBuffers | None:
        op = self._ops.get((gid, seq))
        if op is None or op.local is None:
            return None  # closed; without a plan, what stands here came after that and is about to be dropped
        with self._lock:
            if op.closed:
                return None
            op.busy += 1
        return op

    def _leave(self, op: OpBuffers) -> None:
        with self._lock:
            op.busy -= 1
            if op.closed:
                self._idle.notify_all()

    def _forget_early(self, op: OpBuffers, count: int) -> None:
        self._early_bytes -= op.early_bytes
        self._early_chunks -= count
        op.early_bytes = 0
