"""Effects: the actions that the core asks its driver to perform.

`gid` identifies a process group, and `seq` is the sequence number of an operation in that group. Parts, spans
and pieces are defined in `core.plan`.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TypeAlias

from frogzmq.base.types import ConnId, GroupId, PeerId
from frogzmq.fabric.core.events import MessageKey, PeerDown, PeerUp
from frogzmq.fabric.core.plan.local import LocalPlan
from frogzmq.fabric.wire.frames import ChunkHeader
from frogzmq.fabric.wire.messages.base import Message, RankJson
from frogzmq.fabric.wire.messages.calls import FinishCall
from frogzmq.fabric.wire.messages.collectives import WantBlocks
from frogzmq.fabric.wire.messages.heartbeats import Heartbeat
from frogzmq.fabric.wire.messages.pairing import HostRecord
from frogzmq.fabric.wire.messages.store import FetchDone, FetchProgress


@dataclass(slots=True)
class Dial:
    """Open an outbound connection."""

    endpoint: str  # tcp://ip:port
    key: str = ""  # The remote peer's public key in Z85, or empty for a plaintext connection.


@dataclass(slots=True)
class Hangup:
    """Close the link to `endpoint`."""

    endpoint: str


@dataclass(slots=True)
class Attach:
    """Route all later `Send` and `SendChunk` effects for `peer` over the link to `endpoint`."""

    peer: PeerId
    endpoint: str
    pub_port: int = 0  # The peer's port for `Publish` broadcasts, or 0 to not subscribe.
    # Whether chunks will follow. If so, the driver opens the lanes: the parallel connections that carry
    # chunks.
    bulk: bool = field(default=True, repr=False)


@dataclass(slots=True)
class SendOnLink:
    """Send a message on the link to `endpoint`, regardless of which peer is at the other end."""

    endpoint: str
    message: Message


@dataclass(slots=True)
class ReplyOn:
    """Reply on the inbound connection that delivered a `Received` event."""

    route: bytes  # The `route` of that event.
    message: Message


@dataclass(slots=True)
class Send:
    """Send a control message to a peer."""

    peer: PeerId
    message: Message


@dataclass(slots=True)
class Publish:
    """Broadcast a message to `peers`, or to all subscribers of a PUB port. Delivery is not guaranteed."""

    message: Message
    peers: list[PeerId]


@dataclass(slots=True)
class SendChunk:
    """Send the chunk that `header` describes. The driver looks up the payload."""

    peer: PeerId
    header: ChunkHeader
    request: WantBlocks | None = None  # The request that this chunk answers.


@dataclass(slots=True)
class OpenOp:
    """Allocate the buffers for an operation whose plan is now known."""

    gid: GroupId
    seq: int
    local_plan: LocalPlan
    tag: bytes  # Truncated digest of the descriptor, as in `ChunkHeader.descriptor`.
    keeps_receipt: bool = False  # A receipt needs the digest of every part chunk.


@dataclass(slots=True)
class ReducePart:
    """Hash one span of a local part, after reducing it across the part's ranks if there are several.

    If `part` is the number of a prefix, the span is folded from that prefix's inputs.
    """

    gid: GroupId
    seq: int
    part: int
    span: int


@dataclass(slots=True)
class ReducePiece:
    """Reduce the sources of `piece` into the result buffer."""

    gid: GroupId
    seq: int
    piece: int
    will_send: bool  # The piece will be sent to other machines, so `PieceReduced` must carry a digest.
    synchronous: bool = False
    """Reduce synchronously, because the following effects need the result. No `PieceReduced` event follows.

    This saves two events, which would otherwise take a fifth of the peer's time for a small operation.
    """


@dataclass(slots=True)
class Deliver:
    """Notify a local rank of how much of its result is readable."""

    gid: GroupId
    seq: int
    rank: int
    # -1 if the rank gets no result, such as a broadcast's source or a non-root rank of a reduce.
    ready_bytes: int
    final: bool  # The result is complete.


@dataclass(slots=True)
class HashResult:
    """Hash byte ranges of the operation's current result. The operation stays open until they are hashed."""

    gid: GroupId
    seq: int
    intervals: tuple[tuple[int, int], ...]  # (start, stop) byte offsets.
    urgent: bool  # Ranks are blocked until the digests are available.


@dataclass(slots=True)
class NotifyVerified:
    """Notify a local rank that the receipts of all machines and ranks match for an operation."""

    gid: GroupId
    seq: int
    rank: int


@dataclass(slots=True)
class CloseOp:
    """Free the buffers of an operation."""

    gid: GroupId
    seq: int


@dataclass(slots=True)
class NotifyJoined:
    """Notify a local rank that its group has formed."""

    gid: GroupId
    rank: int


@dataclass(slots=True)
class NotifySites:
    """Notify a local rank of each rank's site, starting with operation `seq`."""

    gid: GroupId
    rank: int
    seq: int
    sites: tuple[int, ...]


@dataclass(slots=True)
class SendNotice:
    """Send a local rank a notice to log for the user, such as which machines the group is waiting for."""

    gid: GroupId
    rank: int
    text: str


@dataclass(slots=True)
class Fail:
    """Fail a local rank's operations from `seq` onward."""

    gid: GroupId
    rank: int
    seq: int  # 0 if the group has not formed yet, in which case the join itself fails.
    code: str  # The name of an error class in `frogzmq.errors`.
    text: str


