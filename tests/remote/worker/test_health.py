"""A worker or GPU that keeps failing is set aside, in virtual time with the real timeouts."""

from itertools import pairwise

import pytest
from support.nights import Night, gpus

DAY_S = 86400


@pytest.fixture
def night(tmp_path):
    with Night(tmp_path, workers=2) as night:
        yield night


@pytest.mark.integration
def test_a_broken_worker_is_tried_at_growing_intervals_until_it_works(night):
    _, b = night.workers
    night.broken.add(b)
    night.sweep(20, seconds=DAY_S)
    night.wait(30)
    assert night.states() == {"running": 1, "failed": 2, "queued": 17}
    status = night.status_of(b)
    assert status.is_set_aside
    assert "The worker is set aside" in status.health
    assert "The next trial is in 5 minutes." in status.health
    night.wait(1000)
    night.broken.clear()
    night.wait(1200)
    gaps = [round((second.at - first.at) / 60) for first, second in pairwise(night.starts_on(b))]
    assert gaps == [0, 5, 10, 20]
    assert (len(b.live), night.status_of(b).health) == (1, "")


def test_it_stays_aside_for_the_next_launch_and_while_the_healthy_worker_reboots(night):
    a, b = night.workers
    night.broken.add(a)
    night.sweep(4)
    night.wait(30)
    night.sweep(10)
    night.switch_off(b)
    night.wait(100)
    night.switch_on(b)
    night.wait(100)
    assert night.states() == {"failed": 2, "finished": 12}


def test_a_restart_returns_it_to_service(night):
    _, b = night.workers
    night.broken.add(b)
    night.sweep(5, seconds=DAY_S)
    night.wait(30)
    night.broken.clear()
    b.restart()
    night.wait(10)
    assert b.live


def test_only_the_broken_gpu_of_a_single_worker_is_set_aside(night):
    a, _ = night.workers
    a.devices = gpus(24, 24, 24)
    night.broken.add((a, 1))
    night.sweep(12, on=[a], gpus=1, seconds=20)
    night.wait(150)
    assert night.states() == {"failed": 2, "finished": 10}
    status = night.status_of(a)
    assert [device.is_set_aside for device in status.devices] == [False, True, False]
    assert status.health.startswith("GPU 1 is set aside")


@pytest.mark.integration
@pytest.mark.parametrize("good_lines", [0, 4])
@pytest.mark.parametrize("retries", [0, 2])
def test_a_bug_that_fails_everywhere_delays_nothing(night, good_lines, retries):
    specs = night.sweep(16, retries=retries)
    night.buggy.update(spec.id for spec in specs[good_lines:])
    night.wait(120)
    assert night.states()["failed"] == 16 - good_lines
    night.sweep(2, seconds=DAY_S)
    night.wait(10)
    assert all(machine.live for machine in night.workers)


def test_a_bug_is_not_blamed_on_the_worker_while_other_code_runs_elsewhere(night):
    night.sweep(1, seconds=DAY_S)
    night.buggy.update(spec.id for spec in night.sweep(6))
    night.wait(40)
    assert night.states() == {"running": 1, "failed": 6}


def test_failures_between_successes_and_late_failures_do_not_count(night):
    _, b = night.workers
    night.sweep(9, seconds=DAY_S)
    for wait_s, code in (5, 1), (5, 0), (5, 1), (130, 1), (130, 1), (5, 1):
        night.wait(wait_s)
        b.processes.exit(code)
    night.wait(5)
    assert len(night.starts_on(b)) == 7


def test_a_direct_launch_prefers_a_gpu_that_is_set_aside_to_a_filled_one(night):
    a, _ = night.workers
    a.devices = gpus(1, 24, 24)
    night.broken.add((a, 1))
    night.sweep(5, on=[a], gpus=1, seconds=DAY_S)
    night.wait(30)
    assert a.status(night.launch(a, night.spec([a], gpus=1))).devices == [1]
