"""The training progress that the local processes have reported to their peer."""

from __future__ import annotations

import re

from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.messages.monitoring import ProgressReport
from frogzmq.fabric.wire.metrics import MAX_METRICS, Curve


class RunProgress:
    """The latest report of one process's training run, and the history of its metrics.

    A process may report over several connections, which then share this object.
    """

    def __init__(self, report: ProgressReport, now: float) -> None:
        self.report = report
        self.received_at = now
        self.curves: dict[str, Curve] = {}

    @property
    def checkpoint_error_cause(self) -> str:
        """The checkpoint error without its numbers, such as the step, which change with every attempt."""
        return re.sub(r"\d+", "N", self.report.checkpoint_error)

    def update(self, report: ProgressReport, now: float) -> None:
        """Apply a report, unless a later one has overtaken it on another connection."""
        if report.serial < self.report.serial:
            return
        self.report = report
        self.received_at = now
        for metric in report.metrics:
            if metric.name not in self.curves and len(self.curves) >= MAX_METRICS:
                continue
            curve = self.curves.setdefault(metric.name, Curve(limits.CURVE_POINTS))
            for point in metric.points:
                curve.add_point(point)
