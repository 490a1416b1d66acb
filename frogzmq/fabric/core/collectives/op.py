"""The state of one collective operation on one machine."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TypeAlias

from frogzmq.base.digests import NO_DIGEST, root_of
from frogzmq.base.types import Descriptor, Digest, GroupId, PeerId, Role
from frogzmq.fabric.core.collectives.hashes import Contribution, ContributionHashes
from frogzmq.fabric.core.effects import Deliver, Effect, OpenOp, ReducePart, ReducePiece, Send, SendChunk
from frogzmq.fabric.core.plan.local import LocalPlan
from frogzmq.fabric.core.plan.model import Part, Plan
from frogzmq.fabric.wire.frames import ChunkHeader
from frogzmq.fabric.wire.limits import INLINE_BYTES, LISTED_HASHES
from frogzmq.fabric.wire.messages.collectives import ContributionHash, WantBlocks

DELIVERY_STEP_BYTES = 4 << 20
"""Ranks are notified of result progress in steps of this size, so they can start copying the result early."""

ROLES = tuple(Role)
ChunkKey: TypeAlias = tuple[int, int, int]
"""Identifies a chunk within an operation as (role, part, index).

For `Role.PART`, the index selects a *span*, the byte range of the part that one chunk carries. For
`Role.RESULT`, the part is 0 and the index selects a piece of the result.
"""
HASH_ROLE = -1
"""The role in a `ChunkKey` that stands for a part's contribution hash, which is repaired like a chunk."""


