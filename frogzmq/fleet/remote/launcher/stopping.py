"""Stops jobs. If a machine is offline, the other workers pass the instruction on to it."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from concurrent.futures import wait
from functools import partial

from frogzmq.base.types import PeerId
from frogzmq.errors import FrogError
from frogzmq.fabric.wire import launch, limits
from frogzmq.fleet.remote.channel import BODY_BYTES
from frogzmq.fleet.remote.concurrency import in_background
from frogzmq.fleet.remote.launcher.cluster import Cluster
from frogzmq.fleet.remote.launcher.job import Job
from frogzmq.fleet.remote.launcher.listing import silent_machines
from frogzmq.fleet.remote.launcher.machines import Machine
from frogzmq.fleet.remote.sealing import seal_instruction

DELIVERY_WAIT_S = 1.0  # A slower delivery to a worker continues in the background.


def in_batches(instructions: Iterable[launch.SealedInstruction]) -> Iterator[list[launch.SealedInstruction]]:
    """Divide instructions into lists that fit into a request."""
    batch: list[launch.SealedInstruction] = []
    size = 0
    for sealed in instructions:
        length = len(sealed.model_dump_json()) + 1
        if batch and (size + length > BODY_BYTES or len(batch) == limits.LISTED_JOBS):
            yield batch
            batch, size = [], 0
        batch.append(sealed)
        size += length
    if batch:
        yield batch


def needs_stop(job: Job) -> bool:
    """Return whether a job could still run. One that has finished runs again if its results are lost."""
    may_run_again = job.info.retries and job.entries and job.state is launch.JobState.FINISHED
    return not job.has_ended or bool(may_run_again or job.unended) or may_run_offline(job)


def may_run_offline(job: Job) -> bool:
    """Return whether a job that has ended on the reachable machines may continue on another one."""
    if job.info.keeper:
        return job.is_unknown and bool(job.entry or silent_machines(job) or job.absent_keeper)
    offline = {machine.peer for machine, absence in job.absent.items() if absence.is_unreachable}
    return job.info.elastic and job.state is not launch.JobState.FINISHED and bool(offline & job.workers)


class Stopper:
    """Sends instructions to stop. Call ``send`` again to repeat those that have not arrived.

    Args:
        only: The machines on which a job is stopped, if it continues on the others.

    Attributes:
        accepted: The ids of the jobs whose instruction some worker has.
    """

    def __init__(
        self, cluster: Cluster, *, force: bool = False, reason: str = "", only: Collection[Machine] = ()
    ) -> None:
        self.accepted: set[str] = set()
        self._cluster = cluster
        self._force = force
        self._reason = reason
        self._only = only
        self._sent: set[tuple[str, Machine, frozenset[str]]] = set()  # delivered, or still in flight

    def send(self, jobs: Sequence[Job]) -> None:
        requests: defaultdict[tuple[Machine, tuple[PeerId, ...]], list[Job]] = defaultdict(list)
        stops = {}
        for job in jobs:
            absent_keepers = tuple(machine.peer for machine in job.absent if machine.peer in job.info.keepers)
            readers = self._only or self._readers(job, everyone=bool(absent_keepers))
            receivers = [
                machine
                for machine in readers
                if machine not in job.absent and _delivery(job, machine) not in self._sent
            ]
            if receivers:
                stop = launch.StopInstruction(id=job.job_id, force=self._force, reason=self._reason)
                keys = [machine.key for machine in readers]
                stops[job.id] = seal_instruction(self._cluster.keys, keys, stop)
            for machine in receivers:
                requests[machine, absent_keepers].append(job)
                self._sent.add(_delivery(job, machine))
        # The keepers come first, or a worker whose job has stopped would start the next one.
        keepers = {peer for job in jobs for peer in job.info.keepers}
        deliveries = []
        for machine, absent_keepers in sorted(requests, key=lambda pair: pair[0].peer not in keepers):
            deliver = partial(
                self._deliver, machine, requests[machine, absent_keepers], stops, absent_keepers
            )
            if machine.peer in keepers or absent_keepers:
                deliver()
            else:
                deliveries.append(in_background(deliver))
        wait(deliveries, DELIVERY_WAIT_S)

    def _deliver(
        self,
        machine: Machine,
        jobs: list[Job],
        stops: dict[str, launch.SealedInstruction],
        absent_keepers: tuple[PeerId, ...],
    ) -> None:
        try:
            if self._only or not jobs[0].info.keeper:  # this leaves the queue alone
                for job in jobs:
                    self._cluster.request(
                        machine, launch.JobStopRequest(order=stops[job.id]), launch.JobStatus
                    )
            else:
                for batch in in_batches(stops[job.id] for job in jobs):
                    request = launch.QueueRequest(stops=batch, forward_to=list(absent_keepers))
                    self._cluster.request(machine, request, launch.Done)
            self.accepted |= {job.job_id for job in jobs}
        except FrogError:
            self._sent -= {_delivery(job, machine) for job in jobs}

    def _readers(self, job: Job, *, everyone: bool) -> list[Machine]:
        peers = {*job.info.keepers, *(peer for part in job.parts or [job] for peer in part.workers)}
        machines = sorted(self._cluster.machines, key=lambda machine: machine.peer not in peers)
        return [machine for machine in machines if everyone or machine.peer in peers][: limits.JOB_WORKERS]


def _delivery(job: Job, receiver: Machine) -> tuple[str, Machine, frozenset[str]]:
    """Identify a stop. A job that was assigned meanwhile needs a new one that its workers can read."""
    return job.id, receiver, frozenset(job.workers)
