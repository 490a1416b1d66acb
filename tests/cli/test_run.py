"""``frogzmq run``: what a launcher does with its ranks, whatever they are (these do not load torch)."""

from __future__ import annotations

import math
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
from support.fleet import ROOT, Fleet
from support.leftovers import living, wait_gone
from support.torchrun import free_port

from frogzmq.cli.run import Launcher
from frogzmq.client.script import command_digest

pytestmark = pytest.mark.timeout(400)

SCRIPT = """
import os, sys, time
what, rank = sys.argv[1], int(os.environ["RANK"])
print(what, "of", os.environ["WORLD_SIZE"], os.environ["LOCAL_RANK"])
open(f"{sys.argv[2]}/{what}.{rank}", "w").close()
if what == "fails":
    time.sleep(0.3)
    if rank == 3:
        sys.exit(7)
if what == "idle" or what == "fails" or (what == "late" and rank > 1):
    time.sleep(600)
"""


class Pair:
    """Two machines with running peers; ``launch`` starts two ranks on each."""

    def __init__(self, folder: Path, fleet: Fleet) -> None:
        self.folder = folder
        self.fleet = fleet
        self.daemons = [peer.pid for peer in fleet.peers]
        self.folders = [peer.runtime_dir for peer in fleet.peers]
        self.outputs: list[Path] = []
        (folder / "script.py").write_text(SCRIPT)

    def launch(self, what: str, machines: tuple[int, ...] = (0, 1)) -> list[subprocess.Popen[bytes]]:
        for path in self.folder.glob(f"{what}.*"):
            path.unlink()
        arguments = ["--nnodes", "2", "--nproc-per-node", "2", os.fspath(self.folder / "script.py"), what]
        started = []
        self.outputs = []
        for machine in machines:
            self.outputs.append(self.folder / f"out{machine}")
            env = os.environ | {
                "FROGZMQ_RUNTIME_DIR": os.fspath(self.folders[machine]),
                "PYTHONPATH": os.fspath(ROOT),
            }
            with open(self.outputs[-1], "wb") as out:
                command = [
                    sys.executable,
                    "-m",
                    "frogzmq",
                    "run",
                    *arguments,
                    os.fspath(self.folder),
                ]
                started.append(subprocess.Popen(command, env=env, stdout=out, stderr=subprocess.STDOUT))
        return started

    def running(self, what: str, count: int = 4) -> None:
        """Wait until so many ranks run."""
        until = time.monotonic() + 60
        while len(list(self.folder.glob(f"{what}.*"))) < count:
            assert time.monotonic() < until, self.text()
            time.sleep(0.02)

    def text(self) -> list[str]:
        return [path.read_text() for path in self.outputs]

    def clean(self, seconds: float = 30) -> None:
        """Nothing is left but the peers, which have forgotten the job."""
        wait_gone(self.folders, seconds, but=self.daemons)
        for peer in self.fleet.peers:
            peer.wait_for(
                lambda shot: not shot["stores"] and all(not row["parties"] for row in shot["jobs"]), 15
            )


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Pair]:
    """Machines a and b."""
    folder = tmp_path_factory.mktemp("run")
    port = free_port()
    with Fleet(folder) as fleet:
        fleet.start(name="a", config=f'secrecy = "off"\nport = {port}')
        fleet.start(name="b", config=f'secrecy = "off"\npeers = ["tcp://127.0.0.1:{port}"]')
        pair = Pair(folder, fleet)
        yield pair
        for pid in set(living(pair.folders)) - set(pair.daemons):
            os.kill(pid, signal.SIGKILL)


def test_ranks_are_numbered_over_machines_and_their_output_says_who_speaks(pair: Pair) -> None:
    codes = [launcher.wait(90) for launcher in pair.launch("ends")]
    assert codes == [0, 0], pair.text()
    for machine, text in enumerate(pair.text()):
        for local in range(2):
            assert f"[{2 * machine + local}] ends of 4 {local}\n" in text
        for rank in range(4):
            assert f"rank {rank} on {'aabb'[rank]}: done" in text
    pair.clean()


def test_one_rank_that_fails_ends_the_job_on_all_machines(pair: Pair) -> None:
    codes = [launcher.wait(90) for launcher in pair.launch("fails")]
    assert codes == [1, 7], pair.text()
    for text in pair.text():
        assert "failed (rank 3 on b exited with code 7)" in text
        assert "rank 0 on a: killed by SIGTERM (ended by the launcher)" in text
        assert "rank 3 on b: exited with code 7" in text
    pair.clean()


def test_an_interrupt_ends_all_ranks_and_names_itself(pair: Pair) -> None:
    launchers = pair.launch("idle")
    pair.running("idle")
    launchers[0].send_signal(signal.SIGINT)
    assert [launcher.wait(90) for launcher in launchers] == [130, 1], pair.text()
    for text in pair.text():
        assert "SIGINT on a" in text
    pair.clean()
    (alone,) = pair.launch("never", (0,))
    until = time.monotonic() + 60
    while "1 of 2 here: a; not started on b" not in pair.text()[0]:
        assert time.monotonic() < until, pair.text()
        time.sleep(0.05)
    alone.send_signal(signal.SIGINT)
    assert alone.wait(60) == 130
    assert not list(pair.folder.glob("never.*"))
    pair.clean()


def test_who_is_done_waits_for_the_others_and_may_end_them(pair: Pair) -> None:
    launchers = pair.launch("late")
    pair.running("late")
    time.sleep(1.0)  # the ranks of a end at once
    assert launchers[0].poll() is None
    launchers[0].send_signal(signal.SIGINT)
    assert [launcher.wait(90) for launcher in launchers] == [130, 1], pair.text()
    for text in pair.text():
        assert "failed (SIGINT on a)" in text
        assert "rank 0 on a: done" in text
        assert "rank 3 on b: killed by SIGTERM (ended by the launcher)" in text
    pair.clean()