class Op:
    """The state of operation `seq` of a group on machine `my_host` (an index into the plan's hosts).

    An operation goes through these stages, which overlap for different chunks:

    1. Local ranks call (*post*) the operation and write their inputs.
    2. When all ranks that contribute to a part have written a span, the driver reduces that span to a chunk
       (`ReducePart`), which is sent to the machines that need it. By default a machine has one part, but
       in the `rank` and `gloo` reduction orders it has one per rank.
    3. Once all local and remote sources of a piece are available, the piece is reduced (`ReducePiece`). Its
       owner sends it to the receivers.
    4. Local ranks are notified as the readable prefix of their result grows (`Deliver`). In mode
       `faithful`, the final notification waits until all contribution hashes match.

    With several sites, a gateway also folds part chunks into prefixes (`ReducePart` again), and passes on the
    chunks that it receives.

    The operation is *complete* when this machine has nothing left to produce or receive. Its group *closes*
    it when no other machine can still request its chunks.

    This class must not read a clock, touch payload bytes or iterate over sets. Chunks only change from absent
    to present, so arrivals commute. The order of events affects the order of effects, but never the result.
    """

    __slots__ = (
        "chunk_digests",
        "chunks_left_by_part",
        "complete",
        "corrupt_senders",
        "delivered_bytes",
        "descriptor",
        "done_at",
        "early_chunks",
        "early_hashes",
        "early_tags",
        "finished_ranks",
        "first_missing_piece",
        "gid",
        "hashes",
        "holders",
        "keeps_receipt",
        "late_remote_ranks",
        "local_chunks_left",
        "local_plan",
        "my_host",
        "next_span",
        "observed",
        "opened_at",
        "piece_done",
        "pieces_left",
        "plan",
        "posted",
        "prefix_inputs_left",
        "ready_bytes",
        "receipt_pending",
        "repair_at",
        "repair_attempts",
        "repair_delay_s",
        "seq",
        "sources_left",
        "sparse_chunks",
        "tag",
        "throttle",
        "throttled_ranks",
        "unconfirmed_parts",
        "unconsumed",
    )
    local_plan: LocalPlan
    hashes: ContributionHashes
    """Both are set together with `plan`, in `open`."""

    def __init__(self, gid: GroupId, seq: int, my_host: int, now: float, repair_after_s: float) -> None:
        self.gid = gid
        self.seq = seq
        self.my_host = my_host
        self.opened_at = now
        self.done_at = 0.0
        self.plan: Plan | None = None
        self.descriptor: Descriptor | None = None
        self.tag = b""
        """The result of `CallLog.tag`. Chunks carry it, which reveals mismatched calls."""
        self.posted: dict[int, float] = {}
        """Maps each local rank that has called the operation to its delay in seconds after `opened_at`."""
        self.ready_bytes: dict[int, int] = {}
        """The readable prefix length of each local rank's input."""
        self.chunk_digests: dict[tuple[int, int], Digest | None] = {}
        """The digests of the available chunks, by (part, span) for part chunks and (-1, piece) for results.

        The digest is None for a local chunk that is not sent, and `NO_DIGEST` for one that traveled unhashed.
        """
        self.early_chunks: dict[ChunkKey, tuple[ChunkHeader, float]] = {}
        """Chunks that arrived before the plan was known, with their arrival times."""
        self.early_tags: dict[int, bytes] = {}
        """The `tag` of the chunks in `early_chunks`, by sending machine."""
        self.early_hashes: dict[int, ContributionHash] = {}
        """Hashes that arrived before the plan was known, by part."""
        self.local_chunks_left = self.pieces_left = 0
        self.unconfirmed_parts = 0
        """Parts from which no chunk has arrived. Results are withheld until then, in case calls mismatch."""
        self.piece_done = bytearray()
        self.observed: list[tuple[tuple[int, ...], int, float]] = []
        """Completed contributions in arrival order, as (ranks, host, seconds after `opened_at`)."""
        self.delivered_bytes: dict[int, int] = {}
        """The result prefix length last reported to each local rank, or -1 if there was no report yet."""
        self.finished_ranks: set[int] = set()
        """Local ranks that have been notified that the operation is done."""
        self.unconsumed: set[int] = set()
        """Local ranks that still have to copy their result out of the arena."""
        self.complete = False
        self.keeps_receipt = self.receipt_pending = False
        """Whether the group keeps receipts, and whether a pending receipt still needs the buffers."""
        self.throttle = False
        """Whether to delay ranks that need no data from others, because they are too many operations
        ahead."""
        self.throttled_ranks: list[int] = []
        """Ranks whose completion was just delayed. The group moves them to its own queue."""
        self._init_repair(now, repair_after_s)

    def _init_repair(self, now: float, repair_after_s: float) -> None:
        self.sparse_chunks: set[ChunkKey] = set()
        """Chunks that have arrived as references, unless their blocks have since been requested."""
        self.repair_delay_s = repair_after_s
        self.repair_at = now + repair_after_s
        self.corrupt_senders: dict[ChunkKey, list[int]] = {}
        """For each chunk, the machines that sent a corrupted copy."""
        self.repair_attempts: dict[int, int] = {}
        """For each machine whose chunks are missing, the zero-based index of the latest request for them."""
        self.late_remote_ranks: dict[int, list[int]] = {}
        """For each other machine, the ranks that it has reported it is still waiting for."""
        self.holders: dict[int, set[int]] = {}
        """For each part, the machines that announced that they hold its chunks. Key -1 is the result."""

    def open(self, descriptor: Descriptor, local_plan: LocalPlan, tag: bytes, out: list[Effect]) -> None:
        """Set the plan when the first local rank calls the operation, and process chunks that came early."""
        self.descriptor = descriptor
        self.local_plan = local_plan
        self.plan = local_plan.plan
        self.tag = tag
        self.local_chunks_left = local_plan.num_local_chunks
        self.pieces_left = local_plan.num_local_pieces
        self.unconfirmed_parts = local_plan.parts_to_confirm
        self.piece_done = bytearray(local_plan.plan.num_pieces)
        self.next_span = local_plan.initial_next_span.copy()
        self.first_missing_piece = local_plan.first_pieces.copy()
        """For each set of local ranks that read the same range of the result, the first missing piece."""
        self.sources_left = local_plan.sources_per_piece.copy()
        self.prefix_inputs_left = local_plan.inputs_per_prefix.copy()
        self.chunks_left_by_part = local_plan.chunks_per_part.copy()
        self.hashes = ContributionHashes(local_plan, self.chunk_digests)
        out.append(OpenOp(self.gid, self.seq, local_plan, self.tag, self.keeps_receipt))
        while self.early_hashes:
            self.on_hash(self.early_hashes.popitem()[1], out)
        if self.early_chunks:
            early = self.early_chunks
            self.early_chunks = {}
            for header, arrived_at in early.values():
                if self.needs_chunk(header):  # The chunk could not be validated without the plan.
                    self.on_chunk(header, arrived_at, out)

    # ------------------------------------------------------------- contributions
    def post(
        self, rank: int, ready_bytes: int, now: float, out: list[Effect], digest: Digest | None = None
    ) -> None:
        """Record that a local rank called the operation, which must already be open.

        `digest` is the digest of the rank's whole input, if it is known.
        """
        self.posted[rank] = now - self.opened_at
        self.ready_bytes[rank] = 0
        self.delivered_bytes[rank] = -1
        self.on_input_ready(rank, ready_bytes, now, out, digest)
        self._deliver(rank, out)

    def on_input_ready(
        self, rank: int, ready_bytes: int, now: float, out: list[Effect], digest: Digest | None = None
    ) -> None:
        """Record that the first `ready_bytes` of a local rank's input are readable."""
        local_plan = self.local_plan
        part = local_plan.part_of.get(rank)
        if part is None or ready_bytes < self.ready_bytes[rank]:
            return
        self.ready_bytes[rank] = ready_bytes
        is_complete = ready_bytes >= local_plan.input_bytes[rank]
        if is_complete:
            self.observed.append(((rank,), self.my_host, now - self.opened_at))
            if rank in local_plan.independent_ranks and rank not in local_plan.result_intervals:
                self._finish_or_throttle(rank, out)
        self._produce_chunks(part, now, out, digest)
        if is_complete and local_plan.plan.layout is not None:
            # In a gather or scatter, the result can be complete before this rank has written its input.
            self._deliver_all(out)

    def _produce_chunks(self, part: Part, now: float, out: list[Effect], digest: Digest | None) -> None:
        """Produce the chunks of a local part that all of its ranks have written so far."""
        ready_by_rank = self.ready_bytes
        local_plan = self.local_plan
        if len(part.ranks) == 1:
            ready_bytes = ready_by_rank[part.ranks[0]]
        elif any(rank not in ready_by_rank for rank in part.ranks):
            return
        else:
            ready_bytes = min(ready_by_rank[rank] for rank in part.ranks)
        spans = local_plan.plan.part_spans[part.index]
        index = self.next_span[part.index]
        if len(spans) > 1 or len(part.ranks) > 1:
            digest = None  # An input's digest is a chunk's digest only with one rank and one span.
        while index < len(spans) and spans[index].stop <= ready_bytes:
            if self.keeps_receipt or local_plan.targets[part.index, index]:
                if digest is not None:
                    self.on_part_reduced(part.index, index, digest, now, out)
                else:
                    out.append(ReducePart(self.gid, self.seq, part.index, index))
            else:
                # No other machine needs the chunk. `ReducePiece` reduces the local and remote inputs in one
                # pass, which makes better use of the CPU cache.
                self._on_local_chunk(part.index, index, None, now, out)
            index += 1
        self.next_span[part.index] = index

    def on_part_reduced(self, part: int, span: int, digest: Digest, now: float, out: list[Effect]) -> None:
        """Send a local part chunk or prefix that has been reduced, and record it as available."""
        self._push(self.local_plan.targets[part, span], (Role.PART, part, span), digest, out)
        self._on_local_chunk(part, span, digest, now, out)

    def _on_local_chunk(
        self, part: int, span: int, digest: Digest | None, now: float, out: list[Effect]
    ) -> None:
        self.local_chunks_left -= 1
        self._observe(part, span, digest, now, out)
        if self.hashes.count_produced(part):
            self._announce_hash(part, out)
        self._update_complete()

    # ------------------------------------------------------------------ arrivals
    def needs_chunk(self, header: ChunkHeader) -> bool:
        """Return whether this machine is missing a chunk. False for duplicates and unexpected chunks."""
        plan = self.plan
        part = header.part
        index = header.index
        if plan is None:
            return (int(header.role), part, index) not in self.early_chunks
        start, stop = plan.chunk_bounds(header.role, part, index)
        if header.descriptor != self.tag or header.size != stop - start:
            return False
        if header.role != Role.PART:
            return self.local_plan.receives[index] and not self.piece_done[index]
        is_expected = (
            self.local_plan.consumes(part, index) and plan.origin(Role.PART, part, index) != self.my_host
        )
        return is_expected and (part, index) not in self.chunk_digests

    def on_chunk(self, header: ChunkHeader, now: float, out: list[Effect]) -> None:
        """Record a verified chunk for which `needs_chunk` was True, and pass it on if the plan says so."""
        if self.plan is None:
            self.early_chunks[int(header.role), header.part, header.index] = header, now
            return
        if header.role == Role.PART:
            targets = self.local_plan.targets.get((header.part, header.index), ())
            self._push(targets, (Role.PART, header.part, header.index), header.digest, out)
            self._observe(header.part, header.index, header.digest, now, out)
        else:
            targets = self.local_plan.result_targets[header.index]
            self._push(targets, (Role.RESULT, 0, header.index), header.digest, out)
            self.chunk_digests[-1, header.index] = header.digest
            self._mark_piece_done(header.index, out)
        self._update_complete()

    def _observe(self, part: int, span: int, digest: Digest | None, now: float, out: list[Effect]) -> None:
        """Record a part chunk as available, and reduce its piece or prefix if no other input is missing."""
        local_plan = self.local_plan
        plan = self.local_plan.plan
        self.chunk_digests[part, span] = digest
        if not local_plan.consumes(part, span):
            return
        if part < len(plan.parts):
            self._count_part_chunk(part, now, out)
        prefix = local_plan.prefix_of.get((part, span))
        if prefix is not None:
            self.prefix_inputs_left[prefix, span] -= 1
            if self.prefix_inputs_left[prefix, span] == 0:
                out.append(ReducePart(self.gid, self.seq, prefix, span))
            return
        piece = plan.piece_of(part, span)
        self.sources_left[piece] -= 1
        if self.sources_left[piece] == 0:
            out.append(
                ReducePiece(
                    self.gid,
                    self.seq,
                    piece,
                    bool(local_plan.result_targets[piece]),
                    local_plan.reduces_synchronously,
                )
            )
            if local_plan.reduces_synchronously:
                self._mark_piece_done(piece, out)

    def _count_part_chunk(self, part: int, now: float, out: list[Effect]) -> None:
        """Count one of the chunks that this machine needs of a part."""
        local_plan = self.local_plan
        remaining = self.chunks_left_by_part[part] = self.chunks_left_by_part[part] - 1
        # The first chunk of a part confirms that the part's ranks called the same operation.
        if self.unconfirmed_parts and remaining == local_plan.chunks_per_part[part] - 1:
            self.unconfirmed_parts -= 1
            if not self.unconfirmed_parts:
                self._deliver_all(out)
        source = local_plan.plan.parts[part]
        if remaining == 0 and source.host != self.my_host:
            self.observed.append((source.ranks, source.host, now - self.opened_at))
            self._verify(part, out)

    # -------------------------------------------------------- contribution hashes
    def _announce_hash(self, part: int, out: list[Effect]) -> None:
        for host in range(len(self.local_plan.plan.hosts)):
            if host != self.my_host:
                self.send_hash(part, host, out)

    def send_hash(self, part: int, host: int, out: list[Effect]) -> None:
        """Send a part's hash to a machine, if it is known here and no chunk header stands in for it."""
        held = self.hashes.held_for(part, host)
        if held is None or len(held.digests) == 1:
            return
        digests = [digest.hex() for digest in held.digests] if len(held.digests) <= LISTED_HASHES else []
        message = ContributionHash(
            gid=self.gid.hex(),
            seq=self.seq,
            part=part,
            hash=held.hash.hex(),
            digests=digests,
            tag=self.tag.hex(),
        )
        out.append(Send(self.local_plan.plan.hosts[host].peer, message))

    def on_hash(self, message: ContributionHash, out: list[Effect]) -> None:
        """Record a contribution hash. One with another tag is ignored, and its chunks reveal the mismatch."""
        if self.plan is None:
            self.early_hashes[message.part] = message
        elif message.tag == self.tag.hex():
            digests = [Digest(bytes.fromhex(digest)) for digest in message.digests]
            self.hashes.observe(message.part, Contribution(Digest(bytes.fromhex(message.hash)), digests))
            self._verify(message.part, out)
            self._update_complete()

    def _verify(self, part: int, out: list[Effect]) -> None:
        if self.hashes.verify(part):
            self._deliver_all(out)

    def _update_complete(self) -> None:
        self.complete = not (self.local_chunks_left or self.pieces_left or self.hashes.unverified)

    # ------------------------------------------------------------------- results
    def on_piece_reduced(self, piece: int, digest: Digest | None, out: list[Effect]) -> None:
        """Record a piece that was reduced here, and send it to the receivers if this machine owns it."""
        if digest is not None:
            self._push(self.local_plan.result_targets[piece], (Role.RESULT, 0, piece), digest, out)
            self.chunk_digests[-1, piece] = digest
        self._mark_piece_done(piece, out)
        self._update_complete()

    def _mark_piece_done(self, piece: int, out: list[Effect]) -> None:
        """Mark a piece as done, and notify the ranks whose readable prefix has grown."""
        self.piece_done[piece] = 1
        self.pieces_left -= 1
        index = self.local_plan.reader_group_of_piece[piece]
        if piece != self.first_missing_piece[index]:
            return
        readers = self.local_plan.reader_groups[index]
        gap = self.piece_done.find(0, piece, readers.stop_piece)
        self.first_missing_piece[index] = readers.stop_piece if gap < 0 else gap
        for rank in readers.ranks:
            if rank in self.delivered_bytes:
                self._deliver(rank, out)

    def _deliver_all(self, out: list[Effect]) -> None:
        """Retry delivery for every local rank, after a condition that blocked it may have cleared."""
        for rank in self.delivered_bytes:
            self._deliver(rank, out)

    def _deliver(self, rank: int, out: list[Effect]) -> None:
        """Notify a rank if its result is complete, or if the readable prefix has grown by a full step."""
        local_plan = self.local_plan
        index = local_plan.reader_group_of_rank.get(rank)
        if index is None or rank in self.finished_ranks or self.unconfirmed_parts:
            return
        readers = local_plan.reader_groups[index]
        prefix = self.first_missing_piece[index]
        if prefix == readers.stop_piece:
            # Wait for the rank's whole input. A rank that is told that it has finished stops writing.
            if self.ready_bytes[rank] >= local_plan.input_bytes.get(rank, 0) and not self.hashes.unverified:
                self._finish_or_throttle(rank, out)
        elif prefix > readers.first_piece and rank in local_plan.result_intervals:
            ready_bytes = local_plan.plan.bounds(prefix)[0] - readers.start
            if ready_bytes - max(self.delivered_bytes[rank], 0) >= DELIVERY_STEP_BYTES:
                self.delivered_bytes[rank] = ready_bytes
                out.append(Deliver(self.gid, self.seq, rank, ready_bytes, False))

    def _finish_or_throttle(self, rank: int, out: list[Effect]) -> None:
        """Finish a rank, unless it is an independent rank that has run too far ahead of the others."""
        if self.throttle and rank in self.local_plan.independent_ranks:
            self.throttled_ranks.append(rank)
        else:
            self.finish(rank, out)

    def finish(self, rank: int, out: list[Effect]) -> None:
        """Notify a rank that the operation is done and that its result, if it has one, is complete."""
        if rank in self.finished_ranks:
            return
        self.finished_ranks.add(rank)
        interval = self.local_plan.result_intervals.get(rank)
        result_bytes = -1 if interval is None else interval.stop - interval.start
        # A rank that has left is no longer in `delivered_bytes`, and will not read its result.
        if result_bytes > INLINE_BYTES and rank in self.delivered_bytes:
            self.unconsumed.add(rank)
        out.append(Deliver(self.gid, self.seq, rank, result_bytes, True))

    # -------------------------------------------------------------------- repair
    def _push(self, hosts: tuple[int, ...], key: ChunkKey, digest: Digest, out: list[Effect]) -> None:
        if hosts:
            header = self._header(key, digest)
            machines = self.local_plan.plan.hosts
            out += [SendChunk(machines[host].peer, header) for host in hosts]

    def _header(self, key: ChunkKey, digest: Digest) -> ChunkHeader:
        role, part, index = key
        start, stop = self.local_plan.plan.chunk_bounds(role, part, index)
        # The final 0 is `ChunkHeader.done`, the number below which all operations are complete on this
        # machine. It is filled in when flow control sends the chunk.
        fields = self.gid, self.seq, ROLES[role], part, index, stop - start, digest, self.tag, 0
        return tuple.__new__(ChunkHeader, fields)  # Twice as fast as the NamedTuple constructor.

    def missing_chunks(self) -> dict[int, list[ChunkKey]]:
        """Return the missing hashes and chunks, grouped by the machine that is supposed to send them."""
        plan = self.plan
        missing = dict[int, list[ChunkKey]]()
        if plan is None:
            return missing
        for part in self.hashes.missing:
            missing.setdefault(plan.parts[part].host, []).append((HASH_ROLE, part, 0))
        for piece in range(plan.num_pieces):
            if not self.piece_done[piece]:
                for key in self._missing_for(piece):
                    missing.setdefault(plan.previous_hop(self.my_host, *key), []).append(key)
        return missing

    def _missing_for(self, piece: int) -> Iterator[ChunkKey]:
        """Yield the chunks that other machines have yet to supply for a piece that is not done."""
        local_plan = self.local_plan
        plan = local_plan.plan
        if local_plan.reduces[piece] or local_plan.prefix_of:
            for chunk in plan.chunks(piece):
                is_missing = chunk not in self.chunk_digests and local_plan.consumes(*chunk)
                if is_missing and plan.origin(Role.PART, *chunk) != self.my_host:
                    yield int(Role.PART), *chunk
        if local_plan.receives[piece]:
            yield int(Role.RESULT), 0, piece

    def will_send(self, key: ChunkKey) -> bool:
        """Return whether this machine will send a chunk as soon as it has the data of other machines."""
        role, part, index = key
        plan = self.plan
        if plan is None or self.has_chunk(key):
            return False
        if role == Role.RESULT:
            return index < plan.num_pieces and bool(self.local_plan.result_targets[index])
        is_local_part = part in self.next_span
        return not is_local_part and bool(self.local_plan.targets.get((part, index)))

    def part_root(self, part: int) -> Digest | None:
        """Return the Merkle root of a part, or None unless the digests of all its chunks are known here."""
        digests = [
            self.chunk_digests.get((part, span)) for span in range(len(self.local_plan.plan.part_spans[part]))
        ]
        known = [digest for digest in digests if digest is not None and digest != NO_DIGEST]
        return root_of(known) if len(known) == len(digests) else None

    def has_chunk(self, key: ChunkKey) -> bool:
        """Return whether a chunk is available on this machine."""
        role, part, index = key
        if role == Role.PART:
            return (part, index) in self.chunk_digests
        done = self.plan is not None and index < self.plan.num_pieces and bool(self.piece_done[index])
        return done or (-1, index) in self.chunk_digests

    def resend(
        self, key: ChunkKey, peer: PeerId, out: list[Effect], request: WantBlocks | None = None
    ) -> bool:
        """Retransmit a chunk that this machine has sent or received. Returns whether it was sent."""
        role, part, index = key
        plan = self.plan
        if plan is None:
            return False
        digest = self.chunk_digests.get((part, index) if role == Role.PART else (-1, index))
        if digest is None and role == Role.RESULT and index < plan.num_pieces and self.piece_done[index]:
            sources = plan.sources(index)
            # A piece with a single source has the same bytes, and so the same digest, as that source.
            digest = self.chunk_digests.get(sources[0]) if len(sources) == 1 else None
        if digest is not None:
            out.append(SendChunk(peer, self._header(key, digest), request))
        return digest is not None

    # --------------------------------------------------------------------- ranks
    def has_contributed(self, rank: int) -> bool:
        """Return whether a local rank has called the operation and written its whole input."""
        if rank not in self.posted:
            return False
        return (
            rank not in self.local_plan.part_of or self.ready_bytes[rank] >= self.local_plan.input_bytes[rank]
        )

    def pending_ranks(self, ranks: tuple[int, ...]) -> list[int]:
        """Return those of the local `ranks` whose input is needed but not complete."""
        return [
            rank
            for rank in ranks
            if not self.has_contributed(rank) and (self.plan is None or rank in self.local_plan.part_of)
        ]

    def remove_rank(self, rank: int) -> None:
        """Stop delivering to a local rank that has left. Its input remains usable."""
        self.delivered_bytes.pop(rank, None)
        self.unconsumed.discard(rank)
