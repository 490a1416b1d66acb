"""Unfetched results are never lost, and an ended job never runs again, whatever happens to the workers."""

from collections import Counter

import pytest
from support.workers.worker_simulation import CRASH_SITES, Simulation

from frogzmq.base.platform.files import remove_tree

SITUATIONS = [
    "elastic start",
    "fixed start",
    "instruction passed on",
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


@pytest.mark.integration
def test_the_invariants_hold_in_every_situation(tmp_path):
    """Five seeds usually suffice, but the crash points depend on the file system and on Python's version."""
    seen = Counter()
    for seed in range(20):
        seen += simulate(tmp_path / str(seed), seed, steps=1000).seen
        missing = [situation for situation in SITUATIONS if not seen[situation]]
        if seed >= 4 and not missing:
            break
    assert missing == []


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(20, 220))
def test_the_invariants_hold_for_many_seeds(tmp_path, seed):
    simulate(tmp_path / "run", seed, steps=1000)


@pytest.mark.integration
def test_a_seed_determines_the_run(tmp_path):
    first, second = (simulate(tmp_path / name, seed=1, steps=200) for name in "ab")
    assert first.trace == second.trace
