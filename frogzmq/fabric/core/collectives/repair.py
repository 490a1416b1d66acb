"""Requests the chunks that a group's operations are missing, and answers the requests of other machines."""

from __future__ import annotations

import math
from collections.abc import Container, Iterable
from typing import NamedTuple, TypeAlias

from frogzmq.base.types import REDUCING, Digest, PeerId, Role
from frogzmq.fabric.core.collectives.op import HASH_ROLE, ChunkKey, Op
from frogzmq.fabric.core.collectives.receipts import ReceiptLog
from frogzmq.fabric.core.connections.flow_control import FlowControl
from frogzmq.fabric.core.effects import Effect, Publish, Send
from frogzmq.fabric.core.events import BlocksMissing
from frogzmq.fabric.core.group_state import FINAL_WATERMARK, GroupState
from frogzmq.fabric.core.plan.model import Plan
from frogzmq.fabric.core.settings import Counters
from frogzmq.fabric.wire.frames import ChunkHeader
from frogzmq.fabric.wire.limits import LISTED_HASHES
from frogzmq.fabric.wire.messages.collectives import (
    ChunksInFlight,
    ContributionHash,
    Have,
    OpDone,
    RanksLate,
    Want,
    WantBlocks,
)
from frogzmq.fabric.wire.messages.groups import Loss

RESULT_PART = -1
"""The key in `Op.holders` that stands for the result pieces instead of a part."""
MAX_CORRUPT_COPIES = 3
"""An operation fails after this many corrupted copies of one chunk. The error names the senders."""
IN_FLIGHT_DELAY_FACTOR = 2
"""Caps the repair delay, as a multiple of `repair_after_s`, after a machine reports chunks in flight."""
MAX_REPAIR_CHUNKS = 64
"""The maximum number of chunks that one repair attempt requests for each machine that owes chunks."""
REBUILD_TIMEOUT_S = 3.0
"""Until this long after an operation's first local call, chunks that arrived as references are not requested.

The rank whose tensor they are compared with may call the operation later than another local rank.
"""
ORPHAN_TIMEOUT_S = 3.0
"""An operation fails if other holders supply none of a failed machine's chunks for this long."""
BLACK_HOLE_GRACE_S = 12.0
"""With more than two machines, how long other holders get to supply a chunk that an MTU black hole blocks.

An MTU (maximum transmission unit) black hole is a route that silently drops large packets.
"""
REPAIR_REQUEST_TTL_S = 12.0
"""A request that is not repeated within this time counts as fulfilled. Repair delays are always shorter."""
MAX_REPAIR_REQUESTS = 1024
"""The size limit of `Repairs.requests`. An operation whose entry is evicted fails by timeout instead."""
POINT_TO_POINT_SEQ = 0
"""The sequence number in `Repairs.requests` that stands for point-to-point messages."""
MTU_ADVICE = (
    "A VPN, tunnel or router on the route has a smaller MTU and does not report it. Set tcp_mss = 1180 in "
    "the peer configuration of both machines, or lower the MTU of the network interface between them."
)

RepairMessage: TypeAlias = Want | WantBlocks | Have | ChunksInFlight | RanksLate


class Orphan(NamedTuple):
    """An operation that is missing `num_chunks` chunks of a failed machine, which others hold."""

    deadline: float
    num_chunks: int
    text: str  # The error if the deadline passes.
    loss: Loss


def planned_holders(plan: Plan, key: ChunkKey) -> tuple[int, ...]:
    """Return the machines that will hold a chunk according to the plan. Its origin comes first."""
    role, part, index = key
    if role == HASH_ROLE:
        origin = plan.parts[part].host
        return (origin, *plan.part_targets(part, 0)) if plan.is_replicated else (origin,)
    if role == Role.PART:
        return (plan.origin(*key), *plan.part_targets(part, index))
    reducers = () if plan.descriptor.kind in REDUCING else plan.reducers(index)
    return tuple(dict.fromkeys((plan.sender(index), *reducers, *plan.receivers(index))))


