"""Collectives of ranks that share a machine, without their peer: see ``frogzmq.memory.shared_buffer``.

Only for who waits. Whatever is out of the ordinary (a rank that is late, dead, called something else or does
not wait) makes the op an ordinary one: the caller posts it, and the peer knows who is missing and says so.

A few bytes are shown at once. Of large tensors each rank puts one chunk after the other into shared memory,
of that only what others need, and takes its own: bytes pass the caches once in and once out.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import Protocol, TypeAlias

import numpy as np

from frogzmq.core.plan import JOINED, LocalPlan, Machine, Plan, make_plan
from frogzmq.core.settings import CoreSettings
from frogzmq.memory import shared_buffer
from frogzmq.memory.client import Bytes
from frogzmq.memory.op_buffers import reduce_small, reduce_sources
from frogzmq.memory.shared_buffer import (
    AWAY,
    CHUNK_BYTES,
    COUNT,
    EVENT,
    MET,
    PAGES,
    PLACES,
    POSTED,
    ROW,
    STEP,
)
from frogzmq.reduce.kernels import PartKernel, part_kernel
from frogzmq.types import ROOTED, Descriptor, Mode, OpKind, Order, PeerId

PATIENCE_S = 0.02  # to wait for others here; after that, going to the peer costs little beside the wait
LOOK_S = 0.02  # how often a rank that waits takes in what the peer says: that another one has died, for one
SHARE = 0.1  # most of a rank's time that it waits for others whom it does not need, brief waits aside
BRIEF_S = 0.002  # waits up to this are worth it at any rate, and shorter ones are not begun
MOST_S = 0.25  # longest such wait
_RAREST = 8
_STEPS = 24  # bits of STEP that count; above is the op, so that one begun in vain counts for no other
_KEPT = 4096
_ALIGN = 64
_NOTHING = np.empty(0, np.uint8)
Rows: TypeAlias = tuple[tuple[int, int], ...]  # where ranks' rows begin in the shared buffer, and the ranks


class HeldOp(Protocol):
    """What is needed here of an ``OpHandle``, which says what these are."""

    descriptor: Descriptor
    seq: int
    src: Bytes | None
    sinks: Sequence[Bytes]
    held: float
    committed: bool
    done: bool

    def put(self, data: Bytes) -> None: ...


class WaitBudget:
    """How long a rank waits for others that it does not need; ``now`` is on one clock, in seconds.

    A broadcast's root could go on before anybody has come, and so could who gives to a reduce or a gather.
    All are done sooner if they meet, so it pays to wait a little; but not for a rank that has other things to
    do. After a wait in vain the next one begins when twice as much is saved: where ranks post ops to the peer
    instead, some get ahead by several, and it takes a longer wait to bring all together again.
    """

    def __init__(self) -> None:
        self._since = float("-inf")  # when the budget would have been empty
        self._least = BRIEF_S

    def left(self, now: float) -> float:
        """Seconds that may be waited from now on; 0: do not begin."""
        saved = min((now - self._since) * SHARE, MOST_S)
        return saved if saved >= self._least else 0.0

    def spend(self, began: float, now: float, *, in_vain: bool) -> None:
        if in_vain:
            self._since, self._least = now, min(2 * self._least, MOST_S)
        else:
            since = max(self._since, now - MOST_S / SHARE)
            self._since = min(now, since + max(now - began - BRIEF_S, 0.0) / SHARE)
            self._least = BRIEF_S


def solo_results(plan: Plan, inputs: Mapping[int, Bytes], readers: Sequence[int]) -> list[bytes]:
    """What each rank of ``readers`` gets of a small op of one machine; ``inputs`` by rank.

    The bits are those that the peer would give. ``KeyError``: a contribution is missing.
    """
    if not plan.result_nbytes(0):
        return [b""] * len(readers)
    if plan.descriptor.kind not in JOINED:
        return _dealt(plan, inputs, readers)
    given = [inputs[rank] for rank in plan.hosts[0].ranks]
    if not plan.turns:  # the pieces stand side by side, as in a contribution
        whole = reduce_small(plan, given)
    else:
        out = np.empty(plan.result_nbytes(0), np.uint8)
        for piece in range(plan.pieces):
            start, stop = plan.bounds(piece)
            sources = [(given[part], plan.cuts[part][span]) for part, span in plan.sources(piece)]
            reduce_sources(plan, out[start:stop], [each[span.start : span.stop] for each, span in sources])
        whole = out.tobytes()
    if plan.layout is None:
        return [whole] * len(readers)
    intervals = plan.layout.intervals
    return [whole[intervals[rank].start : intervals[rank].stop] for rank in readers]


def _dealt(plan: Plan, inputs: Mapping[int, Bytes], readers: Sequence[int]) -> list[bytes]:
    """Results of an op that moves bytes and reduces none."""
    assert plan.layout is not None
    pieces = plan.layout.pieces
    known = {}
    for interval in map(plan.layout.intervals.__getitem__, readers):
        if interval not in known:
            rows = pieces[interval.first : interval.last]
            spans = [(plan.parts[row.part].ranks[0], plan.cuts[row.part][row.span]) for row in rows]
            known[interval] = b"".join(
                inputs[rank][s.start : s.stop].tobytes() for rank, s in spans if rank in inputs
            )
    return [known[plan.layout.intervals[rank]] for rank in readers]


def share_kernel(plan: Plan) -> PartKernel:
    """What reduces a chunk of a large op of one machine as the peer would."""
    descriptor = plan.descriptor
    quick = part_kernel(descriptor.dtype, descriptor.reduce, plan.divide_by)
    return quick or (lambda out, inputs: reduce_sources(plan, out, inputs))


class SharedReduce:
    """all_reduce and reduce by chunks: each rank reduces its share of every chunk, who reads takes all.

    An algorithm says what one rank does with chunk ``step`` of ``steps``. It keeps nothing, so equal ops
    share one. ``rooms`` sorts the caller's memory for ``take`` (None: the result does not fit into it);
    ``put`` copies what others need; ``reduce`` does for them what they wait for; ``take`` puts what has come
    into the caller's memory. ``chunks`` are those of all ranks, by rank.
    """

    lag = 1  # `take` needs the others' `reduce`, and so comes a chunk later: they may be behind a bit

    def __init__(self, descriptor: Descriptor, rank: int, world: int, kernel: PartKernel) -> None:
        self._rank = rank
        self._kernel = kernel
        self._reads = descriptor.gets(rank, world) >= 0
        self._nbytes = nbytes = descriptor.nbytes
        self.steps = -(-nbytes // CHUNK_BYTES)
        self._whole = _shares(CHUNK_BYTES, world)
        self._last = _shares(nbytes - (self.steps - 1) * CHUNK_BYTES, world)

    def rooms(self, sinks: Sequence[Bytes]) -> Sequence[Bytes] | None:
        fits = len(sinks) == self._reads and (not sinks or len(sinks[0]) == self._nbytes)
        return sinks if fits else None

    def put(self, src: Bytes, step: int, to: Bytes) -> None:
        """The others' shares; of a chunk after the last nothing."""
        if step < self.steps:
            shares, start = self._at(step)
            (low, high), size = shares[self._rank], shares[-1][1]
            if low:
                to[:low] = src[start : start + low]
            if high < size:
                to[high:size] = src[start + high : start + size]

    def reduce(self, src: Bytes, step: int, chunks: Sequence[Bytes]) -> None:
        shares, start = self._at(step)
        low, high = shares[self._rank]
        if low < high:
            given = [chunk[low:high] for chunk in chunks]
            out, given[self._rank] = given[self._rank], src[start + low : start + high]
            self._kernel(out, given)

    def take(self, src: Bytes, step: int, chunks: Sequence[Bytes], rooms: Sequence[Bytes]) -> None:
        shares, start = self._at(step)
        for room in rooms:
            for chunk, (low, high) in zip(chunks, shares, strict=True):
                room[start + low : start + high] = chunk[low:high]

    def _at(self, step: int) -> tuple[list[tuple[int, int]], int]:
        """First byte and end of each rank's share of a chunk, and where the chunk begins."""
        return self._whole if step < self.steps - 1 else self._last, step * CHUNK_BYTES


