"""A member's connections to its machine's peer."""

from __future__ import annotations

import shutil

import pytest
from support.peers.fakepeer import FakePeer, join_request
from support.ranks.spawned import machine_dirs
from support.running.waiting import HOUR_S

from frogzmq.errors import FrogError
from frogzmq.fabric.wire.messages.jobs import JobJoin
from frogzmq.team.session import TeamSession

pytestmark = pytest.mark.torch


@pytest.fixture
def runtime_dir():
    (path,) = machine_dirs(1)
    yield path
    shutil.rmtree(path, ignore_errors=True)  # Clients remove the directory of a dead peer.


@pytest.fixture
def session(runtime_dir, monkeypatch):
    monkeypatch.setenv("FROGZMQ_RUNTIME_DIR", str(runtime_dir))
    session = TeamSession("team")
    yield session
    session.leave(False, "the test has ended")
    session.calls.close()
    session.close()


def test_a_member_joins_its_job_again_on_a_new_peer(session, runtime_dir, monkeypatch):
    new_dir = runtime_dir / "new"  # A fake peer has no lock that protects it from the cleanup of the old one.
    new_dir.mkdir(mode=0o700)
    logged = []
    monkeypatch.setattr(session, "log", logged.append)
    with FakePeer(runtime_dir) as old:
        session.open(on_heartbeat=print, on_stop=print)
        joins = old.received(JobJoin)
    monkeypatch.setenv("FROGZMQ_RUNTIME_DIR", str(new_dir))
    with FakePeer(new_dir) as new:
        session.receive(HOUR_S)
        assert new.received(JobJoin) == joins
        assert not session.has_left
        assert session.join_group(join_request(0, 1), lambda group: None).error() is None
    (warning,) = logged
    assert "Continuing with a new one" in warning


def test_aborting_breaks_the_groups_without_leaving_the_job(session, runtime_dir):
    with FakePeer(runtime_dir):
        session.open(on_heartbeat=print, on_stop=print)
        group = session.join_group(join_request(0, 1), lambda group: None)
        session.abort_groups("the heartbeat thread has failed")
        assert isinstance(group.error(), FrogError)
        assert not session.has_left
