"""Unfetched results are never lost, and an ended job never runs again, whatever happens to the workers."""

from collections import Counter

import pytest
from support.worker_simulation import CRASH_SITES, Simulation

from frogzmq.remote.worker.trees import remove_tree

SITUATIONS = [
    "elastic start",
    "fixed start",
    "order passed on",
    "replay of a deleted job",
    "stop",
    "pause of a running job",
    "start after a pause or crash",
    "lost reply",
    "lost fetched request",
    "request amid file operations",
    "complete fetch",
    "partial fetch",
    "fetch at the end",
    "deleted job",
    "trimmed job",
    "clean while running",
    "clean while stopped",
    "end on a full disk",
    "restart on a full disk",
    "failed fetch on a full disk",
    "refusal for lack of space",
    *(f"crash in {name}" for name in CRASH_SITES),
]


def simulate(directory, seed, steps):
    print(f"Seed {seed}")
    directory.mkdir()
    simulation = Simulation(directory, seed)
    simulation.run(steps)
    remove_tree(directory)
    return simulation


@pytest.mark.parametrize(
    "seeds",
    [range(6), *(pytest.param(range(n, n + 20), marks=pytest.mark.soak) for n in range(20, 220, 20))],
    ids=lambda seeds: f"{seeds[0]}-{seeds[-1]}",
)
def test_the_invariants_hold(tmp_path, seeds):
    seen = sum((simulate(tmp_path / str(seed), seed, steps=1000).seen for seed in seeds), Counter())
    print(seen)
    assert [situation for situation in SITUATIONS if not seen[situation]] == []


def test_a_seed_determines_the_run(tmp_path):
    first, second = (simulate(tmp_path / name, seed=1, steps=200) for name in "ab")
    assert first.trace == second.trace
