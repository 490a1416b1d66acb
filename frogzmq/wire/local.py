"""Encoding of the datagrams that a rank and its peer exchange over the local socket.

The first byte of a datagram is its kind; ``DATAGRAMS`` lists all kinds. Frequent datagrams are *packed*: they
are little-endian structs, some followed by a payload. The others are JSON: a byte that indicates whether more
fragments follow, then a fragment of one JSON object. A sender writes all fragments of a JSON message while
holding one lock, but packed datagrams may be interleaved with them.

Tensor data is either *inline*, which means inside the datagram, or in an *extent*: a byte range at offset
``off`` of the arena's file (*segment*) number ``seg``. ``handle`` is a group's number on this connection,
``seq`` is an operation's number in its group, and ``req`` matches a reply to its request.
The ``encode_*`` functions trust their callers. The decoders validate their input and raise ``WireError``.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from itertools import starmap
from typing import Annotated, Any, NamedTuple, ParamSpec, TypeAlias, TypeVar, cast, get_type_hints

from pydantic import BaseModel, ConfigDict, Field, JsonValue, field_validator
from pydantic_core import PydanticSerializationError

from frogzmq.errors import VersionMismatch, WireError
from frogzmq.wire import limits
from frogzmq.wire.content import MAX_CHUNK_BYTES
from frogzmq.wire.frames import parse_json
from frogzmq.wire.limits import DESCRIPTOR_BYTES, INLINE_BYTES, RANKS, RESULT_EXTENTS, TENSOR_BYTES
from frogzmq.wire.messages import (
    PROTOCOL,
    U32,
    U63,
    CallBody,
    CallTimeout,
    Count,
    Endpoint,
    Heartbeat,
    HexDigest,
    HexGroup,
    HexId,
    Holding,
    Identity,
    JobName,
    JoinGroup,
    MaybeDigest,
    Name,
    PerSecond,
    SampleIndex,
    SampleRanges,
    Seconds,
    StoreCall,
    StoreOutcome,
    Text,
    WireModel,
)
from frogzmq.wire.metrics import MAX_METRICS, CurvePoint, MetricName, MetricValue

Buffer: TypeAlias = bytes | bytearray | memoryview
LongText = Annotated[str, Field(max_length=limits.EXPLAIN_CHARS)]
FilePath = Annotated[str, Field(max_length=limits.PATH_CHARS)]

INLINE = 1  #: Flag: the entire payload follows in the datagram.
NODATA = 2  #: Flag of ``Post``: the rank contributes no data. Flag of ``Result``: the rank receives none.
FINAL = 4  #: Flag of ``Result`` and ``MessageArrived``: the data is complete.
MAPPED = 8
"""Flag of ``Result``: the data is in several extents (byte ranges of the arena), which the payload lists (see
``encode_extents``).
"""
ANY_SOURCE = RANKS - 1  #: Source rank of a receive that accepts a message from any rank.


class PackedField(NamedTuple):
    """Describes a field of a packed datagram: its ``struct`` code, its valid range and its error text."""

    code: str
    minimum: int = 0
    maximum: int = 0  #: 0 disables the range check.
    error_format: str = ""  #: Format string that shows the field's value in an error message.


Flags = Annotated[int, PackedField("B")]
GroupNumber = Annotated[int, PackedField("I")]  #: The handle that the rank chose when it joined the group.
RequestNumber = Annotated[int, PackedField("I")]
OpNumber = Annotated[int, PackedField("Q", 1, (1 << 63) - 1, " of op {}")]
MessageNumber = Annotated[int, PackedField("Q", 1, limits.MESSAGE_NUMBER - 1, " {}")]
RankNumber = Annotated[int, PackedField("H")]
SegmentNumber = Annotated[int, PackedField("H")]
Offset = Annotated[int, PackedField("Q", 0, (1 << 63) - 1, " at {}")]
Size = Annotated[int, PackedField("Q", 0, TENSOR_BYTES, " of {} bytes")]
#: Length of the readable prefix.
ReadyBytes = Annotated[int, PackedField("Q", 0, TENSOR_BYTES, " with {} bytes")]
TagNumber = Annotated[int, PackedField("I")]
DtypeText = Annotated[str, PackedField(f"{limits.DTYPE_CHARS}s")]
Root = Annotated[bytes, PackedField("32s")]
DescriptorBytes = Annotated[bytes, PackedField("H")]
"""The struct holds the descriptor's length, and its bytes follow the struct."""


class RankJson(BaseModel):
    """Base class of the JSON datagrams."""

    model_config = ConfigDict(frozen=True, extra="forbid", strict=True, allow_inf_nan=False, defer_build=True)


class _Versioned(RankJson):
    # Unknown fields are ignored, so that another version is reported as a version mismatch.
    model_config = ConfigDict(extra="ignore")

    protocol: U32  #: The sender's protocol version. A different version raises ``VersionMismatch``.

    @field_validator("protocol")
    @classmethod
    def _check_protocol(cls, version: int) -> int:
        if version != PROTOCOL:
            sender = "this machine's peer" if issubclass(cls, LocalWelcome) else "the rank or command"
            raise VersionMismatch(PROTOCOL, version, sender)
        return version


class LocalHello(_Versioned):
    """The first datagram from a rank or a command-line tool."""

    pid: U32
    version: Name  #: frogzmq version.
    torch: Name  #: PyTorch version; empty for a command-line tool.
    python: Name  #: Python version.


class LocalWelcome(_Versioned):
    """Accepts a ``LocalHello`` and describes the peer."""

    who: Identity
    pid: U32
    arena: Annotated[list[FilePath], Field(max_length=limits.SEGMENTS)]
    """Paths of the arena's files, and of the directories in which more of them may appear."""
    ephemeral: bool  #: Whether the peer was started by a rank and exits with the last rank.


class LocalBye(RankJson):
    """The rank is closing the connection deliberately."""

    clean: bool  #: False if the rank is exiting because of an error.
    reason: Text


class LocalNote(RankJson):
    """A message that the rank should show to the user."""

    handle: U32
    text: LongText


class Error(RankJson):
    """The peer has rejected a request from the rank."""

    code: Name
    text: LongText
    req: U32  #: Number of the rejected ``Lease``; 0 for any other request.


