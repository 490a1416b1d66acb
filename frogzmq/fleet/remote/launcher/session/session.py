"""The loop in which a command watches its jobs, executes their supervisors' decisions, and stops them."""

from __future__ import annotations

import math
import time
from collections.abc import Collection, Iterator
from concurrent.futures import FIRST_COMPLETED, Future, wait
from typing import Any

from frogzmq.fabric.store.disk import Store
from frogzmq.fabric.wire.launch import JobState
from frogzmq.fleet.remote.launcher.display import Display
from frogzmq.fleet.remote.launcher.job import Job
from frogzmq.fleet.remote.launcher.listing import list_sweeps, silent_machines
from frogzmq.fleet.remote.launcher.machines import Machine
from frogzmq.fleet.remote.launcher.outcome import Ending, Outcome, outcome_of
from frogzmq.fleet.remote.launcher.session import interrupts
from frogzmq.fleet.remote.launcher.session.interrupts import Interrupts
from frogzmq.fleet.remote.launcher.session.logs import LogReader
from frogzmq.fleet.remote.launcher.session.supervisor import STOP_TIMEOUT_S, Notice, Supervisor
from frogzmq.fleet.remote.launcher.session.watch import Watch
from frogzmq.fleet.remote.launcher.stopping import Stopper, needs_stop

TICK_S = 0.05


class Session:
    """A command's attachment to a job or a sweep. With ``lines``, it waits only for those lines' latest jobs.

    Attributes:
        stopper: Sends the user's request to stop, once there is one.
        withdrawn: The jobs that were stopped while their keepers were offline, by id.
    """

    def __init__(self, watch: Watch, display: Display, lines: Collection[int] | None = None) -> None:
        self.watch = watch
        self.cluster = watch.cluster
        self.display = display
        self.interrupts = Interrupts(display, watch.kind)
        self.logs = LogReader(watch.cluster, display, is_sweep=watch.is_sweep)
        self.stopper: Stopper | None = None
        self.withdrawn: dict[str, Job] = {}
        self.supervisors: dict[str, Supervisor] = {}  # by the id of the job, or of its current attempt
        self._lines = lines
        self._partial_stops: dict[str, list[Stopper]] = {}  # that the supervisors have decided
        self._stop_deadline = math.inf
        self._shown_reason = ""

    @property
    def jobs(self) -> list[Job]:
        if self._lines is None:
            return self.watch.jobs
        [sweep] = list_sweeps(self.watch.jobs)
        return [job for number, job in sweep.lines.items() if number in self._lines]

    @property
    def is_done(self) -> bool:
        """Whether there is nothing more to wait for, as of the latest poll."""
        return all(supervisor.is_done for supervisor in self.supervisors.values())

    def outcome(self, job: Job) -> Outcome:
        return outcome_of(job, was_stop_requested=self.stopper is not None, silent=self.silent(job))

    def silent(self, job: Job) -> list[Machine]:
        """Return the machines that may have results, but cannot send them now."""
        machines = [machine for machine, status in job.remembered.items() if status.results.must_be_kept]
        if self.watch.launch is None:  # others may have joined while this command was not watching
            unreachable = [machine for machine, why in silent_machines(job).items() if why.is_unreachable]
            machines += [machine for machine in unreachable if machine not in job.known]
        return machines

    def polls(self, *, with_logs: bool = False) -> Iterator[list[Job]]:
        """Yield the jobs after each poll, until all have ended or have been out of reach for too long."""
        while True:
            for force in self.interrupts.take():
                self.stop(force=force, reason=interrupts.REASON)
            if self.watch.poll():
                self._send_stop()
                self._supervise(with_logs=with_logs)
                yield self.jobs
                if self.is_done:
                    return
            if self.logs.receive():
                self.watch.on_change()
            self.display.refresh()
            requests: list[Future[Any]] = [*(self.watch.awaited or []), *self.logs.pending]
            if requests:
                wait(requests, TICK_S, FIRST_COMPLETED)
            else:
                time.sleep(TICK_S)

    def stop(self, *, force: bool, reason: str = "", timeout_s: float = STOP_TIMEOUT_S) -> Stopper:
        """Stop the jobs everywhere. ``polls`` repeats the instruction until it has arrived."""
        self.stopper = Stopper(self.cluster, force=force, reason=reason)
        self._stop_deadline = min(self._stop_deadline, time.monotonic() + timeout_s)
        if self.watch.launch:
            self.watch.launch.is_open = False
        self._send_stop()
        self.watch.on_change()
        return self.stopper

    def explain(self, reason: str) -> None:
        """Show why nothing runs, if that has changed."""
        if reason and reason != self._shown_reason:
            self.display.say(reason)
        self._shown_reason = reason

    def release(self) -> None:
        """Unpin the content of the jobs, if this machine has launched them and their outcomes are known."""
        if all(self.outcome(job).ending is not Ending.UNKNOWN for job in self.jobs):
            with Store.of_peer(self.cluster.calls.directory) as store:
                self.cluster.records.unpin(store, self.watch.id)

    def show_detached(self) -> None:
        """Show the full name, and how to get back to the job or sweep."""
        info, name = self.jobs[0].info, self.watch.name
        self.display.result((info.sweep or info).full_name)
        if info.keeper:
            self.display.line("  See what runs and what waits: frogzmq jobs")
        fetch = " and fetch its results" if info.output else ""
        self.display.line(f"  Follow it{fetch}: frogzmq logs -f {name}")
        self.display.line(f"  Stop it: frogzmq stop {name}")

    def _send_stop(self) -> None:
        if self.stopper:
            self.stopper.send(list(filter(needs_stop, self.watch.jobs)))
            self.withdrawn |= {job.job_id: job for job in self.cluster.history.withdraw(self.watch.jobs)}

    def _supervise(self, *, with_logs: bool) -> None:
        now, jobs, launch = time.monotonic(), self.jobs, self.watch.launch
        launched_at = now if launch else -math.inf
        self.supervisors = {job.id: self.supervisors.get(job.id) or Supervisor(launched_at) for job in jobs}
        notices = []
        for job in jobs:
            supervisor = self.supervisors[job.id]
            stoppers = self._partial_stops.setdefault(job.id, [])
            for effect in supervisor.update(job, now, self._stop_deadline):
                if isinstance(effect, Notice):
                    notices.append(effect.text)
                else:
                    stoppers.append(Stopper(self.cluster, reason=effect.reason, only=effect.machines))
            for stopper in stoppers:
                stopper.send([job])
            if launch and supervisor.is_decided:
                launch.is_open = False
            self._show_activity(job)
        if with_logs:  # first, because a notice of a failure belongs below its traceback
            self.logs.follow([job for job in jobs if not self.supervisors[job.id].is_done])
        for text in notices:
            self.display.say(text)

    def _show_activity(self, job: Job) -> None:
        for machine in dict.fromkeys(machine for part in job.parts or [job] for machine in part.last_seen):
            status, source = job.statuses.get(machine), self.logs.source(job, machine)
            if status and status.state in (JobState.PREPARING, JobState.STOPPING):
                self.display.activity(source, status.detail, status.done_bytes, status.total_bytes)
            else:
                self.display.activity(source, "")
