"""What the dashboard shows for the selection in its address. The page only draws it."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import Any
from urllib.parse import parse_qs

from frogzmq.base.platform.shell import shell_command
from frogzmq.cli.monitor.fabric import Row
from frogzmq.cli.monitor.relevance import describe_departure, shown_waits
from frogzmq.cli.runs.curves import RunHistory, read_history
from frogzmq.cli.runs.feed import RunFeed
from frogzmq.cli.runs.model import Run, RunGroup, Source, group_sweeps, runs_of
from frogzmq.cli.runs.ranking import rank_lines
from frogzmq.cli.runs.table import METRIC, sweep_table
from frogzmq.cli.runs.varied_arguments import NUMERIC
from frogzmq.fabric.wire.launch import JobState
from frogzmq.fabric.wire.metrics import LOSS, CurvePoint, round_metric
from frogzmq.fleet.remote.launcher.listing import count_states
from frogzmq.fleet.remote.names import quote_job

LISTED_LAUNCHES = 20  # until the user asks for all
LISTED_LINES = 50  # of a sweep, likewise
OPEN_LAUNCHES = 4  # active ones that are shown in full while the user has selected nothing
PLOTTED_RUNS = 12  # in one chart: six colors, solid and dashed
_NOT_IN_TABLE = ("name", "output", "error", "detail", "machines")


@dataclass(frozen=True)
class Selection:
    """The user's choices. Without ``metrics``, all are plotted. ``unlimited`` has "runs" or "lines"."""

    runs: list[str]
    sweep: str
    metrics: list[str]
    sort: str
    descending: bool
    unlimited: list[str]

    @classmethod
    def parse(cls, query: str) -> Selection:
        values = parse_qs(query, keep_blank_values=True)
        sweep, sort = (values.get(name, [""])[0] for name in ("sweep", "sort"))
        runs, metrics, unlimited = (values.get(name, []) for name in ("run", "metric", "all"))
        return cls(runs, sweep, metrics, sort, "descending" in values, unlimited)


class PageState:
    """The reply to one request of the page."""

    def __init__(self, feed: RunFeed, overview: Row, selection: Selection) -> None:
        self._feed = feed
        self._overview = overview
        self._selection = selection
        self._runs = feed.runs(overview)
        self._launches = group_sweeps(self._runs)

    def describe(self) -> Row:
        listed = [
            launch
            for position, launch in enumerate(self._launches)
            if position < LISTED_LAUNCHES or launch.is_active or "runs" in self._selection.unlimited
        ]
        panels = [
            self._comparison(launch) if isinstance(launch, RunGroup) else self._card(launch)
            for launch in self._opened()
        ]
        return {
            "overview": {key: value for key, value in self._overview.items() if key != "curves"},
            "launches": list(map(_list_row, listed)),
            "launch_count": len(self._launches),
            "panels": panels,
        }

    def _opened(self) -> list[Run | RunGroup]:
        """Return what the user has selected, or else what is active and what has ended last."""
        selection = self._selection
        if selection.sweep:
            return [launch for launch in self._launches if launch.id == selection.sweep]
        chosen = [run for run in reversed(self._runs) if _is_selected(run, selection)]
        if len(chosen) > 1:
            # These have no line numbers, so every argument counts as it is.
            literal = [run.model_copy(update={"written": run.arguments}) for run in chosen]
            return [RunGroup("", "", "", dict(enumerate(literal, 1)))]
        if selection.runs:
            return [*chosen]
        active = [launch for launch in self._launches if launch.is_active]
        active.sort(key=lambda launch: all(run.state == JobState.QUEUED for run in runs_of(launch)))
        others = [launch for launch in self._launches if not launch.is_active]
        others.sort(key=lambda launch: -max(run.ended_at or 0.0 for run in runs_of(launch)))
        return [*active[:OPEN_LAUNCHES], *others[:1]]

    def _history(self, run: Run) -> RunHistory:
        return read_history(run, self._runs, self._feed.fetched_metrics(run), self._overview)

    def _plotted(self, names: list[str]) -> list[str]:
        return [name for name in names if name in self._selection.metrics or not self._selection.metrics]

    def _card(self, run: Run) -> Row:
        history = self._history(run)
        names = sorted(run.scores, key=lambda name: (name != LOSS, name))
        jobs = [job for job in self._overview["jobs"] if run.is_active and job["name"] in run.jobs]
        job = max(jobs, key=lambda job: (job["steps"], job["members"]), default=None)
        return _summary(run) | {
            "kind": "run",
            "duration_s": max(run.duration_s or 0.0, history.elapsed_s) or None,
            "command": shell_command([run.script, *(run.arguments or [])]) if run.script else "",
            "members": run.members,
            "best": run.best and run.best.model_dump(),
            "advice": run.advice,
            "log_command": _log_command(run),
            "job": job and job | {"waits": shown_waits(job, self._overview)},
            "departures": [
                {"step": item.step, "text": describe_departure(item)} for item in history.departures
            ],
            "metrics": names,
            "charts": [
                {
                    "name": name,
                    "value": (run.scores | run.metrics)[name],
                    "points": _points(history.curves[name]),
                }
                for name in self._plotted(names)
            ],
        }

    def _comparison(self, group: RunGroup) -> Row:
        selection = self._selection
        ranking = rank_lines(group)
        names = ranking.names
        if selection.sort.startswith(METRIC) and selection.sort.removeprefix(METRIC) in names:
            ranking = rank_lines(group, selection.sort.removeprefix(METRIC), descending=selection.descending)
        rows = sweep_table(group, replace(ranking, names=names))
        columns = [key for key in rows[0] if any(row[key] is not None for row in rows)]
        columns = [key for key in columns if key not in _NOT_IN_TABLE]
        order = {"sort": METRIC + ranking.metric, "descending": ranking.descending}
        if selection.sort in columns and not selection.sort.startswith(METRIC):
            rows = _sorted_by(rows, selection.sort, selection.descending)
            order = {"sort": selection.sort, "descending": selection.descending}
        runs = [group.lines[row["line"]] for row in rows]
        ticked = [run for run in runs if run.id in selection.runs]
        plotted = (ticked or [run for run in runs if run.scores])[:PLOTTED_RUNS]
        curves = {run.id: self._history(run).curves for run in plotted}
        lines = [
            _summary(run) | {"line": row["line"], "cells": [row[key] for key in columns]}
            for position, (run, row) in enumerate(zip(runs, rows, strict=True))
            if position < LISTED_LINES or run.id in curves or "lines" in selection.unlimited
        ]
        return (
            _group_summary(group)
            | order
            | {
                "kind": "comparison",
                "columns": columns,
                "lines": lines,
                "line_count": len(runs),
                "plotted": list(curves),
                "metrics": names,
                "charts": [
                    {"name": name, "curves": [_points(by_name.get(name, [])) for by_name in curves.values()]}
                    for name in self._plotted(names)
                ],
            }
        )