@dataclass(slots=True)
class CloseGroup:
    """Free the resources of a group that has no local ranks left."""

    gid: GroupId


@dataclass(slots=True)
class SendToProcess:
    """Send a message about a job or a call to a local process, if it is still connected."""

    conn: ConnId
    message: RankJson


@dataclass(slots=True)
class AnswerCall:
    """Reply to a call to one of the peer's own services."""

    reply: FinishCall


@dataclass(slots=True)
class SaveKnownHosts:
    """Save and apply the known-host records that changed when the records from `sender` were merged."""

    sender: PeerId
    records: list[HostRecord]


@dataclass(slots=True)
class Warn:
    """Write a warning for this machine's user to the peer log and the event log."""

    text: str


@dataclass(slots=True)
class LogDeparture:
    """Record in the event log that a local team member has left or failed. ``beat`` is its last heartbeat."""

    job: str
    beat: Heartbeat


@dataclass(slots=True)
class Fault:
    """Log an internal error, along with the group, job or message that it affected."""

    subject: str  # A noun phrase that names what was affected.
    error: Exception
    conns: tuple[ConnId, ...] = ()  # Local processes to disconnect because of the error.


# ------------------------------------------------------------ point-to-point messages
@dataclass(slots=True)
class RequestPayload:
    """Ask the local sending rank for the payload of a message that it has only announced."""

    key: MessageKey


@dataclass(slots=True)
class HashMessage:
    """Hash bytes `start:stop` of an outgoing message. A `MessageHashed` event follows."""

    key: MessageKey
    index: int  # The index of the chunk that consists of these bytes.
    start: int
    stop: int


@dataclass(slots=True)
class OpenMessage:
    """Allocate a buffer of `size` bytes for a message from another machine."""

    key: MessageKey
    size: int
    chunk_bytes: int  # The chunk size that the sending machine uses.


@dataclass(slots=True)
class DeliverMessage:
    """Notify a local rank that the first `ready_bytes` of a message of `size` bytes are readable."""

    key: MessageKey
    receive_number: int
    ready_bytes: int
    size: int
    inline: bool  # The whole payload goes with the notification, and the next effect closes the message.


@dataclass(slots=True)
class CloseMessage:
    """Free the payload of a message. If the sending rank is local, it is notified."""

    key: MessageKey


@dataclass(slots=True)
class FailReceive:
    """Fail one posted receive of a local rank."""

    gid: GroupId
    rank: int
    receive_number: int
    code: str
    text: str


@dataclass(slots=True)
class FailMessage:
    """Fail a local rank's send because the receiving rank has left or failed."""

    key: MessageKey
    code: str
    text: str


MessageEffect: TypeAlias = (
    RequestPayload | HashMessage | OpenMessage | DeliverMessage | CloseMessage | FailReceive | FailMessage
)


# -------------------------------------------------------------------------- the store
@dataclass(slots=True)
class ReadStoreChunk:
    """Read a chunk. A `StoreChunkRead` event follows, unless the process disconnects."""

    conn: ConnId | None  # The process that offers the chunk, or None for the disk store.
    digest: str


@dataclass(slots=True)
class SendStoreChunk:
    """Send the payload of a `StoreChunkRead` to a machine, which may be this one."""

    peer: PeerId
    digest: str
    payload: object = field(repr=False)
    dtype: str
    background: bool  # All other chunks are sent first.
    is_training: bool  # Tells the receiver that training traffic is using this machine's links.


@dataclass(slots=True)
class DropStoreChunks:
    """Drop these chunks if they are still queued for `peer`."""

    peer: PeerId
    digests: list[str]


@dataclass(slots=True)
class WriteStoreChunk:
    """Write a verified chunk to the disk store. A `StoreChunkWritten` event follows."""

    digest: str
    payload: object = field(repr=False)


@dataclass(slots=True)
class DeliverStoreChunk:
    """Send a verified chunk to the process that is fetching it."""

    conn: ConnId
    digest: str
    payload: object = field(repr=False)


@dataclass(slots=True)
class NotifyFetch:
    """Report the progress or the outcome of a fetch to its process."""

    conn: ConnId
    message: FetchProgress | FetchDone


@dataclass(slots=True)
class RefreshStore:
    """Check soon whether the entries of the disk store have changed."""


StoreEffect: TypeAlias = (
    ReadStoreChunk
    | SendStoreChunk
    | DropStoreChunks
    | WriteStoreChunk
    | DeliverStoreChunk
    | NotifyFetch
    | RefreshStore
)

Effect: TypeAlias = (
    Dial
    | Hangup
    | Attach
    | SendOnLink
    | ReplyOn
    | Send
    | Publish
    | SendChunk
    | OpenOp
    | ReducePart
    | ReducePiece
    | Deliver
    | HashResult
    | NotifyVerified
    | CloseOp
    | NotifyJoined
    | NotifySites
    | SendNotice
    | Fail
    | CloseGroup
    | PeerUp
    | PeerDown
    | MessageEffect
    | StoreEffect
    | SendToProcess
    | AnswerCall
    | SaveKnownHosts
    | Warn
    | LogDeparture
    | Fault
)
