"""A job's last leader says that it lacks the files of a leader on another machine."""

from functools import partial
from types import SimpleNamespace

import pytest
from support.team.loops import BATCH, ROWS, Trainer

from frogzmq.fabric.config import WORKER_JOB_VARIABLE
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


@pytest.fixture
def own_directories(monkeypatch, tmp_path):
    """Give the job a directory on each machine, although the members share one environment."""
    original = OtherLeader.__init__

    def init(self, machine):
        original(self, machine)
        self._path = tmp_path / machine

    monkeypatch.setattr(OtherLeader, "__init__", init)


def train(last_step):
    trainer = Trainer()
    for batch in trainer.team.batches(ROWS, global_batch_size=BATCH, epochs=2):
        trainer.train_on(batch)
        if trainer.team.step == last_step:
            break


@pytest.mark.parametrize("last_step", [None, 6], ids=["end", "break"])
def test_the_new_leader_says_so_when_its_loop_ends(scripted, own_directories, last_step):
    a, b, c = scripted.start(*[partial(train, last_step)] * 3)
    scripted.run_to(3)
    a.kill()
    scripted.finish()
    assert [member.log.count("has moved from a to this machine") for member in (b, c)] == [1, 0]


def test_an_undisturbed_run_is_quiet(scripted, own_directories):
    members = scripted.run(*[partial(train, None)] * 2)
    assert not any("has moved" in member.log for member in members)
