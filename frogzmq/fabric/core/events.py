"""Events: the inputs that a driver feeds to the core.

Events named after a rank are about a rank on this machine. `gid` identifies a process group, and `seq` is the
sequence number of an operation in that group.

The dataclasses are not frozen, because a frozen one costs about a microsecond per field to construct.
"""

from __future__ import annotations

from collections.abc import Container, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import NamedTuple, TypeAlias

from frogzmq.base.types import ConnId, Descriptor, Digest, GroupId, PeerId
from frogzmq.fabric.wire.content import ChunkRef
from frogzmq.fabric.wire.frames import ChunkHeader
from frogzmq.fabric.wire.messages.base import Message
from frogzmq.fabric.wire.messages.calls import IncomingCall
from frogzmq.fabric.wire.messages.groups import JoinGroup
from frogzmq.fabric.wire.messages.jobs import JobJson

ANY_RANK = -1  # The source of a receive that accepts a message from any rank.


class MessageKey(NamedTuple):
    """Identifies a point-to-point message from rank `src` to rank `dst`."""

    gid: GroupId
    src: int
    dst: int
    number: int  # Counts the messages from `src` to `dst`, starting at 1.


# ------------------------------------------------------------ point-to-point messages
@dataclass(slots=True)
class _KeyedEvent:
    """Base class of the events that are identified by a `MessageKey`."""

    key: MessageKey

    @property
    def gid(self) -> GroupId:
        return self.key.gid


@dataclass(slots=True)
class MessagePosted(_KeyedEvent):
    """A local rank called `send` with a payload of `size` bytes."""

    tag: int
    dtype: str
    size: int
    has_payload: bool  # The driver already has the whole payload. Otherwise the message is only announced.


@dataclass(slots=True)
class MessageReady(_KeyedEvent):
    """A local rank has written more of the payload of a message that it is sending."""

    ready_bytes: int  # Length of the readable prefix.


@dataclass(slots=True)
class ReceivePosted:
    """A local rank called `recv` for `size` bytes with the given tag from `src`, which may be `ANY_RANK`."""

    gid: GroupId
    rank: int
    receive_number: int
    src: int
    tag: int
    dtype: str
    size: int


@dataclass(slots=True)
class MessageCopied:
    """A local rank has copied a received message out of the arena."""

    gid: GroupId
    rank: int
    receive_number: int


@dataclass(slots=True)
class MessagesRead:
    """A local rank acknowledges the inline messages (small ones that bypass the arena) that it has read."""

    gid: GroupId
    rank: int
    count: int  # Cumulative count for this group.


@dataclass(slots=True)
class MessageHashed(_KeyedEvent):
    """Chunk `index` of an outgoing message has been hashed, in response to `HashMessage`."""

    index: int
    digest: Digest


MessageEvent: TypeAlias = (
    MessagePosted | MessageReady | ReceivePosted | MessageCopied | MessagesRead | MessageHashed
)


# -------------------------------------------------------------------------- the store
@dataclass(slots=True)
class FetchStarted:
    """A local process requests chunks, either for itself or for the disk store."""

    conn: ConnId
    chunks: Sequence[ChunkRef] = field(repr=False)  # For the disk store: all of the manifest's, in order.
    stall_timeout_s: float
    content: str = ""  # The digest of the manifest, or empty if `holders` lists the sources.
    sources: Sequence[PeerId] = ()  # Machines that probably have `content`.
    holders: dict[PeerId, set[str]] = field(default_factory=dict, repr=False)
    present: Container[str] = field(default=(), repr=False)  # Chunks that the disk store already has.
    to_disk: bool = False
    urgent: bool = False  # The fetch has the priority of training traffic.
    audience: Container[PeerId] | None = None  # If set, other neighbors are not asked for `content`.
    pid: int = 0


@dataclass(slots=True)
class FetchAcknowledged:
    """A process has handled `size` more bytes of its fetch."""

    conn: ConnId
    size: int


@dataclass(slots=True)
class ContentOffered:
    """A local process can supply these chunks of `content` from its memory."""

    conn: ConnId
    content: str
    digests: set[str] = field(repr=False)
    pid: int = 0


