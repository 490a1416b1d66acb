"""Random sequences of launches, edits, stops, crashes and simultaneous runs in one checkpoint directory.

Each launch must give the result of an uninterrupted run of its own command and code, or be refused with
nothing changed. Only ``--new`` may discard an unfinished run.
"""

from __future__ import annotations

import random
import sys
import types
from collections import Counter
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
from support.team.members import note
from support.team.scripted import scripted_team

import frogzmq
from frogzmq.fabric.client.launches import LaunchInfo
from frogzmq.fabric.config import LAUNCH_VARIABLE
from frogzmq.fabric.wire.runs import RunChoice
from frogzmq.fleet.local.trainings import Trainings
from frogzmq.team.launch import process

STEPS = 8
SAVE_INTERVAL = 2
SAMPLES = torch.arange(2.0 * STEPS, dtype=torch.float64)[:, None]
ENDINGS = ["finish", "finish", "stop", "kill", "fail after the loop"]
EVENTS = 16


def create_model(lr):
    model = torch.nn.Linear(1, 1, bias=False, dtype=torch.float64)
    torch.nn.init.zeros_(model.weight)
    return model, torch.optim.SGD(model.parameters(), lr=lr, momentum=0.5)


def loss_of(model, batch, version):
    return (model(batch / 16) - version * batch.sqrt()).square().mean()


def uninterrupted(seed, lr, versions):
    """Train in a plain loop, with the given version of the code in each step."""
    model, optimizer = create_model(lr)
    order = np.random.RandomState([seed, 0]).permutation(len(SAMPLES))
    for batch, version in zip(SAMPLES[order].split(2), versions, strict=True):
        loss_of(model, batch, version).backward()
        optimizer.step()
        optimizer.zero_grad()
    return model.weight.item()


def train(directory, seed, lr, version, fails):
    torch.manual_seed(seed)
    model, optimizer = create_model(lr)
    checkpoint = frogzmq.Checkpoint(directory, steps=SAVE_INTERVAL)
    team = frogzmq.Team(model, optimizer, checkpoint=checkpoint)
    for batch in team.batches(SAMPLES, global_batch_size=2):
        note(team.step)
        team.backward(loss_of(model, batch, version))
        optimizer.step()
        optimizer.zero_grad()
        checkpoint.wait()
    if fails:
        raise OSError("The model could not be saved.")
    return model.weight.item()


