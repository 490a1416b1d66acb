"""The metrics of a job on a worker. Its processes write them to a file, which outlasts them."""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from pydantic import ValidationError

from frogzmq.platform import files
from frogzmq.wire import limits
from frogzmq.wire.launch import JobMetrics
from frogzmq.wire.metrics import LOSS, MAX_METRICS, Curve, encode_value
from frogzmq.wire.reports import printable

FILE_NAME = "metrics.json"
OTHER_CURVE_POINTS = 64  # for each metric except the loss, so that all of them fit into one reply


def read_metrics(directory: Path) -> JobMetrics:
    """Return what the job in ``directory`` has reported so far, which may be nothing."""
    with suppress(OSError, ValidationError), (directory / FILE_NAME).open("rb") as file:
        return JobMetrics.model_validate_json(file.read(limits.CALL_BYTES // 4 * 3))
    return JobMetrics()


class MetricsFile:
    """Continues the file of the job's earlier processes. All ranks report the same, so any may write it."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        earlier = read_metrics(directory)
        self._step = earlier.step
        self._latest = dict(earlier.latest)
        self._curves = {name: _new_curve(name) for name in earlier.latest}
        self._is_saved = True
        for name, curve in self._curves.items():
            for point in earlier.curves.get(name, ()):
                curve.add_point(point)

    def record_step(self, step: int) -> None:
        self._step, self._is_saved = step, False

    def record_metrics(self, step: int, values: Mapping[str, float]) -> None:
        self._is_saved = False
        for given, value in values.items():
            name = printable(given)[: limits.METRIC_NAME_CHARS]
            if name not in self._curves and len(self._curves) < MAX_METRICS:
                self._curves[name] = _new_curve(name)
            if name in self._curves:
                self._latest[name] = encode_value(float(value))
                self._curves[name].add_value(step, float(value))

    def save(self) -> None:
        """Write any changes. This runs in the training loop, so it neither waits for the disk nor fails."""
        if self._is_saved:
            return
        curves = {name: curve.points for name, curve in self._curves.items()}
        unfinished = self._directory / f"metrics-{os.getpid()}.partial"
        with suppress(OSError):
            text = JobMetrics(step=self._step, latest=self._latest, curves=curves).model_dump_json()
            unfinished.write_text(text, encoding="utf-8")
            files.replace(unfinished, self._directory / FILE_NAME)
            self._is_saved = True


def _new_curve(name: str) -> Curve:
    return Curve(limits.CURVE_POINTS if name == LOSS else OTHER_CURVE_POINTS)
