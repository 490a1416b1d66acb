"""One process group on one machine: runs its operations, repairs lost chunks and handles failures."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable

from frogzmq.core.collectives.bandwidth import AboutBandwidth, GroupPlans
from frogzmq.core.collectives.forming import Forming
from frogzmq.core.collectives.op import Key, Op
from frogzmq.core.collectives.receipts import ReceiptLog
from frogzmq.core.collectives.stragglers import Stragglers
from frogzmq.core.connections.flow_control import FlowControl
from frogzmq.core.effects import CloseGroup, CloseOp, Effect, Fail, Publish, Send
from frogzmq.core.events import (
    ChunkReceived,
    MessageEvent,
    PartReduced,
    PieceReduced,
    RankConsumed,
    RankGot,
    RankLeft,
    RankPosted,
    RankReady,
    ResultHashed,
)
from frogzmq.core.group_state import PAST_ALL, GroupState
from frogzmq.core.messages.messages import AboutMessage, GroupMessages
from frogzmq.core.plan import Plan
from frogzmq.core.settings import CoreSettings, Counters
from frogzmq.errors import Mismatch
from frogzmq.types import REDUCING, Descriptor, PeerId, Role
from frogzmq.wire.limits import clip
from frogzmq.wire.messages import (
    ChunkHeader,
    Coming,
    GroupFailed,
    Have,
    JoinGroup,
    Late,
    Manifest,
    MessageWant,
    OpDescriptor,
    OpDone,
    RankGone,
    Want,
    decode_descriptor,
)

FAR_AHEAD = 4
"""Chunks that are this many windows or more ahead of this machine's watermark violate the protocol."""
LEAD = 2
"""If more windows of operations than this are open, ranks that only contribute are held back."""
EAGER_DONE_BYTES = 1 << 20
"""Completion is reported immediately for results of at least this size, so that memory is freed early."""
DONE_DELAY_S = 0.02
"""Completion of smaller operations is piggybacked on the next chunk, or sent separately after this delay."""
LINGERING = 8
"""Small operations are closed in batches, which is much cheaper than closing them one by one.

A batch is closed when more than this many operations are open, or during the next repair pass.
"""
RECENT_OPS = 8
"""The number of closed operations for which `peek` shows the arrival order of the contributions."""

RESULTS = -1
"""The key in `Op.holders` that stands for the result pieces instead of a part."""
REJECTS = 3
"""An operation fails after this many corrupted copies of one chunk. The error names the senders."""
AGAIN = 2
"""Caps the repair delay, as a multiple of `repair_after_s`, after a machine reports chunks in flight."""
AT_ONCE = 64
"""The maximum number of chunks that one repair attempt requests for each machine that owes chunks."""
LAST_CHANCE_S = 3.0
"""How long an operation may try to fetch a failed machine's chunks from other holders before it fails."""
HELP_S = 12.0
"""With more than two machines, how long other holders get to supply a chunk that an MTU black hole blocks."""
LATELY_S = 12.0
"""A request that is not repeated within this time was fulfilled, since repair delays are always shorter."""
REMEMBERED = 1024
"""The size limit of `Group.repair_requests`. An operation whose entry is evicted fails by timeout instead."""
MESSAGES = 0
"""The sequence number in `Group.repair_requests` that stands for point-to-point messages."""
FIX = (
    "A VPN, tunnel or router on the route has a smaller MTU and does not report it. Set tcp_mss = 1180 in "
    "the peer configuration of both machines, or lower the MTU of the network interface between them."
)


def due(plan: Plan, key: Key) -> tuple[int, ...]:
    """Return the machines that will hold a chunk according to the plan. The original sender comes first."""
    role, part, index = key
    if role == Role.PART:
        return (plan.parts[part].host, *plan.part_targets(part, index))
    reducers = () if plan.descriptor.kind in REDUCING else plan.reducers(index)
    return tuple(dict.fromkeys((plan.sender(index), *reducers, *plan.receivers(index))))


