"""Bandwidth estimation from throughput samples."""

from __future__ import annotations

from frogzmq.fabric.core.connections.contact import AMPLE_BPS, BandwidthEstimate


def test_estimate_is_the_maximum_of_the_recent_samples() -> None:
    estimate = BandwidthEstimate()
    assert estimate.rate == 0
    for second, rate in enumerate([20e6, 40e6, 38e6, 25e6]):
        estimate.sample(rate, float(second))
        assert estimate.rate == max([20e6, 40e6, 38e6, 25e6][: second + 1])
    estimate.sample(4e6, 6.5)  # The 40 Mbit/s sample is now more than five seconds old.
    assert estimate.rate == 38e6
    estimate.sample(4e6, 30.0)
    assert estimate.rate == 4e6


def test_estimate_of_a_very_fast_link_is_capped() -> None:
    estimate = BandwidthEstimate()
    estimate.sample(9e9, 0.0)
    assert estimate.rate == AMPLE_BPS


def test_much_lower_sample_on_a_saturated_link_resets_the_estimate() -> None:
    estimate = BandwidthEstimate()
    estimate.sample(40e6, 0.0)
    estimate.sample(32e6, 1.0, saturated=True)
    assert estimate.rate == 40e6, "a difference this small is measurement noise"
    estimate.sample(4e6, 2.0)
    assert estimate.rate == 40e6, "another link may have been the bottleneck"
    estimate.sample(4e6, 3.0, saturated=True)
    assert estimate.rate == 4e6


def test_samples_limited_by_pacing_barely_lower_the_estimate() -> None:
    estimate = BandwidthEstimate()
    estimate.sample(40e6, 0.0)
    for second in range(10, 100, 10):
        estimate.sample(0.7 * estimate.rate, float(second), saturated=True, paced=True)
    assert estimate.rate == 32e6
    estimate.sample(4e6, 100.0, saturated=True)
    estimate.sample(3e6, 110.0, saturated=True, paced=True)
    assert estimate.rate > 3e6
    assert estimate.rate <= 4e6
