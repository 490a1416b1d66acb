"""The intranode fast path: collectives between the ranks of one machine, without going through the peer.

The ranks exchange data in a shared buffer. ``memory.shared_buffer`` defines its *rows*, *pages* and
*slots*. The fast path is only used while the caller is waiting for the op. If anything unusual happens (a
rank is late, has died, called a different op or is not waiting), the caller *posts* the op, which means that
it sends the op to the peer as usual. The peer then reports any missing ranks.

Small inputs are written to the buffer in one step. Large inputs are pipelined in chunks: each rank copies
only the bytes that other ranks need into shared memory, and reads the rest directly from its input. The data
therefore passes through the CPU caches once on the way in and once on the way out.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import TypeAlias

import numpy as np

from frogzmq.base.types import ROOTED, Descriptor, Mode, OpKind, Order, PeerId
from frogzmq.fabric.client.handles import OpHandle
from frogzmq.fabric.core.plan.build import make_plan
from frogzmq.fabric.core.plan.local import LocalPlan
from frogzmq.fabric.core.plan.model import COMBINING_KINDS, Machine, Plan
from frogzmq.fabric.core.settings import CoreSettings
from frogzmq.fabric.memory import shared_buffer
from frogzmq.fabric.memory.client import Bytes
from frogzmq.fabric.memory.op_buffers import reduce_small, reduce_sources, result_runs
from frogzmq.fabric.memory.shared_buffer import (
    ABSENT,
    CHUNK_BYTES,
    CHUNK_SLOTS,
    COMPLETED,
    COMPLETED_COUNT,
    EVENT,
    PAGES,
    POSTED,
    ROW_WORDS,
    STEP,
)
from frogzmq.fabric.reduce.kernels import PartKernel, part_kernel

# How long to wait for the fast path before going through the peer, whose extra cost is small in comparison.
# The peer does not see shorter waits, so `delayed others` does not count them.
FALLBACK_TIMEOUT_S = 0.02
# how often a waiting rank polls the peer, for example to learn that another rank has died
POLL_INTERVAL_S = 0.02
# An optional wait is a wait for ranks whose input this rank does not need (see `WaitBudget`). This is the
# maximum fraction of a rank's time spent in optional waits, not counting brief waits.
OPTIONAL_WAIT_FRACTION = 0.1
BRIEF_WAIT_S = 0.002  # a wait up to this long always pays off; no wait starts with a smaller budget
MAX_OPTIONAL_WAIT_S = 0.25
_MAX_BACKOFF_LEVEL = 8  # at least one in 2**8 asynchronous calls still tries the fast path
# The low bits of `STEP` count chunks. The high bits hold the op's sequence number, so that the progress of an
# abandoned op does not count for a later one.
_STEP_BITS = 24
_MAX_CACHED_DESCRIPTORS = 4096
_ALIGN = 64
_EMPTY = np.empty(0, np.uint8)
Rows: TypeAlias = tuple[tuple[int, int], ...]  # pairs of (offset of the rank's row in the buffer, rank)


class WaitBudget:
    """A token bucket that limits how long a rank waits for ranks whose input it does not need.

    The root of a broadcast, or a non-root rank of a reduce or gather, could return before the other ranks
    arrive. It waits for them anyway, because all ranks finish sooner on the fast path. That pays off for a
    short wait, but not if the awaited rank is busy with other work.

    After a failed wait, the next wait starts only when twice as much budget has accumulated. The reason is
    that ranks that post their ops to the peer can get several ops ahead of the others, and it then takes a
    longer wait to realign them.

    All times are in seconds on the same clock.
    """

    def __init__(self) -> None:
        self._empty_at = float("-inf")  # the budget accumulates from this time on
        self._min_budget_s = BRIEF_WAIT_S

    def available_s(self, now: float) -> float:
        """Return how long the rank may wait from ``now`` on, or 0 if it should not start waiting."""
        budget_s = min((now - self._empty_at) * OPTIONAL_WAIT_FRACTION, MAX_OPTIONAL_WAIT_S)
        return budget_s if budget_s >= self._min_budget_s else 0.0

    def spend(self, started_at: float, now: float, *, failed: bool) -> None:
        """Charge a wait to the budget. A failed wait empties the budget and doubles the required minimum."""
        if failed:
            self._empty_at = now
            self._min_budget_s = min(2 * self._min_budget_s, MAX_OPTIONAL_WAIT_S)
        else:
            empty_at = max(self._empty_at, now - MAX_OPTIONAL_WAIT_S / OPTIONAL_WAIT_FRACTION)
            self._empty_at = min(
                now, empty_at + max(now - started_at - BRIEF_WAIT_S, 0.0) / OPTIONAL_WAIT_FRACTION
            )
            self._min_budget_s = BRIEF_WAIT_S


def compute_small_result(plan: Plan, inputs: Sequence[Bytes], rank: int) -> bytes:
    """Compute one rank's result of a small single-machine op from the inputs of all ranks.

    The result is bitwise identical to the peer's.
    """
    if not plan.result_nbytes(0):
        return b""
    if plan.descriptor.kind not in COMBINING_KINDS:
        runs = result_runs(plan, rank)
        return b"".join(inputs[source][start:stop].tobytes() for source, start, stop in runs)
    if not plan.ring_chunks:  # the result has the same layout as a contribution, so reduce it in one call
        result = reduce_small(plan, inputs)
    else:
        out = np.empty(plan.result_nbytes(0), np.uint8)
        for piece in range(plan.num_pieces):
            start, stop = plan.bounds(piece)
            sources = [(inputs[part], plan.part_spans[part][span]) for part, span in plan.sources(piece)]
            reduce_sources(
                plan, out[start:stop], [source[span.start : span.stop] for source, span in sources]
            )
        result = out.tobytes()
    if plan.layout is None:
        return result
    interval = plan.layout.intervals[rank]
    return result[interval.start : interval.stop]


def shard_kernel(plan: Plan) -> PartKernel:
    """Return a kernel that reduces a chunk of a large single-machine op exactly as the peer would."""
    descriptor = plan.descriptor
    fast_kernel = part_kernel(descriptor.dtype, descriptor.reduce, plan.divide_by)
    return fast_kernel or (lambda out, inputs: reduce_sources(plan, out, inputs))


class ChunkedReduce:
    """Chunked all_reduce and reduce, as a reduce-scatter followed by a gather through shared memory.

    Each rank reduces its shard of every chunk, and each rank that has an output then copies all shards.

    This class and ``ChunkedExchange`` are the two *algorithms*. An algorithm defines what one rank does with
    chunk number ``step``, out of ``steps`` chunks. It has no per-op state, so ops with the same descriptor
    share one object. Both algorithms have these methods, in which ``chunks`` lists the shared-memory chunks
    of all ranks, indexed by rank:

    * ``output_views`` arranges the caller's buffers for ``read_chunk``, or returns None if they do not fit.
    * ``write_chunk`` copies the input that other ranks need into shared memory.
    * ``reduce`` computes this rank's shard of the result for the other ranks.
    * ``read_chunk`` copies the result into the caller's buffers.
    """

    # `read_chunk` needs the other ranks' `reduce`, so it runs this many chunks later to give them some slack.
    lag = 1

    def __init__(self, descriptor: Descriptor, rank: int, world: int, kernel: PartKernel) -> None:
        self._rank = rank
        self._kernel = kernel
        self._has_output = descriptor.output_bytes(rank, world) >= 0
        self._nbytes = nbytes = descriptor.nbytes
        self.steps = -(-nbytes // CHUNK_BYTES)
        self._full_chunk_shards = _shard_ranges(CHUNK_BYTES, world)
        self._last_chunk_shards = _shard_ranges(nbytes - (self.steps - 1) * CHUNK_BYTES, world)

    def output_views(self, sinks: Sequence[Bytes]) -> Sequence[Bytes] | None:
        # Exactly one buffer if this rank has an output, and none if it has not (the bool counts as 1 or 0).
        fits = len(sinks) == self._has_output and (not sinks or len(sinks[0]) == self._nbytes)
        return sinks if fits else None

    def write_chunk(self, src: Bytes, step: int, slot: Bytes) -> None:
        """Copy the other ranks' shards of a chunk to ``slot``. Do nothing after the last chunk."""
        if step < self.steps:
            shards, start = self._chunk_layout(step)
            low, high = shards[self._rank]
            size = shards[-1][1]
            if low:
                slot[:low] = src[start : start + low]
            if high < size:
                slot[high:size] = src[start + high : start + size]

    def reduce(self, src: Bytes, step: int, chunks: Sequence[Bytes]) -> None:
        shards, start = self._chunk_layout(step)
        low, high = shards[self._rank]
        if low < high:
            inputs = [chunk[low:high] for chunk in chunks]
            out = inputs[self._rank]
            inputs[self._rank] = src[start + low : start + high]
            self._kernel(out, inputs)

    def read_chunk(self, src: Bytes, step: int, chunks: Sequence[Bytes], outputs: Sequence[Bytes]) -> None:
        shards, start = self._chunk_layout(step)
        for output in outputs:
            for chunk, (low, high) in zip(chunks, shards, strict=True):
                output[start + low : start + high] = chunk[low:high]

    def _chunk_layout(self, step: int) -> tuple[list[tuple[int, int]], int]:
        """Return each rank's ``(start, stop)`` shard within chunk ``step``, and the chunk's offset."""
        return (
            self._full_chunk_shards if step < self.steps - 1 else self._last_chunk_shards,
            step * CHUNK_BYTES,
        )