@dataclass(slots=True)
class TransferClosed:
    """The connection of a fetch or an offer has closed."""

    conn: ConnId


@dataclass(slots=True)
class StoreChunkRead:
    """The driver finished a `ReadStoreChunk`."""

    conn: ConnId | None
    digest: str
    payload: object = field(repr=False)  # Opaque to the core. None if the chunk is unavailable.
    dtype: str = ""


@dataclass(slots=True)
class StoreChunkReceived:
    """A chunk of the store has arrived, possibly from this machine."""

    peer: PeerId
    digest: str
    size: int
    payload: object = field(repr=False)  # Verified and opaque. None if it is corrupt or was not needed.
    is_corrupt: bool = False
    sender_is_training: bool = False


@dataclass(slots=True)
class StoreChunkWritten:
    """The driver finished a `WriteStoreChunk`."""

    digest: str
    code: str = ""  # The name of an error class if the write failed.
    text: str = ""


StoreEvent: TypeAlias = (
    FetchStarted
    | FetchAcknowledged
    | ContentOffered
    | TransferClosed
    | StoreChunkRead
    | StoreChunkReceived
    | StoreChunkWritten
)


# -------------------------------------------------- time, links, collectives, jobs
@dataclass(slots=True)
class Tick:
    """The timer event, which says that `PeerCore.deadline` has passed."""


@dataclass(slots=True)
class LinkUp:
    """The transport connected or reconnected to `endpoint`."""

    endpoint: str


class LinkFault(Enum):
    """The causes of a link's failure on which decisions depend."""

    OTHER = auto()
    REFUSED = auto()  # Nothing listens at the address, or the peer there refused the handshake.
    OWN_ADDRESS = auto()  # Not dialed, because it is local. Two private networks can use the same range.
    NOT_ALLOWED = auto()  # The other machine does not authorize this machine's key.
    INVITE_EXPIRED = auto()
    HANDSHAKE_FAILED = auto()  # The other machine has an unexpected key, or other encryption settings.


AUTH_FAULTS = (LinkFault.NOT_ALLOWED, LinkFault.INVITE_EXPIRED, LinkFault.HANDSHAKE_FAILED)


class LinkFailure(NamedTuple):
    reason: str  # Human-readable.
    fault: LinkFault = LinkFault.OTHER


@dataclass(slots=True)
class LinkDown:
    """The transport lost its connection to `endpoint` or could not connect."""

    endpoint: str
    reason: str  # Human-readable.
    fault: LinkFault = LinkFault.OTHER


@dataclass(slots=True)
class LinkReceived:
    """A reply (`Welcome`, `Refuse` or `Pong`) arrived on a link that this peer dialed."""

    endpoint: str
    message: Message


@dataclass(slots=True)
class Received:
    """A control message arrived from another peer."""

    peer: PeerId  # The sender, as identified by the transport.
    instance: str  # Identifies the run of the sender's peer process. It changes with each restart.
    route: bytes  # The connection that delivered the message, for use in `ReplyOn`.
    message: Message


@dataclass(slots=True)
class ChunkReceived:
    """A chunk arrived. Unless `PeerCore.accepts` declined it, the driver has verified and stored it."""

    peer: PeerId
    header: ChunkHeader
    accepted: bool = False  # `PeerCore.accepts` has just returned True, so the check can be skipped.


@dataclass(slots=True)
class ChunkRejected:
    """A chunk arrived that does not match its digest. The driver has dropped the payload."""

    peer: PeerId
    header: ChunkHeader


@dataclass(slots=True)
class ReferencesReceived:
    """A sparse chunk arrived. If it is needed, `ChunkRebuilt` or `BlocksMissing` follows later."""

    peer: PeerId
    header: ChunkHeader
    included_bytes: int


@dataclass(slots=True)
class ChunkRebuilt:
    """The driver has completed a sparse chunk, and has stored it if it matches its digest."""

    peer: PeerId
    header: ChunkHeader
    is_intact: bool


@dataclass(slots=True)
class BlocksMissing:
    """The driver lacks these blocks of a sparse chunk."""

    peer: PeerId
    header: ChunkHeader
    blocks: list[int]
    has_cache: bool


