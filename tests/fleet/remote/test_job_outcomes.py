"""A job has the same outcome, exit code and warnings however it is started and followed."""

import json
import re
import signal
from pathlib import Path
from typing import NamedTuple

import pytest
from support.workers.real_workers import Cluster
from support.workers.remote_commands import Command

pytestmark = pytest.mark.integration

# Each machine exits with its own code once both have started and the gate is open, whichever is first.
SCRIPT = """
import os, pathlib, signal, sys, time

shared, name = pathlib.Path(sys.argv[1]), os.environ["NAME"]
code = sys.argv[2 + "ab".index(name)]
signal.signal(signal.SIGTERM, (lambda *_: sys.exit("leaving")) if code == "never" else signal.SIG_IGN)
pathlib.Path("out", name).write_text(code)
pathlib.Path("notes").touch()
with (shared / "starts").open("a") as file:
    file.write(name)
print("started on", name)
while code == "never" or len((shared / "starts").read_text()) % 2 or not (shared / "gate").exists():
    time.sleep(0.02)
if code == "import":
    import lib.model
sys.exit(int(code))
"""
NEVER_SET_ASIDE = "from frogzmq.fleet.remote.worker import health; health.QUICK_FAILURE_S = 0.0"
METHODS = {
    "direct": [],
    "queued": ["--queue"],
    "retried": ["--queue", "--retries", "1"],
    "reattached": ["--detach"],
}
FIXED = ["--nnodes", "2", "--max-restarts", "1"]
ELASTIC = ["--nnodes", "2:2", "--max-restarts", "0"]

LOCAL_PATH = "is a path on this machine"
RESTARTS = "--max-restarts has no effect"
REPEATED = "they repeated one job"
IGNORED = "These ignored paths are not shipped: lib/"


class Case(NamedTuple):
    options: list[str]
    codes: list[str]  # of the script on a and b
    ending: str
    exit_code: int
    warnings: tuple[str, ...] = ()


CASES = {
    "finished": Case(FIXED, ["0", "0"], "finished", 0, (RESTARTS, REPEATED)),
    "two exit codes": Case(ELASTIC, ["3", "137"], "failed", 3),
    "missing module": Case(FIXED, ["import", "import"], "failed", 1, (RESTARTS,)),
    "one member failed": Case(ELASTIC, ["7", "0"], "finished", 0),
    "stopped": Case(ELASTIC, ["never", "never"], "was stopped", 130),
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("outcomes"), "laptop", "a", "b") as cluster:
        for worker in cluster.machines[1:]:
            worker.start_worker("--allow", "laptop", env={"NAME": worker.name}, before=NEVER_SET_ASIDE)
        yield cluster


@pytest.fixture(scope="module")
def project(cluster, tmp_path_factory):
    """A project whose output directory has the results of an earlier job."""
    root = tmp_path_factory.mktemp("project")
    (root / "lib").mkdir()
    (root / "lib/model.py").touch()
    (root / ".gitignore").write_text("lib/\n")
    (root / "train.py").write_text(SCRIPT)
    (root / "earlier.py").write_text("import os; os.mkdir('out'); open('out/model', 'w'); exit(5)")
    with Command(cluster.machines[0], "run", "--on", "a", "--output", "out", "earlier.py", cwd=root) as run:
        run.finish(5)
    return root


@pytest.fixture
def laptop(cluster, project, monkeypatch):
    monkeypatch.chdir(project)
    for path in ("out/a", "out/b", "notes"):
        Path(path).unlink(missing_ok=True)
    yield cluster.machines[0]
    cluster.machines[0].frogzmq("stop", "--force", "train.py")


def ending_in(text):
    [ending] = re.findall(r"Job train.py-\w+ (finished|failed|was stopped|may still be running)", text)
    return ending


@pytest.mark.table(
    "queue",
    in_ci=[
        "finished-direct",
        "two exit codes-queued",
        "missing module-direct",
        "one member failed-retried",
        "stopped-reattached",
    ],
)
@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
def test_every_launch_method_has_the_same_outcome(laptop, tmp_path, case, method):
    options = ["--on", "a,b", "--output", "out", *case.options, *METHODS[method]]
    arguments = ["run", *options, "train.py", str(tmp_path), *case.codes]
    text = ""
    if method == "reattached":
        with Command(laptop, *arguments) as launch:
            text = launch.finish()
        arguments = ["logs", "-f", "train.py"]
    with Command(laptop, *arguments) as command:
        command.expect("started on", 2)
        (tmp_path / "gate").touch()
        if "never" in case.codes:
            laptop.frogzmq("stop", "train.py")
        text += command.finish(case.exit_code)

    assert ending_in(text) == case.ending
    expected = {LOCAL_PATH, IGNORED, *case.warnings}
    for warning in (LOCAL_PATH, RESTARTS, REPEATED, IGNORED):
        assert text.count(warning) == (warning in expected), warning
    assert text.count("warning:") == len(expected & {LOCAL_PATH, RESTARTS, REPEATED})
    assert (REPEATED in text.splitlines()[-1]) == (REPEATED in expected)
    assert Path("notes").exists()
    assert [Path("out", name).read_text() for name in "ab"] == case.codes
    [job] = json.loads(laptop.frogzmq("jobs", "--json", "train.py"))["jobs"]
    assert job["state"] == case.ending.removeprefix("was ")
    if method == "retried" and case.ending == "failed":
        assert job["attempt"] == 2
    with Command(laptop, "logs", "-f", "train.py") as afterward:
        assert ending_in(afterward.finish(case.exit_code)) == case.ending


@pytest.mark.parametrize("method", ["direct", "queued"])
def test_a_frozen_worker_blocks_neither_the_output_nor_the_stop_of_another(cluster, laptop, tmp_path, method):
    frozen = cluster.machines[2].worker
    options = ["--on", "a,b", "--output", "out", *ELASTIC, *METHODS[method]]
    with Command(laptop, "run", *options, "train.py", str(tmp_path), "never", "never") as command:
        command.expect("started on", 2)
        frozen.send_signal(signal.SIGSTOP)
        try:
            command.process.send_signal(signal.SIGINT)
            command.expect("[a] [0] leaving")
        finally:
            frozen.send_signal(signal.SIGCONT)
        assert "[b] [0] leaving" in command.finish(130)
