"""How the exit of a script under plain ``python`` ends its loop, and whether its run counts as finished."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest
from support.running.waiting import DEADLINE_S, wait_until

from frogzmq.fabric.store.runs import list_runs

pytestmark = pytest.mark.integration

SCRIPT = """
import os, pathlib, sys, time, torch, frogzmq
from tqdm import tqdm

def wait_for(condition):
    while not condition():
        time.sleep(0.01)

case = os.environ["CASE"]
model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
checkpoint = frogzmq.Checkpoint("checkpoint", steps=4)
team = frogzmq.Team(model, optimizer, checkpoint=checkpoint, resume=os.environ.get("RESUME"))
bar = tqdm(team.batches(torch.ones(40, 1), global_batch_size=4))
for x in bar:
    if team.step == 6 and case == "first":
        checkpoint.wait()
        pathlib.Path("training").touch()
        wait_for(lambda: len(team._loop.member.active_members()) == 2)  # the other one has the state
    team.backward(-model(x).mean())
    optimizer.step()
    optimizer.zero_grad()
    if team.step == 6 and case == "break":
        break
    if team.step == 6 and case == "typo":
        {}["typo"]
print(f"weight {model.weight.item():.0f}")
if case == "first":
    wait_for(pathlib.Path("fail").exists)
    {}["typo"]
exec(os.environ.get("ENDING", ""))
"""


@pytest.fixture
def start(peer, tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    processes = []

    def start(case, **variables):
        env = os.environ | {"FROGZMQ_RUNTIME_DIR": str(peer.runtime_dir), "CASE": case, **variables}
        env["OMP_NUM_THREADS"] = "1"
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        processes.append(subprocess.Popen([sys.executable, "train.py"], cwd=tmp_path, env=env, **pipes))
        return processes[-1]

    yield start
    for process in processes:
        process.kill()
        process.communicate()


@pytest.mark.parametrize("case", ["break", "typo"])
def test_a_bar_in_a_variable_adds_no_traceback(start, tmp_path, case):
    output = start(case).communicate(timeout=DEADLINE_S)[0]
    assert output.count("Traceback") == (case == "typo")
    assert "Exception ignored" not in output
    assert "Lost the connection" not in output
    assert ("has not saved steps 5 to 7" in output) == (case == "break")
    assert not list_runs(tmp_path / "checkpoint")[0].record.is_finished


def test_two_processes_share_a_directory_and_the_leader_fails_after_the_loop(start, tmp_path):
    directory = tmp_path / "checkpoint"
    first = start("first", RESUME="never")
    wait_until((tmp_path / "training").exists)
    second = start("second", RESUME="never")
    assert "weight 10" in second.communicate(timeout=DEADLINE_S)[0]
    assert second.returncode == 0
    assert len(list_runs(directory)) == 1
    (tmp_path / "fail").touch()
    assert "KeyError" in first.communicate(timeout=DEADLINE_S)[0]
    assert not list_runs(directory)[0].record.is_finished

    output = start("fixed").communicate(timeout=DEADLINE_S)[0]
    assert "Loaded the checkpoint for step 10" in output
    assert "weight 10" in output
    assert list_runs(directory)[0].record.is_finished


@pytest.mark.parametrize(
    ("ending", "code"),
    [
        ("sys.exit(1)", 1),
        ("raise SystemExit(3)", 3),
        ("exit(1)", 1),
        ("sys.exit('No model was saved.')", 1),
        ("sys.exit()", 0),
        ("try: sys.exit(1)\nexcept SystemExit as error: assert error.code == 1", 0),
    ],
    ids=["sys.exit", "raise", "exit", "message", "success", "caught"],
)
def test_a_run_has_finished_only_if_its_script_exits_with_0(start, tmp_path, ending, code):
    process = start("complete", ENDING=ending)
    assert "weight 10" in process.communicate(timeout=DEADLINE_S)[0]
    assert process.returncode == code
    [run] = list_runs(tmp_path / "checkpoint")
    assert run.record.is_finished == (code == 0)
