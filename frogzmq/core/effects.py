"""What the core wants done: a driver carries these out."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TypeAlias

from frogzmq.core.events import MessageKey, PeerDown, PeerUp
from frogzmq.core.plan import LocalPlan
from frogzmq.types import ConnId, GroupId, PeerId
from frogzmq.wire.local import JobJson
from frogzmq.wire.messages import ChunkHeader, HostRecord, Message


@dataclass(slots=True)
class Dial:
    endpoint: str  # tcp://ip:port
    key: str = ""  # to encrypt to, in Z85; empty: in the clear


@dataclass(slots=True)
class Hangup:
    endpoint: str


@dataclass(slots=True)
class Attach:
    """From now on ``Send`` and ``SendChunk`` to ``peer`` use the link to ``endpoint``."""

    peer: PeerId
    endpoint: str
    pub_endpoint: str = ""
    bulk: bool = field(default=True, repr=False)  # chunks will follow: open the lanes for them


@dataclass(slots=True)
class SendLink:
    endpoint: str  # of our own link, whoever answers there
    message: Message


@dataclass(slots=True)
class ReplyOn:
    route: bytes  # the connection that a ``Received`` came by
    message: Message


@dataclass(slots=True)
class Send:
    peer: PeerId
    message: Message


@dataclass(slots=True)
class Publish:
    """Announce to everyone who listens; may be lost."""

    message: Message


@dataclass(slots=True)
class SendChunk:
    peer: PeerId
    header: ChunkHeader


@dataclass(slots=True)
class OpenOp:
    gid: GroupId
    seq: int
    local: LocalPlan
    tag: bytes  # of the descriptor, as in ``ChunkHeader``


@dataclass(slots=True)
class ReducePart:
    """Reduce the local ranks of ``part`` over ``span`` (if several), and hash it."""

    gid: GroupId
    seq: int
    part: int
    span: int


@dataclass(slots=True)
class ReducePiece:
    """Reduce the sources of ``piece`` into the result and, if it ``leaves``, hash it."""

    gid: GroupId
    seq: int
    piece: int
    leaves: bool
    at_once: bool = False
    """Do it now, as the next effects need it; no event answers. Two events less for each small op: they took
    a fifth of a peer's time for it."""


@dataclass(slots=True)
class Deliver:
    gid: GroupId
    seq: int
    rank: int
    upto: int  # bytes of its result that can be read; -1: it gets none (it is not the root, or the source)
    final: bool  # the result is complete


@dataclass(slots=True)
class HashResult:
    """Hash these intervals of the op's result as it stands now; the op is not closed meanwhile."""

    gid: GroupId
    seq: int
    intervals: tuple[tuple[int, int], ...]
    urgent: bool  # ranks wait for the outcome


@dataclass(slots=True)
class TellVerified:
    gid: GroupId
    seq: int  # of the op on which all machines and ranks agree
    rank: int


@dataclass(slots=True)
class CloseOp:
    gid: GroupId
    seq: int


@dataclass(slots=True)
class TellJoined:
    gid: GroupId  # of the group, which is complete
    rank: int


@dataclass(slots=True)
class TellNote:
    gid: GroupId
    rank: int
    text: str  # for the people who run the rank: what is waited for, what fell back


@dataclass(slots=True)
class Fail:
    gid: GroupId
    rank: int
    seq: int  # every op from this one on; 0 before the group is complete: the join itself fails
    code: str
    text: str


@dataclass(slots=True)
class CloseGroup:
    gid: GroupId  # of the group, in which no local rank is any more


@dataclass(slots=True)
class TellProcess:
    conn: ConnId  # of the local process, if it is still there
    message: JobJson


@dataclass(slots=True)
class AuthoriseKey:
    """Somebody who is let in, or a job that runs here, speaks for the holder of ``key``: let it in."""

    key: str


@dataclass(slots=True)
class StoreHosts:
    """Known-host records changed when those of ``sender`` were merged: save and apply them."""

    sender: PeerId
    records: list[HostRecord]


@dataclass(slots=True)
class Warn:
    """Something that the machine's user should know: write it to the peer's log and the event log."""

    text: str


@dataclass(slots=True)
class Fault:
    """A bug of ours was met, and what it had to do with has ended: write both to the log."""

    what: str
    error: Exception
    conns: tuple[ConnId, ...] = ()  # local processes that are to be disconnected for it


# ------------------------------------------------------------ messages between ranks
@dataclass(slots=True)
class AskBytes:
    """Tell the sending rank, which is local, that the message's bytes are waited for."""

    key: MessageKey


@dataclass(slots=True)
class HashMessage:
    key: MessageKey
    index: int  # of the chunk that these bytes are
    start: int
    stop: int


@dataclass(slots=True)
class OpenMessage:
    key: MessageKey
    size: int  # to make room for
    chunk_bytes: int  # in which another machine sends it


@dataclass(slots=True)
class DeliverMessage:
    """Tell a local rank that the first ``upto`` of ``size`` bytes for its receive ``n`` can be read."""

    key: MessageKey
    n: int
    upto: int
    size: int
    inline: bool  # all of them go to it at once, and the message is closed by the next effect


@dataclass(slots=True)
class CloseMessage:
    """Nobody needs the message's bytes any more; where its sender is local, it is told so."""

    key: MessageKey


@dataclass(slots=True)
class FailReceive:
    gid: GroupId
    rank: int
    n: int
    code: str
    text: str


@dataclass(slots=True)
class FailMessage:
    key: MessageKey  # of a message whose receiver is gone
    code: str
    text: str


MessageEffect: TypeAlias = (
    AskBytes | HashMessage | OpenMessage | DeliverMessage | CloseMessage | FailReceive | FailMessage
)

Effect: TypeAlias = (
    Dial
    | Hangup
    | Attach
    | SendLink
    | ReplyOn
    | Send
    | Publish
    | SendChunk
    | OpenOp
    | ReducePart
    | ReducePiece
    | Deliver
    | HashResult
    | TellVerified
    | CloseOp
    | TellJoined
    | TellNote
    | Fail
    | CloseGroup
    | PeerUp
    | PeerDown
    | MessageEffect
    | TellProcess
    | AuthoriseKey
    | StoreHosts
    | Warn
    | Fault
)
