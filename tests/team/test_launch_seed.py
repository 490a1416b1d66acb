"""A run keeps the seed that ``frogzmq run --team`` has given it."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import pytest
import torch

from frogzmq import Team
from frogzmq.fabric.client.launches import LaunchInfo
from frogzmq.fabric.config import LAUNCH_VARIABLE
from frogzmq.fabric.store.checkpoints import CheckpointFiles
from frogzmq.fleet.local import launcher
from frogzmq.integrations.programs.hooks import Hooks

pytestmark = pytest.mark.torch


def train(directory=None, steps=4, *, fails=False, **options):
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    team = Team(model, optimizer, job="seeds", checkpoint=directory, **options)
    trained = []
    for x in team.batches(torch.ones(64, 1), 4, steps=steps):
        trained.append(team.step)
        team.backward(model(x).mean())
        optimizer.step()
        optimizer.zero_grad()
    if fails:
        raise RuntimeError("The run stays unfinished.")
    return trained


@pytest.fixture
def use_seed(monkeypatch):
    def use(seed):
        monkeypatch.setenv(LAUNCH_VARIABLE, LaunchInfo(seed=seed, command="program").model_dump_json())

    return use


def test_a_run_continues_only_with_the_first_seed_that_it_has_recorded(scripted, use_seed, tmp_path):
    for step, seed in enumerate([None, 3, 3, None]):
        use_seed(seed)
        assert scripted.run(partial(train, tmp_path, step + 1, resume="always"))[0].value == [step]
    use_seed(4)
    (member,) = scripted.run(partial(train, tmp_path, 9, resume="always"))
    assert "its run has the seed 3, but this launch has 4" in member.error
    assert "Pass --seed 3" in member.error


def test_a_member_with_another_seed_is_refused(scripted, use_seed):
    use_seed(1)
    scripted.start(train)
    scripted.run_to(2)
    use_seed(2)
    assert "--seed is 2 here, but 1 there" in scripted.join(train).error


@pytest.mark.parametrize(("recorded", "expected"), [(None, 0), (2, 2)])
def test_a_sweep_line_has_its_number_unless_it_resumes(scripted, use_seed, tmp_path, recorded, expected):
    def seed_of_line(seed=None, **fields):
        hooks = Hooks("team", str(tmp_path), seed=seed).encode()
        spec = launcher.LaunchSpec(["python", "train.py"], "job", 1, 1, -1, 1, hooks=hooks, sweep_line=5)
        return Hooks.decode(launcher._complete_hooks(replace(spec, **fields))).seed

    assert (seed_of_line(), seed_of_line(0)) == (5, 0)
    use_seed(recorded)
    assert scripted.run(partial(train, tmp_path / "_team", fails=True))[0].error.startswith("RuntimeError")
    assert (seed_of_line(), seed_of_line(9), seed_of_line(choice="new")) == (expected, 9, 5)
    CheckpointFiles(tmp_path / "_team").mark_finished()
    assert seed_of_line() == 5
