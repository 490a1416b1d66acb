"""Copies this machine's jobs from the workers into its history, and then lets the workers delete them."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable, Iterable
from contextlib import suppress

from frogzmq.config import state_dir
from frogzmq.errors import ConfigError, DeadlineExceeded, FrogError
from frogzmq.files import describe_os_error
from frogzmq.platform import files
from frogzmq.remote.launcher.cluster import Cluster
from frogzmq.remote.launcher.follower import read_log
from frogzmq.remote.launcher.history import History, RunRecord, WorkerRecord, launch_id
from frogzmq.remote.launcher.listing import Job
from frogzmq.remote.launcher.machines import Machine
from frogzmq.wire import limits
from frogzmq.wire.launch import Done, JobMetrics, JobStatus, MetricsRequest, RecordedRequest, Results

SLICE_S = 1.5  # of copying, after which the history is saved and other commands can use it
LOCK_WAIT_S = 2.0  # A command that holds the lock for longer is doing the same work.


class Recorder:
    """Keeps the history up to date. ``report`` receives a warning if it cannot be written."""

    def __init__(self, cluster: Cluster, report: Callable[[str], None]) -> None:
        self.history = History(state_dir(cluster.calls.directory))
        self._cluster = cluster
        self._report = report
        self._warning = ""
        self._deadline = 0.0
        self._is_behind = False
        # These are not asked again in the same call, or they could use up every slice.
        self._failed: set[Machine] = set()

    def record_all(self, jobs: list[Job]) -> None:
        """Like ``record``, but copy all logs of the jobs that have ended."""
        self._failed.clear()
        while not self._record_slice(jobs):
            pass

    def record(self, jobs: Iterable[Job]) -> None:
        """Store the statuses, and copy logs for a short time. Workers keep the rest for a later call."""
        self._failed.clear()
        self._record_slice(jobs)

    def _record_slice(self, jobs: Iterable[Job]) -> bool:
        """Return False if a job that has ended has to wait for another slice."""
        self._deadline, self._is_behind = time.monotonic() + SLICE_S, False
        launches: defaultdict[str, list[Job]] = defaultdict(list)
        for job in jobs:
            if job.info.launcher == self._cluster.calls.me.peer and (job.statuses or job.entry):
                launches[launch_id(job.info)].append(job)
        try:
            for launch, its_jobs in launches.items():
                with suppress(DeadlineExceeded):
                    self._record_launch(launch, its_jobs)
        except (ConfigError, OSError) as error:
            cause = (
                f"{describe_os_error(error, self._cluster.calls.directory)}."
                if isinstance(error, OSError)
                else error
            )
            if not self._warning:
                self._warning = f"warning: This machine's history of jobs is not up to date. {cause}"
                self._report(self._warning)
            return True
        return not self._is_behind

    def _record_launch(self, launch_id: str, jobs: list[Job]) -> None:
        released: defaultdict[Machine, list[str]] = defaultdict(list)
        keepers: dict[str | None, Machine] = {machine.peer: machine for machine in self._cluster.machines}
        with self.history.edit(launch_id, LOCK_WAIT_S) as launch:
            for job in sorted(jobs, key=lambda job: job.is_active):
                run = launch.runs.setdefault(job.id, RunRecord(info=job.info))
                if job.entry is not None:  # the position in the queue changes too often to store it
                    run.info = job.entry.model_copy(update={"detail": job.entry.detail * job.has_ended})
                for machine, status in job.statuses.items():
                    if self._record_worker(run, machine, status) and status.awaits_record:
                        released[machine].append(job.id)
                if job.entry and job.has_ended and (keeper := keepers.get(job.entry.keeper)):
                    released[keeper].append(job.id)
        for machine, ids in released.items():
            with suppress(FrogError):  # it keeps them until the next time
                for start in range(0, len(ids), limits.LISTED_JOBS):
                    request = RecordedRequest(ids=ids[start : start + limits.LISTED_JOBS])
                    self._cluster.request(machine, request, Done)

    def _record_worker(self, run: RunRecord, machine: Machine, status: JobStatus) -> bool:
        """Return whether the history has everything of a job on one worker."""
        record = run.workers.get(machine.key)
        is_complete = record is not None and not record.status.awaits_record
        record = run.workers.setdefault(machine.key, WorkerRecord(name=machine.name, status=status))
        if is_complete and not status.state.is_final:  # another command has seen a later status
            return True
        if is_complete and (record.status.results, status.results) == (Results.FETCHED, Results.NONE):
            return True  # the worker is deleting the job
        record.status = status
        if not is_complete and machine not in self._failed and time.monotonic() < self._deadline:
            is_complete = self._copy(record, machine)
        self._is_behind |= status.state.is_final and not is_complete and machine not in self._failed
        record.status = status.model_copy(update={"ended_ago_s": None, "awaits_record": not is_complete})
        return is_complete

    def _copy(self, record: WorkerRecord, machine: Machine) -> bool:
        status, cluster = record.status, self._cluster
        directory = self.history.directory_of(status, machine)
        files.make_private_dir(directory)
        log = self.history.log(status, machine)
        try:
            while (reply := read_log(cluster, machine, status.id, log.size)).data:
                log.copy(reply.offset, reply.data)
                record.log_bytes = log.stored_bytes
                if log.size >= reply.size:
                    break
                if time.monotonic() >= self._deadline:
                    return False
            request = MetricsRequest(id=status.id)
            has_metrics = status.step is not None
            metrics = has_metrics and cluster.request(machine, request, JobMetrics)
        except FrogError:
            self._failed.add(machine)
            return False
        if metrics:
            self.history.save_metrics(status, machine, metrics)
        if status.state.is_final:
            files.sync_many(directory.glob("*.log"), [directory])
        return status.state.is_final
