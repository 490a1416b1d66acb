"""Jobs that begin with no server: machines of a LAN, each of which knows one other at most."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.launchers import Machine, until
from support.leftovers import wait_gone
from support.netns import Lan

pytestmark = [pytest.mark.netns, pytest.mark.torch, pytest.mark.soak, pytest.mark.timeout(400)]

TRAIN = """
import os, sys, time
import torch, torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
torch.set_num_threads(1)
folder = sys.argv[1]
dist.init_process_group("frogzmq")
rank, size = dist.get_rank(), dist.get_world_size()

def batch(step):
    torch.manual_seed(step)
    x = torch.randn(24, 5)
    return x, x @ torch.arange(1.0, 6.0).reshape(5, 1) + 1

def model():
    torch.manual_seed(0)
    return torch.nn.Linear(5, 1)

def train(net, mine):
    sgd = torch.optim.SGD(net.parameters(), 0.1)
    for step in range(30):
        x, y = batch(step)
        loss = ((net(x[mine]) - y[mine]) ** 2).mean()
        sgd.zero_grad()
        loss.backward()
        sgd.step()
        if step == 10 and mine != slice(None):
            open(f"{folder}/running.{rank}", "w").close()
            until = time.monotonic() + 60
            while not os.path.exists(f"{folder}/go") and time.monotonic() < until:
                time.sleep(0.05)
    x, y = batch(99)
    return ((net(x) - y) ** 2).mean().item()

loss = train(DistributedDataParallel(model()), slice(rank, None, size))
alone = train(model(), slice(None))
assert abs(loss - alone) < 1e-5 * max(1.0, alone), (loss, alone)
print(f"right, {size} ranks", flush=True)
dist.destroy_process_group()
"""


@pytest.fixture
def machines(lan: Lan, tmp_path: Path) -> Iterator[list[Machine]]:
    """alpha knows beta, beta knows gamma, gamma knows nobody."""
    (tmp_path / "train.py").write_text(TRAIN)
    made = [Machine(lan, tmp_path, number, knows) for number, knows in enumerate([[1], [2], []])]
    yield made
    for machine in made:
        machine.cut_power()


def test_the_same_command_on_three_machines_trains_with_no_store(
    machines: list[Machine], tmp_path: Path
) -> None:
    arguments = ["--nnodes", "3", os.fspath(tmp_path / "train.py"), os.fspath(tmp_path)]
    machines[1].run(*arguments)
    machines[0].run(*arguments)
    until("says who is missing", 60, lambda: "of 3 participants: " in machines[1].text, machines[:2])
    machines[2].run(*arguments)
    until("training", 200, lambda: len(list(tmp_path.glob("running.*"))) == 3, machines)
    assert [machine.strangers() for machine in machines] == [[], [], []]
    (tmp_path / "go").touch()
    for machine in machines:
        assert machine.launchers[0].wait(120) == 0, machine.story
        for rank, name in enumerate(["alpha", "beta", "gamma"]):
            assert f"rank {rank} on {name}: done" in machine.text
        assert f"[{machine.number}] right, 3 ranks" in machine.text
    wait_gone([machine.runtime for machine in machines], 20)


ELASTIC = """
import os, sys, time
import torch, torch.distributed as dist
torch.set_num_threads(1)
folder = sys.argv[1]
dist.init_process_group("frogzmq")
rank, size = dist.get_rank(), dist.get_world_size()
done = open(f"{folder}/step").read().split()[0] if os.path.exists(f"{folder}/step") else 0
step = torch.tensor([int(done)])
dist.broadcast(step, 0)
while True:
    step += 1
    total = torch.ones(1000)
    dist.all_reduce(total)
    assert total[0] == size
    if rank == 0:
        with open(f"{folder}/step.new", "w") as file:
            file.write(f"{step.item()} {size}")
        os.rename(f"{folder}/step.new", f"{folder}/step")
    time.sleep(0.02)
    stop = torch.tensor([os.path.exists(f"{folder}/stop")])
    dist.broadcast(stop, 0)  # all leave after the same step, whenever the file appears
    if stop:
        break
dist.destroy_process_group()
"""


class Elastic:
    """A job of one or two machines under torchrun, and how far it has come."""

    def __init__(self, machines: list[Machine], folder: Path) -> None:
        self.machines = machines
        self.folder = folder
        self.script = folder / "elastic.py"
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

    def at(self) -> tuple[int, int]:
        path = self.folder / "step"
        step, size = path.read_text().split() if path.exists() else ("0", "0")
        return int(step), int(size)

    def goes_on(self, size: int, seconds: float) -> float:
        """Wait until steps are made with ``size`` ranks; how long that took."""
        before = self.at()[0]
        return until(
            f"steps with {size} ranks",
            seconds,
            lambda: self.at()[0] > before and self.at()[1] == size,
            self.machines,
        )


@pytest.fixture
def elastic(lan: Lan, tmp_path: Path) -> Iterator[Elastic]:
    """Two machines, of which the second knows the first."""
    made = [Machine(lan, tmp_path, number, knows) for number, knows in enumerate([[], [0]])]
    yield Elastic(made, tmp_path)
    for machine in made:
        machine.cut_power()


def test_under_torchrun_a_machine_that_died_comes_back(elastic: Elastic, tmp_path: Path) -> None:
    elastic.start(0)
    elastic.start(1)
    elastic.goes_on(2, 150)
    assert [machine.strangers() for machine in elastic.machines] == [[], []]
    daemon = (elastic.machines[0].runtime / "peer.lock").read_text()
    elastic.machines[1].cut_power()
    elastic.start(1)
    elastic.goes_on(2, 150)
    assert (elastic.machines[0].runtime / "peer.lock").read_text() == daemon
    (tmp_path / "stop").touch()
    for machine in elastic.machines:
        assert machine.launchers[-1].wait(120) == 0, machine.story


@pytest.mark.usefixtures("exhaustive")
@pytest.mark.timeout(3600)
def test_ten_times_by_every_kind_of_end(elastic: Elastic, tmp_path: Path) -> None:
    elastic.start(0)
    elastic.start(1)
    elastic.goes_on(2, 150)
    daemon = (elastic.machines[0].runtime / "peer.lock").read_text()
    took = []
    for number in range(10):
        how = (signal.SIGTERM, signal.SIGINT, signal.SIGKILL)[number % 3]
        if how == signal.SIGKILL:
            elastic.machines[1].cut_power()
        else:
            elastic.machines[1].launchers[-1].send_signal(how)
            elastic.machines[1].launchers[-1].wait(60)
        elastic.goes_on(1, 200)
        elastic.start(1)
        took.append(elastic.goes_on(2, 200))
    print("seconds until the step counter went on:", [round(seconds, 1) for seconds in took])
    assert max(took) < 30  # on an idle machine: most of it is the import of torch, three times
    assert (elastic.machines[0].runtime / "peer.lock").read_text() == daemon
