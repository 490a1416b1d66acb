"""A collective operation: its progress, retransmissions and receipts, and the bandwidths for its plan."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta
from pydantic import Field

from frogzmq.base.types import Role
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.messages.base import (
    FINAL,
    INLINE,
    NODATA,
    REUSE,
    U32,
    U63,
    Control,
    Flags,
    GroupNumber,
    HexDigest,
    HexGroup,
    HexId,
    LongText,
    MaybeDigest,
    Offset,
    OpNumber,
    Packed,
    Payload,
    PerSecond,
    Rank,
    RankJson,
    Root,
    SegmentNumber,
    Size,
    WireModel,
    payload_matches,
)
from frogzmq.fabric.wire.messages.groups import GroupControl, HostIndices, OpControl

RoleNumber = Annotated[int, Field(ge=0, le=int(Role.MESSAGE))]
MaybeTag = Annotated[str, Field(pattern=r"^([0-9a-f]{16})?$")]  #: An operation's tag, or empty.
ReceiptRows = Annotated[list[tuple[Rank, HexDigest]], Field(max_length=limits.RECEIPT_ROWS)]


class OpDescriptor(OpControl, kind=10):
    """The descriptor with which ``rank`` called operation ``seq``.

    Sent when a chunk or request from another machine has a different tag.
    """

    rank: Rank
    descriptor: Annotated[str, Field(max_length=limits.DESCRIPTOR_BYTES, pattern=r"^[ -~]*$")]
    tag: MaybeTag = ""  #: The tag of the operation's chunks on the sender's machine.


class ContributionHash(OpControl, kind=11):
    """The hash of a contribution, without which a ``faithful`` operation does not materialize.

    The machine that produced the contribution sends it alongside the chunks, and any machine that holds it
    sends it in reply to ``Want``. It is not sent for a single chunk or in a small operation.
    """

    part: Rank  #: Index of the contribution.
    hash: HexDigest  #: Merkle root of the digests of those chunks that the receiver needs.
    digests: Annotated[list[HexDigest], Field(max_length=limits.LISTED_HASHES)] = []
    """Those digests in order; empty if there are too many."""
    tag: MaybeTag = ""  #: The tag of the operation's chunks on the sender's machine.


class Want(OpControl, kind=12):
    """Requests that chunks or hashes be sent again. Without chunks, it also asks for ``RanksLate``."""

    items: Annotated[list[tuple[RoleNumber, Rank, U32]], Field(max_length=limits.WANT_ITEMS)]
    """``(role, part, index)`` of each chunk whose digest is unknown, or is not unique within its part."""
    digests: Annotated[list[tuple[Rank, HexDigest]], Field(max_length=limits.WANT_ITEMS)] = []
    """``(part, digest)`` of each other chunk."""
    hashes: Annotated[list[Rank], Field(max_length=limits.WANT_ITEMS)] = []
    """The parts whose ``ContributionHash`` is missing."""
    arrived: bool = False  #: The chunks arrived but were unusable, so they must be sent again.
    tag: MaybeTag = ""  #: The tag that the sender expects the chunks to have.


class WantBlocks(OpControl, kind=100):
    """Reply to a sparse chunk that the sender of this message could not rebuild. The chunk is sent again."""

    chunk: tuple[RoleNumber, Rank, U32]  #: Its role, part and index.
    blocks: Annotated[list[U32], Field(max_length=limits.CHUNK_BLOCKS)]
    """The indices of the blocks to include."""
    has_cache: bool  #: If false, the group's later all-gathers are sent to this machine whole.


class ChunksInFlight(OpControl, kind=25):
    """Reply to ``Want`` if nothing was retransmitted because some of the chunks are still in flight."""


class RanksLate(OpControl, kind=36):
    """Reply to ``Want`` if the sender is still waiting for the contributions of these local ranks."""

    ranks: Annotated[list[Rank], Field(max_length=limits.GROUP_RANKS)]


class Have(Control, kind=13):
    """Announces which chunks and contribution hashes of a delayed operation the sender holds."""

    peer: HexId  #: The sender.
    gid: HexGroup
    seq: U63
    parts: Annotated[list[Rank], Field(max_length=limits.GROUP_RANKS)]
    """Parts for which the sender holds every chunk that the plan requires on its machine."""
    results: bool = False  #: Whether the same is true of the result chunks.
    hashes: Annotated[list[tuple[Rank, HexDigest]], Field(max_length=limits.LISTED_HASHES)] = []
    """``(part, contribution hash)`` for the sender's own parts and those that it has heard of, if all
    machines need the same chunks. The hash of a single chunk is its digest.
    """
    tag: MaybeTag = ""  #: The tag of the operation's chunks on the sender's machine.


class OpDone(GroupControl, kind=14):
    """Reports the sender's watermark for a group: the number below which all operations are complete."""

    upto: U63  #: All operations below this number are complete on the sender's machine.
    ask: bool = False  #: The sender is missing the receiver's watermark and requests it again.


class BandwidthReport(GroupControl, kind=26):
    """Reports the sender's measured uplink to the group's first machine, which proposes bandwidth tables."""

    rate: PerSecond  #: Bits per second.


