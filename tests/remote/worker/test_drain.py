"""A draining worker finishes its jobs and takes no new ones. The tests run in virtual time."""

import json
from contextlib import contextmanager

import pytest
from support.commands import frogzmq
from support.nights import Night

from frogzmq.base.platform import files
from frogzmq.cli.jobs.rows import worker_row
from frogzmq.errors import ConfigError
from frogzmq.fabric.wire.launch import ReserveRequest
from frogzmq.fleet.remote.launcher.placement import Demand, place, place_in_queue
from frogzmq.fleet.remote.worker.lock import UPGRADE_LOCK_NAME
from frogzmq.fleet.remote.worker.queue.roster import LOSS_S
from frogzmq.fleet.remote.worker.settings import SettingsFile


@pytest.fixture
def night(tmp_path):
    with Night(tmp_path, workers=3) as night:
        night.wait(10)
        yield night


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
def test_the_running_job_finishes_and_the_next_waits_even_after_a_restart(night, cause):
    a = night.workers[0]
    night.sweep(2, on=[a])
    night.wait_for(lambda: a.live)
    with cause(a):
        night.wait(20)
        a.restart()
        night.wait(30)
        assert night.states() == {"finished": 1, "queued": 1}
        assert "It needs a free worker, but a is draining." in [job.reason for job in night.laptop.jobs()]
        assert worker_row(night.laptop.machines[0], night.status_of(a))["state"] == "draining"
    night.wait_for(lambda: night.states() == {"finished": 2})


def test_a_draining_keeper_assigns_its_jobs_to_the_others(night):
    keeper = night.workers[0]
    with drained(keeper):
        night.sweep(4)
        night.wait_for(lambda: night.states() == {"finished": 4})
    assert not night.starts_on(keeper)


@pytest.mark.integration
@pytest.mark.parametrize("nodes", [1, 2])
def test_a_long_drain_does_not_count_as_the_loss_of_an_attempt(night, nodes):
    night.sweep(1, seconds=LOSS_S + 60, retries=2, nodes=nodes)
    night.wait_for(lambda: len(night.starts) == nodes)
    with drained(night.starts[0].machine):
        night.wait(LOSS_S + 90)
    assert night.states() == {"finished": 1}
    assert len(night.starts) == nodes


def test_an_assignment_that_was_already_made_is_taken(night):
    [spec] = night.sweep(1, nodes=3)
    entries = night.workers[0].worker.storage.queue.entries
    while not entries[spec.id].progress.assignments:
        night.wait(0.01)
    unaware = next(machine for machine in night.workers if machine.status(spec) is None)
    with drained(unaware):
        night.wait_for(lambda: night.states() == {"finished": 1})


def test_an_elastic_job_is_joined_only_after_the_drain(night):
    c = night.workers[2]
    with drained(c):
        night.sweep(1, seconds=600, elastic=True, max_nodes=3)
        night.wait(30)
        assert {start.machine.name for start in night.starts} == {"a", "b"}
    night.wait_for(lambda: c.live)


def test_only_a_launch_with_an_earlier_reservation_is_accepted(night):
    a = night.current = night.workers[0]
    reserved, other = night.spec([a]), night.spec([a])
    a.handle(night.launchers[0], ReserveRequest(id=reserved.id))
    with drained(a):
        night.launch(a, reserved)
        with pytest.raises(ConfigError, match="is draining"):
            a.handle(night.launchers[0], ReserveRequest(id=other.id))
        with pytest.raises(ConfigError, match="is draining"):
            night.launch(a, other)


@pytest.mark.parametrize("is_elastic", [False, True])
def test_a_launcher_leaves_the_worker_out(night, is_elastic):
    a, b, c = night.laptop.machines
    with drained(night.workers[0]):
        answers = night.laptop.answers()
    placement = place(answers, Demand(is_elastic, is_named=False), "laptop")
    assert placement.accepting == [b, c]
    assert placement.notes[0].startswith("a does not take part: The worker is draining")
    with pytest.raises(ConfigError, match="a: The worker is draining"):
        place(answers, Demand(is_elastic, is_named=True), "laptop")
    queued = place_in_queue(answers, Demand(is_elastic, is_named=True), "laptop", jobs=1)
    assert (queued.keeper, queued.addressed) == (b, [b, c, a])


def test_older_releases_can_read_the_settings_after_a_drain(night):
    a = night.workers[0]
    with drained(a):
        assert "is draining" in frogzmq(a.state, "worker", "status", code=1)
    stored = json.loads(SettingsFile(a.state).path.read_text())
    assert stored.keys() == {"format", "allowed", "trust_versions", "hours", "paused"}
