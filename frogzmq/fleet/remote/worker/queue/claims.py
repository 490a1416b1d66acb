"""A worker's rules for the queue: which job it claims, and which assignments it accepts, without I/O.

All workers rank the jobs alike, and each claims only the first one that it is offered. That job therefore
gets its workers in the end, and no two jobs wait for each other's.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from frogzmq.base.types import PeerId
from frogzmq.fabric.wire.launch import Assignment, AssignmentStatus, JobSpec, QueueOffer
from frogzmq.fleet.remote.worker.queue.fair_share import FairShare
from frogzmq.fleet.remote.worker.queue.keeper import CLAIM_S

SILENCE_S = 2 * CLAIM_S  # A keeper that has not answered for this long is forgotten, along with the claim.


class Candidate(NamedTuple):
    """A job that a keeper has offered."""

    offer: QueueOffer
    spec: JobSpec
    owner: PeerId
    keeper: PeerId


class Answer(NamedTuple):
    """What follows from a keeper's latest reply."""

    at: float
    offers: list[Candidate]
    statuses: dict[str, AssignmentStatus]
    has_assignment: bool  #: Whether it has assigned a job to this worker that could not start yet.


class Claims:
    """One worker's view of the queue. It is rebuilt after a restart from the keepers' replies."""

    def __init__(self, fair_share: FairShare) -> None:
        self._fair_share = fair_share
        self._answers: dict[PeerId, Answer] = {}
        self._held: Candidate | None = None  # its keeper may count this worker
        self._sent: Candidate | None = None

    @property
    def keepers(self) -> list[PeerId]:
        """The keepers that have to be asked in every poll."""
        return list(self._answers)

    @property
    def first(self) -> Candidate | None:
        offered = [job for answer in self._answers.values() for job in answer.offers]
        return min(
            offered, key=lambda job: (self._fair_share.rank(job.owner, job.offer), job.keeper), default=None
        )

    @property
    def has_assignment(self) -> bool:
        return any(answer.has_assignment for answer in self._answers.values())

    @property
    def is_bound(self) -> bool:
        """Whether a keeper may count on this worker."""
        return self._held is not None or self.has_assignment

    def begin_poll(self, fits: Callable[[JobSpec], bool], now: float) -> None:
        """Choose this poll's claim. ``fits`` tests whether a job could start now."""
        self._answers = {peer: last for peer, last in self._answers.items() if now - last.at < SILENCE_S}
        if self._held and self._held.keeper not in self._answers:
            self._held = None
        self._sent = self._wanted(fits)
        self._held = self._held or self._sent

    def claim_for(self, keeper: PeerId) -> str | None:
        return self._sent.spec.id if self._sent and self._sent.keeper == keeper else None

    def statuses_for(self, keeper: PeerId) -> dict[str, AssignmentStatus]:
        return self._answers[keeper].statuses if keeper in self._answers else {}

    def has_changed(self, fits: Callable[[JobSpec], bool]) -> bool:
        """Return whether the next poll would make or withdraw a claim."""
        return self._wanted(fits) != self._sent

    def _wanted(self, fits: Callable[[JobSpec], bool]) -> Candidate | None:
        """Return the job to claim. A later one never overtakes the first, or large jobs would not start."""
        first = self.first
        if first is None or self.has_assignment or not fits(first.spec):
            return None
        return first if self._held in (None, first) else None  # the previous claim is withdrawn first

    def on_answer(self, keeper: PeerId, answer: Answer) -> None:
        """Handle a reply to this poll's request. A keeper counts a claim only for a job that it offers."""
        self._answers[keeper] = answer
        if not (answer.offers or answer.statuses or answer.has_assignment):
            del self._answers[keeper]
        is_claim_over = self._sent is None or self._held not in answer.offers
        if self._held and self._held.keeper == keeper and is_claim_over:
            self._held = None


def assigned_spec(spec: JobSpec, keeper: PeerId, assignment: Assignment, me: PeerId) -> JobSpec | None:
    """Return a job as ``keeper`` has assigned it, or None if its instruction forbids that."""
    workers, attempt = assignment.workers, assignment.attempt
    is_complete = spec.min_nodes <= len({*workers}) <= spec.max_nodes
    has_valid_workers = me in workers and set(workers) <= set(spec.workers)
    if keeper not in spec.keepers or not has_valid_workers or not is_complete:
        return None
    if attempt is not None:
        is_allowed = spec.retries and attempt.number <= spec.retries + 1 and attempt.keeper in spec.keepers
        if not is_allowed or attempt.id != assignment.id:
            return None
        spec = spec.model_copy(update={"id": attempt.id, "attempt": attempt})
    if spec.max_nodes > spec.min_nodes:  # the others can join it like any elastic job
        return spec.model_copy(update={"unwilling": [peer for peer in spec.workers if peer not in workers]})
    return spec.model_copy(update={"workers": list(workers)})
