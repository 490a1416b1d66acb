"""Rank <-> peer: datagrams of the machine-local socket to values, and back.

The first byte of a datagram is its kind: ``DATAGRAMS`` lists all. Frequent ones are *packed*: numbers in
little endian, some with a payload behind them. The others are JSON: a byte that says whether more follows,
then a piece of one object. Senders put all pieces of a JSON message on the socket under one lock; packed
datagrams may come in between. ``encode_*`` trust their callers; decoders trust nobody, raising ``WireError``.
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
from frogzmq.wire.frames import parse_json
from frogzmq.wire.limits import DESCRIPTOR_BYTES, INLINE_BYTES, RANKS, RUNS, TENSOR_BYTES
from frogzmq.wire.messages import (
    PROTOCOL,
    U32,
    U63,
    Count,
    Endpoint,
    Heartbeat,
    HexGroup,
    HexId,
    Identity,
    JobName,
    JoinGroup,
    Name,
    PerSecond,
    Seconds,
    StoreCall,
    StoreOutcome,
    Text,
    WireModel,
)

Buffer: TypeAlias = bytes | bytearray | memoryview
LongText = Annotated[str, Field(max_length=limits.EXPLAIN_CHARS)]
FilePath = Annotated[str, Field(max_length=limits.PATH_CHARS)]

INLINE = 1  #: Flag: the bytes follow in the datagram, all of them.
NODATA = 2  #: Flag of Post: the rank calls the op and gives no bytes. Of Result: the rank gets none.
FINAL = 4  #: Flag of Result and MessageArrived: it is complete.
MAPPED = 8  #: Flag of Result: its bytes stand in several places of the arena, which follow: ``encode_runs``.
ANY = RANKS - 1  #: In place of the sending rank of a message: from whomever.


class Packed(NamedTuple):
    """A field of a packed datagram: its ``struct`` code, what it may be, and how a refusal names it."""

    code: str
    least: int = 0
    most: int = 0  #: 0: whatever the code can hold.
    shown: str = ""


Flags = Annotated[int, Packed("B")]
GroupNumber = Annotated[int, Packed("I")]  #: How the rank has named a group when it joined.
RequestNumber = Annotated[int, Packed("I")]
OpNumber = Annotated[int, Packed("Q", 1, (1 << 63) - 1, " of op {}")]
MessageNumber = Annotated[int, Packed("Q", 1, limits.MESSAGE_NUMBER - 1, " {}")]
RankNumber = Annotated[int, Packed("H")]
SegmentNumber = Annotated[int, Packed("H")]
Offset = Annotated[int, Packed("Q", 0, (1 << 63) - 1, " at {}")]
Size = Annotated[int, Packed("Q", 0, TENSOR_BYTES, " of {} bytes")]
Readable = Annotated[int, Packed("Q", 0, TENSOR_BYTES, " with {} bytes")]  #: From the first byte on, by now.
TagNumber = Annotated[int, Packed("I")]
DtypeText = Annotated[str, Packed(f"{limits.DTYPE_CHARS}s")]
Root = Annotated[bytes, Packed("32s")]
DescriptorBytes = Annotated[bytes, Packed("H")]  #: Stands behind the numbers, among which is its length.


class RankJson(BaseModel):
    """Base of all JSON datagrams."""

    model_config = ConfigDict(frozen=True, extra="forbid", strict=True, allow_inf_nan=False, defer_build=True)


class _Versioned(RankJson):
    # Fields of other versions are let through, so that the version is what is complained about.
    model_config = ConfigDict(extra="ignore")

    protocol: U32  #: ``messages.PROTOCOL`` of the sender; another one raises ``VersionMismatch``.

    @field_validator("protocol")
    @classmethod
    def _same(cls, theirs: int) -> int:
        if theirs != PROTOCOL:
            who = "this machine's peer" if issubclass(cls, LocalWelcome) else "the rank or command"
            raise VersionMismatch(PROTOCOL, theirs, who)
        return theirs


class LocalHello(_Versioned):
    """First datagram of a rank (or of a command line tool, which leaves ``torch`` empty)."""

    pid: U32
    version: Name  #: frogzmq's release.
    torch: Name
    python: Name


class LocalWelcome(_Versioned):
    """Answer to Hello: who the peer is and which files its arena has."""

    who: Identity
    pid: U32
    arena: Annotated[list[FilePath], Field(max_length=limits.SEGMENTS)]
    ephemeral: bool  #: The peer was started by a rank and ends with the last one.


class LocalBye(RankJson):
    """The rank closes the connection on purpose."""

    clean: bool
    reason: Text


class LocalNote(RankJson):
    """A line for the people who run the rank."""

    handle: U32
    text: LongText


class Error(RankJson):
    """A request of the rank is refused; ``req`` is a Lease's number, 0 where it was another request."""

    code: Name
    text: LongText
    req: U32


