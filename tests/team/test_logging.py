"""A team's routine events are visible by default, and a user can hide them without losing warnings."""

from __future__ import annotations

import logging
from functools import partial

import pytest
from support.team.loops import BATCH, ROWS, Trainer, check_finished

ROUTINE = ["Loaded the checkpoint for step 1", "joined at step", "This member trains on"]


def train(directory, steps):
    trainer = Trainer(checkpoint=directory, resume="always")
    for batch in trainer.team.batches(ROWS, BATCH, steps=steps):
        trainer.train_on(batch)
    return trainer.result()


@pytest.mark.parametrize("level", [logging.NOTSET, logging.WARNING], ids=["default", "warnings only"])
def test_the_warning_level_hides_a_join_and_a_resume_but_not_a_lost_member(scripted, tmp_path, caplog, level):
    caplog.set_level(level, "frogzmq")
    scripted.run(partial(train, tmp_path / "a", 1))
    survivor, victim = scripted.start(partial(train, tmp_path / "a", 5), partial(train, tmp_path / "b", 5))
    scripted.run_to(3)
    victim.kill()
    scripted.finish()
    check_finished(survivor)
    assert f"{victim} was lost at step" in survivor.log
    for text in ROUTINE:
        assert (text in survivor.log) == (level == logging.NOTSET), text


@pytest.mark.parametrize("level", [logging.NOTSET, logging.DEBUG], ids=["default", "debug"])
def test_only_the_debug_level_has_the_batch_split(scripted, tmp_path, caplog, level):
    caplog.set_level(level, "frogzmq.team")
    scripted.run(*(partial(train, tmp_path / name, 3) for name in "ab"))
    assert ("Local batch sizes in step 0" in caplog.text) == (level == logging.DEBUG)
