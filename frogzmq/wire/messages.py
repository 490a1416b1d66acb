"""What peers say to each other, and what a rank tells its peer when it joins.

Control messages are pydantic models, validated where bytes come in. Chunks have a fixed binary header
(``ChunkHeader``), because they are the hot path, and descriptors a canonical text (``decode_descriptor``).
Kind numbers are append only; 42, 49 and 73 to 76 were in use once.
"""

from __future__ import annotations

import json
from enum import IntEnum, StrEnum
from functools import lru_cache
from math import prod
from typing import Annotated, Any, ClassVar, NamedTuple, TypeAlias

from pydantic import BaseModel, ConfigDict, Field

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

PROTOCOL = 3  #: Version of everything in this package; both sides of a connection must speak the same.
CHUNK_KIND = 32

Name = Annotated[str, Field(max_length=limits.NAME_CHARS)]
Text = Annotated[str, Field(max_length=limits.TEXT_CHARS)]
HexId = Annotated[PeerId, Field(pattern=r"^[0-9a-f]{16}$")]
HexGroup = Annotated[str, Field(pattern=r"^[0-9a-f]{32}$")]  #: A group id.
HexDigest = Annotated[str, Field(pattern=r"^[0-9a-f]{64}$")]
MaybeDigest = Annotated[str, Field(pattern=r"^([0-9a-f]{64})?$")]  #: A digest, or empty.
U32 = Annotated[int, Field(ge=0, lt=1 << 32)]
U63 = Annotated[int, Field(ge=0, lt=1 << 63)]
Rank = Annotated[int, Field(ge=0, lt=limits.RANKS)]
RoleNumber = Annotated[int, Field(ge=0, le=max(Role))]
Endpoint = Annotated[str, Field(max_length=limits.ENDPOINT_CHARS)]
Endpoints = Annotated[list[Endpoint], Field(max_length=limits.ENDPOINTS)]
PerSecond = Annotated[float, Field(ge=0, le=1e13, allow_inf_nan=False)]


class WireModel(BaseModel):
    """Base of everything that travels as JSON; bytes do so as base64."""

    # Built when it is first used, as most models are not in most processes: 0.06 s of each start.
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
    """Base of all control messages; ``KIND`` is the byte on the wire."""

    KIND: ClassVar[int]

    def __init_subclass__(cls, kind: int = 0, **more: Any) -> None:
        super().__init_subclass__(**more)
        if kind:
            cls.KIND = kind
            CONTROL.append(cls)


CONTROL: list[type[Control]] = []  #: Every control message.
Message: TypeAlias = Control


class Identity(WireModel):
    """Who a peer is and how it is reached."""

    peer: HexId
    instance: Name  #: Fresh for each start of the process, so that a restart is told from a duplicate.
    name: Name  #: For people: the machine's host name, or what its configuration says.
    endpoints: Endpoints  #: ``tcp://ip:port`` for other machines, best first; never a loopback address.
    local_endpoint: Endpoint = ""  #: ``tcp://127.0.0.1:port`` for peers in the same network namespace.
    pub_endpoints: Endpoints = []  #: Announcement socket, in the order of ``endpoints``; last the local one.
    key: Name = ""  #: CURVE public key (Z85); empty: plain.
    netns: Name = ""  #: Boot id and network namespace: equal on two peers that share a loopback interface.
    python: Name = ""
    version: Name = ""
    uplink: PerSecond = 0.0  #: Bits per second that its line takes; 0: nothing is said.
    downlink: PerSecond = 0.0  #: Bits per second that it brings.
    bulk_port: Annotated[int, Field(ge=0, lt=1 << 16)] = 0
    """Takes large chunks beside the encrypted connections, on the host that was reached; 0: nowhere."""
    sealed: bool = False  #: Whether it sends and takes them sealed, and ``clear`` in the clear.
    clear: bool = False


class Hello(Control, kind=1):
    """First message on a link: who calls."""

    who: Identity


class Welcome(Control, kind=2):
    """Answer to Hello on the same connection: who was reached."""

    who: Identity


class Refuse(Control, kind=3):
    """Answer to Hello: why not. ``code`` names an error class of ``frogzmq.errors``."""

    code: Name
    text: Text


class Ping(Control, kind=4):
    """Are you there? ``sent`` is the sender's own clock and only the sender reads it back."""

    nonce: U63
    sent: float


