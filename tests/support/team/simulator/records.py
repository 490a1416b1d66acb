"""The training states of simulated members, and the invariants that they must keep."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple

from frogzmq.errors import InternalError
from frogzmq.fabric.wire.team import Position, StepReport
from frogzmq.team import schedule
from frogzmq.team.schedule import Spans


class InvariantViolation(InternalError):
    """A simulated team has done something that a team must never do."""


def require(condition: object, text: str) -> None:
    if not condition:
        raise InvariantViolation(text)


@dataclass(frozen=True, eq=False)
class History:
    """A training state: the last step that led to it. Equal states are the same object."""

    parent: History | None
    epoch: int
    counted: Spans
    skipped: Spans
    label: str  # distinguishes steps that used the same samples

    def __iter__(self) -> Iterator[History]:
        """Yield this state and all earlier ones."""
        state: History | None = self
        while state is not None:
            yield state
            state = state.parent


class Snapshot(NamedTuple):
    """A state, or the result of the step or evaluation that led to it."""

    position: Position
    history: History
    updates: bool = True
    stop: int = 0


class Contribution(NamedTuple):
    """What a member sends in an exchange. ``history`` is the state on which it computed its gradient."""

    history: History
    is_evaluation: bool
    computed: Spans
    skipped: bool
    timing: StepReport
    stop: int


def check_samples(snapshot: Snapshot, samples: int) -> None:
    """Check that each sample was counted or skipped once per epoch, or is still in the pool."""
    position = snapshot.position
    used: dict[int, list[int]] = {epoch: [] for epoch in range(position.epoch + 1)}
    for step in snapshot.history:
        used[step.epoch] += schedule.positions(step.counted + step.skipped)
    used[position.epoch] += schedule.positions(schedule.intersection(position.pool, [(0, samples)]))
    for epoch, positions in used.items():
        require(
            sorted(positions) == list(range(samples)), f"Epoch {epoch} used the samples {sorted(positions)}."
        )
    require(len(list(snapshot.history)) == position.step + 1, "The state has the wrong number of steps.")
