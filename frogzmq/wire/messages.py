"""The messages that peers exchange, and the request with which a rank joins a group.

Control messages are pydantic models and are validated on receipt. Chunks are on the hot path, so they have a
fixed binary header (``ChunkHeader``). Descriptors have a canonical text encoding (``decode_descriptor``).

Field names are part of the wire format. Each message type has a *kind* number. Kind numbers are append-only;
42, 49 and 73 to 76 are retired and must not be reused.
"""

from __future__ import annotations

import json
from enum import IntEnum
from functools import lru_cache
from math import prod
from typing import Annotated, Any, ClassVar, Literal, NamedTuple, TypeAlias

from pydantic import BaseModel, ConfigDict, Field

from frogzmq.compat import StrEnum
from frogzmq.errors import WireError
from frogzmq.types import (
    SEGMENTED,
    SPLIT,
    Descriptor,
    Digest,
    GroupId,
    Mode,
    OpKind,
    Order,
    PeerId,
    ReduceOp,
    Role,
)
from frogzmq.wire import limits

PROTOCOL = 4  #: Version of all messages between processes. Both ends of a connection must use the same one.
CHUNK_KIND = 32

Name = Annotated[str, Field(max_length=limits.NAME_CHARS)]
Text = Annotated[str, Field(max_length=limits.TEXT_CHARS)]
HexId = Annotated[PeerId, Field(pattern=r"^[0-9a-f]{16}$")]
HexGroup = Annotated[str, Field(pattern=r"^[0-9a-f]{32}$")]  #: A group ID.
HexDigest = Annotated[str, Field(pattern=r"^[0-9a-f]{64}$")]
MaybeDigest = Annotated[str, Field(pattern=r"^([0-9a-f]{64})?$")]  #: A digest, or empty.
U32 = Annotated[int, Field(ge=0, lt=1 << 32)]
U63 = Annotated[int, Field(ge=0, lt=1 << 63)]
Rank = Annotated[int, Field(ge=0, lt=limits.RANKS)]
RoleNumber = Annotated[int, Field(ge=0, le=int(Role.MESSAGE))]
Endpoint = Annotated[str, Field(max_length=limits.ENDPOINT_CHARS)]
Endpoints = Annotated[list[Endpoint], Field(max_length=limits.ENDPOINTS)]
PerSecond = Annotated[float, Field(ge=0, le=1e13, allow_inf_nan=False)]


class WireModel(BaseModel):
    """Base class of all models that are sent as JSON. ``bytes`` fields are encoded as base64."""

    # Validators are built on first use, because most processes use few models. This saves 0.06 s at startup.
    model_config = ConfigDict(
        frozen=True,
        extra="forbid",
        strict=True,
        allow_inf_nan=False,
        ser_json_bytes="base64",
        val_json_bytes="base64",
        defer_build=True,
    )


