"""``frogzmq run --on``, ``jobs``, ``logs`` and ``stop`` with real peers and workers."""

import json
import os
import re
import select
import signal
import subprocess
import zipfile
from pathlib import Path

import pytest
from support.running.waiting import wait_until
from support.workers.environments import build_wheel
from support.workers.real_workers import Cluster, Machine
from support.workers.remote_commands import Command

from frogzmq.fabric.keys.keys import load_or_create
from frogzmq.fabric.keys.known_hosts import KnownHosts
from frogzmq.fabric.store.disk import Store
from frogzmq.fleet.remote.worker.records import JobRecord

pytestmark = pytest.mark.integration

WAITING_SCRIPT = """
import os, pathlib, signal, sys, time

out = pathlib.Path("out")
out.mkdir(exist_ok=True)
runs = int((out / "runs").read_text()) + 1 if (out / "runs").exists() else 1

def leave(*_):
    (out / "runs").write_text(str(runs))
    sys.exit(0)

signal.signal(signal.SIGTERM, signal.SIG_IGN if "--stubborn" in sys.argv else leave)
print("waiting in run", runs)
while not os.path.exists(os.environ["GATE"]):
    time.sleep(0.05)
leave()
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """Workers on a and b that allow the laptop. The machine b also allows a, and `attic` is offline."""
    with Cluster(tmp_path_factory.mktemp("launch"), "laptop", "a", "b") as cluster:
        laptop, a, b = cluster.machines
        with KnownHosts(laptop.runtime_dir).edit() as hosts:
            hosts.allow(load_or_create(cluster.fleet.directory / "attic").public, "attic")
        a.start_worker("--allow", "laptop", ready=False)
        b.start_worker("--allow", "laptop", "--allow", "a", ready=False)
        a.wait_for_worker()
        b.wait_for_worker()
        yield cluster


@pytest.fixture
def laptop(cluster, tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.setenv("GATE", os.fspath(tmp_path / "gate"))
    Path("wait.py").write_text(WAITING_SCRIPT, encoding="utf-8")
    Path(".gitignore").write_text("out/\ndata/\n", encoding="utf-8")
    laptop, *workers = cluster.machines
    yield laptop
    open_gate()
    wait_until(lambda: all(job.state.is_final for each in workers for job in laptop.status(each).jobs))


def open_gate():
    Path(os.environ["GATE"]).touch()


WAIT = ("--output", "out", "--env", "GATE", "wait.py")
ELASTIC = ("--nnodes", "1:2")


def sent_bytes(machine: Machine) -> int:
    return sum(link["bytes_sent"] for link in machine.peer.peek()["fabric"]["links"])


@pytest.mark.end_to_end
def test_a_fixed_job_and_a_second_run_after_an_edit(laptop, monkeypatch):
    script = """
