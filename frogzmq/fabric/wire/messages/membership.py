"""Cluster membership (SWIM), and the anti-entropy protocol of the replicated tables.

Here, a *member* is a peer in the cluster, not a process of a team. A membership update is (peer, incarnation,
status, reporting peer, reason). The incarnation is SWIM's version number of a peer's status. The status is 0
for alive, 1 for suspect, 2 for dead and 3 for left.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Annotated, TypeAlias

from pydantic import Field

from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.messages.base import U32, U63, Control, HexId, Identity

MemberReason = Annotated[str, Field(max_length=limits.MEMBER_REASON_CHARS, pattern=r"^[ !#-\[\]-~]*$")]
MemberUpdate: TypeAlias = tuple[HexId, U63, Annotated[int, Field(ge=0, le=3)], HexId, MemberReason]
MemberUpdates = Annotated[list[MemberUpdate], Field(max_length=limits.MEMBER_ROWS)]
PlaneCoordinate = Annotated[float, Field(ge=-limits.COORDINATE_S, le=limits.COORDINATE_S)]
Height = Annotated[float, Field(ge=0, le=limits.COORDINATE_S)]
Coordinates: TypeAlias = tuple[PlaneCoordinate, PlaneCoordinate, Height, Annotated[float, Field(ge=0, le=2)]]
"""Vivaldi network coordinates: x, y and height in seconds, followed by the relative error."""
MemberCoordinates: TypeAlias = tuple[HexId, Annotated[float, Field(ge=0, le=1e9)], Coordinates]
"""``(peer, age in seconds, coordinates)`` of a member."""


class TableId(IntEnum):
    """The replicated tables, in the order of their digests."""

    MEMBERS = 0
    JOBS = 1
    HOSTS = 2
    HOLDINGS = 3


TableDigests = Annotated[list[U63], Field(min_length=len(TableId), max_length=len(TableId))]
"""One digest per replicated table; 0 if the table is empty or not shared with the receiver."""
BucketDigests = Annotated[list[U63], Field(min_length=limits.SYNC_BUCKETS, max_length=limits.SYNC_BUCKETS)]
Bucket = Annotated[int, Field(ge=0, le=limits.SYNC_BUCKETS)]


class GossipControl(Control):
    """Base class of the membership and anti-entropy messages.

    The class names of these messages are keys in the JSON output of ``frogzmq sim``.
    """


class ProbeBase(GossipControl):
    """The fields that probes and their acks share, including piggybacked updates and table digests."""

    nonce: U63  #: Matches an ack to its probe.
    digests: TableDigests  #: Digests of the sender's tables, as in ``Digests``.
    spot: Coordinates
    """The sender's Vivaldi coordinates: x, y and height in seconds, followed by the relative error."""
    others: Annotated[list[MemberCoordinates], Field(max_length=4)]
    """``(peer, age in seconds, coordinates)`` of other members."""
    rows: Annotated[list[MemberUpdate], Field(max_length=limits.PIGGYBACKED_UPDATES)]
    """Piggybacked membership updates, as in ``News``."""


class Probe(ProbeBase, kind=64):
    """A SWIM probe, which checks that the receiver is alive."""


class Alive(ProbeBase, kind=65):
    """Acknowledges a ``Probe``."""


class ProbeFor(GossipControl, kind=66):
    """Requests an indirect probe of ``target``, which has not answered the sender."""

    nonce: U63
    target: HexId


class ProbedFor(GossipControl, kind=67):
    """Reply to ``ProbeFor``. It is sent whether or not ``target`` answered."""

    nonce: U63
    target: HexId
    alive: bool  #: Whether ``target`` answered.


class News(GossipControl, kind=68):
    """Membership updates that are pushed on their own instead of being piggybacked."""

    rows: MemberUpdates
    """Each update is ``(peer, incarnation, status, reporting peer, reason)``. The status is 0 for alive, 1
    for suspect, 2 for dead and 3 for left.
    """


class Digests(GossipControl, kind=78):
    """The digests of the sender's tables, sent when a link comes up or a table changes."""

    digests: TableDigests
    """One digest each for members, job records, known hosts and holdings; 0 if the table is empty or not
    shared with the receiver.
    """


class Compare(GossipControl, kind=69):
    """Starts an anti-entropy exchange by requesting the receiver's records in the buckets that differ.

    A bucket is a subset of a table's records that has its own digest.
    """

    table: TableId = Field(strict=False)
    buckets: BucketDigests  #: The sender's digest of each bucket.
    start: Bucket  #: The first bucket to compare.


class Compared(GossipControl, kind=79):
    """Follows the records sent in reply to ``Compare``.

    It requests the receiver's records in the buckets from ``start`` up to ``stop`` that still differ.
    """

    table: TableId = Field(strict=False)
    buckets: BucketDigests  #: The sender's digest of each bucket.
    start: Bucket
    stop: Bucket
    """The first bucket that was not covered. The receiver continues there with a new ``Compare``."""


class Share(GossipControl, kind=70):
    """Records of the member table, sent by anti-entropy. A peer ID's first byte determines its bucket."""

    living: U32  #: Number of live members that the sender knows of.
    doubt: Annotated[int, Field(ge=0, le=limits.WORST_HEALTH_SCORE)]
    """The sender's health score, as in SWIM's Lifeguard extension. It rises when expected replies do not
    arrive."""
    rows: MemberUpdates  #: Membership updates, as in ``News``.


class AskCards(GossipControl, kind=71):
    """Requests the identities and addresses of these members."""

    peers: Annotated[list[HexId], Field(max_length=limits.REQUESTED_IDENTITIES)]


class Card(GossipControl, kind=72):
    """The identity of one member. A reply to ``AskCards`` consists of one ``Card`` per known member."""

    incarnation: U63
    who: Identity


class CloseLink(GossipControl, kind=77):
    """The sender no longer needs its link to the receiver."""

    agreed: bool
    """False in the request. True in the reply, if the link is not needed in the other direction either; both
    peers then close it.
    """
