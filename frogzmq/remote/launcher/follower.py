"""Keeps one thread per machine that delivers a job's instructions and reports its status and output."""

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Iterable
from contextlib import suppress
from typing import NamedTuple, TypeAlias

from frogzmq.errors import FrogError
from frogzmq.remote.launcher.cluster import Cluster
from frogzmq.remote.launcher.machines import Absence, Cause, Machine
from frogzmq.remote.sealing import seal_instruction
from frogzmq.wire import limits
from frogzmq.wire.launch import (
    JobSpec,
    JobStatus,
    JobStopRequest,
    LaunchRequest,
    LogReply,
    LogRequest,
    SealedInstruction,
    StopInstruction,
)

LONG_POLL_S = 10.0
BATCH_INTERVAL_S = 0.05  # limits the requests for a script that prints many short lines
RETRY_INTERVAL_S = 2.0
MAX_REFUSAL_INTERVAL_S = 120.0  # Refusals appear in the worker's event log, so they are retried less often.
DISCOVERY_INTERVAL_S = 5.0  # between checks for newly paired machines
STOP_DELIVERY_S = 1.0  # how long closing waits for stop instructions that are in flight
MAX_QUEUED_REPORTS = 64


class Update(NamedTuple):
    """A machine's status, and the next part of its log."""

    machine: Machine
    status: JobStatus
    data: bytes = b""
    skipped_bytes: int = 0  #: Output before ``data`` that the worker no longer has.
    is_complete: bool = False


class Absent(NamedTuple):
    machine: Machine
    absence: Absence


Report: TypeAlias = Update | Absent


def read_log(cluster: Cluster, machine: Machine, job_id: str, offset: int) -> LogReply:
    return cluster.request(machine, LogRequest(id=job_id, offset=offset, wait_s=0.0), LogReply)


