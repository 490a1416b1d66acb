"""``WaitBudget`` limits the time spent on optional waits, but still lets ranks realign."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from frogzmq.fabric.client.intranode import (
    BRIEF_WAIT_S,
    MAX_OPTIONAL_WAIT_S,
    OPTIONAL_WAIT_FRACTION,
    WaitBudget,
)

SECONDS = st.floats(0, 1) | st.floats(0, 0.01)


def wait(budget: WaitBudget, now: float, late_s: float) -> float:
    """Simulate waiting for a rank that arrives ``late_s`` seconds late, and return the time waited."""
    available_s = budget.available_s(now)
    waited = min(available_s, late_s)
    if available_s:
        budget.spend(now, now + waited, failed=late_s > available_s)
    return waited


@given(st.lists(st.tuples(SECONDS, SECONDS), max_size=200))
def test_waiting_takes_a_bounded_fraction_of_the_time(calls: list[tuple[float, float]]) -> None:
    """Each item of ``calls`` is the time until the next operation, and the delay of the other ranks."""
    budget = WaitBudget()
    now = 1000.0
    charged_s = 0.0
    for gap_s, late_s in calls:
        now += gap_s
        waited = wait(budget, now, late_s)
        now += waited
        charged_s += max(0.0, waited - BRIEF_WAIT_S)
    assert charged_s <= MAX_OPTIONAL_WAIT_S + OPTIONAL_WAIT_FRACTION * (now - 1000.0) + 1e-6


def test_brief_waits_use_no_budget() -> None:
    budget = WaitBudget()
    for number in range(1000):
        assert wait(budget, number * BRIEF_WAIT_S, BRIEF_WAIT_S / 2) == BRIEF_WAIT_S / 2
    assert budget.available_s(1000 * BRIEF_WAIT_S) == pytest.approx(MAX_OPTIONAL_WAIT_S)


def test_ranks_that_have_drifted_apart_realign() -> None:
    """A rank that got 0.1 s ahead while posting to the peer eventually has enough budget to wait 0.1 s."""
    budget = WaitBudget()
    now = 0.0
    attempts = 0
    budget.spend(now, now, failed=True)
    while not wait(budget, now, 0.1) >= 0.1:
        now += 0.01
        attempts += 1
        assert attempts < 1000
