"""Matches messages with receives for one rank in one group.

The messages of each sender enter the queue in the order in which they were sent. A receive takes the earliest
matching message, and a message goes to the earliest matching receive. Messages with the same tag between two
ranks are therefore received in order, and messages with different tags do not block each other.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

from frogzmq.base.types import Digest
from frogzmq.fabric.core.events import ANY_RANK, MessageKey
from frogzmq.fabric.wire.limits import MESSAGES_UNREAD


@dataclass(slots=True, eq=False)
class PostedReceive:
    """A receive that a local rank has posted."""

    rank: int
    receive_number: int  # Identifies the receive among those of `rank`.
    src: int  # May be `ANY_RANK`.
    tag: int
    dtype: str
    size: int
    created_at: float
    order: int = 0  # Position in the matching queue. Lower values are matched first.


@dataclass(slots=True, eq=False)
class RankMessage:
    """The state of a point-to-point message on the sender's or the receiver's machine."""

    key: MessageKey
    tag: int
    dtype: str
    size: int
    created_at: float
    sent_locally: bool  # Whether the sending rank is on this machine.
    # Length of the readable prefix. -1 if the message is only announced, since 0 would complete an empty one.
    ready_bytes: int = -1
    order: int = 0  # Position in the matching queue. Lower values are matched first.
    receive: PostedReceive | None = None  # The receive that it was matched with.
    # The prefix length last reported to the receiving rank, or -1 if there was none.
    delivered_bytes: int = -1
    lost_reason: str = ""  # If not empty, the reason that the payload will never arrive.
    reserved: bool = False  # Already counted in `MatchingQueue.inline_sent`, before its payload is here.
    # The remaining fields are for messages to or from another machine.
    num_chunks: int = 1
    next_chunk: int = 0  # Sender: the next chunk to submit for hashing.
    digests: dict[int, Digest] = field(default_factory=dict)  # Sender: by chunk index.
    offered: bool = False  # Sender: a `MessageOffer` was sent.
    # Sender: chunks may be sent, either eagerly or because they were requested.
    cleared_to_send: bool = False
    payload_requested: bool = False  # Sender: `RequestPayload` was sent to the local sending rank.
    # The bytes that the message uses in the receiver's buffer for eager (unrequested) messages, or 0.
    eager_cost: int = 0
    # Receiver: one flag per chunk. None while no buffer is allocated.
    chunk_received: bytearray | None = None
    first_missing_chunk: int = 0  # Receiver: the index of the first missing chunk.
    repair_at: float = float("inf")
    repair_delay_s: float = 0.0

    @property
    def complete(self) -> bool:
        return self.ready_bytes == self.size


class MatchingQueue:
    """One rank's unmatched messages and receives, and the flow control for its inline messages.

    An *inline* message is small enough to reach the rank over its socket instead of through the arena.
    """

    def __init__(self) -> None:
        self._messages: dict[int, dict[int, deque[RankMessage]]] = {}  # By tag, then by source rank.
        self._receives: dict[tuple[int, int], deque[PostedReceive]] = {}  # By (source rank, tag).
        self._last_order = 0
        self.num_receives = 0  # The number of unmatched receives.
        # The number of inline messages that were sent to or reserved for the rank, and the number it has
        # read.
        self.inline_sent = self.inline_read = 0
        # Matched inline messages that wait for the rank to catch up.
        self.backlog: deque[RankMessage] = deque()

    @property
    def has_capacity(self) -> bool:
        """Whether the rank has read enough inline messages to be sent another one."""
        return self.inline_sent - self.inline_read < MESSAGES_UNREAD

    @property
    def full(self) -> bool:
        """Whether a new inline message has to wait in `backlog`."""
        return bool(self.backlog) or not self.has_capacity

    def add_message(self, message: RankMessage) -> PostedReceive | None:
        """Match a message with the earliest matching receive, or queue it and return None."""
        src = message.key.src
        tag = message.tag
        from_source = self._receives.get((src, tag))
        from_any = self._receives.get((ANY_RANK, tag))
        if from_source and from_any:
            queue = from_source if from_source[0].order < from_any[0].order else from_any
        else:
            queue = from_source or from_any or deque()
        if queue:
            receive = queue.popleft()
            if not queue:
                del self._receives[receive.src, tag]
            self.num_receives -= 1
            message.receive = receive
            return receive
        self._last_order += 1
        message.order = self._last_order
        self._messages.setdefault(tag, {}).setdefault(src, deque()).append(message)
        return None

    def add_receive(self, receive: PostedReceive) -> RankMessage | None:
        """Match a receive with the earliest matching message, or queue it and return None."""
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
        self._last_order += 1
        receive.order = self._last_order
        self._receives.setdefault((receive.src, receive.tag), deque()).append(receive)
        self.num_receives += 1
        return None

    def messages(self) -> list[RankMessage]:
        """Return the unmatched messages in arrival order."""
        found = [
            entry for sources in self._messages.values() for queue in sources.values() for entry in queue
        ]
        return sorted(found, key=lambda message: message.order)

    def receives(self) -> list[PostedReceive]:
        """Return the unmatched receives in the order in which they were posted."""
        found = [receive for queue in self._receives.values() for receive in queue]
        return sorted(found, key=lambda receive: receive.order)

    def drop_receives(self, src: int) -> list[PostedReceive]:
        """Remove and return the unmatched receives that were posted with source `src`."""
        dropped: list[PostedReceive] = []
        for key in [key for key in self._receives if key[0] == src]:
            dropped += self._receives.pop(key)
        self.num_receives -= len(dropped)
        return sorted(dropped, key=lambda receive: receive.order)
