"""Waiting for ranks that are not needed costs a bounded part of the time, and brings ranks together again."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from frogzmq.client.intranode import BRIEF_WAIT_S, MAX_OPTIONAL_WAIT_S, OPTIONAL_WAIT_FRACTION, WaitBudget

SECONDS = st.floats(0, 1) | st.floats(0, 0.01)


def wait(budget: WaitBudget, now: float, late_s: float) -> float:
    """Wait for a rank that comes ``late_s`` after this one; return for how long that was."""
    left = budget.available_s(now)
    waited = min(left, late_s)
    if left:
        budget.spend(now, now + waited, failed=late_s > left)
    return waited


@given(st.lists(st.tuples(SECONDS, SECONDS), max_size=200))
def test_it_takes_a_bounded_share_of_the_time(calls: list[tuple[float, float]]) -> None:
    """``calls``: time until the next op, and how late the others come to that."""
    budget = WaitBudget()
    now = 1000.0
    beyond = 0.0
    for gap_s, late_s in calls:
        now += gap_s
        waited = wait(budget, now, late_s)
        now += waited
        beyond += max(0.0, waited - BRIEF_WAIT_S)
    assert beyond <= MAX_OPTIONAL_WAIT_S + OPTIONAL_WAIT_FRACTION * (now - 1000.0) + 1e-6


def test_short_waits_cost_nothing() -> None:
    budget = WaitBudget()
    for number in range(1000):
        assert wait(budget, number * BRIEF_WAIT_S, BRIEF_WAIT_S / 2) == BRIEF_WAIT_S / 2
    assert budget.available_s(1000 * BRIEF_WAIT_S) == pytest.approx(MAX_OPTIONAL_WAIT_S)


def test_ranks_that_are_apart_come_together() -> None:
    """While ops go to the peer, one rank is 0.1 s ahead; once it has waited as long, it is no more."""
    budget = WaitBudget()
    now = 0.0
    tries = 0
    budget.spend(now, now, failed=True)
    while not wait(budget, now, 0.1) >= 0.1:
        now += 0.01
        tries += 1
        assert tries < 1000