class Peek(RankJson):
    """Requests a snapshot of the peer's state, or the receipts that it keeps."""

    receipts: bool = False  #: Request the receipts instead of a snapshot.
    gid: Name = ""  #: Restricts the receipts to one group; empty for all groups.


class PeekReply(RankJson):
    """Reply to ``Peek``."""

    snapshot: dict[str, JsonValue]


class Query(RankJson):
    """Base class of the queries that the peer answers immediately, echoing ``req``."""

    req: U32


class QueryAnswer(RankJson):
    """Base class of the replies to a ``Query``."""

    req: U32


class GroupQuery(Query):
    """Asks which ranks have left a group."""

    gid: HexGroup


class GroupAnswer(QueryAnswer):
    """Reply to ``GroupQuery``. ``gone`` and ``error`` are empty if the peer does not know the group."""

    gone: Annotated[list[Count], Field(max_length=RANKS)]  #: Ranks that have left or failed.
    error: LongText  #: Why the group's operations fail; empty if they do not.


class ProcessQuery(Query):
    """Asks about a process on this machine."""

    pid: U32


class ProcessAnswer(QueryAnswer):
    """Reply to ``ProcessQuery``."""

    groups: U32  #: How many groups the process is in.


class RoundQuery(Query):
    """Asks about the job that a round belongs to. Ranks started by a launcher know only the round."""

    round: HexGroup


class RoundAnswer(QueryAnswer):
    """Reply to ``RoundQuery``."""

    waiting: U32  #: Participants waiting for the job's next round; 0 if the peer does not know the round.


class StopIfIdle(Query):
    """Asks the peer to stop unless a job is using it. No rank can connect between the check and the stop."""


class StopAnswer(QueryAnswer):
    """Reply to ``StopIfIdle``."""

    stopping: bool


class MetricUpdate(WireModel):
    """The latest value of a training metric, and its history since the previous report."""

    name: MetricName
    step: U63  #: The step at which ``value`` was recorded.
    value: MetricValue  #: A value that is not finite is sent as a string.
    points: Annotated[list[CurvePoint], Field(max_length=limits.PROGRESS_POINTS)]
    """``(last step, mean, count)`` of the finite values in each range of steps."""


class ProgressReport(RankJson):
    """The training progress of a process, for monitoring. Sent about once per second."""

    steps: U63
    steps_per_s: PerSecond
    elapsed_s: Seconds
    left_s: Seconds  #: Estimated time remaining; 0 if unknown.
    waiting_share: Seconds  #: Fraction of recent time spent waiting for other ranks.
    run: Name = ""  #: Random ID of this process's training run. A new ID discards the metrics' history.
    serial: U63 = 0  #: Sequence number of the report in its run. The highest one wins.
    epoch: Annotated[int, Field(ge=-1, lt=1 << 63)] = -1  #: The current epoch, from 0; -1 if unknown.
    total_steps: U63 = 0  #: Length of the run; 0 if unknown.
    metrics: Annotated[list[MetricUpdate], Field(max_length=MAX_METRICS)] = Field(default=[])
    """Every metric of the run, including ``loss``."""
    checkpoint_error: Text = ""  #: Why the latest checkpoint could not be written; empty if it was.


class PathCheckRequest(RankJson):
    """Asks the peer to send ``size`` bytes of test data to another peer and back."""

    peer: HexId
    size: Annotated[int, Field(ge=1, le=limits.FILLER_BYTES)]


class PathCheckReply(RankJson):
    """Reply to ``PathCheckRequest``."""

    report: dict[str, JsonValue]
    """The measurements for the outbound (``there``) and return (``back``) directions; empty if there is no
    link.
    """


class KeepRunning(RankJson):
    """Keeps a temporary peer running while this connection is open. The reply is a ``CallResult``."""

    permanently: bool  #: Whether the peer also keeps running afterward.


class WriteEvent(RankJson):
    """Adds an entry to this machine's event log."""

    kind: Name
    text: Text


class _CallJson(RankJson):
    model_config = ConfigDict(ser_json_bytes="base64", val_json_bytes="base64")

    req: U63


class Serve(_CallJson):
    """Registers the sender as the provider of a service. The reply is a ``CallResult``."""

    service: Name


class StartCall(_CallJson):
    """Calls a service on this or another machine. The reply is a ``CallResult``."""

    peer: HexId
    service: Name
    body: CallBody
    timeout_s: CallTimeout


class IncomingCall(_CallJson):
    """A call to a service that the receiver provides. The reply is a ``FinishCall``."""

    peer: HexId  #: The caller's machine.
    service: Name
    body: CallBody


class FinishCall(_CallJson):
    """A service's reply to an ``IncomingCall``. ``code`` is empty unless the call failed."""

    body: CallBody = b""
    code: Name = ""
    text: Text = ""


class CallResult(_CallJson):
    """The outcome of a request. ``code`` is empty unless it failed."""

    body: CallBody = b""
    code: Name = ""
    text: Text = ""


class Stop(RankJson):
    """Asks the peer to stop."""


class PeerStopping(RankJson):
    """The peer's last datagram on a connection. It gives the reason for stopping."""

    reason: Text


class LocalJoin(JoinGroup):
    """Joins a group."""

    handle: U32  #: Number that identifies the group on this connection from now on.

    def group(self) -> JoinGroup:
        """Return this request without its handle."""
        return JoinGroup.model_construct(**{name: getattr(self, name) for name in JoinGroup.model_fields})


class LocalJoined(RankJson):
    """All ranks have joined the group."""

    handle: U32


class Leave(RankJson):
    """The rank leaves a group."""

    handle: U32
    clean: bool  #: Whether the program destroyed the group deliberately.
    reason: Text


class Failed(RankJson):
    """All operations of the group fail, starting with ``seq``."""

    handle: U32
    seq: U63  #: The first failed operation; 0 if joining the group failed.
    code: Name
    text: LongText


class Explain(NamedTuple):
    """Asks what operation ``seq`` is waiting for."""

    handle: GroupNumber
    seq: OpNumber


class ExplainReply(RankJson):
    """Reply to ``Explain``."""

    handle: U32
    seq: U63
    text: LongText  #: What the operation is waiting for.
    past: bool = False  #: Whether every rank has either left or called and finished the same operation.


class Lease(NamedTuple):
    """Requests ``size`` bytes of the arena."""

    req: RequestNumber
    size: Size


