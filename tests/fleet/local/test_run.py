"""How ``frogzmq run`` starts, monitors and stops its ranks. Most scripts here do not import torch."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.peers.processes import ROOT, Fleet
from support.running.leftovers import running_pids, wait_until_exited
from support.running.ports import free_port
from support.running.waiting import DEADLINE_S, wait_until

from frogzmq.base.compat import module_command
from frogzmq.fabric.client.script import command_digest
from frogzmq.fleet.local.processes import STOP_GRACE_S

pytestmark = [pytest.mark.timeout(400), pytest.mark.linux]

SCRIPT = """
import os, signal, sys, time
scenario, rank = sys.argv[1], int(os.environ["RANK"])
if scenario == "saves" and rank == 3:  # it never finishes
    signal.signal(signal.SIGTERM, lambda *_: print("saving"))
print(scenario, "of", os.environ["WORLD_SIZE"], os.environ["LOCAL_RANK"])
with open(f"{sys.argv[2]}/{scenario}.{rank}", "w") as file:
    file.write(str(os.getpid()))
if scenario == "fails" and rank == 3:
    while not all(os.path.exists(f"{sys.argv[2]}/fails.{other}") for other in range(3)):
        time.sleep(0.01)
    sys.exit(7)
if scenario in ("idle", "fails", "saves") or (scenario == "late" and rank > 1):
    time.sleep(600)
"""


class TwoMachines:
    """Two machines with running peers; ``launch`` starts two ranks on each."""

    def __init__(self, directory: Path, fleet: Fleet) -> None:
        self.directory = directory
        self.fleet = fleet
        self.peer_pids = [peer.pid for peer in fleet.peers]
        self.runtime_dirs = [peer.runtime_dir for peer in fleet.peers]
        self.outputs: list[Path] = []
        (directory / "script.py").write_text(SCRIPT)

    def launch(self, scenario: str, machines: tuple[int, ...] = (0, 1)) -> list[subprocess.Popen[bytes]]:
        for path in self.directory.glob(f"{scenario}.*"):
            path.unlink()
        arguments = [
            "--nnodes",
            "2",
            "--nproc-per-node",
            "2",
            os.fspath(self.directory / "script.py"),
            scenario,
        ]
        started = []
        self.outputs = []
        for machine in machines:
            self.outputs.append(self.directory / f"out{machine}")
            env = os.environ | {
                "FROGZMQ_RUNTIME_DIR": os.fspath(self.runtime_dirs[machine]),
                "PYTHONPATH": os.fspath(ROOT),
            }
            with open(self.outputs[-1], "wb") as out:
                command = [
                    sys.executable,
                    "-m",
                    "frogzmq",
                    "run",
                    *arguments,
                    os.fspath(self.directory),
                ]
                started.append(subprocess.Popen(command, env=env, stdout=out, stderr=subprocess.STDOUT))
        return started

    def wait_for_ranks(self, scenario: str, count: int = 4) -> None:
        """Wait until ``count`` ranks have started."""
        wait_until(
            lambda: len(list(self.directory.glob(f"{scenario}.*"))) >= count,
            lambda: f"{count} ranks: {self.read_outputs()}",
        )

    def read_outputs(self) -> list[str]:
        return [path.read_text() for path in self.outputs]

    def wait_for_cleanup(self) -> None:
        """Wait until only the peers are running and they have dropped the job's state."""
        wait_until_exited(self.runtime_dirs, ignore=self.peer_pids)
        for peer in self.fleet.peers:
            peer.wait_for(
                lambda snapshot: (
                    not snapshot["stores"] and all(not row["parties"] for row in snapshot["jobs"])
                )
            )


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TwoMachines]:
    """Two connected machines, named a and b."""
    directory = tmp_path_factory.mktemp("run")
    port = free_port()
    with Fleet(directory) as fleet:
        fleet.start(name="a", config=f'encryption = "off"\nport = {port}')
        fleet.start(name="b", config=f'encryption = "off"\npeers = ["tcp://127.0.0.1:{port}"]')
        cluster = TwoMachines(directory, fleet)
        yield cluster
        for pid in set(running_pids(cluster.runtime_dirs)) - set(cluster.peer_pids):
            os.kill(pid, signal.SIGKILL)


@pytest.mark.end_to_end
def test_ranks_are_numbered_across_machines_and_output_is_prefixed(cluster: TwoMachines) -> None:
    codes = [launcher.wait(90) for launcher in cluster.launch("ends")]
    assert codes == [0, 0], cluster.read_outputs()
    for machine, text in enumerate(cluster.read_outputs()):
        for local in range(2):
            assert f"[{2 * machine + local}] ends of 4 {local}\n" in text
        assert "finished after" in text
        assert ": done" not in text  # the ranks are listed only after a failure
    cluster.wait_for_cleanup()


