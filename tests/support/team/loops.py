"""A small training script for the members of a team, and the single process that it must be equal to."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import torch
from support.running.waiting import wait_until
from support.team.members import Member, note
from torch import nn
from torch.utils.data import IterableDataset, default_collate

import frogzmq
from frogzmq.diloco import DiLoCo
from frogzmq.hooks import QuantizedState

SAMPLES = 48
BATCH = 12
STEPS_PER_EPOCH = SAMPLES // BATCH
FOREVER = 100_000  # epochs, for a run that the test ends
EXCHANGES = ["exact", "quantized", "diloco"]
GRADIENT_EXCHANGES = EXCHANGES[:2]
X = torch.randn(SAMPLES, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
ROWS = [(x, x.sum().sin(), index) for index, x in enumerate(X)]


class Stream(IterableDataset):
    def __iter__(self) -> Iterator[Any]:
        return iter(ROWS)


@dataclass(frozen=True)
class Flags:
    """Named events that the test shares with members in other processes."""

    directory: Path

    def set(self, name: str) -> None:
        (self.directory / name).touch()

    def is_set(self, name: str) -> bool:
        return (self.directory / name).exists()

    def wait(self, name: str) -> None:
        wait_until(lambda: self.is_set(name), f"the flag {name!r}")


class Step(NamedTuple):
    """What a member notes after each optimizer step."""

    number: int
    epoch: int
    loaded: list[int]
    counted: list[int]
    skipped: list[int]
    size: int  # the number of members, or 0 while catching up


class Result(NamedTuple):
    state: list[float]
    step: int
    is_leader: bool


class Learner:
    """A model, an optimizer with a state, and a scheduler."""

    def __init__(self, norm: bool = False) -> None:
        torch.manual_seed(0)
        middle = nn.BatchNorm1d(6) if norm else nn.Identity()
        self.model = nn.Sequential(nn.Linear(4, 6), middle, nn.Tanh(), nn.Linear(6, 1)).double()
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.05, momentum=0.5)
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.97)

    def loss(self, batch: Any) -> torch.Tensor:
        return nn.functional.mse_loss(self.model(batch[0]).squeeze(1), batch[1])

    def update(self) -> None:
        self.optimizer.step()
        self.scheduler.step()
        self.optimizer.zero_grad()

    def state(self) -> list[float]:
        return [x for each in self.model.state_dict().values() for x in each.reshape(-1).tolist()]


class Trainer(Learner):
    """A learner in a team. ``exchange`` is one of ``EXCHANGES``, and ``options`` are for ``Team``."""

    def __init__(self, exchange: str = "exact", norm: bool = False, **options: Any) -> None:
        super().__init__(norm)
        if exchange == "diloco":
            options["exchange"] = DiLoCo(self.model, every=2)
        else:
            options["exchange"] = QuantizedState(bits=8) if exchange == "quantized" else None
            options["scheduler"] = self.scheduler
        self.team = frogzmq.Team(self.model, self.optimizer, **options)

    def train_on(self, batch: Any) -> None:
        self.team.backward(self.loss(batch))
        self.update()
        self.note_step(batch)

    def note_step(self, batch: Any) -> None:
        team = self.team
        size = len(team.local_batch_sizes)
        note(Step(team.step, team.epoch, batch[2].tolist(), team.global_indices, team.skipped_indices, size))

    def result(self) -> Result:
        return Result(self.state(), self.team.step, self.team.is_leader)


def steps_of(*members: Member) -> list[Step]:
    return [each for member in members for each in member.notes if isinstance(each, Step)]


def global_batches(*members: Member) -> list[Step]:
    """Return one note for each step that had an effect, in order. This does not apply to DiLoCo."""
    by_number = {step.number: step for step in steps_of(*members) if step.counted}
    return [by_number[number] for number in sorted(by_number)]


def single_process_state(batches: Iterable[list[int]], norm: bool = False) -> list[float]:
    learner = Learner(norm)
    for indices in batches:
        learner.loss(default_collate([ROWS[index] for index in indices])).backward()
        learner.update()
    return learner.state()


def check_finished(*members: Member) -> Result:
    """Check that these members ended with the same state and exactly one leader, and return one result."""
    assert [member.error for member in members] == [None] * len(members)
    results = [member.value for member in members]
    assert [result[:2] for result in results] == [results[0][:2]] * len(results), results
    assert sum(result.is_leader for result in results) == 1
    return results[0]


def check_equals_single_process(result: Result, steps: list[Step], exchange: str = "exact") -> None:
    expected = single_process_state(step.counted for step in steps)
    assert result.state == pytest.approx(expected, abs=1e-9 if exchange == "exact" else 0.01)
