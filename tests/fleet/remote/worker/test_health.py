"""A worker or GPU that keeps failing is set aside, in virtual time with the real timeouts."""

from itertools import pairwise

import pytest
from support.workers.sweep_world import SweepWorld, gpus

DAY_S = 86400


@pytest.fixture
def world(tmp_path):
    with SweepWorld(tmp_path, workers=2) as world:
        yield world


@pytest.mark.integration
def test_a_broken_worker_is_tried_at_growing_intervals_until_it_works(world):
    _, b = world.workers
    world.broken.add(b)
    world.sweep(20, seconds=DAY_S)
    world.wait(30)
    assert world.states() == {"running": 1, "failed": 2, "queued": 17}
    status = world.status_of(b)
    assert status.is_set_aside
    assert "The worker is set aside" in status.health
    assert "The next trial is in 5 minutes." in status.health
    world.wait(1000)
    world.broken.clear()
    world.wait(1200)
    gaps = [round((second.at - first.at) / 60) for first, second in pairwise(world.starts_on(b))]
    assert gaps == [0, 5, 10, 20]
    assert (len(b.live), world.status_of(b).health) == (1, "")


def test_it_stays_aside_for_the_next_launch_and_while_the_healthy_worker_reboots(world):
    a, b = world.workers
    world.broken.add(a)
    world.sweep(4)
    world.wait(30)
    world.sweep(10)
    world.switch_off(b)
    world.wait(100)
    world.switch_on(b)
    world.wait(100)
    assert world.states() == {"failed": 2, "finished": 12}


def test_a_restart_returns_it_to_service(world):
    _, b = world.workers
    world.broken.add(b)
    world.sweep(5, seconds=DAY_S)
    world.wait(30)
    world.broken.clear()
    b.restart()
    world.wait(10)
    assert b.live


def test_only_the_broken_gpu_of_a_single_worker_is_set_aside(world):
    a, _ = world.workers
    a.devices = gpus(24, 24, 24)
    world.broken.add((a, 1))
    world.sweep(12, on=[a], gpus=1, seconds=20)
    world.wait(150)
    assert world.states() == {"failed": 2, "finished": 10}
    status = world.status_of(a)
    assert [device.is_set_aside for device in status.devices] == [False, True, False]
    assert status.health.startswith("GPU 1 is set aside")


@pytest.mark.integration
@pytest.mark.parametrize("good_lines", [0, 4])
@pytest.mark.parametrize("retries", [0, 2])
def test_a_bug_that_fails_everywhere_delays_nothing(world, good_lines, retries):
    specs = world.sweep(16, retries=retries)
    world.buggy.update(spec.id for spec in specs[good_lines:])
    world.wait(120)
    assert world.states()["failed"] == 16 - good_lines
    world.sweep(2, seconds=DAY_S)
    world.wait(10)
    assert all(machine.live for machine in world.workers)


def test_a_bug_is_not_blamed_on_the_worker_while_other_code_runs_elsewhere(world):
    world.sweep(1, seconds=DAY_S)
    world.buggy.update(spec.id for spec in world.sweep(6))
    world.wait(40)
    assert world.states() == {"running": 1, "failed": 6}


def test_failures_between_successes_and_late_failures_do_not_count(world):
    _, b = world.workers
    world.sweep(9, seconds=DAY_S)
    for wait_s, code in (5, 1), (5, 0), (5, 1), (130, 1), (130, 1), (5, 1):
        world.wait(wait_s)
        b.processes.exit(code)
    world.wait(5)
    assert len(world.starts_on(b)) == 7


def test_a_direct_launch_prefers_a_gpu_that_is_set_aside_to_a_filled_one(world):
    a, _ = world.workers
    a.devices = gpus(1, 24, 24)
    world.broken.add((a, 1))
    world.sweep(5, on=[a], gpus=1, seconds=DAY_S)
    world.wait(30)
    assert a.status(world.launch(a, world.spec([a], gpus=1))).devices == [1]
