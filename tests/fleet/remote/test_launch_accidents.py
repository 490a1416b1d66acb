"""Unfetched results, colleagues, failed machines and other accidents, with real peers and workers."""

import json
import os
import pty
import re
import subprocess
import sys
import threading
from pathlib import Path

import pytest
from support.running.waiting import DEADLINE_S, wait_until
from support.workers.real_workers import Cluster

from frogzmq.fabric.wire.launch import Done, ReserveRequest
from frogzmq.fleet.remote.launcher.connect import open_cluster
from frogzmq.fleet.remote.worker.records import JobRecord

pytestmark = pytest.mark.integration

COUNTER = """
import os, pathlib, sys, time
out = pathlib.Path("out")
out.mkdir(exist_ok=True)
count = int((out / "count").read_text()) + 1 if (out / "count").exists() else 1
(out / "count").write_text(str(count))
print("run", count)
while sys.argv[1:] and not os.path.exists(sys.argv[1]):
    time.sleep(0.05)
"""
KEEP_ONE_JOB = "import frogzmq.fleet.remote.worker.storage as s; s.KEPT_JOBS = 1"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """Workers on a and b that allow the laptop and bob, and keep one job."""
    with Cluster(tmp_path_factory.mktemp("accidents"), "laptop", "bob", "a", "b") as cluster:
        for worker in cluster.machines[2:]:
            options = ("--allow", "laptop", "--allow", "bob")
            worker.start_worker(*options, before=KEEP_ONE_JOB, env={"NAME": worker.name}, ready=False)
        for worker in cluster.machines[2:]:
            worker.wait_for_worker()
        yield cluster


@pytest.fixture
def gate(tmp_path):
    return tmp_path / "gate"


@pytest.fixture(autouse=True)
def project(cluster, tmp_path, monkeypatch, gate):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    Path("train.py").write_text(COUNTER, encoding="utf-8")
    Path("idle.py").touch()
    Path(".gitignore").write_text("out/\nlib/\n", encoding="utf-8")
    yield
    gate.touch()
    wait_until_idle(cluster)


def wait_until_idle(cluster):
    workers = cluster.machines[2:]
    wait_until(lambda: all(job.state.is_final for each in workers for job in each.status(each).jobs))


def run(machine, *arguments, code=0, answer=None):
    """Run a command and return stdout and stderr. With ``answer``, its stdin is a terminal."""
    keyboard, terminal = pty.openpty()
    try:
        os.write(keyboard, f"{answer}\n".encode())
        result = subprocess.run(
            [sys.executable, "-m", "frogzmq", *map(str, arguments)],
            env=machine.env | {"COLUMNS": "200"},
            stdin=subprocess.DEVNULL if answer is None else terminal,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            encoding="utf-8",
            timeout=DEADLINE_S,
            check=False,
        )
    finally:
        os.close(keyboard)
        os.close(terminal)
    assert result.returncode == code, result.stdout
    return result.stdout


def detach(machine, *arguments, on="a"):
    return machine.frogzmq("run", "--on", on, "--detach", "--nnodes", "1:2", *map(str, arguments)).strip()


def jobs(machine):
    return {job["name"]: job for job in json.loads(machine.frogzmq("jobs", "--json"))["jobs"]}


def finished_unattended(cluster, gate, on="a"):
    name = detach(cluster.machines[0], "--output", "out", "train.py", gate, on=on)
    gate.touch()
    wait_until_idle(cluster)
    return name


def test_unfetched_results_outlive_later_jobs_and_are_fetched_before_the_next_launch(cluster, gate):
    laptop, bob, a, _ = cluster.machines
    name = finished_unattended(cluster, gate)
    [work] = a.runtime_dir.glob(f"worker/jobs/{name[-6:]}*/work")
    bob.frogzmq("run", "--on", "a", "idle.py")
    wait_until(lambda: os.listdir(work) == ["out"])
    assert "Unfetched results were kept" in a.frogzmq("worker", "clean")
    assert f"unfetched results ({name})" in a.frogzmq("worker", "status")
    assert [line.split()[2] for line in laptop.frogzmq("jobs").splitlines() if name in line] == ["unfetched"]
    text = run(laptop, "run", "--on", "a", "--output", "out", "train.py")
    assert f"Fetching the results of job {name} into out first." in text
    assert Path("out/count").read_text("utf-8") == "2"
    wait_until(lambda: not work.parent.exists())


