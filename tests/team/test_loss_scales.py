"""Members whose scripts use a ``GradScaler`` that they did not pass to ``Team``."""

from __future__ import annotations

import math
from functools import partial

import pytest
import torch
from support.team.members import note
from support.team.teams import make_exchange
from torch import nn

from frogzmq import Team

ROWS = torch.randn(96, 3, generator=torch.Generator().manual_seed(0))


def make_model():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(3, 4), nn.Tanh(), nn.Linear(4, 1))
    return model, torch.optim.SGD(model.parameters(), 0.1)


def values_of(model):
    return nn.utils.parameters_to_vector(model.parameters()).tolist()


def train(scale, *, plain=False, kind="exact", growth_interval=2000, overflows_from=math.inf):
    """A scale of None stands for ``GradScaler("cuda")`` on a machine without CUDA."""
    model, optimizer = make_model()
    scaler = torch.amp.GradScaler("cpu", scale or 1, growth_interval=growth_interval, enabled=bool(scale))
    # Like float16, this overflows if the loss scale is too large.
    model[0].weight.register_hook(
        lambda grad: grad * (math.inf if scaler.get_scale() >= overflows_from else 1)
    )
    team = Team(model, optimizer, exchange=make_exchange(kind, model))
    for x in team.batches(ROWS, 12):
        loss = scaler.scale(model(x).square().mean())
        loss.backward() if plain else team.backward(loss)
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
        note((team.step, team.global_indices, scaler.get_scale()))
    return values_of(model)


def single_process(member):
    model, optimizer = make_model()
    for _, indices, _ in member.notes:
        if indices:
            model(ROWS[indices]).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    return values_of(model)


@pytest.mark.integration
@pytest.mark.parametrize(("plain", "kind"), [(False, "exact"), (True, "exact"), (False, "quantized")])
@pytest.mark.parametrize("scales", [(None, 65536.0), (65536.0, 3.0), (1024.0, 1024.0)])
def test_members_with_any_scales_train_like_one_process(scripted, scales, plain, kind):
    members = scripted.run(
        *(partial(train, each, plain=plain, kind=kind, growth_interval=2) for each in scales)
    )
    assert [len(indices) for _, indices, _ in members[0].notes] == [12] * 8
    for member in members:
        assert member.value == pytest.approx(single_process(member), abs=1e-6 if kind == "exact" else 1e-2)
        assert "downloaded" not in member.log or 3.0 in scales  # other scales than powers of two round


@pytest.mark.parametrize("scale", [None, 1024.0])
def test_a_member_joins_after_the_scale_has_grown(scripted, scale):
    (first,) = scripted.start(partial(train, 1024.0, growth_interval=2))
    scripted.run_to(3)
    late = scripted.join(partial(train, scale, growth_interval=2))
    scripted.finish()
    assert late.notes[-1][2] < first.notes[-1][2]
    assert late.value == first.value == pytest.approx(single_process(first), abs=1e-6)
    assert late.log.count("downloaded") == 1


@pytest.mark.parametrize("other", [None, 1024.0])
def test_a_scaler_backs_off_until_its_member_contributes(scripted, other):
    gpu, second = scripted.run(*(partial(train, each, overflows_from=512) for each in (2048.0, other)))
    scales = [scale for _, _, scale in gpu.notes]
    assert (scales[:2], set(scales[2:])) == ([1024, 512], {256})
    used = sum(len(indices) for _, indices, _ in gpu.notes)
    assert used == len(ROWS) - (24 if other else 0)  # only what has overflowed on both is skipped
    assert gpu.value == second.value == pytest.approx(single_process(gpu), abs=1e-6)


def train_in_micro_batches(scale, *, skipped_step=None, whole=False):
    model, optimizer = make_model()
    scaler = torch.amp.GradScaler("cpu", scale or 1, enabled=bool(scale))
    team = Team(model, optimizer)
    for parts in team.batches(ROWS, 12, micro_batch_size=6, whole_batches=whole):
        for x in parts:
            if team.step != skipped_step:
                scaler.scale(model(x).square().mean()).backward()
        scaler.unscale_(optimizer)
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
        note((team.step, team.global_indices, scaler.get_scale()))
    return values_of(model)


@pytest.mark.parametrize("steps", [(0, None), (3, None), (3, 3)], ids=["first", "later", "both"])
def test_a_member_that_computes_no_loss_gets_scaled_gradients(scripted, steps):
    scripts = [partial(train_in_micro_batches, 1024.0, skipped_step=step) for step in steps]
    for member in scripted.run(*scripts):
        assert member.value == pytest.approx(single_process(member), abs=1e-6)
        assert "downloaded" not in member.log


def test_a_member_replays_steps_before_its_scaler_has_seen_a_loss(scripted):
    script = partial(train_in_micro_batches, None, whole=True)
    first, _ = scripted.start(script, script)  # a lone member keeps no results
    scripted.run_to(2)
    late = scripted.join(partial(train_in_micro_batches, 1024.0, whole=True))
    scripted.finish()
    assert late.value == first.value == pytest.approx(single_process(first), abs=1e-6)
    assert "downloaded" not in late.log  # it replayed all steps, and ended with the same bits


def train_with_two_scalers(own_scale, other_scale):
    model, optimizer = make_model()
    scaler, other = (
        torch.amp.GradScaler("cpu", each, growth_interval=1) for each in (own_scale, other_scale)
    )
    team = Team(model, optimizer)
    for x in team.batches(ROWS, 12):
        loss = scaler.scale(model(x).square().mean())
        other.scale(torch.ones(()))
        loss.backward()
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
        note((team.step, team.global_indices, scaler.get_scale()))
    return values_of(model)


def test_the_scaler_of_another_model_is_ignored(scripted):
    for member in scripted.run(*(partial(train_with_two_scalers, each, each) for each in (4.0, 1024.0))):
        assert member.value == pytest.approx(single_process(member), abs=1e-6)
        assert "GradScaler" not in member.log
    (alone,) = scripted.run(partial(train_with_two_scalers, 4.0, 1024.0))
    assert "did not see the optimizer's GradScaler" in alone.error


def train_with_a_shared_scaler(enabled):
    model, optimizer = make_model()
    team = Team(model, optimizer, torch.amp.GradScaler("cpu", enabled=enabled))
    for _ in team.batches(ROWS, 48):
        team.backward(sum(weight.sum() for weight in model.parameters()), weight=1)
        optimizer.zero_grad()


def test_a_shared_scaler_that_one_member_has_disabled_is_refused_with_advice(scripted):
    (first,) = scripted.start(partial(train_with_a_shared_scaler, True))
    scripted.run_to(1)  # a new member is not compared with a team that has finished
    second = scripted.join(partial(train_with_a_shared_scaler, False))
    scripted.finish()
    assert first.error is None
    assert "to use a GradScaler on only some members, do not pass it to Team)" in second.error