class Pong(Control, kind=5):
    """Answer to Ping on the same connection."""

    nonce: U63
    sent: float
    clock: float = 0.0  #: Unix time of who answers, to show how far clocks are apart; it decides nothing.


class Bye(Control, kind=6):
    """This peer stops."""

    reason: Text


class GroupControl(Control):
    gid: HexGroup


class OpControl(GroupControl):
    seq: U63


class PairControl(GroupControl):
    """Base of the messages about what rank ``src`` sends to rank ``dst``."""

    src: Rank
    dst: Rank


class MessageControl(PairControl):
    """Base of the messages about one message between two ranks; they are numbered from 1 for each pair."""

    n: U63


class GroupReady(GroupControl, kind=7):
    """All ranks that this peer hosts have joined ``gid``. ``settled``: it has heard so from everyone."""

    ranks: Annotated[list[Rank], Field(max_length=limits.MEMBERS)]
    members: HexDigest  #: Digest of the member table as this peer's ranks gave it.
    options: Text  #: The group's options as text; must be equal on all.
    settled: bool


class GroupFailed(OpControl, kind=8):
    """The group cannot go on from op ``seq``; ``code`` names an error class."""

    code: Name
    text: Text


class RankGone(GroupControl, kind=9):
    """A rank hosted by the sender takes no further part; ops up to ``last_seq`` have its contribution."""

    rank: Rank
    last_seq: Annotated[int, Field(ge=-1, lt=1 << 63)]
    clean: bool
    reason: Text
    mail: Annotated[list[tuple[Rank, U63]], Field(max_length=limits.MEMBERS)] = []
    """How many messages it has sent to each rank, where it has sent any."""


class OpDescriptor(OpControl, kind=10):
    """What ``rank`` called as op ``seq``: sent when another machine's chunk disagrees."""

    rank: Rank
    descriptor: Annotated[str, Field(max_length=limits.DESCRIPTOR_BYTES, pattern=r"^[ -~]*$")]


class Manifest(OpControl, kind=11):
    """The chunk digests of a contribution, from the machine that made it."""

    part: Rank
    root: HexDigest
    observed: Annotated[list[tuple[Rank, float]], Field(max_length=limits.MEMBERS)]
    """Ranks in it, with seconds between the op's first call on that machine and each rank's."""


class Want(OpControl, kind=12):
    """Please (re)send these chunks: (role, part, index)."""

    items: Annotated[list[tuple[RoleNumber, Rank, U32]], Field(max_length=limits.WANT_ITEMS)]
    arrived: bool = False  #: They came and could not be used: send them even though they were sent.


class Coming(OpControl, kind=25):
    """Answer to Want where nothing was sent again: some of it is under way, on a link that stands."""


class Late(OpControl, kind=36):
    """Answer to Want where the sender itself still waits for what these ranks of its own give."""

    ranks: Annotated[list[Rank], Field(max_length=limits.MEMBERS)]


class Have(Control, kind=13):
    """Announcement: parts of which the sender holds every chunk that it is due; the same for the result."""

    peer: HexId
    gid: HexGroup
    seq: U63
    parts: Annotated[list[Rank], Field(max_length=limits.MEMBERS)]
    results: bool = False


class OpDone(GroupControl, kind=14):
    """All ops below ``upto`` are complete on the sender's machine."""

    upto: U63
    ask: bool = False  #: The sender lacks the receiver's own watermark: please repeat it.


class Credit(Control, kind=15):
    """The sender has taken ``cost`` more units of chunks off the link."""

    cost: U63


class BandwidthReport(GroupControl, kind=26):
    """What the sender's line takes, as measured: for the group's first machine, which proposes tables."""

    rate: PerSecond


class BandwidthOffer(GroupControl, kind=27):
    """A new table of line rates, by the first machine: when can everyone begin?"""

    version: U32
    rates: Annotated[list[PerSecond], Field(max_length=limits.LINE_ROWS)]


class BandwidthHold(GroupControl, kind=28):
    """The sender has the table, and waits with ops from ``first`` on until it hears when it counts."""

    version: U32
    first: U63


class BandwidthStart(GroupControl, kind=29):
    """The table counts from op ``first`` on, on every machine."""

    version: U32
    first: U63