def test_a_launcher_that_is_killed_leaves_nothing_and_may_start_at_once(pair: Pair) -> None:
    launchers = pair.launch("idle")
    pair.running("idle")
    launchers[1].kill()
    launchers[1].wait()
    assert launchers[0].wait(90) == 1, pair.text()
    assert "b is gone" in pair.text()[0]
    assert [launcher.wait(90) for launcher in pair.launch("ends")] == [0, 0], pair.text()
    pair.clean()


def test_a_launcher_that_slept_does_not_read_that_it_is_gone_itself(
    capfd: pytest.CaptureFixture[str],
) -> None:
    launcher = object.__new__(Launcher)
    launcher._formed = SimpleNamespace(
        here=1, seats=[SimpleNamespace(name="alpha"), SimpleNamespace(name="beta")]
    )
    launcher._machine_name = "beta"
    launcher._departed = {}
    launcher._cause = ""
    launcher._outcome_deadline = math.inf
    launcher._poll_failure = lambda: b"beta is gone: silent for 10 s"
    assert launcher._check_remote_failure()
    assert "the others went on without this machine: silent for 10 s: the job ends" in capfd.readouterr().err


# ---------------------------------------------------------------- scripts that differ between machines
WARNING = r"The script here \(digest \w+\) differs from the script on (\w+) "
MEMBER = """
import torch, frogzmq
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
team = frogzmq.Team(model, optimizer)
for x in team.batches(torch.ones(4, 1), batch=2, epochs=1):
    (team.model(x).sum() * SCALE).backward()
    optimizer.step()
    optimizer.zero_grad()
"""
MEMBER_WITHOUT_TORCH = """
import functools, time
from frogzmq.team.membership import TeamMembership
from frogzmq.team.session import TeamSession
scale = SCALE
rules = functools.partial(TeamMembership, machines=(2, 8), majority=False)
session = TeamSession("team", "setup", rules, 60.0)
session.start(lambda: None)
with session.changed:
    assert session.changed.wait_for(lambda: session.membership.others, 120)
    session.announce(step=1)
    (other,) = session.membership.others
    assert session.changed.wait_for(lambda: session.membership.others[other].beat.step, 120)
session.close(True, "done")
"""


def run_copies(pair: Pair, root: Path, path: str, texts: list[str], *arguments: str) -> list[list[str]]:
    """Run each machine's own copy of a script; the machines that each launcher warns about."""
    launchers = []
    for machine, text in enumerate(texts):
        script = root / str(machine) / path
        script.parent.mkdir(parents=True)
        script.write_bytes(text.encode())
        if "/" in path:
            script.with_name("__init__.py").write_text("import os; os.environ['LOCAL_RANK']  # ranks only")
        env = os.environ | {
            "FROGZMQ_RUNTIME_DIR": os.fspath(pair.folders[machine]),
            "PYTHONPATH": os.fspath(ROOT),
        }
        command = [sys.executable, "-P", "-m", "frogzmq", "run", *arguments]
        with open(root / f"out{machine}", "wb") as out:
            launchers.append(
                subprocess.Popen(command, cwd=root / str(machine), env=env, stdout=out, stderr=out)
            )
    codes = [launcher.wait(180) for launcher in launchers]
    outputs = [(root / f"out{machine}").read_text() for machine in range(len(texts))]
    assert codes == [0, 0], outputs
    return [re.findall(WARNING, output) for output in outputs]


@pytest.mark.parametrize(
    ("path", "arguments"), [("train.py", ["train.py"]), ("project/train.py", ["-m", "project.train"])]
)
def test_both_machines_warn_if_the_script_differs(
    pair: Pair, tmp_path: Path, path: str, arguments: list[str]
) -> None:
    texts = ["lr = 0.1\n", "lr = 0.2\n"]
    assert run_copies(pair, tmp_path, path, texts, "--nnodes", "2", *arguments) == [["b"], ["a"]]


def test_line_endings_are_no_difference(pair: Pair, tmp_path: Path) -> None:
    texts = ["lr = 0.1\nsteps = 3\n", "lr = 0.1\r\nsteps = 3\r\n"]
    assert run_copies(pair, tmp_path, "same.py", texts, "--nnodes", "2", "same.py") == [[], []]


@pytest.mark.parametrize(
    "member",
    [
        pytest.param(MEMBER_WITHOUT_TORCH, id="heartbeats"),
        pytest.param(MEMBER, id="training", marks=[pytest.mark.torch, pytest.mark.soak]),
    ],
)
def test_team_members_warn_once_if_the_script_differs(pair: Pair, tmp_path: Path, member: str) -> None:
    texts = [member.replace("SCALE", "0.1"), "import time; time.sleep(1)" + member.replace("SCALE", "0.2")]
    assert run_copies(pair, tmp_path, "team.py", texts, "--nnodes", "2:8", "team.py") == [["b"], ["a"]]


def test_the_digest_is_of_the_file_that_python_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("outer/inner").mkdir(parents=True)  # namespace packages
    Path("outer/inner/__main__.py").write_text("pass\n")
    os.mkfifo("pipe")
    expected = command_digest(["python", "outer/inner/__main__.py"])
    assert expected
    assert command_digest(["python", "outer/inner"]) == expected
    assert command_digest(["python", "-m", "outer.inner"]) == expected
    assert command_digest(["python", "-m", "json.tool"]) not in ("", expected)
    for unknown in (
        ["missing.py"],
        ["pipe"],
        ["-m", "outer"],
        ["-m", "no.such"],
        ["-m", ".a"],
        ["-m", "sys"],
    ):
        assert command_digest(["python", *unknown]) == ""