class Group(GroupState):
    """An active process group on this machine.

    All ranks number their operations in the same order. `watermark` is the lowest sequence number that is not
    complete on this machine. It is piggybacked on every chunk, and sent in `OpDone` if there is no chunk to
    carry it. An operation is closed, which frees its buffers, once all machines' watermarks have passed it.

    Chunks are pushed according to the plan. Each machine knows exactly which chunks it is missing, so no
    request is needed in the normal case. If nothing arrives for a while, the machine sends `Want` to any
    holder of the missing chunks. It learns about holders from `Have`, which machines publish for delayed
    operations, and from watermarks, because a machine that has completed an operation has all its chunks.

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
    ) -> None:
        super().__init__(join, me, settings)
        self.transfer = flow_control
        self.stats = stats
        self.heard = last_chunk_at
        self.forming: Forming | None = None
        """The formation handshake, or None once it has finished."""
        self.messages = GroupMessages(self, flow_control, self._fail_from_here)
        self.receipts = ReceiptLog(self) if join.options.keeps_receipts else None
        self.plans = GroupPlans(self)
        self.stragglers = Stragglers()
        self.left_at = 0.0
        """The time at which the last local rank left, if other machines still needed the group's data."""
        self.ops_done = 0
        self.recent: deque[tuple[int, Op]] = deque(maxlen=RECENT_OPS)
        self.complete: set[int] = set()
        """Operations above `watermark` that are already complete."""
        self.told = [PAST_ALL if host == self.here else 1 for host in range(len(self.hosts))]
        """The latest watermark that was sent to each other machine."""
        self.closes_late = False
        """Whether operations are closed in batches.

        This requires a healthy group in which all open operations have `LocalPlan.can_defer_close`.
        """
        self.tell_at = self.next_repair = math.inf
        self.waiting: list[RankPosted | RankLeft] = []
        """Calls that wait for a new bandwidth table, and departures of the ranks that made those calls."""
        self.held_back: deque[tuple[Op, int]] = deque()
        """(operation, rank) for independent ranks that ran too far ahead. Their completion is delayed."""
        self.disputed = 1 << 62
        """The first operation for which another machine has a different descriptor. It is about to fail."""
        self.gone: dict[int, int] = {}
        """Maps each rank that left or failed to the last operation that has its contribution."""
        self.given_up: dict[int, int] = {}
        """Maps each machine that was declared failed to the last watermark that it had reported."""
        self.orphans: dict[int, tuple[float, int, str]] = {}
        """Operations that are missing chunks of a failed machine, which other machines still hold.

        Maps the sequence number to (deadline, the failed machine's host index, error message).
        """
        self.asking: dict[tuple[int, int], tuple[float, float]] = {}
        """Maps (host, seq) to the times of the first and latest requests for already sent chunks."""

    # ------------------------------------------------------- events from local ranks
    def posted(self, event: RankPosted, now: float, out: list[Effect]) -> None:
        """Handle a local rank's call of a collective operation."""
        rank = event.rank
        seq = event.seq
        descriptor = event.descriptor
        if self.limit is not None and seq >= self.limit[0]:
            self._posted_in_vain(event, out)
            return
        if seq >= self.plans.hold_from and self.plans.holds(seq, descriptor):
            self.waiting.append(event)
            return
        self.called_upto(rank, seq)
        op = self._op_at(seq, now)
        if op.descriptor is None:
            if seq > self.disputed:
                op.early.clear()
            try:
                local_plan = self.plans.local_plan(seq, descriptor)
            except Mismatch as error:
                text = (
                    f"Operation {seq} of group {self.name!r}, called by {self.rank_text(rank)}, is invalid: "
                    f"{error}"
                )
                self.fail(seq, "Mismatch", text, now, out)
                return
            op.open(descriptor, local_plan, out)
            self.closes_late = self.closes_late and local_plan.brief and self.receipts is None
        elif op.descriptor is not descriptor and op.descriptor != descriptor:
            self._mismatch(seq, next(iter(op.posted)), op.descriptor, rank, descriptor, now, out)
            return
        op.hold = len(self.ops) > LEAD * self.settings.window
        op.post(rank, event.ready, now, out, event.digest)
        if op.early_tags:
            early_tags = op.early_tags
            op.early_tags = {}
            for host, tag in early_tags.items():
                if tag != op.tag:
                    self._disagree(op, host, out)
        self.settle(op, now, out)

    def _posted_in_vain(self, event: RankPosted, out: list[Effect]) -> None:
        """Reject an operation that was posted at or after the group's first failing operation."""
        assert self.limit is not None
        self.called_upto(event.rank, event.seq)
        out.append(Fail(self.gid, event.rank, *self.limit))
        op = self.ops.get(event.seq)
        if op is None or op.plan is None:
            self.ops.pop(event.seq, None)
            out.append(CloseOp(self.gid, event.seq))

    def _op_at(self, seq: int, now: float) -> Op:
        """Return operation `seq`, creating it if it is not known yet."""
        op = self.ops.get(seq)
        if op is None:
            op = self.ops[seq] = Op(self.gid, seq, self.here, now, self.settings.repair_after_s)
            op.receipt = self.receipts is not None
            if len(self.hosts) > 1 and op.repair_at < self.next_repair:
                self.next_repair = op.repair_at
        return op

    def called_upto(self, rank: int, seq: int) -> None:
        """Record that a local rank has called every operation up to `seq`.

        In a single-machine group, ranks can run operations without the peer, so `seq` may skip numbers.
        """
        if seq >= self.next_post.get(rank, 1):
            self.next_post[rank] = seq + 1

    def ready(self, event: RankReady, now: float, out: list[Effect]) -> None:
        """Handle more of a local rank's contribution becoming readable."""
        for held in self.waiting:
            if isinstance(held, RankPosted) and (held.rank, held.seq) == (event.rank, event.seq):
                held.ready = max(held.ready, event.ready)
                return
        op = self.ops.get(event.seq)
        if op is not None and event.rank in op.posted:
            op.more(event.rank, event.ready, now, out)
            self.settle(op, now, out)

    def part_reduced(self, event: PartReduced, now: float, out: list[Effect]) -> None:
        """Handle a chunk of a local part that the driver has reduced and hashed."""
        op = self.ops.get(event.seq)
        if op is not None:
            op.part_reduced(event.part, event.span, event.digest, now, out)
            self.settle(op, now, out)

    def piece_reduced(self, event: PieceReduced, now: float, out: list[Effect]) -> None:
        """Handle a piece of the result that the driver has reduced."""
        op = self.ops.get(event.seq)
        if op is not None:
            op.piece_reduced(event.piece, event.digest, out)
            self.settle(op, now, out)

    def consumed(self, event: RankConsumed | RankGot, now: float, out: list[Effect]) -> None:
        """Handle a local rank having copied out its result."""
        if isinstance(event, RankGot) and self.receipts is not None:
            self.receipts.got(event.rank, event.seq, event.root, now, out)
        op = self.ops.get(event.seq)
        if op is not None:
            op.unconsumed.discard(event.rank)
            self.settle(op, now, out)

    def result_hashed(self, event: ResultHashed, now: float, out: list[Effect]) -> None:
        """Handle the result digests that the driver computed for an operation's receipt."""
        if self.receipts is not None:
            self.receipts.hashed(event.seq, event.roots, now, out)

    def message_event(self, event: MessageEvent, now: float, out: list[Effect]) -> None:
        self.messages.handle(event, now, out)

    def on_message(self, host: int, message: AboutMessage, now: float, out: list[Effect]) -> None:
        """Handle another machine's control message about a point-to-point message."""
        if isinstance(message, MessageWant) and message.chunks and not message.arrived:
            self.asked_again(host, MESSAGES, now)
        self.messages.heard(self.hosts[host].peer, message, now, out)

    def on_bandwidth(self, host: int, message: AboutBandwidth, now: float, out: list[Effect]) -> None:
        """Handle another machine's bandwidth message, and resume held operations if it allows that."""
        if self.plans.handle(host, message, now, out):
            self._resume(now, out)

    def _resume(self, now: float, out: list[Effect]) -> None:
        """Replay the deferred events. Those that still have to wait are deferred again."""
        waiting = self.waiting
        self.waiting = []
        for event in waiting:
            if isinstance(event, RankPosted):
                self.posted(event, now, out)
            else:
                self._leave(event, now, out)

    # ------------------------------------------------------------------------- chunks
    def accepts(self, peer: PeerId, header: ChunkHeader) -> bool:
        """Return whether a chunk's payload should be stored. False for duplicates and unexpected chunks."""
        host = self.host_of.get(peer)
        seq = header.seq
        if host is None or host == self.here or seq < 1:
            return False
        if header.role == Role.MESSAGE:
            return not self.messages.over and self.messages.receiver.accepts(peer, header)
        if seq >= self.done + FAR_AHEAD * self.settings.window:
            return False
        if seq > self.disputed or (self.limit is not None and seq >= self.limit[0]):
            return False
        op = self.ops.get(seq)
        if op is None:
            # Without local ranks, a new operation would never be called here and so would never be closed.
            return seq >= self.done and seq not in self.complete and any(self.local.values())
        if op.plan is not None and header.descriptor != op.tag:
            return True  # The payload is not used, but `on_chunk` must see the header to report the mismatch.
        return op.wanted(header)

    def chunk(self, event: ChunkReceived, now: float, out: list[Effect]) -> None:
        """Handle a verified chunk, or the header of a chunk that `accepts` declined."""
        peer = event.peer
        header = event.header
        host = self.host_of.get(peer)
        if host is None:
            return
        if not event.accepted and not self.accepts(peer, header):
            self.other_done(host, header.done, out)
            return
        if header.role == Role.MESSAGE:
            message = self.messages.receiver.chunk(header, now, out)
            if message is not None:
                self.messages.grown(message, now, out)
            self.other_done(host, header.done, out)
            return
        op = self.ops.get(header.seq)
        if op is not None and op.plan is not None and header.descriptor != op.tag:
            self._disagree(op, host, out)
            return
        if self.closes_late and len(self.ops) <= LINGERING and header.done < PAST_ALL:
            self.done_there[host] = max(self.done_there[host], header.done)
        else:
            self.other_done(host, header.done, out)
        if op is None:
            op = self._op_at(header.seq, now)
        elif op.seq not in self.ops:
            return  # The piggybacked watermark has just closed the operation.
        if op.plan is None:
            op.early_tags[host] = header.descriptor
        op.arrived(header, now, out)
        self.settle(op, now, out)

    def rejected(self, peer: PeerId, header: ChunkHeader, now: float, out: list[Effect]) -> None:
        """Handle a corrupted chunk by requesting it again, from another holder if there is one.

        After `MAX_CORRUPT_COPIES` corrupted copies, the operation fails with an error that names the senders.
        """
        if header.role == Role.MESSAGE:
            text = "" if self.messages.over else self.messages.receiver.rejected(peer, header, now, out)
            if text:
                self._fail_from_here("IntegrityError", text, now, out)
            return
        op = self.ops.get(header.seq)
        if op is None or op.plan is None or not op.wanted(header):
            return
        key: Key = (int(header.role), header.part, header.index)
        senders = op.rejects.setdefault(key, [])
        senders.append(self.host_of[peer])
        if len(senders) >= REJECTS:
            names = ", ".join(sorted({self.machine(host) for host in senders}))
            text = (
                f"Operation {op.seq} {op.plan.descriptor.describe()} failed: a chunk from {names} arrived "
                f"corrupted {len(senders)} times. Check that machine's memory, disk and network."
            )
            self.fail(op.seq, "IntegrityError", text, now, out)
            return
        holders = [*self._others_with(op, key), *due(op.plan, key)]
        candidates = [
            holder
            for holder in holders
            if holder not in (self.here, *senders) and self.done_there[holder] < PAST_ALL
        ]
        self._want(op, candidates[0] if candidates else self.host_of[peer], [key], out, arrived=True)

    def on_manifest(self, host: int, message: Manifest, now: float, out: list[Effect]) -> None:
        """Verify a received contribution against the root digest from the machine that produced it."""
        op = self.ops.get(message.seq)
        if op is None or op.plan is None or message.part >= len(op.plan.parts):
            return
        if op.plan.parts[message.part].host != host:
            return  # The sender called a different operation. The chunks' descriptor tags will reveal that.
        root = op.root(message.part)
        if root is not None and root.hex() != message.root:
            text = (
                f"Operation {op.seq} {op.plan.descriptor.describe()} failed: the contribution received from "
                f"{self.machine(host)} does not match the digest in its manifest."
            )
            self.fail(op.seq, "IntegrityError", text, now, out)

    # ------------------------------------------------------------ completion and closing
    def settle(self, op: Op, now: float, out: list[Effect]) -> None:
        """Handle a change to an operation: record its completion, and close it if it is no longer needed."""
        if op.held:
            self.held_back.extend((op, rank) for rank in op.held)
            op.held.clear()
        if op.complete:
            if op.seq >= self.done and op.seq not in self.complete:
                self._completed(op, now, out)
            if not self.closes_late or len(self.ops) > LINGERING:
                self._close(op, out)

    def _completed(self, op: Op, now: float, out: list[Effect]) -> None:
        """Advance the watermark for a newly complete operation, and schedule the report to other machines."""
        self.ops_done += 1
        op.done_at = now
        self.stragglers.completed(op, now)
        if op.seq == self.done:
            self.done += 1
        else:
            self.complete.add(op.seq)
        if len(self.hosts) == 1:
            self._pass_over(op.seq)
        while self.done in self.complete:
            self.complete.discard(self.done)
            self.done += 1
        if len(self.hosts) > 1:
            self.next_repair = min(self.next_repair, now + self.settings.repair_after_s)
            report_at = now + DONE_DELAY_S
            if not op.local.brief:
                self._tell_manifests(op, out)
                if op.local.plan.result_nbytes(self.here) >= EAGER_DONE_BYTES:
                    report_at = now
            self.tell_at = min(self.tell_at, report_at)
        if self.receipts is not None:
            self.receipts.completed(op, now, out)

    def _pass_over(self, seq: int) -> None:
        """Advance the watermark past operations that local ranks ran without the peer.

        In a single-machine group, every operation up to `seq` that is not pending here has completed.
        """
        pending = [other for other, op in self.ops.items() if other <= seq and not op.complete]
        self.ops_done = max(self.ops_done, seq - len(pending))
        watermark = min(pending, default=seq + 1)
        if watermark > self.done:
            self.done = watermark
            self.complete = {other for other in self.complete if other >= watermark}

    def _tell_manifests(self, op: Op, out: list[Effect]) -> None:
        """Send the root digest of each local part that was sent as several chunks.

        A part with a single chunk needs no manifest, because the chunk's digest already covers it.
        """
        for part in dict.fromkeys(op.local.part_of.values()) if op.local.plan.pieces > 1 else ():
            root = op.root(part.index) if len(op.local.plan.cuts[part.index]) > 1 else None
            if root is not None:  # Otherwise some of its chunks were never sent, and so were not hashed.
                arrivals = [
                    (rank, elapsed_s)
                    for ranks, host, elapsed_s in op.observed
                    if host == self.here
                    for rank in ranks
                ]
                manifest = Manifest(
                    gid=self.hex, seq=op.seq, part=part.index, root=root.hex(), observed=arrivals
                )
                self._to_all(manifest, out)

    def _close(self, op: Op, out: list[Effect]) -> None:
        """Close an operation unless a rank, a receipt or another machine still needs its buffers."""
        if op.unconsumed:
            return
        has_failed = self.broken and self.limit is not None and op.seq >= self.limit[0]
        if not has_failed and (op.watched or self.needed(op)):
            return
        if self.ops.pop(op.seq, None) is None:
            return  # The operation failed during `update_op` and is already closed.
        while self.held_back and len(self.ops) <= LEAD * self.settings.window:
            # The other ranks have caught up, so a throttled rank can continue.
            held, rank = self.held_back.popleft()
            if held.seq in self.ops:
                held.finish(rank, out)
                if held.complete:
                    self._close(held, out)
        self.recent.append((op.seq, op))
        out.append(CloseOp(self.gid, op.seq))

    def needed(self, op: Op) -> bool:
        """Return whether a local rank or another machine still needs an operation that is complete here."""
        if op.seq >= self.disputed:
            return True
        for rank, alive in self.local.items():
            if alive and rank not in op.final:
                return True
        return self._others_done() <= op.seq

    def _others_done(self) -> int:
        """Return the lowest watermark among the other machines."""
        watermarks = self.done_there
        my_host = self.here
        return min(watermarks[:my_host] + watermarks[my_host + 1 :], default=PAST_ALL)

    def close_ready(self, out: list[Effect]) -> None:
        """Close all operations that are no longer needed, after a watermark advanced or a rank left.

        This covers complete operations and, once all local ranks have left, incomplete ones that no other
        machine is waiting for.
        """
        all_ranks_left = self.deserted
        min_watermark = PAST_ALL if self.broken else self._others_done()
        for op in list(self.ops.values()):
            needs_receipt = self.receipts is not None and op.plan is not None  # It is produced on completion.
            if (op.complete and op.seq < min_watermark) or (all_ranks_left and not needs_receipt):
                self._close(op, out)
        self.closes_late = (
            self.limit is None
            and self.receipts is None
            and all(self.local.values())
            and all(op.plan is None or op.local.brief for op in self.ops.values())
        )

    def other_done(self, host: int, watermark: int, out: list[Effect]) -> None:
        """Record another machine's watermark. `FINAL_WATERMARK` means that it has closed the group."""
        previous = self.done_there[host]
        if watermark <= previous:
            return
        self.done_there[host] = watermark
        if self._others_done() > previous:  # Otherwise another machine still needs the same operations.
            self.close_ready(out)
        if watermark >= PAST_ALL:
            text = f"{self.machine(host)} has closed the group"
            self.messages.host_gone(self.hosts[host].ranks, text, out)

    def on_done(self, host: int, message: OpDone, now: float, out: list[Effect]) -> None:
        """Handle another machine's watermark.

        A machine keeps a group open for a limited time while others need its chunks. If it closes the group
        before they have arrived and no other machine holds them, the operation fails.
        """
        self.other_done(host, message.upto, out)
        for seq in sorted(self.ops) if message.upto >= PAST_ALL else ():
            op = self.ops[seq]
            if op.plan is not None and host in op.lacking() and not self._obtainable(op, host):
                text = (
                    f"Operation {seq} failed: {self.machine(host)} closed the group before all of its data "
                    "had arrived."
                )
                self.fail(seq, "RankLost", text, now, out)
                break
        if message.ask:
            out.append(Send(self.hosts[host].peer, OpDone(gid=self.hex, upto=self.done)))

    def _tell_done(self, out: list[Effect]) -> None:
        """Send the watermark to the machines that have not already received it with a chunk."""
        self.tell_at = math.inf
        for host, machine in enumerate(self.hosts):
            if self.told[host] < self.done and self.done_there[host] < PAST_ALL:
                self.told[host] = self.done
                out.append(Send(machine.peer, OpDone(gid=self.hex, upto=self.done)))

    def tells(self, peer: PeerId) -> int:
        """Return the watermark to piggyback on a chunk for `peer`, and record that it was sent."""
        watermark = self.done
        sent_watermarks = self.told
        host = self.host_of.get(peer, self.here)
        if sent_watermarks[host] < watermark:
            sent_watermarks[host] = watermark
            if min(sent_watermarks) == watermark:
                # Cancel the separate `OpDone`. It would arrive just when the next operation's chunks do.
                self.tell_at = math.inf
        return watermark

    # ----------------------------------------------------------------------- repair
    def _others_with(self, op: Op, key: Key) -> list[int]:
        """Return the machines, other than its original sender, that are known to hold a chunk."""
        assert op.plan is not None
        announced = op.holders.get(key[1] if key[0] == Role.PART else RESULTS, set())
        watermarks = self.done_there
        return [
            host
            for host in due(op.plan, key)[1:]
            if host != self.here
            and watermarks[host] < PAST_ALL
            and (host in announced or op.seq < watermarks[host])
        ]

    def _obtainable(self, op: Op, origin: int) -> bool:
        """Return whether every missing chunk from `origin` is known to be held by another machine."""
        return all(self._others_with(op, key) for key in op.lacking().get(origin, ()))

    def _want(self, op: Op, host: int, keys: list[Key], out: list[Effect], *, arrived: bool = False) -> None:
        """Request chunks from a machine. `arrived` means that a copy was received but was corrupted."""
        self.stats.repairs_asked += len(keys)
        peer = self.hosts[host].peer
        self.transfer.tell(peer, out)
        out.append(Send(peer, Want(gid=self.hex, seq=op.seq, items=keys[:256], arrived=arrived)))

    def on_want(self, host: int, message: Want, now: float, out: list[Effect]) -> None:
        """Retransmit the requested chunks that are available, and report local ranks that are late."""
        op = self.ops.get(message.seq)
        peer = self.hosts[host].peer
        if op is not None:
            if not message.arrived and any(op.holds(item) for item in message.items):
                self.asked_again(host, op.seq, now)
            plan = op.plan
            in_flight = False
            if plan is not None and any(not plan.due(host, *item) for item in message.items):
                # The plan does not send that chunk to the requester, so it called a different operation. If
                # both machines are waiting, as in a gather with different roots, no chunk would reveal that.
                self._disagree(op, host, out)
            for key in message.items:
                if key[0] not in (Role.PART, Role.RESULT):
                    continue
                arrived = message.arrived
                if op.owes(key) or self.transfer.coming(peer, op.gid, op.seq, key, now, arrived=arrived):
                    in_flight = True
                else:
                    self.stats.repairs_answered += op.resend(key, peer, out)
            if in_flight:
                out.append(Send(peer, Coming(gid=self.hex, seq=op.seq)))
        late_ranks = self.late(message.seq)
        if late_ranks:  # This must come last, because `Coming` clears the receiver's list of late ranks.
            out.append(Send(peer, Late(gid=self.hex, seq=message.seq, ranks=late_ranks)))

    def late(self, seq: int) -> list[int]:
        """Return the live local ranks that have not finished contributing to an operation."""
        op = self.ops.get(seq)
        if op is None:
            return [] if seq < self.done else sorted(self.living)
        return sorted(op.absent(tuple(self.living)))

    def on_late(self, host: int, message: Late, now: float, out: list[Effect]) -> None:
        """Record which of its own ranks another machine is still waiting for."""
        op = self.ops.get(message.seq)
        if op is not None:
            op.awaited[host] = [rank for rank in message.ranks if rank in self.hosts[host].ranks]

    def on_coming(self, host: int, message: Coming, now: float, out: list[Effect]) -> None:
        """Handle a reply that the requested chunks are in flight, and keep waiting for that machine.

        The request is repeated soon, because the sender may find that its chunks are not arriving. Other
        holders are tried after that.
        """
        self.heard[self.hosts[host].peer] = now
        op = self.ops.get(message.seq)
        if op is not None:
            op.asked.pop(host, None)
            op.awaited.pop(host, None)
            op.repair_wait = min(op.repair_wait, AGAIN * self.settings.repair_after_s)
            self._ask_by(op, now + op.repair_wait)

    def on_have(self, host: int, message: Have, now: float, out: list[Effect]) -> None:
        """Record which chunks another machine holds, and schedule a repair if that adds a new holder.

        The repair is not immediate. The original sender may have just been asked, and may still reply that
        the chunks are in flight.
        """
        op = self.ops.get(message.seq)
        if op is None or op.plan is None or op.complete:
            return
        parts = [part for part in message.parts if part < len(op.plan.parts)]
        has_new_holder = False
        for holder_key in [*parts, RESULTS] if message.results else parts:
            holders = op.holders.setdefault(holder_key, set())
            has_new_holder = has_new_holder or host not in holders
            holders.add(host)
        if has_new_holder and op.asked:
            self._ask_by(op, now + self.settings.repair_after_s)

    def reconnected(self, now: float) -> None:
        """Reset the repair backoff after a link to a machine was reestablished.

        The backoff grows during an outage. Both ends reset it, so lost chunks are requested soon.
        """
        for op in self.ops.values():
            op.repair_wait = self.settings.repair_after_s
            self._ask_by(op, now + op.repair_wait)

    def _ask_by(self, op: Op, at: float) -> None:
        """Make sure that the next repair attempt for an operation happens no later than `at`."""
        op.repair_at = min(op.repair_at, at)
        self.next_repair = min(self.next_repair, op.repair_at)

    def _repair(self, now: float, out: list[Effect]) -> None:
        """Request overdue chunks, watermarks and receipts, with exponential backoff."""
        self.next_repair = math.inf
        self.close_ready(out)  # Closing small operations may have been deferred.
        for seq in sorted(self.ops):
            op = self.ops[seq]
            if now >= op.repair_at:
                if op.complete:
                    for host, machine in enumerate(self.hosts):
                        # One of the two machines may have missed the other's watermark.
                        if host != self.here and self.done_there[host] <= seq:
                            out.append(Send(machine.peer, OpDone(gid=self.hex, upto=self.done, ask=True)))
                    if seq >= self.done:  # Otherwise the watermark already implies that the chunks are here.
                        self._announce(op, out)
                    if op.watched and self.receipts is not None:
                        self.receipts.ask(seq, out)
                else:
                    self._ask(op, now, out)
                op.repair_wait = min(op.repair_wait * 2, 8 * self.settings.repair_after_s)
                op.repair_at = now + op.repair_wait
            self.next_repair = min(self.next_repair, op.repair_at)

    def _ask(self, op: Op, now: float, out: list[Effect]) -> None:
        """Request missing chunks, rotating between the original sender and the other known holders.

        Nothing is requested for a machine whose chunks are still arriving. The rest is in flight, and a
        duplicate would only waste bandwidth. On a slow link, a single chunk can take longer than the repair
        delay. The sender then replies with `Coming`, which restarts the rotation with that sender.
        """
        for origin, keys in sorted(op.lacking().items()):
            alive = self.done_there[origin] < PAST_ALL
            last_chunk_at = self.heard.get(self.hosts[origin].peer)
            if alive and last_chunk_at is not None and now - last_chunk_at < self.settings.repair_after_s:
                continue
            attempt = op.asked[origin] = op.asked.get(origin, -1) + 1
            keys_by_host: dict[int, list[Key]] = {}
            for key in keys[:AT_ONCE]:
                candidates = [origin] * alive + self._others_with(op, key)
                if candidates:
                    keys_by_host.setdefault(candidates[attempt % len(candidates)], []).append(key)
            for host, host_keys in sorted(keys_by_host.items()):
                self._want(op, host, host_keys, out)
        self._announce(op, out)

    def _announce(self, op: Op, out: list[Effect]) -> None:
        """Publish which chunks of a delayed operation are here, in case another machine is missing them."""
        if op.plan is None:
            return
        complete_parts = [part for part, remaining in op.part_left.items() if remaining == 0]
        receives = op.local.receives
        has_results = any(receives) and all(map(int.__le__, receives, op.piece_done))
        out.append(
            Publish(Have(peer=self.me, gid=self.hex, seq=op.seq, parts=complete_parts, results=has_results))
        )

    def asked_again(self, host: int, seq: int, now: float) -> None:
        """Record that a machine requested chunks that were already sent.

        `seq` is an operation or `POINT_TO_POINT_SEQ`. A repeated request is not an error in itself. It is
        normal on a slow link, and a third machine may supply the chunks if one route is broken. The records
        are used only by `on_mtu_black_hole`.
        """
        since, last = self.asking.pop((host, seq), (now, now))
        self.asking[host, seq] = (since if now - last < LATELY_S else now, now)
        if len(self.asking) > REMEMBERED:
            del self.asking[next(iter(self.asking))]

    def large_lost(self, peers: Iterable[PeerId], now: float, out: list[Effect]) -> None:
        """Fail the operations that `peers` are waiting for, after the driver detected an MTU black hole."""
        self.asking = {key: times for key, times in self.asking.items() if now - times[1] < LATELY_S}
        grace_s = HELP_S if len(self.hosts) > 2 else 0.0
        hosts = {self.host_of[peer] for peer in peers if peer in self.host_of}
        for (host, seq), (since, _) in sorted(self.asking.items(), key=lambda row: row[0][1]):
            if self.broken or host not in hosts or now - since < grace_s:
                continue
            if seq != MESSAGES and (seq not in self.ops or self.done_there[host] > seq):
                continue
            subject = "Point-to-point messages" if seq == MESSAGES else f"Operation {seq}"
            text = (
                f"{subject} of group {self.name!r} failed: small packets from "
                f"{self.machine(self.here)} reach {self.machine(host)}, "
                f"but large packets are lost. {FIX}"
            )
            self.given_up.setdefault(host, self.done_there[host])  # The failure is resent if it reconnects.
            self.fail(seq or self.next_op, "PeerUnreachable", text, now, out)

    # ------------------------------------------------------------------------- failure
    @property
    def next_op(self) -> int:
        """The first sequence number that no local rank has called yet."""
        return max(self.done, *self.next_post.values(), 1)

    def _fail_from_here(self, code: str, text: str, now: float, out: list[Effect]) -> None:
        """Fail the group from its next operation onward, because a point-to-point message failed."""
        self.fail(self.next_op, code, text, now, out)

    def fail(
        self, seq: int, code: str, text: str, now: float, out: list[Effect], *, tell: bool = True
    ) -> None:
        """Fail all messages and every operation from `seq` onward.

        With `notify_peers`, the failure is also sent to the other machines.
        """
        if self.limit is not None:
            if self.broken and self.limit[0] <= seq:
                return
            seq = min(seq, self.limit[0])  # Operations ruled out by a clean departure stay ruled out.
        self.limit = (seq, code, text)
        self.broken = True
        self.closes_late = False
        out.extend(Fail(self.gid, rank, seq, code, text) for rank in self.living)
        for op in [op for op in self.ops.values() if op.seq >= seq]:
            # A rank may not have read its complete result yet, so keep the buffer until it has.
            if not (op.complete and op.unconsumed):
                del self.ops[op.seq]
                out.append(CloseOp(self.gid, op.seq))
        if tell:
            self._to_all(self.failure(), out)
        self.messages.fail(out)
        self._resume(now, out)

    def failure(self, host: int = -1) -> GroupFailed:
        """Build the message that reports this group's failure to another machine.

        Pass `host` for a machine that was declared failed but came back. The failure then starts no later
        than that machine's last watermark, because it will never get the chunks that it was missing.
        """
        assert self.limit is not None
        seq, code, text = self.limit
        seq = min(seq, self.given_up.get(host, seq))
        return GroupFailed(gid=self.hex, seq=seq, code=code, text=clip(text))

    def on_failed(self, host: int, message: GroupFailed, now: float, out: list[Effect]) -> None:
        """Handle a group failure reported by another machine.

        If the report says that this machine is gone, for example because it was suspended, the message is
        reworded so that it makes sense here.
        """
        this_machine = self.machine(self.here)
        text = message.text
        gone_prefix = f"{this_machine} is gone: "
        if text.startswith(gone_prefix):
            text = (
                f"This machine was dropped from the group: {self.machine(host)} declared "
                f"{this_machine} failed. Its reason: {text.removeprefix(gone_prefix)}"
            )
        self.fail(message.seq, message.code, text, now, out, tell=False)

    def _disagree(self, op: Op, host: int, out: list[Effect]) -> None:
        """Send this machine's descriptor to a machine that called a different operation with the same number.

        Either machine may consider the operation complete, for example as the source of a broadcast. The
        operation stays open until it fails, and chunks of later operations are declined.
        """
        if op.descriptor is None or not op.posted:
            return
        self.disputed = min(self.disputed, op.seq)
        rank = next(iter(op.posted))
        text = op.descriptor.encoded.decode()
        message = OpDescriptor(gid=self.hex, seq=op.seq, rank=rank, descriptor=text)
        out.append(Send(self.hosts[host].peer, message))

    def on_descriptor(self, host: int, message: OpDescriptor, now: float, out: list[Effect]) -> None:
        """Fail the group if another machine's descriptor for an operation differs from the local one."""
        if message.rank not in self.hosts[host].ranks:
            return
        remote_descriptor = decode_descriptor(message.descriptor.encode())
        op = self.ops.get(message.seq)
        if op is not None and op.descriptor is not None and op.descriptor != remote_descriptor and op.posted:
            rank = next(iter(op.posted))
            self._mismatch(message.seq, rank, op.descriptor, message.rank, remote_descriptor, now, out)

    def _mismatch(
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

    def left(self, event: RankLeft, now: float, out: list[Effect]) -> None:
        """Handle a local rank that left or failed."""
        if event.rank not in self.hosts[self.here].ranks:
            return  # The rank joined with a conflicting member table and has already received an error.
        if self.forming is not None and not self.forming.settled:
            text = (
                f"Group {self.name!r} did not form because {self.rank_text(event.rank)} left: {event.reason}"
            )
            self.local[event.rank] = False
            self.fail(0, "RankLost", text, now, out)
            return
        self.called_upto(event.rank, event.called)
        if event.clean:
            self._pass_over(event.called)
        self._leave(event, now, out)

    def _leave(self, event: RankLeft, now: float, out: list[Effect]) -> None:
        """Remove a local rank from the group and notify the other machines."""
        rank = event.rank
        clean = event.clean
        reason = event.reason
        if any(held.rank == rank for held in self.waiting):
            self.waiting.append(event)  # The rank's deferred operations must be posted first.
            return
        if not self.local.get(rank):
            return
        self.local[rank] = self.closes_late = False
        last_seq = self._last_handed_over(rank)
        sent_counts = self.messages.sender.sent_by(rank)
        if self.broken and self.limit is not None and self.limit[1] != "RankLost":
            # Send the real cause first, or a machine that missed it would blame this departure. `RankLost`
            # is left for each machine to determine, since one that called fewer operations may be unaffected.
            self._to_all(self.failure(), out)
        self._to_all(
            RankGone(
                gid=self.hex,
                rank=rank,
                last_seq=last_seq,
                clean=clean,
                reason=reason[:4000],
                mail=sent_counts,
            ),
            out,
        )
        for op in self.ops.values():
            op.forget(rank)
        self._rank_gone(rank, last_seq, clean, reason, [], now, out)
        if self.receipts is not None:
            self.receipts.ranks_left(now, out)
        self.close_ready(out)
        self.messages.rank_left(rank, now, out)

    def _last_handed_over(self, rank: int) -> int:
        """Return the last operation up to which this machine has all of a local rank's contributions."""
        last_seq = self.next_post.get(rank, 1) - 1
        for seq in sorted(self.ops):
            op = self.ops[seq]
            if seq <= last_seq and op.plan is not None and not op.handed_over(rank):
                return seq - 1
        return last_seq

    def on_rank_gone(self, host: int, message: RankGone, now: float, out: list[Effect]) -> None:
        """Handle the departure or failure of a rank on another machine."""
        if message.rank in self.hosts[host].ranks:
            last_seq = message.last_seq
            clean = message.clean
            reason = message.reason
            self._rank_gone(message.rank, last_seq, clean, reason, message.mail, now, out)

    def _rank_gone(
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
        self.gone[rank] = last_seq
        verb = "left the group" if clean else "failed"
        # `backend/create.py` expects the message to start with `rank_text`.
        text = f"{self.rank_text(rank)} {verb} after operation {last_seq}: {reason}"
        if not clean or any(seq > last_seq and op.posted and not op.complete for seq, op in self.ops.items()):
            self.fail(last_seq + 1, "RankLost", text, now, out, tell=False)
        elif self.limit is None or self.limit[0] > last_seq + 1:
            self.limit = (last_seq + 1, "RankLost", text)
        self.messages.rank_gone(
            rank, f"{self.rank_text(rank)} has left the group: {reason}", sent_counts, out
        )

    def peer_gone(self, host: int, reason: str, now: float, out: list[Effect]) -> None:
        """Handle the failure of another machine. The chunks that it already delivered remain usable."""
        text = f"{self.machine(host)} is gone: {reason}"  # `on_failed` matches this prefix on other peers.
        ranks = self.hosts[host].ranks
        if self.done_there[host] < PAST_ALL:
            self.given_up[host] = self.done_there[host]
            self.done_there[host] = PAST_ALL
            failed_seq = self._owed(host, text, now)
            if failed_seq or any(rank not in self.gone for rank in ranks):
                self.fail(failed_seq or self.next_op, "RankLost", text, now, out)
            if self.receipts is not None:
                self.receipts.machine_left(host, reason, now, out)
            self.close_ready(out)
        self.messages.host_gone(ranks, text, out)

    def _owed(self, host: int, text: str, now: float) -> int:
        """Return the first operation that is missing chunks that only a failed machine had, or 0 if none is.

        Earlier operations, whose missing chunks other machines hold, get `ORPHAN_TIMEOUT_S` to fetch them.
        """
        for seq in sorted(self.ops):
            op = self.ops[seq]
            if op.complete or (op.plan is not None and host not in op.lacking()):
                continue
            if op.plan is None or not self._obtainable(op, host):
                return seq
            self.orphans[seq] = (now + LAST_CHANCE_S, host, text)
            op.repair_at = self.next_repair = now
        return 0

    def _give_up_orphans(self, now: float, out: list[Effect]) -> None:
        """Fail operations that could not fetch a failed machine's chunks from other holders in time."""
        for seq, (deadline, host, text) in sorted(self.orphans.items()):
            op = self.ops.get(seq)
            if op is None or host not in op.lacking():
                del self.orphans[seq]
            elif now >= deadline:
                self.orphans.clear()
                self.fail(seq, "RankLost", text, now, out)
                return

    # ------------------------------------------------------------ timers and shutdown
    @property
    def deadline(self) -> float:
        """The time at which `tick` must run next."""
        at = min(self.tell_at, self.next_repair, self.messages.deadline, self.plans.deadline)
        return at if self.forming is None else min(at, self.forming.deadline)

    def tick(self, now: float, out: list[Effect]) -> None:
        """Run the timers that have expired."""
        if self.forming is not None:
            if now >= self.forming.deadline:
                self.forming.tick(now, out)
            if self.forming.over:
                self.forming = None
        if now < self.deadline:
            return
        if now >= self.tell_at:
            self._tell_done(out)
        if self.orphans:
            self._give_up_orphans(now, out)
        if now >= self.next_repair:
            self._repair(now, out)
        self.messages.tick(now, out)
        if self.plans.tick(now, out):
            self._resume(now, out)

    def _to_all(self, message: GroupFailed | Manifest | RankGone, out: list[Effect]) -> None:
        """Send a message to every other machine of the group."""
        out.extend(Send(host.peer, message) for index, host in enumerate(self.hosts) if index != self.here)

    @property
    def finished(self) -> bool:
        """Whether this machine has no work left for the group."""
        return self.deserted and not self.ops and not self.messages.sender.owes

    def close(self, out: list[Effect]) -> None:
        """Close the group and its remaining operations, and send the final watermark to all machines."""
        for index, host in enumerate(self.hosts):
            if index != self.here and self.done_there[index] < PAST_ALL:
                out.append(Send(host.peer, OpDone(gid=self.hex, upto=PAST_ALL)))
        out.extend(CloseOp(self.gid, seq) for seq in self.ops)
        self.ops.clear()
        self.messages.close(out)
        out.append(CloseGroup(self.gid))
