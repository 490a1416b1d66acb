"""Maps a team's steps to a framework's epochs and schedules. With DiLoCo, `team.step` skips numbers."""

from __future__ import annotations

import warnings
from collections.abc import Iterator
from typing import Any

from torch.optim.lr_scheduler import OneCycleLR

from frogzmq.team.team import Team

_NOTHING = object()


class Epochs:
    """Iterates over the result of ``team.batches()`` one epoch at a time.

    Taking a batch from a team starts the next step, and other members may copy the state from then on. With
    averaged gradients, an epoch therefore ends without looking ahead, so that the framework's end-of-epoch
    work belongs to the epoch's last step. With DiLoCo, it ends when a batch of a later epoch arrives.
    """

    def __init__(self, team: Team, batches: Iterator[Any], uses_diloco: bool) -> None:
        self._team = team
        self._batches = batches
        self._uses_diloco = uses_diloco
        self._pending: Any = _NOTHING
        self.is_finished = False

    def upcoming(self) -> int | None:
        """Start the next step unless one is pending. Return its epoch, or None if the run is over.

        The first call joins the team, and may load another member's state or a checkpoint.
        """
        if self._pending is _NOTHING and not self.is_finished:
            self._pending = next(self._batches, _NOTHING)
            self.is_finished = self._pending is _NOTHING
        return None if self.is_finished else self._team.epoch

    def batches(self, epoch: int) -> Iterator[Any]:
        """Yield this member's batches until ``epoch`` is over. There are none if the team is past it.

        Batches of earlier epochs, which a rollback or a rescheduled DiLoCo batch can cause, are included.
        """
        while (upcoming := self.upcoming()) is not None and upcoming <= epoch:
            batch, self._pending = self._pending, _NOTHING
            yield batch
            if not self._uses_diloco and upcoming == epoch and self._team.is_epoch_end:
                return

    def finish(self) -> None:
        """End the team's loop after the framework's, so that all members have the final state.

        If the framework stopped early, this stops the run on all members. Steps that the team still takes are
        skipped by this member.
        """
        if self.upcoming() is not None:
            self._team.stop()
        while self.upcoming() is not None:
            self._pending = _NOTHING


def advance_scheduler(scheduler: Any, step: int) -> None:
    """Step a per-step scheduler until it has the learning rate for ``step``. It never moves backward."""
    if isinstance(scheduler, OneCycleLR):
        step = min(step, scheduler.total_steps - 1)
    with warnings.catch_warnings():  # a joining member has not run its optimizer yet, which torch warns of
        warnings.filterwarnings("ignore", message=r".*`lr_scheduler\.step\(\)`")
        for _ in range(step - scheduler.last_epoch):
            scheduler.step()


def passed_multiple(previous: int, current: int, interval: int) -> bool:
    """Return whether a multiple of ``interval`` lies after ``previous`` and at or before ``current``."""
    return interval > 0 and current // interval > previous // interval
