"""``BestWeights`` and ``Team.epoch_loss`` are equal on all members, whenever they have joined or resumed."""

from __future__ import annotations

import math
from functools import partial

import pytest
import torch
from support.team.members import note
from support.team.scripted import hold
from torch import nn

import frogzmq
from frogzmq.diloco import DiLoCo
from frogzmq.fabric.client.progress import progress
from frogzmq.team.state.content import describe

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


# ------------------------------------------------------------------------------ frozen parameters
def distill(first_change, checkpoint=None, initial=0.0):
    """Add 1 to a student in each step, and to one value of a teacher from ``first_change`` on.

    The best score is after 6 steps.
    """
    model = nn.ModuleDict({name: nn.Linear(1, 200, bias=False) for name in ("student", "teacher", "base")})
    for weight in model.parameters():
        nn.init.constant_(weight, initial)
    model.requires_grad_(False).student.requires_grad_(True)
    optimizer = torch.optim.SGD(model.student.parameters(), lr=1.0)
    best = frogzmq.BestWeights(model)
    team = frogzmq.Team(model, optimizer, best, checkpoint=checkpoint)
    for x in team.batches(torch.ones(99, 1), global_batch_size=4, steps=16):
        team.backward(-model.student(x).sum(1).mean())
        optimizer.step()
        optimizer.zero_grad()
        if team.step >= first_change:
            model.teacher.weight[1] += 1  # a sample of the values would miss this one
        best.update(abs(team.step - 5))
    state = best.state_dict()
    best.restore()
    values = [round(module.weight[1].item(), 3) for module in model.values()]
    return values, sorted(state["weights"]), describe(state)


@pytest.mark.parametrize("event", ["join", "resume"])
@pytest.mark.parametrize(("first_change", "teacher"), [(0, 6), (4, 2)])
def test_a_frozen_teacher_is_restored_and_the_base_is_omitted(
    scripted, tmp_path, event, first_change, teacher
):
    (first,) = scripted.start(partial(distill, first_change, tmp_path))
    scripted.run_to(9)
    if event == "join":
        late = scripted.join(partial(distill, first_change, initial=7.0))
        scripted.finish()
        assert first.value == late.value
    else:
        scripted.request_stop()
        scripted.finish()
        (late,) = scripted.run(partial(distill, first_change, tmp_path))
    assert late.value[:2] == ([6, teacher, 0], ["student.weight", "teacher.weight"])


@pytest.mark.parametrize("first_change", [7, 13])
def test_a_teacher_that_first_changes_after_the_best_step_is_refused_on_all_members(scripted, first_change):
    scripted.start(partial(distill, first_change))
    scripted.run_to(9)
    scripted.join(partial(distill, first_change, initial=7.0))
    scripted.finish()
    assert all("omit the frozen parameter teacher.weight" in member.error for member in scripted.all)


def test_a_late_change_is_refused_only_until_the_next_best_score():
    model = nn.Sequential(nn.Linear(99, 99).requires_grad_(False), nn.Linear(1, 1))
    best, optimizer, _team = attached(model)
    optimizer.step()
    best.update(2.0)
    model[0].weight.data[0, 1] += 1  # neither the version nor a sample of the values shows this
    with pytest.raises(frogzmq.ConfigError, match=r"frozen parameter 0\.weight, which has changed"):
        best.restore()
    best.update(1.0)
    expected = model[0].weight.clone()
    model[0].weight.data += 1
    model.double()  # a cast does not count as a change of the bias
    best.restore()
    assert torch.equal(model[0].weight.float(), expected)


def test_a_layer_that_a_second_optimizer_unfreezes_is_restored():
    model = nn.Sequential(nn.Linear(9, 9).requires_grad_(False), nn.Linear(9, 1))
    optimizers = [torch.optim.SGD(layer.parameters(), lr=1.0) for layer in reversed(model)]
    best = frogzmq.BestWeights(model)
    _team = frogzmq.Team(model, *optimizers, best)
    best.update(1.0)
    expected = model[0].weight.clone()
    model.requires_grad_(True)(torch.ones(9)).backward()
    optimizers[1].step()
    best.restore()
    assert torch.equal(model[0].weight, expected)


class Annealed(nn.Linear):
    temperature = 1.0

    def get_extra_state(self):
        return self.temperature

    def set_extra_state(self, state):
        self.temperature = state


