"""A configurable training script for the members of a team, and a single-process reference for it."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import nullcontext
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import pytest
import torch
from support.team.members import Member, Members, crash, note, wait_for_members
from torch import nn
from torch.utils.checkpoint import checkpoint

import frogzmq
from frogzmq.diloco import DiLoCo
from frogzmq.hooks import QuantizedState
from frogzmq.team.gradients import replica

EXCHANGES = ("exact", "quantized", "diloco")
ENDLESS = 10**6  # steps or epochs, for a run that ends with team.stop()
BUCKET_BYTES = 64  # so that even a tiny model has several buckets
SAMPLES = 101
BATCH = 16
_rng = torch.Generator().manual_seed(0)
X = torch.randn(SAMPLES, 6, dtype=torch.float64, generator=_rng)
ROWS = [(x, x.sum().sin()) for x in X]


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self) -> Iterator[Any]:
        return iter(ROWS)


class Net(nn.Module):
    """A model with an unused layer, a parameter that is unfrozen later, and a layer that is used twice."""

    def __init__(self, norm: bool, reentrant: bool) -> None:
        super().__init__()
        self.unused = nn.Linear(2, 2)
        self.first = nn.Linear(6, 8)
        self.twice = nn.Linear(8, 8)
        self.norm = nn.BatchNorm1d(8) if norm else nn.Identity()
        self.last = nn.Linear(8, 1)
        self.first.bias.requires_grad_(False)
        self.reentrant = reentrant

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = self.norm(self.first(x))
        for layer in (self.twice, self.twice, self.last):
            x = checkpoint(layer, x.tanh(), use_reentrant=True) if self.reentrant else layer(x.tanh())
        return x.squeeze(1)


@dataclass
class Script:
    """The behavior of one member. The ``*_at`` fields are step numbers; -1 means never."""

    epochs: int = 4
    seed: int = 0
    norm: bool = False
    reentrant: bool = False
    stream: bool = False
    micro_batches: bool = False
    diloco: dict[str, Any] = field(default_factory=dict)
    bits: int = 0
    sample_s: float = 0.0  # Only for the tests of measured speeds.
    kill_at: int = -1  # The process is killed during backward().
    diverge_at: int = -1  # The member changes a parameter behind the team's back.
    leave_at: int = -1  # The member exits its training loop.
    awaits: tuple[int, int] = (-1, 0)  # (step, size): its process waits there for this many members.
    team: dict[str, Any] = field(default_factory=dict)
    loader: dict[str, Any] = field(default_factory=dict)


class Learner:
    """A training loop with gradient clipping, a scheduler and a scaler, written without regard to a team."""

    def __init__(self, script: Script) -> None:
        torch.manual_seed(script.seed)
        self.model = Net(script.norm, script.reentrant).double()
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=0.01, eps=1e-3)
        self.schedule = torch.optim.lr_scheduler.MultiStepLR(self.optimizer, [3, 9, 20], 0.7)
        self.scaler = torch.amp.GradScaler("cpu", init_scale=2.0, growth_interval=9)

    def loss(self, step: int, x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
        if step == 5:
            self.model.first.bias.requires_grad_()
        return self.scaler.scale(nn.functional.mse_loss(self.model(x), y))

    def update(self) -> None:
        self.scaler.unscale_(self.optimizer)
        nn.utils.clip_grad_norm_(self.model.parameters(), 0.5)
        self.scaler.step(self.optimizer)
        self.scaler.update()
        self.schedule.step()
        self.optimizer.zero_grad()

    def flat_state(self) -> list[float]:
        return [x for each in self.model.state_dict().values() for x in each.reshape(-1).tolist()]


def single_process_result(steps: list[list[int]]) -> list[float]:
    """Train in one process on these batches of indices, and return the final state."""
    learner = Learner(Script())
    for step, indices in enumerate(steps):
        learner.loss(step, *torch.utils.data.default_collate([ROWS[index] for index in indices])).backward()
        learner.update()
    return learner.flat_state()


def _kill(script: Script) -> None:
    """Kill this member after its background saves, so that the disk's speed does not affect the test."""
    if isinstance(script.team.get("checkpoint"), frogzmq.Checkpoint):
        script.team["checkpoint"].wait()
    crash()


def _train(script: Script) -> list[float]:
    learner = Learner(script)
    team = frogzmq.Team(
        learner.model,
        learner.optimizer,
        learner.schedule,
        scaler=learner.scaler,
        job="test",
        exchange=QuantizedState(bits=script.bits) if script.bits else None,
        **script.team,
    )
    learner.model.first.weight.register_hook(lambda _: _kill(script) if team.step == script.kill_at else None)
    for x, y in team.batches(Stream() if script.stream else ROWS, BATCH, script.epochs, **script.loader):
        assert torch.equal(x, X[team.indices])
        if team.step == script.leave_at:
            break
        if team.step == script.awaits[0]:
            wait_for_members(team, script.awaits[1])
        time.sleep(len(x) * script.sample_s)
        parts = torch.arange(len(x)).split(3 if script.micro_batches else BATCH)
        for part in parts:
            with nullcontext() if part is parts[-1] else team.no_sync():
                loss = learner.loss(team.step, x[part], y[part])
                team.backward(loss, len(part)) if script.micro_batches else loss.backward()
        learner.update()
        if team.step == script.diverge_at:
            learner.model.last.bias.data += 1
        if team.global_indices:
            row = {"epoch": team.epoch, "indices": team.global_indices, "state": learner.flat_state()}
            note((team.step, row | {"members": len(team.local_batch_sizes), "batch_size": len(x)}))
    return learner.flat_state()


