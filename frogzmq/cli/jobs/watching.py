"""Polls the workers for a queued job or a sweep, whose machines are not known in advance, and stops it."""

from __future__ import annotations

import math
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress

from frogzmq.cli.jobs import interrupts
from frogzmq.cli.jobs.display import JobDisplay
from frogzmq.cli.jobs.interrupts import Interrupts
from frogzmq.errors import FrogError
from frogzmq.remote.channel import BODY_BYTES
from frogzmq.remote.launcher.cluster import Answers, Cluster, Survey
from frogzmq.remote.launcher.history import launch_id
from frogzmq.remote.launcher.listing import Job, Run, list_jobs
from frogzmq.remote.launcher.machines import Absence, Cause
from frogzmq.remote.launcher.recording import Recorder
from frogzmq.remote.launcher.supervisor import ABSENCE_GRACE_S, ABSENCE_TIMEOUT_S
from frogzmq.remote.names import quote_job
from frogzmq.remote.sealing import seal_order
from frogzmq.types import PeerId
from frogzmq.wire import limits
from frogzmq.wire.launch import Done, JobStatus, JobStopRequest, QueueRequest, SealedOrder, StopOrder

MIN_INTERVAL_S = 0.5
IDLE_FACTOR = (
    4  # The pause after a poll is this many times as long as the poll, which a long sweep makes slow.
)
TICK_S = 0.1


def in_batches(orders: Iterable[SealedOrder]) -> Iterator[list[SealedOrder]]:
    """Divide orders into lists that fit into a request."""
    batch: list[SealedOrder] = []
    size = 0
    for order in orders:
        length = len(order.model_dump_json()) + 1
        if batch and (size + length > BODY_BYTES or len(batch) == limits.LISTED_JOBS):
            yield batch
            batch, size = [], 0
        batch.append(order)
        size += length
    if batch:
        yield batch


class Watch:
    """Watches the job that ``info`` describes, or with ``is_sweep`` its whole sweep.

    Attributes:
        jobs: As of the latest poll, newest first.
        is_stopping: Whether the jobs are ordered to stop in each round, until they have ended.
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
        self._id = self._launch_id if is_sweep else info.id
        self._runs = {info.id: Run(info, {})}  # another machine's jobs are not in the history
        self._machines = {machine.peer: machine for machine in cluster.machines}
        self._stop = StopOrder(id=info.id)
        self._delivered: set[tuple[str, str, frozenset[str]]] = set()  # stops, by job, machine and workers
        self._due_at = -math.inf
        self._shown_reason = ""

    def rounds(self, pause_per_job_s: float = 0.0) -> Iterator[list[Job]]:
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
                self._send_stops([job for job in self.jobs if not job.has_ended])
            yield self.jobs
            remaining = [job for job in self.jobs if not job.has_ended]
            if not all(map(_is_out_of_reach, remaining)):
                last_seen_at = time.monotonic()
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
        self._stop = self._stop.model_copy(update={"force": force, "reason": reason})
        self._delivered.clear()
        self._due_at = -math.inf

    def _poll(self, pause_per_job_s: float) -> None:
        started_at = time.monotonic()
        answers: Answers = dict.fromkeys(self._machines.values(), Absence(Cause.OFFLINE))
        with suppress(FrogError):
            self._machines = {machine.peer: machine for machine in self.cluster.list_machines()[0]}
            connected = [machine for machine in self._machines.values() if machine.is_connected]
            answers |= Survey(self.cluster, connected, self._id).of_connected()
        self.cluster.require_peer(f"The workers continue. To follow them, run `frogzmq logs -f {self.name}`.")
        stored = self.recorder.history.runs(self._launch_id)
        runs = self._runs | {run.info.id: run for run in stored if self._id in (run.info.id, self._launch_id)}
        self.jobs = list_jobs(answers, runs.values())
        self._runs = {job.id: Run(job.info, job.remembered | job.statuses) for job in self.jobs}
        now = time.monotonic()
        pause_s = max(IDLE_FACTOR * (now - started_at), pause_per_job_s * len(self.jobs), MIN_INTERVAL_S)
        self._due_at = now + min(pause_s, ABSENCE_GRACE_S / 3)

    def _send_stops(self, jobs: Sequence[Job]) -> None:
        """The keepers come first, or a worker whose job has stopped would start the next one."""
        by_keeper: defaultdict[PeerId, list[Job]] = defaultdict(list)
        for job in jobs:
            keeper = job.info.keeper
            if keeper and not job.absent_keeper and self._key(job, keeper) not in self._delivered:
                by_keeper[keeper].append(job)
        for peer, kept in by_keeper.items():
            with suppress(FrogError, KeyError):  # the next round tries again
                for batch in in_batches(map(self._seal_stop, kept)):
                    self.cluster.request(self._machines[peer], QueueRequest(stops=batch), Done)
                self._delivered |= {self._key(job, peer) for job in kept}
        for job in jobs:
            for machine, status in job.statuses.items():
                if not status.state.is_final and (key := self._key(job, machine.key)) not in self._delivered:
                    with suppress(FrogError):
                        self.cluster.request(machine, JobStopRequest(order=self._seal_stop(job)), JobStatus)
                        self._delivered.add(key)

    @staticmethod
    def _key(job: Job, receiver: str) -> tuple[str, str, frozenset[str]]:
        """A job that was assigned in the meantime needs a new order, which its workers can read."""
        return job.id, receiver, frozenset(job.workers)

    def _seal_stop(self, job: Job) -> SealedOrder:
        peers = {job.info.keeper, *job.workers}
        keys = [machine.key for peer, machine in self._machines.items() if peer in peers]
        return seal_order(self.cluster.keys, keys, self._stop.model_copy(update={"id": job.id}))


def _may_return(job: Job) -> bool:
    peers = {job.info.keeper, *job.workers}
    return any(each.peer in peers and why.cause is not Cause.REFUSED for each, why in job.absent.items())


def _is_out_of_reach(job: Job) -> bool:
    """Return whether no machine that answers can bring a job to its end."""
    if job.statuses:
        return False
    return job.entry is None or job.is_unknown or any(machine.peer in job.workers for machine in job.absent)
