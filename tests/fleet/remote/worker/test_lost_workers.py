"""A fixed job loses a worker while no launcher is watching, in virtual time."""

from unittest.mock import patch

import pytest
from support.workers.sweep_world import SweepWorld

from frogzmq.fabric.wire.launch import JobState
from frogzmq.fleet.remote.worker import job


@pytest.fixture
def world(tmp_path):
    with SweepWorld(tmp_path, workers=3) as world:
        world.wait(10)
        yield world


def start_with_slow_worker(world, *, queued=False, **fields):
    """Start a job on a and b. The preparation on b never ends."""
    a, b, c = world.workers
    c.set_paused(True)
    with patch.object(b.worker.context, "spawn", lambda task: None):
        if queued:
            [spec] = world.sweep(1, nodes=2, timeout_s=1800.0, **fields)
        else:
            spec = world.spec([a, b], elastic=False, min_nodes=2, timeout_s=1800.0)
            world.launch(a, spec)
            world.launch(b, spec)
        world.wait_for(lambda: a.live and b.worker.active)
    c.set_paused(False)
    return spec


@pytest.mark.parametrize(
    ("accident", "queued"),
    [("power cut", False), ("power cut", True), ("killed worker", True), ("reboot", False)],
)
def test_the_job_fails_and_names_the_lost_worker(world, accident, queued):
    a, b, _ = world.workers
    spec = start_with_slow_worker(world, queued=queued)
    accidents = {"power cut": lambda: world.switch_off(b), "killed worker": b.kill, "reboot": b.restart}
    accidents[accident]()
    world.wait(120)
    assert a.status(spec).state is JobState.FAILED
    assert "lost b before its ranks had met. Check" in a.status(spec).detail


def test_a_slow_worker_with_short_outages_is_awaited(world):
    a, b, _ = world.workers
    spec = start_with_slow_worker(world)
    for _ in range(2):
        world.offline.add(b)
        world.wait(60)
        world.offline.clear()
        world.wait(60)
    assert (a.status(spec).state, b.status(spec).state) == (JobState.RUNNING, JobState.PREPARING)


def test_a_connected_worker_whose_replies_time_out_is_awaited(world):
    a, b, _ = world.workers
    spec = start_with_slow_worker(world)
    world.cuts.add((a, b))
    world.wait(150)
    assert (a.status(spec).state, b.status(spec).state) == (JobState.RUNNING, JobState.PREPARING)


def test_processes_that_wait_for_nobody_continue(world):
    a, b, _ = world.workers
    spec = start_with_slow_worker(world)
    world.switch_off(b)
    with patch.object(job, "is_in_team", lambda *_: False):
        world.wait(150)
    assert a.status(spec).state is JobState.RUNNING


def test_a_retry_can_use_the_worker_that_has_waited(world):
    a, b, _ = world.workers
    spec = start_with_slow_worker(world, queued=True, retries=1)
    [attempt] = a.worker.active
    world.switch_off(b)
    world.wait(120)
    assert attempt.record.is_interrupted
    world.wait_for(lambda: world.completed, limit_s=300)
    assert sorted(world.machines_of(spec)) == ["a", "a", "c"]
