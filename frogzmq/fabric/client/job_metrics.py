"""The metrics of a run on one machine. Its processes write them to a file, which outlasts them."""

from __future__ import annotations

import math
import os
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path

from frogzmq.base.platform import files, forks
from frogzmq.base.stored import StoredFormat, UnreadableFile, report
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.launch import BestModel, JobMetrics
from frogzmq.fabric.wire.metrics import (
    LOSS,
    MAX_METRICS,
    Curve,
    CurvePoint,
    MetricValue,
    TeamSummary,
    encode_value,
    join_curves,
)
from frogzmq.fabric.wire.reports import printable

FILE_NAME = "metrics.json"
UNSAVED_FILE_NAME = "metrics-unsaved.json"  # Its first line has the values that are newer than that file.
SAVE_INTERVAL_S = 1.0
SHARED_POINTS = 1024  # for all curves except that of the loss, so that they fit into one reply
LOCK_WAIT_S = 0.2  # for another process of the job that is writing the file
METRICS = StoredFormat(JobMetrics, "file of metrics", remedy="Its curves are left out.")


def read_metrics(directory: Path) -> JobMetrics:
    """Return what the job in ``directory`` has reported so far, which may be nothing."""
    return _with_unsaved(METRICS.read_or_report(directory / FILE_NAME) or JobMetrics(), directory)


def _with_unsaved(saved: JobMetrics, directory: Path) -> JobMetrics:
    unsaved = _read_unsaved(directory / UNSAVED_FILE_NAME)
    latest = saved.latest | unsaved.latest
    if unsaved.step is None or len(latest) > MAX_METRICS:
        return saved
    curves = dict(saved.curves)
    for name, points in unsaved.curves.items():
        curves[name] = _new_curve(name, [*curves.get(name, []), *points], len(latest)).points
    return saved.model_copy(update={"step": unsaved.step, "latest": latest, "curves": curves})


