"""Transfers of stored content. A local connection carries at most one fetch or offer, which ends with it.

*Content* is a file, directory or state, identified by the digest of its manifest. A chunk's *number* is its
position in the manifest's list of distinct chunks.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Annotated, Literal

from msgspec import Meta
from pydantic import ConfigDict, Field

from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.content import MAX_CHUNK_BYTES
from frogzmq.fabric.wire.messages.base import (
    U32,
    U63,
    Control,
    DtypeText,
    HexDigest,
    HexId,
    MaybeDigest,
    Name,
    Packed,
    Payload,
    RankJson,
    Root,
    Text,
    WireModel,
)

ChunkDigests = Annotated[list[HexDigest], Field(max_length=limits.REQUESTED_CHUNKS)]
ChunkNumbers = Annotated[list[U32], Field(max_length=limits.CHUNK_NUMBERS)]


class Availability(IntEnum):
    """How much of some content a machine can supply."""

    NONE = 0
    PARTIAL = 1  #: It is fetching the content, and has at least the manifest.
    COMPLETE = 2


class ContentQuery(Control, kind=92):
    """Asks what the receiver has of some content. Repeated every two seconds during a fetch."""

    content: HexDigest
    fetching: bool  #: The sender is fetching the content into its store, and subscribes to updates.
    session: U63 = 0  #: The ``session`` of the last ``ContentStatus`` from the receiver.
    cursor: U32 = 0  #: Number of entries of that session's log that the sender has.


class ContentStatus(Control, kind=93):
    """Reply to ``ContentQuery``. A machine that is fetching also sends it to subscribers as it progresses."""

    content: HexDigest
    availability: Availability = Field(strict=False)
    session: U63 = 0  #: Identifies the sender's fetch. Each fetch logs the numbers of the chunks that it has.
    start: U32 = 0  #: Position of ``have`` in that log.
    have: ChunkNumbers = []
    requested: ChunkNumbers = []  #: Chunks that the sender has requested from machines that have everything.
    receivers: Annotated[list[HexId], Field(max_length=limits.OTHER_RECEIVERS)] = []
    """Other machines that are fetching the content."""


class RequestChunks(Control, kind=94):
    """Requests chunks by digest. Each is answered by a chunk with role 3, or by ``ChunksUnavailable``.

    Such a chunk is identified by its ``digest`` alone, and does not count toward ``Credit``. Its ``part`` is
    1 if training traffic is using the sender's links, and otherwise 0. Other fields are ignored.
    """

    digests: ChunkDigests
    urgent: bool  #: Training waits for the chunks, so they have the priority of training traffic.
    repeated: bool = False  #: An earlier request timed out. Chunks that are still in flight are not resent.


class CancelChunks(Control, kind=95):
    """Withdraws requests, because the chunks have arrived from elsewhere or the fetch has ended."""

    digests: ChunkDigests


class ChunksUnavailable(Control, kind=96):
    """Reply to ``RequestChunks`` for chunks that the sender does not have or cannot read."""

    digests: ChunkDigests


class Holding(WireModel):
    """Complete content in a machine's store."""

    digest: HexDigest
    kind: Literal["file", "directory", "state"]
    size: U63
    label: Annotated[str, Field(max_length=limits.LABEL_CHARS)] = ""


class HoldingsRecord(Control, kind=97):
    """One machine's record in the table of holdings, sent by anti-entropy."""

    peer: HexId  #: The machine that has the content and wrote this record.
    version: U63  #: The highest version wins.
    holdings: Annotated[list[Holding], Field(max_length=limits.HOLDINGS)]


ChunkSize = Annotated[int, Meta(ge=0, le=MAX_CHUNK_BYTES)]
Sources = Annotated[list[HexId], Field(max_length=limits.FETCH_SOURCES)]
StallTimeout = Annotated[float, Field(ge=0)]


class RefreshStore(RankJson, kind=54):
    """Asks the peer to read its store's entries now, and to gossip them."""

    content: HexDigest | None = None  #: What the process shares with the other machines of its job.


class StoreRefreshed(RankJson, kind=123):
    """Reply to ``RefreshStore``."""


