"""Which batches count as inner steps in a DiLoCo team."""

from __future__ import annotations

from functools import partial

import pytest
import torch
from support.team.loops import BATCH, ROWS, SAMPLES, STEPS_PER_EPOCH, Learner, single_process_state
from support.team.members import note

import frogzmq
from frogzmq.diloco import DiLoCo


def make_team(learner):
    """Return a team whose only exchange is the final one."""
    return frogzmq.Team(learner.model, learner.optimizer, exchange=DiLoCo(learner.model, every=100))


def train_on(learner, team, batch, style):
    if style == "team.backward":
        team.backward(learner.loss(batch))
    elif style == "loss.backward":
        learner.loss(batch).backward()
    elif style == "micro-batches":
        for part in batch:
            learner.loss(part).backward()
    else:
        parameters = list(learner.model.parameters())
        gradients = torch.autograd.grad(learner.loss(batch), parameters)
        for parameter, gradient in zip(parameters, gradients, strict=True):
            parameter.grad = gradient
    learner.update()


def skip_odd_batches(style):
    learner = Learner()
    team = make_team(learner)
    size = 5 if style == "micro-batches" else None
    notes = []
    for number, batch in enumerate(team.batches(ROWS, BATCH, micro_batch_size=size)):
        if number % 2 == 0:
            train_on(learner, team, batch, style)
        notes.append((team.indices, team.global_indices, team.skipped_indices))
    return learner.state(), team, notes


@pytest.mark.usefixtures("in_process")
@pytest.mark.parametrize("style", ["team.backward", "loss.backward", "micro-batches", "autograd.grad"])
def test_a_batch_without_training_is_skipped_and_is_not_an_inner_step(style):
    state, team, notes = skip_odd_batches(style)
    trained = [indices for indices, _, _ in notes[::2]]
    assert list(team.local_batch_sizes.values()) == [2]
    assert team.step == STEPS_PER_EPOCH
    assert state == pytest.approx(single_process_state(trained), abs=1e-6)
    assert [each[1:] for each in notes[::2]] == [(indices, []) for indices in trained]
    assert [each[1:] for each in notes[1::2]] == [([], indices) for indices, _, _ in notes[1::2]]
    assert (team.global_indices, team.skipped_indices) == ([], [])


@pytest.mark.usefixtures("in_process")
def test_a_step_whose_micro_batches_are_all_skipped_is_not_an_inner_step():
    learner = Learner()
    team = make_team(learner)
    counts = []
    for number, step in enumerate(team.batches(ROWS, BATCH, micro_batch_size=4)):
        for index, part in enumerate(step):
            if index < number:
                team.backward(learner.loss(part))
        learner.update()
        counts.append((len(team.global_indices), len(team.skipped_indices)))
    assert counts == [(0, 12), (4, 8), (8, 4), (12, 0)]
    assert list(team.local_batch_sizes.values()) == [3]


@pytest.mark.usefixtures("in_process")
def test_gradients_can_be_accumulated_over_several_passes_and_batches():
    learner = Learner()
    team = make_team(learner)
    batches = []
    for batch in team.batches(ROWS, BATCH):
        team.backward(learner.loss(batch) / 4, weight=7)
        (learner.loss(batch) / 4).backward()
        batches.append(team.global_indices)
        if len(batches) % 2 == 0:
            learner.update()
    expected = single_process_state([batches[0] + batches[1], batches[2] + batches[3]])
    assert learner.state() == pytest.approx(expected, abs=1e-6)
    assert list(team.local_batch_sizes.values()) == [4]


@pytest.mark.usefixtures("in_process")
def test_an_update_without_backward_and_optimizer_is_an_inner_step():
    learner = Learner()
    team = make_team(learner)
    for number, _ in enumerate(team.batches(ROWS, BATCH)):
        if number % 2:
            for parameter in learner.model.parameters():
                parameter.data += 1
    assert list(team.local_batch_sizes.values()) == [2]
    assert learner.state() == pytest.approx([value + 2 for value in Learner().state()], abs=1e-6)


def train_or_skip_everything(skips):
    learner = Learner()
    team = make_team(learner)
    for batch in team.batches(ROWS, BATCH):
        if skips:
            continue
        train_on(learner, team, batch, "loss.backward")
        note(team.global_indices)
    return learner.state()


def test_a_member_that_skips_all_its_batches_has_no_weight_in_the_average(scripted):
    training, skipping = scripted.start(
        *(partial(train_or_skip_everything, skips) for skips in (False, True))
    )
    scripted.run_to(0)  # each has a batch
    scripted.finish()
    assert (training.error, skipping.error) == (None, None)
    assert training.value == skipping.value
    assert training.value == pytest.approx(single_process_state(training.notes), abs=1e-6)
    assert f"skipped, summed over epochs: {SAMPLES - BATCH * len(training.notes)}." in skipping.log


@pytest.mark.usefixtures("in_process")
def test_a_run_in_which_every_batch_is_skipped_ends_without_an_update():
    learner = Learner()
    team = make_team(learner)
    assert sum(1 for _ in team.batches(ROWS, BATCH, 3)) == team.step == 3 * STEPS_PER_EPOCH
    assert learner.state() == pytest.approx(Learner().state(), abs=1e-6)


@pytest.mark.usefixtures("in_process")
def test_a_reset_after_non_finite_parameters_also_clears_the_inner_optimizer(caplog):
    learner = Learner()
    team = make_team(learner)
    for batch in team.batches(ROWS, BATCH, steps=1):
        team.backward(learner.loss(batch) * torch.nan)
        learner.update()
    momentum = [value for state in learner.optimizer.state.values() for value in state.values()]
    assert learner.state() == Learner().state()
    assert all(value.isfinite().all() for value in momentum)
    assert "its model was reset to the team's" in caplog.text
