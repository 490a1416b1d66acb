"""Polls the workers for the state of a job or a sweep, and offers them a job that is being launched."""

from __future__ import annotations

import math
import time
from collections.abc import Collection
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial

from frogzmq.errors import FrogError
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.launch import JobSpec, JobStatus, LaunchRequest, SealedInstruction, WorkerStatus
from frogzmq.fleet.remote.concurrency import in_background
from frogzmq.fleet.remote.launcher.cluster import Answers, Cluster
from frogzmq.fleet.remote.launcher.history import launch_id
from frogzmq.fleet.remote.launcher.job import Job
from frogzmq.fleet.remote.launcher.listing import Run, list_jobs
from frogzmq.fleet.remote.launcher.machines import Absence, Cause, Machine
from frogzmq.fleet.remote.names import quote_job
from frogzmq.fleet.remote.sealing import seal_instruction

MIN_PAUSE_S = 0.05
MIN_SWEEP_PAUSE_S = 0.5
IDLE_PAUSE_S = 2.0  # The pause between polls grows to this while nothing changes.
MAX_PAUSE_S = 5.0
PAUSE_PER_JOB_S = 0.005  # Each poll of a sweep lists all its lines.
POLLING_SHARE = 0.25  # the duration of a poll, relative to the following pause
BACKOFF_SHARE = 0.25  # a pause, relative to the time since the last change


@dataclass
class DirectLaunch:
    """A job that this command sends to its workers itself, also to those that become reachable later."""

    spec: JobSpec
    expected: Collection[Machine]  #: The machines that were reserved for it.
    adds_machines: bool  #: Whether machines that are paired later can join.
    is_open: bool = True  #: Whether it is still offered.
    accepted: set[Machine] = field(default_factory=set)  #: The machines that have the current ``spec``.

    def instruction(self, cluster: Cluster) -> SealedInstruction:
        """Add the machines that are new, and seal the job for all its machines."""
        spec = self.spec
        new = [machine.peer for machine in cluster.machines if machine.peer not in spec.workers]
        new = new[: limits.JOB_WORKERS - len(spec.workers)]
        if new and self.adds_machines:
            update = {"workers": [*spec.workers, *new], "unwilling": [*spec.unwilling, *new]}
            self.spec, self.accepted = spec.model_copy(update=update), set()
        keys = [machine.key for machine in cluster.machines if machine.peer in self.spec.workers]
        return seal_instruction(cluster.keys, keys, self.spec)


