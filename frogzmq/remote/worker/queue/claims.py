"""A worker's rules for the queue: which job it claims, and which assignments it accepts, without I/O.

All workers rank the jobs alike, and each claims only the oldest one that it is offered. That job therefore
gets its workers in the end, and no two jobs wait for each other's.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from frogzmq.remote.worker.queue.keeper import CLAIM_S
from frogzmq.types import PeerId
from frogzmq.wire.launch import JobSpec, Receipt

SILENCE_S = 2 * CLAIM_S  # A keeper that has not answered for this long is forgotten, along with the claim.


class Candidate(NamedTuple):
    """A job that a keeper has offered. The smallest one is the oldest."""

    queued_at: float
    id: str
    gpus: int
    keeper: PeerId


class Answer(NamedTuple):
    """What follows from a keeper's latest reply."""

    at: float
    offer: Candidate | None
    receipts: dict[str, Receipt]
    has_assignment: bool  #: Whether it has assigned a job to this worker that could not start yet.


class Claims:
    """One worker's view of the queue. It is rebuilt after a restart from the keepers' replies."""

    def __init__(self) -> None:
        self._answers: dict[PeerId, Answer] = {}
        self._held: Candidate | None = None  # its keeper may count this worker
        self._sent: Candidate | None = None

    @property
    def keepers(self) -> list[PeerId]:
        """The keepers that have to be asked in every round."""
        return list(self._answers)

    @property
    def oldest(self) -> Candidate | None:
        return min((answer.offer for answer in self._answers.values() if answer.offer), default=None)

    @property
    def has_assignment(self) -> bool:
        return any(answer.has_assignment for answer in self._answers.values())

    @property
    def is_bound(self) -> bool:
        """Whether a keeper may count on this worker."""
        return self._held is not None or self.has_assignment

    def begin_round(self, fits: Callable[[int], bool], now: float) -> None:
        """Choose this round's claim. ``fits`` tests whether a job with so many GPUs could start now."""
        self._answers = {peer: each for peer, each in self._answers.items() if now - each.at < SILENCE_S}
        if self._held and self._held.keeper not in self._answers:
            self._held = None
        self._sent = self._wanted(fits)
        self._held = self._held or self._sent

    def claim_for(self, keeper: PeerId) -> str | None:
        return self._sent.id if self._sent and self._sent.keeper == keeper else None

    def receipts_for(self, keeper: PeerId) -> dict[str, Receipt]:
        return self._answers[keeper].receipts if keeper in self._answers else {}

    def has_changed(self, fits: Callable[[int], bool]) -> bool:
        """Return whether the next round would make or withdraw a claim."""
        return self._wanted(fits) != self._sent

    def _wanted(self, fits: Callable[[int], bool]) -> Candidate | None:
        """A later job does not overtake the oldest one even if it fits, or large jobs would never start."""
        oldest = self.oldest
        if oldest is None or self.has_assignment or not fits(oldest.gpus):
            return None
        return oldest if self._held in (None, oldest) else None  # the previous claim is withdrawn first

    def on_answer(self, keeper: PeerId, answer: Answer) -> None:
        """Handle a reply to this round's request. A keeper counts a claim only for the job that it offers."""
        self._answers[keeper] = answer
        if not (answer.offer or answer.receipts or answer.has_assignment):
            del self._answers[keeper]
        if self._held and self._held.keeper == keeper and (self._sent is None or answer.offer != self._held):
            self._held = None


def assigned_spec(spec: JobSpec, keeper: PeerId, workers: Sequence[PeerId], me: PeerId) -> JobSpec | None:
    """Return a job with the ``workers`` that ``keeper`` has chosen, or None if its order forbids that."""
    is_complete = spec.min_nodes <= len({*workers}) <= spec.max_nodes
    if spec.keeper != keeper or me not in workers or not {*workers} <= {*spec.workers} or not is_complete:
        return None
    if spec.max_nodes > spec.min_nodes:  # the others can join it like any elastic job
        return spec.model_copy(update={"unwilling": [peer for peer in spec.workers if peer not in workers]})
    return spec.model_copy(update={"workers": list(workers)})
