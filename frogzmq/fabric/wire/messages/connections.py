"""Opens and closes the link between two peers, keeps it alive, and measures it."""

from __future__ import annotations

from typing import Annotated

from pydantic import Field, JsonValue

from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.messages.base import U63, Control, Endpoint, HexId, Identity, Name, RankJson, Text


class Hello(Control, kind=1):
    """The first message on a link. It identifies the connecting peer."""

    who: Identity


class Welcome(Control, kind=2):
    """Accepts a ``Hello`` and identifies the peer that was reached. Sent on the same connection."""

    who: Identity
    link_key: Annotated[str, Field(pattern=r"^([0-9a-f]{80})?$", repr=False)] = ""
    """The ID (8 bytes) and the key (32 bytes) with which to seal chunks for this peer's ``bulk_port``, in
    hex. It is sent only on an encrypted connection.
    """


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


class Credit(Control, kind=15):
    """Flow control: a cumulative acknowledgment of the chunks that the sender has received from this peer."""

    cost: U63  #: Total bytes received so far. Each chunk counts as at least 4096 bytes.


class Filler(Control, kind=43):
    """Test data for a path check, which measures whether large messages arrive and how fast.

    It is sent over the same connections as chunks.
    """

    nonce: U63  #: Identifies the path check.
    total: Annotated[int, Field(ge=1, le=limits.FILLER_BYTES)]
    """Total bytes that the check sends in this direction."""
    back: bool  #: Whether this is the return direction of a check that the receiver started.
    echo: bool = True  #: Whether the receiver sends the same amount back. A probe for sites needs no echo.
    filler: Annotated[str, Field(max_length=limits.FILLER_CHARS, pattern=r"^[a-z]+$")]


class FillerReceived(Control, kind=44):
    """All ``Filler`` data has arrived. With ``echo``, the same amount follows in the opposite direction."""

    nonce: U63
    size: U63  #: Bytes received.
    rate: float  #: Bytes per second; 0 if there was too little data to measure.
    way: Name
    """How the sender reaches the receiver: ``direct``, ``relayed`` or ``called`` (over the receiver's
    outbound connection).
    """
    endpoint: Endpoint  #: The address at which the sender reaches the receiver.


class PathCheckRequest(RankJson, kind=30):
    """Asks the peer to send ``size`` bytes of test data to another peer and back."""

    peer: HexId
    size: Annotated[int, Field(ge=1, le=limits.FILLER_BYTES)]


class PathCheckReply(RankJson, kind=90):
    """Reply to ``PathCheckRequest``."""

    report: dict[str, JsonValue]
    """The measurements for the outbound (``there``) and return (``back``) directions; empty if there is no
    link.
    """
