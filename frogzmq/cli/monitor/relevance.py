"""Selects what the terminal and the web page show of an overview. JSON and Prometheus have all of it."""

from __future__ import annotations

from frogzmq.cli.formatting import Row
from frogzmq.cli.monitor.fabric import NOT_CALLED, is_overdue
from frogzmq.integrations.names import INTERNAL_METRICS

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


def for_page(overview: Row) -> Row:
    """Add the key ``shown`` to each job."""
    jobs = [
        {**job, "shown": {"metrics": list(shown_metrics(job).items()), "waits": shown_waits(job, overview)}}
        for job in overview["jobs"]
    ]
    return {**overview, "jobs": jobs}
