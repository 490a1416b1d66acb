"""Divides the batches of one view among its members."""

from __future__ import annotations

from frogzmq.team import schedule
from frogzmq.team.protocol.events import View
from frogzmq.team.schedule import Spans


class BatchPlanner:
    """All members of a view create a planner and give it the same inputs, so they get the same plans.

    Attributes:
        speeds: The samples per second of each member, by which batches are currently divided.
    """

    def __init__(self, view: View, batch_size: int, min_share: int) -> None:
        self.view = view
        self.speeds = [member.beat.performance.speed for member in view.members]
        self._held = [member.status.held for member in view.members]
        self._batch_size = batch_size
        self._min_share = min_share

    def assign(self, pool: Spans) -> list[Spans]:
        """Return each member's samples for the next step."""
        return schedule.assign(pool, self._batch_size, self.speeds, self._min_share, self._held)

    def forecast(self, pool: Spans) -> list[Spans]:
        """Return each member's samples for a later step, assuming that the speeds stay the same."""
        return schedule.assign(pool, self._batch_size, self.speeds, self._min_share)

    def complete_step(self, measured_speeds: list[float]) -> None:
        self.speeds = schedule.rebalance(self._batch_size, self.speeds, measured_speeds, self._min_share)
        self._held = []

    def shares(self) -> list[int]:
        """Return each member's part of a full batch."""
        return schedule.shares(self._batch_size, self.speeds, self._min_share)
