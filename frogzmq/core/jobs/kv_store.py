"""The key-value store of a job's round, spread over its machines.

Each key has one owner among the round's machines, chosen by rendezvous hashing (Thaler and Ravishankar, 1998)
over a membership that never changes: the round's id is the epoch that fences it. The owner has the only copy,
and carries out one operation after the other, so the store is linearizable. Where it is dead, or restarted
and so lost its keys, whoever asks gets an error that names it, and never a wrong answer. Leases or a majority
would cost every call a round trip, and still fail with two machines.

Questions are repeated until they are answered. Changes carry a number of their own by which the owner knows
those that it has made already; it keeps an answer until the asker says that it has arrived.

Semantics are those of torch's TCPStore: numbers are kept as their digits, a missing key counts as 0 for ADD;
COMPARE_SET on a missing key sets it only where nothing is expected, and else says what was expected.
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
WAITS = frozenset((StoreOp.GET, StoreOp.WAIT, StoreOp.READY))  # operations that wait for their key
CHANGES = frozenset(  # must not be carried out twice
    (StoreOp.SET, StoreOp.ADD, StoreOp.COMPARE_SET, StoreOp.APPEND, StoreOp.DELETE, StoreOp.PUSH, StoreOp.POP)
)
FIRST_REPEAT_S = 1.0
LAST_REPEAT_S = 8.0  # pauses between two times that a question is asked: links do not lose much
GRACE_S = 3.0  # how long an owner's own word that the time is over may take


class Ticket(NamedTuple):
    """Who gets an outcome: a local process (``conn``), or another machine."""

    peer: PeerId
    conn: ConnId
    n: int


Outcomes = list[tuple[Ticket, StoreOutcome]]


@dataclass(slots=True)
class _Waiting:
    ticket: Ticket
    call: StoreCall
    until: float


class OwnedKeys:
    """The keys that this machine owns, and who waits for what; bounded in keys, bytes and waiting reads."""

    def __init__(self) -> None:
        self.values: dict[str, bytes] = {}
        self.queues: dict[str, deque[bytes]] = {}
        self.size = 0  # bytes of all values
        self.queued = 0  # entries of all queues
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

    def call(self, call: StoreCall, ticket: Ticket, now: float) -> Outcomes:
        """Carry an operation out; return every outcome that there is now, of this call and of others."""
        if call.op not in WAITS:
            done = [(ticket, self._do[call.op](call))]
            if call.key in self._waiting:
                done += self._settle([call.key], lambda waiting: self._found(waiting.call))
            return done
        outcome = self._found(call)
        if outcome is None and call.wait_s <= 0:
            outcome = _late(call)
        elif outcome is None and self._waiters >= limits.STORE_KEYS:
            outcome = _full(f"{self._waiters} reads wait already")
        if outcome is not None:
            return [(ticket, outcome)]
        waiting = _Waiting(ticket, call, now + call.wait_s)
        self._waiting.setdefault(call.key, []).append(waiting)
        self._waiters += 1
        self.deadline = min(self.deadline, waiting.until)
        return []

    def _settle(self, keys: list[str], outcome_of: Callable[[_Waiting], StoreOutcome | None]) -> Outcomes:
        """End the reads that wait for these keys and have an outcome now."""
        done: Outcomes = []
        for key in keys:
            still = []
            for waiting in self._waiting.pop(key):
                outcome = outcome_of(waiting)
                if outcome is None:
                    still.append(waiting)
                else:
                    done.append((waiting.ticket, outcome))
            if still:
                self._waiting[key] = still
        self._waiters -= len(done)
        return done

    def tick(self, now: float) -> Outcomes:
        if now < self.deadline:
            return []
        late = self._settle(list(self._waiting), lambda one: _late(one.call) if now >= one.until else None)
        self.deadline = min((one.until for some in self._waiting.values() for one in some), default=math.inf)
        return late

    def forget(self, gone: Callable[[Ticket], bool]) -> None:
        self._settle(list(self._waiting), lambda waiting: OK if gone(waiting.ticket) else None)

    # ----------------------------------------------------------------- operations
    def _found(self, call: StoreCall) -> StoreOutcome | None:
        if call.op == StoreOp.READY:
            return OK if call.key in self.queues else None
        value = self.values.get(call.key)
        if value is None:
            return None
        return StoreOutcome(value=value) if call.op == StoreOp.GET else OK

    def _put(self, key: str, value: bytes, done: StoreOutcome = OK) -> StoreOutcome:
        """Keep a value; ``done``, or that there is no room for it."""
        old = self.values.get(key)
        size = self.size + len(value) - len(old or b"")
        if old is None and len(self.values) >= limits.STORE_KEYS:
            return _full(f"it has {len(self.values)} keys")
        if size > limits.STORE_BYTES or len(value) > limits.VALUE_BYTES:
            return _full(f"{key!r} would have {len(value)} bytes, all values {size}")
        self.values[key] = value
        self.size = size
        return done

    def _add(self, call: StoreCall) -> StoreOutcome:
        old = self.values.get(call.key, b"0")
        try:
            number = int(old) + call.amount
        except ValueError:
            text = f"add to key {call.key!r}: its value {old[:40]!r} is no number"
            return StoreOutcome(code="ConfigError", text=text)
        if not -(1 << 63) <= number < 1 << 63:
            text = f"add to key {call.key!r}: {number} does not fit into 64 bits"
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
    what = "queue" if call.op == StoreOp.READY else "key"
    text = f"timeout: no {what} {call.key!r} after {call.wait_s:g} s"
    return StoreOutcome(code="DeadlineExceeded", text=text)


def _full(why: str) -> StoreOutcome:
    return StoreOutcome(code="StoreFull", text=f"the job's store takes no more on that machine: {why}")


@dataclass(slots=True)
class _Question:
    conn: ConnId
    req: int
    owner: PeerId
    ask: StoreAsk
    until: float
    repeat_at: float
    pause_s: float = FIRST_REPEAT_S


@dataclass(slots=True)
class _Asker:
    floor: int = 1  # answers to changes below this number have arrived
    answers: dict[int, StoreAnswer] = field(default_factory=dict)  # by the number of the change
    reads: set[int] = field(default_factory=set)  # numbers of reads that wait here


def owner_of(key: str, peers: Sequence[PeerId]) -> PeerId:
    """The machine that has ``key``: equal on all machines, and evenly spread over keys."""
    encoded = key.encode("utf-8", "surrogatepass")

    def weight(peer: PeerId) -> bytes:
        return blake3(peer.encode() + encoded, derive_key_context="frogzmq 2026 v1 key owner").digest(8)

    return max(peers, key=weight) if len(peers) > 1 else peers[0]


class RoundStore:
    """The store as one of the round's machines takes part in it. ``name_of`` puts a machine into words."""

    def __init__(
        self, round_id: str, me: PeerId, peers: Sequence[PeerId], name_of: Callable[[PeerId], str]
    ) -> None:
        self.round = round_id
        self.me = me
        self.peers = list(peers)
        self._name_of = name_of
        self.mine = OwnedKeys()
        self.down: dict[PeerId, str] = {}  # machines that cannot be asked now, with the reason
        self._questions: dict[int, _Question] = {}
        self._askers = {peer: _Asker() for peer in peers if peer != me}
        self._changes = dict.fromkeys(peers, 0)  # the last change asked of each machine
        self._of_conn: dict[ConnId, int] = {}  # calls of each local process that wait for an answer
        self._n = 0
        self._repeat_at = math.inf

    @property
    def deadline(self) -> float:
        return min(self.mine.deadline, self._repeat_at)

    # ------------------------------------------------------------- local processes
    def request(self, conn: ConnId, req: int, call: StoreCall, now: float, out: list[Effect]) -> None:
        waiting = self._of_conn[conn] = self._of_conn.get(conn, 0) + 1
        if call.op not in (StoreOp.COUNT, StoreOp.KEYS):
            owner = owner_of(call.key, self.peers)
        elif 0 <= call.amount < len(self.peers):
            owner = self.peers[call.amount]
        else:
            text = f"the round has {len(self.peers)} machines, none with number {call.amount}"
            self._done(conn, req, StoreOutcome(code="ConfigError", text=text), out)
            return
        if waiting > limits.STORE_CALLS:
            text = f"{limits.STORE_CALLS} calls of this process wait for an answer already"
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
        once = 0
        if call.op in CHANGES:
            once = self._changes[owner] = self._changes[owner] + 1
        ask = StoreAsk(round=self.round, n=self._n, once=once, upto=0, call=call)
        question = _Question(conn, req, owner, ask, now + call.wait_s + GRACE_S, now + FIRST_REPEAT_S)
        self._questions[self._n] = question
        self._repeat_at = min(self._repeat_at, question.repeat_at)
        self._say(question, out)

    def _say(self, question: _Question, out: list[Effect]) -> None:
        owner = question.owner
        open_changes = [q.ask.once for q in self._questions.values() if q.owner == owner and q.ask.once]
        upto = min(open_changes, default=self._changes[owner] + 1)
        out.append(Send(owner, question.ask.model_copy(update={"upto": upto})))

    def _lost(self, owner: PeerId, call: StoreCall, why: str, *, asked: bool) -> StoreOutcome:
        perhaps = " (it may have been done)" if asked and call.op in CHANGES else ""
        text = f"{call.op} {call.key!r}: machine {self._name_of(owner)}, which has this key, is gone: {why}"
        return StoreOutcome(code="PeerUnreachable", text=limits.clip(text + perhaps))

    def _done(self, conn: ConnId, req: int, outcome: StoreOutcome, out: list[Effect]) -> None:
        if conn in self._of_conn:
            self._of_conn[conn] -= 1
        out.append(TellProcess(conn, StoreReply(req=req, outcome=outcome)))

    def _end(self, n: int, outcome: StoreOutcome, out: list[Effect]) -> None:
        question = self._questions.pop(n)
        self._done(question.conn, question.req, outcome, out)

    def closed(self, conn: ConnId) -> None:
        """A local process is gone. What it asked to be changed is still asked until it is answered."""
        self._of_conn.pop(conn, None)
        self.mine.forget(lambda ticket: ticket.peer == self.me and ticket.conn == conn)
        self._questions = {n: q for n, q in self._questions.items() if q.conn != conn or q.ask.once}

    # -------------------------------------------------------------- other machines
    def asked(self, peer: PeerId, ask: StoreAsk, now: float, out: list[Effect]) -> None:
        asker = self._askers.get(peer)
        if asker is None:
            return
        if ask.upto > asker.floor:
            asker.answers = {once: answer for once, answer in asker.answers.items() if once >= ask.upto}
            asker.floor = ask.upto
        ticket = Ticket(peer, ConnId(0), ask.n)
        if not ask.once:
            if ask.n not in asker.reads:
                if ask.call.op in WAITS:
                    asker.reads.add(ask.n)
                self._answer(self.mine.call(ask.call, ticket, now), out)
        elif ask.once in asker.answers:
            out.append(Send(peer, asker.answers[ask.once]))
        elif ask.once >= asker.floor and len(asker.answers) < limits.STORE_KEYS:
            # A peer with more answers than that does not take them.
            outcomes = self.mine.call(ask.call, ticket, now)
            asker.answers[ask.once] = StoreAnswer(round=self.round, n=ask.n, outcome=outcomes[0][1])
            self._answer(outcomes, out)

    def _answer(self, outcomes: Outcomes, out: list[Effect]) -> None:
        for (peer, conn, n), outcome in outcomes:
            if peer == self.me:
                self._done(conn, n, outcome, out)
            else:
                self._askers[peer].reads.discard(n)
                out.append(Send(peer, StoreAnswer(round=self.round, n=n, outcome=outcome)))

    def answered(self, peer: PeerId, answer: StoreAnswer, out: list[Effect]) -> None:
        question = self._questions.get(answer.n)
        if question is not None and question.owner == peer:
            self._end(answer.n, answer.outcome, out)

    def peer_up(self, peer: PeerId, now: float, out: list[Effect]) -> None:
        """A machine can be sent to (again): what was under way may be lost."""
        self.down.pop(peer, None)
        for question in self._questions.values():
            if question.owner == peer:
                question.repeat_at = self._repeat_at = now
        self.tick(now, out)

    def peer_down(self, peer: PeerId, why: str, out: list[Effect]) -> None:
        if peer not in self._askers:
            return
        self.down[peer] = why
        self.mine.forget(lambda ticket: ticket.peer == peer)
        self._askers[peer].reads.clear()
        for n, question in list(self._questions.items()):
            if question.owner == peer:
                self._end(n, self._lost(peer, question.ask.call, why, asked=True), out)

    def tick(self, now: float, out: list[Effect]) -> None:
        self._answer(self.mine.tick(now), out)
        if now < self._repeat_at:
            return
        for n, question in list(self._questions.items()):
            if now >= question.until:
                perhaps = "; it may have been done" if question.ask.once else ""
                text = (
                    f"timeout: {question.ask.call.op} {question.ask.call.key!r}: no answer from machine "
                    f"{self._name_of(question.owner)}, which has this key{perhaps}"
                )
                self._end(n, StoreOutcome(code="DeadlineExceeded", text=limits.clip(text)), out)
            elif now >= question.repeat_at:
                self._say(question, out)
                question.pause_s = min(LAST_REPEAT_S, 2 * question.pause_s)
                question.repeat_at = now + question.pause_s
        times = [min(q.repeat_at, q.until) for q in self._questions.values()]
        self._repeat_at = min(times, default=math.inf)
