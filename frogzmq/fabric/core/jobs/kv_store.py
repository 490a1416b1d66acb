"""The key-value store of a rendezvous round, sharded over the round's machines.

Each key has one owner, chosen by highest-random-weight hashing (Thaler and Ravishankar, 1998). A round's
machines never change, and every request carries the round's id, so it cannot affect another round's store.
The owner holds the only copy of the key and executes operations one at a time, so the store is linearizable.
If the owner has failed, or has restarted and lost its keys, the caller gets an error that names the owner,
never a wrong answer. Replication with leases or a quorum would add a round trip to every call, and a job with
two machines would still not survive a failure.

Requests are retransmitted until they are answered. Writes have their own sequence numbers, which the owner
uses to detect duplicates. The owner caches the reply to a write until the requester acks that reply. In a
``RemoteKeyValueRequest``, ``n`` is the request number, ``once`` is the write's sequence number (0 for a
read), and ``upto`` acks the replies to all writes below that number.

The semantics are those of torch's ``TCPStore``. Numbers are stored as decimal strings, and ``ADD`` treats a
missing key as 0. ``COMPARE_SET`` sets a missing key only if the expected value is empty, and otherwise
returns the expected value.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from blake3 import blake3

from frogzmq.base.types import ConnId, PeerId
from frogzmq.fabric.core.effects import Effect, Send, SendToProcess
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.messages.key_value import (
    KeyValueCall,
    KeyValueOp,
    KeyValueOutcome,
    KeyValueReply,
    RemoteKeyValueReply,
    RemoteKeyValueRequest,
)

OK = KeyValueOutcome()
# operations that block until their key exists
BLOCKING_OPS = frozenset((KeyValueOp.GET, KeyValueOp.WAIT, KeyValueOp.READY))
WRITE_OPS = frozenset(  # must not be executed twice
    (
        KeyValueOp.SET,
        KeyValueOp.ADD,
        KeyValueOp.COMPARE_SET,
        KeyValueOp.APPEND,
        KeyValueOp.DELETE,
        KeyValueOp.PUSH,
        KeyValueOp.POP,
    )
)
# Bounds of the exponential backoff between retransmissions. They are long because requests are rarely lost.
INITIAL_RETRANSMIT_S = 1.0
MAX_RETRANSMIT_S = 8.0
REPLY_GRACE_S = 3.0  # added to a call's timeout, so that the owner's own timeout reply can arrive


class Requester(NamedTuple):
    """The destination of a reply: a local process or another machine."""

    peer: PeerId
    conn: ConnId  # the local process, or 0 if the request came from another machine
    n: int  # the requester's number for the request


Outcomes = list[tuple[Requester, KeyValueOutcome]]


@dataclass(slots=True)
class _BlockedRead:
    """A read that is blocked until its key exists or its deadline passes."""

    requester: Requester
    call: KeyValueCall
    deadline: float


class OwnedKeys:
    """The keys that this machine owns, and the reads blocked on them.

    The number of keys, their total size and the number of blocked reads are all limited.
    """

    def __init__(self) -> None:
        self.values: dict[str, bytes] = {}
        self.queues: dict[str, deque[bytes]] = {}
        self.total_bytes = 0  # of all values and queue entries
        self.num_queue_entries = 0  # in all queues
        self.deadline = math.inf
        self._blocked_reads: dict[str, list[_BlockedRead]] = {}
        self._num_blocked = 0
        self._handlers: dict[KeyValueOp, Callable[[KeyValueCall], KeyValueOutcome]] = {
            KeyValueOp.SET: lambda call: self._put(call.key, call.value),
            KeyValueOp.ADD: self._add,
            KeyValueOp.COMPARE_SET: self._compare_set,
            KeyValueOp.APPEND: lambda call: self._put(call.key, self.values.get(call.key, b"") + call.value),
            KeyValueOp.DELETE: self._delete,
            KeyValueOp.CHECK: lambda call: KeyValueOutcome(
                number=int(call.key in self.values or call.key in self.queues)
            ),
            KeyValueOp.COUNT: lambda call: KeyValueOutcome(number=len(self.values)),
            KeyValueOp.KEYS: self._keys,
            KeyValueOp.PUSH: self._push,
            KeyValueOp.POP: self._pop,
            KeyValueOp.LENGTH: lambda call: KeyValueOutcome(number=len(self.queues.get(call.key, ()))),
        }

    def execute(self, call: KeyValueCall, requester: Requester, now: float) -> Outcomes:
        """Execute an operation and return the outcomes that are ready to be sent.

        The operation's own outcome comes first, followed by the outcomes of any reads that it unblocks. If
        the operation itself blocks, the list is empty.
        """
        if call.op not in BLOCKING_OPS:
            outcomes = [(requester, self._handlers[call.op](call))]
            if call.key in self._blocked_reads:
                outcomes += self._complete_reads([call.key], lambda read: self._try_read(read.call))
            return outcomes
        outcome = self._try_read(call)
        if outcome is None and call.wait_s <= 0:
            outcome = _timeout_outcome(call)
        elif outcome is None and self._num_blocked >= limits.KEY_VALUE_KEYS:
            outcome = _full_outcome(f"{self._num_blocked} reads are already waiting")
        if outcome is not None:
            return [(requester, outcome)]
        read = _BlockedRead(requester, call, now + call.wait_s)
        self._blocked_reads.setdefault(call.key, []).append(read)
        self._num_blocked += 1
        self.deadline = min(self.deadline, read.deadline)
        return []

    def _complete_reads(
        self, keys: list[str], outcome_of: Callable[[_BlockedRead], KeyValueOutcome | None]
    ) -> Outcomes:
        """Complete the reads blocked on ``keys`` for which ``outcome_of`` returns an outcome."""
        outcomes: Outcomes = []
        for key in keys:
            still_blocked = []
            for read in self._blocked_reads.pop(key):
                outcome = outcome_of(read)
                if outcome is None:
                    still_blocked.append(read)
                else:
                    outcomes.append((read.requester, outcome))
            if still_blocked:
                self._blocked_reads[key] = still_blocked
        self._num_blocked -= len(outcomes)
        return outcomes

    def tick(self, now: float) -> Outcomes:
        """Time out the blocked reads whose deadline has passed."""
        if now < self.deadline:
            return []
        timed_out = self._complete_reads(
            list(self._blocked_reads),
            lambda read: _timeout_outcome(read.call) if now >= read.deadline else None,
        )
        self.deadline = min(
            (read.deadline for reads in self._blocked_reads.values() for read in reads), default=math.inf
        )
        return timed_out

    def drop_reads(self, is_gone: Callable[[Requester], bool]) -> None:
        """Drop the blocked reads whose requester is gone, without replying."""
        self._complete_reads(list(self._blocked_reads), lambda read: OK if is_gone(read.requester) else None)

    # ----------------------------------------------------------------- operations
    def _try_read(self, call: KeyValueCall) -> KeyValueOutcome | None:
        """Return the outcome of a blocking read, or None if its key or queue does not exist yet."""
        if call.op == KeyValueOp.READY:
            return OK if call.key in self.queues else None
        value = self.values.get(call.key)
        if value is None:
            return None
        return KeyValueOutcome(value=value) if call.op == KeyValueOp.GET else OK

    def _put(self, key: str, value: bytes, success: KeyValueOutcome = OK) -> KeyValueOutcome:
        """Store a value and return ``success``, or return a ``StoreFull`` outcome if it exceeds a limit."""
        old = self.values.get(key)
        size = self.total_bytes + len(value) - len(old or b"")
        if old is None and len(self.values) >= limits.KEY_VALUE_KEYS:
            return _full_outcome(f"it has {len(self.values)} keys")
        if size > limits.KEY_VALUE_BYTES or len(value) > limits.VALUE_BYTES:
            return _full_outcome(
                f"key {key!r} would have {len(value)} bytes, and all values together {size} bytes"
            )
        self.values[key] = value
        self.total_bytes = size
        return success

    def _add(self, call: KeyValueCall) -> KeyValueOutcome:
        old = self.values.get(call.key, b"0")
        try:
            number = int(old) + call.amount
        except ValueError:
            text = f"Cannot add to key {call.key!r}, because its value {old[:40]!r} is not an integer."
            return KeyValueOutcome(code="ConfigError", text=text)
        if not -(1 << 63) <= number < 1 << 63:
            text = f"Cannot add to key {call.key!r}, because the result {number} does not fit in 64 bits."
            return KeyValueOutcome(code="ConfigError", text=text)
        return self._put(call.key, str(number).encode(), KeyValueOutcome(number=number))

    def _compare_set(self, call: KeyValueCall) -> KeyValueOutcome:
        old = self.values.get(call.key)
        if old is None and call.expected:
            return KeyValueOutcome(value=call.expected)
        if old is not None and old != call.expected:
            return KeyValueOutcome(value=old)
        return self._put(call.key, call.value, KeyValueOutcome(value=call.value))

    def _delete(self, call: KeyValueCall) -> KeyValueOutcome:
        old = self.values.pop(call.key, None)
        self.total_bytes -= len(old or b"")
        return KeyValueOutcome(number=int(old is not None))

    def _keys(self, call: KeyValueCall) -> KeyValueOutcome:
        """Return one page of keys in sorted order, starting after ``call.key``."""
        keys = sorted(self.values)
        start = bisect_right(keys, call.key) if call.key else 0
        return KeyValueOutcome(keys=keys[start : start + limits.KEY_VALUE_PAGE])

    def _push(self, call: KeyValueCall) -> KeyValueOutcome:
        if (
            self.num_queue_entries >= limits.KEY_VALUE_KEYS
            or self.total_bytes + len(call.value) > limits.KEY_VALUE_BYTES
        ):
            return _full_outcome(f"its queues have {self.num_queue_entries} entries")
        self.queues.setdefault(call.key, deque()).append(call.value)
        self.num_queue_entries += 1
        self.total_bytes += len(call.value)
        return OK

    def _pop(self, call: KeyValueCall) -> KeyValueOutcome:
        queue = self.queues.get(call.key)
        if queue is None:
            return KeyValueOutcome(number=0)
        value = queue.popleft()
        if not queue:
            del self.queues[call.key]
        self.num_queue_entries -= 1
        self.total_bytes -= len(value)
        return KeyValueOutcome(number=1, value=value)


def _timeout_outcome(call: KeyValueCall) -> KeyValueOutcome:
    kind = "queue" if call.op == KeyValueOp.READY else "key"
    text = f"The {kind} {call.key!r} did not appear in the store within the timeout of {call.wait_s:g} s."
    return KeyValueOutcome(code="DeadlineExceeded", text=text)


def _full_outcome(reason: str) -> KeyValueOutcome:
    return KeyValueOutcome(code="StoreFull", text=f"The job's store is full on the key's machine: {reason}.")


@dataclass(slots=True)
class _PendingRequest:
    """A request to another machine that has not been answered yet."""

    conn: ConnId
    req: int  # the local process's number for the call, which the reply echoes
    owner: PeerId
    request: RemoteKeyValueRequest
    deadline: float
    retransmit_at: float
    backoff_s: float = INITIAL_RETRANSMIT_S


@dataclass(slots=True)
class _RequesterState:
    """The state that an owner keeps for each other machine, to detect duplicate requests."""

    acked_below: int = 1  # the replies to all writes below this number have been acked
    cached_replies: dict[int, RemoteKeyValueReply] = field(default_factory=dict)  # by write number
    blocked_reads: set[int] = field(default_factory=set)  # request numbers of the reads that are blocked here


def owner_of(key: str, peers: Sequence[PeerId]) -> PeerId:
    """Return the machine that owns ``key``. All machines agree on it, and keys are spread evenly."""
    encoded = key.encode("utf-8", "surrogatepass")

    def weight(peer: PeerId) -> bytes:
        return blake3(peer.encode() + encoded, derive_key_context="frogzmq 2026 v1 key owner").digest(8)

    return max(peers, key=weight) if len(peers) > 1 else peers[0]


class KeyValueStore:
    """One machine's part of a round's store. It serves its own keys and forwards requests for the others.

    ``name_of`` returns a machine's name for use in error messages.
    """

    def __init__(
        self, round_id: str, me: PeerId, peers: Sequence[PeerId], name_of: Callable[[PeerId], str]
    ) -> None:
        self.round = round_id
        self.me = me
        self.peers = list(peers)
        self._name_of = name_of
        self.owned = OwnedKeys()
        self.unreachable: dict[PeerId, str] = {}  # machines that are currently unreachable, with the reason
        self._pending_requests: dict[int, _PendingRequest] = {}
        self._requesters = {peer: _RequesterState() for peer in peers if peer != me}
        self._last_write_numbers = dict.fromkeys(peers, 0)  # by owner
        self._num_pending_calls: dict[ConnId, int] = {}  # by local process
        self._last_request_number = 0
        self._retransmit_at = math.inf

    @property
    def deadline(self) -> float:
        return min(self.owned.deadline, self._retransmit_at)

    # ------------------------------------------------------------- local processes
    def request(self, conn: ConnId, req: int, call: KeyValueCall, now: float, out: list[Effect]) -> None:
        """Handle a call from a local process, either here or by forwarding it to the key's owner."""
        num_pending = self._num_pending_calls[conn] = self._num_pending_calls.get(conn, 0) + 1
        # COUNT and KEYS query a whole machine instead of one key. `amount` holds that machine's index.
        if call.op not in (KeyValueOp.COUNT, KeyValueOp.KEYS):
            owner = owner_of(call.key, self.peers)
        elif 0 <= call.amount < len(self.peers):
            owner = self.peers[call.amount]
        else:
            text = f"Machine index {call.amount} is out of range: the round has {len(self.peers)} machines."
            self._reply_to_process(conn, req, KeyValueOutcome(code="ConfigError", text=text), out)
            return
        if num_pending > limits.MAX_PENDING_CALLS:
            text = (
                f"This process already has {limits.MAX_PENDING_CALLS} "
                f"pending store calls, which is the limit."
            )
            self._reply_to_process(conn, req, KeyValueOutcome(code="StoreFull", text=text), out)
        elif owner in self.unreachable:
            self._reply_to_process(
                conn, req, self._unreachable_outcome(owner, call, self.unreachable[owner], sent=False), out
            )
        elif owner == self.me:
            self._send_replies(self.owned.execute(call, Requester(self.me, conn, req), now), out)
        else:
            self._forward(conn, req, owner, call, now, out)

    def _forward(
        self, conn: ConnId, req: int, owner: PeerId, call: KeyValueCall, now: float, out: list[Effect]
    ) -> None:
        self._last_request_number += 1
        write_number = 0
        if call.op in WRITE_OPS:
            write_number = self._last_write_numbers[owner] = self._last_write_numbers[owner] + 1
        request = RemoteKeyValueRequest(
            round=self.round, n=self._last_request_number, once=write_number, upto=0, call=call
        )
        pending = _PendingRequest(
            conn, req, owner, request, now + call.wait_s + REPLY_GRACE_S, now + INITIAL_RETRANSMIT_S
        )
        self._pending_requests[self._last_request_number] = pending
        self._retransmit_at = min(self._retransmit_at, pending.retransmit_at)
        self._send_request(pending, out)

    def _send_request(self, pending: _PendingRequest, out: list[Effect]) -> None:
        """Send or retransmit a request, with a cumulative ack of the replies to earlier writes."""
        owner = pending.owner
        pending_writes = [
            other.request.once
            for other in self._pending_requests.values()
            if other.owner == owner and other.request.once
        ]
        acked_below = min(pending_writes, default=self._last_write_numbers[owner] + 1)
        out.append(Send(owner, pending.request.model_copy(update={"upto": acked_below})))

    def _unreachable_outcome(
        self, owner: PeerId, call: KeyValueCall, reason: str, *, sent: bool
    ) -> KeyValueOutcome:
        """Return the error for a call whose owner is unreachable. A ``sent`` call may have executed."""
        caveat = " (the write may have been applied)" if sent and call.op in WRITE_OPS else ""
        text = (
            f"Store operation {call.op} on key {call.key!r} failed, because machine {self._name_of(owner)}, "
            f"which owns the key, is unreachable: {reason}"
        )
        return KeyValueOutcome(code="PeerUnreachable", text=limits.clip(text + caveat))

    def _reply_to_process(self, conn: ConnId, req: int, outcome: KeyValueOutcome, out: list[Effect]) -> None:
        if conn in self._num_pending_calls:
            self._num_pending_calls[conn] -= 1
        out.append(SendToProcess(conn, KeyValueReply(req=req, outcome=outcome)))

    def _complete_request(self, n: int, outcome: KeyValueOutcome, out: list[Effect]) -> None:
        pending = self._pending_requests.pop(n)
        self._reply_to_process(pending.conn, pending.req, outcome, out)

    def on_disconnect(self, conn: ConnId) -> None:
        """Drop the reads of a local process that has disconnected. Its writes are retried until answered."""
        self._num_pending_calls.pop(conn, None)
        self.owned.drop_reads(lambda requester: requester.peer == self.me and requester.conn == conn)
        self._pending_requests = {
            n: other
            for n, other in self._pending_requests.items()
            if other.conn != conn or other.request.once
        }

    # -------------------------------------------------------------- other machines
    def on_request(self, peer: PeerId, request: RemoteKeyValueRequest, now: float, out: list[Effect]) -> None:
        """Handle a request from another machine. A duplicate write gets the cached reply."""
        state = self._requesters.get(peer)
        if state is None:
            return
        if request.upto > state.acked_below:
            state.cached_replies = {
                write_number: answer
                for write_number, answer in state.cached_replies.items()
                if write_number >= request.upto
            }
            state.acked_below = request.upto
        requester = Requester(peer, ConnId(0), request.n)
        if not request.once:
            if request.n not in state.blocked_reads:
                if request.call.op in BLOCKING_OPS:
                    state.blocked_reads.add(request.n)
                self._send_replies(self.owned.execute(request.call, requester, now), out)
        elif request.once in state.cached_replies:
            out.append(Send(peer, state.cached_replies[request.once]))
        elif request.once >= state.acked_below and len(state.cached_replies) < limits.KEY_VALUE_KEYS:
            # The limit bounds the cache if a requester stops acking replies. Its further writes are ignored.
            outcomes = self.owned.execute(request.call, requester, now)
            state.cached_replies[request.once] = RemoteKeyValueReply(
                round=self.round, n=request.n, outcome=outcomes[0][1]
            )
            self._send_replies(outcomes, out)

    def _send_replies(self, outcomes: Outcomes, out: list[Effect]) -> None:
        for (peer, conn, n), outcome in outcomes:
            if peer == self.me:
                self._reply_to_process(conn, n, outcome, out)
            else:
                self._requesters[peer].blocked_reads.discard(n)
                out.append(Send(peer, RemoteKeyValueReply(round=self.round, n=n, outcome=outcome)))

    def on_reply(self, peer: PeerId, answer: RemoteKeyValueReply, out: list[Effect]) -> None:
        pending = self._pending_requests.get(answer.n)
        if pending is not None and pending.owner == peer:
            self._complete_request(answer.n, answer.outcome, out)

    def peer_up(self, peer: PeerId, now: float, out: list[Effect]) -> None:
        """Mark a machine as reachable, and retransmit the requests to it, which may have been lost."""
        self.unreachable.pop(peer, None)
        for pending in self._pending_requests.values():
            if pending.owner == peer:
                pending.retransmit_at = self._retransmit_at = now
        self.tick(now, out)

    def peer_down(self, peer: PeerId, reason: str, out: list[Effect]) -> None:
        """Fail the requests to an unreachable machine, and drop its blocked reads."""
        if peer not in self._requesters:
            return
        self.unreachable[peer] = reason
        self.owned.drop_reads(lambda requester: requester.peer == peer)
        self._requesters[peer].blocked_reads.clear()
        for n, pending in list(self._pending_requests.items()):
            if pending.owner == peer:
                self._complete_request(
                    n, self._unreachable_outcome(peer, pending.request.call, reason, sent=True), out
                )

    def tick(self, now: float, out: list[Effect]) -> None:
        self._send_replies(self.owned.tick(now), out)
        if now < self._retransmit_at:
            return
        for n, pending in list(self._pending_requests.items()):
            if now >= pending.deadline:
                caveat = " The write may have been applied." if pending.request.once else ""
                text = (
                    f"Store operation {pending.request.call.op} on key {pending.request.call.key!r} reached "
                    f"its timeout: machine {self._name_of(pending.owner)}, which owns the key, did not "
                    f"answer.{caveat}"
                )
                self._complete_request(
                    n, KeyValueOutcome(code="DeadlineExceeded", text=limits.clip(text)), out
                )
            elif now >= pending.retransmit_at:
                self._send_request(pending, out)
                pending.backoff_s = min(MAX_RETRANSMIT_S, 2 * pending.backoff_s)
                pending.retransmit_at = now + pending.backoff_s
        times = [min(other.retransmit_at, other.deadline) for other in self._pending_requests.values()]
        self._retransmit_at = min(times, default=math.inf)
