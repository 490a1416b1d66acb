"""Shard sizes per machine: they match worked examples, and no other split is faster."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from frogzmq.fabric.core.plan.shares import TOTAL_SHARES, owner_shares, rooted_shares


def all_reduce_time(rates: list[float], shares: list[float]) -> float:
    """Return the time that the slowest machine needs for an all-reduce of a tensor of size 1."""
    total = sum(shares)
    n = len(rates)
    return max((1 + (n - 2) * share / total) / rate for rate, share in zip(rates, shares, strict=True))


@pytest.mark.parametrize("rates", [[], [5.0], [5.0, 1.0], [3.0, 3.0, 3.0], [0.0, 0.0, 0.0, 0.0]])
def test_shares_are_equal_with_equal_rates_or_fewer_than_three_machines(rates: list[float]) -> None:
    assert owner_shares(rates) is None


@pytest.mark.parametrize(
    ("rates", "shares"),
    [
        ([20, 40, 40], [0, 2048, 2048]),  # The slow link is saturated by its machine's own contribution.
        ([20, 30, 40, 50], [0, 683, 1365, 2048]),  # Proportional to the spare bandwidth: 10, 20, 30.
        ([10, 0, 0], [0, 2048, 2048]),  # Only the slow machine reports its bandwidth.
        ([40, 50, 50], [585, 1756, 1755]),  # All are needed: T = 4 / 140, so T * rate - 1 = 1/7, 3/7, 3/7.
    ],
)
def test_shares_match_worked_examples(rates: list[float], shares: list[int]) -> None:
    computed = owner_shares(rates)
    assert computed is not None
    assert sum(computed) == TOTAL_SHARES
    assert computed == pytest.approx(shares, abs=2)


RATES = st.lists(st.floats(1.0, 1000.0), min_size=3, max_size=8)


@given(RATES, st.data())
def test_no_other_shares_are_faster(rates: list[float], data: st.DataObject) -> None:
    computed = owner_shares(rates)
    if computed is None:
        return
    assert len(computed) == len(rates)
    assert min(computed) >= 0
    assert sum(computed) == TOTAL_SHARES
    best = all_reduce_time(rates, list(map(float, computed)))
    size = len(rates)
    others = [1.0] * size, data.draw(st.lists(st.floats(0.01, 1.0), min_size=size, max_size=size))
    for other in others:
        assert best <= all_reduce_time(rates, list(other)) * (
            1 + 4 * size / TOTAL_SHARES * max(rates) / min(rates)
        )


@given(RATES)
def test_shares_grow_with_the_rate_and_are_scale_invariant(rates: list[float]) -> None:
    computed = owner_shares(rates)
    doubled = owner_shares([rate * 2 for rate in rates])
    assert computed == doubled
    if computed is not None:
        for i, rate in enumerate(rates):
            for j, other in enumerate(rates):
                # One machine gets the rounding remainder.
                assert rate > other or computed[i] <= computed[j] + len(rates)


def test_shares_of_rooted_collectives_are_proportional_to_the_rates():
    assert rooted_shares([10.0, 30.0]) is None
    assert rooted_shares([10.0, 10.0, 10.0]) is None
    # An unknown rate counts as the fastest one.
    assert rooted_shares([10.0, 30.0, 0.0, 24.0]) == [435, 1309, 1307, 1045]
