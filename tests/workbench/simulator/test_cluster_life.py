"""Seeded days of cluster life: hundreds of jobs, idle gaps, crashes, pauses, partitions and clock changes."""

from __future__ import annotations

import pytest
from support.cluster_life import ClusterLife

FAULTS = ("crash", "power cut", "clock change", "pause", "suspend", "partition")


def life_of(seed: int) -> ClusterLife:
    return ClusterLife(3 + seed % 8, str(seed))


@pytest.mark.parametrize("seed", [1, 2, 8])
def test_two_short_days(seed: int) -> None:
    life = life_of(seed)
    life.live(days=2, jobs_per_day=20)
    assert life.stats["formed"] >= 30
    assert sum(life.stats[fault] for fault in FAULTS) >= 3


def test_a_short_day_on_ten_machines_that_are_not_all_linked() -> None:
    life = life_of(7)
    life.live(days=1, jobs_per_day=8)
    assert life.stats["formed"] >= 5


def test_one_seed_gives_one_history() -> None:
    one = life_of(0)
    other = life_of(0)
    for life in (one, other):
        life.live(days=1, jobs_per_day=30)
    assert (one.stats, one.world.steps, one.world.now) == (other.stats, other.world.steps, other.world.now)


@pytest.mark.soak
@pytest.mark.timeout(900)
@pytest.mark.parametrize("seed", range(20))
def test_three_days(seed: int) -> None:
    life = life_of(seed)
    life.live(days=3, jobs_per_day=70)
    assert life.stats["formed"] >= 180
    assert life.stats["undisturbed"] >= 30, "these jobs had to form within seconds"
    assert life.stats["long gaps"] >= 5
    assert life.stats["team checks"] >= 10
    assert sum(life.stats[fault] for fault in FAULTS) >= 15


@pytest.mark.soak
@pytest.mark.timeout(900)
def test_peers_that_stay_up_overnight() -> None:
    life = life_of(0)
    life.live(days=2, jobs_per_day=50, nights="on")
    assert life.world.now > 86_400
    assert life.stats["formed"] >= 85
