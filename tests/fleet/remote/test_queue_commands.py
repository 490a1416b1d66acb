"""``frogzmq run --queue`` and ``--sweep``, and the history of jobs, with real peers and workers."""

import json
import os
import re
import shutil
import signal
from collections import Counter
from pathlib import Path

import pytest
from support.running.waiting import wait_until
from support.workers.real_workers import Cluster
from support.workers.remote_commands import Command

from frogzmq.fabric.wire.launch import JobState
from frogzmq.fleet.remote.worker.storage import KEPT_JOBS

pytestmark = pytest.mark.integration

# It notes each start outside its working directory, waits for a file, and fails while another one exists.
SCRIPT = """
import argparse, os, pathlib, sys, time

parser = argparse.ArgumentParser()
parser.add_argument("--rate", default="")
parser.add_argument("--out")
parser.add_argument("--resume", action="store_true")
args = parser.parse_args()
shared = pathlib.Path(os.environ["SHARED"])
with (shared / "starts").open("a") as file:
    file.write(args.rate + "\\n")
print("training with", args.rate)
while not (shared / "gate").exists():
    time.sleep(0.05)
if (shared / f"break-{args.rate}").exists():
    sys.exit(3)
if args.out:
    pathlib.Path(args.out).mkdir(parents=True, exist_ok=True)
    with pathlib.Path(args.out, "model").open("a") as file:
        file.write(args.rate + pathlib.Path("data/samples").read_text())
"""
RUN = ("run", "--on", "all", "--env", "SHARED", "--share", "data")
SWEEP = ("--sweep", "rates.txt", "--output", "runs/{n}", "train.py", "--out", "runs/{n}")


class Site:
    """A laptop with a project, and the workers a and b. The machine b may also use a's worker."""

    def __init__(self, cluster, shared):
        self.cluster, self.shared = cluster, shared
        self.laptop, self.a, self.b = cluster.machines

    def run(self, *arguments, code=0):
        with Command(self.laptop, *RUN, *arguments) as command:
            return command.finish(code)

    def queue(self, rate, *options):
        """Return the job's full name."""
        return self.laptop.frogzmq(*RUN, "--queue", "--detach", *options, "train.py", "--rate", rate).strip()

    def sweep(self, rates, *options):
        Path("rates.txt").write_text("".join(f"--rate {rate}\n" for rate in rates))
        return self.laptop.frogzmq(*RUN, "--detach", *options, *SWEEP).strip()

    def starts(self):
        path = self.shared / "starts"
        return path.read_text().split() if path.exists() else []

    def wait_for_starts(self, count):
        wait_until(lambda: len(self.starts()) >= count, self.starts)

    def open_gate(self):
        (self.shared / "gate").touch()

    def jobs(self, *name, on=None):
        return json.loads((on or self.laptop).frogzmq("jobs", "--json", *name))["jobs"]

    def wait_for(self, name, **fields):
        def reached():
            [job] = self.jobs(name)
            return job if all(text in job[key] for key, text in fields.items()) else None

        return wait_until(reached, lambda: f"{fields}: {self.jobs(name)}")

    def wait_until_idle(self):
        def is_idle(worker):
            status = worker.status(worker)
            is_waiting = any(entry.state == "queued" for entry in status.queue)
            return not is_waiting and all(job.state.is_final for job in status.jobs)

        wait_until(lambda: is_idle(self.a) and is_idle(self.b) and is_idle(self.a))

    def start_worker(self, machine):
        machine.start_worker("--allow", "laptop", *["--allow", "b"] * (machine is self.a))


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("queue"), "laptop", "a", "b") as cluster:
        yield cluster


@pytest.fixture
def site(cluster, tmp_path, monkeypatch):
    (tmp_path / "project/data").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.setenv("SHARED", os.fspath(tmp_path))
    Path("train.py").write_text(SCRIPT, encoding="utf-8")
    Path("data/samples").write_text(f" on {tmp_path.name};")
    site = Site(cluster, tmp_path)
    for machine in (site.a, site.b):
        if machine.worker is None or machine.worker.poll() is not None:
            site.start_worker(machine)
    yield site
    site.open_gate()
    for machine in (site.a, site.b):
        machine.frogzmq("worker", "resume")
        if machine.worker.poll() is not None:
            site.start_worker(machine)
    site.wait_until_idle()


