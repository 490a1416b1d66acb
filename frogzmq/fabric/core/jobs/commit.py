"""The two-phase commit by which the machines of a job agree to start a round.

The *coordinator* proposes a round, and every machine in the proposal must vote yes. A yes vote is a *promise*
that binds the machine until it receives the decision. The vote must be unanimous, so no quorum is needed, and
a job with two machines works like one with fifty. If the coordinator fails, its decision no longer matters,
because the round cannot run without it.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Container, Mapping
from dataclasses import dataclass, field

from blake3 import blake3

from frogzmq.base.types import ConnId, PeerId
from frogzmq.fabric.core.connections.table import PeerTable
from frogzmq.fabric.core.effects import Effect, Send
from frogzmq.fabric.core.jobs.directory import JobDirectory
from frogzmq.fabric.core.jobs.participants import LocalParticipant
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.messages import jobs

RETRANSMIT_INTERVAL_S = 1.0  # for proposals and votes
VOTE_TIMEOUT_S = 8.0  # how long the coordinator waits for all votes

# (machine, participant) for the participants that could start a round
Candidates = list[tuple[PeerId, jobs.Participant]]


@dataclass(slots=True)
class Proposal:
    """A round that this machine has proposed as coordinator, and the yes votes received so far."""

    message: jobs.RoundPropose
    deadline: float
    retransmit_at: float
    yes_votes: set[PeerId] = field(default_factory=set)


@dataclass(slots=True)
class Promise:
    """A proposed round that this machine has voted for. The ``coordinator`` makes the decision."""

    message: jobs.RoundPropose
    coordinator: PeerId
    retransmit_at: float
    # Captured at the time of the vote, because a participant may have left by the time that the round starts.
    participants: list[jobs.RoundParticipant]


def participants_on(message: jobs.RoundPropose, peer: PeerId) -> dict[int, int]:
    """Return the ids of a round's participants on one machine, by node rank."""
    entries = enumerate(message.participants)
    return {node_rank: id_ for node_rank, (index, id_, _) in entries if message.peers[index] == peer}