def test_the_owner_of_a_worker_can_discard_results(cluster, gate):
    laptop, _, a, _ = cluster.machines
    name = finished_unattended(cluster, gate)
    assert "Nothing was deleted" in a.frogzmq("worker", "clean", "train.py", code=2)
    a.frogzmq("worker", "clean", name)
    assert jobs(laptop)[name]["reason"] == "Its workers no longer have it."
    assert "no worker has them any more" in run(laptop, "run", "--on", "a", "--output", "out", "idle.py")


def test_a_renamed_project_is_warned_about_its_unfetched_results(cluster, gate, tmp_path, monkeypatch):
    name = finished_unattended(cluster, gate)
    monkeypatch.chdir(Path.cwd().rename(tmp_path / "renamed"))
    text = run(cluster.machines[0], "run", "--on", "a", "--output", "out", "idle.py")
    assert f"starts without the unfetched results of {name}" in text


def test_pwd_is_the_jobs_working_directory(cluster):
    Path("train.py").write_text("import os; assert os.environ['PWD'] == os.getcwd()", encoding="utf-8")
    assert "[a] [0] Traceback" not in cluster.machines[0].frogzmq("run", "--on", "a", "train.py")


def test_a_launch_warns_if_the_previous_results_cannot_be_fetched(cluster, gate):
    laptop, _, a, _ = cluster.machines
    name = detach(laptop, "--output", "out", "train.py", gate)
    wait_until(lambda: "run 1" in laptop.frogzmq("logs", name))
    assert "because it has not ended" in run(laptop, "run", "--on", "a", "--output", "out", "idle.py", code=2)
    gate.touch()
    wait_until_idle(cluster)
    a.stop_worker()
    try:
        text = run(laptop, "run", "--on", "b", "--output", "out", "idle.py")
    finally:
        a.start_worker(before=KEEP_ONE_JOB, env={"NAME": "a"})
    assert f"lacks the results of the previous job {name}, because a cannot be reached" in text
    laptop.frogzmq("logs", "-f", name, "--output", "later")
    assert Path("later/count").read_text("utf-8") == "1"


def test_other_files_come_back_and_names_are_harmless(cluster):
    laptop = cluster.machines[0]
    script = r"""
import os
os.makedirs("runs/1"), os.makedirs("out")
for path in ("runs/1/model.pt", "red\x1b[31m", "out/good", "out/back\\slash\x1b[2J"):
    open(path, "w").write("weights")
"""
    Path("train.py").write_text(script, encoding="utf-8")
    options = ("--on", "a", "--job", "my $job", "--output", "unused", "--output", "out")
    text = run(laptop, "run", *options, "train.py")
    name, job = next(iter(jobs(laptop).items()))
    assert "only out is brought back" in text
    assert Path("runs/1/model.pt").read_text("utf-8") == "weights"
    assert "cannot be sent" in text
    assert "\x1b" not in text
    assert (os.listdir("out"), job["results"]) == (["good"], "partly fetched")
    laptop.frogzmq("logs", name, "--other-files", "copy")
    assert sorted(map(str, Path("copy").rglob("*"))) == [
        "copy/red\x1b[31m",
        "copy/runs",
        "copy/runs/1",
        "copy/runs/1/model.pt",
    ]


def test_a_job_that_fails_on_an_ignored_module_has_listed_it(cluster):
    Path("lib").mkdir()
    Path("lib/model.py").touch()
    Path("train.py").write_text("import lib.model", encoding="utf-8")
    text = run(cluster.machines[0], "run", "--on", "a", "--on", "b", "train.py", code=1)
    assert "fixed size of 2 machines" in text
    assert re.search(r"These ignored paths are not shipped: .*lib/.* Use --share", text)
    assert "No module named 'lib'" in text


