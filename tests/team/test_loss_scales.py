"""Members whose scripts use a ``GradScaler`` that they did not pass to ``Team``."""

from __future__ import annotations

from functools import partial

import pytest
import torch
from support.members import note
from support.teams import make_exchange
from torch import nn

from frogzmq import Team

ROWS = torch.randn(96, 3, generator=torch.Generator().manual_seed(0))


def make_model():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(3, 4), nn.Tanh(), nn.Linear(4, 1))
    return model, torch.optim.SGD(model.parameters(), 0.1)


def values_of(model):
    return nn.utils.parameters_to_vector(model.parameters()).tolist()


def train(scale, *, plain=False, kind="exact", growth_interval=2000):
    """A scale of None stands for ``GradScaler("cuda")`` on a machine without CUDA."""
    model, optimizer = make_model()
    scaler = torch.amp.GradScaler("cpu", scale or 1, growth_interval=growth_interval, enabled=bool(scale))
    team = Team(model, optimizer, exchange=make_exchange(kind, model))
    for x in team.batches(ROWS, 12):
        loss = scaler.scale(model(x).square().mean())
        loss.backward() if plain else team.backward(loss)
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
        note(team.global_indices)
    return values_of(model)


def assert_like_one_process(member, tolerance=1e-6):
    model, optimizer = make_model()
    for indices in member.notes:
        model(ROWS[indices]).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    assert member.value == pytest.approx(values_of(model), abs=tolerance)
    assert sorted(index for indices in member.notes for index in indices) == list(range(len(ROWS)))


@pytest.mark.parametrize("plain", [False, True])
def test_equal_scales_train_correctly(scripted, plain):
    for member in scripted.run(*[partial(train, 1024.0, plain=plain, growth_interval=2)] * 2):
        assert_like_one_process(member)


@pytest.mark.parametrize(("plain", "kind"), [(False, "exact"), (True, "exact"), (False, "quantized")])
@pytest.mark.parametrize(("first", "second"), [(None, 65536.0), (65536.0, None)])
def test_a_member_with_another_scale_leaves_before_the_first_step(scripted, first, second, plain, kind):
    members = scripted.run(*(partial(train, scale, plain=plain, kind=kind) for scale in (first, second)))
    assert f"loss scale is {second or 1:g}, but the team's is {first or 1:g}" in members[1].error
    assert "Team(model, optimizer, scaler)" in members[1].error
    assert not members[1].notes
    assert_like_one_process(members[0], 1e-6 if kind == "exact" else 1e-2)


@pytest.mark.parametrize("scale", [None, 1024.0])
def test_a_member_that_joins_after_the_scale_has_grown_is_refused(scripted, scale):
    (first,) = scripted.start(partial(train, 1024.0, growth_interval=2))
    scripted.run_to(3)
    late = scripted.join(partial(train, scale, growth_interval=2))
    scripted.finish()
    assert f"loss scale is {scale or 1:g}, but the team's is 2048" in late.error
    assert not late.notes
    assert_like_one_process(first)