import os, pathlib, sys
rank = os.environ["RANK"]
size = sum(os.path.getsize(path) for path in ("data/big.bin", "weights.bin"))
print("world", os.environ["WORLD_SIZE"], size, os.environ["NAMED"], os.environ.get("UNNAMED"), sys.argv[1:])
sys.stdout.buffer.write(b"invalid \\xff\\n" + b"x" * 200_000 + b"\\n10 %\\r100 %\\nno newline")
pathlib.Path("out").mkdir(exist_ok=True)
pathlib.Path("out", rank).write_text("first")
"""
    Path("train.py").write_text(script, encoding="utf-8")
    Path("data").mkdir()
    Path("data/big.bin").write_bytes(os.urandom(2 << 20))
    Path("weights.bin").write_bytes(os.urandom(2 << 20))
    monkeypatch.setenv("UNNAMED", "secret")
    arguments = (
        "run",
        "--on",
        "all",
        "--share",
        "data/",
        "--output",
        "out",
        "--env",
        "NAMED=1",
        "train.py",
        "-h",
    )
    before = sent_bytes(laptop)
    with Command(laptop, *arguments) as run:
        text = run.finish()
    assert sent_bytes(laptop) - before > 4 << 20
    assert "laptop (this machine)" not in text
    assert "attic does not take part: It is offline" in text
    assert "fixed size of 2 machines" in text
    for name in "ab":
        output = "\n".join(line for line in text.splitlines() if line.startswith(f"[{name}] "))
        assert f"world 2 {4 << 20} 1 None ['-h']" in output
        assert output.count("x") >= 200_000
        assert all(part in output for part in ("invalid \ufffd", "100 %", "no newline"))
    assert re.search(r"Job train.py-\w+ finished on a, b after \S+s\.\n", text)
    assert len(re.findall(r"(?i)finished|done|exit code", text)) == 1
    assert {path.name: path.read_text("utf-8") for path in Path("out").iterdir()} == {
        "0": "first",
        "1": "first",
    }

    Path("train.py").write_text(
        script.replace("first", "second") + "sys.exit(7 * int(rank))", encoding="utf-8"
    )
    before = sent_bytes(laptop)
    text = laptop.frogzmq(*arguments, code=7)
    assert "exit code 7" in text
    assert len(re.findall(r"Job \S+ failed", text)) == 1
    assert sent_bytes(laptop) - before < 1 << 20
    assert Path("out/1").read_text("utf-8") == "second"
    with Store.of_peer(laptop.runtime_dir) as store:
        assert not any(entry.pinned for entry in store.entries())


def test_a_killed_launcher_is_reattached_from_another_directory(laptop):
    with Command(laptop, "run", "--on", "a,b", *ELASTIC, *WAIT) as run:
        run.expect("waiting in run 1", 2)
    job = json.loads(laptop.frogzmq("jobs", "--json"))["jobs"][0]
    assert [(row["name"], row["state"]) for row in job["machines"]] == [("a", "running"), ("b", "running")]
    assert re.search(rf"{job['name']} +running .* laptop .* a \(running\), b", laptop.frogzmq("jobs"))
    assert sorted(laptop.frogzmq("logs").splitlines()) == [f"[{name}] [0] waiting in run 1" for name in "ab"]
    assert f"a: It is busy with job {job['name']}" in laptop.frogzmq("run", "--on", "a", *WAIT, code=2)
    with Command(laptop, "logs", "-f", job["id"][:8]) as logs:
        logs.expect("waiting in run 1", 2)
        logs.process.send_signal(signal.SIGINT)
        assert "Detached" in logs.finish(130)
    with Command(laptop, "logs", "-f", "wait.py", cwd="..") as logs:
        logs.expect("waiting in run 1", 2)
        open_gate()
        logs.finish(0)
    assert Path("out/runs").read_text("utf-8") == "1"
    assert "has already ended (finished)" in laptop.frogzmq("stop", "wait.py")


def test_ctrl_c_stops_the_job_and_the_next_run_resumes(cluster, laptop):
    with Command(laptop, "run", "--on", "a", *ELASTIC, *WAIT, stdout=subprocess.PIPE) as run:
        wait_until(lambda: select.select([run.process.stdout], [], [], 0)[0])
        assert b"waiting in run 1" in run.process.stdout.readline()
        run.process.stdout.close()  # Ctrl-C also ends `tee`
        run.process.send_signal(signal.SIGINT)
        assert run.finish(130).count("laptop ended it, because Ctrl-C was pressed.") == 1
    assert Path("out/runs").read_text("utf-8") == "1"

    name = laptop.frogzmq("run", "--on", "b", "--detach", *ELASTIC, *WAIT).strip()
    wait_until(lambda: "waiting in run 2" in laptop.frogzmq("logs", name))
    a = cluster.machines[1]
    a.frogzmq("stop", name)
    a.frogzmq("logs", name, "--output", "copy")
    assert Path("copy/runs").read_text("utf-8") == "2"
    laptop.frogzmq("logs", "-f", code=130)
    assert Path("out/runs").read_text("utf-8") == "2"


def test_a_closed_pipe_leaves_the_job_running_and_force_kills_it(cluster, laptop):
    with Command(laptop, "run", "--on", "a", *ELASTIC, *WAIT, "--stubborn", stdout=subprocess.PIPE) as run:
        run.process.stdout.close()
        assert "The job continues" in run.finish(141)
    b = cluster.machines[2]
    name = json.loads(laptop.frogzmq("jobs", "--json"))["jobs"][0]["name"]
    for arguments in (("logs", name), ("run", "--on", "a", "wait.py")):
        assert "b is not allowed to use the worker on a" in b.frogzmq(*arguments, code=2)
    for arguments in (("stop", name), ("stop", name, "--force")):
        reason = b.frogzmq(*arguments, code=2).partition("If the job was started without --on")[0]
        assert "b is not allowed to use the worker on a" in reason
        assert "Ctrl-C" not in reason
        assert "--force applies" not in reason
    assert "has not stopped in time on a" in laptop.frogzmq("stop", "wait.py", "--timeout", "1", code=2)
    laptop.frogzmq("stop", "wait.py", "--force")
    assert json.loads(laptop.frogzmq("jobs", "--json"))["jobs"][0]["state"] == "stopped"


def test_a_paused_worker_is_stopped_when_the_job_has_finished(cluster, laptop):
    b = cluster.machines[2]
    b.frogzmq("worker", "pause")
    try:
        assert "The job was not started.\n  b: " in laptop.frogzmq("run", "--on", "a,b", *WAIT, code=2)
        open_gate()
        with Command(laptop, "run", "--on", "a,b", *ELASTIC, *WAIT) as run:
            text = run.finish()
    finally:
        b.frogzmq("worker", "resume")
    assert "b can join later" in text
    assert "  b  stopped" in text


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--share", "data", "wait.py"], "--share requires --on"),
        (["--detach", "wait.py"], "--detach requires --on"),
        (["--no-sync-output", "wait.py"], "--no-sync-output requires --on"),
        (["--on", "a", "--node-rank", "0", "wait.py"], "--node-rank cannot be combined"),
        (["--on", "nobody", "wait.py"], "'nobody' is not a known machine"),
        (["--on", ",", "wait.py"], "--on needs `all`"),
        (["--on", "laptop", "wait.py"], "frogzmq worker --allow laptop"),
        (["--on", "a", "--env", "HOME", "wait.py"], "A job cannot set HOME"),
        (["--on", "a", "--timeout", "inf", "wait.py"], "finite number"),
        (["--on", "a", "--job", "x" * 49, "wait.py"], "at most 48"),
        (["--on", "a", "wait.py", "x" * 40_000], "the limit is"),
    ],
)
def test_mistakes_start_nothing(cluster, laptop, arguments, message):
    before = laptop.status(cluster.machines[1]).jobs
    assert message in laptop.frogzmq("run", *arguments, code=2)
    assert [job.id for job in laptop.status(cluster.machines[1]).jobs] == [job.id for job in before]


def test_machines_that_are_paired_later_or_return_are_shown(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.setenv("GATE", os.fspath(tmp_path / "gate"))
    Path("wait.py").write_text(WAITING_SCRIPT, encoding="utf-8")
    cluster = Cluster(tmp_path, "laptop")
    with cluster:
        (laptop,) = cluster.machines
        laptop.start_worker()
        with Command(laptop, "run", "--on", "all", *ELASTIC, "--output", "out", "wait.py") as run:
            run.expect("[laptop] [0] waiting")
            late = Machine(cluster.fleet, "late")
            cluster.machines.append(late)
            for machine, other in ((laptop, late), (late, laptop)):
                with KnownHosts(machine.runtime_dir).edit() as hosts:
                    hosts.allow(other.keys.public, other.name, [f"tcp://127.0.0.1:{other.port}"])
            late.start_peer()
            late.peer.wait_ready()
            late.start_worker("--allow", "laptop")
            run.expect("late has joined the job.")
            run.expect("waiting in run", 2)
            late.stop_worker()
            run.expect("Lost contact with late")
            late.start_worker()
            run.expect("late is reachable again.")
            run.expect("waiting in run", 3)
            open_gate()
            assert " finished on laptop, late after " in run.finish()


def test_a_job_is_not_shown_as_paused_if_a_worker_may_be_hiding_it(cluster, laptop):
    b = cluster.machines[2]
    b.frogzmq("worker", "pause")
    try:
        laptop.frogzmq("run", "--on", "a,b", "--detach", *ELASTIC, *WAIT)
        wait_until(lambda: any(job.state == "paused" for job in laptop.status(b).jobs))
        job = json.loads(b.frogzmq("jobs", "--json"))["jobs"][0]
        laptop.frogzmq("stop", job["name"], "--force")
    finally:
        b.frogzmq("worker", "resume")
    assert job["state"] == "unknown"
    assert {row["name"]: row["state"] for row in job["machines"]} == {"a": "unknown", "b": "paused"}


def test_a_stop_is_kept_for_an_offline_machine_even_if_the_others_have_failed(cluster, laptop):
    a = cluster.machines[1]
    Path("pyproject.toml").write_text('[project]\nrequires-python = "<3"', encoding="utf-8")
    laptop.frogzmq("run", "--on", "a,attic", *ELASTIC, "wait.py", code=1)
    job = laptop.status(a).jobs[0]
    laptop.frogzmq("stop", job.id)
    assert set(JobRecord.load(a.job_dir(job)).stop.grants) == set(job.workers)


def test_a_worker_installs_a_command_and_runs_it(laptop):
    # Like axolotl, it starts one of the worker's commands, which must find the job's packages.
    main = (
        "import subprocess, sys; print('running', sys.argv); open('tuner-cli/model', 'w').close(); "
        "subprocess.run(['pytest', '--version', '--version', '-p', 'tuner'], check=True)"
    )
    build_wheel(Path("wheels"), "tuner", "1.0", main=main)
    Path("requirements.txt").write_text("--no-index --find-links wheels\ntuner\n")
    Path("tuner-cli").mkdir()
    with Command(laptop, "run", "--on", "a", "--output", "tuner-cli", "tuner-cli", "--rate", "1") as command:
        assert "running ['tuner-cli', '--rate', '1']" in command.finish(0)
    assert Path("tuner-cli/model").exists()
    assert "running" in laptop.frogzmq("logs", "tuner-cli")

    Path("rates.txt").write_text("--rate 2\n--rate 3\n")
    with Command(laptop, "run", "--on", "a", "--sweep", "rates.txt", "tuner-cli") as command:
        command.finish(0)
    assert "running ['tuner-cli', '--rate', '3']" in laptop.frogzmq("logs", "rates.txt:2")


def test_a_worker_that_lacks_a_command_says_where_to_list_its_package(laptop, tmp_path):
    with zipfile.ZipFile(build_wheel(tmp_path, "absent", "1.5", main="pass")) as wheel:
        wheel.extractall(tmp_path / "laptop-only")
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(tmp_path / "laptop-only")
        output = laptop.frogzmq("run", "--on", "a", "absent-cli", code=1)
    assert "to a requirements.txt in the working directory" in output
    assert "absent-cli is neither a shipped file nor a command of this worker" in output


def test_a_command_of_the_project_is_queued_and_stopped_by_its_name(laptop):
    Path("pyproject.toml").write_text('[project]\nname = "lab"\nscripts = { fit = "wait:leave" }')
    with Command(laptop, "run", "--on", "a", "--queue", "--env", "GATE", "fit") as command:
        command.expect("waiting in run 1")
        assert "fit-" in laptop.frogzmq("jobs")
        laptop.frogzmq("stop", "fit")


def test_a_team_on_workers_is_elastic_and_keeps_its_checkpoint_in_the_output_directory(laptop):
    Path("show.py").write_text(
        "import json, os, sys\n"
        "hooks = json.loads(os.environ['FROGZMQ_HOOKS'])\n"
        "checkpoint = os.path.relpath(hooks['checkpoint'])\n"
        "print('got', hooks['exchange'], checkpoint, os.environ['FROGZMQ_NNODES'])\n"
        "print('hooked:', 'frogzmq.integrations.programs.team' in sys.modules)"
    )
    output = laptop.frogzmq("run", "--on", "a", "--team", "--exchange", "int8", "--output", "out", "show.py")
    assert "got int8 out 1:1" in output
    assert "hooked: True" in output


def test_a_job_on_the_backend_has_a_fixed_size_even_if_its_script_could_use_a_team(laptop):
    Path("show.py").write_text(
        "import os\nif False: import frogzmq.integrations\nprint('rank', os.environ['RANK'])"
    )
    assert "rank 0" in laptop.frogzmq("run", "--on", "a", "--as-backend", "show.py")
