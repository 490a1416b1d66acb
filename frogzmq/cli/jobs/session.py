"""What the commands for jobs on workers share: following a job, and concluding it."""

from __future__ import annotations

import time
from collections.abc import Collection
from pathlib import Path
from typing import NamedTuple

from frogzmq.cli.jobs import interrupts
from frogzmq.cli.jobs.display import JobDisplay
from frogzmq.cli.jobs.fetching import Fetch
from frogzmq.cli.jobs.interrupts import Interrupts
from frogzmq.cli.jobs.summary import summarize
from frogzmq.commands import EXIT_ERROR
from frogzmq.remote.launcher.cluster import Cluster
from frogzmq.remote.launcher.follower import Absent, Follower, Report
from frogzmq.remote.launcher.history import launch_id
from frogzmq.remote.launcher.job import Job
from frogzmq.remote.launcher.machines import Machine
from frogzmq.remote.launcher.missing_files import explain_failure
from frogzmq.remote.launcher.recording import Recorder
from frogzmq.remote.launcher.supervisor import Notice, Outcome, Supervisor
from frogzmq.store.disk import Store
from frogzmq.text import format_bytes
from frogzmq.wire.launch import JobState

POLL_INTERVAL_S = 0.1


class Destinations(NamedTuple):
    """Where the user wants a job's files. By default, results go where they were launched from."""

    results: Path | None = None
    other_files: Path | None = None


class JobSession:
    """Shows the job ``name`` to the user, and executes the supervisor's decisions."""

    def __init__(
        self, cluster: Cluster, name: str, follower: Follower, supervisor: Supervisor, display: JobDisplay
    ) -> None:
        self._cluster = cluster
        self._name = name
        self.follower = follower
        self.supervisor = supervisor
        self._display = display
        self.interrupts = Interrupts(display)
        display.align(worker.machine.name for worker in supervisor.participants)

    @property
    def job(self) -> Job:
        workers = self.supervisor.participants
        return Job({worker.machine: worker.status for worker in workers if worker.status})

    def watch(self, *, until_independent: bool = False) -> None:
        """Follow the job until it has ended, or until it no longer needs this machine."""
        supervisor = self.supervisor
        while True:
            for force in self.interrupts.take():
                supervisor.request_stop(time.monotonic(), force=force, reason=interrupts.REASON)
            for effect in supervisor.tick(time.monotonic()):
                if isinstance(effect, Notice):
                    self._display.say(effect.text)
                else:
                    self.follower.withdraw()
                    self.follower.stop(effect.machines, effect.reason, force=effect.force)
            if supervisor.is_done or (until_independent and supervisor.is_independent):
                self._display.flush()
                return
            if not supervisor.accepts_machines:
                self.follower.withdraw()
            printing = [worker.machine.name for worker in supervisor.participants if worker.can_print]
            self._display.expect(printing)
            self._display.refresh()
            report = self.follower.receive(POLL_INTERVAL_S)
            self._cluster.require_peer(f"The job continues. Follow it with `frogzmq logs -f {self._name}`.")
            if report is not None:
                self._show(report)

    def _show(self, report: Report) -> None:
        name = report.machine.name
        if isinstance(report, Absent):
            self._display.activity(name, "")
            self.supervisor.on_absence(report.machine, report.absence, time.monotonic())
            return
        status = report.status
        show_log(self._display, name, report.data, report.skipped_bytes)
        if report.is_complete:
            self._display.end_output(name)
        activity = status.detail if status.state in (JobState.PREPARING, JobState.STOPPING) else ""
        self._display.activity(name, activity, status.done_bytes, status.total_bytes)
        # The final state is shown after the output, which may take many more reports.
        if report.is_complete or not status.state.is_final:
            self.supervisor.on_status(report.machine, status, is_complete=report.is_complete)

    def summarize(self) -> None:
        """Print how the job has ended."""
        headline, *details = summarize(self._name, self.job, self.supervisor)
        self._display.say(headline)
        for line in details:
            self._display.line(line)

    def conclude(self, destinations: Destinations, unseen: Collection[Machine] = ()) -> int:
        """Print the summary, fetch the results and release the job's content. Return the exit code.

        Args:
            unseen: Machines that could not be asked whether they have the job.
        """
        self.summarize()
        supervisor = self.supervisor
        job = self.job
        statuses = job.statuses
        is_delivered = True
        if supervisor.outcome is Outcome.UNKNOWN:
            self._display.say(f"To follow it again, run `frogzmq logs -f {self._name}`.")
        else:
            release(self._cluster, self.follower.job_id)
        if not statuses and supervisor.outcome is not Outcome.UNKNOWN:  # no worker has accepted it
            self._cluster.records.settle(self.follower.job_id)
        if any(status.state.is_final for status in statuses.values()):
            fetch = Fetch(self._cluster, job, self._display)
            unended = [worker for worker in supervisor.participants if not worker.has_ended]
            silent = [worker.machine for worker in unended if not worker.status]
            silent += [machine for machine in unseen if supervisor.is_unreachable(machine)]
            is_delivered = fetch.results(destinations.results, silent)
            is_delivered &= fetch.other_files(destinations.other_files)
            explain_missing_files(self._cluster, job, self._display)
        if statuses:
            Recorder(self._cluster, self._display.say).record_all([job])
        return supervisor.exit_code or (0 if is_delivered else EXIT_ERROR)


def show_log(display: JobDisplay, machine: str, data: bytes, skipped_bytes: int) -> None:
    if skipped_bytes:
        display.end_output(machine)
        display.say(
            f"{format_bytes(skipped_bytes)} of the output of {machine} is missing here. It was discarded, "
            "because the log had reached its size limit or the disk was full."
        )
    if data:
        display.output(machine, data)


def release(cluster: Cluster, job_id: str) -> None:
    """Unpin the content of a job that has ended, if this machine has launched it."""
    with Store.of_peer(cluster.calls.directory) as store:
        cluster.records.unpin(store, job_id)


def explain_missing_files(cluster: Cluster, job: Job, display: JobDisplay, prefix: str = "") -> None:
    """Say why a file was not shipped, if a job that this machine has launched failed for lack of it."""
    failed = [machine for machine, status in job.statuses.items() if status.state is JobState.FAILED]
    project = cluster.records.project(launch_id(job.info)) if failed else None
    if project is not None:
        output = "\n".join(display.recent_output(prefix + machine.name) for machine in failed)
        for text in explain_failure(project, output):
            display.say(text)
