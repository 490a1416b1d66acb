"""Joins and resumes write into the tensors that a script or a captured graph holds, and keep their layout."""

from functools import partial

import pytest
import torch
from torch import nn
from torch.optim.adamw import adamw

from frogzmq import Team
from frogzmq.errors import ConfigError
from frogzmq.fabric.wire.team import Position
from frogzmq.team.state.content import Content
from frogzmq.team.state.shared import SharedState

pytestmark = pytest.mark.torch

IMAGES = torch.randn(64, 3, 6, 6, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
STEPS, BATCH, SKIPPED_STEP = 8, 8, 5


class Run:
    """Trains with channels_last, fused AdamW and a rate in a tensor. A graph would know only its tensors."""

    def __init__(self, is_captured=False):
        torch.manual_seed(0)
        self.model = nn.Sequential(nn.Conv2d(3, 4, 3), nn.Tanh(), nn.Conv2d(4, 4, 3))
        self.model.to(dtype=torch.float64, memory_format=torch.channels_last)
        self.rate = torch.tensor(0.01)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), self.rate, fused=True)
        (self.group,) = self.optimizer.param_groups
        self.update = self.optimizer.step
        if is_captured:
            self.loss(IMAGES).backward()
            self.optimizer.step()
            self.optimizer.zero_grad(set_to_none=False)
            weights = [weight.detach() for weight in self.model.parameters()]
            gradients = [weight.grad for weight in self.model.parameters()]
            states = self.optimizer.state.values()
            means, squares, steps = (
                [each[key] for each in states] for key in ("exp_avg", "exp_avg_sq", "step")
            )
            settings = {"beta1": 0.9, "beta2": 0.999, "eps": 1e-8, "amsgrad": False, "maximize": False}
            tensors = weights, gradients, means, squares, [], steps
            self.update = partial(adamw, *tensors, fused=True, lr=self.rate, weight_decay=0.0, **settings)

    def loss(self, images):
        return self.model(images).square().mean()

    def finish_step(self, step):
        self.rate.fill_(0.01 / (1 + step))
        self.group["weight_decay"] = step / 10
        self.update()
        self.optimizer.zero_grad(set_to_none=False)

    def weights(self):
        return torch.cat([weight.detach().flatten() for weight in self.model.parameters()])


def train(is_captured, steps=STEPS, **options):
    run = Run(is_captured)
    team = Team(run.model, run.optimizer, **options)
    for images in team.batches(IMAGES, BATCH, steps=steps, shuffle=False):
        if team.step != SKIPPED_STEP:
            team.backward(run.loss(images), weight=len(images))
            run.finish_step(team.step)
    return run.weights()


def train_alone(is_captured):
    run = Run(is_captured)
    for step, images in enumerate(IMAGES.split(BATCH)):
        if step != SKIPPED_STEP:
            run.loss(images).backward()
            run.finish_step(step)
    return run.weights()


@pytest.mark.parametrize("is_captured", [False, True])
def test_a_member_that_joins_trains_as_one_process(scripted, is_captured):
    scripted.start(partial(train, is_captured))
    scripted.run_to(2)
    scripted.join(partial(train, is_captured))
    scripted.finish()
    for member in scripted.all:
        torch.testing.assert_close(member.value, train_alone(is_captured))


@pytest.mark.parametrize("is_captured", [False, True])
def test_a_resumed_run_trains_as_one_process(scripted, tmp_path, is_captured):
    script = partial(train, is_captured, checkpoint=tmp_path / "run", resume="always")
    scripted.run(partial(script, steps=3))
    (resumed,) = scripted.run(script)
    assert "Loaded the checkpoint for step 3" in resumed.log
    torch.testing.assert_close(resumed.value, train_alone(is_captured))


def train_with_leftovers():
    """Return which layers have a gradient in each step. Both have one before the loop."""
    model = nn.ModuleList(nn.Linear(2, 1, bias=False) for _ in range(2))
    for layer in model:
        layer.weight.grad = torch.full_like(layer.weight, torch.nan)
    team, seen = Team(model, torch.optim.SGD(model.parameters())), []
    for x in team.batches(torch.ones(8, 2), 4):
        team.backward(model[0](x).mean(), weight=len(x))
        seen.append([None if layer.weight.grad is None else layer.weight.grad.tolist() for layer in model])
        model.zero_grad()
    return seen


