"""A launcher exits with 0 only if its team has finished, and has stored the result."""

from __future__ import annotations

import errno
import os
from functools import partial

import pytest
from support.team.loops import BATCH, ROWS, Trainer

from frogzmq.fabric.client.launches import LaunchInfo
from frogzmq.fabric.store.runs import list_runs
from frogzmq.fleet.local.trainings import Trainings


def train(directory):
    trainer = Trainer(checkpoint=directory)
    for batch in trainer.team.batches(ROWS, BATCH):
        trainer.train_on(batch)


def train_two_folds(directory):
    for name in "ab":
        train(directory / name)


@pytest.fixture
def trainings(tmp_path_factory, monkeypatch):
    """The launcher's part, for the scripted members."""
    trainings = Trainings(LaunchInfo(id="now"), tmp_path_factory.mktemp("journals"))
    for name, value in trainings.start(0).items():
        monkeypatch.setenv(name, value)
    return trainings


@pytest.mark.parametrize("code", [0, 3])
def test_the_scripts_exit_code_decides_whether_the_run_has_finished(scripted, trainings, tmp_path, code):
    scripted.run(partial(train, tmp_path))
    assert trainings.conclude(code, for_worker=False) == code
    assert list_runs(tmp_path)[0].record.is_finished == (code == 0)


def train_with_an_unknown_loss():
    trainer = Trainer()
    for batch in trainer.team.batches(ROWS, BATCH):
        trainer.team.backward(trainer.loss(batch).sqrt())
        trainer.update()


def test_the_last_line_repeats_why_a_member_was_idle(scripted, trainings, capfd):
    scripted.run(train_with_an_unknown_loss, train_with_an_unknown_loss)
    capfd.readouterr()
    assert trainings.conclude(0, for_worker=False) == 0
    assert "weight=len(x)" in capfd.readouterr().err


def test_a_stop_ends_the_script_and_gives_130(scripted, trainings, tmp_path, capfd):
    [member] = scripted.start(partial(train_two_folds, tmp_path))
    scripted.run_to(1)
    scripted.request_stop()
    scripted.finish()
    assert member.error == "SystemExit: 0"  # any other code would cause a restart
    assert trainings.conclude(0, for_worker=False) == 130
    assert "The team was stopped at step 2" in capfd.readouterr().err
    assert not list_runs(tmp_path / "a")[0].record.is_finished
    assert not list_runs(tmp_path / "b")


def test_a_final_checkpoint_that_cannot_be_written_gives_1(scripted, trainings, tmp_path, monkeypatch, capfd):
    def fail(_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    scripted.start(partial(train, tmp_path))
    scripted.run_to(2)
    monkeypatch.setattr(os, "fsync", fail)
    scripted.finish()
    assert trainings.conclude(0, for_worker=False) == 1
    assert f"its last checkpoint is not in {tmp_path}" in capfd.readouterr().err