class OpReceipt(OpControl, kind=17):
    """What the sender's machine says of op ``seq``, in roots: see ``core.collectives.receipts``."""

    op: HexDigest  #: Digest of the op number and its descriptor.
    given: Annotated[list[tuple[Rank, HexDigest]], Field(max_length=limits.RECEIPT_ROWS)]  #: Parts it gave.
    held: MaybeDigest  #: Digest over the roots of all parts as it observed them; empty: it lacks some.
    result: MaybeDigest
    odd: Annotated[list[tuple[Rank, HexDigest]], Field(max_length=limits.RECEIPT_ROWS)]
    """Its ranks that got other bytes than the machine had for them."""
    ask: bool = False  #: The sender lacks the receiver's own: please repeat it.


class MessageOffer(MessageControl, kind=20):
    """Message ``n`` from rank ``src`` (of the sender) to rank ``dst``: its bytes come when asked for."""

    tag: U32
    size: U63
    dtype: Name


class MessageWant(MessageControl, kind=21):
    """A receive matches message ``n``: send its chunks, and these ones again."""

    chunks: Annotated[list[U32], Field(max_length=limits.WANT_ITEMS)]
    arrived: bool = False  #: They came and could not be used: send them even though they were sent.


class MessageSeen(PairControl, kind=22):
    """The sender knows of every message up to ``known``; those in ``numbers`` need not be kept for it."""

    known: U63
    numbers: Annotated[list[U63], Field(max_length=limits.MESSAGE_ITEMS)]
    answers: U63  #: ``upto`` of the MessageAsk that this answers; 0: none.


class MessageAsk(PairControl, kind=23):
    """``upto`` messages were sent: how many are known there, and which of ``numbers`` are not needed?"""

    upto: U63
    numbers: Annotated[list[U63], Field(max_length=limits.MESSAGE_ITEMS)]


class MessageLost(MessageControl, kind=24):
    """Answer to MessageWant: the message's bytes never come, because ..."""

    text: Text


class ChunkHeader(NamedTuple):
    """What a chunk is, with the digest its bytes must match. Fixed binary form: see ``wire.frames``."""

    gid: GroupId
    seq: int  #: Op number; for ``Role.MESSAGE`` 2**62 + 2**40 * receiving rank + message number.
    role: Role
    part: int  #: Contribution index for ``Role.PART``; 0 for results; sending rank for ``Role.MESSAGE``.
    index: int  # type: ignore[assignment]  # hides tuple.index, which nobody needs here
    """Span index for ``Role.PART``, piece index for ``Role.RESULT``, place in its message for MESSAGE."""
    size: int
    digest: Digest
    descriptor: bytes
    """First 8 bytes of the descriptor's digest: ops that differ are noticed at the first chunk. For
    ``Role.MESSAGE`` the tag (u32) and the mark of the dtype (first 4 bytes of its name's BLAKE3)."""
    done: int  #: Every op of the group below this number is complete on the sender's machine.


CACHED_BYTES = 1024  # Descriptors up to this length are remembered by the thousand, longer ones by the dozen.


def decode_descriptor(encoded: bytes) -> Descriptor:
    """Parse canonical bytes from a rank or a peer; ``WireError`` for anything else. Cached."""
    return _decode_small(encoded) if len(encoded) <= CACHED_BYTES else _decode_large(encoded)


def _decode(encoded: bytes) -> Descriptor:
    if len(encoded) > limits.DESCRIPTOR_BYTES:
        raise WireError(f"descriptor of {len(encoded)} bytes, limit {limits.DESCRIPTOR_BYTES}")
    try:
        kind, reduce, dtype, shape, root, *rest = json.loads(encoded)
        splits, segment = [*rest, [], []][: max(2, len(rest))]
        if not isinstance(dtype, str) or not all(map(_sizes, (shape, splits, segment))):
            raise WireError("descriptor fields have wrong types")
        if type(root) is not int or len(shape) > limits.DIMS:
            raise WireError(f"descriptor's root must be an integer, and dimensions at most {limits.DIMS}")
        if not -1 <= root < limits.RANKS:
            raise WireError(f"descriptor names root rank {root}, limit {limits.RANKS - 1}")
        descriptor = Descriptor(
            OpKind(kind), ReduceOp(reduce), dtype, tuple(shape), root, tuple(splits), _segment(segment)
        )
        _check_whole(descriptor)
    except WireError:
        raise
    except (ValueError, TypeError, RecursionError) as error:
        raise WireError(f"descriptor is malformed: {error}") from None
    if descriptor.encoded != encoded:
        raise WireError("descriptor is not in canonical form")
    return descriptor


