"""Teams that run side by side on a real worker with two simulated GPUs."""

import json
import os
import re
from pathlib import Path

import pytest
import torch
from support.running.waiting import wait_until
from support.workers.real_workers import Cluster
from support.workers.remote_commands import Command

pytestmark = pytest.mark.integration

TWO_GPUS = """
from frogzmq.fleet.remote import accelerators
from frogzmq.fabric.wire.launch import Device
card = Device(name="Simulated", memory_bytes=24 << 30)
accelerators.describe = lambda env: accelerators.Inventory(accelerators.Kind.CUDA, [card, card])
"""
STEPS = 8
# Each step uses the whole dataset, so the order of the samples does not matter.
MODEL = """
import torch
torch.manual_seed(0)
x, y = torch.randn(16, 3), torch.randn(16, 1)
model = torch.nn.Linear(3, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=rate)
"""
# After three steps, it waits for the file `<name>.gate`.
SCRIPT = f"""
import json, os, pathlib, sys, time
import frogzmq
name, rate = sys.argv[1], float(sys.argv[2])
{MODEL}
shared = pathlib.Path(os.environ["SHARED"])
team = frogzmq.Team(model, optimizer, job=sys.argv[3] if sys.argv[3:] else None)
for inputs, targets in team.batches(torch.utils.data.TensorDataset(x, y), 16, epochs={STEPS}):
    team.backward((model(inputs) - targets).square().mean())
    optimizer.step()
    optimizer.zero_grad()
    with (shared / name).open("a") as file:
        print(json.dumps([os.environ["CUDA_VISIBLE_DEVICES"], team.size, model.weight.tolist()]), file=file)
    while team.step >= 2 and not (shared / f"{{name}}.gate").exists():
        time.sleep(0.05)
"""


def weights_of_one_process(rate):
    scope = {"rate": rate}
    with torch.random.fork_rng(devices=[]):
        exec(MODEL, scope)
    for _ in range(STEPS):
        (scope["model"](scope["x"]) - scope["y"]).square().mean().backward()
        scope["optimizer"].step()
        scope["optimizer"].zero_grad()
    return scope["model"].weight.detach()


class Site:
    def __init__(self, laptop, shared):
        self.laptop, self.shared = laptop, shared

    def run(self, name, rate, *options, code=0):
        team = ["same-name"] * ("--queue" in options)
        command = ("run", "--on", "a", "--gpus", "1", "--detach", "--env", "SHARED", *options, "train.py")
        return self.laptop.frogzmq(*command, name, str(rate), *team, code=code).strip()

    def steps(self, name):
        """Return ``(visible GPUs, team size, weights)`` for each completed step."""
        path = self.shared / name
        return list(map(json.loads, path.read_text().split("\n")[:-1])) if path.exists() else []

    def wait_for_gate(self, name):
        """Return the GPUs that the job sees."""
        wait_until(lambda: len(self.steps(name)) == 3, lambda: self.laptop.frogzmq("jobs"))
        return self.steps(name)[0][0]

    def open_gate(self, name):
        (self.shared / f"{name}.gate").touch()

    def job(self, job):
        return json.loads(self.laptop.frogzmq("jobs", "--json", job))["jobs"][0]

    def wait_for(self, job, state):
        wait_until(lambda: self.job(job)["state"] == state, lambda: self.laptop.frogzmq("logs", job))

    def finish(self, job, name, rate):
        self.open_gate(name)
        self.wait_for(job, "finished")
        steps = self.steps(name)
        assert [size for _, size, _ in steps] == [1] * STEPS
        torch.testing.assert_close(torch.tensor(steps[-1][2]), weights_of_one_process(rate))


@pytest.fixture
def site(tmp_path, monkeypatch):
    for name in ("project", "shared"):
        (tmp_path / name).mkdir()
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.setenv("SHARED", os.fspath(tmp_path / "shared"))
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    Path("train.py").write_text(SCRIPT)
    with Cluster(tmp_path, "laptop", "a") as cluster:
        laptop, a = cluster.machines
        a.start_worker("--allow", "laptop", accelerators=2, before=TWO_GPUS)
        yield Site(laptop, tmp_path / "shared")


@pytest.mark.table("queue")
@pytest.mark.timeout(600)
def test_jobs_get_different_gpus_and_stopping_one_leaves_the_other_training(site):
    laptop = site.laptop
    first = site.run("first", 0.1)
    assert re.search(r"a\W+1 of 2 GPUs free\W+2 x Simulated \(24(\.0)? GiB\)", laptop.frogzmq("jobs"))
    second = site.run("second", 0.2)
    assert (site.wait_for_gate("first"), site.wait_for_gate("second")) == ("0", "1")
    assert [site.job(job)["machines"][0]["devices"] for job in (first, second)] == [[0], [1]]
    assert re.search(r"a\W+busy\W+2 x Simulated", laptop.frogzmq("jobs"))
    assert "--queue" in site.run("third", 0.3, code=2)
    third = site.run("third", 0.3, "--queue")
    assert site.job(third)["state"] == "queued"

    with Command(laptop, "stop", second) as stop:
        site.wait_for(second, "stopping")
        site.open_gate("second")
        stop.finish()
    site.wait_for(second, "stopped")
    assert site.wait_for_gate("third") == "1"
    assert len(site.steps("first")) == 3
    site.finish(first, "first", 0.1)

    # Two queued jobs compute the same name for their team, and train at the same time.
    fourth = site.run("fourth", 0.05, "--queue")
    assert site.wait_for_gate("fourth") == "0"
    site.finish(third, "third", 0.3)
    site.finish(fourth, "fourth", 0.05)
