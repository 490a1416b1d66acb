"""How fast chunks leave, on a line whose queue fills where more comes than it takes."""

from __future__ import annotations

import math

from hypothesis import given
from hypothesis import strategies as st

from frogzmq.core.connections.contact import BandwidthEstimate
from frogzmq.daemon.bandwidth.scheduler import MAX_LONG_QUEUE_SAMPLES, PACING_PAUSE_S, Pacer

STEP_S = 0.1
QUEUE_S = 0.1


def drive(pace: Pacer, takes: float, measured: float, late: int, seconds: float) -> tuple[float, float]:
    """Send all the time over a line that takes ``takes`` bytes per second.

    ``late``: readings until its queue is seen. Returns the part of the line that was used in the second half,
    and the mean queue meanwhile.
    """
    queue = 0.0
    queues = [0.0] * late
    left = list[float]()
    for step in range(int(seconds / STEP_S)):
        comes = min(pace.rate, 3 * takes)
        used = min(comes + queue * takes / STEP_S, takes)
        queue = min(max(queue + (comes / takes - 1) * STEP_S, 0.0), QUEUE_S)
        queues.append(queue)
        left.append(used)
        pace.step(step * STEP_S, queues[-1 - late], measured, backlogged=True)
    half = len(left) // 2
    return sum(left[half:]) / half / takes, sum(queues[-half:]) / half


@given(st.floats(1e5, 1e9), st.sampled_from([0.8, 0.9, 1.0, 1.1, 1.3]), st.integers(0, 2))
def test_the_line_is_full_and_its_queue_short(takes: float, known: float, late: int) -> None:
    """Also where it was measured badly, and on long paths."""
    used, queue = drive(Pacer(), takes, known * takes, late, 20.0)
    assert used > 0.93
    assert queue < 0.075


def test_a_line_that_becomes_faster_is_used() -> None:
    pace = Pacer()
    drive(pace, 1e6, 1e6, 1, 10.0)
    used, _ = drive(pace, 10e6, 1e6, 1, 40.0)
    assert used > 0.9, "what was measured once must not bind for ever"


def test_where_somebody_else_fills_the_queue_connections_fight_for_their_part() -> None:
    pace = Pacer()
    now = 0.0
    for _ in range(MAX_LONG_QUEUE_SAMPLES + 1):
        assert pace.rate == math.inf or pace.rate < 1e6
        now += STEP_S
        pace.step(now, QUEUE_S, 1e6, backlogged=True)
    assert pace.rate == math.inf
    pace.step(now + PACING_PAUSE_S + STEP_S, 0.02, 1e6, backlogged=True)
    assert pace.rate < math.inf


def test_a_path_that_has_become_longer_does_not_slow_it_down_ever_more() -> None:
    """What leaves as slowly as it is let go says nothing of the line, but would be measured next."""
    pace = Pacer()
    line = BandwidthEstimate()
    line.sample(8e6, 0.0)
    for step in range(1, 2000):
        now = step * STEP_S
        pace.step(now, 0.05, line.rate / 8, backlogged=True)
        if step % 10 == 0:
            left = min(pace.rate, 1e6)
            line.sample(left * 8, now, saturated=True, paced=pace.was_bottleneck(left))
    assert pace.rate > 0.6e6


def test_large_chunks_are_not_taken_for_a_full_line() -> None:
    """A chunk of 1 MiB stands in the queue of a line of 100 Mbit/s for 84 ms, however slowly they leave."""
    pace = Pacer()
    line = BandwidthEstimate()
    takes = 12.5e6
    chunk = 1 << 20
    line.sample(takes * 8, 0.0)
    for step in range(1, 600):
        now = step * STEP_S
        pace.step(now, chunk / takes / 2, line.rate / 8, backlogged=True, largest_chunk=chunk)
        if step % 10 == 0:
            left = min(pace.rate, takes)
            line.sample(left * 8, now, saturated=True, paced=pace.was_bottleneck(left))
    assert pace.rate >= takes


def test_a_queue_that_stays_empty_is_no_reason_to_send_ever_faster() -> None:
    """Connections that are the limit leave none, and what would be let go has no end."""
    pace = Pacer()
    for step in range(5000):
        pace.step(step * STEP_S, 0.0, 1e6, backlogged=True)
    assert pace.rate < 20e6


def test_after_somebody_else_has_left_the_queue_it_is_kept_short_again() -> None:
    """While nothing is held back our own chunks fill it."""
    pace = Pacer()
    paced = 0
    for step in range(600):
        pace.step(step * STEP_S, QUEUE_S if pace.rate > 1e6 or step < 30 else 0.0, 1e6, backlogged=True)
        paced += pace.rate < math.inf
    assert paced > 400
