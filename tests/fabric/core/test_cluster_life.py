"""Simulates days of cluster use, with hundreds of jobs, idle periods, and machine and network faults."""

from __future__ import annotations

import pytest
from support.simulation.cluster_life import ClusterLife

pytestmark = pytest.mark.integration

FAULTS = ("crash", "power cut", "clock change", "pause", "suspend", "partition")


def make_simulation(seed: int) -> ClusterLife:
    return ClusterLife(3 + seed % 8, str(seed))


@pytest.mark.table("simulations", in_ci=["1"])
@pytest.mark.parametrize("seed", [1, 2, 8])
def test_two_short_days(seed: int) -> None:
    simulation = make_simulation(seed)
    simulation.run(days=2, jobs_per_day=20)
    assert simulation.stats["formed"] >= 30
    assert sum(simulation.stats[fault] for fault in FAULTS) >= 3


@pytest.mark.table("simulations")
def test_short_day_on_ten_machines_that_do_not_all_monitor_each_other() -> None:
    simulation = make_simulation(7)
    simulation.run(days=1, jobs_per_day=8)
    assert simulation.stats["formed"] >= 5


def test_simulation_is_reproducible_from_its_seed() -> None:
    one = make_simulation(0)
    other = make_simulation(0)
    for simulation in (one, other):
        simulation.run(days=1, jobs_per_day=30)
    assert (one.stats, one.world.steps, one.world.now) == (other.stats, other.world.steps, other.world.now)


@pytest.mark.soak
@pytest.mark.timeout(900)
@pytest.mark.parametrize("seed", range(20))
def test_three_days(seed: int) -> None:
    simulation = make_simulation(seed)
    simulation.run(days=3, jobs_per_day=70)
    assert simulation.stats["formed"] >= 180
    assert simulation.stats["undisturbed"] >= 30, "too few jobs were checked against the short timeout"
    assert simulation.stats["long gaps"] >= 5
    assert simulation.stats["team checks"] >= 10
    assert sum(simulation.stats[fault] for fault in FAULTS) >= 15


@pytest.mark.soak
@pytest.mark.timeout(900)
def test_two_days_with_peers_running_overnight() -> None:
    simulation = make_simulation(0)
    simulation.run(days=2, jobs_per_day=50, nights="on")
    assert simulation.world.now > 86_400
    assert simulation.stats["formed"] >= 85
