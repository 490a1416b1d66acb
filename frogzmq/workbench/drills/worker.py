"""A drill's member: an ordinary loop of a team, which tells of every step and lets itself be slowed down."""

from __future__ import annotations

import logging
import os
import time
from array import array
from collections.abc import Callable
from pathlib import Path
from typing import Any

import psutil
import torch
from torch import nn
from torch.utils.data import TensorDataset

from frogzmq.client.progress import progress
from frogzmq.diloco import DiLoCo
from frogzmq.team.state.checkpoint import Checkpoint
from frogzmq.team.team import Team
from frogzmq.workbench.campaign import trainings
from frogzmq.workbench.drills.log import Exercise, InnerStep, StepRecord

STRIKE_S = 0.2  # how long it stays in the middle of a backward pass, once it has said that it is there
Tell = Callable[[str, Any], None]


class _Forward(logging.Handler):
    def __init__(self, tell: Tell) -> None:
        super().__init__()
        self._tell = tell

    def emit(self, record: logging.LogRecord) -> None:
        self._tell("said", record.getMessage())


def train(exercise: Exercise, host: int, folder: Path, tell: Tell, knobs: Any) -> None:
    """``knobs``: see ``squad.Knobs``."""
    torch.set_num_threads(1)
    logging.getLogger("frogzmq").addHandler(_Forward(tell))
    made = trainings.make(exercise.training, seed=0)
    model = made.model
    samples = min(exercise.samples, len(made.train_y))
    rows = torch.arange(samples) * (len(made.train_y) // samples)
    dataset = TensorDataset(made.train_x[rows], made.train_y[rows], torch.arange(samples))
    optimizer = torch.optim.Adam(model.parameters(), lr=1e-4)

    def in_backward(_: torch.Tensor) -> None:
        if knobs.armed:
            knobs.armed = False
            tell("backward", None)
            time.sleep(STRIKE_S)

    next(model.parameters()).register_hook(in_backward)  # type: ignore[no-untyped-call]
    # Its gradient is 1/n for each of the n samples in a mean: so the sum itself says what entered it.
    tally = model.tally = nn.Parameter(torch.zeros(samples))
    checkpoint = Checkpoint(folder / "checkpoint", steps=exercise.checkpoint) if exercise.checkpoint else None
    team = Team(
        model,
        optimizer,
        job="drill",
        nnodes=f"{exercise.least}:64",
        checkpoint=checkpoint,
        alone=exercise.alone,
    )
    tell("begins", None)
    for x, y, index in team.batches(dataset, exercise.batch, exercise.epochs):
        parent = team.lineage
        time.sleep(len(x) * knobs.sample_s)
        while 0 < knobs.busy <= team.step:
            time.sleep(0.05)
        loss: Any = nn.functional.cross_entropy(model(x), y) + tally[index].mean()
        loss.backward()
        at = time.monotonic()
        entered = _entered(tally, team.counted)
        optimizer.step()
        model.zero_grad()
        if entered:
            turn = StepRecord(
                host,
                os.getpid(),
                at,
                team.step + 1,
                team.epoch,
                parent,
                team.lineage,
                entered,
                samples * team.epoch_ends,
                len(x),
                len(team.shares),
                trainings.example().parameter_hash(model),
                psutil.Process().memory_info().rss,
            )
            tell("turn", turn)
    with torch.no_grad():
        tell("loss", nn.functional.cross_entropy(model(made.test_x), made.test_y).item())


def train_apart(exercise: Exercise, tell: Tell, knobs: Any) -> None:
    """By DiLoCo. A step lasts as long as ``knobs`` say at least, whatever others leave of the cores."""
    torch.set_num_threads(1)
    logging.getLogger("frogzmq").addHandler(_Forward(tell))
    made = trainings.make(exercise.training, seed=0)
    model = made.model
    dataset = TensorDataset(made.train_x, made.train_y)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
    team = Team(model, optimizer, job="drill", exchange=DiLoCo(model, every=30, fragments=4, bits=4))
    for x, y in team.batches(dataset, exercise.batch, steps=exercise.inner_steps):
        until = time.monotonic() + exercise.batch * knobs.sample_s
        torch.autograd.backward(nn.functional.cross_entropy(model(x), y))
        optimizer.step()
        optimizer.zero_grad()
        time.sleep(max(0.0, until - time.monotonic()))
        tell("inner", InnerStep((team.epoch, team.indices[0]), progress.waited_s))
    tell("parameters", trainings.example().parameter_hash(model))
    with torch.no_grad():
        tell("loss", nn.functional.cross_entropy(model(made.test_x), made.test_y).item())


def _entered(tally: nn.Parameter, counted: list[int]) -> array[int]:
    assert tally.grad is not None
    if counted:
        expected = torch.zeros(len(tally)).index_fill_(0, torch.tensor(counted), 1 / len(counted))
        torch.testing.assert_close(tally.grad, expected, rtol=1e-6, atol=0)
    return array("I", sorted(counted))
