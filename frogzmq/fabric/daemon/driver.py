"""Feeds events to the core and executes the effects that it returns, inline or on worker threads.

The daemon and the simulator use the same driver. It is single-threaded, and its dependencies are injected: a
clock, workers for slow tasks, the network and this machine's ranks. ``build.py`` adds the handlers of
the other components to ``Driver.effects``. Those components report events through ``feed``.

An effect can produce an event immediately, for example if a small reduction runs inline. Such events are
queued, so the core is never re-entered. A problem with the data of one operation or message (no buffer space,
a chunk that does not fit) fails its group. Any other exception is an internal error. It terminates only the
affected group, job or process, and the peer keeps running.
"""

from __future__ import annotations

import gc
import logging
import traceback
from collections import deque
from collections.abc import Callable, Iterable
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, Protocol, TypeAlias

from frogzmq.base.digests import NO_DIGEST
from frogzmq.base.types import Descriptor, Digest, GroupId, OpKind, PeerId, Role
from frogzmq.errors import FrogError, StoreFull, WireError
from frogzmq.fabric.core import effects, events
from frogzmq.fabric.core.connections.partners import may_send
from frogzmq.fabric.core.peer import PeerCore
from frogzmq.fabric.daemon.workers import BACKGROUND_PRIORITY, Workers
from frogzmq.fabric.memory.arena import Arena
from frogzmq.fabric.wire.blocks import Sparsifier
from frogzmq.fabric.wire.frames import ChunkHeader

if TYPE_CHECKING:  # these need numpy
    from frogzmq.fabric.daemon.reuse.receiving import ReferenceReceiver
    from frogzmq.fabric.daemon.reuse.sending import ReferenceSender
    from frogzmq.fabric.memory.client import Bytes
    from frogzmq.fabric.memory.message_buffers import MessageBuffers
    from frogzmq.fabric.memory.op_buffers import DataPlane

log = logging.getLogger(__name__)

EffectHandlers: TypeAlias = dict[type, Callable[[Any], None]]  # by the type of the effect

# For each effect type, the exceptions that mean missing data or no buffer space, and not an internal error.
_DATA_ERRORS: dict[type, tuple[type[Exception], ...]] = {
    effects.OpenOp: (StoreFull,),
    effects.OpenMessage: (StoreFull,),
    effects.DeliverMessage: (StoreFull,),
    effects.ReducePart: (LookupError, WireError),
    effects.ReducePiece: (LookupError, WireError),
}


class DriverNetwork(Protocol):
    """The network interface that the driver uses. The daemon and the simulator each implement it."""

    def send_chunk(
        self, peer: PeerId, header: ChunkHeader, payload: Any, dtype: str | None, sparsify: Sparsifier | None
    ) -> None:
        """Send a chunk. ``payload`` must not change until it has been sent.

        ``dtype`` is None for point-to-point messages between ranks. If the header has ``NO_DIGEST`` and the
        chunk cannot be authenticated after all, this method computes the digest. With ``sparsify``, send only
        what it leaves of the chunk, and report that with ``PeerCore.count_sent_bytes``.
        """

    def is_faster_than_hashing(self, peer: PeerId) -> bool:
        """Return whether the link to ``peer`` is known to be too fast for references to save time."""

    def authenticates_chunks(self, peer: PeerId, size: int) -> bool:
        """Return whether a chunk of ``size`` bytes for ``peer`` is expected to carry an AES-GCM tag."""

    def drop_chunks(self, gid: GroupId, seq: int | None) -> Iterable[tuple[PeerId, int]]:
        """Drop the queued chunks of an operation, or of the whole group if ``seq`` is None.

        Returns (peer, bytes of its flow-control window that the dropped chunks occupied) pairs.
        """

    def rejected(self, peer: PeerId, error: Exception) -> None: ...


class DriverRanks(Protocol):
    """The driver's interface to the ranks on this machine.

    ``deliver`` announces a result that is stored in ``Driver.plane``. ``freed`` reports that the input
    buffers of ``ranks`` for an operation are no longer needed.
    """

    def deliver(self, effect: effects.Deliver) -> None: ...
    def freed(self, gid: GroupId, seq: int, ranks: Iterable[int]) -> None: ...
    def forget(self, gid: GroupId) -> None: ...
    def disconnect(self, fault: effects.Fault) -> None: ...


