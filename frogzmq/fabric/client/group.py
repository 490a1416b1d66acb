"""A rank's handle to one process group, which queues, submits and completes the rank's collectives.

An *arena block* is a range of shared memory that the peer has leased to this process. In a scatter or
all-to-all, a *block* is instead the slice of the input that goes to one rank. A *segment* is one of the
smaller operations into which a large collective is split (see ``client.segments``), whereas an *arena
segment* is one of the arena's files.
"""

from __future__ import annotations

import logging
import sys
import time
from collections import deque
from collections.abc import Callable, Sequence
from operator import attrgetter
from typing import Any

import numpy as np

from frogzmq.base.platform import forks, processes
from frogzmq.base.types import Descriptor, OpKind
from frogzmq.errors import FrogError, GroupBroken, Mismatch, WireError, from_code
from frogzmq.fabric.client.drainer import QueueDrainer
from frogzmq.fabric.client.handles import Handle, OpHandle, PendingReply, copy_error
from frogzmq.fabric.client.intranode import FALLBACK_TIMEOUT_S, IntranodeOps
from frogzmq.fabric.client.lifecycle import interrupts, summarize_error
from frogzmq.fabric.client.messages import RankMessages
from frogzmq.fabric.client.progress import progress
from frogzmq.fabric.client.segments import SegmentRules, Series, needs_segments, split_descriptor
from frogzmq.fabric.client.session import PeerSession
from frogzmq.fabric.memory.allocator import Extent
from frogzmq.fabric.memory.client import BYTE, Bytes
from frogzmq.fabric.wire import limits, local
from frogzmq.fabric.wire.blocks import SMALL_BROADCAST_BYTES
from frogzmq.fabric.wire.frames import MESSAGE_SEQ
from frogzmq.fabric.wire.messages import point_to_point
from frogzmq.fabric.wire.messages.base import FINAL, INLINE, NODATA, REUSE
from frogzmq.fabric.wire.messages.collectives import (
    Consumed,
    ConsumedWithDigest,
    Explain,
    ExplainReply,
    Freed,
    LocalVerified,
    Post,
    Ready,
    Result,
)
from frogzmq.fabric.wire.messages.groups import Failed, JoinGroup, LocalJoined, LocalSites

logger = logging.getLogger(__name__)

# Bytes copied into the arena between two `Ready` messages, which report the progress to the peer. Copying
# this much takes far longer than sending the message (20 us), yet it is only a small fraction of a large
# tensor.
COPY_STEP_BYTES = 4 << 20
POLL_INTERVAL_S = 0.05  # how often a rank on the intranode fast path polls the peer, for example for failures
DDP_HOLD_S = 1.0  # maximum extra time to hold an op that DDP will wait for at the end of the backward pass
EXPLAIN_TIMEOUT_S = 1.0  # how long a timed-out op waits for the peer to report which ranks are missing
DRAIN_TIMEOUT_S = 60.0  # how long `close` waits for queued ops to be submitted to the peer
# How long closing all groups waits for the other ranks to call the ops that have already completed on this
# rank. See `GroupHandle._unconfirmed_seq`.
CONFIRM_TIMEOUT_S = 3.0
CONFIRM_BACKOFF_S = (0.002, 0.1)  # initial and maximum polling interval during that wait
# Added to an op's deadline when waiting, so that the peer's explanation of the timeout can arrive first.
_GRACE_S = EXPLAIN_TIMEOUT_S + 2.0
MAX_OPS_AHEAD = 3 * limits.OPS_IN_FLIGHT
"""How far later ops may overtake the oldest unfinished one. Another rank can be one more window ahead, and a
peer declines the chunks of ops beyond that (``MAX_WINDOWS_AHEAD``). They would need slow retransmissions."""


