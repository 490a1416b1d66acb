"""What a keeper knows about the workers from their polls, and which of them suit a job, without I/O."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

from frogzmq.base.types import PeerId
from frogzmq.fabric.wire.launch import Capacity
from frogzmq.fleet.remote.slots import Obstacle, device_obstacle
from frogzmq.fleet.remote.worker.queue.entries import Losses, Needs

PRESENCE_S = 30.0  # A worker that has not polled for this long counts as offline.
STARTUP_S = 6.0  # Until then, a worker that has not polled yet counts as present.
TAKEOVER_S = 60.0  # A backup assigns jobs once their keeper has been silent for this long.
LOSS_S = 300.0  # A job with retries runs again once its worker has been offline or paused for this long.
ELSEWHERE_WAIT_S = 1800.0  # how long a failed job waits for an offline worker on which it has not failed

_OFFLINE = Obstacle("is offline or runs no worker")
_NOT_ADDRESSED = Obstacle(
    "was paired after the launch, or was not named in --on",
    "To use it, stop the job and launch it with `--on all`. For a sweep, add `--rerun queued` instead of "
    "stopping it.",
)


@dataclass
class _Worker:
    polled_at: float
    available_at: float
    keeping_at: float  # when it was last able to write its own queue
    capacity: Capacity | None = None


class Choice(NamedTuple):
    """The workers to which a job is offered. There are none if too few suit it."""

    workers: frozenset[PeerId] = frozenset()
    has_failed_everywhere: bool = False
    can_resume: bool = False


class Roster:
    """The workers that have polled since ``now``, when the keeper started, or that it expects."""

    def __init__(self, now: float) -> None:
        self._started_at = now
        self._workers: dict[PeerId, _Worker] = {}

    def expect(self, peers: Iterable[PeerId], now: float) -> None:
        """Start the timeouts of machines that are known to have a worker."""
        for peer in peers:
            if peer not in self._workers:
                self._workers[peer] = _Worker(now, now, now)

    def on_poll(self, peer: PeerId, capacity: Capacity, now: float, *, can_keep: bool) -> bool:
        """Note a poll. Return whether it ends a long absence or pause."""
        self.expect([peer], now)
        worker = self._workers[peer]
        has_returned = now - worker.polled_at >= TAKEOVER_S
        worker.polled_at, worker.capacity = now, capacity
        if can_keep:
            worker.keeping_at = now
        if not capacity.unavailable:
            has_returned |= now - worker.available_at >= LOSS_S
            worker.available_at = now
        return has_returned

    def is_starting(self, now: float) -> bool:
        return now < self._started_at + STARTUP_S

    def present(self, now: float) -> dict[PeerId, Capacity]:
        return {peer: capacity for peer in self._workers if (capacity := self._capacity(peer, now))}

    def _capacity(self, peer: PeerId, now: float) -> Capacity | None:
        worker = self._workers.get(peer)
        return worker.capacity if worker and now - worker.polled_at < PRESENCE_S else None

    def is_keeping(self, keeper: PeerId, now: float) -> bool:
        return now - self._workers[keeper].keeping_at < TAKEOVER_S

    def losses(self, now: float) -> Losses:
        workers = self._workers.items()
        return Losses(
            offline=frozenset(peer for peer, worker in workers if now - worker.polled_at >= LOSS_S),
            unavailable=frozenset(peer for peer, worker in workers if now - worker.available_at >= LOSS_S),
        )

    def obstacle(self, needs: Needs, peer: PeerId, now: float) -> Obstacle | None:
        """Return why a worker cannot run a job even when it is free."""
        capacity = self._capacity(peer, now)
        if peer not in needs.workers:
            devices = capacity.devices if capacity else []
            return device_obstacle(devices, needs.gpus, needs.gpu_memory_bytes) or _NOT_ADDRESSED
        if capacity is None:
            return None if self.is_starting(now) else _OFFLINE
        if needs.launcher not in capacity.launchers:
            return Obstacle("does not allow its owner", f"Run `frogzmq worker allow {needs.launcher}` there.")
        if capacity.unavailable:
            return Obstacle(capacity.unavailable)
        if capacity.is_draining:
            return Obstacle("is draining")
        if capacity.is_set_aside:
            return Obstacle("is set aside")
        return device_obstacle(capacity.devices, needs.gpus, needs.gpu_memory_bytes)

    def choose(self, needs: Needs, now: float) -> Choice:
        """Prefer the free workers that have an interrupted job's output, and avoid those where it failed."""
        able = frozenset(peer for peer in needs.workers if not self.obstacle(needs, peer, now))
        if len(able) < needs.machines:
            return Choice()
        if needs.interrupted_on:
            free = {peer for peer, capacity in self.present(now).items() if not capacity.is_busy}
            if needs.interrupted_on <= able & free:
                return Choice(needs.interrupted_on, can_resume=True)
        untried = able.difference(needs.failed_on)
        if len(untried) >= needs.machines:
            return Choice(untried)
        # Otherwise a broken worker would use up all retries while the others reboot, or are cut off.
        expected = able.union(peer for peer in needs.workers if self._may_return(peer, now))
        if len(expected.difference(needs.failed_on)) >= needs.machines:
            return Choice()
        if needs.machines == 1:
            fewest = min(map(needs.failed_on.count, able))
            tied = frozenset(peer for peer in able if needs.failed_on.count(peer) == fewest)
            return Choice(tied, has_failed_everywhere=True)
        # One broken worker fails all machines of an attempt, so each of them has to be left out in turn.
        by_failures = sorted(able, key=lambda peer: (needs.failed_on.count(peer), peer))
        return Choice(frozenset(by_failures[: needs.machines]), has_failed_everywhere=True)

    def _may_return(self, peer: PeerId, now: float) -> bool:
        worker, capacity = self._workers.get(peer), self._capacity(peer, now)
        is_away = capacity is None or bool(capacity.unavailable)
        return is_away and worker is not None and now - worker.available_at < ELSEWHERE_WAIT_S
