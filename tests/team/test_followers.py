"""A member whose link costs more time than its work saves follows the team."""

from __future__ import annotations

from functools import partial

import pytest
from support.team.loops import (
    BATCH,
    ROWS,
    Trainer,
    check_equals_single_process,
    check_finished,
    global_batches,
    steps_of,
)
from support.team.members import note
from support.team.scripted import hold

import frogzmq
from frogzmq.team.protocol.payoff import Payoff
from frogzmq.team.state.transfer import donor

pytestmark = [pytest.mark.torch, pytest.mark.integration]

STEPS = 30
CHOSEN_AT = 5


@pytest.fixture(autouse=True)
def slow_link(monkeypatch):
    """Set the durations of the steps: the exchange takes 6 s while machine c takes part."""
    record = Payoff.record

    def with_scripted_times(payoff, reports, sites):
        machines = [member.who.name for member in payoff._members]
        waited_s = 6.0 if "c" in machines else 0.1
        times = {"waited_s": waited_s, "step_s": waited_s + BATCH / sum(each.speed for each in reports)}
        scripted = [
            report.model_copy(update=times | {"uplink": 1e7 if machine == "c" else 1e9})
            for machine, report in zip(machines, reports, strict=True)
        ]
        return record(payoff, scripted, sites)

    monkeypatch.setattr(Payoff, "record", with_scripted_times)


def train(holds_at=None, evaluates=False, **options):
    trainer = Trainer(**options)
    team = trainer.team
    for batch in team.batches(ROWS, BATCH, steps=STEPS):
        trainer.train_on(batch)
        if evaluates and team.step % 4 == 3:
            note((team.step, team.evaluate(ROWS, trainer.loss)))
        if team.step == holds_at:
            hold()
    return trainer.result()


def start_with_follower(scripted, script=train, follower=None):
    a, b, c = scripted.start(script, script, follower or script)
    c.set_limit(CHOSEN_AT + 1)
    scripted.run_to(CHOSEN_AT + 2, a, b)
    scripted.run_until(lambda: len(steps_of(c)) == CHOSEN_AT + 2, c)
    assert f"From step {CHOSEN_AT}, the team continues with {c} as a follower" in a.log
    return a, b, c


def sizes(member):
    return [step.size for step in steps_of(member)]


@pytest.mark.parametrize("exchange", ["exact", "quantized"])
def test_a_follower_changes_neither_the_batches_nor_the_result(scripted, exchange):
    (alone,) = scripted.run(partial(train, exchange=exchange))
    scripted.all.clear()
    a, b, c = scripted.run(*[partial(train, exchange=exchange)] * 3)
    assert sizes(a) == [3] * CHOSEN_AT + [2] * (STEPS - CHOSEN_AT)
    assert [sorted(step.counted) for step in steps_of(a)] == [
        sorted(step.counted) for step in steps_of(alone)
    ]
    check_equals_single_process(check_finished(a, b, c), global_batches(a), exchange)
    assert not c.value.is_leader


def test_the_log_has_the_reason_and_what_would_help(scripted):
    a, *_ = scripted.run(train, train, train, speeds=[2] * 3)
    (line,) = (line for line in a.log.splitlines() if "follower" in line)
    assert "shorten a step from 8.0 s to 3.1 s. The link adds 5.9 s to a step" in line
    assert "the work saves only 1.0 s. Working would pay with over 6 times the samples" in line
    assert "pass follow=False" in line


@pytest.mark.parametrize("options", [{"follow": False}, {"nnodes": "3:8"}], ids=["option", "minimum"])
def test_all_members_work_if_the_script_requires_that(scripted, options):
    a, *_ = scripted.run(*[partial(train, **options)] * 3)
    assert sizes(a) == [3] * STEPS


def test_a_follower_gets_the_values_of_shared_evaluations(scripted):
    a, b, c = start_with_follower(scripted, partial(train, evaluates=True))
    for step in range(CHOSEN_AT + 3, STEPS):  # in lockstep, so that the donors keep every result
        scripted.run_to(step, a, b)
        scripted.run_until(lambda step=step: len(steps_of(c)) == step, c)
    scripted.finish()
    check_finished(a, b, c)
    values = [[each for each in member.notes if type(each) is tuple] for member in (a, c)]
    assert values[0] == values[1] != []


