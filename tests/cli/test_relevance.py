"""What the terminal and the web page show of an overview."""

import pytest

from frogzmq.cli.monitor.fabric import NOT_CALLED
from frogzmq.cli.monitor.relevance import UNTIMED_STEP_S, shown_metrics, shown_waits


def shown(why=NOT_CALLED, for_s=5.0, **fields):
    job = {"name": "j", "steps_per_s": 0.0, "members": 0, "loss": None, "metrics": {}} | fields
    waiting = [{"job": name, "why": why, "for_s": for_s} for name in ("j", "another job")]
    return {"waits": shown_waits(job, {"waiting": waiting}), "metrics": list(shown_metrics(job).items())}


@pytest.mark.parametrize(
    ("situation", "is_shown"),
    [
        ({"members": 2, "steps_per_s": 0.002, "for_s": 300.0}, False),  # a very slow machine
        ({"steps_per_s": 0.1}, False),  # DDP
        ({"members": 2}, False),  # a team's first step
        ({"members": 2, "for_s": UNTIMED_STEP_S}, True),
        ({"members": 2, "steps_per_s": 2.0}, True),  # other ranks keep stepping
        ({}, True),  # a job whose steps are overdue, or that has none
        ({"members": 2, "steps_per_s": 0.1, "why": "process 7 is stopped"}, True),
        ({"members": 2, "steps_per_s": 0.1, "why": "machine is not responding"}, True),
    ],
)
def test_waiting_for_a_rank_is_shown_unless_it_is_computing_a_healthy_step(situation, is_shown):
    assert len(shown(**situation)["waits"]) == is_shown


def test_a_trainers_internal_counters_are_not_charted():
    metrics = {"flos_per_sample": 1e9, "learning_rate": 0.01, "tokens_per_sample": 50.0}
    assert shown(loss=2.0, metrics=metrics)["metrics"] == [("loss", 2.0), ("learning_rate", 0.01)]
