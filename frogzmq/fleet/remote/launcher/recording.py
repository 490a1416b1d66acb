"""Copies this machine's jobs from the workers into its history, and then lets the workers delete them."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress

from frogzmq.base.files import describe_os_error
from frogzmq.base.platform import files
from frogzmq.base.stored import UnreadableFile
from frogzmq.errors import ConfigError, DeadlineExceeded, FrogError
from frogzmq.fabric.config import state_dir
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.launch import (
    Done,
    JobMetrics,
    JobState,
    JobStatus,
    MetricsRequest,
    RecordedRequest,
)
from frogzmq.fleet.remote.launcher.attempts import is_concluded, superseded_attempts
from frogzmq.fleet.remote.launcher.cluster import Cluster
from frogzmq.fleet.remote.launcher.history import History, Launch, RunRecord, WorkerRecord, launch_id
from frogzmq.fleet.remote.launcher.job import Job
from frogzmq.fleet.remote.launcher.log_parts import request_part
from frogzmq.fleet.remote.launcher.machines import Machine
from frogzmq.fleet.remote.launcher.stopping import Stopper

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
        """Store the statuses, and copy all logs of the jobs that have ended."""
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
            is_reported = any(part.statuses or part.entry for part in job.parts or [job])
            if job.info.launcher == self._cluster.calls.me.peer and is_reported:
                launches[launch_id(job.info)].append(job)
        try:
            for launch, its_jobs in launches.items():
                with suppress(DeadlineExceeded, UnreadableFile):  # the list of jobs reports such a file
                    self._record_launch(launch, its_jobs)
        except (ConfigError, OSError) as error:
            cause = str(error)
            if isinstance(error, OSError):
                cause = f"{describe_os_error(error, self.history.directory)}."
            if not self._warning:
                self._warning = f"warning: This machine's history of jobs is not up to date. {cause}"
                self._report(self._warning)
            return True
        return not self._is_behind

    def _record_launch(self, launch_id: str, jobs: list[Job]) -> None:
        released: defaultdict[Machine, list[str]] = defaultdict(list)
        superseded: defaultdict[Machine, list[str]] = defaultdict(list)
        with self.history.edit(launch_id, LOCK_WAIT_S) as launch:
            for job in sorted(jobs, key=lambda job: job.is_active):
                complete = {
                    part.id for part in job.parts or [job] if self._record_run(launch, part, released)
                }
                is_over = is_concluded(job) and job.id in complete if job.parts else job.has_ended
                if not is_over:
                    continue
                for keeper in job.entries:
                    released[keeper].append(job.job_id)
                for attempt in superseded_attempts(job):
                    for machine, status in attempt.statuses.items():
                        if attempt.id in complete and not status.is_superseded:
                            superseded[machine].append(attempt.id)
            withdrawn = {job_id for job_id, run in launch.runs.items() if run.is_withdrawn}
        self._release(released, are_superseded=False)
        self._release(superseded, are_superseded=True)
        # If these are active, their keeper is back, and no worker has passed the instruction on.
        missed = [job for job in jobs if job.job_id in withdrawn and job.is_active]
        Stopper(self._cluster).send([job for job in missed if job.state is not JobState.STOPPING])

    def _record_run(self, launch: Launch, job: Job, released: defaultdict[Machine, list[str]]) -> bool:
        """Store a job or an attempt. Return whether the history has all that its reachable workers have."""
        run = launch.runs.setdefault(job.id, RunRecord(info=job.info))
        if job.entry is not None:  # the position in the queue changes too often to store it
            detail = job.entry.detail if job.has_ended else ""
            run.info = job.entry.model_copy(update={"detail": detail, "advice": ""})
        is_complete = True
        for machine, status in job.statuses.items():
            if not self._record_worker(run, machine, status):
                is_complete = False
            elif status.awaits_record:
                released[machine].append(job.id)
        return is_complete

    def _release(self, job_ids: Mapping[Machine, list[str]], *, are_superseded: bool) -> None:
        for machine, ids in job_ids.items():
            with suppress(FrogError):  # it keeps them until the next time
                for start in range(0, len(ids), limits.LISTED_JOBS):
                    part = ids[start : start + limits.LISTED_JOBS]
                    self._cluster.request(
                        machine, RecordedRequest(ids=part, are_superseded=are_superseded), Done
                    )

    def _record_worker(self, run: RunRecord, machine: Machine, status: JobStatus) -> bool:
        """Return whether the history has everything of a job on one worker."""
        record = run.workers.get(machine.key)
        is_complete = record is not None and not record.status.awaits_record
        record = run.workers.setdefault(machine.key, WorkerRecord(name=machine.name, status=status))
        if is_complete and not status.state.is_final:  # another command has seen a later status
            return True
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
            while True:
                part = request_part(cluster, machine, status.id, log.size)
                if not part.data:
                    break
                log.copy(part.offset, part.data, part.times)
                record.log_bytes = log.stored_bytes
                if log.size >= part.size:
                    break
                if time.monotonic() >= self._deadline:
                    return False
            metrics = None
            if status.step is not None:
                metrics = cluster.request(machine, MetricsRequest(id=status.id), JobMetrics)
        except FrogError:
            self._failed.add(machine)
            return False
        if metrics:
            self.history.save_metrics(status, machine, metrics)
        if status.state.is_final:
            files.sync_many(directory.glob("*.log"), [directory])
        return status.state.is_final