@pytest.mark.timeout(300)
@pytest.mark.table("queue")
def test_a_sweep_finishes_without_the_laptop_and_only_its_failed_line_runs_again(site):
    laptop, rates = site.laptop, [f"{number}e-5" for number in range(1, 41)]
    (site.shared / "break-7e-5").touch()
    site.a.frogzmq("worker", "pause")  # so that nothing is downloaded from the laptop by a job
    site.b.frogzmq("worker", "pause")
    name = site.sweep(rates)
    laptop.disconnect()
    laptop.peer.stop()
    site.open_gate()
    site.a.frogzmq("worker", "resume")
    site.b.frogzmq("worker", "resume")
    wait_until(lambda: len(site.starts()) >= 40, site.starts, timeout_s=240)
    site.wait_until_idle()
    laptop.start_peer()
    laptop.peer.wait_ready()
    site.cluster.wait_until_connected()

    with Command(laptop, "logs", "-f", name) as command:
        text = command.finish(1)
    assert Counter(site.starts()) == Counter(rates)
    assert "1 failed, 39 finished" in text
    assert "Failed lines: 7." in text
    assert all(f"training with {rate}\n" in text for rate in rates)
    data = Path("data/samples").read_text()
    models = {int(path.parent.name): path.read_text() for path in Path("runs").glob("*/model")}
    assert models == {number: rate + data for number, rate in enumerate(rates, 1) if number != 7}
    jobs = site.jobs(name)
    assert [job["arguments"] for job in jobs] == [
        ["--out", f"runs/{number}", "--rate", rate] for number, rate in enumerate(rates, 1)
    ]
    assert {machine["name"] for job in jobs for machine in job["machines"]} == {"a", "b"}

    (site.shared / "break-7e-5").unlink()
    assert "40 finished" in site.run("--rerun", "failed", *SWEEP)
    assert Counter(site.starts()) == Counter([*rates, "7e-5"])
    assert Path("runs/7/model").read_text() == "7e-5" + data
    assert "nothing was queued" in site.run("--rerun", "failed", *SWEEP)

    wait_until(lambda: all(len(each.status(each).jobs) <= KEPT_JOBS for each in (site.a, site.b)))
    site.a.stop_worker()
    site.b.stop_worker()
    assert [(job["state"], job["results"]) for job in site.jobs(name)] == [("finished", "fetched")] * 40
    assert "training with 3e-5" in laptop.frogzmq("logs", "-f", "rates.txt:3")
    assert laptop.frogzmq("logs", name).count("training with") == 40


def test_jobs_wait_for_a_busy_worker_and_start_in_order(site):
    site.b.frogzmq("worker", "pause")
    first = site.queue("first")
    site.wait_for_starts(1)
    with Command(site.laptop, "run", "--on", "a", "train.py") as refused:
        assert "pass --queue" in refused.finish(2)
    names = [site.queue(rate) for rate in ("second", "dropped", "third")]
    assert [site.jobs(name)[0]["reason"] for name in names] == [
        "Waiting for a free worker.",
        "Behind 1 job.",
        "Behind 2 jobs.",
    ]
    workers = {row["name"]: row for row in json.loads(site.laptop.frogzmq("jobs", "--json"))["workers"]}
    assert (workers["a"]["jobs"], workers["a"]["devices"], workers["b"]["state"]) == ([first], [], "paused")
    table = site.laptop.frogzmq("jobs")
    assert all(text in table for text in ("--rate third", "Behind 2 jobs.", "busy", "free disk"))
    site.laptop.frogzmq("stop", names[1])
    with Command(site.laptop, "logs", "-f", names[2]) as command:
        command.expect("Behind 1 job.")
        site.open_gate()
        assert "training with third" in command.finish()
    assert site.starts() == ["first", "second", "third"]
    assert site.jobs(names[1])[0]["state"] == "stopped"


def test_jobs_wait_while_their_keeper_is_off_and_one_that_needs_an_absent_worker_blocks_none(site):
    site.open_gate()
    site.b.frogzmq("worker", "pause")
    pair = site.queue("pair", "--nnodes", "2")
    site.wait_for(pair, reason="b is paused")
    site.wait_for(site.queue("single"), state="finished")
    site.a.stop_worker(signal.SIGKILL)
    site.b.frogzmq("worker", "resume")
    site.wait_for(pair, state="queued", reason="Its keeper a runs no worker")
    site.start_worker(site.a)
    site.wait_for(pair, state="finished")
    assert site.starts() == ["single", "pair", "pair"]


@pytest.mark.table("queue")
def test_the_lines_of_a_keeper_that_is_off_can_be_stopped_and_moved(site):
    site.open_gate()
    site.a.frogzmq("worker", "pause")
    site.b.frogzmq("worker", "pause")
    name = site.sweep(["stopped", "moved", "also-moved", "kept"])
    site.a.stop_worker(signal.SIGKILL)
    site.a.frogzmq("worker", "resume")
    site.b.frogzmq("worker", "resume")
    with Command(site.laptop, "stop", "rates.txt:1") as command:
        assert "The other workers tell it of the stop when it is back." in command.finish()
    site.run("--rerun", "2-3", *SWEEP)
    assert [job["state"] for job in site.jobs(name)] == ["stopped", "finished", "finished", "queued"]
    site.start_worker(site.a)
    site.wait_until_idle()
    assert site.starts() == ["moved", "also-moved", "kept"]