def _check_whole(descriptor: Descriptor) -> None:
    kind = descriptor.kind
    whole = prod(descriptor.shape)
    segment = descriptor.segment
    if whole * descriptor.itemsize > limits.TENSOR_BYTES:
        raise WireError(
            f"descriptor asks for {whole * descriptor.itemsize} bytes, limit {limits.TENSOR_BYTES}"
        )
    if descriptor.splits and (kind not in SPLIT or sum(descriptor.splits) != whole):
        raise WireError(f"{descriptor.describe()}: splits do not belong to this kind, or to this shape")
    if segment and (kind not in SEGMENTED or sum(segment) > whole):
        raise WireError(f"{descriptor.describe()}: no segment of this kind, or of this shape")


def _segment(value: list[int]) -> tuple[int, int] | tuple[()]:
    if len(value) not in (0, 2) or (value and not value[1]):
        raise WireError(f"a descriptor's segment is a first element and a number of them, not {value}")
    return (value[0], value[1]) if value else ()


def _sizes(value: object) -> bool:
    return isinstance(value, list) and all(type(n) is int and n >= 0 for n in value)


_decode_small = lru_cache(maxsize=4096)(_decode)
_decode_large = lru_cache(maxsize=32)(_decode)


class Member(WireModel):
    """One rank of a group: where it lives and how its machine's peer is reached."""

    rank: Rank
    pid: U32
    host: Name
    who: Identity


class GroupOptions(WireModel):
    """What all ranks of a group must agree on."""

    mode: Mode = Field(default=Mode.AUTO, strict=False)
    order: Order = Field(default=Order.MACHINE, strict=False)
    receipts: bool = False  #: Keep a receipt of every op.
    verify: bool = False  #: Compare the receipts of every op before a rank may go on with its result.

    @property
    def keeps_receipts(self) -> bool:
        """Whether results are hashed on the machine that has them and in the ranks that get them."""
        return self.receipts or self.verify


class JoinGroup(WireModel):
    """A rank's request to its own peer: take part in a group."""

    gid: HexGroup
    job: Name
    name: Name
    rank: Rank
    size: Annotated[int, Field(ge=1, lt=limits.RANKS)]
    timeout_s: float
    options: GroupOptions
    members: Annotated[list[Member], Field(max_length=limits.MEMBERS)]


# ------------------------------------------------- who knows whom, and the way between two machines
class TokenJoin(Control, kind=40):
    """Sent with an invitation's key: take me in for good. ``who`` has the newcomer's own key."""

    who: Identity


class TokenJoined(Control, kind=41):
    """Answer to TokenJoin: who invited."""

    who: Identity


HostName = Annotated[str, Field(max_length=limits.HOST_NAME_CHARS)]


class HostRecord(WireModel):
    """A known host. Of two records with the same key, the higher version and the higher counters count."""

    key: Annotated[str, Field(pattern=r"^[0-9a-zA-Z.:+=^!/*?&<>()\[\]{}@%\x24#-]{40}$")]
    """CURVE public key (Z85); the peer id is its hash."""
    name: HostName
    name_version: U63 = 0  #: Increased only by that machine; 0 if it has not published a name.
    revocations: U63 = 0  #: Incremented by a revocation and by undoing it; odd while the key is revoked.
    removals: U63 = 0  #: The same for ``frogzmq forget``; odd while the machine is forgotten.
    other_names: Annotated[list[HostName], Field(max_length=limits.HOST_NAMES)] = Field(default=[])
    """Names that it had before, most recent first."""
    endpoints: Annotated[list[Endpoint], Field(max_length=limits.HOST_ENDPOINTS)]


class HostRows(Control, kind=80):
    """Records of the known-hosts table, sent by anti-entropy."""

    rows: Annotated[list[HostRecord], Field(max_length=limits.HOST_ROWS)]


class Filler(Control, kind=43):
    """Filler, to see whether large messages arrive and how fast; travels where chunks do."""

    nonce: U63
    total: Annotated[int, Field(ge=1, le=limits.FILLER_BYTES)]  #: Bytes of this measurement and direction.
    back: bool  #: It answers the receiver's own measurement.
    filler: Annotated[str, Field(max_length=limits.FILLER_CHARS, pattern=r"^[a-z]+$")]


