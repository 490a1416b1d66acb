"""Launching jobs without a rendezvous server, on machines that each have at most one configured peer."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.networks.launchers import Machine, diagnose
from support.networks.netns import Lan
from support.running.leftovers import wait_until_exited
from support.running.waiting import wait_until

pytestmark = [pytest.mark.netns, pytest.mark.torch, pytest.mark.soak, pytest.mark.timeout(400)]

TRAIN = """
import os, sys, time
import torch, torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
torch.set_num_threads(1)
directory = sys.argv[1]
dist.init_process_group("frogzmq")
rank, size = dist.get_rank(), dist.get_world_size()

def batch(step):
    torch.manual_seed(step)
    x = torch.randn(24, 5)
    return x, x @ torch.arange(1.0, 6.0).reshape(5, 1) + 1

def model():
    torch.manual_seed(0)
    return torch.nn.Linear(5, 1)

def train(net, shard):
    sgd = torch.optim.SGD(net.parameters(), 0.1)
    for step in range(30):
        x, y = batch(step)
        loss = ((net(x[shard]) - y[shard]) ** 2).mean()
        sgd.zero_grad()
        loss.backward()
        sgd.step()
        if step == 10 and shard != slice(None):
            open(f"{directory}/running.{rank}", "w").close()
            deadline = time.monotonic() + 60
            while not os.path.exists(f"{directory}/go") and time.monotonic() < deadline:
                time.sleep(0.05)
    x, y = batch(99)
    return ((net(x) - y) ** 2).mean().item()

loss = train(DistributedDataParallel(model()), slice(rank, None, size))
single_process_loss = train(model(), slice(None))
assert abs(loss - single_process_loss) < 1e-5 * max(1.0, single_process_loss), (loss, single_process_loss)
print(f"passed with {size} ranks", flush=True)
dist.destroy_process_group()
"""


@pytest.fixture
def machines(lan: Lan, tmp_path: Path) -> Iterator[list[Machine]]:
    """Three machines. alpha has beta's address, beta has gamma's, and gamma has none."""
    (tmp_path / "train.py").write_text(TRAIN)
    machines = [Machine(lan, tmp_path, number, seeds) for number, seeds in enumerate([[1], [2], []])]
    yield machines
    for machine in machines:
        machine.cut_power()


def test_same_command_on_three_machines_trains_without_a_tcp_store(
    machines: list[Machine], tmp_path: Path
) -> None:
    arguments = ["--nnodes", "3", os.fspath(tmp_path / "train.py"), os.fspath(tmp_path)]
    machines[1].run(*arguments)
    machines[0].run(*arguments)
    wait_until(
        lambda: "of 3 participants: " in machines[1].text, diagnose("the list of participants", machines[:2])
    )
    machines[2].run(*arguments)
    wait_until(lambda: len(list(tmp_path.glob("running.*"))) == 3, diagnose("training", machines), 200)
    assert [machine.other_listeners() for machine in machines] == [[], [], []]
    (tmp_path / "go").touch()
    for machine in machines:
        assert machine.launchers[0].wait(120) == 0, machine.diagnostics
        assert "finished after" in machine.text
        assert f"[{machine.number}] passed with 3 ranks" in machine.text
    wait_until_exited([machine.runtime for machine in machines])


ELASTIC = """
import os, sys, time
import torch, torch.distributed as dist
torch.set_num_threads(1)
directory = sys.argv[1]
dist.init_process_group("frogzmq")
rank, size = dist.get_rank(), dist.get_world_size()
saved_step = open(f"{directory}/step").read().split()[0] if os.path.exists(f"{directory}/step") else 0
step = torch.tensor([int(saved_step)])
dist.broadcast(step, 0)
while True:
    step += 1
    total = torch.ones(1000)
    dist.all_reduce(total)
    assert total[0] == size
    if rank == 0:
        with open(f"{directory}/step.new", "w") as file:
            file.write(f"{step.item()} {size}")
        os.rename(f"{directory}/step.new", f"{directory}/step")
    time.sleep(0.02)
    stop = torch.tensor([os.path.exists(f"{directory}/stop")])
    dist.broadcast(stop, 0)  # All ranks exit after the same step, regardless of when the file appears.
    if stop:
        break
