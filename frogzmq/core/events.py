"""What the core is told: a driver turns its world into these. Ranks are those of this machine.

Plain slotted dataclasses: a frozen one costs about a microsecond a field to build.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple, TypeAlias

from frogzmq.types import ConnId, Descriptor, Digest, GroupId, PeerId
from frogzmq.wire.local import JobJson
from frogzmq.wire.messages import ChunkHeader, JoinGroup, Message

ANY_RANK = -1  # source of a receive that takes a message from whomever
AUTH_FAILED = "authentication failed"
"""So begins the reason of a ``LinkDown`` where a key was refused: trying again soon is of no use."""
OWN_ADDRESS = "that is an address of this machine itself"
"""Reason of a ``LinkDown`` where nothing was dialled: two private networks may have the same addresses."""


class MessageKey(NamedTuple):
    gid: GroupId
    src: int
    dst: int
    n: int


# ------------------------------------------------------------ messages between ranks
@dataclass(slots=True)
class _OfMessage:
    key: MessageKey

    @property
    def gid(self) -> GroupId:
        return self.key.gid


@dataclass(slots=True)
class MessagePosted(_OfMessage):
    tag: int
    dtype: str
    size: int
    given: bool  # all its bytes are in the driver's hands


@dataclass(slots=True)
class MessageReady(_OfMessage):
    ready: int  # bytes that can be read, from its start


@dataclass(slots=True)
class ReceivePosted:
    """A local rank wants a message with this tag from ``src`` (or ``ANY_RANK``) into ``size`` bytes."""

    gid: GroupId
    rank: int
    n: int
    src: int
    tag: int
    dtype: str
    size: int


@dataclass(slots=True)
class MessageCopied:
    gid: GroupId
    rank: int
    n: int  # of the receive whose bytes the rank has copied out of the arena


@dataclass(slots=True)
class MessagesRead:
    gid: GroupId
    rank: int
    count: int  # inline messages of the group that the rank has read in all


@dataclass(slots=True)
class MessageHashed(_OfMessage):
    index: int
    digest: Digest


MessageEvent: TypeAlias = (
    MessagePosted | MessageReady | ReceivePosted | MessageCopied | MessagesRead | MessageHashed
)


# -------------------------------------------------- time, links, collectives, jobs
@dataclass(slots=True)
class Tick:
    """The deadline has passed."""


@dataclass(slots=True)
class LinkUp:
    endpoint: str  # to which the transport has connected (again)


@dataclass(slots=True)
class LinkDown:
    endpoint: str  # that the transport lost, or could not connect to
    reason: str  # in words


@dataclass(slots=True)
class LinkReceived:
    endpoint: str
    message: Message  # that came back on our own link: Welcome, Refuse or Pong


@dataclass(slots=True)
class Received:
    peer: PeerId  # the sender that the transport vouches for
    instance: str
    route: bytes  # the connection that it came by, for ``ReplyOn``
    message: Message


@dataclass(slots=True)
class ChunkReceived:
    """A chunk arrived, matched its digest, and its bytes are in the driver's hands."""

    peer: PeerId
    header: ChunkHeader
    accepted: bool = False  # ``PeerCore.accepts`` has just said yes: it need not be asked again


@dataclass(slots=True)
class ChunkRejected:
    """A chunk arrived whose bytes do not match its digest; the driver has dropped them."""

    peer: PeerId
    header: ChunkHeader


@dataclass(slots=True)
class RankJoined:
    conn: ConnId
    join: JoinGroup


@dataclass(slots=True)
class RankPosted:
    gid: GroupId
    rank: int
    seq: int
    descriptor: Descriptor
    ready: int  # bytes of its contribution that can be read, from its start
    digest: Digest | None = None  # of all that it gives, where that is little: saves ``ReducePart``


@dataclass(slots=True)
class RankReady:
    gid: GroupId
    rank: int
    seq: int
    ready: int  # as in ``RankPosted``, and more than before


@dataclass(slots=True)
class RankConsumed:
    gid: GroupId
    rank: int
    seq: int  # of the op whose result the rank has copied out


@dataclass(slots=True)
class RankGot:
    """Takes the place of ``RankConsumed`` in groups that keep receipts."""

    gid: GroupId
    rank: int
    seq: int
    root: Digest  # of the bytes that the rank has now


@dataclass(slots=True)
class RankLeft:
    gid: GroupId
    rank: int
    clean: bool  # else it failed or died
    reason: str  # in words
    called: int = 0  # the last op that it did with the others on this machine without telling, if any


@dataclass(slots=True)
class PartReduced:
    gid: GroupId
    seq: int
    part: int
    span: int
    digest: Digest


@dataclass(slots=True)
class PieceReduced:
    gid: GroupId
    seq: int
    piece: int
    digest: Digest | None  # None: it stays here


@dataclass(slots=True)
class ResultHashed:
    gid: GroupId
    seq: int
    roots: list[Digest]  # of the intervals that ``HashResult`` named


@dataclass(slots=True)
class JobAsked:
    conn: ConnId
    pid: int
    message: JobJson


@dataclass(slots=True)
class JobClosed:
    conn: ConnId  # of a process that took part in a job, or used a store, and has gone
    clean: bool  # it said so
    reason: str


@dataclass(slots=True)
class UplinkSample:
    """What left while the line was the limit."""

    rate: float  # bits per second; infinity: it never was
    full: bool = False  # there was a queue all the time: then no other line was the limit
    own: bool = False  # no more was let go: then the line may take more


# Notices between core machines: effects of one, events of another.
@dataclass(slots=True)
class PeerUp:
    peer: PeerId
    epoch: int  # grows with every (re)connection


@dataclass(slots=True)
class PeerDown:
    peer: PeerId
    reason: str  # in words: dead, replaced by a new instance, or out of reach
    said_bye: bool = field(default=False, repr=False, compare=False)


Event: TypeAlias = (
    Tick
    | LinkUp
    | LinkDown
    | LinkReceived
    | Received
    | ChunkReceived
    | ChunkRejected
    | RankJoined
    | RankPosted
    | RankReady
    | RankConsumed
    | RankGot
    | RankLeft
    | PartReduced
    | PieceReduced
    | ResultHashed
    | UplinkSample
    | PeerUp
    | PeerDown
    | MessageEvent
    | JobAsked
    | JobClosed
)
