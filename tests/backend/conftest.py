"""Fixtures for simulated machines. A peer that a rank starts exits by itself after its last rank."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from support.peers.processes import Fleet
from support.ranks.spawned import machine_dirs


@pytest.fixture
def machines() -> Iterator[Callable[[int], list[Path]]]:
    """Provide ``machines(n)``, which creates n private runtime directories that are removed afterwards."""
    created: list[Path] = []

    def make(count: int) -> list[Path]:
        created.extend(machine_dirs(count))
        return created[-count:]

    yield make
    for directory in created:
        shutil.rmtree(directory, ignore_errors=True)


@pytest.fixture
def fleet(tmp_path: Path) -> Iterator[Fleet]:
    """Provide real peers in the test's temporary directory. All of them are stopped afterwards."""
    with Fleet(tmp_path) as fleet:
        yield fleet