class Peek(RankJson):
    """Ask for a snapshot of the peer, or (``receipts``) for the receipts that it keeps.

    ``gid`` empty: of all groups; else of this one.
    """

    receipts: bool = False
    gid: Name = ""


class Peeked(RankJson):
    """Answer to Peek."""

    snapshot: dict[str, JsonValue]


class Query(RankJson):
    """Base of typed questions that the peer answers at once, with the same ``req``."""

    req: U32


class QueryAnswer(RankJson):
    """Base of the answers to a Query."""

    req: U32


class GroupQuery(Query):
    """Ask which ranks have left a group."""

    gid: HexGroup


class GroupAnswer(QueryAnswer):
    """Answer to GroupQuery. Both fields are empty if the peer does not know the group."""

    gone: Annotated[list[Count], Field(max_length=RANKS)]  #: Ranks that have left or failed.
    error: LongText  #: Why the group's operations fail; empty if they do not.


class ProcessQuery(Query):
    """Ask about a process on this machine."""

    pid: U32


class ProcessAnswer(QueryAnswer):
    """Answer to ProcessQuery."""

    groups: U32  #: How many groups the process is in.


class RoundQuery(Query):
    """Ask about the job that a round belongs to. A launcher's ranks know only the round."""

    round: HexGroup


class RoundAnswer(QueryAnswer):
    """Answer to RoundQuery."""

    waiting: U32  #: Participants waiting for the job's next round; 0 if the peer does not know the round.


class StopIfIdle(Query):
    """Ask the peer to stop unless a job is using it. No rank can connect between the check and the stop."""


class StopAnswer(QueryAnswer):
    """Answer to StopIfIdle."""

    stopping: bool


class Stepped(RankJson):
    """How a process's training goes, once a second at most; for whoever looks."""

    steps: U63
    steps_per_s: PerSecond
    elapsed_s: Seconds
    left_s: Seconds  #: 0: not known.
    waiting_share: Seconds  #: Of each recent second, in waiting for others.


class Examine(RankJson):
    """Ask the peer to send ``size`` bytes of filler to another one and back."""

    peer: HexId
    size: Annotated[int, Field(ge=1, le=limits.FILLER_BYTES)]


class Examined(RankJson):
    """Answer to Examine: what came ``there`` and ``back``; empty where there is no link."""

    report: dict[str, JsonValue]


class Stop(RankJson):
    """Ask the peer to stop."""


class PeerStopping(RankJson):
    """The peer's last datagram on a connection: why it is stopping."""

    reason: Text


class LocalJoin(JoinGroup):
    """Take part in a group; ``handle`` names it on this connection from now on."""

    handle: U32

    def group(self) -> JoinGroup:
        return JoinGroup.model_construct(**{name: getattr(self, name) for name in JoinGroup.model_fields})


class LocalJoined(RankJson):
    """The group is complete."""

    handle: U32


class Leave(RankJson):
    """The rank leaves a group; ``clean`` where the program destroyed the group by itself."""

    handle: U32
    clean: bool
    reason: Text


class Failed(RankJson):
    """Every op of the group from ``seq`` on fails; ``code`` names an error class. ``seq`` 0: the join."""

    handle: U32
    seq: U63
    code: Name
    text: LongText


class Explain(NamedTuple):
    """A rank asks what op ``seq`` waits for."""

    handle: GroupNumber
    seq: OpNumber


class Explained(RankJson):
    """Answer to Explain: what the op waits for."""

    handle: U32
    seq: U63
    text: LongText
    past: bool = False  #: Every rank has called the same operation, or has left, and is through with it.