class LeaseReply(NamedTuple):
    """Reply to ``Lease`` with the allocated extent."""

    req: RequestNumber
    seg: SegmentNumber
    off: Offset
    size: Size


class ReleaseLease(NamedTuple):
    """Returns the extent at (``seg``, ``off``) to the arena."""

    seg: SegmentNumber
    off: Offset


class Post(NamedTuple):
    """The rank calls operation ``seq`` with a contribution of ``nbytes`` bytes.

    The contribution is either inline or in the arena at (``seg``, ``off``). Its first ``ready`` bytes can be
    read now. After decoding, ``payload`` is a view of the datagram.
    """

    handle: GroupNumber
    seq: OpNumber
    flags: Flags
    seg: SegmentNumber
    off: Offset
    nbytes: Size
    ready: ReadyBytes
    descriptor: DescriptorBytes
    payload: Buffer = b""


class Ready(NamedTuple):
    """The first ``ready`` bytes of the contribution to operation ``seq`` can be read."""

    handle: GroupNumber
    seq: OpNumber
    ready: ReadyBytes


class Freed(NamedTuple):
    """The rank's contribution to operation ``seq`` is no longer needed, so its extent can be reused."""

    handle: GroupNumber
    seq: OpNumber


class Result(NamedTuple):
    """The first ``ready`` of the ``total`` bytes of the result of operation ``seq`` can be read.

    The result is either inline or in the arena at (``seg``, ``off``). Inline and no-data results are always
    final. After decoding, ``payload`` is a view of the datagram that holds the inline data or, with
    ``MAPPED``, the list of extents.
    """

    handle: GroupNumber
    seq: OpNumber
    flags: Flags
    seg: SegmentNumber
    off: Offset
    ready: ReadyBytes
    total: Size
    payload: Buffer = b""


class Consumed(NamedTuple):
    """The rank has copied the result of operation ``seq`` out of the arena."""

    handle: GroupNumber
    seq: OpNumber


class ConsumedWithDigest(NamedTuple):
    """Like ``Consumed``, but includes the root digest of the rank's result for the receipt."""

    handle: GroupNumber
    seq: OpNumber
    root: Root


class LocalVerified(NamedTuple):
    """All receipts of operation ``seq`` match, so the rank may use its result."""

    handle: GroupNumber
    seq: OpNumber


class IntranodeDone(NamedTuple):
    """The sending rank completed operation ``seq`` without the peer, but another local rank has posted it."""

    handle: GroupNumber
    seq: OpNumber


# ------------------------------------------------------ point-to-point messages
# A message is identified by its destination rank and its number, which starts at 1 for each destination. A
# receive is identified by its number, which starts at 1 for each rank.


class SendMessage(NamedTuple):
    """The rank sends message ``n`` to ``dst``. The payload is inline or follows in ``MessageBytes``."""

    handle: GroupNumber
    n: MessageNumber
    flags: Flags
    dst: RankNumber
    tag: TagNumber
    size: Size
    dtype: DtypeText
    payload: Buffer = b""


class MessageBytes(NamedTuple):
    """The first ``ready`` bytes of message ``n`` to ``dst`` can be read.

    They are in the arena at (``seg``, ``off``), or the entire message is inline.
    """

    handle: GroupNumber
    n: MessageNumber
    flags: Flags
    dst: RankNumber
    seg: SegmentNumber
    off: Offset
    ready: ReadyBytes
    payload: Buffer = b""


class MessageBytesRequest(NamedTuple):
    """A receive has matched message ``n`` to ``dst``, so the rank should provide the payload."""

    handle: GroupNumber
    n: MessageNumber
    dst: RankNumber


class MessageDone(NamedTuple):
    """The payload of message ``n`` to ``dst`` is no longer needed.

    If ``dst`` is 65535, ``n`` is instead the total number of this rank's inline messages that have finished.
    """

    handle: GroupNumber
    n: MessageNumber
    dst: RankNumber


class ReceiveMessage(NamedTuple):
    """The rank posts receive ``n`` for a message of ``size`` bytes with this tag."""

    handle: GroupNumber
    n: MessageNumber
    src: RankNumber  #: The sending rank; 65535 for any rank.
    tag: TagNumber
    size: Size
    dtype: DtypeText


class MessageArrived(NamedTuple):
    """The first ``ready`` of the ``total`` bytes of receive ``n`` can be read.

    They are either inline or in the arena at (``seg``, ``off``).
    """

    handle: GroupNumber
    n: MessageNumber
    flags: Flags
    src: RankNumber
    seg: SegmentNumber
    off: Offset
    ready: ReadyBytes
    total: Size
    payload: Buffer = b""


class MessageConsumed(NamedTuple):
    """The rank has copied the data of receive ``n`` out of the arena."""

    handle: GroupNumber
    n: MessageNumber


class InlineMessagesRead(NamedTuple):
    """Flow control: the rank has read a total of ``n`` inline messages."""

    handle: GroupNumber
    n: MessageNumber


class MessageFailed(RankJson):
    """A point-to-point send or receive has failed."""

    handle: U32
    n: U63  #: Number of the message or of the receive.
    dst: Annotated[int, Field(ge=-1, lt=RANKS)]  #: Destination of the failed message; -1 if a receive failed.
    code: Name
    text: LongText


class JobJson(RankJson):
    """Base class of the datagrams about jobs and their stores."""


class JobJoin(JobJson):
    """Joins a job as a ``Participant``. A connection can take part in only one job at a time."""

    job: JobName
    slots: Annotated[int, Field(ge=1, le=limits.GROUP_RANKS)]
    """Number of ranks that the participant provides."""
    place: Annotated[int, Field(ge=-1, lt=limits.GROUP_RANKS)]
    """The position that the participant requires in the list of participants; -1 for any."""
    low: Annotated[int, Field(ge=1, le=limits.GROUP_RANKS)]  #: Minimum number of participants.
    high: Annotated[int, Field(ge=1, le=limits.GROUP_RANKS)]  #: Maximum number of participants.
    last_call_s: Seconds
    """How long to wait for another participant once ``low`` have joined and more are allowed."""
    timeout_s: Seconds
    at: Annotated[list[Endpoint], Field(max_length=limits.MAX_JOB_ADDRESSES)] = Field(default=[])
    """Additional ``tcp://address:port`` addresses at which machines of the job may be found."""
    stays: bool = False
    """Whether to wait on standby, without a timeout, while the job is full (``high`` participants are
    running)."""
    member: bool = False
    """Whether this is a team member. A member receives the team's heartbeats and does not wait for a
    round."""
    protected: bool = False  #: Whether a worker started this member. A ``TeamStop`` is then refused.
    team: Name = ""
    """Set by a launcher. While a team with this name is running, the launcher starts its workers without
    waiting for other participants, and the other participants are not restarted.
    """


