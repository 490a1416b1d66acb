"""One process group on one machine: runs its operations and handles failures."""

from __future__ import annotations

import math
from collections import deque

from frogzmq.base.types import Descriptor, PeerId, Role
from frogzmq.errors import Mismatch
from frogzmq.fabric.core import events
from frogzmq.fabric.core.collectives.bandwidth import BandwidthMessage, GroupPlans
from frogzmq.fabric.core.collectives.call_log import Call, CallLog
from frogzmq.fabric.core.collectives.forming import GroupFormation
from frogzmq.fabric.core.collectives.op import Op
from frogzmq.fabric.core.collectives.receipts import ReceiptLog
from frogzmq.fabric.core.collectives.repair import POINT_TO_POINT_SEQ, RepairMessage, Repairs
from frogzmq.fabric.core.collectives.stragglers import StragglerTracker
from frogzmq.fabric.core.connections.flow_control import FlowControl
from frogzmq.fabric.core.connections.sites import SiteFinder
from frogzmq.fabric.core.effects import CloseGroup, CloseOp, Effect, Fail, Send
from frogzmq.fabric.core.group_state import FINAL_WATERMARK, Failure, GroupState, machine_text
from frogzmq.fabric.core.messages.messages import GroupMessages, PointToPointControl
from frogzmq.fabric.core.settings import CoreSettings, Counters
from frogzmq.fabric.wire.descriptors import decode_descriptor
from frogzmq.fabric.wire.frames import ChunkHeader
from frogzmq.fabric.wire.limits import clip
from frogzmq.fabric.wire.messages.collectives import (
    ContributionHash,
    OpDescriptor,
    OpDone,
    Want,
)
from frogzmq.fabric.wire.messages.groups import GroupFailed, JoinGroup, Loss, RankGone
from frogzmq.fabric.wire.messages.point_to_point import MessageWant

MAX_WINDOWS_AHEAD = 4
"""Chunks that are this many windows or more ahead of this machine's watermark violate the protocol.

A window is `CoreSettings.window` operations. The watermark is defined in `Group`.
"""
MAX_OPEN_WINDOWS = 2
"""If more windows of operations than this are open, ranks that only contribute are held back."""
EAGER_DONE_BYTES = 8 << 20
"""Completion is reported immediately for results of at least this size, so that memory is freed early."""
DONE_DELAY_S = 0.02
"""Completion of smaller operations is piggybacked on the next chunk, or sent separately after this delay."""
MAX_DEFERRED_CLOSES = 8
"""Small operations are closed in batches, which is much cheaper than closing them one by one.

A batch is closed when more than this many operations are open, or during the next repair pass.
"""
MAX_RECENT_OPS = 8
"""The number of closed operations for which `peek` shows the arrival order of the contributions."""
MAX_COMPARED_CALLS = 8
"""If two machines' tags differ, they compare this many earlier calls to name the one that differed."""
MIN_LINGER_S = 30.0
"""An unfinished group stays open at least this long after its last local rank has left."""