dist.destroy_process_group()
"""


class ElasticJob:
    """An elastic torchrun job of one or two machines, which records its progress in a file."""

    def __init__(self, machines: list[Machine], directory: Path) -> None:
        self.machines = machines
        self.folder = directory
        self.script = directory / "elastic.py"
        self.script.write_text(ELASTIC)

    def start(self, number: int) -> None:
        self.machines[number].start(
            "torch.distributed.run",
            "--nnodes",
            "1:2",
            "--nproc-per-node",
            "1",
            "--max-restarts",
            "100",
            "--monitor-interval",
            "0.2",
            "--rdzv-backend",
            "frogzmq",
            "--rdzv-id",
            "digits",
            os.fspath(self.script),
            os.fspath(self.folder),
        )

    def progress(self) -> tuple[int, int]:
        """Return the last completed step and the world size at that step."""
        path = self.folder / "step"
        step, size = path.read_text().split() if path.exists() else ("0", "0")
        return int(step), int(size)

    def wait_for_step(self, size: int, seconds: float) -> float:
        """Wait until a step completes with ``size`` ranks, and return the seconds waited."""
        before = self.progress()[0]
        started_at = time.monotonic()
        wait_until(
            lambda: self.progress()[0] > before and self.progress()[1] == size,
            diagnose(f"steps with {size} ranks", self.machines),
            seconds,
        )
        return time.monotonic() - started_at


@pytest.fixture
def elastic(lan: Lan, tmp_path: Path) -> Iterator[ElasticJob]:
    """A job on two machines. The second has the address of the first."""
    machines = [Machine(lan, tmp_path, number, seeds) for number, seeds in enumerate([[], [0]])]
    yield ElasticJob(machines, tmp_path)
    for machine in machines:
        machine.cut_power()


def test_failed_machine_rejoins_a_torchrun_job(elastic: ElasticJob, tmp_path: Path) -> None:
    elastic.start(0)
    elastic.start(1)
    elastic.wait_for_step(2, 150)
    assert [machine.other_listeners() for machine in elastic.machines] == [[], []]
    peer_pid = (elastic.machines[0].runtime / "peer.lock").read_text()
    elastic.machines[1].cut_power()
    elastic.start(1)
    elastic.wait_for_step(2, 150)
    assert (elastic.machines[0].runtime / "peer.lock").read_text() == peer_pid
    (tmp_path / "stop").touch()
    for machine in elastic.machines:
        assert machine.launchers[-1].wait(120) == 0, machine.diagnostics


@pytest.mark.exhaustive
@pytest.mark.timeout(3600)
def test_machine_rejoins_repeatedly_after_sigterm_sigint_and_sigkill(
    elastic: ElasticJob, tmp_path: Path
) -> None:
    elastic.start(0)
    elastic.start(1)
    elastic.wait_for_step(2, 150)
    peer_pid = (elastic.machines[0].runtime / "peer.lock").read_text()
    rejoin_times_s = []
    for number in range(10):
        signum = (signal.SIGTERM, signal.SIGINT, signal.SIGKILL)[number % 3]
        if signum == signal.SIGKILL:
            elastic.machines[1].cut_power()
        else:
            elastic.machines[1].launchers[-1].send_signal(signum)
            elastic.machines[1].launchers[-1].wait(60)
        elastic.wait_for_step(1, 200)
        elastic.start(1)
        rejoin_times_s.append(elastic.wait_for_step(2, 200))
    print("Seconds until training resumed:", [round(seconds, 1) for seconds in rejoin_times_s])
    assert (
        max(rejoin_times_s) < 30
    )  # Assumes an idle machine. Most of the time goes to importing torch three times.
    assert (elastic.machines[0].runtime / "peer.lock").read_text() == peer_pid