class Filled(Control, kind=44):
    """All filler has come; the same amount follows the other way."""

    nonce: U63
    size: U63
    rate: float  #: Bytes per second; 0: too little to tell.
    way: Name  #: How the sender of this reaches its receiver, and at which address.
    endpoint: Endpoint


class ReportAsk(Control, kind=45):
    """Somebody looks at the sender: how do you do, and what has happened since your event of that time?"""

    after: float


class ReportAnswer(Control, kind=46):
    """Answer to the ReportAsk with that ``after``."""

    after: float
    news: Annotated[bytes, Field(max_length=limits.NEWS_BYTES)]
    """``wire.reports.MachineNews`` as JSON, compressed by zlib."""


# ------------------------------------------------------------------------------------------- jobs
# A *job* is a name that processes on several machines gather under. A *round* is one agreed membership of a
# job, with ranks and a store of its own; whoever comes or goes makes a new round necessary.

JobName = Annotated[str, Field(pattern=r"^[ -~]{1,64}$")]
MaybeRound = Annotated[str, Field(pattern=r"^([0-9a-f]{32})?$")]  #: A round's id, or empty.
Key = Annotated[str, Field(max_length=limits.KEY_CHARS)]
Value = Annotated[bytes, Field(max_length=limits.VALUE_BYTES)]
Seconds = Annotated[float, Field(ge=0, le=1e9)]
Count = Annotated[int, Field(ge=0, le=limits.MEMBERS)]
Signed = Annotated[int, Field(ge=-(1 << 63), lt=1 << 63)]


class ParticipantState(StrEnum):
    """Where a process stands with its job."""

    WAITING = "waiting"
    RUNNING = "running"
    MEMBER = "member"  #: Of a team, which needs no round.
    LEFT = "left"  #: Done, and said so.
    FAILED = "failed"  #: Died, or gave up.


class Participant(WireModel):
    """A process that takes part in a job: a launcher for all its ranks, or one rank for itself."""

    id: U32  #: Its number on its machine.
    pid: U32
    slots: Annotated[int, Field(ge=1, le=limits.MEMBERS)]  #: How many ranks it brings.
    place: Annotated[int, Field(ge=-1, lt=limits.MEMBERS)]  #: The place in the order it insists on; -1: any.
    low: Count
    high: Count  #: Between how many participants it wants the job to have.
    state: ParticipantState = Field(strict=False)
    round: MaybeRound  #: The round that it is or was in.
    waited_s: Seconds
    text: Annotated[str, Field(max_length=limits.PARTICIPANT_CHARS)]  #: Why it has left, for people.
    closed: bool = False  #: Its job was closed while it took part: it begins no further round.


class JobRow(Control, kind=48):
    """A job record: the processes of one machine in one job. Pushed by that machine, and by anti-entropy."""

    job: JobName
    who: Identity
    version: U63  #: From one counter per machine; the highest counts.
    lifetime_s: Annotated[float, Field(ge=0, le=limits.JOB_LIFETIME_S)]  #: Remaining when it was sent.
    parties: Annotated[list[Participant], Field(max_length=limits.PARTICIPANTS)]
    denies: Annotated[list[HexId], Field(max_length=limits.JOB_DENIALS)]
    """Machines that ``who`` has denied; they are kept out of the job while it takes part."""


class RoundPropose(Control, kind=50):
    """The sender proposes a round: its participants in the order of their ranks."""

    job: JobName
    round: HexGroup
    peers: Annotated[list[HexId], Field(max_length=limits.ROUND_PEERS)]
    seats: Annotated[list[tuple[Count, U32, Count]], Field(max_length=limits.MEMBERS)]
    """Of each participant: its machine's place in ``peers``, its number there, its ranks."""


class RoundVote(Control, kind=51):
    """Answer to RoundPropose. After ``yes`` the machine is bound until it hears the decision."""

    job: JobName
    round: HexGroup
    yes: bool
    text: Text  #: Why not.


class RoundDecide(Control, kind=52):
    """All have agreed, and the round begins; or it does not."""

    job: JobName
    round: HexGroup
    go: bool