def test_an_extra_state_is_restored_even_by_a_compiled_copy():
    best, _, _team = attached(Annealed(1, 1))
    best.update(1.0)
    model = Annealed(1, 1)
    model.temperature = 0.5
    other = frogzmq.BestWeights(torch.compile(model, backend="eager"))
    other.load_state_dict(best.state_dict())
    other.restore()
    assert model.temperature == 1


def test_a_state_without_a_description_still_loads():
    model = nn.Sequential(*(nn.Linear(1, 1, bias=False) for _ in range(3)))
    model[0].requires_grad_(False)
    model[2].weight = model[1].weight
    best, optimizer, _team = attached(model)
    weights = {"1.weight": torch.full((1, 1), 3.0)}
    best.load_state_dict({"weights": weights, "metrics": {"val_loss": 1}, "step": 4, "evaluations_since": 0})
    optimizer.step()
    best.restore()
    assert model[1].weight.item() == 3
    assert best.state_dict()["weights"].keys() == {"1.weight", "2.weight"}


# ------------------------------------------------------------------------------ scores
def score_with(score, *, every=1, evaluates=False, is_held=False):
    """Pass ``score(step)`` to ``update``, and note the best score after each call."""
    model = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    if is_held:
        optimizer.register_load_state_dict_post_hook(lambda _: hold())
    best = frogzmq.BestWeights(model)
    team = frogzmq.Team(model, optimizer, best)
    for x in team.batches(torch.ones(99, 1), global_batch_size=6, steps=8):
        team.backward(model(x).mean())
        optimizer.step()
        optimizer.zero_grad()
        if evaluates:
            team.evaluate(DATA, torch.mean)
        if team.step % every == 0:
            best.update(score(team.step))
            note(best.score)
    if best.score is not None:
        best.restore()
    return best.step, best.evaluations_since


@pytest.mark.parametrize(
    ("leaders", "others", "expected"),
    [(1.0, 0.97, (1, 7)), (1e-4, -1e-4, (1, 7)), (math.nan, math.nan, (0, 8))],
    ids=["rounding", "near 0", "nan"],
)
def test_members_adopt_the_leaders_score(scripted, leaders, others, expected):
    (leader,) = scripted.start(partial(score_with, lambda _: leaders))
    scripted.run_to(2)
    other = scripted.join(partial(score_with, lambda _: others))
    scripted.finish()
    assert leader.value == other.value == expected


def test_a_replaying_member_adopts_the_score_whatever_its_own(scripted):
    (leader,) = scripted.start(partial(score_with, lambda step: -step))
    scripted.run_to(2)
    other = scripted.join(partial(score_with, lambda step: 99 if step < 4 else -step, is_held=True))
    scripted.run_to(5, leader)
    other.release()
    scripted.catch_up(other)
    scripted.finish()
    assert other.notes == [-2, -3, -4, -5, -6, -7]


@pytest.mark.parametrize(("other", "evaluates"), [(0.5, False), (math.nan, False), (0.97, True)])
def test_a_grossly_different_score_ends_all_members_before_it_is_stored(scripted, other, evaluates):
    scores = [lambda _: 1.0, lambda _: 1.0, lambda _: other]
    for member in scripted.run(*(partial(score_with, score, evaluates=evaluates) for score in scores)):
        assert all(text in member.error for text in ("ConfigError", "1 on", str(other), "team.predict()"))
        assert not member.notes


@pytest.mark.parametrize("evaluates", [False, True])
def test_a_joining_member_ends_alone_unless_an_evaluation_was_divided(scripted, evaluates):
    (leader,) = scripted.start(partial(score_with, lambda step: -step, evaluates=evaluates))
    scripted.run_to(2)
    late = scripted.join(partial(score_with, lambda _: 99, evaluates=evaluates))
    scripted.finish()
    assert "but 99 on another member" in late.error
    if evaluates:
        assert "but 99 on another member" in leader.error
    else:
        assert leader.value == (8, 0)


@pytest.mark.parametrize("every", [1, 5])
def test_steps_after_the_last_evaluation_are_reported(scripted, every):
    (member,) = scripted.run(partial(score_with, lambda step: step, every=every))
    assert ("had no evaluation" in member.log) == (every == 5)
    assert ("The last 2 steps of 8" in member.log) == (every == 5)