def test_a_jobs_files_are_not_announced_but_their_digest_works(cluster, tmp_path):
    laptop, bob, a, _ = cluster.machines
    (tmp_path / "data").mkdir()
    (tmp_path / "data/sample").write_text("private")
    (tmp_path / "public").write_text("public")
    laptop.frogzmq("run", "--on", "a", "--share", "../data", "--output", "out", "train.py")
    # Each machine gossips all its holdings in one record, so the job's would arrive with this one.
    public = {machine.frogzmq("store", "add", "../public").strip() for machine in (laptop, a)}

    def listed():
        rows = json.loads(bob.frogzmq("store", "list", "--all", "--json"))
        return rows if any(len(row["machines"]) == 2 for row in rows) else None

    assert {row["digest"] for row in wait_until(listed)} == public
    spec = JobRecord.load(a.job_dir(a.status(a).jobs[0])).spec
    assert spec.project[:12] not in a.frogzmq("events")
    bob.frogzmq("store", "get", spec.shares[0].digest, "../copy")
    assert (tmp_path / "copy/sample").read_text() == "private"


def test_a_shared_name_stops_no_job_and_a_colleagues_job_needs_an_answer(cluster, gate):
    laptop, bob, *_ = cluster.machines
    mine, theirs = detach(laptop, "train.py", gate), detach(bob, "train.py", gate, on="b")
    assert f"several jobs: {theirs}, {mine}." in run(laptop, "stop", "--force", "train.py", answer="", code=2)
    assert f"Killing job {mine}." in run(laptop, "stop", "--force", mine, answer="")
    text = run(laptop, "stop", "train.py", answer="", code=2)
    assert f"Job {theirs} belongs to bob, which launched it. Stop it? [y/N]" in text
    assert jobs(laptop)[theirs]["state"] in ("preparing", "running")
    assert "belongs to bob" in run(laptop, "logs", "train.py")
    assert f"Killing job {theirs}." in run(laptop, "stop", "--force", "train.py", answer="y")


def test_of_two_simultaneous_launches_one_gets_all_workers(cluster, gate):
    laptop, bob, *_ = cluster.machines
    winners = []
    together = threading.Barrier(2)

    def reserve(machine, job_id, order):
        with open_cluster(machine.runtime_dir) as view:
            workers = [each for each in view.machines if each.name in "ab"][::order]
            together.wait(DEADLINE_S)
            if view.reserve(workers, job_id):
                return
            winners.append(machine.launch(machine.spec(files, both, id=job_id, arguments=[str(gate)]), both))

    both, files = cluster.machines[2:], {"train.py": COUNTER}
    threads = [
        threading.Thread(target=reserve, args=args) for args in ((laptop, "1" * 32, 1), (bob, "2" * 32, -1))
    ]
    for action in (threading.Thread.start, threading.Thread.join):
        for thread in threads:
            action(thread)
    assert len(winners) == 1


def test_a_launch_on_all_machines_does_without_one_that_another_launch_has_taken(cluster):
    laptop, bob, a, _ = cluster.machines
    bob.request(a, ReserveRequest(id="3" * 32), Done)
    try:
        text = run(laptop, "run", "--on", "all", "idle.py")
    finally:
        bob.request(a, ReserveRequest(id="3" * 32, cancel=True), Done)
    assert "a does not take part: bob is launching a job on a. To wait for it, pass --queue." in text
    assert " finished on b after " in text


CRASHING_TEAM = """
import os, torch, frogzmq
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
team = frogzmq.Team(model, optimizer)
for batch in team.batches(torch.ones(64, 1), 8, steps=10**6):
    if os.environ["NAME"] == "b":
        os._exit(7)
    model(batch).square().mean().backward()
    optimizer.step()
"""


@pytest.mark.table("queue")
@pytest.mark.torch
def test_a_detached_job_restarts_a_member_and_ends_when_too_few_machines_are_left(cluster):
    laptop = cluster.machines[0]
    Path("train.py").write_text(CRASHING_TEAM, encoding="utf-8")
    options = ("--nnodes", "2:2", "--max-restarts", "1", "--env", "OMP_NUM_THREADS=1")
    name = laptop.frogzmq("run", "--on", "all", "--detach", *options, "train.py").strip()
    wait_until_idle(cluster)
    text = laptop.frogzmq("logs", "-f", name, code=7)
    assert text.count("Restarting it") == 1
    assert "The job needs 2 machines, but only 1 can still run it, because it has ended on b." in text
