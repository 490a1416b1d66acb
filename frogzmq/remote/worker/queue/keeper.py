"""A keeper's rules: which job it offers to a worker, and when it assigns one. There is no I/O here.

A method that decides something returns the changed entries. They take effect with ``Keeper.apply``, which the
caller invokes only after it has stored them. No worker therefore learns of an assignment that a crash undoes.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Container, Iterable, Iterator
from functools import cached_property
from typing import Any, NamedTuple, TypeAlias

from pydantic import BaseModel, ConfigDict

from frogzmq.keys.keys import peer_id_of
from frogzmq.remote.names import join_names
from frogzmq.remote.slots import count_gpus
from frogzmq.types import PeerId
from frogzmq.wire.launch import (
    Assignment,
    Capacity,
    JobSpec,
    JobState,
    OrdersRequest,
    QueueOffer,
    Receipt,
    SealedOrder,
)

CLAIM_S = 8.0  # A claim that is not repeated expires, well before its worker abandons it.
PRESENCE_S = 30.0  # A worker that has not polled for this long counts as offline.
STARTUP_S = 6.0  # Until then, a worker that has not polled yet counts as present.
MIN_SPACING_S = 1e-3  # between two jobs' times of arrival

Content: TypeAlias = tuple[str, ...]  # the digests of a job's files


class Needs(NamedTuple):
    """What decides whether a job can run. The lines of a sweep have the same needs."""

    launcher: PeerId
    workers: tuple[PeerId, ...]
    machines: int
    gpus: int
    content: Content


class Entry(BaseModel):
    """A job on its keeper."""

    model_config = ConfigDict(frozen=True)

    spec: JobSpec
    order: SealedOrder
    launcher_name: str
    queued_at: float  # Unix time
    batch: str  # Entries that arrived together are stored together.
    assigned: list[PeerId] = []  # set once
    receipts: dict[PeerId, Receipt] = {}
    outcome: JobState | None = None  # set if it was stopped, or if its files could not be stored
    reason: str = ""
    stop: SealedOrder | None = None

    @cached_property
    def needs(self) -> Needs:
        spec = self.spec
        launcher = peer_id_of(self.order.sender)
        return Needs(launcher, tuple(spec.workers), spec.min_nodes, spec.gpus, tuple(spec.digests))

    @property
    def is_waiting(self) -> bool:
        return not self.assigned and self.outcome is None

    def is_owed_to(self, peer: PeerId) -> bool:
        """Return whether a worker has yet to confirm its assignment, or the order to stop."""
        receipt = self.receipts.get(peer)
        return peer in self.assigned and (not receipt or (receipt is Receipt.TAKEN and self.stop is not None))

    @property
    def is_settled(self) -> bool:
        """Whether no worker needs anything more from the keeper."""
        return not self.is_waiting and not any(map(self.is_owed_to, self.assigned))

    @property
    def state(self) -> JobState:
        if self.is_settled and all(receipt is Receipt.DROPPED for receipt in self.receipts.values()):
            return self.outcome or JobState.STOPPED
        if self.outcome is not None and not self.is_settled:
            return JobState.STOPPING
        return JobState.RUNNING if self.is_settled else JobState.QUEUED

    def changed(self, **fields: Any) -> Entry:
        return self.model_copy(update=fields)


class _Poll(NamedTuple):
    at: float
    capacity: Capacity
    claim: str | None


class Keeper:
    """The jobs that one worker keeps, and what it has heard from the others since it started.

    Args:
        stocked: The content that this machine has completely. Only jobs with such content are offered.

    Attributes:
        entries: By id, oldest first.
    """

    def __init__(self, entries: Iterable[Entry], stocked: Container[Content], now: float) -> None:
        self.entries = {each.spec.id: each for each in sorted(entries, key=lambda each: each.queued_at)}
        self._stocked = stocked
        self._started_at = now
        self._polls: dict[PeerId, _Poll] = {}

    def apply(self, changes: Iterable[Entry]) -> None:
        self.entries |= {entry.spec.id: entry for entry in changes}

    def arrival_times(self, unix_time: float) -> Iterator[float]:
        """Yield the times of new entries. They follow all others, even if the clock has been set back."""
        last = next((entry.queued_at for entry in reversed(self.entries.values())), -math.inf)
        while True:
            yield (last := max(unix_time, last + MIN_SPACING_S))

    def on_poll(self, peer: PeerId, request: OrdersRequest, now: float) -> list[Entry]:
        """Note a worker's capacity, claim and receipts. Assign the job that it claims, if enough do."""
        self._polls = {other: poll for other, poll in self._polls.items() if now - poll.at < PRESENCE_S}
        changes = [
            entry.changed(receipts=entry.receipts | {peer: receipt})
            for job_id, receipt in request.receipts.items()
            if (entry := self.entries.get(job_id)) and entry.is_owed_to(peer)
            if entry.receipts.get(peer) is not receipt
        ]
        if request.capacity is None:
            return changes
        self._polls[peer] = _Poll(now, request.capacity, None)
        entry = self._oldest_for(peer, now) if request.claim in self.entries else None
        if entry is None or entry.spec.id != request.claim:
            return changes
        self._polls[peer] = _Poll(now, request.capacity, request.claim)
        claimants = [
            other
            for other, poll in self._polls.items()
            if poll.claim == request.claim and now - poll.at < CLAIM_S
        ]
        if len(claimants) >= entry.spec.min_nodes:
            changes.append(entry.changed(assigned=sorted(claimants)[: entry.spec.max_nodes]))
        return changes

    def offer(self, peer: PeerId, now: float) -> QueueOffer | None:
        entry = self._oldest_for(peer, now)
        return QueueOffer(id=entry.spec.id, queued_at=entry.queued_at, launch=entry.order) if entry else None

    def assignments(self, peer: PeerId, known: Container[str]) -> Iterator[Assignment]:
        for job_id, entry in self.entries.items():
            if entry.assigned and entry.is_owed_to(peer):
                order = None if entry.outcome or job_id in known else entry.order
                yield Assignment(id=job_id, workers=entry.assigned, launch=order, stop=entry.stop)

    def _oldest_for(self, peer: PeerId, now: float) -> Entry | None:
        """Skip the jobs that lack workers, so that they do not block later ones."""
        skipped: set[Needs] = set()
        for entry in self.entries.values() if peer in self._polls else ():
            if entry.is_waiting and (needs := entry.needs) not in skipped:
                is_able = peer in needs.workers and not self._obstacle(needs, peer, now)
                if is_able and needs.content in self._stocked and not self._obstacles(needs, now):
                    return entry
                skipped.add(needs)
        return None

    def _obstacles(self, needs: Needs, now: float) -> dict[PeerId, str]:
        """Return why workers cannot run a job even when they are free. Empty if enough of them can."""
        found = {peer: text for peer in needs.workers if (text := self._obstacle(needs, peer, now))}
        return found if len(needs.workers) - len(found) < needs.machines else {}

    def _obstacle(self, needs: Needs, peer: PeerId, now: float) -> str:
        poll = self._polls.get(peer)
        if poll is None or now - poll.at >= PRESENCE_S:
            return "" if now < self._started_at + STARTUP_S else "is offline or runs no worker"
        if needs.launcher not in poll.capacity.launchers:
            return "does not allow its owner"
        if poll.capacity.unavailable:
            return poll.capacity.unavailable
        return f"has {count_gpus(poll.capacity.devices)}" if poll.capacity.devices < needs.gpus else ""

    def reasons(self, name_of: Callable[[PeerId], str], now: float) -> dict[str, str]:
        """Return a sentence for each job, which explains why it waits or how it has left the queue."""
        shortages: dict[Needs, str] = {}
        reasons = {}
        ahead = 0
        for job_id, entry in self.entries.items():
            if not entry.is_waiting:
                names = join_names(map(name_of, entry.assigned))
                is_refused = entry.state is JobState.STOPPED
                text = f"{names} no longer accepts it." if is_refused else f"It was assigned to {names}."
                reasons[job_id] = entry.reason or text
                continue
            if (needs := entry.needs) not in shortages:
                lacking = [f"{name_of(peer)} {text}" for peer, text in self._obstacles(needs, now).items()]
                shortages[needs] = f"It needs {_workers(needs)}, but {join_names(lacking)}." * bool(lacking)
            turn = f"Behind {ahead:,} job{'s' * (ahead > 1)}." if ahead else f"Waiting for {_workers(needs)}."
            reasons[job_id] = shortages[needs] or turn
            ahead += not shortages[needs]
        return reasons


def _workers(needs: Needs) -> str:
    machines = "a free worker" if needs.machines == 1 else f"{needs.machines} free workers"
    return f"{machines} with {count_gpus(needs.gpus)}" if needs.gpus else machines