class Lease(NamedTuple):
    """A rank asks for ``size`` bytes of the arena; ``req`` is its number for the answer."""

    req: RequestNumber
    size: Size


class Leased(NamedTuple):
    """Answer to Lease: the extent."""

    req: RequestNumber
    seg: SegmentNumber
    off: Offset
    size: Size


class Unlease(NamedTuple):
    """The rank gives the extent at (``seg``, ``off``) back."""

    seg: SegmentNumber
    off: Offset


class Post(NamedTuple):
    """A rank calls op ``seq``: its contribution of ``nbytes`` is inline, or at (``seg``, ``off``).

    The first ``ready`` bytes can be read now. ``payload`` is a view of the datagram.
    """

    handle: GroupNumber
    seq: OpNumber
    flags: Flags
    seg: SegmentNumber
    off: Offset
    nbytes: Size
    ready: Readable
    descriptor: DescriptorBytes
    payload: Buffer = b""


class Ready(NamedTuple):
    """The first ``ready`` bytes of the contribution to op ``seq`` can be read."""

    handle: GroupNumber
    seq: OpNumber
    ready: Readable


class Freed(NamedTuple):
    """The rank's contribution to op ``seq`` is not needed any more: its extent may be used again."""

    handle: GroupNumber
    seq: OpNumber


class Result(NamedTuple):
    """The first ``ready`` of ``total`` bytes of op ``seq``'s result are inline, or at (``seg``, ``off``).

    Inline and no-data results are final. ``payload`` is a view of the datagram: the bytes, or with MAPPED
    the places where they stand (``decode_runs``).
    """

    handle: GroupNumber
    seq: OpNumber
    flags: Flags
    seg: SegmentNumber
    off: Offset
    ready: Readable
    total: Size
    payload: Buffer = b""


class Consumed(NamedTuple):
    """The rank has copied its result of op ``seq`` out of the arena."""

    handle: GroupNumber
    seq: OpNumber


class Got(NamedTuple):
    """The rank has its result of op ``seq``, and ``root`` stands for the bytes: Consumed with a receipt."""

    handle: GroupNumber
    seq: OpNumber
    root: Root


class LocalVerified(NamedTuple):
    """Everybody agrees on op ``seq``: the rank may go on with its result."""

    handle: GroupNumber
    seq: OpNumber


class Met(NamedTuple):
    """The ranks of this machine have done op ``seq`` without the peer, but for those that posted it."""

    handle: GroupNumber
    seq: OpNumber


# -------------------------------------------------------------------- messages
# A message is named by its receiver and its number (from 1, for each receiver), a receive by its number (from
# 1, for each rank).


class SendMessage(NamedTuple):
    """A rank sends message ``n`` of ``size`` bytes to ``dst``, which are inline or come by MessageBytes."""

    handle: GroupNumber
    n: MessageNumber
    flags: Flags
    dst: RankNumber
    tag: TagNumber
    size: Size
    dtype: DtypeText
    payload: Buffer = b""


class MessageBytes(NamedTuple):
    """The first ``ready`` bytes of message ``n`` to ``dst`` are inline (all of them), or at (seg, off)."""

    handle: GroupNumber
    n: MessageNumber
    flags: Flags
    dst: RankNumber
    seg: SegmentNumber
    off: Offset
    ready: Readable
    payload: Buffer = b""


class MessageAsked(NamedTuple):
    """A receive matches message ``n`` to ``dst``: its bytes are waited for."""

    handle: GroupNumber
    n: MessageNumber
    dst: RankNumber


class MessageDone(NamedTuple):
    """The bytes of message ``n`` to ``dst`` are not needed any more."""

    handle: GroupNumber
    n: MessageNumber
    dst: RankNumber


class ReceiveMessage(NamedTuple):
    """A rank receives a message of ``size`` bytes with this tag from ``src`` (65535: from whomever)."""

    handle: GroupNumber
    n: MessageNumber
    src: RankNumber
    tag: TagNumber
    size: Size
    dtype: DtypeText


