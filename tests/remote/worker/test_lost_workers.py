"""A fixed job loses a worker while no launcher is watching, in virtual time."""

from unittest.mock import patch

import pytest
from support.nights import Night

from frogzmq.fabric.wire.launch import JobState
from frogzmq.fleet.remote.worker import job


@pytest.fixture
def night(tmp_path):
    with Night(tmp_path, workers=3) as night:
        night.wait(10)
        yield night


def start_with_slow_worker(night, *, queued=False, **fields):
    """Start a job on a and b. The preparation on b never ends."""
    a, b, c = night.workers
    c.set_paused(True)
    with patch.object(b.worker.context, "spawn", lambda task: None):
        if queued:
            [spec] = night.sweep(1, nodes=2, timeout_s=1800.0, **fields)
        else:
            spec = night.spec([a, b], elastic=False, min_nodes=2, timeout_s=1800.0)
            night.launch(a, spec)
            night.launch(b, spec)
        night.wait_for(lambda: a.live and b.worker.active)
    c.set_paused(False)
    return spec


@pytest.mark.parametrize(
    ("accident", "queued"),
    [("power cut", False), ("power cut", True), ("killed worker", True), ("reboot", False)],
)
def test_the_job_fails_and_names_the_lost_worker(night, accident, queued):
    a, b, _ = night.workers
    spec = start_with_slow_worker(night, queued=queued)
    accidents = {"power cut": lambda: night.switch_off(b), "killed worker": b.kill, "reboot": b.restart}
    accidents[accident]()
    night.wait(120)
    assert a.status(spec).state is JobState.FAILED
    assert "lost b before its ranks had met. Check" in a.status(spec).detail


def test_a_slow_worker_with_short_outages_is_awaited(night):
    a, b, _ = night.workers
    spec = start_with_slow_worker(night)
    for _ in range(2):
        night.offline.add(b)
        night.wait(60)
        night.offline.clear()
        night.wait(60)
    assert (a.status(spec).state, b.status(spec).state) == (JobState.RUNNING, JobState.PREPARING)


def test_a_connected_worker_whose_replies_time_out_is_awaited(night):
    a, b, _ = night.workers
    spec = start_with_slow_worker(night)
    night.cuts.add((a, b))
    night.wait(150)
    assert (a.status(spec).state, b.status(spec).state) == (JobState.RUNNING, JobState.PREPARING)


def test_processes_that_wait_for_nobody_continue(night):
    a, b, _ = night.workers
    spec = start_with_slow_worker(night)
    night.switch_off(b)
    with patch.object(job, "is_in_team", lambda *_: False):
        night.wait(150)
    assert a.status(spec).state is JobState.RUNNING


def test_a_retry_can_use_the_worker_that_has_waited(night):
    a, b, _ = night.workers
    spec = start_with_slow_worker(night, queued=True, retries=1)
    [attempt] = a.worker.active
    night.switch_off(b)
    night.wait(120)
    assert attempt.record.is_interrupted
    night.wait_for(lambda: night.completed, limit_s=300)
    assert sorted(night.machines_of(spec)) == ["a", "a", "c"]