def _train_diloco(script: Script) -> list[float]:
    """Train with DiLoCo. The step numbers in ``script`` count this member's own inner steps."""
    learner = Learner(script)
    outer = DiLoCo(learner.model, **script.diloco)
    team = frogzmq.Team(learner.model, learner.optimizer, job="test", exchange=outer, **script.team)
    for inner_step, (x, y) in enumerate(team.batches(ROWS, BATCH, script.epochs, **script.loader)):
        assert torch.equal(x, X[team.indices])
        if inner_step == script.kill_at:
            _kill(script)
        if inner_step == script.leave_at:
            break
        if inner_step == script.awaits[0]:
            wait_for_members(team, script.awaits[1])
        learner.loss(0, x, y).backward()
        learner.update()
        row = {"epoch": team.epoch, "indices": team.global_indices, "batch_sizes": team.local_batch_sizes}
        note((team._loop.number, row | {"step": team.step}))
    return learner.flat_state()


def train(script: Script) -> list[float]:
    """Run one member, and return its final state."""
    return (_train_diloco if script.diloco else _train)(script)


def _train_in_process(script: Script) -> list[float]:
    replica.BUCKET_BYTES = BUCKET_BYTES
    return train(script)


def start_processes(members: Members, *scripts: Script) -> list[Member]:
    return members.start(*(partial(_train_in_process, script) for script in scripts))


def steps_of(member: Member) -> dict[int, Any]:
    """Return the last row for each step, of a member whose notes are ``(step, row)``."""
    return dict(member.notes)


def check_training(
    *finished: Member, epochs: int = 4, before: dict[int, Any] | None = None, exact: bool = True
) -> None:
    """Check that the members agree after every step and used each sample once per epoch.

    ``before`` holds the steps of an earlier run. With ``exact``, also compare with single-process training.
    """
    steps: dict[int, Any] = {}
    for member in finished:
        for step, row in steps_of(member).items():
            assert row["state"] == steps.setdefault(step, row)["state"], f"step {step}"
    steps = (before or {}) | steps
    rows = [steps[step] for step in range(len(steps))]
    for epoch in range(epochs):
        assert sorted(i for row in rows if row["epoch"] == epoch for i in row["indices"]) == [*range(SAMPLES)]
    assert max(len(row["indices"]) for row in rows) == BATCH
    assert [member.value for member in finished] == [rows[-1]["state"]] * len(finished)
    if exact:
        assert finished[0].value == pytest.approx(
            single_process_result([row["indices"] for row in rows]), abs=1e-9
        )


def loss_of(flat_state: list[float], script: Script) -> float:
    model = Learner(script).model.eval()
    values = iter(flat_state)
    for tensor in model.state_dict().values():
        tensor.view(-1).copy_(torch.tensor([next(values) for _ in range(tensor.numel())]))
    return (model(X) - X.sum(1).sin()).square().mean().item()


def check_diloco_training(survivors: list[Member], crashed: Member, script: Script) -> None:
    """Check that the survivors agree, have learned, and with the crashed member have used every batch."""
    assert [member.error or member.value for member in survivors] == [survivors[0].value] * len(survivors)
    assert loss_of(survivors[0].value, script) < loss_of(Learner(script).flat_state(), script)
    batches = {number: row for member in survivors for number, row in steps_of(member).items()}
    assert len(batches) == sum(len(member.notes) for member in survivors)
    assert all(member.notes for member in survivors)
    trained = [(row["epoch"], i) for row in (steps_of(crashed) | batches).values() for i in row["indices"]]
    assert sorted(trained) == [(epoch, i) for epoch in range(script.epochs) for i in range(SAMPLES)]


def make_exchange(kind: str, model: nn.Module) -> Any:
    """Return the ``exchange`` argument for one of ``EXCHANGES``."""
    if kind == "diloco":
        return DiLoCo(model, every=2)
    return QuantizedState(bits=8) if kind == "quantized" else None


def stop_once_joined(team: frogzmq.Team, size: int, shared_steps: list[int]) -> None:
    """End the run after a few steps with ``size`` members. Call it after each step, with the same list."""
    if len(team.local_batch_sizes) < size:
        time.sleep(0.02)  # leaves the processors to the member that is starting
        return
    shared_steps.append(team.step)
    if len(shared_steps) == 4:
        team.stop()
