"""This machine's sweeps for the web page, which reads them from the history of jobs.

The page has no password. It gets a sweep's name, and only metrics and states for its lines.
"""

from __future__ import annotations

import math
import threading
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path

from frogzmq.cli.jobs.ranking import Metrics, best_model, rank_lines
from frogzmq.cli.monitor.fabric import Row
from frogzmq.errors import FrogError
from frogzmq.fabric.client.peer_query import PeerQuery
from frogzmq.fabric.config import state_dir
from frogzmq.fabric.wire.launch import JobState
from frogzmq.fabric.wire.messages import PROTOCOL
from frogzmq.fabric.wire.metrics import EVALUATION_LOSSES, LOSS, CurvePoint
from frogzmq.fleet.commands import print_note
from frogzmq.fleet.remote.launcher.cluster import Cluster, Survey
from frogzmq.fleet.remote.launcher.connect import open_cluster
from frogzmq.fleet.remote.launcher.history import History
from frogzmq.fleet.remote.launcher.job import Job
from frogzmq.fleet.remote.launcher.listing import Sweep, list_jobs, list_sweeps
from frogzmq.fleet.remote.launcher.recording import Recorder

MAX_SWEEPS = 20  # that the page offers
MAX_LINES = 40  # of one sweep
BEST_LINES = 30  # The other places go to running lines first.
MAX_CHARTS = 4
READ_INTERVAL_S = 1.0
SURVEY_INTERVAL_S = 3.0  # the shortest time between two updates of a sweep or of the jobs on workers
IDLE_FACTOR = 20  # A pause is this many times as long as the work before it, which a long sweep makes slow.
MAX_PAUSE_S = 30.0  # the longest time between two updates of a long sweep


class SweepFeed:
    """Describes the sweeps to any thread. One thread updates the history in ``follow``."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._history = History(state_dir(directory))
        self._lock = threading.Lock()
        self._sweeps: list[Sweep] = []
        self._next_read_at = -math.inf
        self._is_wanted = threading.Event()
        self._is_live = True  # False while there is no peer through which the workers can be asked
        self._unknown: set[str] = set()  # the jobs whose workers did not report them in the last survey

    def describe(self, name: str = "") -> Row:
        """Return the names of the recent sweeps, and the lines of the named one, or else of the newest."""
        with self._lock:
            if (started_at := time.monotonic()) >= self._next_read_at:
                self._sweeps = list_sweeps(list_jobs({}, self._history.runs()))[:MAX_SWEEPS]
                self._next_read_at = time.monotonic() + pause_after(started_at, READ_INTERVAL_S)
            sweeps = self._sweeps
        if any(map(_may_change, sweeps)):
            self._is_wanted.set()
        sweep = min(sweeps, key=lambda recent: recent.full_name != name, default=None)
        names = [recent.full_name for recent in sweeps]
        return {"names": names, "sweep": self._sweep_row(sweep) if sweep else None}

    def _sweep_row(self, sweep: Sweep) -> Row:
        lines = sweep.lines
        ranking = rank_lines(sweep)
        ranked = list(ranking.scores)
        names = ranking.names[:MAX_CHARTS]
        others = sorted(ranked[BEST_LINES:], key=lambda number: lines[number].state is not JobState.RUNNING)
        chosen = {*ranked[:BEST_LINES], *others[: MAX_LINES - BEST_LINES]}
        return {
            "name": sweep.full_name,
            "is_stale": not self._is_live and _may_change(sweep),
            "states": Counter(map(self._state, lines.values())),
            "diverged": sum(isinstance(score.get(LOSS), str) for score in ranking.scores.values()),
            "metrics": names,
            "sorted_by": ranking.metric,
            "descending": ranking.descending,
            "lines": [
                self._line_row(number, lines[number], score, names)
                for number, score in ranking.scores.items()
                if number in chosen
            ],
        }

    def _state(self, job: Job) -> str:
        return "unknown" if job.job_id in self._unknown else job.state.value

    def _line_row(self, number: int, job: Job, score: Metrics, names: list[str]) -> Row:
        """Describe a line. ``values`` follows the ``names``. ``points`` is the curve of the loss."""
        status, best = job.furthest, best_model(job)
        stored = [self._history.metrics(status, machine).curves for machine in job.remembered]
        return {
            "line": number,
            "state": self._state(job),
            "step": status.step,
            "loss": status.metrics.get(LOSS),
            "eval_loss": next((score[name] for name in EVALUATION_LOSSES if name in score), None),
            "points": _longest([curves.get(LOSS, []) for curves in stored]),
            "best_step": best.step if best else None,
            "values": [score.get(name) for name in names],
            "curves": {
                name: _longest([curves.get(name, []) for curves in stored]) for name in names if name != LOSS
            },
        }

    def follow(self) -> None:
        """Update the history forever, but only while a page asks and some sweep has not ended."""
        while self._is_wanted.wait():
            with suppress(FrogError, OSError):
                if has_permanent_peer(self._directory):
                    with open_cluster(self._directory) as cluster:
                        self._record_while_wanted(cluster)
                    continue
            self._is_wanted.clear()
            self._is_live, self._unknown = False, set()
            time.sleep(SURVEY_INTERVAL_S)

    def _record_while_wanted(self, cluster: Cluster) -> None:
        recorder = Recorder(cluster, print_note)
        while self._is_wanted.is_set():
            self._is_wanted.clear()
            cluster.require_peer()
            started_at = time.monotonic()
            connected = [machine for machine in cluster.list_machines()[0] if machine.is_connected]
            jobs = list_jobs(Survey(cluster, connected).of_connected(), self._history.runs())
            recorder.record(jobs)
            # A queued job stays queued while its keeper is off.
            unknown = {job.job_id for job in jobs if job.is_unknown and job.state is not JobState.QUEUED}
            self._is_live, self._unknown = True, unknown
            time.sleep(pause_after(started_at, SURVEY_INTERVAL_S))


def has_permanent_peer(directory: Path) -> bool:
    """Return whether the peer stays between jobs and has this protocol. Raise if none is running."""
    # `open_cluster` would start a missing peer, keep a temporary one running, or replace an older one.
    with PeerQuery(directory) as peer:
        return peer.protocol == PROTOCOL and not peer.welcome.ephemeral


def pause_after(started_at: float, shortest_s: float) -> float:
    return min(max(IDLE_FACTOR * (time.monotonic() - started_at), shortest_s), MAX_PAUSE_S)


def _may_change(sweep: Sweep) -> bool:
    return any(
        not job.has_ended or any(status.awaits_record for status in job.remembered.values())
        for job in sweep.lines.values()
    )


def _longest(curves: list[list[CurvePoint]]) -> list[tuple[int, float | None]]:
    points = max(filter(None, curves), key=lambda points: (points[-1][0], len(points)), default=[])
    return [(step, mean if count else None) for step, mean, count in points]
