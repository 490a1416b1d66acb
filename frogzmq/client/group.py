"""A rank's place in one process group: every collective that it calls, and how that is done."""

from __future__ import annotations

import logging
import os
import sys
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from operator import attrgetter
from typing import Any

import numpy as np

from frogzmq import forks
from frogzmq.client.connection import Handle, HandleGroup, PeerSession, Starter, again
from frogzmq.client.intranode import PATIENCE_S, IntranodeOps
from frogzmq.client.lifecycle import interrupts, reason_of
from frogzmq.client.messages import RankMessages
from frogzmq.client.progress import progress
from frogzmq.digests import Tally
from frogzmq.errors import FrogError, GroupBroken, Mismatch, WireError, from_code
from frogzmq.memory.client import BYTE, ArenaMap, Bytes, LeasedBlock
from frogzmq.types import SEGMENTED, Descriptor, OpKind, Order
from frogzmq.wire import limits, local
from frogzmq.wire.frames import MESSAGE_SEQ
from frogzmq.wire.local import FINAL, INLINE, MAPPED, NODATA
from frogzmq.wire.messages import JoinGroup

logger = logging.getLogger("frogzmq")

COPY_BYTES = 4 << 20  # between two READY messages: long against a message (20 us), short against a tensor
SEGMENT_BYTES = 128 << 20  # shorter ones were no faster: 8 to 32 MiB cost up to a tenth on one machine
SEGMENTS_OPEN = 2  # segments of a group that the peer has at a time: one is copied while the other travels
LOOK_S = 0.05  # how often a rank that does without its peer takes in what it says: of a death, for one
HELD_S = 1.0  # most that an op waits in the queue that DDP will wait for when its backward pass ends
EXPLAIN_S = 1.0  # how long an op that has run out of time waits for the peer to say who is missing
DRAIN_S = 60.0  # most that leaving waits for queued ops to be handed to the peer
HEAR_S = 3.0  # most that leaving all groups waits for the others to call what this rank has only given to
HEAR_AGAIN_S = (0.002, 0.1)  # first and longest pause between two questions whether they have
_GRACE_S = EXPLAIN_S + 2.0


class OpHandle(Handle):
    """A collective that was called: ``done`` once its result stands in the sinks, or it failed.

    ``src`` has ``descriptor.gives(rank, size)`` bytes (or is None: the rank gives none), and is read until it
    has been copied, which is before ``post`` returns unless the op had to queue; what a rank deals out to
    itself is read until the op is done. ``sinks`` receive the result's bytes, one after the other,
    ``descriptor.gets(rank, size)`` in all (none where that is -1); they are written as the result arrives.
    """

    __slots__ = ("committed", "descriptor", "fence", "first", "own", "own_at", "tally")

    def __init__(
        self,
        group: HandleGroup,
        descriptor: Descriptor,
        src: Bytes | None,
        sinks: Sequence[Bytes],
        timeout_s: float,
    ) -> None:
        super().__init__(group, src, sinks, timeout_s)
        self.descriptor = descriptor
        self.deadline = time.monotonic() + timeout_s
        self.fence = False  # the op is held back until all earlier ops of the group are done here
        self.first = 0  # number of the first segment of the same op
        self.own: Bytes | None = None  # given to itself, where that goes straight from `src` to the sinks
        self.own_at = 0  # where in the result `own` stands
        self.tally: Tally | None = None  # where a receipt is kept: the root of what has been copied so far
        self.committed = False  # done without the peer, with no way back: `src` may be written over

    def is_done(self) -> bool:
        """See ``Handle``. Who asks does something else meanwhile: the op is not held back any longer."""
        if not self.done:
            self.group.release(self.seq)
        return super().is_done()

    def keep_own(self) -> tuple[int, int]:
        """Decide what goes straight to the sinks: the bytes of ``src`` that the peer need not have."""
        if self.src is None:
            return 0, 0
        start, stop, at = self.descriptor.own(self.group.rank, self.group.size)
        if stop > start:
            self.own = self.src[start:stop]
            self.own_at = at
        return start, stop

    def put_runs(self, arena: ArenaMap, runs: Sequence[tuple[int, int, int]], ready: int) -> None:
        """Copy what is not taken yet of the first ``ready`` bytes; they stand at ``runs``, end to end."""
        start = 0
        for seg, off, size in runs:
            upto = min(start + size, ready)
            if self.taken < upto:
                self.put(arena.view(seg, off, size)[: upto - start], start)
            start += size

    def put(self, data: Bytes, start: int = 0) -> None:
        """Copy what is not taken yet of ``data``, the result from byte ``start`` on; its own from ``own``."""
        stop = start + len(data)
        if self.own is not None:
            first = self.own_at
            last = self.own_at + len(self.own)
            if self.taken < first:
                self.copy(data[self.taken - start : min(stop, first) - start])
            if first <= self.taken < min(stop, last):
                self.copy(self.own[self.taken - first : stop - first])
        if self.taken < stop:
            self.copy(data if self.taken == start else data[self.taken - start :])

    def hash_since(self, before: int) -> Tally:
        """Count what stands in the sinks from byte ``before`` to ``taken``, read back from there."""
        tally = self.tally
        if tally is None:
            tally = self.tally = Tally()
        start = 0
        for sink in self.sinks:
            stop = start + len(sink)
            if before < stop and start < self.taken:
                tally.feed(sink[max(before - start, 0) : self.taken - start])
            start = stop
        return tally

    def describe(self) -> str:
        return f"op {self.seq} of group {self.group.name!r}: {self.descriptor.describe()}"

    def release(self) -> None:
        super().release()
        self.own = None


