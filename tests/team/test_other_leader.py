"""A job's last leader says that it lacks the files of a leader on another machine."""

from types import SimpleNamespace

import pytest

from frogzmq.config import WORKER_JOB_VARIABLE
from frogzmq.team.leaders import OtherLeader


def member_on(machine):
    return SimpleNamespace(who=SimpleNamespace(peer=machine, name=machine))


@pytest.fixture
def under_worker(tmp_path, monkeypatch):
    monkeypatch.setenv(WORKER_JOB_VARIABLE, str(tmp_path))


def test_the_other_leader_is_remembered_through_a_pause(under_worker):
    OtherLeader("b").observe(member_on("a"))
    restarted = OtherLeader("b")
    restarted.observe(member_on("b"))
    assert "has moved from a to this machine" in restarted.warning()


def test_leaders_on_one_machine_share_their_files(under_worker):
    other = OtherLeader("a")
    other.observe(member_on("a"))
    assert other.warning() == ""


def test_machines_without_a_worker_may_share_a_disk():
    other = OtherLeader("b")
    other.observe(member_on("a"))
    assert other.warning() == ""