@pytest.mark.parametrize("size", [1, 2])
def test_a_parameter_that_no_member_used_has_no_gradient(scripted, size):
    for member in scripted.run(*[train_with_leftovers] * size):
        assert member.value == [[[[1, 1]], None]] * 2


def train_a_rare_layer(warms_up, steps=7, team_options=None):
    """With zeros instead of None, AdamW continues to update the second layer. Step 2 is skipped."""
    torch.manual_seed(0)
    model = nn.ModuleList(nn.Linear(6, 1, dtype=torch.float64) for _ in range(3))
    optimizer = torch.optim.AdamW(model.parameters(), 0.01, weight_decay=0.5)
    if warms_up:
        model[2](IMAGES).sum().backward()
        optimizer.zero_grad(set_to_none=False)
    team = team_options and Team(model, optimizer, **team_options)
    for images in (
        team.batches(IMAGES, BATCH, steps=steps, shuffle=False) if team else IMAGES.split(BATCH)[:steps]
    ):
        step = int((images[0] == IMAGES).flatten(1).all(1).nonzero()) // BATCH
        if step != 2:
            sum(layer(images) for layer in model[: 2 if step in (0, 6) else 1]).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad(set_to_none=False)
    return list(model.parameters())


@pytest.mark.parametrize("warms_up", [False, True])
def test_a_gradient_of_zeros_survives_skipped_steps_and_a_resume(scripted, tmp_path, warms_up):
    options = {"checkpoint": tmp_path / "run", "resume": "always"}
    scripted.run(partial(train_a_rare_layer, warms_up, 3, options))
    (resumed,) = scripted.run(partial(train_a_rare_layer, warms_up, 7, options))
    assert "Loaded the checkpoint for step 3" in resumed.log
    torch.testing.assert_close(resumed.value, train_a_rare_layer(warms_up))


class Averages:
    """It keeps the tensors that it loads. At first, they are one tensor, and one of the model's."""

    def __init__(self, model):
        self.tensors = [*[torch.zeros(1, 2)] * 2, model.weight.detach()]

    def state_dict(self):
        return {"tensors": self.tensors}

    def load_state_dict(self, state):
        self.tensors = state["tensors"]


def test_tensors_that_share_memory_get_their_own_values():
    model = nn.Linear(2, 1)
    averages = Averages(model)
    first = averages.tensors[0]
    state = SharedState(model, {"optimizer": torch.optim.SGD(model.parameters()), "averages": averages})
    saved = Content.copy_of(Position(), state.read()).value
    saved["averages"]["tensors"] = [torch.full((1, 2), value) for value in (1.0, 2.0, 3.0)]
    state.load(saved, "the test")
    assert [tensor[0, 0] for tensor in averages.tensors] == [1, 2, 3]
    assert averages.tensors[0] is first
    assert torch.equal(model.weight, saved["model"]["weight"])


def overflow_in_every_step():
    model, scaler = nn.Linear(2, 1), torch.amp.GradScaler("cpu", init_scale=2.0**120)
    optimizer = torch.optim.SGD(model.parameters())
    for x in Team(model, optimizer).batches(torch.full((8, 2), 1e9), 4):
        scaler.scale(model(x).mean()).backward()
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
    return scaler.get_scale()


def test_a_scaler_may_skip_all_steps_of_a_short_run(scripted):
    (member,) = scripted.run(overflow_in_every_step)
    assert member.value < 2.0**120


def replay_whole_steps(steps):
    """Like a replayed graph, the step runs no hooks."""
    run = Run()
    for step in Team(run.model, run.optimizer).batches(
        IMAGES, 4, steps=steps, micro_batch_size=2, whole_batches=True
    ):
        for images in step:
            (gradient,) = torch.autograd.grad(run.loss(images), run.model[0].weight)
            run.model[0].weight.data.sub_(gradient)


@pytest.mark.parametrize(("size", "steps"), [(1, 3), (2, 16)])
def test_a_run_without_any_gradient_fails(scripted, size, steps):
    for member in scripted.run(*[partial(replay_whole_steps, steps)] * size):
        assert member.error.startswith(f"{ConfigError.__name__}: No step of this run had a gradient")
        assert "differ from the team's" not in member.log
