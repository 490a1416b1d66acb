"""Carries out what the core decides, on the spot or by workers: the same in a peer and in the simulator.

It is one thread. What it talks to is handed in: a clock, workers for what takes long, the network and this
machine's ranks. These two enter what they carry out by themselves in ``Driver.effects``, and tell ``feed``
and ``on_chunk`` what happens.

Effects may cause events at once (a small reduction is done on the spot); those wait their turn in a queue,
so the core is never entered twice. What goes wrong with the bytes of one op or message (no room, a chunk that
does not fit) fails its group. Any other exception is a bug of ours: it ends what it had to do with, and the
rest goes on.
"""

from __future__ import annotations

import gc
import heapq
import logging
import os
import threading
import traceback
from collections import deque
from collections.abc import Callable, Iterable
from functools import cached_property, partial
from itertools import count
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from frogzmq.core import effects, events
from frogzmq.core.collectives.group import Group
from frogzmq.core.peer import PeerCore
from frogzmq.digests import matches
from frogzmq.errors import FrogError, StoreFull, WireError
from frogzmq.memory.arena import Arena
from frogzmq.types import Digest, GroupId, PeerId, Role
from frogzmq.wire.messages import ChunkHeader, Control

if TYPE_CHECKING:  # both need numpy
    from frogzmq.memory.message_buffers import MessageBuffers
    from frogzmq.memory.op_buffers import DataPlane

log = logging.getLogger("frogzmq.peer")

AT_ONCE = 16  # what follows from an outcome may take the loop milliseconds, and others wait meanwhile
WORTH_BYTES = 1 << 20
"""Reducing or hashing fewer operand bytes takes less time (0.2 ms) than handing them to a thread and back."""
# the same where ranks and the loop fill these few cores already
CROWDED_BYTES = 8 << 20
CROWDED_CORES = 2
MAX_THREADS = 8
RECEIPT_LATER = 1 << 62  # receipts that nobody waits for: hashed when the workers have nothing else to do
# What says that the bytes of an op or message are not here, or that there is no room for them.
_LACKS: dict[type, tuple[type[Exception], ...]] = {
    effects.OpenOp: (StoreFull,),
    effects.OpenMessage: (StoreFull,),
    effects.DeliverMessage: (StoreFull,),
    effects.ReducePart: (LookupError, WireError),
    effects.ReducePiece: (LookupError, WireError),
}
# What small ops are made of: only their group's deadline may be another one afterwards.
_STEPS = (events.RankPosted, events.ChunkReceived, events.PartReduced, events.PieceReduced)


class Outcome(NamedTuple):
    tag: Any  # the submitter's own
    value: Any
    error: BaseException | None  # that the task raised


class Workers(Protocol):
    """Do what takes long, while the driver goes on. It takes the outcomes when ``work_done`` is called."""

    worth: int  # work on more than so many bytes is better done by them than on the spot

    def submit(self, priority: int, tag: tuple[Any, Any], task: Callable[[], Any]) -> None: ...
    def finished(self) -> Iterable[Outcome]: ...