def _read_unsaved(path: Path) -> JobMetrics:
    with suppress(OSError), path.open("rb") as file:
        line = file.readline(limits.CALL_BYTES // 4 * 3)
        return next(METRICS.parse_lines([line], path), JobMetrics())
    return JobMetrics()


class MetricsFile:
    """One process's part in the file that all of a job's processes share, including earlier and later ones.

    The caller serializes the calls.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._unsaved_path = directory / UNSAVED_FILE_NAME
        self._pid = forks.current_pid()
        self._step: int | None = None
        self._latest: dict[str, MetricValue] = {}
        self._curves: dict[str, Curve] = {}
        self._best: BestModel | None = None
        self._team: TeamSummary | None = None
        self._next_save_at = -math.inf
        self._has_new_step = False
        self._unsaved: set[str] = set()
        self._seen = JobMetrics()  # the file, as this process last read or wrote it
        self._merge(read_metrics(directory))

    @property
    def is_inherited(self) -> bool:
        """Whether this is a forked child's copy, which must not be saved."""
        return forks.current_pid() != self._pid

    def record_step(self, step: int) -> None:
        self._step, self._has_new_step = step, True

    def record_metrics(self, step: int, values: Mapping[str, float]) -> None:
        for logged_name, value in values.items():
            name = _stored_name(logged_name)
            if self._can_track(name):
                self._unsaved.add(name)
                self._latest[name] = encode_value(float(value))
                if name not in self._curves:
                    self._set_curve(name, [])
                self._curves[name].add_value(step, float(value))

    def record_team(self, team: TeamSummary) -> None:
        self._team = team

    def prepend(self, earlier: JobMetrics) -> None:
        """Add the steps from before this process's first one."""
        for name, points in earlier.curves.items():
            if points and name in earlier.latest and self._can_track(name):
                own = self._curves[name].points if name in self._curves else []
                self._set_curve(name, join_curves(points, own))
                self._latest.setdefault(name, earlier.latest[name])
                self._unsaved.add(name)

    def snapshot(self) -> JobMetrics:
        curves = {name: list(curve.points) for name, curve in self._curves.items()}
        return JobMetrics(
            step=self._step, latest=dict(self._latest), best=self._best, team=self._team, curves=curves
        )

    def record_best(
        self, step: int, values: Mapping[str, float], metric: str, greater_is_better: bool
    ) -> None:
        names = sorted(values, key=lambda name: name != metric)[:MAX_METRICS]
        metrics = {_stored_name(name): encode_value(float(values[name])) for name in names}
        self._best = BestModel(
            metric=_stored_name(metric), greater_is_better=greater_is_better, step=step, metrics=metrics
        )

    def save_latest(self) -> None:
        """Make the latest values outlast a kill with one small write, and save the curves at intervals."""
        latest = {name: self._latest[name] for name in self._unsaved}
        curves = {name: self._curves[name].points[-1:] for name in self._unsaved}
        line = JobMetrics(step=self._step, latest=latest, curves=curves).model_dump_json() + "\n"
        with suppress(OSError):
            # Truncating the file would be slow, and would leave it without values for a moment.
            descriptor = os.open(self._unsaved_path, os.O_WRONLY | os.O_CREAT, 0o600)
            try:
                os.write(descriptor, line.encode())
            finally:
                os.close(descriptor)
        if time.monotonic() >= self._next_save_at:
            self.save()
            self._next_save_at = time.monotonic() + SAVE_INTERVAL_S

    def save(self) -> None:
        """Write any changes. This runs in the training loop, so it neither waits for the disk nor fails."""
        has_changed = (self._best, self._team) != (self._seen.best, self._seen.team)
        if not (self._has_new_step or self._unsaved or has_changed) or self.is_inherited:
            return
        with suppress(OSError):
            lock = files.open_directory_lock(self._directory)
            try:
                files.lock(lock, LOCK_WAIT_S)  # If its holder is suspended, write without it.
                self._merge(_with_unsaved(self._read_or_set_aside(), self._directory))
                self._write()
            finally:
                os.close(lock)

    def _read_or_set_aside(self) -> JobMetrics:
        """Rename an unreadable file, which a power failure can leave, so that the run gets new curves."""
        path = self._directory / FILE_NAME
        try:
            return METRICS.read(path) or JobMetrics()
        except UnreadableFile as error:
            report(str(error))
            files.replace(path, path.with_suffix(".damaged"))
            return JobMetrics()

    def _can_track(self, name: str) -> bool:
        return name in self._curves or len(self._curves) < MAX_METRICS

    def _set_curve(self, name: str, points: list[CurvePoint]) -> None:
        """Replace or add a curve. A new one leaves fewer points for the others."""
        if name not in self._curves:
            count = len(self._curves) + 1
            self._curves = {key: _new_curve(key, curve.points, count) for key, curve in self._curves.items()}
        self._curves[name] = _new_curve(name, points, len({name, *self._curves}))

    def _merge(self, stored: JobMetrics) -> None:
        """Adopt what other processes have written, unless this one has a value for the same or a later step.

        A value that this process has seen before does not count, so a run can go back to a checkpoint.
        """
        seen, self._seen = self._seen, stored
        if self._best == seen.best:
            self._best = stored.best
        if self._team is None or self._team == seen.team:
            self._team = stored.team
        elif stored.team and stored.team.run_id == self._team.run_id:
            self._team = self._team.with_departures(stored.team.departures)
        if stored.step not in (None, seen.step):
            self._step = max(stored.step or 0, self._step or 0) if self._has_new_step else stored.step
        for name, value in stored.latest.items():
            points = stored.curves.get(name)
            if not points or points == seen.curves.get(name) or not self._can_track(name):
                continue
            own = self._curves[name].points if name in self._curves else []
            if name not in self._unsaved or points[-1][0] > own[-1][0]:
                self._latest[name] = value
                self._set_curve(name, join_curves(own, points))
            else:  # the other process may know earlier steps
                self._set_curve(name, join_curves(points, own))

    def _write(self) -> None:
        metrics = self.snapshot()
        unfinished = self._directory / f"metrics-{self._pid}.partial"
        unfinished.write_text(metrics.model_dump_json(), encoding="utf-8")
        files.replace(unfinished, self._directory / FILE_NAME)
        self._seen, self._has_new_step, self._unsaved = metrics, False, set()
        with suppress(FileNotFoundError):
            os.truncate(self._unsaved_path, 0)


def _stored_name(name: str) -> str:
    return printable(name)[: limits.METRIC_NAME_CHARS]


def _new_curve(name: str, points: Iterable[CurvePoint], curve_count: int) -> Curve:
    shared_points = min(SHARED_POINTS // max(curve_count, 1), limits.CURVE_POINTS)
    curve = Curve(limits.CURVE_POINTS if name == LOSS else shared_points)
    for point in points:
        curve.add_point(point)
    return curve