class CatalogRequest(RankJson, kind=55):
    """Asks for the gossiped holdings of all machines."""


class CatalogPage(RankJson, kind=124):
    """Reply to ``CatalogRequest``, one per machine. The peer's own machine is the last."""

    peer: HexId
    name: Name  #: Name of the machine.
    holdings: Annotated[list[Holding], Field(max_length=limits.HOLDINGS)]


class FetchContent(RankJson, kind=56):
    """Fetches the missing chunks of content into the disk store, which must already have its manifest."""

    content: HexDigest
    sources: Sources  #: Machines to ask in addition to those that the peer finds.
    audience: Sources | None = None
    """If set, only these machines are asked on the chance that they have it, since a query has the digest."""
    urgent: bool = False  #: Whether the fetch has the priority of training traffic.
    stall_timeout_s: StallTimeout


class FetchChunks(RankJson, kind=57):
    """Fetches chunks into the process, which receives them as ``FetchedFragment``."""

    model_config = ConfigDict(ser_json_bytes="base64", val_json_bytes="base64")

    chunks: Annotated[list[tuple[HexDigest, U32]], Field(max_length=limits.LISTED_CHUNKS)]
    """``(digest, size)`` of each chunk. The size is 0 if it is unknown."""
    content: MaybeDigest = ""  #: If set, the peer finds the machines that hold this content.
    sources: Sources = []  #: As in ``FetchContent``.
    audience: Sources | None = None  #: As in ``FetchContent``.
    holders: Annotated[
        list[tuple[HexId, Annotated[bytes, Field(max_length=limits.LISTED_CHUNKS // 8)]]],
        Field(max_length=limits.FETCH_SOURCES),
    ] = []
    """``(machine, bitmap)``. Bit ``i % 8`` of byte ``i // 8`` is set if the machine has ``chunks[i]``."""
    urgent: bool  #: As in ``FetchContent``.
    stall_timeout_s: StallTimeout


class FetchedFragment(Packed, tag=125):
    """Part of a verified chunk. A chunk's fragments are sent in order, with no other chunk in between."""

    digest: Root
    size: ChunkSize  #: Size of the whole chunk.
    offset: ChunkSize
    payload: Payload

    def is_consistent(self) -> bool:
        return len(self.payload) == min(self.size - self.offset, limits.CHUNK_FRAGMENT_BYTES)


class ChunkConsumed(Packed, tag=58):
    """Flow control: the process has handled a fetched chunk."""

    size: ChunkSize


class FetchProgress(RankJson, kind=126):
    """The progress of a fetch into the disk store."""

    done_bytes: U63
    total_bytes: U63


class FetchDone(RankJson, kind=127):
    """The outcome of a fetch."""

    code: Name  #: Name of an error class; empty if all chunks have arrived.
    text: Text
    senders: list[tuple[HexId, U63]]  #: ``(machine, bytes received from it)``
    corrupt: list[HexId] = Field(default=[])  #: The machines that sent chunks with wrong digests.


class OfferChunks(RankJson, kind=59):
    """Offers chunks in the process's memory. A long list is sent in several messages."""

    content: HexDigest
    digests: Annotated[list[HexDigest], Field(max_length=limits.LISTED_CHUNKS)]
    last: bool  #: The list is complete, and the peer replies with ``OfferAccepted``.


class OfferAccepted(RankJson, kind=128):
    """The peer now serves the offered chunks."""


class OfferedChunkRequest(Packed, tag=129):
    """Asks the process for a chunk that it has offered."""

    digest: Root


class OfferedFragment(Packed, tag=60):
    """Reply to ``OfferedChunkRequest``, fragmented like ``FetchedFragment``."""

    digest: Root
    size: ChunkSize  #: Size of the whole chunk; 0 if the process no longer has it.
    offset: ChunkSize
    dtype: DtypeText  #: The element type, for compression; empty if there is none.
    payload: Payload

    def is_consistent(self) -> bool:
        return len(self.payload) == min(self.size - self.offset, limits.CHUNK_FRAGMENT_BYTES)
