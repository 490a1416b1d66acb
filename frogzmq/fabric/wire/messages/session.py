"""A process's connection to its own peer: the handshake, leases of the arena, and stopping the peer."""

from __future__ import annotations

from typing import Annotated

from pydantic import ConfigDict, Field, field_validator

from frogzmq.errors import VersionMismatch
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.messages import PROTOCOL
from frogzmq.fabric.wire.messages.base import (
    U32,
    Identity,
    LongText,
    Name,
    Offset,
    Packed,
    Query,
    QueryAnswer,
    RankJson,
    RequestNumber,
    SegmentNumber,
    Size,
    Text,
)

FilePath = Annotated[str, Field(max_length=limits.PATH_CHARS)]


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


class LocalHello(_Versioned, kind=1):
    """The first datagram from a rank or a command-line tool."""

    pid: U32
    version: Name  #: frogzmq version.
    torch: Name  #: PyTorch version; empty for a command-line tool.
    python: Name  #: Python version.


class LocalWelcome(_Versioned, kind=64):
    """Accepts a ``LocalHello`` and describes the peer."""

    who: Identity
    pid: U32
    arena: Annotated[list[FilePath], Field(max_length=limits.SEGMENTS)]
    """Paths of the arena's files, and of the directories in which more of them may appear."""
    ephemeral: bool  #: Whether the peer was started by a rank and exits with the last rank.


class LocalBye(RankJson, kind=9):
    """The rank is closing the connection deliberately."""

    clean: bool  #: False if the rank is exiting because of an error.
    reason: Text


class Error(RankJson, kind=72):
    """The peer has rejected a request from the rank."""

    code: Name
    text: LongText
    req: U32  #: Number of the rejected ``Lease``; 0 for any other request.


class ProcessQuery(Query, kind=17):
    """Asks about a process on this machine."""

    pid: U32


class ProcessAnswer(QueryAnswer, kind=76):
    """Reply to ``ProcessQuery``."""

    groups: U32  #: How many groups the process is in.


class StopIfIdle(Query, kind=19):
    """Asks the peer to stop unless a job is using it. No rank can connect between the check and the stop."""


class StopAnswer(QueryAnswer, kind=79):
    """Reply to ``StopIfIdle``."""

    stopping: bool


class KeepRunning(RankJson, kind=47):
    """Keeps a temporary peer running while this connection is open. The reply is a ``CallResult``."""

    permanently: bool  #: Whether the peer also keeps running afterward.


class Stop(RankJson, kind=11):
    """Asks the peer to stop."""


class PeerStopping(RankJson, kind=78):
    """The peer's last datagram on a connection. It gives the reason for stopping."""

    reason: Text


class Lease(Packed, tag=3):
    """Requests ``size`` bytes of the arena."""

    req: RequestNumber
    size: Size


class LeaseReply(Packed, tag=66):
    """Reply to ``Lease`` with the allocated extent."""

    req: RequestNumber
    seg: SegmentNumber
    off: Offset
    size: Size


class ReleaseLease(Packed, tag=12):
    """Returns the extent at (``seg``, ``off``) to the arena."""

    seg: SegmentNumber
    off: Offset