@pytest.mark.end_to_end
def test_failed_rank_stops_the_job_on_all_machines(cluster: TwoMachines) -> None:
    codes = [launcher.wait(90) for launcher in cluster.launch("fails")]
    assert codes == [1, 7], cluster.read_outputs()
    for text in cluster.read_outputs():
        assert "failed (rank 3 on b exited with code 7)" in text
        assert "rank 0 on a: killed by SIGTERM (stopped by the launcher)" in text
        assert "rank 3 on b: exited with code 7" in text
    cluster.wait_for_cleanup()


@pytest.mark.integration
def test_interrupt_stops_all_ranks_and_is_reported_as_the_cause(cluster: TwoMachines) -> None:
    launchers = cluster.launch("idle")
    cluster.wait_for_ranks("idle")
    launchers[0].send_signal(signal.SIGINT)
    assert [launcher.wait(90) for launcher in launchers] == [130, 1], cluster.read_outputs()
    for text in cluster.read_outputs():
        assert "the launcher on a received SIGINT" in text
    cluster.wait_for_cleanup()
    (only_launcher,) = cluster.launch("never", (0,))
    waiting = "has 1 of 2 participants: a. The job has not been started on b."
    wait_until(lambda: waiting in cluster.read_outputs()[0], lambda: f"the hint: {cluster.read_outputs()}")
    only_launcher.send_signal(signal.SIGINT)
    assert only_launcher.wait(60) == 130
    assert not list(cluster.directory.glob("never.*"))
    cluster.wait_for_cleanup()


@pytest.mark.integration
def test_a_stop_and_a_second_ctrl_c_reach_the_other_machine(cluster: TwoMachines) -> None:
    launchers = cluster.launch("saves")
    cluster.wait_for_ranks("saves")
    launchers[0].send_signal(signal.SIGINT)
    wait_until(lambda: "[3] saving" in cluster.read_outputs()[1])
    launchers[0].send_signal(signal.SIGINT)
    assert [launcher.wait(90) for launcher in launchers] == [130, 1], cluster.read_outputs()
    [waited_s] = re.findall(r"Killed rank 3, still running (\d+) s after", cluster.read_outputs()[1])
    assert int(waited_s) < STOP_GRACE_S
    cluster.wait_for_cleanup()


@pytest.mark.integration
def test_finished_launcher_waits_for_the_others_and_can_interrupt_them(cluster: TwoMachines) -> None:
    launchers = cluster.launch("late")
    cluster.wait_for_ranks("late")
    markers = [cluster.directory / f"late.{rank}" for rank in range(2)]
    wait_until(
        lambda: all((pid := marker.read_text()) and not Path("/proc", pid).exists() for marker in markers),
        "the ranks on machine a to exit",
    )
    with pytest.raises(subprocess.TimeoutExpired):
        launchers[0].wait(1)
    launchers[0].send_signal(signal.SIGINT)
    assert [launcher.wait(90) for launcher in launchers] == [130, 1], cluster.read_outputs()
    for text in cluster.read_outputs():
        assert "failed (the launcher on a received SIGINT)" in text
        assert "rank 0 on a: done" in text
        assert "rank 3 on b: killed by SIGTERM (stopped by the launcher)" in text
    cluster.wait_for_cleanup()


@pytest.mark.integration
def test_killed_launcher_leaves_nothing_behind_and_can_restart_immediately(cluster: TwoMachines) -> None:
    launchers = cluster.launch("idle")
    cluster.wait_for_ranks("idle")
    launchers[1].kill()
    launchers[1].wait()
    assert launchers[0].wait(90) == 1, cluster.read_outputs()
    assert "b is gone" in cluster.read_outputs()[0]
    assert [launcher.wait(90) for launcher in cluster.launch("ends")] == [0, 0], cluster.read_outputs()
    cluster.wait_for_cleanup()


# ---------------------------------------------------------------- scripts that differ between machines
WARNING = r"The script here \(digest \w+\) differs from the script on (\w+) "
MEMBER = """
import torch, frogzmq
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
team = frogzmq.Team(model, optimizer)
for x in team.batches(torch.ones(4, 1), global_batch_size=2, epochs=1):
    (team.model(x).sum() * SCALE).backward()
    optimizer.step()
    optimizer.zero_grad()
"""
MEMBER_WITHOUT_TORCH = """
import time
from frogzmq.team.driver import MachineDriver
from frogzmq.team.protocol import events
from frogzmq.team.protocol.requirements import MachineRange
from frogzmq.team.protocol.machine import MemberMachine, Rules
from frogzmq.team.session import TeamSession
from frogzmq.fabric.wire.team import Position, Setup
scale = SCALE
rules = Rules("team", lambda position: False, MachineRange())
session = TeamSession("team")
driver = MachineDriver(session, lambda me, now: MemberMachine(me, Setup(), Position(), rules, now))
driver.start(lambda: None, lambda *request: b"")
others = driver.machine.roster.others
while not others:
    time.sleep(0.02)
driver.dispatch(events.StatusChanged(share=1))
while not next(iter(others.values())).beat.performance.share:
    time.sleep(0.02)
driver.close(True, "done")
"""


