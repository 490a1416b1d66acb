"""Explains why a keeper's jobs wait, or how they have left the queue. There is no I/O here."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from functools import cache

from frogzmq.base.text import format_bytes, plural
from frogzmq.base.types import PeerId
from frogzmq.fabric.wire.launch import JobState
from frogzmq.fleet.remote.names import join_names
from frogzmq.fleet.remote.slots import Obstacle, count_gpus
from frogzmq.fleet.remote.worker.queue.entries import AttemptState, Entry, Needs
from frogzmq.fleet.remote.worker.queue.keeper import Keeper
from frogzmq.fleet.remote.worker.queue.roster import TAKEOVER_S


class Reasons:
    """Describes the queue as it is ``now``."""

    def __init__(self, keeper: Keeper, name_of: Callable[[PeerId], str], now: float) -> None:
        self.losses = keeper.roster.losses(now)
        self.advice = cache(self._advice)
        self._shortage = cache(self._find_shortage)
        self._keeper = keeper
        self._roster = keeper.roster
        self._name_of = name_of
        self._now = now
        self._jobs_ahead = self._count_jobs_ahead()

    def detail(self, entry: Entry) -> str:
        record = entry.best_assignment(self.losses)
        workers = self._names(record.workers) if record else ""
        if not entry.is_waiting(self.losses):
            if not entry.spec.retries and entry.state(self.losses) is JobState.STOPPED:
                return entry.progress.reason or f"{workers} no longer accepts it."
            return entry.progress.reason or f"It was assigned to {workers}."
        if shortage := self._shortage(entry.needs):
            return shortage
        if entry.spec.id not in self._jobs_ahead:
            return f"Its results are on {workers}, which is offline. It runs again once nothing else waits."
        if count := self._jobs_ahead[entry.spec.id]:
            return f"Behind {plural(count, 'job')}."
        return f"Waiting for {_workers(entry.needs)}."

    def _count_jobs_ahead(self) -> dict[str, int]:
        """Return each job's position. Jobs that lack workers or replace lost results delay no other job."""
        counts: Counter[PeerId] = Counter()
        positions = {}
        for job_id, entry in self._keeper.entries.items():
            if not entry.is_waiting(self.losses) or self._shortage(entry.needs):
                continue
            if entry.best_state(self.losses) is not AttemptState.RESULTS_LOST:
                owner = entry.needs.launcher
                counts[owner] += 1
                positions[job_id] = counts[owner], self._keeper.fair_share.times.get(owner, 0)
        return {job_id: index for index, job_id in enumerate(sorted(positions, key=positions.__getitem__))}

    def _find_shortage(self, needs: Needs) -> str:
        """Return why a job is offered to no worker, or an empty string."""
        if not self._keeper.is_in_charge(needs, self._now):
            keeper, backup = map(self._name_of, needs.keepers)
            return f"It waits for its keeper {keeper}. {backup} takes over after {TAKEOVER_S:g} s of silence."
        if self._roster.choose(needs, self._now).workers:
            return ""
        clauses = [
            f"{self._name_of(peer)} {obstacle.clause}"
            for peer in needs.workers
            if (obstacle := self._roster.obstacle(needs, peer, self._now))
        ]
        if needs.failed_on:
            clauses.insert(0, f"it has failed on {self._names(dict.fromkeys(needs.failed_on))}")
        return f"It needs {_workers(needs)}, but {join_names(clauses)}."

    def _advice(self, needs: Needs) -> str:
        """Return why free workers cannot take a job, with the remedies."""
        chosen = self._roster.choose(needs, self._now).workers
        workers: defaultdict[Obstacle, list[PeerId]] = defaultdict(list)
        for peer, capacity in self._roster.present(self._now).items():
            takes_no_jobs = capacity.unavailable or capacity.is_draining or capacity.is_set_aside
            if capacity.is_busy or takes_no_jobs or peer in chosen:
                continue
            if obstacle := self._roster.obstacle(needs, peer, self._now):
                workers[obstacle].append(peer)
            elif peer in needs.failed_on:
                workers[Obstacle("has failed it before", "The retry waits for another worker.")].append(peer)
        sentences = []
        for obstacle, peers in workers.items():
            subject = self._names(peers) if len(peers) == 1 else f"Each of {self._names(peers)}"
            sentences.append(f"{subject} is free, but {obstacle.clause}. {obstacle.remedy}")
        return " ".join(sentences)

    def _names(self, peers: Iterable[PeerId]) -> str:
        return join_names(map(self._name_of, peers))


def _workers(needs: Needs) -> str:
    machines = "a free worker" if needs.machines == 1 else f"{needs.machines} free workers"
    wanted = [count_gpus(needs.gpus)] if needs.gpus else []
    if needs.gpu_memory_bytes:
        wanted.append(f"{format_bytes(needs.gpu_memory_bytes)} free per GPU")
    return f"{machines} with {' and '.join(wanted)}" if wanted else machines