class Project:
    """A script whose argument is its seed, and what its user expects of the runs.

    Attributes:
        lr: The learning rate in the script, which is a setting.
        version: The version of the loss in the script, which is only code.
        unfinished: For each seed and learning rate, the version of each saved step and of the last launch.
    """

    def __init__(self, root, monkeypatch, rng):
        self._root, self._monkeypatch, self._rng = root, monkeypatch, rng
        self._directory = root / "out" / "checkpoint"
        self._newline = "\n"
        self.lr, self.version = 0.1, 1
        self.unfinished = {}
        self.seen = Counter()
        main = types.ModuleType("__main__")
        main.__file__ = str(root / "train.py")
        monkeypatch.setitem(sys.modules, "__main__", main)
        monkeypatch.setattr(process, "_script", lambda: Path(main.__file__))
        monkeypatch.chdir(root)
        self.save_script()

    def save_script(self):
        (self._root / "train.py").write_text(f"{self.lr}\n{self.version}\n", newline=self._newline)

    def edit(self):
        match self._rng.choice(["loss", "loss", "learning rate", "line endings", "unimported"]):
            case "loss":
                self.version = 3 - self.version
            case "learning rate":
                self.lr = 0.2 if self.lr == 0.1 else 0.1
            case "line endings":
                self._newline = "\r\n" if self._newline == "\n" else "\n"
            case "unimported":
                (self._root / "plot.py").write_text(str(self._rng.random()))
        self.save_script()

    def _files(self):
        return {path: path.read_bytes() for path in self._directory.rglob("*") if path.is_file()}

    def _start(self, team, seed, choice, *, fails=False):
        """Start the script with `python`, or with the launcher that an option needs. Return both."""
        launcher = None
        self._monkeypatch.setattr(sys, "argv", ["train.py", str(seed)])
        if choice is RunChoice.DEFAULT:
            self._monkeypatch.delenv(LAUNCH_VARIABLE, raising=False)
        else:
            journals = self._root / f".launch-{self._rng.random()}"
            journals.mkdir()
            launcher = Trainings(LaunchInfo(id=journals.name, choice=choice), journals)
            self._monkeypatch.setenv(LAUNCH_VARIABLE, launcher.start(0)[LAUNCH_VARIABLE])
        [member] = team.start(
            partial(train, self._directory, seed, self.lr, self.version, fails), isolated=True
        )
        return member, launcher

    def launch(self, seed, choice, ending):
        key = seed, self.lr
        if choice is RunChoice.RESUME and key not in self.unfinished:
            choice = RunChoice.DEFAULT  # it would take over another run, as requested
        steps, last_version = self.unfinished.get(key, ([], self.version))
        with scripted_team() as team:
            before = self._files()
            member, launcher = self._start(team, seed, choice, fails=ending == "fail after the loop")
            if choice is RunChoice.DEFAULT and last_version != self.version:
                team.finish()
                assert f"train.py has changed since step {len(steps)}" in member.error
                assert self._files() == before
                self.seen["refused"] += 1
                return
            if choice is RunChoice.NEW:
                steps = []
            self.seen["continued" if steps else "begun"] += 1
            reached = self._run(team, member, seed, len(steps), ending)
            assert member.notes[:1] == list(range(len(steps), STEPS))[:1]
            self.seen["restored"] += "Restored the run" in member.log
        is_done = member.value is not None and reached == STEPS
        if launcher is not None:
            assert (launcher.conclude(int(member.value is None), for_worker=False) == 0) == is_done
        steps = steps + [self.version] * (reached - len(steps))
        self.unfinished[key] = steps, self.version
        if is_done:
            assert member.value == pytest.approx(uninterrupted(seed, self.lr, steps), rel=1e-12)
            del self.unfinished[key]

    def _run(self, team, member, seed, first_step, ending):
        """Run a member until it has ended in that way, and return the step of its last checkpoint."""
        reached = STEPS
        if first_step + SAVE_INTERVAL + 1 < STEPS:
            held_at = self._rng.randrange(first_step + SAVE_INTERVAL, STEPS - 1)
            team.run_to(held_at)
            if self._rng.random() < 0.3:
                self._launch_meanwhile(team, seed)
            if ending == "stop":
                team.request_stop()
                reached = held_at + 1
            elif ending == "kill":
                member.kill()
                reached = held_at - held_at % SAVE_INTERVAL
        team.finish()
        assert member.error == ("OSError: The model could not be saved." if "fail" in ending else None)
        return reached

    def _launch_meanwhile(self, team, seed):
        with self._monkeypatch.context() as patch:  # the first member exits with its own environment
            self._monkeypatch, outer = patch, self._monkeypatch
            other, _ = self._start(team, seed % 3 + 1, self._rng.choice(list(RunChoice)))
            team.run_to(STEPS, other)
            self._monkeypatch = outer
        assert "Another run is training in" in other.error
        self.seen["simultaneous"] += 1


def run_sequence(root, monkeypatch, seed):
    rng = random.Random(seed)
    root.mkdir()
    project = Project(root, monkeypatch, rng)
    choices = [RunChoice.DEFAULT] * 5 + [RunChoice.NEW, RunChoice.RESUME]
    for _ in range(EVENTS):
        if rng.random() < 0.5:
            project.edit()
        project.launch(rng.randint(1, 3), rng.choice(choices), rng.choice(ENDINGS))
    for (run_seed, lr), (_, version) in list(project.unfinished.items()):
        project.lr, project.version = lr, version
        project.save_script()
        project.launch(run_seed, RunChoice.DEFAULT, "finish")
    assert not project.unfinished
    # Runs do not accumulate. One launch can set aside a finished run, and replace another with --new.
    assert len(list(root.glob("out/checkpoint/set-aside/*"))) <= 2
    return project.seen


@pytest.mark.integration
@pytest.mark.timeout(600)
@pytest.mark.table("simulations", in_ci=["0"])
@pytest.mark.parametrize("first_seed", range(0, 100, 4))
def test_each_launch_trains_its_own_experiment_or_is_refused(no_peer, tmp_path, monkeypatch, first_seed):
    seen = Counter()
    for seed in range(first_seed, first_seed + 4):
        seen += run_sequence(tmp_path / str(seed), monkeypatch, seed)
    if first_seed == 0:  # the case that CI runs
        assert seen.keys() == {"begun", "continued", "restored", "refused", "simultaneous"}
