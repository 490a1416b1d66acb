"""Measures a member's speed, and the durations that it reports to the team."""

from __future__ import annotations

import time
from collections import deque
from statistics import median_high

from frogzmq.team.context import TeamContext

TIMED_STEPS = 3  # the speed is the median of this many steps, so a single slow step changes no share


class StepTimer:
    """Times one member's steps.

    Attributes:
        measurements: The number of steps in which its speed was measured.
        step_s: The time between the ends of its last two exchanges.
        waited_s: The duration of the last one.
    """

    def __init__(self, context: TeamContext) -> None:
        self._context = context
        self._speeds: deque[float] = deque(maxlen=TIMED_STEPS)
        self._was_idle = False  # since the last measurement
        self._started_at = 0.0  # by `perf_counter`, because `monotonic` can have 15 ms steps on Windows
        self._exchange_started_at = 0.0
        self._exchange_ended_at = context.clock()
        self.measurements = 0
        self.step_s = 0.0
        self.waited_s = 0.0

    @property
    def speed(self) -> float:
        """The average samples per second, or 0 if that is unknown."""
        return median_high(self._speeds) if self._speeds else 0.0

    def start_step(self) -> None:
        self._started_at = time.perf_counter()

    def end_work(self, cost: float) -> None:
        """Record that the step's gradient is complete. An idle member has a ``cost`` of 0."""
        if cost:
            if self._was_idle:  # the earlier measurements are old
                self._speeds.clear()
            self._speeds.append(self._context.speed(cost, time.perf_counter() - self._started_at))
            self.measurements += 1
        self._was_idle = not cost

    def start_exchange(self) -> None:
        self._exchange_started_at = self._context.clock()

    def end_exchange(self) -> None:
        now = self._context.clock()
        self.step_s, self.waited_s = now - self._exchange_ended_at, now - self._exchange_started_at
        self._exchange_ended_at = now
