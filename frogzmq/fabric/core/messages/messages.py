"""The point-to-point messages of one group on one machine.

The receiver's machine matches messages with receives (`core.messages.matching`). If both ranks are on the
same machine, the receiver then reads directly from the sender's buffer. A message to another machine waits in
`MessageSender` until that machine needs its payload. A message from another machine waits in
`MessageReceiver` until it is read.

If too much data is unread, a sending rank only *announces* its message: it passes the tag, dtype and size,
but no payload. The payload is requested once a receive matches the message. Any call order that works with
synchronous sends therefore also works here. An *inline* message is small enough to reach the receiving rank
over its socket instead of through the arena.

Messages do not use the sequence numbers of collectives. If a receive matches a message with a different size
or dtype, the group fails, as it does when ranks disagree on a collective. Any group failure also ends all of
the group's messages. A rank that leaves cleanly fails only the sends and receives that depend on it.
"""

from __future__ import annotations

from typing import Any, TypeAlias

from frogzmq.base.text import list_some, plural
from frogzmq.base.types import PeerId
from frogzmq.fabric.core import effects, events
from frogzmq.fabric.core.connections.flow_control import FlowControl
from frogzmq.fabric.core.effects import Effect
from frogzmq.fabric.core.group_state import GroupState
from frogzmq.fabric.core.messages.matching import MatchingQueue, PostedReceive, RankMessage
from frogzmq.fabric.core.messages.transfer import MessageReceiver, MessageSender
from frogzmq.fabric.wire.limits import INLINE_BYTES
from frogzmq.fabric.wire.messages.point_to_point import (
    MessageAck,
    MessageAckRequest,
    MessageLost,
    MessageOffer,
    MessageWant,
)

DELIVERY_STEP_BYTES = 2 << 20  # A receiving rank is notified of progress in steps of this size.
MAX_SHOWN = 64  # The maximum number of pending sends and receives in a snapshot.
PointToPointControl: TypeAlias = MessageOffer | MessageWant | MessageAck | MessageAckRequest | MessageLost


