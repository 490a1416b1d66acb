"""One collective on one machine, from the first call to the last byte."""

from __future__ import annotations

from typing import TypeAlias

from frogzmq.core.effects import Deliver, Effect, OpenOp, ReducePart, ReducePiece, SendChunk
from frogzmq.core.plan import LocalPlan, Part, Plan
from frogzmq.digests import root_of
from frogzmq.types import Descriptor, Digest, GroupId, PeerId, Role
from frogzmq.wire.limits import INLINE_BYTES
from frogzmq.wire.messages import ChunkHeader

DELIVER_BYTES = 4 << 20
"""A rank is told of a longer prefix in steps of this size: fewer messages, still overlapped copies."""

ROLES = tuple(Role)
Key: TypeAlias = tuple[int, int, int]
"""(role, part, index): one chunk of an op."""


class Op:
    """State of op ``seq`` of a group on host ``here`` (an index into the plan's hosts).

    Local ranks post; as soon as every rank of a local part has written a span that other machines reduce, the
    part chunk is made (``ReducePart``) and pushed to them. A piece whose sources have all been observed is
    reduced (``ReducePiece``), local ranks among them; its owner hands it to the receivers. Local ranks are
    told how long a prefix of what they read is there. The op is *complete* when this machine owes nothing and
    lacks nothing; its group *closes* it when no other machine can still ask for its bytes.

    For editors: no clock, no payload bytes, no iteration over sets. Chunks only ever go from absent to
    present, so arrivals commute: the order of events changes effects' order, never the result.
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
    """Set with ``plan``."""

    def __init__(self, gid: GroupId, seq: int, here: int, now: float, repair_after: float) -> None:
        self.gid = gid
        self.seq = seq
        self.here = here
        self.opened_at = now
        self.done_at = 0.0
        self.plan: Plan | None = None
        self.descriptor: Descriptor | None = None
        self.tag = b""
        self.posted: dict[int, float] = {}
        self.ready: dict[int, int] = {}
        self.have: dict[tuple[int, int], Digest | None] = {}
        """Digest of each (part, span) that is here; -1 in place of the part: of a piece of the result."""
        self.early: dict[Key, tuple[ChunkHeader, float]] = {}
        """What came before the plan was known, and when."""
        self.early_tags: dict[int, bytes] = {}
        self.parts_left = self.pieces_left = self.unheard = 0
        self.piece_done = bytearray()
        self.observed: list[tuple[tuple[int, ...], int, float]] = []
        """Contributions as they came: ranks, their machine, seconds after the op began."""
        self.delivered: dict[int, int] = {}
        self.final: set[int] = set()
        self.unconsumed: set[int] = set()
        self.complete = False
        self.receipt = self.watched = False
        """Whether a receipt is to be taken; whether it is due, so that the op's bytes have to stay."""
        self.hold = False
        """Whether ranks that only give have to wait before they are told that they are done."""
        self.held: list[int] = []
        self.repair_wait = repair_after
        self.repair_at = now + repair_after
        self.rejects: dict[Key, list[int]] = {}
        self.asked: dict[int, int] = {}
        """How often chunks that a machine owes were asked for, there or elsewhere."""
        self.awaited: dict[int, list[int]] = {}
        """Machine -> its ranks that it waits for itself, as far as it has said."""
        self.holders: dict[int, set[int]] = {}
        """Part -> machines that announced all of it."""

    def open(self, descriptor: Descriptor, local: LocalPlan, out: list[Effect]) -> None:
        """The first local rank called the op: its plan is known from now on."""
        self.descriptor = descriptor
        self.local = local
        self.plan = local.plan
        self.tag = descriptor.digest(self.seq)[:8]
        self.parts_left = local.parts_left
        self.pieces_left = local.pieces_left
        self.unheard = local.unheard
        self.piece_done = bytearray(local.plan.pieces)
        self.next_span = local.none_made.copy()
        self.prefix = local.firsts.copy()
        """For each group of readers, the first piece that is not there."""
        self.missing = local.missing.copy()
        self.part_left = local.part_left.copy()
        out.append(OpenOp(self.gid, self.seq, local, self.tag))
        if self.early:
            early, self.early = self.early, {}
            for header, at in early.values():
                if self.wanted(header):  # nobody could tell before the plan was known
                    self.arrived(header, at, out)

    # ------------------------------------------------------------- contributions
    def post(
        self, rank: int, ready: int, now: float, out: list[Effect], digest: Digest | None = None
    ) -> None:
        """A local rank called the op (which is open); ``digest``: of all that it gives, if that is known."""
        self.posted[rank] = now - self.opened_at
        self.ready[rank], self.delivered[rank] = 0, -1
        self.more(rank, ready, now, out, digest)
        self._deliver(rank, out)

    def more(
        self, rank: int, ready: int, now: float, out: list[Effect], digest: Digest | None = None
    ) -> None:
        """The first ``ready`` bytes of a local rank's contribution can be read."""
        local = self.local
        part = local.part_of.get(rank)
        if part is None or ready < self.ready[rank]:
            return
        self.ready[rank] = ready
        whole = ready >= local.gives[rank]
        if whole:
            self.observed.append(((rank,), self.here, now - self.opened_at))
            if rank in local.alone and rank not in local.reads:
                self._done(rank, out)
        self._make(part, now, out, digest)
        if whole and local.plan.layout is not None:
            self._deliver_all(out)  # its result may be there already, and waited for this

    def _make(self, part: Part, now: float, out: list[Effect], digest: Digest | None) -> None:
        """Have the part's chunks made, as far as all its ranks have written them."""
        ready = self.ready
        local = self.local
        if len(part.ranks) == 1:
            upto = ready[part.ranks[0]]
        elif any(rank not in ready for rank in part.ranks):
            return
        else:
            upto = min(ready[rank] for rank in part.ranks)
        spans = local.plan.cuts[part.index]
        targets = local.targets[part.index]
        index = self.next_span[part.index]
        if len(spans) > 1 or len(part.ranks) > 1:
            digest = None
        while index < len(spans) and spans[index].stop <= upto:
            if self.receipt or targets[index]:
                if digest is not None:
                    self.part_reduced(part.index, index, digest, now, out)
                else:
                    out.append(ReducePart(self.gid, self.seq, part.index, index))
            else:  # local ranks are reduced when the other machines' parts are: in one go, while in the cache
                self._made(part.index, index, None, now, out)
            index += 1
        self.next_span[part.index] = index

    def part_reduced(self, part: int, span: int, digest: Digest, now: float, out: list[Effect]) -> None:
        """A local part chunk is reduced and hashed: push it, and count it as observed here."""
        self._push(self.local.targets[part][span], (Role.PART, part, span), digest, out)
        self._made(part, span, digest, now, out)

    def _made(self, part: int, span: int, digest: Digest | None, now: float, out: list[Effect]) -> None:
        self.parts_left -= 1
        self._observe(part, span, digest, now, out)
        self.complete = not self.parts_left and not self.pieces_left

    # ------------------------------------------------------------------ arrivals
    def wanted(self, header: ChunkHeader) -> bool:
        """Whether a chunk is one that this machine lacks; False: a duplicate, or nothing it was due."""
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
        due = self.local.reduces[plan.piece_of(part, index)] and plan.parts[part].host != self.here
        return due and (part, index) not in self.have

    def arrived(self, header: ChunkHeader, now: float, out: list[Effect]) -> None:
        """A verified chunk from another machine (``wanted`` said yes to it)."""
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
        local = self.local
        plan = self.local.plan
        self.have[part, span] = digest
        piece = plan.piece_of(part, span)
        if not local.reduces[piece]:
            return
        left = self.part_left[part] = self.part_left[part] - 1
        if self.unheard and left == local.part_left[part] - 1:
            self.unheard -= 1
            if not self.unheard:
                self._deliver_all(out)
        owner = plan.parts[part]
        if left == 0 and owner.host != self.here:
            self.observed.append((owner.ranks, owner.host, now - self.opened_at))
        self.missing[piece] -= 1
        if self.missing[piece] == 0:
            out.append(ReducePiece(self.gid, self.seq, piece, bool(local.hands_out[piece]), local.quick))
            if local.quick:
                self._piece(piece, out)

    # ------------------------------------------------------------------- results
    def piece_reduced(self, piece: int, digest: Digest | None, out: list[Effect]) -> None:
        """A piece stands in the result here; hand it out if that is ours to do."""
        if digest is not None:
            self._push(self.local.hands_out[piece], (Role.RESULT, 0, piece), digest, out)
            self.have[-1, piece] = digest
        self._piece(piece, out)
        self.complete = not self.parts_left and not self.pieces_left

    def _piece(self, piece: int, out: list[Effect]) -> None:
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
        """What kept ranks from being handed what is there may be over."""
        for rank in self.delivered:
            self._deliver(rank, out)

    def _deliver(self, rank: int, out: list[Effect]) -> None:
        """Tell a rank that has called the op how much of what it reads is there, where that is news."""
        local = self.local
        index = local.reader.get(rank)
        if index is None or rank in self.final or self.unheard:
            return
        readers = local.readers[index]
        prefix = self.prefix[index]
        if prefix == readers.last:
            if self.ready[rank] >= local.gives.get(rank, 0):  # else it would stop copying what it gives
                self._done(rank, out)
        elif prefix > readers.first and rank in local.reads:
            upto = local.plan.bounds(prefix)[0] - readers.start
            if upto - max(self.delivered[rank], 0) >= DELIVER_BYTES:
                self.delivered[rank] = upto
                out.append(Deliver(self.gid, self.seq, rank, upto, False))

    def _done(self, rank: int, out: list[Effect]) -> None:
        """Nothing keeps a rank any more, unless it needs nobody and has run ahead of the others."""
        if self.hold and rank in self.local.alone:
            self.held.append(rank)
        else:
            self.finish(rank, out)

    def finish(self, rank: int, out: list[Effect]) -> None:
        """Tell a rank that its result, if it gets any, is complete."""
        if rank in self.final:
            return
        self.final.add(rank)
        interval = self.local.reads.get(rank)
        upto = -1 if interval is None else interval.stop - interval.start
        if upto > INLINE_BYTES and rank in self.delivered:  # else it is gone
            self.unconsumed.add(rank)
        out.append(Deliver(self.gid, self.seq, rank, upto, True))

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
        return tuple.__new__(ChunkHeader, fields)  # at half the price of its constructor

    def lacking(self) -> dict[int, list[Key]]:
        """Chunks from other machines that are still to come, by the host that owes them."""
        plan = self.plan
        lacking = dict[int, list[Key]]()
        for piece in range(plan.pieces) if plan is not None else ():
            assert plan is not None
            if self.piece_done[piece]:
                continue
            if self.local.reduces[piece]:
                for part, span in plan.sources(piece):
                    host = plan.parts[part].host
                    if host != self.here and (part, span) not in self.have:
                        lacking.setdefault(host, []).append((int(Role.PART), part, span))
            elif self.local.receives[piece]:
                lacking.setdefault(plan.sender(piece), []).append((int(Role.RESULT), 0, piece))
        return lacking

    def owes(self, key: Key) -> bool:
        """Whether a reduced piece is this machine's to hand out, and is not there yet: it comes unasked."""
        role, _, index = key
        plan = self.plan
        if plan is None or role != Role.RESULT or index >= plan.pieces or self.piece_done[index]:
            return False
        return plan.sender(index) == self.here

    def root(self, part: int) -> Digest | None:
        """The root of a part; None unless every chunk of it was hashed here."""
        digests = [self.have.get((part, span)) for span in range(len(self.local.plan.cuts[part]))]
        kept = [digest for digest in digests if digest is not None]
        return root_of(kept) if len(kept) == len(digests) else None

    def holds(self, key: Key) -> bool:
        """Whether a chunk is here, so that it was sent, or is sent now."""
        role, part, index = key
        if role == Role.PART:
            return (part, index) in self.have
        done = self.plan is not None and index < self.plan.pieces and bool(self.piece_done[index])
        return done or (-1, index) in self.have

    def resend(self, key: Key, peer: PeerId, out: list[Effect]) -> bool:
        """Another machine asks for a chunk: send it if it is here, whoever made it."""
        role, part, index = key
        plan = self.plan
        if plan is None:
            return False
        digest = self.have.get((part, index) if role == Role.PART else (-1, index))
        if digest is None and role == Role.RESULT and index < plan.pieces and self.piece_done[index]:
            sources = plan.sources(index)
            digest = self.have.get(sources[0]) if len(sources) == 1 else None  # the same bytes
        if digest is not None:
            out.append(SendChunk(peer, self._header(key, digest)))
        return digest is not None

    # --------------------------------------------------------------------- ranks
    def handed_over(self, rank: int) -> bool:
        """Whether everything that the op needs of a local rank is in this machine's hands."""
        if rank not in self.posted:
            return False
        return rank not in self.local.part_of or self.ready[rank] >= self.local.gives[rank]

    def absent(self, ranks: tuple[int, ...]) -> list[int]:
        """Local ranks among ``ranks`` that have not handed over what the op needs of them."""
        return [
            rank
            for rank in ranks
            if not self.handed_over(rank) and (self.plan is None or rank in self.local.part_of)
        ]

    def forget(self, rank: int) -> None:
        """A local rank is gone: what it gave stays, it gets nothing more and need not say that it read it."""
        self.delivered.pop(rank, None)
        self.unconsumed.discard(rank)
