"""Installing frogzmq under a running worker drains it, and fails none of its jobs."""

import errno
import itertools
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import venv
from pathlib import Path
from unittest.mock import Mock

import pytest
from support.installation.wheelhouse import NEXT_PROTOCOL, build_wheel
from support.running.waiting import wait_until
from support.storage.stores import read_tree, write_tree
from support.workers.real_workers import Cluster

from frogzmq.fabric.config import job_files_dir
from frogzmq.fabric.daemon.ranks import calls
from frogzmq.fabric.wire.launch import Done, JobState, QueueRequest
from frogzmq.fabric.wire.messages import PROTOCOL
from frogzmq.fleet.remote.worker.build import SCAN_INTERVAL_S, Build

PROTOCOL_FILE = "frogzmq/fabric/wire/messages/__init__.py"
SOURCE = {"frogzmq/__init__.py": b"", PROTOCOL_FILE: b"PROTOCOL = 1\n"}
INSTALLED = SOURCE | {"frogzmq-1.dist-info/METADATA": b"Name: frogzmq\n"}
TIMES = itertools.count(0, SCAN_INTERVAL_S)


def scans(build, count):
    return [build.has_changed(next(TIMES)) for _ in range(count)]


@pytest.mark.parametrize(
    ("tree", "written", "expected"),
    [
        (INSTALLED, "frogzmq/__init__.py", [False, True]),
        (INSTALLED, "frogzmq/new.py", [False, True]),
        (INSTALLED, "frogzmq/__pycache__/new.pyc", [False, False]),
        (INSTALLED, PROTOCOL_FILE, [True, True]),
        (SOURCE, "frogzmq/__init__.py", [False, False]),
        (SOURCE, PROTOCOL_FILE, [True, True]),
    ],
)
def test_what_counts_as_a_change_until_it_is_undone(tmp_path, tree, written, expected):
    build = Build(write_tree(tmp_path, tree) / "frogzmq")
    write_tree(tmp_path, {written: b"PROTOCOL = 22\n"})
    assert scans(build, 2) == expected
    (tmp_path / written).unlink()
    write_tree(tmp_path, tree)
    assert not scans(build, 2)[-1]


def test_reinstalling_the_same_files_is_no_change(tmp_path):
    build = Build(write_tree(tmp_path, INSTALLED) / "frogzmq")
    assert not any(scans(build, 2))
    shutil.rmtree(tmp_path / "frogzmq")
    assert not any(scans(build, 1))
    write_tree(tmp_path, INSTALLED)
    assert not any(scans(build, 3))


def test_a_full_disk_leaves_a_matching_copy_or_none(tmp_path, monkeypatch):
    monkeypatch.setattr("frogzmq.fleet.remote.worker.build._redirect_imports", Mock())
    package, root = write_tree(tmp_path / "site", INSTALLED) / "frogzmq", tmp_path / "worker" / "build"
    Build(package).use_copy(root)
    monkeypatch.setattr(shutil, "copystat", Mock(side_effect=OSError(errno.ENOSPC, "No space")))
    assert read_tree(Build(package).use_copy(root)) == INSTALLED
    (package / "new.py").touch()
    with pytest.raises(OSError, match="No space"):
        Build(package).use_copy(root)
    assert not list(root.parent.iterdir())


def test_a_workers_peer_preloads_all_that_the_daemon_imports_lazily():
    lazy = set()
    for path in Path(calls.__file__).parents[1].rglob("[!_]*.py"):
        for module, name in re.findall(r"(?m)^ {8,}from (frogzmq\S+) import [(\s]*(\w+)", path.read_text()):
            lazy.add(f"{module}.{name}" if name.islower() else module)
    assert lazy == set(calls._LAZY_MODULES)


LATE_IMPORT = """
import os, time
print("waiting")
while not os.path.exists("go"):
    time.sleep(0.05)
from frogzmq.fabric.client.client import Client
from frogzmq.fabric.wire.messages import PROTOCOL
Client().close()
print("protocol", PROTOCOL)
"""


@pytest.fixture
def pip_install(tmp_path, monkeypatch):
    """Make peers and workers use a new virtual environment. Return a function that installs into it."""
    paths = sysconfig.get_paths(vars={"base": tmp_path / "venv"})
    venv.create(tmp_path / "venv", symlinks=True)
    Path(paths["purelib"], "dependencies.pth").write_text(sysconfig.get_path("purelib"))
    monkeypatch.setattr(sys, "executable", os.path.join(paths["scripts"], "python"))
    monkeypatch.setattr("support.peers.processes.ROOT", tmp_path / "nothing")
    monkeypatch.delenv("PYTHONPATH", raising=False)
    command = [sys.executable, "-m", "pip", "install", "--no-index", "--no-deps", "--force-reinstall"]
    return lambda wheel: subprocess.run([*command, wheel], cwd=tmp_path, check=True)


@pytest.mark.table("queue")
@pytest.mark.integration
@pytest.mark.cold_start
@pytest.mark.timeout(300)
def test_jobs_keep_their_build_when_pip_installs_another_protocol(tmp_path, pip_install):
    pip_install(build_wheel(tmp_path / "old"))
    with Cluster(tmp_path, "a") as cluster:
        [a] = cluster.machines
        a.start_worker()
        job = a.launch(a.spec({"late.py": LATE_IMPORT}, [a], env={"PYTHONPATH": "lib"}), [a])
        queued = a.spec({"next.py": "pass"}, [a], keeper=a.id)
        a.request(a, QueueRequest(launches=[a.seal(queued, [a])]), Done)
        a.wait_for_log(a, job, "waiting")

        pip_install(build_wheel(tmp_path / "new", edits=NEXT_PROTOCOL))
        wait_until(lambda: "`frogzmq upgrade --runtime-dir" in a.frogzmq("worker", "status"))
        a.frogzmq("worker", "pause")
        a.wait_for(a, job, JobState.PAUSED)
        a.frogzmq("peer", "--stop")  # the worker has to start one with its own protocol
        try:
            wait_until(lambda: "connected to the peer again" in a.worker_text(), a.worker_text)
            (job_files_dir(a.job_dir(job)) / "go").touch()
            a.frogzmq("worker", "resume")
            a.wait_for(a, job, JobState.FINISHED)
            assert f"protocol {PROTOCOL}" in a.log(a, job)
            wait_until(lambda: "a is draining" in a.status(a).queue[0].detail)
        finally:
            a.stop_worker()
            a.frogzmq("peer", "--stop")
