"""The key-value store of a rendezvous round, sharded over the round's machines.

Each key has one owner, chosen by rendezvous hashing (Thaler and Ravishankar, 1998). The membership never
changes, and the round's id serves as the fencing epoch. The owner holds the only copy and executes operations
one at a time, so the store is linearizable. If the owner has failed, or has restarted and lost its keys, the
caller gets an error that names the owner, never a wrong answer. Leases or a quorum would add a round trip to
every call, and would still fail with two machines.

Requests are retransmitted until they are answered. Writes have their own sequence numbers, which the owner
uses to detect duplicates. It caches the reply to a write until the requester acks it.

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

from frogzmq.core.effects import Effect, Send, TellProcess
from frogzmq.types import ConnId, PeerId
from frogzmq.wire import limits
from frogzmq.wire.local import StoreReply
from frogzmq.wire.messages import StoreAnswer, StoreAsk, StoreCall, StoreOp, StoreOutcome

OK = StoreOutcome()
WAITS = frozenset((StoreOp.GET, StoreOp.WAIT, StoreOp.READY))  # operations that block until their key exists
CHANGES = frozenset(  # must not be executed twice
    (StoreOp.SET, StoreOp.ADD, StoreOp.COMPARE_SET, StoreOp.APPEND, StoreOp.DELETE, StoreOp.PUSH, StoreOp.POP)
)
# Bounds of the exponential backoff between retransmissions. They are long because requests are rarely lost.
FIRST_REPEAT_S = 1.0
LAST_REPEAT_S = 8.0
GRACE_S = 3.0  # added to a call's timeout, so that the owner's own timeout reply can arrive


class Ticket(NamedTuple):
    """The destination of a reply: a local process or another machine."""

    peer: PeerId
    conn: ConnId  # the local process, or 0 if the request came from another machine
    n: int  # the requester's number for the request


Outcomes = list[tuple[Ticket, StoreOutcome]]


@dataclass(slots=True)
class _Waiting:
    """A read that is blocked until its key exists or its deadline passes."""

    ticket: Ticket
    call: StoreCall
    until: float


class OwnedKeys:
    """The keys that this machine owns, and the reads blocked on them.

    The number of keys, their total size and the number of blocked reads are all limited.
    """

    def __init__(self) -> None:
        self.values: dict[str, bytes] = {}
        self.queues: dict[str, deque[bytes]] = {}
        self.size = 0  # of all values and queue entries
        self.queued = 0  # in all queues
        self.deadline = math.inf
        self._waiting: dict[str, list[_Waiting]] = {}
        self._waiters = 0
        self._do: dict[StoreOp, Callable[[StoreCall], StoreOutcome]] = {
            StoreOp.SET: lambda call: self._put(call.key, call.value),
            StoreOp.ADD: self._add,
            StoreOp.COMPARE_SET: self._compare_set,
            StoreOp.APPEND: lambda call: self._put(call.key, self.values.get(call.key, b"") + call.value),
            StoreOp.DELETE: self._delete,
            StoreOp.CHECK: lambda call: StoreOutcome(
                number=int(call.key in self.values or call.key in self.queues)
            ),
            StoreOp.COUNT: lambda call: StoreOutcome(number=len(self.values)),
            StoreOp.KEYS: self._keys,
            StoreOp.PUSH: self._push,
            StoreOp.POP: self._pop,
            StoreOp.LENGTH: lambda call: StoreOutcome(number=len(self.queues.get(call.key, ()))),
        }

    def call(self, call: StoreCall, requester: Ticket, now: float) -> Outcomes:
        """Execute an operation. Return its outcome, unless it blocks, and those of the reads it unblocks."""
        if call.op not in WAITS:
            outcomes = [(requester, self._do[call.op](call))]
            if call.key in self._waiting:
                outcomes += self._settle([call.key], lambda read: self._found(read.call))
            return outcomes
        outcome = self._found(call)
        if outcome is None and call.wait_s <= 0:
            outcome = _late(call)
        elif outcome is None and self._waiters >= limits.STORE_KEYS:
            outcome = _full(f"{self._waiters} reads are already waiting")
        if outcome is not None:
            return [(requester, outcome)]
        read = _Waiting(requester, call, now + call.wait_s)
        self._waiting.setdefault(call.key, []).append(read)
        self._waiters += 1
        self.deadline = min(self.deadline, read.until)
        return []

    def _settle(self, keys: list[str], outcome_of: Callable[[_Waiting], StoreOutcome | None]) -> Outcomes:
        """Complete the reads blocked on ``keys`` for which ``outcome_of`` returns an outcome."""
        outcomes: Outcomes = []
        for key in keys:
            still_blocked = []
            for read in self._waiting.pop(key):
                outcome = outcome_of(read)
                if outcome is None:
                    still_blocked.append(read)
                else:
                    outcomes.append((read.ticket, outcome))
            if still_blocked:
                self._waiting[key] = still_blocked
        self._waiters -= len(outcomes)
        return outcomes

    def tick(self, now: float) -> Outcomes:
        """Time out the blocked reads whose deadline has passed."""
        if now < self.deadline:
            return []
        timed_out = self._settle(
            list(self._waiting), lambda read: _late(read.call) if now >= read.until else None
        )
        self.deadline = min(
            (read.until for reads in self._waiting.values() for read in reads), default=math.inf
        )
        return timed_out

    def forget(self, is_gone: Callable[[Ticket], bool]) -> None:
        """Drop the blocked reads whose requester is gone, without replying."""
        self._settle(list(self._waiting), lambda read: OK if is_gone(read.ticket) else None)

    # ----------------------------------------------------------------- operations
    def _found(self, call: StoreCall) -> StoreOutcome | None:
        """Return the outcome of a blocking read, or None if its key or queue does not exist yet."""
        if call.op == StoreOp.READY:
            return OK if call.key in self.queues else None
        value = self.values.get(call.key)
        if value is None:
            return None
        return StoreOutcome(value=value) if call.op == StoreOp.GET else OK

    def _put(self, key: str, value: bytes, success: StoreOutcome = OK) -> StoreOutcome:
        """Store a value and return ``success``, or return a ``StoreFull`` outcome if it exceeds a limit."""
        old = self.values.get(key)
        size = self.size + len(value) - len(old or b"")
        if old is None and len(self.values) >= limits.STORE_KEYS:
            return _full(f"it has {len(self.values)} keys")
        if size > limits.STORE_BYTES or len(value) > limits.VALUE_BYTES:
            return _full(f"key {key!r} would have {len(value)} bytes, and all values together {size} bytes")
        self.values[key] = value
        self.size = size
        return success

    def _add(self, call: StoreCall) -> StoreOutcome:
        old = self.values.get(call.key, b"0")
        try:
            number = int(old) + call.amount
        except ValueError:
            text = f"Cannot add to key {call.key!r}, because its value {old[:40]!r} is not an integer."
            return StoreOutcome(code="ConfigError", text=text)
        if not -(1 << 63) <= number < 1 << 63:
            text = f"Cannot add to key {call.key!r}, because the result {number} does not fit in 64 bits."
            return StoreOutcome(code="ConfigError", text=text)
        return self._put(call.key, str(number).encode(), StoreOutcome(number=number))

    def _compare_set(self, call: StoreCall) -> StoreOutcome:
        old = self.values.get(call.key)
        if old is None and call.expected:
            return StoreOutcome(value=call.expected)
        if old is not None and old != call.expected:
            return StoreOutcome(value=old)
        return self._put(call.key, call.value, StoreOutcome(value=call.value))

    def _delete(self, call: StoreCall) -> StoreOutcome:
        old = self.values.pop(call.key, None)
        self.size -= len(old or b"")
        return StoreOutcome(number=int(old is not None))

    def _keys(self, call: StoreCall) -> StoreOutcome:
        """Return one page of keys in sorted order, starting after ``call.key``."""
        keys = sorted(self.values)
        start = bisect_right(keys, call.key) if call.key else 0
        return StoreOutcome(keys=keys[start : start + limits.STORE_KEYS_PAGE])

    def _push(self, call: StoreCall) -> StoreOutcome:
        if self.queued >= limits.STORE_KEYS or self.size + len(call.value) > limits.STORE_BYTES:
            return _full(f"its queues have {self.queued} entries")
        self.queues.setdefault(call.key, deque()).append(call.value)
        self.queued += 1
        self.size += len(call.value)
        return OK

    def _pop(self, call: StoreCall) -> StoreOutcome:
        queue = self.queues.get(call.key)
        if queue is None:
            return StoreOutcome(number=0)
        value = queue.popleft()
        if not queue:
            del self.queues[call.key]
        self.queued -= 1
        self.size -= len(value)
        return StoreOutcome(number=1, value=value)


def _late(call: StoreCall) -> StoreOutcome:
    kind = "queue" if call.op == StoreOp.READY else "key"
    # The launcher (`cli/run.py`) recognizes this error by the word "timeout".
    text = f"The {kind} {call.key!r} did not appear in the store within the timeout of {call.wait_s:g} s."
    return StoreOutcome(code="DeadlineExceeded", text=text)


def _full(reason: str) -> StoreOutcome:
    return StoreOutcome(code="StoreFull", text=f"The job's store is full on the key's machine: {reason}.")


@dataclass(slots=True)
class _Question:
    """A request to another machine that has not been answered yet."""

    conn: ConnId
    req: int
    owner: PeerId
    ask: StoreAsk
    until: float
    repeat_at: float
    pause_s: float = FIRST_REPEAT_S


@dataclass(slots=True)
class _Asker:
    """The state that an owner keeps for each other machine, to detect duplicate requests."""

    floor: int = 1  # the replies to all writes below this number have been acked
    answers: dict[int, StoreAnswer] = field(default_factory=dict)  # by write number
    reads: set[int] = field(default_factory=set)  # request numbers of the reads that are blocked here


def owner_of(key: str, peers: Sequence[PeerId]) -> PeerId:
    """Return the machine that owns ``key``. All machines agree on it, and keys are spread evenly."""
    encoded = key.encode("utf-8", "surrogatepass")

    def weight(peer: PeerId) -> bytes:
        return blake3(peer.encode() + encoded, derive_key_context="frogzmq 2026 v1 key owner").digest(8)

    return max(peers, key=weight) if len(peers) > 1 else peers[0]


class RoundStore:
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
        self.mine = OwnedKeys()
        self.down: dict[PeerId, str] = {}  # machines that are currently unreachable, with the reason
        self._questions: dict[int, _Question] = {}
        self._askers = {peer: _Asker() for peer in peers if peer != me}
        self._changes = dict.fromkeys(peers, 0)  # by owner
        self._of_conn: dict[ConnId, int] = {}  # by local process
        self._n = 0
        self._repeat_at = math.inf

    @property
    def deadline(self) -> float:
        return min(self.mine.deadline, self._repeat_at)

    # ------------------------------------------------------------- local processes
    def request(self, conn: ConnId, req: int, call: StoreCall, now: float, out: list[Effect]) -> None:
        """Handle a call from a local process, either here or by forwarding it to the key's owner."""
        num_pending = self._of_conn[conn] = self._of_conn.get(conn, 0) + 1
        if call.op not in (StoreOp.COUNT, StoreOp.KEYS):
            owner = owner_of(call.key, self.peers)
        elif 0 <= call.amount < len(self.peers):
            owner = self.peers[call.amount]
        else:
            text = f"Machine index {call.amount} is out of range: the round has {len(self.peers)} machines."
            self._done(conn, req, StoreOutcome(code="ConfigError", text=text), out)
            return
        if num_pending > limits.STORE_CALLS:
            text = f"This process already has {limits.STORE_CALLS} pending store calls, which is the limit."
            self._done(conn, req, StoreOutcome(code="StoreFull", text=text), out)
        elif owner in self.down:
            self._done(conn, req, self._lost(owner, call, self.down[owner], asked=False), out)
        elif owner == self.me:
            self._answer(self.mine.call(call, Ticket(self.me, conn, req), now), out)
        else:
            self._ask(conn, req, owner, call, now, out)

    def _ask(
        self, conn: ConnId, req: int, owner: PeerId, call: StoreCall, now: float, out: list[Effect]
    ) -> None:
        self._n += 1
        write_number = 0
        if call.op in CHANGES:
            write_number = self._changes[owner] = self._changes[owner] + 1
        request = StoreAsk(round=self.round, n=self._n, once=write_number, upto=0, call=call)
        pending = _Question(conn, req, owner, request, now + call.wait_s + GRACE_S, now + FIRST_REPEAT_S)
        self._questions[self._n] = pending
        self._repeat_at = min(self._repeat_at, pending.repeat_at)
        self._say(pending, out)

    def _say(self, pending: _Question, out: list[Effect]) -> None:
        """Send or retransmit a request, with a cumulative ack of the replies to earlier writes."""
        owner = pending.owner
        pending_writes = [
            other.ask.once for other in self._questions.values() if other.owner == owner and other.ask.once
        ]
        acked_below = min(pending_writes, default=self._changes[owner] + 1)
        out.append(Send(owner, pending.ask.model_copy(update={"upto": acked_below})))

    def _lost(self, owner: PeerId, call: StoreCall, reason: str, *, asked: bool) -> StoreOutcome:
        """Return the error for a call whose owner is unreachable. A ``sent`` call may have executed."""
        caveat = " (the write may have been applied)" if asked and call.op in CHANGES else ""
        text = (
            f"Store operation {call.op} on key {call.key!r} failed, because machine {self._name_of(owner)}, "
            f"which owns the key, is unreachable: {reason}"
        )
        return StoreOutcome(code="PeerUnreachable", text=limits.clip(text + caveat))

    def _done(self, conn: ConnId, req: int, outcome: StoreOutcome, out: list[Effect]) -> None:
        if conn in self._of_conn:
            self._of_conn[conn] -= 1
        out.append(TellProcess(conn, StoreReply(req=req, outcome=outcome)))

    def _end(self, n: int, outcome: StoreOutcome, out: list[Effect]) -> None:
        pending = self._questions.pop(n)
        self._done(pending.conn, pending.req, outcome, out)

    def closed(self, conn: ConnId) -> None:
        """Drop the reads of a local process that has disconnected. Its writes are retried until answered."""
        self._of_conn.pop(conn, None)
        self.mine.forget(lambda requester: requester.peer == self.me and requester.conn == conn)
        self._questions = {
            n: other for n, other in self._questions.items() if other.conn != conn or other.ask.once
        }

    # -------------------------------------------------------------- other machines
    def asked(self, peer: PeerId, request: StoreAsk, now: float, out: list[Effect]) -> None:
        """Handle a request from another machine. A duplicate write gets the cached reply."""
        state = self._askers.get(peer)
        if state is None:
            return
        if request.upto > state.floor:
            state.answers = {
                write_number: answer
                for write_number, answer in state.answers.items()
                if write_number >= request.upto
            }
            state.floor = request.upto
        requester = Ticket(peer, ConnId(0), request.n)
        if not request.once:
            if request.n not in state.reads:
                if request.call.op in WAITS:
                    state.reads.add(request.n)
                self._answer(self.mine.call(request.call, requester, now), out)
        elif request.once in state.answers:
            out.append(Send(peer, state.answers[request.once]))
        elif request.once >= state.floor and len(state.answers) < limits.STORE_KEYS:
            # A peer with more cached replies than the limit is not acking them, so its writes are ignored.
            outcomes = self.mine.call(request.call, requester, now)
            state.answers[request.once] = StoreAnswer(round=self.round, n=request.n, outcome=outcomes[0][1])
            self._answer(outcomes, out)

    def _answer(self, outcomes: Outcomes, out: list[Effect]) -> None:
        for (peer, conn, n), outcome in outcomes:
            if peer == self.me:
                self._done(conn, n, outcome, out)
            else:
                self._askers[peer].reads.discard(n)
                out.append(Send(peer, StoreAnswer(round=self.round, n=n, outcome=outcome)))

    def answered(self, peer: PeerId, answer: StoreAnswer, out: list[Effect]) -> None:
        pending = self._questions.get(answer.n)
        if pending is not None and pending.owner == peer:
            self._end(answer.n, answer.outcome, out)

    def peer_up(self, peer: PeerId, now: float, out: list[Effect]) -> None:
        """Mark a machine as reachable, and retransmit the requests to it, which may have been lost."""
        self.down.pop(peer, None)
        for pending in self._questions.values():
            if pending.owner == peer:
                pending.repeat_at = self._repeat_at = now
        self.tick(now, out)

    def peer_down(self, peer: PeerId, reason: str, out: list[Effect]) -> None:
        """Fail the requests to an unreachable machine, and drop its blocked reads."""
        if peer not in self._askers:
            return
        self.down[peer] = reason
        self.mine.forget(lambda requester: requester.peer == peer)
        self._askers[peer].reads.clear()
        for n, pending in list(self._questions.items()):
            if pending.owner == peer:
                self._end(n, self._lost(peer, pending.ask.call, reason, asked=True), out)

    def tick(self, now: float, out: list[Effect]) -> None:
        self._answer(self.mine.tick(now), out)
        if now < self._repeat_at:
            return
        for n, pending in list(self._questions.items()):
            if now >= pending.until:
                caveat = " The write may have been applied." if pending.ask.once else ""
                # The launcher (`cli/run.py`) recognizes this error by the word "timeout".
                text = (
                    f"Store operation {pending.ask.call.op} on key {pending.ask.call.key!r} reached its "
                    f"timeout: machine {self._name_of(pending.owner)}, which owns the key, did not "
                    f"answer.{caveat}"
                )
                self._end(n, StoreOutcome(code="DeadlineExceeded", text=limits.clip(text)), out)
            elif now >= pending.repeat_at:
                self._say(pending, out)
                pending.pause_s = min(LAST_REPEAT_S, 2 * pending.pause_s)
                pending.repeat_at = now + pending.pause_s
        times = [min(other.repeat_at, other.until) for other in self._questions.values()]
        self._repeat_at = min(times, default=math.inf)
