"""Fixtures for tests with real peers."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from support.peers.processes import Fleet


@pytest.fixture
def fleet(tmp_path: Path) -> Iterator[Fleet]:
    """A fleet of real peers in the test's temporary directory. All are stopped after the test."""
    with Fleet(tmp_path) as fleet:
        yield fleet
