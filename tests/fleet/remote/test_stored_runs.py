"""What a launch on workers does about the unfinished runs in its output directory."""

import json
from unittest.mock import patch

import pytest
from support.workers.relaunch_simulation import REFUSAL, Bug, RelaunchSimulation
from support.workers.relaunched_members import MODEL, STEPS, FrontEnd, Step

from frogzmq.fabric.wire.runs import RunChoice
from frogzmq.fleet.remote.worker import job as worker_job


@pytest.fixture(params=[FrontEnd.TEAM, FrontEnd.PROGRAM], ids=["Team", "--team"])
def world(request, tmp_path):
    """Two workers, and an output directory with an unfinished run. Each launch checks the model."""
    world = RelaunchSimulation(tmp_path, seed=0)
    world.front_end = request.param
    with world:
        assert world.launch(bug=Bug.AFTER_TRAINING).exit_code == 1
        yield world


def contents(directory):
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


@pytest.mark.parametrize("option", ["queue", "detach"])
def test_a_launch_that_may_start_unattended_is_refused_before_anything_is_queued(world, option):
    before = contents(world.root / "out")
    world.edit(data=1, rate=0)
    result = world.launch(**{option: True})
    assert result.exit_code == 2
    assert REFUSAL in result.lines[-1]
    assert [job.info.name for job in world.laptop.jobs()] == ["job0"]
    assert contents(world.root / "out") == before


@pytest.mark.parametrize("choice", [RunChoice.NEW, RunChoice.RESUME])
def test_an_attached_launch_is_refused_by_its_script_until_it_has_an_option(world, choice):
    world.edit(data=1, rate=0)
    result = world.launch()
    assert result.exit_code == 1
    reason, to_resume, to_start_over = result.lines[-3:]
    assert REFUSAL in reason
    assert "--resume" in to_resume
    assert "--new" in to_start_over
    assert world.launch(choice, queue=True).exit_code == 0
    assert world.seen["right model"] == (choice is RunChoice.NEW)


def test_a_refusal_uses_no_retry(world):
    with (world.root / "train.py").open("a") as script:  # the launcher then leaves the decision to the script
        script.write('# resume="always"\n')
    assert world.launch(RunChoice.NEW, Bug.AFTER_TRAINING).exit_code == 1
    world.edit(data=1, rate=0)
    assert world.launch(queue=True, nnodes="1", retries=2).exit_code == 1
    world.wait(300)
    assert world.seen["refusal"] == 1
    assert not world.seen["refusal by the launcher"]


def test_the_chunks_of_a_run_that_is_set_aside_are_shipped_only_for_its_command(world):
    shipped = []
    start_processes = world._start_processes

    def note_chunks(*arguments, **options):
        processes = start_processes(*arguments, **options)
        shipped.append(any(processes.root.glob("out/*/set-aside/1/chunks/*")))
        return processes

    world.enter_context(patch.object(worker_job, "JobProcesses", note_chunks))
    for rate in (1, 2, 3):
        world.edit(data=0, rate=rate)
        assert world.launch().exit_code == 0
    assert set(shipped) == {False}
    world.edit(data=0, rate=0)
    assert world.launch().exit_code == 0
    assert shipped[-1]
    assert [Step(*row).job for row in json.loads((world.root / MODEL).read_text())] == [0] * STEPS
