"""Measures a member's speed, and the durations that it reports to the team."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Sequence
from statistics import median_high, median_low

from frogzmq.fabric.wire.team import StreamingPace
from frogzmq.streaming.stream import WeightStream
from frogzmq.team.context import TeamContext
from frogzmq.team.schedule import Pace

TIMED_STEPS = 3  # the speed is the median of this many steps, so a single slow step changes no share


class StepTimer:
    """Times one member's steps. ``streams`` are those of its model's weights.

    Attributes:
        measurements: The number of steps in which its speed was measured.
        step_s: The time between the ends of its last two exchanges.
        waited_s: The duration of the last one.
        overhead_s: The part of ``step_s`` outside the exchange that a single process would not need.
    """

    def __init__(self, context: TeamContext, streams: Sequence[WeightStream], micro_batch_size: int) -> None:
        self._context = context
        self._streams = streams
        self._micro_batch_size = micro_batch_size
        self._paces: deque[Pace] = deque(maxlen=TIMED_STEPS)  # only if there are streams
        self._stream_times_at_start = 0.0, 0.0
        self._speeds: deque[float] = deque(maxlen=TIMED_STEPS)
        self._was_idle = False  # since the last measurement
        self._started_at = 0.0  # by `perf_counter`, because `monotonic` can have 15 ms steps on Windows
        self._exchange_started_at = 0.0
        self._exchange_ended_at = context.clock()
        self.measurements = 0
        self.step_s = 0.0
        self.waited_s = 0.0
        self.overhead_s = 0.0
        self._next_overhead_s = 0.0

    @property
    def speed(self) -> float:
        """The average samples per second, or 0 if that is unknown."""
        return median_high(self._speeds) if self._speeds else 0.0

    @property
    def pace(self) -> StreamingPace | None:
        """The timing of a member that streams weights, once it has been measured."""
        if not self._paces:
            return None
        return StreamingPace(
            speed=median_high(pace.speed for pace in self._paces),
            fixed_s=median_low(pace.fixed_s for pace in self._paces),
            micro_batch_size=self._micro_batch_size,
        )

    def start_step(self) -> None:
        self._started_at = time.perf_counter()
        self._stream_times_at_start = self._stream_times()

    def restart_step(self, micro_batch_size: int) -> None:
        """Record that the step's work so far was discarded, and begins again in smaller micro-batches."""
        self.add_overhead(time.perf_counter() - self._started_at)
        self._micro_batch_size = micro_batch_size
        self.start_step()

    def exclude(self, seconds: float) -> None:
        """Record overhead that has interrupted the step's work."""
        self.add_overhead(seconds)
        self._started_at += seconds

    def add_overhead(self, seconds: float) -> None:
        self._next_overhead_s += seconds

    def _stream_times(self) -> tuple[float, float]:
        """Return the total time of the waits for weights, and that of their reads."""
        streams = self._streams
        return sum(stream.waited_s for stream in streams), sum(stream.busy_s for stream in streams)

    def end_work(self, cost: float, samples: int) -> None:
        """Record that the step's gradient is complete. An idle member has a ``cost`` of 0."""
        if cost:
            if self._was_idle:  # the earlier measurements are old
                self._speeds.clear()
                self._paces.clear()
            elapsed_s = time.perf_counter() - self._started_at
            self._speeds.append(self._context.speed(cost, elapsed_s))
            if self._streams:
                self._paces.append(self._measure_pace(cost, samples, elapsed_s))
            self.measurements += 1
        self._was_idle = not cost

    def _measure_pace(self, cost: float, samples: int, elapsed_s: float) -> Pace:
        # Every duration passes through the context, so scripted speeds lead to the same plans in every run.
        speed_of, size = self._context.speed, self._micro_batch_size
        times = zip(self._stream_times(), self._stream_times_at_start, strict=True)
        waited_s, busy_s = (now - before for now, before in times)
        micro_batches = -(-samples // size)
        ideal = Pace(speed_of(cost, elapsed_s - waited_s), 1 / speed_of(micro_batches, busy_s), size)
        # Reads and computation never overlap fully, so both are stretched until they explain the step's time.
        stretch = cost / speed_of(cost, elapsed_s) / ideal.seconds(cost, samples)
        return Pace(ideal.speed / stretch, ideal.fixed_s * stretch, size)

    def start_exchange(self) -> None:
        self._exchange_started_at = self._context.clock()

    def end_exchange(self) -> None:
        now = self._context.clock()
        self.step_s, self.waited_s = now - self._exchange_ended_at, now - self._exchange_started_at
        self._exchange_ended_at = now
        self.overhead_s, self._next_overhead_s = self._next_overhead_s, 0.0
