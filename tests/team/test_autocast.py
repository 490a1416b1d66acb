"""Under autocast, a member sends gradients that have only bfloat16's bits, whatever their weights."""

from __future__ import annotations

from functools import partial

import pytest
import torch
from support.team.members import note
from torch import nn
from torch.autograd import backward as unwatched_backward

from frogzmq import Team
from frogzmq.fabric.wire.floats import compress_floats
from frogzmq.team.gradients import sending
from frogzmq.team.gradients.messages import StepLogger

pytestmark = pytest.mark.torch

STEPS = 4
BATCH = 11
SPEEDS = [70, 40]
generator = torch.Generator().manual_seed(0)
X = torch.randn(STEPS * BATCH, 5, 64, generator=generator)
LABELS = torch.randint(0, 8, (STEPS * BATCH, 5), generator=generator)
LABELS[:, 1:][torch.rand(STEPS * BATCH, 4, generator=generator) < 0.4] = -100
DATA = torch.utils.data.TensorDataset(X, LABELS)


def over_tokens(logits, labels):
    return nn.functional.cross_entropy(logits.flatten(0, 1), labels.flatten())


LOSSES = {
    "samples": lambda logits, labels: logits.square().mean(),
    "sum": lambda logits, labels: nn.functional.mse_loss(logits, logits.detach() + 0.01, reduction="sum"),
    "tokens": over_tokens,
    "weight": over_tokens,
}


def make_model():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 8))
    return model, torch.optim.SGD(model.parameters(), 0.1)


def values_of(model):
    return nn.utils.parameters_to_vector(model.parameters()).detach()


def train(kind, micro_batch_size=BATCH, scale=None, shares_scaler=False, autocast=True, plain=False):
    model, optimizer = make_model()
    scaler = torch.amp.GradScaler("cpu", scale or 1, enabled=bool(scale))
    team = Team(model, optimizer, *[scaler] * shares_scaler)
    for step in team.batches(DATA, BATCH, micro_batch_size=micro_batch_size, shuffle=False):
        for x, labels in step:
            with torch.autocast("cpu", torch.bfloat16, enabled=autocast):
                logits = model(x).float()
            loss = scaler.scale(LOSSES[kind](logits, labels))
            if plain:
                loss.backward()
            else:
                team.backward(loss, (labels != -100).sum() if kind == "weight" else None)
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
    return values_of(model)


def single_process(kind):
    model, optimizer = make_model()
    for x, labels in zip(X.split(BATCH), LABELS.split(BATCH), strict=True):
        LOSSES[kind](model(x), labels).backward()
        optimizer.step()
        optimizer.zero_grad()
    return values_of(model)


def error_of(member, kind):
    """Return the distance from a single process in float32, relative to how far that moves the weights."""
    expected = single_process(kind)
    return (member.value - expected).norm() / (expected - values_of(make_model()[0])).norm()


@pytest.fixture(autouse=True)
def note_buckets(monkeypatch):
    fill = sending.fill

    def fill_and_note(*args):
        bucket, is_finite = fill(*args)
        note(bucket.clone())
        return bucket, is_finite

    monkeypatch.setattr(sending, "fill", fill_and_note)


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        *((kind, {}) for kind in LOSSES),
        ("tokens", {"plain": True}),
        ("samples", {"scale": 1000.0}),
        ("weight", {"scale": 1000.0}),
        ("weight", {"scale": 1000.0, "shares_scaler": True}),
    ],
)
def test_unequal_members_send_only_the_bits_of_bfloat16(scripted, kind, options):
    members = scripted.run(*[partial(train, kind, **options)] * 2, speeds=SPEEDS)
    for member in members:
        assert len(member.notes) == STEPS
        assert all(bucket.any() and bucket.equal(bucket.bfloat16().float()) for bucket in member.notes)
        assert error_of(member, kind) < 0.02


@pytest.mark.parametrize("kind", LOSSES)
def test_unequal_micro_batches_add_only_a_few_bits(scripted, kind):
    for member in scripted.run(*[partial(train, kind, micro_batch_size=3)] * 2, speeds=SPEEDS):
        assert len(member.notes) == STEPS
        for bucket in member.notes:
            assert len(compress_floats(bucket.numpy().tobytes(), 4)) < 0.55 * bucket.nbytes


@pytest.mark.parametrize("micro_batch_size", [BATCH, 3])
@pytest.mark.parametrize("kind", LOSSES)
def test_the_scaled_losses_give_a_single_process_result(scripted, kind, micro_batch_size):
    script = partial(train, kind, micro_batch_size, autocast=False)
    for member in scripted.run(script, script, speeds=SPEEDS):
        assert error_of(member, kind) < 1e-4


@pytest.mark.parametrize("autocast", [False, True])
def test_a_slow_team_is_advised_to_send_bfloat16_only_without_autocast(scripted, monkeypatch, autocast):
    advice = []
    monkeypatch.setattr(
        StepLogger, "log_speed", lambda _, steps, __: advice.append(steps.gradient.savings(10))
    )
    scripted.run(*[partial(train, "weight", 3, autocast=autocast)] * 2, speeds=SPEEDS)
    assert {'exchange="bf16"' in options for options in advice} == {not autocast}


def train_with_a_hook(in_team):
    model, optimizer = make_model()
    weight = model[0].weight
    weight.register_hook(lambda gradient: gradient + 0.1 * weight.detach())
    team = Team(model, optimizer) if in_team else None
    for x in team.batches(X, BATCH, shuffle=False) if team else X.split(BATCH):
        loss = model(x).square().mean()
        team.backward(loss) if team else loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    return values_of(model)


def test_a_hook_on_a_parameter_sees_the_gradient_of_the_scripts_own_loss(scripted):
    for member in scripted.run(*[partial(train_with_a_hook, True)] * 2, speeds=SPEEDS):
        torch.testing.assert_close(member.value, train_with_a_hook(False))


def train_in_two_passes(second_pass):
    """Each half of the loss has its own backward pass."""
    model, optimizer = make_model()
    team = Team(model, optimizer)
    for x, _ in team.batches(DATA, BATCH, shuffle=False):
        with team.no_sync():
            team.backward(model(x).square().mean() / 2)
        squares = model(x).square()
        second_pass(squares, torch.full_like(squares, 0.5 / squares.numel()))
        optimizer.step()
        optimizer.zero_grad()
    return values_of(model)


@pytest.mark.parametrize(
    "second_pass",
    [lambda values, factors: (values * factors).sum().backward(), torch.Tensor.backward],
    ids=["of a loss", "of a tensor"],
)
def test_a_plain_pass_can_follow_a_scaled_one(scripted, second_pass):
    script = partial(train_in_two_passes, second_pass)
    for member in scripted.run(script, script, speeds=SPEEDS):
        assert error_of(member, "samples") < 1e-4


def test_a_pass_that_the_team_notices_too_late_is_refused(scripted):
    original = getattr(unwatched_backward, "__wrapped__", unwatched_backward)
    members = scripted.run(*[partial(train_in_two_passes, original)] * 2, speeds=SPEEDS)
    assert any("Call team.backward(loss) for all of them" in (member.error or "") for member in members[::-1])
    assert all(member.error or error_of(member, "samples") < 1e-4 for member in members)
