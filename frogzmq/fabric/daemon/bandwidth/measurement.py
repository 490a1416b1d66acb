"""Turns samples of acknowledged bytes into measurements of the uplink's bandwidth. Performs no I/O.

A *sample* covers one short interval for all connections. A *measurement* combines the samples of one window
of time in which the uplink was the bottleneck.
"""

from __future__ import annotations

import math
from typing import NamedTuple

WINDOW_S = 1.0  # Busy time per measurement. Acknowledgments arrive in bursts, and some of them are late.
# The first measurement is shorter. Plans need a rate for every uplink, and fast ones are only briefly busy.
FIRST_WINDOW_S = 0.4
# The first samples of a backlog are skipped, because the start of a transfer is latency-bound.
WARMUP_SAMPLES = 2
# The uplink has spare capacity if it was the bottleneck in less than this fraction of the initial samples.
MIN_BOTTLENECK_FRACTION = 0.3
INITIAL_SAMPLES = 15
# A machine that acknowledges this many bytes in one sample is receiving chunks, not just control traffic.
BULK_BYTES = 1 << 16
MIN_PROGRESS_BYTES = 1 << 12  # A lower threshold, which chunks reach even on a very slow uplink.
SATURATED_DELAY_S = 0.025  # queueing delay at which the uplink counts as saturated
# Below this rate, CURVE and compression need little of a core, so they are used even if the CPU is busy.
SLOW_LINK_BPS = 400e6
# A LAN has spare capacity once this many samples in a row have not filled it, or were faster than its last
# measurement by this factor.
STALE_SAMPLES = 15
STALE_FACTOR = 2


class Sample(NamedTuple):
    """What a meter observed during ``elapsed_s``. Machines are identified by IP address."""

    elapsed_s: float
    is_bottleneck: bool  # whether the uplink limited the throughput
    is_queued: bool  # whether the queueing delay to all receivers indicates saturation
    acked_bytes: dict[str, int]  # per machine
    # The part of those bytes on connections without a backlog. Control traffic to other machines continues
    # during one machine's outage, and must not hide that outage.
    acked_without_backlog: int
    queue_delay_s: dict[str, float]  # for machines with a backlog


class RateEstimator:
    """Combines consecutive samples into measurements."""

    def __init__(self) -> None:
        self.saturated = False  # whether the uplink was saturated throughout the last completed measurement
        self._min_delay_s = math.inf  # shortest queueing delay so far
        # Bytes acknowledged while the uplink was the bottleneck, and the duration of those samples.
        self._window_bytes = 0
        self._window_elapsed_s = 0.0
        # Bytes acknowledged and time elapsed since the last significant progress, for detecting an outage.
        self._stalled_bytes = 0
        self._stalled_s = 0.0
        self._window_s = FIRST_WINDOW_S  # busy time that this measurement needs
        self._backlog_streak = 0  # consecutive samples with a backlog
        # Samples taken before the first result, and how many of them found the uplink to be the bottleneck.
        self._num_samples = self._num_bottleneck_samples = 0
        self._last_rate = 0.0
        self._unconfirmed_samples = 0  # consecutive samples of LAN traffic that have not confirmed that rate

    def add(self, sample: Sample, *, is_lan: bool = False) -> float | None:
        """Add a sample. If it completes a measurement, return the rate in bits per second, otherwise None.

        Returns infinity if no rate could be measured because the bottleneck is elsewhere. That happens at
        most once, except for traffic on a LAN. A LAN is rarely full, so a rate that was measured during
        congestion would otherwise never be replaced.
        """
        elapsed_s = sample.elapsed_s
        is_bottleneck = sample.is_bottleneck
        # Samples that contain only control traffic are ignored, because it cannot saturate an uplink.
        informative = is_bottleneck or max(sample.acked_bytes.values(), default=0) >= BULK_BYTES
        if self._num_samples < INITIAL_SAMPLES and informative:
            self._num_samples += 1
            if is_bottleneck:
                self._num_bottleneck_samples += 1
            if (
                self._num_samples == INITIAL_SAMPLES
                and self._num_bottleneck_samples < MIN_BOTTLENECK_FRACTION * INITIAL_SAMPLES
            ):
                return math.inf
        # Without a backlog, the limit was another machine's link or the supply of data to send.
        self._backlog_streak = self._backlog_streak + 1 if is_bottleneck else 0
        if not is_bottleneck or (self._backlog_streak <= WARMUP_SAMPLES and not sample.is_queued):
            return self._expire(sample) if informative and is_lan else None
        self._unconfirmed_samples = 0
        acked_bytes = sum(sample.acked_bytes.values())
        if self._is_outage(acked_bytes - sample.acked_without_backlog, elapsed_s):
            self.discard()
            return None
        self._window_bytes += acked_bytes
        self._window_elapsed_s += elapsed_s
        self._min_delay_s = (
            min(self._min_delay_s, *sample.queue_delay_s.values()) if sample.queue_delay_s else 0.0
        )
        # Wait until the window is complete, and also while a stall could still turn into an outage.
        if self._window_elapsed_s < self._window_s or self._stalled_s:
            return None
        self._num_samples = INITIAL_SAMPLES
        self._window_s = WINDOW_S
        rate = self._last_rate = self._window_bytes * 8 / self._window_elapsed_s
        self._window_bytes = 0
        self._window_elapsed_s = 0.0
        self.saturated = self._min_delay_s >= SATURATED_DELAY_S
        self._min_delay_s = math.inf
        return rate

    def _expire(self, sample: Sample) -> float | None:
        """Handle a sample of LAN traffic that is not measured. A full link confirms a similar rate."""
        rate = 8 * sum(sample.acked_bytes.values()) / sample.elapsed_s
        is_faster = 0 < self._last_rate < rate / STALE_FACTOR
        is_confirmed = sample.is_bottleneck and not is_faster
        self._unconfirmed_samples = 0 if is_confirmed else self._unconfirmed_samples + 1
        if self._unconfirmed_samples < STALE_SAMPLES:
            return None
        self._unconfirmed_samples = 0
        self.discard()
        return math.inf

    def discard(self) -> None:
        """Abandon the measurement in progress, because of an outage or because it is stale."""
        self._backlog_streak = 0
        self._window_bytes = 0
        self._window_elapsed_s = 0.0
        self._min_delay_s = math.inf

    def _is_outage(self, acked_bytes: int, elapsed_s: float) -> bool:
        """Return whether almost nothing has been acknowledged for a whole measurement window.

        That is an outage, which says nothing about the uplink's bandwidth.
        """
        self._stalled_bytes = self._stalled_bytes + acked_bytes
        self._stalled_s = self._stalled_s + elapsed_s
        stalled = self._stalled_bytes < MIN_PROGRESS_BYTES
        if not stalled:
            self._stalled_bytes = 0
            self._stalled_s = 0.0
        return stalled and self._stalled_s >= WINDOW_S
