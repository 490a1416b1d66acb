"""Keeps a large or overloaded team stable: it bounds the heartbeat traffic, and extends the timeouts."""

from __future__ import annotations

import math

UNPACED_MEMBERS = 5  # in a team of up to this size, every change is sent at once
CHANGES_PER_INTERVAL = 25  # about how many heartbeats a member of a larger team receives per base interval
MAX_INTERVAL_FACTOR = 4  # the longest interval, as a multiple of the base interval
MAX_TICK_GAP_S = 1.0  # for the rest of a longer gap between ticks, this process was suspended or overloaded
TOLERATED_LAG_S = 0.5  # if this member's heartbeats take longer to return from its peer, the machine is busy
MAX_SLOWDOWN = 6.0  # the largest factor by which a busy machine extends its timeouts
SLOWDOWN_HALF_LIFE_S = 10.0


class Pacer:
    """Schedules one member's heartbeats, and decides which of them carry its setups.

    Every heartbeat goes to all members, so a larger team sends less often. Changes that occur within the
    minimum gap share one heartbeat, which loses nothing because it has the member's full state.

    Attributes:
        team_size: The number of present processes, including this one.
    """

    def __init__(self, base_interval_s: float) -> None:
        self.team_size = 1
        self._base_interval_s = base_interval_s
        self._sent_at = -math.inf
        self._is_requested = False
        self._setups_sent_at = -math.inf
        self._setups_due_at = math.inf

    @property
    def gap_s(self) -> float:
        """The minimum time between two heartbeats. It grows with the team until it equals the interval."""
        factor = max(self.team_size - UNPACED_MEMBERS, 0) / CHANGES_PER_INTERVAL
        return self._base_interval_s * min(factor, MAX_INTERVAL_FACTOR)

    @property
    def interval_s(self) -> float:
        """The time between two heartbeats if nothing changes."""
        return min(self._base_interval_s + 3 * self.gap_s, self._base_interval_s * MAX_INTERVAL_FACTOR)

    @property
    def delay_s(self) -> float:
        """How much longer than in a small team it can take until the others' reaction to a change arrives."""
        return 2 * (self.interval_s - self._base_interval_s)

    def request(self) -> None:
        """Make a heartbeat due as soon as the minimum gap allows."""
        self._is_requested = True

    def on_new_member(self) -> None:
        """Schedule the setups. They are large, so members that arrive together share one copy."""
        self.team_size += 1
        self._setups_due_at = self._setups_sent_at + self.interval_s - self._base_interval_s

    def on_setups_requested(self, now: float) -> None:
        """Schedule the setups, unless the request was probably sent before the last copy had arrived."""
        if now >= self._setups_sent_at + self.interval_s:
            self._setups_due_at = now

    def are_setups_due(self, now: float) -> bool:
        return now >= self._setups_due_at

    def is_due(self, now: float) -> bool:
        is_urgent = self._is_requested or self.are_setups_due(now)
        return now >= self._sent_at + (self.gap_s if is_urgent else self.interval_s)

    def on_sent(self, now: float) -> None:
        self._sent_at = now
        self._is_requested = False
        if self.are_setups_due(now):
            self._setups_sent_at = now
            self._setups_due_at = math.inf


class ListeningClock:
    """The clock by which a member judges whether others are late. It runs slower on a busy machine.

    The peer returns each of the member's heartbeats to it. If that *echo* is late, the others' heartbeats are
    late for the same reason. A network failure does not delay the echo, so it is detected as fast as ever.

    Attributes:
        elapsed_s: The time on this clock.
    """

    def __init__(self, now: float) -> None:
        self.elapsed_s = 0.0
        self._ticked_at = now
        self._echo_sent_at = math.inf
        self._slowdown = 1.0

    def on_echo(self, sent_at: float) -> None:
        self._echo_sent_at = sent_at

    def tick(self, now: float, heartbeat_interval_s: float) -> None:
        gap_s, self._ticked_at = now - self._ticked_at, now
        lag_s = now - self._echo_sent_at - heartbeat_interval_s
        remembered = self._slowdown * 0.5 ** (gap_s / SLOWDOWN_HALF_LIFE_S)
        self._slowdown = min(max(1.0, remembered, lag_s / TOLERATED_LAG_S), MAX_SLOWDOWN)
        self.elapsed_s += min(gap_s, MAX_TICK_GAP_S) / self._slowdown
