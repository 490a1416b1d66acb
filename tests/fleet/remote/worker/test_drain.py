"""A draining worker finishes its jobs and takes no new ones. The tests run in virtual time."""

from contextlib import contextmanager

import pytest
from support.cli.commands import frogzmq
from support.workers.sweep_world import SweepWorld

from frogzmq.base.platform import files
from frogzmq.cli.jobs.rows import worker_row
from frogzmq.errors import ConfigError
from frogzmq.fabric.wire.launch import ReserveRequest
from frogzmq.fleet.remote.launcher.placement import Demand, place, place_in_queue
from frogzmq.fleet.remote.worker.lock import UPGRADE_LOCK_NAME
from frogzmq.fleet.remote.worker.queue.roster import LOSS_S


@pytest.fixture
def world(tmp_path):
    with SweepWorld(tmp_path, workers=3) as world:
        world.wait(10)
        yield world


@contextmanager
def drained(machine):
    frogzmq(machine.state, "worker", "drain")
    yield
    frogzmq(machine.state, "worker", "resume")


@contextmanager
def upgrading(machine):
    with (machine.directory / UPGRADE_LOCK_NAME).open("wb") as file:
        assert files.lock(file.fileno(), 0)
        yield


@pytest.mark.parametrize("cause", [drained, upgrading])
def test_the_running_job_finishes_and_the_next_waits_even_after_a_restart(world, cause):
    a = world.workers[0]
    world.sweep(2, on=[a])
    world.wait_for(lambda: a.live)
    with cause(a):
        world.wait(20)
        a.restart()
        world.wait(30)
        assert world.states() == {"finished": 1, "queued": 1}
        assert "It needs a free worker, but a is draining." in [job.reason for job in world.laptop.jobs()]
        assert worker_row(world.laptop.machines[0], world.status_of(a))["state"] == "draining"
    world.wait_for(lambda: world.states() == {"finished": 2})


def test_a_draining_keeper_assigns_its_jobs_to_the_others(world):
    keeper = world.workers[0]
    with drained(keeper):
        world.sweep(4)
        world.wait_for(lambda: world.states() == {"finished": 4})
    assert not world.starts_on(keeper)


@pytest.mark.integration
@pytest.mark.parametrize("nodes", [1, 2])
def test_a_long_drain_does_not_count_as_the_loss_of_an_attempt(world, nodes):
    world.sweep(1, seconds=LOSS_S + 60, retries=2, nodes=nodes)
    world.wait_for(lambda: len(world.starts) == nodes)
    with drained(world.starts[0].machine):
        world.wait(LOSS_S + 90)
    assert world.states() == {"finished": 1}
    assert len(world.starts) == nodes


def test_an_assignment_that_was_already_made_is_taken(world):
    [spec] = world.sweep(1, nodes=3)
    entries = world.workers[0].worker.storage.queue.entries
    while not entries[spec.id].progress.assignments:
        world.wait(0.01)
    unaware = next(machine for machine in world.workers if machine.status(spec) is None)
    with drained(unaware):
        world.wait_for(lambda: world.states() == {"finished": 1})


def test_an_elastic_job_is_joined_only_after_the_drain(world):
    c = world.workers[2]
    with drained(c):
        world.sweep(1, seconds=600, elastic=True, max_nodes=3)
        world.wait(30)
        assert {start.machine.name for start in world.starts} == {"a", "b"}
    world.wait_for(lambda: c.live)


def test_only_a_launch_with_an_earlier_reservation_is_accepted(world):
    a = world.current = world.workers[0]
    reserved, other = world.spec([a]), world.spec([a])
    a.handle(world.launchers[0], ReserveRequest(id=reserved.id))
    with drained(a):
        world.launch(a, reserved)
        with pytest.raises(ConfigError, match="is draining"):
            a.handle(world.launchers[0], ReserveRequest(id=other.id))
        with pytest.raises(ConfigError, match="is draining"):
            world.launch(a, other)


@pytest.mark.parametrize("is_elastic", [False, True])
def test_a_launcher_leaves_the_worker_out(world, is_elastic):
    a, b, c = world.laptop.machines
    with drained(world.workers[0]):
        answers = world.laptop.answers()
    placement = place(answers, Demand(is_elastic, is_named=False), "laptop")
    assert placement.accepting == [b, c]
    assert placement.notes[0].startswith("a does not take part: The worker is draining")
    with pytest.raises(ConfigError, match="a: The worker is draining"):
        place(answers, Demand(is_elastic, is_named=True), "laptop")
    queued = place_in_queue(answers, Demand(is_elastic, is_named=True), "laptop", jobs=1)
    assert (queued.keeper, queued.addressed) == (b, [b, c, a])


def test_the_status_names_a_drain(world):
    a = world.workers[0]
    with drained(a):
        assert "is draining" in frogzmq(a.state, "worker", "status", code=1)
