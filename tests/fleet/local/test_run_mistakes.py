"""``frogzmq run`` names the rank that has failed first, and ranks that train alone say so."""

from __future__ import annotations

import os
import subprocess
import sys
from importlib.util import find_spec

import pytest
from support.peers.processes import ROOT, Fleet
from support.running.waiting import DEADLINE_S
from support.team.fake_members import connected_peers

pytestmark = [pytest.mark.integration, pytest.mark.torch, pytest.mark.timeout(400)]

# Rank 1 fails first, but exits only after rank 0, which was waiting for it.
FAILS = """
import atexit, os, sys, time
def exit_last():
    while os.path.exists(f"/proc/{pids[0]}"):
        time.sleep(0.01)
if os.environ["RANK"] == "1":
    atexit.register(exit_last)
import torch, torch.distributed as dist
dist.init_process_group("frogzmq")
pids = [None, None]
dist.all_gather_object(pids, os.getpid())
if dist.get_rank() == 1:
    FAILURE
dist.all_reduce(torch.ones(1))
"""
STEP = """
import torch
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
PREPARE
for _ in range(2):
    model(torch.ones(1)).backward()
    optimizer.step()
"""
HIDE = "from frogzmq.integrations.launchers import hide_launcher; hide_launcher()"
INIT = "torch.distributed.init_process_group('frogzmq')"


@pytest.fixture
def fleet(tmp_path):
    with Fleet(tmp_path) as fleet:
        yield fleet


def run(tmp_path, peers, script, *options):
    """Run the script on each peer's machine, and return the exit codes and the outputs."""
    (tmp_path / "train.py").write_text(script)
    launchers = []
    for number, peer in enumerate(peers):
        env = os.environ | {"FROGZMQ_RUNTIME_DIR": str(peer.runtime_dir), "PYTHONPATH": str(ROOT)}
        command = [sys.executable, "-m", "frogzmq", "run", *options, "train.py"]
        with open(tmp_path / f"out{number}", "wb") as out:
            launchers.append(subprocess.Popen(command, cwd=tmp_path, env=env, stdout=out, stderr=out))
    codes = [launcher.wait(2 * DEADLINE_S) for launcher in launchers]
    return codes, [(tmp_path / f"out{number}").read_text() for number in range(len(peers))]


@pytest.mark.table("commands", in_ci=["raise ValueError('bad batch')-1-rank 1 on a exited with code 1"])
@pytest.mark.linux
@pytest.mark.parametrize(
    ("failure", "code", "cause"),
    [
        ("raise ValueError('bad batch')", 1, "rank 1 on a exited with code 1"),
        ("dist.destroy_process_group(); sys.exit(7)", 7, "rank 1 on a exited with code 7"),
        ("sys.exit(0)", 1, "rank 0 on a exited with code 1, because rank 1"),
    ],
)
def test_the_rank_that_fails_first_is_named(fleet, tmp_path, failure, code, cause):
    script = FAILS.replace("FAILURE", failure)
    codes, (output,) = run(tmp_path, [fleet.start(name="a")], script, "--nproc-per-node", "2")
    assert f"Stopping the job: {cause}" in output
    assert codes == [code]


@pytest.mark.table("commands")
@pytest.mark.linux
def test_a_rank_that_has_finished_is_not_blamed(fleet, tmp_path):
    script = FAILS.replace("FAILURE", "sys.exit(0)").replace("dist.all_reduce(torch.ones(1))", "sys.exit(3)")
    codes, (output,) = run(tmp_path, [fleet.start(name="a")], script, "--nproc-per-node", "2")
    assert "failed (rank 0 on a exited with code 3)" in output
    assert codes == [3]


@pytest.mark.linux
def test_the_rank_that_fails_first_is_named_on_the_other_machine_too(fleet, tmp_path):
    script = FAILS.replace("FAILURE", "raise ValueError('bad batch')")
    _, outputs = run(tmp_path, connected_peers(fleet, "a", "b"), script, "--nnodes", "2")
    for output in outputs:
        assert "failed (rank 1 on b exited with code 1)" in output


@pytest.mark.table("commands", in_ci=['-Call init_process_group("frogzmq")'])
@pytest.mark.parametrize(
    ("prepare", "advice"),
    [
        ("", 'Call init_process_group("frogzmq")'),
        (f"{HIDE}; from frogzmq.integrations.options import TeamOptions; TeamOptions('', {{}})", ""),
        (INIT, ""),
        (f"{INIT}; {HIDE}; import os; os.environ['RANK']", ""),
        (f"{HIDE}; import frogzmq; frogzmq.Team(model, optimizer)", ""),
        pytest.param(
            "import frogzmq, accelerate; frogzmq.install(as_gloo=True); accelerate.Accelerator()",
            "ACCELERATE_USE_CPU",
            marks=pytest.mark.skipif(not find_spec("accelerate"), reason="Accelerate is not installed"),
        ),
    ],
)
def test_ranks_warn_once_if_they_train_alone(fleet, tmp_path, prepare, advice):
    codes, (output,) = run(
        tmp_path, [fleet.start()], STEP.replace("PREPARE", prepare), "--nproc-per-node", "2"
    )
    assert (codes, output.count("it trains alone")) == ([0], 2 if advice else 0), output
    assert advice in output


@pytest.mark.table("commands")
def test_ranks_that_train_alone_because_of_an_import_are_refused(fleet, tmp_path):
    codes, (output,) = run(tmp_path, [fleet.start()], STEP.replace("PREPARE", HIDE), "--nproc-per-node", "2")
    assert codes == [1]
    assert "ConfigError: The launcher has started several processes" in output
    assert "has hidden the launcher's ranks" in output


@pytest.mark.table("commands")
def test_a_process_group_after_the_import_is_refused_with_the_remedy(fleet, tmp_path):
    script = STEP.replace("PREPARE", f"{HIDE}; {INIT}")
    codes, (output,) = run(tmp_path, [fleet.start()], script, "--nproc-per-node", "2")
    assert codes == [1]
    assert "To use DDP, move that import" in output
