"""Owner shares: worked out by hand for small cases, and never worse than any other choice."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from frogzmq.core.plan import (
    MIN_TURN_BYTES,
    TOTAL_SHARES,
    UNKNOWN_RATE_TURN_BYTES,
    min_turn_bytes,
    owner_shares,
    rooted_shares,
)


def seconds(rates: list[float], shares: list[float]) -> float:
    """Time of the slowest machine for a tensor of one unit."""
    total = sum(shares)
    n = len(rates)
    return max((1 + (n - 2) * share / total) / rate for rate, share in zip(rates, shares, strict=True))


@pytest.mark.parametrize("rates", [[], [5.0], [5.0, 1.0], [3.0, 3.0, 3.0], [0.0, 0.0, 0.0, 0.0]])
def test_equal_shares_where_there_is_nothing_to_choose(rates: list[float]) -> None:
    assert owner_shares(rates) is None


@pytest.mark.parametrize(
    ("rates", "shares"),
    [
        ([20, 40, 40], [0, 2048, 2048]),  # the thin one is busy with its own
        ([20, 30, 40, 50], [0, 683, 1365, 2048]),  # in proportion to what is left: 10, 20, 30
        ([10, 0, 0], [0, 2048, 2048]),  # only the thin one says what it has
        ([40, 50, 50], [585, 1756, 1755]),  # all are needed: T = 4 / 140, so T * rate - 1 = 1/7, 3/7, 3/7
    ],
)
def test_shares_by_hand(rates: list[float], shares: list[int]) -> None:
    found = owner_shares(rates)
    assert found is not None
    assert sum(found) == TOTAL_SHARES
    assert found == pytest.approx(shares, abs=2)


RATES = st.lists(st.floats(1.0, 1000.0), min_size=3, max_size=8)


@given(RATES, st.data())
def test_no_other_shares_are_faster(rates: list[float], data: st.DataObject) -> None:
    found = owner_shares(rates)
    if found is None:
        return
    assert len(found) == len(rates)
    assert min(found) >= 0
    assert sum(found) == TOTAL_SHARES
    best = seconds(rates, list(map(float, found)))
    size = len(rates)
    others = [1.0] * size, data.draw(st.lists(st.floats(0.01, 1.0), min_size=size, max_size=size))
    for other in others:
        assert best <= seconds(rates, list(other)) * (1 + 4 * size / TOTAL_SHARES * max(rates) / min(rates))


@given(RATES)
def test_shares_follow_machines_and_units_do_not_matter(rates: list[float]) -> None:
    found = owner_shares(rates)
    doubled = owner_shares([rate * 2 for rate in rates])
    assert found == doubled
    if found is not None:
        for i, rate in enumerate(rates):
            for j, other in enumerate(rates):
                assert rate > other or found[i] <= found[j] + len(rates)  # what rounding left goes to one


def test_who_only_passes_on_has_as_much_as_its_line_takes():
    assert rooted_shares([10.0, 30.0]) is None
    assert rooted_shares([10.0, 10.0, 10.0]) is None
    assert rooted_shares([10.0, 30.0, 0.0, 24.0]) == [435, 1309, 1307, 1045]  # what is not known is fast


def test_a_turn_is_worth_ten_milliseconds_of_the_thinnest_line():
    assert min_turn_bytes([0.0, 0.0]) is None
    assert min_turn_bytes([0.0, 0.0, 0.0]) == UNKNOWN_RATE_TURN_BYTES
    assert min_turn_bytes([0.0, 800e6, 1e9]) == 1_000_000
    assert min_turn_bytes([10e6, 1e9, 0.0]) == MIN_TURN_BYTES