class Group(GroupState):
    """An active process group on this machine.

    All ranks number their operations in the same order. `watermark` is the lowest sequence number that is not
    complete on this machine. It is piggybacked on every chunk, and sent in `OpDone` if there is no chunk to
    carry it. An operation is closed, which frees its buffers, once all machines' watermarks have passed it.

    Chunks are pushed according to the plan, and `Repairs` requests those that do not arrive.

    A group fails from the first operation that cannot complete, with the same error on every machine. Earlier
    operations still complete. A rank that only contributes, such as the source of a broadcast, may already
    have returned from the failed operation. It gets the error on its next call, and the error names the
    operation that failed.

    `last_chunk_at` is shared by all groups and holds the arrival time of the latest chunk from each peer.
    """

    def __init__(
        self,
        join: JoinGroup,
        me: PeerId,
        settings: CoreSettings,
        flow_control: FlowControl,
        stats: Counters,
        last_chunk_at: dict[PeerId, float],
        site_finder: SiteFinder,
    ) -> None:
        super().__init__(join, me, settings)
        self.formation: GroupFormation | None = None
        """The formation handshake, or None once it has finished."""
        self.messages = GroupMessages(self, flow_control)
        self.receipts = ReceiptLog(self) if join.options.keeps_receipts else None
        self.repairs = Repairs(self, self.receipts, flow_control, stats, last_chunk_at)
        self.plans = GroupPlans(self, site_finder)
        self.call_log = CallLog()
        self.stragglers = StragglerTracker()
        self.left_at = math.inf
        """The time at which the last local rank left, or infinity until then."""
        self.ops_done = 0
        self.recent: deque[tuple[int, Op]] = deque(maxlen=MAX_RECENT_OPS)
        self.completed_out_of_order: set[int] = set()
        """Operations above `watermark` that are already complete."""
        self.sent_watermarks = [
            FINAL_WATERMARK if host == self.my_host else 1 for host in range(len(self.hosts))
        ]
        """The latest watermark that was sent to each other machine."""
        self.defer_close = False
        """Whether operations are closed in batches.

        This requires a healthy group in which all open operations have `LocalPlan.can_defer_close`.
        """
        self.send_watermark_at = math.inf
        self.deferred_events: list[events.RankPosted | events.RankLeft] = []
        """Calls that wait for the machines to agree on new bandwidths, and the callers' later departures."""
        self.throttled: deque[tuple[Op, int]] = deque()
        """(operation, rank) for each of `LocalPlan.independent_ranks` that is held back for being ahead."""
        self.mismatched_seq = 1 << 62
        """The first operation for which another machine has a different descriptor, or a huge number if none.

        That operation is about to fail.
        """
        self.departed_ranks: dict[int, int] = {}
        """Maps each rank that left or failed to the last operation that has its contribution."""

    # ------------------------------------------------------- events from local ranks
    def on_rank_posted(self, event: events.RankPosted, now: float, out: list[Effect]) -> None:
        """Handle a local rank's call of a collective operation."""
        rank = event.rank
        seq = event.seq
        descriptor = event.descriptor
        if self.first_failure is not None and seq >= self.first_failure.seq:
            self._reject_post(event, out)
            return
        if descriptor.root >= 0:
            self.call_log.record(seq, rank, descriptor)
        if seq >= self.plans.hold_from and self.plans.must_hold(seq, descriptor):
            self.deferred_events.append(event)
            return
        self.record_call(rank, seq)
        op = self._get_or_create_op(seq, now)
        if op.descriptor is None:
            if seq > self.mismatched_seq:
                op.early_chunks.clear()
            try:
                local_plan = self.plans.local_plan(seq, descriptor, out)
            except Mismatch as error:
                text = (
                    f"Operation {seq} of group {self.name!r}, called by {self.rank_text(rank)}, is invalid: "
                    f"{error}"
                )
                self.fail(seq, "Mismatch", text, now, out)
                return
            op.open(descriptor, local_plan, self.call_log.tag(seq, descriptor), out)
            self.defer_close = self.defer_close and local_plan.can_defer_close and self.receipts is None
        elif op.descriptor is not descriptor and op.descriptor != descriptor:
            self._fail_mismatch(seq, next(iter(op.posted)), op.descriptor, rank, descriptor, now, out)
            return
        op.throttle = len(self.ops) > MAX_OPEN_WINDOWS * self.settings.window
        op.post(rank, event.ready_bytes, now, out, event.digest)
        while op.early_tags:
            host, tag = op.early_tags.popitem()
            if tag != op.tag:
                self._check_tag(seq, tag, host, out)
        self.update_op(op, now, out)

    def _reject_post(self, event: events.RankPosted, out: list[Effect]) -> None:
        """Reject an operation that was posted at or after the group's first failing operation."""
        assert self.first_failure is not None
        self.record_call(event.rank, event.seq)
        self.first_reported = self.first_reported or self.first_failure
        out.append(Fail(self.gid, event.rank, *self.first_failure[:3]))
        op = self.ops.get(event.seq)
        if op is None or op.plan is None:
            self.ops.pop(event.seq, None)
            out.append(CloseOp(self.gid, event.seq))

    def _get_or_create_op(self, seq: int, now: float) -> Op:
        """Return operation `seq`, creating it if it is not known yet."""
        op = self.ops.get(seq)
        if op is None:
            op = self.ops[seq] = Op(self.gid, seq, self.my_host, now, self.settings.repair_after_s)
            op.keeps_receipt = self.receipts is not None
            if len(self.hosts) > 1 and op.repair_at < self.repairs.deadline:
                self.repairs.deadline = op.repair_at
        return op

    def record_call(self, rank: int, seq: int) -> None:
        """Record that a local rank has called every operation up to `seq`.

        In a single-machine group, ranks can run operations without the peer, so `seq` may skip numbers.
        """
        if seq >= self.next_seq_by_rank.get(rank, 1):
            self.next_seq_by_rank[rank] = seq + 1

    def on_rank_ready(self, event: events.RankReady, now: float, out: list[Effect]) -> None:
        """Handle more of a local rank's contribution becoming readable."""
        for held in self.deferred_events:
            if isinstance(held, events.RankPosted) and (held.rank, held.seq) == (event.rank, event.seq):
                held.ready_bytes = max(held.ready_bytes, event.ready_bytes)
                return
        op = self.ops.get(event.seq)
        if op is not None and event.rank in op.posted:
            op.on_input_ready(event.rank, event.ready_bytes, now, out)
            self.update_op(op, now, out)

    def on_part_reduced(self, event: events.PartReduced, now: float, out: list[Effect]) -> None:
        """Handle a chunk of a local part that the driver has prepared for sending."""
        op = self.ops.get(event.seq)
        if op is not None:
            op.on_part_reduced(event.part, event.span, event.digest, now, out)
            self.update_op(op, now, out)

    def on_piece_reduced(self, event: events.PieceReduced, now: float, out: list[Effect]) -> None:
        """Handle a piece of the result that the driver has reduced."""
        op = self.ops.get(event.seq)
        if op is not None:
            op.on_piece_reduced(event.piece, event.digest, out)
            self.update_op(op, now, out)

    def on_rank_consumed(self, event: events.RankConsumed, now: float, out: list[Effect]) -> None:
        """Handle a local rank having copied out its result."""
        if event.root is not None and self.receipts is not None:
            self.receipts.on_rank_digest(event.rank, event.seq, event.root, now, out)
        op = self.ops.get(event.seq)
        if op is not None:
            op.unconsumed.discard(event.rank)
            self.update_op(op, now, out)

    def on_result_hashed(self, event: events.ResultHashed, now: float, out: list[Effect]) -> None:
        """Handle the result digests that the driver computed for an operation's receipt."""
        if self.receipts is not None:
            self.receipts.on_result_hashed(event.seq, event.roots, now, out)

    def on_message_event(self, event: events.MessageEvent, now: float, out: list[Effect]) -> None:
        self.messages.handle(event, now, out)

    def on_message(self, host: int, message: PointToPointControl, now: float, out: list[Effect]) -> None:
        """Handle another machine's control message about a point-to-point message."""
        if isinstance(message, MessageWant) and message.chunks and not message.arrived:
            self.repairs.record_request(host, POINT_TO_POINT_SEQ, now)
        self.messages.on_control(self.hosts[host].peer, message, now, out)

    def on_bandwidth(self, host: int, message: BandwidthMessage, now: float, out: list[Effect]) -> None:
        """Handle another machine's bandwidth message, and resume the deferred calls if they can now run."""
        if self.plans.handle(host, message, now, out):
            self._resume(now, out)

    def _resume(self, now: float, out: list[Effect]) -> None:
        """Replay the deferred events. An event that still has to wait is deferred again."""
        waiting = self.deferred_events
        self.deferred_events = []
        for event in waiting:
            if isinstance(event, events.RankPosted):
                self.on_rank_posted(event, now, out)
            else:
                self._remove_local_rank(event, now, out)

    # ------------------------------------------------------------------------- chunks
    def accepts(self, peer: PeerId, header: ChunkHeader) -> bool:
        """Return whether a chunk's payload should be stored. False for duplicates and unexpected chunks."""
        host = self.host_of.get(peer)
        seq = header.seq
        if host is None or host == self.my_host or seq < 1:
            return False
        if header.role == Role.MESSAGE:
            return not self.messages.closed and self.messages.receiver.accepts(peer, header)
        if not self._expects(seq):
            return False
        op = self.ops.get(seq)
        if op is None:
            return True
        if op.plan is not None and header.descriptor != op.tag:
            return True  # The payload is not used, but `on_chunk` must see the header to report the mismatch.
        return op.needs_chunk(header)

    def _expects(self, seq: int) -> bool:
        """Return whether an operation is open, or can still be called on this machine."""
        if seq >= self.watermark + MAX_WINDOWS_AHEAD * self.settings.window:
            return False
        if seq > self.mismatched_seq or (self.first_failure is not None and seq >= self.first_failure.seq):
            return False
        # Without local ranks, a new operation would never be called here and so would never be closed.
        return seq in self.ops or (
            seq >= self.watermark
            and seq not in self.completed_out_of_order
            and any(self.local_ranks.values())
        )

    def on_chunk(
        self, event: events.ChunkReceived | events.ReferencesReceived, now: float, out: list[Effect]
    ) -> None:
        """Handle a verified chunk, or the header of a sparse chunk or of one that `accepts` declined."""
        peer = event.peer
        header = event.header
        host = self.host_of.get(peer)
        if host is None:
            return
        is_accepted = isinstance(event, events.ChunkReceived) and event.accepted
        if not is_accepted and not self.accepts(peer, header):
            self._check_tag(header.seq, header.descriptor, host, out)
            self.update_host_watermark(host, header.done, out)
            return
        if header.role == Role.MESSAGE:
            message = self.messages.receiver.on_chunk(header, now, out)
            if message is not None:
                self.messages.on_progress(message, now, out)
            self.update_host_watermark(host, header.done, out)
            return
        op = self.ops.get(header.seq)
        if op is not None and op.plan is not None and header.descriptor != op.tag:
            self._check_tag(op.seq, header.descriptor, host, out)
            return
        # When closing is deferred, only record the sender's watermark (`done`) and close nothing yet.
        if self.defer_close and len(self.ops) <= MAX_DEFERRED_CLOSES and header.done < FINAL_WATERMARK:
            self.host_watermarks[host] = max(self.host_watermarks[host], header.done)
        else:
            self.update_host_watermark(host, header.done, out)
        if op is None:
            op = self._get_or_create_op(header.seq, now)
        elif op.seq not in self.ops:
            return  # The piggybacked watermark has just closed the operation.
        if op.plan is None:
            op.early_tags[host] = header.descriptor
        if isinstance(event, events.ReferencesReceived):
            op.sparse_chunks.add(header[2:5])
            return
        op.on_chunk(header, now, out)
        self.update_op(op, now, out)

    def on_chunk_rejected(self, peer: PeerId, header: ChunkHeader, now: float, out: list[Effect]) -> None:
        """Handle a chunk that does not match its digest."""
        if header.role != Role.MESSAGE:
            self.repairs.on_corrupt_chunk(peer, header, now, out)
        elif not self.messages.closed:
            self.messages.receiver.on_chunk_rejected(peer, header, now, out)

    def on_repair(self, host: int, message: RepairMessage, now: float, out: list[Effect]) -> None:
        """Handle another machine's message about missing chunks."""
        if isinstance(message, Want):
            # If both machines only wait, as in a gather with different roots, no chunk reveals a mismatch.
            self._check_tag(message.seq, bytes.fromhex(message.tag), host, out)
        self.repairs.handle(host, message, now, out)

    def on_hash(self, host: int, message: ContributionHash, now: float, out: list[Effect]) -> None:
        """Handle a contribution hash, from the machine that produced it or from another that holds it."""
        if message.part < self.size and self._expects(message.seq):
            op = self._get_or_create_op(message.seq, now)
            op.on_hash(message, out)
            self.update_op(op, now, out)

    # ------------------------------------------------------------ completion and closing
    def update_op(self, op: Op, now: float, out: list[Effect]) -> None:
        """Handle a change to an operation: record its completion, and close it if it is no longer needed."""
        if op.throttled_ranks:
            self.throttled.extend((op, rank) for rank in op.throttled_ranks)
            op.throttled_ranks.clear()
        if op.complete:
            if op.seq >= self.watermark and op.seq not in self.completed_out_of_order:
                self._on_op_completed(op, now, out)
            if not self.defer_close or len(self.ops) > MAX_DEFERRED_CLOSES:
                self._try_close(op, out)
        elif op.plan is not None and op.hashes.mismatched_part is not None:
            part = op.plan.parts[op.hashes.mismatched_part]
            source = machine_text(self.identities[part.host].name, part.ranks)
            text = (
                f"Operation {op.seq} {op.plan.descriptor.describe()} failed: the contribution of {source} "
                "does not match its hash. Check that machine's memory."
            )
            self.fail(op.seq, "IntegrityError", text, now, out)

    def _on_op_completed(self, op: Op, now: float, out: list[Effect]) -> None:
        """Advance the watermark for a newly complete operation, and schedule the report to other machines."""
        self.ops_done += 1
        op.done_at = now
        self.stragglers.on_op_completed(op, now)
        if op.seq == self.watermark:
            self.watermark += 1
        else:
            self.completed_out_of_order.add(op.seq)
        if len(self.hosts) == 1:
            self._skip_intranode_ops(op.seq)
        while self.watermark in self.completed_out_of_order:
            self.completed_out_of_order.discard(self.watermark)
            self.watermark += 1
        if len(self.hosts) > 1:
            self.repairs.deadline = min(self.repairs.deadline, now + self.settings.repair_after_s)
            report_at = now + DONE_DELAY_S
            if op.local_plan.plan.result_nbytes(self.my_host) >= EAGER_DONE_BYTES:
                report_at = now
            self.send_watermark_at = min(self.send_watermark_at, report_at)
        if self.receipts is not None:
            self.receipts.on_op_completed(op, now, out)

    def _skip_intranode_ops(self, seq: int) -> None:
        """Advance the watermark past operations that local ranks ran without the peer.

        In a single-machine group, every operation up to `seq` that is not pending here has completed.
        """
        pending = [other for other, op in self.ops.items() if other <= seq and not op.complete]
        self.ops_done = max(self.ops_done, seq - len(pending))
        watermark = min(pending, default=seq + 1)
        if watermark > self.watermark:
            self.watermark = watermark
            self.completed_out_of_order = {
                other for other in self.completed_out_of_order if other >= watermark
            }

    def _try_close(self, op: Op, out: list[Effect]) -> None:
        """Close an operation unless a rank, a receipt or another machine still needs its buffers."""
        if op.unconsumed:
            return
        has_failed = self.broken and self.first_failure is not None and op.seq >= self.first_failure.seq
        if not has_failed and (op.receipt_pending or self.is_needed(op)):
            return
        if self.ops.pop(op.seq, None) is None:
            return  # The operation failed during `update_op` and is already closed.
        while self.throttled and len(self.ops) <= MAX_OPEN_WINDOWS * self.settings.window:
            # The other ranks have caught up, so a throttled rank can continue.
            held, rank = self.throttled.popleft()
            if held.seq in self.ops:
                held.finish(rank, out)
                if held.complete:
                    self._try_close(held, out)
        self.recent.append((op.seq, op))
        out.append(CloseOp(self.gid, op.seq))

    def is_needed(self, op: Op) -> bool:
        """Return whether a local rank or another machine still needs an operation that is complete here."""
        if op.seq >= self.mismatched_seq:
            return True
        for rank, alive in self.local_ranks.items():
            if alive and rank not in op.finished_ranks:
                return True
        return self._min_remote_watermark() <= op.seq

    def _min_remote_watermark(self) -> int:
        """Return the lowest watermark among the other machines."""
        watermarks = self.host_watermarks
        my_host = self.my_host
        return min(watermarks[:my_host] + watermarks[my_host + 1 :], default=FINAL_WATERMARK)

    def close_finished_ops(self, out: list[Effect]) -> None:
        """Close all operations that are no longer needed, after a watermark advanced or a rank left.

        This covers complete operations and, once all local ranks have left, incomplete ones that no other
        machine is waiting for.
        """
        all_ranks_left = self.all_ranks_left
        min_watermark = FINAL_WATERMARK if self.broken else self._min_remote_watermark()
        for op in list(self.ops.values()):
            needs_receipt = self.receipts is not None and op.plan is not None  # It is produced on completion.
            if (op.complete and op.seq < min_watermark) or (all_ranks_left and not needs_receipt):
                self._try_close(op, out)
        self.defer_close = (
            self.first_failure is None
            and self.receipts is None
            and all(self.local_ranks.values())
            and all(op.plan is None or op.local_plan.can_defer_close for op in self.ops.values())
        )

    def update_host_watermark(self, host: int, watermark: int, out: list[Effect]) -> None:
        """Record another machine's watermark. `FINAL_WATERMARK` means that it has closed the group."""
        previous = self.host_watermarks[host]
        if watermark <= previous:
            return
        self.host_watermarks[host] = watermark
        # Nothing can be closed while another machine's watermark is still at or below `previous`.
        if self._min_remote_watermark() > previous:
            self.close_finished_ops(out)
        if watermark >= FINAL_WATERMARK:
            text = f"{self.machine_text(host)} has closed the group"
            self.messages.on_host_gone(self.hosts[host].ranks, text, out)

    def on_done(self, host: int, message: OpDone, now: float, out: list[Effect]) -> None:
        """Handle another machine's watermark.

        A machine keeps a group open for a limited time while other machines need its chunks. An operation
        fails if that machine closes the group while chunks are missing here that no other machine holds.
        """
        self.update_host_watermark(host, message.upto, out)
        if message.upto >= FINAL_WATERMARK:
            for seq, op in sorted(self.ops.items()):
                is_waiting = op.plan is not None and host in op.missing_chunks()
                if is_waiting and not self.repairs.is_available_elsewhere(op, host):
                    text = f"{self.machine_text(host)} closed the group before all of its data had arrived."
                    self.fail(seq, "RankLost", f"Operation {seq} failed: {text}", now, out)
                    break
        if message.ask:
            out.append(Send(self.hosts[host].peer, OpDone(gid=self.gid_hex, upto=self.watermark)))

    def _send_watermark(self, out: list[Effect]) -> None:
        """Send the watermark to the machines that have not already received it with a chunk."""
        self.send_watermark_at = math.inf
        for host, machine in enumerate(self.hosts):
            if self.sent_watermarks[host] < self.watermark and self.host_watermarks[host] < FINAL_WATERMARK:
                self.sent_watermarks[host] = self.watermark
                out.append(Send(machine.peer, OpDone(gid=self.gid_hex, upto=self.watermark)))

    def piggyback_watermark(self, peer: PeerId) -> int:
        """Return the watermark to piggyback on a chunk for `peer`, and record that it was sent."""
        watermark = self.watermark
        sent_watermarks = self.sent_watermarks
        host = self.host_of.get(peer, self.my_host)
        if sent_watermarks[host] < watermark:
            sent_watermarks[host] = watermark
            if min(sent_watermarks) == watermark:
                # Cancel the separate `OpDone`. It would arrive just when the next operation's chunks do.
                self.send_watermark_at = math.inf
        return watermark

    # ------------------------------------------------------------------------- failure
    def fail(
        self,
        seq: int,
        code: str,
        text: str,
        now: float,
        out: list[Effect],
        *,
        notify_peers: bool = True,
        loss: Loss | None = None,
    ) -> None:
        """Fail all messages and every operation from `seq` onward.

        With `notify_peers`, the failure is also sent to the other machines.
        """
        if self.first_failure is not None:
            if self.broken and self.first_failure.seq <= seq:
                return
            # Operations ruled out by a clean departure stay ruled out.
            seq = min(seq, self.first_failure.seq)
        self.first_failure = Failure(seq, code, text, loss)
        self.first_reported = self.first_reported or self.first_failure
        self.broken = True
        self.defer_close = False
        out.extend(Fail(self.gid, rank, seq, code, text) for rank in self.live_ranks)
        for op in [op for op in self.ops.values() if op.seq >= seq]:
            # A rank may not have read its complete result yet, so keep the buffer until it has.
            if not (op.complete and op.unconsumed):
                del self.ops[op.seq]
                out.append(CloseOp(self.gid, op.seq))
        if notify_peers:
            self._broadcast(self.failure_message(), out)
        self.messages.fail(out)
        self._resume(now, out)

    def failure_message(self, host: int = -1) -> GroupFailed:
        """Build the message that reports this group's failure to another machine.

        Pass `host` for a machine that was declared failed but came back. The failure then starts no later
        than that machine's last watermark, because it will never get the chunks that it was missing.
        """
        assert self.first_failure is not None
        seq, code, text, loss = self.first_failure
        seq = min(seq, self.failed_hosts.get(host, seq))
        return GroupFailed(gid=self.gid_hex, seq=seq, code=code, text=clip(text), loss=loss)

    def on_failed(self, host: int, message: GroupFailed, now: float, out: list[Effect]) -> None:
        """Handle a group failure reported by another machine.

        If the report says that this machine is gone, for example because it was suspended, the message is
        reworded so that it makes sense here.
        """
        text, loss = message.text, message.loss
        if loss is not None and loss.peer == self.me:
            text = (
                f"This machine was dropped from the group: {self.machine_text(host)} declared "
                f"{self.machine_text(self.my_host)} failed. Its reason: {loss.reason}"
            )
        self.fail(message.seq, message.code, text, now, out, notify_peers=False, loss=loss)

    def _local_call(self, seq: int) -> Call | None:
        """Return the local call of an open operation, or of a recent one with a root."""
        op = self.ops.get(seq)
        if op is None or op.descriptor is None or not op.posted:
            return self.call_log.find(seq)
        return Call(seq, next(iter(op.posted)), op.descriptor, op.tag)

    def _check_tag(self, seq: int, tag: bytes, host: int, out: list[Effect]) -> None:
        """Send this machine's descriptors to a machine whose tag for an operation differs from the local one.

        Either machine may consider the operation complete, for example as the source of a broadcast. The
        operation stays open until it fails, and chunks of later operations are declined.
        """
        call = self._local_call(seq)
        if call is None or not tag or call.tag == tag:
            return
        self.mismatched_seq = min(self.mismatched_seq, seq)
        earlier = [logged for logged in self.call_log.calls if logged.seq < seq]
        for sent in (*earlier[-MAX_COMPARED_CALLS:], call):
            text = sent.descriptor.encoded.decode()
            message = OpDescriptor(
                gid=self.gid_hex, seq=sent.seq, rank=sent.rank, descriptor=text, tag=sent.tag.hex()
            )
            out.append(Send(self.hosts[host].peer, message))

    def on_descriptor(self, host: int, message: OpDescriptor, now: float, out: list[Effect]) -> None:
        """Fail the group if another machine's call of an operation differs from the local one."""
        if message.rank not in self.hosts[host].ranks:
            return
        remote_descriptor = decode_descriptor(message.descriptor.encode())
        call = self._local_call(message.seq)
        if call is None:
            return
        if call.descriptor != remote_descriptor:
            self._fail_mismatch(
                call.seq, call.rank, call.descriptor, message.rank, remote_descriptor, now, out
            )
        elif message.tag and message.tag != call.tag.hex():
            text = (
                f"Ranks {call.rank} and {message.rank} disagree on a broadcast, reduce, gather or scatter "
                f"before operation {call.seq} of group {self.name!r}. All ranks must use the same root."
            )
            self.fail(call.seq, "Mismatch", text, now, out)

    def _fail_mismatch(
        self,
        seq: int,
        rank_a: int,
        op_a: Descriptor,
        rank_b: int,
        op_b: Descriptor,
        now: float,
        out: list[Effect],
    ) -> None:
        """Fail the group because two ranks called different operations with sequence number `seq`."""
        if rank_b < rank_a:
            rank_a, op_a, rank_b, op_b = rank_b, op_b, rank_a, op_a
        text = (
            f"Ranks disagree on operation {seq} of group {self.name!r}: "
            f"rank {rank_a} called {op_a.describe()}, but rank {rank_b} called {op_b.describe()}. "
            "All ranks must call the same operations in the same order, with the same dtype and shape."
        )
        self.fail(seq, "Mismatch", text, now, out)

    def on_rank_left(self, event: events.RankLeft, now: float, out: list[Effect]) -> None:
        """Handle a local rank that left or failed."""
        if event.rank not in self.hosts[self.my_host].ranks:
            return  # The rank joined with a conflicting member table and has already received an error.
        if self.is_forming:
            text = (
                f"Group {self.name!r} did not form because {self.rank_text(event.rank)} left: {event.reason}"
            )
            self.local_ranks[event.rank] = False
            self.fail(0, "RankLost", text, now, out)
            return
        self.record_call(event.rank, event.last_intranode_seq)
        if event.clean:
            self._skip_intranode_ops(event.last_intranode_seq)
        self._remove_local_rank(event, now, out)

    def _remove_local_rank(self, event: events.RankLeft, now: float, out: list[Effect]) -> None:
        """Remove a local rank from the group and notify the other machines."""
        rank = event.rank
        clean = event.clean
        reason = event.reason
        if any(held.rank == rank for held in self.deferred_events):
            self.deferred_events.append(event)  # The rank's deferred operations must be posted first.
            return
        if not self.local_ranks.get(rank):
            return
        self.local_ranks[rank] = self.defer_close = False
        last_seq = self._last_contributed_seq(rank)
        sent_counts = self.messages.sender.sent_counts(rank)
        if self.broken and self.first_failure is not None and self.first_failure.code != "RankLost":
            # Send the real cause first, or a machine that missed it would blame this departure. A `RankLost`
            # failure is not sent, because a machine that called fewer operations may be unaffected by it.
            self._broadcast(self.failure_message(), out)
        self._broadcast(
            RankGone(
                gid=self.gid_hex,
                rank=rank,
                last_seq=last_seq,
                clean=clean,
                reason=reason[:4000],
                mail=sent_counts,
            ),
            out,
        )
        for op in self.ops.values():
            op.remove_rank(rank)
        self._record_departure(rank, last_seq, clean, reason, [], now, out)
        if self.receipts is not None:
            self.receipts.on_rank_left(now, out)
        self.close_finished_ops(out)
        self.messages.on_local_rank_left(rank, now, out)

    def _last_contributed_seq(self, rank: int) -> int:
        """Return the last operation up to which this machine has all of a local rank's contributions."""
        last_seq = self.next_seq_by_rank.get(rank, 1) - 1
        for seq in sorted(self.ops):
            op = self.ops[seq]
            if seq <= last_seq and op.plan is not None and not op.has_contributed(rank):
                return seq - 1
        return last_seq

    def on_rank_gone(self, host: int, message: RankGone, now: float, out: list[Effect]) -> None:
        """Handle the departure or failure of a rank on another machine."""
        if message.rank in self.hosts[host].ranks:
            last_seq = message.last_seq
            clean = message.clean
            reason = message.reason
            self._record_departure(message.rank, last_seq, clean, reason, message.mail, now, out)

    def _record_departure(
        self,
        rank: int,
        last_seq: int,
        clean: bool,
        reason: str,
        sent_counts: list[tuple[int, int]],
        now: float,
        out: list[Effect],
    ) -> None:
        """Record that a rank takes no part in operations after `last_seq`.

        `sent_counts` holds (destination rank, number of messages that the departed rank sent to it).
        """
        self.departed_ranks[rank] = last_seq
        verb = "left the group" if clean else "failed"
        text = f"{self.rank_text(rank)} {verb} after operation {last_seq}: {reason}"
        if not clean or any(seq > last_seq and op.posted and not op.complete for seq, op in self.ops.items()):
            self.fail(last_seq + 1, "RankLost", text, now, out, notify_peers=False, loss=Loss(rank=rank))
        elif self.first_failure is None or self.first_failure.seq > last_seq + 1:
            self.first_failure = Failure(last_seq + 1, "RankLost", text, Loss(rank=rank))
        self.messages.on_rank_gone(
            rank, f"{self.rank_text(rank)} has left the group: {reason}", sent_counts, out
        )

    def on_host_failed(self, host: int, reason: str, now: float, out: list[Effect]) -> None:
        """Handle the failure of another machine. The chunks that it already delivered remain usable."""
        text = f"{self.machine_text(host)} is gone: {reason}"
        loss = Loss(peer=self.hosts[host].peer, reason=clip(reason))
        ranks = self.hosts[host].ranks
        if self.host_watermarks[host] < FINAL_WATERMARK:
            self.failed_hosts[host] = self.host_watermarks[host]
            self.host_watermarks[host] = FINAL_WATERMARK
            failed_seq = self.repairs.first_unrecoverable_op(host, text, loss, now)
            if failed_seq or any(rank not in self.departed_ranks for rank in ranks):
                self.fail(failed_seq or self.next_op, "RankLost", text, now, out, loss=loss)
            if self.receipts is not None:
                self.receipts.on_host_failed(host, reason, now, out)
            self.close_finished_ops(out)
        self.messages.on_host_gone(ranks, text, out)

    # ------------------------------------------------------------ timers and shutdown
    @property
    def deadline(self) -> float:
        """The time at which `tick` must run next."""
        at = min(self.send_watermark_at, self.repairs.deadline, self.messages.deadline, self.plans.deadline)
        if self.left_at < math.inf:
            at = min(at, self.close_at)
        return at if self.formation is None else min(at, self.formation.deadline)

    def tick(self, now: float, out: list[Effect]) -> None:
        """Run the timers that have expired."""
        if self.formation is not None:
            if now >= self.formation.deadline:
                self.formation.tick(now, out)
            if self.formation.finished:
                self.formation = None
        if now < self.deadline:
            return
        if now >= self.send_watermark_at:
            self._send_watermark(out)
        if self.repairs.orphans:
            self.repairs.expire_orphans(now, out)
        if now >= self.repairs.deadline:
            self.close_finished_ops(out)  # Closing small operations may have been deferred.
            self.repairs.run(now, out)
        self.messages.tick(now, out)
        if self.plans.tick(now, out):
            self._resume(now, out)

    def _broadcast(self, message: GroupFailed | RankGone, out: list[Effect]) -> None:
        """Send a message to every other machine of the group."""
        out.extend(Send(host.peer, message) for index, host in enumerate(self.hosts) if index != self.my_host)

    @property
    def gone_ranks(self) -> list[int]:
        """The ranks that have left or failed, including those of failed machines."""
        lost = (rank for host in self.failed_hosts for rank in self.hosts[host].ranks)
        return sorted({*self.departed_ranks, *lost})

    @property
    def is_forming(self) -> bool:
        return self.formation is not None and not self.formation.settled

    @property
    def finished(self) -> bool:
        """Whether this machine has no work left for the group."""
        return self.all_ranks_left and not self.ops and not self.messages.sender.has_undelivered

    @property
    def close_at(self) -> float:
        """The time at which a group without local ranks is closed, even if it has not finished."""
        has_other_ranks = len(self.departed_ranks) < self.size
        if self.messages.sender.has_undelivered or (self.ops and has_other_ranks):
            return self.left_at + max(self.timeout_s, MIN_LINGER_S)  # A slow link can take minutes.
        return self.left_at + MIN_LINGER_S

    def close(self, out: list[Effect]) -> None:
        """Close the group and its remaining operations, and send the final watermark to all machines."""
        for index, host in enumerate(self.hosts):
            if index != self.my_host and self.host_watermarks[index] < FINAL_WATERMARK:
                out.append(Send(host.peer, OpDone(gid=self.gid_hex, upto=FINAL_WATERMARK)))
        out.extend(CloseOp(self.gid, seq) for seq in self.ops)
        self.ops.clear()
        self.messages.close(out)
        out.append(CloseGroup(self.gid))
