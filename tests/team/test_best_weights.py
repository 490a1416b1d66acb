"""``BestWeights`` and ``Team.epoch_loss`` are equal on all members, whenever they have joined or resumed."""

from __future__ import annotations

import math
from functools import partial

import pytest
import torch
from support.team.members import note
from torch import nn

import frogzmq
from frogzmq.diloco import DiLoCo
from frogzmq.fabric.client.progress import progress

DATA = torch.ones(14, 1)  # an epoch has three steps of four samples, and one of two


def train(checkpoint=None, epochs=20):
    """Add 1 to a weight in each step. The best is 8, after the second epoch."""
    model = nn.Linear(1, 1, bias=False)
    nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    best = frogzmq.BestWeights(model)
    team = frogzmq.Team(model, optimizer, best=best, checkpoint=checkpoint)
    for x in team.batches(DATA, global_batch_size=4, epochs=epochs):
        team.backward(-model(x).mean())
        optimizer.step()
        optimizer.zero_grad()
        if team.is_epoch_end:
            note((team.epoch, team.epoch_loss))
            best.update(team.evaluate(DATA, lambda x: (model(x) - 9).abs().mean()))
            if best.evaluations_since == 3:
                team.stop()
    if team.is_paused:
        return None
    best.restore()
    return model.weight.item(), best.score, best.step, team.step


RESULT = pytest.approx((8, 1, 8, 20))


def mean_loss(epoch):
    return pytest.approx(-(4 * epoch + (4 * 0 + 4 * 1 + 4 * 2 + 2 * 3) / 14))


def test_a_member_that_joins_after_the_best_epoch_has_everything(scripted):
    [first] = scripted.start(train)
    scripted.run_to(13)
    second = scripted.join(train)
    scripted.run_to(17)
    first.kill()
    scripted.finish()
    assert second.value[:3] == pytest.approx((8, 1, 8))
    assert second.notes[0] == (3, mean_loss(3))


def test_a_resumed_run_has_everything_and_reports_the_earlier_score(scripted, tmp_path, monkeypatch):
    scripted.start(partial(train, tmp_path))
    scripted.run_to(13)
    scripted.request_stop()
    scripted.finish()
    reports = []
    monkeypatch.setattr(progress, "record_best", lambda *values, **named: reports.append((*values, named)))
    [resumed] = scripted.run(partial(train, tmp_path))
    assert resumed.value == RESULT
    assert resumed.notes == [(3, mean_loss(3)), (4, mean_loss(4))]
    assert reports == [(8, {"val_loss": 1}, "val_loss", {"greater_is_better": False})]


def attached(model, **options):
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    best = frogzmq.BestWeights(model, **options)
    return best, optimizer, frogzmq.Team(model, optimizer, best)


def test_a_frozen_layer_is_omitted_until_it_is_about_to_change():
    model = nn.Sequential(nn.Linear(2, 2).requires_grad_(False), nn.BatchNorm1d(2), nn.Linear(2, 1))
    best, optimizer, _team = attached(model)
    best.update(1.0)
    expected = {name: tensor.clone() for name, tensor in model.state_dict().items()}
    assert expected.keys() - best.state_dict()["weights"].keys() == {"0.weight", "0.bias"}
    model.requires_grad_(True)
    model(torch.randn(4, 2)).square().sum().backward()
    optimizer.step()
    assert not torch.equal(model[0].weight, expected["0.weight"])
    best.restore()
    torch.testing.assert_close(dict(model.state_dict()), expected)


def test_a_moving_average_is_copied_although_it_needs_no_gradients():
    model, average = nn.Linear(1, 1), nn.Linear(1, 1).requires_grad_(False)
    best = frogzmq.BestWeights(average)
    _team = frogzmq.Team(model, torch.optim.SGD(model.parameters()), average, best)
    average.weight.fill_(3)
    best.update(1.0)
    average.weight.fill_(4)
    best.restore()
    assert average.weight.item() == 3


@pytest.mark.parametrize(
    ("options", "improved"),
    [
        ({"mode": "min"}, [False, True, False, False, True, False]),
        ({"mode": "max"}, [False, True, False, True, False, False]),
        ({"mode": "min", "min_delta": 0.5}, [False, True, False, False, False, False]),
    ],
)
def test_which_scores_count_as_better(options, improved):
    best, _, _team = attached(nn.Linear(1, 1), metric="score", **options)
    scores = [math.nan, 2, 2 - 1e-7, 3, 1.6, math.inf]
    assert [best.update({"score": score, "other": 0}) for score in scores] == improved
    assert best.evaluations_since == improved[::-1].index(True)


def test_mistakes_are_refused():
    model = nn.Linear(1, 1)
    with pytest.raises(frogzmq.ConfigError, match="Pass this object to the team"):
        frogzmq.BestWeights(model).update(1.0)
    best, optimizer, _team = attached(model)
    with pytest.raises(frogzmq.ConfigError, match='Pass mode="max" if a higher accuracy is better'):
        frogzmq.BestWeights(model, metric="accuracy")
    with pytest.raises(frogzmq.ConfigError, match="created for another model"):
        frogzmq.Team(model, optimizer, frogzmq.BestWeights(nn.Linear(1, 1)))
    with pytest.raises(frogzmq.ConfigError, match="has no 'val_loss', only accuracy"):
        best.update({"accuracy": 1.0})
    with pytest.raises(frogzmq.ConfigError, match="There are no best weights"):
        best.restore()
    with pytest.raises(frogzmq.ConfigError, match="With DiLoCo.* including BestWeights"):
        frogzmq.Team(model, optimizer, best=best, exchange=DiLoCo(model, every=2))
    with pytest.raises(frogzmq.ConfigError, match="not available with DiLoCo"):
        _ = frogzmq.Team(model, optimizer, exchange=DiLoCo(model, every=2)).epoch_loss
