"""Checks a team on the device: alone, with a second member, and after a resume from a checkpoint.

Rank 0 takes every step a second time in a single process on the CPU, with the team's global batch.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path

import torch
from torch import Tensor

from frogzmq.devices.packing import copy_all, host_copies
from frogzmq.fleet.device_checks.rank import (
    BATCH_SIZE,
    CPU,
    STEPS,
    TIMEOUT_S,
    TOLERANCE,
    WIDTH,
    Rank,
    WrongResult,
    compute_loss,
    make_data,
    make_model,
)
from frogzmq.team.gradients import replica
from frogzmq.team.gradients.buckets import BucketMemory
from frogzmq.team.state.checkpoint import Checkpoint
from frogzmq.team.team import Team

EPOCHS = 1_000_000  # the team is stopped long before
POLL_INTERVAL_S = 0.05

Values = dict[str, Tensor]  # on the CPU, by description


class Training:
    """A model and its optimizer. With another seed than 0, they must get their state from elsewhere."""

    def __init__(self, device: torch.device, seed: int) -> None:
        self.device = device
        self.model = make_model(seed).to(device)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.1, momentum=0.9)
        self._initial = list(make_model().parameters())

    def step(self) -> Values:
        """Run the optimizer, and return what it has used and changed."""
        self.optimizer.step()
        values = {}
        for (name, parameter), initial in zip(self.model.named_parameters(), self._initial, strict=True):
            if parameter.grad is None:
                raise WrongResult("The team leaves out the device's gradients, because they are not finite.")
            values[f"the gradient of {name}"] = parameter.grad.cpu().clone()
            values[f"the momentum of {name}"] = (
                self.optimizer.state[parameter]["momentum_buffer"].cpu().clone()
            )
            values[f"the change of {name}"] = parameter.detach().cpu() - initial.detach()
        self.optimizer.zero_grad(set_to_none=False)
        return values

    def run(self, team: Team, epochs: int) -> Iterator[Values]:
        for step in team.batches(make_data(), BATCH_SIZE, epochs=epochs, micro_batch_size=BATCH_SIZE // 2):
            tokens = 1 + team.step % 2  # the team cannot predict these, so the device rescales the result
            for batch in step:
                team.backward(compute_loss(self.model, batch.to(self.device)), weight=tokens * len(batch))
            yield self.step()


class Reference:
    """The single process.

    Attributes:
        values: The result of its last step.
        difference: The largest relative difference so far.
    """

    def __init__(self, rank: Rank) -> None:
        self._rank = rank
        self._training = Training(CPU, seed=0)
        self._data = make_data()
        self._incomplete_steps = 0
        self.values: Values = {}
        self.difference = 0.0

    def follow(self, team: Team) -> None:
        """Take the team's current step."""
        if len(team.global_indices) < BATCH_SIZE:
            self._incomplete_steps += 1  # one is normal when a member joins
        if self._incomplete_steps > STEPS:
            raise WrongResult("The team leaves out the device's gradients, because they are not finite.")
        torch.autograd.backward(compute_loss(self._training.model, self._data[team.global_indices]))
        self.values = self._training.step()

    def compare(self, when: str, actual: Values, expected: Values) -> None:
        for name, tensor in actual.items():
            difference = self._rank.compare(f"{when}, {name}", tensor, expected[name], TOLERANCE)
            self.difference = max(self.difference, difference)


def _create_team(training: Training, job: str, checkpoint: Path | None) -> Team:
    saved = None if checkpoint is None else Checkpoint(checkpoint)
    return Team(
        training.model, training.optimizer, job=job, timeout=TIMEOUT_S, checkpoint=saved, resume="always"
    )


def _has_both_members(team: Team) -> bool:
    return len(team.local_batch_sizes) == 2 and all(team.local_batch_sizes.values())


def _join(rank: Rank) -> None:
    """Train as rank 1 until the team is stopped, and save each step's values for rank 0."""
    training = Training(rank.device, seed=1)
    team = _create_team(training, "doctor", None)
    while not (rank.directory / "may-join").exists():  # the parent process has a deadline
        time.sleep(POLL_INTERVAL_S)
    for values in training.run(team, EPOCHS):
        if _has_both_members(team):
            torch.save((str(rank.device), values), rank.directory / f"step-{team.step}.pt")


def _train_until_joined(rank: Rank, reference: Reference) -> tuple[int, int, str]:
    """Return the first step that had both members, the number of steps, and the second member's device."""
    training = Training(rank.device, seed=0)
    team = _create_team(training, "doctor", rank.directory / "checkpoint")
    shared_steps: dict[int, Values] = {}
    for values in training.run(team, EPOCHS):
        reference.follow(team)
        reference.compare(f"In step {team.step}", values, reference.values)
        if _has_both_members(team):
            shared_steps[team.step] = reference.values
        elif team.step >= STEPS:
            (rank.directory / "may-join").touch()
            time.sleep(POLL_INTERVAL_S)
        if len(shared_steps) == STEPS:
            team.stop()
    for step, expected in shared_steps.items():
        device, values = torch.load(rank.directory / f"step-{step}.pt", weights_only=True)
        reference.compare(f"On the member that joined, in step {step}", values, expected)
    return min(shared_steps), team.step, device


def _resume(rank: Rank, reference: Reference, saved_steps: int) -> None:
    training = Training(rank.device, seed=2)
    team = _create_team(training, "doctor resumed", rank.directory / "checkpoint")  # without rank 1
    for step, values in enumerate(training.run(team, EPOCHS + 1), saved_steps):
        if team.step != step:
            raise WrongResult(f"The run resumed at step {team.step}, but had stopped at step {saved_steps}.")
        reference.follow(team)
        reference.compare(f"After the resume, in step {step}", values, reference.values)
        if step + 1 == saved_steps + STEPS:
            team.stop()


def _check_packed_copies(rank: Rank) -> None:
    """Copy from a bucket's memory to the device and back: one tensor alone, and several at odd offsets."""
    for dtype in (torch.float16, torch.int64, torch.bool):
        for sizes in ([4099], [1, 3, 0, 5, 4090]):
            expected = (torch.arange(sum(sizes)) % 251).to(dtype)
            parts = BucketMemory().empty(0, sum(sizes), dtype).copy_(expected).split_with_sizes(sizes)
            on_device = [torch.empty_like(part, device=rank.device) for part in parts]
            copy_all(zip(on_device, parts, strict=True))
            returned = torch.cat(list(host_copies(dict(enumerate(on_device))).values()))
            rank.compare(f"A packed copy in {dtype}", returned, expected)


def check_team(rank: Rank) -> str:
    replica.BUCKET_BYTES = 8 * WIDTH * WIDTH  # several buckets, so that copies overlap the backward pass
    if rank.number:
        _join(rank)
        return ""
    _check_packed_copies(rank)
    reference = Reference(rank)
    joined_at, saved_steps, other_device = _train_until_joined(rank, reference)
    _resume(rank, reference, saved_steps)
    return (
        f"{saved_steps + STEPS} steps match one process on the CPU (largest relative difference "
        f"{reference.difference:.1e}). A second member on {other_device} joined at step {joined_at}, and the "
        f"run resumed from a checkpoint at step {saved_steps}."
    )
