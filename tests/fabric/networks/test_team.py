"""A ``Team`` under both launchers, while a machine joins, a peer is killed and a machine loses power."""

from __future__ import annotations

import os
import re
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.networks.launchers import Machine, diagnose
from support.networks.netns import Lan
from support.running.waiting import wait_until

pytestmark = [pytest.mark.netns, pytest.mark.torch, pytest.mark.soak, pytest.mark.timeout(400)]

TRAIN = """
import os, sys, time
import torch, frogzmq
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
team = frogzmq.Team(model, optimizer)
print("started")
for x in team.batches(torch.linspace(0, 1, 600).unsqueeze(1), global_batch_size=6, epochs=10):
    (model(x) - x.sin()).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if team.local_batch_sizes and not os.path.exists(sys.argv[0] + ".hurry"):
        print("members", len(team.local_batch_sizes))
        time.sleep(0.3)
print("parameters", model.weight.item().hex())
"""
LAUNCHERS = {
    "frogzmq run": "frogzmq run --nnodes 2:3",
    "torchrun": "torch.distributed.run --nnodes 2:3 --rdzv-backend frogzmq --rdzv-id sines",
}


@pytest.fixture
def machines(lan: Lan, tmp_path: Path) -> Iterator[list[Machine]]:
    machines = [Machine(lan, tmp_path, number, seeds) for number, seeds in enumerate([[1], [0], [1]])]
    yield machines
    for machine in machines:
        machine.cut_power()


@pytest.mark.parametrize("launcher", LAUNCHERS)
def test_membership_changes_restart_no_process(
    machines: list[Machine], tmp_path: Path, launcher: str
) -> None:
    alpha, beta, gamma = machines
    (tmp_path / "train.py").write_text(TRAIN)
    command = [*LAUNCHERS[launcher].split(), os.fspath(tmp_path / "train.py")]
    alpha.start(*command)
    beta.start(*command)
    wait_until(lambda: "members 2" in beta.text, diagnose("two members to train", machines[:2]), 120)
    gamma.start(*command)
    wait_until(lambda: "members 3" in gamma.text, diagnose("three members to train", machines), 120)
    os.kill(int((beta.runtime / "peer.lock").read_text()), signal.SIGKILL)
    wait_until(
        lambda: "members 3" in beta.text.partition("with a new one")[2], diagnose("beta to rejoin", machines)
    )
    alpha.cut_power()
    (tmp_path / "train.py.hurry").touch()
    assert [machine.launchers[0].wait(120) for machine in (beta, gamma)] == [0, 0], (
        beta.diagnostics + gamma.diagnostics
    )
    assert [machine.text.count("started\n") for machine in machines] == [1, 1, 1]
    (first,), (second,) = (re.findall(r"parameters \S+", machine.text) for machine in (beta, gamma))
    assert first == second
    assert "Traceback" not in beta.text + gamma.text