class SiteReport(GroupControl, kind=98):
    """Reports to the group's first machine which machines the sender has found to be in its own site."""

    neighbors: HostIndices  #: Positions among the group's machines, which are ordered by their lowest ranks.


class BandwidthProposal(GroupControl, kind=27):
    """The group's first machine proposes a bandwidth table. The others reply with ``BandwidthHold``."""

    version: U32
    rates: Annotated[list[PerSecond], Field(max_length=limits.BANDWIDTH_ROWS)]
    """Bits per second for each site, or without ``sites`` for each machine in the group."""
    sites: HostIndices = []  #: The site of each machine, as an index into ``rates``; empty for flat plans.


class BandwidthHold(GroupControl, kind=28):
    """The sender has the proposed table and holds back operations until it receives ``BandwidthStart``."""

    version: U32
    first: U63  #: The first operation that the sender holds back.


class BandwidthStart(GroupControl, kind=29):
    """Commits the proposed bandwidth table on every machine."""

    version: U32
    first: U63  #: The first operation that is planned with the new table.


class OpDigests(WireModel):
    """The digests (Merkle roots) that one machine reports for one operation."""

    descriptor: HexDigest  #: Digest of the operation's number and descriptor.
    contributed: ReceiptRows = []  #: ``(part, root)`` of each of the machine's own parts.
    all_parts: MaybeDigest = ""  #: Digest of the roots of all parts; empty if it did not see every part.
    result: MaybeDigest = ""  #: The root of the result; empty unless all machines get the same result.
    deviating_ranks: ReceiptRows = []
    """``(rank, root)`` of each of the machine's ranks whose copy of the result differs from the machine's."""


class OpReceipt(OpControl, kind=17):
    """The sender's receipt for operation ``seq``. See ``core.collectives.receipts``."""

    report: OpDigests
    ask: bool = False  #: The sender is missing the receiver's receipt and requests it again.


class Explain(Packed, tag=8):
    """Asks what operation ``seq`` is waiting for."""

    handle: GroupNumber
    seq: OpNumber


class ExplainReply(RankJson, kind=70):
    """Reply to ``Explain``."""

    handle: U32
    seq: U63
    text: LongText  #: What the operation is waiting for.
    past: bool = False  #: Whether every rank has either left or called and finished the same operation.


class Post(Packed, tag=4):
    """The rank calls operation ``seq`` with a contribution of ``nbytes`` bytes.

    The contribution is either inline or in the arena at (``seg``, ``off``). Its first ``ready`` bytes can be
    read now.
    """

    handle: GroupNumber
    seq: OpNumber
    flags: Flags
    seg: SegmentNumber
    off: Offset
    nbytes: Size
    ready: Size
    descriptor: Annotated[bytes, Meta(max_length=limits.DESCRIPTOR_BYTES)]
    payload: Payload = b""

    def is_consistent(self) -> bool:
        if self.flags == INLINE:
            return len(self.payload) == self.ready == self.nbytes <= limits.INLINE_BYTES
        return self.flags & ~REUSE in (0, NODATA) and self.ready <= self.nbytes and not self.payload


class Ready(Packed, tag=5):
    """The first ``ready`` bytes of the contribution to operation ``seq`` can be read."""

    handle: GroupNumber
    seq: OpNumber
    ready: Size


class Freed(Packed, tag=69):
    """The rank's contribution to operation ``seq`` is no longer needed, so its extent can be reused."""

    handle: GroupNumber
    seq: OpNumber


class Result(Packed, tag=67):
    """The first ``ready`` of the ``total`` bytes of the result of operation ``seq`` can be read.

    The result is either inline or in the arena at (``seg``, ``off``). Inline and no-data results are always
    final.
    """

    handle: GroupNumber
    seq: OpNumber
    flags: Flags
    seg: SegmentNumber
    off: Offset
    ready: Size
    total: Size
    payload: Payload = b""
    extents: Annotated[
        tuple[tuple[SegmentNumber, Offset, Size], ...], Meta(max_length=limits.RESULT_EXTENTS)
    ] = ()
    """If the result is in several places in the arena, the ``(segment, offset, size)`` of each, in order."""

    def is_consistent(self) -> bool:
        if self.extents and sum(size for _, _, size in self.extents) != self.total:
            return False
        if self.flags in (FINAL, FINAL | INLINE):
            return self.ready == self.total and payload_matches(self.flags, self.payload, self.total)
        return self.flags in (0, FINAL | NODATA) and self.ready <= self.total and not self.payload


class Consumed(Packed, tag=6):
    """The rank has copied the result of operation ``seq`` out of the arena."""

    handle: GroupNumber
    seq: OpNumber


class ConsumedWithDigest(Packed, tag=13):
    """Like ``Consumed``, but includes the root digest of the rank's result for the receipt."""

    handle: GroupNumber
    seq: OpNumber
    root: Root


class LocalVerified(Packed, tag=74):
    """All receipts of operation ``seq`` match, so the rank may use its result."""

    handle: GroupNumber
    seq: OpNumber


class IntranodeDone(Packed, tag=14):
    """The sending rank completed operation ``seq`` without the peer, but another local rank has posted it."""

    handle: GroupNumber
    seq: OpNumber
