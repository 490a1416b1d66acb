"""Batches are divided by speed, and each sample is used once per epoch."""

from __future__ import annotations

import random

from hypothesis import given
from hypothesis import strategies as st

from frogzmq.fabric.wire.team import UNBOUNDED_END, Position
from frogzmq.team import schedule


def paces(*speeds: float) -> list[schedule.Pace]:
    return [schedule.Pace(speed) for speed in speeds]


def test_local_batch_sizes_are_proportional_to_speed() -> None:
    assert schedule.shares(256, paces(4, 2, 1, 1), 1) == [128, 64, 32, 32]
    assert schedule.shares(256, paces(1000, 1), 2) == [254, 2]
    assert schedule.shares(3, paces(1, 2, 3), 2) == [0, 0, 3]
    assert schedule.rebalance(256, paces(1, 1), paces(100, 102), 1) == paces(1, 1)
    assert schedule.rebalance(256, paces(1, 1), paces(100, 120), 1) == paces(100, 120)


@given(st.integers(1, 200), st.integers(2, 40), st.integers(1, 2), st.integers())
def test_each_sample_is_used_once_per_epoch_despite_failures(
    samples: int, batch: int, min_share: int, seed: int
) -> None:
    position = Position()
    seen = []
    rng = random.Random(seed)
    while not position.epoch:
        pool = schedule.without(position.pool, [(samples, UNBOUNDED_END)])
        speeds = [schedule.Pace(rng.choice([0, 1, 3, 500])) for _ in range(rng.randint(1, 6))]
        assigned = schedule.assign(pool, batch, speeds, min_share)
        assert all(
            schedule.count(spans) >= min(min_share, schedule.count(pool)) for spans in assigned if spans
        )
        if rng.random() < 0.5:
            held = [spans or schedule.first(pool, min_share) for spans in assigned]
            held = rng.sample(held, rng.randint(1, len(held))) + [[]] * rng.randint(0, 2)
            assigned = schedule.assign(pool, batch, paces(1) * len(held), min_share, held)
            assert all(
                current in ([], previous)
                for current, previous in zip(assigned, held, strict=True)
                if previous
            )
        assert 0 < sum(map(schedule.count, assigned)) <= batch
        seen += [sample for spans in assigned for span in spans for sample in range(*span)]
        position = schedule.advance(position, "a" * 32, assigned, samples)
    assert sorted(seen) == [*range(samples)]


def test_diverged_steps_are_counted_from_the_last_common_step() -> None:
    theirs = Position(step=30, views=[("a" * 32, 10), ("b" * 32, 30)])
    assert schedule.steps_apart(Position(step=14, views=[("a" * 32, 11), ("c" * 32, 14)]), theirs) == 4
    assert schedule.steps_apart(Position(step=7, views=[("a" * 32, 7)]), theirs) == 0
