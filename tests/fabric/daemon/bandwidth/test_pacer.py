"""The pacer's sending rate, on a simulated link whose queue grows if the rate exceeds its bandwidth."""

from __future__ import annotations

import math

from hypothesis import given
from hypothesis import strategies as st

from frogzmq.fabric.core.connections.contact import BandwidthEstimate
from frogzmq.fabric.daemon.bandwidth.scheduler import MAX_LONG_QUEUE_SAMPLES, PACING_PAUSE_S, Pacer

STEP_S = 0.1
QUEUE_S = 0.1


def simulate(pacer: Pacer, capacity: float, measured: float, lag: int, seconds: float) -> tuple[float, float]:
    """Send continuously over a link with a bandwidth of ``capacity`` bytes per second.

    The pacer sees the queueing delay ``lag`` samples late. Returns the link's utilization and its mean
    queueing delay, both over the second half of the run.
    """
    queue = 0.0
    queues = [0.0] * lag
    throughput = list[float]()
    for step in range(int(seconds / STEP_S)):
        offered = min(pacer.rate, 3 * capacity)
        used = min(offered + queue * capacity / STEP_S, capacity)
        queue = min(max(queue + (offered / capacity - 1) * STEP_S, 0.0), QUEUE_S)
        queues.append(queue)
        throughput.append(used)
        pacer.step(step * STEP_S, queues[-1 - lag], measured, backlogged=True)
    half = len(throughput) // 2
    return sum(throughput[half:]) / half / capacity, sum(queues[-half:]) / half


@given(st.floats(1e5, 1e9), st.sampled_from([0.8, 0.9, 1.0, 1.1, 1.3]), st.integers(0, 2))
def test_link_is_saturated_with_a_short_queue(capacity: float, estimate_factor: float, lag: int) -> None:
    """This also holds if the bandwidth estimate is wrong, or if a long RTT delays the feedback."""
    used, queue = simulate(Pacer(), capacity, estimate_factor * capacity, lag, 20.0)
    assert used > 0.93
    assert queue < 0.075


def test_rate_follows_an_increase_in_bandwidth() -> None:
    pacer = Pacer()
    simulate(pacer, 1e6, 1e6, 1, 10.0)
    used, _ = simulate(pacer, 10e6, 1e6, 1, 40.0)
    assert used > 0.9, "an old estimate must not cap the rate forever"


def test_pacing_pauses_if_other_traffic_fills_the_queue() -> None:
    pacer = Pacer()
    now = 0.0
    for _ in range(MAX_LONG_QUEUE_SAMPLES + 1):
        assert pacer.rate == math.inf or pacer.rate < 1e6
        now += STEP_S
        pacer.step(now, QUEUE_S, 1e6, backlogged=True)
    assert pacer.rate == math.inf
    pacer.step(now + PACING_PAUSE_S + STEP_S, 0.02, 1e6, backlogged=True)
    assert pacer.rate < math.inf


def test_increase_in_rtt_does_not_cause_a_downward_spiral() -> None:
    """Throughput that is limited by pacing must not become the next bandwidth estimate."""
    pacer = Pacer()
    estimate = BandwidthEstimate()
    estimate.sample(8e6, 0.0)
    for step in range(1, 2000):
        now = step * STEP_S
        pacer.step(now, 0.05, estimate.rate / 8, backlogged=True)
        if step % 10 == 0:
            throughput = min(pacer.rate, 1e6)
            estimate.sample(throughput * 8, now, saturated=True, paced=pacer.was_bottleneck(throughput))
    assert pacer.rate > 0.6e6


def test_large_chunks_are_not_mistaken_for_congestion() -> None:
    """A 1 MiB chunk occupies the queue of a 100 Mbit/s link for 84 ms, regardless of the pacing rate."""
    pacer = Pacer()
    estimate = BandwidthEstimate()
    capacity = 12.5e6
    chunk = 1 << 20
    estimate.sample(capacity * 8, 0.0)
    for step in range(1, 600):
        now = step * STEP_S
        pacer.step(now, chunk / capacity / 2, estimate.rate / 8, backlogged=True, largest_chunk=chunk)
        if step % 10 == 0:
            throughput = min(pacer.rate, capacity)
            estimate.sample(throughput * 8, now, saturated=True, paced=pacer.was_bottleneck(throughput))
    assert pacer.rate >= capacity


def test_rate_is_bounded_if_the_queue_stays_empty() -> None:
    """If the TCP connections are the bottleneck, no queue builds up, and the rate could grow forever."""
    pacer = Pacer()
    for step in range(5000):
        pacer.step(step * STEP_S, 0.0, 1e6, backlogged=True)
    assert pacer.rate < 20e6


def test_pacing_resumes_after_other_traffic_stops() -> None:
    """While pacing is paused, our own chunks fill the queue. That must not extend the pause."""
    pacer = Pacer()
    paced = 0
    for step in range(600):
        pacer.step(step * STEP_S, QUEUE_S if pacer.rate > 1e6 or step < 30 else 0.0, 1e6, backlogged=True)
        paced += pacer.rate < math.inf
    assert paced > 400
