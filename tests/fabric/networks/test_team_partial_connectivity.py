"""A team of three machines, of which two cannot reach each other."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.networks.launchers import Machine, diagnose
from support.networks.netns import Lan
from support.running.waiting import wait_until

from frogzmq.workbench.lab import namespaces

pytestmark = [pytest.mark.netns, pytest.mark.torch, pytest.mark.soak, pytest.mark.timeout(400)]

TRAIN = """
import os, sys, time
import torch, frogzmq
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
team = frogzmq.Team(model, optimizer)
for x in team.batches(torch.linspace(0, 1, 600).unsqueeze(1), global_batch_size=6, epochs=1000):
    team.backward((model(x) - x.sin()).square().mean())
    optimizer.step()
    optimizer.zero_grad()
    print("members", len(team.local_batch_sizes))
    time.sleep(0.1 * bool(team.local_batch_sizes))
    if os.path.exists(sys.argv[0] + ".end"):
        team.stop()
print("result", team.step, model.weight.item().hex())
"""


@pytest.fixture
def machines(lan: Lan, tmp_path: Path) -> Iterator[list[Machine]]:
    machines = [Machine(lan, tmp_path, number, seeds) for number, seeds in enumerate([[1, 2], [0], [0]])]
    for machine in machines:
        machine.config.write_text(machine.config.read_text() + "relay = false\n")
    yield machines
    for machine in machines:
        machine.cut_power()


def set_link(lan: Lan, isolated: str) -> None:
    """Cut or restore the link between machines 1 and 2. Isolated bridge ports do not reach each other."""
    for port in ("p1", "p2"):
        namespaces.ip(lan.switch, f"link set {port} type bridge_slave isolated {isolated}")


def recent_sizes(machine: Machine) -> list[str]:
    return re.findall(r"members (\d)\n", machine.text)[-20:]


def test_the_largest_fully_connected_set_continues(machines: list[Machine], lan: Lan, tmp_path: Path) -> None:
    alpha, beta, gamma = machines
    (tmp_path / "train.py").write_text(TRAIN)
    for machine in machines:
        machine.run("--nnodes", "1:3", os.fspath(tmp_path / "train.py"))
    wait_until(lambda: recent_sizes(alpha) == ["3"] * 20, diagnose("three members to train", machines), 120)
    set_link(lan, "on")
    wait_until(lambda: recent_sizes(alpha) == ["2"] * 20, diagnose("two members to train", machines), 120)
    wait_until(lambda: "is on standby" in alpha.text, diagnose("a member on standby", machines))
    assert [recent_sizes(machine) == ["2"] * 20 for machine in (beta, gamma)].count(True) == 1
    set_link(lan, "off")
    wait_until(
        lambda: recent_sizes(alpha) == ["3"] * 20, diagnose("the third member to return", machines), 120
    )
    (tmp_path / "train.py.end").touch()
    diagnostics = "".join(machine.diagnostics for machine in machines)
    assert [machine.launchers[0].wait(120) for machine in machines] == [0, 0, 0], diagnostics
    assert len({re.findall(r"result .*", machine.text)[0] for machine in machines}) == 1