class Control(WireModel):
    """Base class of all control messages. ``KIND`` is the kind byte on the wire."""

    KIND: ClassVar[int]

    def __init_subclass__(cls, kind: int = 0, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        if kind:
            cls.KIND = kind
            CONTROL.append(cls)


CONTROL: list[type[Control]] = []  #: All control message classes, in order of definition.
Message: TypeAlias = Control


class Identity(WireModel):
    """A peer's identity and the addresses at which it can be reached."""

    peer: HexId  #: The peer ID.
    instance: Name
    """Unique to each start of the peer's process. It distinguishes a restart from a duplicate identity."""
    name: Name  #: Display name: the machine's host name, unless its configuration sets another.
    endpoints: Endpoints
    """``tcp://ip:port`` addresses for other machines, best first. Never a loopback address."""
    local_endpoint: Endpoint = ""  #: ``tcp://127.0.0.1:port`` for peers in the same network namespace.
    pub_endpoints: Endpoints = []
    """Addresses of the optional PUB socket that publishes ``Have`` messages, in the order of ``endpoints``,
    followed by the local address.
    """
    key: Name = ""  #: CurveZMQ public key in Z85 encoding; empty if encryption is off.
    netns: Name = ""  #: Boot ID and network namespace. Equal on peers that share a loopback interface.
    python: Name = ""  #: Python version.
    version: Name = ""  #: frogzmq version.
    uplink: PerSecond = 0.0  #: Declared upload bandwidth in bits per second; 0 if not declared.
    downlink: PerSecond = 0.0  #: Declared download bandwidth in bits per second; 0 if not declared.
    bulk_port: Annotated[int, Field(ge=0, lt=1 << 16)] = 0
    """Port that accepts large chunks outside the CURVE connections, at the same address that was used to
    reach the peer; 0 if there is none.
    """
    sealed: bool = False  #: Whether the peer sends and accepts AES-encrypted chunks on the bulk port.
    clear: bool = False  #: Whether the peer sends and accepts plaintext chunks on the bulk port.


class Hello(Control, kind=1):
    """The first message on a link. It identifies the connecting peer."""

    who: Identity


class Welcome(Control, kind=2):
    """Accepts a ``Hello`` and identifies the peer that was reached. Sent on the same connection."""

    who: Identity


class Refuse(Control, kind=3):
    """Rejects a ``Hello``."""

    code: Name  #: Name of an error class in ``frogzmq.errors``.
    text: Text  #: The reason.


class Ping(Control, kind=4):
    """Checks that the receiver is alive and measures the round-trip time."""

    nonce: U63
    sent: float  #: Send time on the sender's clock. Only the sender interprets it.


class Pong(Control, kind=5):
    """Reply to ``Ping`` on the same connection. It echoes ``nonce`` and ``sent``."""

    nonce: U63
    sent: float
    clock: float = 0.0  #: Unix time of the replying peer. Used only to display clock skew.


class Bye(Control, kind=6):
    """The sender is shutting down."""

    reason: Text


class GroupControl(Control):
    """Base class of the messages about one process group."""

    gid: HexGroup


class OpControl(GroupControl):
    """Base class of the messages about one operation."""

    seq: U63


class PairControl(GroupControl):
    """Base class of the control messages about point-to-point traffic from rank ``src`` to rank ``dst``."""

    src: Rank  #: The sending rank.
    dst: Rank  #: The receiving rank.


class MessageControl(PairControl):
    """Base class of the control messages about one point-to-point message."""

    n: U63  #: Message number, starting at 1 for each pair of ranks.


class GroupReady(GroupControl, kind=7):
    """All ranks on the sender's machine have joined the group."""

    ranks: Annotated[list[Rank], Field(max_length=limits.GROUP_RANKS)]
    members: HexDigest  #: Digest of the member table that the sender's ranks provided.
    options: Text  #: The group's options as text. They must be equal on all machines.
    settled: bool  #: Whether the sender has received ``GroupReady`` from every other machine.


class GroupFailed(OpControl, kind=8):
    """The group has failed, starting with operation ``seq``."""

    code: Name  #: Name of an error class.
    text: Text


class RankGone(GroupControl, kind=9):
    """A rank on the sender's machine has left the group or failed."""

    rank: Rank
    last_seq: Annotated[int, Field(ge=-1, lt=1 << 63)]
    """The last operation that has the rank's contribution."""
    clean: bool  #: Whether the rank left deliberately.
    reason: Text
    mail: Annotated[list[tuple[Rank, U63]], Field(max_length=limits.GROUP_RANKS)] = []
    """``(destination rank, count)`` for each rank to which this rank sent point-to-point messages."""


class OpDescriptor(OpControl, kind=10):
    """The descriptor with which ``rank`` called operation ``seq``.

    Sent when a chunk from another machine has a different descriptor digest.
    """

    rank: Rank
    descriptor: Annotated[str, Field(max_length=limits.DESCRIPTOR_BYTES, pattern=r"^[ -~]*$")]


class Manifest(OpControl, kind=11):
    """Describes a contribution. Sent by the machine that produced it."""

    part: Rank  #: Index of the contribution.
    root: HexDigest  #: Merkle root of the contribution's chunk digests.
    observed: Annotated[list[tuple[Rank, float]], Field(max_length=limits.GROUP_RANKS)]
    """``(rank, seconds)`` for each contributing rank: how much later it called the operation than the first
    rank on its machine.
    """


class Want(OpControl, kind=12):
    """Requests that chunks be sent or retransmitted."""

    items: Annotated[list[tuple[RoleNumber, Rank, U32]], Field(max_length=limits.WANT_ITEMS)]
    """``(role, part, index)`` of each chunk."""
    arrived: bool = False  #: The chunks arrived but were unusable, so they must be sent again.


class ChunksInFlight(OpControl, kind=25):
    """Reply to ``Want`` if nothing was retransmitted because some of the chunks are still in flight."""


class RanksLate(OpControl, kind=36):
    """Reply to ``Want`` if the sender is still waiting for the contributions of these local ranks."""

    ranks: Annotated[list[Rank], Field(max_length=limits.GROUP_RANKS)]


class Have(Control, kind=13):
    """Announces which chunks of an operation the sender holds."""

    peer: HexId  #: The sender.
    gid: HexGroup
    seq: U63
    parts: Annotated[list[Rank], Field(max_length=limits.GROUP_RANKS)]
    """Parts for which the sender holds every chunk that the plan requires on its machine."""
    results: bool = False  #: Whether the same is true of the result chunks.


class OpDone(GroupControl, kind=14):
    """Reports the sender's watermark for a group: the number below which all operations are complete."""

    upto: U63  #: All operations below this number are complete on the sender's machine.
    ask: bool = False  #: The sender is missing the receiver's watermark and requests it again.


class Credit(Control, kind=15):
    """Flow control: a cumulative acknowledgment of the chunks that the sender has received from this peer."""

    cost: U63  #: Total bytes received so far. Each chunk counts as at least 4096 bytes.


class BandwidthReport(GroupControl, kind=26):
    """Reports the sender's measured uplink to the group's first machine, which proposes bandwidth tables."""

    rate: PerSecond  #: Bits per second.


class BandwidthProposal(GroupControl, kind=27):
    """The group's first machine proposes a bandwidth table. The others reply with ``BandwidthHold``."""

    version: U32
    rates: Annotated[list[PerSecond], Field(max_length=limits.BANDWIDTH_ROWS)]
    """Bits per second for each machine in the group."""


class BandwidthHold(GroupControl, kind=28):
    """The sender has the proposed table and holds back operations until it receives ``BandwidthStart``."""

    version: U32
    first: U63  #: The first operation that the sender holds back.


class BandwidthStart(GroupControl, kind=29):
    """Commits the proposed bandwidth table on every machine."""

    version: U32
    first: U63  #: The first operation that is planned with the new table.


class OpReceipt(OpControl, kind=17):
    """The sender's receipt (Merkle roots) for operation ``seq``. See ``core.collectives.receipts``."""

    op: HexDigest  #: Digest of the operation's number and descriptor.
    given: Annotated[list[tuple[Rank, HexDigest]], Field(max_length=limits.RECEIPT_ROWS)]
    """``(part, root digest)`` of each part that the sender contributed."""
    held: MaybeDigest
    """Digest over the roots of all parts as the sender observed them; empty if it did not observe all of
    them.
    """
    result: MaybeDigest
    """Root digest of the sender's result; empty if it has no result that others can compare with."""
    odd: Annotated[list[tuple[Rank, HexDigest]], Field(max_length=limits.RECEIPT_ROWS)]
    """``(rank, root digest)`` of each local rank whose result differs from the machine's copy."""
    ask: bool = False  #: The sender is missing the receiver's receipt and requests it again.


class MessageOffer(MessageControl, kind=20):
    """Announces a point-to-point message from a rank on the sender's machine.

    The payload is sent once the receiver requests it with ``MessageWant``.
    """

    tag: U32
    size: U63
    dtype: Name


class MessageWant(MessageControl, kind=21):
    """A receive has matched message ``n``, so its chunks should be sent."""

    chunks: Annotated[list[U32], Field(max_length=limits.WANT_ITEMS)]
    """Indices of chunks to retransmit."""
    arrived: bool = False  #: The chunks arrived but were unusable, so they must be sent again.


class MessageAck(PairControl, kind=22):
    """Acknowledges point-to-point messages."""

    known: U63  #: The sender knows of every message up to this number.
    numbers: Annotated[list[U63], Field(max_length=limits.MESSAGE_ITEMS)]
    """Messages that no longer need to be kept for retransmission."""
    answers: U63  #: The ``upto`` of the ``MessageAckRequest`` that this replies to; 0 if it is unsolicited.


class MessageAckRequest(PairControl, kind=23):
    """Requests a ``MessageAck``."""

    upto: U63  #: Number of messages sent so far.
    numbers: Annotated[list[U63], Field(max_length=limits.MESSAGE_ITEMS)]
    """Messages that the sender still keeps and would like to release."""


class MessageLost(MessageControl, kind=24):
    """Reply to ``MessageWant`` if the message's payload will never be sent."""

    text: Text  #: The reason.


class ChunkHeader(NamedTuple):
    """Identifies a chunk and holds the digest that its payload must match."""

    gid: GroupId  #: ID of the process group.
    seq: int
    """Operation number. For a point-to-point message: ``2**62 + 2**40 * receiving rank + message number``."""
    role: Role
    """What the chunk belongs to. 0: a contribution. 1: a result. 2: a point-to-point message. 3: the store
    (see ``RequestChunks``).
    """
    part: int  #: Index of the contribution; 0 for a result; the sending rank for a point-to-point message.
    index: int  # type: ignore[assignment]  # shadows tuple.index, which is not used
    """Index of the chunk within its contribution, result or point-to-point message."""
    size: int  #: Size of the uncompressed payload in bytes.
    digest: Digest
    """BLAKE3 digest of the uncompressed payload. It may be all zeros if the chunk is encrypted for the bulk
    port and its receiver will not forward it. The AES-GCM tag then verifies the payload.
    """
    descriptor: bytes
    """The first 8 bytes of the descriptor's digest, so that mismatched operations are detected at the first
    chunk. For a point-to-point message: the tag (u32) and the first 4 bytes of the BLAKE3 digest of the
    dtype's name.
    """
    done: int  #: All operations of the group below this number are complete on the sender's machine.


#: Thousands of descriptors up to this size are cached, but only 32 longer ones.
SMALL_DESCRIPTOR_BYTES = 1024


def decode_descriptor(encoded: bytes) -> Descriptor:
    """Decode and cache a canonically encoded descriptor. Raises ``WireError`` for any other input."""
    return _decode_small(encoded) if len(encoded) <= SMALL_DESCRIPTOR_BYTES else _decode_large(encoded)


def _decode(encoded: bytes) -> Descriptor:
    if len(encoded) > limits.DESCRIPTOR_BYTES:
        raise WireError(f"The descriptor has {len(encoded)} bytes; the limit is {limits.DESCRIPTOR_BYTES}.")
    try:
        kind, reduce, dtype, shape, root, *rest = json.loads(encoded)
        # The splits and the segment are optional and default to empty. Any further field fails this
        # unpacking.
        splits, segment = [*rest, [], []][: max(2, len(rest))]
        if not isinstance(dtype, str) or not all(map(_is_size_list, (shape, splits, segment))):
            raise WireError("The descriptor's fields have the wrong types.")
        if type(root) is not int or len(shape) > limits.DIMS:
            raise WireError(f"A descriptor must have an integer root and at most {limits.DIMS} dimensions.")
        if not -1 <= root < limits.RANKS:
            raise WireError(f"The descriptor has root rank {root}; expected -1 to {limits.RANKS - 1}.")
        descriptor = Descriptor(
            OpKind(kind), ReduceOp(reduce), dtype, tuple(shape), root, tuple(splits), _parse_segment(segment)
        )
        _check_consistency(descriptor)
    except WireError:
        raise
    except (ValueError, TypeError, RecursionError) as error:
        raise WireError(f"The descriptor is malformed: {error}") from None
    if descriptor.encoded != encoded:
        raise WireError("The descriptor is not in canonical form.")
    return descriptor


def _check_consistency(descriptor: Descriptor) -> None:
    """Check the tensor's size, and that the splits and the segment fit the operation's kind and shape.

    A segment is the (start, count) range of elements covered by one operation of a split collective.
    """
    kind = descriptor.kind
    numel = prod(descriptor.shape)
    segment = descriptor.segment
    if numel * descriptor.itemsize > limits.TENSOR_BYTES:
        raise WireError(
            f"The descriptor specifies {numel * descriptor.itemsize} bytes; "
            f"the limit is {limits.TENSOR_BYTES}."
        )
    if descriptor.splits and (kind not in SPLIT or sum(descriptor.splits) != numel):
        raise WireError(f"The splits of {descriptor.describe()} are invalid for its kind or shape.")
    if segment and (kind not in SEGMENTED or sum(segment) > numel):
        raise WireError(f"The segment of {descriptor.describe()} is invalid for its kind or shape.")


def _parse_segment(value: list[int]) -> tuple[int, int] | tuple[()]:
    if len(value) not in (0, 2) or (value and not value[1]):
        raise WireError(f"A descriptor's segment must be a start index and a nonzero count, not {value}.")
    return (value[0], value[1]) if value else ()


def _is_size_list(value: object) -> bool:
    return isinstance(value, list) and all(type(n) is int and n >= 0 for n in value)


_decode_small = lru_cache(maxsize=4096)(_decode)
_decode_large = lru_cache(maxsize=32)(_decode)


class Member(WireModel):
    """One rank of a group, with the machine that it runs on."""

    rank: Rank
    pid: U32
    host: Name  #: Name of the rank's machine.
    who: Identity  #: Identity of that machine's peer.


class GroupOptions(WireModel):
    """The options that all ranks of a group must agree on."""

    mode: Mode = Field(default=Mode.AUTO, strict=False)
    order: Order = Field(default=Order.MACHINE, strict=False)
    receipts: bool = False  #: Keep a receipt of every operation.
    verify: bool = False  #: Compare the receipts of every operation before releasing its result to a rank.

    @property
    def keeps_receipts(self) -> bool:
        """Whether results are hashed, both by the peer that holds them and by the ranks that read them."""
        return self.receipts or self.verify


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


# ------------------------------------------ pairing, path checks and monitoring
class TokenJoin(Control, kind=40):
    """Requests permanent pairing. Sent on a connection that is authenticated with an invite token's key."""

    who: Identity  #: Identity of the joining machine, with its own key.


class TokenJoined(Control, kind=41):
    """Accepts a ``TokenJoin``."""

    who: Identity  #: Identity of the inviting machine.


HostName = Annotated[str, Field(max_length=limits.HOST_NAME_CHARS)]


class HostRecord(WireModel):
    """A known host. Records with the same key are merged by taking the higher version and counters."""

    key: Annotated[str, Field(pattern=r"^[0-9a-zA-Z.:+=^!/*?&<>()\[\]{}@%\x24#-]{40}$")]
    """CURVE public key (Z85). The peer ID is its hash."""
    name: HostName
    name_version: U63 = 0  #: Increased only by the host itself; 0 if it has not published a name.
    revocations: U63 = 0  #: Incremented by a revocation and by undoing it; odd while the key is revoked.
    removals: U63 = 0  #: Like ``revocations``, for ``frogzmq forget``; odd while the host is forgotten.
    other_names: Annotated[list[HostName], Field(max_length=limits.HOST_NAMES)] = Field(default=[])
    """Former names of the host, most recent first."""
    endpoints: Annotated[list[Endpoint], Field(max_length=limits.HOST_ENDPOINTS)]


class HostRecords(Control, kind=80):
    """Records of the known-hosts table, sent by anti-entropy."""

    rows: Annotated[list[HostRecord], Field(max_length=limits.HOST_ROWS)]


class Filler(Control, kind=43):
    """Test data for a path check, which measures whether large messages arrive and how fast.

    It is sent over the same connections as chunks.
    """

    nonce: U63  #: Identifies the path check.
    total: Annotated[int, Field(ge=1, le=limits.FILLER_BYTES)]
    """Total bytes that the check sends in this direction."""
    back: bool  #: Whether this is the return direction of a check that the receiver started.
    filler: Annotated[str, Field(max_length=limits.FILLER_CHARS, pattern=r"^[a-z]+$")]


class FillerReceived(Control, kind=44):
    """All ``Filler`` data has arrived. The same amount follows in the opposite direction."""

    nonce: U63
    size: U63  #: Bytes received.
    rate: float  #: Bytes per second; 0 if there was too little data to measure.
    way: Name
    """How the sender reaches the receiver: ``direct``, ``relayed`` or ``called`` (over the receiver's
    outbound connection).
    """
    endpoint: Endpoint  #: The address at which the sender reaches the receiver.


class ReportRequest(Control, kind=45):
    """Requests the receiver's status report and recent events. Sent while the sender is being monitored."""

    after: float  #: Request only events after this Unix time on the receiver's clock.
    curves: bool = False  #: Whether to include the history of the training metrics.


class ReportReply(Control, kind=46):
    """Reply to the ``ReportRequest`` with the same ``after``."""

    after: float
    news: Annotated[bytes, Field(max_length=limits.MACHINE_UPDATE_BYTES)]
    """A ``wire.reports.MachineUpdate`` as JSON, compressed with zlib."""


CallBody = Annotated[bytes, Field(max_length=limits.CALL_BYTES)]
CallTimeout = Annotated[float, Field(ge=0, le=limits.CALL_TIMEOUT_S)]


class CallRequest(Control, kind=90):
    """Calls a service: a process on the receiving machine. It is retransmitted until the reply arrives."""

    number: U63  #: Unique among the calls of this instance of the sender.
    service: Name
    body: CallBody
    timeout_s: CallTimeout


class CallReply(Control, kind=91):
    """Reply to the ``CallRequest`` with the same ``number``. ``code`` is empty unless the call failed."""

    number: U63
    instance: Name  #: The instance of the peer that sent the request.
    body: CallBody = b""
    code: Name = ""
    text: Text = ""


# ------------------------------------------------------------------------------------------- jobs
# A *job* is a name under which processes on several machines rendezvous. A *round* is one agreed membership
# of a job, with its own ranks and key-value store. Any change of membership requires a new round.

JobName = Annotated[str, Field(pattern=r"^[ -~]{1,64}$")]
MaybeRound = Annotated[str, Field(pattern=r"^([0-9a-f]{32})?$")]  #: A round ID, or empty.
Key = Annotated[str, Field(max_length=limits.KEY_CHARS)]
Value = Annotated[bytes, Field(max_length=limits.VALUE_BYTES)]
Seconds = Annotated[float, Field(ge=0, le=1e9)]
Count = Annotated[int, Field(ge=0, le=limits.GROUP_RANKS)]
Signed = Annotated[int, Field(ge=-(1 << 63), lt=1 << 63)]


class ParticipantState(StrEnum):
    """The state of a process in its job."""

    WAITING = "waiting"
    RUNNING = "running"
    MEMBER = "member"  #: A member of a team, which does not use rounds.
    LEFT = "left"  #: Finished and left cleanly.
    FAILED = "failed"  #: Crashed or gave up.


class Participant(WireModel):
    """A process that takes part in a job: either a launcher that represents its ranks, or a single rank."""

    id: U32  #: Number of the participant on its machine.
    pid: U32
    slots: Annotated[int, Field(ge=1, le=limits.GROUP_RANKS)]  #: Number of ranks that it provides.
    place: Annotated[int, Field(ge=-1, lt=limits.GROUP_RANKS)]
    """The position that the participant requires in the list of participants; -1 for any."""
    low: Count  #: Minimum number of participants that it accepts for the job.
    high: Count  #: Maximum number of participants that it accepts for the job.
    state: ParticipantState = Field(strict=False)
    round: MaybeRound  #: Its current or most recent round.
    waited_s: Seconds  #: Seconds that it has been waiting.
    text: Annotated[str, Field(max_length=limits.PARTICIPANT_CHARS)]
    """Human-readable reason why it left."""
    closed: bool = False  #: Its job was closed while it was taking part, so it starts no further round.
    protected: bool = False  #: A worker started this member, so its team ignores ``TeamStop``.


class JobRecordMessage(Control, kind=48):
    """A job record, which lists the processes of one machine in one job.

    That machine pushes the record, and anti-entropy replicates it further.
    """

    job: JobName
    who: Identity  #: The machine that owns the record.
    version: U63  #: Taken from one counter per machine. The highest version wins.
    lifetime_s: Annotated[float, Field(ge=0, le=limits.JOB_LIFETIME_S)]
    """Remaining lifetime when the record was sent."""
    parties: Annotated[list[Participant], Field(max_length=limits.PARTICIPANTS)]
    """The machine's participants in the job."""
    denies: Annotated[list[HexId], Field(max_length=limits.JOB_DENIALS)]
    """Machines that the user has denied on the record's machine. They are excluded from the job while that
    machine takes part.
    """


class RoundPropose(Control, kind=50):
    """Proposes a rendezvous round. This is the first phase of a two-phase commit."""

    job: JobName
    round: HexGroup
    peers: Annotated[list[HexId], Field(max_length=limits.ROUND_PEERS)]
    """The machines in the round."""
    seats: Annotated[list[tuple[Count, U32, Count]], Field(max_length=limits.GROUP_RANKS)]
    """The participants in rank order, each as ``(index into peers, participant ID, number of ranks)``."""


class RoundVote(Control, kind=51):
    """Reply to ``RoundPropose``. A vote of yes is binding until the machine learns the decision."""

    job: JobName
    round: HexGroup
    yes: bool
    text: Text  #: The reason for voting no.


class RoundDecide(Control, kind=52):
    """The coordinator's decision on a proposed round."""

    job: JobName
    round: HexGroup
    go: bool  #: True if every machine voted yes and the round starts; false if it is aborted.


class StoreOp(StrEnum):
    """The operations that can be requested from the machine that owns a key."""

    SET = "set"
    GET = "get"  #: Return the value, waiting until the key exists.
    WAIT = "wait"  #: Like GET, but do not return the value.
    CHECK = "check"
    ADD = "add"
    COMPARE_SET = "compare_set"
    APPEND = "append"
    DELETE = "delete"
    COUNT = "count"  #: Return the number of keys on the machine with index ``amount``.
    KEYS = "keys"  #: Return the first keys after ``key`` on the machine with index ``amount``.
    PUSH = "push"
    POP = "pop"  #: Remove and return the first value of a queue, if there is one.
    READY = "ready"  #: Wait until a queue is not empty.
    LENGTH = "length"


class StoreCall(WireModel):
    """One operation on one key of a round's key-value store."""

    op: StoreOp = Field(strict=False)
    key: Key
    value: Value = b""
    expected: Value = b""  #: The value that ``compare_set`` compares against.
    amount: Signed = 0
    """The increment for ``add``. For ``count`` and ``keys``, the index of a machine in the round."""
    wait_s: Seconds = 0.0  #: How long a blocking operation waits for the key.


class StoreOutcome(WireModel):
    """The result of a ``StoreCall``."""

    code: Name = ""  #: Name of an error class; empty on success.
    text: Text = ""  #: The error message.
    value: Value = b""
    number: Signed = 0  #: The numeric result: a sum, count or length, or 0 or 1 for a boolean.
    keys: Annotated[list[Key], Field(max_length=limits.STORE_KEYS_PAGE)] = []


class RemoteStoreRequest(Control, kind=53):
    """Sends a store call to the machine that owns the key. Retransmitted if no reply arrives."""

    round: HexGroup
    n: U63  #: Request number, which the reply echoes.
    once: U63  #: Sequence number of a write, starting at 1, so that it is applied only once; 0 for a read.
    upto: U63  #: The replies to writes below this number have arrived and no longer need to be kept.
    call: StoreCall


class RemoteStoreReply(Control, kind=54):
    """Reply to the ``RemoteStoreRequest`` with the same ``n``."""

    round: HexGroup
    n: U63
    outcome: StoreOutcome


# ------------------------------------------------------------------------------------------ teams
# A *team* is an elastic job. Its members agree on the membership among themselves, using heartbeats.

MemberId = Annotated[str, Field(pattern=r"^[0-9a-f]{16}$")]
SampleSpans = Annotated[list[tuple[U63, U63]], Field(max_length=limits.TEAM_SPANS)]
"""Half-open ``(start, stop)`` ranges of positions in an epoch's sample order, ascending."""
SampleRanges = Annotated[list[tuple[U63, U63, U63]], Field(max_length=limits.TEAM_SUSPECT_RANGES)]
"""``(epoch, start, stop)`` ranges of positions in the sample orders of several epochs."""
SampleIndex = Annotated[int, Field(ge=-1, lt=1 << 63)]  #: A dataset index; -1 for none.
BadSamples = Annotated[list[U63], Field(max_length=limits.TEAM_BAD_SAMPLES)]
"""Dataset indices of the samples that are skipped because loading them crashes."""


class TeamPhase(StrEnum):
    """The state of a process in its team, as the other members see it."""

    JOINING = "joining"  #: Catching up with the training state. The other members do not wait for it.
    SPARE = "spare"  #: Waiting on standby, because the team is full or some members are unreachable.
    READY = "ready"  #: Waiting for a new view (agreed membership). The other members wait for it.
    TRAINING = "training"
    STALLED = "stalled"  #: Stuck in its data loader or in user code. The other members do not wait for it.
    LEFT = "left"
    LOST = "lost"


GONE_PHASES = (TeamPhase.LEFT, TeamPhase.LOST)


class StopRequest(IntEnum):
    """A request to end a team's run early. The highest value wins."""

    NONE = 0
    PAUSE = 1  #: From ``frogzmq stop``. The run resumes when it is started again.
    FINISH = 2  #: From ``Team.stop()``. The run stays finished.


class Heartbeat(WireModel):
    """The state that a member reports to its team. A *view* is one agreed membership of the team."""

    id: MemberId  #: Random ID that is fixed while the process is a member.
    pid: U32
    setup: Name  #: Digest of the member's ``Setup``, which describes what its script trains.
    script: Name = ""  #: Digest of the main script; empty if unknown. A mismatch causes only a warning.
    serial: U63 = 0  #: Sequence number of the heartbeat. The highest one wins.
    started_at: float = 0.0  #: Unix time at which the member started. The earliest start wins at step 0.
    age_s: float = 0.0  #: Seconds since then. Members use it to correct ``started_at`` for clock errors.
    timeout_s: float = 0.0  #: How long the member waits for a step.
    machines: tuple[Count, Count] | None = None  #: The member's ``nnodes``; None if it accepts the team's.
    phase: TeamPhase = Field(default=TeamPhase.JOINING, strict=False)
    waiting: bool = False  #: Whether the member is waiting for other members.
    step: U63 = 0  #: Number of steps whose result the member has.
    evaluations: U63 = 0  #: Number of shared evaluations whose result the member has.
    lineage: MaybeRound = ""  #: Digest of those steps and evaluations. Equal lineages imply equal states.
    origin: MaybeRound = ""  #: ``Position.origin``
    run_setup: Name = ""  #: Digest of ``Position.setup``.
    resumed: bool = False  #: ``Position.resumed``
    imported: bool = False  #: Whether the initial state was written by ``torch.distributed.checkpoint``.
    stop: StopRequest = Field(default=StopRequest.NONE, strict=False)
    done: bool = False  #: Whether the member has finished the last step.
    leader: bool = False  #: Whether the member has finished as the leader.
    attempt: U63 = 0  #: Number of views that the member has left. It ensures that no view is repeated.
    view: MaybeRound = ""
    """The view in which the member trains, or the view that it proposes while it is ``ready``."""
    last_view: MaybeRound = ""  #: The view in which the member finished its last step.
    size: Count = 0  #: Number of members in that view.
    since: Annotated[int, Field(ge=-1, lt=1 << 63)] = -1
    """The first step in which the member took part; -1 if it has not taken part in any."""
    held: SampleSpans = []  #: Samples of an interrupted step whose gradient the member still holds.
    share: U32 = 0  #: Number of samples that the member processed in its last step.
    speed: PerSecond = 0.0  #: Samples per second; 0 if unknown.
    uplink: PerSecond = 0.0  #: Upload bandwidth in bits per second.
    fetch: MaybeRound = ""
    """ID of the member's state transfer. Its donors keep what they have offered while this is unchanged."""
    donors: Annotated[list[MemberId], Field(max_length=limits.TEAM_DONORS)] = []
    """The members from which it fetches the training state."""
    lost: Annotated[list[tuple[MemberId, U63]], Field(max_length=limits.TEAM_LOSSES)] = []
    """``(member ID, last serial received)`` of the members that it most recently declared failed."""
    reaches: Annotated[list[MemberId], Field(max_length=limits.TEAM_MEMBERS)] = []
    """The members of its team whose heartbeats it receives."""
    clique_score: Name = ""
    """Score of the best fully connected set that contains the member. Scores are compared as strings. Empty
    unless the member knows of two members that cannot reach each other.
    """
    missing_setups: Annotated[list[Name], Field(max_length=limits.TEAM_DONORS)] = []
    """Digests of other members' setups that it needs."""
    setups: Annotated[
        list[Annotated[bytes, Field(max_length=limits.TEAM_SETUP_BYTES)]], Field(max_length=2)
    ] = []
    """The JSON of ``setup`` or ``run_setup``, if another member has listed it in ``missing_setups``."""
    loading: SampleRanges = []
    """Only in the final heartbeat, which the peer sends: the ranges of its last ``LoadingSamples``."""
    testing: SampleIndex = -1  #: Likewise, the ``testing`` of its last ``LoadingSamples``.
    suspects: SampleRanges = []  #: Samples that a member was loading when it crashed.
    bad_samples: BadSamples = []
    metrics: Annotated[bytes, Field(max_length=limits.TEAM_METRICS_BYTES)] = b""
    """JSON of the logged metrics that no step carries to the other members."""
    dropped: U63 = 0  #: Total steps that the member rolled back to adopt the state of another partition.
    text: Name = ""  #: Why the member has left, failed or stalled, or why it is on standby.


class TeamHeartbeat(Control, kind=55):
    """Forwards the heartbeat of a member on the sender's machine."""

    job: JobName
    instance: Name  #: The ``instance`` of the sending peer.
    beat: Heartbeat


class TeamStop(Control, kind=56):
    """Asks the team's members on the receiver to write a checkpoint and stop. Repeated until they leave."""

    job: JobName


class TeamMemberLeft(Control, kind=57):
    """A member that received the receiver's ``TeamStop`` has left its job or failed."""

    job: JobName
    id: U32  #: The member's number as a ``Participant`` on the sender's machine.
    clean: bool  #: Whether it finished normally.
    text: Text


# ----------------------------------------------------------- cluster membership
# In this section, a *member* is a peer in the cluster, not a process of a team. A membership update is (peer,
# incarnation, status, reporting peer, reason). The incarnation is SWIM's version number of a peer's status.
# The status is 0 for alive, 1 for suspect, 2 for dead and 3 for left.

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


# ------------------------------------------------------------------------------------ the store
# *Content* is a file, directory or state, identified by the digest of its manifest. A chunk's *number* is its
# position in the manifest's list of distinct chunks.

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
    urgent: bool  #: The chunks are a team's state, which has the priority of training traffic.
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
