"""A member's heartbeats are spaced out according to the size of its team, and its timeouts to its load."""

from __future__ import annotations

import pytest

from frogzmq.team.protocol.pacing import MAX_SLOWDOWN, UNPACED_MEMBERS, ListeningClock, Pacer


def sent_in_ten_seconds(team_size: int, *, changing: bool) -> int:
    pacer = Pacer(0.5)
    pacer.team_size = team_size
    sent = 0
    for millisecond in range(10_000):
        if changing:
            pacer.request()
        if pacer.is_due(millisecond / 1000):
            pacer.on_sent(millisecond / 1000)
            sent += 1
    return sent


def test_a_small_team_sends_every_change_at_once() -> None:
    assert sent_in_ten_seconds(UNPACED_MEMBERS, changing=True) == 10_000
    assert sent_in_ten_seconds(UNPACED_MEMBERS, changing=False) == 20


@pytest.mark.parametrize("size", [16, 32, 100])
def test_a_member_of_a_large_team_receives_a_bounded_number_of_heartbeats(size: int) -> None:
    assert (size - 1) * sent_in_ten_seconds(size, changing=True) <= 700


def test_even_the_largest_team_sends_every_two_seconds() -> None:
    assert sent_in_ten_seconds(256, changing=False) == 5


def listen(clock: ListeningClock, seconds: range, echo_delay_s: float) -> float:
    """Tick once a second, and return how far the clock has advanced."""
    before = clock.elapsed_s
    for now in seconds:
        clock.on_echo(now - echo_delay_s)
        clock.tick(now, 0.5)
    return clock.elapsed_s - before


def test_timeouts_are_longer_while_the_peer_is_late() -> None:
    clock = ListeningClock(0.0)
    assert listen(clock, range(1, 11), echo_delay_s=0.7) == 10
    assert listen(clock, range(11, 21), echo_delay_s=1.5) == 5
    assert listen(clock, range(21, 81), echo_delay_s=20) == pytest.approx(60 / MAX_SLOWDOWN)
    assert listen(clock, range(81, 111), echo_delay_s=0.1) < 20
    assert listen(clock, range(111, 121), echo_delay_s=0.1) == 10