def test_an_attached_command_follows_every_attempt_and_exits_with_the_last_ones_code(site):
    site.open_gate()
    (site.shared / "break-bad").touch()
    text = site.run("--queue", "--retries", "1", "train.py", "--rate", "bad", code=3)
    assert site.starts() == ["bad", "bad"]
    assert "b keeps a copy of the queue, and takes over if a is off." in text
    first = re.search(r"Attempt 1 on [ab]: Failed with exit code 3.*`frogzmq logs (\w+)`", text)[1]
    assert "training with bad" in site.laptop.frogzmq("logs", first)
    site.run("--queue", "--retries", "1", "--output", "out", "train.py", "--rate", "good", "--out", "out")
    assert Path("out/model").read_text().startswith("good")


@pytest.mark.parametrize("options", [("--queue", "--retries", "1"), ("--nnodes", "1")])
def test_a_time_limit_stops_a_job_that_hangs(site, options):
    text = site.run(*options, "--time-limit", "2s", "train.py", "--rate", "hung", code=130)
    assert "It reached its time limit of 0:00:02." in text
    assert "Attempt 2" not in text


def test_only_the_machines_that_a_job_addresses_see_its_arguments(site):
    site.a.frogzmq("worker", "pause")
    command = ("run", "--on", "a", "--queue", "--detach", "--env", "SHARED", "train.py", "--rate", "secret")
    name = site.laptop.frogzmq(*command).strip()
    for state in ("queued", "running"):
        assert site.wait_for(name, state=state)["arguments"] == ["--rate", "secret"]
        assert site.jobs(name, on=site.a)[0]["arguments"] == ["--rate", "secret"]
        assert "secret" not in site.b.frogzmq("jobs", "--json") + site.b.frogzmq("jobs", name)
        site.a.frogzmq("worker", "resume")


@pytest.mark.parametrize("how", ["stop", "Ctrl-C"])
def test_a_sweep_stops_as_a_whole_and_its_stopped_lines_can_run_again(site, how):
    Path("rates.txt").write_text("# rates\n\n" + "".join(f"--rate {rate}\n" for rate in "abcde"))
    with Command(site.laptop, *RUN, *SWEEP) as command:
        site.wait_for_starts(2)
        if how == "stop":
            site.laptop.frogzmq("stop", "rates.txt")
        else:
            command.process.send_signal(signal.SIGINT)
        assert "5 stopped" in command.finish(130)
    assert sorted(site.starts()) == ["a", "b"]
    site.open_gate()
    site.run("--rerun", "stopped", *SWEEP)
    assert sorted(path.parent.name for path in Path("runs").glob("*/model")) == ["3", "4", "5", "6", "7"]


def test_ctrl_c_removes_a_waiting_job_from_the_queue(site):
    site.a.frogzmq("worker", "pause")
    site.b.frogzmq("worker", "pause")
    with Command(site.laptop, *RUN, "--queue", "train.py", "--rate", "unwanted") as command:
        command.expect("b is paused")
        command.process.send_signal(signal.SIGINT)
        assert "Ctrl-C was pressed" in command.finish(130)
    site.a.frogzmq("worker", "resume")
    site.open_gate()
    site.run("--queue", "--output", "out", "train.py", "--rate", "wanted", "--out", "out")
    assert site.starts() == ["wanted"]
    assert Path("out/model").exists()


def test_a_line_resumes_only_from_the_results_of_the_same_arguments(site):
    name = site.sweep(["a", "b"])
    assert "has not ended" in site.run(*SWEEP, code=2)
    site.open_gate()
    site.wait_until_idle()
    Path("rates.txt").write_text("--rate b\n--rate a\n")
    assert "Line 1 of rates.txt was line 2" in site.run("--rerun", "1", *SWEEP, code=2)
    assert "had other arguments" in site.run(*SWEEP, code=2)
    assert "--rerun follows the script" in site.run(*SWEEP, "--rerun", "failed", code=2)
    Path("rates.txt").write_text("--rate a\n--rate b\n--rate c\n")
    assert "have already finished: 2." in site.run("--rerun", "2,3", *SWEEP, "--resume")
    data = Path("data/samples").read_text()
    models = [Path(f"runs/{number}/model").read_text() for number in (1, 2, 3)]
    assert models == ["a" + data, ("b" + data) * 2, "c" + data]
    assert [job["line"] for job in site.jobs(name)] == [1, 2, 3]
    Path("rates.txt").write_text("--rate other\n")
    assert "--new had no effect, because no Team has trained" in site.run("--new", *SWEEP)


