"""How the machines of a job agree on a round: who takes part, and in which order.

One of the machines that wait (the one with the lowest id, as far as it knows) proposes; every machine that is
named must agree and is then bound until it hears the decision (two-phase commit). Nobody is outvoted, so no
majority is needed, and a job of two machines works as one of fifty. A coordinator that dies takes the round
with it, whatever had been decided: it was to be a member itself. Two machines that propose at once refuse
each other and try again after a random pause.

A round lasts until every process in it has left; until then its machines keep their keys for each other.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random
from typing import Any

from blake3 import blake3

from frogzmq.core.effects import AuthoriseKey, Effect, Send, TellProcess, Warn
from frogzmq.core.events import JobAsked, JobClosed, PeerDown
from frogzmq.core.gossip.swim import Membership
from frogzmq.core.jobs.directory import LIVE, JobDirectory, Merge
from frogzmq.core.jobs.heartbeats import HeartbeatRelay
from frogzmq.core.jobs.kv_store import RoundStore
from frogzmq.core.jobs.participants import LocalParticipant, closed_in, missing_text
from frogzmq.types import ConnId, PeerId
from frogzmq.wire import limits, local
from frogzmq.wire.messages import (
    Control,
    Identity,
    JobRow,
    Participant,
    ParticipantState,
    RoundDecide,
    RoundPropose,
    RoundVote,
    StoreAnswer,
    StoreAsk,
    StoreOutcome,
    TeamBeat,
)

REPEAT_S = 1.0  # pause between two times that a proposal or a vote is sent
PATIENCE_S = 8.0  # how long a proposal waits for all votes
RETRY_S = (0.1, 0.6)  # bounds of the random pause after a round was not agreed on
CLOSING_S = 5.0  # who comes to a closed job waits so long for its processes to end: then a new one begins
# while it waits, a process is told every so often who is missing
FIRST_NOTE_S = 2.0
NOTE_S = 5.0
PUSHES = 32  # a change is told at once to so many neighbours; the others hear of it from them
FULL_WARNING_INTERVAL_S = 600.0  # a job table that stays full is reported again after this time

Learn = Callable[[Identity, float, list[Effect]], None]
Waiting = list[tuple[PeerId, Participant]]  # who could begin a round, with their machines


@dataclass(slots=True)
class Proposal:
    message: RoundPropose
    until: float
    repeat_at: float
    agreed: set[PeerId] = field(default_factory=set)


@dataclass(slots=True)
class Promise:
    """A round that this machine has agreed to; ``proposer`` decides."""

    message: RoundPropose
    proposer: PeerId
    repeat_at: float
    participants: list[local.RoundParticipant]  # as known then: one of them may be gone when the round begins


@dataclass(slots=True)
class Round:
    message: RoundPropose
    store: RoundStore
    conns: dict[int, ConnId] = field(default_factory=dict)  # local processes by their place in the order
    gone: dict[int, bool] = field(default_factory=dict)  # places whose process has left; whether it was done

    @property
    def over(self) -> bool:
        return len(self.gone) == len(self.message.seats)

    def awaits(self, peer: PeerId) -> bool:
        """Whether a process of that machine has not left yet."""
        seats = enumerate(self.message.seats)
        peers = self.message.peers
        return any(peers[index] == peer and place not in self.gone for place, (index, _, _) in seats)

    def leaves(self, peer: PeerId, row: JobRow | None, why: str = "") -> list[local.JobNews]:
        """Note who of a machine has gone, by its row (None: the machine has, ``why``); return the news."""
        listed = {one.id: one for one in row.parties} if row is not None else {}
        news = []
        for place, (index, number, _) in enumerate(self.message.seats):
            one = listed.get(number)
            if self.message.peers[index] != peer or place in self.gone or (one and one.state in LIVE):
                continue
            clean = self.gone[place] = one is not None and one.state == ParticipantState.LEFT
            text = one.text if one is not None else why or "it has left the job"
            news.append(local.JobNews(seat=place, clean=clean, text=limits.clip(text)))
        return news


def without_rivals(waiting: Waiting) -> Waiting:
    """Drop the processes that lose their node rank to another claimant (``LocalParticipant.rival``)."""
    ordered = sorted(waiting, key=lambda item: (item[0], item[1].id), reverse=True)
    keeps = {one.place: one for _, one in ordered}
    return [(peer, one) for peer, one in waiting if one.place < 0 or keeps[one.place] is one]


def arrange(waiting: Waiting, names: dict[PeerId, str]) -> Waiting:
    """The order of ranks: places that were asked for, the rest by machine name: equal at the next start."""
    free = [item for item in waiting if item[1].place < 0]
    free.sort(key=lambda item: (names[item[0]], item[0], item[1].id))
    fixed = {one.place: (peer, one) for peer, one in waiting if one.place >= 0}
    order = []
    for place in range(len(waiting)):
        if place in fixed:
            order.append(fixed.pop(place))
        elif free:
            order.append(free.pop(0))
    return order + [fixed[place] for place in sorted(fixed)]


class Jobs:
    """The jobs of peer ``me``. ``learn`` makes a machine of a job known to the peer table."""

    def __init__(
        self, me: Identity, swarm: Membership, rng: Random, learn: Learn, measured: Callable[[], Identity]
    ) -> None:
        self.me = me
        self.id = me.peer
        self.peers = swarm.peers
        self.learn = learn
        self.directory = JobDirectory(me, self.peers, swarm.members, swarm.anti_entropy, self._awaited)
        self.participants: dict[ConnId, LocalParticipant] = {}
        self.teams = HeartbeatRelay(self.directory, self.peers, self.participants, measured)
        self.past: dict[str, list[Participant]] = {}  # processes of ours that have left rounds which go on
        self.proposals: dict[str, Proposal] = {}
        self.promises: dict[str, Promise] = {}
        self.rounds: dict[str, Round] = {}
        self.deadline = math.inf
        self._rng = rng
        self._changed: dict[str, tuple[frozenset[tuple[PeerId, int]], float]] = {}
        """Who waits for a job or is in its round, and since when: who leaves a round may come back."""
        self._not_before: dict[str, float] = {}  # when to propose again, after a round that was not agreed on
        self._again: dict[str, float] = {}  # when to look at a job again
        self._rounds_proposed = 0
        self._overflow_reported = 0
        self._warn_at = -math.inf
        self._numbers = rng.randrange(1 << 30)  # the last local participant's; unlike a former instance's
        self.events: dict[type, Callable[..., None]] = {JobAsked: self._asked, JobClosed: self._closed}
        self._requests: dict[type, Callable[[JobAsked, Any, float, list[Effect]], None]] = {
            local.JobJoin: self._join,
            local.JobLeave: self._leave,
            local.JobLook: self._look,
            local.JobClose: self._close,
            local.StoreRequest: self._store,
            local.TeamSay: self._say,
        }
        self._handlers: dict[type[Control], Callable[[PeerId, Any, float, list[Effect]], None]] = {
            JobRow: self._on_row,
            RoundPropose: self._on_propose,
            RoundVote: self._on_vote,
            RoundDecide: self._on_decide,
            StoreAsk: self._on_store_ask,
            StoreAnswer: self._on_store_answer,
            TeamBeat: self.teams.heard,
        }
        self.messages = dict.fromkeys(self._handlers, self._received)

    @property
    def busy(self) -> bool:
        """Whether somebody here takes part in a job, or others may need the keys that are here."""
        return bool(self.participants or self.rounds)

    def _received(self, peer: PeerId, message: Control, now: float, out: list[Effect]) -> None:
        self._handlers[type(message)](peer, message, now, out)
        self._arm()

    def moved(self, me: Identity) -> None:
        self.me = self.directory.me = me

    # ------------------------------------------------------- what local processes ask
    def _asked(self, event: JobAsked, now: float, out: list[Effect]) -> None:
        self._requests[type(event.message)](event, event.message, now, out)
        self._arm()

    def _join(self, event: JobAsked, join: local.JobJoin, now: float, out: list[Effect]) -> None:
        before = self._remove(event.conn, False, "it begins anew", now, out)
        if before not in ("", join.job):
            self._publish(before, now, out)
            self._consider(before, now, out)
        refusal = self._refusal(join)
        if refusal:
            out.append(TellProcess(event.conn, local.JobFailed(code="ConfigError", text=refusal)))
            if before == join.job:
                self._publish(join.job, now, out)
            return
        self._numbers += 1
        one = LocalParticipant(event.conn, event.pid, self._numbers, join, now, now + FIRST_NOTE_S)
        one.until = now + join.timeout_s
        if join.member:
            one.state = ParticipantState.MEMBER
        if any(map(closed_in, self.directory.of(join.job).values())):
            one.apart_until = now + CLOSING_S
        self.participants[event.conn] = one
        self._publish(join.job, now, out)
        for row in self.directory.known(join.job).values():
            self._meet(row, now, out)
        self._consider(join.job, now, out)

    def _refusal(self, join: local.JobJoin) -> str:
        mine = len(self._of(join.job))
        if mine + len(self.past.get(join.job, ())) >= limits.PARTICIPANTS:
            return f"job {join.job!r}: {mine} processes of this machine take part, which is the limit"
        if join.low > join.high:
            return f"job {join.job!r}: at least {join.low} and at most {join.high} cannot be"
        if join.place >= join.high:
            return f"job {join.job!r}: {join.place} is not one of its {join.high} places, counted from 0"
        return ""

    def _leave(self, event: JobAsked, leave: local.JobLeave, now: float, out: list[Effect]) -> None:
        self._depart(event.conn, leave.clean, leave.reason, now, out)

    def _closed(self, event: JobClosed, now: float, out: list[Effect]) -> None:
        for round_ in self.rounds.values():
            round_.store.closed(event.conn)
        self._depart(event.conn, event.clean, event.reason, now, out)
        self._arm()

    def _depart(self, conn: ConnId, clean: bool, reason: str, now: float, out: list[Effect]) -> None:
        job = self._remove(conn, clean, reason, now, out)
        if job:
            self._publish(job, now, out)
            self._consider(job, now, out)

    def _remove(self, conn: ConnId, clean: bool, reason: str, now: float, out: list[Effect]) -> str:
        one = self.participants.pop(conn, None)
        if one is None:
            return ""
        self.teams.departed(one, clean, reason, now, out)
        if one.round or one.bound:
            self.past.setdefault(one.join.job, []).append(one.gone(clean, reason, now))
        return one.join.job

    def _look(self, event: JobAsked, look: local.JobLook, now: float, out: list[Effect]) -> None:
        one = self.participants.get(event.conn)
        round_ = self.rounds.get(one.round) if one is not None else None
        waiting = 0
        team = one is not None and self.teams.runs(one.join.team)
        if one is not None and round_ is not None and not team:
            room = one.join.high - len(round_.message.seats) + len(round_.gone)
            waiting = min(max(0, room), len(self._waiting(one)))
        out.append(TellProcess(event.conn, local.JobSeen(req=look.req, waiting=waiting, team=team)))

    def _say(self, event: JobAsked, say: local.TeamSay, now: float, out: list[Effect]) -> None:
        one = self.participants.get(event.conn)
        if one is not None and one.join.member:
            self.teams.said(one, say.beat, now, out)

    def _close(self, event: JobAsked, close: local.JobClose, now: float, out: list[Effect]) -> None:
        """All who take part now, here and elsewhere, are to begin no further round."""
        job = close.job
        one = self.participants.get(event.conn)
        gone = list[Participant]()
        if one is None or one.join.job != job:  # it has just given up, and others still wait
            self._numbers += 1
            left = {"id": self._numbers, "pid": event.pid, "state": ParticipantState.LEFT, "closed": True}
            rest = {"slots": 1, "place": -1, "low": 0, "high": 0, "round": "", "waited_s": 0.0, "text": ""}
            gone = [Participant.model_validate(left | rest)]
        text = f"process {event.pid} on {self.me.name} has closed job {job!r}: {close.reason}"
        self._shut(job, text, now, out, event.conn, *gone)

    def _store(self, event: JobAsked, request: local.StoreRequest, now: float, out: list[Effect]) -> None:
        round_ = self.rounds.get(request.round)
        if round_ is None:
            text = f"the round {request.round[:8]} of the job is over on {self.me.name}, or never was there"
            outcome = StoreOutcome(code="PeerUnreachable", text=text)
            out.append(TellProcess(event.conn, local.StoreReply(req=request.req, outcome=outcome)))
        else:
            round_.store.request(event.conn, request.req, request.call, now, out)

    # ------------------------------------------------------------------ who takes part
    def _of(self, job: str) -> list[LocalParticipant]:
        return [one for one in self.participants.values() if one.join.job == job]

    def _publish(self, job: str, now: float, out: list[Effect], *more: Participant) -> None:
        """Tell the neighbours who takes part here, and this once of ``more``."""
        parties = [*(one.record(now) for one in self._of(job)), *self.past.get(job, ())]
        row = self.directory.publish(job, [*parties, *more], now, in_use=bool(parties))
        self._report_overflow(now, out)
        neighbours = self.peers.reachable()
        if len(neighbours) > PUSHES:
            inside = [peer for peer in self.directory.of(job) if self.peers.is_up(peer)]
            neighbours = list(dict.fromkeys(inside + self._rng.sample(neighbours, PUSHES)))
        out.extend(Send(peer, row) for peer in neighbours)
        self._review(job, self.id, now, out)

    def _on_row(self, peer: PeerId, row: JobRow, now: float, out: list[Effect]) -> None:
        before = self.directory.of(row.job).get(row.who.peer)
        outcome = self.directory.merge(row, now)
        self._report_overflow(now, out)
        if outcome == Merge.REFUTE:
            self._publish(row.job, now, out)
        if outcome != Merge.STORED:
            return
        self._meet(row, now, out)
        # Who was closed before this machine heard of it concerns those that were there then.
        if before is not None and closed_in(row) - closed_in(before) and self._open(row.job):
            self._shut(row.job, f"job {row.job!r} was closed on {row.who.name}", now, out)
        self._review(row.job, row.who.peer, now, out)
        self._consider(row.job, now, out)

    def _report_overflow(self, now: float, out: list[Effect]) -> None:
        table = self.directory
        if table.evicted + table.dropped == self._overflow_reported or now < self._warn_at:
            return
        self._overflow_reported = table.evicted + table.dropped
        self._warn_at = now + FULL_WARNING_INTERVAL_S
        out.append(Warn(table.full_text()))

    def _awaited(self, job: str, peer: PeerId) -> bool:
        return any(round_.message.job == job and round_.awaits(peer) for round_ in self.rounds.values())

    def _meet(self, row: JobRow, now: float, out: list[Effect]) -> None:
        denied = row.who.peer in self.peers.denied or self.id in row.denies
        if row.who.peer == self.id or denied or not self._of(row.job):
            return
        if any(one.state in (ParticipantState.WAITING, ParticipantState.MEMBER) for one in row.parties):
            if row.who.key:
                out.append(AuthoriseKey(row.who.key))
            self.learn(row.who, now, out)

    def _review(self, job: str, peer: PeerId, now: float, out: list[Effect], why: str = "") -> None:
        """Note who of a machine has left the rounds of a job, and drop those that are over."""
        row = None if why else self.directory.get(job, peer)
        if row is None and not why:
            return
        over = False
        for round_ in [r for r in self.rounds.values() if r.message.job == job]:
            for news in round_.leaves(peer, row, why):
                conns = round_.conns.values()
                out.extend(TellProcess(conn, news) for conn in conns if conn in self.participants)
            if round_.over:
                del self.rounds[round_.message.round]
                over = True
        if over and self._forget_past(job):
            self._publish(job, now, out)

    def _forget_past(self, job: str) -> bool:
        """Forget who has left rounds that are over; whether there was anybody."""
        before = self.past.pop(job, [])
        past = [one for one in before if one.round in self.rounds or one.round in self.promises]
        if past:
            self.past[job] = past
        return len(past) < len(before)

    def _waiting(self, mine: LocalParticipant) -> Waiting:
        """Who could begin a round with a local process, itself among them."""
        if self.id in self.directory.excluded(mine.join.job):
            return []
        listed = self.directory.listed(mine.join.job)
        waiting = [(who.peer, one) for who, one in listed if one.state == ParticipantState.WAITING]
        fitting = [item for item in waiting if mine.same_size(item[1]) and not item[1].closed]
        return without_rivals([item for item in fitting if item[0] == self.id or self.peers.is_up(item[0])])

    def _is_full(self, mine: LocalParticipant) -> bool:
        listed = self.directory.listed(mine.join.job)
        running = sum(one.state == ParticipantState.RUNNING for _, one in listed)
        return mine.state == ParticipantState.WAITING and mine.join.stays and running >= mine.join.high

    # ------------------------------------------------------------------- closing a job
    def _open(self, job: str) -> list[LocalParticipant]:
        return [one for one in self._of(job) if not one.closed]

    def _shut(
        self, job: str, why: str, now: float, out: list[Effect], but: ConnId | None = None, *more: Participant
    ) -> None:
        """The job is closed for all who take part in it here; the other machines are told."""
        for one in [one for one in self._open(job) if now >= one.apart_until]:
            one.closed = True
            spare = self._is_full(one) and not one.apart_until
            if one.conn != but:
                out.append(TellProcess(one.conn, local.JobOver(job=job, spare=spare, text=limits.clip(why))))
        self._publish(job, now, out, *more)

    def _refuse_late(self, job: str, now: float, out: list[Effect]) -> None:
        """Turn away who came after the job was closed, if processes of that one are still there."""
        late = [one for one in self._open(job) if one.state == ParticipantState.WAITING and not one.bound]
        closed = [(who, one) for who, one in self.directory.listed(job) if one.closed and one.state in LIVE]
        left = [f"process {one.pid} on {who.name}" for who, one in closed]
        if not late or not left:
            return
        at = max(one.since for one in late) + CLOSING_S
        if now >= at:
            text = f"job {job!r} was closed, but {left[0]} is still in it; wait for that, or name another job"
            self._shut(job, text, now, out)
        else:
            self._again[job] = at

    def _refuse_rivals(self, job: str, now: float, out: list[Effect]) -> None:
        listed = self.directory.listed(job)
        for one in [one for one in self._of(job) if not one.round and not one.bound]:
            other = one.rival(self.id, listed)
            if other:
                text = (
                    f"place {one.join.place} of job {job!r} belongs to {other}; process {one.pid} on "
                    f"{self.me.name} claims it too. Give each its own, or none"
                )
                out.append(TellProcess(one.conn, local.JobFailed(code="DuplicateIdentity", text=text)))
                del self.participants[one.conn]
                self._publish(job, now, out)

    # ------------------------------------------------- agreeing on a round: the proposer
    def _consider(self, job: str, now: float, out: list[Effect]) -> None:
        """Propose a round if enough are there and it is on this machine to do so."""
        if self.id not in self.directory.excluded(job):  # else the denial is the reason to report
            self._refuse_rivals(job, now, out)
        self._refuse_late(job, now, out)
        mine = [one for one in self._open(job) if one.state == ParticipantState.WAITING]
        if not mine:
            self._changed.pop(job, None)
            self._not_before.pop(job, None)
            return
        if any(one.bound for one in mine):
            return
        if self.teams.runs(mine[0].join.team):  # its workers join that team by themselves
            self._propose(job, [(self.id, mine[0].record(now))], now, out)
            return
        listed = self.directory.listed(job)
        waiting = self._waiting(mine[0])
        join = mine[0].join
        running = {(who.peer, one.id) for who, one in listed if one.state == ParticipantState.RUNNING}
        who = frozenset(running | {(peer, one.id) for peer, one in waiting})
        if self._changed.get(job, (None,))[0] != who:
            self._changed[job] = (who, now)
        if running or len(waiting) < join.low or min(peer for peer, _ in waiting) != self.id:
            return
        patience = join.last_call_s if len(waiting) < join.high else 0.0
        at = max(self._not_before.get(job, 0.0), self._changed[job][1] + patience)
        if now < at:
            self._again[job] = at
            return
        ages = {peer: self.directory.age_s(job, peer, now) for peer, _ in waiting}
        waiting.sort(key=lambda item: (-item[1].waited_s - ages[item[0]], item[0], item[1].id))
        names = {who.peer: who.name for who, _ in listed}
        self._propose(job, arrange(waiting[: join.high], names), now, out)

    def _propose(self, job: str, order: Waiting, now: float, out: list[Effect]) -> None:
        self._rounds_proposed += 1
        seed = f"{self.me.instance} {self._rounds_proposed}".encode()
        peers = list(dict.fromkeys(peer for peer, _ in order))
        seats = [(peers.index(peer), one.id, one.slots) for peer, one in order]
        round_id = blake3(seed, derive_key_context="frogzmq 2026 v1 round").hexdigest(16)
        message = RoundPropose(job=job, round=round_id, peers=peers, seats=seats)
        if len(peers) > limits.ROUND_PEERS or self._objection(message):
            self._postpone(job, now)
            return
        self.proposals[message.round] = Proposal(message, now + PATIENCE_S, now + REPEAT_S)
        out.extend(Send(peer, message) for peer in peers if peer != self.id)
        self._on_propose(self.id, message, now, out)

    def _postpone(self, job: str, now: float) -> None:
        self._not_before[job] = self._again[job] = now + self._rng.uniform(*RETRY_S)

    def _on_vote(self, peer: PeerId, vote: RoundVote, now: float, out: list[Effect]) -> None:
        proposal = self.proposals.get(vote.round)
        if proposal is None:
            if vote.yes:
                go = vote.round in self.rounds
                out.append(Send(peer, RoundDecide(job=vote.job, round=vote.round, go=go)))
        elif not vote.yes:
            self._decide(proposal, False, now, out)
        elif peer in proposal.message.peers:
            proposal.agreed.add(peer)
            if len(proposal.agreed) == len(proposal.message.peers):
                self._decide(proposal, True, now, out)

    def _decide(self, proposal: Proposal, go: bool, now: float, out: list[Effect]) -> None:
        message = proposal.message
        del self.proposals[message.round]
        decision = RoundDecide(job=message.job, round=message.round, go=go)
        out.extend(Send(peer, decision) for peer in message.peers if peer != self.id)
        if not go:
            self._postpone(message.job, now)
        self._on_decide(self.id, decision, now, out)

    # ------------------------------------------- agreeing on a round: every machine in it
    def _on_propose(self, peer: PeerId, message: RoundPropose, now: float, out: list[Effect]) -> None:
        why = "" if message.round in self.rounds else self._objection(message)
        vote = RoundVote(job=message.job, round=message.round, yes=not why, text=why)
        if not why and message.round not in self.rounds:
            self.promises[message.round] = Promise(message, peer, now + REPEAT_S, self._listed(message))
            for one in self._named(message):
                one.bound = message.round
        if peer == self.id:
            self._on_vote(peer, vote, now, out)
        else:
            out.append(Send(peer, vote))

    def _named(self, message: RoundPropose) -> list[LocalParticipant]:
        ids = {number for index, number, _ in message.seats if message.peers[index] == self.id}
        return [one for one in self.participants.values() if one.id in ids]

    def _objection(self, message: RoundPropose) -> str:
        """Why this machine does not agree; empty: it does."""
        rows = self.directory.of(message.job)
        if self.id not in message.peers or any(n >= len(message.peers) for n, _, _ in message.seats):
            return f"{self.me.name} has no place in it"
        for index, number, _ in message.seats:
            peer = message.peers[index]
            row = rows.get(peer)
            states = [one.state for one in row.parties if one.id == number] if row is not None else []
            if not states or states[0] != ParticipantState.WAITING:
                return f"{self.me.name} has not heard yet that {self._name(peer)} takes part"
            if peer != self.id and not self.peers.is_up(peer):
                return f"{self.me.name} does not reach {self._name(peer)} yet"
        named = self._named(message)
        mine = sum(message.peers[index] == self.id for index, _, _ in message.seats)
        if len(named) != mine or any(one.round or one.bound not in ("", message.round) for one in named):
            return f"{self.me.name} is bound to another round"
        return ""

    def _name(self, peer: PeerId) -> str:
        who = self.peers.who(peer)
        return who.name if who is not None else peer

    def _listed(self, message: RoundPropose) -> list[local.RoundParticipant]:
        """Who takes part in a round, as its processes are told."""
        rows = self.directory.of(message.job)
        listed = []
        for index, number, slots in message.seats:
            row = rows[message.peers[index]]
            who = row.who
            pid = next(one.pid for one in row.parties if one.id == number)
            address = who.endpoints[0] if who.endpoints else who.local_endpoint
            listed.append(
                local.RoundParticipant(peer=who.peer, name=who.name, address=address, slots=slots, pid=pid)
            )
        return listed

    def _on_decide(self, peer: PeerId, decision: RoundDecide, now: float, out: list[Effect]) -> None:
        promise = self.promises.get(decision.round)
        if promise is not None and promise.proposer == peer:
            if decision.go:
                self._begin(promise, now, out)
            else:
                self._release(promise, now, out)

    def _release(self, promise: Promise, now: float, out: list[Effect]) -> None:
        """A round does not come about: its processes wait again."""
        message = promise.message
        del self.promises[message.round]
        for one in self._named(message):
            one.bound = ""
        self._forget_past(message.job)
        self._consider(message.job, now, out)

    def _begin(self, promise: Promise, now: float, out: list[Effect]) -> None:
        message = promise.message
        del self.promises[message.round]
        round_ = Round(message, RoundStore(message.round, self.id, message.peers, self._name))
        self.rounds[message.round] = round_
        named = {one.id: one for one in self._named(message)}
        for place, (index, number, _) in enumerate(message.seats):
            one = named.get(number) if message.peers[index] == self.id else None
            if one is not None:
                one.state = ParticipantState.RUNNING
                one.round = message.round
                one.bound = ""
                one.apart_until = 0.0  # a round begins when nobody is left in the last one
                round_.conns[place] = one.conn
                formed = local.JobFormed(round=message.round, here=place, seats=promise.participants)
                out.append(TellProcess(one.conn, formed))
        self._publish(message.job, now, out)
        for peer in message.peers:
            why = "" if self.directory.get(message.job, peer) else "its machine was lost as the round began"
            if why:  # it died after it had agreed
                round_.store.peer_down(peer, why, out)
            self._review(message.job, peer, now, out, why)

    def _on_store_ask(self, peer: PeerId, ask: StoreAsk, now: float, out: list[Effect]) -> None:
        promise = self.promises.get(ask.round)
        if promise is not None and peer in promise.message.peers:
            self._begin(promise, now, out)  # who asks its store has heard that the round begins
        round_ = self.rounds.get(ask.round)
        if round_ is not None:
            round_.store.asked(peer, ask, now, out)
        else:
            text = f"{self.me.name} has restarted since the round began, or everybody had left it there"
            outcome = StoreOutcome(code="PeerUnreachable", text=text)
            out.append(Send(peer, StoreAnswer(round=ask.round, n=ask.n, outcome=outcome)))

    def _on_store_answer(self, peer: PeerId, answer: StoreAnswer, now: float, out: list[Effect]) -> None:
        round_ = self.rounds.get(answer.round)
        if round_ is not None:
            round_.store.answered(peer, answer, out)

    # ------------------------------------------------------------------------- machines
    def peer_up(self, peer: PeerId, now: float, out: list[Effect]) -> None:
        who = self.peers.who(peer)
        assert who is not None
        self.directory.link_up(who)
        for round_ in self.rounds.values():
            if peer in round_.message.peers:
                round_.store.peer_up(peer, now, out)
        self._consider_all(now, out)

    def member_departed(self, peer: PeerId, now: float, out: list[Effect]) -> None:
        """The failure detector has declared a machine dead, or the machine has left or restarted."""
        self.directory.remove_if_dead(peer)
        self._consider_all(now, out)

    def denials_changed(self, now: float, out: list[Effect]) -> None:
        """This machine has denied or allowed another one, which its records tell the others."""
        for job in self._local_jobs():
            self._publish(job, now, out)
            for row in self.directory.known(job).values():
                self._meet(row, now, out)
        self._consider_all(now, out)

    def _local_jobs(self) -> list[str]:
        return list(dict.fromkeys(one.join.job for one in self.participants.values()))

    def _consider_all(self, now: float, out: list[Effect]) -> None:
        for job in self._local_jobs():
            self._consider(job, now, out)
        self._arm()

    def peer_down(self, down: PeerDown, now: float, out: list[Effect]) -> None:
        peer = down.peer
        self.directory.link_down(peer)
        self.teams.peer_down(peer, down.reason, now, out)
        for proposal in [p for p in self.proposals.values() if peer in p.message.peers]:
            self._decide(proposal, False, now, out)
        for promise in [p for p in self.promises.values() if p.proposer == peer]:
            self._release(promise, now, out)
        for round_ in [r for r in self.rounds.values() if peer in r.message.peers]:
            round_.store.peer_down(peer, down.reason, out)
        for job in dict.fromkeys(round_.message.job for round_ in self.rounds.values()):
            self._review(job, peer, now, out, why=down.reason or "its machine is gone")
        self.member_departed(peer, now, out)

    # ----------------------------------------------------------------------------- time
    def tick(self, now: float, out: list[Effect]) -> None:
        for round_ in self.rounds.values():
            if now >= round_.store.deadline:
                round_.store.tick(now, out)
        if now >= self.directory.deadline:
            for job in self.directory.expire(now):
                self._publish(job, now, out)
            self._consider_all(now, out)
        if now >= self.teams.deadline:
            self.teams.report_outsiders(now, out)
        self._tick_rounds(now, out)
        for one in self._unsettled():
            if now >= min(one.until, one.note_at):
                self._tick_waiting(one, now, out)
        self._arm()

    def _tick_rounds(self, now: float, out: list[Effect]) -> None:
        for proposal in list(self.proposals.values()):
            if now >= proposal.until:
                self._decide(proposal, False, now, out)
            elif now >= proposal.repeat_at:
                proposal.repeat_at = now + REPEAT_S
                silent = [p for p in proposal.message.peers if p not in proposal.agreed and p != self.id]
                out.extend(Send(peer, proposal.message) for peer in silent)
        for promise in self.promises.values():
            if now >= promise.repeat_at and promise.proposer != self.id:
                promise.repeat_at = now + REPEAT_S
                vote = RoundVote(job=promise.message.job, round=promise.message.round, yes=True, text="")
                out.append(Send(promise.proposer, vote))
        for job in [job for job, at in self._again.items() if now >= at]:
            del self._again[job]
            self._consider(job, now, out)

    def _unsettled(self) -> list[LocalParticipant]:
        """Local processes that wait, and for nothing that is decided already."""
        waiting = [one for one in self.participants.values() if one.state == ParticipantState.WAITING]
        return [one for one in waiting if not one.bound and not one.closed]

    def _tick_waiting(self, one: LocalParticipant, now: float, out: list[Effect]) -> None:
        former = any(other.closed and other.state in LIVE for _, other in self.directory.listed(one.join.job))
        if now >= one.apart_until and not former:
            one.apart_until = 0.0  # whatever is closed from now on is this process's own job
        full = self._is_full(one)
        if full:
            one.until = math.inf
        elif one.spare:  # there is room for it now: its time begins
            one.until = now + one.join.timeout_s
        one.spare = full
        late = now >= one.until
        text = missing_text(one, self.directory, self.peers, late=late)
        if late:
            text = f"nothing began in {one.join.timeout_s:g} s: {text}"
            out.append(TellProcess(one.conn, local.JobFailed(code="DeadlineExceeded", text=text)))
            self._depart(one.conn, False, "it had waited long enough", now, out)
        elif self.teams.runs(one.join.team):  # heard of only since it began to wait
            one.note_at = now + FIRST_NOTE_S
            self._again[one.join.job] = now
        else:
            one.note_at = now + NOTE_S
            out.append(TellProcess(one.conn, local.JobNote(text=text)))

    def _arm(self) -> None:
        """Work out ``deadline``: asked after every event, so not there."""
        times = [self.directory.deadline, self.teams.deadline, *self._again.values()]
        times += [round_.store.deadline for round_ in self.rounds.values()]
        times += [min(proposal.until, proposal.repeat_at) for proposal in self.proposals.values()]
        times += [promise.repeat_at for promise in self.promises.values() if promise.proposer != self.id]
        times += [min(one.note_at, one.until) for one in self._unsettled()]
        self.deadline = min(times)

    def stores(self) -> list[dict[str, object]]:
        return [
            {
                "job": round_.message.job,
                "round": round_.message.round[:8],
                "machines": len(round_.message.peers),
                "left": len(round_.gone),
                "keys": len(round_.store.mine.values),
                "bytes": round_.store.mine.size,
            }
            for round_ in self.rounds.values()
        ]

    def snapshot(self, now: float) -> list[dict[str, object]]:
        return [
            {
                "job": job,
                "machine": record.row.who.name,
                "heard_s_ago": now - record.received_at,
                "parties": [
                    {"pid": one.pid, "ranks": one.slots, "state": str(one.state), "round": one.round[:8]}
                    for one in record.row.parties
                ],
            }
            for (job, _), record in self.directory.records.items()
        ]
