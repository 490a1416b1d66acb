"""Fixtures that run training frameworks as the members of a team on one machine."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from support.frameworks.hub import hub  # noqa: F401
from support.peers.processes import Fleet, PeerProcess
from support.team.members import Members


@pytest.fixture(scope="module")
def peer(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PeerProcess]:
    with Fleet(tmp_path_factory.mktemp("team")) as fleet:
        yield fleet.start()


@pytest.fixture
def members(peer: PeerProcess, tmp_path: Path) -> Iterator[Members]:
    with closing(Members(peer.runtime_dir, tmp_path, frameworks=True)) as started:
        yield started
