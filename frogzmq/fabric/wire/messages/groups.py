"""Joins and leaves a process group, and reports its failure."""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from frogzmq.base.types import Mode, Order
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.limits import RANKS
from frogzmq.fabric.wire.messages.base import (
    U32,
    U63,
    Control,
    Count,
    HexDigest,
    HexGroup,
    HexId,
    Identity,
    LongText,
    Name,
    Query,
    QueryAnswer,
    Rank,
    RankJson,
    Text,
    WireModel,
)

HostIndices = Annotated[list[Rank], Field(max_length=limits.BANDWIDTH_ROWS)]


class GroupControl(Control):
    """Base class of the messages about one process group."""

    gid: HexGroup


class OpControl(GroupControl):
    """Base class of the messages about one operation."""

    seq: U63


class GroupOptions(WireModel):
    """The options that all ranks of a group must agree on."""

    mode: Mode = Field(default=Mode.AUTO, strict=False)
    order: Order = Field(default=Order.MACHINE, strict=False)
    receipts: bool = False  #: Keep a receipt of every operation.
    verify: bool = False  #: Compare the receipts of every operation before releasing its result to a rank.
    site_order: bool = False
    """Reduce large tensors site by site, as a team does. The rounding then depends on the measured sites."""

    @property
    def keeps_receipts(self) -> bool:
        """Whether results are hashed, both by the peer that holds them and by the ranks that read them."""
        return self.receipts or self.verify


class GroupTerms(WireModel):
    """Everything that must be equal for all ranks of a group."""

    size: Rank  #: The number of ranks.
    options: GroupOptions
    planning: Name  #: The peer's planning parameters as text.
    members: HexDigest  #: Digest of the member table.


class GroupReady(GroupControl, kind=7):
    """All ranks on the sender's machine have joined the group."""

    terms: GroupTerms
    settled: bool  #: Whether the sender has received ``GroupReady`` from every other machine.
    neighbors: HostIndices | None = None
    """As in ``SiteReport``, or None if unknown. It is the same in all messages until the group has formed."""


class Loss(WireModel):
    """The departure that made a group fail."""

    rank: Rank | None = None  #: The rank that left or failed.
    peer: HexId | None = None  #: The machine that was declared failed.
    reason: Text = ""  #: Why that machine was declared failed.


class GroupFailed(OpControl, kind=8):
    """The group has failed, starting with operation ``seq``."""

    code: Name  #: Name of an error class.
    text: Text
    loss: Loss | None = None  #: Set if the cause is a departure.


class RankGone(GroupControl, kind=9):
    """A rank on the sender's machine has left the group or failed."""

    rank: Rank
    last_seq: Annotated[int, Field(ge=-1, lt=1 << 63)]
    """The last operation that has the rank's contribution."""
    clean: bool  #: Whether the rank left deliberately.
    reason: Text
    mail: Annotated[list[tuple[Rank, U63]], Field(max_length=limits.GROUP_RANKS)] = []
    """``(destination rank, count)`` for each rank to which this rank sent point-to-point messages."""


class Member(WireModel):
    """One rank of a group, with the machine that it runs on."""

    rank: Rank
    pid: U32
    host: Name  #: Name of the rank's machine.
    who: Identity  #: Identity of that machine's peer.


class JoinGroup(WireModel):
    """A rank's request to its own peer to join a group."""

    gid: HexGroup
    job: Name
    name: Name
    rank: Rank
    size: Annotated[int, Field(ge=1, lt=limits.RANKS)]
    timeout_s: float
    options: GroupOptions
    members: Annotated[list[Member], Field(max_length=limits.GROUP_RANKS)]
    authorizes: bool = True
    """Whether the members' machines may connect during the group. Those of a team are authorized already."""


class LocalNote(RankJson, kind=73):
    """A message that the rank should show to the user."""

    handle: U32
    text: LongText


class GroupQuery(Query, kind=16):
    """Asks which ranks have left a group."""

    gid: HexGroup


class GroupAnswer(QueryAnswer, kind=75):
    """Reply to ``GroupQuery``. ``gone`` and ``error`` are empty if the peer does not know the group."""

    gone: Annotated[list[Count], Field(max_length=RANKS)]  #: Ranks that have left or failed.
    error: LongText  #: Why the group's operations fail; empty if they do not.
    lost_rank: Rank | None = None  #: The rank whose departure ``error`` describes.


class LocalJoin(JoinGroup, RankJson, kind=2):
    """Joins a group."""

    handle: U32  #: Number that identifies the group on this connection from now on.

    def group(self) -> JoinGroup:
        """Return this request without its handle."""
        return JoinGroup.model_construct(**{name: getattr(self, name) for name in JoinGroup.model_fields})


class LocalJoined(RankJson, kind=65):
    """All ranks have joined the group."""

    handle: U32


class LocalSites(RankJson, kind=130):
    """The group's sites, starting with operation ``seq``. It precedes that operation's result."""

    handle: U32
    seq: U63  #: 0 for the sites with which the group has formed.
    sites: Annotated[list[Rank], Field(max_length=limits.GROUP_RANKS)]
    """The site of each rank; empty if the group no longer has sites."""


class Leave(RankJson, kind=7):
    """The rank leaves a group."""

    handle: U32
    clean: bool  #: Whether the program destroyed the group deliberately.
    reason: Text


class Failed(RankJson, kind=68):
    """All operations of the group fail, starting with ``seq``."""

    handle: U32
    seq: U63  #: The first failed operation; 0 if joining the group failed.
    code: Name
    text: LongText