class MessageArrived(NamedTuple):
    """The first ``ready`` of ``total`` bytes of receive ``n`` are inline, or at (``seg``, ``off``)."""

    handle: GroupNumber
    n: MessageNumber
    flags: Flags
    src: RankNumber
    seg: SegmentNumber
    off: Offset
    ready: Readable
    total: Size
    payload: Buffer = b""


class MessageTaken(NamedTuple):
    """The rank has copied what it received as number ``n`` out of the arena."""

    handle: GroupNumber
    n: MessageNumber


class MessagesCounted(NamedTuple):
    """The rank has read ``n`` inline messages in all."""

    handle: GroupNumber
    n: MessageNumber


class MessageFailed(RankJson):
    """Message ``n`` to ``dst`` (-1: receive ``n``) never comes to an end; ``code`` names an error class."""

    handle: U32
    n: U63
    dst: Annotated[int, Field(ge=-1, lt=RANKS)]
    code: Name
    text: LongText


class JobJson(RankJson):
    """Base of datagrams about jobs and their stores."""


class JobJoin(JobJson):
    """Take part in a job, once per connection at a time. See ``messages.Participant``."""

    job: JobName
    slots: Annotated[int, Field(ge=1, le=limits.MEMBERS)]
    place: Annotated[int, Field(ge=-1, lt=limits.MEMBERS)]
    low: Annotated[int, Field(ge=1, le=limits.MEMBERS)]
    high: Annotated[int, Field(ge=1, le=limits.MEMBERS)]
    last_call_s: Seconds  #: With ``low`` participants there and more allowed: how long to wait for another.
    timeout_s: Seconds
    at: Annotated[list[Endpoint], Field(max_length=limits.PLACES)] = Field(default=[])
    """Where else machines of the job may be found, as ``tcp://address:port``."""
    stays: bool = False
    """While ``high`` participants run the job, this one waits for a free place without a limit of time."""
    member: bool = False  #: Of a team: it waits for no round, and hears the others' heartbeats.
    team: Name = ""  #: Of a launcher: while a team of this name runs, it begins alone and restarts nobody.


class RoundParticipant(WireModel):
    """One participant of a round, in the order of ranks."""

    peer: HexId
    name: Name  #: Its machine.
    address: Endpoint  #: Where that machine is reached; empty: nowhere from outside.
    slots: Count
    pid: U32


class JobFormed(JobJson):
    """The round begins. ``here``: this participant's place in ``seats``."""

    round: HexGroup
    here: Count
    seats: Annotated[list[RoundParticipant], Field(max_length=limits.MEMBERS)]


class JobNote(JobJson):
    """Who is missing, for people."""

    text: LongText


class JobFailed(JobJson):
    """This participant cannot take part; ``code`` names an error class."""

    code: Name
    text: LongText


class JobNews(JobJson):
    """Another participant of the round is gone: ``clean`` where it was done."""

    seat: Count
    clean: bool
    text: LongText


class JobOver(JobJson):
    """The job was closed. ``spare``: this participant had waited for a free place among ``high``."""

    job: JobName
    spare: bool
    text: LongText


class JobLeave(JobJson):
    """Take no further part in the job."""

    clean: bool
    reason: Text


class JobClose(JobJson):
    """The job is over for all that take part in it now: none of them begins another round."""

    job: JobName
    reason: Text


class JobLook(JobJson):
    """How many participants wait to be let into the job?"""

    req: U32


class JobSeen(JobJson):
    """Answer to JobLook."""

    req: U32
    waiting: Count
    team: bool = False  #: The team that its JobJoin named runs.


class TeamSay(JobJson):
    """A member's heartbeat, for all of its team."""

    beat: Heartbeat


class TeamHeard(JobJson):
    """The heartbeat of a member on machine ``who``; a member hears its own, too."""

    who: Identity
    beat: Heartbeat


class StoreRequest(JobJson):
    """An operation on the store of ``round``."""

    req: U32
    round: HexGroup
    call: StoreCall