def _shares(size: int, world: int) -> list[tuple[int, int]]:
    part = -(-size // world // _ALIGN) * _ALIGN
    return list(pairwise(min(size, each * part) for each in range(world + 1)))


class Exchange:
    """All other kinds by chunks (methods: ``SharedReduce``): each rank takes what is meant for it.

    A chunk holds the next bytes for every other rank, side by side; where all get the same, once.
    """

    lag = 0

    def __init__(self, descriptor: Descriptor, rank: int, world: int, kernel: PartKernel) -> None:
        self._rank = rank
        self._ranks = range(world)
        self._kernel = kernel if descriptor.kind == OpKind.REDUCE_SCATTER else None
        reads = descriptor.gets(rank, world) >= 0
        blocks = [
            descriptor.blocks(each, world) if descriptor.gives(each, world) else [0] * world
            for each in self._ranks
        ]
        alike = descriptor.kind in (OpKind.ALL_GATHER, OpKind.BROADCAST, OpKind.GATHER)
        room = CHUNK_BYTES if alike else CHUNK_BYTES // (world - 1) // _ALIGN * _ALIGN
        self._room = room
        self.steps = -(-max(map(max, blocks)) // room)
        starts = [0] * world if alike else list(accumulate(blocks[rank], initial=0))
        if alike:
            shown = [] if descriptor.kind == OpKind.GATHER and reads else [(0, blocks[rank][0], 0)]
        else:
            others = [each for each in self._ranks if each != rank]
            shown = [(starts[to], blocks[rank][to], place * room) for place, to in enumerate(others)]
        self._shown = shown  # of each block that others need: first byte, size, and where in a chunk it goes
        self._own = starts[rank]
        # What each rank gives to this one (empty where it reads nothing), and where in its chunks it stands.
        self._sizes = [row[0 if alike else rank] for row in blocks] if reads else []
        self._places = [0 if alike else (rank - (rank > each)) * room for each in self._ranks]

    def rooms(self, sinks: Sequence[Bytes]) -> Sequence[Bytes] | None:
        """By rank that they come from, or the one for what is reduced."""
        wanted = self._sizes[:1] if self._kernel is not None else self._sizes
        if len(sinks) == 1 and len(sinks[0]) == sum(wanted):
            return [sinks[0][low:high] for low, high in pairwise(accumulate(wanted, initial=0))]
        return sinks if [len(sink) for sink in sinks] == wanted else None

    def put(self, src: Bytes, step: int, to: Bytes) -> None:
        done = step * self._room
        for start, size, place in self._shown:
            count = min(size - done, self._room)
            if count > 0:
                to[place : place + count] = src[start + done : start + done + count]

    def reduce(self, src: Bytes, step: int, chunks: Sequence[Bytes]) -> None: ...  # nobody does so for others

    def take(self, src: Bytes, step: int, chunks: Sequence[Bytes], rooms: Sequence[Bytes]) -> None:
        if not self._sizes:
            return
        done = step * self._room
        given = []
        for each, size, place in zip(self._ranks, self._sizes, self._places, strict=True):
            count = max(min(size - done, self._room), 0)
            from_, start = (src, self._own + done) if each == self._rank else (chunks[each], place)
            given.append(from_[start : start + count])
        if self._kernel is None:
            for room, part in zip(rooms, given, strict=True):
                room[done : done + len(part)] = part
        elif len(given[0]):
            self._kernel(rooms[0][done : done + len(given[0])], given)


Algorithm: TypeAlias = SharedReduce | Exchange


def algorithm_of(descriptor: Descriptor, rank: int, world: int, kernel: PartKernel) -> Algorithm:
    kind = SharedReduce if descriptor.kind in (OpKind.ALL_REDUCE, OpKind.REDUCE) else Exchange
    return kind(descriptor, rank, world, kernel)


@dataclass(slots=True)
class _Known:
    """What depends on the descriptor only. ``plan`` None: not an op for the shared buffer."""

    plan: Plan | None = None
    tag: int = 0
    gives: tuple[int, ...] = ()
    kernel: PartKernel | None = None
    algorithm: Algorithm | None = None  # if it is large, or not every rank waits for every other
    needed: Rows = ()  # the others without whom this rank cannot go on
    rest: Rows = ()  # waited for as well, as nobody may begin while one is at an earlier op
    calls: int = 0
    level: int = 0  # of calls that do not wait, every 2^level-th is held back


class IntranodeOps:
    """``rank``'s side of a group's shared buffer. One thread at a time calls ``meet``.

    **Chunks.** ``STEP`` says how many chunks a rank has put and reduced for others. Nothing is written into a
    caller's tensor before every rank has come to the first chunk's end. Until then, who does not want to go
    on posts the op to the peer; the others see that and do the same. After that all depend on all: a rank
    that fails fails the op, as it would have with a peer.

    *Why four places for chunks.* Who puts chunk k+1 has seen the others at ``STEP`` k at least (k-1 where
    ``lag`` is 0), so they are through with the ``take`` that came before: of chunk k-3 or a later one. Chunk
    k-3 is the one whose place it gets. That holds from one op to the next, too: nobody begins one before all
    others have come to it.
    """

    def __init__(
        self,
        buffer: shared_buffer.SharedBuffer,
        rank: int,
        order: Order,
        tell: Callable[[int], None],
        look: Callable[[], None],
    ) -> None:
        self._buffer = buffer
        self._rank = rank
        self._order = order
        self._tell = tell  # called with the number of an op that is done here and that others have posted
        self._look = look  # takes in what the peer says, and notices who is out of time
        self._looked_at = 0.0
        self._ranks = tuple(range(buffer.size))
        self._row = rank * ROW
        self._others = tuple((other * ROW, other) for other in self._ranks if other != rank)
        self._known: dict[bytes, _Known] = {}
        self._chunks_by_firsts: dict[tuple[int, ...], list[list[Bytes]]] = {}
        self._last: HeldOp | None = None
        self._page = self._place = 0  # which of its pages and places this rank uses next
        self._budget = WaitBudget()
        self.behind = -1  # the rank that is waited for
        buffer.words[self._row + POSTED] = 0

    def wants(self, descriptor: Descriptor, waits: bool) -> bool:
        """Whether to hold an op back until somebody waits for it; ``waits``: now.

        Where nobody does in time, only every second op of that kind is held after that, then every fourth.
        Ranks count the same calls, so whatever each has learned, they try it together again.
        """
        known = self._known.get(descriptor.encoded) or self._learn(descriptor)
        known.calls += 1
        return known.plan is not None and (waits or known.calls % (1 << known.level) == 0)

    def in_vain(self, descriptor: Descriptor) -> None:
        known = self._known.get(descriptor.encoded) or self._learn(descriptor)
        known.level = min(known.level + 1, _RAREST)

    def _learn(self, descriptor: Descriptor) -> _Known:
        settings = CoreSettings()
        world = len(self._ranks)
        known = _Known()
        if not descriptor.misfit(self._ranks):
            plan = make_plan(
                descriptor,
                (Machine(PeerId(""), self._ranks),),
                Mode.AUTO,
                self._order,
                chunk_bytes=settings.chunk_bytes,
                small_bytes=settings.small_bytes,
            )
            view = LocalPlan(plan, 0)
            if view.small:
                gives = tuple(descriptor.gives(rank, world) for rank in self._ranks)
                plain = descriptor.kind == OpKind.ALL_REDUCE and descriptor.nbytes and not plan.turns
                kernel = part_kernel(descriptor.dtype, descriptor.reduce, plan.divide_by) if plain else None
                known = _Known(plan, shared_buffer.tag_of(descriptor), gives, kernel, needed=self._others)
            elif descriptor.nbytes and not plan.turns:
                algorithm = algorithm_of(descriptor, self._rank, world, share_kernel(plan))
                needed = self._others
                if descriptor.kind in ROOTED:
                    givers = () if self._rank in view.alone else view.gives
                    needed = tuple(each for each in needed if each[1] in givers)
                rest = tuple(each for each in self._others if each not in needed)
                tag = shared_buffer.tag_of(descriptor)
                known = _Known(plan, tag, (0,) * world, None, algorithm, needed, rest)
        if len(self._known) >= _KEPT:
            self._known.clear()
        self._known[descriptor.encoded] = known
        return known

    def meet(self, op: HeldOp) -> bool:
        """Complete ``op`` up to its sinks and return True; False: nothing was done, post it."""
        known = self._known.get(op.descriptor.encoded) or self._learn(op.descriptor)
        if known.plan is None or (self._last is not None and not self._last.done):
            return False
        if known.rest and not self._budget.left(time.monotonic()):
            return False
        self._last = op
        if known.algorithm is not None:
            if not self._by_chunks(op, known, known.algorithm):
                self.posting(op.seq)  # now, as it may take a while to get there: the others wait
                return False
        else:
            given = self._exchange(op, known)
            if given is None:
                return False
            sinks = op.sinks
            if known.kernel is not None and len(sinks) == 1:
                op.committed = True
                with np.errstate(all="ignore"):
                    known.kernel(sinks[0], given)
            else:
                (result,) = solo_results(known.plan, dict(enumerate(given)), (self._rank,))
                op.committed = True
                if result:
                    op.put(np.frombuffer(result, np.uint8))
        if not op.done:
            known.level = 0
            self._through(op.seq)
        return True

    def posting(self, seq: int) -> None:
        """This rank gives op ``seq`` to the peer: whoever waits for it here need not."""
        buffer = self._buffer
        if buffer.words[self._row + POSTED] < seq:
            buffer.words[self._row + POSTED] = seq
            buffer.wake(self._rank)
            buffer.fence()

    def _through(self, seq: int) -> None:
        """Say that the op is done here; tell the peer where somebody has posted it."""
        self._page ^= 1  # all have come to this op, so nobody reads the other page any more
        words = self._buffer.words
        words[self._row + MET] = seq
        words[self._row + COUNT] += 1
        self._buffer.fence()
        for other, _ in self._others:
            if AWAY > words[other + POSTED] >= seq > words[other + MET]:
                self._tell(seq)
                return

    def _exchange(self, op: HeldOp, known: _Known) -> list[Bytes] | None:
        """Show what this rank gives and return what all gave, by rank; None: not all will show it."""
        words = self._buffer.words
        gives = known.gives
        at = self._row + PAGES + 2 * self._page
        own = self._buffer.pages[self._rank][self._page][: gives[self._rank]]
        src = op.src
        if src is not None and len(own):
            own[:] = src
        words[at + 1] = known.tag
        words[at] = op.seq  # last: who sees it sees the rest
        self._buffer.wake(self._rank)
        given = [own] * len(gives)
        began = time.monotonic()
        if not self._see(op, known, known.needed, max(began + PATIENCE_S, op.held), given):
            return None
        if known.rest:
            began = time.monotonic()
            until = began + self._budget.left(began)
            seen = self._see(op, known, known.rest, until, given)
            now = time.monotonic()
            if seen or now >= until or now - began > BRIEF_S:
                self._budget.spend(began, now, in_vain=not seen)
            if not seen:
                return None
        return given

    def _see(self, op: HeldOp, known: _Known, others: Rows, until: float, given: list[Bytes]) -> bool:
        """Find what ``others`` show for ``op``; False: one is late, has posted it, or means another op."""
        words = self._buffer.words
        pages = self._buffer.pages
        for row, other in others:
            page = self._page_of(op, row, other, until)
            if page < 0 or words[row + PAGES + 2 * page + 1] != known.tag:
                return False
            given[other] = pages[other][page][: known.gives[other]]
        return True

    def _page_of(self, op: HeldOp, row: int, other: int, until: float) -> int:
        """Where ``other`` shows what it gives to ``op``; -1: it has posted that, or is late."""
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
            if posted or now >= until or op.done:
                return -1
            self._wait(other, event, until - now)

    def _wait(self, other: int, event: int, timeout_s: float) -> None:
        self.behind = other
        try:
            self._buffer.wait(other, event, min(timeout_s, LOOK_S))
            now = time.monotonic()
            if now >= self._looked_at + LOOK_S:
                self._looked_at = now
                self._look()
        finally:  # Ctrl-C ends it, too
            self.behind = -1

    def _by_chunks(self, op: HeldOp, known: _Known, algorithm: Algorithm) -> bool:
        """Do a large op; False: post it. True, too, where it has failed meanwhile."""
        buffer = self._buffer
        words = self._buffer.words
        src = op.src
        sinks = op.sinks
        if op.done:  # it has just failed, and its memory is the caller's again
            return False
        src = _NOTHING if src is None else src
        rooms = algorithm.rooms(sinks)
        if rooms is None or not buffer.claim(self._rank):
            return False
        algorithm.put(src, 0, buffer.places[self._rank][self._place])
        words[self._row + shared_buffer.FIRST] = self._place
        words[self._row + shared_buffer.UNDER] = op.seq
        if self._exchange(op, known) is None:
            return False
        with np.errstate(all="ignore"):  # infinities and NaNs are values
            return self._run(op, algorithm, src, rooms)

    def _run(self, op: HeldOp, algorithm: Algorithm, src: Bytes, rooms: Sequence[Bytes]) -> bool:
        buffer = self._buffer
        words = self._buffer.words
        rank = self._rank
        lag = algorithm.lag
        chunks = self._chunks(tuple(words[shared_buffer.FIRST : len(self._ranks) * ROW : ROW]))
        base = op.seq << _STEPS
        place = self._place
        for step in range(algorithm.steps + lag):
            if lag and step and not self._all_at(op, base, step):
                return op.committed
            if step < algorithm.steps:
                place = (place + 1) % PLACES
                algorithm.put(src, step + 1, buffer.places[rank][place])
                algorithm.reduce(src, step, chunks[step % PLACES])
                op.committed = True  # the others may go on from here
                words[self._row + STEP] = base + step + 1
                buffer.wake(rank)
            if not lag and not self._all_at(op, base, max(step, 1)):
                return op.committed
            if step >= lag:
                algorithm.take(src, step - lag, chunks[(step - lag) % PLACES], rooms)
        self._place = place
        return True

    def _chunks(self, firsts: tuple[int, ...]) -> list[list[Bytes]]:
        """The chunks of all ranks at steps 0 to ``PLACES`` - 1; ``firsts``: where each has put its first."""
        chunks = self._chunks_by_firsts.get(firsts)
        if chunks is None:
            if len(self._chunks_by_firsts) >= PLACES:  # ranks move on alike, so the same few come again
                self._chunks_by_firsts.clear()
            places = list(zip(self._buffer.places, firsts, strict=True))
            chunks = [[own[(first + step) % PLACES] for own, first in places] for step in range(PLACES)]
            self._chunks_by_firsts[firsts] = chunks
        return chunks

    def _all_at(self, op: HeldOp, base: int, step: int) -> bool:
        """Wait until all others have done ``step`` chunks; False: one has posted the op, or it has failed."""
        words = self._buffer.words
        for row, other in self._others:
            while words[row + STEP] < base + step:
                event = words[row + EVENT]
                posted = words[row + POSTED] >= op.seq
                if words[row + STEP] >= base + step:  # looked at last: who is through posts later ops
                    break
                if op.done or (posted and step == 1):
                    op.committed = step > 1
                    return False
                self._wait(other, event, LOOK_S)
        return True
