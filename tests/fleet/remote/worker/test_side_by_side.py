"""Several jobs prepare at the same moment, and download from a real peer."""

import os
import threading
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import pytest
from support.peers.processes import Fleet
from support.running.waiting import DEADLINE_S
from support.storage.stores import read_tree, write_tree
from support.team.fake_members import connected_peers

from frogzmq.fabric.config import job_files_dir, state_dir
from frogzmq.fabric.keys.keys import load_or_create
from frogzmq.fabric.store.disk import Store
from frogzmq.fabric.store.scanning import Scope, scan
from frogzmq.fabric.wire.launch import JobSpec, Share
from frogzmq.fleet.remote.snapshots import add_snapshot
from frogzmq.fleet.remote.worker.downloads import Downloader
from frogzmq.fleet.remote.worker.workspace import Resources, Workspace

pytestmark = pytest.mark.integration

JOBS = 4
PROJECT = {"a.py": b"pass"}


def test_jobs_that_download_the_same_files_at_once_each_get_them(tmp_path_factory, tmp_path, monkeypatch):
    data = {f"{number}.bin": os.urandom(2 << 20) for number in range(8)}
    everyone = threading.Barrier(JOBS, timeout=DEADLINE_S)
    started = set()

    def fetch(downloader, digests, name, progress, real=Downloader._fetch):
        if (id(downloader), name) not in started:
            started.add((id(downloader), name))
            everyone.wait()
        real(downloader, digests, name, progress)

    monkeypatch.setattr(Downloader, "_fetch", fetch)
    with Fleet(tmp_path_factory.mktemp("machines")) as fleet:
        laptop, worker = connected_peers(fleet, "laptop", "worker")
        with Store.of_peer(laptop.runtime_dir) as store:
            project, shared = (
                add_snapshot(store, scan(Scope(str(write_tree(tmp_path / name, files))), (), print), name)
                for name, files in (("project", PROJECT), ("data", data))
            )
        spec = JobSpec(
            id="1" * 32,
            name="a.py",
            created_at=0.0,
            project=project.content,
            project_attributes=project.attributes,
            shares=[Share(name="data", digest=shared.content, attributes=shared.attributes)],
            script="a.py",
            nproc=1,
            elastic=True,
            min_nodes=1,
            max_nodes=1,
            timeout_s=1.0,
            workers=[],
        )
        resources = Resources(tmp_path / "worker", worker.runtime_dir, os.environ)
        directories = [resources.directory / "jobs" / str(number) for number in range(JOBS)]
        for directory in directories:
            directory.mkdir(parents=True)
        notes = []
        jobs = [Workspace(each, spec, resources, notes.append, Mock()) for each in directories]
        order = Mock(sender=load_or_create(state_dir(laptop.runtime_dir)).public)
        record = Mock(order=order, starts=0, devices=[], follows="", resumes="")
        with resources.store, ThreadPoolExecutor(JOBS) as pool:
            list(pool.map(lambda job: job.prepare(record), jobs))
            for each in directories:
                assert read_tree(job_files_dir(each) / "data") == data
            list(pool.map(lambda job: job.collect(has_run=False), jobs))
            assert len(list(resources.homes.directory.iterdir())) == JOBS
            assert resources.store.check(shared.content, read=True)
    assert notes == []