class GroupMessages:
    """All point-to-point messages of a group on this machine."""

    def __init__(self, group: GroupState, flow_control: FlowControl) -> None:
        self.group = group
        local_ranks = group.hosts[group.my_host].ranks
        self.queues = {rank: MatchingQueue() for rank in local_ranks}
        self.sender = MessageSender(group, flow_control)
        self.receiver = MessageReceiver(group, flow_control, self._enqueue)
        self.local_messages: dict[events.MessageKey, RankMessage] = {}  # Messages between two local ranks.
        # Matched messages that are in flight or being read, by (receiving rank, receive number).
        self.matched: dict[tuple[int, int], RankMessage] = {}
        # Maps each rank that has left to the error message for its departure.
        self.departed_ranks: dict[int, str] = {}
        # The final number of messages sent, by (src, dst), for each remote `src` that has left.
        self.final_counts: dict[tuple[int, int], int] = {}
        # Maps each rank whose machine has failed or closed the group to the error message for that.
        self.unreachable_ranks: dict[int, str] = {}
        self.closed = False  # The group has failed or closed.
        self.sent = self.received = 0

    def handle(self, event: events.MessageEvent, now: float, out: list[Effect]) -> None:
        """Handle an event from a local rank or the driver."""
        match event:
            case events.MessagePosted():
                self._on_send(event, now, out)
            case events.MessageReady():
                self._on_payload_ready(event.key, event.ready_bytes, now, out)
            case events.ReceivePosted():
                self._on_receive(event, now, out)
            case events.MessageCopied():
                message = self.matched.pop((event.rank, event.receive_number), None)
                if message is not None:
                    self._close(message, now, out)
            case events.MessagesRead():
                self._on_inline_read(event.rank, event.count, now, out)
            case events.MessageHashed():
                self.sender.on_hashed(event.key, event.index, event.digest, out)

    def on_control(self, peer: PeerId, control: PointToPointControl, now: float, out: list[Effect]) -> None:
        """Handle a control message. It is ignored unless `peer` hosts the sending or receiving rank."""
        if self.closed:
            return
        members = self.group.members
        if isinstance(control, MessageOffer):
            self.receiver.on_offer(peer, control, now, out)
        elif isinstance(control, MessageAckRequest):
            self.receiver.on_ack_request(peer, control, out)
        elif isinstance(control, MessageLost):
            message = self.receiver.message(
                events.MessageKey(self.group.gid, control.src, control.dst, control.n)
            )
            if message is not None and not message.complete and self.receiver.peer(control.src) == peer:
                self._mark_lost(message, control.text, out)
        elif control.dst in members and members[control.dst].who.peer == peer:
            if isinstance(control, MessageAck):
                self.sender.on_ack(control, now, out)
            elif control.src in self.queues:
                self.sender.on_want(control, now, out)

    def _on_send(self, event: events.MessagePosted, now: float, out: list[Effect]) -> None:
        """Handle a local rank's `send`."""
        key = event.key
        if self.closed or key.dst in self.departed_ranks:
            if not self.closed:
                out.append(effects.FailMessage(key, "RankLost", self.departed_ranks[key.dst]))
            out.append(effects.CloseMessage(key))
            return
        self.sent += 1
        ready_bytes = event.size if event.has_payload else -1
        # `True` is `sent_locally`.
        message = RankMessage(key, event.tag, event.dtype, event.size, now, True, ready_bytes=ready_bytes)
        if key.dst in self.queues:
            self.local_messages[key] = message
            self._enqueue(message, now, out)
        else:
            self.sender.send(message, now, out)

    def _on_payload_ready(
        self, key: events.MessageKey, ready_bytes: int, now: float, out: list[Effect]
    ) -> None:
        """Handle more of a local sender's payload becoming readable."""
        message = self.local_messages.get(key)
        if message is not None:
            message.ready_bytes = max(message.ready_bytes, ready_bytes)
            if message.receive is not None:
                self._deliver(message, message.receive, now, out)
            return
        message = self.sender.message(key)
        if message is not None:
            message.ready_bytes = max(message.ready_bytes, ready_bytes)
            self.sender.on_progress(message, out)

    def _on_receive(self, event: events.ReceivePosted, now: float, out: list[Effect]) -> None:
        """Handle a local rank's `recv`."""
        if self.closed:
            return
        receive = PostedReceive(
            event.rank, event.receive_number, event.src, event.tag, event.dtype, event.size, now
        )
        message = self.queues[event.rank].add_receive(receive)
        if message is not None:
            self._on_match(message, receive, now, out)
        else:
            self._fail_unmatchable_receives(event.rank, event.src, out)

    def _on_inline_read(self, rank: int, count: int, now: float, out: list[Effect]) -> None:
        """Record that a local rank has read `count` inline messages in total, and deliver waiting ones."""
        queue = self.queues[rank]
        queue.inline_read = min(max(queue.inline_read, count), queue.inline_sent)
        while queue.backlog and queue.has_capacity:
            message = queue.backlog.popleft()
            receive = message.receive
            if receive is None or (rank, receive.receive_number) not in self.matched:
                continue  # The message was lost while it waited.
            if message.complete:
                self._deliver_inline(message, receive, now, out)
            else:
                self._request_inline_payload(message, queue, out)

    def _enqueue(self, message: RankMessage, now: float, out: list[Effect]) -> None:
        """Add a message to its receiver's matching queue. Must be called in each sender's send order."""
        key = message.key
        if key.dst in self.departed_ranks:
            self._close(message, now, out)
            return
        if key.src in self.unreachable_ranks and not message.complete:
            # The offer arrived late, and no machine would answer a request for its payload.
            message.lost_reason = self.unreachable_ranks[key.src]
        receive = self.queues[key.dst].add_message(message)
        if receive is not None:
            self._on_match(message, receive, now, out)
        if self.receiver.known_through(key.src, key.dst) == self.final_counts.get((key.src, key.dst)):
            self._fail_unmatchable_receives(key.dst, key.src, out)

    def _on_match(self, message: RankMessage, receive: PostedReceive, now: float, out: list[Effect]) -> None:
        """Validate a message against the receive that it matched, then fetch or deliver its payload."""
        key = message.key
        if message.lost_reason:
            self._mark_lost(message, message.lost_reason, out)
            return
        if (message.size, message.dtype) != (receive.size, receive.dtype):
            group = self.group
            text = (
                f"Ranks disagree on a message with tag {message.tag} in group {group.name!r}: "
                f"rank {key.src} sent {message.size} bytes of {message.dtype}, but rank {key.dst} called "
                f"recv for {receive.size} bytes of {receive.dtype}. The tensors passed to send and recv "
                "must have the same dtype and size."
            )
            group.fail(group.next_op, "Mismatch", text, now, out)
            return
        self.matched[receive.rank, receive.receive_number] = message
        if not message.sent_locally and not message.complete:
            self.receiver.fetch(message, now, out)
            return
        if message.ready_bytes >= 0:
            self._deliver(message, receive, now, out)
        elif message.size > INLINE_BYTES:
            out.append(effects.RequestPayload(key))
        elif self.queues[receive.rank].full:
            self.queues[receive.rank].backlog.append(message)
        else:
            self._request_inline_payload(message, self.queues[receive.rank], out)

    def _request_inline_payload(self, message: RankMessage, queue: MatchingQueue, out: list[Effect]) -> None:
        """Reserve an inline slot at the receiving rank, and request the payload from the sending rank."""
        message.reserved = True
        queue.inline_sent += 1
        out.append(effects.RequestPayload(message.key))

    def _deliver(self, message: RankMessage, receive: PostedReceive, now: float, out: list[Effect]) -> None:
        """Deliver an inline message once it is complete, or report the progress of a larger one."""
        if message.size <= INLINE_BYTES:
            queue = self.queues[receive.rank]
            if message.complete and message.delivered_bytes < 0:
                message.delivered_bytes = message.size
                if queue.full and not message.reserved:
                    queue.backlog.append(message)
                else:
                    self._deliver_inline(message, receive, now, out)
            return
        new_bytes = message.ready_bytes - max(message.delivered_bytes, 0)
        if message.delivered_bytes < message.size and (message.complete or new_bytes >= DELIVERY_STEP_BYTES):
            message.delivered_bytes = message.ready_bytes
            if message.complete:
                self.received += 1
            out.append(
                effects.DeliverMessage(
                    message.key, receive.receive_number, message.ready_bytes, message.size, False
                )
            )

    def _deliver_inline(
        self, message: RankMessage, receive: PostedReceive, now: float, out: list[Effect]
    ) -> None:
        """Deliver a complete inline message and close it."""
        if not message.reserved:
            self.queues[receive.rank].inline_sent += 1
        self.received += 1
        del self.matched[receive.rank, receive.receive_number]
        out.append(
            effects.DeliverMessage(message.key, receive.receive_number, message.size, message.size, True)
        )
        self._close(message, now, out)

    def _close(self, message: RankMessage, now: float, out: list[Effect]) -> None:
        if message.sent_locally:
            self.local_messages.pop(message.key, None)
            out.append(effects.CloseMessage(message.key))
        else:
            self.receiver.release(message, now, out)

    def on_progress(self, message: RankMessage, now: float, out: list[Effect]) -> None:
        """Deliver the newly arrived bytes of a remote message, if a receive has matched it."""
        if message.receive is not None:
            self._deliver(message, message.receive, now, out)

    def _mark_lost(self, message: RankMessage, text: str, out: list[Effect]) -> None:
        """Mark a message's payload as lost, and fail the receive that matched it, if any."""
        message.lost_reason = text
        receive = message.receive
        if receive is None:
            return  # The receive that matches it later will fail.
        self.matched.pop((receive.rank, receive.receive_number), None)
        if message.reserved:
            self.queues[receive.rank].inline_sent -= 1
        error_text = f"A message with tag {message.tag} from rank {message.key.src} was lost: {text}"
        out.append(
            effects.FailReceive(self.group.gid, receive.rank, receive.receive_number, "RankLost", error_text)
        )
        self._close(message, message.created_at, out)

    def on_local_rank_left(self, rank: int, now: float, out: list[Effect]) -> None:
        """Clean up after a local rank that left: drop its incoming messages and its unfinished sends."""
        if self.closed:
            return
        for key in [key for key in self.matched if key[0] == rank]:
            self._close(self.matched.pop(key), now, out)
        rank_text = self.group.rank_text(rank)
        for message in self.queues[rank].messages():
            if message.sent_locally and not message.complete:
                out.append(effects.FailMessage(message.key, "RankLost", f"{rank_text} has left the group"))
            self._close(message, now, out)
        self.queues[rank] = MatchingQueue()
        for message in [
            entry for entry in self.local_messages.values() if entry.key.src == rank and not entry.complete
        ]:
            self._mark_lost(message, f"{rank_text} left before providing the data", out)
        self.sender.on_local_rank_left(rank, out)

    def on_rank_gone(
        self, rank: int, text: str, sent_counts: list[tuple[int, int]], out: list[Effect]
    ) -> None:
        """Fail the sends and receives that depend on a local or remote rank that has left cleanly.

        `sent_counts` holds (destination rank, number of messages that the departed rank sent to it).
        """
        if self.closed:
            return
        self.departed_ranks[rank] = text
        self.sender.drop((rank,), text, out)
        count_by_dst = dict(sent_counts)
        for dst in self.queues:
            if rank not in self.queues:
                self.final_counts[rank, dst] = count_by_dst.get(dst, 0)
            self._fail_unmatchable_receives(dst, rank, out)
            self._fail_unmatchable_receives(dst, events.ANY_RANK, out)

    def _is_drained(self, src: int, dst: int) -> bool:
        """Return whether `src` has left and all messages that it sent to `dst` are known."""
        if src not in self.departed_ranks:
            return False
        return src in self.queues or self.receiver.known_through(src, dst) >= self.final_counts.get(
            (src, dst), 0
        )

    def _fail_unmatchable_receives(self, dst: int, src: int, out: list[Effect]) -> None:
        """Fail `dst`'s receives from `src`, which may be `ANY_RANK`, if no more messages can arrive."""
        sources = [src] if src != events.ANY_RANK else [rank for rank in self.group.members if rank != dst]
        if not sources or not all(self._is_drained(rank, dst) for rank in sources):
            return
        text = self.departed_ranks[sources[-1]]
        if src == events.ANY_RANK:
            text = f"all other ranks have left the group, and {text}"
        receives = self.queues[dst].drop_receives(src)
        for receive in receives:
            error_text = f"Rank {dst} cannot receive a message with tag {receive.tag}: {text}"
            out.append(
                effects.FailReceive(self.group.gid, dst, receive.receive_number, "RankLost", error_text)
            )
        if src != events.ANY_RANK:
            self._fail_unmatchable_receives(dst, events.ANY_RANK, out)

    def on_host_gone(self, ranks: tuple[int, ...], text: str, out: list[Effect]) -> None:
        """Fail unfinished messages to and from the `ranks` of a machine that failed or closed the group."""
        if self.closed:
            return
        self.unreachable_ranks.update(dict.fromkeys(ranks, text))
        self.sender.drop(ranks, text, out)
        for message in self.receiver.messages():
            if message.key.src in ranks and not message.complete:
                self._mark_lost(message, text, out)

    def fail(self, out: list[Effect]) -> None:
        """End all messages after a group failure, except those that a local rank may still be reading."""
        if self.closed:
            return
        self.closed = True
        reading = {
            receive: message
            for receive, message in self.matched.items()
            if message.size > INLINE_BYTES and message.delivered_bytes == message.size
        }
        kept = {message.key for message in reading.values()}
        out.extend(effects.CloseMessage(key) for key in self.local_messages if key not in kept)
        self.local_messages = {key: message for key, message in self.local_messages.items() if key in kept}
        self.matched = reading
        self.sender.close(out)
        self.receiver.close(kept, out)
        self.queues = {rank: MatchingQueue() for rank in self.queues}

    def close(self, out: list[Effect]) -> None:
        """Free all messages, including those that `fail` keeps."""
        self.fail(out)
        out.extend(effects.CloseMessage(message.key) for message in self.matched.values())
        self.matched.clear()

    @property
    def deadline(self) -> float:
        return min(self.sender.deadline, self.receiver.deadline)

    def tick(self, now: float, out: list[Effect]) -> None:
        self.sender.tick(now, out)
        self.receiver.tick(now, out)

    def pending(self) -> list[RankMessage | PostedReceive]:
        """Return the pending messages and unmatched receives, oldest first."""
        entries: list[RankMessage | PostedReceive] = [
            *self.local_messages.values(),
            *self.receiver.messages(),
        ]
        entries += self.sender.messages()
        for queue in self.queues.values():
            entries += queue.receives()
        return sorted(entries, key=lambda entry: entry.created_at)

    def snapshot(self, now: float) -> dict[str, Any]:
        """Return the message counters and pending messages for `peek`.

        The key `waiting` lists the oldest pending sends and receives, and `waits` counts all of them.
        """
        pending = self.pending()
        return {
            "sent": self.sent,
            "received": self.received,
            "waiting": [_snapshot_row(entry, now) for entry in pending[:MAX_SHOWN]],
            "waits": len(pending),
        }

    def explain(self, rank: int, receive_number: int) -> str:
        """Explain why a local rank's receive has not finished, as a fragment for its timeout error."""
        message = self.matched.get((rank, receive_number))
        if message is not None:
            sender = self.group.rank_text(message.key.src)
            return f"{max(message.ready_bytes, 0)} of {message.size} bytes have arrived from {sender}"
        queue = self.queues.get(rank)
        if queue is None:
            return f"rank {rank} is not on this machine"
        receive = next((entry for entry in queue.receives() if entry.receive_number == receive_number), None)
        if receive is None:
            return "the receive has already finished or is unknown on this machine"
        unmatched = [entry for entry in queue.messages() if receive.src in (events.ANY_RANK, entry.key.src)]
        if not unmatched:
            return "no unmatched message has arrived"
        tags = [f"tag {other.tag} from rank {other.key.src} ({other.size} bytes)" for other in unmatched]
        return f"found {plural(len(tags), 'unmatched message')} with other tags: {list_some(tags, 8)}"


def _snapshot_row(entry: RankMessage | PostedReceive, now: float) -> dict[str, Any]:
    """Describe a pending send or receive for `peek`."""
    if isinstance(entry, PostedReceive):
        fields = {"what": "recv", "rank": entry.rank, "peer_rank": entry.src}
    else:
        fields = {"what": "send", "rank": entry.key.src, "peer_rank": entry.key.dst}
    return {
        **fields,
        "tag": entry.tag,
        "bytes": entry.size,
        "dtype": entry.dtype,
        "age_s": now - entry.created_at,
    }