class TwoPhaseCommit:
    """Decides proposed rounds, as their coordinator or as a voter.

    Each promise ends with one call of ``on_commit`` or ``on_abort``. Until then, the round's local
    participants have it as their ``promised_round``. The caller keeps ``participants`` and the ids of the
    ``running_rounds`` up to date.
    """

    def __init__(
        self,
        directory: JobDirectory,
        peers: PeerTable,
        participants: Mapping[ConnId, LocalParticipant],
        running_rounds: Container[str],
        on_commit: Callable[[Promise, float, list[Effect]], None],
        on_abort: Callable[[Promise, float, list[Effect]], None],
    ) -> None:
        self.promises: dict[str, Promise] = {}
        self._proposals: dict[str, Proposal] = {}
        self._rounds_proposed = 0
        self._id = peers.me.peer
        self._directory = directory
        self._peers = peers
        self._participants = participants
        self._running_rounds = running_rounds
        self._on_commit = on_commit
        self._on_abort = on_abort

    @property
    def deadline(self) -> float:
        times = [min(proposal.deadline, proposal.retransmit_at) for proposal in self._proposals.values()]
        times += [
            promise.retransmit_at for promise in self.promises.values() if promise.coordinator != self._id
        ]
        return min(times, default=math.inf)

    def tick(self, now: float, out: list[Effect]) -> None:
        """Abort the proposals that have timed out, and retransmit proposals and votes."""
        for proposal in list(self._proposals.values()):
            if now >= proposal.deadline:
                self._decide(proposal, False, now, out)
            elif now >= proposal.retransmit_at:
                proposal.retransmit_at = now + RETRANSMIT_INTERVAL_S
                voted = {self._id, *proposal.yes_votes}
                out.extend(
                    Send(peer, proposal.message) for peer in proposal.message.peers if peer not in voted
                )
        for promise in self.promises.values():
            if now >= promise.retransmit_at and promise.coordinator != self._id:
                promise.retransmit_at = now + RETRANSMIT_INTERVAL_S
                vote = jobs.RoundVote(job=promise.message.job, round=promise.message.round, yes=True, text="")
                out.append(Send(promise.coordinator, vote))

    def peer_down(self, peer: PeerId, now: float, out: list[Effect]) -> None:
        for proposal in [p for p in self._proposals.values() if peer in p.message.peers]:
            self._decide(proposal, False, now, out)
        for promise in [p for p in self.promises.values() if p.coordinator == peer]:
            self._resolve(promise, False, now, out)

    # ------------------------------------------------------------------ the coordinator
    def propose(self, job: str, order: Candidates, now: float, out: list[Effect]) -> bool:
        """Propose a round with the participants in ``order``. Return False if it cannot be proposed now."""
        self._rounds_proposed += 1
        seed = f"{self._peers.me.instance} {self._rounds_proposed}".encode()
        peers = list(dict.fromkeys(peer for peer, _ in order))
        entries = [(peers.index(peer), participant.id, participant.num_ranks) for peer, participant in order]
        round_id = blake3(seed, derive_key_context="frogzmq 2026 v1 round").hexdigest(16)
        message = jobs.RoundPropose(job=job, round=round_id, peers=peers, participants=entries)
        if len(peers) > limits.ROUND_PEERS or self._objection(message):
            return False
        self._proposals[message.round] = Proposal(message, now + VOTE_TIMEOUT_S, now + RETRANSMIT_INTERVAL_S)
        out.extend(Send(peer, message) for peer in peers if peer != self._id)
        self.on_propose(self._id, message, now, out)
        return True

    def on_vote(self, voter: PeerId, vote: jobs.RoundVote, now: float, out: list[Effect]) -> None:
        """Count a vote. A yes vote that arrives after the decision is answered with that decision."""
        proposal = self._proposals.get(vote.round)
        if proposal is None:
            if vote.yes:
                commit = vote.round in self._running_rounds
                out.append(Send(voter, jobs.RoundDecide(job=vote.job, round=vote.round, commit=commit)))
        elif not vote.yes:
            self._decide(proposal, False, now, out)
        elif voter in proposal.message.peers:
            proposal.yes_votes.add(voter)
            if len(proposal.yes_votes) == len(proposal.message.peers):
                self._decide(proposal, True, now, out)

    def _decide(self, proposal: Proposal, commit: bool, now: float, out: list[Effect]) -> None:
        message = proposal.message
        del self._proposals[message.round]
        decision = jobs.RoundDecide(job=message.job, round=message.round, commit=commit)
        out.extend(Send(peer, decision) for peer in message.peers if peer != self._id)
        self.on_decide(self._id, decision, now, out)

    # ------------------------------------------------------- every machine in the round
    def on_propose(self, peer: PeerId, message: jobs.RoundPropose, now: float, out: list[Effect]) -> None:
        reason = "" if message.round in self._running_rounds else self._objection(message)
        vote = jobs.RoundVote(job=message.job, round=message.round, yes=not reason, text=reason)
        if not reason and message.round not in self._running_rounds:
            self.promises[message.round] = Promise(
                message, peer, now + RETRANSMIT_INTERVAL_S, self._round_participants(message)
            )
            for participant in self._included_participants(message):
                participant.promised_round = message.round
        if peer == self._id:
            self.on_vote(peer, vote, now, out)
        else:
            out.append(Send(peer, vote))

    def _included_participants(self, message: jobs.RoundPropose) -> list[LocalParticipant]:
        """Return the local participants that a proposal includes."""
        ids = set(participants_on(message, self._id).values())
        return [participant for participant in self._participants.values() if participant.id in ids]

    def _objection(self, message: jobs.RoundPropose) -> str:
        """Return the reason why this machine votes against a proposal, or an empty string to vote for it."""
        name = self._peers.me.name
        rows = self._directory.eligible_records(message.job)
        if self._id not in message.peers or any(n >= len(message.peers) for n, _, _ in message.participants):
            return f"{name} is not part of the proposed round"
        for index, participant_id, _ in message.participants:
            peer = message.peers[index]
            entries = rows[peer].participants if peer in rows else []
            states = [entry.state for entry in entries if entry.id == participant_id]
            if not states or states[0] != jobs.ParticipantState.WAITING:
                return f"{name} does not know yet that {self._peers.name_of(peer)} is waiting"
            if peer != self._id and not self._peers.is_up(peer):
                return f"{name} cannot reach {self._peers.name_of(peer)} yet"
        included = self._included_participants(message)
        if len(included) != len(participants_on(message, self._id)) or any(
            participant.round or participant.promised_round not in ("", message.round)
            for participant in included
        ):
            return f"{name} is already committed to another round"
        return ""

    def _round_participants(self, message: jobs.RoundPropose) -> list[jobs.RoundParticipant]:
        """Build the list of a round's participants that is sent to the local processes."""
        entries = self._directory.participants(message.job)
        listed = {(machine.peer, entry.id): (machine, entry.pid) for machine, entry in entries}
        participants = []
        for index, participant_id, num_ranks in message.participants:
            machine, pid = listed[message.peers[index], participant_id]
            address = machine.endpoints[0] if machine.endpoints else machine.local_endpoint
            participants.append(
                jobs.RoundParticipant(
                    peer=machine.peer, name=machine.name, address=address, num_ranks=num_ranks, pid=pid
                )
            )
        return participants

    def on_decide(self, peer: PeerId, decision: jobs.RoundDecide, now: float, out: list[Effect]) -> None:
        promise = self.promises.get(decision.round)
        if promise is not None and promise.coordinator == peer:
            self._resolve(promise, decision.commit, now, out)

    def on_store_request(self, peer: PeerId, round_id: str, now: float, out: list[Effect]) -> None:
        """Commit a promised round if one of its machines uses its store, which proves the decision."""
        promise = self.promises.get(round_id)
        if promise is not None and peer in promise.message.peers:
            self._resolve(promise, True, now, out)

    def _resolve(self, promise: Promise, commit: bool, now: float, out: list[Effect]) -> None:
        """Release a promise and its participants, and report the decision."""
        del self.promises[promise.message.round]
        for participant in self._included_participants(promise.message):
            participant.promised_round = ""
        if commit:
            self._on_commit(promise, now, out)
        else:
            self._on_abort(promise, now, out)