class StoreOp(StrEnum):
    """What may be asked of the owner of a key."""

    SET = "set"
    GET = "get"  #: The value; waits until there is one.
    WAIT = "wait"  #: As GET, without the value.
    CHECK = "check"
    ADD = "add"
    COMPARE_SET = "compare_set"
    APPEND = "append"
    DELETE = "delete"
    COUNT = "count"  #: How many keys machine ``amount`` has.
    KEYS = "keys"  #: The first keys of machine ``amount`` that come after ``key``.
    PUSH = "push"
    POP = "pop"  #: Take the first value out of a queue, if there is one.
    READY = "ready"  #: Wait until a queue has a value.
    LENGTH = "length"


class StoreCall(WireModel):
    """One operation on one key."""

    op: StoreOp = Field(strict=False)
    key: Key
    value: Value = b""
    expected: Value = b""  #: For COMPARE_SET.
    amount: Signed = 0  #: For ADD; for COUNT and KEYS a machine's place in the round.
    wait_s: Seconds = 0.0  #: How long the key may stay away.


class StoreOutcome(WireModel):
    """What came of it. ``code`` names an error class; empty: it was done."""

    code: Name = ""
    text: Text = ""
    value: Value = b""
    number: Signed = 0
    keys: Annotated[list[Key], Field(max_length=limits.STORE_KEYS_PAGE)] = []


class StoreAsk(Control, kind=53):
    """To the owner of a key in ``round``. Asked again where no answer comes."""

    round: HexGroup
    n: U63  #: The sender's number for the answer.
    once: U63  #: Changes are numbered from 1, so that none is made twice; 0: nothing changes.
    upto: U63  #: Answers to changes below this number have arrived and need not be kept.
    call: StoreCall


class StoreAnswer(Control, kind=54):
    """Answer to StoreAsk ``n``."""

    round: HexGroup
    n: U63
    outcome: StoreOutcome


# ------------------------------------------------------------------------------------------ teams
# A *team* is a job whose processes come and go. They agree among themselves, by heartbeats.

MemberId = Annotated[str, Field(pattern=r"^[0-9a-f]{16}$")]
SampleSpans = Annotated[list[tuple[U63, U63]], Field(max_length=limits.TEAM_SPANS)]
"""Places in an epoch's order of samples: (first, behind the last), ascending."""


class TeamPhase(StrEnum):
    """Where a process stands with its team."""

    JOINING = "joining"  #: Catches up; nobody waits for it.
    SPARE = "spare"  #: The team is full.
    READY = "ready"  #: Waits for a new view, and is waited for.
    TRAINING = "training"
    LEFT = "left"
    LOST = "lost"


GONE = (TeamPhase.LEFT, TeamPhase.LOST)


class Heartbeat(WireModel):
    """All that a member tells its team of itself. A *view* is one agreed membership."""

    id: MemberId  #: Random, for the life of its process.
    pid: U32
    setup: Name  #: What it trains, for people; equal on all.
    script: Name = ""  #: Digest of its main script; empty if unknown. A difference is only a warning.
    serial: U63 = 0  #: The highest counts.
    phase: TeamPhase = Field(default=TeamPhase.JOINING, strict=False)
    step: U63 = 0  #: Steps that it has the outcome of.
    lineage: MaybeRound = ""  #: Digest of these steps: equal lineages, equal states.
    done: bool = False  #: It is past the last epoch.
    attempt: U63 = 0  #: Views that it has left; no view comes twice.
    view: MaybeRound = ""  #: The view that it trains in or, while it is ready, proposes.
    last_view: MaybeRound = ""  #: The view in which it finished its last step.
    size: Count = 0  #: Members of that view.
    since: Annotated[int, Field(ge=-1, lt=1 << 63)] = -1  #: Step from which it has taken part; -1: not yet.
    held: SampleSpans = []  #: Samples whose gradient it has, of a step that was broken off.
    share: U32 = 0  #: Samples in its last step.
    speed: PerSecond = 0.0  #: Samples per second; 0: not known.
    uplink: PerSecond = 0.0
    fetch: MaybeRound = ""  #: Names the groups of two in which it wants to meet each of ``donors``.
    donors: Annotated[list[MemberId], Field(max_length=limits.TEAM_DONORS)] = []
    lost: Annotated[list[tuple[MemberId, U63]], Field(max_length=limits.TEAM_LOSSES)] = []
    """The last members that it has lost, each with the last serial that it had heard."""
    dropped: U63 = 0  #: Steps that it gave up for another part's, in all.
    text: Name = ""  #: Why it is gone, or why it is on standby.