class Follower:
    """Follows a job on ``machines``, from ``start`` until ``close``.

    Args:
        with_logs: Whether the reports include the output.
    """

    def __init__(
        self, cluster: Cluster, job_id: str, machines: Iterable[Machine], *, with_logs: bool
    ) -> None:
        self._cluster = cluster
        self.job_id = job_id
        self._machines = list(machines)
        self._with_logs = with_logs
        self._reports: queue.Queue[Report] = queue.Queue(MAX_QUEUED_REPORTS)
        self._closed = threading.Event()
        self._lock = threading.Lock()
        self._spec: JobSpec | None = None  # None if the job is not, or no longer, offered to workers
        self._launch: SealedInstruction | None = None
        self._stops: dict[Machine, SealedInstruction] = {}  # not yet confirmed
        self._stop_threads: list[threading.Thread] = []

    def offer(self, spec: JobSpec) -> None:
        """Send the instruction to every machine that is or becomes reachable. Call this before ``start``."""
        self._launch = self._seal(spec, self._machines)
        self._spec = spec

    def withdraw(self) -> None:
        """Do not send the instruction to any more machines."""
        with self._lock:
            self._spec = self._launch = None

    def start(self, *, add_new_machines: bool = False) -> None:
        for machine in self._machines:
            self._watch_in_background(machine)
        if add_new_machines:
            threading.Thread(target=self._add_new_machines, name="frogzmq-discovery", daemon=True).start()

    def stop(self, machines: Iterable[Machine], reason: str, *, force: bool) -> None:
        """Send a stop instruction, now or when a machine returns. Only these machines can read it."""
        machines = list(machines)
        sealed = self._seal(StopInstruction(id=self.job_id, force=force, reason=reason), machines)
        with self._lock:
            self._stops |= dict.fromkeys(machines, sealed)
        for machine in machines:  # their own threads are blocked in a long poll
            thread = threading.Thread(
                target=self._send_stop, args=[machine], name="frogzmq-stop", daemon=True
            )
            thread.start()
            self._stop_threads.append(thread)

    def receive(self, timeout_s: float) -> Report | None:
        try:
            return self._reports.get(timeout=timeout_s)
        except queue.Empty:
            return None

    def close(self) -> None:
        self._closed.set()
        deadline = time.monotonic() + STOP_DELIVERY_S
        for thread in self._stop_threads:
            thread.join(max(0.0, deadline - time.monotonic()))

    def _seal(self, instruction: JobSpec | StopInstruction, machines: list[Machine]) -> SealedInstruction:
        return seal_instruction(self._cluster.keys, [machine.key for machine in machines], instruction)

    def _report(self, report: Report) -> None:
        while not self._closed.is_set():
            with suppress(queue.Full):
                self._reports.put(report, timeout=RETRY_INTERVAL_S)
                return

    def _watch_in_background(self, machine: Machine) -> None:
        threading.Thread(target=self._watch, args=[machine], name="frogzmq-follower", daemon=True).start()

    def _watch(self, machine: Machine) -> None:
        accepted: SealedInstruction | None = None
        offset = 0
        is_present = False
        interval_s = RETRY_INTERVAL_S
        while not self._closed.is_set():
            try:
                sealed = self._launch
                if sealed is not None and sealed is not accepted:
                    request = LaunchRequest(order=sealed)
                    status = self._cluster.attempt(machine, request, JobStatus)
                    self._report(Update(machine, status))
                    accepted = sealed
                elif not is_present and (absence := self._check_presence(machine)):
                    interval_s = self._wait_after(Absent(machine, absence), interval_s)
                    continue
                self._send_stop(machine)
                poll = LogRequest(id=self.job_id, offset=offset, wait_s=LONG_POLL_S if is_present else 0.0)
                reply = self._cluster.attempt(machine, poll, LogReply, poll.wait_s)
            except FrogError as error:
                is_present = False
                interval_s = self._wait_after(Absent(machine, Absence.of(error)), interval_s)
                continue
            is_present = True
            skipped_bytes = max(0, reply.offset - offset)
            offset = reply.offset + len(reply.data) if self._with_logs else reply.size
            is_complete = reply.status.state.is_final and offset >= reply.size
            if self._with_logs:
                self._report(Update(machine, reply.status, reply.data, skipped_bytes, is_complete))
            else:
                self._report(Update(machine, reply.status, is_complete=is_complete))
            if is_complete:
                return
            if offset >= reply.size:
                self._closed.wait(BATCH_INTERVAL_S)

    def _wait_after(self, report: Absent, interval_s: float) -> float:
        """Report an absence and wait. Return how long to wait after the next refusal."""
        self._report(report)
        is_refusal = report.absence.cause is Cause.REFUSED
        self._closed.wait(interval_s if is_refusal else RETRY_INTERVAL_S)
        return min(2 * interval_s, MAX_REFUSAL_INTERVAL_S) if is_refusal else RETRY_INTERVAL_S

    def _check_presence(self, machine: Machine) -> Absence | None:
        answer = self._cluster.ask(machine, self.job_id)
        if isinstance(answer, Absence):
            return answer
        return None if any(job.id == self.job_id for job in answer.jobs) else Absence(Cause.NO_JOB)

    def _send_stop(self, machine: Machine) -> None:
        sealed = self._stops.get(machine)
        if sealed is None:
            return
        with suppress(FrogError):  # the machine's own thread tries again, and reports its absence
            self._cluster.attempt(machine, JobStopRequest(order=sealed), JobStatus)
            with self._lock:
                if self._stops.get(machine) is sealed:
                    del self._stops[machine]

    def _add_new_machines(self) -> None:
        while not self._closed.wait(DISCOVERY_INTERVAL_S):
            try:
                known = self._cluster.list_machines()[0]
            except FrogError:
                continue
            with self._lock:
                new = [machine for machine in known if machine not in self._machines]
                new = new[: limits.JOB_WORKERS - len(self._machines)]
                if self._spec is None or not new:
                    continue
                spec, peers = self._spec, [machine.peer for machine in new]
                update = {"workers": [*spec.workers, *peers], "unwilling": [*spec.unwilling, *peers]}
                self._spec = spec.model_copy(update=update)
                self._machines = [*self._machines, *new]
                self._launch = self._seal(self._spec, self._machines)
                for machine in new:
                    self._watch_in_background(machine)