class StoreReply(JobJson):
    """Answer to StoreRequest."""

    req: U32
    outcome: StoreOutcome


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
    12: Unlease,
    13: Got,
    14: Met,
    15: Stepped,
    16: GroupQuery,
    17: ProcessQuery,
    18: RoundQuery,
    19: StopIfIdle,
    20: SendMessage,
    21: MessageBytes,
    22: ReceiveMessage,
    23: MessageTaken,
    24: MessagesCounted,
    30: Examine,
    40: JobJoin,
    41: JobLeave,
    42: JobLook,
    43: StoreRequest,
    44: JobClose,
    45: TeamSay,
    64: LocalWelcome,
    65: LocalJoined,
    66: Leased,
    67: Result,
    68: Failed,
    69: Freed,
    70: Explained,
    71: Peeked,
    72: Error,
    73: LocalNote,
    74: LocalVerified,
    75: GroupAnswer,
    76: ProcessAnswer,
    77: RoundAnswer,
    78: PeerStopping,
    79: StopAnswer,
    84: MessageArrived,
    85: MessageAsked,
    86: MessageDone,
    87: MessageFailed,
    90: Examined,
    110: JobFormed,
    111: JobNote,
    112: JobFailed,
    113: JobNews,
    114: JobSeen,
    115: StoreReply,
    116: JobOver,
    117: TeamHeard,
}
"""What the first byte of a datagram says that it is. Ranks send 1 to 63, the peer 64 and up. Append only."""
KINDS = {cls: kind for kind, cls in DATAGRAMS.items()}
FROM_RANK = frozenset(kind for kind in DATAGRAMS if kind < 64)
FROM_PEER = frozenset(DATAGRAMS) - FROM_RANK

Json: TypeAlias = RankJson | LocalJoin
Datagram: TypeAlias = Json | tuple[Any, ...]


def packed_fields(cls: type) -> dict[str, Packed]:
    """Names of a packed datagram's numbers, in order, and how each is written; empty for JSON."""
    if not issubclass(cls, tuple):
        return {}
    hints = get_type_hints(cls, include_extras=True).items()
    return {name: hint.__metadata__[0] for name, hint in hints if hasattr(hint, "__metadata__")}


_CODES = {cls: "".join(field.code for field in packed_fields(cls).values()) for cls in KINDS}
_STRUCTS = {cls: struct.Struct("<B" + codes) for cls, codes in _CODES.items() if codes}
_POST_BYTES = _STRUCTS[Post].size
_RESULT_BYTES = _STRUCTS[Result].size
_run = struct.Struct("<HQQ")

# ------------------------------------------------------------------------------ encode
P = ParamSpec("P")
T = TypeVar("T")


def _encoder(cls: Callable[P, object]) -> Callable[P, bytes]:
    kind = cast(type, cls)
    fields = packed_fields(cast(type, cls))
    pack = partial(_STRUCTS[kind].pack, KINDS[kind])
    count = len(fields)

    def encode(*values: Any) -> bytes:
        numbers = [value.encode() if isinstance(value, str) else value for value in values[:count]]
        return b"".join((pack(*numbers), *values[count:]))

    plain = "payload" not in kind.__annotations__ and "dtype" not in fields
    return cast("Callable[P, bytes]", pack if plain else encode)


encode_lease = _encoder(Lease)
encode_leased = _encoder(Leased)
encode_unlease = _encoder(Unlease)
encode_ready = _encoder(Ready)
encode_freed = _encoder(Freed)
encode_consumed = _encoder(Consumed)
encode_got = _encoder(Got)
encode_met = _encoder(Met)
encode_verified = _encoder(LocalVerified)
encode_explain = _encoder(Explain)
encode_send_message = _encoder(SendMessage)
encode_message_bytes = _encoder(MessageBytes)
encode_message_arrived = _encoder(MessageArrived)
encode_message_asked = _encoder(MessageAsked)
encode_message_done = _encoder(MessageDone)
encode_receive_message = _encoder(ReceiveMessage)
encode_message_taken = _encoder(MessageTaken)
encode_messages_counted = _encoder(MessagesCounted)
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
    head = _pack_post(4, handle, seq, flags, seg, off, nbytes, ready, len(descriptor))
    return b"".join((head, descriptor, payload))


def encode_result(
    handle: int, seq: int, flags: int, seg: int, off: int, ready: int, total: int, payload: Buffer = b""
) -> bytes:
    head = _pack_result(67, handle, seq, flags, seg, off, ready, total)
    return b"".join((head, payload)) if payload else head


