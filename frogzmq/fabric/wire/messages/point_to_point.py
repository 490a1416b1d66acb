"""Point-to-point messages: ``send`` and ``recv``.

A message is identified by its destination rank and its number, which starts at 1 for each destination. A
receive is identified by its number, which starts at 1 for each rank.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta
from pydantic import Field

from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.limits import RANKS
from frogzmq.fabric.wire.messages.base import (
    FINAL,
    INLINE,
    U32,
    U63,
    DtypeText,
    Flags,
    GroupNumber,
    LongText,
    Name,
    Offset,
    Packed,
    Payload,
    Rank,
    RankJson,
    SegmentNumber,
    Size,
    Text,
    payload_matches,
)
from frogzmq.fabric.wire.messages.groups import GroupControl


class PairControl(GroupControl):
    """Base class of the control messages about point-to-point traffic from rank ``src`` to rank ``dst``."""

    src: Rank  #: The sending rank.
    dst: Rank  #: The receiving rank.


class MessageControl(PairControl):
    """Base class of the control messages about one point-to-point message."""

    n: U63  #: Message number, starting at 1 for each pair of ranks.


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


ANY_SOURCE = RANKS - 1  #: Source rank of a receive that accepts a message from any rank.
MessageNumber = Annotated[int, Meta(ge=1, lt=limits.MESSAGE_NUMBER)]
RankNumber = Annotated[int, Meta(ge=0, lt=RANKS)]
TagNumber = Annotated[int, Meta(ge=0, lt=1 << 32)]


class SendMessage(Packed, tag=20):
    """The rank sends message ``n`` to ``dst``. The payload is inline or follows in ``MessageBytes``."""

    handle: GroupNumber
    n: MessageNumber
    flags: Flags
    dst: Annotated[int, Meta(ge=0, lt=ANY_SOURCE)]
    tag: TagNumber
    size: Size
    dtype: DtypeText
    payload: Payload = b""

    def is_consistent(self) -> bool:
        return self.flags in (0, INLINE) and payload_matches(self.flags, self.payload, self.size)


class MessageBytes(Packed, tag=21):
    """The first ``ready`` bytes of message ``n`` to ``dst`` can be read.

    They are in the arena at (``seg``, ``off``), or the entire message is inline.
    """

    handle: GroupNumber
    n: MessageNumber
    flags: Flags
    dst: RankNumber
    seg: SegmentNumber
    off: Offset
    ready: Size
    payload: Payload = b""

    def is_consistent(self) -> bool:
        return self.flags in (0, INLINE) and payload_matches(self.flags, self.payload, self.ready)


class MessageBytesRequest(Packed, tag=85):
    """A receive has matched message ``n`` to ``dst``, so the rank should provide the payload."""

    handle: GroupNumber
    n: MessageNumber
    dst: RankNumber


class MessageDone(Packed, tag=86):
    """The payload of message ``n`` to ``dst`` is no longer needed.

    If ``dst`` is 65535, ``n`` is instead the total number of this rank's inline messages that have finished.
    """

    handle: GroupNumber
    n: MessageNumber
    dst: RankNumber


class ReceiveMessage(Packed, tag=22):
    """The rank posts receive ``n`` for a message of ``size`` bytes with this tag."""

    handle: GroupNumber
    n: MessageNumber
    src: RankNumber  #: The sending rank; 65535 for any rank.
    tag: TagNumber
    size: Size
    dtype: DtypeText


class MessageArrived(Packed, tag=84):
    """The first ``ready`` of the ``total`` bytes of receive ``n`` can be read.

    They are either inline or in the arena at (``seg``, ``off``).
    """

    handle: GroupNumber
    n: MessageNumber
    flags: Flags
    src: RankNumber
    seg: SegmentNumber
    off: Offset
    ready: Size
    total: Size
    payload: Payload = b""

    def is_consistent(self) -> bool:
        if self.flags in (FINAL, FINAL | INLINE):
            return self.ready == self.total and payload_matches(self.flags, self.payload, self.total)
        return not self.flags and self.ready <= self.total and not self.payload


class MessageConsumed(Packed, tag=23):
    """The rank has copied the data of receive ``n`` out of the arena."""

    handle: GroupNumber
    n: MessageNumber


class InlineMessagesRead(Packed, tag=24):
    """Flow control: the rank has read a total of ``n`` inline messages."""

    handle: GroupNumber
    n: MessageNumber


class MessageFailed(RankJson, kind=87):
    """A point-to-point send or receive has failed."""

    handle: U32
    n: U63  #: Number of the message or of the receive.
    dst: Annotated[int, Field(ge=-1, lt=RANKS)]  #: Destination of the failed message; -1 if a receive failed.
    code: Name
    text: LongText
