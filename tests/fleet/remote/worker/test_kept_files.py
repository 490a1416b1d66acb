"""How long a worker keeps what queued jobs wrote outside their output directories."""

from unittest.mock import Mock

import pytest
from support.storage import faulty_disk
from support.storage.quota import Quota
from support.storage.stores import read_tree, write_tree
from support.workers.virtual_workers import World

from frogzmq.fabric.wire import limits
from frogzmq.fleet.remote.worker import storage
from frogzmq.fleet.remote.worker.lifecycle import Origin

MIB = 1 << 20
MODEL = {"logs/best.ckpt": bytes(MIB)}


@pytest.fixture
def world(tmp_path, monkeypatch):
    monkeypatch.setattr(storage, "KEPT_JOBS", 1)
    monkeypatch.setattr(storage, "MIN_FREE_BYTES", MIB)
    with World(tmp_path, workers=1) as world:
        yield world


@pytest.fixture
def machine(world):
    return world.workers[0]


def run_queued(machine, written=MODEL, **fields):
    spec = machine.world.spec([machine], keeper=machine.id, **fields)
    with machine.running(), machine.lock:
        job = machine.worker.accept(spec, machine.world.seal(spec), Origin.LAUNCHER, "")
    machine.settle()
    write_tree(machine.processes.root, written)
    machine.processes.exit(0)
    machine.settle()
    return job


def have_models(jobs):
    return [(job.directory / "work/logs/best.ckpt").exists() for job in jobs]


@pytest.mark.parametrize("output", ["out", ""])
@pytest.mark.parametrize("is_recorded", [False, True])
def test_they_stay_until_they_are_fetched_or_cleaned(machine, output, is_recorded):
    jobs = [run_queued(machine, output=output) for _ in range(3)]
    for job in jobs:
        job.record.is_recorded = is_recorded
    jobs[1].record.are_other_files_fetched = True
    machine.maintain()
    assert have_models(jobs) == [True, False, True]
    machine.clean()
    assert not any(have_models(jobs))


def test_they_need_neither_the_project_nor_its_listing(world, machine):
    world.project = world.add("larger", {"train.py": b"pass", "src/a.py": b"a", "src/edited": b"old"})
    others = MODEL | {"src/edited": b"newer"}
    job = run_queued(machine, others | {"out/result": b"1"})
    run_queued(machine)
    machine.maintain()
    assert read_tree(job.directory / "work") == others | {"out/result": b"1"}
    machine.store.remove(world.project.content)
    machine.restart()
    machine.maintain()
    assert world.fetch(machine, job.record.spec, other_files=True) == others


def test_the_oldest_go_after_the_caches_and_before_the_disk_is_full(machine, monkeypatch):
    jobs = [run_queued(machine) for _ in range(4)]
    cache = write_tree(machine.directory / "checkouts/0-0", {"content/data": b"data"})
    capacity = 7

    def usage(path):
        used = sum(have_models(jobs)) + cache.exists()
        return (capacity - used) * MIB, capacity * MIB, True

    monkeypatch.setattr(faulty_disk, "_usage", usage)
    machine.maintain()
    assert all(have_models(jobs))
    assert not cache.exists()
    capacity = 5
    machine.maintain()
    assert have_models(jobs) == [False, False, True, True]
    assert b"running out of disk space" in jobs[0].log.read(0, MIB)[1]
    assert f"job {jobs[1].name} wrote outside --output" in machine.events[-1][1]


def test_one_large_job_does_not_cost_small_files(machine, monkeypatch):
    jobs = [run_queued(machine, {"logs/best.ckpt": bytes(size)}) for size in (1, 4 * MIB)]
    monkeypatch.setattr(faulty_disk, "_usage", lambda path: (3 * MIB, 8 * MIB, True))
    machine.maintain()
    assert all(have_models(jobs))


def test_they_leave_space_in_a_quota(machine):
    jobs = [run_queued(machine) for _ in range(4)]
    machine.worker.context.resources.evict = Mock(return_value=False)
    with Quota(machine.state, 3 * MIB // 2):
        machine.maintain()
    assert have_models(jobs) == [False, True, True, True]


def test_they_do_not_make_the_worker_refuse_jobs(machine, monkeypatch):
    monkeypatch.setattr(limits, "UNFETCHED_JOBS", 4)
    jobs = [run_queued(machine) for _ in range(4)]
    for job in jobs[1:]:
        job.record.is_recorded = True
    with machine.running():
        assert machine.worker.storage.no_space("a") == ""
    assert have_models(jobs) == [True, False, True, True]
    assert "at most 4 jobs" in machine.events[-1][1]