def encode_runs(runs: Sequence[tuple[int, int, int]]) -> bytes:
    return b"".join(starmap(_run.pack, runs))


def encode_json(message: Json) -> list[bytes]:
    """The datagrams of a JSON message, in order; ``WireError`` if it is too long, or not for UTF-8."""
    name = type(message).__name__
    step = limits.JSON_PIECE_BYTES
    try:
        body: bytes = message.__pydantic_serializer__.to_json(message)
    except PydanticSerializationError as error:
        raise WireError(f"{name} cannot be written as JSON: {error}") from None
    if len(body) > limits.JSON_BYTES:
        raise WireError(f"{name} of {len(body)} bytes, limit {limits.JSON_BYTES}")
    kind = KINDS[type(message)]
    last = max(0, len(body) - 1) // step * step
    return [bytes((kind, at < last)) + body[at : at + step] for at in range(0, last + 1, step)]


# ------------------------------------------------------------------------------ decode
_BOUNDS = (
    f"numbers are 1 to 2**63 - 1 (ops) and 2**40 - 1 (messages), sizes at most {TENSOR_BYTES}, offsets below "
    "2**63, ready within size"
)
_RUNS = f"at most {RUNS}, of {_run.size} bytes each, whose sizes add up to the result's"
_new = tuple.__new__  #: Half the price of a named tuple's constructor, which costs as much as the decoding.


def _decoder(cls: type[T]) -> Callable[[Buffer], T]:
    """Build what unpacks a datagram and checks its numbers; a payload is left to the caller."""
    fields = list(packed_fields(cls).values())
    body = struct.Struct("<x" + _CODES[cls])
    unpack = body.unpack_from if "payload" in cls._fields else body.unpack  # type: ignore[attr-defined]
    bounds = [(at, field.least, field.most) for at, field in enumerate(fields) if field.most]

    def decode_packed(datagram: Buffer) -> T:
        values = unpack(datagram)
        for at, least, most in bounds:
            if not least <= values[at] <= most:
                found = [field.shown.format(value) for field, value in zip(fields, values, strict=True)]
                raise WireError(f"{cls.__name__}{''.join(found)}: {_BOUNDS}")
        return _new(cls, values)  # type: ignore[type-var]

    return decode_packed


_post_body = struct.Struct("<x" + _CODES[Post]).unpack_from
_result_body = struct.Struct("<x" + _CODES[Result]).unpack_from


def _decode_post(datagram: Buffer) -> Post:
    handle, seq, flags, seg, off, nbytes, ready, length = _post_body(datagram)
    end = _POST_BYTES + length
    rest = len(datagram) - end
    if length > DESCRIPTOR_BYTES or rest < 0:
        raise WireError(f"Post with a descriptor of {length} bytes in a datagram of {len(datagram)}")
    if not 0 < seq < 1 << 63 or not ready <= nbytes <= TENSOR_BYTES or off >= 1 << 63:
        raise WireError(f"Post of op {seq} with {ready} of {nbytes} bytes ready at {off}: {_BOUNDS}")
    descriptor = bytes(datagram[_POST_BYTES:end])
    if flags == INLINE:
        if not rest == nbytes == ready <= INLINE_BYTES:
            said = f"inline Post says {ready} of {nbytes} bytes"
            raise WireError(f"{said} and has {rest}; limit {INLINE_BYTES}")
        payload = memoryview(datagram)[end:]
        return _new(Post, (handle, seq, flags, seg, off, nbytes, ready, descriptor, payload))
    if rest or flags not in (0, NODATA):
        raise WireError(f"Post with flags {flags} and {rest} bytes behind its descriptor")
    return _new(Post, (handle, seq, flags, seg, off, nbytes, ready, descriptor, b""))


