"""What one rank has sent to another on a different machine: the same record at both ends."""

from __future__ import annotations

from dataclasses import dataclass, field

from frogzmq.core.connections.flow_control import FlowControl
from frogzmq.core.effects import Effect, Send
from frogzmq.core.events import MessageKey
from frogzmq.core.members import GroupMembers
from frogzmq.core.messages.matching import Message
from frogzmq.types import PeerId
from frogzmq.wire.messages import Control

EARLY_BYTES = 64 << 20  # A machine's room for messages that come unasked in one group, for all pairs.
PAIR_BYTES = 2 << 20  # The most that one pair of ranks has of it.
MESSAGE_COST = 512  # What even an empty message costs of it.
SLOWEST = 8  # Times the first pause: the longest one between two questions.


def early_room(group: GroupMembers, host: int) -> int:
    """Bytes that may lie unasked on machine ``host`` for each pair of ranks."""
    there = len(group.hosts[host].ranks)
    return min(PAIR_BYTES, EARLY_BYTES // max(1, there * (group.size - there)))


@dataclass(slots=True, eq=False)
class Pair:
    """Messages from one rank to another that are not over, by number."""

    room: int  # bytes that may lie unasked at the receiver's
    early: int = 0  # ... and that do
    messages: dict[int, Message] = field(default_factory=dict)
    known: int = 0  # up to which number the receiver's machine knows all messages
    at: float = float("inf")  # when to ask or tell the other machine
    wait: float = 0.0  # how long the pause before that was
    sent: int = 0
    # The receiver's end:
    open: int = 0  # of the messages up to ``known``, how many are not over
    taken: list[int] = field(default_factory=list)  # over here, and the sender has not heard of it
    taken_bytes: int = 0
    rejects: dict[tuple[int, int], int] = field(default_factory=dict)  # (message, chunk) -> damaged copies


class MessagePairs:
    """The pairs of a group that have one rank here and one elsewhere, in one direction."""

    def __init__(self, group: GroupMembers, transfer: FlowControl) -> None:
        self.group, self.transfer = group, transfer
        self.pairs: dict[tuple[int, int], Pair] = {}
        self.deadline = float("inf")
        self.repairs = 0  # Chunks that were asked for, or sent, once more.

    def peer(self, rank: int) -> PeerId:
        return PeerId(self.group.members[rank].who.peer)

    def pair(self, src: int, dst: int) -> Pair:
        """The pair, made when it is first named. Both ends know how much room it has."""
        pair = self.pairs.get((src, dst))
        if pair is None:
            room = early_room(self.group, self.group.host_of[self.peer(dst)])
            pair = self.pairs[src, dst] = Pair(room)
        return pair

    def message(self, key: MessageKey) -> Message | None:
        pair = self.pairs.get((key.src, key.dst))
        return pair.messages.get(key.n) if pair is not None else None

    def messages(self) -> list[Message]:
        return [message for pair in self.pairs.values() for message in pair.messages.values()]

    def tell(self, rank: int, told: Control, out: list[Effect]) -> None:
        out.append(Send(self.peer(rank), told))
