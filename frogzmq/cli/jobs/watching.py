"""Polls the workers for a queued job or a sweep, whose machines are not known in advance, and stops it."""

from __future__ import annotations

import math
import time
from collections.abc import Iterator
from contextlib import suppress

from frogzmq.cli.jobs import interrupts
from frogzmq.cli.jobs.display import JobDisplay
from frogzmq.cli.jobs.interrupts import Interrupts
from frogzmq.errors import FrogError
from frogzmq.remote.launcher.cluster import Answers, Cluster, Survey
from frogzmq.remote.launcher.history import launch_id
from frogzmq.remote.launcher.job import Job
from frogzmq.remote.launcher.listing import Run, list_jobs
from frogzmq.remote.launcher.machines import Absence, Cause
from frogzmq.remote.launcher.recording import Recorder
from frogzmq.remote.launcher.stopping import Stopper, needs_stop
from frogzmq.remote.launcher.supervisor import ABSENCE_GRACE_S, ABSENCE_TIMEOUT_S
from frogzmq.remote.names import quote_job
from frogzmq.wire.launch import JobStatus

MIN_INTERVAL_S = 0.5
IDLE_FACTOR = 4  # The pause after a poll is this many times as long as the poll, which can be slow.
TICK_S = 0.1


class Watch:
    """Watches the job that ``info`` describes, or with ``is_sweep`` its whole sweep.

    Attributes:
        jobs: As of the latest poll, newest first.
        is_stopping: Whether the jobs are told to stop after each poll, until they have ended.
        withdrawn: The jobs that were stopped while their keepers were offline.
    """

    def __init__(self, cluster: Cluster, info: JobStatus, display: JobDisplay, *, is_sweep: bool) -> None:
        self.cluster = cluster
        self.display = display
        self.recorder = Recorder(cluster, display.say)
        self.interrupts = Interrupts(display, "sweep" if is_sweep else "job")
        self.name = quote_job((info.sweep if is_sweep and info.sweep else info).full_name)
        self.jobs: list[Job] = []
        self.is_stopping = False
        self._launch_id = launch_id(info)
        self._id = self._launch_id if is_sweep else info.job_id
        self._runs = {info.id: Run(info, {})}  # another machine's jobs are not in the history
        self._machines = {machine.peer: machine for machine in cluster.machines}
        self.stopper = Stopper(cluster)
        self.withdrawn: list[Job] = []
        self._due_at = -math.inf
        self._shown_reason = ""

    def polls(self, pause_per_job_s: float = 0.0) -> Iterator[list[Job]]:
        """Yield the jobs after each poll. This ends if no machine has reported an active one for too long."""
        last_seen_at = time.monotonic()
        while True:
            while time.monotonic() < self._due_at and not self.interrupts:
                time.sleep(TICK_S)
                self.display.refresh()
            for force in self.interrupts.take():
                self.stop(force=force, reason=interrupts.REASON)
            self._poll(0.0 if self.is_stopping else pause_per_job_s)
            if self.is_stopping:
                self.stopper.send(list(filter(needs_stop, self.jobs)))
                self.withdrawn += self.cluster.history.withdraw(self.jobs)
            yield self.jobs
            remaining = [job for job in self.jobs if not job.has_ended]
            if not all(map(_is_out_of_reach, remaining)):
                last_seen_at = time.monotonic()
            elif remaining and all(job.mismatched for job in remaining):
                return
            may_return = not self.is_stopping and any(map(_may_return, remaining))
            if time.monotonic() > last_seen_at + (ABSENCE_TIMEOUT_S if may_return else ABSENCE_GRACE_S):
                return

    def explain(self, reason: str) -> None:
        """Print why nothing runs, if that has changed."""
        if reason and reason != self._shown_reason:
            self.display.say(reason)
        self._shown_reason = reason

    def stop(self, *, force: bool, reason: str = "") -> None:
        self.is_stopping = True
        self.stopper = Stopper(self.cluster, force=force, reason=reason)
        self._due_at = -math.inf

    def _poll(self, pause_per_job_s: float) -> None:
        started_at = time.monotonic()
        answers: Answers = dict.fromkeys(self._machines.values(), Absence(Cause.OFFLINE))
        with suppress(FrogError):
            self._machines = {machine.peer: machine for machine in self.cluster.list_machines()[0]}
            online = [machine for machine in self._machines.values() if machine.is_online]
            answers |= Survey(self.cluster, online, self._id).of_connected()
        self.cluster.require_peer(f"The workers continue. To follow them, run `frogzmq logs -f {self.name}`.")
        stored = self.cluster.history.runs(self._launch_id)
        runs = self._runs | {
            run.info.id: run for run in stored if self._id in (run.info.job_id, self._launch_id)
        }
        self.jobs = list_jobs(answers, runs.values())
        parts = [part for job in self.jobs for part in job.parts or [job]]
        self._runs = {part.id: Run(part.info, part.remembered | part.statuses) for part in parts}
        now = time.monotonic()
        pause_s = max(IDLE_FACTOR * (now - started_at), pause_per_job_s * len(self.jobs), MIN_INTERVAL_S)
        self._due_at = now + min(pause_s, ABSENCE_GRACE_S / 3)


def _may_return(job: Job) -> bool:
    away = {machine.peer for machine, why in job.absent.items() if why.cause is not Cause.REFUSED}
    return not away.isdisjoint([*job.info.keepers, *job.workers])


def _is_out_of_reach(job: Job) -> bool:
    """Return whether no machine that answers can bring a job to its end."""
    if job.statuses:
        return False
    return job.entry is None or job.is_unknown or any(machine.peer in job.workers for machine in job.absent)