def _find_chunks(op: Op, host: int, digests: list[tuple[int, str]]) -> list[ChunkKey]:
    """Return the chunks that `host` has requested as (part, digest), as far as they are known here."""
    spans = {part: op.hashes.find(part, host) for part in dict(digests)}
    found = [(part, spans[part].get(Digest(bytes.fromhex(digest)))) for part, digest in digests]
    return [(Role.PART, part, span) for part, span in found if span is not None]


class Repairs:
    """The repair protocol of one group.

    Chunks are pushed according to the plan, so no request is needed in the normal case. Each machine knows
    exactly which chunks it is missing. If nothing arrives for a while, it starts a *repair*: it sends `Want`
    to a *holder*, which is any machine that has the missing chunks. Holders are known from `Have`, which
    machines publish for delayed operations, and from watermarks, because a machine that has completed an
    operation has all its chunks.

    In mode `faithful`, `Have` also passes on contribution hashes, and `Want` names chunks by their digests
    once those are known. This is eager push with lazy repair, as in Plumtree (Leitão et al. 2007).

    `last_chunk_at` is shared by all groups and holds the arrival time of the latest chunk from each peer.
    """

    def __init__(
        self,
        group: GroupState,
        receipts: ReceiptLog | None,
        flow_control: FlowControl,
        stats: Counters,
        last_chunk_at: dict[PeerId, float],
    ) -> None:
        self.group = group
        self.receipts = receipts
        self.flow_control = flow_control
        self.stats = stats
        self.last_chunk_at = last_chunk_at
        self.deadline = math.inf
        """The time at which `run` must be called next."""
        self.orphans: dict[tuple[int, int], Orphan] = {}  # By sequence number and failed machine.
        self.requests: dict[tuple[int, int], tuple[float, float]] = {}
        """Maps (host, seq) to the times of the first and latest requests for already sent chunks."""

    def handle(self, host: int, message: RepairMessage, now: float, out: list[Effect]) -> None:
        """Handle a message from another machine."""
        match message:
            case Want():
                self._on_want(host, message, now, out)
            case WantBlocks():
                self._on_want_blocks(host, message, out)
            case Have():
                self._on_have(host, message, now, out)
            case ChunksInFlight():
                self._on_chunks_in_flight(host, message, now)
            case RanksLate():
                self._on_late(host, message)

    def _other_holders(self, op: Op, key: ChunkKey) -> list[int]:
        """Return the machines that can supply a chunk instead of its planned sender, own site first.

        These are known to hold it, or produce it themselves.
        """
        group = self.group
        plan = op.local_plan.plan
        watermarks = group.host_watermarks
        planned = planned_holders(plan, key)
        if key[0] == HASH_ROLE:
            sender = planned[0]
            announced = set[int]()  # A `Have` would have brought the hash itself.
        else:
            sender = plan.previous_hop(group.my_host, *key)
            announced = op.holders.get(key[1] if key[0] == Role.PART else RESULT_PART, set())
        holders = [
            host
            for host in planned
            if host not in (group.my_host, sender)
            and watermarks[host] < FINAL_WATERMARK
            and (host in announced or op.seq < watermarks[host] or host == planned[0])
        ]
        if plan.routes:
            holders.sort(key=lambda host: plan.site_of[host] != plan.site_of[group.my_host])
        return holders

    def is_available_elsewhere(self, op: Op, origin: int) -> bool:
        """Return whether every missing chunk from `origin` is known to be held by another machine."""
        return all(self._other_holders(op, key) for key in op.missing_chunks().get(origin, ()))

    def _send_want(
        self, op: Op, host: int, keys: list[ChunkKey], out: list[Effect], *, arrived: bool = False
    ) -> None:
        """Request chunks from a machine. `arrived` means that a copy was received but was corrupted."""
        addresses = {part: op.hashes.addresses(part) for part in {key[1] for key in keys}}
        positions, digests, hashes = [], [], []
        for role, part, index in keys:
            if role == HASH_ROLE:
                hashes.append(part)
            elif role == Role.PART and index in addresses[part]:
                digests.append((part, addresses[part][index].hex()))
            else:
                positions.append((role, part, index))
        self.stats.repairs_asked += len(positions) + len(digests)
        peer = self.group.hosts[host].peer
        self.flow_control.send_credit(peer, out)
        want = Want(
            gid=self.group.gid_hex,
            seq=op.seq,
            items=positions,
            digests=digests,
            hashes=hashes,
            arrived=arrived,
            tag=op.tag.hex(),
        )
        out.append(Send(peer, want))

    def _on_want(self, host: int, message: Want, now: float, out: list[Effect]) -> None:
        """Retransmit the requested chunks that are available, and report local ranks that are late."""
        group = self.group
        op = group.ops.get(message.seq)
        peer = group.hosts[host].peer
        if op is not None and op.plan is not None:
            for part in message.hashes:
                op.send_hash(part, host, out)
            keys = [*message.items, *_find_chunks(op, host, message.digests)]
            if not message.arrived and any(op.has_chunk(key) for key in keys):
                self.record_request(host, op.seq, now)
            in_flight = False
            for key in keys:
                if key[0] not in (Role.PART, Role.RESULT):
                    continue
                arrived = message.arrived
                if op.will_send(key) or self.flow_control.is_pending(
                    peer, op.gid, op.seq, key, now, arrived=arrived
                ):
                    in_flight = True
                elif op.resend(key, peer, out):
                    self.stats.repairs_answered += 1
            if in_flight:
                out.append(Send(peer, ChunksInFlight(gid=group.gid_hex, seq=op.seq)))
        late_ranks = self.late_ranks(message.seq)
        # This must come last, because `ChunksInFlight` clears the receiver's list of late ranks.
        if late_ranks or not (message.items or message.digests):
            out.append(Send(peer, RanksLate(gid=group.gid_hex, seq=message.seq, ranks=late_ranks)))

    def request_blocks(self, event: BlocksMissing, now: float, out: list[Effect]) -> None:
        """Immediately request the omitted blocks of a chunk from its sender."""
        header = event.header
        op = self.group.ops.get(header.seq)
        if op is not None:
            key = (int(header.role), header.part, header.index)
            op.sparse_chunks.discard(key)
            self.last_chunk_at[event.peer] = now
            want = WantBlocks(
                gid=self.group.gid_hex, seq=op.seq, chunk=key, blocks=event.blocks, has_cache=event.has_cache
            )
            out.append(Send(event.peer, want))

    def _on_want_blocks(self, host: int, message: WantBlocks, out: list[Effect]) -> None:
        op = self.group.ops.get(message.seq)
        if op is not None and message.chunk[0] in (Role.PART, Role.RESULT):
            op.resend(message.chunk, self.group.hosts[host].peer, out, message)

    def late_ranks(self, seq: int) -> list[int]:
        """Return the live local ranks that have not finished contributing to an operation."""
        group = self.group
        op = group.ops.get(seq)
        if op is None:
            return [] if seq < group.watermark else sorted(group.live_ranks)
        return sorted(op.pending_ranks(tuple(group.live_ranks)))

    def _on_late(self, host: int, message: RanksLate) -> None:
        """Record which of its own ranks another machine is still waiting for."""
        op = self.group.ops.get(message.seq)
        if op is not None:
            op.late_remote_ranks[host] = [
                rank for rank in message.ranks if rank in self.group.hosts[host].ranks
            ]

    def _on_chunks_in_flight(self, host: int, message: ChunksInFlight, now: float) -> None:
        """Handle a reply that the requested chunks are in flight, and keep waiting for that machine.

        The request is repeated soon, because the sender may find that its chunks are not arriving. Other
        holders are tried after that.
        """
        group = self.group
        self.last_chunk_at[group.hosts[host].peer] = now
        op = group.ops.get(message.seq)
        if op is not None:
            op.repair_attempts.pop(host, None)
            op.late_remote_ranks.pop(host, None)
            op.repair_delay_s = min(op.repair_delay_s, IN_FLIGHT_DELAY_FACTOR * group.settings.repair_after_s)
            self._schedule(op, now + op.repair_delay_s)

    def _on_have(self, host: int, message: Have, now: float, out: list[Effect]) -> None:
        """Record what another machine holds, and schedule a repair if that adds a new holder.

        The repair is not immediate. The original sender may have just been asked, and may still reply that
        the chunks are in flight.
        """
        op = self.group.ops.get(message.seq)
        if op is None or op.plan is None or op.complete:
            return
        parts = [part for part in message.parts if part < len(op.plan.parts)]
        has_new_holder = False
        for holder_key in [*parts, RESULT_PART] if message.results else parts:
            holders = op.holders.setdefault(holder_key, set())
            has_new_holder = has_new_holder or host not in holders
            holders.add(host)
        if has_new_holder and op.repair_attempts:
            self._schedule(op, now + self.group.settings.repair_after_s)
        for part, hash_ in message.hashes:
            op.on_hash(
                ContributionHash(gid=message.gid, seq=op.seq, part=part, hash=hash_, tag=message.tag), out
            )
        self.group.update_op(op, now, out)

    def on_reconnect(self, now: float) -> None:
        """Reset the repair backoff after a link to a machine was reestablished.

        The backoff grows during an outage. Both ends reset it, so lost chunks are requested soon.
        """
        for op in self.group.ops.values():
            op.repair_delay_s = self.group.settings.repair_after_s
            self._schedule(op, now + op.repair_delay_s)

    def _schedule(self, op: Op, at: float) -> None:
        """Make sure that the next repair attempt for an operation happens no later than `at`."""
        op.repair_at = min(op.repair_at, at)
        self.deadline = min(self.deadline, op.repair_at)

    def run(self, now: float, out: list[Effect]) -> None:
        """Request overdue chunks, watermarks and receipts, with exponential backoff."""
        group = self.group
        self.deadline = math.inf
        for seq in sorted(group.ops):
            op = group.ops[seq]
            if now >= op.repair_at:
                if op.complete:
                    for host, machine in enumerate(group.hosts):
                        # One of the two machines may have missed the other's watermark.
                        if host != group.my_host and group.host_watermarks[host] <= seq:
                            out.append(
                                Send(machine.peer, OpDone(gid=group.gid_hex, upto=group.watermark, ask=True))
                            )
                    # Below the watermark, `Have` is redundant: the watermark implies that the chunks are
                    # here.
                    if seq >= group.watermark:
                        self._publish_have(op, out)
                    if op.receipt_pending and self.receipts is not None:
                        self.receipts.request_missing(seq, out)
                else:
                    self._request_missing(op, now, out)
                op.repair_delay_s = min(op.repair_delay_s * 2, 8 * group.settings.repair_after_s)
                op.repair_at = now + op.repair_delay_s
            self.deadline = min(self.deadline, op.repair_at)

    def _request_missing(self, op: Op, now: float, out: list[Effect]) -> None:
        """Request missing chunks, rotating between the original sender and the other known holders.

        Nothing is requested for a machine whose chunks are still arriving. The rest is in flight, and a
        duplicate would only waste bandwidth. On a slow link, a single chunk can take longer than the repair
        delay. The sender then replies with `ChunksInFlight`, which restarts the rotation with that sender.
        """
        group = self.group
        missing = op.missing_chunks()
        is_stalled = bool(missing)
        is_rebuilding = now < op.opened_at + min(op.posted.values(), default=0.0) + REBUILD_TIMEOUT_S
        for origin, keys in sorted(missing.items()):
            alive = group.host_watermarks[origin] < FINAL_WATERMARK
            last_chunk_at = self.last_chunk_at.get(group.hosts[origin].peer)
            if alive and last_chunk_at is not None and now - last_chunk_at < group.settings.repair_after_s:
                is_stalled = False
                continue
            attempt = op.repair_attempts[origin] = op.repair_attempts.get(origin, -1) + 1
            keys_by_host: dict[int, list[ChunkKey]] = {}
            for key in keys[:MAX_REPAIR_CHUNKS]:
                if is_rebuilding and alive and key in op.sparse_chunks:
                    continue
                candidates = self._other_holders(op, key)
                if alive:
                    candidates = [origin, *candidates]
                if candidates:
                    keys_by_host.setdefault(candidates[attempt % len(candidates)], []).append(key)
            for host, host_keys in sorted(keys_by_host.items()):
                self._send_want(op, host, host_keys, out)
        if is_stalled and op.seq == group.watermark and op.local_plan.plan.routes:
            self._ask_for_late_ranks(op, missing, out)
        self._publish_have(op, out)

    def _ask_for_late_ranks(self, op: Op, asked: Container[int], out: list[Effect]) -> None:
        """Ask the machines whose data comes through a gateway, so that a timeout can name the late rank."""
        for host, watermark in enumerate(self.group.host_watermarks):
            if watermark > op.seq:
                op.late_remote_ranks.pop(host, None)
            elif host != self.group.my_host and host not in asked:
                self._send_want(op, host, [], out)

    def _publish_have(self, op: Op, out: list[Effect]) -> None:
        """Publish which chunks and hashes of a delayed operation are here, in case others lack them."""
        if op.plan is None:
            return
        complete_parts = [part for part, remaining in op.chunks_left_by_part.items() if remaining == 0]
        receives = op.local_plan.receives
        # Whether every piece that this machine receives is done (`a <= b` means "a implies b").
        has_results = any(receives) and all(map(int.__le__, receives, op.piece_done))
        group = self.group
        hashes = [
            (part.index, held.hash.hex())
            for part in op.plan.parts[:LISTED_HASHES]
            if op.plan.is_replicated and (held := op.hashes.held_for(part.index, group.my_host))
        ]
        have = Have(
            peer=group.me,
            gid=group.gid_hex,
            seq=op.seq,
            parts=complete_parts,
            results=has_results,
            hashes=hashes,
            tag=op.tag.hex(),
        )
        out.append(Publish(have, [host.peer for host in group.hosts if host.peer != group.me]))

    def record_request(self, host: int, seq: int, now: float) -> None:
        """Record that a machine requested chunks that were already sent.

        `seq` is an operation or `POINT_TO_POINT_SEQ`. A repeated request is not an error in itself. It is
        normal on a slow link, and a third machine may supply the chunks if one route is broken. The records
        are used only by `on_mtu_black_hole`.
        """
        since, last = self.requests.pop((host, seq), (now, now))
        self.requests[host, seq] = (since if now - last < REPAIR_REQUEST_TTL_S else now, now)
        if len(self.requests) > MAX_REPAIR_REQUESTS:
            del self.requests[next(iter(self.requests))]

    def on_mtu_black_hole(self, peers: Iterable[PeerId], now: float, out: list[Effect]) -> None:
        """Fail the operations that `peers` are waiting for, after the driver detected an MTU black hole."""
        group = self.group
        self.requests = {
            key: times for key, times in self.requests.items() if now - times[1] < REPAIR_REQUEST_TTL_S
        }
        grace_s = BLACK_HOLE_GRACE_S if len(group.hosts) > 2 else 0.0
        hosts = {group.host_of[peer] for peer in peers if peer in group.host_of}
        for (host, seq), (since, _) in sorted(self.requests.items(), key=lambda row: row[0][1]):
            if group.broken or host not in hosts or now - since < grace_s:
                continue
            if seq != POINT_TO_POINT_SEQ and (seq not in group.ops or group.host_watermarks[host] > seq):
                continue
            subject = "Point-to-point messages" if seq == POINT_TO_POINT_SEQ else f"Operation {seq}"
            text = (
                f"{subject} of group {group.name!r} failed: small packets from "
                f"{group.machine_text(group.my_host)} reach {group.machine_text(host)}, "
                f"but large packets are lost. {MTU_ADVICE}"
            )
            # Record the machine as failed, so that it is sent this failure again if it reconnects.
            group.failed_hosts.setdefault(host, group.host_watermarks[host])
            group.fail(seq or group.next_op, "PeerUnreachable", text, now, out)

    def on_corrupt_chunk(self, peer: PeerId, header: ChunkHeader, now: float, out: list[Effect]) -> None:
        """Handle a corrupted chunk by requesting it again, from another holder if there is one.

        After `MAX_CORRUPT_COPIES` corrupted copies, the operation fails with an error that names the senders.
        """
        group = self.group
        op = group.ops.get(header.seq)
        if op is None or op.plan is None or not op.needs_chunk(header):
            return
        key: ChunkKey = (int(header.role), header.part, header.index)
        senders = op.corrupt_senders.setdefault(key, [])
        senders.append(group.host_of[peer])
        if len(senders) >= MAX_CORRUPT_COPIES:
            names = ", ".join(sorted({group.machine_text(host) for host in senders}))
            text = (
                f"Operation {op.seq} {op.plan.descriptor.describe()} failed: a chunk from {names} arrived "
                f"corrupted {len(senders)} times. Check that machine's memory, disk and network."
            )
            group.fail(op.seq, "IntegrityError", text, now, out)
            return
        holders = [*self._other_holders(op, key), *planned_holders(op.plan, key)]
        candidates = [
            holder
            for holder in holders
            if holder not in (group.my_host, *senders) and group.host_watermarks[holder] < FINAL_WATERMARK
        ]
        self._send_want(op, candidates[0] if candidates else group.host_of[peer], [key], out, arrived=True)

    def first_unrecoverable_op(self, host: int, text: str, loss: Loss, now: float) -> int:
        """Return the first operation that is missing chunks that only a failed machine had, or 0 if none is.

        Earlier operations, whose missing chunks other machines hold, get `ORPHAN_TIMEOUT_S` to fetch them.
        """
        group = self.group
        for seq in sorted(group.ops):
            op = group.ops[seq]
            if op.complete or (op.plan is not None and host not in op.missing_chunks()):
                continue
            if op.plan is None or not self.is_available_elsewhere(op, host):
                return seq
            num_chunks = len(op.missing_chunks()[host])
            self.orphans[seq, host] = Orphan(now + ORPHAN_TIMEOUT_S, num_chunks, text, loss)
            op.repair_delay_s = group.settings.repair_after_s
            op.repair_at = self.deadline = now
        return 0

    def expire_orphans(self, now: float, out: list[Effect]) -> None:
        """Fail operations that could not fetch a failed machine's chunks from other holders in time."""
        group = self.group
        has_progress = False  # Later operations wait for the chunks of earlier ones.
        for (seq, host), orphan in sorted(self.orphans.items()):
            op = group.ops.get(seq)
            num_chunks = 0 if op is None else len(op.missing_chunks().get(host, ()))
            has_progress = has_progress or num_chunks < orphan.num_chunks
            if op is None or not num_chunks:
                del self.orphans[seq, host]
            elif has_progress:
                self.orphans[seq, host] = orphan._replace(
                    deadline=now + ORPHAN_TIMEOUT_S, num_chunks=num_chunks
                )
                op.repair_delay_s = group.settings.repair_after_s
                op.repair_attempts.pop(host, None)  # Another holder would only send duplicates.
            elif now >= orphan.deadline:
                group.fail(seq, "RankLost", orphan.text, now, out, loss=orphan.loss)
