"""Divides a team's batches into epochs, for frameworks that iterate over a loader once per epoch."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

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
        is_stopping = False
        while self.upcoming() is not None:
            if not is_stopping:
                is_stopping = True
                self._team.stop()
            self._pending = _NOTHING
