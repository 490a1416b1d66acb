"""A worker that exits while it prepares a job."""

from unittest.mock import patch

from support.running.waiting import HOUR_S
from support.workers.virtual_workers import World

from frogzmq.fabric.wire.launch import JobState
from frogzmq.fleet.remote import environments


def test_suspended_preparation_does_not_fail_the_job_and_continues_after_a_restart(tmp_path):
    with World(tmp_path, workers=1) as world:
        [machine] = world.workers
        spec = world.launch(machine, world.spec([machine]))
        job = machine.worker.storage.jobs[spec.id]
        while not job._is_preparing:
            assert machine.step()
        canceled = patch.object(environments, "prepare", side_effect=environments.Canceled("Stopped."))
        with canceled, machine.running(), machine.lock:
            job.suspend_preparation()
        assert job.workspace.cancel.is_set()
        assert not job._is_preparing, "the worker must not leave an installer behind"
        machine.settle()
        assert machine.status(spec).state is JobState.PREPARING

        machine.restart()
        machine.settle()
        world.clock.now += HOUR_S  # a restarted worker first waits for reports from other workers
        machine.settle()
        assert machine.status(spec).state is JobState.RUNNING