def run_copies(
    cluster: TwoMachines, root: Path, path: str, texts: list[str], *arguments: str
) -> list[list[str]]:
    """Run a separate copy of a script on each machine, and return the machines that each warns about."""
    launchers = []
    for machine, text in enumerate(texts):
        script = root / str(machine) / path
        script.parent.mkdir(parents=True)
        script.write_bytes(text.encode())
        if "/" in path:
            script.with_name("__init__.py").write_text("import os; os.environ['LOCAL_RANK']  # ranks only")
        env = os.environ | {
            "FROGZMQ_RUNTIME_DIR": os.fspath(cluster.runtime_dirs[machine]),
            "PYTHONPATH": os.fspath(ROOT),
        }
        command = [*module_command("frogzmq"), "run", *arguments]
        with open(root / f"out{machine}", "wb") as out:
            launchers.append(
                subprocess.Popen(command, cwd=root / str(machine), env=env, stdout=out, stderr=out)
            )
    codes = [launcher.wait(180) for launcher in launchers]
    outputs = [(root / f"out{machine}").read_text() for machine in range(len(texts))]
    assert codes == [0, 0], outputs
    return [re.findall(WARNING, output) for output in outputs]


@pytest.mark.integration
@pytest.mark.parametrize(
    ("path", "arguments"), [("train.py", ["train.py"]), ("project/train.py", ["-m", "project.train"])]
)
def test_both_machines_warn_if_the_script_differs(
    cluster: TwoMachines, tmp_path: Path, path: str, arguments: list[str]
) -> None:
    texts = ["lr = 0.1\n", "lr = 0.2\n"]
    assert run_copies(cluster, tmp_path, path, texts, "--nnodes", "2", *arguments) == [["b"], ["a"]]


@pytest.mark.integration
def test_script_comparison_ignores_line_endings(cluster: TwoMachines, tmp_path: Path) -> None:
    texts = ["lr = 0.1\nsteps = 3\n", "lr = 0.1\r\nsteps = 3\r\n"]
    assert run_copies(cluster, tmp_path, "same.py", texts, "--nnodes", "2", "same.py") == [[], []]


@pytest.mark.integration
@pytest.mark.parametrize(
    "member",
    [
        pytest.param(MEMBER_WITHOUT_TORCH, id="heartbeats"),
        pytest.param(MEMBER, id="training", marks=[pytest.mark.torch, pytest.mark.soak]),
    ],
)
def test_members_of_a_named_team_warn_once_if_the_script_differs(
    cluster: TwoMachines, tmp_path: Path, member: str
) -> None:
    texts = [member.replace("SCALE", "0.1"), "import time; time.sleep(1)" + member.replace("SCALE", "0.2")]
    options = ("--nnodes", "2:8", "--job", "named")
    assert run_copies(cluster, tmp_path, "team.py", texts, *options, "team.py") == [["b"], ["a"]]


def test_command_digest_covers_the_file_that_python_runs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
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


SIGNALED_LAUNCHER = """
import runpy, signal
from frogzmq.fleet.local.launcher import Launcher
from frogzmq.fleet.local.processes import RankProcesses

class Signal:
    def __del__(self):  # Python ignores exceptions here, as it does in the callbacks of a fork
        signal.raise_signal(signal.SIGTERM)

method = METHOD
def signal_and_call(*args):
    Signal()
    method(*args)

METHOD = signal_and_call
runpy.run_module("frogzmq", run_name="__main__")
"""


@pytest.mark.integration
@pytest.mark.parametrize("method", ["Launcher._compare_scripts", "RankProcesses.start"])
def test_a_signal_during_the_start_is_not_lost(cluster, tmp_path, method):
    (tmp_path / "script.py").write_text("import time; time.sleep(600)")
    command = [sys.executable, "-c", SIGNALED_LAUNCHER.replace("METHOD", method), "run", "script.py"]
    env = os.environ | {"FROGZMQ_RUNTIME_DIR": os.fspath(cluster.runtime_dirs[0])}
    result = subprocess.run(
        command, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=DEADLINE_S, check=False
    )
    assert result.returncode == 130, result.stderr
    assert "received SIGTERM" in result.stderr
