"""A worker whose user has a disk quota, which the free space of the disk does not show."""

import errno
import json
import os
from unittest.mock import Mock, patch

import pytest
from support.storage.quota import Quota
from support.storage.stores import noise, write_tree
from support.workers.virtual_workers import World

from frogzmq.errors import ConfigError, StoreFull
from frogzmq.fabric.store.importing import add_path
from frogzmq.fabric.wire import launch
from frogzmq.fabric.wire.launch import JobState, Share
from frogzmq.fleet.remote import environments
from frogzmq.fleet.remote.dependencies.installer import Installation
from frogzmq.fleet.remote.worker import spare_space, storage, workspace

MIB = 1 << 20


@pytest.fixture
def world(tmp_path, monkeypatch):
    monkeypatch.setattr(storage, "MIN_FREE_BYTES", MIB)
    monkeypatch.setattr(spare_space, "SPARE_BYTES", MIB)
    with World(tmp_path, workers=1) as world:
        yield world


@pytest.fixture
def machine(world):
    return world.workers[0]


def shares(world, name, size=2 * MIB):
    return [Share(name="data", digest=world.add(name, {name: noise(size, name)}).content)]


def cached(machine):
    return {path.name for path in machine.directory.glob("homes/*/work/data/*")}


def fill_cache(world, machine):
    for age, name in enumerate(("old", "recent")):
        world.run_job(machine, {}, shares=shares(world, name), project_id=str(age))
        os.utime(next(machine.directory.glob(f"homes/*/work/data/{name}")).parents[2], (age, age))


def start(world, machine, **fields):
    spec = world.launch(machine, world.spec([machine], **fields))
    machine.settle()
    return spec


@pytest.mark.integration
@pytest.mark.parametrize("free_bytes", [0, MIB // 2, 3 * MIB // 2], ids=["launch", "download", "checkout"])
def test_the_oldest_data_is_evicted_for_a_new_job(world, machine, free_bytes):
    fill_cache(world, machine)
    data, download = shares(world, "new", MIB - 50_000), world._download

    def download_in_the_peer(*arguments):
        try:
            return download(*arguments)
        except StoreFull as error:
            text = str(error)
        raise StoreFull(text)

    world._download = download_in_the_peer
    with Quota(machine.state, free_bytes):
        start(world, machine, shares=data)
    assert (machine.processes.root / "data/new").exists()
    assert cached(machine) == {"recent", "new"}


def test_a_job_that_cannot_fit_fails_and_names_the_quota(world, machine):
    data = shares(world, "large")
    with Quota(machine.state, 2 * MIB):
        status = machine.status(start(world, machine, shares=data))
    assert status.state is JobState.FAILED
    assert "disk quota exceeded" in status.detail


def test_a_full_quota_refuses_jobs(world, machine):
    with Quota(machine.state, 0), pytest.raises(ConfigError, match="exceeded their quota.*worker clean"):
        start(world, machine)


def test_a_running_job_gets_the_space_of_the_cache_and_then_one_warning(world, machine):
    fill_cache(world, machine)
    spec = start(world, machine, shares=shares(world, "own", 100))
    for free_bytes, remaining, warnings in [(0, {"recent", "own"}, 0), (-9 * MIB, {"own"}, 1)]:
        world.clock.now += storage.QUOTA_INTERVAL_S
        with Quota(machine.state, free_bytes):
            machine.maintain()
            machine.maintain()
        log = machine.handle(world.launchers[0], launch.LogRequest(id=spec.id, offset=0)).data
        assert (cached(machine), log.count(b"disk quota exceeded")) == (remaining, warnings)


def test_results_that_have_filled_the_quota_can_be_fetched(world, machine):
    spec = world.run_job(machine, {"out/model": b"weights"})
    with Quota(machine.state, -MIB // 2):
        assert world.fetch(machine, spec) == {"model": b"weights"}


def test_the_oldest_unused_environment_is_evicted_if_uv_lacks_space(world, machine):
    record = {
        "format": 2,
        "has_interpreter": False,
        "size": 0,
        "warnings": [],
        "sources": {},
    }
    held, old, recent = (machine.directory / "environments" / f"{digit * 16}-0" for digit in "abc")
    for age, entry in enumerate((held, old, recent)):
        os.utime(write_tree(entry, {"ready.json": json.dumps(record).encode()}) / "ready.json", (age, age))

    def prepare(*_, **__):
        output = f"failed to write to file: {os.strerror(errno.EDQUOT)} (os error {errno.EDQUOT})"
        Installation._check(Mock(), not old.exists(), output)
        return recent / "bin/python"

    with patch.object(environments, "prepare", prepare), patch.object(environments, "_held", [held.name]):
        start(world, machine)
    assert machine.processes is not None
    assert [entry.exists() for entry in (held, old, recent)] == [True, False, True]


@pytest.mark.parametrize("is_on_another_disk", [False, True])
def test_only_a_store_on_the_full_disk_is_evicted(tmp_path, monkeypatch, is_on_another_disk):
    resources = workspace.Resources(tmp_path / "worker", tmp_path / "runtime", {})
    with resources.store as store:
        digest = add_path(store, write_tree(tmp_path / "data", {"a": b"1"}), copy=True).digest
        disks = {store.directory: "/scratch"} if is_on_another_disk else {}
        monkeypatch.setattr(workspace, "disk_of", lambda path: Mock(mount=disks.get(path, "/home")))
        assert resources.evict() != is_on_another_disk
        assert (store.entry(digest) is not None) == is_on_another_disk
