"""Estimates of links and lines."""

from __future__ import annotations

from frogzmq.core.connections.contact import AMPLE_BPS, BandwidthEstimate


def test_a_line_takes_the_most_that_was_seen_of_late() -> None:
    line = BandwidthEstimate()
    assert line.rate == 0
    for second, rate in enumerate([20e6, 40e6, 38e6, 25e6]):
        line.sample(rate, float(second))
        assert line.rate == max([20e6, 40e6, 38e6, 25e6][: second + 1])
    line.sample(4e6, 6.5)  # it was 40 Mbit/s more than five seconds ago
    assert line.rate == 38e6
    line.sample(4e6, 30.0)
    assert line.rate == 4e6


def test_an_idle_line_is_remembered_and_a_very_fast_one_is_one_of_many() -> None:
    line = BandwidthEstimate()
    line.sample(9e9, 0.0)
    assert line.rate == AMPLE_BPS


def test_a_full_line_that_takes_far_less_has_changed() -> None:
    line = BandwidthEstimate()
    line.sample(40e6, 0.0)
    line.sample(32e6, 1.0, saturated=True)
    assert line.rate == 40e6, "measurements differ by as much"
    line.sample(4e6, 2.0)
    assert line.rate == 40e6, "another line may have been the limit"
    line.sample(4e6, 3.0, saturated=True)
    assert line.rate == 4e6


def test_what_left_as_slowly_as_it_was_let_go_hardly_lowers_the_estimate() -> None:
    line = BandwidthEstimate()
    line.sample(40e6, 0.0)
    for second in range(10, 100, 10):
        line.sample(0.7 * line.rate, float(second), saturated=True, paced=True)
    assert line.rate == 32e6
    line.sample(4e6, 100.0, saturated=True)
    line.sample(3e6, 110.0, saturated=True, paced=True)
    assert line.rate > 3e6
    assert line.rate <= 4e6