class Watch:
    """Watches the job that ``info`` describes, or with ``is_sweep`` its whole sweep. No method blocks.

    A poll asks all machines at once, so that the reports of keepers and workers agree. It does not wait for
    those that were unreachable or have refused in the previous poll, or at first in the ``answers``.

    Attributes:
        jobs: As of the latest poll, newest first.
        awaited: The requests that the current poll still needs, or None between polls.
    """

    def __init__(
        self,
        cluster: Cluster,
        info: JobStatus,
        answers: Answers,
        *,
        is_sweep: bool = False,
        launch: DirectLaunch | None = None,
    ) -> None:
        self.cluster = cluster
        self.is_sweep = is_sweep
        self.kind = "sweep" if is_sweep else "job"
        self.launch = launch
        self.name = quote_job((info.sweep if is_sweep and info.sweep else info).full_name)
        self.id = launch_id(info) if is_sweep else info.job_id
        self.awaited: list[Future[WorkerStatus | Absence]] | None = None
        self._info = info
        self._answers = dict(answers)
        self._requests: dict[Machine, Future[WorkerStatus | Absence]] = {}
        self._runs = {info.id: Run(info, {})}  # what the polls have seen, which the history may lack
        self._started_at = self._changed_at = time.monotonic()
        self._ended_at = -math.inf
        self.jobs = self._list_jobs()

    def on_change(self) -> None:
        """Note that a job's state is changing, so that the next polls come sooner."""
        self._changed_at = time.monotonic()

    def poll(self) -> bool:
        """Start a poll if one is due. Return whether one has just ended."""
        self.cluster.require_peer(f"The workers continue. To follow them, run `frogzmq logs -f {self.name}`.")
        if self.awaited is None:
            if time.monotonic() < self._ended_at + self._pause_s():
                return False
            self.awaited = self._send_requests()
        self.awaited = [request for request in self.awaited if not request.done()]
        if self.awaited:
            return False
        self._collect_answers()
        before = [(job.id, job.state) for job in self.jobs]
        self.jobs = [self._with_declined(job) for job in self._list_jobs()]
        self.awaited, self._ended_at = None, time.monotonic()
        if before != [(job.id, job.state) for job in self.jobs]:
            self.on_change()
        return True

    def _pause_s(self) -> float:
        idle_s = min(BACKOFF_SHARE * (self._ended_at - self._changed_at), IDLE_PAUSE_S)
        cost_s = max((self._ended_at - self._started_at) / POLLING_SHARE, PAUSE_PER_JOB_S * len(self.jobs))
        return min(max(idle_s, cost_s, MIN_SWEEP_PAUSE_S if self.is_sweep else MIN_PAUSE_S), MAX_PAUSE_S)

    def _send_requests(self) -> list[Future[WorkerStatus | Absence]]:
        """Ask the machines that may have a job, and return the requests to those that should answer."""
        self._started_at = time.monotonic()
        self._collect_answers()
        cluster, launch = self.cluster, self.launch
        with suppress(FrogError):
            cluster.machines = cluster.list_machines()[0]
        sealed = launch.instruction(cluster) if launch and launch.is_open else None
        involved = {peer for job in self.jobs for peer in (*job.workers, *job.info.keepers)}
        awaited = []
        for machine in dict.fromkeys([*cluster.machines, *self._answers]):
            answer = self._answers.setdefault(machine, Absence(Cause.OFFLINE))
            is_present = isinstance(answer, WorkerStatus) or answer.cause is Cause.NO_WORKER
            may_claim = self._info.keeper is not None and (is_present or machine.is_online)
            if machine not in self._requests and (machine.peer in involved or may_claim):
                self._requests[machine] = in_background(partial(self._ask, machine, sealed))
                if is_present:
                    awaited.append(self._requests[machine])
        return awaited

    def _ask(self, machine: Machine, sealed: SealedInstruction | None) -> WorkerStatus | Absence:
        if sealed is None or self.launch is None or machine in self.launch.accepted:
            return self.cluster.ask(machine, self.id)
        accepted = self.launch.accepted  # of this instruction, which may be replaced meanwhile
        try:
            status = self.cluster.attempt(machine, LaunchRequest(order=sealed), JobStatus)
        except FrogError as error:
            return Absence.of(error)
        accepted.add(machine)
        return WorkerStatus(name="", jobs=[status])

    def _collect_answers(self) -> None:
        for machine, request in list(self._requests.items()):
            if request.done():
                self._answers[machine] = self._requests.pop(machine).result()

    def _list_jobs(self) -> list[Job]:
        for info, stored in self.cluster.history.runs(launch_id(self._info)):
            seen = self._runs[info.id].statuses if info.id in self._runs else {}
            ended = {machine: status for machine, status in stored.items() if status.state.is_final}
            self._runs[info.id] = Run(info, stored | seen | ended)
        listed = list_jobs(self._answers, self._runs.values())
        jobs = [job for job in listed if self.id in (job.job_id, launch_id(job.info))]
        self._runs = {part.id: Run(part.info, part.last_seen) for job in jobs for part in job.parts or [job]}
        return jobs

    def _with_declined(self, job: Job) -> Job:
        if self.launch is None:
            return job
        reasons = {**job.absent, **self.jobs[0].declined}
        missing = [machine for machine in self.launch.expected if machine not in job.last_seen]
        declined = {machine: reasons.get(machine, Absence(Cause.NO_JOB)) for machine in missing}
        return replace(job, declined=declined)
