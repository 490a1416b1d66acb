"""Which message meets which receive: the matching queue of one rank in one group.

Messages enter in the order of their numbers for each sender. A receive takes the earliest message that
fits; a message goes to the earliest receive that fits. So messages with one tag between two ranks are
received in the order in which they were sent, and different tags do not wait for each other.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

from frogzmq.core.events import ANY_RANK, MessageKey
from frogzmq.types import Digest
from frogzmq.wire.limits import MESSAGES_UNREAD


@dataclass(slots=True, eq=False)
class PostedReceive:
    """A receive that a local rank has posted."""

    rank: int
    n: int
    src: int
    tag: int
    dtype: str
    size: int
    at: float
    order: int = 0


@dataclass(slots=True, eq=False)
class RankMessage:
    """A message as the machine of its receiver, or of its sender, knows it."""

    key: MessageKey
    tag: int
    dtype: str
    size: int
    at: float
    local: bool  # Sent by a rank of this machine.
    ready: int = -1  # bytes from its start that can be read here; -1: none were given, even if it is empty
    order: int = 0
    receive: PostedReceive | None = None
    delivered: int = -1  # How many bytes its receiver was told of.
    lost: str = ""  # Why its bytes never come.
    reserved: bool = False  # It counts among what its receiver has to read, before its bytes are here.
    # What a message to or from another machine needs besides.
    chunks: int = 1
    next: int = 0  # Sent: chunks handed out for hashing.
    digests: dict[int, Digest] = field(default_factory=dict)
    offered: bool = False
    wanted: bool = False
    asked: bool = False
    cost: int = 0  # Of the receiver's room for messages that come unasked.
    have: bytearray | None = None  # Received: which chunks are here, once its room is open.
    left: int = 0
    prefix: int = 0
    repair_at: float = float("inf")
    repair_wait: float = 0.0

    @property
    def complete(self) -> bool:
        return self.ready == self.size


class MatchingQueue:
    """Unmatched messages and receives of one rank, and what it has been sent and not read."""

    def __init__(self) -> None:
        self._messages: dict[int, dict[int, deque[RankMessage]]] = {}
        self._receives: dict[tuple[int, int], deque[PostedReceive]] = {}
        self._count = 0
        self.waiting = 0  # Receives without a message.
        self.told = self.read = 0  # Messages that went, or go, to it inside datagrams; those it has read.
        self.held: deque[RankMessage] = deque()  # Small and matched; waiting until it has read others.

    @property
    def has_room(self) -> bool:
        """Whether it has read enough to be sent another small message."""
        return self.told - self.read < MESSAGES_UNREAD

    @property
    def full(self) -> bool:
        return bool(self.held) or not self.has_room

    def arrive(self, message: RankMessage) -> PostedReceive | None:
        src = message.key.src
        tag = message.tag
        named = self._receives.get((src, tag))
        other = self._receives.get((ANY_RANK, tag))
        if named and other:
            queue = named if named[0].order < other[0].order else other
        else:
            queue = named or other or deque()
        if queue:
            receive = queue.popleft()
            if not queue:
                del self._receives[receive.src, tag]
            self.waiting -= 1
            message.receive = receive
            return receive
        self._count += 1
        message.order = self._count
        self._messages.setdefault(tag, {}).setdefault(src, deque()).append(message)
        return None

    def post(self, receive: PostedReceive) -> RankMessage | None:
        sources = self._messages.get(receive.tag, {})
        if receive.src == ANY_RANK:
            queue = min(sources.values(), key=lambda queue: queue[0].order, default=None)
        else:
            queue = sources.get(receive.src)
        if queue:
            message = queue.popleft()
            if not queue:
                del sources[message.key.src]
                if not sources:
                    del self._messages[receive.tag]
            message.receive = receive
            return message
        self._count += 1
        receive.order = self._count
        self._receives.setdefault((receive.src, receive.tag), deque()).append(receive)
        self.waiting += 1
        return None

    def messages(self) -> list[RankMessage]:
        """Messages that nobody has asked for yet, in the order of arrival."""
        found = [one for sources in self._messages.values() for queue in sources.values() for one in queue]
        return sorted(found, key=lambda message: message.order)

    def receives(self) -> list[PostedReceive]:
        found = [receive for queue in self._receives.values() for receive in queue]
        return sorted(found, key=lambda receive: receive.order)

    def drop_receives(self, src: int) -> list[PostedReceive]:
        found: list[PostedReceive] = []
        for key in [key for key in self._receives if key[0] == src]:
            found += self._receives.pop(key)
        self.waiting -= len(found)
        return sorted(found, key=lambda receive: receive.order)