class RoundParticipant(WireModel):
    """One participant of a rendezvous round."""

    peer: HexId
    name: Name  #: Name of its machine.
    address: Endpoint  #: Address of that machine; empty if it cannot be reached from outside.
    slots: Count  #: Number of ranks that it provides.
    pid: U32


class JobFormed(JobJson):
    """A rendezvous round has started."""

    round: HexGroup
    here: Count  #: Index of this participant in ``seats``.
    seats: Annotated[list[RoundParticipant], Field(max_length=limits.GROUP_RANKS)]
    """All participants, in rank order."""


class JobNote(JobJson):
    """A human-readable note about which participants are still missing."""

    text: LongText


class JobFailed(JobJson):
    """This participant cannot take part in the job."""

    code: Name
    text: LongText


class ParticipantGone(JobJson):
    """Another participant of the round has left or failed."""

    seat: Count  #: Index of that participant in the ``seats`` of ``JobFormed``.
    clean: bool  #: Whether it finished normally.
    text: LongText


class JobCloseNotice(JobJson):
    """The job was closed."""

    job: JobName
    spare: bool  #: Whether this participant was waiting for a free slot in a full job.
    text: LongText


class JobLeave(JobJson):
    """Leaves the job."""

    clean: bool  #: Whether the participant finished normally.
    reason: Text


class JobClose(JobJson):
    """Closes the job for all current participants. None of them starts another round."""

    job: JobName
    reason: Text


class JobStatusRequest(JobJson):
    """Asks how many participants are waiting to join the job."""

    req: U32


class JobStatusReply(JobJson):
    """Reply to ``JobStatusRequest``."""

    req: U32
    waiting: Count  #: Number of waiting participants.
    team: bool = False  #: Whether the team named in this participant's ``JobJoin`` is running.


class SendHeartbeat(JobJson):
    """A member sends its heartbeat to its team."""

    beat: Heartbeat


class LoadingSamples(JobJson):
    """A member tells its peer which samples it is loading, so that the team learns of them if it crashes."""

    ranges: SampleRanges = []  #: Empty once the samples are loaded.
    testing: SampleIndex = -1  #: A suspect sample that the member is loading by itself.


class HeartbeatReceived(JobJson):
    """Delivers a member's heartbeat. Members also receive their own heartbeats."""

    who: Identity  #: Identity of the peer on that member's machine.
    beat: Heartbeat


class TeamStopRequest(JobJson):
    """A command asks all members of a team to write a checkpoint and stop. Repeated until they leave."""

    req: U32
    job: JobName


class WorkerStopRequest(JobJson):
    """A worker stops the team of the members that it has started. The reply is a ``TeamStopReply``."""

    req: U32
    requester: Name  #: Name of the machine that ordered the stop.


class StoppingMember(WireModel):
    """A member that a ``TeamStopRequest`` is addressed to."""

    peer: HexId
    name: Name  #: Name of its machine.
    id: U32  #: Its number as a ``Participant`` on that machine.
    pid: U32
    reachable: bool  #: Whether the request was sent. If not, the peer is connecting to that machine.


class TeamStopReply(JobJson):
    """Reply to ``TeamStopRequest``."""

    req: U32
    members: Annotated[list[StoppingMember], Field(max_length=limits.GROUP_RANKS)]
    machines: Annotated[list[HexId], Field(max_length=limits.JOB_ROWS)]
    """The machines whose job records the peer has, including records that list no member."""
    refusal: LongText  #: Why this machine may stop only its own members; empty if it may stop all.


class TeamStopNotice(JobJson):
    """Asks a member to write a checkpoint and stop. It may be delivered repeatedly."""

    requester: Name  #: Name of the machine on which the command runs.


class MemberLeftNotice(JobJson):
    """Notifies a command that a member that it asked to stop has left its job or failed."""

    peer: HexId
    id: U32  #: As in ``StoppingMember``.
    clean: bool  #: Whether the member finished normally.
    text: Text


class StoreRequest(JobJson):
    """Requests an operation on the key-value store of ``round``."""

    req: U32
    round: HexGroup
    call: StoreCall


class StoreReply(JobJson):
    """Reply to ``StoreRequest``."""

    req: U32
    outcome: StoreOutcome


# ------------------------------------------------------------------------------ the store
# A connection carries at most one fetch or one offer, which ends when the connection closes.

ChunkSize = Annotated[int, PackedField("I", 0, MAX_CHUNK_BYTES, " of {} bytes")]
ChunkOffset = Annotated[int, PackedField("I", 0, MAX_CHUNK_BYTES, " at {}")]
Sources = Annotated[list[HexId], Field(max_length=limits.FETCH_SOURCES)]
StallTimeout = Annotated[float, Field(ge=0)]


class RefreshStore(RankJson):
    """Asks the peer to read its store's entries now, and to gossip them."""


class StoreRefreshed(RankJson):
    """Reply to ``RefreshStore``."""


class CatalogRequest(RankJson):
    """Asks for the gossiped holdings of all machines."""


class CatalogPage(RankJson):
    """Reply to ``CatalogRequest``, one per machine. The peer's own machine is the last."""

    peer: HexId
    name: Name  #: Name of the machine.
    holdings: Annotated[list[Holding], Field(max_length=limits.HOLDINGS)]


class FetchContent(RankJson):
    """Fetches the missing chunks of content into the disk store, which must already have its manifest."""

    content: HexDigest
    sources: Sources  #: Machines to ask in addition to those that the peer finds.
    stall_timeout_s: StallTimeout


