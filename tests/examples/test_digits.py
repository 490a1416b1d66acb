"""``digits_team.py`` on two workers delivers the model of ``digits.py`` with the same sample order."""

from __future__ import annotations

import json
import re
import runpy
import shutil
import sys
from pathlib import Path

import pytest
import torch
from support.running.waiting import wait_until
from support.workers.real_workers import Cluster

from frogzmq.team.data.orders import ShuffledOrder

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"
WAIT_S = 180
pytestmark = [pytest.mark.integration, pytest.mark.timeout(600)]

# Runs the example, notes each step's samples, and can hold the leader until it is paused or stopped.
OBSERVER = """
import json, pathlib, runpy, time, frogzmq

notes = pathlib.Path({notes!r})
backward = frogzmq.Team.backward

def observed(team, loss):
    backward(team, loss)
    with open(notes / "steps", "a") as file:
        print(json.dumps([team.step, team.epoch, team.global_indices, team.size]), file=file)
    if team.is_leader and (notes / f"hold in epoch {{team.epoch}}").exists():
        (notes / f"hold in epoch {{team.epoch}}").unlink()
        (notes / f"held on {{team._loop.member._machine.roster.me.who.name}}").touch()
        while not (team._loop._signals._deferred or team._loop.member.stop_request):
            time.sleep(0.01)

frogzmq.Team.backward = observed
runpy.run_path("digits_team.py", run_name="__main__")
"""
FAST = ["--lr", "0.5", "--patience", "3"]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("digits"), "laptop", "a", "b") as cluster:
        for machine in cluster.machines[1:]:
            machine.start_worker("--allow", "laptop")
        yield cluster


class Project:
    def __init__(self, cluster, directory):
        self.laptop, *workers = cluster.machines
        self.workers = {worker.name: worker for worker in workers}
        self.notes, self.root = directory, directory / "project"
        self.root.mkdir()
        shutil.copy(EXAMPLES / "digits_team.py", self.root)
        (self.root / "train.py").write_text(OBSERVER.format(notes=str(directory)))
        (self.notes / "steps").touch()

    def launch(self, *arguments, nodes="2:2"):
        options = ["--on", "all", "--nnodes", nodes, "--output", "out", "--detach"]
        self.job = self.laptop.frogzmq("run", *options, "train.py", *arguments).strip()

    def steps(self):
        return [json.loads(line) for line in (self.notes / "steps").read_text().split("\n")[:-1]]

    def launch_and_hold(self, **options):
        """Return the leader's machine, once it is held in an epoch after the best one."""
        last_epoch = single_process(self.notes, FAST, shuffled_batches())["epoch"]
        (self.notes / f"hold in epoch {last_epoch - 1}").touch()
        self.launch(*FAST, **options)
        [held] = wait_until(
            lambda: list(self.notes.glob("held on *")), lambda: self.laptop.frogzmq("logs", self.job), WAIT_S
        )
        return self.workers[held.name.removeprefix("held on ")]

    def finish(self, code=0):
        return self.laptop.frogzmq("logs", "-f", self.job, code=code)

    def batches(self):
        """Return the global batches of each epoch. A step that was repeated counts as it was taken last."""
        steps = {step: (epoch, indices) for step, epoch, indices, _ in self.steps() if indices}
        assert sorted(steps) == list(range(len(steps)))
        epochs = {}
        for _, (epoch, indices) in sorted(steps.items()):
            epochs.setdefault(epoch, []).append(indices)
        return list(epochs.values())


@pytest.fixture
def project(cluster, tmp_path, monkeypatch):
    project = Project(cluster, tmp_path)
    monkeypatch.chdir(project.root)
    return project


def shuffled_batches(epochs=50):
    order = ShuffledOrder(1079, seed=0)
    spans = [(start, min(start + 64, order.length)) for start in range(0, order.length, 64)]
    return [[order.indices(epoch, [span]) for span in spans] for epoch in range(epochs)]


def single_process(directory, arguments, batches):
    """Run ``digits.py`` on these batches of each epoch, and return its variables."""
    stock_loader, epochs = torch.utils.data.DataLoader, iter(batches)

    class Sampler:
        def __iter__(self):
            return iter(next(epochs))

    def loader(dataset, batch_size, shuffle=False):
        return (
            stock_loader(dataset, batch_sampler=Sampler()) if shuffle else stock_loader(dataset, batch_size)
        )

    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(directory)
        patch.setattr(torch.utils.data, "DataLoader", loader)
        patch.setattr(torch.cuda, "is_available", lambda: False)
        patch.setattr(sys, "argv", ["digits.py", *arguments])
        return runpy.run_path(str(EXAMPLES / "digits.py"))


def check_model(project, output, arguments, batches):
    expected = single_process(project.notes, arguments, batches)
    delivered = torch.load(project.root / "out" / "model.pt", map_location="cpu")
    torch.testing.assert_close(delivered, expected["best_weights"], atol=1e-3, rtol=0)
    [score] = re.findall(r"best val_loss (\S+),", output)
    assert float(score) == pytest.approx(expected["best_loss"], abs=2e-4)
    assert len(project.batches()) == expected["epoch"] + 1 < 50, "Both have stopped early, in the same epoch."
    last_loss = re.findall(rf"epoch {expected['epoch']}: loss (\S+),", output)[-1]
    assert float(last_loss) == pytest.approx(expected["total_loss"] / 1079, abs=2e-4)


def test_an_undisturbed_run_and_a_second_experiment(project):
    for arguments in (FAST, ["--lr", "0.3", "--patience", "2"]):
        (project.notes / "steps").write_text("")
        project.launch(*arguments)
        check_model(project, project.finish(), arguments, shuffled_batches())
        assert {size for *_, size in project.steps()} == {2}


def test_the_leader_is_paused_after_the_best_epoch(project):
    leader = project.launch_and_hold(nodes="1:2")
    leader.frogzmq("worker", "pause")
    try:
        check_model(project, project.finish(), FAST, project.batches())
        assert project.steps()[-1][-1] == 1, "One member was left."
    finally:
        leader.frogzmq("worker", "resume")


def test_a_stop_and_a_resume(project):
    project.launch_and_hold()
    project.laptop.frogzmq("stop", project.job)
    project.finish(code=130)
    assert not (project.root / "out" / "model.pt").exists()
    project.launch(*FAST)
    output = project.finish()
    assert "Loaded the checkpoint" in output
    check_model(project, output, FAST, shuffled_batches())


def test_a_sweep_names_the_line_with_the_best_model(project):
    lines = [["--lr", rate, "--patience", "3"] for rate in ("0.5", "0.3")]
    results = [single_process(project.notes, line, shuffled_batches()) for line in lines]
    best, last = ([result[name] for result in results] for name in ("best_loss", "val_loss"))
    winner = best.index(min(best))
    assert winner != last.index(min(last)), "The last values must name the other line."
    (project.root / "rates.txt").write_text("\n".join(map(" ".join, lines)))
    options = ["--on", "all", "--sweep", "rates.txt", "--output", "out/{n}"]
    project.laptop.frogzmq("run", *options, "digits_team.py", "--out", "out/{n}")
    summary = project.laptop.frogzmq("jobs", "rates.txt")
    number, score = re.search(r"line (\d) has the lowest eval loss: ([\d.]+)", summary).groups()
    assert (int(number), float(score)) == (winner + 1, pytest.approx(best[winner], abs=2e-4))
