"""Fixtures that run the members of a team: in threads, alone in the test's thread, or in processes."""

from __future__ import annotations

import gc
import sys
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest
from support.peers.processes import Fleet, PeerProcess
from support.team import teams
from support.team.members import Members
from support.team.memory_session import TIMEOUTS, MemoryNetwork, MemorySession
from support.team.scripted import ScriptedTeam, scripted_team
from support.team.stalls import stall_members

from frogzmq.team.context import TeamContext, use_context
from frogzmq.team.data import inspection
from frogzmq.team.gradients import replica


@pytest.fixture
def no_peer(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> None:
    """Prepare this process for members that have no peer."""
    monkeypatch.setenv("FROGZMQ_RUNTIME_DIR", str(tmp_path_factory.mktemp("runtime")))  # not the user's store
    monkeypatch.setattr(inspection, "_MAX_LOADS", 2)  # of each probed sample, to save time
    # A team searches the heap for a GradScaler that it was not given. This hides those of earlier tests.
    gc.collect()
    gc.freeze()


@pytest.fixture
def scripted(no_peer, pytestconfig, monkeypatch) -> Iterator[ScriptedTeam]:
    if machines := pytestconfig.getoption("--stall"):
        stall_members(machines, monkeypatch)
    with scripted_team() as team:
        yield team


@pytest.fixture
def in_process(no_peer: None, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Let the test's own thread be the only member of a team. See also ``new_script``."""
    monkeypatch.setattr(sys, "argv", ["train.py"])
    network = MemoryNetwork()
    create_session = partial(MemorySession, network, "alone", next(network.pids), lambda: False)
    with use_context(TeamContext(TIMEOUTS, create_session=create_session)):
        yield
    for session in network.sessions.copy():
        session.kill()


@pytest.fixture
def small_buckets(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replica, "BUCKET_BYTES", teams.BUCKET_BYTES)


@pytest.fixture(scope="module")
def peer(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PeerProcess]:
    with Fleet(tmp_path_factory.mktemp("team")) as fleet:
        yield fleet.start()


@pytest.fixture
def members(peer: PeerProcess, tmp_path: Path) -> Iterator[Members]:
    with closing(Members(peer.runtime_dir, tmp_path)) as started:
        yield started
