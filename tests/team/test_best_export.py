"""``frogzmq checkpoint export`` writes the best weights of a run that has kept them."""

from __future__ import annotations

import copy
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from typer.testing import CliRunner

import frogzmq
from frogzmq.cli.main import app
from frogzmq.fabric.wire.team import Position
from frogzmq.team.state.content import Content

pytestmark = pytest.mark.torch


def export(directory: Path, *options: str):
    path = directory / "out.safetensors"
    result = CliRunner().invoke(app, ["checkpoint", "export", str(directory), str(path), *options])
    if result.exit_code:
        return None, f"{result.output} {result.exception}"
    return {name: tensor.clone() for name, tensor in load_file(path).items()}, result.output


def train(directory, subject, frozen):
    """Return the state dicts of the last model, and of the module that ``restore`` changes."""
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 4))
    model[3].weight = model[1].weight
    average = copy.deepcopy(model).requires_grad_(False)
    model[0].requires_grad_(False)
    optimizer = torch.optim.Adam(model.parameters())
    best = frogzmq.BestWeights({"model": model, "head": model[3], "average": average}[subject])
    team = frogzmq.Team(model, optimizer, best, average=average, checkpoint=directory, frozen=frozen)
    for x in team.batches(torch.rand(20, 4), 4):
        team.backward(model(x).square().mean())
        optimizer.step()
        optimizer.zero_grad()
        average.load_state_dict({name: value * 2 for name, value in model.state_dict().items()})
        best.update(abs(team.step - 1))
    last = copy.deepcopy(model.state_dict())
    best.restore()
    return last, (average if subject == "average" else model).state_dict()


@pytest.mark.parametrize("frozen", ["share", "verify"])
@pytest.mark.parametrize("subject", ["model", "head", "average"])
def test_the_file_has_what_restore_gives(scripted, tmp_path, subject, frozen):
    (member,) = scripted.run(partial(train, tmp_path, subject, frozen))
    last, best = member.value
    if frozen == "verify":
        for state in [last] if subject == "average" else [last, best]:
            del state["0.weight"], state["0.bias"]
    tensors, output = export(tmp_path)
    torch.testing.assert_close(tensors, dict(best), rtol=0, atol=0)
    assert "from step 2 of" in output
    assert "--last" in output
    tensors, output = export(tmp_path, "--last")
    torch.testing.assert_close(tensors, dict(last), rtol=0, atol=0)
    assert "from step 5 of" in output


def test_a_trainers_best_weights_are_exported(tmp_path):
    transformers = pytest.importorskip("transformers")
    from frogzmq.integrations.transformers.progress import TrainerProgress

    model = nn.Linear(1, 1)
    progress = TrainerProgress(
        SimpleNamespace(
            model=model,
            state=transformers.TrainerState(best_global_step=3),
            args=SimpleNamespace(eval_batch_size=1),
            callback_handler=SimpleNamespace(callbacks=[]),
        )
    )
    progress.best_weights.remember()
    best = copy.deepcopy(dict(model.state_dict()))
    nn.init.constant_(model.weight, 9)
    state = {"model": model.state_dict(), "trainer": progress.state_dict()}
    frogzmq.Checkpoint(tmp_path).save(Content.copy_of(Position(step=7), state))
    tensors, output = export(tmp_path)
    torch.testing.assert_close(tensors, best)
    assert "from step 3 of" in output


def test_best_weights_without_a_description_are_refused_with_the_remedy(tmp_path):
    last = {"weight": torch.ones(1)}
    best = {"weights": {"weight": torch.zeros(1)}, "metrics": {}, "step": 3, "evaluations_since": 1}
    frogzmq.Checkpoint(tmp_path).save(Content(Position(step=7), {"model": last, "part3": best}))
    tensors, output = export(tmp_path)
    assert tensors is None
    assert "Pass --last" in output
    assert export(tmp_path, "--last")[0] == last


def test_a_frozen_parameter_that_changed_after_the_best_step_is_refused_by_name(tmp_path):
    model = nn.Linear(1, 1)
    model.bias.requires_grad_(False)
    best = frogzmq.BestWeights(model)
    _team = frogzmq.Team(model, torch.optim.SGD(model.parameters()), best)
    best.update(1.0)
    model.bias += 1
    state = {"model": model.state_dict(), "best": best.state_dict()}
    frogzmq.Checkpoint(tmp_path).save(Content.copy_of(Position(step=7), state))
    tensors, output = export(tmp_path)
    assert tensors is None
    assert "omit the frozen bias" in output