def _shard_ranges(size: int, world: int) -> list[tuple[int, int]]:
    """Split ``size`` bytes into one aligned ``(start, stop)`` range per rank. The last ones may be empty."""
    shard_bytes = -(-size // world // _ALIGN) * _ALIGN
    return list(pairwise(min(size, rank * shard_bytes) for rank in range(world + 1)))


class ChunkedExchange:
    """The chunked algorithm for all other collectives, in which each rank copies the data addressed to it.

    A chunk contains the next bytes for each of the other ranks, side by side. If all ranks receive the same
    data, the chunk contains it only once. See ``ChunkedReduce`` for the methods.
    """

    lag = 0

    def __init__(self, descriptor: Descriptor, rank: int, world: int, kernel: PartKernel) -> None:
        self._rank = rank
        self._ranks = range(world)
        self._kernel = kernel if descriptor.kind == OpKind.REDUCE_SCATTER else None
        has_output = descriptor.output_bytes(rank, world) >= 0
        blocks = [
            descriptor.block_sizes(other, world) if descriptor.input_bytes(other, world) else [0] * world
            for other in self._ranks
        ]
        same_for_all = descriptor.kind in (OpKind.ALL_GATHER, OpKind.BROADCAST, OpKind.GATHER)
        step_bytes = CHUNK_BYTES if same_for_all else CHUNK_BYTES // (world - 1) // _ALIGN * _ALIGN
        self._step_bytes = step_bytes
        self.steps = -(-max(map(max, blocks)) // step_bytes)
        starts = [0] * world if same_for_all else list(accumulate(blocks[rank], initial=0))
        if same_for_all:
            outgoing = [] if descriptor.kind == OpKind.GATHER and has_output else [(0, blocks[rank][0], 0)]
        else:
            others = [other for other in self._ranks if other != rank]
            outgoing = [
                (starts[dst], blocks[rank][dst], index * step_bytes) for index, dst in enumerate(others)
            ]
        # One entry per block that other ranks need: (offset in the input, size, offset in the chunk).
        self._outgoing = outgoing
        self._own_offset = starts[rank]
        # By source rank: the bytes that it sends to this rank, and their offset in its chunks. The sizes are
        # empty if this rank has no output.
        self._incoming_sizes = [row[0 if same_for_all else rank] for row in blocks] if has_output else []
        # A source rank has no entry for itself in its chunks, so those of higher ranks move down by one.
        entries = [rank - 1 if rank > other else rank for other in self._ranks]
        self._incoming_offsets = [0 if same_for_all else entry * step_bytes for entry in entries]

    def output_views(self, sinks: Sequence[Bytes]) -> Sequence[Bytes] | None:
        """Return one output view per source rank, or a single view if the op reduces."""
        expected_sizes = self._incoming_sizes[:1] if self._kernel is not None else self._incoming_sizes
        if len(sinks) == 1 and len(sinks[0]) == sum(expected_sizes):
            return [sinks[0][low:high] for low, high in pairwise(accumulate(expected_sizes, initial=0))]
        return sinks if [len(sink) for sink in sinks] == expected_sizes else None

    def write_chunk(self, src: Bytes, step: int, slot: Bytes) -> None:
        offset = step * self._step_bytes
        for start, size, chunk_offset in self._outgoing:
            count = min(size - offset, self._step_bytes)
            if count > 0:
                slot[chunk_offset : chunk_offset + count] = src[start + offset : start + offset + count]

    def reduce(self, src: Bytes, step: int, chunks: Sequence[Bytes]) -> None: ...  # no shared reduction

    def read_chunk(self, src: Bytes, step: int, chunks: Sequence[Bytes], outputs: Sequence[Bytes]) -> None:
        if not self._incoming_sizes:
            return
        offset = step * self._step_bytes
        inputs = []
        for other, size, chunk_offset in zip(
            self._ranks, self._incoming_sizes, self._incoming_offsets, strict=True
        ):
            count = max(min(size - offset, self._step_bytes), 0)
            source, start = (
                (src, self._own_offset + offset) if other == self._rank else (chunks[other], chunk_offset)
            )
            inputs.append(source[start : start + count])
        if self._kernel is None:
            for output, part in zip(outputs, inputs, strict=True):
                output[offset : offset + len(part)] = part
        elif len(inputs[0]):
            self._kernel(outputs[0][offset : offset + len(inputs[0])], inputs)


Algorithm: TypeAlias = ChunkedReduce | ChunkedExchange


def make_algorithm(descriptor: Descriptor, rank: int, world: int, kernel: PartKernel) -> Algorithm:
    algorithm_type = (
        ChunkedReduce if descriptor.kind in (OpKind.ALL_REDUCE, OpKind.REDUCE) else ChunkedExchange
    )
    return algorithm_type(descriptor, rank, world, kernel)


@dataclass(slots=True)
class _OpInfo:
    """Cached data that depends only on an op's descriptor."""

    plan: Plan | None = None  # None if the op cannot use the fast path
    tag: int = 0  # a digest of the descriptor, which ranks compare to detect mismatched calls
    input_sizes: tuple[int, ...] = ()  # by rank: the bytes that it publishes in its page (0 for chunked ops)
    kernel: PartKernel | None = None  # reduces a small all_reduce directly into the output
    algorithm: Algorithm | None = None  # set if the op is large, or not every rank waits for every other
    required_ranks: Rows = ()  # the other ranks whose input this rank needs
    # The remaining ranks. This rank waits for them too, because no rank may start an op while another rank is
    # still at an earlier op.
    optional_ranks: Rows = ()
    calls: int = 0
    backoff_level: int = 0  # only one in 2**backoff_level asynchronous calls is held for the fast path


class IntranodeOps:
    """One rank's side of a group's shared buffer. Only one thread at a time may call ``try_run``.

    **Chunked ops.** A rank's ``STEP`` word counts the chunks that it has written and reduced for the others.
    No output tensor is modified until every rank has finished the first chunk. Until then, any rank can fall
    back by posting the op to the peer, and the others see this and do the same. After that, all ranks depend
    on each other, and the failure of one rank fails the op, as it would with the peer.

    **Why each rank has four chunk slots.** Chunk k+1 reuses the slot of chunk k-3, so all ranks must have
    read chunk k-3 by then. A rank that writes chunk k+1 has seen every other rank at ``STEP`` k or later (k-1
    if ``lag`` is 0). Those ranks have therefore finished the preceding ``read_chunk``, which was for chunk
    k-3 or a later chunk. This also holds from one op to the next, because no rank starts an op before all
    others have reached it.

    Args:
        buffer: The group's shared buffer.
        rank: This process's rank.
        order: The group's reduction order.
        notify_peer: Called with the sequence number of an op that completed here but that another rank has
            posted to the peer.
        poll_peer: Processes the messages from the peer and checks for timeouts.
    """

    def __init__(
        self,
        buffer: shared_buffer.SharedBuffer,
        rank: int,
        order: Order,
        notify_peer: Callable[[int], None],
        poll_peer: Callable[[], None],
    ) -> None:
        self._buffer = buffer
        self._rank = rank
        self._order = order
        self._notify_peer = notify_peer
        self._poll_peer = poll_peer
        self._polled_at = 0.0
        self._ranks = tuple(range(buffer.size))
        self._row = rank * ROW_WORDS
        self._others = tuple((other * ROW_WORDS, other) for other in self._ranks if other != rank)
        self._op_infos: dict[bytes, _OpInfo] = {}
        self._chunks_by_first_slots: dict[tuple[int, ...], list[list[Bytes]]] = {}
        self._last_op: OpHandle | None = None
        self._page = self._slot = 0  # the page and the chunk slot that this rank uses next
        self._budget = WaitBudget()
        self.awaited_rank = -1  # -1 while this rank is not waiting for another
        buffer.words[self._row + POSTED] = 0

    def should_hold(self, descriptor: Descriptor, waits: bool) -> bool:
        """Return whether to hold an op for the fast path. ``waits`` means that the caller waits right away.

        Asynchronous calls back off exponentially: each time that no thread waits for a held op in time, ops
        with that descriptor are held half as often. All ranks count the same calls and the intervals are
        powers of two, so the ranks' retries coincide even if their backoff levels differ.
        """
        info = self._op_infos.get(descriptor.encoded) or self._build_op_info(descriptor)
        info.calls += 1
        return info.plan is not None and (waits or info.calls % (1 << info.backoff_level) == 0)

    def back_off(self, descriptor: Descriptor) -> None:
        """Back off, because no thread waited in time for a held op with this descriptor."""
        info = self._op_infos.get(descriptor.encoded) or self._build_op_info(descriptor)
        info.backoff_level = min(info.backoff_level + 1, _MAX_BACKOFF_LEVEL)

    def _build_op_info(self, descriptor: Descriptor) -> _OpInfo:
        """Work out whether and how ops with this descriptor can use the fast path, and cache the result."""
        settings = CoreSettings()
        world = len(self._ranks)
        info = _OpInfo()
        if not descriptor.group_mismatch(self._ranks):
            plan = make_plan(
                descriptor,
                (Machine(PeerId(""), self._ranks),),
                Mode.AUTO,
                self._order,
                chunk_bytes=settings.chunk_bytes,
                small_bytes=settings.small_bytes,
            )
            local_plan = LocalPlan(plan, 0)
            if local_plan.small_intranode:
                input_sizes = tuple(descriptor.input_bytes(rank, world) for rank in self._ranks)
                is_plain_all_reduce = (
                    descriptor.kind == OpKind.ALL_REDUCE and descriptor.nbytes and not plan.ring_chunks
                )
                kernel = None
                if is_plain_all_reduce:
                    kernel = part_kernel(descriptor.dtype, descriptor.reduce, plan.divide_by)
                info = _OpInfo(
                    plan, shared_buffer.tag_of(descriptor), input_sizes, kernel, required_ranks=self._others
                )
            elif descriptor.nbytes and not plan.ring_chunks:
                algorithm = make_algorithm(descriptor, self._rank, world, shard_kernel(plan))
                required = self._others
                if descriptor.kind in ROOTED:
                    contributors = (
                        () if self._rank in local_plan.independent_ranks else local_plan.input_bytes
                    )
                    required = tuple(entry for entry in required if entry[1] in contributors)
                optional = tuple(entry for entry in self._others if entry not in required)
                tag = shared_buffer.tag_of(descriptor)
                info = _OpInfo(plan, tag, (0,) * world, None, algorithm, required, optional)
        if len(self._op_infos) >= _MAX_CACHED_DESCRIPTORS:
            self._op_infos.clear()
        self._op_infos[descriptor.encoded] = info
        return info

    def try_run(self, op: OpHandle) -> bool:
        """Run ``op`` and fill its output buffers. Return False if nothing was done and it must be posted."""
        info = self._op_infos.get(op.descriptor.encoded) or self._build_op_info(op.descriptor)
        if info.plan is None or (self._last_op is not None and not self._last_op.done):
            return False
        if info.optional_ranks and not self._budget.available_s(time.monotonic()):
            return False
        self._last_op = op
        if info.algorithm is not None:
            if not self._run_chunked(op, info, info.algorithm):
                self.mark_posted(op.seq)  # the others are waiting, and the actual post may take a while
                return False
        else:
            inputs = self._exchange(op, info)
            if inputs is None:
                return False
            sinks = op.sinks
            if info.kernel is not None and len(sinks) == 1:
                op.committed = True
                with np.errstate(all="ignore"):
                    info.kernel(sinks[0], inputs)
            else:
                result = compute_small_result(info.plan, inputs, self._rank)
                op.committed = True
                if result:
                    op.put(np.frombuffer(result, np.uint8))
        if not op.done:
            info.backoff_level = 0
            self._mark_completed(op.seq)
        return True

    def mark_posted(self, seq: int) -> None:
        """Announce that this rank posts op ``seq`` to the peer, so that the others stop waiting here."""
        buffer = self._buffer
        if buffer.words[self._row + POSTED] < seq:
            buffer.words[self._row + POSTED] = seq
            buffer.wake(self._rank)
            buffer.fence()

    def _mark_completed(self, seq: int) -> None:
        """Mark op ``seq`` as completed here, and notify the peer if another rank has posted it."""
        self._page ^= 1  # all ranks have reached this op, so none of them still reads the other page
        words = self._buffer.words
        words[self._row + COMPLETED] = seq
        words[self._row + COMPLETED_COUNT] += 1
        self._buffer.fence()
        for other, _ in self._others:
            if ABSENT > words[other + POSTED] >= seq > words[other + COMPLETED]:
                self._notify_peer(seq)
                return

    def _exchange(self, op: OpHandle, info: _OpInfo) -> list[Bytes] | None:
        """Publish this rank's input and return the inputs of all ranks, or None if one is unavailable."""
        words = self._buffer.words
        input_sizes = info.input_sizes
        page_word = self._row + PAGES + 2 * self._page
        own_page = self._buffer.pages[self._rank][self._page][: input_sizes[self._rank]]
        src = op.src
        if src is not None and len(own_page):
            own_page[:] = src
        words[page_word + 1] = info.tag
        words[page_word] = op.seq  # written last, so that a rank that sees it also sees the input and the tag
        self._buffer.wake(self._rank)
        inputs = [own_page] * len(input_sizes)
        started_at = time.monotonic()
        if not self._collect_inputs(
            op, info, info.required_ranks, max(started_at + FALLBACK_TIMEOUT_S, op.held), inputs
        ):
            return None
        if info.optional_ranks:
            started_at = time.monotonic()
            deadline = started_at + self._budget.available_s(started_at)
            arrived = self._collect_inputs(op, info, info.optional_ranks, deadline, inputs)
            now = time.monotonic()
            if arrived or now >= deadline or now - started_at > BRIEF_WAIT_S:
                self._budget.spend(started_at, now, failed=not arrived)
            if not arrived:
                return None
        return inputs

    def _collect_inputs(
        self, op: OpHandle, info: _OpInfo, others: Rows, deadline: float, inputs: list[Bytes]
    ) -> bool:
        """Fill ``inputs`` with the inputs that the ranks in ``others`` publish for ``op``.

        Return False if one of them is late, has posted the op to the peer or has called a different op.
        """
        words = self._buffer.words
        pages = self._buffer.pages
        for row, other in others:
            page = self._wait_for_page(op, row, other, deadline)
            if page < 0 or words[row + PAGES + 2 * page + 1] != info.tag:
                return False
            inputs[other] = pages[other][page][: info.input_sizes[other]]
        return True

    def _wait_for_page(self, op: OpHandle, row: int, other: int, deadline: float) -> int:
        """Wait until rank ``other`` has published its input for ``op``, and return the page that holds it.

        Return -1 if that rank has posted the op to the peer or is late, or if the op has failed.
        """
        words = self._buffer.words
        seq = op.seq
        while True:
            event = words[row + EVENT]
            posted = words[row + POSTED] >= seq
            if words[row + PAGES] == seq:
                return 0
            if words[row + PAGES + 2] == seq:
                return 1
            now = time.monotonic()
            if posted or now >= deadline or op.done:
                return -1
            self._wait(other, event, deadline - now)

    def _wait(self, other: int, event: int, timeout_s: float) -> None:
        """Sleep until the row of rank ``other`` changes, polling the peer periodically."""
        self.awaited_rank = other
        try:
            self._buffer.wait(other, event, min(timeout_s, POLL_INTERVAL_S))
            now = time.monotonic()
            if now >= self._polled_at + POLL_INTERVAL_S:
                self._polled_at = now
                self._poll_peer()
        finally:  # also reset on Ctrl-C
            self.awaited_rank = -1

    def _run_chunked(self, op: OpHandle, info: _OpInfo, algorithm: Algorithm) -> bool:
        """Run a chunked op.

        Return False if the op must be posted to the peer. Return True if it completed, or failed midway.
        """
        buffer = self._buffer
        words = self._buffer.words
        src = op.src
        sinks = op.sinks
        if op.done:  # it has just failed, so the caller may already be reusing its buffers
            return False
        src = _EMPTY if src is None else src
        outputs = algorithm.output_views(sinks)
        if outputs is None or not buffer.allocate_slots(self._rank):
            return False
        algorithm.write_chunk(src, 0, buffer.slots[self._rank][self._slot])
        words[self._row + shared_buffer.FIRST_SLOT] = self._slot
        words[self._row + shared_buffer.STARTED] = op.seq
        if self._exchange(op, info) is None:
            return False
        with np.errstate(all="ignore"):  # infinities and NaNs are valid results
            return self._run_pipeline(op, algorithm, src, outputs)

    def _run_pipeline(self, op: OpHandle, algorithm: Algorithm, src: Bytes, outputs: Sequence[Bytes]) -> bool:
        """Write, reduce and read all chunks of an op. The return value is that of ``_run_chunked``."""
        buffer = self._buffer
        words = self._buffer.words
        rank = self._rank
        lag = algorithm.lag
        chunks = self._chunks(
            tuple(words[shared_buffer.FIRST_SLOT : len(self._ranks) * ROW_WORDS : ROW_WORDS])
        )
        base = op.seq << _STEP_BITS
        slot = self._slot
        for step in range(algorithm.steps + lag):
            if lag and step and not self._wait_for_step(op, base, step):
                return op.committed
            if step < algorithm.steps:
                slot = (slot + 1) % CHUNK_SLOTS
                algorithm.write_chunk(src, step + 1, buffer.slots[rank][slot])
                algorithm.reduce(src, step, chunks[step % CHUNK_SLOTS])
                op.committed = True  # the other ranks may proceed once they see the `STEP` written below
                words[self._row + STEP] = base + step + 1
                buffer.wake(rank)
            if not lag and not self._wait_for_step(op, base, max(step, 1)):
                return op.committed
            if step >= lag:
                algorithm.read_chunk(src, step - lag, chunks[(step - lag) % CHUNK_SLOTS], outputs)
        self._slot = slot
        return True

    def _chunks(self, first_slots: tuple[int, ...]) -> list[list[Bytes]]:
        """Return the chunks of all ranks, indexed by step (modulo the number of slots) and then by rank.

        ``first_slots`` gives the slot in which each rank has written its first chunk.
        """
        chunks = self._chunks_by_first_slots.get(first_slots)
        if chunks is None:
            # ranks advance together, so only a few keys recur
            if len(self._chunks_by_first_slots) >= CHUNK_SLOTS:
                self._chunks_by_first_slots.clear()
            slots_by_rank = list(zip(self._buffer.slots, first_slots, strict=True))
            chunks = [
                [slots[(first + step) % CHUNK_SLOTS] for slots, first in slots_by_rank]
                for step in range(CHUNK_SLOTS)
            ]
            self._chunks_by_first_slots[first_slots] = chunks
        return chunks

    def _wait_for_step(self, op: OpHandle, base: int, step: int) -> bool:
        """Wait until all other ranks have done ``step`` chunks.

        Return False if one of them has posted the op to the peer, or if the op has failed.
        """
        words = self._buffer.words
        for row, other in self._others:
            while words[row + STEP] < base + step:
                event = words[row + EVENT]
                posted = words[row + POSTED] >= op.seq
                # Read `STEP` after `POSTED`, because a rank that has finished this op may be posting later
                # ops.
                if words[row + STEP] >= base + step:
                    break
                if op.done or (posted and step == 1):
                    op.committed = step > 1
                    return False
                self._wait(other, event, POLL_INTERVAL_S)
        return True