class WorkerThreads:
    """A pool of ``threads`` threads; ``fd`` becomes readable when ``finished`` has something.

    Only numpy and BLAKE3 run in them (both release the GIL). Work of a lower op number goes first, so that
    the op everybody waits for is not held up by the ones behind it. The queue needs no bound of its own:
    local work is bounded by the ops in flight per group, received chunks by their senders' credits.
    """

    def __init__(self, threads: int, worth: int = WORTH_BYTES) -> None:
        self.worth = worth  # work on more bytes of operands is better done here than by the loop
        self.fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._queue: list[tuple[int, int, Any, Callable[[], Any]]] = []
        self._done: deque[Outcome] = deque()
        self._number = count()
        self._changed = threading.Condition()
        self._closing = False
        self.submitted = 0
        self.size = threads
        self._threads = [
            threading.Thread(target=self._run, name=f"frogzmq-worker-{i}", daemon=True)
            for i in range(threads)
        ]
        for thread in self._threads:
            thread.start()

    @classmethod
    def on(cls, cores: int, wanted: int) -> WorkerThreads:
        """The pool for a machine of so many cores; ``wanted``: threads that its user asks for, 0: as fits."""
        if wanted:
            return cls(wanted)
        return cls(min(MAX_THREADS, cores), WORTH_BYTES if cores > CROWDED_CORES else CROWDED_BYTES)

    @property
    def waiting(self) -> int:
        return len(self._queue)

    def submit(self, priority: int, tag: Any, task: Callable[[], Any]) -> None:
        """Queue ``task``; lower ``priority`` first, equal ones in the order of submission."""
        self.submitted += 1
        with self._changed:
            heapq.heappush(self._queue, (priority, next(self._number), tag, task))
            self._changed.notify()

    def hand_in(self, tag: Any, value: Any) -> None:
        """Report what another thread has done; safe in any."""
        self._done.append(Outcome(tag, value, None))
        os.eventfd_write(self.fd, 1)

    def finished(self) -> list[Outcome]:
        """Outcomes since the last call; where there are more than ``AT_ONCE``, the others by the next."""
        try:
            os.eventfd_read(self.fd)
        except BlockingIOError:
            return []
        done = self._done
        if len(done) > AT_ONCE:
            os.eventfd_write(self.fd, 1)
        return [done.popleft() for _ in range(min(len(done), AT_ONCE))]

    def close(self, timeout: float = 2.0) -> bool:
        """Drop queued tasks and wait for running ones; ``False`` if some thread did not end in time."""
        with self._changed:
            self._closing = True
            self._queue.clear()
            self._changed.notify_all()
        share = timeout / len(self._threads)
        for thread in self._threads:
            thread.join(share)
        ended = not any(thread.is_alive() for thread in self._threads)
        if ended:
            os.close(self.fd)
        return ended

    def _run(self) -> None:
        while True:
            with self._changed:
                while not self._queue and not self._closing:
                    self._changed.wait()
                if self._closing:
                    return
                _, _, tag, task = heapq.heappop(self._queue)
            try:
                outcome = Outcome(tag, task(), None)
            except BaseException as error:  # handed to the loop, which decides
                outcome = Outcome(tag, None, error)
            self._done.append(outcome)
            os.eventfd_write(self.fd, 1)
            del task, outcome  # a chunk's bytes must not live until the next task


class DriverNetwork(Protocol):
    def send_chunk(self, peer: PeerId, header: ChunkHeader, payload: Any, dtype: str | None) -> None:
        """Send bytes, which stay as they are until then. ``dtype``: None for messages between ranks."""

    def drop_chunks(self, gid: GroupId, seq: int | None) -> Iterable[tuple[PeerId, int]]:
        """Drop what waits to leave of an op, or of a group: for whom, and what it took of their windows."""

    def rejected(self, peer: PeerId, error: Exception) -> None: ...


class DriverRanks(Protocol):
    def deliver(self, effect: effects.Deliver) -> None: ...  # its result is in ``Driver.plane``
    def freed(self, gid: GroupId, seq: int, ranks: Iterable[int]) -> None: ...  # what they gave to an op
    def forget(self, gid: GroupId) -> None: ...
    def disconnect(self, fault: effects.Fault) -> None: ...