class GroupHandle:
    """This rank's handle to one process group, returned by `Client.join()`.

    `post()` can be called from any thread and never waits for the peer. An operation stays in a queue, which
    references the caller's buffers, while the group has too many open operations, while no arena block is
    free, or while it has `fence` set and earlier operations are pending. Any thread may start the operation
    once it is ready. Only one thread drains the queue at a time, and other threads do not wait for their
    turn. The thread that reads the socket therefore never blocks while another thread copies a tensor.

    **Intranode fast path.** If all ranks are on this machine, operations are briefly *held* in the queue. A
    thread that waits for a held operation runs the queue up to that operation, in order, directly with the
    other ranks through shared memory (`IntranodeOps`). An operation goes to the peer instead in three cases:
    no thread waits for it in time, it has a future (whose callbacks must run even if no thread waits), or
    another rank has already submitted it to the peer.

    If there are at least as many ranks as CPU cores, DDP's buckets are held until the backward pass ends.
    Without an idle core, overlapping their reduction with the backward pass gains nothing, and going through
    the peer costs 50% more.

    Attributes:
        name: The group's name, as shown in messages.
        gid: The group's hexadecimal ID.
        job: The name of the job that the group belongs to.
        rank: This process's rank in the group.
        size: The number of ranks in the group.
        machines: The peer ID of each rank's machine.
        handle: The number that identifies the group on this connection.
        timeout_s: The default timeout of an operation, in seconds.
        seq: The sequence number of the latest collective. The first one is number 1.
        messages: Sends and receives the group's point-to-point messages.
        formed: Done once the group has formed, or has failed to.
        left: Whether this rank has left the group.
        blocks_training: Whether waiting for this group counts toward `frogzmq/waited_s` in `stats()`. False
            for groups that only background threads wait for.
        segment_bytes: The largest size of a segment, or None for the default. It must be equal on all ranks.
        max_segments_in_flight: How many segments the peer gets at a time, or None for the default.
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
        self.blocks_training = True
        self.segment_bytes: int | None = None
        self.max_segments_in_flight: int | None = None
        self._segments = SegmentRules(join)
        self.order = join.options.order
        self.keeps_receipts = join.options.keeps_receipts
        self.verify = join.options.verify
        self.seq = 0
        self._lock = forks.lock()
        self._drainer = QueueDrainer()
        self._queue: deque[OpHandle] = deque()
        # submitted to the peer and not done yet, by sequence number
        self._submitted: dict[int, OpHandle] = {}
        self._has_demand = False  # whether `add_demand` is keeping the background thread receiving
        self._failure: FrogError | None = None
        self._first_failed_seq = 0
        self._unconfirmed_seq = 0
        """The latest op that completed here before all other ranks were known to have called a matching op.
        For example, the root of a broadcast does not wait for them. 0 if there is no such op, or if the
        caller has already seen the group's error."""
        # Timed-out ops by sequence number: (op, time at which the peer was asked for an explanation).
        self._explain_requests: dict[int, tuple[Handle, float]] = {}
        self.formed = PendingReply()
        self.left = False
        self._members = {member.rank: member for member in join.members}
        self.machines = tuple(self._members[rank].who.peer for rank in sorted(self._members))
        self._site_changes: list[LocalSites] = []  # oldest first
        self.messages = RankMessages(self)
        self.intranode: IntranodeOps | None = None  # the fast path, if all ranks are on this machine
        self._polled_at = 0.0
        self._ddp_hold_s = DDP_HOLD_S if join.size >= processes.usable_cpu_count() else 0.0

    @property
    def sites(self) -> tuple[int, ...]:
        """Each rank's site number, or () if the group has no sites or they are still unknown.

        The peers can find other sites at any time. These are the sites of the latest collective, so they are
        equal on all ranks once that collective is done, and also directly after the group has formed.
        """
        for change in reversed(self._site_changes):
            if change.seq <= self.seq:
                return tuple(change.sites)
        return ()

    # ------------------------------------------------------------------- posting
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
        reuse: bool = False,
        is_ready: bool = True,
    ) -> OpHandle | Series:
        """Start the group's next collective.

        The caller must not touch `sinks` until the operation is done, or modify `src` while the operation is
        queued. See `OpHandle` for the sizes of the buffers.

        Args:
            descriptor: The collective's kind, reduce op, dtype, shape and root.
            src: This rank's input as a contiguous `uint8` array, or None if it contributes nothing.
            sinks: The `uint8` arrays that receive the result, one after the other.
            timeout_s: The operation's timeout in seconds. Defaults to the group's timeout.
            finish: Called once when the output is complete, before the operation counts as done.
            fence: Whether to start only after all earlier operations of the group are done on this rank.
            waits: Whether the caller will wait for the result right away. If so, this call may run the
                operation on the intranode fast path and return after it is done.
            reuse: Whether a large broadcast skips what the receivers' output buffers already hold. All ranks
                should pass the same value, and each receiver one buffer.
            is_ready: False if the buffers are still being filled. The operation then waits for `mark_ready`.

        Returns:
            A handle to wait for. It is a `Series` if the collective is split into segments.

        Raises:
            WireError: The descriptor has too many splits.
            FrogError: The group has already failed or is closed, or the connection to the peer was lost.
        """
        self.client.check_usable()
        if descriptor.splits and len(descriptor.encoded) > limits.DESCRIPTOR_BYTES:
            raise WireError(
                f"The descriptor of {descriptor.kind.name.lower()} with {len(descriptor.splits)} splits "
                f"takes {len(descriptor.encoded)} bytes, but the limit is {limits.DESCRIPTOR_BYTES}. "
                "Use a smaller group or equal splits."
            )
        timeout_s = self.timeout_s if timeout_s is None else timeout_s
        handle: OpHandle | Series
        limit = self.segment_bytes or self._segments.max_bytes(descriptor)
        if needs_segments(descriptor, self.order, limit):
            handle = Series(self, list(split_descriptor(descriptor, limit)), src, sinks, timeout_s, finish)
            ops = handle.ops
        else:
            op = handle = OpHandle(self, descriptor, src, sinks, timeout_s)
            op.finish = finish
            op.fence = fence
            ops = [op]
        ops[0].is_ready = is_ready
        if reuse:
            self._allow_reuse(ops)
        is_held = self.intranode is not None and self._hold(self.intranode, ops, waits)
        self._enqueue(ops)
        if descriptor.root >= 0:
            self._segments.last_rooted_seq = ops[-1].seq
        if is_held and waits:
            started_at = time.monotonic()
            self._run_held_ops(ops[-1])
            progress.waited_s += time.monotonic() - started_at
            return handle
        if is_held:
            # This must come after the ops are queued, because `release_due` looks for them in the queue.
            self.client.connection.schedule_due(ops[0].held)
        if self._queue or self._has_demand:
            self.start_queued()
        return handle

    def mark_ready(self, handle: Handle | Series, error: FrogError | None) -> None:
        """Let an operation or a send start, because its buffers are filled. With ``error``, leave instead."""
        if error is not None:
            self.leave(False, str(error), error)
            return
        (handle.ops[0] if isinstance(handle, Series) else handle).is_ready = True
        self.resume()

    def compares_output(self, descriptor: Descriptor) -> bool:
        """Return whether a broadcast with `reuse` reads this rank's output buffer before it writes it.

        That is true of the first rank on each machine other than the root's.
        """
        if descriptor.nbytes <= SMALL_BROADCAST_BYTES or not 0 <= descriptor.root < self.size:
            return False
        machine = self.machines[self.rank]
        return machine != self.machines[descriptor.root] and self.machines.index(machine) == self.rank

    def _allow_reuse(self, ops: Sequence[OpHandle]) -> None:
        for op in ops:
            op.reuse = op.descriptor.kind == OpKind.BROADCAST and op.descriptor.nbytes > SMALL_BROADCAST_BYTES
            if op.reuse and len(op.sinks) == 1 and self.compares_output(op.descriptor):
                op.src = op.sinks[0]

    def _hold(self, intranode: IntranodeOps, ops: Sequence[OpHandle], waits: bool) -> bool:
        """Mark ``ops`` as held if they should try the fast path. Return whether they are held."""
        now = ops[0].deadline - ops[0].timeout_s  # the time of the call, without reading the clock again
        if waits and now >= self._polled_at + POLL_INTERVAL_S:
            self._polled_at = now
            self.client.connection.pump()  # otherwise a rank on the fast path would never read the socket
        if not intranode.should_hold(ops[0].descriptor, waits):
            return False
        for op in ops:
            op.held = now + FALLBACK_TIMEOUT_S
        return True

    def _enqueue(self, ops: Sequence[OpHandle]) -> None:
        """Assign sequence numbers to ``ops`` and queue them, or raise the group's error if it has failed."""
        with self._lock:
            if self._failure is not None and self.seq + 1 >= self._first_failed_seq:
                self._unconfirmed_seq = 0
                raise copy_error(self._failure)
            first = self.seq + 1
            for op in ops:
                self.seq = op.seq = self.seq + 1
                op.first = first
            self._queue.extend(ops)

    # ------------------------------------------------------- intranode fast path
    def _run_held_ops(self, op: OpHandle) -> None:
        """Run the held ops up to ``op`` on the fast path. Submit those that cannot use it to the peer."""
        # Another thread may be running this same op on the fast path. Completing it there would not wake this
        # thread from a read of the socket, so wait for the other thread's lock instead. If that takes too
        # long, release the ops, and the other thread submits them to the peer.
        if self._drainer.lock.acquire(timeout=FALLBACK_TIMEOUT_S if op.held else 0):
            try:
                while (
                    not op.done and (head := self._head(include_held=True)) is not None and head.seq <= op.seq
                ):
                    if not (head.held and self._try_intranode(head)) and not self._try_submit(head):
                        break
            finally:
                self._drainer.lock.release()
                self.release(op.seq)
        else:
            self.release(op.seq)

    def _try_intranode(self, op: OpHandle) -> bool:
        """Run ``op``, the head of the queue, on the fast path. Return False if it must go to the peer."""
        intranode = self.intranode
        if intranode is None:
            return False
        try:
            if not intranode.try_run(op):
                return False
            with self._lock:
                if self._queue and self._queue[0] is op:  # an op that has just failed is no longer queued
                    self._queue.popleft()
            self.complete(op, None)
        except BaseException as error:
            if op.committed:  # the other ranks depend on this one, and its tensor is partly overwritten
                self.leave(False, summarize_error(error))
            raise
        return True

    def release(self, seq: int) -> None:
        """Stop holding the operations up to number `seq`, so that they are submitted to the peer."""
        if self._queue:
            with self._lock:
                for op in self._queue:
                    if op.seq <= seq:
                        op.held = 0.0
        if self._queue or self._has_demand:
            self.start_queued()

    def release_due(self, now: float) -> None:
        """Release the held operations that no thread has waited for in time."""
        intranode = self.intranode
        with self._lock:
            held = [(op.held, op) for op in self._queue if op.held]
        due = [op for held_until, op in held if held_until <= now]
        if len(due) < len(held):  # use the times copied above, because another thread may release the ops
            self.client.connection.schedule_due(min(held_until for held_until, _ in held if held_until > now))
        if due and intranode is not None:
            for op in due:
                intranode.back_off(op.descriptor)
            self.release(due[-1].seq)

    # ------------------------------------------------------------------- waiting
    def wait(self, op: Handle, timeout_s: float | None) -> None:
        """Block until `op` is done, and record the waiting time. Called by the handle's `wait()`."""
        started_at = time.monotonic()
        self.wait_in_background(op, timeout_s)
        if self.blocks_training:
            progress.waited_s += time.monotonic() - started_at

    def wait_in_background(self, op: Handle, timeout_s: float | None = None) -> None:
        """Like `wait`, but the time does not count as training's."""
        client = self.client
        client.check_usable()
        if timeout_s is None:
            # Do this even if the op itself is not held, because held ops may be ahead of it in the queue.
            if self.intranode is not None and isinstance(op, OpHandle) and op.seq not in self._submitted:
                self._run_held_ops(op)
            op.deadline = min(op.deadline, time.monotonic() + op.timeout_s)
            # The thread that reads the socket detects a timeout in `tick`, and asks the peer which ranks are
            # missing.
            while not op.done:
                client.connection.wait_for(op, max(op.deadline, time.monotonic()) + _GRACE_S)
                lost = client.connection.lost
                if lost is not None and not op.done:
                    raise copy_error(lost)
            return
        if isinstance(op, OpHandle):
            self.release(op.seq)
        if client.connection.wait_for(op, time.monotonic() + timeout_s):
            return
        explanation = client.explain(self.handle, op.seq).text if self._is_known_to_peer(op) else ""
        if not op.done:
            raise op.late(timeout_s, explanation)

    def _is_known_to_peer(self, op: Handle) -> bool:
        """Return whether the peer can explain what ``op`` waits for. Queued ops and sends are excluded."""
        return op.seq in self._submitted or op.seq >= MESSAGE_SEQ

    def watch(self, op: Handle, watcher: Callable[[Any], None], waited: bool) -> bool:
        """Have `watcher(op)` called when `op` is done.

        Return True if `watcher` was registered. Return False, without calling it, if `op` is already done.

        `waited` means that a thread will also wait for `op`, at the end of the backward pass.
        """
        self.client.check_usable()
        if isinstance(op, OpHandle) and not waited:
            self.release(op.seq)
        with self._lock:
            if op.done:
                return False
            if op.held:  # hold it longer, but not so long that it times out
                op.held += min(self._ddp_hold_s, op.timeout_s / 4)
            if op.watchers is None:
                op.watchers = []
            op.watchers.append(watcher)
            op.deadline = min(op.deadline, time.monotonic() + op.timeout_s)
        interrupts.install()
        self.client.connection.add_demand()
        return True

    def interrupt(self) -> None:
        """Handle a Ctrl-C that the main thread missed: leave the group if one of its futures is pending."""
        with self._lock:
            awaited = any(op.watchers for op in self._pending_handles())
        if awaited:
            text = f"Interrupted by Ctrl-C while an operation of group {self.name!r} waited for other ranks."
            self.leave(False, "interrupted", GroupBroken(text))

    def _pending_handles(self) -> list[Handle]:
        return [*self._submitted.values(), *self._queue, *self.messages.pending_handles()]

    def pump(self) -> None:
        """Process the replies from the peer that have already arrived, without blocking."""
        self.client.check_usable()
        self.client.connection.pump()

    @property
    def done(self) -> bool:
        """Whether all operations and messages have been submitted to the peer. `close()` waits for this."""
        return not self._queue and self.messages.all_submitted

    @property
    def in_flight(self) -> int:
        """The number of collectives that have been submitted to the peer and are not done yet."""
        return len(self._submitted)

    def rank_text(self, rank: int) -> str:
        """Describe a rank for use in messages, for example `rank 1 (process 4321 on vm)`."""
        member = self._members.get(rank)
        return f"rank {rank}" + (f" (process {member.pid} on {member.who.name})" if member else "")

    # ------------------------------------------------------------------ submitting
    def start_queued(self) -> None:
        """Submit the queued operations that can start, or leave that to a thread that is submitting."""
        self._drainer.run(self._head, self._try_submit)
        if bool(self._queue or self.messages.has_queued) != self._has_demand:
            self.settle_demand()

    def resume(self) -> None:
        """Retry the queued operations and messages after an arena block has become available."""
        if not self.done:
            self.start_queued()
            self.messages.on_block_available()

    def _head(self, include_held: bool = False) -> OpHandle | None:
        """Return the head of the queue if it can start. With ``include_held``, it may also be a held op."""
        try:
            op = self._queue[0] if self._queue else None
        except IndexError:  # another thread has just failed the op and emptied the queue
            return None
        if op is None or not op.is_ready or (not include_held and (op.held or self._at_segment_limit(op))):
            return None
        return None if self._submitted and (op.fence or self._exceeds_window(op)) else op

    def _exceeds_window(self, op: OpHandle) -> bool:
        oldest = min(self._submitted, default=op.seq)
        return len(self._submitted) >= limits.OPS_IN_FLIGHT or op.seq - oldest >= MAX_OPS_AHEAD

    def _at_segment_limit(self, op: OpHandle) -> bool:
        return bool(self._segments.in_flight) and self._segments.must_wait(op, self.max_segments_in_flight)

    def settle_demand(self) -> None:
        """Keep the background thread receiving for as long as operations or messages are queued."""
        with self._lock:
            has_demand = bool(self._queue) or self.messages.has_queued
            changed = has_demand != self._has_demand
            self._has_demand = has_demand
        if changed and has_demand:
            self.client.connection.add_demand()
        elif changed:
            self.client.connection.drop_demand()

    def _try_submit(self, op: OpHandle) -> bool:
        """Submit ``op``, the head of the queue.

        Return False if it must keep waiting, because no arena block is free or too many segments are in
        flight.
        """
        block: Extent | None = None
        if self._at_segment_limit(op):
            return False
        try:
            if op.src is not None and not limits.fits_inline(len(op.src), len(op.descriptor.encoded)):
                block = self.client.leases.take(len(op.src))
                if block is None:
                    return False
            with self._lock:
                # The op may have failed and been removed from the queue in the meantime.
                still_queued = bool(self._queue) and self._queue[0] is op
                if still_queued:
                    self._queue.popleft()
                    self._submitted[op.seq] = op
                    if op.descriptor.segment and (op.sinks or block is not None):
                        self._segments.in_flight[op.seq] = self._segments.uses_network_segments(op.descriptor)
            if still_queued:
                self._send_post(op, block)
            elif block is not None:
                self.client.leases.release(block)
        except FrogError as error:
            # Leave, so that the other ranks do not wait for an input that this rank cannot provide.
            self.leave(False, f"{type(error).__name__}: {error}", error)
        return True

    def _send_post(self, op: OpHandle, block: Extent | None) -> None:
        """Send the op's ``Post`` to the peer, with its input inline or copied into ``block``."""
        send = self.client.connection.send
        src = op.src
        encoded = op.descriptor.encoded
        # A receipt covers a rank's whole input. Without receipts, the peer does not need the block that the
        # rank sends to itself.
        own_range = op.keep_own() if block is not None and not self.keeps_receipts else (0, 0)
        op.src = None
        intranode = self.intranode  # another thread may leave the group
        if intranode is not None:
            intranode.mark_posted(op.seq)
        # The arguments after the flags are the arena segment, the offset, the size and the bytes that are
        # ready.
        if src is None:
            flags = NODATA | REUSE if op.reuse else NODATA
            send(local.encode(Post(self.handle, op.seq, flags, 0, 0, 0, 0, encoded)))
        elif block is None:
            size = len(src)
            send(local.encode(Post(self.handle, op.seq, INLINE, 0, 0, size, size, encoded, src.tobytes())))
        else:
            self._copy_to_arena(op, src, block, own_range)

    def _copy_to_arena(self, op: OpHandle, src: Bytes, block: Extent, own_range: tuple[int, int]) -> None:
        """Copy the input into the arena in steps, so that the peer can reduce while the rest is copied.

        The bytes in ``own_range`` are skipped. See ``OpHandle.keep_own``.
        """
        client = self.client
        size = len(src)
        send = client.connection.send
        view = client.arena.view(block.seg, block.off, size)
        client.posted.hold(self.handle, op.seq, block)
        flags = REUSE if op.reuse else 0
        # An old output is copied at once, because the peer writes the result into the same block.
        step_bytes = size if op.reuse and op.descriptor.root != self.rank else COPY_STEP_BYTES
        try:
            for start in range(0, size, step_bytes):
                stop = min(start + step_bytes, size)
                for copy_start, copy_stop in (
                    (start, min(stop, own_range[0])),
                    (max(start, own_range[1]), stop),
                ):
                    if copy_start < copy_stop:
                        np.copyto(view[copy_start:copy_stop], src[copy_start:copy_stop])
                if start == 0:
                    encoded = op.descriptor.encoded
                    post = Post(self.handle, op.seq, flags, block.seg, block.off, size, stop, encoded)
                    send(local.encode(post))
                elif op.done:
                    return
                else:
                    send(local.encode(Ready(self.handle, op.seq, stop)))
        finally:
            client.posted.mark_written(self.handle, op.seq)

    # -------------------------------------- completion (runs in the thread that is reading the socket)
    def heard(self, message: local.Datagram) -> None:
        """Handle a message from the peer about this group."""
        match message:
            case Result():
                self.on_result(message)
            case Freed():  # this ends a segment for which the rank has an input but no output
                self._segments.in_flight.pop(message.seq, None)
            case LocalVerified():  # the receipts of all machines and ranks agree
                if op := self._submitted.get(message.seq):
                    self.complete(op, None)
            case LocalJoined():
                self.formed.resolve()
            case LocalSites():
                self._site_changes.append(message)
            case ExplainReply():
                self.on_explained(message)
            case Failed():
                self.fail(message.seq, from_code(message.code, message.text))
            case point_to_point.MessageArrived():
                self.messages.on_arrived(message)
            case point_to_point.MessageDone():
                self.messages.on_done(message)
            case point_to_point.MessageBytesRequest():
                self.messages.on_requested(message)
            case point_to_point.MessageFailed():
                self.messages.on_failed(message)

    def on_result(self, message: Result) -> None:
        """Copy the newly available bytes of a result, and complete the operation after the last ones."""
        op = self._submitted.get(message.seq)
        if op is None:  # the op has already failed here, together with a later segment of its collective
            if message.flags & FINAL and not message.flags & (INLINE | NODATA) and not self.keeps_receipts:
                self.client.connection.send(local.encode(Consumed(self.handle, message.seq)))
            return
        flags = message.flags
        start_offset = op.taken
        if not flags & NODATA:
            output_bytes = sum(map(len, op.sinks))
            if output_bytes != message.total:
                text = f"The result of {op.describe()} has {message.total} bytes instead of {output_bytes}."
                self.complete(op, WireError(text))
                return
            if flags & INLINE:
                op.put(np.frombuffer(message.payload, BYTE))
            else:
                runs = message.extents or [(message.seg, message.off, message.total)]
                op.put_runs(self.client.arena, runs, message.ready)
        if self.keeps_receipts:
            self._hash_for_receipt(op, flags, start_offset)
        elif flags & FINAL:
            if not flags & (INLINE | NODATA):
                self.client.connection.send(local.encode(Consumed(self.handle, op.seq)))
            self.complete(op, None)

    def _hash_for_receipt(self, op: OpHandle, flags: int, start_offset: int) -> None:
        """Hash the output from byte ``start_offset`` on. Once it is complete, send the digest to the peer.

        The op then completes, unless it has to wait for verification.
        """
        if not flags & NODATA:
            tally = op.hash_since(start_offset)
            if flags & FINAL:
                self.client.connection.send(
                    local.encode(ConsumedWithDigest(self.handle, op.seq, tally.root()))
                )
        if flags & FINAL and (not self.verify or op.descriptor.kind == OpKind.BARRIER):
            self.complete(op, None)

    def complete(self, op: Handle, error: FrogError | None) -> None:
        """Mark `op` as done, or as failed with `error`, release its buffers and run its callbacks."""
        finish = op.finish
        if error is None and finish is not None:
            try:
                finish()
            except Exception as finish_error:
                logger.exception("Failed to copy the result of %s to the output.", op.describe())
                error = FrogError(
                    f"Failed to copy the result of {op.describe()} to the output: {finish_error}"
                )
        with self._lock:
            self._submitted.pop(op.seq, None)
            if op.done:
                return
            if isinstance(op, OpHandle):
                if op.sinks or error is not None:
                    self._segments.in_flight.pop(op.seq, None)
                if op.seq > self._unconfirmed_seq or error is not None:
                    # Only an op with a root rank can complete before all other ranks have called it.
                    is_confirmed = op.descriptor.root < 0 or op.committed or error is not None
                    self._unconfirmed_seq = 0 if is_confirmed else op.seq
            op.error = error
            op.done = True
            watchers, op.watchers = op.watchers, None
        op.release()
        for watcher in watchers or ():
            watcher(op)
            self.client.connection.drop_demand()
        if self._queue:
            self.start_queued()

    # -------------------------------------------------------------------- failures and timeouts
    def fail(self, seq: int, error: FrogError) -> None:
        """Fail all messages, and all collectives from number `seq` on, with `error`. Earlier ones continue.

        A segmented collective fails as a whole, so that a waiting thread gets the error immediately instead
        of after the earlier segments have arrived.
        """
        with self._lock:
            seq = min([seq, *(op.first for op in (*self._submitted.values(), *self._queue) if op.seq >= seq)])
            if self._failure is None or seq < self._first_failed_seq:
                self._failure = error
                self._first_failed_seq = seq
            queued = [op for op in self._queue if op.seq >= seq]
            for op in queued:
                self._queue.remove(op)
            failed = [op for number, op in self._submitted.items() if number >= seq] + queued
        self.formed.resolve(error=error)
        for op in failed:
            self.complete(op, copy_error(error))
        self.messages.fail(error)
        if self._has_demand:
            self.settle_demand()

    def tick(self, now: float) -> None:
        """Break the group if an op has timed out, after asking the peer for an explanation."""
        with self._lock:
            timed_out = [op for op in self._pending_handles() if now >= op.deadline]
        if not timed_out:
            return
        # Report the oldest op. Later ones are blocked by it and reveal less about which ranks are missing.
        op = min(timed_out, key=attrgetter("seq"))
        request = self._explain_requests.get(op.seq)
        if request is None and self._is_known_to_peer(op):
            self._explain_requests[op.seq] = op, now
            self.client.connection.send(local.encode(Explain(self.handle, op.seq)))
        elif request is None or now - request[1] >= EXPLAIN_TIMEOUT_S:
            self._expire(op, "")

    def on_explained(self, message: ExplainReply) -> None:
        """Fail a timed-out operation with the explanation that the peer has sent."""
        request = self._explain_requests.get(message.seq)
        if request is not None and not request[0].done:
            self._expire(request[0], message.text)

    def _expire(self, op: Handle, explanation: str) -> None:
        """Leave the group with a timeout error for ``op``."""
        self._explain_requests.clear()
        intranode = self.intranode
        # If the op was submitted to the peer, the peer's explanation is more accurate.
        awaited_rank = -1 if intranode is None or op.seq in self._submitted else intranode.awaited_rank
        if awaited_rank >= 0 and isinstance(op, OpHandle):
            explanation = f"waiting for {self.rank_text(awaited_rank)}"
        elif not op.is_ready:
            explanation = "the device has not finished computing this rank's input"
        elif not explanation and isinstance(op, OpHandle) and op.seq not in self._submitted:
            explanation = f"{len(self._submitted)} earlier operations of the group have not completed"
        error = op.late(op.timeout_s, explanation)
        self.leave(False, f"{type(error).__name__}: {error}", error)

    def error(self) -> FrogError | None:
        """Return the error that broke or closed the group, or None if the group is usable."""
        return self._failure

    # -------------------------------------------------------------------- leaving
    def leave(self, clean: bool, reason: str, error: FrogError | None = None) -> None:
        """Leave the group immediately and fail its pending operations. Calling it again has no effect.

        Args:
            clean: Whether the rank is leaving on purpose rather than because of an error.
            reason: The explanation that the other ranks see.
            error: The error that pending and later operations raise on this rank. Defaults to `GroupBroken`.
        """
        with self._lock:
            if self.left:
                return
            self.left = True
        failure = error or GroupBroken(f"Group {self.name!r} is closed on rank {self.rank}: {reason}")
        self.client.leave(self.handle, clean, reason)
        self.fail(0, failure)
        self.intranode = None

    def close(self, reason: str = "destroyed") -> None:
        """Leave the group cleanly, after waiting up to 60 s for queued operations to be submitted.

        Args:
            reason: The explanation that the other ranks see.

        Raises:
            Mismatch: An operation had already completed on this rank, another rank called a different
                collective in its place, and no earlier call has reported that. This rank still leaves the
                group.
        """
        self.client.check_usable()
        try:
            self.release(self.seq)
            if not self.left and not self.done and not self.client.departed:
                deadline = time.monotonic() + min(DRAIN_TIMEOUT_S, self.timeout_s)
                self.client.connection.wait_for(self, deadline)
            self._wait_for_confirmation()
        except BaseException as error:  # on Ctrl-C, do not keep the other ranks waiting for this one
            self.leave(False, summarize_error(error))
            raise
        group_error = self._failure
        is_unreported = self._unconfirmed_seq and self._first_failed_seq <= self._unconfirmed_seq
        self.leave(True, reason)
        if is_unreported and isinstance(group_error, Mismatch):
            raise copy_error(group_error)

    def _wait_for_confirmation(self) -> None:
        """Wait briefly until all ranks have called op ``_unconfirmed_seq``, or a mismatch is reported."""
        client = self.client
        interval_s = CONFIRM_BACKOFF_S[0]
        if not self._unconfirmed_seq or self.left or client.departed or sys.exc_info()[0] is not None:
            return
        now = time.monotonic()
        # Start a new deadline, unless this group can share the deadline of a group that has just closed.
        if now > client.patient_until + CONFIRM_TIMEOUT_S:
            client.patient_until = now + CONFIRM_TIMEOUT_S
        while self._failure is None and client.connection.lost is None:
            seq = self._unconfirmed_seq  # becomes 0 once a later op has confirmed it
            if not seq or client.explain(self.handle, seq).past or time.monotonic() >= client.patient_until:
                return
            time.sleep(interval_s)
            interval_s = min(2 * interval_s, CONFIRM_BACKOFF_S[1])
