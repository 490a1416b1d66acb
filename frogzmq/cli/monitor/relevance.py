"""Selects what the terminal and the web page show of an overview. JSON and Prometheus have all of it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from frogzmq.cli.formatting import Row
from frogzmq.cli.monitor.fabric import NOT_CALLED, is_overdue
from frogzmq.fabric.wire.launch import JobState
from frogzmq.fabric.wire.metrics import Departure
from frogzmq.fabric.wire.reports import printable
from frogzmq.integrations.names import INTERNAL_METRICS

if TYPE_CHECKING:
    from frogzmq.cli.runs.model import Run

UNTIMED_STEP_S = 60.0  # how long members may wait for each other while a team's step time is unknown


def shown_metrics(job: Row) -> Row:
    """Return a job's latest metrics by name, beginning with the loss."""
    loss = {} if job["loss"] is None else {"loss": job["loss"]}
    return loss | {name: value for name, value in job["metrics"].items() if name not in INTERNAL_METRICS}


def shown_waits(job: Row, overview: Row) -> list[Row]:
    """Return what a job is waiting for, except for ranks that are computing their part of a step."""

    def is_computing(wait: Row) -> bool:
        if wait["why"] != NOT_CALLED:
            return False
        if job["steps_per_s"]:
            return not is_overdue(job["steps_per_s"], wait["for_s"])
        return bool(job["members"] and wait["for_s"] < UNTIMED_STEP_S)

    return [wait for wait in overview["waiting"] if wait["job"] == job["name"] and not is_computing(wait)]


def describe_departure(departure: Departure) -> str:
    verb = "was lost" if departure.was_lost else "left"
    return printable(f"{departure.member} {verb} at step {departure.step}.")


def unreported_runs(runs: Sequence[Run], overview: Row) -> list[Run]:
    """Return the active runs that no peer reports, such as queued ones and scripts without a team."""
    reported = {job["name"] for job in overview["jobs"]}
    return [run for run in runs if run.is_active and reported.isdisjoint(run.jobs)]


def shown_runs(runs: Sequence[Run], count: int) -> list[Run]:
    """Return all runs that have started and not ended, and the ``count`` newest of the others."""
    others = [run.id for run in runs if not run.is_active or run.state == JobState.QUEUED]
    hidden = set(others[count:])
    return [run for run in runs if run.id not in hidden]