def _decode_result(datagram: Buffer) -> Result:
    fields = _result_body(datagram)
    _, seq, flags, _, off, ready, total = fields
    rest = len(datagram) - _RESULT_BYTES
    if not 0 < seq < 1 << 63 or not ready <= total <= TENSOR_BYTES or off >= 1 << 63:
        raise WireError(f"Result of op {seq} with {ready} of {total} bytes ready at {off}: {_BOUNDS}")
    if flags == INLINE | FINAL:
        if not rest == total == ready <= INLINE_BYTES:
            said = f"inline Result says {ready} of {total} bytes"
            raise WireError(f"{said} and has {rest}; limit {INLINE_BYTES}")
        return _new(Result, (*fields, memoryview(datagram)[_RESULT_BYTES:]))
    if flags & ~FINAL == MAPPED:
        payload = memoryview(datagram)[_RESULT_BYTES:]
        _check_runs(seq, flags, ready, total, payload)
        return _new(Result, (*fields, payload))
    if rest or flags not in (0, FINAL, NODATA | FINAL) or (flags == FINAL and ready != total):
        raise WireError(f"Result with flags {flags}, {ready} of {total} bytes ready, {rest} bytes behind it")
    return _new(Result, (*fields, b""))


def _check_runs(seq: int, flags: int, ready: int, total: int, payload: memoryview) -> None:
    if len(payload) % _run.size or len(payload) > RUNS * _run.size:
        raise WireError(f"Result of op {seq} lists its places in {len(payload)} bytes: {_RUNS}")
    runs = decode_runs(payload)
    if any(off >= 1 << 63 for _, off, _ in runs) or sum(size for _, _, size in runs) != total:
        raise WireError(f"Result of op {seq} with {total} bytes has places for other bytes: {_RUNS}")
    if flags & FINAL and ready != total:
        raise WireError(f"final Result of op {seq} with {ready} of {total} bytes ready")


def decode_runs(payload: Buffer) -> list[tuple[int, int, int]]:
    """The places of a MAPPED result: (segment, offset, bytes) of each, in order."""
    return list(_run.iter_unpack(payload))


_send_head = _decoder(SendMessage)
_bytes_head = _decoder(MessageBytes)
_receive_head = _decoder(ReceiveMessage)
_arrived_head = _decoder(MessageArrived)


def _decode_send_message(datagram: Buffer) -> SendMessage:
    head = _send_head(datagram)
    if head.flags not in (0, INLINE) or head.dst == ANY:
        raise WireError(f"SendMessage with flags {head.flags} to rank {head.dst}")
    return _new(SendMessage, (*head[:-1], _dtype(head.dtype), _payload(head, datagram, head.size)))


def _decode_message_bytes(datagram: Buffer) -> MessageBytes:
    head = _bytes_head(datagram)
    if head.flags not in (0, INLINE):
        raise WireError(f"MessageBytes with flags {head.flags}")
    return _new(MessageBytes, (*head, _payload(head, datagram, head.ready)))


def _decode_receive_message(datagram: Buffer) -> ReceiveMessage:
    head = _receive_head(datagram)
    return _new(ReceiveMessage, (*head[:-1], _dtype(head.dtype)))


def _decode_message_arrived(datagram: Buffer) -> MessageArrived:
    head = _arrived_head(datagram)
    flags = head.flags
    ready = head.ready
    total = head.total
    if flags not in (0, FINAL, FINAL | INLINE) or ready > total or (flags and ready != total):
        raise WireError(f"MessageArrived with flags {flags}, {ready} of {total} bytes ready")
    return _new(MessageArrived, (*head, _payload(head, datagram, total)))


def _dtype(raw: str | bytes) -> str:
    assert isinstance(raw, bytes)
    try:
        return raw.rstrip(b"\0").decode("ascii")
    except UnicodeDecodeError:
        raise WireError(f"a message's dtype is called {raw!r}") from None


def _payload(head: SendMessage | MessageBytes | MessageArrived, datagram: Buffer, size: int) -> Buffer:
    start = _STRUCTS[type(head)].size
    name = type(head).__name__
    rest = len(datagram) - start
    if head.flags & INLINE:
        if not rest == size <= INLINE_BYTES:
            raise WireError(f"inline {name} says {size} bytes and has {rest}; limit {INLINE_BYTES}")
        return memoryview(datagram)[start:]
    if rest:
        raise WireError(f"{name} with flags {head.flags} and {rest} bytes behind it")
    return b""


