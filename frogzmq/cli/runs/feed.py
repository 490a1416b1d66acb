"""Keeps the list of runs current for a monitor, which never waits for the workers."""

from __future__ import annotations

import math
import threading
import time
from contextlib import suppress
from pathlib import Path

from frogzmq.cli.formatting import Row
from frogzmq.cli.monitor.feed import FIRST_REPORTS_TIMEOUT_S
from frogzmq.cli.runs.local import local_runs
from frogzmq.cli.runs.model import Run
from frogzmq.cli.runs.on_workers import worker_runs
from frogzmq.cli.runs.reported import with_reports
from frogzmq.errors import FrogError
from frogzmq.fabric.client.peer_query import PeerQuery
from frogzmq.fabric.config import state_dir
from frogzmq.fabric.runtime.directories import is_listening
from frogzmq.fabric.wire.launch import JobMetrics, MetricsRequest
from frogzmq.fabric.wire.messages import PROTOCOL
from frogzmq.fleet.commands import print_note
from frogzmq.fleet.remote.launcher.cluster import Answers, Cluster, Survey
from frogzmq.fleet.remote.launcher.connect import open_cluster
from frogzmq.fleet.remote.launcher.history import History, runs_in
from frogzmq.fleet.remote.launcher.job import Job
from frogzmq.fleet.remote.launcher.listing import list_jobs
from frogzmq.fleet.remote.launcher.machines import Absence, Cause
from frogzmq.fleet.remote.launcher.recording import Recorder

LINGER_S = 30.0  # the peers and workers are polled for this long after the last request
SURVEY_INTERVAL_S = 2.0  # the shortest pause between two surveys of the workers
IDLE_FACTOR = 20  # A pause takes this many times the CPU time of the survey, which a long history makes slow.
MAX_PAUSE_S = 30.0
OVERDUE_S = 10.0  # A survey that is this late makes the last answers outdated.
NOT_ASKED = "Its workers have not answered yet."


class RunFeed:
    """Lists the runs for any thread. Meanwhile, its own thread asks the workers and updates the history."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._history = History(state_dir(directory))
        self._lock = threading.RLock()
        self._thread: threading.Thread | None = None
        self._wanted_until = -math.inf
        self._answers: Answers = {}
        self._answers_expire_at = math.inf
        self._listed_from: object = None  # the answers and files from which the next two are made
        self._jobs: list[Job] = []
        self._on_workers: list[Run] = []
        self._opened: set[str] = set()  # the runs whose curves were requested since the last survey
        self._fetched: dict[str, list[JobMetrics]] = {}

    def runs(self, overview: Row) -> list[Run]:
        """Return the runs as they are known now, newest first."""
        self._update_list()
        return with_reports([*self._on_workers, *local_runs(self._directory)], overview, time.time())

    def fetched_metrics(self, run: Run) -> list[JobMetrics]:
        """Return the metrics of another machine's job, which the history lacks, from the next survey on."""
        self._opened.add(run.id)
        return self._fetched.get(run.id, [])

    def keep_current(self) -> None:
        """Ask the workers in the background for another ``LINGER_S``."""
        with self._lock:
            self._wanted_until = time.monotonic() + LINGER_S
            if self._thread is None or not self._thread.is_alive():
                self._thread = threading.Thread(target=self._follow, name="frogzmq-runs", daemon=True)
                self._thread.start()

    def survey_once(self) -> None:
        with suppress(FrogError, OSError):
            if self._should_ask(may_start_peer=False):
                with open_cluster(self._directory) as cluster:
                    self._survey(cluster, Recorder(cluster, print_note))

    def _update_list(self) -> None:
        with self._lock:
            answers = self._answers if time.monotonic() < self._answers_expire_at else {}
            if (source := (answers, self._history.version())) == self._listed_from:
                return
            launches = self._history.launches()
            self._jobs = list_jobs(answers, runs_in(launches))
            runs = worker_runs(self._jobs, self._history, launches)
            for run in runs:
                if run.last_known_state and not answers:
                    run.reason = NOT_ASKED
            self._on_workers, self._listed_from = runs, source

    def _should_ask(self, *, may_start_peer: bool) -> bool:
        """Asking starts a missing peer and keeps a temporary one, so there has to be a job to ask about."""
        self._update_list()
        is_needed = any(map(_may_change, self._jobs))
        if not is_listening(self._directory):
            return is_needed and may_start_peer
        with PeerQuery(self._directory) as peer:  # it would also replace an older peer
            return peer.protocol == PROTOCOL and (is_needed or not peer.welcome.ephemeral)

    def _follow(self) -> None:
        may_start_peer = True  # but not after a peer has stopped, which the user may be replacing
        while time.monotonic() < self._wanted_until:
            with suppress(FrogError, OSError):
                if self._should_ask(may_start_peer=may_start_peer):
                    may_start_peer = False
                    with open_cluster(self._directory) as cluster:
                        recorder = Recorder(cluster, print_note)
                        while time.monotonic() < self._wanted_until:
                            time.sleep(self._survey(cluster, recorder))
            self._answers = {}
            time.sleep(SURVEY_INTERVAL_S)

    def _survey(self, cluster: Cluster, recorder: Recorder) -> float:
        """Ask the workers, and return the pause before the next time."""
        started_at = time.thread_time()
        refusals = {  # are not asked again, because they log each one
            machine: answer
            for machine, answer in self._answers.items()
            if isinstance(answer, Absence) and answer.cause is Cause.REFUSED
        }
        machines = [machine for machine in cluster.list_machines()[0] if machine not in refusals]
        answers = Survey(cluster, machines).of_connected(FIRST_REPORTS_TIMEOUT_S) | refusals
        with self._lock:
            self._answers, self._answers_expire_at = answers, time.monotonic() + MAX_PAUSE_S + OVERDUE_S
            self._update_list()
            jobs = self._jobs
        recorder.record(jobs)
        opened, self._opened = self._opened, set()
        others = [job for job in jobs if job.job_id in opened and job.info.launcher != cluster.calls.me.peer]
        self._fetched = {job.job_id: _fetch_metrics(cluster, job) for job in others}
        pause_s = min(max(IDLE_FACTOR * (time.thread_time() - started_at), SURVEY_INTERVAL_S), MAX_PAUSE_S)
        self._answers_expire_at = time.monotonic() + pause_s + OVERDUE_S
        return pause_s


def _may_change(job: Job) -> bool:
    return not job.has_ended or any(status.awaits_record for status in job.remembered.values())


def _fetch_metrics(cluster: Cluster, job: Job) -> list[JobMetrics]:
    """Return the metrics of a job's workers, with the furthest last."""
    fetched = []
    for machine, status in job.statuses.items():
        with suppress(FrogError):
            fetched.append(cluster.request(machine, MetricsRequest(id=status.id), JobMetrics))
    return sorted(fetched, key=lambda metrics: metrics.step or 0)