def test_a_corrected_line_starts_without_its_unfetched_results(site):
    site.open_gate()
    site.sweep(["typo"])
    site.wait_until_idle()
    Path("rates.txt").write_text("--rate corrected\n")
    assert "remain on its workers" in site.run("--rerun", "1", *SWEEP)
    assert Path("runs/1/model").read_text() == "corrected" + Path("data/samples").read_text()


def test_results_stay_for_the_launcher_and_missing_ones_are_reported(site):
    site.open_gate()
    site.b.frogzmq("worker", "pause")
    name = site.sweep(["a", "b"])
    site.wait_until_idle()
    site.b.frogzmq("logs", name, "--output", "../colleague/{n}")
    assert Path("../colleague/2/model").exists()
    site.jobs()
    site.a.frogzmq("worker", "clean")
    site.laptop.frogzmq("logs", "-f", name)
    assert Path("runs/1/model").exists()
    site.a.frogzmq("worker", "clean")
    shutil.rmtree("runs/2")
    assert "The results of line 2 are not in" in site.laptop.frogzmq("logs", "-f", name, code=2)


def test_a_denied_launcher_still_sees_its_history(site):
    site.a.frogzmq("worker", "pause")
    site.b.frogzmq("worker", "pause")
    name = site.queue("denied")
    for worker in (site.a, site.b):
        worker.frogzmq("worker", "deny", "laptop")
    try:
        text = site.laptop.frogzmq("jobs", name, code=2)
    finally:
        for worker in (site.a, site.b):
            worker.frogzmq("worker", "allow", "laptop")
    assert re.search(rf"{name} +unknown.*Note 1: laptop is not allowed", text, re.DOTALL)
    assert site.wait_for(name, state="stopped")["reason"] == "laptop is no longer allowed to run jobs on a."


@pytest.mark.table("queue")
def test_the_log_of_a_detached_job_outlasts_the_jobs_of_other_machines(site):
    site.open_gate()
    command = (
        "run",
        "--on",
        "a",
        "--env",
        "SHARED",
        "--nnodes",
        "1:1",
        "--detach",
        "train.py",
        "--rate",
        "old",
    )
    name = site.laptop.frogzmq(*command).strip()
    site.wait_until_idle()
    for _ in range(KEPT_JOBS + 2):
        job = site.b.launch(site.b.spec({"empty.py": ""}, [site.a]), [site.a])
        site.b.wait_for(site.a, job, JobState.FINISHED)
    wait_until(lambda: sum(job.launcher_name == "b" for job in site.a.status(site.a).jobs) == KEPT_JOBS)
    assert "training with old" in site.laptop.frogzmq("logs", name)
    wait_until(lambda: all(job.full_name != name for job in site.a.status(site.a).jobs))
    assert "training with old" in site.laptop.frogzmq("logs", name)


def test_the_history_keeps_the_log_of_an_ordinary_job_that_the_workers_have_deleted(site):
    site.open_gate()
    (site.shared / "break-kept").touch()
    site.run("--job", "ordinary", "train.py", "--rate", "kept", code=3)
    site.a.frogzmq("worker", "clean")
    site.b.frogzmq("worker", "clean")
    assert all(job.name != "ordinary" for job in site.laptop.status(site.a).jobs)
    [job] = site.jobs("ordinary")
    assert (job["state"], job["arguments"]) == ("failed", ["--rate", "kept"])
    assert job["duration_s"] > 0
    assert site.laptop.frogzmq("logs", "-f", "ordinary", code=3).count("training with kept") == 2


@pytest.mark.parametrize(
    ("text", "options", "message"),
    [
        ("--rate 1\n--rate '2\n", SWEEP, "rates.txt.*line 2|Line 2 of rates.txt|rates.txt:2"),
        ("--rate 1\n", ("--sweep", "rates.txt", "--output", "team.py/{n}", "train.py"), "not a directory"),
        ("--rate 1\n", ("--gpus", "1", *SWEEP), "It has no GPUs, but --gpus asks for 1"),
        ("--rate 1\n", ("--nnodes", "3", *SWEEP), "asks for 3 machines, but only 2"),
        ("--rate 1\n", ("--rerun", "failed", *SWEEP), "has no sweep of rates.txt"),
        ("--rate 1\n", ("--sweep", "train.py", "train.py"), "This is the script"),
        ("--rate 1\n", ("--queue", "--output", "runs/{n}", "train.py"), "needs --sweep"),
        ("--rate 1\n", ("--rerun", "failed", "train.py"), "--rerun requires --sweep"),
    ],
)
def test_a_mistake_is_refused_before_anything_is_queued(site, text, options, message):
    Path("rates.txt").write_text(text)
    Path("team.py").write_text("import frogzmq\n")
    before = [job["id"] for job in site.jobs()]
    assert re.search(message, site.laptop.frogzmq(*RUN, *options, code=2))
    assert [job["id"] for job in site.jobs()] == before
