"""The checkpoints, store and job records that commit a890056 (release 0.3.0) wrote still open.

``stored/a890056/`` has them, without lock files and the jobs' working directories. They were made like this:

- ``checkpoint/`` and ``checkpoint-diloco/``: ``train.py DIRECTORY 4``.
- ``checkpoint-qlora/``: ``qlora.py DIRECTORY 4``. ``team/test_quantized_base.py`` resumes it.
- ``store/``: ``frogzmq.store.put`` of a directory and of a state dict.
- ``launches/`` and ``worker/``: the machine "laptop" ran ``job.py`` with ``--output out`` on a worker, then
  started and stopped ``wait.py``. The worker's owner then set its hours and paused it.
"""

from __future__ import annotations

import json
import shutil
import sqlite3
import subprocess
import sys
import threading
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest
from safetensors.numpy import load_file
from support.peers.processes import Fleet, _environment

from frogzmq import Checkpoint
from frogzmq.fabric.keys.keys import load_or_create
from frogzmq.fabric.store.checkout import checkout
from frogzmq.fabric.store.disk import Store
from frogzmq.fabric.wire import launch
from frogzmq.fleet.remote.launcher.records import Records
from frogzmq.fleet.remote.worker.job import JobContext
from frogzmq.fleet.remote.worker.records import PastJobs
from frogzmq.fleet.remote.worker.service import Worker
from frogzmq.fleet.remote.worker.settings import Policy
from frogzmq.fleet.remote.worker.workspace import Resources

FINISHED_JOB = "378bc5059cf8f3f1f59237979223c213"
STOPPED_JOB = "5a6fcafa5baa3c65f152753fb09c3723"
OUTPUT_DIGEST = "c0793db82bf899a925129c42e1f507f9e18093e1fa2577b3521a51ceb865450d"
OUTPUT_FILES = {"notes.txt": b"shipped", "result.txt": b"42"}
LAPTOP_KEY = "OD@Cy2NP8Y.Im?Cm2ybu2W]gOfDqb<hhEQ]qO4-A"


@pytest.fixture
def stored(tmp_path: Path) -> Path:
    """A copy of the files, with the private permissions that git does not keep."""
    copy = shutil.copytree(Path(__file__).parents[1] / "stored" / "a890056", tmp_path / "stored")
    for path in (copy, *copy.rglob("*")):
        path.chmod(0o700 if path.is_dir() else 0o600)
    return copy


@pytest.mark.parametrize(("name", "bias"), [("checkpoint", 0.1431571), ("checkpoint-diloco", 0.2508607)])
def test_a_team_checkpoint_opens(stored: Path, name: str, bias: float) -> None:
    assert Checkpoint(stored / name).load().value["model"]["bias"].item() == pytest.approx(bias)


def resume(stored: Path, name: str) -> dict[str, list[float]]:
    """Extend a finished run, which takes ``resume="always"`` since release 0.14."""
    script = stored / "train.py"
    script.write_text(script.read_text().replace("exchange=exchange", 'exchange=exchange, resume="always"'))
    with Fleet(stored.parent) as fleet:
        env = _environment(fleet.start().runtime_dir) | {"OMP_NUM_THREADS": "1"}
        command = [sys.executable, script, stored / name, "8"]
        result = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    return json.loads(result.stdout)


@pytest.mark.end_to_end
def test_a_team_resumes_to_the_parameters_of_an_uninterrupted_run(stored: Path) -> None:
    parameters = pytest.approx([-0.0678993, -0.0740063, -0.1557422], abs=1e-5)
    assert resume(stored, "checkpoint") == {"steps": [4, 5, 6, 7], "parameters": parameters}


@pytest.mark.integration
def test_a_team_with_diloco_resumes(stored: Path) -> None:
    """Its parameters depend on when the background merges finish."""
    assert resume(stored, "checkpoint-diloco")["steps"] == [4, 5, 6, 7]


def test_a_store_keeps_its_content_names_and_pins(stored: Path, tmp_path: Path) -> None:
    with Store(stored / "store") as store:
        entries = {entry.name: entry for entry in store.entries()}
        data, state = entries["data"], entries["state"]
        assert (data.kind, data.complete, data.pinned) == ("directory", True, True)
        assert (state.kind, state.complete, state.pinned) == ("state", True, False)
        assert (data.announced, state.announced) == (True, True)
        checkout(store, data.digest, tmp_path / "data")
        checkout(store, state.digest, tmp_path / "state.safetensors")
    assert [(tmp_path / "data" / name).read_text() for name in ("a.txt", "sub/b.txt")] == ["first", "second"]
    assert load_file(tmp_path / "state.safetensors")["weight"].tolist() == [0, 1, 2]


def test_the_content_of_earlier_jobs_is_no_longer_announced(stored: Path) -> None:
    with closing(sqlite3.connect(stored / "store" / "index.sqlite")) as db, db:
        db.execute("UPDATE entries SET name = 'data (for a job)' WHERE name = 'data'")
    with Store(stored / "store") as store:
        assert [entry.name for entry in store.entries() if not entry.announced] == ["data (for a job)"]


def test_a_worker_keeps_its_settings_jobs_and_logs(stored: Path) -> None:
    directory = stored / "worker"
    keys = load_or_create(stored)
    policy = Policy(stored, keys.public)
    assert (policy.settings.hours, policy.settings.paused) == ("22:00-06:00", True)
    output = directory / "jobs" / FINISHED_JOB / "work" / "out"
    output.mkdir(parents=True)
    for name, text in OUTPUT_FILES.items():
        (output / name).write_bytes(text)
    resources = Resources(directory, stored, {})
    resources.devices = list  # counting them would start a process
    context = JobContext(resources, threading.Condition(), Mock(), Mock(), Mock())
    with resources.store:
        worker = Worker(directory, keys, policy, context)
        jobs = worker.handle(LAPTOP_KEY, launch.StatusRequest()).jobs
        log = worker.handle(LAPTOP_KEY, launch.LogRequest(id=FINISHED_JOB, offset=0))
        reply = worker.handle(LAPTOP_KEY, launch.FilesRequest(id=FINISHED_JOB, wait_s=30.0))
    assert [(job.id, job.name, job.launcher_name, job.state, job.exit_code) for job in jobs] == [
        (STOPPED_JOB, "wait.py", "laptop", launch.JobState.STOPPED, 137),
        (FINISHED_JOB, "job.py", "laptop", launch.JobState.FINISHED, 0),
    ]
    assert (jobs[1].output, jobs[1].results) == ("out", launch.Results.UNFETCHED)
    assert reply.content == OUTPUT_DIGEST
    assert log.data.startswith(b"[0] trained\n")
    assert "ab" * 16 in PastJobs(directory)  # a job that was stopped before it arrived


def test_a_launcher_keeps_its_launches_deliveries_and_pins(stored: Path) -> None:
    records = Records(stored)
    record = records.launch(FINISHED_JOB)
    assert (record.directory, record.shipped["notes.txt"].size) == ("/srv/project/out", 7)
    delivery = records.delivery(Path(record.directory))
    assert (delivery.job, list(delivery.files)) == ("job.py-378bc5", ["result.txt"])
    assert delivery.sources[OUTPUT_DIGEST].name == "a"
    store = Mock(Store)
    records.unpin(store, STOPPED_JOB)
    store.unpin.assert_called_once_with("4870fe8a56d20d5abf99579ba1e23c107995052f035997cc5e476cecb36dd3f7")