def test_a_follower_that_falls_behind_fetches_a_newer_state(scripted, monkeypatch):
    monkeypatch.setattr(donor, "MAX_KEPT_BYTES", 0)  # at which the team would wait for a joining member
    a, b, c = start_with_follower(scripted, follower=partial(train, holds_at=CHOSEN_AT + 1))
    scripted.run_until(lambda: c.is_held, c)
    scripted.run_to(25, a, b)
    kept = [len(member.teams[0]._loop.member._donor._log) for member in (a, b)]
    assert max(kept) == donor.MAX_FOLLOWER_STEPS
    c.release()
    scripted.run_until(lambda: c.teams[0]._loop.position.step == 25, c)
    assert len(steps_of(c)) == CHOSEN_AT + 2
    scripted.finish()
    check_equals_single_process(check_finished(a, b, c), global_batches(a))
    assert set(sizes(a)[CHOSEN_AT:]) == {2}


def test_a_follower_works_again_after_a_failure(scripted):
    a, b, c = start_with_follower(scripted)
    b.kill()
    scripted.catch_up(c)
    scripted.finish()
    assert f"the team needs more members than {a}" in c.log
    assert steps_of(c)[-1].size == 2
    check_equals_single_process(check_finished(a, c), global_batches(a))


def test_a_follower_continues_from_its_own_step_if_all_others_fail(scripted):
    a, b, c = start_with_follower(scripted, follower=partial(train, holds_at=CHOSEN_AT + 1))
    scripted.run_until(lambda: c.is_held, c)
    scripted.run_to(12, a, b)
    a.kill()
    b.kill()
    c.release()
    scripted.finish()
    assert f"This follower continues from its own step {CHOSEN_AT + 2}." in c.log
    assert [step.number for step in global_batches(c)] == list(range(STEPS))
    check_equals_single_process(check_finished(c), global_batches(c))


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"nnodes": "2:8"}, "Waiting for more machines"),
        ({"alone": "wait"}, "more than half of the 3 members"),
    ],
)
def test_a_lone_follower_waits_if_it_must_not_train_alone(scripted, options, reason):
    script = partial(train, timeout=20, **options)
    a, b, c = start_with_follower(scripted, script, partial(script, holds_at=CHOSEN_AT + 1))
    scripted.run_until(lambda: c.is_held, c)
    a.kill()
    b.kill()
    c.release()
    scripted.advance_until(lambda: c.has_exited, c)
    assert len(steps_of(c)) == CHOSEN_AT + 2
    assert reason in c.error


def test_after_a_stop_the_follower_has_the_same_checkpoint(scripted, tmp_path):
    scripts = [partial(train, checkpoint=tmp_path / name) for name in "abc"]
    a, b, c = scripted.start(*scripts)
    c.set_limit(CHOSEN_AT + 1)
    scripted.run_to(10, a, b)
    scripted.request_stop()
    scripted.finish()
    check_finished(a, b, c)
    assert {frogzmq.Checkpoint(tmp_path / name).load().position.step for name in "abc"} == {11}


def test_the_others_save_first_and_wait_for_a_follower_only_until_a_deadline(scripted, tmp_path):
    saving = partial(train, timeout=100, checkpoint=tmp_path)
    a, b, c = start_with_follower(scripted, saving, partial(train, timeout=100, holds_at=CHOSEN_AT + 1))
    scripted.run_until(lambda: c.is_held and (tmp_path / f"step-{STEPS:012}.json").exists())
    scripted.advance_until(lambda: a.has_exited and b.has_exited)
    assert scripted.network.advanced_s >= 50
    assert f"Finishing without {c}" in a.log
    check_finished(a, b)
    c.release()
    scripted.finish()
    assert c.error.startswith(f"RankLost: The team ended at step {STEPS}")