class Driver:
    """``clock`` gives the seconds that the core sees; ``arena``: None where ranks read from the heap."""

    network: DriverNetwork
    ranks: DriverRanks

    def __init__(
        self, core: PeerCore, workers: Workers, clock: Callable[[], float], arena: Arena | None
    ) -> None:
        self.core = core
        self.workers = workers
        self.clock = clock
        self.arena = arena
        self.ops: dict[tuple[GroupId, int], effects.OpenOp] = {}
        self.handlers: dict[type[Control], Callable[[events.Received], None]] = {}  # not the core's affair
        self.effects: dict[type, Callable[[Any], None]] = {  # who carries out each kind
            effects.OpenOp: self._open_op,
            effects.ReducePart: self._reduce_part,
            effects.ReducePiece: self._reduce_piece,
            effects.SendChunk: self._send_chunk,
            effects.HashResult: self._hash_result,
            effects.Deliver: self._deliver,
            effects.CloseOp: self._close_op,
            effects.CloseGroup: self._close_group,
            effects.HashMessage: self._hash_message,
            effects.OpenMessage: lambda told: self.messages.open(told.key, told.size, told.chunk_bytes),
            effects.Warn: lambda effect: log.warning("%s", effect.text),
            effects.Fault: self._fault,
        }
        self.stirred = True  # the core's deadline may have changed since the loop last set this to False
        self.touched: dict[GroupId, Group] = {}  # where it is not: their deadlines may have come nearer
        self._pending: deque[events.Event] = deque()
        self._handling = False
        self._faults: dict[str, int] = {}  # how often a bug was met at each line of ours
        self._trace = log.isEnabledFor(logging.DEBUG)

    # ------------------------------------------------------------------- buffers
    # Made for the first rank: a peer that only knows others does without numpy (13 MB, 0.05 s).
    @cached_property
    def plane(self) -> DataPlane:
        from frogzmq.memory.op_buffers import DataPlane

        return DataPlane(self.arena)

    @cached_property
    def messages(self) -> MessageBuffers:
        from frogzmq.memory.message_buffers import MessageBuffers

        return MessageBuffers(self.arena)

    def expect(self) -> None:
        """A rank has come: load what its ops need now, while it meets the others."""
        if "plane" not in vars(self):
            gc.disable()  # as at the start, see ``__main__``
            _ = self.plane, self.messages
            gc.freeze()
            gc.enable()

    # -------------------------------------------------------------------- events
    def feed(self, event: events.Event) -> None:
        """Give the core an event, now or after the one that is being handled."""
        self._pending.append(event)
        if self._handling:
            return
        self._handling = True
        try:
            while self._pending:
                event = self._pending.popleft()
                try:
                    self._handle(event)
                except Exception as error:
                    self.fault(event, error)
        finally:
            self._handling = False
            self._pending.clear()

    def _handle(self, event: events.Event) -> None:
        if isinstance(event, _STEPS):
            gid = event.header.gid if isinstance(event, events.ChunkReceived) else event.gid
            if gid in self.core.groups:
                self.touched[gid] = self.core.groups[gid]
        else:
            self.stirred = True
            if isinstance(event, events.Received) and type(event.message) in self.handlers:
                self.handlers[type(event.message)](event)
                return
        wanted = self.core.handle(event, self.clock())
        if self._trace:
            log.debug("%r -> %r", event, wanted)
        self._do_all(wanted)

    def carry_out(self, wanted: list[effects.Effect]) -> None:
        """Do what the core answered to a call that was no event."""
        self.stirred = True
        self._do_all(wanted)

    def _do_all(self, wanted: list[effects.Effect]) -> None:
        do = self.effects
        left = iter(wanted)
        while True:
            try:
                for effect in left:
                    do[type(effect)](effect)
                return
            except Exception as error:
                if isinstance(effect, effects.Fault):
                    log.exception("while an internal error was dealt with")
                else:
                    self._failed(effect, error)

    # -------------------------------------------------------------------- errors
    def _failed(self, about: Any, error: Exception) -> None:
        if not isinstance(error, _LACKS.get(type(about), ())):
            self.fault(about, error)
            return
        message = isinstance(about, (effects.OpenMessage, effects.DeliverMessage))
        group = self.core.groups.get(about.key.gid if message else about.gid)
        if group is not None:
            code = type(error).__name__ if isinstance(error, FrogError) else "IntegrityError"
            seq = group.next_op if message else about.seq
            what = f"message from rank {about.key.src}" if message else f"op {seq}"
            wanted: list[effects.Effect] = []
            text = f"machine {self.core.me.name}, {what}: {error}"
            group.fail(seq, code, text, self.clock(), wanted)
            self.carry_out(wanted)

    def fault(self, about: object, error: Exception) -> None:
        """A bug of ours was met while something was done about ``about``: end what it belongs to."""
        self.carry_out(self.core.fault(about, error, self.clock()))

    def _fault(self, effect: effects.Fault) -> None:
        place = traceback.extract_tb(effect.error.__traceback__)[-1:]
        times = self._faults[str(place)] = self._faults.get(str(place), 0) + 1
        if times.bit_count() == 1:  # the 1st, 2nd, 4th ... of its kind
            text = "internal error (%d times at that line), met about %s"
            log.error(text, times, effect.what, exc_info=effect.error)
        self.ranks.disconnect(effect)

    # ---------------------------------------------------------------------- work
    def _work(
        self, size: int, priority: int, task: Callable[[], Any], done: Callable[[Any, Any], None], about: Any
    ) -> None:
        """Call ``done`` with ``about`` and what ``task`` returns: now, or when a worker has done it."""
        if size > self.workers.worth:
            self.workers.submit(priority, (done, about), task)
        else:
            done(about, task())

    def work_done(self) -> None:
        for (done, about), value, error in self.workers.finished():
            try:
                if error is not None:
                    raise error
                done(about, value)
            except Exception as problem:
                self._failed(about, problem)

    # -------------------------------------------------------------------- chunks
    def on_chunk(self, peer: PeerId, header: ChunkHeader, payload: memoryview) -> None:
        try:
            if not self.core.accepts(peer, header):
                self.feed(events.ChunkReceived(peer, header))
                return
            if header.role != Role.MESSAGE and header.size <= self.workers.worth:
                good = matches(payload, header.digest)
                self._checked((peer, header, payload, False), good, accepted=not self._handling)
                return
            target = self.messages.target(header) if header.role == Role.MESSAGE else None

            def check() -> bool:
                good = matches(payload, header.digest)
                if good and target is not None:  # while it is in the cache
                    self.messages.write(target, payload)
                return good

            about = peer, header, payload, target is not None
            self._work(header.size, header.seq, check, self._checked, about)
        except Exception as error:
            self.fault(header, error)

    def _checked(
        self, chunk: tuple[PeerId, ChunkHeader, memoryview, bool], good: bool, accepted: bool = False
    ) -> None:
        """``accepted``: the core has just agreed to the chunk; else a copy may have been faster."""
        peer, header, payload, written = chunk
        if written:
            self.messages.settled(header)
        if not good:
            log.warning("a chunk from %s does not match its digest: dropped", peer)
            self.feed(events.ChunkRejected(peer, header))
        elif written or not (accepted or self.core.accepts(peer, header)):
            self.feed(events.ChunkReceived(peer, header))
        elif self._keep(peer, header, payload):
            self.feed(events.ChunkReceived(peer, header, accepted))
        else:  # never received, as far as ops go; but it has left the link
            self.core.stats.drops += 1
            wanted: list[effects.Effect] = []
            self.core.transfer.took(peer, header, wanted)
            self.carry_out(wanted)

    def _keep(self, peer: PeerId, header: ChunkHeader, payload: memoryview) -> bool:
        """Put a chunk where it belongs; False: there is no room, or no such place."""
        if header.role == Role.MESSAGE:
            self.messages.place(header, payload)
            return True
        op = self.ops.get((header.gid, header.seq))
        if op is not None and op.tag != header.descriptor:
            return True  # of another op than ours: only to be heard of
        try:
            return self.plane.put_chunk(
                header.gid, header.seq, header.role, header.part, header.index, payload
            )
        except WireError as error:
            self.network.rejected(peer, error)
            return False

    def _send_chunk(self, effect: effects.SendChunk) -> None:
        header = effect.header
        op = self.ops.get((header.gid, header.seq))
        try:
            if header.role == Role.MESSAGE:
                payload = self.messages.payload(header, self.core.settings.chunk_bytes)
            else:
                payload = self.plane.payload(header)
        except LookupError:  # the op failed a moment ago, in the same list of effects
            self.core.stats.drops += 1
        else:
            dtype = None if op is None else op.local.plan.descriptor.dtype
            self.network.send_chunk(effect.peer, header, payload, dtype)

    # ----------------------------------------------------------------------- ops
    def _open_op(self, effect: effects.OpenOp) -> None:
        if effect.gid in self.core.groups:  # else a bug of ours has ended it, earlier in the same list
            self.plane.open(effect.gid, effect.seq, effect.local)
            self.ops[effect.gid, effect.seq] = effect

    def _reduce_part(self, effect: effects.ReducePart) -> None:
        op = self.ops.get((effect.gid, effect.seq))
        if op is not None:
            span = op.local.plan.cuts[effect.part][effect.span]
            size = (span.stop - span.start) * len(op.local.plan.parts[effect.part].ranks)
            task = partial(self.plane.reduce_part, effect.gid, effect.seq, effect.part, effect.span)
            self._work(size, effect.seq, task, self._reduced, effect)

    def _reduce_piece(self, effect: effects.ReducePiece) -> None:
        op = self.ops.get((effect.gid, effect.seq))
        if op is not None and effect.at_once:
            del self.ops[effect.gid, effect.seq]  # where this fails, no rank is told of a result
            self.plane.reduce(effect.gid, effect.seq, effect.piece, effect.leaves)
            self.ops[effect.gid, effect.seq] = op
        elif op is not None:
            start, stop = op.local.plan.bounds(effect.piece)
            ranks = len(op.local.plan.hosts[op.local.here].ranks)  # perhaps to be reduced first
            size = (stop - start) * (op.local.plan.fan_in + ranks - 1)
            if not effect.leaves and self.plane.stands(effect.gid, effect.seq):
                size = 0
            task = partial(self.plane.reduce, effect.gid, effect.seq, effect.piece, effect.leaves)
            self._work(size, effect.seq, task, self._reduced, effect)

    def _reduced(self, effect: effects.ReducePart | effects.ReducePiece, digest: Digest | None) -> None:
        if (effect.gid, effect.seq) not in self.ops:
            return  # closed meanwhile: nothing was done
        if isinstance(effect, effects.ReducePart):
            assert digest is not None
            self.feed(events.PartReduced(effect.gid, effect.seq, effect.part, effect.span, digest))
        else:
            self.feed(events.PieceReduced(effect.gid, effect.seq, effect.piece, digest))

    def _deliver(self, effect: effects.Deliver) -> None:
        # Else it could not be opened, or broke, earlier in the same list.
        if effect.upto < 0 or (effect.gid, effect.seq) in self.ops:
            self.ranks.deliver(effect)

    def _hash_result(self, effect: effects.HashResult) -> None:
        size = sum(stop - start for start, stop in effect.intervals)
        priority = effect.seq if effect.urgent else effect.seq + RECEIPT_LATER
        task = partial(self.plane.hash_result, effect.gid, effect.seq, effect.intervals)
        self._work(size, priority, task, self._result_hashed, effect)

    def _result_hashed(self, effect: effects.HashResult, roots: list[Digest] | None) -> None:
        if roots is not None:  # else it was closed meanwhile
            self.feed(events.ResultHashed(effect.gid, effect.seq, roots))

    def _close_op(self, effect: effects.CloseOp) -> None:
        self.ops.pop((effect.gid, effect.seq), None)
        self._forget_chunks(effect.gid, effect.seq)
        self.ranks.freed(effect.gid, effect.seq, self.plane.close(effect.gid, effect.seq))

    def _close_group(self, effect: effects.CloseGroup) -> None:
        for seq, ranks in self.plane.close_group(effect.gid).items():
            self.ops.pop((effect.gid, seq), None)
            self.ranks.freed(effect.gid, seq, ranks)
        self.ranks.forget(effect.gid)
        self._forget_chunks(effect.gid)
        log.info("group %s is over here", effect.gid.hex()[:8])

    def _forget_chunks(self, gid: GroupId, seq: int | None = None) -> None:
        """Drop what waits to leave; what that took of the windows is free again."""
        for peer, cost in self.network.drop_chunks(gid, seq):
            self.carry_out(self.core.unsent(peer, cost))

    # ------------------------------------------------------------------ messages
    def _hash_message(self, effect: effects.HashMessage) -> None:
        task = partial(self.messages.digest, effect.key, effect.start, effect.stop)
        self._work(effect.stop - effect.start, effect.key.n, task, self._message_hashed, effect)

    def _message_hashed(self, effect: effects.HashMessage, digest: Digest | None) -> None:
        if digest is not None:  # else it was closed meanwhile
            self.feed(events.MessageHashed(effect.key, effect.index, digest))
