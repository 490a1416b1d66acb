"""Machines and job statuses for the launcher's tests that need no peers."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any

from frogzmq.cli.runs.on_workers import worker_runs
from frogzmq.fabric.wire.launch import JobState, JobStatus
from frogzmq.fleet.remote.launcher.history import History
from frogzmq.fleet.remote.launcher.job import Job
from frogzmq.fleet.remote.launcher.machines import Absence, Machine
from frogzmq.fleet.remote.launcher.outcome import outcome_of
from frogzmq.fleet.remote.launcher.session.supervisor import Notice, Stop, Supervisor

A, B, C = (Machine(name * 40, name) for name in "abc")


def status(state: JobState, **fields: Any) -> JobStatus:
    defaults = {
        "id": "1" * 32,
        "name": "train.py",
        "launcher": A.peer,
        "launcher_name": "laptop",
        "created_at": 1.0,
        "elastic": True,
        "workers": [A.peer, B.peer, C.peer],
    }
    return JobStatus(state=state, **(defaults | fields))


def as_runs(jobs):
    return worker_runs(jobs, History(Path("no history")))


class SupervisedJob:
    """Gives a supervisor the polls of a job, in virtual time. It starts ``on`` these machines."""

    def __init__(self, *, elastic, on=(A, B), attached_later=False, **fields):
        self.supervisor = Supervisor() if attached_later else Supervisor(launched_at=0.0)
        self.now = 0.0
        self.stop_deadline = math.inf
        self.notices = []
        self._fields = {"elastic": elastic, **fields}
        self._seen = dict.fromkeys(on, status(JobState.PREPARING, **self._fields))
        self._absent = {}
        self._declined = {}

    @property
    def job(self):
        statuses = {machine: seen for machine, seen in self._seen.items() if machine not in self._absent}
        remembered = {machine: seen for machine, seen in self._seen.items() if machine in self._absent}
        return Job(statuses, remembered=remembered, absent=dict(self._absent), declined=self._declined)

    @property
    def result(self):
        outcome = outcome_of(self.job, was_stop_requested=self.stop_deadline < math.inf)
        return outcome if self.supervisor.is_done else None

    def decline(self, machine, absence):
        self._declined[machine] = absence
        return self.report(machine, absence)

    def report(self, machine, what, **fields):
        """Return the machines that are stopped as a result."""
        if isinstance(what, Absence):
            self._absent[machine] = what
        else:
            self._absent.pop(machine, None)
            self._seen[machine] = status(what, **self._fields | fields)
        return self.wait(0)

    def wait(self, seconds):
        self.now += seconds
        effects = self.supervisor.update(self.job, self.now, self.stop_deadline)
        self.notices += [effect.text for effect in effects if isinstance(effect, Notice)]
        return [machine for effect in effects if isinstance(effect, Stop) for machine in effect.machines]
