"""Sets a worker or a GPU aside if queued jobs keep failing on it while they run elsewhere, without I/O.

A *slot* is a GPU or the whole machine. A *program* is a script in one snapshot, so the lines of a sweep share
it. Workers tell each other which programs work for them. A slot that keeps failing vouches for none, so a bug
that fails everywhere sets nothing aside.
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from blake3 import blake3

from frogzmq.base.types import PeerId
from frogzmq.fabric.wire.launch import JobSpec, JobState

MACHINE = -1  # the slot of a job without --gpus
QUICK_FAILURE_S = 120.0  # A job that runs for longer shows that its slots work.
FAILURES = 2  # in a row, before a slot is set aside
FIRST_INTERVAL_S = 300.0  # It doubles whenever the next trial fails.
MAX_INTERVAL_S = 3600.0
# How long an offline worker's successes keep another one set aside.
REPORT_LIFETIME_S = 1800.0  # so that a reboot of the healthy worker does not release the broken one
REMEMBERED_RUNS = 32  # for each slot


def program_of(spec: JobSpec) -> str:
    """Identify a job's program, without revealing the digest that allows fetching its files."""
    return blake3(f"{spec.project} {spec.script}".encode()).hexdigest(8)


class Run(NamedTuple):
    """A queued job on this worker."""

    job_id: str
    program: str
    slots: Sequence[int]
    duration_s: float
    follows_failure: bool = False


@dataclass
class _Slot:
    successes: deque[str] = field(default_factory=lambda: deque(maxlen=REMEMBERED_RUNS))
    failures: deque[Run] = field(default_factory=lambda: deque(maxlen=REMEMBERED_RUNS))  # since a success
    interval_s: float = FIRST_INTERVAL_S
    trial_at: float = -math.inf

    @property
    def is_suspect(self) -> bool:
        return len(self.failures) >= FAILURES

    def vouches_for(self, active: Run) -> bool:
        """Return whether an active job shows that its program works. It must outlast repeated failures."""
        return not self.is_suspect or active.duration_s > 2 * max(run.duration_s for run in self.failures) + 1


class Health:
    """The recent outcomes on one worker. A restart forgets the failures, as it often follows a repair."""

    def __init__(self) -> None:
        self._slots: defaultdict[int, _Slot] = defaultdict(_Slot)
        self._reports: dict[PeerId, tuple[float, Collection[str]]] = {}

    def on_report(self, worker: PeerId, working: Collection[str], now: float) -> None:
        self._reports[worker] = now, working

    def on_success(self, run: Run) -> None:
        for index in run.slots:
            self._slots[index] = _Slot(self._slots[index].successes)
            self._slots[index].successes.append(run.program)

    def on_end(self, run: Run, outcome: JobState, now: float) -> None:
        if outcome is JobState.FINISHED or run.duration_s >= QUICK_FAILURE_S:
            self.on_success(run)
        elif outcome is JobState.FAILED:
            for index in run.slots:
                self._on_failure(self._slots[index], run, now)

    def _on_failure(self, slot: _Slot, run: Run, now: float) -> None:
        if run.follows_failure and not slot.is_suspect:  # the job itself is the likely cause
            return
        if slot.is_suspect and now >= slot.trial_at:
            slot.interval_s = min(2 * slot.interval_s, MAX_INTERVAL_S)
        slot.failures.append(run)
        slot.trial_at = now + slot.interval_s

    def working(self, active: Iterable[Run]) -> list[str]:
        """Return the programs that work here, starting with those of the ``active`` jobs."""
        programs = [
            run.program for run in active if all(self._slots[index].vouches_for(run) for index in run.slots)
        ]
        for slot in self._slots.values():
            if not slot.is_suspect:
                programs += reversed(slot.successes)
        return list(dict.fromkeys(programs))

    def set_aside(self, active: Collection[Run], now: float) -> dict[int, float]:
        """Return the slots that get no queued jobs, with the seconds until their next trials."""
        in_use = {index for run in active for index in run.slots}
        suspects = {
            index: slot
            for index, slot in self._slots.items()
            if slot.is_suspect and now < slot.trial_at and index not in in_use
        }
        if not suspects:
            return {}
        reports = [programs for at, programs in self._reports.values() if now - at < REPORT_LIFETIME_S]
        working = set(self.working(active)).union(*reports)
        return {
            index: slot.trial_at - now
            for index, slot in suspects.items()
            if len({run.job_id for run in slot.failures if run.program in working}) >= FAILURES
        }
