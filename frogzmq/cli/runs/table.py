"""The table of a sweep's lines, for CSV and the dashboard. This module does no I/O."""

from __future__ import annotations

from typing import Any

from frogzmq.cli.runs.model import RunGroup
from frogzmq.cli.runs.ranking import Ranking
from frogzmq.cli.runs.varied_arguments import varied_arguments

ARGUMENT = "arg:"
METRIC = "metric:"


def sweep_table(sweep: RunGroup, ranking: Ranking) -> list[dict[str, Any]]:
    """Return a row for each line, best first. Prefixes keep the user's names apart from the other columns."""
    arguments = varied_arguments(sweep)
    rows = []
    for number, score in ranking.scores.items():
        run = sweep.lines[number]
        row: dict[str, Any] = {"line": number, "name": run.name, "state": run.state}
        row |= {ARGUMENT + name: values.get(number) for name, values in arguments.items()}
        row |= {METRIC + name: score.get(name) for name in ranking.names}
        row |= {
            "best_step": run.best.step if run.best else None,
            "step": run.step,
            "duration_s": run.duration_s,
            "output": run.output,
            "error": run.error,
            "detail": run.detail,
            "machines": " ".join(machine.name for machine in run.machines),
        }
        rows.append(row)
    return rows
