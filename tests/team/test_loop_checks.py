"""The checks of a loop that need a particular order of events. ``test_common_loops`` has the usual cases."""

from __future__ import annotations

import copy
from functools import partial

import pytest
import torch
from support.team.members import note
from support.team.scripted import hold
from torch import nn

from frogzmq import Checkpoint, Team
from frogzmq.diloco import DiLoCo

X = torch.randn(48, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(0))


def make_model():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 1)).double()
    model.register_buffer("level", torch.zeros((), dtype=torch.float64))
    return model, torch.optim.SGD(model.parameters(), lr=0.1)


def train(before=None, after=None, team_options=None, steps=40, **options):
    model, optimizer = make_model()
    team = Team(model, optimizer, **(team_options or {}))
    for x in team.batches(X, 12, steps=steps, **options):
        if before:
            before(team, x)
        team.backward(model(x).square().mean())
        optimizer.step()
        optimizer.zero_grad()
        if after:
            after(team, x)
        note(team.step)
    return model.state_dict()


def follow_samples(team, x):
    team.model.level.data.add_(x.mean())


def test_a_difference_that_shows_only_with_a_joining_member_ends_only_that_member(scripted):
    (first,) = scripted.start(partial(train, follow_samples))
    scripted.run_to(3)
    late = scripted.join(partial(train, follow_samples))
    scripted.finish()
    assert "level changes before the backward pass" in late.error
    assert (first.error, first.notes) == (None, list(range(40)))


def test_a_change_that_begins_late_is_refused_in_its_step(scripted):
    def initialize(team, x):
        if team.step == 7:
            with torch.no_grad():
                team.model[0].bias.copy_(x.mean(0))

    for member in scripted.run(partial(train, initialize), partial(train, initialize)):
        assert "0.bias changes before the backward pass" in member.error
        assert member.notes[-1] == 6


def test_repairing_drift_does_not_hide_an_update_from_own_samples(scripted):
    def shift(team, x):
        team.model[0].bias.data.add_(x.mean(0))

    first, second = scripted.run(partial(train, after=shift), partial(train, after=shift))
    assert "0.bias differs from the team's again" in second.error
    assert first.error is None


class RepeatsOrder:
    def __init__(self, start):
        self.start = start

    def __len__(self):
        return len(X)

    def __iter__(self):
        return iter([*range(self.start, len(X)), *range(self.start)])


def test_another_order_ends_only_the_joining_member(scripted):
    (first,) = scripted.start(partial(train, sampler=RepeatsOrder(0)))
    scripted.run_to(2)
    late = scripted.join(partial(train, sampler=RepeatsOrder(1)))
    scripted.finish()
    assert "different lengths or sample orders" in late.error
    assert (first.error, first.notes) == (None, list(range(40)))


@pytest.mark.parametrize("start", [0, 1])
def test_a_run_resumes_only_with_its_order(scripted, tmp_path, start):
    script = partial(
        train, team_options={"checkpoint": Checkpoint(tmp_path, steps=2), "resume": "unfinished"}
    )
    (first,) = scripted.start(partial(script, sampler=RepeatsOrder(0)))
    scripted.run_to(3)
    first.kill()
    scripted.finish()
    (resumed,) = scripted.run(partial(script, sampler=RepeatsOrder(start)))
    assert ("the training data" in resumed.error.lower()) if start else resumed.notes == list(range(2, 40))


def train_with_a_teacher(holds_at=None):
    student, optimizer = make_model()
    model = nn.ModuleList([student, copy.deepcopy(student).requires_grad_(False)])
    team = Team(model, optimizer)
    for x in team.batches(X, 12, steps=8):
        for teacher, weight in zip(model[1].parameters(), student.parameters(), strict=True):
            teacher.data = 0.5 * (teacher.data + weight.data)
        if team.step == holds_at:
            hold()
        team.backward((student(x) - model[1](x) - 1).square().mean())
        optimizer.step()
        optimizer.zero_grad()
        note(copy.deepcopy(model.state_dict()))


def test_a_state_that_is_fetched_during_the_forward_pass_is_that_of_a_whole_step(scripted):
    (first,) = scripted.start(partial(train_with_a_teacher, holds_at=4))
    scripted.run_until(lambda: first.is_held)
    late = scripted.join(train_with_a_teacher)
    first.release()
    scripted.finish()
    torch.testing.assert_close(late.notes, first.notes[-len(late.notes) :])
    assert len(late.notes) > 1


def test_an_optimizer_for_something_that_the_loss_does_not_use_is_allowed(scripted):
    def script():
        probe = nn.Linear(4, 1).double()
        optimizer = torch.optim.Adam(probe.parameters())

        def train_probe(team, x):
            probe(team.model[0](x).detach()).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()

        return train(train_probe, steps=4)

    (member,) = scripted.run(script)
    (plain,) = scripted.run(partial(train, steps=4))
    torch.testing.assert_close(member.value, plain.value)


def train_a_generator():
    model, optimizer = make_model()
    critic = nn.Linear(1, 1).double()
    critic_optimizer = torch.optim.Adam(critic.parameters())
    team = Team(model, optimizer)
    for x in team.batches(X, 12):
        critic.requires_grad_(True)(model(x).detach()).mean().backward()
        critic_optimizer.step()
        team.backward(-critic.requires_grad_(False)(model(x)).mean())
        note(team.step)


