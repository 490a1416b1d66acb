"""The first steps do not wait for a far slower member, and still have a single process's samples."""

from __future__ import annotations

from functools import partial

import pytest
from support.team.loops import ROWS, Trainer, check_finished, single_process_state
from support.team.members import note
from support.team.scripted import hold

pytestmark = pytest.mark.torch

STEPS = 4
BATCH = 12
EXPECTED = [list(range(start, start + BATCH)) for start in range(0, STEPS * BATCH, BATCH)]


def train(is_slow=False, micro_batch_size=2, **options):
    trainer = Trainer(**options)
    team = trainer.team
    division = {"micro_batch_size": micro_batch_size, "whole_batches": True}
    for step in team.batches(ROWS, BATCH, steps=STEPS, shuffle=False, **division):
        for batch in step:
            if is_slow:
                is_slow = False
                hold()
            note(batch[2].tolist())
            team.backward(trainer.loss(batch))
        trainer.update()
        if team.global_indices:
            assert sorted(team.global_indices) == EXPECTED[team.step]
        else:
            team.stop()  # as if this member's own loss had ended the run early
    return trainer.result()


def check_result(*members):
    assert check_finished(*members).state == pytest.approx(single_process_state(EXPECTED), abs=1e-9)


def test_the_others_compute_its_samples_in_the_same_step(scripted):
    a, b, slow = scripted.start(train, train, partial(train, is_slow=True), speeds=[100, 100, 1])
    scripted.run_until(lambda: slow.is_held and len(a.notes) == len(b.notes) == 2)
    scripted.advance_until(lambda: a.step == b.step == 1, a, b, limit=1)
    assert f"Continuing without {slow} at step 0: it has needed over" in a.log
    assert sorted(a.notes + b.notes) == [[start, start + 1] for start in range(0, BATCH, 2)]
    slow.set_limit(1)
    slow.release()
    scripted.catch_up(slow)
    assert len(slow.notes) == 1  # of its two micro-batches
    scripted.finish()
    check_result(a, b, slow)


def test_a_step_that_an_overdue_member_discards_cannot_stop_the_run(scripted):
    a, slow = scripted.start(train, partial(train, is_slow=True))
    scripted.run_until(lambda: slow.is_held and len(a.notes) == 3)
    scripted.advance_until(lambda: a.step == STEPS - 1, a, limit=STEPS - 1)
    slow.release()
    scripted.run_until(lambda: "Ignoring team.stop() in step 0" in slow.log, slow)
    scripted.finish()
    check_result(a, slow)


def test_an_idle_member_takes_over_a_step_of_one_batch(scripted):
    script = partial(train, micro_batch_size=BATCH)
    idle, slow = scripted.start(script, partial(script, is_slow=True))
    scripted.run_until(lambda: slow.is_held)
    scripted.advance_until(lambda: idle.step == 1, idle, limit=1)
    slow.release()
    scripted.finish()
    check_result(idle, slow)


def test_members_that_are_equally_slow_are_not_overdue_although_an_idle_one_waits(scripted):
    members = scripted.start(*[partial(train, is_slow=True, micro_batch_size=6)] * 3)
    scripted.run_until(lambda: sum(member.is_held for member in members) == 2)
    scripted.advance(30)
    assert not any("Continuing without" in member.log for member in members)


def test_a_short_run_ends_without_a_member_that_is_still_at_its_first_batch(scripted):
    a, slow = scripted.start(train, partial(train, is_slow=True))
    scripted.run_until(lambda: slow.is_held and len(a.notes) == 3)
    scripted.advance_until(lambda: a.has_exited, a)
    assert f"Finishing without {slow}" in a.log
    check_result(a)
    slow.release()
    scripted.finish()
    assert slow.error.startswith("RankLost: The team ended at step 4")