@dataclass(slots=True)
class RankJoined:
    """A local process asks to join a process group as one of its ranks."""

    conn: ConnId
    join: JoinGroup
    pid: int = 0


@dataclass(slots=True)
class RankPosted:
    """A local rank called a collective operation."""

    gid: GroupId
    rank: int
    seq: int
    descriptor: Descriptor
    ready_bytes: int  # Length of the readable prefix of the rank's contribution.
    digest: Digest | None = None  # Digest of the whole contribution if it is small. Saves a `ReducePart`.


@dataclass(slots=True)
class RankReady:
    """A local rank has written more of its contribution."""

    gid: GroupId
    rank: int
    seq: int
    ready_bytes: int  # The new length of the readable prefix.


@dataclass(slots=True)
class RankConsumed:
    """A local rank has copied out the result of an operation."""

    gid: GroupId
    rank: int
    seq: int
    root: Digest | None = None  # In groups with receipts: the Merkle root of the bytes that it received.


@dataclass(slots=True)
class RankLeft:
    """A local rank left its group or failed."""

    gid: GroupId
    rank: int
    clean: bool  # False if the rank failed or its process died.
    reason: str  # Human-readable.
    # The last operation that the rank ran on the single-machine fast path, which bypasses the peer, or 0.
    last_intranode_seq: int = 0


@dataclass(slots=True)
class PartReduced:
    """The driver finished a `ReducePart`."""

    gid: GroupId
    seq: int
    part: int
    span: int
    digest: Digest


@dataclass(slots=True)
class PieceReduced:
    """The driver finished a `ReducePiece`."""

    gid: GroupId
    seq: int
    piece: int
    digest: Digest | None  # None if the piece is not sent to other machines and was therefore not hashed.


@dataclass(slots=True)
class ResultHashed:
    """The driver finished a `HashResult`."""

    gid: GroupId
    seq: int
    roots: list[Digest]  # One root digest for each of `HashResult.intervals`.


@dataclass(slots=True)
class JobRequestReceived:
    """A local process sent a request about a job or its key-value store."""

    conn: ConnId
    pid: int
    message: JobJson


@dataclass(slots=True)
class JobClosed:
    """A local process that took part in a job or used a job's store has disconnected."""

    conn: ConnId
    clean: bool  # The process announced that it was leaving.
    reason: str


@dataclass(slots=True)
class UplinkSample:
    """A throughput measurement, taken while the uplink was the bottleneck."""

    rate: float  # Bits per second, or infinity if the uplink was never the bottleneck.
    saturated: bool = False  # Data was queued throughout, so no other link was the bottleneck.
    pacer_limited: bool = False  # This peer's own pacing limited the rate, so the uplink may be faster.


@dataclass(slots=True)
class FastLinkFound:
    """The link to a peer has just carried a rate at which compression hardly pays."""

    peer: PeerId


@dataclass(slots=True)
class DistanceMeasured:
    """A probe of the `SiteFinder` has ended, so this machine's neighbors may have changed."""


# The peer table emits these two as effects, and the other components of the core consume them as events.
@dataclass(slots=True)
class PeerUp:
    """A peer became reachable."""

    peer: PeerId
    epoch: int  # Increases with every connection or reconnection.


@dataclass(slots=True)
class PeerDown:
    """A peer failed, was replaced by a new instance, or became unreachable."""

    peer: PeerId
    reason: str  # Human-readable.
    graceful: bool = field(default=False, repr=False, compare=False)  # The peer announced its shutdown.


Event: TypeAlias = (
    Tick
    | LinkUp
    | LinkDown
    | LinkReceived
    | Received
    | ChunkReceived
    | ChunkRejected
    | ReferencesReceived
    | ChunkRebuilt
    | BlocksMissing
    | RankJoined
    | RankPosted
    | RankReady
    | RankConsumed
    | RankLeft
    | PartReduced
    | PieceReduced
    | ResultHashed
    | UplinkSample
    | FastLinkFound
    | DistanceMeasured
    | PeerUp
    | PeerDown
    | MessageEvent
    | StoreEvent
    | JobRequestReceived
    | JobClosed
    | IncomingCall  # to one of the peer's own services
)