def test_a_discriminator_that_is_frozen_for_the_generators_loss_is_found(scripted):
    (member,) = scripted.run(train_a_generator)
    assert "(Adam) that was not passed" in member.error
    assert not member.notes


def test_a_group_with_parameters_outside_the_model_cannot_be_added(scripted):
    def add_group(team, x):
        team._state.parts["optimizer"].add_param_group({"params": [nn.Parameter(torch.ones(1))]})

    (member,) = scripted.run(partial(train, after=add_group))
    assert "not part of the model" in member.error
    assert member.notes == [0]


@pytest.mark.parametrize("kind", ["LinearLR", "ReduceLROnPlateau", "Adam"])
def test_what_the_loop_creates_for_the_teams_parameters_is_refused_before_a_checkpoint(
    scripted, tmp_path, kind
):
    kept = []

    def create(team, x):
        optimizer = team._state.parts["optimizer"]
        if team.step == 3 and kind == "Adam":
            kept.append(torch.optim.Adam(team.model.parameters()))
        elif team.step == 3:
            kept.append(getattr(torch.optim.lr_scheduler, kind)(optimizer))

    checkpoint = Checkpoint(tmp_path, steps=1)
    (member,) = scripted.run(lambda: train(after=create, team_options={"checkpoint": checkpoint}))
    assert kind in member.error
    assert Checkpoint(tmp_path).load().position.step <= 3


def test_a_buffer_that_the_forward_pass_resizes_is_refused(scripted):
    def grow(team, x):
        team.model.level = torch.zeros(team.step + 2, dtype=torch.float64)

    for member in scripted.run(partial(train, grow), partial(train, grow)):
        assert "level was replaced or resized" in member.error


def test_the_end_of_an_epoch_cannot_be_read_before_the_backward_pass(scripted):
    (member,) = scripted.run(partial(train, lambda team, x: team.is_epoch_end))
    assert "only after the backward pass" in member.error


def test_a_member_that_has_diverged_by_the_last_step_gets_the_teams_weights(scripted):
    def spoil(team, x):
        if team.step == 4:
            team.model[0].weight.data.add_(1)

    first, second = scripted.run(partial(train, steps=7), partial(train, after=spoil, steps=7))
    assert f"The parameters of {second} differ" in first.log
    assert first.value["0.weight"].abs().max() < 1
    torch.testing.assert_close(second.value, first.value)


class Wrapper(torch.optim.Optimizer):
    """Nests its state dict, as some implementations of Lookahead do."""

    def __init__(self, inner):
        vars(self).update(inner=inner, param_groups=inner.param_groups, defaults=inner.defaults, state={})

    def state_dict(self):
        return {"inner": self.inner.state_dict()}

    def load_state_dict(self, state):
        self.inner.load_state_dict(state["inner"])
        self.param_groups = self.inner.param_groups


def train_unusual_parts():
    model, optimizer = make_model()
    if hasattr(torch.jit, "script"):  # PyTorch 2.16 has removed TorchScript
        model[0] = torch.jit.script(model[0])
    team = Team(model, Wrapper(optimizer))
    for x in team.batches(X, 12, steps=8):
        team.backward(model(x).square().mean())
        optimizer.step()
        optimizer.zero_grad()
    return model.state_dict()


@pytest.mark.filterwarnings("ignore:.*torch.jit.script")
def test_a_member_joins_with_torchscript_and_a_wrapped_optimizer(scripted):
    (alone,) = scripted.run(partial(train, steps=8))
    scripted.start(train_unusual_parts)
    scripted.run_to(3)
    late = scripted.join(train_unusual_parts)
    scripted.finish()
    torch.testing.assert_close(late.value, alone.value)


def test_diloco_refuses_a_new_layer(scripted):
    def script():
        model, optimizer = make_model()
        team = Team(model, optimizer, exchange=DiLoCo(model, every=4))
        for x in team.batches(X, 12):
            team.backward(model(x).mean())
            model.append(nn.Linear(1, 1).double())

    (member,) = scripted.run(script)
    assert "3.weight was added" in member.error


def test_a_loop_that_accepts_no_batch_cannot_end_its_epoch(scripted):
    def script():
        model, optimizer = make_model()
        team = Team(model, optimizer)
        for x in team.batches(X, 12):
            if team.step != 3:
                team.backward(model(x).mean())
                optimizer.zero_grad()
                note(team.is_epoch_end)

    (member,) = scripted.run(script)
    assert "skips the last step of epoch 0" in member.error


def train_with_a_bad_row(is_broken):
    rows = X.clone()
    rows[20] = torch.nan
    model, optimizer = make_model()
    team = Team(model, optimizer)
    for x in team.batches(rows, 12, epochs=5, shuffle=False):
        team.backward(model(x).square().mean() * (torch.nan if is_broken else 1))
        optimizer.step()
        optimizer.zero_grad()
        note((team.global_indices, team.skipped_indices))


@pytest.mark.parametrize("broken", [0, 1, 2])
def test_a_bad_sample_is_skipped_and_only_broken_members_fail(scripted, broken):
    *others, good = scripted.run(*(partial(train_with_a_bad_row, rank < broken) for rank in range(3)))
    assert ["Check this machine's GPU" in (member.error or "") for member in others] == [
        broken > 0,
        broken > 1,
    ]
    assert sorted(index for used, skipped in good.notes for index in used + skipped) == sorted(
        [*range(48)] * 5
    )
    assert [20 in skipped for _, skipped in good.notes if skipped] == [True] * 5
