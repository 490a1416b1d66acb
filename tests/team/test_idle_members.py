"""A member that is too slow for a whole micro-batch gets one only so that its speed can be measured."""

from __future__ import annotations

from support.team.loops import BATCH, ROWS, Trainer, check_finished
from support.team.members import note


def train():
    """Note the steps in which this member computes a micro-batch."""
    trainer = Trainer()
    team = trainer.team
    for parts in team.batches(ROWS, BATCH, epochs=2, micro_batch_size=4, whole_batches=True):
        for batch in parts:
            note(team.step)
            team.backward(trainer.loss(batch))
        trainer.update()
    return trainer.result()


def test_a_slow_member_is_not_measured_again_when_another_member_leaves(scripted):
    fast, leaving, slow = scripted.start(train, train, train, speeds=[100, 100, 1])
    scripted.run_to(4)
    leaving.kill()
    scripted.finish()
    assert slow.notes == [0, 1]
    check_finished(fast, slow)
