"""A worker keeps what jobs wrote outside their output directories until it has been fetched."""

import pytest
from support.storage.quota import Quota
from support.storage.stores import read_tree, write_tree
from support.workers.virtual_workers import World

from frogzmq.errors import ConfigError
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.launch import FetchedRequest
from frogzmq.fleet.remote.worker import storage
from frogzmq.fleet.remote.worker.usage import Usage

MODEL = {"logs/best.ckpt": b"weights"}


@pytest.fixture
def world(tmp_path, monkeypatch):
    monkeypatch.setattr(storage, "KEPT_JOBS", 1)
    with World(tmp_path, workers=1) as world:
        yield world


@pytest.fixture
def machine(world):
    return world.workers[0]


def confirm_others(world, machine, spec):
    machine.handle(world.launchers[0], FetchedRequest(id=spec.id, is_complete=True, other_files=True))


def have_models(machine, specs):
    return [(machine.job_dir(spec) / "work/logs/best.ckpt").exists() for spec in specs]


@pytest.mark.parametrize("output", ["out", ""])
def test_they_stay_until_they_are_fetched_or_the_owner_names_their_job(world, machine, output):
    specs = [world.run_job(machine, MODEL, output=output) for _ in range(4)]
    confirm_others(world, machine, specs[1])
    machine.restart()
    machine.maintain()
    machine.clean()
    assert have_models(machine, specs) == [True, False, True, True]
    assert Usage.measure(machine.directory, machine.store).unfetched == {
        specs[n].full_name: 7 for n in (0, 2, 3)
    }
    machine.clean([specs[2].id])
    assert have_models(machine, specs) == [True, False, False, True]


def test_they_need_neither_the_project_nor_its_listing_nor_the_fetched_results(world, machine):
    world.project = world.add("larger", {"train.py": b"pass", "src/a.py": b"a", "src/edited": b"old"})
    others = MODEL | {"src/edited": b"newer"}
    spec = world.run_job(machine, others | {"out/result": b"1"})
    world.confirm(machine, spec)
    machine.clean()
    assert read_tree(machine.job_dir(spec) / "work") == others
    machine.store.remove(world.project.content)
    assert world.fetch(machine, spec, other_files=True) == others


def test_a_confirmation_before_the_end_does_not_count(world, machine):
    spec = world.launch(machine, world.spec([machine]))
    machine.settle()
    write_tree(machine.processes.root, MODEL)
    confirm_others(world, machine, spec)
    machine.processes.exit(0)
    machine.settle()
    machine.clean()
    assert have_models(machine, [spec]) == [True]


def test_a_worker_without_space_refuses_jobs_instead_of_deleting_them(world, machine, monkeypatch):
    specs = [world.run_job(machine, MODEL) for _ in range(3)]
    with Quota(machine.state, -(1 << 30)), pytest.raises(ConfigError, match="unfetched results"):
        world.launch(machine, world.spec([machine]))
    monkeypatch.setattr(limits, "UNFETCHED_JOBS", 3)
    with pytest.raises(ConfigError, match="keeps 3 jobs for their unfetched files"):
        world.launch(machine, world.spec([machine]))
    machine.maintain()
    assert all(have_models(machine, specs))
