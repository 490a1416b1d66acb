"""The state of one collective operation on one machine."""

from __future__ import annotations

from typing import TypeAlias

from frogzmq.core.effects import Deliver, Effect, OpenOp, ReducePart, ReducePiece, SendChunk
from frogzmq.core.plan import LocalPlan, Part, Plan
from frogzmq.digests import root_of
from frogzmq.types import Descriptor, Digest, GroupId, PeerId, Role
from frogzmq.wire.limits import INLINE_BYTES
from frogzmq.wire.messages import ChunkHeader

DELIVER_BYTES = 4 << 20
"""Ranks are notified of result progress in steps of this size, which overlaps copying with few messages."""

ROLES = tuple(Role)
Key: TypeAlias = tuple[int, int, int]
"""Identifies a chunk within an operation as (role, part, index). The index is that of a span or a piece."""


class Op:
    """The state of operation `seq` of a group on machine `my_host` (an index into the plan's hosts).

    An operation goes through these stages, which overlap for different chunks:

    1. Local ranks post the operation and write their inputs.
    2. Once every rank of a local part has written a span that other machines reduce, the part chunk is
       produced (`ReducePart`) and pushed to those machines.
    3. Once all local and remote sources of a piece are available, the piece is reduced (`ReducePiece`). Its
       owner sends it to the receivers.
    4. Local ranks are notified as the readable prefix of their result grows (`Deliver`).

    The operation is *complete* when this machine has nothing left to produce or receive. Its group *closes*
    it when no other machine can still request its chunks.

    This class must not read a clock, touch payload bytes or iterate over sets. Chunks only change from absent
    to present, so arrivals commute. The order of events affects the order of effects, but never the result.
    """

    __slots__ = (
        "asked",
        "awaited",
        "complete",
        "delivered",
        "descriptor",
        "done_at",
        "early",
        "early_tags",
        "final",
        "gid",
        "have",
        "held",
        "here",
        "hold",
        "holders",
        "local",
        "missing",
        "next_span",
        "observed",
        "opened_at",
        "part_left",
        "parts_left",
        "piece_done",
        "pieces_left",
        "plan",
        "posted",
        "prefix",
        "ready",
        "receipt",
        "rejects",
        "repair_at",
        "repair_wait",
        "seq",
        "tag",
        "unconsumed",
        "unheard",
        "watched",
    )
    local: LocalPlan
    """Set together with `plan`, in `open`."""

    def __init__(self, gid: GroupId, seq: int, my_host: int, now: float, repair_after_s: float) -> None:
        self.gid = gid
        self.seq = seq
        self.here = my_host
        self.opened_at = now
        self.done_at = 0.0
        self.plan: Plan | None = None
        self.descriptor: Descriptor | None = None
        self.tag = b""
        self.posted: dict[int, float] = {}
        """Maps each local rank that has called the operation to its delay in seconds after `opened_at`."""
        self.ready: dict[int, int] = {}
        """The readable prefix length of each local rank's input."""
        self.have: dict[tuple[int, int], Digest | None] = {}
        """The digests of the available chunks, by (part, span) for part chunks and (-1, piece) for results.

        The digest is None for a local chunk that did not need to be hashed.
        """
        self.early: dict[Key, tuple[ChunkHeader, float]] = {}
        """Chunks that arrived before the plan was known, with their arrival times."""
        self.early_tags: dict[int, bytes] = {}
        """The descriptor tag of those early chunks, by sending machine."""
        self.parts_left = self.pieces_left = self.unheard = 0
        self.piece_done = bytearray()
        self.observed: list[tuple[tuple[int, ...], int, float]] = []
        """Completed contributions in arrival order, as (ranks, host, seconds after `opened_at`)."""
        self.delivered: dict[int, int] = {}
        """The result prefix length last reported to each local rank, or -1 if there was no report yet."""
        self.final: set[int] = set()
        """Local ranks that have been notified that the operation is done."""
        self.unconsumed: set[int] = set()
        """Local ranks that still have to copy their result out of the arena."""
        self.complete = False
        self.receipt = self.watched = False
        """Whether the group keeps receipts, and whether a pending receipt still needs the buffers."""
        self.hold = False
        """Whether to delay the completion of independent ranks, so that they do not run further ahead."""
        self.held: list[int] = []
        """Ranks whose completion was just delayed. The group moves them to its own queue."""
        self.repair_wait = repair_after_s
        self.repair_at = now + repair_after_s
        self.rejects: dict[Key, list[int]] = {}
        """For each chunk, the machines that sent a corrupted copy."""
        self.asked: dict[int, int] = {}
        """For each machine that owes chunks, the index of the latest attempt to get them from any holder."""
        self.awaited: dict[int, list[int]] = {}
        """For each other machine, the ranks that it has reported it is still waiting for."""
        self.holders: dict[int, set[int]] = {}
        """For each part, the machines that announced that they hold its chunks. Key -1 is the result."""

    def open(self, descriptor: Descriptor, local_plan: LocalPlan, out: list[Effect]) -> None:
        """Set the plan when the first local rank calls the operation, and process chunks that came early."""
        self.descriptor = descriptor
        self.local = local_plan
        self.plan = local_plan.plan
        self.tag = descriptor.digest(self.seq)[:8]
        self.parts_left = local_plan.parts_left
        self.pieces_left = local_plan.pieces_left
        self.unheard = local_plan.unheard
        self.piece_done = bytearray(local_plan.plan.pieces)
        self.next_span = local_plan.none_made.copy()
        self.prefix = local_plan.firsts.copy()
        """For each reader group, the first piece that is still missing."""
        self.missing = local_plan.missing.copy()
        self.part_left = local_plan.part_left.copy()
        out.append(OpenOp(self.gid, self.seq, local_plan, self.tag))
        if self.early:
            early = self.early
            self.early = {}
            for header, arrived_at in early.values():
                if self.wanted(header):  # The chunk could not be validated without the plan.
                    self.arrived(header, arrived_at, out)

    # ------------------------------------------------------------- contributions
    def post(
        self, rank: int, ready: int, now: float, out: list[Effect], digest: Digest | None = None
    ) -> None:
        """Record that a local rank called the operation, which must already be open.

        `digest` is the digest of the rank's whole input, if it is known.
        """
        self.posted[rank] = now - self.opened_at
        self.ready[rank] = 0
        self.delivered[rank] = -1
        self.more(rank, ready, now, out, digest)
        self._deliver(rank, out)

    def more(
        self, rank: int, ready_bytes: int, now: float, out: list[Effect], digest: Digest | None = None
    ) -> None:
        """Record that the first `ready_bytes` of a local rank's input are readable."""
        local_plan = self.local
        part = local_plan.part_of.get(rank)
        if part is None or ready_bytes < self.ready[rank]:
            return
        self.ready[rank] = ready_bytes
        is_complete = ready_bytes >= local_plan.gives[rank]
        if is_complete:
            self.observed.append(((rank,), self.here, now - self.opened_at))
            if rank in local_plan.alone and rank not in local_plan.reads:
                self._done(rank, out)
        self._make(part, now, out, digest)
        if is_complete and local_plan.plan.layout is not None:
            self._deliver_all(out)  # The rank's result may have been waiting only for this input.

    def _make(self, part: Part, now: float, out: list[Effect], digest: Digest | None) -> None:
        """Produce the chunks of a local part that all of its ranks have written so far."""
        ready_by_rank = self.ready
        local_plan = self.local
        if len(part.ranks) == 1:
            ready_bytes = ready_by_rank[part.ranks[0]]
        elif any(rank not in ready_by_rank for rank in part.ranks):
            return
        else:
            ready_bytes = min(ready_by_rank[rank] for rank in part.ranks)
        spans = local_plan.plan.cuts[part.index]
        targets = local_plan.targets[part.index]
        index = self.next_span[part.index]
        if len(spans) > 1 or len(part.ranks) > 1:
            digest = None
        while index < len(spans) and spans[index].stop <= ready_bytes:
            if self.receipt or targets[index]:
                if digest is not None:
                    self.part_reduced(part.index, index, digest, now, out)
                else:
                    out.append(ReducePart(self.gid, self.seq, part.index, index))
            else:  # The chunk stays here. It is reduced in one pass with the remote parts, while in cache.
                self._made(part.index, index, None, now, out)
            index += 1
        self.next_span[part.index] = index

    def part_reduced(self, part: int, span: int, digest: Digest, now: float, out: list[Effect]) -> None:
        """Send a reduced and hashed local part chunk to its reducers, and record it as available."""
        self._push(self.local.targets[part][span], (Role.PART, part, span), digest, out)
        self._made(part, span, digest, now, out)

    def _made(self, part: int, span: int, digest: Digest | None, now: float, out: list[Effect]) -> None:
        self.parts_left -= 1
        self._observe(part, span, digest, now, out)
        self.complete = not self.parts_left and not self.pieces_left

    # ------------------------------------------------------------------ arrivals
    def wanted(self, header: ChunkHeader) -> bool:
        """Return whether this machine is missing a chunk. False for duplicates and unexpected chunks."""
        plan = self.plan
        part = header.part
        index = header.index
        if plan is None:
            return (int(header.role), part, index) not in self.early
        start, stop = plan.chunk_bounds(header.role, part, index)
        if header.descriptor != self.tag or header.size != stop - start:
            return False
        if header.role != Role.PART:
            return self.local.receives[index] and not self.piece_done[index]
        is_expected = self.local.reduces[plan.piece_of(part, index)] and plan.parts[part].host != self.here
        return is_expected and (part, index) not in self.have

    def arrived(self, header: ChunkHeader, now: float, out: list[Effect]) -> None:
        """Record a verified chunk from another machine. `needs_chunk` must have returned True for it."""
        if self.plan is None:
            self.early[int(header.role), header.part, header.index] = header, now
            return
        if header.role == Role.PART:
            self._observe(header.part, header.index, header.digest, now, out)
        else:
            self.have[-1, header.index] = header.digest
            self._piece(header.index, out)
        self.complete = not self.parts_left and not self.pieces_left

    def _observe(self, part: int, span: int, digest: Digest | None, now: float, out: list[Effect]) -> None:
        """Record a part chunk as available, and reduce its piece if it was the last missing source."""
        local_plan = self.local
        plan = self.local.plan
        self.have[part, span] = digest
        piece = plan.piece_of(part, span)
        if not local_plan.reduces[piece]:
            return
        remaining = self.part_left[part] = self.part_left[part] - 1
        if self.unheard and remaining == local_plan.part_left[part] - 1:
            self.unheard -= 1
            if not self.unheard:
                self._deliver_all(out)
        source = plan.parts[part]
        if remaining == 0 and source.host != self.here:
            self.observed.append((source.ranks, source.host, now - self.opened_at))
        self.missing[piece] -= 1
        if self.missing[piece] == 0:
            out.append(
                ReducePiece(self.gid, self.seq, piece, bool(local_plan.hands_out[piece]), local_plan.quick)
            )
            if local_plan.quick:
                self._piece(piece, out)

    # ------------------------------------------------------------------- results
    def piece_reduced(self, piece: int, digest: Digest | None, out: list[Effect]) -> None:
        """Record a piece that was reduced here, and send it to the receivers if this machine owns it."""
        if digest is not None:
            self._push(self.local.hands_out[piece], (Role.RESULT, 0, piece), digest, out)
            self.have[-1, piece] = digest
        self._piece(piece, out)
        self.complete = not self.parts_left and not self.pieces_left

    def _piece(self, piece: int, out: list[Effect]) -> None:
        """Mark a piece as done, and notify the ranks whose readable prefix has grown."""
        self.piece_done[piece] = 1
        self.pieces_left -= 1
        index = self.local.readers_of[piece]
        if piece != self.prefix[index]:
            return
        readers = self.local.readers[index]
        gap = self.piece_done.find(0, piece, readers.last)
        self.prefix[index] = readers.last if gap < 0 else gap
        for rank in readers.ranks:
            if rank in self.delivered:
                self._deliver(rank, out)

    def _deliver_all(self, out: list[Effect]) -> None:
        """Retry delivery for every local rank, after a condition that blocked it may have cleared."""
        for rank in self.delivered:
            self._deliver(rank, out)

    def _deliver(self, rank: int, out: list[Effect]) -> None:
        """Notify a rank if its result is complete, or if the readable prefix has grown by a full step."""
        local_plan = self.local
        index = local_plan.reader.get(rank)
        if index is None or rank in self.final or self.unheard:
            return
        readers = local_plan.readers[index]
        prefix = self.prefix[index]
        if prefix == readers.last:
            # If the rank were finished earlier, it would stop writing the rest of its input.
            if self.ready[rank] >= local_plan.gives.get(rank, 0):
                self._done(rank, out)
        elif prefix > readers.first and rank in local_plan.reads:
            ready_bytes = local_plan.plan.bounds(prefix)[0] - readers.start
            if ready_bytes - max(self.delivered[rank], 0) >= DELIVER_BYTES:
                self.delivered[rank] = ready_bytes
                out.append(Deliver(self.gid, self.seq, rank, ready_bytes, False))

    def _done(self, rank: int, out: list[Effect]) -> None:
        """Finish a rank, unless it is an independent rank that has run too far ahead of the others."""
        if self.hold and rank in self.local.alone:
            self.held.append(rank)
        else:
            self.finish(rank, out)

    def finish(self, rank: int, out: list[Effect]) -> None:
        """Notify a rank that the operation is done and that its result, if it has one, is complete."""
        if rank in self.final:
            return
        self.final.add(rank)
        interval = self.local.reads.get(rank)
        result_bytes = -1 if interval is None else interval.stop - interval.start
        # A rank that has left will not read its result.
        if result_bytes > INLINE_BYTES and rank in self.delivered:
            self.unconsumed.add(rank)
        out.append(Deliver(self.gid, self.seq, rank, result_bytes, True))

    # -------------------------------------------------------------------- repair
    def _push(self, hosts: tuple[int, ...], key: Key, digest: Digest, out: list[Effect]) -> None:
        if hosts:
            header = self._header(key, digest)
            machines = self.local.plan.hosts
            out += [SendChunk(machines[host].peer, header) for host in hosts]

    def _header(self, key: Key, digest: Digest) -> ChunkHeader:
        role, part, index = key
        start, stop = self.local.plan.chunk_bounds(role, part, index)
        fields = self.gid, self.seq, ROLES[role], part, index, stop - start, digest, self.tag, 0
        return tuple.__new__(ChunkHeader, fields)  # Twice as fast as the NamedTuple constructor.

    def lacking(self) -> dict[int, list[Key]]:
        """Return the missing chunks, grouped by the machine that is supposed to send them."""
        plan = self.plan
        missing = dict[int, list[Key]]()
        for piece in range(plan.pieces) if plan is not None else ():
            assert plan is not None
            if self.piece_done[piece]:
                continue
            if self.local.reduces[piece]:
                for part, span in plan.sources(piece):
                    host = plan.parts[part].host
                    if host != self.here and (part, span) not in self.have:
                        missing.setdefault(host, []).append((int(Role.PART), part, span))
            elif self.local.receives[piece]:
                missing.setdefault(plan.sender(piece), []).append((int(Role.RESULT), 0, piece))
        return missing

    def owes(self, key: Key) -> bool:
        """Return whether `key` is a piece that this machine will send once it has been reduced."""
        role, _, index = key
        plan = self.plan
        if plan is None or role != Role.RESULT or index >= plan.pieces or self.piece_done[index]:
            return False
        return plan.sender(index) == self.here

    def root(self, part: int) -> Digest | None:
        """Return the root digest of a part, or None unless the digests of all its chunks are known here."""
        digests = [self.have.get((part, span)) for span in range(len(self.local.plan.cuts[part]))]
        known = [digest for digest in digests if digest is not None]
        return root_of(known) if len(known) == len(digests) else None

    def holds(self, key: Key) -> bool:
        """Return whether a chunk is available here, which means that it has been or is being sent."""
        role, part, index = key
        if role == Role.PART:
            return (part, index) in self.have
        done = self.plan is not None and index < self.plan.pieces and bool(self.piece_done[index])
        return done or (-1, index) in self.have

    def resend(self, key: Key, peer: PeerId, out: list[Effect]) -> bool:
        """Retransmit any available chunk, even another machine's. Returns whether it was sent."""
        role, part, index = key
        plan = self.plan
        if plan is None:
            return False
        digest = self.have.get((part, index) if role == Role.PART else (-1, index))
        if digest is None and role == Role.RESULT and index < plan.pieces and self.piece_done[index]:
            sources = plan.sources(index)
            digest = self.have.get(sources[0]) if len(sources) == 1 else None  # It equals its only source.
        if digest is not None:
            out.append(SendChunk(peer, self._header(key, digest)))
        return digest is not None

    # --------------------------------------------------------------------- ranks
    def handed_over(self, rank: int) -> bool:
        """Return whether a local rank has called the operation and written its whole input."""
        if rank not in self.posted:
            return False
        return rank not in self.local.part_of or self.ready[rank] >= self.local.gives[rank]

    def absent(self, ranks: tuple[int, ...]) -> list[int]:
        """Return those of the local `ranks` whose input is needed but not complete."""
        return [
            rank
            for rank in ranks
            if not self.handed_over(rank) and (self.plan is None or rank in self.local.part_of)
        ]

    def forget(self, rank: int) -> None:
        """Stop delivering to a local rank that has left. Its input remains usable."""
        self.delivered.pop(rank, None)
        self.unconsumed.discard(rank)
