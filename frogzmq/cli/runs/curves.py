"""Puts together a run's curves from what its machines, its earlier launches and the peers have."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from frogzmq.cli.formatting import Row
from frogzmq.cli.runs.model import Run
from frogzmq.fabric.client.job_metrics import read_metrics
from frogzmq.fabric.wire.launch import JobMetrics
from frogzmq.fabric.wire.metrics import CurvePoint, Departure, join_curves, merge_departures


class RunHistory(NamedTuple):
    curves: dict[str, list[CurvePoint]]
    departures: list[Departure]
    elapsed_s: float  # by its team's count


def read_history(run: Run, runs: Sequence[Run], fetched: Iterable[JobMetrics], overview: Row) -> RunHistory:
    """Return a run's history. The other ``runs`` may have trained the steps before a resume."""
    earlier = [other for other in reversed(runs) if other.created_at < run.created_at]
    continued = [
        other for other in (*earlier, *run.other_attempts) if run.run_id and other.run_id == run.run_id
    ]
    directories = [directory for part in (*continued, run) for directory in part.metrics_directories]
    stored = [*map(read_metrics, directories), *fetched]
    teams = [metrics.team for metrics in stored if metrics.team and metrics.team.run_id == run.run_id]
    departures = [departure for team in teams for departure in team.departures]
    reported: dict[str, list[CurvePoint]] = {}
    for job in overview["jobs"]:
        if run.is_active and job["name"] in run.jobs:
            reported |= overview["curves"].get(job["name"], {})
            departures += map(Departure.model_validate, job["departures"])
    curves = {}
    for name in run.scores:
        points = reported.get(name, [])
        for metrics in stored:
            points = join_curves(points, metrics.curves.get(name, []))
        curves[name] = [*points, *(point for point in reported.get(name, []) if point[0] > points[-1][0])]
    elapsed_s = teams[-1].elapsed_s if teams else 0.0
    return RunHistory(curves, merge_departures(departures), elapsed_s)
