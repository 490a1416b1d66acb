"""``frogzmq run`` gives the members of a Team time for their checkpoint."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from contextlib import contextmanager

import pytest
from support.peers.processes import ROOT, Fleet
from support.running.waiting import wait_until

import frogzmq
from frogzmq.fabric.client.peer_query import PeerQuery
from frogzmq.fleet.commands import EXIT_INTERRUPTED

pytestmark = [pytest.mark.integration, pytest.mark.torch]

# Writing a checkpoint takes until the file "written" exists. Rank 1 fails once rank 0 is training.
SCRIPT = """
import os, sys, time
import torch, frogzmq
from frogzmq.team.context import TeamContext, use_context
from frogzmq.team.protocol.timeouts import Timeouts

def wait_for(name):
    while not os.path.exists(name):
        time.sleep(0.01)

class SlowCheckpoint(frogzmq.Checkpoint):
    def save(self, content):
        open("writing", "w").close()
        wait_for("written")
        super().save(content)

if os.environ["LOCAL_RANK"] == "1":
    wait_for("training")
    sys.exit(3)
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
team = frogzmq.Team(model, optimizer, checkpoint=SlowCheckpoint("run", seconds=3600))
with use_context(TeamContext(Timeouts(discovery_s=0.1))):
    batches = team.batches(torch.ones(8, 1), 2, epochs=10)
for x in batches:
    if team.step == 3:
        with open("pid", "w") as file:
            file.write(str(os.getpid()))
        open("training", "w").close()
        time.sleep(600)
    team.backward(model(x).mean())
    optimizer.step()
    optimizer.zero_grad()
"""
# After Ctrl-C, subprocess.run() kills its child. The parent must not continue with other work either.
PARENT = """
import subprocess, sys, time
subprocess.run([sys.executable, "train.py"])
time.sleep(600)
"""
# This launcher would kill any other job's ranks after 0.2 s. It creates "detected" when it finds the Team.
LAUNCHER = """
from frogzmq.cli import main
from frogzmq.fleet.local import processes, queries

def note_members(ranks, pids, note=processes.RankProcesses.note_members):
    found = note(ranks, pids)
    if found:
        open("detected", "w").close()
    return found

processes.RankProcesses.note_members = note_members
processes.EXIT_GRACE_S = processes.TERMINATE_GRACE_S = processes.STOP_GRACE_S = 0.1
queries.QUERY_TIMEOUT_S = 60.0
processes.CHECKPOINT_GRACE_S = {grace_s}
main.app()
"""


@pytest.fixture(scope="module")
def runtime(tmp_path_factory):
    with Fleet(tmp_path_factory.mktemp("run")) as fleet:
        yield fleet.start().runtime_dir


@contextmanager
def launch(runtime, directory, *options, grace_s=600.0, script="train.py"):
    """Start a launcher, and wait until the team trains."""
    (directory / "train.py").write_text(SCRIPT)
    (directory / "parent.py").write_text(PARENT)
    code = LAUNCHER.format(grace_s=grace_s)
    env = os.environ | {"FROGZMQ_RUNTIME_DIR": os.fspath(runtime), "PYTHONPATH": os.fspath(ROOT)}
    command = [sys.executable, "-c", code, "run", *options, script]
    with subprocess.Popen(command, cwd=directory, env=env) as launcher:
        try:
            wait_until((directory / "training").exists)
            yield launcher
        finally:
            (directory / "written").touch()
            launcher.kill()


def assert_checkpoint_is_completed(launcher, directory, code):
    """Check that the launcher waits while the member writes, and then exits with ``code``."""
    wait_until((directory / "writing").exists)
    with pytest.raises(subprocess.TimeoutExpired):
        launcher.wait(1)
    (directory / "written").touch()
    assert launcher.wait(60) == code
    assert frogzmq.Checkpoint(directory / "run").load().position.step == 3


@pytest.mark.table("commands", in_ci=["SIGTERM"])
@pytest.mark.parametrize(
    ("options", "signum", "code"),
    [
        (["--nnodes", "1"], signal.SIGINT, EXIT_INTERRUPTED),
        (["--nnodes", "1:4"], signal.SIGTERM, EXIT_INTERRUPTED),
        (["--nproc-per-node", "2"], None, 3),
    ],
    ids=["Ctrl-C", "SIGTERM", "another rank fails"],
)
def test_a_slow_checkpoint_is_completed(runtime, tmp_path, options, signum, code):
    with launch(runtime, tmp_path, *options) as launcher:
        if signum:
            launcher.send_signal(signum)
        assert_checkpoint_is_completed(launcher, tmp_path, code)


@pytest.mark.table("commands", in_ci=["terminal"])
@pytest.mark.parametrize("sender", ["terminal", "scheduler"])
def test_a_member_that_is_a_child_completes_its_checkpoint(runtime, tmp_path, sender):
    with launch(runtime, tmp_path, "--nnodes", "1:4", script="parent.py") as launcher:
        if sender == "scheduler":  # it signals all processes, and the parent is the first to exit
            wait_until((tmp_path / "detected").exists)
            os.killpg(os.getpgid(int((tmp_path / "pid").read_text())), signal.SIGTERM)
            wait_until((tmp_path / "writing").exists)
        launcher.send_signal(signal.SIGTERM if sender == "scheduler" else signal.SIGINT)
        assert_checkpoint_is_completed(launcher, tmp_path, EXIT_INTERRUPTED)


@pytest.mark.table("commands")
def test_a_member_that_has_already_left_its_team_completes_its_checkpoint(runtime, tmp_path):
    """Slurm and systemd signal all processes, so the member can leave before the launcher reacts."""
    with launch(runtime, tmp_path) as launcher, PeerQuery(runtime) as peer:
        wait_until((tmp_path / "detected").exists)
        os.kill(int((tmp_path / "pid").read_text()), signal.SIGTERM)
        wait_until((tmp_path / "writing").exists)
        wait_until(lambda: all(row["phase"] in ("left", "lost") for row in peer.snapshot()["teams"]))
        launcher.send_signal(signal.SIGTERM)
        assert_checkpoint_is_completed(launcher, tmp_path, EXIT_INTERRUPTED)


@pytest.mark.table("commands", in_ci=["second Ctrl-C"])
@pytest.mark.parametrize("ending", ["second Ctrl-C", "time limit"])
def test_a_checkpoint_that_never_ends_does_not_block_the_launcher(runtime, tmp_path, ending):
    with launch(runtime, tmp_path, grace_s=1.0 if ending == "time limit" else 600.0) as launcher:
        launcher.send_signal(signal.SIGINT)
        if ending == "second Ctrl-C":
            wait_until((tmp_path / "writing").exists)
            launcher.send_signal(signal.SIGINT)
        assert launcher.wait(60) == EXIT_INTERRUPTED
