"""What a job reports if preparing its files goes wrong."""

import os
import threading
from unittest.mock import MagicMock, Mock

import pytest

from frogzmq.errors import ConfigError, ContentNotFound
from frogzmq.fabric.config import job_files_dir
from frogzmq.fabric.wire.launch import JobSpec
from frogzmq.fleet.remote import accelerators
from frogzmq.fleet.remote.environments import Canceled
from frogzmq.fleet.remote.worker import downloads, spare_space
from frogzmq.fleet.remote.worker.usage import size_on_disk
from frogzmq.fleet.remote.worker.workspace import Resources, Workspace

LAUNCHER = "a" * 16
STARTED = Mock(order=Mock(sender="a" * 40), starts=1, devices=[])  # so its files are already there
SPEC = JobSpec(
    id="1" * 32,
    name="a.py",
    created_at=0.0,
    project="0" * 64,
    script="a.py",
    output="out",
    elastic=True,
    min_nodes=1,
    max_nodes=3,
    timeout_s=1.0,
    workers=[],
)


@pytest.fixture
def resources(tmp_path):
    (tmp_path / "run").mkdir(mode=0o700)
    resources = Resources(tmp_path / "worker", tmp_path / "run", os.environ)
    with resources.store:
        yield resources


@pytest.fixture
def job_dir(tmp_path):
    root = job_files_dir(tmp_path / "job")
    (root / "out").mkdir(parents=True)
    (root / "a.py").touch()
    return tmp_path / "job"


def test_a_failed_accelerator_count_is_logged_and_not_cached(resources, job_dir, monkeypatch):
    monkeypatch.setattr(accelerators, "count", Mock(side_effect=[ConfigError("No driver."), 4, 8]))
    notes = []
    counts = []
    for _ in range(3):
        workspace = Workspace(job_dir, SPEC, resources, notes.append, Mock())
        counts.append(workspace.prepare(STARTED).nproc)
        workspace.collect(has_run=False)
    assert counts == [1, 4, 4]
    assert sum("No driver. Running one process." in note for note in notes) == 1


def test_the_log_says_once_why_a_download_is_waiting(resources, monkeypatch):
    client = MagicMock()
    client.__enter__().fetch.side_effect = [*[ContentNotFound("The files were changed.")] * 3, Canceled("")]
    monkeypatch.setattr(downloads, "StoreClient", Mock(return_value=client))
    monkeypatch.setattr(downloads, "is_listening", lambda _: True)
    monkeypatch.setattr(downloads, "RETRY_INTERVAL_S", 0)
    notes = []
    downloader = downloads.Downloader(
        resources.store, resources.runtime_dir, {}, LAUNCHER, [], threading.Event(), Mock(), notes.append
    )
    with pytest.raises(Canceled):
        downloader.use([SPEC.project], "data", lambda: downloader.require(SPEC.project))
    [note] = notes
    assert "The files were changed." in note
    assert "launch it again" in note


def test_spare_space_is_released_only_on_a_full_disk(resources, job_dir, monkeypatch):
    resources.directory.mkdir()
    monkeypatch.setattr(accelerators, "count", lambda env: 0)
    workspace = Workspace(job_dir, SPEC, resources, Mock(), Mock())
    workspace.prepare(STARTED)
    workspace.collect(has_run=False)
    spare_space.using(resources.directory, Mock())
    assert size_on_disk(resources.directory) >= spare_space.SPARE_BYTES
    monkeypatch.setattr(spare_space, "disk_of", lambda path: Mock(free=0))
    spare_space.using(resources.directory, Mock())
    assert size_on_disk(resources.directory) < spare_space.SPARE_BYTES
