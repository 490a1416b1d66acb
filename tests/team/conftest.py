"""Fixtures that run the members of a team on one machine."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from support.fleet import Fleet, PeerProcess
from support.members import Members

from frogzmq.team.protocol import agreement


@pytest.fixture(scope="module")
def peer(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PeerProcess]:
    with Fleet(tmp_path_factory.mktemp("team")) as fleet:
        yield fleet.start()


@pytest.fixture
def members(peer: PeerProcess, tmp_path: Path) -> Iterator[Members]:
    with closing(Members(peer.runtime_dir, tmp_path)) as started:
        yield started


@pytest.fixture
def in_process(peer: PeerProcess, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the test's own process be the only member of a team."""
    monkeypatch.setenv("FROGZMQ_RUNTIME_DIR", str(peer.runtime_dir))
    monkeypatch.setattr(agreement, "DISCOVERY_S", 0.0)
