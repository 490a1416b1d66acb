"""A keeper's rules: which job it offers to a worker, and when it assigns one. There is no I/O here.

A method that decides something returns the changed entries. They take effect with ``Keeper.apply``, which the
caller invokes only after it has stored them. No worker therefore learns of an assignment that a crash undoes.
"""

from __future__ import annotations

import math
from collections.abc import Container, Iterable, Iterator

from frogzmq.base.types import PeerId
from frogzmq.fabric.wire.launch import Assignment, AssignmentRecord, PollRequest, QueueOffer
from frogzmq.fleet.remote.worker.queue.entries import AttemptState, Content, Entry, Needs
from frogzmq.fleet.remote.worker.queue.fair_share import FairShare
from frogzmq.fleet.remote.worker.queue.roster import Roster

CLAIM_S = 8.0  # A claim that is not repeated expires, well before its worker abandons it.
CATCH_UP_S = 10.0  # after a restart or a partition, to learn which jobs were stopped or have run meanwhile
MAX_OFFERS = 8  # in one reply
MIN_SPACING_S = 1e-3  # between two jobs' times of arrival


class Keeper:
    """The jobs that one worker keeps, as their keeper or as their backup.

    Args:
        downloaded: The content that this machine has completely. Only jobs with such content are offered.

    Attributes:
        me: This machine.
        entries: By id, oldest first.
    """

    def __init__(self, entries: Iterable[Entry], downloaded: Container[Content], now: float) -> None:
        self.me = PeerId("")
        self.entries: dict[str, Entry] = {}
        self.roster = Roster(now)
        self.fair_share = FairShare()
        self._downloaded = downloaded
        self._claims: dict[PeerId, tuple[str, float]] = {}  # the job, and when it was last claimed
        self._caught_up_at = -math.inf
        self.apply(sorted(entries, key=lambda entry: entry.queued_at), now)
        if any(entry.can_be_assigned for entry in self.entries.values()):
            self._caught_up_at = now + CATCH_UP_S

    def apply(self, changes: Iterable[Entry], now: float) -> None:
        for entry in changes:
            self.entries[entry.spec.id] = entry
            self.roster.expect(entry.spec.keepers, now)
            for record in entry.progress.assignments:
                self.roster.expect(record.workers, now)

    def arrival_times(self, unix_time: float) -> Iterator[float]:
        """Yield the times of new entries. They follow all others, even if the clock has been set back."""
        last = next((entry.queued_at for entry in reversed(self.entries.values())), -math.inf)
        while True:
            yield (last := max(unix_time, last + MIN_SPACING_S))

    def is_in_charge(self, needs: Needs, now: float) -> bool:
        return needs.keepers[0] == self.me or not self.roster.is_keeping(needs.keepers[0], now)

    def on_poll(self, peer: PeerId, request: PollRequest, now: float) -> list[Entry]:
        """Note a worker's capacity and statuses. Apply the result before calling ``on_claim``."""
        self._claims.pop(peer, None)
        if request.capacity is not None:
            has_returned = self.roster.on_poll(peer, request.capacity, now, can_keep=request.can_keep)
            with_retries = (entry for entry in self.entries.values() if entry.spec.retries)
            if has_returned and any(entry.can_be_assigned for entry in with_retries):
                self._caught_up_at = now + CATCH_UP_S
        changes: dict[str, Entry] = {}
        for entry, record in self._unconfirmed(peer):
            status = request.receipts.get(entry.id_of(record))
            if status is not None and status is not record.receipts.get(peer):
                changes[entry.spec.id] = changes.get(entry.spec.id, entry).confirmed(record, peer, status)
        return list(changes.values())

    def on_claim(self, peer: PeerId, job_id: str, now: float) -> list[Entry]:
        """Note a worker's claim. Assign the job if enough workers claim it."""
        offers = self.offers(peer, now)
        if not offers or offers[0].id != job_id:
            return []
        entry = self.entries[job_id]
        self._claims[peer] = job_id, now
        current = {worker: claimed for worker, (claimed, at) in self._claims.items() if now - at < CLAIM_S}
        claimants = [worker for worker, claimed in current.items() if claimed == job_id]
        if len(claimants) < entry.spec.min_nodes:
            return []
        self.fair_share.record_turn(entry.needs.launcher)
        return [entry.assigned_to(sorted(claimants)[: entry.spec.max_nodes], self.me)]

    def offers(self, peer: PeerId, now: float) -> list[QueueOffer]:
        """Return each owner's next job that a worker could run, in turn. Jobs that lack workers are skipped.

        The worker may know of later turns than this keeper, so it needs more than the first job.
        """
        if now < self._caught_up_at or peer not in self.roster.present(now):
            return []
        ranked = {}
        for (needs, has_lost_results), entry in self._oldest_of_each_kind(now).items():
            choice = self.roster.choose(needs, now)
            if peer in choice.workers and entry.content in self._downloaded and self.is_in_charge(needs, now):
                offer = QueueOffer(
                    id=entry.spec.id,
                    queued_at=entry.queued_at,
                    launch=entry.order,
                    can_resume=choice.can_resume,
                    has_failed_everywhere=choice.has_failed_everywhere,
                    has_lost_results=has_lost_results,
                )
                ranked[self.fair_share.rank(needs.launcher, offer)] = offer
        by_owner: dict[str, QueueOffer] = {}
        for rank in sorted(ranked):
            by_owner.setdefault(ranked[rank].launch.sender, ranked[rank])
        return list(by_owner.values())[:MAX_OFFERS]

    def _oldest_of_each_kind(self, now: float) -> dict[tuple[Needs, bool], Entry]:
        """Return the oldest waiting jobs, by their needs and by whether their results were lost."""
        losses = self.roster.losses(now)
        oldest: dict[tuple[Needs, bool], Entry] = {}
        for entry in self.entries.values():
            if entry.is_waiting(losses):
                is_lost = entry.attempt_count > 0 and entry.best_state(losses) is AttemptState.RESULTS_LOST
                oldest.setdefault((entry.needs, is_lost), entry)
        return oldest

    def _unconfirmed(self, peer: PeerId) -> Iterator[tuple[Entry, AssignmentRecord]]:
        for entry in self.entries.values():
            for record in entry.unconfirmed.get(peer, ()):
                yield entry, record

    def assignments(self, peer: PeerId, known: Container[str], now: float) -> Iterator[Assignment]:
        for entry, record in self._unconfirmed(peer):
            assigned_id = entry.id_of(record)
            cancel = self._reason_to_cancel(entry, record, now) if record.attempt else ""
            may_start = entry.is_being_delivered and entry.is_latest(record) and not entry.progress.outcome
            has_launch = assigned_id in known or peer in record.receipts
            yield Assignment(
                id=assigned_id,
                workers=record.workers,
                launch=entry.order if may_start and not cancel and not has_launch else None,
                stop=entry.progress.stop,
                attempt=record.attempt,
                cancel=cancel,
            )

    def _reason_to_cancel(self, entry: Entry, record: AssignmentRecord, now: float) -> str:
        """Return why an attempt has to end. If two are running, both continue until one has finished."""
        if entry.progress.stop is not None:  # the instruction may not be addressed to this attempt's workers
            return entry.progress.reason
        losses = self.roster.losses(now)
        state = entry.state_of(record, losses)
        if state in (AttemptState.FINISHED, AttemptState.RESULTS_LOST):  # a team's other members are ending
            return ""
        if entry.progress.is_recorded:
            return "Its launcher already has the outcome of another attempt."
        if entry.best_state(losses) is AttemptState.FINISHED:
            return "Another attempt has finished."
        # A team would wait for its lost member forever, and occupy workers that the next attempt needs.
        lost = losses.unavailable.intersection(record.workers)
        is_stuck = 0 < len(lost) < len(record.workers) and state < AttemptState.RESULTS_LOST
        if is_stuck and now >= self._caught_up_at and self.is_in_charge(entry.needs, now):
            can_move = entry.is_waiting(losses) and self.roster.choose(entry.needs, now).workers
            if can_move or not entry.is_latest(record):
                return "Another worker of this attempt is offline or paused."
        return ""