def is_cut(descriptor: Descriptor, order: Order) -> bool:
    """Whether the op goes in segments. In Gloo's order it matters where in the tensor an element stands."""
    whole = descriptor.kind in SEGMENTED and not descriptor.segment
    return whole and descriptor.nbytes > SEGMENT_BYTES and order != Order.GLOO


def segments(descriptor: Descriptor) -> Iterator[Descriptor]:
    count = -(-descriptor.nbytes // SEGMENT_BYTES)
    step = -(-descriptor.numel // count)
    whole = descriptor.kind, descriptor.reduce, descriptor.dtype, descriptor.shape, descriptor.root
    for start in range(0, descriptor.numel, step):
        segment = (start, min(step, descriptor.numel - start))
        yield Descriptor(*whole, segment=segment)


def cut_sinks(sinks: Sequence[Bytes], sizes: Sequence[int]) -> list[list[Bytes]]:
    """For each of ``sizes`` in turn, views that cover as many bytes of ``sinks``."""
    left = [sink for sink in reversed(sinks) if len(sink)]
    out: list[list[Bytes]] = []
    for size in sizes:
        views: list[Bytes] = []
        missing = size
        while missing:
            sink = left.pop()
            views.append(sink[:missing])
            if len(sink) > missing:
                left.append(sink[missing:])
            missing -= len(views[-1])
        out.append(views)
    return out


class Series:
    """One large op that goes as several, its segments: done when all are, failed as the first that failed.

    Where every element is reduced by itself, a tensor may be cut anywhere. A rank then needs blocks of the
    arena for a few segments only, however large the tensor; peers hold as little, and what they hold stays in
    caches. Each segment's descriptor names the whole tensor, so ranks that disagree about it never get past
    the first.
    """

    def __init__(
        self,
        group: GroupHandle,
        descriptor: Descriptor,
        src: Bytes | None,
        sinks: Sequence[Bytes],
        timeout_s: float,
        finish: Callable[[], None] | None,
    ) -> None:
        cut = list(segments(descriptor))
        sizes = [each.nbytes for each in cut]
        places = cut_sinks(sinks, sizes) if sinks else [[] for _ in cut]
        self.ops: list[OpHandle] = []
        start = 0
        for each, size, place in zip(cut, sizes, places, strict=True):
            given = None if src is None else src[start : start + size]
            self.ops.append(OpHandle(group, each, given, place, timeout_s))
            start += size
        if finish is not None:
            last = self._with_last(finish)
            for op in self.ops:
                op.finish = last

    def _with_last(self, call: Callable[[], None]) -> Callable[[], None]:
        """What each segment calls once, in any thread and order, so that the last one makes ``call``."""
        left = len(self.ops)
        lock = forks.lock()

        def one() -> None:
            nonlocal left
            with lock:
                left -= 1
                last = left == 0
            if last:
                call()

        return one

    @property
    def done(self) -> bool:
        return all(op.done for op in self.ops)

    @property
    def error(self) -> FrogError | None:
        return next((op.error for op in self.ops if op.error is not None), None)

    def wait(self, timeout_s: float | None = None) -> None:
        """See ``Handle.wait``; ``timeout_s`` bounds all segments together."""
        until = None if timeout_s is None else time.monotonic() + timeout_s
        for op in self.ops:
            op.wait(None if until is None else max(until - time.monotonic(), 1e-3))

    def is_done(self) -> bool:
        return all([op.is_done() for op in self.ops])

    def add_done_callback(self, watcher: Callable[[Series], None], *, waited: bool = False) -> None:
        one = self._with_last(lambda: watcher(self))
        for op in self.ops:
            op.add_done_callback(lambda _: one(), waited=waited)


class GroupHandle:
    """One group on one connection, from ``Client.join``.

    ``post`` may be called from any thread and never waits for the peer. What cannot start yet (window full,
    no block of the arena, a fence) stays in a queue as references to the caller's memory. Whoever notices
    that something became possible starts it: one thread at a time does so (``Starter``), and everyone else
    leaves it to that thread, so a receiving thread never waits for one that copies.

    **Without the peer.** Where all ranks are on this machine, ops are *held* in the queue for a moment:
    whoever waits for one does it, and those before it, with the others then and there (``IntranodeOps``), in
    the order of their numbers. The peer gets what nobody waits for in time, what a future is asked of (its
    callbacks must run though nobody waits), and what the others have given it already. DDP's buckets are
    held until the backward pass ends, if every core has a rank: where none is idle, reducing them beside
    that pass would gain nothing, and by way of the peer it costs half as much again.
    """

    def __init__(self, client: PeerSession, handle: int, join: JoinGroup) -> None:
        self.client = client
        self.handle = handle
        self.name = join.name
        self.gid = join.gid
        self.rank = join.rank
        self.size = join.size
        self.job = join.job
        self.timeout_s = join.timeout_s
        self.blocks_training = True  # False: only threads beside the training wait for it
        self.order = join.options.order
        self.keeps_receipts = join.options.keeps_receipts
        self.verify = join.options.verify
        self.seq = 0  # number of the latest op; the first is 1
        self._lock = forks.lock()
        self._starter = Starter()
        self._queue: deque[OpHandle] = deque()
        self._open: dict[int, OpHandle] = {}
        self._segments: set[int] = set()  # segments of larger ops that take up room: see `SEGMENTS_OPEN`
        self._queue_wanted = False
        self._broken: FrogError | None = None
        self._broken_from = 0
        self._unheard = 0
        """The latest op that was over here before it was known whether all others called the same (a
        broadcast's source need not wait for them); 0: there is none, or the caller knows of the error."""
        self._asked: dict[int, tuple[Handle, float]] = {}  # what ran out of time; when the peer was asked
        self.left = False
        self._members = {member.rank: member for member in join.members}
        self.messages = RankMessages(self)
        self.intranode: IntranodeOps | None = None  # past the peer, where all ranks are on this machine
        self._looked_at = 0.0
        self._ddp_s = HELD_S if join.size >= len(os.sched_getaffinity(0)) else 0.0

    # ------------------------------------------------------------------- calling
    def post(
        self,
        descriptor: Descriptor,
        src: Bytes | None = None,
        sinks: Sequence[Bytes] = (),
        *,
        timeout_s: float | None = None,
        finish: Callable[[], None] | None = None,
        fence: bool = False,
        waits: bool = False,
    ) -> OpHandle | Series:
        """Call the group's next collective (arguments: ``OpHandle``). Large ones go as a ``Series``.

        ``waits``: the caller will do nothing else until the op is done, which may be when this returns.
        Raise the group's error where it cannot go on. Until ``OpHandle.done`` the memory behind ``sinks``
        (and behind ``src``, while queued) belongs to the op.
        """
        self.client.check_usable()
        if descriptor.splits and len(descriptor.encoded) > limits.DESCRIPTOR_BYTES:
            raise WireError(
                f"{descriptor.kind.name.lower()} with {len(descriptor.splits)} splits takes "
                f"{len(descriptor.encoded)} bytes to describe, limit {limits.DESCRIPTOR_BYTES}; use smaller "
                "groups, or equal splits"
            )
        timeout_s = self.timeout_s if timeout_s is None else timeout_s
        whole: OpHandle | Series
        if is_cut(descriptor, self.order):
            whole = Series(self, descriptor, src, sinks, timeout_s, finish)
            ops = whole.ops
        else:
            op = whole = OpHandle(self, descriptor, src, sinks, timeout_s)
            op.finish = finish
            op.fence = fence
            ops = [op]
        held = self.intranode is not None and self._hold(self.intranode, ops, waits)
        self._number(ops)
        if held and waits:
            began = time.monotonic()
            self._meet(ops[-1])
            progress.waited_s += time.monotonic() - began
            return whole
        if held:
            self.client.connection.remind(ops[0].held)  # not before it stands in the queue, where it is found
        if self._queue or self._queue_wanted:
            self.start_queued()
        return whole

    def _hold(self, intranode: IntranodeOps, ops: Sequence[OpHandle], waits: bool) -> bool:
        now = ops[0].deadline - ops[0].timeout_s
        if waits and now >= self._looked_at + LOOK_S:
            self._looked_at = now
            self.client.connection.pump()  # who needs no peer would not hear what it says
        if not intranode.wants(ops[0].descriptor, waits):
            return False
        for op in ops:
            op.held = now + PATIENCE_S
        return True

    def _number(self, ops: Sequence[OpHandle]) -> None:
        with self._lock:
            if self._broken is not None and self.seq + 1 >= self._broken_from:
                self._unheard = 0
                raise again(self._broken)
            first = self.seq + 1
            for op in ops:
                self.seq = op.seq = self.seq + 1
                op.first = first
            self._queue.extend(ops)

    # ------------------------------------------------------- with the others on this machine
    def _meet(self, op: OpHandle) -> None:
        """Do what is held up to ``op``; the peer gets what cannot be done so."""
        # Another thread may be doing this very op, and would not wake who reads the socket. If that takes
        # long, it starts what is released here.
        if self._starter.lock.acquire(timeout=PATIENCE_S if op.held else 0):
            try:
                while not op.done and (head := self._head(held=True)) is not None and head.seq <= op.seq:
                    if not (head.held and self._met(head)) and not self._start(head):
                        break
            finally:
                self._starter.lock.release()
                self.release(op.seq)
        else:
            self.release(op.seq)

    def _met(self, op: OpHandle) -> bool:
        """Do the head of the queue; False: it has to be posted."""
        intranode = self.intranode
        if intranode is None:
            return False
        try:
            if not intranode.meet(op):
                return False
            with self._lock:
                if self._queue and self._queue[0] is op:  # else it has just failed
                    self._queue.popleft()
            self.complete(op, None)
        except BaseException as error:
            if op.committed:  # the others count on this rank, and its tensor is half done
                self.leave(False, reason_of(error))
            raise
        return True

    def release(self, seq: int) -> None:
        """Hold no op up to ``seq`` any longer: the peer gets them."""
        if self._queue:
            with self._lock:
                for op in self._queue:
                    if op.seq <= seq:
                        op.held = 0.0
        if self._queue or self._queue_wanted:
            self.start_queued()

    def release_due(self, now: float) -> None:
        """Hold no op any longer that nobody has waited for in time."""
        intranode = self.intranode
        with self._lock:
            held = [(op.held, op) for op in self._queue if op.held]
        due = [op for until, op in held if until <= now]
        if len(due) < len(held):  # by the times above: another thread may release them meanwhile
            self.client.connection.remind(min(until for until, _ in held if until > now))
        if due and intranode is not None:
            for op in due:
                intranode.in_vain(op.descriptor)
            self.release(due[-1].seq)

    # ------------------------------------------------------------------- waiting
    def wait(self, op: Handle, timeout_s: float | None) -> None:
        began = time.monotonic()
        self._wait(op, timeout_s)
        if self.blocks_training:
            progress.waited_s += time.monotonic() - began

    def _wait(self, op: Handle, timeout_s: float | None) -> None:
        client = self.client
        client.check_usable()
        if timeout_s is None:
            # Not only where it is held: others may be before it.
            if self.intranode is not None and isinstance(op, OpHandle) and op.seq not in self._open:
                self._meet(op)
            op.deadline = min(op.deadline, time.monotonic() + op.timeout_s)
            # Running out of time is noticed by whoever receives (``tick``), which also asks who is missing.
            while not op.done:
                client.connection.wait_for(op, max(op.deadline, time.monotonic()) + _GRACE_S)
                lost = client.connection.lost
                if lost is not None and not op.done:
                    raise again(lost)
            return
        if isinstance(op, OpHandle):
            self.release(op.seq)
        if client.connection.wait_for(op, time.monotonic() + timeout_s):
            return
        explanation = client.explain(self.handle, op.seq) if self._is_known(op) else ""
        if not op.done:
            raise op.late(timeout_s, explanation)

    def _is_known(self, op: Handle) -> bool:
        """Whether the peer can say what it waits for: not of a queued op, nor of a message that is sent."""
        return op.seq in self._open or op.seq >= MESSAGE_SEQ

    def watch(self, op: Handle, watcher: Callable[[Any], None], waited: bool) -> bool:
        """Have ``watcher(op)`` called when it is done; False where it is done already.

        ``waited``: somebody will wait for it, too, when a backward pass ends.
        """
        self.client.check_usable()
        if isinstance(op, OpHandle) and not waited:
            self.release(op.seq)
        with self._lock:
            if op.done:
                return False
            if op.held:  # not for so long that it runs out of time
                op.held += min(self._ddp_s, op.timeout_s / 4)
            if op.watchers is None:
                op.watchers = []
            op.watchers.append(watcher)
            op.deadline = min(op.deadline, time.monotonic() + op.timeout_s)
        interrupts.watch()
        self.client.connection.add_demand()
        return True

    def interrupt(self) -> None:
        """Ctrl-C was pressed, and the main thread may wait for a future of this group."""
        with self._lock:
            awaited = any(op.watchers for op in self._under_way())
        if awaited:
            text = f"group {self.name!r}: interrupted (Ctrl-C) while an operation waited for others"
            self.leave(False, "interrupted", GroupBroken(text))

    def _under_way(self) -> list[Handle]:
        return [*self._open.values(), *self._queue, *self.messages.under_way()]

    def pump(self) -> None:
        self.client.check_usable()
        self.client.connection.pump()

    @property
    def done(self) -> bool:
        """Whether every op and message has been handed to the peer (a group can be waited for until then)."""
        return not self._queue and self.messages.handed_over

    @property
    def in_flight(self) -> int:
        return len(self._open)

    def rank_text(self, rank: int) -> str:
        member = self._members.get(rank)
        return f"rank {rank}" + (f" (process {member.pid} on {member.who.name})" if member else "")

    # ------------------------------------------------------------------ starting
    def start_queued(self) -> None:
        """Start what can start, unless another thread is at it (which then looks again)."""
        self._starter.run(self._head, self._start)
        if bool(self._queue or self.messages.queued) != self._queue_wanted:
            self.settle_demand()

    def resume(self) -> None:
        if not self.done:
            self.start_queued()
            self.messages.freed()

    def _head(self, held: bool = False) -> OpHandle | None:
        """The head of the queue, if it can start; ``held``: also one that is held back."""
        try:
            op = self._queue[0] if self._queue else None
        except IndexError:  # it has just failed
            return None
        if op is None or (not held and (op.held or (self._segments and self._is_full(op)))):
            return None
        return None if self._open and (op.fence or len(self._open) >= limits.WINDOW) else op

    def _is_full(self, op: OpHandle) -> bool:
        return bool(op.descriptor.segment) and len(self._segments) >= SEGMENTS_OPEN

    def settle_demand(self) -> None:
        """Have the background thread listen while something waits to be started."""
        with self._lock:
            wanted = bool(self._queue) or self.messages.queued
            changed = wanted != self._queue_wanted
            self._queue_wanted = wanted
        if changed and wanted:
            self.client.connection.add_demand()
        elif changed:
            self.client.connection.drop_demand()

    def _start(self, op: OpHandle) -> bool:
        """Hand the head of the queue to the peer; False where it needs what is not there yet."""
        block: LeasedBlock | None = None
        if self._segments and self._is_full(op):
            return False
        try:
            if op.src is not None and not limits.goes_inline(len(op.src), len(op.descriptor.encoded)):
                block = self.client.leases.take(len(op.src))
                if block is None:
                    return False
            with self._lock:
                # The op may have failed, and left the queue, in the meantime.
                current = bool(self._queue) and self._queue[0] is op
                if current:
                    self._queue.popleft()
                    self._open[op.seq] = op
                    if op.descriptor.segment and (op.sinks or block is not None):
                        self._segments.add(op.seq)
            if current:
                self._hand_over(op, block)
            elif block is not None:
                self.client.leases.give_back(block)
        except FrogError as error:
            # The others must not wait for an op that this rank cannot give.
            self.leave(False, f"{type(error).__name__}: {error}", error)
        return True

    def _hand_over(self, op: OpHandle, block: LeasedBlock | None) -> None:
        send = self.client.connection.send
        src = op.src
        encoded = op.descriptor.encoded
        # A receipt is of all that a rank gives; else nobody looks at what it gives to itself.
        own = op.keep_own() if block is not None and not self.keeps_receipts else (0, 0)
        op.src = None
        intranode = self.intranode  # another thread may leave the group
        if intranode is not None:
            intranode.posting(op.seq)
        if src is None:
            send(local.encode_post(self.handle, op.seq, NODATA, 0, 0, 0, 0, encoded))
        elif block is None:
            size = len(src)
            send(local.encode_post(self.handle, op.seq, INLINE, 0, 0, size, size, encoded, src.tobytes()))
        else:
            self._copy_over(op, src, block, own)

    def _copy_over(self, op: OpHandle, src: Bytes, block: LeasedBlock, own: tuple[int, int]) -> None:
        """Copy into the arena, piece by piece, so that the peer reduces while the rest is copied.

        Bytes ``own`` are left out: see ``OpHandle.keep_own``.
        """
        client = self.client
        size = len(src)
        send = client.connection.send
        view = client.arena.view(block.seg, block.off, size)
        client.posted.hold(self.handle, op.seq, block)
        try:
            for start in range(0, size, COPY_BYTES):
                stop = min(start + COPY_BYTES, size)
                for first, last in ((start, min(stop, own[0])), (max(start, own[1]), stop)):
                    if first < last:
                        np.copyto(view[first:last], src[first:last])
                if start == 0:
                    encoded = op.descriptor.encoded
                    send(local.encode_post(self.handle, op.seq, 0, block.seg, block.off, size, stop, encoded))
                elif op.done:
                    return
                else:
                    send(local.encode_ready(self.handle, op.seq, stop))
        finally:
            client.posted.written(self.handle, op.seq)

    # ----------------------------------------------------- finishing (leader's thread)
    def heard(self, message: local.Datagram) -> None:
        """The peer says something about this group."""
        match message:
            case local.Result():
                self.on_result(message)
            case local.Freed():  # with that, a rank that only gave is through with its op
                self._segments.discard(message.seq)
            case local.LocalVerified():
                self.on_verified(message.seq)
            case local.Explained():
                self.on_explained(message)
            case local.Failed():
                self.fail(message.seq, from_code(message.code, message.text))
            case _:
                self.messages.heard(message)

    def on_result(self, message: local.Result) -> None:
        op = self._open.get(message.seq)
        if op is None:  # it has failed here, with a later segment
            if message.flags & FINAL and not message.flags & (INLINE | NODATA) and not self.keeps_receipts:
                self.client.connection.send(local.encode_consumed(self.handle, message.seq))
            return
        flags = message.flags
        before = op.taken
        if not flags & NODATA:
            room = sum(map(len, op.sinks))
            if room != message.total:
                text = f"result of {message.total} bytes for {op.describe()}, expected {room}"
                self.complete(op, WireError(text))
                return
            if flags & INLINE:
                op.put(np.frombuffer(message.payload, BYTE))
            else:
                runs = [(message.seg, message.off, message.total)]
                if flags & MAPPED:
                    runs = local.decode_runs(message.payload)
                op.put_runs(self.client.arena, runs, message.ready)
        if self.keeps_receipts:
            self._hash_for_receipt(op, flags, before)
        elif flags & FINAL:
            if not flags & (INLINE | NODATA):
                self.client.connection.send(local.encode_consumed(self.handle, op.seq))
            self.complete(op, None)

    def _hash_for_receipt(self, op: OpHandle, flags: int, before: int) -> None:
        """Hash what has come since byte ``before``; at the end say so, and complete what need not wait."""
        if not flags & NODATA:
            tally = op.hash_since(before)
            if flags & FINAL:
                self.client.connection.send(local.encode_got(self.handle, op.seq, tally.root()))
        if flags & FINAL and (not self.verify or op.descriptor.kind == OpKind.BARRIER):
            self.complete(op, None)

    def on_verified(self, seq: int) -> None:
        """All machines and ranks agree on an op: its result can be trusted."""
        op = self._open.get(seq)
        if op is not None:
            self.complete(op, None)

    def complete(self, op: Handle, error: FrogError | None) -> None:
        """It is over, well or not: let go of its memory, tell who waits for it or watches it."""
        finish = op.finish
        if error is None and finish is not None:
            try:
                finish()
            except Exception as problem:
                logger.exception("copying out %s failed", op.describe())
                error = FrogError(f"copying out the result of {op.describe()} failed: {problem}")
        with self._lock:
            self._open.pop(op.seq, None)
            if op.done:
                return
            if isinstance(op, OpHandle):
                if op.sinks or error is not None:
                    self._segments.discard(op.seq)
                if op.seq > self._unheard or error is not None:
                    waited = op.descriptor.root < 0 or op.committed or error is not None
                    self._unheard = 0 if waited else op.seq
            op.error = error
            op.done = True
            watchers, op.watchers = op.watchers, None
        op.release()
        for watcher in watchers or ():
            watcher(op)
            self.client.connection.drop_demand()
        if self._queue:
            self.start_queued()

    # -------------------------------------------------------------------- failing
    def fail(self, seq: int, error: FrogError) -> None:
        """Every op from ``seq`` on fails with ``error``; earlier ones go on.

        An op in segments fails as a whole: who waits for it hears of it at once, not when the first came.
        """
        with self._lock:
            seq = min([seq, *(op.first for op in (*self._open.values(), *self._queue) if op.seq >= seq)])
            if self._broken is None or seq < self._broken_from:
                self._broken = error
                self._broken_from = seq
            queued = [op for op in self._queue if op.seq >= seq]
            for op in queued:
                self._queue.remove(op)
            failed = [op for number, op in self._open.items() if number >= seq] + queued
        for op in failed:
            self.complete(op, again(error))
        self.messages.fail(error)
        if self._queue_wanted:
            self.settle_demand()

    def tick(self, now: float) -> None:
        """Notice what has run out of time, ask the peer about it, and break the group."""
        with self._lock:
            late = [op for op in self._under_way() if now >= op.deadline]
        if not late:
            return
        op = min(late, key=attrgetter("seq"))  # the others wait for it, and say less of who is missing
        asked = self._asked.get(op.seq)
        if asked is None and self._is_known(op):
            self._asked[op.seq] = op, now
            try:
                self.client.connection.send(local.encode_explain(self.handle, op.seq))
            except FrogError:
                return
        elif asked is None or now - asked[1] >= EXPLAIN_S:
            self._expire(op, "")

    def on_explained(self, message: local.Explained) -> None:
        asked = self._asked.get(message.seq)
        if asked is not None and not asked[0].done:
            self._expire(asked[0], message.text)

    def _expire(self, op: Handle, explanation: str) -> None:
        self._asked.clear()
        intranode = self.intranode
        # Of an op that it has, the peer knows better.
        behind = -1 if intranode is None or op.seq in self._open else intranode.behind
        if behind >= 0 and isinstance(op, OpHandle):
            explanation = f"waits for {self.rank_text(behind)}"
        elif not explanation and isinstance(op, OpHandle) and op.seq not in self._open:
            explanation = f"{len(self._open)} earlier ops of the group are not done"
        error = op.late(op.timeout_s, explanation)
        self.leave(False, f"{type(error).__name__}: {error}", error)

    def error(self) -> FrogError | None:
        return self._broken

    # -------------------------------------------------------------------- leaving
    def leave(self, clean: bool, reason: str, error: FrogError | None = None) -> None:
        """Tell the peer that this rank takes no further part; open ops fail here with ``error``."""
        with self._lock:
            if self.left:
                return
            self.left = True
        why = error or GroupBroken(f"group {self.name!r} is closed on rank {self.rank}: {reason}")
        self.client.leave(self.handle, clean, reason)
        self.fail(0, why)
        self.intranode = None

    def close(self, reason: str = "destroyed") -> None:
        """Leave cleanly, after queued ops have been handed to the peer (at most ``DRAIN_S``).

        Raise ``Mismatch`` afterwards where others called something else, which no call has said yet.
        """
        self.client.check_usable()
        try:
            self.release(self.seq)
            if not self.left and not self.done and not self.client.departed:
                patience = time.monotonic() + min(DRAIN_S, self.timeout_s)
                self.client.connection.wait_for(self, patience)
            self._hear()
        except BaseException as error:  # Ctrl-C: the others are not to wait for this rank
            self.leave(False, reason_of(error))
            raise
        heard = self._broken
        unheard = self._unheard and isinstance(heard, Mismatch) and self._broken_from <= self._unheard
        self.leave(True, reason)
        if heard is not None and unheard:
            raise again(heard)

    def _hear(self) -> None:
        """Wait until all others have called what this rank did not wait for, or one called something else."""
        client = self.client
        pause = HEAR_AGAIN_S[0]
        if not self._unheard or self.left or client.departed or sys.exc_info()[0] is not None:
            return
        now = time.monotonic()
        if now > client.patient_until + HEAR_S:  # else another group of this process has just waited
            client.patient_until = now + HEAR_S
        while self._broken is None and client.connection.lost is None:
            seq = self._unheard  # 0 as soon as a later op has told
            if not seq or client.is_past(self.handle, seq) or time.monotonic() >= client.patient_until:
                return
            time.sleep(pause)
            pause = min(2 * pause, HEAR_AGAIN_S[1])
