"""Reservations of a worker, and whether a job can still reach its minimum size."""

import pytest
from support.workers.virtual_workers import World

from frogzmq.errors import ConfigError
from frogzmq.fabric.wire.launch import JobSpec, JobState, ReserveRequest
from frogzmq.fleet.remote.worker.admission import RESERVATION_S
from frogzmq.fleet.remote.worker.discovery import SizeMonitor

FAILED, FINISHED, PAUSED, STOPPED = JobState.FAILED, JobState.FINISHED, JobState.PAUSED, JobState.STOPPED


@pytest.fixture
def world(tmp_path):
    with World(tmp_path, workers=1) as world:
        yield world


@pytest.fixture
def reserved(world):
    """A job for which the desktop has reserved the worker."""
    spec = world.spec(world.workers)
    world.workers[0].handle(world.launchers[1], ReserveRequest(id=spec.id))
    return spec


def test_a_reservation_admits_only_its_own_job(world, reserved):
    [machine], other = world.workers, world.spec(world.workers)
    machine.handle(world.launchers[0], ReserveRequest(id=other.id, cancel=True))
    with pytest.raises(ConfigError, match="desktop is launching a job on a"):
        machine.handle(world.launchers[0], ReserveRequest(id=other.id))
    with pytest.raises(ConfigError, match="desktop is launching a job on a"):
        world.launch(machine, other)
    world.launch(machine, reserved)
    with pytest.raises(ConfigError, match=f"job {reserved.full_name} from laptop is"):
        machine.handle(world.launchers[0], ReserveRequest(id=other.id))


@pytest.mark.parametrize("end", ["expiry", "cancellation", "launch"])
def test_a_reservation_ends(world, reserved, end):
    [machine] = world.workers
    if end == "expiry":
        world.clock.now += RESERVATION_S
    elif end == "cancellation":
        machine.handle(world.launchers[1], ReserveRequest(id=reserved.id, cancel=True))
    else:
        world.run_job(machine, {}, id=reserved.id)
    world.run_job(machine, {})


def test_repeating_a_reservation_extends_it(world, reserved):
    [machine] = world.workers
    world.clock.now += RESERVATION_S - 1
    machine.handle(world.launchers[1], ReserveRequest(id=reserved.id))
    world.clock.now += 2
    with pytest.raises(ConfigError, match="desktop is launching"):
        world.launch(machine, world.spec([machine]))


@pytest.mark.parametrize(
    ("polls", "fields", "count"),
    [
        ([{}], {}, None),
        ([{"b": PAUSED, "c": FAILED}], {}, None),
        ([{"c": FAILED}], {}, None),  # b is offline
        ([{"b": STOPPED, "c": FAILED}], {}, 1),
        ([{"b": FAILED}, {}, {"c": FAILED}], {}, 1),
        ([{"b": FINISHED}, {"c": FAILED}], {}, None),
        ([{"c": FAILED}], {"min_nodes": 3}, 2),
        ([{"b": FAILED, "c": FAILED}], {"min_nodes": 1}, None),
        ([{"b": FAILED, "c": FAILED}], {"elastic": False}, None),
        ([{}], {"unwilling": "bc"}, None),
        ([{"c": FAILED}], {"unwilling": "b"}, 1),
        ([{"b": PAUSED}, {"c": FAILED}], {"unwilling": "ab"}, None),  # both have joined after all
    ],
)
def test_a_shortage_counts_only_machines_that_will_never_run_the_job(polls, fields, count):
    spec = JobSpec.model_construct(**{"elastic": True, "min_nodes": 2, "workers": "abc"} | fields)
    size_monitor = SizeMonitor()
    *_, text = (size_monitor.shortage(spec, states, "a", {"c": "gpu-box"}) for states in polls)
    assert (f"only {count} can still run it" in text and "gpu-box" in text) if count else text == ""
