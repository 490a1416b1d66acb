"""Asks the workers what they run, because a script without a team or a process group is unknown to peers."""

from __future__ import annotations

import math
import threading
import time
from contextlib import suppress
from pathlib import Path

from frogzmq.cli.jobs.ranking import latest_metrics
from frogzmq.cli.monitor.fabric import Row
from frogzmq.cli.monitor.feed import FIRST_REPORTS_TIMEOUT_S
from frogzmq.cli.monitor.sweeps import SURVEY_INTERVAL_S, has_permanent_peer, pause_after
from frogzmq.errors import FrogError
from frogzmq.fabric.wire.reports import printable
from frogzmq.fleet.remote.launcher.cluster import Survey
from frogzmq.fleet.remote.launcher.connect import open_cluster
from frogzmq.fleet.remote.launcher.job import Job
from frogzmq.fleet.remote.launcher.listing import list_jobs
from frogzmq.fleet.remote.launcher.machines import Absence, Cause, Machine
from frogzmq.fleet.remote.names import job_names
from frogzmq.integrations.names import INTERNAL_METRICS


class WorkerJobs:
    """The active jobs of the workers that allow this machine."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._rows: list[Row] = []
        self._refusing: set[Machine] = set()  # are not asked again, because they log their refusals
        self._next_survey_at = -math.inf

    def add_to(self, overview: Row) -> Row:
        """Add the jobs that an overview lacks as ``worker_jobs``, and refresh them in the background."""
        if time.monotonic() >= self._next_survey_at:
            self._next_survey_at = math.inf
            threading.Thread(target=self.refresh, name="frogzmq-worker-jobs", daemon=True).start()
        reported = {name for job in overview["jobs"] for name in job_names(job["name"])}
        return overview | {"worker_jobs": [row for row in self._rows if row["name"] not in reported]}

    def refresh(self) -> None:
        started_at = time.monotonic()
        jobs = []
        with suppress(FrogError, OSError):
            if has_permanent_peer(self._directory):
                jobs = self._survey()
        self._rows = [_row(job) for job in jobs if job.statuses and job.is_active]
        self._next_survey_at = time.monotonic() + pause_after(started_at, SURVEY_INTERVAL_S)

    def _survey(self) -> list[Job]:
        with open_cluster(self._directory) as cluster:
            connected = {machine for machine in cluster.machines if machine.is_connected}
            survey = Survey(cluster, connected - self._refusing)
            answers = survey.of_connected(FIRST_REPORTS_TIMEOUT_S, wait_for_links=False)
        for machine, answer in answers.items():
            if isinstance(answer, Absence) and answer.cause is Cause.REFUSED:
                self._refusing.add(machine)
        return list_jobs(answers)


def _row(job: Job) -> Row:
    """Describe a job without its arguments and messages, because the web page has no password."""
    metrics = latest_metrics(job)
    return {
        "name": job.full_name,
        "state": job.label,
        "machines": sorted(machine.name for machine in job.statuses),
        "step": job.furthest.step,
        "metrics": {printable(name): metrics[name] for name in sorted(metrics.keys() - INTERNAL_METRICS)},
    }