_DECODERS: dict[int, Callable[[Buffer], tuple[Any, ...]]] = {
    **{KINDS[cls]: _decoder(cls) for cls in _STRUCTS},
    KINDS[Post]: _decode_post,
    KINDS[Result]: _decode_result,
    KINDS[SendMessage]: _decode_send_message,
    KINDS[MessageBytes]: _decode_message_bytes,
    KINDS[ReceiveMessage]: _decode_receive_message,
    KINDS[MessageArrived]: _decode_message_arrived,
}


def decode(datagram: Buffer) -> Datagram:
    """Parse one whole datagram; payloads are views of it, not copies.

    ``WireError`` for anything that is not exactly one valid message (``VersionMismatch`` where a Hello or
    Welcome carries another version), also for one piece of a longer JSON message: see ``Assembler``.
    """
    if not 1 <= len(datagram) <= limits.DATAGRAM_BYTES:
        raise WireError(f"datagram of {len(datagram)} bytes, allowed are 1 to {limits.DATAGRAM_BYTES}")
    kind = datagram[0]
    packed = _DECODERS.get(kind)
    if packed is not None:
        try:
            return packed(datagram)
        except struct.error:
            size = _STRUCTS[DATAGRAMS[kind]].size
            raise WireError(f"datagram of kind {kind} has {len(datagram)} bytes, its struct {size}") from None
    body, more = _piece(datagram)
    if more:
        raise WireError(f"datagram of kind {kind} is a piece of a longer message")
    return _parse(kind, body)


def stop_reason(datagrams: Iterable[bytes]) -> str:
    """The reason in the PeerStopping among a peer's last datagrams; empty if there is none."""
    for datagram in datagrams:
        if datagram[0] == KINDS[PeerStopping]:
            with suppress(WireError):
                return cast(PeerStopping, decode(datagram)).reason
    return ""


class Assembler:
    """Decodes the datagrams of one connection in order, and holds the pieces of a split JSON message.

    ``accept`` are the kinds that the other end may send. After a ``WireError`` the pieces are dropped.
    """

    def __init__(self, accept: frozenset[int] = FROM_RANK | FROM_PEER) -> None:
        self._accept = accept
        self._packed = {kind: unpack for kind, unpack in _DECODERS.items() if kind in accept}
        self._kind = 0
        self._body = bytearray()

    def feed(self, datagram: Buffer) -> Datagram | None:
        """Return the message that this datagram is or completes, or None while pieces are missing."""
        kind = datagram[0] if datagram else 0
        packed = self._packed.get(kind)
        if packed is not None:
            try:
                if len(datagram) <= limits.DATAGRAM_BYTES:
                    return packed(datagram)  # the hot path, without a detour
            except struct.error:
                pass
            return decode(datagram)  # says what is wrong
        if kind not in self._accept:
            self._drop()
            raise WireError(f"datagram of {len(datagram)} bytes with unexpected kind {kind}")
        try:
            return self._gather(kind, datagram)
        except WireError:
            self._drop()
            raise

    def _gather(self, kind: int, datagram: Buffer) -> Json | None:
        body, more = _piece(datagram)
        if self._kind not in (0, kind):
            raise WireError(f"JSON of kind {kind} in the middle of one of kind {self._kind}")
        if len(self._body) + len(body) > limits.JSON_BYTES:
            raise WireError(f"JSON of kind {kind} is longer than {limits.JSON_BYTES} bytes")
        if not more and not self._kind:
            return _parse(kind, body)
        self._kind = kind
        self._body += body
        if more:
            return None
        whole = bytes(self._body)
        self._drop()
        return _parse(kind, whole)

    def _drop(self) -> None:
        self._kind = 0
        self._body = bytearray()


def _piece(datagram: Buffer) -> tuple[bytes, bool]:
    kind = datagram[0]
    size = len(datagram) - 2
    if kind not in DATAGRAMS:
        raise WireError(f"unknown datagram kind {kind}")
    if size < 0 or size > limits.JSON_PIECE_BYTES or datagram[1] > 1:
        raise WireError(f"JSON datagram of kind {kind} is malformed ({len(datagram)} bytes)")
    return bytes(datagram[2:]), datagram[1] == 1


def _parse(kind: int, body: bytes) -> Json:
    return cast(Json, parse_json(cast("type[BaseModel]", DATAGRAMS[kind]), body))