class FetchChunks(RankJson):
    """Fetches chunks into the process, which receives them as ``FetchedFragment``."""

    model_config = ConfigDict(ser_json_bytes="base64", val_json_bytes="base64")

    chunks: Annotated[list[tuple[HexDigest, U32]], Field(max_length=limits.LISTED_CHUNKS)]
    """``(digest, size)`` of each chunk. The size is 0 if it is unknown."""
    content: MaybeDigest = ""  #: If set, the peer finds the machines that hold this content.
    sources: Sources = []  #: As in ``FetchContent``.
    holders: Annotated[
        list[tuple[HexId, Annotated[bytes, Field(max_length=limits.LISTED_CHUNKS // 8)]]],
        Field(max_length=limits.FETCH_SOURCES),
    ] = []
    """``(machine, bitmap)``. Bit ``i % 8`` of byte ``i // 8`` is set if the machine has ``chunks[i]``."""
    urgent: bool  #: Whether the fetch has the priority of training traffic.
    stall_timeout_s: StallTimeout


class FetchedFragment(NamedTuple):
    """Part of a verified chunk. A chunk's fragments are sent in order, with no other chunk in between."""

    digest: Root
    size: ChunkSize  #: Size of the whole chunk.
    offset: ChunkOffset
    payload: Buffer


class ChunkConsumed(NamedTuple):
    """Flow control: the process has handled a fetched chunk."""

    size: ChunkSize


class FetchProgress(RankJson):
    """The progress of a fetch into the disk store."""

    done_bytes: U63
    total_bytes: U63


class FetchDone(RankJson):
    """The outcome of a fetch."""

    code: Name  #: Name of an error class; empty if all chunks have arrived.
    text: Text
    senders: list[tuple[HexId, U63]]  #: ``(machine, bytes received from it)``
    corrupt: list[HexId] = Field(default=[])  #: The machines that sent chunks with wrong digests.


class OfferChunks(RankJson):
    """Offers chunks in the process's memory. A long list is sent in several messages."""

    content: HexDigest
    digests: Annotated[list[HexDigest], Field(max_length=limits.LISTED_CHUNKS)]
    last: bool  #: The list is complete, and the peer replies with ``OfferAccepted``.


class OfferAccepted(RankJson):
    """The peer now serves the offered chunks."""


class OfferedChunkRequest(NamedTuple):
    """Asks the process for a chunk that it has offered."""

    digest: Root


class OfferedFragment(NamedTuple):
    """Reply to ``OfferedChunkRequest``, fragmented like ``FetchedFragment``."""

    digest: Root
    size: ChunkSize  #: Size of the whole chunk; 0 if the process no longer has it.
    offset: ChunkOffset
    dtype: DtypeText  #: The element type, for compression; empty if there is none.
    payload: Buffer


DATAGRAMS: dict[int, type] = {
    1: LocalHello,
    2: LocalJoin,
    3: Lease,
    4: Post,
    5: Ready,
    6: Consumed,
    7: Leave,
    8: Explain,
    9: LocalBye,
    10: Peek,
    11: Stop,
    12: ReleaseLease,
    13: ConsumedWithDigest,
    14: IntranodeDone,
    15: ProgressReport,
    16: GroupQuery,
    17: ProcessQuery,
    18: RoundQuery,
    19: StopIfIdle,
    20: SendMessage,
    21: MessageBytes,
    22: ReceiveMessage,
    23: MessageConsumed,
    24: InlineMessagesRead,
    30: PathCheckRequest,
    40: JobJoin,
    41: JobLeave,
    42: JobStatusRequest,
    43: StoreRequest,
    44: JobClose,
    45: SendHeartbeat,
    50: LoadingSamples,
    46: TeamStopRequest,
    47: KeepRunning,
    48: WriteEvent,
    49: WorkerStopRequest,
    51: Serve,
    52: StartCall,
    53: FinishCall,
    54: RefreshStore,
    55: CatalogRequest,
    56: FetchContent,
    57: FetchChunks,
    58: ChunkConsumed,
    59: OfferChunks,
    60: OfferedFragment,
    64: LocalWelcome,
    65: LocalJoined,
    66: LeaseReply,
    67: Result,
    68: Failed,
    69: Freed,
    70: ExplainReply,
    71: PeekReply,
    72: Error,
    73: LocalNote,
    74: LocalVerified,
    75: GroupAnswer,
    76: ProcessAnswer,
    77: RoundAnswer,
    78: PeerStopping,
    79: StopAnswer,
    84: MessageArrived,
    85: MessageBytesRequest,
    86: MessageDone,
    87: MessageFailed,
    90: PathCheckReply,
    110: JobFormed,
    111: JobNote,
    112: JobFailed,
    113: ParticipantGone,
    114: JobStatusReply,
    115: StoreReply,
    116: JobCloseNotice,
    117: HeartbeatReceived,
    118: TeamStopReply,
    119: TeamStopNotice,
    120: MemberLeftNotice,
    121: IncomingCall,
    122: CallResult,
    123: StoreRefreshed,
    124: CatalogPage,
    125: FetchedFragment,
    126: FetchProgress,
    127: FetchDone,
    128: OfferAccepted,
    129: OfferedChunkRequest,
}
"""Datagram classes by kind byte. Ranks send kinds 1 to 63, and the peer sends 64 and above. Append-only."""
KINDS = {cls: kind for kind, cls in DATAGRAMS.items()}
FROM_RANK = frozenset(kind for kind in DATAGRAMS if kind < 64)
FROM_PEER = frozenset(DATAGRAMS) - FROM_RANK

Json: TypeAlias = RankJson | LocalJoin
Datagram: TypeAlias = Json | tuple[Any, ...]


def packed_fields(cls: type) -> dict[str, PackedField]:
    """Return the struct fields of a packed datagram by name, in order. Empty for a JSON datagram."""
    if not issubclass(cls, tuple):
        return {}
    hints = get_type_hints(cls, include_extras=True).items()
    return {name: hint.__metadata__[0] for name, hint in hints if hasattr(hint, "__metadata__")}


_CODES = {cls: "".join(field.code for field in packed_fields(cls).values()) for cls in KINDS}
_STRUCTS = {cls: struct.Struct("<B" + codes) for cls, codes in _CODES.items() if codes}
_POST_BYTES = _STRUCTS[Post].size
_RESULT_BYTES = _STRUCTS[Result].size
_extent = struct.Struct("<HQQ")

# ------------------------------------------------------------------------------ encode
P = ParamSpec("P")
T = TypeVar("T")


def _encoder(cls: Callable[P, object]) -> Callable[P, bytes]:
    """Build the function that encodes a packed datagram from its field values."""
    kind = cast(type, cls)
    fields = packed_fields(cast(type, cls))
    pack = partial(_STRUCTS[kind].pack, KINDS[kind])
    count = len(fields)

    def encode(*values: Any) -> bytes:
        numbers = [value.encode() if isinstance(value, str) else value for value in values[:count]]
        return b"".join((pack(*numbers), *values[count:]))

    is_numeric = "payload" not in kind.__annotations__ and "dtype" not in fields
    return cast("Callable[P, bytes]", pack if is_numeric else encode)


encode_lease = _encoder(Lease)
encode_lease_reply = _encoder(LeaseReply)
encode_release_lease = _encoder(ReleaseLease)
encode_ready = _encoder(Ready)
encode_freed = _encoder(Freed)
encode_consumed = _encoder(Consumed)
encode_consumed_with_digest = _encoder(ConsumedWithDigest)
encode_intranode_done = _encoder(IntranodeDone)
encode_verified = _encoder(LocalVerified)
encode_explain = _encoder(Explain)
encode_send_message = _encoder(SendMessage)
encode_message_bytes = _encoder(MessageBytes)
encode_message_arrived = _encoder(MessageArrived)
encode_message_bytes_request = _encoder(MessageBytesRequest)
encode_message_done = _encoder(MessageDone)
encode_receive_message = _encoder(ReceiveMessage)
encode_message_consumed = _encoder(MessageConsumed)
encode_inline_messages_read = _encoder(InlineMessagesRead)
encode_fetched_fragment = _encoder(FetchedFragment)
encode_chunk_consumed = _encoder(ChunkConsumed)
encode_offered_chunk_request = _encoder(OfferedChunkRequest)
encode_offered_fragment = _encoder(OfferedFragment)
_pack_post = _STRUCTS[Post].pack
_pack_result = _STRUCTS[Result].pack


def encode_post(
    handle: int,
    seq: int,
    flags: int,
    seg: int,
    off: int,
    nbytes: int,
    ready: int,
    descriptor: bytes,
    payload: Buffer = b"",
) -> bytes:
    head = _pack_post(4, handle, seq, flags, seg, off, nbytes, ready, len(descriptor))  # 4 is KINDS[Post]
    return b"".join((head, descriptor, payload))


def encode_result(
    handle: int, seq: int, flags: int, seg: int, off: int, ready: int, total: int, payload: Buffer = b""
) -> bytes:
    head = _pack_result(67, handle, seq, flags, seg, off, ready, total)  # 67 is KINDS[Result]
    return b"".join((head, payload)) if payload else head


def split_chunk(data: memoryview) -> list[tuple[int, memoryview]]:
    """Return the ``(offset, bytes)`` of a store chunk's fragments. An empty chunk has one."""
    step = limits.CHUNK_FRAGMENT_BYTES
    return [(start, data[start : start + step]) for start in range(0, max(len(data), 1), step)]


def encode_extents(extents: Sequence[tuple[int, int, int]]) -> bytes:
    """Encode the ``(segment, offset, size)`` extents of a ``MAPPED`` result."""
    return b"".join(starmap(_extent.pack, extents))


def encode_json(message: Json) -> list[bytes]:
    """Encode a JSON message as datagrams. Raises ``WireError`` if it is too long or not valid UTF-8."""
    name = type(message).__name__
    step = limits.JSON_FRAGMENT_BYTES
    try:
        body: bytes = message.__pydantic_serializer__.to_json(message)
    except PydanticSerializationError as error:
        raise WireError(f"{name} cannot be serialized as JSON: {error}") from None
    if len(body) > limits.JSON_BYTES:
        raise WireError(f"{name} has {len(body)} bytes; the limit is {limits.JSON_BYTES}.")
    kind = KINDS[type(message)]
    last_start = max(0, len(body) - 1) // step * step
    return [
        bytes((kind, start < last_start)) + body[start : start + step]
        for start in range(0, last_start + 1, step)
    ]


# ------------------------------------------------------------------------------ decode
_RANGE_RULES = (
    "Operation numbers must be 1 to 2**63 - 1, message numbers 1 to 2**40 - 1, sizes at most "
    f"{TENSOR_BYTES} and offsets below 2**63. The ready bytes must not exceed the size."
)
_EXTENT_RULES = (
    f"Expected at most {RESULT_EXTENTS} entries of "
    f"{_extent.size} bytes each, whose sizes add up to the result's size."
)
_new = tuple.__new__  #: Twice as fast as a named tuple's constructor, which takes as long as the decoding.


def _decoder(cls: type[T]) -> Callable[[Buffer], T]:
    """Build the function that unpacks a datagram and checks its ranges. The caller handles any payload."""
    fields = list(packed_fields(cls).values())
    body = struct.Struct("<x" + _CODES[cls])
    unpack = body.unpack_from if "payload" in cls._fields else body.unpack  # type: ignore[attr-defined]
    bounds = [(index, field.minimum, field.maximum) for index, field in enumerate(fields) if field.maximum]

    def decode_packed(datagram: Buffer) -> T:
        values = unpack(datagram)
        for index, minimum, maximum in bounds:
            if not minimum <= values[index] <= maximum:
                details = [
                    field.error_format.format(value) for field, value in zip(fields, values, strict=True)
                ]
                raise WireError(f"{cls.__name__}{''.join(details)} is out of range. {_RANGE_RULES}")
        return _new(cls, values)  # type: ignore[type-var]

    return decode_packed


_post_body = struct.Struct("<x" + _CODES[Post]).unpack_from
_result_body = struct.Struct("<x" + _CODES[Result]).unpack_from


def _decode_post(datagram: Buffer) -> Post:
    handle, seq, flags, seg, off, nbytes, ready, length = _post_body(datagram)
    end = _POST_BYTES + length
    trailing_bytes = len(datagram) - end
    if length > DESCRIPTOR_BYTES or trailing_bytes < 0:
        raise WireError(f"Post has an invalid descriptor length of {length} in {len(datagram)} bytes.")
    if not 0 < seq < 1 << 63 or not ready <= nbytes <= TENSOR_BYTES or off >= 1 << 63:
        raise WireError(
            f"Post of operation {seq} with {ready} of {nbytes} bytes ready at offset {off} is out of range. "
            f"{_RANGE_RULES}"
        )
    descriptor = bytes(datagram[_POST_BYTES:end])
    if flags == INLINE:
        if not trailing_bytes == nbytes == ready <= INLINE_BYTES:
            declared = f"An inline Post declares {ready} of {nbytes} bytes ready"
            raise WireError(
                f"{declared} and carries {trailing_bytes}. "
                f"All three must be equal and at most {INLINE_BYTES}."
            )
        payload = memoryview(datagram)[end:]
        return _new(Post, (handle, seq, flags, seg, off, nbytes, ready, descriptor, payload))
    if trailing_bytes or flags not in (0, NODATA):
        raise WireError(
            f"Post is invalid: it has flags {flags} and {trailing_bytes} bytes after its descriptor."
        )
    return _new(Post, (handle, seq, flags, seg, off, nbytes, ready, descriptor, b""))


def _decode_result(datagram: Buffer) -> Result:
    fields = _result_body(datagram)
    _, seq, flags, _, off, ready, total = fields
    trailing_bytes = len(datagram) - _RESULT_BYTES
    if not 0 < seq < 1 << 63 or not ready <= total <= TENSOR_BYTES or off >= 1 << 63:
        raise WireError(
            f"Result of operation {seq} with {ready} of {total} bytes ready at offset {off} is out of range. "
            f"{_RANGE_RULES}"
        )
    if flags == INLINE | FINAL:
        if not trailing_bytes == total == ready <= INLINE_BYTES:
            declared = f"An inline Result declares {ready} of {total} bytes ready"
            raise WireError(
                f"{declared} and carries {trailing_bytes}. "
                f"All three must be equal and at most {INLINE_BYTES}."
            )
        return _new(Result, (*fields, memoryview(datagram)[_RESULT_BYTES:]))
    if flags & ~FINAL == MAPPED:
        payload = memoryview(datagram)[_RESULT_BYTES:]
        _check_extents(seq, flags, ready, total, payload)
        return _new(Result, (*fields, payload))
    if trailing_bytes or flags not in (0, FINAL, NODATA | FINAL) or (flags == FINAL and ready != total):
        raise WireError(
            f"Result is invalid: it has flags {flags}, {ready} of {total} bytes ready "
            f"and {trailing_bytes} trailing bytes."
        )
    return _new(Result, (*fields, b""))


def _check_extents(seq: int, flags: int, ready: int, total: int, payload: memoryview) -> None:
    if len(payload) % _extent.size or len(payload) > RESULT_EXTENTS * _extent.size:
        raise WireError(
            f"Result of operation {seq} has an extent list of {len(payload)} bytes. {_EXTENT_RULES}"
        )
    extents = decode_extents(payload)
    if any(off >= 1 << 63 for _, off, _ in extents) or sum(size for _, _, size in extents) != total:
        raise WireError(
            f"Result of operation {seq} has invalid extents for its {total} bytes. {_EXTENT_RULES}"
        )
    if flags & FINAL and ready != total:
        raise WireError(f"The final Result of operation {seq} has only {ready} of {total} bytes ready.")


def decode_extents(payload: Buffer) -> list[tuple[int, int, int]]:
    """Return the ``(segment, offset, size)`` extents of a ``MAPPED`` result, in order."""
    return list(_extent.iter_unpack(payload))


_send_head = _decoder(SendMessage)
_bytes_head = _decoder(MessageBytes)
_receive_head = _decoder(ReceiveMessage)
_arrived_head = _decoder(MessageArrived)


def _decode_send_message(datagram: Buffer) -> SendMessage:
    head = _send_head(datagram)
    if head.flags not in (0, INLINE) or head.dst == ANY_SOURCE:
        raise WireError(f"SendMessage is invalid: it has flags {head.flags} and destination {head.dst}.")
    return _new(
        SendMessage, (*head[:-1], _decode_dtype(head.dtype), _inline_payload(head, datagram, head.size))
    )


def _decode_message_bytes(datagram: Buffer) -> MessageBytes:
    head = _bytes_head(datagram)
    if head.flags not in (0, INLINE):
        raise WireError(f"MessageBytes has invalid flags {head.flags}.")
    return _new(MessageBytes, (*head, _inline_payload(head, datagram, head.ready)))


def _decode_receive_message(datagram: Buffer) -> ReceiveMessage:
    head = _receive_head(datagram)
    return _new(ReceiveMessage, (*head[:-1], _decode_dtype(head.dtype)))


def _decode_message_arrived(datagram: Buffer) -> MessageArrived:
    head = _arrived_head(datagram)
    flags = head.flags
    ready = head.ready
    total = head.total
    if flags not in (0, FINAL, FINAL | INLINE) or ready > total or (flags and ready != total):
        raise WireError(f"MessageArrived is invalid: flags {flags} with {ready} of {total} bytes ready.")
    return _new(MessageArrived, (*head, _inline_payload(head, datagram, total)))


_fetched_head = _decoder(FetchedFragment)
_offered_head = _decoder(OfferedFragment)


def _decode_fetched_fragment(datagram: Buffer) -> FetchedFragment:
    head = _fetched_head(datagram)
    return _new(FetchedFragment, (*head, _fragment_payload(head, datagram)))


def _decode_offered_fragment(datagram: Buffer) -> OfferedFragment:
    head = _offered_head(datagram)
    return _new(OfferedFragment, (*head[:-1], _decode_dtype(head.dtype), _fragment_payload(head, datagram)))


def _fragment_payload(head: FetchedFragment | OfferedFragment, datagram: Buffer) -> Buffer:
    payload = memoryview(datagram)[_STRUCTS[type(head)].size :]
    if len(payload) != min(head.size - head.offset, limits.CHUNK_FRAGMENT_BYTES):
        raise WireError(
            f"{type(head).__name__} has {len(payload)} bytes at offset {head.offset} of {head.size}. "
            f"Every fragment but the last must have {limits.CHUNK_FRAGMENT_BYTES} bytes."
        )
    return payload


class ChunkAssembler:
    """Reassembles the store chunks that arrive on one connection."""

    def __init__(self) -> None:
        self._chunk: tuple[bytes, int] | None = None  #: digest and size of the partly received chunk
        self._parts: list[Buffer] = []

    def feed(self, fragment: FetchedFragment | OfferedFragment) -> bytes | None:
        """Return the chunk that ``fragment`` completes, if any. Raises ``WireError`` if out of order."""
        chunk = (fragment.digest, fragment.size)
        expected_offset = len(self._parts) * limits.CHUNK_FRAGMENT_BYTES
        if fragment.offset != expected_offset or self._chunk not in (None, chunk):
            raise WireError(f"A fragment of chunk {fragment.digest.hex()[:12]} is out of order.")
        self._chunk = chunk
        self._parts.append(fragment.payload)
        if fragment.offset + len(fragment.payload) < fragment.size:
            return None
        parts, self._parts, self._chunk = self._parts, [], None
        return b"".join(parts)


def _decode_dtype(raw: str | bytes) -> str:
    assert isinstance(raw, bytes)
    try:
        return raw.rstrip(b"\0").decode("ascii")
    except UnicodeDecodeError:
        raise WireError(f"The message's dtype name {raw!r} is not ASCII.") from None


def _inline_payload(head: SendMessage | MessageBytes | MessageArrived, datagram: Buffer, size: int) -> Buffer:
    """Return a view of the ``size`` inline bytes after the struct, or ``b""`` if the data is not inline."""
    start = _STRUCTS[type(head)].size
    name = type(head).__name__
    trailing_bytes = len(datagram) - start
    if head.flags & INLINE:
        if not trailing_bytes == size <= INLINE_BYTES:
            raise WireError(
                f"An inline {name} declares {size} bytes and carries {trailing_bytes}. "
                f"Both must be equal and at most {INLINE_BYTES}."
            )
        return memoryview(datagram)[start:]
    if trailing_bytes:
        raise WireError(f"{name} is not inline (flags {head.flags}) but has {trailing_bytes} trailing bytes.")
    return b""


_DECODERS: dict[int, Callable[[Buffer], tuple[Any, ...]]] = {
    **{KINDS[cls]: _decoder(cls) for cls in _STRUCTS},
    KINDS[FetchedFragment]: _decode_fetched_fragment,
    KINDS[OfferedFragment]: _decode_offered_fragment,
    KINDS[Post]: _decode_post,
    KINDS[Result]: _decode_result,
    KINDS[SendMessage]: _decode_send_message,
    KINDS[MessageBytes]: _decode_message_bytes,
    KINDS[ReceiveMessage]: _decode_receive_message,
    KINDS[MessageArrived]: _decode_message_arrived,
}


def decode(datagram: Buffer) -> Datagram:
    """Decode one complete datagram. Payloads are views of the datagram, not copies.

    Raises:
        VersionMismatch: A ``LocalHello`` or ``LocalWelcome`` has a different protocol version.
        WireError: The datagram is not exactly one valid message. This includes a fragment of a longer JSON
            message; use ``Assembler`` for those.
    """
    if not 1 <= len(datagram) <= limits.DATAGRAM_BYTES:
        raise WireError(f"The datagram has {len(datagram)} bytes; expected 1 to {limits.DATAGRAM_BYTES}.")
    kind = datagram[0]
    decode_packed = _DECODERS.get(kind)
    if decode_packed is not None:
        try:
            return decode_packed(datagram)
        except struct.error:
            size = _STRUCTS[DATAGRAMS[kind]].size
            raise WireError(
                f"A datagram of kind {kind} has {len(datagram)} bytes, but its struct has {size}."
            ) from None
    body, more = _split_fragment(datagram)
    if more:
        raise WireError(f"The datagram of kind {kind} is a fragment of a longer message.")
    return _parse(kind, body)


def stop_reason(datagrams: Iterable[bytes]) -> str:
    """Return the reason from the ``PeerStopping`` among a peer's last datagrams; empty if there is none."""
    for datagram in datagrams:
        if datagram[0] == KINDS[PeerStopping]:
            with suppress(WireError):
                return cast(PeerStopping, decode(datagram)).reason
    return ""


class Assembler:
    """Decodes the datagrams of one connection in order and reassembles fragmented JSON messages.

    ``accept`` is the set of kinds that the other end may send. An invalid or unexpected JSON datagram raises
    ``WireError`` and discards the buffered fragments.
    """

    def __init__(self, accept: frozenset[int] = FROM_RANK | FROM_PEER) -> None:
        self._accept = accept
        self._packed_decoders = {kind: unpack for kind, unpack in _DECODERS.items() if kind in accept}
        self._kind = 0  #: kind of the partly received JSON message; 0 if there is none
        self._body = bytearray()

    def feed(self, datagram: Buffer) -> Datagram | None:
        """Return the message that this datagram completes, or None if more fragments are needed."""
        kind = datagram[0] if datagram else 0
        decode_packed = self._packed_decoders.get(kind)
        if decode_packed is not None:
            try:
                if len(datagram) <= limits.DATAGRAM_BYTES:
                    return decode_packed(datagram)  # the hot path, which skips decode()
            except struct.error:
                pass
            return decode(datagram)  # raises the appropriate error
        if kind not in self._accept:
            self._reset()
            raise WireError(f"A datagram of {len(datagram)} bytes has unexpected kind {kind}.")
        try:
            return self._add_fragment(kind, datagram)
        except WireError:
            self._reset()
            raise

    def _add_fragment(self, kind: int, datagram: Buffer) -> Json | None:
        body, more = _split_fragment(datagram)
        if self._kind not in (0, kind):
            raise WireError(f"A JSON message of kind {kind} interrupted a message of kind {self._kind}.")
        if len(self._body) + len(body) > limits.JSON_BYTES:
            raise WireError(f"A JSON message of kind {kind} is longer than {limits.JSON_BYTES} bytes.")
        if not more and not self._kind:
            return _parse(kind, body)
        self._kind = kind
        self._body += body
        if more:
            return None
        complete_body = bytes(self._body)
        self._reset()
        return _parse(kind, complete_body)

    def _reset(self) -> None:
        self._kind = 0
        self._body = bytearray()


def _split_fragment(datagram: Buffer) -> tuple[bytes, bool]:
    """Return ``(JSON fragment, whether more fragments follow)`` for a JSON datagram."""
    kind = datagram[0]
    size = len(datagram) - 2
    if kind not in DATAGRAMS:
        raise WireError(f"The datagram has unknown kind {kind}.")
    if size < 0 or size > limits.JSON_FRAGMENT_BYTES or datagram[1] > 1:
        raise WireError(f"A JSON datagram of kind {kind} is malformed ({len(datagram)} bytes).")
    return bytes(datagram[2:]), datagram[1] == 1


def _parse(kind: int, body: bytes) -> Json:
    return cast(Json, parse_json(cast("type[BaseModel]", DATAGRAMS[kind]), body))
