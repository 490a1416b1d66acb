"""Other files, output files and running jobs' files, with real peers and workers."""

import json
import os
from pathlib import Path

import pytest
from support.running.waiting import wait_until
from support.workers.real_workers import Cluster
from typer.testing import CliRunner

from frogzmq.cli.main import app
from frogzmq.fleet.remote.launcher import fetching

pytestmark = pytest.mark.integration

COUNTER = """
import os, pathlib, sys, time
path = pathlib.Path(sys.argv[1])
path.parent.mkdir(exist_ok=True)
path.write_text(str(int(path.read_text()) + 1 if path.exists() else 1))
print("saved", flush=True)
if sys.argv[2:]:
    while not os.path.exists(sys.argv[2]):
        time.sleep(0.05)
    path.write_text("final")
"""


@pytest.fixture(scope="module")
def laptop(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("returned"), "laptop", "a") as cluster:
        cluster.machines[1].start_worker("--allow", "laptop")
        yield cluster.machines[0]


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    Path("train.py").write_text(COUNTER, encoding="utf-8")
    yield
    (tmp_path / "gate").touch()


def text_of(path):
    return Path(path).read_text("utf-8")


def wait_for_end(laptop):
    def states():
        return {job["state"] for job in json.loads(laptop.frogzmq("jobs", "--json"))["jobs"]}

    wait_until(lambda: states() == {"finished"}, "the jobs to finish")


def test_the_next_launch_resumes_from_a_snapshot_beside_the_script(laptop):
    laptop.frogzmq("run", "--on", "a", "--detach", "train.py", "snapshot.pt")
    wait_for_end(laptop)
    laptop.frogzmq("run", "--on", "a", "train.py", "snapshot.pt")
    assert sorted(os.listdir()) == ["snapshot.pt", "train.py"]
    assert text_of("snapshot.pt") == "2"


def test_large_other_files_come_back_only_on_request(laptop, monkeypatch):
    monkeypatch.setattr(fetching, "MAX_OTHER_BYTES", 0)
    arguments = ["run", "--on", "a", "train.py", "model.pt"]
    text = CliRunner().invoke(app, arguments, env=laptop.env, catch_exceptions=False).stderr
    assert not Path("model.pt").exists()
    laptop.frogzmq(*text.rpartition("To fetch them, run `frogzmq ")[2].partition("`")[0].split())
    assert text_of("model.pt") == "1"


def test_an_output_file_comes_back_as_a_file(laptop):
    for _ in range(2):
        laptop.frogzmq("run", "--on", "a", "--output", "model.pt", "train.py", "model.pt")
    for destination in ("copy.pt", "directory"):
        laptop.frogzmq("logs", "train.py", "--output", destination)
    assert [text_of(path) for path in ("model.pt", "copy.pt", "directory/model.pt")] == ["2"] * 3


def test_a_running_jobs_files_can_be_fetched(laptop, tmp_path):
    arguments = ("--detach", "--output", "out", "train.py", "out/best.pt", str(tmp_path / "gate"))
    laptop.frogzmq("run", "--on", "a", *arguments)
    wait_until(lambda: "saved" in laptop.frogzmq("logs", "train.py"), "the job to save")
    laptop.frogzmq("logs", "train.py", "--output", "out", "--other-files", "others")
    assert text_of("out/best.pt") == "1"
    (tmp_path / "gate").touch()
    laptop.frogzmq("logs", "-f", "train.py")
    assert os.listdir("out") == ["best.pt"]
    assert text_of("out/best.pt") == "final"