class TeamBeat(Control, kind=55):
    """The heartbeat of a member on the sender's machine."""

    job: JobName
    instance: Name  #: Of the sender.
    beat: Heartbeat


# ---------------------------------------------------------------------------------------- members
# A row is a claim about a member: (peer, its incarnation, 0 alive 1 suspect 2 dead 3 left, who says so, why).

Why = Annotated[str, Field(max_length=limits.WHY_CHARS, pattern=r"^[ !#-\[\]-~]*$")]
Claim: TypeAlias = tuple[HexId, U63, Annotated[int, Field(ge=0, le=3)], HexId, Why]
Rows = Annotated[list[Claim], Field(max_length=limits.MEMBER_ROWS)]
Length = Annotated[float, Field(ge=-limits.DELAY_S, le=limits.DELAY_S)]
Height = Annotated[float, Field(ge=0, le=limits.DELAY_S)]
Coordinates: TypeAlias = tuple[Length, Length, Height, Annotated[float, Field(ge=0, le=2)]]
Located: TypeAlias = tuple[HexId, Annotated[float, Field(ge=0, le=1e9)], Coordinates]


class TableId(IntEnum):
    """The replicated tables, in the order of their digests."""

    MEMBERS = 0
    JOBS = 1
    HOSTS = 2


TableDigests = Annotated[list[U63], Field(min_length=len(TableId), max_length=len(TableId))]
"""One digest per replicated table; 0 if the table is empty or not shared with the receiver."""
BucketDigests = Annotated[list[U63], Field(min_length=limits.SYNC_BUCKETS, max_length=limits.SYNC_BUCKETS)]
Bucket = Annotated[int, Field(ge=0, le=limits.SYNC_BUCKETS)]


class SwarmControl(Control):
    """Base of the messages of membership and anti-entropy."""


class ProbeBase(SwarmControl):
    """What probes and their answers bring along: rumors, and the digests of the sender's tables."""

    nonce: U63
    digests: TableDigests
    spot: Coordinates  #: Where the sender is in the space of delays: x, y, height, error (Vivaldi); seconds.
    others: Annotated[list[Located], Field(max_length=4)]  #: Where another member was, how many seconds ago.
    rows: Annotated[list[Claim], Field(max_length=limits.MEMBER_RIDERS)]


class Probe(ProbeBase, kind=64):
    """Are you there?"""


class Alive(ProbeBase, kind=65):
    """Answer to Probe."""


class ProbeFor(SwarmControl, kind=66):
    """Please probe ``target``: it does not answer me."""

    nonce: U63
    target: HexId


class ProbedFor(SwarmControl, kind=67):
    """Answer to ProbeFor, whether or not ``target`` answered."""

    nonce: U63
    target: HexId
    alive: bool


class News(SwarmControl, kind=68):
    """Rumours, on their own."""

    rows: Rows


class Digests(SwarmControl, kind=78):
    """The digests of the sender's tables, sent when a link comes up or a table changes."""

    digests: TableDigests


class Compare(SwarmControl, kind=69):
    """Our replicas of ``table`` differ: send your records of the differing buckets from ``start`` on."""

    table: TableId = Field(strict=False)
    buckets: BucketDigests
    start: Bucket


class Compared(SwarmControl, kind=79):
    """Follows the records that answer Compare: send yours of the buckets in this range that still differ."""

    table: TableId = Field(strict=False)
    buckets: BucketDigests
    start: Bucket
    stop: Bucket  #: The first bucket that was not covered; the receiver continues there with a new Compare.


class Share(SwarmControl, kind=70):
    """Records of the member table, sent by anti-entropy. A member's bucket follows from its first byte."""

    living: U32  #: How many members live as far as the sender knows.
    doubt: Annotated[int, Field(ge=0, le=limits.DOUBT)]  #: How little it trusts itself: answers are missing.
    rows: Rows


class AskCards(SwarmControl, kind=71):
    """Who are these members, and how are they reached?"""

    peers: Annotated[list[HexId], Field(max_length=limits.MEMBER_CARDS)]


class Card(SwarmControl, kind=72):
    """Answer to AskCards, one message for each member that the sender knows."""

    incarnation: U63
    who: Identity


class CloseLink(SwarmControl, kind=77):
    """The sender needs no link to the receiver; ``agreed``: neither does it the other way, so both close."""

    agreed: bool
