"""The random numbers that a team's members draw on a real GPU."""

from functools import partial

import pytest
import torch
from support.devices.real_gpu import (
    BATCH_SIZE,
    GPU,
    IS_REHEARSAL,
    ROWS,
    STEPS,
    assert_same_update,
    loss_of,
    make_model,
    make_optimizer,
    results_of,
    weights_of,
)
from support.team.members import crash
from torch import nn

from frogzmq import Checkpoint, Team

pytestmark = [pytest.mark.integration, pytest.mark.cuda]


class Recurrent(nn.Module):
    """Has two kinds of dropout. cuDNN keeps its own random state for that of the LSTM."""

    def __init__(self):
        super().__init__()
        self.lstm = nn.LSTM(17, 16, num_layers=2, batch_first=True, dropout=0.3)
        self.head = nn.Sequential(nn.Dropout(0.3), nn.Linear(16, 4))

    def forward(self, rows):
        return self.head(self.lstm(rows.unflatten(1, (15, 17)))[0])


def train_with_dropout(directory, dies_at=None):
    """Return the initial weights, the final ones, and the first step that this process has taken."""
    torch.manual_seed(0)
    model = Recurrent().to(GPU)
    initial = weights_of(model)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01, capturable=not IS_REHEARSAL)
    checkpoint = Checkpoint(directory, steps=1)
    team = Team(model, optimizer, job=directory.name, checkpoint=checkpoint)
    steps = []
    for rows in team.batches(ROWS, BATCH_SIZE, steps=STEPS):
        if team.step == dies_at:
            checkpoint.wait()
            crash()
        steps.append(team.step)
        team.backward(loss_of(model, rows))
        optimizer.step()
        optimizer.zero_grad()
    return initial, weights_of(model), steps[0]


def test_a_resumed_run_with_dropout_equals_an_uninterrupted_one(members, tmp_path):
    members.start(partial(train_with_dropout, tmp_path / "resumed", dies_at=5), others=0)
    ((initial, expected, _),) = results_of(members, partial(train_with_dropout, tmp_path / "whole"), others=0)
    members.finish()
    ((_, weights, first_step),) = results_of(members, partial(train_with_dropout, tmp_path / "resumed"))
    assert first_step > 0
    assert_same_update(weights, expected, initial, 1e-4)


def draw_numbers():
    """Return a number from before and one from after the backward pass, for each step of two members."""
    model = make_model()
    optimizer = make_optimizer(model)
    team = Team(model, optimizer, follow=False)
    draws = {}
    for rows in team.batches(ROWS, BATCH_SIZE, steps=STEPS):
        before = torch.rand(3, device=GPU).tolist()
        team.backward(loss_of(model, rows))
        if team.size == 2:
            draws[team.step] = before, torch.rand(3, device=GPU).tolist()
        optimizer.step()
        optimizer.zero_grad()
    return draws


def test_members_draw_their_own_numbers_before_the_backward_pass_and_equal_ones_after_it(members):
    first, second = results_of(members, draw_numbers, draw_numbers)
    steps = first.keys() & second.keys()
    assert steps
    for step in steps:
        assert first[step][0] != second[step][0]
        assert first[step][1] == second[step][1]