class Driver:
    """Connects a ``PeerCore`` to the network, the local ranks, the workers and the data buffers.

    ``clock`` returns the time in seconds that is passed to the core. ``arena`` is None if ranks read results
    from the heap instead of shared memory.
    """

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
        # Handlers for the message types that the daemon processes itself instead of passing them to the core.
        self.message_handlers: dict[type, Callable[[events.Received], None]] = {}
        self.effects: EffectHandlers = {
            effects.OpenOp: self._open_op,
            effects.ReducePart: self._reduce_part,
            effects.ReducePiece: self._reduce_piece,
            effects.SendChunk: self._send_chunk,
            effects.HashResult: self._hash_result,
            effects.Deliver: self._deliver,
            effects.CloseOp: self._close_op,
            effects.CloseGroup: self._close_group,
            effects.HashMessage: self._hash_message,
            effects.OpenMessage: lambda effect: self.messages.open(
                effect.key, effect.size, effect.chunk_bytes
            ),
            effects.Warn: lambda effect: log.warning("%s", effect.text),
            effects.LogDeparture: lambda effect: None,  # only the ``EventLog`` observes it
            effects.Fault: self._report_internal_error,
        }
        self.gather_cache_bytes: int | None = None  # None for the default
        self.records_digests = False  # whether a monitor needs the digests of all part chunks
        self._pending: deque[events.Event] = deque()
        self.is_handling = False  # whether ``feed`` would queue an event instead of handling it
        # source location -> number of internal errors raised there
        self._internal_error_counts: dict[str, int] = {}
        self._trace = log.isEnabledFor(logging.DEBUG)

    # ------------------------------------------------------------------- buffers
    # Created when the first rank connects, so a peer without ranks never imports numpy (13 MB, 0.05 s).
    @cached_property
    def plane(self) -> DataPlane:
        """The data plane, which holds the buffers of collective operations.

        Other code tests ``"plane" in vars(driver)`` to see whether it exists without creating it.
        """
        from frogzmq.fabric.memory.op_buffers import DataPlane

        return DataPlane(self.arena)

    @cached_property
    def messages(self) -> MessageBuffers:
        from frogzmq.fabric.memory.message_buffers import MessageBuffers

        return MessageBuffers(self.arena)

    @cached_property
    def reference_sender(self) -> ReferenceSender:
        from frogzmq.fabric.daemon.reuse.sending import ReferenceSender

        return ReferenceSender()

    @cached_property
    def reference_receiver(self) -> ReferenceReceiver:
        from frogzmq.fabric.daemon.reuse.receiving import ReferenceReceiver
        from frogzmq.fabric.memory.block_cache import BlockCache, default_limit

        cache = BlockCache(default_limit() if self.gather_cache_bytes is None else self.gather_cache_bytes)
        return ReferenceReceiver(self.core, self.feed, self.workers, self.plane, cache)

    def preload_buffers(self) -> None:
        """Import and create the buffers when a rank connects, so that this overlaps with its rendezvous."""
        if "plane" not in vars(self):
            gc.disable()  # speeds up the imports, as in ``__main__``
            _ = self.plane, self.messages, self.reference_sender, self.reference_receiver
            gc.freeze()
            gc.enable()

    # -------------------------------------------------------------------- events
    def feed(self, event: events.Event) -> None:
        """Pass an event to the core. If another event is being handled, this one is queued behind it."""
        self._pending.append(event)
        if self.is_handling:
            return
        self.is_handling = True
        try:
            while self._pending:
                event = self._pending.popleft()
                try:
                    self._handle(event)
                except Exception as error:
                    self.handle_internal_error(event, error)
        finally:
            self.is_handling = False
            self._pending.clear()

    def _handle(self, event: events.Event) -> None:
        if isinstance(event, events.Received):
            if not may_send(self.core.authorization, event.peer, event.message):
                return
            if type(event.message) in self.message_handlers:
                self.message_handlers[type(event.message)](event)
                return
        to_execute = self.core.handle(event, self.clock())
        if self._trace:
            log.debug("%r -> %r", event, to_execute)
        self.execute(to_execute)

    def execute(self, to_execute: list[effects.Effect]) -> None:
        """Execute effects that the core returned, in order. If one raises, handle the error and continue."""
        handlers = self.effects
        remaining = iter(to_execute)
        while True:
            try:
                for effect in remaining:
                    handlers[type(effect)](effect)
                return
            except Exception as error:
                if isinstance(effect, effects.Fault):
                    log.exception("A second exception occurred while handling an internal error.")
                else:
                    self._handle_error(effect, error)

    # -------------------------------------------------------------------- errors
    def _handle_error(self, subject: Any, error: Exception) -> None:
        """Fail the affected group if ``error`` is a data error. Otherwise treat it as an internal error."""
        if not isinstance(error, _DATA_ERRORS.get(type(subject), ())):
            self.handle_internal_error(subject, error)
            return
        is_message = isinstance(subject, (effects.OpenMessage, effects.DeliverMessage))
        group = self.core.groups.get(subject.key.gid if is_message else subject.gid)
        if group is not None:
            code = type(error).__name__ if isinstance(error, FrogError) else "IntegrityError"
            seq = group.next_op if is_message else subject.seq
            label = f"A message from rank {subject.key.src}" if is_message else f"Operation {seq}"
            to_execute: list[effects.Effect] = []
            text = f"{label} failed on machine {self.core.me.name}: {error}"
            group.fail(seq, code, text, self.clock(), to_execute)
            self.execute(to_execute)

    def handle_internal_error(self, subject: object, error: Exception) -> None:
        """Handle a bug that surfaced while processing ``subject``: end the affected group, job or process."""
        self.execute(self.core.handle_internal_error(subject, error, self.clock()))

    def _report_internal_error(self, effect: effects.Fault) -> None:
        location = traceback.extract_tb(effect.error.__traceback__)[-1:]
        occurrences = self._internal_error_counts[str(location)] = (
            self._internal_error_counts.get(str(location), 0) + 1
        )
        if occurrences.bit_count() == 1:  # Log only the 1st, 2nd, 4th, 8th ... occurrence.
            text = "An internal error occurred (occurrence %d at this source line). It affected %s."
            log.error(text, occurrences, effect.subject, exc_info=effect.error)
        self.ranks.disconnect(effect)

    # ---------------------------------------------------------------------- work
    def _run_task(
        self,
        size: int,
        priority: int,
        task: Callable[[], Any],
        callback: Callable[[Any, Any], None],
        subject: Any,
    ) -> None:
        """Run ``task``, then call ``callback(subject, result)``.

        The task runs on a worker if ``size`` exceeds the offload threshold, and inline otherwise.
        """
        if size > self.workers.offload_threshold_bytes:
            self.workers.submit(priority, (callback, subject), task)
        else:
            callback(subject, task())

    def process_outcomes(self) -> None:
        """Run the callbacks of the tasks that the workers have finished."""
        for (callback, subject), value, error in self.workers.finished():
            try:
                if error is not None:
                    raise error
                callback(subject, value)
            except Exception as failure:
                self._handle_error(subject, failure)

    # -------------------------------------------------------------------- chunks
    def has_open_buffer(self, header: ChunkHeader) -> bool:
        """Return whether the buffer from which an outgoing chunk was taken has not been released."""
        if header.role == Role.MESSAGE:
            return self.messages.is_open(header)
        # A chunk of the store owns its bytes.
        return header.role == Role.STORE or (header.gid, header.seq) in self.ops

    def _send_chunk(self, effect: effects.SendChunk) -> None:
        header = effect.header
        op = self.ops.get((header.gid, header.seq))
        try:
            if header.role == Role.MESSAGE:
                payload = self.messages.payload(header, self.core.settings.chunk_bytes)
            else:
                payload = self.plane.payload(header)
        except LookupError:  # The operation failed earlier in the same list of effects.
            self.core.stats.drops += 1
            return
        dtype = sparsify = None
        if op is not None:
            dtype = op.local_plan.plan.chunk_dtype(header.role, header.part)
            if self._uses_references(op, effect.peer) and header.digest != NO_DIGEST:
                sparsify = self.reference_sender.prepare(effect)
        if sparsify is None:
            self.core.stats.chunk_bytes_sent += header.size
        self.network.send_chunk(effect.peer, header, payload, dtype, sparsify)

    def _uses_references(self, op: effects.OpenOp, peer: PeerId) -> bool:
        if not op.local_plan.plan.allows_references:
            return False
        return bool(self.gather_cache_bytes) or not self.network.is_faster_than_hashing(peer)

    # ----------------------------------------------------------------------- ops
    def _open_op(self, effect: effects.OpenOp) -> None:
        # The group is missing if an internal error ended it earlier in the same list of effects.
        if effect.gid in self.core.groups:
            self.plane.open(effect.gid, effect.seq, effect.local_plan, contiguous=effect.keeps_receipt)
            self.ops[effect.gid, effect.seq] = effect
            plan = effect.local_plan.plan
            if plan.allows_references:
                self.reference_receiver.open_op(effect.gid, effect.seq, effect.local_plan)
                if plan.descriptor.kind == OpKind.ALL_GATHER and self.gather_cache_bytes != 0:
                    self.reference_sender.add_op(effect.gid, effect.seq, plan.descriptor)

    def allow_reuse(self, gid: GroupId, seq: int, descriptor: Descriptor) -> None:
        """Let a broadcast skip what its receivers hold. Call this before feeding ``RankPosted``."""
        if gid in self.core.groups:
            self.reference_sender.add_op(gid, seq, descriptor)

    def put_old_output(self, gid: GroupId, seq: int, rank: int, data: Bytes) -> None:
        """Register a writable copy of the tensor into which a local rank receives such a broadcast."""
        self.plane.put_old_output(gid, seq, rank, data)
        self.reference_receiver.put_old_output(gid, seq, data.data)

    def _needs_digest(self, op: effects.OpenOp, role: Role, targets: tuple[int, ...], size: int) -> bool:
        """Return whether a chunk for the machines ``targets`` must be hashed.

        An AES-GCM tag covers one hop. That is the whole path unless the receiver may pass the chunk on.
        """
        if op.keeps_receipt or op.local_plan.plan.verifies_hashes or not op.local_plan.has_one_receiver(role):
            return True
        peer = op.local_plan.plan.hosts[targets[0]].peer
        return self._uses_references(op, peer) or not self.network.authenticates_chunks(peer, size)

    def _reduce_part(self, effect: effects.ReducePart) -> None:
        op = self.ops.get((effect.gid, effect.seq))
        if op is not None:
            plan = op.local_plan.plan
            start, stop = plan.chunk_bounds(Role.PART, effect.part, effect.span)
            targets = op.local_plan.targets[effect.part, effect.span]
            hashed = self.records_digests or self._needs_digest(op, Role.PART, targets, stop - start)
            fold = plan.fold_of(effect.part, effect.span)
            num_inputs = len(plan.parts[effect.part].ranks if fold is None else fold.inputs)
            size = (stop - start) * num_inputs if hashed or num_inputs > 1 else 0
            task = partial(self.plane.reduce_part, effect.gid, effect.seq, effect.part, effect.span, hashed)
            if plan.allows_references and size <= self.workers.offload_threshold_bytes:
                # The link would be idle while all chunks that are ready were hashed in one go.
                self.workers.defer((lambda *_: self._on_reduced(effect, task()), effect))
            else:
                self._run_task(size, effect.seq, task, self._on_reduced, effect)

    def _reduce_piece(self, effect: effects.ReducePiece) -> None:
        op = self.ops.get((effect.gid, effect.seq))
        if op is not None and effect.synchronous:
            del self.ops[effect.gid, effect.seq]  # If the reduction raises, no result is delivered.
            self.plane.reduce(effect.gid, effect.seq, effect.piece, effect.will_send)
            self.ops[effect.gid, effect.seq] = op
        elif op is not None:
            start, stop = op.local_plan.plan.bounds(effect.piece)
            # The inputs of the local ranks may have to be reduced first, which adds to the work.
            num_local_ranks = len(op.local_plan.plan.hosts[op.local_plan.my_host].ranks)
            size = (stop - start) * (op.local_plan.plan.fan_in + num_local_ranks - 1)
            if not effect.will_send and self.plane.is_zero_copy(effect.gid, effect.seq):
                size = 0
            targets = op.local_plan.result_targets[effect.piece]
            hashed = effect.will_send and self._needs_digest(op, Role.RESULT, targets, stop - start)
            task = partial(self._make_piece, op, effect.piece, hashed)
            self._run_task(size, effect.seq, task, self._on_reduced, effect)

    def _make_piece(self, op: effects.OpenOp, piece: int, hashed: bool) -> Digest | None:
        digest = self.plane.reduce(op.gid, op.seq, piece, hashed)
        if op.local_plan.plan.descriptor.kind == OpKind.ALL_GATHER:
            self.reference_receiver.remember(op.gid, op.seq, piece)
        return digest

    def _on_reduced(self, effect: effects.ReducePart | effects.ReducePiece, digest: Digest | None) -> None:
        if (effect.gid, effect.seq) not in self.ops:
            return  # The operation was closed in the meantime, so the task did nothing.
        if isinstance(effect, effects.ReducePart):
            self.feed(
                events.PartReduced(effect.gid, effect.seq, effect.part, effect.span, digest or NO_DIGEST)
            )
        else:
            digest = (digest or NO_DIGEST) if effect.will_send else None
            self.feed(events.PieceReduced(effect.gid, effect.seq, effect.piece, digest))

    def _deliver(self, effect: effects.Deliver) -> None:
        # Skip an operation that has already failed earlier in the same list of effects, while opening or
        # afterward. A negative byte count means that the rank receives no output, so no buffer is needed.
        if effect.ready_bytes < 0 or (effect.gid, effect.seq) in self.ops:
            self.ranks.deliver(effect)

    def _hash_result(self, effect: effects.HashResult) -> None:
        size = sum(stop - start for start, stop in effect.intervals)
        priority = effect.seq if effect.urgent else effect.seq + BACKGROUND_PRIORITY
        task = partial(self.plane.hash_result, effect.gid, effect.seq, effect.intervals)
        self._run_task(size, priority, task, self._on_result_hashed, effect)

    def _on_result_hashed(self, effect: effects.HashResult, roots: list[Digest] | None) -> None:
        if roots is not None:  # None if the operation was closed in the meantime
            self.feed(events.ResultHashed(effect.gid, effect.seq, roots))

    def _close_op(self, effect: effects.CloseOp) -> None:
        self.ops.pop((effect.gid, effect.seq), None)
        self._drop_queued_chunks(effect.gid, effect.seq)
        self.reference_sender.close_op(effect.gid, effect.seq)
        self.reference_receiver.close_op(effect.gid, effect.seq)
        self.ranks.freed(effect.gid, effect.seq, self.plane.close(effect.gid, effect.seq))

    def _close_group(self, effect: effects.CloseGroup) -> None:
        for seq, ranks in self.plane.close_group(effect.gid).items():
            self.ops.pop((effect.gid, seq), None)
            self.ranks.freed(effect.gid, seq, ranks)
        self.ranks.forget(effect.gid)
        self.reference_sender.close_group(effect.gid)
        self.reference_receiver.close_group(effect.gid)
        self._drop_queued_chunks(effect.gid)
        log.info("Closed group %s on this machine.", effect.gid.hex()[:8])

    def _drop_queued_chunks(self, gid: GroupId, seq: int | None = None) -> None:
        """Drop the queued chunks of an operation or group, and release their flow-control credit."""
        for peer, cost in self.network.drop_chunks(gid, seq):
            self.execute(self.core.refund_credit(peer, cost))

    # ------------------------------------------------------------------ messages
    def _hash_message(self, effect: effects.HashMessage) -> None:
        task = partial(self.messages.digest, effect.key, effect.start, effect.stop)
        self._run_task(effect.stop - effect.start, effect.key.number, task, self._on_message_hashed, effect)

    def _on_message_hashed(self, effect: effects.HashMessage, digest: Digest | None) -> None:
        if digest is not None:  # None if the message was closed in the meantime
            self.feed(events.MessageHashed(effect.key, effect.index, digest))