def _is_selected(run: Run, selection: Selection) -> bool:
    """A local launch has a separate ID until its team turns out to continue an earlier run."""
    ids = {run.id, *(directory.name for directory in run.metrics_directories)}
    return not ids.isdisjoint(selection.runs)


def _summary(run: Run) -> Row:
    fields = {"id", "name", "title", "state", "last_known_state", "created_at", "duration_s", "step", "error"}
    return run.model_dump(include=fields) | {"detail": run.detail}


def _group_summary(group: RunGroup) -> Row:
    runs = group.lines.values()
    return {
        "id": group.id,
        "name": group.name,
        "title": group.title,
        "state": count_states(run.state for run in runs),
        "outdated_lines": sum(bool(run.last_known_state) for run in runs),
        "created_at": group.created_at,
    }


def _list_row(launch: Run | RunGroup) -> Row:
    if isinstance(launch, Run):
        metric = launch.main_metric
        score = [metric, launch.scores[metric]] if metric else None
        return _summary(launch) | {"score": score, "arguments": shell_command(launch.arguments or [])}
    ranking = rank_lines(launch)
    best = next(iter(ranking.scores.values()))
    score = [ranking.metric, best[ranking.metric]] if ranking.metric in best else None
    return _group_summary(launch) | {"is_sweep": True, "score": score}


def _log_command(run: Run) -> str:
    return f"frogzmq logs {quote_job(run.name)}" if run.source is Source.WORKERS and run.members else ""


def _sorted_by(rows: list[Row], column: str, descending: bool) -> list[Row]:
    """Sort numbers by value and before text. Empty cells come last in either direction."""

    def key(row: Row) -> tuple[float, str]:
        cell: Any = row[column]
        return (float(cell), "") if NUMERIC.fullmatch(str(cell)) else (math.inf, cell)

    filled = sorted((row for row in rows if row[column] is not None), key=key, reverse=descending)
    return [*filled, *(row for row in rows if row[column] is None)]


def _points(curve: list[CurvePoint]) -> list[tuple[int, float | None]]:
    return [(step, round_metric(mean) if count else None) for step, mean, count in curve]
