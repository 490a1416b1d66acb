"""The launcher's restarts and its questions to the peer, with real processes but without torch."""

from __future__ import annotations

import os
import sys
from contextlib import closing
from unittest import mock

import pytest
from support.peers.processes import ROOT, Fleet
from support.running.waiting import wait_until
from support.team.fake_members import FakeMember, connected_peers

from frogzmq.fabric.wire.messages.heartbeats import Status, TeamPhase
from frogzmq.fleet.local import restarts
from frogzmq.fleet.local.launcher import launch
from frogzmq.fleet.local.queries import needs_other_machines
from frogzmq.fleet.local.spec import LaunchSpec

pytestmark = pytest.mark.integration

VIEW = "ab" * 16
# The first process starts a child, joins the team "mine", and is killed. The test supplies the rest.
SCRIPT = f"""
import os, pathlib, subprocess, sys, time, types
from support.team.fake_members import FakeMember
from support.running.waiting import wait_until
from frogzmq.base.platform import processes
from frogzmq.fabric.wire.messages.heartbeats import Status, TeamPhase

def join():
    member = FakeMember(types.SimpleNamespace(runtime_dir=None), "team mine")
    member.announce(Status(TeamPhase.JOINING))
    member.client.peek()
    return member

if os.environ["LOCAL_RANK"] == "1":
    member = join()
    pathlib.Path("survivor").touch()
    while not os.path.exists("finish"):
        member.announce(Status(TeamPhase.TRAINING, view="{VIEW}"))
        time.sleep(0.05)
    sys.exit()
if os.environ.get("FROGZMQ_RESTARTED") != "1":
    child = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(600)"])
    pathlib.Path("child").write_text(str(child.pid))
    wait_until(pathlib.Path("survivor").exists)
    member = join()
    os.kill(os.getpid(), 9)
assert not processes.is_alive(int(pathlib.Path("child").read_text()))
member = join()
"""
REJOINS = f"""
member.announce(Status(TeamPhase.TRAINING, view="{VIEW}"))
member.client.peek()
pathlib.Path("finish").touch()
"""
IS_TOO_LATE = """
pathlib.Path("finish").touch()
time.sleep(600)
"""
REPORTS = """
import pathlib, sys
from frogzmq.fabric.client.launches import JournalEntry, LaunchInfo, append_to_journal
from frogzmq.fabric.wire.runs import LoopState, Refusal, TrainingReport

refusal = {refusal}
report = TrainingReport(number=1, state=LoopState("{state}"), refusal=refusal and Refusal(**refusal))
append_to_journal(pathlib.Path(LaunchInfo.inherited().journal), JournalEntry(report=report))
sys.exit({code})
"""


@pytest.fixture(scope="module")
def peers(tmp_path_factory):
    with Fleet(tmp_path_factory.mktemp("run")) as fleet:
        yield connected_peers(fleet, "alpha", "beta")


@pytest.fixture(autouse=True)
def _project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join([os.fspath(ROOT), os.fspath(ROOT / "tests")]))
    monkeypatch.setattr(restarts, "RESTART_DELAY_S", 0.5)


def run(peer, code, nproc=1, max_nodes=2):
    spec = LaunchSpec([sys.executable, "-c", code], "train.py", 1, nproc, -1, 60.0, max_nodes, max_restarts=1)
    with mock.patch.dict(os.environ, FROGZMQ_RUNTIME_DIR=str(peer.runtime_dir)):
        return launch(spec)


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no SIGKILL")
@pytest.mark.parametrize(("ending", "code"), [(REJOINS, 0), (IS_TOO_LATE, 137)], ids=["rejoins", "too late"])
def test_a_killed_member_is_restarted(peers, capfd, ending, code):
    assert run(peers[0], SCRIPT + ending, nproc=2) == code
    log = capfd.readouterr().err
    assert "SIGKILL (the machine probably ran out of memory). Restarting it (restart 1 of 1)." in log
    assert ("killed by SIGKILL (stopped by the launcher)" in log) == bool(code)


def test_a_member_on_another_machine_counts_as_alive(peers, capfd):
    alpha, beta = peers
    with closing(FakeMember(beta, "team train.py")):
        alpha.wait_for(lambda state: any(row["parties"] for row in state["jobs"]))
        assert run(alpha, "raise SystemExit(3)") == 3
    assert capfd.readouterr().err.count("Restarting it") == 1
    alpha.wait_for(lambda state: not any(row["parties"] for row in state["jobs"]))
    assert run(alpha, "raise SystemExit(3)") == 3
    assert "the rest of its team has finished or is gone" in capfd.readouterr().err


def test_a_refusal_uses_no_restart(peers, capfd):
    alpha, beta = peers
    with closing(FakeMember(beta, "team train.py")):
        alpha.wait_for(lambda state: any(row["parties"] for row in state["jobs"]))
        assert run(alpha, REPORTS.format(state="running", refusal={"reason": "It has changed."}, code=1)) == 1
    alpha.wait_for(lambda state: not any(row["parties"] for row in state["jobs"]))
    log = capfd.readouterr().err
    assert "Restarting it" not in log
    assert "It has changed." in log


@pytest.mark.parametrize("max_nodes", [None, 2], ids=["fixed", "elastic"])
def test_a_stopped_team_gives_exit_code_130(peers, max_nodes):
    assert run(peers[0], REPORTS.format(state="paused", refusal=None, code=0), max_nodes=max_nodes) == 130


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no SIGKILL")
def test_a_fixed_job_names_memory_as_the_likely_cause_of_sigkill(peers, capfd):
    assert run(peers[0], "import os; os.kill(os.getpid(), 9)", max_nodes=None) == 137
    log = capfd.readouterr().err
    assert "rank 0 on alpha was killed by SIGKILL (the machine probably ran out of memory)" in log
    assert "Restarting" not in log


@pytest.mark.parametrize("is_member", [True, False], ids=["team", "rendezvous"])
def test_which_processes_need_other_machines(peers, tmp_path, is_member):
    alpha, beta = (peer.runtime_dir for peer in peers)
    is_mine = os.getpid().__eq__
    with closing(FakeMember(peers[0], "waiting", member=is_member)) as member:
        peers[1].wait_for(lambda state: any(row["parties"] for row in state["jobs"]))
        assert needs_other_machines(alpha, is_mine)
        assert not needs_other_machines(alpha, lambda pid: False)
        assert not needs_other_machines(beta, is_mine)
        member.announce(Status(TeamPhase.READY, done=True))
        member.client.peek()
        assert needs_other_machines(alpha, is_mine) != is_member
    wait_until(lambda: not needs_other_machines(alpha, is_mine))
    assert not needs_other_machines(tmp_path / "no peer", is_mine)


def test_a_team_in_a_fixed_job_that_has_started_is_left_to_its_launcher(peers):
    script = f"""
import os, sys, types
sys.path.append({os.fspath(ROOT / "tests")!r})
from support.team.fake_members import FakeMember
from frogzmq.fleet.local.queries import needs_other_machines
member = FakeMember(types.SimpleNamespace(runtime_dir=None), "mine")
member.client.peek()
assert needs_other_machines(None, lambda pid: pid == os.getpid())
assert not needs_other_machines(None, lambda pid: pid in (os.getpid(), os.getppid()))
"""
    assert run(peers[0], script, max_nodes=None) == 0
